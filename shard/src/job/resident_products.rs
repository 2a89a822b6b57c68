//! Runs the dense matrix products of a segment on a GPU that holds its weights, where the rest of
//! the witness has no kernels.

use super::run::SegmentRun;
use super::{Backend, JobError, LoadedModel};
use crate::kernels::layer::NoWitness;
use crate::kernels::proof::ResidentWeights;
use crate::prover::commitment::RegisteredOracle;
use obelysk_model::infer::multiplier::{Multiplier, with_multiplier};
use obelysk_model::weights::{Matrix, segment_shapes};
use obelysk_protocol::circuit::segment::MatrixShape;
use obelysk_protocol::transcript::HashSuite;
use std::collections::BTreeMap;
use std::sync::Arc;

/// A segment's weights in a backend's memory.
struct ResidentProducts<B: Backend> {
    backend: B,
    oracle: Arc<Option<RegisteredOracle<B>>>,
    /// The offset of each matrix, by name.
    offsets: BTreeMap<String, usize>,
    tile_logs: (usize, usize),
}

impl<B: Backend> Multiplier for ResidentProducts<B> {
    fn product(&self, matrix: &Matrix, x: &[i16], columns: usize) -> Option<Vec<i32>> {
        let oracle = self.oracle.as_ref().as_ref()?;
        let resident = ResidentWeights {
            weights: oracle.values(),
            digits: oracle.digits(),
            plane: oracle.plane(),
        };
        let shape = MatrixShape {
            inputs: matrix.inputs,
            outputs: matrix.outputs,
        };
        let location = (*self.offsets.get(&matrix.name)?, self.tile_logs);
        Some(
            self.backend
                .multiply_digits(shape, &resident, location, (x, columns)),
        )
    }
}

/// Calls `on_cpu` for a segment whose witness the backend was not asked for. If that fails with the
/// backend's products, it is repeated without them, with the fault to report should it succeed.
pub(super) fn offloading<S: HashSuite, B: Backend, T>(
    backend: &B,
    model: &LoadedModel<S, B>,
    run: &SegmentRun<'_>,
    on_cpu: impl Fn(Option<NoWitness>) -> Result<T, JobError>,
) -> Result<T, JobError> {
    let Some(handle) = backend.multiplier().filter(|_| run.is_input_valid()) else {
        return on_cpu(None);
    };
    let descriptor = &model.registered.descriptor;
    let segment = model.registered.segments(run.input).registered(run.segment);
    let mut offsets = BTreeMap::new();
    let mut offset = 0;
    for (name, inputs, outputs) in segment_shapes(descriptor, segment) {
        offsets.insert(name, offset);
        offset += inputs * outputs;
    }
    let products = ResidentProducts {
        backend: handle,
        oracle: model.oracle(backend, segment)?,
        offsets,
        tile_logs: (
            descriptor.tile_k_log().into(),
            descriptor.tile_n_log().into(),
        ),
    };
    with_multiplier(Arc::new(products), || on_cpu(None))
        .or_else(|_| on_cpu(Some(NoWitness::Impossible)))
}
