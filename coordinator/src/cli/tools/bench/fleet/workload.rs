//! Describes a simulated job: its units of work, and the size of every blob. Sizes come from the
//! real circuits, encoders and decoders, and need no weights.

use crate::cli::common::exit::Failure;
use obelysk_coordinator::core::Work;
use obelysk_cuda::estimate::layer_times::Size;
use obelysk_model::validate::internal::{Operation, OperationCounts};
use obelysk_model::weights::segment_shapes;
use obelysk_net::engine::WorkKind;
use obelysk_protocol::circuit::{Circuit, PublicInput, Segments, Sequence};
use obelysk_protocol::field::M31;
use obelysk_protocol::transcript::Digest;
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::aggregate::{LazyStatement, StatementView};
use obelysk_protocol::verifier::registered::Registered;
use obelysk_protocol::verifier::size::expected_group_bytes;
use obelysk_runtime::proving::job_bytes::{Challenge, CommitBlob, JobSpec, hidden_to_bytes};
use obelysk_shard::hidden_state::state_len;
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::Range;

/// The unit of one lease: a layer group.
#[derive(Clone, Default)]
pub(crate) struct Unit {
    pub segments: Range<usize>,
    pub weight_bytes: u64,
    /// The committed values, which wait on a node between committing and proving.
    pub witness_bytes: u64,
    /// The hidden state after the unit.
    pub state_bytes: u64,
    commit_bytes: u64,
    /// The group's piece of the proof.
    pub prove_bytes: u64,
    /// The columns of its circuits, on which the time of building and verifying them depends.
    pub columns: f64,
}

impl Unit {
    /// Returns a unit of these segments that has no sizes.
    pub(crate) fn of(segments: Range<usize>) -> Self {
        Self {
            segments,
            ..Self::default()
        }
    }
}

/// The embedding, an average layer with all its passes, or the head.
pub(crate) struct Segment {
    pub size: Size,
    /// The operations of its proof on a CPU.
    pub operations: OperationCounts,
}

/// One job of an int16 decoder.
pub(crate) struct Workload {
    pub units: Vec<Unit>,
    /// The segments of the registration, which units count too.
    pub segments: usize,
    /// The passes of each layer.
    pub passes: usize,
    /// The length of a text whose attention is as large. Only a link has fewer rows than this.
    pub equivalent_rows: u64,
    pub input: PublicInput,
    /// The size of each segment's weights.
    segment_weight_bytes: Vec<u64>,
    pub embedding: Segment,
    pub layer: Segment,
    pub head: Segment,
    pub spec_bytes: u64,
    pub challenge_bytes: u64,
    pub proof_bytes: u64,
}

impl Workload {
    /// Describes the proof of one sequence.
    pub(crate) fn new(model: &Registered, sequence: Sequence) -> Result<Self, Failure> {
        let input = PublicInput {
            ids: vec![0; (sequence.prompt + sequence.completion) as usize],
            sequences: vec![sequence],
            output: Vec::new(),
        };
        let mode = model.default_mode() as u8;
        let statement = LazyStatement::for_registered_suite(model, input, mode)?;
        Self::of_statement(model, &statement)
    }

    /// Describes a proof, or a link of a continued one. A link's blobs get the sizes of an ordinary
    /// proof with its circuits, which leaves out the openings of its keys and values.
    pub(crate) fn of_statement(
        model: &Registered,
        statement: &LazyStatement,
    ) -> Result<Self, Failure> {
        let input = &statement.input;
        let mode = statement.mode as u8;
        let spec = JobSpec::new(
            Digest::default(),
            mode,
            input.ids.clone(),
            input.sequences.clone(),
        );
        let rows = input.tokens();
        let passes = model.segments(input).passes();
        let circuits = AlikeLayers::new(model, statement)?;
        let segments = segment_units(model, &circuits)?;
        let layout = model.layout(rows);
        // Merging compares the layers of a span. Their circuits are small, so all are built.
        let group_bytes = if layout.spans().any(|span| span.len() > 1) {
            expected_group_bytes(model, statement)?
        } else {
            expected_group_bytes(model, &circuits)?
        };
        let body_bytes: u64 = group_bytes.iter().sum();
        let groups = model.groups();
        let members = groups.ranges().iter().map(|range| &segments[range.clone()]);
        let mut units: Vec<Unit> = members
            .zip(group_bytes)
            .map(|(members, bytes)| group_unit(members, bytes))
            .collect();
        let challenge_bytes = challenge_bytes(groups.count());
        let spec_bytes = spec.encode().len() as u64;
        let operations = OperationCounts::of_segments(model, statement, 0.0)?;
        for unit in &mut units {
            let counts = operations[unit.segments.clone()].iter();
            unit.columns = counts.map(|it| it.count(Operation::Column)).sum();
        }
        let mean = |range: &Range<usize>, bytes: fn(&Unit) -> u64| {
            segments[range.clone()].iter().map(bytes).sum::<u64>() / range.len() as u64
        };
        let average = |range: Range<usize>, rows: usize| Segment {
            size: Size {
                weight_bytes: mean(&range, |unit| unit.weight_bytes),
                rows: rows as u64,
                values: mean(&range, |unit| unit.witness_bytes) / size_of::<M31>() as u64,
            },
            operations: OperationCounts::sum(&operations[range.clone()])
                .scaled(1.0 / range.len() as f64),
        };
        let head = segments.len() - 1;
        let inherited = statement.text().inherited();
        let checked_rows = input
            .sequences
            .iter()
            .map(|it| it.completion as usize)
            .sum();
        Ok(Self {
            units,
            segments: segments.len(),
            passes,
            equivalent_rows: (rows * (rows + 2 * inherited)).isqrt() as u64,
            input: input.clone(),
            segment_weight_bytes: segments.iter().map(|unit| unit.weight_bytes).collect(),
            embedding: average(0..1, rows),
            layer: average(1..head, rows),
            head: average(head..head + 1, checked_rows),
            spec_bytes,
            challenge_bytes,
            // The header repeats the specification and the roots.
            proof_bytes: spec_bytes + challenge_bytes + body_bytes,
        })
    }

    /// Returns the size of the weights of these segments.
    pub(crate) fn weight_bytes(&self, segments: Range<usize>) -> u64 {
        self.segment_weight_bytes[segments].iter().sum()
    }

    pub(crate) fn unit(&self, work: Work) -> &Unit {
        &self.units[work.group as usize]
    }

    /// Returns the size of an item's result.
    pub(crate) fn result_bytes(&self, work: Work) -> u64 {
        let unit = self.unit(work);
        match work.kind {
            WorkKind::Forward => unit.state_bytes,
            WorkKind::Commit => unit.commit_bytes,
            _ => unit.prove_bytes,
        }
    }
}

/// A statement whose layers share the circuits of the first layer of their kind. A long text of a
/// large model has over a thousand circuits, which would take minutes to build.
struct AlikeLayers<'a> {
    statement: &'a LazyStatement,
    segments: Segments,
    /// For each segment of the registration, the first that is like it.
    first_alike: Vec<usize>,
    /// The circuits of those, by their index in the proof.
    circuits: BTreeMap<usize, Circuit>,
}

impl<'a> AlikeLayers<'a> {
    fn new(model: &Registered, statement: &'a LazyStatement) -> Result<Self, VerifyError> {
        let descriptor = &model.descriptor;
        let layers = 1..descriptor.layer_count() + 1;
        let mut firsts = BTreeMap::new();
        let first_of_kind = |segment: usize| {
            let decoder = descriptor.int16().filter(|_| layers.contains(&segment));
            let layer = decoder.map(|it| {
                let shared_norms = [segment - 1, segment].map(|layer| it.shares_norm(layer));
                (it.layers[segment - 1].window, shared_norms)
            });
            let kind = (segment_shapes(descriptor, segment), layer);
            *firsts.entry(kind).or_insert(segment)
        };
        let first_alike: Vec<usize> = (0..=layers.end).map(first_of_kind).collect();
        let segments = model.segments(&statement.input);
        let is_first =
            |&index: &usize| first_alike[segments.registered(index)] == segments.registered(index);
        let build = |index| Ok((index, statement.segment_circuit(model, index)?));
        let circuits = (0..segments.count()).filter(is_first).map(build);
        Ok(Self {
            circuits: circuits.collect::<Result<_, VerifyError>>()?,
            statement,
            segments,
            first_alike,
        })
    }
}

impl StatementView for AlikeLayers<'_> {
    fn input(&self) -> &PublicInput {
        &self.statement.input
    }

    fn mode(&self) -> u8 {
        self.statement.mode as u8
    }

    fn model_id(&self) -> &Digest {
        &self.statement.model_id
    }

    fn circuit(&self, _: &Registered, index: usize) -> Result<Cow<'_, Circuit>, VerifyError> {
        let own = self.segments.registered(index);
        // Only layers are alike, and each has the same number of passes.
        let built = index - (own - self.first_alike[own]) * self.segments.passes();
        Ok(Cow::Borrowed(&self.circuits[&built]))
    }
}

/// Returns one unit for each segment of the registration, without its share of the proof.
fn segment_units(model: &Registered, statement: &AlikeLayers<'_>) -> Result<Vec<Unit>, Failure> {
    let mut firsts: BTreeMap<usize, Unit> = BTreeMap::new();
    for &index in statement.circuits.keys() {
        // The last pass leaves the layer's output.
        let mut pass = segment_unit(model, statement, index)?;
        let earlier = firsts.get(&pass.segments.start);
        pass.witness_bytes += earlier.map_or(0, |unit| unit.witness_bytes);
        firsts.insert(pass.segments.start, pass);
    }
    let unit = |(index, first): (usize, &usize)| Unit {
        segments: index..index + 1,
        ..firsts[first]
    };
    Ok(statement.first_alike.iter().enumerate().map(unit).collect())
}

fn segment_unit(
    model: &Registered,
    statement: &AlikeLayers<'_>,
    index: usize,
) -> Result<Unit, Failure> {
    let circuit = statement.circuit(model, index)?;
    let registered = statement.segments.registered(index);
    let shapes = segment_shapes(&model.descriptor, registered);
    let weights: usize = shapes
        .iter()
        .map(|(_, inputs, outputs)| inputs * outputs)
        .sum();
    Ok(Unit {
        segments: registered..registered + 1,
        weight_bytes: (weights * model.descriptor.weight_digits()) as u64,
        witness_bytes: circuit.placement().1 * size_of::<M31>() as u64,
        state_bytes: state_bytes(model, statement.input(), index + 1),
        commit_bytes: CommitBlob::default().encode().len() as u64,
        prove_bytes: 0,
        columns: 0.0,
    })
}

/// Returns the size of the hidden state before a segment.
fn state_bytes(model: &Registered, input: &PublicInput, segment: usize) -> u64 {
    let value_bytes = hidden_to_bytes(&model.descriptor, &[0]).len();
    (state_len(&model.descriptor, input, segment) * value_bytes) as u64
}

fn group_unit(members: &[Unit], piece_bytes: u64) -> Unit {
    let last = &members[members.len() - 1];
    Unit {
        segments: members[0].segments.start..last.segments.end,
        weight_bytes: members.iter().map(|unit| unit.weight_bytes).sum(),
        witness_bytes: members.iter().map(|unit| unit.witness_bytes).sum(),
        prove_bytes: piece_bytes,
        ..*last
    }
}

/// Returns the size of a challenge with this number of roots.
fn challenge_bytes(roots: usize) -> u64 {
    let challenge = Challenge {
        roots: vec![Digest::default(); roots],
        ..Challenge::default()
    };
    challenge.encode().len() as u64
}
