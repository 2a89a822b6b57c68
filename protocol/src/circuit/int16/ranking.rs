//! Constrains a top-k choice, such as a token's experts.
//!
//! Cells are (row, candidate). A candidate's *key* is its value of 21 signed bits, followed by 8
//! bits that break ties in favour of the smaller index, so a row's keys are distinct. Each *slot*
//! selects one candidate by a one-hot column. The slots' keys descend, and every other key is below
//! the last, which leaves one choice. Keys have 29 bits, so that no difference of two wraps mod p.

use super::super::builder::{Builder, Window};
use super::super::descriptor::Experts;
use super::super::expr::Expr;
use super::super::segment::{Relation, log2_ceil};
use super::softmax;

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

/// The parts of a ranking that all token blocks share.
#[derive(Clone)]
pub(super) struct Ranking {
    row_log: usize,
    /// log2 of the number of cells.
    pub log_size: usize,
    slots: u32,
    /// 1 for the candidates that exist, and 0 for padding.
    pub exists: Expr,
    /// The low bits of each candidate's key.
    tie_break: Expr,
}

/// The result of a ranking.
pub(super) struct Choice {
    /// The one-hot column of each slot.
    pub selected: Vec<u32>,
    /// 1 for the candidates that exist and are in no slot.
    pub unused: Expr,
}

impl Ranking {
    /// Prepares to choose `slots` of 2 to 256 candidates for each token.
    pub(crate) fn new(builder: &mut Builder, candidates: u32, slots: u32) -> Self {
        let row_log = builder.circuit().token_log;
        let candidate_log = log2_ceil(candidates as usize);
        let mut per_candidate = |value: &dyn Fn(usize) -> i32| {
            let values: Vec<i32> = (0..1 << candidate_log).map(value).collect();
            Expr::param(builder.param(&values))
        };
        Self {
            row_log,
            log_size: row_log + candidate_log,
            slots,
            exists: per_candidate(&|index| (index < candidates as usize).into()),
            tie_break: per_candidate(&|index| expert_key(0, index)),
        }
    }

    /// Returns a separate ranking within each group. A candidate's group is the low `group_log` bits
    /// of its index, so rows become (token, group).
    pub(crate) fn within_groups(&self, group_log: usize, slots: u32) -> Self {
        Self {
            row_log: self.row_log + group_log,
            slots,
            ..self.clone()
        }
    }

    /// Chooses the candidates with the largest `value`, which must lie in `[-2^20, 2^20)`.
    pub(crate) fn choose(&self, builder: &mut Builder, name: &str, value: &Expr) -> Choice {
        let selected: Vec<u32> = (0..self.slots)
            .map(|slot| self.add_one_hot(builder, &format!("{name}.selected{slot}")))
            .collect();
        // Because `unused` is a bit, no candidate is selected twice and no padding at all.
        let unused = Expr::col(self.add_bits(builder, &format!("{name}.unused")));
        let uses = Expr::weighted(selected.iter().map(|&column| (column, 1)));
        let balance = uses + unused.clone() - self.exists.clone();
        builder.constrain(&format!("{name}.uses"), balance, self.log_size, &[]);
        self.constrain_ranking(builder, name, value, &selected, &unused);
        Choice { selected, unused }
    }

    /// Requires the slots to hold the candidates with the largest keys, in descending order.
    fn constrain_ranking(
        &self,
        builder: &mut Builder,
        name: &str,
        value: &Expr,
        selected: &[u32],
        unused: &Expr,
    ) {
        let key = builder.column(&format!("{name}.key"), self.log_size);
        let value = value.clone().scale(Experts::MAX_COUNT.into()) + self.tie_break.clone();
        builder.force_zero(
            &format!("{name}.key"),
            Expr::col(key) - value,
            self.log_size,
        );
        // The column equals a 21-bit value followed by 8 bits.
        builder.assume_window(key, KEY_WINDOW);
        let gap = |above: u32, below: u32| Expr::col(above) - Expr::col(below) - Expr::constant(1);
        let mut previous = None;
        for (slot, &selected) in selected.iter().enumerate() {
            let own = self.pick(
                builder,
                &format!("{name}.key{slot}"),
                selected,
                Expr::col(key),
                KEY_WINDOW,
            );
            if let Some(previous) = previous.replace(own) {
                let name = format!("{name}.gap{slot}");
                require_non_negative(builder, &name, gap(previous, own), self.row_log);
            }
        }
        if let Some(last) = previous {
            let gap = unused.clone() * gap(last, key);
            require_non_negative(builder, &format!("{name}.gap"), gap, self.log_size);
        }
    }

    /// Adds a column with one bit for each (row, candidate).
    fn add_bits(&self, builder: &mut Builder, name: &str) -> u32 {
        let column = builder.column(name, self.log_size);
        let bit = Expr::col(column);
        builder.force_zero(name, bit.clone() * bit.clone() - bit, self.log_size);
        // The only roots of `b^2 = b` mod p are 0 and 1.
        builder.assume_window(column, (0, 1));
        column
    }

    /// Adds a column of bits of which each row sets exactly one.
    fn add_one_hot(&self, builder: &mut Builder, name: &str) -> u32 {
        let column = self.add_bits(builder, name);
        let total = softmax::row_sum(column, self.row_log, self.log_size - self.row_log);
        let relation = Relation {
            name: format!("{name}.one"),
            terms: vec![total],
            constant: Some((-1, 1, Vec::new())),
            values: Vec::new(),
        };
        builder.relate(relation, 0);
        column
    }

    /// Adds a column that holds, for each row, the selected candidate's entry of `values`.
    pub(crate) fn pick(
        &self,
        builder: &mut Builder,
        name: &str,
        selected: u32,
        values: Expr,
        window: Window,
    ) -> u32 {
        let column = builder.column(name, self.row_log);
        let difference = Expr::col(column) - values;
        builder.force_zero(name, Expr::col(selected) * difference, self.log_size);
        // Every row selects a candidate, so the column shares the window of `values`.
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
