//! Counts the operations of a proof on a CPU, from the circuits that the prover would build.

use crate::weights::segment_shapes;
use obelysk_protocol::circuit::continued::Text;
use obelysk_protocol::circuit::descriptor::{DeltaRule, Descriptor, Int16Model};
use obelysk_protocol::circuit::int16::IndexedScores;
use obelysk_protocol::circuit::padded::announced_class;
use obelysk_protocol::circuit::{Circuit, Pass, PublicInput};
use obelysk_protocol::field::M31;
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::aggregate::{LazyStatement, StatementView as _};
use obelysk_protocol::verifier::continued::histogram::{HistogramOracle, indexed_scores};
use obelysk_protocol::verifier::continued::{StateOracle, StateTree};
use obelysk_protocol::verifier::registered::Registered;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::Range;

/// A witness that does not fit in memory is computed again to prove it, and again for the queries.
pub const WITNESS_REPEATS: f64 = 2.0;
/// The estimates assume that witnesses get this share of a machine's memory.
pub const WITNESS_MEMORY_SHARE: f64 = 0.5;

/// An operation with a price in `configs/cpu-prices.toml`, which describes each.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Operation {
    /// Multiplying a weight by an activation.
    Multiplication,
    /// Computing an attention score.
    Score,
    /// Filling a cell of a witness.
    WitnessCell,
    /// Reducing the claims on a committed cell.
    Cell,
    /// Encoding and hashing a symbol.
    Symbol,
    /// A lookup in a table with one column.
    RangeCheck,
    /// A lookup in a table with several.
    TupleLookup,
    /// Evaluating and opening a weight.
    Weight,
    /// Encoding a weight again for the queries.
    EncodedWeight,
    /// Building a column, and handling its claims.
    Column,
    /// Hashing a span into a leaf of its group's tree.
    SpanLeaf,
    /// Building, folding and opening a leaf of a group's trees.
    GroupLeaf,
}

/// The operations that compute a witness from the matrix products.
pub const WITNESS_OPERATIONS: [Operation; 2] = [Operation::Score, Operation::WitnessCell];

/// The number of times that each operation runs.
#[derive(Clone, Debug, Default, Serialize)]
pub struct OperationCounts(BTreeMap<Operation, f64>);

/// The caches that a proof finds.
#[derive(Clone, Copy, Debug)]
pub struct Caches {
    /// Whether generation has left its matrix products.
    pub has_products: bool,
    /// The share of the weights whose codewords are on disk.
    pub codeword_share: f64,
    /// The memory of the machine.
    pub memory_bytes: usize,
}

impl OperationCounts {
    /// Counts a whole proof.
    ///
    /// # Errors
    /// [`VerifyError`] if the model has no proof of this input.
    pub fn of_proof(
        model: &Registered,
        input: &PublicInput,
        caches: Caches,
    ) -> Result<Self, VerifyError> {
        let mode = model.default_mode() as u8;
        let statement = LazyStatement::for_registered_suite(model, input.clone(), mode)?;
        Self::of_statement(model, &statement, caches)
    }

    /// Counts a whole proof, or a link of a continued one.
    pub(super) fn of_statement(
        model: &Registered,
        statement: &LazyStatement,
        caches: Caches,
    ) -> Result<Self, VerifyError> {
        let mut counts = Self::sum(&Self::of_segments(model, statement, caches.codeword_share)?);
        let witness_bytes = counts.count(Operation::Cell) * size_of::<M31>() as f64;
        let retained_share = WITNESS_MEMORY_SHARE * caches.memory_bytes as f64 / witness_bytes;
        let witnesses = 1.0 + WITNESS_REPEATS * (1.0 - retained_share).max(0.0);
        for (operation, count) in &mut counts.0 {
            *count *= match operation {
                Operation::Multiplication if caches.has_products => 0.0,
                _ if WITNESS_OPERATIONS.contains(operation) => witnesses,
                _ => 1.0,
            };
        }
        Ok(counts)
    }

    /// Counts each segment of the registration with all its passes, and with one forward pass. The
    /// segments of a span or a group share its operations equally.
    ///
    /// # Errors
    /// [`VerifyError`] if a circuit cannot be built.
    pub fn of_segments(
        model: &Registered,
        statement: &LazyStatement,
        codeword_share: f64,
    ) -> Result<Vec<Self>, VerifyError> {
        let text = statement.text();
        let segments = model.segments(text.input);
        let leaves = 2f64.powi(model.opening().log_n() as i32);
        // Building all circuits of a large model takes many seconds, and most spans are alike.
        let mut known: Vec<(Vec<SegmentKind>, Self)> = Vec::new();
        let mut registered = vec![Self::default(); segments.registered(segments.count())];
        for group in model.layout_of(text).groups() {
            for span in group.spans() {
                let kind = |segment| SegmentKind::new(model, text, segment);
                let kinds: Vec<SegmentKind> = span.clone().map(kind).collect();
                let mut counts = match known.iter().find(|(other, _)| *other == kinds) {
                    Some((_, counts)) => counts.clone(),
                    None => {
                        let circuit = statement.span_circuit(model, span.clone())?;
                        let mut counts = Self::of_span(&model.descriptor, &circuit, &kinds);
                        if let Some(scores) = indexed_scores(model, statement, span, &circuit)? {
                            counts.add_indexed(&model.descriptor, &scores, leaves);
                        }
                        known.push((kinds, counts.clone()));
                        counts
                    }
                };
                let encoded_weights = (1.0 - codeword_share) * counts.count(Operation::Weight);
                counts.add(Operation::EncodedWeight, encoded_weights);
                for oracle in StateOracle::of_span(model, statement, span.clone()) {
                    counts.add_state(&model.descriptor, &oracle, leaves);
                }
                let group_share = span.len() as f64 / group.segments().len() as f64;
                counts.add(Operation::SpanLeaf, leaves);
                counts.add(Operation::GroupLeaf, leaves * group_share);
                let share = counts.scaled(1.0 / span.len() as f64);
                for segment in span.clone() {
                    registered[segments.registered(segment)].add_all(&share);
                }
            }
        }
        Ok(registered)
    }

    /// Adds an oracle of keys and values. The span's circuit has the columns that copy it.
    fn add_state(&mut self, descriptor: &Descriptor, oracle: &StateOracle, leaves: f64) {
        let cells = oracle.shape().rows as f64 * 2f64.powi(descriptor.row_log().into());
        // A state is opened like weights, and its codewords are never cached.
        self.add(Operation::Weight, cells);
        match oracle.tree {
            StateTree::Parent => self.add(Operation::EncodedWeight, cells),
            // The price of a symbol includes encoding it again for the queries.
            StateTree::Own => {
                let blowup = 2f64.powi(descriptor.blowup_log().into());
                self.add(Operation::Symbol, cells * blowup);
                self.add(Operation::SpanLeaf, leaves * oracle.layers.len() as f64);
            }
        }
    }

    /// Adds the steps that prove attention weights from their indices.
    fn add_indexed(&mut self, descriptor: &Descriptor, scores: &IndexedScores, leaves: f64) {
        // A weighted fraction takes about as long as the lookup of a tuple.
        let oracle = HistogramOracle::typical();
        let rows = 2f64.powi(oracle.index_log.into());
        self.add(Operation::TupleLookup, scores.count() as f64 + rows);
        // The histogram is committed and opened like a state, but in a tree of its own.
        let row_log = usize::from(descriptor.row_log());
        let committed_rows = oracle.shape(row_log).rows as f64;
        self.add(
            Operation::Weight,
            committed_rows * 2f64.powi(row_log as i32),
        );
        self.add(Operation::Symbol, committed_rows * leaves);
        self.add(Operation::SpanLeaf, 2.0 * leaves);
    }

    fn of_span(descriptor: &Descriptor, circuit: &Circuit, segments: &[SegmentKind]) -> Self {
        let mut counts = Self::default();
        let cells = circuit.placement().1 as f64;
        let blowup = 2f64.powi(descriptor.blowup_log().into());
        counts.add(Operation::WitnessCell, cells);
        counts.add(Operation::Cell, cells);
        counts.add(Operation::Symbol, cells * blowup);
        counts.add(Operation::Column, circuit.columns.len() as f64);
        // LogUp has one fraction for each row of a lookup, and one for each row of a table.
        let lookups = circuit.lookups.iter();
        let lookups = lookups.map(|lookup| (lookup.inputs.len(), lookup.log_size));
        let tables = circuit.tables.iter();
        let tables = tables.map(|table| (table.columns.len(), table.log_size));
        for (width, log_size) in lookups.chain(tables) {
            let operation = match width {
                1 => Operation::RangeCheck,
                _ => Operation::TupleLookup,
            };
            counts.add(operation, 2f64.powi(log_size as i32));
        }
        for segment in segments {
            let weights = segment.weights as f64;
            counts.add(Operation::Weight, weights);
            counts.add(
                Operation::Multiplication,
                weights * segment.rows.len() as f64,
            );
            counts.add(Operation::Score, segment.scores as f64);
        }
        counts
    }

    /// Adds up several counts.
    #[must_use]
    pub fn sum(parts: &[Self]) -> Self {
        let mut sum = Self::default();
        for part in parts {
            sum.add_all(part);
        }
        sum
    }

    /// Multiplies all counts by `factor`.
    #[must_use]
    pub fn scaled(mut self, factor: f64) -> Self {
        self.0.values_mut().for_each(|count| *count *= factor);
        self
    }

    /// Returns the number of times that an operation runs.
    #[must_use]
    pub fn count(&self, operation: Operation) -> f64 {
        self.0.get(&operation).copied().unwrap_or(0.0)
    }

    fn add_all(&mut self, other: &Self) {
        for (&operation, &count) in &other.0 {
            self.add(operation, count);
        }
    }

    fn add(&mut self, operation: Operation, count: f64) {
        *self.0.entry(operation).or_default() += count;
    }
}

/// The sizes of a segment. Segments with equal sizes have circuits of about equal size.
#[derive(PartialEq)]
struct SegmentKind {
    is_layer: bool,
    weights: usize,
    /// The tokens that are multiplied by the weights.
    rows: Range<usize>,
    scores: usize,
}

impl SegmentKind {
    fn new(model: &Registered, text: Text<'_>, segment: usize) -> Self {
        let input = text.input;
        let descriptor = &model.descriptor;
        let segments = model.segments(input);
        let pass = segments.pass(segment);
        let tokens = input.tokens();
        let rows = match (&pass, descriptor.int16()) {
            (Some(pass), Some(_)) => pass.rows().start..pass.rows().end.min(tokens),
            (Some(_), None) => 0..tokens,
            // The embedding is only looked up, and the head has no rows for a prompt.
            (None, _) if segment == 0 || !text.has_answer() => 0..0,
            (None, _) => match announced_class(input) {
                Some(_) => 0..text.head_size(),
                None => 0..input.sequences.iter().map(|s| s.completion as usize).sum(),
            },
        };
        let shapes = segment_shapes(descriptor, segments.registered(segment));
        let layer = descriptor.int16().zip(pass.as_ref());
        let positions = text.inherited() + rows.start..text.inherited() + rows.end;
        Self {
            is_layer: pass.is_some(),
            weights: shapes.iter().map(|(_, k, n)| k * n).sum(),
            scores: layer.map_or(0, |(model, pass)| score_count(model, pass, positions)),
            rows,
        }
    }
}

/// Returns the number of pairs of a query in these rows of the whole text and a key that it attends
/// to, in all heads.
fn score_count(model: &Int16Model, pass: &Pass, rows: Range<usize>) -> usize {
    let layer = &model.layers[pass.layer];
    if let Some(rule) = &layer.features.delta_rule {
        // A row meets the keys of its chunk. Each row of the state then costs about as much as a key.
        return rows.len() * rule.heads.len() * (DeltaRule::CHUNK + rule.head_dim as usize);
    }
    if !layer.has_attention() {
        return 0;
    }
    let max_keys = match layer.window {
        0 => model.positions,
        window => window,
    };
    let keys: usize = rows.map(|row| (row + 1).min(max_keys as usize)).sum();
    keys * model.heads as usize
}
