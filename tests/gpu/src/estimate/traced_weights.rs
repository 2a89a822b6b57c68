//! Charges a tracer's host for the weights that the prover reads, and then has to rearrange.

use super::tracer::{SharedState, Tracer};
use obelysk_model::WeightSource;
use obelysk_model::source::Segment;
use obelysk_model::store::StoreError;
use obelysk_model::weights::segment_shapes;
use obelysk_protocol::circuit::descriptor::Descriptor;

/// Returns the size of a segment's weights in bytes.
pub(super) fn segment_bytes(descriptor: &Descriptor, segment: usize) -> usize {
    let shapes = segment_shapes(descriptor, segment).into_iter();
    shapes
        .map(|(_, inputs, outputs)| inputs * outputs * descriptor.weight_digits())
        .sum()
}

/// Weights whose every read takes time on a tracer's host.
pub(super) struct TracedWeights<S> {
    source: S,
    state: SharedState,
}

impl<S> TracedWeights<S> {
    pub(super) fn new(source: S, tracer: &Tracer) -> Self {
        Self {
            source,
            state: tracer.state.clone(),
        }
    }
}

impl<S: WeightSource> WeightSource for TracedWeights<S> {
    fn descriptor(&self) -> &Descriptor {
        self.source.descriptor()
    }

    fn segments(&self) -> usize {
        self.source.segments()
    }

    fn segment(&self, index: usize) -> Result<Segment<'_>, StoreError> {
        let bytes = segment_bytes(self.descriptor(), index);
        self.state
            .call(|state| state.record(|timeline, phase| timeline.prepare_weights(phase, bytes)));
        self.source.segment(index)
    }
}
