//! Assembles the kernels' CUDA source into one translation unit, so that compiling needs no include
//! folder, and parses each kernel's signature from its declaration.

use crate::device::{Arg, DeviceError};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

/// Names a folder that replaces the built-in kernels, so that tuning one needs no new binary.
const FOLDER_VARIABLE: &str = "OBELYSK_KERNELS";

/// A file's path in the folder `kernels`, and its text.
pub(crate) type KernelFile = (&'static str, &'static str);

macro_rules! kernel_files {
    ($($name:literal),+ $(,)?) => {
        &[$(($name, include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/kernels/", $name)))),+]
    };
}
pub(crate) use kernel_files;

/// Files in the order in which they are compiled.
const FILES: &[KernelFile] = kernel_files![
    "prelude.cuh",
    "field.cuh",
    "reduce.cuh",
    "transcript.cuh",
    "jobs.cuh",
    "tensor.cuh",
    "tiles.cuh",
    "matmul.cuh",
    "circuit.cuh",
    "columns.cuh",
    "vector.cu",
    "vector_jobs.cu",
    "claims.cu",
    "sums.cu",
    "encode.cu",
    "tree.cuh",
    "merkle.cu",
    "weights.cu",
    "rows.cu",
    "packed.cu",
    "forward.cu",
    "symbols.cu",
    "cells.cu",
    "norm.cu",
    "attention.cu",
    "int16.cu",
    "normaliser.cuh",
    "int16_attention.cu",
    "softmax.cu",
    "pages.cu",
    "attention_products.cu",
    "features.cu",
    "noise.cuh",
    "gather.cu",
    "experts.cu",
    "delta_witness.cu",
    "logits.cu",
    "key_stream.cu",
    "program.cuh",
    "count.cu",
    "span.cu",
    "logup.cu",
    "leaves.cu",
    "gram.cuh",
    "gkr.cu",
    "gkr_rounds.cu",
    "range_checks.cu",
    "affine_layers.cu",
    "indices.cu",
    "binding.cu",
    "sum_tables.cu",
    "layout.cu",
    "ceilings.cu",
];

/// The files of the Poseidon252 module.
const POSEIDON_FILES: &[KernelFile] =
    kernel_files!["prelude.cuh", "tree.cuh", "felt252.cuh", "poseidon.cu",];

/// The files of the module that lays out gathered weights.
const TILING_FILES: &[KernelFile] = kernel_files!["prelude.cuh", "tile_weights.cu",];

/// Prefix of every kernel declaration.
const DECLARATION: &str = "extern \"C\" __global__ void ";

/// Type of one kernel parameter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ParamKind {
    /// A pointer.
    Address,
    /// `u32`.
    U32,
    /// `u64`.
    U64,
    /// `QM31`.
    Ext,
}

impl ParamKind {
    fn of_arg(arg: &Arg) -> Self {
        match arg {
            Arg::Address(_) => Self::Address,
            Arg::U32(_) => Self::U32,
            Arg::U64(_) => Self::U64,
            Arg::Ext(_) => Self::Ext,
        }
    }

    fn parse(text: &str) -> Option<Self> {
        let type_text = text
            .trim()
            .trim_end_matches(|c: char| c.is_alphanumeric() || c == '_')
            .trim_end();
        match type_text.trim_start_matches("const ").trim() {
            pointer if pointer.ends_with('*') => Some(Self::Address),
            "u32" => Some(Self::U32),
            "u64" => Some(Self::U64),
            "QM31" => Some(Self::Ext),
            _ => None,
        }
    }
}

/// Joins files into the source of a module.
pub(crate) fn assemble(files: &[KernelFile]) -> String {
    let folder = std::env::var_os(FOLDER_VARIABLE).filter(|folder| !folder.is_empty());
    assemble_from(folder.map(PathBuf::from).as_deref(), files)
}

/// A file that is missing from `folder` becomes a line that the compiler refuses and quotes.
fn assemble_from(folder: Option<&Path>, files: &[KernelFile]) -> String {
    let text = |&(name, built_in): &KernelFile| {
        let Some(folder) = folder else {
            return built_in.to_owned();
        };
        std::fs::read_to_string(folder.join(name))
            .unwrap_or_else(|error| format!("#error {FOLDER_VARIABLE} has no {name}: {error}"))
    };
    files.iter().map(text).collect::<Vec<_>>().join("\n")
}

/// Returns the source of all kernels as one string.
#[must_use]
pub fn text() -> &'static str {
    static TEXT: OnceLock<String> = OnceLock::new();
    TEXT.get_or_init(|| assemble(FILES))
}

/// Returns the source of the Poseidon252 kernels, which are compiled separately on first use.
#[must_use]
pub fn poseidon_text() -> &'static str {
    static TEXT: OnceLock<String> = OnceLock::new();
    TEXT.get_or_init(|| assemble(POSEIDON_FILES))
}

/// Returns the source of the kernels that lay out generation's weights for proving. They are
/// compiled separately on first use.
#[must_use]
pub fn tiling_text() -> &'static str {
    static TEXT: OnceLock<String> = OnceLock::new();
    TEXT.get_or_init(|| assemble(TILING_FILES))
}

/// Returns the signature of every built-in kernel, by name.
#[must_use]
pub fn kernels() -> &'static BTreeMap<&'static str, Vec<ParamKind>> {
    static KERNELS: OnceLock<BTreeMap<&'static str, Vec<ParamKind>>> = OnceLock::new();
    KERNELS.get_or_init(|| declarations(text()))
}

/// Parses the signatures of the kernels declared in `text`.
#[must_use]
pub fn declarations(text: &str) -> BTreeMap<&str, Vec<ParamKind>> {
    let declared = text.split(DECLARATION).skip(1);
    declared
        .filter_map(|rest| {
            let (name, rest) = rest.split_once('(')?;
            let (arguments, _) = rest.split_once(')')?;
            Some((
                name.trim(),
                arguments.split(',').filter_map(ParamKind::parse).collect(),
            ))
        })
        .collect()
}

/// Checks a call's arguments against the kernel's signature.
///
/// # Errors
/// [`DeviceError::Kernel`] if there is no such kernel, or if the argument types differ.
pub(crate) fn check_args(
    signature: Option<&Vec<ParamKind>>,
    kernel: &str,
    args: &[Arg],
) -> Result<(), DeviceError> {
    let error = |reason: String| {
        Err(DeviceError::Kernel {
            kernel: kernel.to_owned(),
            reason,
        })
    };
    let Some(signature) = signature else {
        return error("no kernel has this name".to_owned());
    };
    let given: Vec<ParamKind> = args.iter().map(ParamKind::of_arg).collect();
    if given == *signature {
        Ok(())
    } else {
        error(format!("takes {signature:?}, was called with {given:?}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn declarations_are_parsed() {
        let text = "extern \"C\" __global__ void one(const QM31* f, QM31 r, u64 n,\n    const \
                    Hash * out, u32 last) {\nx(); }";
        let signature = vec![
            ParamKind::Address,
            ParamKind::Ext,
            ParamKind::U64,
            ParamKind::Address,
            ParamKind::U32,
        ];
        assert_eq!(declarations(text), BTreeMap::from([("one", signature)]));
    }

    #[test]
    fn folder_replaces_the_built_in_files() {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join("one.cu"), "changed").unwrap();
        let files = [("one.cu", "first"), ("two.cu", "second")];
        assert_eq!(assemble_from(None, &files), "first\nsecond");
        let text = assemble_from(Some(folder.path()), &files);
        let expected = "changed\n#error OBELYSK_KERNELS has no two.cu: ";
        assert!(text.starts_with(expected), "{text}");
    }

    #[test]
    fn every_parameter_of_every_kernel_is_parsed() {
        for rest in text().split(DECLARATION).skip(1) {
            let (name, rest) = rest.split_once('(').unwrap();
            let count = rest.split_once(')').unwrap().0.split(',').count();
            assert_eq!(kernels()[name].len(), count, "{name}");
        }
    }

    #[test]
    fn call_with_wrong_arguments_or_name_is_rejected() {
        let check = |kernel, args: &[Arg]| check_args(kernels().get(kernel), kernel, args);
        assert!(
            check(
                "bind",
                &[
                    Arg::Address(0),
                    Arg::Ext([0; 4]),
                    Arg::U64(1),
                    Arg::Address(0)
                ]
            )
            .is_ok()
        );
        let short = check("bind", &[Arg::Address(0)]);
        assert!(matches!(short, Err(DeviceError::Kernel { .. })));
        assert!(matches!(
            check("none", &[]),
            Err(DeviceError::Kernel { .. })
        ));
    }
}
