//! Defines the memory budgets of known GPU models (`configs/gpus`). A GPU without a preset is
//! limited only by its free memory.

use serde::Deserialize;
use std::sync::OnceLock;

const FILES: [&str; 11] = [
    include_str!("../../../../configs/gpus/a100-40.toml"),
    include_str!("../../../../configs/gpus/a100-80.toml"),
    include_str!("../../../../configs/gpus/b200.toml"),
    include_str!("../../../../configs/gpus/b300.toml"),
    include_str!("../../../../configs/gpus/h100.toml"),
    include_str!("../../../../configs/gpus/h200.toml"),
    include_str!("../../../../configs/gpus/l4.toml"),
    include_str!("../../../../configs/gpus/l40s.toml"),
    include_str!("../../../../configs/gpus/rtx-3090.toml"),
    include_str!("../../../../configs/gpus/rtx-4090.toml"),
    include_str!("../../../../configs/gpus/rtx-5090.toml"),
];

/// Preset for a known GPU model.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Preset {
    /// Substrings that must all occur in the GPU's name, without a digit after them.
    pub name: Vec<String>,
    /// Architecture, 90 for sm_90.
    pub architecture: u32,
    /// Advertised memory in gigabytes.
    pub memory_gb: u32,
    /// Maximum total size of buffers, in bytes.
    pub budget_bytes: usize,
}

/// Returns all presets. A file that does not parse is skipped; a test checks that every file
/// parses.
#[must_use]
pub fn presets() -> &'static [Preset] {
    static PRESETS: OnceLock<Vec<Preset>> = OnceLock::new();
    PRESETS.get_or_init(|| {
        FILES
            .iter()
            .filter_map(|text| toml::from_str(text).ok())
            .collect()
    })
}

/// Finds the preset for a GPU by its name and architecture.
#[must_use]
pub fn find(name: &str, architecture: u32) -> Option<&'static Preset> {
    // An L40 is no L4.
    let has_word = |word: &String| {
        let mut rests = name
            .match_indices(word)
            .map(|(at, _)| &name[at + word.len()..]);
        rests.any(|rest| !rest.starts_with(|next: char| next.is_ascii_digit()))
    };
    (presets().iter()).find(|p| p.architecture == architecture && p.name.iter().all(has_word))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gpu::compile::MIN_ARCHITECTURE;

    #[test]
    fn every_preset_parses_and_leaves_a_memory_reserve() {
        for text in FILES {
            let preset: Preset = toml::from_str(text).expect("parses");
            let memory = preset.memory_gb as usize * 1_000_000_000;
            assert!(
                preset.architecture >= MIN_ARCHITECTURE && !preset.name.is_empty(),
                "{preset:?}"
            );
            assert!(
                preset.budget_bytes < memory && preset.budget_bytes > memory / 2,
                "{preset:?}"
            );
        }
        let file_count =
            std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../../configs/gpus"))
                .expect("lists")
                .count();
        assert_eq!((file_count, presets().len()), (FILES.len(), FILES.len()));
    }

    #[test]
    fn presets_match_the_names_that_drivers_report() {
        let memory = |name, architecture| find(name, architecture).map(|p| p.memory_gb);
        assert_eq!(memory("NVIDIA GeForce RTX 3090", 86), Some(24));
        assert_eq!(memory("NVIDIA A100-SXM4-40GB", 80), Some(40));
        assert_eq!(memory("NVIDIA A100 80GB PCIe", 80), Some(80));
        assert_eq!(memory("NVIDIA H200", 90), Some(141));
        assert_eq!(memory("NVIDIA B300 SXM6 AC", 103), Some(288));
        assert_eq!(memory("NVIDIA L4", 89), Some(24));
        assert_eq!(memory("NVIDIA L40S", 89), Some(48));
        assert_eq!(memory("NVIDIA GeForce RTX 5090", 120), Some(32));
        assert_eq!(memory("NVIDIA L40", 89), None);
    }
}
