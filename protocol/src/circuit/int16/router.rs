//! Constrains the router of a mixture of experts: which experts each token uses, and their weights.
//!
//! Rows are (token, expert). An expert's *key* is its logit followed by 8 bits that break ties in
//! favour of the smaller index, so a token's keys are distinct. Each *slot* selects one expert by a
//! one-hot column. The slots' keys descend, and every other expert's key is below the last, which
//! leaves one choice. Keys have 29 bits, so that no difference of two wraps mod p.

use super::super::builder::{Builder, Window};
use super::super::descriptor::Experts;
use super::super::expr::Expr;
use super::super::segment::{Factor, Relation, log2_ceil};
use super::features::DeclaredMatrix;
use super::softmax::{self, MASS_LOG, Softmax};
use super::{Context, projection};

/// Number of bits of a logit's low limb. The high limb has 16.
pub const LOGIT_LOW_LOG: usize = 5;
/// The amount by which the score of an expert outside the softmax is lowered. Scores are at most
/// 2^24, so with any shift its index lies beyond the exponential table, and its weight is zero.
pub const EXCLUDED_OFFSET: i64 = 1 << 27;
/// Number of bits of a key.
const KEY_LOG: usize = 29;
/// Range of a key.
const KEY_WINDOW: Window = (-(1 << (KEY_LOG - 1)), (1 << (KEY_LOG - 1)) - 1);

/// Returns the key by which an expert with this logit is ranked.
#[must_use]
pub const fn expert_key(logit: i32, expert: usize) -> i32 {
    let count = Experts::MAX_COUNT as i32;
    logit.wrapping_mul(count) | (count - 1 - expert as i32)
}

/// The columns of one slot, for one token block.
pub(super) struct Slot {
    /// For each (token, expert), 1 if this slot uses the expert.
    pub selected: u32,
    /// For each token, that expert's weight, in `[0, 2^15]`.
    pub weight: u32,
}

/// The parts of a router that all token blocks share.
pub(super) struct Router {
    experts: Experts,
    matrix: DeclaredMatrix,
    token_log: usize,
    /// log2 of the number of rows (token, expert).
    log_size: usize,
    /// 1 for the experts that exist, and 0 for padding.
    exists: Expr,
    /// The low bits of each expert's key.
    tie_break: Expr,
    /// The bias on each output of the matrix.
    bias: Expr,
}

impl Router {
    pub fn new(
        builder: &mut Builder,
        experts: Experts,
        matrix: DeclaredMatrix,
        bias: &[i32],
    ) -> Self {
        let token_log = builder.circuit().token_log;
        let bias = if bias.is_empty() {
            Expr::default()
        } else {
            let entry = |n: usize| bias.get(n % experts.padded_count()).copied().unwrap_or(0);
            let outputs = 0..1 << (matrix.log_size(builder) - token_log);
            Expr::param(builder.param(&outputs.map(entry).collect::<Vec<_>>()))
        };
        let mut per_expert = |value: &dyn Fn(usize) -> i32| {
            let values: Vec<i32> = (0..experts.padded_count()).map(value).collect();
            Expr::param(builder.param(&values))
        };
        Self {
            experts,
            matrix,
            token_log,
            bias,
            log_size: token_log + log2_ceil(experts.padded_count()),
            exists: per_expert(&|expert| (expert < experts.count as usize).into()),
            tie_break: per_expert(&|expert| expert_key(0, expert)),
        }
    }

    /// Routes one token block. `u` is the claim on its normalised stream.
    pub fn route(
        &self,
        builder: &mut Builder,
        context: &Context<'_>,
        token_block: usize,
        u: Factor,
    ) -> Vec<Slot> {
        let name = format!("router.{token_block}");
        let logit = self.add_logits(builder, &name, u);
        let selected: Vec<u32> = (0..self.experts.active)
            .map(|slot| self.add_one_hot(builder, &format!("{name}.selected{slot}")))
            .collect();
        // Because `unused` is a bit, no expert is selected twice and no padding at all.
        let unused = Expr::col(self.add_bits(builder, &format!("{name}.unused")));
        let uses = Expr::weighted(selected.iter().map(|&column| (column, 1)));
        let balance = uses + unused.clone() - self.exists.clone();
        builder.constrain(&format!("{name}.uses"), balance, self.log_size, &[]);
        self.constrain_ranking(builder, &name, &logit, &selected, &unused);
        let mut excluded = Expr::constant(1) - self.exists.clone();
        if self.experts.renormalise {
            excluded = excluded + unused;
        }
        let score = logit.scale(1 << Experts::LOGIT_SCALE_LOG) - excluded.scale(EXCLUDED_OFFSET);
        let mut softmax = Softmax::new(
            builder,
            context.tables,
            &format!("{name}.lambda"),
            self.experts.logit_shift,
            self.token_log,
            self.log_size - self.token_log,
        );
        let weights = softmax.add_keys(builder, &name, None, |_| score);
        if self.experts.scales_input {
            // A sigmoid is the softmax of its argument against zero.
            softmax.add_sink(builder, &format!("{name}.sink"), Expr::default());
        }
        softmax.finish(builder, &format!("{name}.mass"));
        let slot = |(slot, selected): (usize, u32)| {
            let name = format!("{name}.weight{slot}");
            let weight = self.pick(builder, &name, selected, weights, (0, 1 << MASS_LOG));
            Slot { selected, weight }
        };
        selected.into_iter().enumerate().map(slot).collect()
    }

    /// Adds the logits `floor(A / 2^10)` of the router's accumulators A. If a tile has more outputs
    /// than there are experts, the matrix repeats its outputs, and each copy is checked.
    fn add_logits(&self, builder: &mut Builder, name: &str, u: Factor) -> Expr {
        let bound = (-projection::TOP, projection::TOP);
        let accumulator = self.matrix.sum(builder, &format!("{name}.acc"), u, bound);
        let low_window = (0, (1 << LOGIT_LOW_LOG) - 1);
        let low = builder.bound_column(&format!("{name}.logit.0"), self.log_size, low_window);
        // Without -2^15 there are fewer than p combinations, so any residue has at most one.
        let max = projection::WINDOW.1;
        let high = builder.bound_column(&format!("{name}.logit.1"), self.log_size, (-max, max));
        let logit = Expr::weighted([(low, 1), (high, 1 << LOGIT_LOW_LOG)]);
        let remainder =
            accumulator + self.bias.clone() - logit.clone().scale(1 << Experts::LOGIT_DROP_LOG);
        let log_size = self.matrix.log_size(builder);
        let name = format!("{name}.logit");
        // Registration bounds the accumulator and its bias together.
        let logits = (-max << LOGIT_LOW_LOG, (max << LOGIT_LOW_LOG) + low_window.1);
        let window = (
            bound.0 - (logits.1 << Experts::LOGIT_DROP_LOG),
            bound.1 - (logits.0 << Experts::LOGIT_DROP_LOG),
        );
        let range = builder.range_table(Experts::LOGIT_DROP_LOG);
        builder.lookup_over_integers(
            &name,
            range,
            vec![remainder],
            log_size,
            None,
            &[Some(window)],
        );
        logit
    }

    /// Requires the slots to hold the experts with the largest keys, in descending order.
    fn constrain_ranking(
        &self,
        builder: &mut Builder,
        name: &str,
        logit: &Expr,
        selected: &[u32],
        unused: &Expr,
    ) {
        let key = builder.column(&format!("{name}.key"), self.log_size);
        let value = logit.clone().scale(Experts::MAX_COUNT.into()) + self.tie_break.clone();
        builder.force_zero(
            &format!("{name}.key"),
            Expr::col(key) - value,
            self.log_size,
        );
        // The column equals a 21-bit logit followed by 8 bits.
        builder.assume_window(key, KEY_WINDOW);
        let gap = |above: u32, below: u32| Expr::col(above) - Expr::col(below) - Expr::constant(1);
        let mut previous = None;
        for (slot, &selected) in selected.iter().enumerate() {
            let own = self.pick(
                builder,
                &format!("{name}.key{slot}"),
                selected,
                key,
                KEY_WINDOW,
            );
            if let Some(previous) = previous.replace(own) {
                let name = format!("{name}.gap{slot}");
                require_non_negative(builder, &name, gap(previous, own), self.token_log);
            }
        }
        if let Some(last) = previous {
            let gap = unused.clone() * gap(last, key);
            require_non_negative(builder, &format!("{name}.gap"), gap, self.log_size);
        }
    }

    /// Adds a column with one bit for each (token, expert).
    fn add_bits(&self, builder: &mut Builder, name: &str) -> u32 {
        let column = builder.column(name, self.log_size);
        let bit = Expr::col(column);
        builder.force_zero(name, bit.clone() * bit.clone() - bit, self.log_size);
        // The only roots of `b^2 = b` mod p are 0 and 1.
        builder.assume_window(column, (0, 1));
        column
    }

    /// Adds a column of bits of which each token sets exactly one.
    fn add_one_hot(&self, builder: &mut Builder, name: &str) -> u32 {
        let column = self.add_bits(builder, name);
        let total = softmax::row_sum(column, self.token_log, self.log_size - self.token_log);
        let relation = Relation {
            name: format!("{name}.one"),
            terms: vec![total],
            constant: Some((-1, 1, Vec::new())),
            values: Vec::new(),
        };
        builder.relate(relation, 0);
        column
    }

    /// Adds a column that holds, for each token, the selected expert's entry of `values`.
    fn pick(
        &self,
        builder: &mut Builder,
        name: &str,
        selected: u32,
        values: u32,
        window: Window,
    ) -> u32 {
        let column = builder.column(name, self.token_log);
        let difference = Expr::col(column) - Expr::col(values);
        builder.force_zero(name, Expr::col(selected) * difference, self.log_size);
        // Every token selects an expert, so the column shares the window of `values`.
        builder.assume_window(column, window);
        column
    }
}

/// Requires a difference of keys to lie in `[0, 2^29)`, by committing its bits above the low 16.
fn require_non_negative(builder: &mut Builder, name: &str, gap: Expr, log_size: usize) {
    let high = builder.bound_column(name, log_size, (0, (1 << (KEY_LOG - 16)) - 1));
    builder.virtual_range(
        name,
        gap - Expr::col(high).scale(1 << 16),
        16,
        log_size,
        &[],
    );
}
