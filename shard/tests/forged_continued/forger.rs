//! A prover of links that checks nothing. It commits to any statement, columns and states, and goes
//! on where the real prover would notice a false claim.

use super::fixture::{LAYERS, MODEL};
use crate::common::SimdGrinder;
use crate::equations::{Columns, cell, column_index, recount};
use crate::joint::JointModel;
use obelysk_model::infer::int16::{self, FeatureTrace, LayerState};
use obelysk_model::toy::int16_of;
use obelysk_protocol::circuit::attention::ExpTables;
use obelysk_protocol::circuit::continued::{PAGE_TOKENS, Prefix, StateLayout, Text};
use obelysk_protocol::circuit::int16::{IndexedScores, Mass};
use obelysk_protocol::circuit::merge::merge;
use obelysk_protocol::circuit::{Circuit, PublicInput, build_for_text, exp_tables};
use obelysk_protocol::field::{M31, ONE, QM31, inner, signed};
use obelysk_protocol::transcript::{Blake2s, Digest, Seed};
use obelysk_protocol::verifier::aggregate::{
    SegmentBoundaries, StatementView, absorb_closing, segment_fork,
};
use obelysk_protocol::verifier::boundary::{boundary_point, input_for_span};
use obelysk_protocol::verifier::continued::histogram::{HistogramProof, indexed_scores};
use obelysk_protocol::verifier::continued::{
    Link, LinkHeader, StateOracle, StateTree, state_claims,
};
use obelysk_protocol::verifier::final_sumcheck::value_rows;
use obelysk_protocol::verifier::groups::{Group, GroupProof, SpanProof, opening_fork};
use obelysk_protocol::verifier::joint::{GroupOracles, TreeLayout};
use obelysk_protocol::verifier::mode::Mode;
use obelysk_protocol::verifier::opening::{OpeningProof, ReducedOracle};
use obelysk_protocol::verifier::registered::Registered;
use obelysk_protocol::verifier::span::oracle_claims;
use obelysk_protocol::verifier::{Checkpoint, VerifyError};
use obelysk_shard::group::ProofSeed;
use obelysk_shard::hidden_state;
use obelysk_shard::job::{JobError, SpanWeights, merge_columns};
use obelysk_shard::kernels::CommitKernels;
use obelysk_shard::kernels::indices::IndexKernels;
use obelysk_shard::kernels::proof::ProofKernels;
use obelysk_shard::kernels::simd::Simd;
use obelysk_shard::prover::aggregate::part::{SegmentPart, answer};
use obelysk_shard::prover::aggregate::{Segment, open_group};
use obelysk_shard::prover::commitment::{CommittedValues, Oracle, RegisteredOracle};
use obelysk_shard::prover::group_tree::{GroupTree, QueryPositions};
use obelysk_shard::prover::histogram::HistogramProver;
use obelysk_shard::prover::joint_tree::JointTreeBuilder;
use obelysk_shard::prover::opening::{OpeningInput, kernel, prove_rows};
use obelysk_shard::prover::segment;
use obelysk_shard::registration::{code_shape, open_group_tree, weight_stack};
use obelysk_shard::witness::count;
use obelysk_shard::witness::int16::{Trace, columns_of_text};
use std::borrow::Cow;
use std::ops::Range;
use std::sync::LazyLock;

static BACKEND: LazyLock<Simd> = LazyLock::new(Simd::default);
static TABLES: LazyLock<ExpTables> = LazyLock::new(exp_tables);

/// The first channel of one block of a token's keys and values.
#[derive(Clone, Copy, Debug)]
pub struct StateCell {
    pub layer: usize,
    pub block: usize,
    pub token: usize,
}

impl StateCell {
    /// Returns a cell of the first layer's keys.
    pub const fn key(token: usize) -> Self {
        Self {
            layer: 0,
            block: 0,
            token,
        }
    }

    /// Returns a cell of the last layer's values.
    pub fn value(token: usize) -> Self {
        Self {
            layer: LAYERS - 1,
            block: StateLayout::new(int16_of(&MODEL.model)).key_blocks(),
            token,
        }
    }

    /// Changes the cell by the smallest amount, and returns its new value.
    pub fn change(self, layers: &mut [LayerState]) -> M31 {
        let logs = StateLayout::new(int16_of(&MODEL.model)).block_logs();
        let start: usize = logs.take(self.block).map(|log| PAGE_TOKENS << log).sum();
        let index = start + self.token % PAGE_TOKENS;
        let mut pages = layers[self.layer].pages().to_vec();
        let mut cells = pages[self.token / PAGE_TOKENS].to_vec();
        cells[index] ^= 1;
        let value = signed(cells[index].into());
        pages[self.token / PAGE_TOKENS] = cells.into();
        layers[self.layer] = LayerState::new(pages);
        value
    }
}

/// A checkpoint, and the keys and values that a forger opens for it.
#[derive(Clone)]
pub struct Parent {
    pub checkpoint: Checkpoint,
    pub layers: Vec<LayerState>,
}

/// A link's bytes, and what it claims to leave for the next one.
pub struct ForgedLink {
    pub bytes: Vec<u8>,
    pub state: Parent,
    /// The states that differ from the columns which stand for them.
    pub false_claims: Vec<StateTree>,
}

/// How a forger proves the indexed scores of the first layer.
#[derive(Clone, Copy)]
pub struct ScoreCheat<'a> {
    pub kernels: &'a dyn IndexKernels<Simd>,
    /// The root that it states in place of its histogram's.
    pub root: Option<Digest>,
    pub grinds: bool,
    /// The table that it reads in place of the layer's.
    pub mass: Option<Mass>,
    /// Changes the messages once they are proved.
    pub tamper: fn(&mut HistogramProof),
}

impl Default for ScoreCheat<'_> {
    fn default() -> Self {
        Self {
            kernels: &*BACKEND,
            root: None,
            grinds: true,
            mass: None,
            tamper: |_| {},
        }
    }
}

/// A link's statement and witness, which a test may change before they are committed.
#[derive(Clone)]
pub struct Witness {
    model: &'static JointModel,
    pub input: PublicInput,
    prefix: Prefix,
    /// The keys and values to which the link commits.
    pub state: Vec<LayerState>,
    /// Whether the columns have their final multiplicities.
    is_counted: bool,
    /// One for each segment, like the next two.
    circuits: Vec<Circuit>,
    columns: Vec<Columns>,
    /// The head has none.
    outputs: Vec<Vec<i32>>,
}

impl Witness {
    /// Runs the model on these inherited keys and values. The claimed tokens need not be its own.
    pub fn new(statement: (PublicInput, Prefix), inherited: &[LayerState]) -> Self {
        Self::of_model(&MODEL, statement, inherited)
    }

    /// Like [`Self::new`], for a model with the groups and the code of [`MODEL`], whose layers all have a state.
    pub fn of_model(
        toy: &'static JointModel,
        (input, prefix): (PublicInput, Prefix),
        inherited: &[LayerState],
    ) -> Self {
        let model = int16_of(&toy.model);
        let weights = &toy.model.weights.segments;
        let text = Text {
            input: &input,
            prefix: Some(&prefix),
        };
        let form = toy.registered.layer_form_of(text);
        let build = |index| build_for_text(&toy.model.descriptor, &TABLES, text, index, form);
        let circuits: Vec<_> = (0..LAYERS + 2).map(|i| build(i).unwrap()).collect();
        let mut columns = Vec::new();
        let mut fill = |trace: Trace<'_>, features: &FeatureTrace| {
            let circuit = &circuits[columns.len()];
            columns.push(columns_of_text(model, circuit, text, trace, features).unwrap());
        };
        let embedding = int16::embed_text(model, &weights[0], text).unwrap();
        fill(Trace::Embed(&embedding), &FeatureTrace::default());
        let mut outputs = vec![embedding.x];
        let mut state = Vec::new();
        for (layer, spec) in model.layers.iter().enumerate() {
            let parent = inherited.get(layer).cloned().unwrap_or_default();
            let x = &outputs[layer];
            let (trace, features) =
                int16::layer_of_link(model, layer, &weights[layer + 1], x, text, &parent, None)
                    .unwrap();
            let layer = Trace::Layer {
                spec,
                input: x,
                trace: &trace,
            };
            fill(layer, &features);
            outputs.push(trace.output_state());
            state.push(features.state.unwrap().state);
        }
        let x = &outputs[LAYERS];
        let head = Trace::Head {
            input: x,
            norm: &int16::normalised_stream(model, LAYERS, x, int16::padded_rows(&input)),
            trace: &int16::head_of_text(model, &weights[LAYERS + 1], x, text, None).unwrap(),
        };
        fill(head, &FeatureTrace::default());
        Self {
            model: toy,
            input,
            prefix,
            state,
            is_counted: false,
            circuits,
            columns,
            outputs,
        }
    }

    /// Like [`Self::new`], but first replaces the completion by the tokens that follow from this
    /// statement and these keys and values. There must be no token lists.
    pub fn generating(statement: (PublicInput, Prefix), inherited: &[LayerState]) -> Self {
        Self::new(statement, inherited).with_own_tokens(inherited)
    }

    /// Replaces the completion, as [`Self::generating`] does.
    pub fn with_own_tokens(self, inherited: &[LayerState]) -> Self {
        let model = self.model;
        let mut witness = self;
        let prompt = witness.input.sequences[0].prompt as usize;
        let weights = &model.model.weights.segments[LAYERS + 1];
        // Each round settles at least one more token.
        loop {
            let x = &witness.outputs[LAYERS];
            let head =
                int16::head_of_text(int16_of(&model.model), weights, x, witness.text(), None);
            let completion = &mut witness.input.ids[prompt..];
            let tokens = &head.unwrap().tokens[..completion.len()];
            if completion == tokens {
                return witness;
            }
            completion.copy_from_slice(tokens);
            witness = Self::of_model(model, (witness.input, witness.prefix), inherited);
        }
    }

    pub fn text(&self) -> Text<'_> {
        Text {
            input: &self.input,
            prefix: Some(&self.prefix),
        }
    }

    /// Returns a layer's column, or the rows of its sum, with this name.
    pub fn column(&mut self, layer: usize, name: &str) -> &mut [M31] {
        let circuit = &self.circuits[layer + 1];
        let sum = circuit.sums.iter().position(|sum| sum.name == name);
        let index = match sum {
            Some(sum) => circuit.columns.len() + sum,
            None => column_index(circuit, name),
        };
        &mut self.columns[layer + 1][index]
    }

    /// Returns the trees of the first layer's indexed scores.
    pub fn indexed_scores(&self) -> IndexedScores {
        let model = int16_of(&self.model.model);
        let scores = IndexedScores::of_span(model, &(1..2), &self.circuits[1]);
        scores.unwrap().unwrap()
    }

    /// Changes a cell of a new page, in the state and in its column alike. Returns its new value.
    pub fn change_new_cell(&mut self, cell: StateCell) -> M31 {
        let value = cell.change(&mut self.state);
        let name = format!("page.{}.{}.state", cell.token / PAGE_TOKENS, cell.block);
        self.column(cell.layer, &name)[cell.token % PAGE_TOKENS] = value;
        value
    }

    /// Returns the names of a layer's constraints that fail in some row.
    pub fn violated_constraints(&self, layer: usize) -> Vec<&str> {
        let circuit = &self.circuits[layer + 1];
        let columns = &self.columns[layer + 1];
        let violated = circuit.constraints.iter().filter(|constraint| {
            let mut rows = 0..1 << constraint.log_size;
            rows.any(|row| cell(circuit, &constraint.expr, row, columns) != signed(0))
        });
        violated.map(|constraint| &constraint.name[..]).collect()
    }

    /// Proves the link, which names the parent's checkpoint and opens the parent's layers.
    pub fn prove(&self, parent: Option<&Parent>) -> ForgedLink {
        self.prove_with(parent, ScoreCheat::default())
    }

    /// Like [`Self::prove`], and cheats in the proof of indexed scores.
    pub fn prove_with(&self, parent: Option<&Parent>, cheat: ScoreCheat<'_>) -> ForgedLink {
        let registered = &self.model.registered;
        let layout = registered.layout_of(self.text());
        let commit = |group: &Group| CommittedGroup::new(self, group, parent);
        let committed: Vec<_> = layout.groups().iter().map(commit).collect();
        let state_root = |group: &CommittedGroup| group.trees.get(2).map(GroupTree::root);
        let state_roots = committed
            .iter()
            .map(|it| state_root(it).unwrap_or_default());
        let statement = UncheckedStatement {
            witness: self,
            cheat,
            model_id: registered.id(),
            link: Link::new(
                self.prefix.clone(),
                parent.map(|parent| parent.checkpoint.clone()),
                state_roots.collect(),
            ),
        };
        let roots: Vec<_> = committed.iter().map(|it| it.trees[1].root()).collect();
        let seed = ProofSeed::<Blake2s>::draw(&*BACKEND, registered, &statement, &roots);
        let mut false_claims = Vec::new();
        let prove =
            |group: &CommittedGroup| group.prove(&statement, seed.seed(), &mut false_claims);
        let groups: Vec<_> = committed.iter().map(prove).collect();
        let header = seed.header(registered, &statement);
        let header = LinkHeader::new(header, &statement.link, &groups);
        ForgedLink {
            bytes: header.write_link(&groups),
            state: Parent {
                checkpoint: header.claimed_checkpoint(registered.descriptor.is_hybrid()),
                layers: self.state.clone(),
            },
            false_claims,
        }
    }

    /// Returns a copy whose multiplicities stay as they are when a test changes its columns.
    pub fn counted(&self) -> Self {
        let segments = 0..self.circuits.len();
        Self {
            columns: segments.map(|it| self.counted_columns(it)).collect(),
            is_counted: true,
            ..self.clone()
        }
    }

    /// Returns a segment's columns, with as many lookups counted as can be.
    fn counted_columns(&self, segment: usize) -> Columns {
        let circuit = &self.circuits[segment];
        let mut columns = self.columns[segment].clone();
        if self.is_counted {
            return columns;
        }
        match count(circuit, &columns) {
            Ok(counts) => {
                for (table, counts) in circuit.tables.iter().zip(counts) {
                    columns[table.multiplicity as usize] = counts;
                }
            }
            Err(_) => recount(circuit, &mut columns),
        }
        columns
    }

    /// Returns the circuit of a span, and its columns.
    fn span(&self, span: &Range<usize>) -> (Circuit, Columns) {
        let counted = |segment: usize| self.counted_columns(segment);
        if span.len() == 1 {
            return (self.circuits[span.start].clone(), counted(span.start));
        }
        let merged = merge(self.circuits[span.clone()].to_vec(), row_log()).unwrap();
        let columns = merge_columns(&merged, span.clone().map(counted).collect());
        (merged.circuit, columns)
    }
}

fn row_log() -> usize {
    MODEL.model.descriptor.row_log().into()
}

/// A statement that the verifier may refuse.
struct UncheckedStatement<'a> {
    witness: &'a Witness,
    cheat: ScoreCheat<'a>,
    model_id: Digest,
    link: Link,
}

impl StatementView for UncheckedStatement<'_> {
    fn input(&self) -> &PublicInput {
        &self.witness.input
    }

    fn mode(&self) -> u8 {
        Mode::Aggregated as u8
    }

    fn model_id(&self) -> &Digest {
        &self.model_id
    }

    fn circuit(&self, _: &Registered, index: usize) -> Result<Cow<'_, Circuit>, VerifyError> {
        Ok(Cow::Borrowed(&self.witness.circuits[index]))
    }

    fn link(&self) -> Option<&Link> {
        Some(&self.link)
    }
}

/// Returns the oracle with these cells, which presents this root.
fn oracle(cells: Vec<M31>, root: Digest) -> CommittedValues<Simd> {
    let rows = cells.len() >> row_log();
    let code = code_shape(&MODEL.model.descriptor);
    let mut oracle = CommittedValues::in_joint_tree(code, BACKEND.base(cells), rows, None);
    oracle.set_tree_root(root);
    oracle
}

/// Returns the joint tree with one part for each list of cells.
fn tree(parts: Vec<Vec<M31>>) -> GroupTree {
    let log_n = MODEL.registered.opening().log_n();
    let mut builder = JointTreeBuilder::new::<Blake2s>(log_n, parts.len());
    for cells in parts {
        builder.push(oracle(cells, Digest::default()).leaf_parts::<Blake2s>(&*BACKEND));
    }
    GroupTree::prune(&builder.finish())
}

/// Returns each layer's pages as whole rows.
fn state_rows(layers: &[LayerState]) -> Vec<Vec<M31>> {
    let rows = |layer: &LayerState| {
        let cells = layer.pages().iter().flat_map(|page| page.iter());
        let mut cells: Vec<_> = cells.map(|&cell| signed(cell.into())).collect();
        cells.resize(cells.len().next_multiple_of(1 << row_log()), signed(0));
        cells
    };
    layers.iter().map(rows).collect()
}

/// Returns a histogram's planes as whole rows.
fn histogram_rows(histogram: &[QM31]) -> Vec<M31> {
    let plane = |plane: usize| histogram.iter().map(move |row| row.to_m31_array()[plane]);
    let mut cells: Vec<_> = (0..4).flat_map(plane).collect();
    cells.resize(cells.len().next_multiple_of(1 << row_log()), signed(0));
    cells
}

/// Returns a span's committed columns as whole rows.
fn stack((circuit, columns): &(Circuit, Columns)) -> Vec<M31> {
    let mut cells = vec![signed(0); value_rows(circuit, row_log()) << row_log()];
    for (column, offset) in columns.iter().zip(circuit.stack().0) {
        cells[offset..][..column.len()].copy_from_slice(column);
    }
    cells
}

struct CommittedGroup {
    group: Group,
    spans: Vec<(Circuit, Columns)>,
    /// The rows of the own state and of the parent's, layer by layer, if the group has them.
    states: Vec<Vec<Vec<M31>>>,
    /// Those of the weights, of the values and of the states.
    trees: Vec<GroupTree>,
}

/// A span whose claims are reduced to one row of each oracle.
struct ProvedSpan {
    closing: Digest,
    states: Vec<StateOracle>,
    histogram: Option<GroupTree>,
    oracles: Vec<Box<dyn Oracle<Simd>>>,
    folded: Segment<Simd>,
}

impl CommittedGroup {
    fn new(witness: &Witness, group: &Group, parent: Option<&Parent>) -> Self {
        let spans: Vec<_> = group.spans().iter().map(|it| witness.span(it)).collect();
        let mut states = Vec::new();
        // The first group has all layers.
        if group.index() == 0 {
            states.push(state_rows(&witness.state));
            states.extend(parent.map(|parent| state_rows(&parent.layers)));
        }
        let weights = open_group_tree(
            &witness.model.registered,
            witness.model.dir.path(),
            group.index(),
        );
        let mut trees = vec![weights.unwrap(), tree(spans.iter().map(stack).collect())];
        trees.extend(states.iter().cloned().map(tree));
        Self {
            group: group.clone(),
            spans,
            states,
            trees,
        }
    }

    fn prove(
        &self,
        statement: &UncheckedStatement<'_>,
        seed: &Seed,
        false_claims: &mut Vec<StateTree>,
    ) -> GroupProof {
        let backend = &*BACKEND;
        let toy = statement.witness.model;
        let model = &toy.registered;
        let params = model.opening();
        let weight_rows = |segment: usize| {
            let matrices = &toy.model.weights.segments[segment].matrices;
            weight_stack(&model.descriptor, matrices).rows(params.h)
        };
        let mut proof = GroupProof::default();
        let mut fork = opening_fork::<Blake2s>(model, seed, self.group.index());
        let mut layout = GroupOracles::of(model, model.segments(statement.input()));
        let mut folded = Vec::new();
        let mut oracles = Vec::new();
        let mut histograms = Vec::new();
        for (index, span) in self.group.spans().iter().enumerate() {
            let proved = self.prove_span(index, statement, seed, &mut proof, false_claims);
            absorb_closing(&mut fork, &proved.closing);
            let rows = span.clone().filter_map(weight_rows).collect();
            layout.push_span(span.start, rows, false);
            proved.states.iter().for_each(|it| layout.push_state(it));
            proved
                .histogram
                .iter()
                .for_each(|_| layout.push_histogram());
            histograms.extend(proved.histogram);
            folded.push((backend, proved.folded));
            oracles.push(proved.oracles);
        }
        let answers = |positions: &QueryPositions| {
            let of_span = |oracles: &Vec<Box<dyn Oracle<Simd>>>| {
                let oracles: Vec<_> = oracles.iter().map(AsRef::as_ref).collect();
                answer(backend, &params, &oracles, positions.wide())
            };
            Ok::<_, JobError>(oracles.iter().map(of_span).collect())
        };
        let trees: Vec<_> = self.trees.iter().chain(&histograms).collect();
        let layout = TreeLayout::Group(&layout);
        proof.opening = Some(open_group(fork, &params, layout, folded, &trees, answers).unwrap());
        proof
    }

    /// Adds a span to `proof`.
    fn prove_span(
        &self,
        index: usize,
        statement: &UncheckedStatement<'_>,
        seed: &Seed,
        proof: &mut GroupProof,
        false_claims: &mut Vec<StateTree>,
    ) -> ProvedSpan {
        let backend = &*BACKEND;
        let toy = statement.witness.model;
        let registered = &toy.registered;
        let descriptor = &registered.descriptor;
        let span = &self.group.spans()[index];
        let (circuit, columns) = &self.spans[index];
        let boundary_after = |segment: usize| {
            let output = statement.witness.outputs.get(segment)?;
            let point = boundary_point::<Blake2s>(seed, statement, registered, segment);
            let tokens = statement.input().tokens();
            Some(hidden_state::boundary(
                descriptor, tokens, segment, output, &point,
            ))
        };
        let incoming = span.start.checked_sub(1).and_then(boundary_after);
        let incoming = incoming.unwrap_or_default();
        let outgoing = boundary_after(span.end - 1).unwrap_or_default();
        let boundaries = SegmentBoundaries::default()
            .with_incoming(&incoming)
            .with_outgoing(&outgoing);
        let input = input_for_span::<Blake2s>(
            registered,
            statement,
            seed,
            span.clone(),
            circuit,
            boundaries,
        );

        let fork = &mut segment_fork::<Blake2s>(seed, statement, span.start);
        let weights = SpanWeights::read(&toy.model, span.clone()).unwrap();
        let columns: Vec<_> = columns.iter().map(|it| backend.column(it)).collect();
        let matrices = weights.matrix_rows(circuit);
        let model = registered;
        let cheat = if span.start == 1 {
            statement.cheat
        } else {
            ScoreCheat::default()
        };
        let mut scores = indexed_scores(model, statement, span, circuit).unwrap();
        if let Some((scores, mass)) = scores.as_mut().zip(cheat.mass) {
            scores.mass = mass;
        }
        let mut histogram = None;
        let mut commit = |rows: &[QM31]| {
            let cells = histogram_rows(rows);
            let (_, tree) = histogram.insert((cells.clone(), tree(vec![cells])));
            cheat.root.unwrap_or(tree.root())
        };
        let bits = u32::from(cheat.grinds) * model.security.seed_grinding_for(circuit);
        let mut prover =
            (scores.as_ref()).map(|it| HistogramProver::new(cheat.kernels, it, bits, &mut commit));
        let matrices = (&matrices).into();
        let (claims, pending) = segment::prove_indexed(
            fork,
            backend,
            &input,
            &columns,
            matrices,
            &SimdGrinder,
            prover.as_mut(),
        )
        .unwrap();
        let (histogram_proof, histogram_leaf) = prover.and_then(HistogramProver::finish).unzip();
        let r = &pending.claims.values.0;
        let values = &claims.last.columns;
        let on_states = state_claims(fork, model, statement, span.clone(), circuit, r, values);
        let value_root = self.trees[1].root();
        let mut claimed =
            oracle_claims(registered, circuit, span.start, value_root, pending.claims);
        claimed.extend(on_states.unwrap());

        // Each oracle presents the root that the verifier expects, whatever its rows are.
        let code = code_shape(descriptor);
        let weights = weights.stack(descriptor);
        let weights =
            RegisteredOracle::in_joint_tree::<Blake2s>(backend, code, weights, &claimed[0].root);
        let mut oracles: Vec<Box<dyn Oracle<Simd>>> = vec![
            Box::new(weights.unwrap()),
            Box::new(oracle(stack(&self.spans[index]), value_root)),
        ];
        let states = StateOracle::of_span(model, statement, span.clone());
        for (state, rows) in states.iter().zip(&self.states) {
            let rows = &rows[state.layers[0]..][..state.layers.len()];
            oracles.push(Box::new(oracle(rows.concat(), state.root)));
        }
        let (histogram_cells, histogram) = histogram.unzip();
        if let (Some(proof), Some(leaf), Some(cells)) =
            (&histogram_proof, histogram_leaf, histogram_cells)
        {
            claimed.push(proof.oracle.claim(Blake2s, row_log(), &leaf));
            oracles.push(Box::new(oracle(cells, proof.oracle.root)));
        }
        let inputs = oracles.iter().zip(claimed);
        let inputs: Vec<_> = inputs
            .map(|(oracle, claimed)| OpeningInput {
                oracle: oracle.as_ref(),
                claim: claimed.claim,
                partials: None,
            })
            .collect();
        let (rows, mut residuals) = prove_rows(backend, fork, &model.opening(), &inputs).unwrap();

        // The aggregator stops at a false claim or a false root. It absorbs neither, so it gets the
        // true ones, and the verifier is left to notice the difference.
        let opened = inputs.iter().zip(&mut residuals).skip(2);
        for (index, (input, residual)) in opened.enumerate() {
            let row = input.oracle.combine(backend, &residual.coefficients);
            let value = inner(&row.to_host(), &kernel(backend, residual, ONE).to_host());
            let state = states.get(index).filter(|_| value != residual.value);
            false_claims.extend(state.map(|state| state.tree));
            residual.value = value;
        }
        let reduced = residuals.iter().zip(self.trees.iter().chain(&histogram));
        let reduced = reduced.map(|(residual, tree)| ReducedOracle {
            root: tree.root(),
            residual: residual.clone(),
        });
        let folded = Segment {
            reduced: reduced.collect(),
            part: SegmentPart::new(backend, &inputs, residuals),
        };
        let opening = OpeningProof {
            rows,
            combined: None,
        };
        let mut span_proof = SpanProof::new(claims, opening);
        span_proof.histogram = histogram_proof;
        span_proof.histogram.iter_mut().for_each(cheat.tamper);
        proof.push(incoming, span_proof, outgoing);
        ProvedSpan {
            closing: fork.digest(),
            states,
            histogram,
            oracles,
            folded,
        }
    }
}
