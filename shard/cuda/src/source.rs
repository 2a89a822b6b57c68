//! Assembles the kernels' CUDA source into one translation unit, so that compiling needs no include
//! folder, and parses each kernel's signature from its declaration.

use crate::device::{Arg, DeviceError};
use std::collections::BTreeMap;
use std::sync::OnceLock;

/// Files in the order in which they are compiled.
const FILES: &[&str] = &[
    include_str!("../kernels/prelude.cuh"),
    include_str!("../kernels/field.cuh"),
    include_str!("../kernels/reduce.cuh"),
    include_str!("../kernels/jobs.cuh"),
    include_str!("../kernels/tensor.cuh"),
    include_str!("../kernels/tiles.cuh"),
    include_str!("../kernels/circuit.cuh"),
    include_str!("../kernels/columns.cuh"),
    include_str!("../kernels/vector.cu"),
    include_str!("../kernels/vector_jobs.cu"),
    include_str!("../kernels/claims.cu"),
    include_str!("../kernels/sums.cu"),
    include_str!("../kernels/encode.cu"),
    include_str!("../kernels/tree.cuh"),
    include_str!("../kernels/merkle.cu"),
    include_str!("../kernels/weights.cu"),
    include_str!("../kernels/rows.cu"),
    include_str!("../kernels/packed.cu"),
    include_str!("../kernels/forward.cu"),
    include_str!("../kernels/symbols.cu"),
    include_str!("../kernels/cells.cu"),
    include_str!("../kernels/norm.cu"),
    include_str!("../kernels/attention.cu"),
    include_str!("../kernels/int16.cu"),
    include_str!("../kernels/normaliser.cuh"),
    include_str!("../kernels/int16_attention.cu"),
    include_str!("../kernels/attention_products.cu"),
    include_str!("../kernels/pages.cu"),
    include_str!("../kernels/features.cu"),
    include_str!("../kernels/noise.cuh"),
    include_str!("../kernels/gather.cu"),
    include_str!("../kernels/experts.cu"),
    include_str!("../kernels/delta_witness.cu"),
    include_str!("../kernels/logits.cu"),
    include_str!("../kernels/key_stream.cu"),
    include_str!("../kernels/program.cuh"),
    include_str!("../kernels/count.cu"),
    include_str!("../kernels/span.cu"),
    include_str!("../kernels/logup.cu"),
    include_str!("../kernels/gkr.cu"),
    include_str!("../kernels/range_checks.cu"),
    include_str!("../kernels/indices.cu"),
    include_str!("../kernels/chip.cu"),
    include_str!("../kernels/ceilings.cu"),
];

/// The files of the Poseidon252 module.
const POSEIDON_FILES: [&str; 4] = [
    include_str!("../kernels/prelude.cuh"),
    include_str!("../kernels/tree.cuh"),
    include_str!("../kernels/felt252.cuh"),
    include_str!("../kernels/poseidon.cu"),
];

/// The files of the module that lays out gathered weights.
const TILING_FILES: [&str; 2] = [
    include_str!("../kernels/prelude.cuh"),
    include_str!("../kernels/tile_weights.cu"),
];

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

/// Returns the source of all kernels as one string.
#[must_use]
pub fn text() -> &'static str {
    static TEXT: OnceLock<String> = OnceLock::new();
    TEXT.get_or_init(|| FILES.join("\n"))
}

/// Returns the source of the Poseidon252 kernels, which are compiled separately on first use.
#[must_use]
pub fn poseidon_text() -> &'static str {
    static TEXT: OnceLock<String> = OnceLock::new();
    TEXT.get_or_init(|| POSEIDON_FILES.join("\n"))
}

/// Returns the source of the kernels that lay out generation's weights for proving. They are
/// compiled separately on first use.
#[must_use]
pub fn tiling_text() -> &'static str {
    static TEXT: OnceLock<String> = OnceLock::new();
    TEXT.get_or_init(|| TILING_FILES.join("\n"))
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
