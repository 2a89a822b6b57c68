//! Computes a delta slice for the fast executors (`docs/specification/delta-rule.md`).

mod cache;
mod group;
mod head;
mod retention;
mod slots;
mod text;
mod trace;

pub(crate) use cache::RecurrentCache;
pub use head::limbs;
pub use retention::Retention;
pub use slots::slot_cells;
pub(super) use text::{check_parent, run as run_text};
pub use trace::{DeltaTrace, HeadTrace, Value};

use super::super::sequences::InputToken;
use super::features::coarsen;
use super::forward::{norm_with_eps, round_accumulator};
use super::trace::NormTrace;
use group::{Group, Inputs};
use obelysk_protocol::circuit::descriptor::{DeltaRule, Int16Model};

/// Rounds the accumulators of the gates' matrix, which are indexed by `[output][row]`. Returns the gates,
/// indexed by `[decay or strength][head][row]`, and the rows in which one wrapped around.
pub(super) fn round_gates(
    model: &Int16Model,
    rule: &DeltaRule,
    sums: &[i32],
) -> (Vec<i16>, Vec<usize>) {
    let blocks = rule.gate_blocks(model);
    let rows = sums.len() / (blocks.count << blocks.log);
    let mut gates = Vec::with_capacity(2 * rule.heads.len() * rows);
    let mut wrapped = Vec::new();
    for gate in 0..2 * rule.heads.len() {
        // The rest of a block repeats its set.
        let output = ((gate >> rule.set_log()) << blocks.log) + gate % (1 << rule.set_log());
        let bias = rule.heads.get(gate).map_or(0, |head| head.bias);
        for (row, sum) in sums[output * rows..][..rows].iter().enumerate() {
            let exact = coarsen(sum.wrapping_add(bias), rule.gates.shift);
            gates.push(exact as i16);
            wrapped.extend(i16::try_from(exact).is_err().then_some(row));
        }
    }
    (gates, wrapped)
}

/// A delta slice in one step of generation.
pub(super) struct CachedDelta<'a> {
    pub model: &'a Int16Model,
    pub rule: &'a DeltaRule,
    /// Indexed by `[block][tap][channel]`.
    pub taps: &'a [i32],
    pub tokens: &'a [InputToken],
}

impl CachedDelta<'_> {
    /// Takes the accumulators of the projection and of the gates, and appends the rows to the `caches`
    /// of their sequences. Returns the normalised outputs, indexed by `[row][channel]`, and the rows in
    /// which a value wrapped around.
    pub(crate) fn run(
        &self,
        projected: &[i32],
        gates: &[i32],
        caches: &mut [RecurrentCache],
    ) -> (Vec<i16>, Vec<usize>) {
        let projected: Vec<i16> = projected
            .iter()
            .map(|&sum| round_accumulator(sum, 0))
            .collect();
        let (gates, wrapped_gates) = round_gates(self.model, self.rule, gates);
        let inputs = Inputs {
            rows: self.tokens.len(),
            projected: &projected,
            gates: &gates,
        };
        let (outputs, wrapped) = cache::run(
            &Group::all(self.rule, self.taps),
            inputs,
            self.tokens,
            caches,
        );
        (outputs, [wrapped, wrapped_gates].concat())
    }
}

/// Returns the norms of `x`, which is indexed by `[channel][row]`, with one epsilon for each row.
#[must_use]
pub fn norm_of_rows(eps: Vec<u64>, x: &[i32]) -> NormTrace {
    norm_with_eps(eps, x)
}

/// Returns the most memory that one sequence's recurrent states take on the CPU.
#[must_use]
pub(crate) fn sequence_bytes(model: &Int16Model) -> usize {
    let of_rule = |rule: &DeltaRule| {
        // The open chunk has its projection, its queries and keys, and two limbs of its updates.
        let projected = rule.projected_blocks();
        let open = 3 * DeltaRule::CHUNK * (projected.count << projected.log);
        (Retention::MAX_STATES * slot_cells(rule) + open) * size_of::<i16>()
    };
    let rules = model
        .layers
        .iter()
        .filter_map(|layer| layer.features.delta_rule.as_ref());
    rules.map(of_rule).sum()
}
