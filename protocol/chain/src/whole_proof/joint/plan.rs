//! Plans the calls of a session with joint trees from sizes alone, so that a forecast and a real
//! session have the same calls.
//!
//! Each transaction first takes the lists and segments that fit its limits on felts and gas, and is
//! then filled with the next positions of the Merkle trees. A fold layer cannot be divided, so the
//! segments with the least calldata are saved for the transactions that need room for one. The
//! openings of layer groups are independent, so any of them may fill what is left.

use super::super::cost::{self, Load};
use super::super::lists::{Evaluation, evaluations};
use super::super::parts::empty_call;
use super::super::patch::shorten;
use super::naming::GroupNaming;
use super::sizes::{Cursor, OpeningSizes};
use crate::calldata::TreeShape;
use crate::calls::{INVOKE_FELTS, Limits};
use crate::{Division, Felt, Program, ProgramError, Shape};
use obelysk_protocol::verifier::registered::Registered;
use std::ops::Range;

/// Felts of an `open_trees` call besides its state and data: six numbers and two lengths.
const TREES_CALL_FELTS: usize = 8;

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
    /// Verifies the next parts of a divided segment.
    Parts {
        /// Index of the segment.
        segment: usize,
        /// Indices of the parts.
        parts: Range<usize>,
    },
}

/// One call of a plan.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PlannedCall {
    /// The part of the verification that this call performs.
    pub work: Work,
    /// The layer group of the segments or the opening, and 0 for other work.
    pub group: usize,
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

/// A list or a segment that is still to be sent.
#[derive(Clone, Copy)]
enum Pending {
    List(usize),
    Segment(usize),
    /// A divided segment, from its part `next` on.
    Parts {
        segment: usize,
        next: usize,
    },
}

#[derive(Clone, Copy)]
struct SegmentSize {
    group: usize,
    /// For a whole segment, its felts and gas within a `joint_segments` call. For a divided one, the
    /// fixed felts and gas of each of its `segment_parts` calls.
    load: Load,
}

#[derive(Clone)]
struct Planner<'a> {
    openings: &'a [OpeningSizes<'a>],
    naming: GroupNaming,
    evaluations: &'a [Evaluation],
    division: &'a Division,
    /// Each segment's encoded program if it may be sent as a patch, and otherwise no felts.
    patchable: &'a [Vec<Felt>],
    limits: Limits,
    statement_felts: usize,
    /// log2 of the row length.
    h: usize,
    segments: Vec<SegmentSize>,
    pending: Vec<Pending>,
    /// The position of each opening that has been started.
    cursors: Vec<Cursor>,
    /// The load of the current transaction.
    used: Load,
    plan: Plan,
}

impl Plan {
    /// Plans the session of a joint registration's proof whose groups are all opened at these
    /// ascending positions. A call that exceeds the limits by itself gets its own transaction.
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
        let division = Division::new(model, shape, programs)?;
        let positions = vec![positions; model.groups().count()];
        Self::for_groups(model, shape, programs, &division, &positions, limits)
    }

    /// Like [`Self::new`], given the division of the programs and the positions of each group.
    ///
    /// # Errors
    /// As [`Self::new`], and [`ProgramError::Shape`] if a group lacks programs or positions.
    pub fn for_groups(
        model: &Registered,
        shape: &Shape,
        programs: &[Program],
        division: &Division,
        positions: &[&[usize]],
        limits: Limits,
    ) -> Result<Self, ProgramError> {
        let params = model.opening();
        // A forecast may repeat a layer's program, so the last group takes all that are left.
        let mut groups = model.groups().ranges().to_vec();
        if let Some(last) = groups.last_mut() {
            last.end = programs.len();
        }
        if positions.len() != groups.len() || groups.iter().any(Range::is_empty) {
            let reason = "a layer group lacks programs or positions";
            return Err(ProgramError::Shape(reason.to_owned()));
        }
        let openings: Vec<_> = groups
            .iter()
            .zip(positions)
            .map(|(range, positions)| {
                OpeningSizes::new(params, &programs[range.clone()], positions)
            })
            .collect();
        let mut patchable = vec![Vec::new(); programs.len()];
        for (index, program) in programs.iter().enumerate() {
            if limits.has_patches && division.parts(index).is_empty() {
                patchable[index] = program.write()?;
            }
        }
        let mut planner = Planner {
            patchable: &patchable,
            openings: &openings,
            naming: GroupNaming::of(openings.len()),
            evaluations: &evaluations(programs),
            division,
            limits,
            statement_felts: cost::statement_felts(model, shape, programs),
            h: params.h as usize,
            segments: Vec::new(),
            pending: Vec::new(),
            cursors: Vec::new(),
            used: Load::default(),
            plan: Self::default(),
        };
        for (group, range) in groups.into_iter().enumerate() {
            for index in range {
                planner.add_pending(group, index, &programs[index])?;
            }
        }
        Ok(planner.finish())
    }
}

impl Planner<'_> {
    /// Queues a segment, after the lists that it is the first to read.
    fn add_pending(
        &mut self,
        group: usize,
        index: usize,
        program: &Program,
    ) -> Result<(), ProgramError> {
        for (list, evaluation) in self.evaluations.iter().enumerate() {
            if evaluation.segment() == index {
                self.plan.program_felts += evaluation.felts();
                self.pending.push(Pending::List(list));
            }
        }
        let parts = self.division.parts(index);
        let load = if parts.is_empty() {
            self.plan.program_felts += program.felts()?;
            self.plan.claim_felts += cost::data_felts(program, self.h);
            self.pending.push(Pending::Segment(index));
            cost::whole_segment(program, self.h)?
        } else {
            for part in parts {
                self.plan.program_felts += part.code_felts();
                self.plan.claim_felts += part.data_felts();
            }
            self.pending.push(Pending::Parts {
                segment: index,
                next: 0,
            });
            empty_call(self.statement_felts, program, self.h)
        };
        self.segments.push(SegmentSize { group, load });
        Ok(())
    }

    /// Plans all calls, from `open` to `close`.
    fn finish(mut self) -> Plan {
        self.defer_first_segment();
        self.next_transaction();
        let open = entry_load("open", self.statement_felts + 2);
        self.push_fixed(Work::Open, 0, "open the session".to_owned(), open);
        self.start_opening();
        loop {
            self.fill_transaction();
            if self.pending.is_empty() && self.first_incomplete_group().is_none() {
                break;
            }
            self.next_transaction();
        }
        let digests = self.naming.closed(self.openings).len();
        let close = entry_load("close", self.prefix_felts() + 2 + digests);
        self.push_fixed(Work::Close, 0, "close the session".to_owned(), close);
        self.plan
    }

    /// Returns the felts of the salt, the length-prefixed statement, the seed and the transcript.
    const fn prefix_felts(&self) -> usize {
        self.statement_felts + 4
    }

    /// Returns the load of a `joint_segments` call without any segment.
    fn empty_batch(&self) -> Load {
        let mut load = cost::empty_batch(self.statement_felts, self.h);
        // Reading a long statement takes much gas. Sessions of encoding 3 do not count it, because
        // their journals depend on their packing.
        if self.naming == GroupNaming::Numbered || self.division.has_parts() {
            load.gas = cost::parts_call_gas(self.statement_felts, 0);
        }
        load
    }

    fn first_incomplete_group(&self) -> Option<usize> {
        (0..self.openings.len()).find(|&group| {
            let cursor = self.cursors.get(group);
            cursor.is_none_or(|&cursor| !self.openings[group].is_complete(cursor))
        })
    }

    /// Returns the load of the call that starts a group's opening.
    fn start_load(&self, group: usize) -> Load {
        let (_, group_argument) = self.naming.opening(group);
        let arguments = group_argument.iter().len() + self.openings[group].start_felts;
        entry_load("joint_opening", self.prefix_felts() + arguments)
    }

    /// Starts the opening of the next group.
    fn start_opening(&mut self) {
        let group = self.cursors.len();
        let label = self.naming.label("the opening", group);
        self.push_fixed(Work::Opening, group, label, self.start_load(group));
        self.cursors.push(Cursor::default());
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
        let before = self.cursors.clone();
        let is_folding = self.first_incomplete_group().is_some_and(|group| {
            let cursor = before.get(group);
            cursor.is_some_and(|&cursor| !self.openings[group].is_at_oracle_tree(cursor))
        });
        self.fill_in_order();
        if self.cursors != before || !is_folding {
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
        alternative.fill_in_order();
        if alternative.cursors != before {
            *self = alternative;
        }
    }

    fn fill_in_order(&mut self) {
        // A call has segments of only one group, so another call may still fit.
        while self.fill_with_segments() {}
        for group in 0..self.openings.len() {
            if group == self.cursors.len() {
                if !self.is_transaction_empty()
                    && !self.fits(self.start_load(group).in_transaction())
                {
                    break;
                }
                self.start_opening();
            }
            self.fill_with_trees(group);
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

    fn push(&mut self, work: Work, group: usize, label: String, load: Load) {
        self.used = self.used.plus(load.in_transaction());
        self.plan.calls.push(PlannedCall {
            work,
            group,
            label,
            felts: load.felts,
            gas: load.gas,
        });
    }

    /// Adds a call that cannot be divided or moved.
    fn push_fixed(&mut self, work: Work, group: usize, label: String, load: Load) {
        if !self.fits(load.in_transaction()) {
            self.next_transaction();
        }
        self.push(work, group, label, load);
    }

    /// Adds every pending list and part that fits, then one call with every whole segment of one
    /// group that fits. A segment waits for its lists. Returns whether there was such a call.
    fn fill_with_segments(&mut self) -> bool {
        let mut batch = Vec::new();
        let mut batch_group = None;
        let mut batch_load = self.empty_batch();
        for mut item in std::mem::take(&mut self.pending) {
            let is_first = self.is_transaction_empty() && batch.is_empty();
            let reserved = batch_group.map_or_else(Load::default, |_| batch_load.in_transaction());
            match item {
                Pending::List(list) => {
                    let evaluation = &self.evaluations[list];
                    let load = Load {
                        felts: evaluation.felts(),
                        gas: evaluation.gas(),
                    };
                    if is_first || self.fits(reserved.plus(load.in_transaction())) {
                        self.push(Work::Evaluate(list), 0, evaluation.label(), load);
                        continue;
                    }
                }
                Pending::Segment(index) => {
                    let SegmentSize { group, load } = self.segments[index];
                    let saved = batch
                        .last()
                        .map_or(0, |&last| self.saved_felts(index, last));
                    let mut load = batch_load.plus(load);
                    load.felts -= saved;
                    if (is_first || self.fits(load.in_transaction()))
                        && batch_group.is_none_or(|other| other == group)
                        && !self.awaits_list(index)
                    {
                        self.plan.program_felts -= saved;
                        batch.push(index);
                        batch_group = Some(group);
                        batch_load = load;
                        continue;
                    }
                }
                Pending::Parts {
                    segment,
                    ref mut next,
                } => {
                    *next = self.fill_with_parts(segment, *next, reserved);
                    if *next == self.division.parts(segment).len() {
                        continue;
                    }
                }
            }
            self.pending.push(item);
        }
        let Some(group) = batch_group else {
            return false;
        };
        let indices: Vec<String> = batch.iter().map(usize::to_string).collect();
        let label = format!("segment {}", indices.join(" + "));
        self.push(Work::Segments(batch), group, label, batch_load);
        true
    }

    /// Returns how much shorter a segment's program is when it follows that of `previous`.
    fn saved_felts(&self, segment: usize, previous: usize) -> usize {
        let program = &self.patchable[segment];
        program.len() - shorten(program, &self.patchable[previous]).len()
    }

    /// Adds one call with as many parts from `first` on as fit beside `reserved`. Returns the index
    /// of the next part.
    fn fill_with_parts(&mut self, segment: usize, first: usize, reserved: Load) -> usize {
        let SegmentSize { group, mut load } = self.segments[segment];
        let parts = self.division.parts(segment);
        let mut end = first;
        for part in &parts[first..] {
            let more = load.plus(part.load());
            let is_alone = self.is_transaction_empty() && reserved.felts == 0 && end == first;
            if !is_alone && !self.fits(reserved.plus(more.in_transaction())) {
                break;
            }
            load = more;
            end += 1;
        }
        if end == first || self.awaits_list(segment) {
            return first;
        }
        let label = format!("segment {segment} up to part {end} of {}", parts.len());
        let parts = first..end;
        self.push(Work::Parts { segment, parts }, group, label, load);
        end
    }

    /// Returns whether a segment reads a list that is in the queue.
    fn awaits_list(&self, segment: usize) -> bool {
        self.pending.iter().any(|item| match *item {
            Pending::List(list) => {
                let places = &self.evaluations[list].places;
                places.iter().any(|site| site.segment == segment)
            }
            Pending::Segment(_) | Pending::Parts { .. } => false,
        })
    }

    /// Adds one call with as much of a group's trees as fits.
    fn fill_with_trees(&mut self, group: usize) {
        let opening = &self.openings[group];
        let mut cursor = self.cursors[group];
        let state = TREES_CALL_FELTS + opening.state_felts(cursor);
        let mut load = entry_load("open_trees", state);
        let mut run = 0;
        let mut shapes = Vec::new();
        while !opening.is_complete(cursor) {
            let fits = |(_, more): &(TreeShape, Load)| self.fits(load.plus(*more).in_transaction());
            let mut next = opening.piece(cursor, opening.positions.len());
            if !fits(&next) {
                let longest_run = (cursor.opened + 1..opening.positions.len())
                    .take_while(|_| opening.is_at_oracle_tree(cursor))
                    .map(|end| opening.piece(cursor, end))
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
        let is_worthwhile =
            load.felts >= 2 * state || opening.is_complete(cursor) || self.is_transaction_empty();
        if shapes.is_empty() || !is_worthwhile {
            return;
        }
        for shape in shapes {
            self.plan.path_felts += shape.nodes;
            self.plan.leaf_felts += shape.felts() - shape.nodes;
        }
        let steps = cursor.step - self.cursors[group].step;
        self.cursors[group] = cursor;
        let part = if run > 0 { " and a part" } else { "" };
        let label = self.naming.label(&format!("{steps} trees{part}"), group);
        self.push(Work::Trees { steps, run }, group, label, load);
    }
}

/// Returns the load of a call whose gas follows from its size.
fn entry_load(entry: &str, felts: usize) -> Load {
    let gas = cost::felts_gas(entry, felts);
    Load { felts, gas }
}
