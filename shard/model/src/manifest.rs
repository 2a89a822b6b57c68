//! Writes a model's manifest, which records the files and settings that the model was built from.
//!
//! The manifest's digest is part of the registration, and therefore of the model id. It contains no
//! timestamp, machine name or local path, so the same input gives the same id everywhere. This
//! module does not verify folders against manifests.

use crate::import::{ImportError, TextTokenizer};
use crate::quantise::QuantiseOptions;
use crate::{calibrate, chat, fidelity};
use serde::{Deserialize, Serialize};
use std::path::Path;

/// Current manifest format, which lists every file that affects the model's behaviour. Format 1
/// omits the chat template and the end-of-sequence tokens.
pub const FORMAT: u32 = 2;
/// Files that generation reads in addition to the weights and the tokenizer. They hold the chat
/// template, the special tokens and the end-of-sequence tokens.
pub const GENERATION_FILES: [&str; 4] = [
    chat::FILES[0],
    chat::FILES[1],
    "generation_config.json",
    "config.json",
];

/// Returns whether the file is the tokenizer or one of [`GENERATION_FILES`]. These files give
/// meaning to the model's tokens and are stored next to the registration.
#[must_use]
pub fn is_tokenizer_or_generation_file(name: &str) -> bool {
    name == "tokenizer.json" || GENERATION_FILES.contains(&name)
}

/// Returns whether the manifest of a float model lists this source file.
#[must_use]
pub fn is_listed(name: &str) -> bool {
    ["modules.json", "1_Pooling/config.json"].contains(&name)
        || name.ends_with(".safetensors")
        || crate::import::file::is_link(name)
        || is_tokenizer_or_generation_file(name)
}

/// Writes the tokenizer's files into `dest`, and copies the other [`GENERATION_FILES`] from the
/// published model in `source`.
///
/// # Errors
/// Fails if a file cannot be read or written.
pub fn write_generation_files(
    source: &Path,
    dest: &Path,
    tokenizer: &TextTokenizer,
) -> std::io::Result<()> {
    let files = tokenizer.files();
    let needs_copy = |name: &&str| {
        files.iter().all(|(written, _)| written != name) && source.join(name).is_file()
    };
    for name in GENERATION_FILES.into_iter().filter(needs_copy) {
        std::fs::copy(source.join(name), dest.join(name))?;
    }
    files
        .into_iter()
        .try_for_each(|(name, bytes)| std::fs::write(dest.join(name), bytes))
}

/// A file's name, size and hash.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct FileEntry {
    /// Path relative to the model's folder.
    pub name: String,
    /// Size in bytes.
    pub bytes: u64,
    /// BLAKE3 of the whole file, in hexadecimal.
    pub blake3: String,
}

impl FileEntry {
    /// Creates an entry from a hash that was computed elsewhere.
    #[must_use]
    pub fn new(name: String, bytes: u64, blake3: [u8; 32]) -> Self {
        Self {
            name,
            bytes,
            blake3: blake3::Hash::from(blake3).to_hex().to_string(),
        }
    }

    /// Hashes the file `name` in `folder`.
    ///
    /// # Errors
    /// Fails if the file cannot be read.
    pub fn read(folder: &Path, name: &str) -> std::io::Result<Self> {
        let mut hasher = blake3::Hasher::new();
        hasher.update_reader(std::fs::File::open(folder.join(name))?)?;
        Ok(Self::new(
            name.to_owned(),
            hasher.count(),
            hasher.finalize().into(),
        ))
    }
}

/// The texts used to calibrate a model and to measure its fidelity.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Texts {
    /// Calibration text.
    pub calibration: String,
    /// Test text, disjoint from the calibration text.
    pub test: String,
}

impl Texts {
    /// Returns the built-in sentences, which encoders use.
    #[must_use]
    pub fn builtin() -> Self {
        let join = |sentences: Vec<&str>| sentences.join("\n");
        Self {
            calibration: join(calibrate::builtin_sentences().collect()),
            test: join(fidelity::builtin_sentences().collect()),
        }
    }

    /// Reads `calibration.txt` and `eval.txt` from a decoder's folder. A missing file is replaced
    /// by the built-in text.
    ///
    /// # Errors
    /// Fails if one of these files exists but cannot be read as UTF-8.
    pub fn from_folder(folder: &Path) -> Result<Self, ImportError> {
        let read = |name: &str, default: String| {
            let path = folder.join(name);
            if !path.is_file() {
                return Ok(default);
            }
            std::fs::read_to_string(&path).map_err(|source| ImportError::File { path, source })
        };
        let calibration = read("calibration.txt", Self::builtin().calibration)?;
        Ok(Self {
            calibration,
            test: read("eval.txt", fidelity::builtin_text())?,
        })
    }
}

/// The settings with which a float model was quantised. Most are copied from [`QuantiseOptions`].
#[derive(Serialize)]
struct Quantisation {
    row_log: u8,
    blowup_log: u8,
    headroom: f64,
    residual_shift: u8,
    residual_fraction: i32,
    embed_limbs: u8,
    /// Digest of the calibration text.
    calibration: String,
    /// Digest of the test text.
    test_sentences: String,
    /// Whether the residual stream is in the rotated basis.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    rotated: bool,
    /// The number of built-in chats that were also calibrated on, in the model's template.
    #[serde(skip_serializing_if = "Option::is_none")]
    calibration_chats: Option<usize>,
}

/// The settings that only the plan of an int16 decoder has.
#[derive(Clone, Copy, Default)]
pub(crate) struct PlanChoices {
    /// Whether the residual stream is in the rotated basis.
    pub rotated: bool,
    /// The number of templated chats that were calibrated on.
    pub chats: usize,
}

/// The contents of `manifest.json`.
#[derive(Serialize)]
struct Manifest {
    format: u32,
    files: Vec<FileEntry>,
    quantisation: Option<Quantisation>,
    /// Digest of the fidelity report.
    fidelity: Option<String>,
}

impl Manifest {
    fn into_bytes(mut self) -> Vec<u8> {
        self.files.sort_by(|a, b| a.name.cmp(&b.name));
        // Strings and numbers always serialise.
        serde_json::to_vec_pretty(&self).unwrap_or_default()
    }
}

/// Returns the manifest of a quantised float model: its files, the quantisation settings, and the
/// digest of its fidelity `report`.
#[must_use]
pub fn for_quantised_model(
    files: Vec<FileEntry>,
    options: &QuantiseOptions,
    texts: &Texts,
    report: &[u8],
) -> Vec<u8> {
    for_planned_model(files, options, texts, report, PlanChoices::default())
}

/// Like [`for_quantised_model`], and also records a plan's `choices`.
pub(crate) fn for_planned_model(
    files: Vec<FileEntry>,
    options: &QuantiseOptions,
    texts: &Texts,
    report: &[u8],
    choices: PlanChoices,
) -> Vec<u8> {
    let digest = |bytes: &[u8]| blake3::hash(bytes).to_hex().to_string();
    let quantisation = Quantisation {
        row_log: options.row_log,
        blowup_log: options.blowup_log,
        headroom: options.headroom,
        residual_shift: options.residual_shift,
        residual_fraction: options.residual_fraction,
        embed_limbs: options.embed_limbs,
        calibration: digest(texts.calibration.as_bytes()),
        test_sentences: digest(texts.test.as_bytes()),
        rotated: choices.rotated,
        calibration_chats: Some(choices.chats).filter(|&count| count > 0),
    };
    Manifest {
        format: FORMAT,
        files,
        quantisation: Some(quantisation),
        fidelity: Some(digest(report)),
    }
    .into_bytes()
}

/// Returns a manifest that only lists files. It is used for hidden weights, and for integer models
/// of unknown origin.
#[must_use]
pub fn from_files(files: Vec<FileEntry>) -> Vec<u8> {
    Manifest {
        format: FORMAT,
        files,
        quantisation: None,
        fidelity: None,
    }
    .into_bytes()
}
