//! Estimates the resources needed to prove a model from the sizes of its circuits. Nothing is
//! measured.
//!
//! The formulas below apply to one segment with row length `2^h`, inverse code rate `2^b`, `c` rows
//! of committed values, `2^t` leaves in the LogUp tree (see `docs/specification/soundness.md`), and
//! N weights of w bytes each:
//!
//! ```text
//! memory    = 8 c 2^h + min(4 c 2^(h+b), 64 MiB) + 64 2^(h+b) + min(32 2^t, 2.5 GiB) + w N
//!             values    codewords                  hash tree    LogUp                  weights
//! disk      = w N   +  32 2^(h+b)
//!             weights  hash tree without its leaves
//! core-s    = N x tokens / rate, counting only a token's active experts
//! ```

use super::proof_size::ProofSize;
use crate::weights::segment_shapes;
use obelysk_protocol::circuit::attention::ExpTables;
use obelysk_protocol::circuit::descriptor::{Descriptor, Int16Model, Slice};
use obelysk_protocol::circuit::passes::Segments;
use obelysk_protocol::circuit::segment::Circuit;
use obelysk_protocol::circuit::{BuildError, PublicInput, build, exp_tables};
use obelysk_protocol::verifier::final_sumcheck::value_rows;
use serde::Serialize;
use std::ops::Range;

/// Default proving throughput in weights times tokens per core-second, used when no rate was
/// measured. It comes from all-MiniLM-L6-v2 at 128 tokens on a core with AVX-512: 22.5 M weights in
/// 6.16 core-seconds.
pub const DEFAULT_RATE: f64 = 4.7e8;

/// Size of a field element. A codeword has one element per position and row.
const VALUE_BYTES: u64 = 4;
/// Merkle tree bytes per position: one leaf digest, plus on average one inner digest. Files store
/// only the inner digests.
const TREE_BYTES: u64 = 64;
/// Bytes per leaf of a LogUp tree: the QM31 numerators and denominators of all levels above the
/// leaves.
const LEAF_BYTES: u64 = 32;
/// Maximum memory that the CPU prover uses for a LogUp tree. Larger levels are recomputed in tiles
/// whenever they are read.
pub const LOGUP_BYTES: usize = 5 << 29;
/// Maximum size of the codewords that are retained for the opening phase. Larger codewords are
/// never all in memory at once.
pub const MAX_RETAINED_CODEWORD_BYTES: usize = 64 << 20;

/// Resource estimate for one kind of segment. If a long text needs several passes of a layer, they
/// count as one segment, with the values of all and the memory of the largest.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct SegmentEstimate {
    /// `embed`, `layer` or `head`.
    pub name: String,
    /// Number of segments of this kind.
    pub count: u64,
    /// Memory needed to prove one segment, in bytes.
    pub memory_bytes: u64,
    /// Size of one segment's weights, in bytes.
    pub weight_bytes: u64,
    /// Disk space for the Merkle tree over one segment's encoded weights, in bytes.
    pub codeword_bytes: u64,
    /// Number of committed values in one segment.
    pub values: u64,
    /// Number of leaves in one segment's LogUp tree, including padding.
    pub leaves: u64,
}

/// Resource estimate for proving a whole model.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct ResourceEstimate {
    /// Number of tokens in one proof.
    pub tokens: u64,
    /// Number of weights, including padding.
    pub parameters: u64,
    /// Bits per weight: 8 or 16.
    pub weight_bits: u64,
    /// Estimates for each kind of segment, in order. A sliced model has a `layer` entry for each
    /// run of equal slices.
    pub segments: Vec<SegmentEstimate>,
    /// Kind of the largest segment.
    pub largest: String,
    /// Memory needed to prove the largest segment, in bytes. This is the requirement for a node
    /// that loads one segment's weights at a time.
    pub memory_bytes: u64,
    /// Disk space for the weights, in bytes.
    pub weight_bytes: u64,
    /// Disk space for the Merkle trees over the encoded weights, in bytes.
    pub codeword_bytes: u64,
    /// Proving time on one core at `rate`. If no rate was measured, [`Costs`](super::Costs) gives a
    /// better estimate.
    pub core_seconds: f64,
    /// Throughput used to compute `core_seconds`, in weights times tokens per core-second.
    pub rate: f64,
}

impl ResourceEstimate {
    /// Estimates the resources for proving `tokens` tokens. The model is assumed to have `layers`
    /// layers, each the size of a layer of `descriptor`. A sliced descriptor is taken as it
    /// is, whatever `layers` says. As many tokens are generated as a proof allows, which is the
    /// worst case for the head.
    ///
    /// # Errors
    /// Fails if no circuit can be built for these dimensions.
    pub fn estimate(
        descriptor: &Descriptor,
        layers: u64,
        tokens: usize,
        rate: f64,
    ) -> Result<Self, BuildError> {
        Self::for_size(descriptor, layers, ProofSize::largest(tokens), rate)
    }

    /// Like [`Self::estimate`], for a proof whose checked rows are known.
    ///
    /// # Errors
    /// As [`Self::estimate`].
    pub fn for_size(
        descriptor: &Descriptor,
        layers: u64,
        size: ProofSize,
        rate: f64,
    ) -> Result<Self, BuildError> {
        let input = size.blank_input(descriptor);
        let mut estimator = Estimator::new(descriptor, &input);
        let mut segments = vec![estimator.segment(0)?];
        if descriptor.int16().is_some_and(is_sliced) {
            let slices: Vec<_> = (0..descriptor.layer_count())
                .map(|layer| estimator.layer(layer))
                .collect::<Result<_, _>>()?;
            segments.extend(slices.chunk_by(PartialEq::eq).map(|run| SegmentEstimate {
                count: run.len() as u64,
                ..run[0].clone()
            }));
        } else if descriptor.layer_count() > 0 {
            // In a long text, a layer without a sliding window has the larger passes.
            let full = descriptor
                .int16()
                .and_then(|model| model.layers.iter().position(|layer| layer.window == 0));
            segments.push(SegmentEstimate {
                count: layers,
                ..estimator.layer(full.unwrap_or(0))?
            });
        }
        segments.push(estimator.segment(estimator.segments.count() - 1)?);
        let sum = |field: fn(&SegmentEstimate) -> u64| {
            segments
                .iter()
                .map(|s| s.count.saturating_mul(field(s)))
                .fold(0, u64::saturating_add)
        };
        let weight_bytes = sum(|s| s.weight_bytes);
        let weight_size = bytes_per_weight(descriptor);
        let parameters = weight_bytes / weight_size;
        let layer_bytes = sum(|s| if s.name == "layer" { s.weight_bytes } else { 0 });
        let idle = (1.0 - active_share(descriptor)) * (layer_bytes / weight_size) as f64;
        let largest = segments.iter().max_by_key(|s| s.memory_bytes);
        Ok(Self {
            tokens: input.tokens() as u64,
            parameters,
            weight_bits: 8 * weight_size,
            largest: largest.map(|s| s.name.clone()).unwrap_or_default(),
            memory_bytes: largest.map_or(0, |s| s.memory_bytes),
            weight_bytes,
            codeword_bytes: sum(|s| s.codeword_bytes),
            core_seconds: (parameters as f64 - idle) * input.tokens() as f64 / rate,
            rate,
            segments,
        })
    }
}

fn is_sliced(model: &Int16Model) -> bool {
    model
        .layers
        .iter()
        .any(|layer| layer.features.slice.is_some())
}

/// Estimates the memory needed to prove each of the [`Segments`] of `input`, in bytes.
///
/// # Errors
/// Fails if no circuit can be built for these dimensions.
pub fn segment_memory_bytes(
    descriptor: &Descriptor,
    input: &PublicInput,
) -> Result<Vec<u64>, BuildError> {
    let mut estimator = Estimator::new(descriptor, input);
    (0..estimator.segments.count())
        .map(|segment| Ok(estimator.segment(segment)?.memory_bytes))
        .collect()
}

/// The properties that determine the size of a pass's circuit within one proof.
#[derive(Default, PartialEq)]
struct PassKind {
    blocks: Range<usize>,
    slice: Option<Slice>,
    window: u32,
    experts: Option<u32>,
    has_qk_norm: bool,
    hands_on_norm: bool,
}

/// Estimates the segments of one proof, and builds only one circuit for each kind of pass.
struct Estimator<'a> {
    descriptor: &'a Descriptor,
    input: &'a PublicInput,
    exp: ExpTables,
    segments: Segments,
    known: Vec<(PassKind, SegmentEstimate)>,
}

impl<'a> Estimator<'a> {
    fn new(descriptor: &'a Descriptor, input: &'a PublicInput) -> Self {
        Self {
            descriptor,
            input,
            exp: exp_tables(),
            segments: Segments::new(descriptor, input.tokens()),
            known: Vec::new(),
        }
    }

    /// Returns `None` for the embedding and the head.
    fn pass_kind(&self, segment: usize) -> Option<PassKind> {
        let pass = self.segments.pass(segment)?;
        let Some(model) = self.descriptor.int16() else {
            return Some(PassKind::default());
        };
        let layer = &model.layers[pass.layer];
        let features = &layer.features;
        Some(PassKind {
            blocks: pass.blocks,
            slice: features.slice,
            window: layer.window,
            experts: features.experts.map(|experts| experts.count),
            has_qk_norm: features.qk_norm.is_some(),
            hands_on_norm: model.shares_norm(pass.layer + 1),
        })
    }

    fn segment(&mut self, segment: usize) -> Result<SegmentEstimate, BuildError> {
        let estimate = |name: &str| {
            build(self.descriptor, &self.exp, self.input, segment)
                .map(|circuit| estimate_segment(self.descriptor, &circuit, name))
        };
        let Some(kind) = self.pass_kind(segment) else {
            return estimate(if segment == 0 { "embed" } else { "head" });
        };
        if let Some((_, known)) = self.known.iter().find(|(other, _)| *other == kind) {
            return Ok(known.clone());
        }
        let estimate = estimate("layer")?;
        self.known.push((kind, estimate.clone()));
        Ok(estimate)
    }

    /// Combines the passes of a layer.
    fn layer(&mut self, layer: usize) -> Result<SegmentEstimate, BuildError> {
        let first = 1 + layer * self.segments.passes();
        let mut all = self.segment(first)?;
        for segment in first + 1..first + self.segments.passes() {
            let pass = self.segment(segment)?;
            all.values += pass.values;
            all.leaves = all.leaves.max(pass.leaves);
            all.memory_bytes = all.memory_bytes.max(pass.memory_bytes);
        }
        Ok(all)
    }
}

/// Returns the share of the layers' weights that each token is multiplied by. It is 1 unless there
/// are experts.
pub(super) fn active_share(descriptor: &Descriptor) -> f64 {
    let Some(model) = descriptor.int16() else {
        return 1.0;
    };
    let mut total = 0f64;
    let mut idle = 0.0;
    for (index, layer) in model.layers.iter().enumerate() {
        for (_, inputs, outputs) in segment_shapes(descriptor, index + 1) {
            total += inputs as f64 * outputs as f64;
        }
        if let Some(experts) = layer.features.experts {
            let [gate, down] = layer
                .feed_forward_sides(model)
                .map(|shape| shape.inputs as f64 * shape.outputs as f64);
            let expert = 3.0 * f64::from(model.width) * f64::from(layer.inner_width(model));
            idle += 2.0 * gate + down - f64::from(experts.active) * expert;
        }
    }
    1.0 - idle / total.max(1.0)
}

const fn bytes_per_weight(descriptor: &Descriptor) -> u64 {
    match descriptor {
        Descriptor::Encoder(_) | Descriptor::Int8(_) => 1,
        Descriptor::Int16(_) => 2,
    }
}

fn estimate_segment(descriptor: &Descriptor, circuit: &Circuit, name: &str) -> SegmentEstimate {
    let row_log = usize::from(descriptor.row_log());
    let codeword_length = 1u64 << (descriptor.row_log() + descriptor.blowup_log());
    let rows = value_rows(circuit, row_log) as u64;
    let weight_count: u64 = circuit
        .matrices
        .iter()
        .map(|m| m.inputs as u64 * m.outputs as u64)
        .sum();
    let weight_bytes = weight_count * bytes_per_weight(descriptor);
    let leaves = 1u64 << circuit.tree_log();
    let values = rows << row_log;
    let codewords = rows
        .saturating_mul(VALUE_BYTES * codeword_length)
        .min(MAX_RETAINED_CODEWORD_BYTES as u64);
    let logup = leaves.saturating_mul(LEAF_BYTES).min(LOGUP_BYTES as u64);
    // Values count twice, because the data they are computed from, or the sumcheck tables derived
    // from them, take about as much memory again.
    let memory = [
        2 * values * VALUE_BYTES,
        codewords,
        TREE_BYTES * codeword_length,
        logup,
        weight_bytes,
    ];
    SegmentEstimate {
        name: name.to_owned(),
        count: 1,
        memory_bytes: memory.into_iter().fold(0, u64::saturating_add),
        weight_bytes,
        codeword_bytes: if weight_bytes == 0 {
            0
        } else {
            TREE_BYTES / 2 * codeword_length
        },
        values,
        leaves,
    }
}
