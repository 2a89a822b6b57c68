//! Adds the values that a delta slice has once for each row and head: the clock, which counts the
//! decay, and the strength with which the row writes to the state.

use super::super::super::builder::{Builder, Window};
use super::super::super::descriptor::{DeltaHead, DeltaRule, FeatureMatrix};
use super::super::super::expr::Expr;
use super::super::super::segment::Factor;
use super::super::super::shape::{join, kappa, rho};
use super::super::features::DeclaredLayer;
use super::super::projection::WINDOW;
use super::gadgets::{LIMB_BITS, require_wrapped, symmetric};
use super::layout::Layout;
use super::moves::{RowSource, claim_at, copy, total};
use super::slots::TAIL_ROWS_LOG;
use super::tables::{DECAY_LOG, rate_table, slowness_table, strength_table};

/// Largest magnitude of a gate's accumulator with its bias, which registration checks.
pub const MAX_GATE_ACCUMULATOR: i64 = (1 << 29) - (1 << 14);
/// Number of bits that are rounded off the product of a head's gain and its sigmoid.
pub const GAIN_SHIFT: usize = 12;
/// The clock's fraction, and one row's step, have 14 bits.
const STEP_WINDOW: Window = (0, (1 << DECAY_LOG) - 1);
/// The clock is the sum of at most 64 steps.
pub(super) const CLOCK_WINDOW: Window = (0, STEP_WINDOW.1 << DeltaRule::CHUNK_LOG);

/// Returns the public vector of one constant of each head of a set.
fn head_constants(
    builder: &mut Builder,
    heads: &[DeltaHead],
    field: fn(&DeltaHead) -> i32,
) -> Expr {
    Expr::param(builder.param(&heads.iter().map(field).collect::<Vec<_>>()))
}

/// Returns the heads of a set.
pub(super) fn heads_of(rule: &DeltaRule, set: usize) -> &[DeltaHead] {
    &rule.heads[set << rule.set_log()..(set + 1) << rule.set_log()]
}

/// Projects the norm `u` of each token block to the gates. Returns their columns by block of gates.
/// [`HeadGates::build`] bounds them.
pub(super) fn project(
    builder: &mut Builder,
    declared: &DeclaredLayer<'_>,
    rule: &DeltaRule,
    u: &[Factor],
) -> Vec<RowSource> {
    let sets = rule.value_blocks().count;
    let bias = |set| head_constants(builder, heads_of(rule, set), |head| head.bias);
    let biases: Vec<Expr> = (0..sets).map(bias).collect();
    let head_vars = builder.circuit().token_log + rule.set_log();
    let mut columns = vec![Vec::new(); 2 * sets];
    for (t, u) in u.iter().enumerate() {
        for (i, matrix) in declared.blocks(FeatureMatrix::DeltaGates).enumerate() {
            let name = format!("delta.gate.{i}.{t}");
            let gate = builder.column(&name, head_vars);
            let window = symmetric(MAX_GATE_ACCUMULATOR);
            let sum = matrix.sum(builder, &format!("{name}.acc"), u.clone(), window);
            let accumulator = sum + biases.get(i).cloned().unwrap_or_default();
            let log_size = matrix.log_size(builder);
            require_wrapped(builder, accumulator, gate, rule.gates.shift, log_size);
            columns[i].push(gate);
        }
    }
    columns.into_iter().map(RowSource::new).collect()
}

/// How strongly the rows of an aligned block write.
pub(super) struct Strength {
    /// The factor on what the state already predicts.
    pub of_prediction: u32,
    /// The limbs of the factor on the value, which includes the head's gain.
    pub of_value: [u32; 2],
}

/// The gates and the clock of one set of value heads.
pub(super) struct HeadGates {
    set: usize,
    /// The projections for the decay and for the strength, in each token block.
    inputs: [RowSource; 2],
    /// The part of the decay that the clock has not counted yet, in each aligned block.
    pub fraction: RowSource,
    /// The decay since the chunk's start, in 1/1024 nats.
    pub clock: RowSource,
    offset: Expr,
    gain: Expr,
}

impl HeadGates {
    /// Adds the clock's columns in all aligned blocks.
    pub(crate) fn new(
        builder: &mut Builder,
        layout: &Layout<'_>,
        set: usize,
        inputs: [RowSource; 2],
    ) -> Self {
        let log_size = layout.head_vars();
        let add_columns = |block: usize| {
            let name = format!("delta.{set}.{block}");
            let fraction = builder.bound_column(&format!("{name}.fraction"), log_size, STEP_WINDOW);
            let clock = builder.column(&format!("{name}.clock"), log_size);
            // By induction over a chunk, because `tick` bounds every step.
            builder.assume_window(clock, CLOCK_WINDOW);
            (fraction, clock)
        };
        let (fractions, clocks): (Vec<u32>, Vec<u32>) =
            (0..layout.maps.len()).map(add_columns).unzip();
        let heads = heads_of(layout.rule, set);
        Self {
            set,
            inputs,
            fraction: RowSource::new(fractions),
            clock: RowSource::new(clocks),
            offset: head_constants(builder, heads, |head| head.offset.cast_signed()),
            gain: head_constants(builder, heads, |head| head.gain.cast_signed()),
        }
    }

    /// Adds the equations of one aligned block.
    pub(crate) fn build(
        &mut self,
        builder: &mut Builder,
        layout: &Layout<'_>,
        name: &str,
        block: usize,
    ) -> Strength {
        let log_size = layout.head_vars();
        // Every token row has one aligned row, so the lookups of a copy bound its original too.
        let [decay, strength] = [0, 1].map(|kind| {
            if layout.rows.is_in_place() {
                return self.inputs[kind].column(block);
            }
            let products = self.inputs[kind].pick(builder, &layout.maps[block].back[0]);
            copy(
                builder,
                &format!("{name}.gate{kind}"),
                products,
                log_size,
                WINDOW,
            )
        });
        self.tick(builder, layout, name, block, decay);

        let [sigmoid, of_prediction] =
            ["sigmoid", "strength"].map(|part| builder.column(&format!("{name}.{part}"), log_size));
        let table = strength_table(builder, layout.rule.gates.fraction);
        let tuple = [strength, sigmoid, of_prediction].map(Expr::col);
        builder.lookup(table, tuple.into(), log_size, false);
        // The product has 30 bits, because the sigmoid is at most 2^20 and the gain below 2^10.
        let high_bits = 30 - GAIN_SHIFT - usize::from(LIMB_BITS);
        let of_value = [(0, LIMB_BITS.into()), (1, high_bits)].map(|(limb, bits)| {
            builder.bound_column(
                &format!("{name}.gain{limb}"),
                log_size,
                (0, (1 << bits) - 1),
            )
        });
        let rounded = Expr::weighted([(of_value[0], 1), (of_value[1], 1 << LIMB_BITS)]);
        let remainder = self.gain.clone() * Expr::col(sigmoid)
            + Expr::constant(1 << (GAIN_SHIFT - 1))
            - rounded.scale(1 << GAIN_SHIFT);
        builder.virtual_range(
            &format!("{name}.gain"),
            remainder,
            GAIN_SHIFT,
            log_size,
            &[],
        );
        Strength {
            of_prediction,
            of_value,
        }
    }

    /// Advances the clock by each row's decay, and carries the fraction of a step to the next row.
    fn tick(
        &mut self,
        builder: &mut Builder,
        layout: &Layout<'_>,
        name: &str,
        block: usize,
        gate: u32,
    ) {
        let log_size = layout.head_vars();
        let maps = &layout.maps[block];
        let slowness = builder.column(&format!("{name}.slowness"), log_size);
        let table = slowness_table(builder, layout.rule.gates.fraction);
        builder.lookup(
            table,
            [gate, slowness].map(Expr::col).into(),
            log_size,
            false,
        );
        let rate = builder.column(&format!("{name}.rate"), log_size);
        let table = rate_table(builder);
        let tuple = vec![Expr::col(slowness) + self.offset.clone(), Expr::col(rate)];
        builder.lookup_over_integers(name, table, tuple, log_size, None, &[]);

        let products = self.clock.pick(builder, &maps.previous_in_chunk);
        let before = total(
            builder,
            &format!("{name}.clock.before"),
            products,
            log_size,
            CLOCK_WINDOW,
        );
        let step = Expr::col(self.clock.column(block)) - before;
        builder.virtual_range(
            &format!("{name}.step"),
            step.clone(),
            DECAY_LOG,
            log_size,
            &[],
        );

        let mut products = self.fraction.pick(builder, &maps.previous);
        if let Some(cut) = layout.cuts.first().filter(|_| block == 0) {
            // A link's first row takes the fraction from row 0 and channel 0 of the inherited tail.
            let rule = layout.rule;
            let tail = cut.tails[rule.projected_ranges()[2].start + self.set];
            let point = join(&[
                kappa(0, TAIL_ROWS_LOG),
                rho(layout.row_log, rule.set_log()),
                kappa(TAIL_ROWS_LOG, rule.dim_log()),
            ]);
            let vars = TAIL_ROWS_LOG + rule.dim_log();
            let factors = vec![
                builder.selection(vars, vec![(0, 0)]),
                claim_at(builder, tail, point),
            ];
            products.push((vars, factors));
        }
        let carried = total(
            builder,
            &format!("{name}.fraction.before"),
            products,
            log_size,
            STEP_WINDOW,
        );
        let balance = carried + Expr::col(rate)
            - step.scale(1 << DECAY_LOG)
            - Expr::col(self.fraction.column(block));
        // Both sides have 28 bits, because the lookup above bounds the step.
        builder.constrain_within(
            &format!("{name}.tick"),
            balance,
            log_size,
            symmetric(1 << 28),
        );
    }
}
