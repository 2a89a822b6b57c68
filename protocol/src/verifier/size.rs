//! Computes the expected size of a proof without weights or proving, and chooses a registration's
//! row length from it (`docs/specification/proof-format.md`, "Size").
//!
//! Only the number of distinct query positions and of Merkle nodes is random. The floats here use
//! no library function, so every machine chooses the same row length.

use super::continued::StateOracle;
use super::continued::histogram::{HistogramOracle, indexed_scores};
use super::error::VerifyError;
use super::groups::{Group, round_values, span_circuit};
use super::opening::{FRESH_ROWS, OpeningParams, STEP, row_vars};
use super::params::{SALT_SYMBOLS, TAIL_LOG};
use super::registered::{Registered, SecurityParams};
use super::statement::StatementView;
use super::{boundary, segment};
use crate::circuit::descriptor::Descriptor;
use crate::circuit::int16::{IndexedScores, ScoreTree};
use crate::circuit::{self, BuildError, Circuit, PublicInput, exp_tables, segment_count};
use crate::field::QM31_BYTES;
use crate::transcript::Digest;
use std::ops::RangeInclusive;

const FELT: usize = QM31_BYTES;
const DIGEST: usize = 32;
const NONCE: usize = 8;
const COUNT: usize = 4;
const SYMBOL: usize = 4;
/// A sumcheck round of degree 2 with its grinding nonce.
const GRINDING_ROUND: usize = 2 * FELT + NONCE;

/// The row length is chosen for proofs of this many tokens.
const REFERENCE_TOKENS: usize = 64;
/// A row length is good enough if its proofs are at most this many times the smallest possible.
/// Longer rows cost the prover time and memory.
const SIZE_TOLERANCE: f64 = 1.2;
/// Shorter rows would be too short to encode efficiently.
const MIN_ROW_LOG: u8 = 12;
/// log2 of the longest codeword that is chosen. Longer ones give the largest models smaller proofs,
/// but take tens of gigabytes of the prover's memory.
const MAX_CODEWORD_LOG: u8 = 24;
/// The longest rows that an opening supports.
const MAX_ROW_LOG: u8 = 24;

/// The counts that determine the size of a segment's proof, given the opening's parameters.
#[derive(Clone, Copy, Debug)]
pub(super) struct SegmentSize {
    /// The depth of the LogUp tree.
    tree_log: usize,
    /// The felts of the claims outside LogUp rounds.
    other_felts: usize,
    /// An upper bound on the values that occur in products, each of which costs a felt with pads.
    multiplied_felts: usize,
    /// The variables of the widest column.
    column_vars: usize,
    pub value_cells: u64,
    pub weight_cells: u64,
    /// The rows of the function tables if the segment opens them, and otherwise 0.
    table_rows: usize,
    /// Whether an earlier pass has opened the same weights.
    repeats_weights: bool,
}

impl SegmentSize {
    pub(crate) fn of(circuit: &Circuit) -> Self {
        let layers = circuit.tree_log();
        let tile_log = circuit.tile_k_log + circuit.tile_n_log;
        let tiles = segment::registered_rows(circuit, tile_log).unwrap_or(0);
        let multiplied_felts =
            4 * layers + circuit.claims.len() + circuit.matrices.len() + circuit.columns.len();
        let tables = circuit.functions.as_ref();
        Self {
            tree_log: layers,
            other_felts: multiplied_felts
                + circuit.function_claims()
                + circuit.products.len()
                + 3 * circuit.product_vars()
                + 4 * circuit.max_log(),
            multiplied_felts,
            column_vars: circuit.max_log(),
            value_cells: circuit.placement().1,
            repeats_weights: false,
            weight_cells: (tiles as u64) << tile_log,
            table_rows: tables
                .filter(|_| circuit.function_claims() > 0)
                .map_or(0, |layout| layout.rows()),
        }
    }

    /// Estimates the size of a span from the sizes of its segments, of which it has at least one. The
    /// result is slightly high, because it counts shared tables once per layer.
    pub(crate) fn of_span(segments: &[Self], row_log: u8) -> Self {
        let mut span = segments[0];
        for layer in &segments[1..] {
            // The layers of the LogUp tree and the rounds of the final sumcheck occur only once.
            span.other_felts += layer.other_felts - 4 * (layer.tree_log + layer.column_vars);
            span.value_cells += layer.value_cells;
            span.weight_cells =
                span.weight_cells.next_multiple_of(1 << row_log) + layer.weight_cells;
        }
        span.tree_log += row_vars(segments.len()) as usize;
        span
    }

    /// Returns the rows of weights, function tables and values. An absent oracle has none.
    fn rows(&self, params: &OpeningParams) -> [usize; 3] {
        let rows = |cells: u64| cells.div_ceil(1 << params.h) as usize;
        [
            rows(self.weight_cells),
            self.table_rows,
            rows(self.value_cells).max(1),
        ]
    }

    /// Returns the symbols that each oracle has at one position, in the order of [`Self::rows`].
    pub(crate) fn symbols(&self, params: &OpeningParams) -> [Option<usize>; 3] {
        let mut rows = self.rows(params);
        rows[2] += usize::from(params.tail > 0) * FRESH_ROWS;
        rows.map(|rows| (rows > 0).then(|| rows + params.salt as usize))
    }

    /// Returns the bytes of the claims and of the opening's row step, with `round_values` values in
    /// each LogUp round.
    pub(crate) fn bytes(&self, params: &OpeningParams, round_values: usize) -> usize {
        let [weight_vars, table_vars, value_vars] = self.rows(params).map(row_vars);
        let has_pads = params.tail > 0;
        let pads = usize::from(has_pads) * ((4 + self.multiplied_felts) * FELT + COUNT);
        let nonces = (value_vars as usize).max(self.column_vars.saturating_sub(params.h as usize));
        let logup_rounds = self.tree_log * self.tree_log.saturating_sub(1) / 2;
        (round_values * logup_rounds + self.other_felts) * FELT
            + pads
            + nonces * NONCE
            + (weight_vars + table_vars) as usize * GRINDING_ROUND
    }
}

/// Returns the probability that all queries miss `missed` given leaves among `2^depth`.
fn miss_probability(params: &OpeningParams, depth: u32, missed: f64) -> f64 {
    let per_query = 1.0 - missed / (1u64 << depth) as f64;
    (0..params.queries).fold(1.0, |probability, _| probability * per_query)
}

/// Returns the expected number of opened leaves among `2^depth`.
fn opened_leaves(params: &OpeningParams, depth: u32) -> f64 {
    (1u64 << depth) as f64 * (1.0 - miss_probability(params, depth, 1.0))
}

/// Returns the expected bytes of a multiproof. It has the nodes that no query reaches, but whose
/// siblings a query reaches.
fn multiproof_bytes(params: &OpeningParams, depth: u32) -> f64 {
    let nodes = |level: u32| {
        let is_sent = miss_probability(params, level, 1.0) - miss_probability(params, level, 2.0);
        (1u64 << level) as f64 * is_sent
    };
    (1..=depth).map(nodes).sum::<f64>() * DIGEST as f64
}

/// Returns the expected bytes of steps 2 to 5 of an opening, whose oracles lie in `trees` trees and
/// have `symbols` symbols at each position.
pub(super) fn opening_bytes(
    params: &OpeningParams,
    oracles: usize,
    trees: usize,
    symbols: usize,
) -> f64 {
    let fixed = params.h as usize * 2 * FELT
        + oracles * (FELT + 2 * COUNT)
        + (row_vars(oracles) as usize + 1) * NONCE
        + params.layers() as usize * (DIGEST + 2 * COUNT)
        + params.folds() as usize * GRINDING_ROUND
        + params.clear_len() * FELT;
    let folded_word = |layer| {
        let depth = params.layer_depth(layer);
        opened_leaves(params, depth) * (FELT << STEP) as f64 + multiproof_bytes(params, depth)
    };
    fixed as f64
        + opened_leaves(params, params.log_n()) * (symbols * SYMBOL) as f64
        + trees as f64 * multiproof_bytes(params, params.log_n())
        + (0..params.layers()).map(folded_word).sum::<f64>()
}

/// Returns the expected bytes of a group with these spans, without its boundaries.
pub(super) fn body_bytes(params: &OpeningParams, spans: &[SegmentSize]) -> f64 {
    let mut claims = 0;
    let mut oracles = 0;
    let mut trees = 0;
    let mut symbols = 0;
    let mut has_tree = [false; 3];
    for span in spans {
        claims += span.bytes(params, round_values(params.tail > 0));
        for (kind, width) in span.symbols(params).into_iter().enumerate() {
            let Some(width) = width else { continue };
            let shares_tree = std::mem::replace(&mut has_tree[kind], true);
            let is_repeated = shares_tree && (kind == 1 || (kind == 0 && span.repeats_weights));
            oracles += 1;
            trees += usize::from(!shares_tree);
            symbols += usize::from(!is_repeated) * width;
        }
    }
    claims as f64 + opening_bytes(params, oracles, trees, symbols)
}

/// The counts that determine what a link adds to a group's bytes.
#[derive(Default)]
struct LinkSize {
    state_trees: usize,
    histograms: usize,
    /// The rows of all further oracles.
    rows: usize,
    /// The felts of the histograms' trees of fractions.
    felts: usize,
}

impl LinkSize {
    fn add_states(&mut self, states: &[StateOracle]) {
        self.state_trees = self.state_trees.max(states.len());
        self.rows += states.iter().map(|state| state.shape().rows).sum::<usize>();
    }

    fn add_histogram(&mut self, params: &OpeningParams, scores: &IndexedScores, index_log: u8) {
        let oracle = HistogramOracle::new(index_log, Digest::default());
        self.histograms += 1;
        self.rows += oracle.shape(params.h as usize).rows;
        let depths = scores.trees.iter().map(ScoreTree::depth);
        // Layer j of a tree has j rounds of two felts, and four children.
        let felts = depths
            .chain([oracle.index_log.into()])
            .map(|depth| depth * (depth + 3));
        self.felts += felts.sum::<usize>();
    }

    fn bytes(&self, params: &OpeningParams) -> f64 {
        (self.felts * FELT) as f64
            + opened_leaves(params, params.log_n()) * (self.rows as f64) * SYMBOL as f64
            + (self.state_trees + self.histograms) as f64 * multiproof_bytes(params, params.log_n())
    }
}

fn header_bytes(model: &Registered, input: &PublicInput) -> usize {
    // The magic, the version, the suite, the mode, the model id, five counts and the seed's nonce.
    const FIXED: usize = 4 + 4 + 2 + DIGEST + 5 * COUNT + NONCE;
    let sequence_words = input.sequences.iter().flat_map(circuit::Sequence::words);
    FIXED
        + (input.ids.len() + sequence_words.count()) * size_of::<u32>()
        + input.output.len() * size_of::<i64>()
        + (model.value_root_count(model.segments(input)) + input.text_values()) * DIGEST
        + boundary::boundary_count(model, input) * FELT
}

/// Returns the expected size of a statement's proof in bytes. It builds every circuit, one at a
/// time, and does not read the registration's roots. With hidden weights it is slightly high.
///
/// # Errors
/// As [`StatementView::circuit`], and [`VerifyError::Opening`] for unsupported parameters.
pub fn expected_bytes(
    model: &Registered,
    statement: &impl StatementView,
) -> Result<u64, VerifyError> {
    let groups: u64 = expected_group_bytes(model, statement)?.iter().sum();
    Ok(header_bytes(model, statement.input()) as u64 + groups)
}

/// Like [`expected_bytes`], for each group, without the values of its boundaries.
///
/// # Errors
/// As [`expected_bytes`].
pub fn expected_group_bytes(
    model: &Registered,
    statement: &impl StatementView,
) -> Result<Vec<u64>, VerifyError> {
    group_bytes(model, statement, |_| HistogramOracle::typical().index_log)
}

/// Like [`expected_group_bytes`], if every histogram of indexed scores has its largest size. That
/// size depends on the witness, so a limit on an honest proof must allow for it.
///
/// # Errors
/// As [`expected_bytes`].
pub fn largest_group_bytes(
    model: &Registered,
    statement: &impl StatementView,
) -> Result<Vec<u64>, VerifyError> {
    group_bytes(model, statement, |scores| scores.max_index_log as u8)
}

fn group_bytes(
    model: &Registered,
    statement: &impl StatementView,
    index_log: fn(&IndexedScores) -> u8,
) -> Result<Vec<u64>, VerifyError> {
    let params = model.opening();
    params
        .validate()
        .map_err(|error| VerifyError::Opening(error.to_string()))?;
    let segments = model.segments(statement.input());
    let bytes = |group: &Group| {
        let mut spans = Vec::new();
        let mut link = LinkSize::default();
        for span in group.spans() {
            let circuit = span_circuit(model, statement, span.clone())?;
            spans.push(SegmentSize {
                repeats_weights: segments.first_pass(span.start) < span.start,
                ..SegmentSize::of(&circuit)
            });
            link.add_states(&StateOracle::of_span(model, statement, span.clone()));
            if let Some(scores) = indexed_scores(model, statement, span, &circuit)? {
                link.add_histogram(&params, &scores, index_log(&scores));
            }
        }
        Ok(match model.ungrouped() {
            None => body_bytes(&params, &spans) + link.bytes(&params),
            Some(format) => format.body_bytes(&params, &spans, statement.mode()),
        } as u64)
    };
    model
        .layout_of(statement.text())
        .groups()
        .iter()
        .map(bytes)
        .collect()
}

/// Returns log2 of the row length for a registration with joint trees: the shortest at which a
/// proof of 64 tokens is within 20 % of its smallest size, up to codewords of 2^24 symbols.
///
/// The model has `layers` layers like the descriptor's first, so an outline with one layer is
/// enough. Rows of hidden weights are never shortened, because their length limits the number of
/// proofs.
///
/// # Errors
/// [`BuildError`] if the descriptor has no valid circuits.
pub fn choose_row_log(descriptor: &Descriptor, layers: usize) -> Result<u8, BuildError> {
    let segments = typical_segments(descriptor, layers)?;
    let blowup_log = descriptor.blowup_log();
    Ok(shortest_good_row_log(
        row_logs(descriptor, blowup_log),
        &|row_log| body_bytes(&typical_params(descriptor, row_log, blowup_log), &segments),
    ))
}

pub(super) fn has_hidden_weights(descriptor: &Descriptor) -> bool {
    descriptor.int16().is_some_and(|model| model.hidden_weights)
}

/// Returns log2 of the row lengths among which a registration chooses.
pub(super) fn row_logs(descriptor: &Descriptor, blowup_log: u8) -> RangeInclusive<u8> {
    let shortest = if has_hidden_weights(descriptor) {
        descriptor.row_log()
    } else {
        MIN_ROW_LOG.max(descriptor.tile_k_log() + descriptor.tile_n_log())
    };
    shortest..=shortest.max(MAX_CODEWORD_LOG - blowup_log)
}

/// Returns the first candidate whose proofs are nearly as small as any, or else the last.
pub(super) fn shortest_good_row_log(
    candidates: RangeInclusive<u8>,
    size: &dyn Fn(u8) -> f64,
) -> u8 {
    let (shortest, longest) = candidates.into_inner();
    let smallest = (shortest..=MAX_ROW_LOG)
        .map(size)
        .fold(f64::INFINITY, f64::min);
    let is_good_enough = |row_log: &u8| size(*row_log) <= SIZE_TOLERANCE * smallest;
    (shortest..longest).find(is_good_enough).unwrap_or(longest)
}

/// Returns the parameters that determine a proof's size at the standard security level.
pub(super) fn typical_params(
    descriptor: &Descriptor,
    row_log: u8,
    blowup_log: u8,
) -> OpeningParams {
    let is_hidden = has_hidden_weights(descriptor);
    OpeningParams {
        h: row_log.into(),
        blowup_log: blowup_log.into(),
        tail: u32::from(is_hidden) * (1 << row_log >> TAIL_LOG),
        salt: u32::from(is_hidden) * SALT_SYMBOLS,
        queries: SecurityParams::standard(blowup_log).queries.into(),
        g_fold: 0,
        g_query: 0,
    }
}

/// Returns the number of tokens of the statement for which rows and groups are chosen.
pub(super) fn reference_tokens(descriptor: &Descriptor) -> usize {
    REFERENCE_TOKENS.min(descriptor.positions() as usize).max(1)
}

/// Returns the segments of the reference statement, with every layer taken to be like the first.
/// Slices differ, so all of them count.
pub(super) fn typical_segments(
    descriptor: &Descriptor,
    layers: usize,
) -> Result<Vec<SegmentSize>, BuildError> {
    let input = PublicInput::blank(descriptor, reference_tokens(descriptor));
    let exponentials = exp_tables();
    let size = |index| {
        circuit::build(descriptor, &exponentials, &input, index).map(|c| SegmentSize::of(&c))
    };
    let mut segments = vec![size(0)?];
    let is_sliced = (descriptor.int16())
        .is_some_and(|model| model.layers.iter().any(|layer| !layer.has_attention()));
    let distinct = if is_sliced {
        descriptor.layer_count()
    } else {
        1
    };
    let sizes = (1..=distinct).map(size).collect::<Result<Vec<_>, _>>()?;
    segments.extend(sizes.into_iter().cycle().take(layers));
    segments.push(size(segment_count(descriptor) - 1)?);
    Ok(segments)
}
