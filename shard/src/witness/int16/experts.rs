//! Fills the columns of a mixture of experts: the router, and the feed-forward block of each slot.

use super::row_blocks::TraceRows;
use super::softmax::{SoftmaxCell, SoftmaxTables, fill_normaliser};
use super::{ColumnBuilder, fill_branch_input, fill_projection};
use obelysk_model::infer::int16::ExpertsTrace;
use obelysk_protocol::circuit::descriptor::{Experts, Int16Layer, SigmoidRouting};
use obelysk_protocol::circuit::int16::{
    EXCLUDED_OFFSET, LOGIT_LOW_LOG, Mass, SigmoidTable, WEIGHTED_FRACTION_LOG, coarse_activation,
    expert_key,
};

pub(super) fn fill(
    builder: &mut ColumnBuilder<'_>,
    rows: TraceRows,
    layer: &Int16Layer,
    spec: Experts,
    trace: &ExpertsTrace,
) {
    let features = &layer.features;
    for block in 0..rows.count {
        let router = RouterBlock {
            spec,
            sigmoid: features.sigmoid_routing.as_ref(),
            trace,
            rows,
            block,
        };
        router.fill_logits(builder, &features.router_bias);
        router.fill_sigmoids(builder);
        router.fill_slots(builder);
        router.fill_softmax(builder);
    }
    for (index, slot) in trace.slots.iter().enumerate() {
        fill_projection(builder, rows, &format!("slot{index}.gate"), &slot.gate);
        fill_projection(builder, rows, &format!("slot{index}.up"), &slot.up);
        // The values of an absent step are empty, and fill nothing.
        builder.set_cells(rows, &format!("slot{index}.gate"), ".bias", &slot.biases[0]);
        builder.set_cells(rows, &format!("slot{index}.up"), ".bias", &slot.biases[1]);
        let name = format!("slot{index}.inner");
        builder.set_cells(rows, &name, ".scaled", &slot.scaled);
        builder.set_cells(rows, &name, ".clamped", &slot.clamped);
        builder.set_cells(rows, &name, ".g", &slot.act);
        builder.set_mapped(rows, &name, ".coarse", &slot.act, coarse_activation);
        builder.set_mapped(rows, &name, ".whole", &slot.weighted, |v| {
            v >> WEIGHTED_FRACTION_LOG
        });
        builder.set_mapped(rows, &name, ".fraction", &slot.weighted, |v| {
            v & ((1 << WEIGHTED_FRACTION_LOG) - 1)
        });
        fill_branch_input(builder, rows, &name, &slot.inner, layer.down.low);
    }
}

/// A top-k choice for each token `t`, within each group. Candidate `e` is in group `e % groups`.
struct Ranking<'a> {
    /// The start of its columns' names.
    prefix: &'a str,
    candidates: usize,
    groups: usize,
    slots: usize,
    /// Maps `(t, e)` to the value that is ranked.
    value: &'a dyn Fn(usize, usize) -> i32,
    /// Maps `(t, group, slot)` to the chosen candidate.
    chosen: &'a dyn Fn(usize, usize, usize) -> usize,
}

/// The router's trace, seen from one token block. `t` is a row of the trace, and `e` an expert.
struct RouterBlock<'a> {
    spec: Experts,
    sigmoid: Option<&'a SigmoidRouting>,
    trace: &'a ExpertsTrace,
    rows: TraceRows,
    block: usize,
}

impl RouterBlock<'_> {
    fn name(&self, column: &str) -> String {
        format!("router.{}.{column}", self.block)
    }

    fn tokens(&self) -> std::ops::Range<usize> {
        self.rows.rows_of(self.block)
    }

    /// Sets a column with rows (token, expert), for the first `experts` experts.
    fn set(
        &self,
        builder: &mut ColumnBuilder<'_>,
        column: &str,
        experts: usize,
        value: &dyn Fn(usize, usize) -> i64,
    ) {
        let values = (0..experts).flat_map(|e| self.tokens().map(move |t| value(t, e)));
        builder.set(&self.name(column), values);
    }

    fn accumulator(&self, t: usize, e: usize) -> i32 {
        self.trace.router[e % self.spec.padded_count() * self.rows.rows() + t]
    }

    fn logit(&self, t: usize, e: usize) -> i32 {
        self.accumulator(t, e) >> Experts::LOGIT_DROP_LOG
    }

    fn exists(&self, e: usize) -> bool {
        e < self.spec.count as usize
    }

    fn is_unused(&self, t: usize, e: usize) -> bool {
        self.exists(e)
            && self
                .trace
                .slots
                .iter()
                .all(|slot| slot.expert[t] as usize != e)
    }

    /// Returns the logit, or with sigmoid routing its sigmoid plus the bias.
    fn affinity(&self, t: usize, e: usize) -> i32 {
        let logit = self.logit(t, e);
        self.sigmoid.map_or(logit, |routing| {
            SigmoidTable::of(self.spec).sigmoid(logit) + routing.bias.get(e).unwrap_or(&0)
        })
    }

    /// Returns the softmax's input, before its shift.
    fn score(&self, t: usize, e: usize) -> i64 {
        match self.sigmoid {
            Some(_) => SigmoidTable::of(self.spec).score(self.logit(t, e)).into(),
            None => i64::from(self.logit(t, e)) << Experts::LOGIT_SCALE_LOG,
        }
    }

    fn fill_logits(&self, builder: &mut ColumnBuilder<'_>, bias: &[i32]) {
        let experts = self.spec.padded_count();
        let outputs = experts.max(1 << builder.circuit.tile_n_log);
        let mut set = |column: &str, experts: usize, value: &dyn Fn(usize, usize) -> i64| {
            self.set(builder, column, experts, value);
        };
        set("acc", outputs, &|t, e| {
            i64::from(self.accumulator(t, e)) - bias.get(e % experts).map_or(0, |&b| i64::from(b))
        });
        set("logit.0", experts, &|t, e| {
            (self.logit(t, e) & ((1 << LOGIT_LOW_LOG) - 1)).into()
        });
        set("logit.1", experts, &|t, e| {
            (self.logit(t, e) >> LOGIT_LOW_LOG).into()
        });
    }

    /// Fills the lookups of sigmoid routing, and its choice of groups.
    fn fill_sigmoids(&self, builder: &mut ColumnBuilder<'_>) {
        let Some(routing) = self.sigmoid else {
            return;
        };
        let experts = self.spec.padded_count();
        let table = SigmoidTable::of(self.spec);
        self.set(builder, "sigmoid", experts, &|t, e| {
            table.sigmoid(self.logit(t, e)).into()
        });
        self.set(builder, "score", experts, &|t, e| self.score(t, e));
        let groups = routing.groups as usize;
        if groups == 1 {
            return;
        }
        let member =
            |t: usize, group: usize, slot: usize| self.trace.groups[t].members[group][slot];
        let best = |t, group, slot| self.affinity(t, member(t, group, slot));
        for slot in 0..2 {
            self.set(builder, &format!("affinity{slot}"), groups, &|t, group| {
                best(t, group, slot).into()
            });
        }
        let members = Ranking {
            prefix: "member.",
            candidates: self.spec.count as usize,
            groups,
            slots: 2,
            value: &|t, e| self.affinity(t, e),
            chosen: &member,
        };
        self.fill_ranking(builder, &members);
        let active = Ranking {
            prefix: "group.",
            candidates: groups,
            groups: 1,
            slots: routing.active_groups as usize,
            value: &|t, g| best(t, g, 0) + best(t, g, 1) - SigmoidRouting::AFFINITY_LIMIT,
            chosen: &|t, _, slot| self.trace.groups[t].active[slot],
        };
        self.fill_ranking(builder, &active);
    }

    /// Fills the choice of each slot's expert, and its weight.
    fn fill_slots(&self, builder: &mut ColumnBuilder<'_>) {
        let slots = &self.trace.slots;
        let value = |t: usize, e: usize| {
            let groups = self.trace.groups.get(t);
            let is_barred = groups.is_some_and(|g| !g.active.contains(&(e % g.members.len())));
            self.affinity(t, e) - i32::from(is_barred) * SigmoidRouting::AFFINITY_LIMIT
        };
        let ranking = Ranking {
            prefix: "",
            candidates: self.spec.count as usize,
            groups: 1,
            slots: slots.len(),
            value: &value,
            chosen: &|t, _, slot| slots[slot].expert[t] as usize,
        };
        self.fill_ranking(builder, &ranking);
        for (i, slot) in slots.iter().enumerate() {
            self.set(builder, &format!("weight{i}"), 1, &|t, _| {
                slot.weight[t].into()
            });
        }
    }

    fn fill_ranking(&self, builder: &mut ColumnBuilder<'_>, ranking: &Ranking<'_>) {
        let Ranking {
            prefix,
            candidates,
            groups,
            slots,
            value,
            chosen,
        } = *ranking;
        let padded = candidates.next_power_of_two();
        let mut set = |column: &str, count: usize, value: &dyn Fn(usize, usize) -> i64| {
            self.set(builder, &format!("{prefix}{column}"), count, value);
        };
        let key = |t: usize, e: usize| i64::from(expert_key(value(t, e), e));
        let slot_key = |t: usize, e: usize, slot: usize| key(t, chosen(t, e % groups, slot));
        let is_selected = |t: usize, e: usize, slot: usize| chosen(t, e % groups, slot) == e;
        let unused = |t: usize, e: usize| {
            i64::from(e < candidates && !(0..slots).any(|slot| is_selected(t, e, slot)))
        };
        set("key", padded, &key);
        set("unused", padded, &unused);
        for i in 0..slots {
            set(&format!("selected{i}"), padded, &|t, e| {
                is_selected(t, e, i).into()
            });
            set(&format!("key{i}"), groups, &|t, g| slot_key(t, g, i));
            if i > 0 {
                set(&format!("gap{i}"), groups, &|t, g| {
                    (slot_key(t, g, i - 1) - slot_key(t, g, i) - 1) >> 16
                });
            }
            if i + 1 == slots {
                set("gap", padded, &|t, e| {
                    (unused(t, e) * (slot_key(t, e, i) - key(t, e) - 1)) >> 16
                });
            }
        }
    }

    fn fill_softmax(&self, builder: &mut ColumnBuilder<'_>) {
        let experts = self.spec.padded_count();
        let tables = SoftmaxTables::new(Mass::Standard, false);
        let cell = |t: usize, e: usize| -> SoftmaxCell {
            let is_excluded = !self.exists(e) || (self.spec.renormalise && self.is_unused(t, e));
            let score = self.score(t, e) - i64::from(is_excluded) * EXCLUDED_OFFSET;
            tables.cell(i64::from(self.trace.lambda[t]) - (score >> self.spec.logit_shift))
        };
        self.set(builder, "index", experts, &|t, e| cell(t, e).index);
        self.set(builder, "beyond", experts, &|t, e| cell(t, e).beyond);
        self.set(builder, "p", experts, &|t, e| cell(t, e).p);
        self.set(builder, "before", experts, &|t, e| cell(t, e).before);
        let row_sums = |t: usize| {
            (0..experts)
                .map(|e| cell(t, e))
                .fold([0; 2], |[p, before], cell| {
                    [p + cell.p, before + cell.before]
                })
        };
        let mut sums: Vec<[i64; 2]> = self.tokens().map(row_sums).collect();
        let lambda = &self.trace.lambda[self.tokens()];
        if self.spec.scales_input {
            tables.fill_sink(builder, &self.name("sink"), &|row| lambda[row], &mut sums);
        }
        fill_normaliser(
            builder,
            tables,
            &self.name("lambda"),
            &self.name("mass"),
            lambda,
            &sums,
        );
    }
}
