//! Estimates the GPU memory that proving a layer group takes, and divides the rest among caches.

use crate::backend::tree_bytes;
use obelysk_model::weights::segment_shapes;
use obelysk_protocol::circuit::attention::ExpTables;
use obelysk_protocol::circuit::expr::Source;
use obelysk_protocol::circuit::{self, BuildError, Circuit, PublicInput, Segments, exp_tables};
use obelysk_protocol::field::{M31, QM31};
use obelysk_protocol::verifier::groups::Group;
use obelysk_protocol::verifier::registered::Registered;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// Bytes per cell that a chip reads in the final sumcheck. The first round leaves half as many
/// extension elements, and the second a quarter, before it frees those of the first.
const BOUND_BYTES_PER_CELL: usize = 12;
/// Bytes per cell of the largest column, for the linear combinations and their eq vectors.
const LINEAR_BYTES_PER_CELL: usize = 128;
/// The prover keeps its group's weights if they leave this multiple of a witness free, and those of
/// other groups if they leave the next. See `obelysk_shard::group`, which has the last word.
const OWN_WEIGHTS_WITNESS_FACTOR: usize = 3;
const OTHER_WEIGHTS_WITNESS_FACTOR: usize = 12;
/// In both cases it leaves at least this much per leaf of the tree of values, for a full batch.
const FULL_BATCH_BYTES_PER_LEAF: usize = 448;
/// Bytes per leaf of the tree of values: the smallest batch of 16 codewords and as many messages,
/// the hash states of a span and of the group, and the nodes.
const ENCODING_BYTES_PER_LEAF: usize = 320;
/// A span leaves one folded row of weights, and one of values, for its group's opening.
const FOLDED_ROWS: usize = 2;
/// The opening holds each folded row, its kernel, and half of each after the first round.
const OPENING_ROW_FACTOR: usize = 3;
/// Bytes per leaf for the opening's codeword of extension elements, its folds and their trees.
const OPENING_BYTES_PER_LEAF: usize = 128;
/// Memory for lookup tables, programs and other small buffers, whose size hardly depends on the model.
const TABLE_BYTES: usize = 16 << 20;
/// Partly used blocks of the pool and cached constants add this fraction to the working memory.
const SLACK_DIVISOR: usize = 32;

/// The source of weights that the prover does not have in its own layout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum WeightOrigin {
    /// Generation's copy on the GPUs. Gathering is quicker than computing a witness again.
    Generation,
    /// The files on the host. Reading and uploading them is slower than anything else.
    Host,
}

/// The sizes of the prover's two caches on a GPU.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CacheBytes {
    /// Weights in the prover's layout, including those of the running span.
    pub weight_bytes: usize,
    /// The witnesses of other groups, which wait to be proved.
    pub witness_bytes: usize,
}

impl CacheBytes {
    /// Creates the sizes.
    #[must_use]
    pub const fn new(weight_bytes: usize, witness_bytes: usize) -> Self {
        Self {
            weight_bytes,
            witness_bytes,
        }
    }
}

/// The GPU memory for proving one layer group at one length.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupMemory {
    /// The segments of the registration.
    pub(super) segments: Range<usize>,
    pub(super) weight_bytes: usize,
    /// The weights of the largest span.
    pub(super) span_weight_bytes: usize,
    /// The witnesses of all spans.
    pub(super) witness_bytes: usize,
    /// The working memory with one witness and tiled lookups. From here on, no size has weights.
    tiled_bytes: usize,
    /// The working memory with one witness and a whole LogUp tree.
    untiled_bytes: usize,
    /// The same with all witnesses.
    full_bytes: usize,
    /// The memory that the prover takes before it keeps the group's weights.
    before_own_weights: usize,
    /// The memory that it takes before it keeps those of other groups.
    before_other_weights: usize,
}

impl GroupMemory {
    /// Estimates every group of a proof. It builds one circuit for each kind of segment.
    ///
    /// # Errors
    /// [`BuildError`] if the model has no circuit for this input.
    pub fn of_proof(
        registration: &Registered,
        input: &PublicInput,
    ) -> Result<Vec<Self>, BuildError> {
        let mut estimator = Estimator {
            registration,
            input,
            segments: registration.segments(input),
            tables: exp_tables(),
            known: BTreeMap::new(),
        };
        let layout = registration.layout(input.tokens());
        let groups = layout.groups().iter();
        groups.map(|group| estimator.group(group)).collect()
    }

    /// Returns the size of the group's weights in the prover's layout.
    #[must_use]
    pub const fn weight_bytes(&self) -> usize {
        self.weight_bytes
    }

    /// Returns the least memory with which the group is proved. It holds one span's weights and
    /// witness at a time, and computes lookups in tiles.
    #[must_use]
    pub const fn min_bytes(&self) -> usize {
        self.tiled_bytes + self.span_weight_bytes
    }

    /// Returns the least memory with which no lookups are tiled.
    #[must_use]
    pub const fn untiled_bytes(&self) -> usize {
        self.untiled_bytes + self.span_weight_bytes
    }

    /// Returns the memory that holds all witnesses as well.
    #[must_use]
    pub const fn full_bytes(&self) -> usize {
        self.full_bytes + self.span_weight_bytes
    }

    /// Returns the limits of the caches while this group is proved in `available_bytes`, given the
    /// sizes that they would reach without any.
    ///
    /// Memory goes first to the data that takes longest to make again: the least working memory,
    /// then weights from the host, whole LogUp trees, the group's witnesses, those of waiting
    /// groups, and last weights that can be gathered. Weights of other groups never displace a tree
    /// or the group's witnesses.
    #[must_use]
    pub fn divide(
        &self,
        available_bytes: usize,
        wanted: CacheBytes,
        origin: WeightOrigin,
    ) -> CacheBytes {
        let beside = |bytes: usize| available_bytes.saturating_sub(bytes);
        let kept_weights = |witness_bytes: usize| {
            let own = beside(self.before_own_weights + witness_bytes).min(self.weight_bytes);
            own.max(beside(self.before_other_weights + witness_bytes))
        };
        let first_weights = match origin {
            WeightOrigin::Generation => 0,
            WeightOrigin::Host => kept_weights(0).min(wanted.weight_bytes),
        };
        let first_weights = first_weights.max(self.span_weight_bytes);
        let working_bytes = if first_weights > self.weight_bytes {
            self.before_other_weights
        } else {
            self.full_bytes
        };
        let witness_bytes = beside(working_bytes + first_weights).min(wanted.witness_bytes);
        let last_weights = kept_weights(witness_bytes).min(beside(self.full_bytes + witness_bytes));
        CacheBytes {
            weight_bytes: first_weights.max(last_weights),
            witness_bytes,
        }
    }
}

/// The sizes of a segment or span that depend on the text.
#[derive(Clone, Copy, Default)]
struct CircuitBytes {
    witness: usize,
    tree: usize,
    /// The columns that the final sumcheck binds.
    bound: usize,
    /// Its linear combinations, which the segments of a span share.
    linear: usize,
}

/// Returns the number of cells that the non-linear terms of a circuit read. Terms with the same
/// number of rows form one chip, which binds each of its sources once.
fn chip_cells(circuit: &Circuit) -> usize {
    let constraints = circuit.constraints.iter().map(|it| (&it.expr, it.log_size));
    let lookups = circuit.lookups.iter();
    let inputs = lookups.flat_map(|it| it.inputs.iter().map(|input| (input, it.log_size)));
    let mut sources = BTreeSet::new();
    for (expr, rows_log) in constraints.chain(inputs) {
        for term in expr.terms().filter(|term| term.factors.len() > 1) {
            sources.extend(term.factors.iter().map(|&source| (rows_log, source)));
        }
    }
    let cells = |(rows_log, source): (usize, Source)| match source {
        Source::Col(id) => 1 << rows_log.min(circuit.columns[id as usize].log_size),
        Source::Sum(id) => 1 << rows_log.min(circuit.sums[id as usize].log_size),
        // The others vary only with the channel, or only with the token.
        _ => 0,
    };
    sources.into_iter().map(cells).sum()
}

impl CircuitBytes {
    fn of(circuit: &Circuit, row_log: u8) -> Self {
        let committed = circuit.stack().1.next_multiple_of(1 << row_log);
        let sums: usize = circuit.sums.iter().map(|sum| 1 << sum.log_size).sum();
        Self {
            witness: size_of::<M31>() * (committed + sums),
            tree: tree_bytes(circuit),
            bound: BOUND_BYTES_PER_CELL * chip_cells(circuit),
            linear: LINEAR_BYTES_PER_CELL << circuit.max_log(),
        }
    }
}

/// The properties that determine the size of a segment's circuit within one proof.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct SegmentKind {
    shapes: Vec<(String, usize, usize)>,
    /// The first of a pass's blocks of rows.
    first_block: Option<usize>,
    window: u32,
    hands_on_norm: bool,
}

/// Estimates the groups of one proof.
struct Estimator<'a> {
    registration: &'a Registered,
    input: &'a PublicInput,
    segments: Segments,
    tables: ExpTables,
    known: BTreeMap<SegmentKind, CircuitBytes>,
}

impl Estimator<'_> {
    fn group(&mut self, group: &Group) -> Result<GroupMemory, BuildError> {
        let descriptor = &self.registration.descriptor;
        let mut largest = CircuitBytes::default();
        let mut witness_bytes = 0;
        let mut span_weight_bytes = 0;
        for span in group.spans() {
            let mut bytes = CircuitBytes::default();
            for segment in span.clone() {
                let layer = self.segment(segment)?;
                bytes.witness += layer.witness;
                bytes.tree += layer.tree;
                bytes.bound += layer.bound;
                bytes.linear = bytes.linear.max(layer.linear);
            }
            largest.witness = largest.witness.max(bytes.witness);
            largest.tree = largest.tree.max(bytes.tree);
            largest.bound = largest.bound.max(bytes.bound);
            largest.linear = largest.linear.max(bytes.linear);
            witness_bytes += bytes.witness;
            let registered = span.clone().map(|index| self.segments.registered(index));
            span_weight_bytes = span_weight_bytes.max(self.weight_bytes(registered));
        }
        let row_bytes = size_of::<QM31>() << descriptor.row_log();
        let folded_bytes = FOLDED_ROWS * group.spans().len() * row_bytes;
        let log_n = descriptor.row_log() + descriptor.blowup_log();
        // The steps run one after the other. A span's weights arrive before the last one's go.
        let steps = [
            span_weight_bytes + folded_bytes,
            ENCODING_BYTES_PER_LEAF << log_n,
            // Tiles of lookups shrink to fit, so the final sumcheck takes more than they do.
            largest.bound + largest.linear + folded_bytes,
            OPENING_ROW_FACTOR * folded_bytes + (OPENING_BYTES_PER_LEAF << log_n),
        ];
        let tiled_step = steps.into_iter().fold(0, usize::max);
        let untiled_step = tiled_step.max(largest.tree + folded_bytes);
        let with_slack = |bytes: usize| bytes + bytes / SLACK_DIVISOR + TABLE_BYTES;
        let full_bytes = with_slack(untiled_step + witness_bytes);
        let left_free = |factor: usize| {
            (factor * largest.witness).max(FULL_BATCH_BYTES_PER_LEAF << log_n) + folded_bytes
        };
        Ok(GroupMemory {
            segments: group.registered(),
            weight_bytes: self.weight_bytes(group.registered()),
            span_weight_bytes,
            witness_bytes,
            tiled_bytes: with_slack(tiled_step + largest.witness),
            untiled_bytes: with_slack(untiled_step + largest.witness),
            full_bytes,
            before_own_weights: left_free(OWN_WEIGHTS_WITNESS_FACTOR) + largest.witness,
            before_other_weights: full_bytes
                .max(left_free(OTHER_WEIGHTS_WITNESS_FACTOR) + witness_bytes),
        })
    }

    /// Returns the size of these segments of the registration, each in whole rows.
    fn weight_bytes(&self, segments: impl Iterator<Item = usize>) -> usize {
        let descriptor = &self.registration.descriptor;
        let padded = |segment| {
            let shapes = segment_shapes(descriptor, segment).into_iter();
            let weights: usize = shapes.map(|(_, inputs, outputs)| inputs * outputs).sum();
            weights.next_multiple_of(1 << descriptor.row_log())
        };
        descriptor.weight_digits() * segments.map(padded).sum::<usize>()
    }

    fn segment(&mut self, segment: usize) -> Result<CircuitBytes, BuildError> {
        let descriptor = &self.registration.descriptor;
        let pass = self.segments.pass(segment);
        let layer = descriptor.int16().zip(pass.as_ref().map(|pass| pass.layer));
        let kind = SegmentKind {
            shapes: segment_shapes(descriptor, self.segments.registered(segment)),
            first_block: pass.map(|pass| pass.blocks.start),
            window: layer.map_or(0, |(model, layer)| model.layers[layer].window),
            hands_on_norm: layer.is_some_and(|(model, layer)| model.shares_norm(layer + 1)),
        };
        if let Some(&bytes) = self.known.get(&kind) {
            return Ok(bytes);
        }
        let form = self.registration.layer_form(self.input.tokens());
        let circuit =
            circuit::build_with_form(descriptor, &self.tables, self.input, segment, form)?;
        let bytes = CircuitBytes::of(&circuit, descriptor.row_log());
        self.known.insert(kind, bytes);
        Ok(bytes)
    }
}
