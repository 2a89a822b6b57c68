//! Chooses one token's experts and their weights from the router's logits.

use super::feature_trace::GroupsTrace;
use super::softmax::Softmax;
use obelysk_protocol::circuit::descriptor::{Experts, SigmoidRouting};
use obelysk_protocol::circuit::int16::SigmoidTable;
use std::cmp::Reverse;

/// The routing of one token.
pub(super) struct TokenRoutes {
    /// The expert of each slot.
    pub experts: Vec<usize>,
    /// The weight of each slot.
    pub weights: Vec<i32>,
    /// The normaliser of the softmax.
    pub lambda: i32,
    pub groups: Option<GroupsTrace>,
}

/// Routes a token, given the logit of each expert.
pub(super) fn route(
    experts: Experts,
    sigmoid: Option<&SigmoidRouting>,
    logits: &[i32],
) -> TokenRoutes {
    let table = sigmoid.map(|_| SigmoidTable::of(experts));
    let mut values = logits.to_vec();
    let groups = sigmoid.zip(table).map(|(routing, table)| {
        for (value, bias) in values.iter_mut().zip(&routing.bias) {
            *value = table.sigmoid(*value) + bias;
        }
        limit_to_groups(routing, &mut values)
    });
    let active = experts.active as usize;
    let mut ranking = ranked(0..logits.len(), &values);
    if experts.renormalise {
        ranking.truncate(active);
    }
    let score = |logit: i32| {
        table.map_or(logit << Experts::LOGIT_SCALE_LOG, |table| {
            table.score(logit)
        })
    };
    let scores: Vec<i32> = ranking
        .iter()
        .map(|&expert| score(logits[expert]) >> experts.logit_shift)
        // A sigmoid is the softmax of its argument against zero.
        .chain(experts.scales_input.then_some(0))
        .collect();
    let mut softmax = Softmax::<u16>::default();
    let lambda = softmax.normalise(&scores);
    ranking.truncate(active);
    TokenRoutes {
        experts: ranking,
        weights: softmax.weights(0..active).map(i32::from).collect(),
        lambda,
        groups,
    }
}

/// Chooses the active groups, and makes the affinities in all others negative.
fn limit_to_groups(routing: &SigmoidRouting, affinities: &mut [i32]) -> GroupsTrace {
    let groups = routing.groups as usize;
    let best_two = |group: usize| {
        let ranking = ranked((group..affinities.len()).step_by(groups), affinities);
        [ranking[0], ranking[1]]
    };
    let members: Vec<[usize; 2]> = (0..groups).map(best_two).collect();
    let sums: Vec<i32> = members
        .iter()
        .map(|&[a, b]| affinities[a] + affinities[b])
        .collect();
    let mut active = ranked(0..groups, &sums);
    for unused in active.drain(routing.active_groups as usize..) {
        for affinity in affinities[unused..].iter_mut().step_by(groups) {
            *affinity -= SigmoidRouting::AFFINITY_LIMIT;
        }
    }
    GroupsTrace { members, active }
}

/// Sorts indices by descending value. A tie goes to the smaller index.
fn ranked(indices: impl Iterator<Item = usize>, values: &[i32]) -> Vec<usize> {
    let mut ranking: Vec<usize> = indices.collect();
    ranking.sort_unstable_by_key(|&index| (Reverse(values[index]), index));
    ranking
}
