//! Quantises a float model to an int16 decoder in steps. Each step needs the tensors of only one
//! segment, so no process loads the whole model.
//!
//! Segment 0 is the embedding, 1 to L are the layers or their slices, and L + 1 is the head.
//!
//! 1. [`Steps::scan`] runs the float model over the calibration text, one segment after the other.
//! 2. [`Plan::choose`] picks the residual stream's scale from the value ranges that the scans
//!    found.
//! 3. [`Steps::quantise`] rounds and checks a segment. Segments are independent of each other.
//! 4. [`Steps::measure`] runs both models over the test text, one segment after the other.
//! 5. [`Plan::assemble`] makes the descriptor and the fidelity report.
//!
//! The last two steps can first run with [`Plan::sample`], and are repeated with the plan itself
//! only if that report is not conclusive.
//!
//! Steps exchange records: versioned, checksummed byte strings that identify their kind, segment
//! and plan. A record is identical on every CPU and with any number of threads. Steps write no
//! files and compute no commitments; the caller does both, on one machine or on many.

mod chats;
mod plan;
mod record;
mod slices;

pub use plan::{
    AssembleOutput, MAX_TEST_CHUNKS, Plan, is_sampled_by_default, layer_weights, test_pieces,
};
pub use record::is_intact;

pub(crate) use plan::{SAMPLE_CHUNKS, step_memory_bytes, table_weights};

use crate::check::int16::{check_descriptor, check_segment_numbered};
use crate::fidelity::FidelityError;
use crate::fidelity::decoder::DecoderTotals;
use crate::fidelity::int16::{HeadFormat, LayerPair, StreamPair};
use crate::graph::decoder::FloatDecoder;
use crate::import::{ByteRange, ImportError, TensorStore};
use crate::quantise::{QuantiseError, int16};
use crate::suppress::clear_rows;
use crate::weights::SegmentWeights;
use record::Description;
use thiserror::Error;

/// Error from a quantisation step.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum StepError {
    /// The checkpoint cannot be read.
    #[error(transparent)]
    Import(#[from] ImportError),
    /// The model cannot be quantised to int16.
    #[error(transparent)]
    Quantise(#[from] QuantiseError),
    /// Fidelity cannot be measured.
    #[error(transparent)]
    Fidelity(#[from] FidelityError),
    /// The rotated basis was requested for a model whose function depends on its basis.
    #[error("this model has {0}, so its residual stream cannot be rotated: remove --basis")]
    Rotation(&'static str),
    /// An input record is missing, damaged, or not the output of the expected step.
    #[error(
        "the {kind} of segment {segment} cannot be used: {reason}; rerun the step that produces it"
    )]
    Record {
        /// The expected kind of record.
        kind: &'static str,
        /// The segment that the record should belong to.
        segment: usize,
        /// The reason why the record was rejected.
        reason: &'static str,
    },
    /// A step was called for a segment that it does not apply to.
    #[error(
        "this step applies to segments below {limit}, not to segment {segment}; use the plan of \
         this model"
    )]
    Segment {
        /// The requested segment.
        segment: usize,
        /// The number of segments that the step applies to.
        limit: usize,
    },
}

/// The output of [`Steps::scan`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ScanOutput {
    /// The float residual stream after this segment. It is the input of the next segment's scan and
    /// quantise steps.
    pub stream: Vec<u8>,
    /// Value ranges and admissible scales, for [`Plan::choose`].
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
pub struct MeasureOutput {
    /// The float and integer residual streams after this segment. Empty for the head.
    pub streams: Vec<u8>,
    /// Statistics on the difference between the float and integer models, for [`Plan::assemble`].
    pub statistics: Vec<u8>,
}

/// Runs the steps that read the checkpoint's tensors: scan, quantise and measure.
#[derive(Clone)]
pub struct Steps {
    plan: Plan,
    graph: FloatDecoder,
}

impl Steps {
    /// Creates the steps after checking the name, shape and format of every tensor.
    ///
    /// # Errors
    /// Fails if a tensor is missing, has the wrong shape or is not part of the architecture, or
    /// if the plan asks to hide weights that cannot be hidden.
    pub fn new(plan: Plan, tensors: &TensorStore) -> Result<Self, StepError> {
        int16::check_can_hide(plan.config(), &plan.options)?;
        let graph = FloatDecoder::from_headers(plan.config(), tensors)?;
        Ok(Self { plan, graph })
    }

    /// Returns the plan that these steps follow.
    #[must_use]
    pub fn plan(&self) -> &Plan {
        &self.plan
    }

    fn float_model(&self) -> int16::FloatModel<'_> {
        int16::FloatModel {
            graph: &self.graph,
            rotation: self.plan.rotation.as_ref(),
            is_extended: self.plan.is_extended,
        }
    }

    /// Returns all byte ranges of the checkpoint that the steps of `segment` read.
    #[must_use]
    pub fn ranges(&self, segment: usize) -> Vec<ByteRange> {
        self.graph.ranges(segment)
    }

    /// Runs the embedding or a layer over the calibration text. `stream` is the previous segment's
    /// output, and is ignored for the embedding.
    ///
    /// # Errors
    /// Fails if `segment` is the head or out of range, `stream` is not the expected record, or the
    /// float model cannot be read or overflows.
    pub fn scan(&self, segment: usize, stream: &[u8]) -> Result<ScanOutput, StepError> {
        let plan = &self.plan;
        check_segment_index(segment, plan.segments() - 1)?;
        let Some(layer_index) = segment.checked_sub(1) else {
            let (streams, scan) = int16::scan_embedding(self.float_model(), &plan.calibration)?;
            return Ok(ScanOutput {
                stream: plan.write_stream(0, &streams),
                summary: plan.write_embedding_scan(&scan),
            });
        };
        let mut streams = plan.read_stream(layer_index, stream)?;
        let scan = int16::scan_layer(
            self.float_model(),
            &plan.dimensions,
            layer_index,
            &mut streams,
        )?;
        Ok(ScanOutput {
            stream: plan.write_stream(segment, &streams),
            summary: plan.write_layer_scan(segment, &scan),
        })
    }

    /// Rounds a segment's weights and runs the registration check on them. `settings` comes from
    /// [`Plan::choose`]. `stream` is the output of the previous segment's scan, and is ignored for
    /// the embedding.
    ///
    /// # Errors
    /// Fails if `segment` is out of range, a record is invalid, the checkpoint cannot be read, or
    /// no quantisation passes the registration check.
    pub fn quantise(
        &self,
        segment: usize,
        settings: &[u8],
        stream: &[u8],
    ) -> Result<QuantisedSegment, StepError> {
        let plan = &self.plan;
        check_segment_index(segment, plan.segments())?;
        let (scales, layer_stats) = plan.read_settings(segment, settings)?;
        let mut descriptor = plan.dimensions.clone();
        // `stream_log` is the width of the residual stream's values in bits.
        descriptor.stream_log = scales.format.bits.0;
        let eps = self.graph.final_norm_eps()?;
        descriptor.head.norm = int16::norm_spec(plan.config(), eps, scales.head_fraction);
        let mut logit_fraction = 0;
        let mut logit_cap = None;
        let weights = if segment == 0 {
            int16::quantise_embedding(self.float_model(), &descriptor, scales.format.fraction)?
        } else if plan.is_layer(segment) {
            let input = plan.read_stream(segment - 1, stream)?;
            let (spec, weights) = int16::quantise_layer(
                self.float_model(),
                &descriptor,
                segment - 1,
                &input,
                &layer_stats,
                scales,
            )?;
            let slice = slices::with_own_norm(spec.features.slice);
            descriptor.layers.push(slices::with_slice(spec, slice));
            weights
        } else {
            let input = if int16::is_refined(plan.config(), plan.rotation.is_some()) {
                plan.read_stream(segment - 1, stream)?
            } else {
                Vec::new()
            };
            let mut head = int16::quantise_head(
                self.float_model(),
                &descriptor,
                &descriptor.head.norm,
                &input,
            )?;
            clear_rows(
                &mut head.matrix,
                &mut head.spec.bias,
                plan.suppressed_tokens(),
            );
            descriptor.head = head.spec;
            logit_fraction = head.fraction;
            logit_cap = head.cap;
            SegmentWeights {
                matrices: vec![head.matrix],
            }
        };
        // `descriptor` describes only this segment, so in it a layer or the head has segment
        // index 1.
        check_descriptor(&descriptor)
            .and_then(|()| check_segment_numbered(&descriptor, segment.min(1), segment, &weights))
            .map_err(QuantiseError::from)?;
        Ok(QuantisedSegment {
            description: plan.write_description(
                segment,
                Description {
                    model: descriptor,
                    logit_fraction,
                    logit_cap,
                },
            ),
            weights,
        })
    }

    /// Runs one segment of both the float and the integer model over the test text. `streams` is
    /// the previous segment's output, and is ignored for the embedding.
    ///
    /// # Errors
    /// Fails if `segment` is out of range, a record is invalid, or either model cannot be run.
    pub fn measure(
        &self,
        segment: usize,
        description: &[u8],
        weights: &SegmentWeights,
        streams: &[u8],
    ) -> Result<MeasureOutput, StepError> {
        let plan = &self.plan;
        check_segment_index(segment, plan.segments())?;
        let Description {
            model: mut descriptor,
            logit_fraction,
            logit_cap,
        } = plan.read_description(segment, description)?;
        let Some(layer_index) = segment.checked_sub(1) else {
            let chunks: Vec<StreamPair> = plan
                .test_chunks
                .iter()
                .map(|ids| StreamPair::embed(&self.graph, &descriptor, weights, ids))
                .collect::<Result<_, _>>()?;
            return Ok(MeasureOutput {
                streams: plan.write_test_streams(0, &chunks),
                statistics: plan.write_cosines(0, &[]),
            });
        };
        let mut chunks = plan.read_test_streams(layer_index, streams)?;
        if !plan.is_layer(segment) {
            let mut totals = DecoderTotals::default();
            totals.add_logits(
                &self.graph,
                &descriptor,
                weights,
                HeadFormat {
                    fraction: logit_fraction,
                    cap: logit_cap,
                    suppressed: plan.suppressed_tokens(),
                },
                &chunks,
            )?;
            return Ok(MeasureOutput {
                streams: Vec::new(),
                statistics: plan.write_totals(&totals),
            });
        }
        let float_layer = self.graph.float_layer(layer_index)?;
        let integer_index = slices::add_neighbours(&mut descriptor, plan.config(), layer_index);
        let layer = LayerPair {
            config: plan.config(),
            float_index: layer_index,
            float: &float_layer,
            descriptor: &descriptor,
            integer_index,
            integer: weights,
            rotation: plan.rotation.as_ref(),
        };
        let cosines: Vec<f64> = chunks
            .iter_mut()
            .map(|chunk| chunk.run_layer(&layer))
            .collect::<Result<_, _>>()?;
        drop(float_layer);
        Ok(MeasureOutput {
            streams: plan.write_test_streams(segment, &chunks),
            statistics: plan.write_cosines(segment, &cosines),
        })
    }
}

fn check_segment_index(segment: usize, limit: usize) -> Result<(), StepError> {
    if segment < limit {
        Ok(())
    } else {
        Err(StepError::Segment { segment, limit })
    }
}
