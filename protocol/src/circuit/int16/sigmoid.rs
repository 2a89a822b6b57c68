//! Constrains routing by sigmoids, biases and groups (DeepSeek-AI, arXiv:2412.19437).
//!
//! One lookup gives a logit's sigmoid and that sigmoid's logarithm. The router ranks the first, and
//! its softmax of the second divides each chosen sigmoid by their sum.

use super::super::builder::Builder;
use super::super::descriptor::{Experts, Int16Model, LayerFeatures, SigmoidRouting};
use super::super::expr::Expr;
use super::super::segment::log2_ceil;
use super::super::table::{RowIndex, TableColumn};
use super::ranking::Ranking;
use super::router::LOGIT_LOW_LOG;
use std::sync::{Arc, OnceLock};

/// Tag that separates the table's lookups from those of other tables.
const TAG_SIGMOID: u32 = 454;
/// Number of rows on each side of zero.
const HALF_ROWS: usize = 1 << 15;
/// Largest shift of a router.
const MAX_SHIFT: u8 = 12;
/// `floor(2^64 exp(-2^-14))`: half a step of the table with the largest shift.
const FINEST_DECAY: u128 = 0xfffc_0007_fff5_555f;
/// The shift at which a step of the table is 2^-10, the unit of a softmax's input.
const SOFTMAX_SHIFT: u8 = 9;

/// The sigmoid and its logarithm, for every high limb of a logit in ascending order.
#[derive(Debug)]
pub struct SigmoidTable {
    sigmoids: Arc<Vec<i32>>,
    scores: Arc<Vec<i32>>,
}

/// Returns `2^64 exp(-x)` for `x = (j + 1/2) / 2^(shift + 1)` and j = 0, 1, ….
fn decays(shift: u8) -> impl Iterator<Item = u128> {
    let half_step = (shift..MAX_SHIFT).fold(FINEST_DECAY, |h, _| (h * h) >> 64);
    let step = (half_step * half_step) >> 64;
    std::iter::successors(Some(half_step), move |q| Some((q * step) >> 64))
}

impl SigmoidTable {
    /// Returns the table for a router's shift. It is computed once, as every token needs it.
    #[must_use]
    pub fn of(experts: Experts) -> &'static Self {
        static TABLES: [OnceLock<SigmoidTable>; MAX_SHIFT as usize] =
            [const { OnceLock::new() }; MAX_SHIFT as usize];
        let shift = experts.logit_shift.clamp(1, MAX_SHIFT);
        TABLES[usize::from(shift - 1)].get_or_init(|| Self::compute(shift))
    }

    fn compute(shift: u8) -> Self {
        // A rounded logarithm changes at these values. For x > 0, a sigmoid is above 1/e.
        let thresholds: Vec<u128> = decays(SOFTMAX_SHIFT).take(1 << 10).collect();
        let mut sigmoids = vec![0; 2 * HALF_ROWS];
        let mut scores = sigmoids.clone();
        for (j, decay) in decays(shift).take(HALF_ROWS).enumerate() {
            let precise = u128::MAX / ((1 << 64) + decay);
            let sigmoid = (precise >> (64 - SigmoidRouting::FRACTION_LOG)) as i32;
            let log = -(thresholds.partition_point(|&threshold| threshold > precise) as i32);
            sigmoids[HALF_ROWS + j] = sigmoid;
            scores[HALF_ROWS + j] = log << shift;
            // sigmoid(-x) = 1 - sigmoid(x) = exp(-x) sigmoid(x).
            let x = (((2 * j as i32 + 1) << 8) + (1 << (shift - 1))) >> shift;
            sigmoids[HALF_ROWS - 1 - j] = (1 << SigmoidRouting::FRACTION_LOG) - 1 - sigmoid;
            scores[HALF_ROWS - 1 - j] = (log - x) << shift;
        }
        Self {
            sigmoids: Arc::new(sigmoids),
            scores: Arc::new(scores),
        }
    }

    /// Returns all sigmoids, and all scores.
    #[must_use]
    pub fn columns(&self) -> [&[i32]; 2] {
        [&self.sigmoids, &self.scores]
    }

    /// Returns a logit's sigmoid.
    #[must_use]
    pub fn sigmoid(&self, logit: i32) -> i32 {
        self.sigmoids[row(logit)]
    }

    /// Returns a logit's score in the router's softmax: the logarithm of its sigmoid.
    #[must_use]
    pub fn score(&self, logit: i32) -> i32 {
        self.scores[row(logit)]
    }
}

/// Returns the row of a logit's high limb. A logit beyond the registered bound wraps around.
const fn row(logit: i32) -> usize {
    ((logit >> LOGIT_LOW_LOG) + HALF_ROWS as i32) as u16 as usize
}

/// Checks a layer's sigmoid routing, if it has any.
pub(super) fn check(model: &Int16Model, features: &LayerFeatures) -> Result<(), &'static str> {
    let Some(routing) = &features.sigmoid_routing else {
        return Ok(());
    };
    if model.hidden_weights {
        return Err("the biases of sigmoid routing cannot be hidden");
    }
    if features
        .experts
        .is_some_and(|experts| routing.suits(experts))
    {
        Ok(())
    } else {
        Err("the groups or biases of sigmoid routing do not suit the layer's experts")
    }
}

/// The parts of sigmoid routing that all token blocks share.
pub(super) struct SigmoidRouter {
    table: usize,
    bias: Expr,
    /// Chooses the two best experts of each group.
    members: Ranking,
    /// Chooses the active groups, unless there is only one.
    groups: Option<Ranking>,
}

impl SigmoidRouter {
    /// Adds the table and the biases. `ranking` is that of all experts.
    pub(crate) fn new(
        builder: &mut Builder,
        experts: Experts,
        routing: &SigmoidRouting,
        ranking: &Ranking,
    ) -> Self {
        let offset = -(HALF_ROWS as i64);
        let table = builder.table(
            "sigmoid",
            TAG_SIGMOID,
            16,
            RowIndex::First { offset },
            || {
                let table = SigmoidTable::of(experts);
                vec![
                    TableColumn::Identity { offset },
                    TableColumn::Function(table.sigmoids.clone()),
                    TableColumn::Function(table.scores.clone()),
                ]
            },
        );
        let mut bias = routing.bias.clone();
        bias.resize(experts.padded_count(), 0);
        Self {
            table,
            bias: Expr::param(builder.param(&bias)),
            members: ranking.within_groups(log2_ceil(routing.groups as usize), 2),
            groups: (routing.groups > 1)
                .then(|| Ranking::new(builder, routing.groups, routing.active_groups)),
        }
    }

    /// Returns the values by which the experts are ranked, and their scores in the softmax.
    pub(crate) fn values_and_scores(
        &self,
        builder: &mut Builder,
        name: &str,
        high_limb: u32,
    ) -> [Expr; 2] {
        let log_size = self.members.log_size;
        let [sigmoid, score] = ["sigmoid", "score"]
            .map(|column| Expr::col(builder.column(&format!("{name}.{column}"), log_size)));
        let tuple = vec![Expr::col(high_limb), sigmoid.clone(), score.clone()];
        builder.lookup(self.table, tuple, log_size, false);
        let affinity = sigmoid + self.bias.clone();
        let Some(groups) = &self.groups else {
            return [affinity, score];
        };

        // A group's value is a_0 + a_1 - 2^20 for its two best affinities, which fits a ranking.
        let limit = i64::from(SigmoidRouting::AFFINITY_LIMIT);
        let best = self
            .members
            .choose(builder, &format!("{name}.member"), &affinity);
        let mut group_value = Expr::constant(-limit);
        for (slot, selected) in best.selected.into_iter().enumerate() {
            let name = format!("{name}.affinity{slot}");
            let own = self
                .members
                .pick(builder, &name, selected, affinity.clone(), (0, limit - 1));
            group_value = group_value + Expr::col(own);
        }
        // The experts of an unused group become negative, and so rank below all others.
        let active = groups.choose(builder, &format!("{name}.group"), &group_value);
        [affinity - active.unused.scale(limit), score]
    }
}
