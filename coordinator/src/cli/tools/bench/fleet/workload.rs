//! Describes a simulated job: its units of work, and the size of every blob. Sizes come from the
//! real circuits, encoders and decoders, and need no weights.

use crate::cli::common::exit::Failure;
use crate::cli::model::register::Trees;
use obelysk_coordinator::core::Work;
use obelysk_model::weights::segment_shapes;
use obelysk_node::aggregated_bytes::{AggregatedRecord, AggregatedStep, Payload, part};
use obelysk_node::engine::WorkKind;
use obelysk_node::job_bytes::{Challenge, CommitBlob, JobSpec, hidden_to_bytes};
use obelysk_node::joint_trees::{JobChallenge, SegmentValues};
use obelysk_protocol::circuit::{PublicInput, Sequence};
use obelysk_protocol::field::{M31, QM31, QM31_BYTES};
use obelysk_protocol::transcript::Digest;
use obelysk_protocol::verifier::aggregate::{LazyStatement, StatementView as _};
use obelysk_protocol::verifier::bytes::Reader;
use obelysk_protocol::verifier::final_sumcheck::value_rows;
use obelysk_protocol::verifier::proof::{MODE_AGGREGATED, read_claims};
use obelysk_protocol::verifier::registered::Registered;
use obelysk_protocol::verifier::size::expected_group_bytes;
use obelysk_shard::hidden_state::state_len;
use std::ops::Range;

/// More bytes than the claims of any segment have.
const MAX_CLAIMS_BYTES: usize = 1 << 26;
/// A segment opens its weights and its values.
const ORACLES_PER_SEGMENT: usize = 2;

/// The unit of one lease: a layer group, or in earlier formats a segment.
#[derive(Clone, Default)]
pub struct Unit {
    pub segments: Range<usize>,
    pub weight_bytes: u64,
    /// The committed values, which wait on a node between committing and proving.
    pub witness_bytes: u64,
    /// The hidden state after the unit.
    pub state_bytes: u64,
    commit_bytes: u64,
    /// A group's piece, or a segment's claims.
    prove_bytes: u64,
    /// A segment's opening, or its answers in an aggregated opening.
    opening_bytes: u64,
}

/// One job of a random int16 decoder.
pub struct Workload {
    pub trees: Trees,
    pub units: Vec<Unit>,
    pub segments: usize,
    pub tokens: usize,
    pub layer_weight_bytes: u64,
    /// The number of leaves of a Merkle tree.
    pub positions: u64,
    pub has_aggregated_opening: bool,
    pub spec_bytes: u64,
    pub challenge_bytes: u64,
    /// The public input of an aggregated step.
    pub record_bytes: u64,
    pub proof_bytes: u64,
    row_log: u32,
}

impl Workload {
    /// Describes the proof of one sequence, which must be too short to need passes.
    pub fn new(model: &Registered, sequence: Sequence, mode: u8) -> Result<Self, Failure> {
        let spec = JobSpec {
            model: Digest::default(),
            mode,
            ids: vec![0; (sequence.prompt + sequence.completion) as usize],
            sequences: vec![sequence],
            permit: None,
        };
        let statement = LazyStatement::for_registered_suite(model, spec.input(), mode)?;
        let segments = segment_units(model, &statement)?;
        let group_bytes = expected_group_bytes(model, &statement)?;
        let body_bytes = group_bytes.iter().sum();
        let units = if model.is_grouped() {
            let groups = model.groups();
            let members = groups.ranges().iter().map(|range| &segments[range.clone()]);
            members
                .zip(group_bytes)
                .map(|(members, bytes)| group_unit(members, bytes))
                .collect()
        } else {
            with_openings(segments.clone(), body_bytes)
        };
        let trees = Trees::of(model);
        let spec_bytes = spec.encode().len() as u64;
        let challenge_bytes = challenge_bytes(trees, units.len());
        Ok(Self {
            trees,
            units,
            segments: segments.len(),
            tokens: statement.input.tokens(),
            layer_weight_bytes: segments[1].weight_bytes,
            positions: 1 << model.opening().log_n(),
            has_aggregated_opening: trees == Trees::Joint
                || (trees == Trees::Separate && mode == MODE_AGGREGATED),
            spec_bytes,
            challenge_bytes,
            record_bytes: record_bytes(segments.len()),
            // The header repeats the specification and the roots.
            proof_bytes: spec_bytes + challenge_bytes + body_bytes,
            row_log: model.opening().h,
        })
    }

    pub fn unit(&self, work: Work) -> &Unit {
        &self.units[work.segment as usize]
    }

    /// Returns the step of the aggregated opening that has this number.
    pub fn aggregated_step(&self, number: u32) -> AggregatedStep {
        match number.checked_sub(self.row_log) {
            None => AggregatedStep::Round(number as usize),
            Some(0) => AggregatedStep::Values,
            Some(1) => AggregatedStep::Fold,
            Some(_) => AggregatedStep::Answers,
        }
    }

    /// Returns the size of a segment's share of the combined row.
    pub fn share_bytes(&self) -> u64 {
        part_bytes(1 << self.row_log)
    }

    /// Returns the size of an item's result. `step` is the number of the job's aggregated step.
    pub fn result_bytes(&self, work: Work, step: u32) -> u64 {
        let unit = self.unit(work);
        match (work.kind, self.aggregated_step(step)) {
            (WorkKind::Forward, _) => unit.state_bytes,
            (WorkKind::Commit, _) => unit.commit_bytes,
            (WorkKind::Prove, _) => unit.prove_bytes,
            // The few rounds of the row step are counted among the answers.
            (WorkKind::Open, _) if self.has_aggregated_opening => 0,
            (WorkKind::Open, _) | (_, AggregatedStep::Answers) => unit.opening_bytes,
            (_, AggregatedStep::Round(_)) => {
                part(&[], &Payload::Round(Default::default())).len() as u64
            }
            (_, AggregatedStep::Values) => part_bytes(ORACLES_PER_SEGMENT),
            (_, AggregatedStep::Fold) => self.share_bytes(),
        }
    }
}

/// Returns one unit for each segment, without its opening. A random model's layers are all alike.
fn segment_units(model: &Registered, statement: &LazyStatement) -> Result<Vec<Unit>, Failure> {
    let head = model.descriptor.layer_count() + 1;
    let layer = segment_unit(model, statement, 1)?;
    let mut units = vec![segment_unit(model, statement, 0)?];
    units.extend((1..head).map(|index| Unit {
        segments: index..index + 1,
        ..layer
    }));
    units.push(segment_unit(model, statement, head)?);
    Ok(units)
}

fn segment_unit(
    model: &Registered,
    statement: &LazyStatement,
    index: usize,
) -> Result<Unit, Failure> {
    let circuit = statement.circuit(model, index)?;
    let params = model.opening();
    let row_log = params.h as usize;
    // The circuit alone determines how much the decoder reads.
    let zeros = vec![0; MAX_CLAIMS_BYTES];
    let mut reader = Reader::new(&zeros);
    read_claims(&mut reader, &circuit, row_log)?;
    let commit = CommitBlob {
        root: Digest::default(),
        after: Digest::default(),
        output: Vec::new(),
    };
    let values_bytes = model.joint_root().map_or(0, |_| {
        SegmentValues::encoded_len(&params, value_rows(&circuit, row_log))
    });
    let shapes = segment_shapes(&model.descriptor, index);
    let weights: usize = shapes
        .iter()
        .map(|(_, inputs, outputs)| inputs * outputs)
        .sum();
    Ok(Unit {
        segments: index..index + 1,
        weight_bytes: (weights * model.descriptor.weight_digits()) as u64,
        witness_bytes: circuit.placement().1 * size_of::<M31>() as u64,
        state_bytes: state_bytes(model, &statement.input, index + 1),
        commit_bytes: (commit.encode().len() + values_bytes) as u64,
        prove_bytes: (zeros.len() - reader.remaining()) as u64,
        opening_bytes: 0,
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

/// Divides what a proof has beyond its claims evenly among the segments.
fn with_openings(mut segments: Vec<Unit>, body_bytes: u64) -> Vec<Unit> {
    let claims_bytes = segments.iter().map(|unit| unit.prove_bytes).sum();
    let opening_bytes = body_bytes.saturating_sub(claims_bytes) / segments.len() as u64;
    for unit in &mut segments {
        unit.opening_bytes = opening_bytes;
    }
    segments
}

fn challenge_bytes(trees: Trees, units: usize) -> u64 {
    let per_unit = vec![Digest::default(); units];
    let (roots, value_digests) = match trees {
        Trees::Joint => (vec![Digest::default()], per_unit),
        _ => (per_unit, Vec::new()),
    };
    let challenge = Challenge {
        output: Vec::new(),
        roots,
        seed_nonce: 0,
    };
    JobChallenge::new(challenge, value_digests).encode().len() as u64
}

fn record_bytes(segments: usize) -> u64 {
    let record = AggregatedRecord {
        counts: vec![ORACLES_PER_SEGMENT as u32; segments],
        delta: vec![QM31::default(); ORACLES_PER_SEGMENT * segments],
        claims: vec![QM31::default(); segments],
        ..AggregatedRecord::default()
    };
    record.encode().len() as u64
}

/// Returns the size of an aggregated step's part that has this many field elements.
fn part_bytes(felts: usize) -> u64 {
    (part(&[], &Payload::Felts(Vec::new())).len() + felts * QM31_BYTES) as u64
}
