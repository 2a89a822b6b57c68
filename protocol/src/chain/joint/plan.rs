//! Plans the calls of a session with joint trees from sizes alone, so that a forecast and a real
//! session have the same calls.
//!
//! Each transaction first takes the lists and segments that fit its limits on felts and gas, and is
//! then filled with the next positions of the Merkle trees. A fold layer cannot be divided, so the
//! segments with the least calldata are saved for the transactions that need room for one.

use super::super::calldata::TreeShape;
use super::super::calls::{CALL_FELTS, INVOKE_FELTS, Limits};
use super::super::felts::{HALVES, NONCES, extension_felts};
use super::super::lists::{Evaluation, evaluations};
use super::super::{Program, ProgramError, Shape, cost};
use super::layout::{JointLayout, OracleTree};
use crate::verifier::opening::{STEP, row_vars};
use crate::verifier::registered::Registered;

/// Felts of an `open_trees` call besides its state and data: six numbers and two lengths.
const TREES_CALL_FELTS: usize = 8;
/// Felts of a segment within its call besides program and data: index, start and two lengths.
const SEGMENT_FELTS: usize = 4;

/// The part of the verification that one call performs.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Work {
    /// Opens the session.
    Open,
    /// Starts the opening.
    Opening,
    /// Evaluates the list with this index in [`evaluations`].
    Evaluate(usize),
    /// Verifies the segments with these indices.
    Segments(Vec<usize>),
    /// Continues the opening.
    Trees {
        /// Number of oracle trees and fold layers that the call completes.
        steps: usize,
        /// Number of positions that it then opens in the next tree.
        run: usize,
    },
    /// Closes the session.
    Close,
}

/// One call of a plan.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PlannedCall {
    /// The part of the verification that this call performs.
    pub work: Work,
    /// Human-readable name.
    pub label: String,
    /// Exact length of the calldata.
    pub felts: usize,
    /// Estimated L2 gas.
    pub gas: u64,
}

/// The calls of a session, and what most of their felts are.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Plan {
    /// All calls, from `open` to `close`.
    pub calls: Vec<PlannedCall>,
    /// Felts of programs and of their detached lists.
    pub program_felts: usize,
    /// Felts of the segments' claims and row rounds.
    pub claim_felts: usize,
    /// Felts of opened symbols.
    pub leaf_felts: usize,
    /// Felts of Merkle paths.
    pub path_felts: usize,
}

/// An amount of calldata and of gas.
#[derive(Clone, Copy, Debug, Default)]
struct Load {
    felts: usize,
    gas: u64,
}

impl Load {
    const fn plus(self, other: Self) -> Self {
        Self {
            felts: self.felts + other.felts,
            gas: self.gas + other.gas,
        }
    }

    /// Returns the load of a call with this calldata, including the account's encoding.
    const fn in_transaction(self) -> Self {
        Self {
            felts: self.felts + CALL_FELTS,
            ..self
        }
    }
}

/// A list or a segment that is still to be sent.
#[derive(Clone, Copy)]
enum Pending {
    List(usize),
    Segment(usize),
}

/// The position of an opening's query phase.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Cursor {
    /// Number of oracle trees and fold layers that are complete.
    step: usize,
    /// Number of opened positions of the next tree.
    opened: usize,
}

#[derive(Clone)]
struct Planner<'a> {
    layout: JointLayout,
    positions: &'a [usize],
    layers: Vec<TreeShape>,
    limits: Limits,
    evaluations: Vec<Evaluation>,
    /// The load that each segment adds to a `joint_segments` call.
    segments: Vec<Load>,
    /// A `joint_segments` call without any segment.
    empty_batch: Load,
    pending: Vec<Pending>,
    cursor: Cursor,
    /// The load of the current transaction.
    used: Load,
    plan: Plan,
}

impl Plan {
    /// Plans the session of a joint registration's proof that is opened at these ascending
    /// positions. A call that exceeds the limits by itself gets its own transaction.
    ///
    /// # Errors
    /// [`ProgramError::Limit`] if a program exceeds the format.
    pub fn new(
        model: &Registered,
        shape: &Shape,
        programs: &[Program],
        positions: &[usize],
        limits: Limits,
    ) -> Result<Self, ProgramError> {
        let params = model.opening();
        let h = params.h as usize;
        let layout = JointLayout::new(params, programs);
        let statement = cost::statement_felts(model, shape, programs);
        // The salt, the length-prefixed statement, the seed and the transcript.
        let prefix = statement + 4;
        let mut planner = Planner {
            layers: layout.layer_shapes(positions),
            layout,
            positions,
            limits,
            evaluations: evaluations(programs),
            segments: Vec::new(),
            empty_batch: Load {
                felts: prefix + cost::joint_segment_felts(h),
                gas: cost::felts_gas("joint_segments", prefix),
            },
            pending: Vec::new(),
            cursor: Cursor::default(),
            used: Load::default(),
            plan: Self::default(),
        };
        for (index, program) in programs.iter().enumerate() {
            planner.add_pending(index, program)?;
        }
        planner.defer_first_segment();
        planner.next_transaction();
        planner.push_fixed(Work::Open, "open", "open the session", statement + 2);
        let opening = prefix + opening_felts(&planner.layout, programs);
        planner.push_fixed(Work::Opening, "joint_opening", "the opening", opening);
        loop {
            planner.fill_transaction();
            if planner.pending.is_empty() && planner.cursor.step == planner.step_count() {
                break;
            }
            planner.next_transaction();
        }
        planner.push_fixed(Work::Close, "close", "close the session", prefix + 2);
        Ok(planner.plan)
    }
}

impl Planner<'_> {
    /// Queues a segment, after the lists that it is the first to read.
    fn add_pending(&mut self, index: usize, program: &Program) -> Result<(), ProgramError> {
        for (list, evaluation) in self.evaluations.iter().enumerate() {
            if evaluation.segment() == index {
                self.plan.program_felts += evaluation.felts();
                self.pending.push(Pending::List(list));
            }
        }
        let h = self.layout.params.h as usize;
        let program_felts = program.write()?.len();
        let claim_felts = cost::data_felts(program, h);
        self.plan.program_felts += program_felts;
        self.plan.claim_felts += claim_felts;
        self.segments.push(Load {
            felts: SEGMENT_FELTS + program_felts + claim_felts,
            gas: cost::joint_segment_gas(program, h),
        });
        self.pending.push(Pending::Segment(index));
        Ok(())
    }

    /// Moves the embedding to the end of the queue, beside the head. Both have less calldata than a
    /// layer.
    fn defer_first_segment(&mut self) {
        self.pending
            .sort_by_key(|item| matches!(item, Pending::Segment(0)));
    }

    /// Fills the current transaction in the order of the queue, unless that leaves no room for the
    /// next fold layer and starting with the last segment does.
    fn fill_transaction(&mut self) {
        let mut alternative = self.clone();
        let before = self.cursor;
        self.fill_with_segments();
        self.fill_with_trees();
        let is_folding = (self.layout.trees.len()..self.step_count()).contains(&before.step);
        if self.cursor != before || !is_folding {
            return;
        }
        // A segment may only be moved ahead of lists that it does not read.
        let Some(Pending::Segment(last)) = alternative.pending.pop() else {
            return;
        };
        if alternative.awaits_list(last) {
            return;
        }
        alternative.pending.insert(0, Pending::Segment(last));
        alternative.fill_with_segments();
        alternative.fill_with_trees();
        if alternative.cursor != before {
            *self = alternative;
        }
    }

    fn next_transaction(&mut self) {
        self.used = Load {
            felts: INVOKE_FELTS,
            gas: 0,
        };
    }

    const fn is_transaction_empty(&self) -> bool {
        self.used.felts == INVOKE_FELTS
    }

    /// Returns whether the current transaction can take this much more.
    const fn fits(&self, load: Load) -> bool {
        let total = self.used.plus(load);
        total.felts <= self.limits.felts() && total.gas <= self.limits.gas()
    }

    fn push(&mut self, work: Work, label: String, load: Load) {
        self.used = self.used.plus(load.in_transaction());
        self.plan.calls.push(PlannedCall {
            work,
            label,
            felts: load.felts,
            gas: load.gas,
        });
    }

    /// Adds a call that cannot be divided or moved.
    fn push_fixed(&mut self, work: Work, entry: &str, label: &str, felts: usize) {
        let gas = cost::felts_gas(entry, felts);
        let load = Load { felts, gas };
        if !self.fits(load.in_transaction()) {
            self.next_transaction();
        }
        self.push(work, label.to_owned(), load);
    }

    /// Adds every pending list that fits, then one call with every segment that fits and whose lists
    /// have been sent.
    fn fill_with_segments(&mut self) {
        let mut batch = Vec::new();
        let mut batch_load = self.empty_batch;
        for item in std::mem::take(&mut self.pending) {
            let is_first = self.is_transaction_empty() && batch.is_empty();
            match item {
                Pending::List(list) => {
                    let evaluation = &self.evaluations[list];
                    let load = Load {
                        felts: evaluation.felts(),
                        gas: evaluation.gas(),
                    };
                    let reserved = if batch.is_empty() {
                        Load::default()
                    } else {
                        batch_load.in_transaction()
                    };
                    if is_first || self.fits(reserved.plus(load.in_transaction())) {
                        self.push(Work::Evaluate(list), evaluation.label(), load);
                        continue;
                    }
                }
                Pending::Segment(index) => {
                    let load = batch_load.plus(self.segments[index]);
                    if (is_first || self.fits(load.in_transaction())) && !self.awaits_list(index) {
                        batch.push(index);
                        batch_load = load;
                        continue;
                    }
                }
            }
            self.pending.push(item);
        }
        if !batch.is_empty() {
            let indices: Vec<String> = batch.iter().map(usize::to_string).collect();
            let label = format!("segment {}", indices.join(" + "));
            self.push(Work::Segments(batch), label, batch_load);
        }
    }

    /// Returns whether a segment reads a list that is in the queue.
    fn awaits_list(&self, segment: usize) -> bool {
        self.pending.iter().any(|item| match *item {
            Pending::List(list) => {
                let places = &self.evaluations[list].places;
                places.iter().any(|site| site.segment == segment)
            }
            Pending::Segment(_) => false,
        })
    }

    fn step_count(&self) -> usize {
        self.layout.trees.len() + self.layers.len()
    }

    /// Adds one call with as much of the trees as fits.
    fn fill_with_trees(&mut self) {
        let state = TREES_CALL_FELTS + self.state_felts();
        let mut load = Load {
            felts: state,
            gas: cost::felts_gas("open_trees", state),
        };
        let mut cursor = self.cursor;
        let mut run = 0;
        let mut shapes = Vec::new();
        while cursor.step < self.step_count() {
            let fits = |(_, more): &(TreeShape, Load)| self.fits(load.plus(*more).in_transaction());
            let mut next = self.piece(cursor, self.positions.len());
            if !fits(&next) {
                let is_oracle_tree = cursor.step < self.layout.trees.len();
                let longest_run = (cursor.opened + 1..self.positions.len())
                    .take_while(|_| is_oracle_tree)
                    .map(|end| self.piece(cursor, end))
                    .take_while(fits)
                    .last();
                match longest_run {
                    Some(piece) => {
                        next = piece;
                        run = piece.0.leaves;
                    }
                    None if self.is_transaction_empty() && shapes.is_empty() => {}
                    None => break,
                }
            }
            shapes.push(next.0);
            load = load.plus(next.1);
            if run > 0 {
                cursor.opened += run;
                break;
            }
            cursor.step += 1;
            cursor.opened = 0;
        }
        // A call that mostly repeats the state is not worth its gas while other transactions follow.
        let is_worthwhile = load.felts >= 2 * state
            || cursor.step == self.step_count()
            || self.is_transaction_empty();
        if shapes.is_empty() || !is_worthwhile {
            return;
        }
        for shape in shapes {
            self.plan.path_felts += shape.nodes;
            self.plan.leaf_felts += shape.felts() - shape.nodes;
        }
        let steps = cursor.step - self.cursor.step;
        self.cursor = cursor;
        let part = if run > 0 { " and a part" } else { "" };
        self.push(
            Work::Trees { steps, run },
            format!("{steps} trees{part}"),
            load,
        );
    }

    /// Returns the shape and load of the next tree up to position `end`, or of the next fold layer.
    fn piece(&self, cursor: Cursor, end: usize) -> (TreeShape, Load) {
        let (shape, gas) = if let Some(tree) = self.layout.trees.get(cursor.step) {
            let positions = &self.positions[cursor.opened..end];
            let shape = self.layout.tree_shape(tree, positions);
            let parts = if tree.is_joint { tree.rows.len() } else { 0 };
            (shape, cost::tree_gas(shape, parts, tree.rows.iter().sum()))
        } else {
            let shape = self.layers[cursor.step - self.layout.trees.len()];
            (shape, cost::layer_gas(shape))
        };
        let felts = shape.felts();
        (shape, Load { felts, gas })
    }

    /// Returns the size of the opening's state at the cursor.
    fn state_felts(&self) -> usize {
        let trees = self.layout.trees.iter().skip(self.cursor.step);
        let layers_done = self.cursor.step.saturating_sub(self.layout.trees.len());
        let layers_left = self.layers.len() - layers_done;
        let positions = layers_done
            .checked_sub(1)
            .map_or(self.positions.len(), |last| self.layers[last].leaves);
        let values = positions + layers_left * STEP as usize + self.layout.params.clear_len();
        1 + HALVES.felts(positions)
            + layers_left
            + extension_felts(values)
            + trees.map(pending_tree_felts).sum::<usize>()
    }
}

/// Returns the size of a tree in an opening's state.
fn pending_tree_felts(tree: &OracleTree) -> usize {
    let challenges = tree.rows.iter().map(|&rows| 1 + row_vars(rows) as usize);
    let listed_rows = if tree.is_joint { tree.rows.len() } else { 0 };
    2 + HALVES.felts(listed_rows) + extension_felts(challenges.sum())
}

/// Returns the size of the summaries and the head in a `joint_opening` call.
fn opening_felts(layout: &JointLayout, programs: &[Program]) -> usize {
    let params = &layout.params;
    let summary = |program: &Program| {
        let (weights, tables, values) = program.oracle_rows(params.h as usize);
        let oracles = [weights, tables, Some(values)].into_iter().flatten();
        // The length, the closing digest and the rows precede the stream.
        3 + extension_felts(oracles.map(|rows| 2 + row_vars(rows) as usize).sum())
    };
    let oracles = layout.oracle_count();
    let head = params.h as usize
        + extension_felts(oracles)
        + NONCES.felts(row_vars(oracles) as usize)
        + params.layers() as usize
        + 2 * params.folds() as usize
        + extension_felts(params.clear_len())
        + 1;
    2 + programs.iter().map(summary).sum::<usize>() + head
}
