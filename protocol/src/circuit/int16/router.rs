//! Constrains the router of a mixture of experts: which experts each token uses, and their weights.
//!
//! Rows are (token, expert). A ranking gives each *slot* its expert, and a softmax its weight.

use super::super::builder::Builder;
use super::super::descriptor::{Experts, LayerFeatures};
use super::super::expr::Expr;
use super::super::segment::{Factor, log2_ceil};
use super::features::DeclaredMatrix;
use super::ranking::{Choice, Ranking};
use super::sigmoid::SigmoidRouter;
use super::softmax::{MASS_LOG, Softmax, SoftmaxForm};
use super::{Context, projection};

/// Number of bits of a logit's low limb. The high limb has 16.
pub const LOGIT_LOW_LOG: usize = 5;
/// The amount by which the score of an expert outside the softmax is lowered. Scores are below
/// 2^25, so with any shift its index lies beyond the exponential table, and its weight is zero.
pub const EXCLUDED_OFFSET: i64 = 1 << 27;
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
    ranking: Ranking,
    sigmoid: Option<SigmoidRouter>,
    /// The bias on each output of the matrix.
    bias: Expr,
}

impl Router {
    pub(crate) fn new(
        builder: &mut Builder,
        experts: Experts,
        matrix: DeclaredMatrix,
        features: &LayerFeatures,
    ) -> Self {
        let bias = &features.router_bias;
        let token_log = builder.circuit().token_log;
        let bias = if bias.is_empty() {
            Expr::default()
        } else {
            let entry = |n: usize| bias.get(n % experts.padded_count()).copied().unwrap_or(0);
            let outputs = 0..1 << (matrix.log_size(builder) - token_log);
            Expr::param(builder.param(&outputs.map(entry).collect::<Vec<_>>()))
        };
        let ranking = Ranking::new(builder, experts.count, experts.active);
        let sigmoid = (features.sigmoid_routing.as_ref())
            .map(|routing| SigmoidRouter::new(builder, experts, routing, &ranking));
        Self {
            experts,
            matrix,
            token_log,
            bias,
            log_size: token_log + log2_ceil(experts.padded_count()),
            ranking,
            sigmoid,
        }
    }

    /// Routes one token block. `u` is the claim on its normalised stream.
    pub(crate) fn route(
        &self,
        builder: &mut Builder,
        context: &Context<'_>,
        token_block: usize,
        u: Factor,
    ) -> Vec<Slot> {
        let name = format!("router.{token_block}");
        let (logit, high_limb) = self.add_logits(builder, &name, u);
        let [value, score] = match &self.sigmoid {
            Some(sigmoid) => sigmoid.values_and_scores(builder, &name, high_limb),
            None => [logit.clone(), logit.scale(1 << Experts::LOGIT_SCALE_LOG)],
        };
        let Choice { selected, unused } = self.ranking.choose(builder, &name, &value);
        let mut excluded = Expr::constant(1) - self.ranking.exists.clone();
        if self.experts.renormalise {
            excluded = excluded + unused;
        }
        let score = score - excluded.scale(EXCLUDED_OFFSET);
        let mut softmax = Softmax::new(
            builder,
            context.tables,
            SoftmaxForm::Plain,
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
            let weight = self.ranking.pick(
                builder,
                &name,
                selected,
                Expr::col(weights),
                (0, 1 << MASS_LOG),
            );
            Slot { selected, weight }
        };
        selected.into_iter().enumerate().map(slot).collect()
    }

    /// Adds the logits `floor(A / 2^10)` of the router's accumulators A. If a tile has more outputs
    /// than there are experts, the matrix repeats its outputs, and each copy is checked. Also
    /// returns the column of the high limbs.
    fn add_logits(&self, builder: &mut Builder, name: &str, u: Factor) -> (Expr, u32) {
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
        (logit, high)
    }
}
