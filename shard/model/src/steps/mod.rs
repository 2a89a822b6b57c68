//! Quantising a 16-bit decoder in steps that each need one segment's tensors, so that no process holds the model.
//!
//! Segment 0 is the embedding, 1 to L are the layers, and L + 1 is the head.
//!
//! 1. [`Steps::scan`] runs the float model over the calibration text, one segment after the other.
//! 2. [`Plan::choose`] picks the residual stream's scale from all summaries.
//! 3. [`Steps::quantise`] rounds and checks a segment. Segments are independent of each other.
//! 4. [`Steps::measure`] runs both models over the test text, one segment after the other.
//! 5. [`Plan::assemble`] makes the descriptor and the fidelity report.
//!
//! Steps exchange records: versioned, checksummed bytes that name their kind, segment and plan. A record is the same on every CPU and with any
//! number of threads. Steps write no files and commit to nothing; whoever drives them does, on one machine or on many.

mod plan;
mod record;
#[cfg(test)]
mod tests;

pub use plan::{Assembled, Plan, test_pieces};
pub use record::is_intact;

pub(crate) use plan::{MAX_TEST_PIECES, layer_weights, step_memory_bytes, table_weights};

use crate::check::language::{segment_named, start};
use crate::fidelity::FidelityError;
use crate::fidelity::decoder::Tally;
use crate::fidelity::language::{LayerPair, Piece};
use crate::graph::decoder::DecoderGraph;
use crate::import::{ByteRange, ImportError, TensorStore};
use crate::quantise::{QuantiseError, language};
use crate::weights::SegmentWeights;
use record::Description;
use thiserror::Error;

/// Why a step failed.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum StepError {
    /// The checkpoint cannot be read.
    #[error(transparent)]
    Import(#[from] ImportError),
    /// The model has no 16-bit form.
    #[error(transparent)]
    Quantise(#[from] QuantiseError),
    /// Fidelity cannot be measured.
    #[error(transparent)]
    Fidelity(#[from] FidelityError),
    /// An input is not the output of the step that should have made it.
    #[error("the {kind} of segment {segment} cannot be used: {reason}; run the step that makes it again")]
    Record {
        /// What the record should hold.
        kind: &'static str,
        /// The segment that it should belong to.
        segment: usize,
        /// What is wrong.
        reason: &'static str,
    },
    /// A step was asked for a segment that it does not apply to.
    #[error("this step applies to segments below {limit}, not to segment {segment}; use the plan of this model")]
    Segment {
        /// The segment asked for.
        segment: usize,
        /// The number of segments that the step applies to.
        limit: usize,
    },
}

/// The output of [`Steps::scan`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Scanned {
    /// The float stream behind the segment: the input of the next segment's scan and quantise steps.
    pub stream: Vec<u8>,
    /// Ranges and admissible scales, for [`Plan::choose`].
    pub summary: Vec<u8>,
}

/// The output of [`Steps::quantise`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct QuantisedSegment {
    /// The segment's part of the descriptor, for [`Steps::measure`] and [`Plan::assemble`].
    pub description: Vec<u8>,
    /// The integer weights, which have passed the registration check.
    pub weights: SegmentWeights,
}

/// The output of [`Steps::measure`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Measured {
    /// The float and the integer stream behind the segment; empty behind the head.
    pub streams: Vec<u8>,
    /// How far they are apart, for [`Plan::assemble`].
    pub statistics: Vec<u8>,
}

/// The steps that read tensors.
#[derive(Clone)]
pub struct Steps {
    plan: Plan,
    graph: DecoderGraph,
}

impl Steps {
    /// Checks the name, shape and format of every tensor.
    ///
    /// # Errors
    /// A tensor that is missing, has another shape, or has no place in the architecture.
    pub fn new(plan: Plan, tensors: &TensorStore) -> Result<Self, StepError> {
        let graph = DecoderGraph::from_headers(plan.config(), tensors)?;
        Ok(Self { plan, graph })
    }

    /// The plan that these steps follow.
    #[must_use]
    pub fn plan(&self) -> &Plan {
        &self.plan
    }

    /// All bytes of the checkpoint that the steps of a segment read.
    #[must_use]
    pub fn ranges(&self, segment: usize) -> Vec<ByteRange> {
        self.graph.ranges(segment)
    }

    /// Runs the embedding or a layer over the calibration text. `stream` is that of the segment before, and is ignored for the embedding.
    ///
    /// # Errors
    /// See [`StepError`].
    pub fn scan(&self, segment: usize, stream: &[u8]) -> Result<Scanned, StepError> {
        let plan = &self.plan;
        within(segment, plan.segments() - 1)?;
        let Some(l) = segment.checked_sub(1) else {
            let (streams, scan) = language::scan_embedding(&self.graph, &plan.calibration)?;
            return Ok(Scanned { stream: plan.write_stream(0, &streams), summary: plan.write_embedding_scan(&scan) });
        };
        let mut streams = plan.read_stream(l, stream)?;
        let scan = language::scan_layer(&self.graph, &plan.dimensions, l, &mut streams)?;
        Ok(Scanned { stream: plan.write_stream(segment, &streams), summary: plan.write_layer_scan(segment, &scan) })
    }

    /// Rounds a segment's weights and runs the registration check on them. `settings` comes from [`Plan::choose`]. `stream` is the input that
    /// the segment's scan had, and is ignored for the embedding and the head.
    ///
    /// # Errors
    /// See [`StepError`].
    pub fn quantise(&self, segment: usize, settings: &[u8], stream: &[u8]) -> Result<QuantisedSegment, StepError> {
        let plan = &self.plan;
        within(segment, plan.segments())?;
        let (scale, seen) = plan.read_settings(segment, settings)?;
        let mut d = plan.dimensions.clone();
        d.stream_log = scale.bits.0;
        d.head.norm = language::norm_spec(plan.config(), scale.fraction);
        let mut logit_fraction = 0;
        let weights = if segment == 0 {
            language::embedding(&self.graph, &d, scale.fraction)?
        } else if plan.is_layer(segment) {
            let input = plan.read_stream(segment - 1, stream)?;
            let (spec, weights) = language::layer(&self.graph, &d, segment - 1, &input, &seen, scale)?;
            d.layers.push(spec);
            weights
        } else {
            let (head, matrix, fraction) = language::head(&self.graph, &d, &d.head.norm)?;
            d.head = head;
            logit_fraction = fraction;
            SegmentWeights { matrices: vec![matrix] }
        };
        // In a descriptor of this segment alone, a layer and the head are both segment 1.
        start(&d).and_then(|()| segment_named(&d, segment.min(1), segment, &weights)).map_err(QuantiseError::from)?;
        Ok(QuantisedSegment { description: plan.write_description(segment, Description { model: d, logit_fraction }), weights })
    }

    /// Runs a segment of the float and of the integer model over the test text. `streams` are those of the segment before, and are ignored for
    /// the embedding.
    ///
    /// # Errors
    /// See [`StepError`].
    pub fn measure(
        &self,
        segment: usize,
        description: &[u8],
        weights: &SegmentWeights,
        streams: &[u8],
    ) -> Result<Measured, StepError> {
        let plan = &self.plan;
        within(segment, plan.segments())?;
        let Description { model: d, logit_fraction } = plan.read_description(segment, description)?;
        let Some(l) = segment.checked_sub(1) else {
            let pieces: Vec<Piece> =
                plan.test.iter().map(|ids| Piece::embed(&self.graph, &d, weights, ids)).collect::<Result<_, _>>()?;
            return Ok(Measured { streams: plan.write_pieces(0, &pieces), statistics: plan.write_cosines(0, &[]) });
        };
        let mut pieces = plan.read_pieces(l, streams)?;
        if !plan.is_layer(segment) {
            let mut tally = Tally::default();
            pieces.iter().try_for_each(|piece| tally.head(&self.graph, &d, weights, logit_fraction, piece))?;
            return Ok(Measured { streams: Vec::new(), statistics: plan.write_tally(&tally) });
        }
        let float = self.graph.float_layer(l)?;
        let layer = LayerPair {
            config: plan.config(),
            float_index: l,
            float: &float,
            descriptor: &d,
            integer_index: 0,
            integer: weights,
        };
        let cosines: Vec<f64> = pieces.iter_mut().map(|piece| piece.pass(&layer)).collect::<Result<_, _>>()?;
        drop(float);
        Ok(Measured { streams: plan.write_pieces(segment, &pieces), statistics: plan.write_cosines(segment, &cosines) })
    }
}

fn within(segment: usize, limit: usize) -> Result<(), StepError> {
    if segment < limit { Ok(()) } else { Err(StepError::Segment { segment, limit }) }
}
