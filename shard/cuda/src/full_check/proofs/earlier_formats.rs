//! Compares the proofs of a toy model with separate trees. They use mode 2, which is not those trees'
//! default, so that the kernels of the aggregated opening run too.

use super::{MANIFEST, TOY_SECURITY};
use crate::full_check::{CheckError, ensure_equal};
use crate::{CudaBackend, Device};
use obelysk_model::IntegerModel;
use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::transcript::Blake2s;
use obelysk_protocol::verifier::mode::Mode;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_shard::job::{Backend, LoadedModel};
use obelysk_shard::kernels::simd::Simd;
use obelysk_shard::local::prove_with_mode;
use obelysk_shard::registration::{Codewords, register_with_codewords};
use std::path::Path;

pub(super) fn compare_separate_trees<D: Device>(
    gpu: &CudaBackend<D>,
    model: &IntegerModel,
    input: &PublicInput,
) -> Result<(), CheckError> {
    let folder = tempfile::tempdir().map_err(CheckError::stopped)?;
    let cpu = Simd::default();
    let registered = register_with_codewords::<Blake2s, _>(
        &cpu,
        model,
        TOY_SECURITY,
        MANIFEST,
        folder.path(),
        Codewords::Recomputed,
        &|_| (),
    )
    .map_err(CheckError::stopped)?;
    ensure_equal(
        "a proof",
        aggregated_proof(gpu, &registered, model, folder.path(), input)?,
        aggregated_proof(&cpu, &registered, model, folder.path(), input)?,
    )
}

fn aggregated_proof<B: Backend>(
    backend: &B,
    registered: &Registered,
    model: &IntegerModel,
    folder: &Path,
    input: &PublicInput,
) -> Result<Vec<u8>, CheckError> {
    let loaded =
        LoadedModel::<Blake2s, B>::new(registered.clone(), model.clone(), folder.to_owned());
    let (proof, _) = prove_with_mode(backend, &loaded, input, Mode::Aggregated, &|_, _, _| ())
        .map_err(CheckError::stopped)?;
    Ok(proof.write())
}
