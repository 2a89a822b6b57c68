//! Chooses the groups, the row length and the code rate of a new registration
//! (`docs/specification/layer-groups.md`, "Choosing the groups"). The choice depends only on the
//! model, so every machine arrives at the same id. Verifiers accept any choice.

use super::layout::{SpanRows, divide, max_span_layers};
use super::{Groups, GroupsError};
use crate::circuit::descriptor::Descriptor;
use crate::verifier::size::{self, SegmentSize};
use std::ops::{Range, RangeInclusive};

/// From this many weights on, a model's groups are chosen for speed instead of the proof's size.
const LARGE_MODEL_WEIGHTS: u64 = 1_000_000_000;
/// The numbers of groups among which a smaller model chooses.
const SMALL_MODEL_GROUPS: RangeInclusive<usize> = 2..=4;
/// The size that a smaller model's proofs of 64 tokens should not exceed.
const SMALL_PROOF_BYTES: f64 = 1.2e6;
/// A large model has at least one group for this many layers.
const LAYERS_PER_GROUP: usize = 5;
/// The most bytes of weights in a default group, which then fits a GPU of 24 GB.
const MAX_GROUP_BYTES: u64 = 10 << 30;
/// The work for one value of the reference statement, in weights. It allows for longer texts.
const WORK_PER_VALUE: u64 = 32;

/// The parameters of a registration with layer groups.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct GroupChoice {
    /// The groups.
    pub groups: Groups,
    /// log2 of the row length.
    pub row_log: u8,
    /// log2 of the inverse code rate.
    pub blowup_log: u8,
}

/// Chooses `count` groups of about equal work, or the default number, and rows that suit them.
///
/// The model has `layers` layers like the descriptor's first, so an outline with one layer is
/// enough. Applying the choice to the descriptor does not change it, unless the weights are hidden.
///
/// # Errors
/// [`GroupsError`] if the model cannot have `count` groups, or has no valid circuits.
pub fn choose(
    descriptor: &Descriptor,
    layers: usize,
    count: Option<usize>,
) -> Result<GroupChoice, GroupsError> {
    // Rate 1/2 halves the encoding. Its extra queries would use up hidden weights' masks sooner.
    if size::has_hidden_weights(descriptor) || count == Some(1) {
        return choose_at_own_rate(descriptor, layers, count);
    }
    choose_with(descriptor, layers, count, 1)
}

/// Like [`choose`], but keeps the descriptor's code rate, as suits a contract that pays for each query.
///
/// # Errors
/// As [`choose`].
pub fn choose_at_own_rate(
    descriptor: &Descriptor,
    layers: usize,
    count: Option<usize>,
) -> Result<GroupChoice, GroupsError> {
    choose_with(descriptor, layers, count, descriptor.blowup_log())
}

fn choose_with(
    descriptor: &Descriptor,
    layers: usize,
    count: Option<usize>,
    large_model_blowup_log: u8,
) -> Result<GroupChoice, GroupsError> {
    let segments = size::typical_segments(descriptor, layers)?;
    let max = segments.iter().filter(|s| s.weight_cells > 0).count();
    let is_large = segments.iter().map(|s| s.weight_cells).sum::<u64>() >= LARGE_MODEL_WEIGHTS;
    let chooser = Chooser {
        descriptor,
        segments,
        max_groups: max,
        blowup_log: if is_large {
            large_model_blowup_log
        } else {
            descriptor.blowup_log()
        },
    };
    let count = match count {
        Some(requested) if !(1..=max).contains(&requested) => {
            return Err(GroupsError::Count { requested, max });
        }
        Some(requested) => requested,
        None if is_large => {
            let fewest = layers.div_ceil(LAYERS_PER_GROUP).next_power_of_two().max(2);
            (fewest..max)
                .find(|&count| chooser.fits_gpus(count))
                .unwrap_or(max)
        }
        None => {
            let mut counts = SMALL_MODEL_GROUPS.rev().filter(|&count| count <= layers);
            let count = counts.find(|&count| chooser.has_small_proofs(&chooser.with_count(count)));
            count.unwrap_or(max.min(*SMALL_MODEL_GROUPS.start()))
        }
    };
    Ok(chooser.with_count(count))
}

struct Chooser<'a> {
    descriptor: &'a Descriptor,
    segments: Vec<SegmentSize>,
    /// The number of segments with weights. Only an encoder's head has none.
    max_groups: usize,
    blowup_log: u8,
}

impl Chooser<'_> {
    /// Returns `count` groups, each of which ends as near as possible to its share of all work.
    fn balanced(&self, count: usize) -> Groups {
        let mut work_before = vec![0];
        let mut total = 0;
        for segment in &self.segments {
            total += segment.weight_cells + WORK_PER_VALUE * segment.value_cells;
            work_before.push(total);
        }
        let mut end = 0;
        let next_end = |groups_done: usize| {
            let share = total / count as u64 * groups_done as u64;
            let possible = end + 1..=self.max_groups - (count - groups_done);
            end = possible
                .min_by_key(|&end| work_before[end].abs_diff(share))
                .unwrap_or(end + 1);
            end
        };
        Groups::from_ends((1..count).map(next_end).chain([self.segments.len()]))
    }

    fn fits_gpus(&self, count: usize) -> bool {
        self.balanced(count).ranges().iter().all(|group| {
            let weights: u64 = self.segments[group.clone()]
                .iter()
                .map(|s| s.weight_cells)
                .sum();
            group.len() == 1 || weights * self.descriptor.weight_digits() as u64 <= MAX_GROUP_BYTES
        })
    }

    fn with_count(&self, count: usize) -> GroupChoice {
        let groups = self.balanced(count);
        let candidates = size::row_logs(self.descriptor, self.blowup_log);
        let bytes = |row_log| self.proof_bytes(&groups, row_log);
        let mut row_log = size::shortest_good_row_log(candidates.clone(), &bytes);
        // Rows of twice the length are worth their time if they keep the proof small.
        if count > 1
            && candidates.contains(&(row_log + 1))
            && (bytes(row_log + 1)..bytes(row_log)).contains(&SMALL_PROOF_BYTES)
        {
            row_log += 1;
        }
        GroupChoice {
            groups,
            row_log,
            blowup_log: self.blowup_log,
        }
    }

    fn has_small_proofs(&self, choice: &GroupChoice) -> bool {
        self.proof_bytes(&choice.groups, choice.row_log) <= SMALL_PROOF_BYTES
    }

    /// Estimates the size of a proof of the reference statement.
    fn proof_bytes(&self, groups: &Groups, row_log: u8) -> f64 {
        let params = size::typical_params(self.descriptor, row_log, self.blowup_log);
        let tokens = size::reference_tokens(self.descriptor);
        let max_layers = match groups.count() {
            1 => 1,
            _ => {
                let rows = SpanRows::of_tokens(self.descriptor, tokens);
                max_span_layers(self.descriptor, row_log, rows)
            }
        };
        let group_bytes = |group: &Range<usize>| {
            let spans = divide(group.clone(), self.segments.len(), max_layers).into_iter();
            let spans = spans.map(|span| SegmentSize::of_span(&self.segments[span], row_log));
            size::body_bytes(&params, &spans.collect::<Vec<_>>())
        };
        groups.ranges().iter().map(group_bytes).sum()
    }
}
