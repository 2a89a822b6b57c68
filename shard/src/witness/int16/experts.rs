//! Fills the columns of a mixture of experts: the router, and the feed-forward block of each slot.

use super::softmax::{SoftmaxCell, SoftmaxTables, fill_normaliser};
use super::{ColumnBuilder, fill_branch_input, fill_projection};
use obelysk_model::infer::int16::ExpertsTrace;
use obelysk_protocol::circuit::TokenBlocks;
use obelysk_protocol::circuit::descriptor::{Experts, Int16Layer};
use obelysk_protocol::circuit::int16::{
    EXCLUDED_OFFSET, LOGIT_LOW_LOG, WEIGHTED_FRACTION_LOG, coarse_activation, expert_key,
};

pub(super) fn fill(
    builder: &mut ColumnBuilder<'_>,
    rows: TokenBlocks,
    layer: &Int16Layer,
    spec: Experts,
    trace: &ExpertsTrace,
) {
    let bias = layer.features().router_bias;
    for block in 0..rows.count {
        let router = RouterBlock {
            spec,
            trace,
            rows,
            block,
        };
        router.fill_ranking(builder, &bias);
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
        let count = slot.inner.len();
        builder.set_cells(rows, &name, ".g", &slot.act);
        builder.set_cells_with(rows, &name, ".coarse", count, |k| {
            coarse_activation(slot.act[k]).into()
        });
        builder.set_cells_with(rows, &name, ".whole", count, |k| {
            (slot.weighted[k] >> WEIGHTED_FRACTION_LOG).into()
        });
        builder.set_cells_with(rows, &name, ".fraction", count, |k| {
            (slot.weighted[k] & ((1 << WEIGHTED_FRACTION_LOG) - 1)).into()
        });
        fill_branch_input(builder, rows, &name, &slot.inner, layer.down.low);
    }
}

/// The router's trace, seen from one token block. `t` is a row of the trace, and `e` an expert.
struct RouterBlock<'a> {
    spec: Experts,
    trace: &'a ExpertsTrace,
    rows: TokenBlocks,
    block: usize,
}

impl RouterBlock<'_> {
    fn name(&self, column: &str) -> String {
        format!("router.{}.{column}", self.block)
    }

    fn tokens(&self) -> std::ops::Range<usize> {
        self.block << self.rows.log..(self.block + 1) << self.rows.log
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

    fn fill_ranking(&self, builder: &mut ColumnBuilder<'_>, bias: &[i32]) {
        let experts = self.spec.padded_count();
        let outputs = experts.max(1 << builder.circuit.tile_n_log);
        let mut set = |column: &str, experts: usize, value: &dyn Fn(usize, usize) -> i64| {
            self.set(builder, column, experts, value);
        };
        let slots = &self.trace.slots;
        let key = |t: usize, e: usize| i64::from(expert_key(self.logit(t, e), e));
        let slot_key = |t: usize, slot: usize| key(t, slots[slot].expert[t] as usize);
        set("acc", outputs, &|t, e| {
            i64::from(self.accumulator(t, e)) - bias.get(e % experts).map_or(0, |&b| i64::from(b))
        });
        set("logit.0", experts, &|t, e| {
            (self.logit(t, e) & ((1 << LOGIT_LOW_LOG) - 1)).into()
        });
        set("logit.1", experts, &|t, e| {
            (self.logit(t, e) >> LOGIT_LOW_LOG).into()
        });
        set("key", experts, &key);
        set("unused", experts, &|t, e| self.is_unused(t, e).into());
        for (i, slot) in slots.iter().enumerate() {
            set(&format!("selected{i}"), experts, &|t, e| {
                (slot.expert[t] as usize == e).into()
            });
            set(&format!("key{i}"), 1, &|t, _| slot_key(t, i));
            set(&format!("weight{i}"), 1, &|t, _| slot.weight[t].into());
            if i > 0 {
                set(&format!("gap{i}"), 1, &|t, _| {
                    (slot_key(t, i - 1) - slot_key(t, i) - 1) >> 16
                });
            }
            if i + 1 == slots.len() {
                set("gap", experts, &|t, e| {
                    (i64::from(self.is_unused(t, e)) * (slot_key(t, i) - key(t, e) - 1)) >> 16
                });
            }
        }
    }

    fn fill_softmax(&self, builder: &mut ColumnBuilder<'_>) {
        let experts = self.spec.padded_count();
        let tables = SoftmaxTables::new();
        let cell = |t: usize, e: usize| -> SoftmaxCell {
            let is_excluded = !self.exists(e) || (self.spec.renormalise && self.is_unused(t, e));
            let score = (i64::from(self.logit(t, e)) << Experts::LOGIT_SCALE_LOG)
                - i64::from(is_excluded) * EXCLUDED_OFFSET;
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
            &self.name("lambda"),
            &self.name("mass"),
            lambda,
            &sums,
        );
    }
}
