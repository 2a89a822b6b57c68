//! Simulates what a job without layer groups does differently. Each segment is a unit of work, and
//! is opened by further items: alone, or in the steps of one aggregated opening.

use super::coordinator::Task;
use super::costs::Costs;
use super::workload::{Unit, Workload, challenge_bytes};
use obelysk_coordinator::core::{Needs, Work};
use obelysk_node::aggregated_bytes::{AggregatedRecord, AggregatedStep, Payload, part};
use obelysk_node::engine::WorkKind;
use obelysk_node::joint_trees::SegmentValues;
use obelysk_protocol::circuit::Circuit;
use obelysk_protocol::field::{QM31, QM31_BYTES};
use obelysk_protocol::verifier::final_sumcheck::value_rows;
use obelysk_protocol::verifier::proof::MODE_AGGREGATED;
use obelysk_protocol::verifier::registered::Registered;

/// A segment opens its weights and its values.
const ORACLES_PER_SEGMENT: usize = 2;
/// Encoding and folding the combined row, per byte of one share.
const FOLD_S_PER_BYTE: f64 = 3e-8;
/// The memory for building a joint tree of values, per leaf.
const TREE_BYTES_PER_POSITION: u64 = 200;

/// A job with one joint tree, or with separate trees.
#[derive(Clone, Copy)]
pub struct SegmentJob {
    has_joint_tree: bool,
    has_aggregated_opening: bool,
    segments: usize,
    /// The number of leaves of a Merkle tree.
    positions: u64,
    row_log: u32,
}

/// The coordinator's work before an aggregated step.
pub struct Join {
    pub task: Task,
    /// The size of the step's public input.
    pub record_bytes: u64,
}

impl SegmentJob {
    /// Returns `None` if the model has layer groups.
    pub fn of(model: &Registered, mode: u8, segments: usize) -> Option<Self> {
        (!model.is_grouped()).then(|| Self {
            has_joint_tree: model.is_joint(),
            has_aggregated_opening: model.is_joint() || mode == MODE_AGGREGATED,
            segments,
            positions: 1 << model.opening().log_n(),
            row_log: model.opening().h,
        })
    }

    /// Returns whether the mode changes the work, as it does only with separate trees.
    pub fn depends_on_mode(self) -> bool {
        !self.has_joint_tree
    }

    /// Returns the step of the aggregated opening that has this number.
    fn aggregated_step(self, number: u32) -> AggregatedStep {
        match number.checked_sub(self.row_log) {
            None => AggregatedStep::Round(number as usize),
            Some(0) => AggregatedStep::Values,
            Some(1) => AggregatedStep::Fold,
            Some(_) => AggregatedStep::Answers,
        }
    }

    /// Returns the size of a segment's share of the combined row.
    fn share_bytes(self) -> u64 {
        part_bytes(1 << self.row_log)
    }

    pub fn challenge_bytes(self) -> u64 {
        if self.has_joint_tree {
            challenge_bytes(1, self.segments)
        } else {
            challenge_bytes(self.segments, 0)
        }
    }

    /// Returns the size of the result of an open item, or of a part of the aggregated `step`.
    pub fn opening_bytes(self, unit: &Unit, kind: WorkKind, step: u32) -> u64 {
        match (kind, self.aggregated_step(step)) {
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

    /// Returns the time of an item. `step` is the number of the job's aggregated step.
    pub fn item_s(self, costs: &Costs<'_>, unit: &Unit, kind: WorkKind, step: u32) -> f64 {
        let open = costs.open(unit);
        // The shares of an opening's steps are estimates.
        match (kind, self.aggregated_step(step)) {
            (WorkKind::Forward, _) => costs.forward(unit),
            (WorkKind::Commit, _) => costs.commit(unit),
            (WorkKind::Prove, _) => costs.prove(unit),
            (WorkKind::Open, _) if !self.has_aggregated_opening => open,
            (WorkKind::Open, _) | (_, AggregatedStep::Answers) => open / 2.0,
            (_, AggregatedStep::Fold) => open / 30.0,
            _ => open / 180.0 + open / 30.0 / f64::from(1 << step),
        }
    }

    /// Returns the reading of an item's result, and of the blobs that it is compared with.
    pub fn check(work: Work, needs: &Needs, result_bytes: u64) -> Task {
        let compared_bytes = needs.against.map_or(0, |blob| blob.length);
        let state_bytes = needs.inputs.first().map_or(0, |blob| blob.length);
        match work.kind {
            WorkKind::Forward | WorkKind::Open => Task::reading(result_bytes, 2),
            WorkKind::Commit => Task::reading(result_bytes + compared_bytes, 2),
            WorkKind::Prove => Task::reading(result_bytes + compared_bytes + state_bytes, 2),
            WorkKind::Joint => Task::reading(result_bytes + compared_bytes, 5),
        }
    }

    /// Adds the memory of a joint tree of values to the derivation of the challenge.
    pub fn challenge(self, mut task: Task) -> Task {
        if self.has_joint_tree {
            task.memory_bytes = TREE_BYTES_PER_POSITION * self.positions;
        }
        task
    }

    /// Returns the work before the next aggregated step, or `None` if the proof can be assembled.
    /// `finished` is the number of the previous step.
    pub fn join(self, workload: &Workload, finished: Option<u32>) -> Option<Join> {
        let share_bytes = self.share_bytes();
        let task = match finished.map(|number| self.aggregated_step(number)) {
            _ if !self.has_aggregated_opening => return None,
            Some(AggregatedStep::Answers) => return None,
            Some(AggregatedStep::Fold) => {
                Task::reading(share_bytes, 12).plus(FOLD_S_PER_BYTE * share_bytes as f64)
            }
            _ => Task::reading(workload.proof_bytes, 4),
        };
        let record_bytes = record_bytes(self.segments);
        Some(Join { task, record_bytes })
    }
}

/// Returns the size of the values that a segment's commit item returns for a joint tree.
pub fn values_bytes(model: &Registered, circuit: &Circuit) -> usize {
    let params = model.opening();
    model.joint_root().map_or(0, |_| {
        SegmentValues::encoded_len(&params, value_rows(circuit, params.h as usize))
    })
}

/// Divides what a proof has beyond its claims evenly among the segments.
pub fn with_openings(mut segments: Vec<Unit>, body_bytes: u64) -> Vec<Unit> {
    let claims_bytes = segments.iter().map(|unit| unit.prove_bytes).sum();
    let opening_bytes = body_bytes.saturating_sub(claims_bytes) / segments.len() as u64;
    for unit in &mut segments {
        unit.opening_bytes = opening_bytes;
    }
    segments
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
