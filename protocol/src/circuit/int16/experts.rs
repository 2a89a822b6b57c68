//! Builds a mixture of experts up to the inputs of its down projection.
//!
//! Tokens are never permuted, so the circuit does not depend on their routes. Each slot has the
//! columns of one gated feed-forward block, and its one-hot column picks the expert's weights
//! inside a *routed product*:
//!
//! `A(t, n) = sum_(c, e, t') eq(t, t') selected(t', e) input(t', c) W(c, e, n)`.
//!
//! The slot's weight multiplies the up projection, so that all slots add up in the accumulators of
//! one down projection.

use super::super::builder::Builder;
use super::super::descriptor::{FeatureMatrix, Int16Layer};
use super::super::expr::Expr;
use super::super::segment::{Eval, Factor, log2_ceil};
use super::super::shape::{Blocks, Logical, join, kappa, rho};
use super::super::table::{Field, RowIndex, Table, TableColumn};
use super::Context;
use super::features::{DeclaredLayer, DeclaredMatrix};
use super::feed_forward::round_product;
use super::projection::{Projection, ProjectionInput, WINDOW};
use super::residual::BranchInput;
use super::router::{Router, Slot};
use super::softmax::MASS_LOG;
use std::sync::Arc;

/// Number of fractional bits that the up projection keeps after it is weighted.
pub const WEIGHTED_FRACTION_LOG: usize = 4;
/// Number of bits that are rounded off the product of a weight and the up projection.
const WEIGHTED_SHIFT: usize = MASS_LOG - WEIGHTED_FRACTION_LOG;
/// Tag of the experts' activation table.
const TAG_ACTIVATION: u32 = 451;
/// Tag of the table of pairs (remainder, fraction).
const TAG_FRACTION: u32 = 452;
/// Tag of the table that clamps the up projection.
const TAG_CLAMP: u32 = 453;

/// Returns the activation at the scale at which it multiplies the weighted up projection's
/// fractional bits.
#[must_use]
#[inline]
pub const fn coarse_activation(activation: i32) -> i32 {
    activation.wrapping_add(1 << (WEIGHTED_FRACTION_LOG - 1)) >> WEIGHTED_FRACTION_LOG
}

/// Adds the router and the experts, and returns the down projection's inputs for each token block.
/// `u` holds the normalised residual stream of each token block, and `claims` the claims on it that
/// a dense projection reads. Returns `None` for a layer without experts.
pub(super) fn build(
    builder: &mut Builder,
    context: &Context<'_>,
    declared: &DeclaredLayer<'_>,
    u: &[Logical],
    claims: &[Factor],
) -> Option<Vec<BranchInput>> {
    let layer = declared.spec;
    let experts = layer.features.experts?;
    let router = declared.matrix(FeatureMatrix::Router)?;
    let model = context.model;
    let blocks = Blocks::of(layer.inner_width(model) as usize);
    let log_size = context.tokens.log + blocks.log;
    let stacked_inputs = layer.feed_forward_sides(model)[0].inputs;
    let gate = Projection::new(builder, stacked_inputs, blocks, &[]);
    let up = Projection::new(builder, stacked_inputs, blocks, &[]);
    let router = Router::new(builder, experts, router, &layer.features);
    let [stream_axes, inner_axes] =
        [model.width, layer.inner_width(model)].map(|channels| RoutedAxes {
            channel_log: log2_ceil(channels as usize),
            expert_log: log2_ceil(experts.padded_count()),
            token_log: context.tokens.log,
        });
    let mut out = Vec::new();
    for (t, u) in u.iter().enumerate() {
        let slots = router.route(builder, context, t, claims[t].clone());
        let u = stream_axes.claim_input(builder, &format!("routed.{t}"), u);
        let first = t * blocks.count;
        let mut down_inputs = [Vec::new(), Vec::new()];
        for (index, slot) in slots.iter().enumerate() {
            let name = format!("slot{index}");
            let route = stream_axes.claim_route(builder, &format!("{name}.{t}.in"), slot);
            let input = ProjectionInput::Routed(vec![stream_axes.factors(&route, &u)]);
            let expert = declared
                .blocks(FeatureMatrix::GateBias)
                .next()
                .map(|biases| {
                    stream_axes.claim_expert(builder, &format!("{name}.{t}.expert"), slot, biases)
                });
            let mut project = |projection: &Projection, name: String, kind: FeatureMatrix| {
                let bias = |(block, i): (DeclaredMatrix, usize)| {
                    Some(block.sum(
                        builder,
                        &format!("{name}.{i}.bias"),
                        expert.clone()?,
                        WINDOW,
                    ))
                };
                let biases: Vec<Expr> = declared
                    .blocks(kind)
                    .zip(first..)
                    .filter_map(bias)
                    .collect();
                projection.project_with_offsets(builder, &name, &input, first, &biases)
            };
            let gate = project(&gate, format!("{name}.gate"), FeatureMatrix::GateBias);
            let up = project(&up, format!("{name}.up"), FeatureMatrix::UpBias);
            let limbs: Vec<[u32; 2]> = (0..blocks.count)
                .map(|i| {
                    let name = format!("{name}.inner.{}", first + i);
                    let gate = if experts.scales_input {
                        scale_gate(builder, &name, gate[i], slot, log_size)
                    } else {
                        gate[i]
                    };
                    let up = experts.up_clamp.map_or(up[i], |limits| {
                        clamp(builder, &name, up[i], limits, log_size)
                    });
                    weighted_product(builder, layer, &name, gate, up, slot, log_size)
                })
                .collect();
            let route = inner_axes.claim_route(builder, &format!("{name}.{t}.out"), slot);
            for (limb, down_input) in down_inputs.iter_mut().enumerate() {
                let inner = Logical {
                    blocks: limbs.iter().map(|limbs| limbs[limb]).collect(),
                    lo: log_size,
                    hi: blocks.hi(),
                };
                let inner = inner_axes.claim_input(builder, &format!("{name}.{t}.{limb}"), &inner);
                down_input.push(inner_axes.factors(&route, &inner));
            }
        }
        out.push(BranchInput {
            limbs: down_inputs.map(ProjectionInput::Routed),
        });
    }
    Some(out)
}

/// The variables that a routed product sums over, in this order.
struct RoutedAxes {
    channel_log: usize,
    expert_log: usize,
    token_log: usize,
}

impl RoutedAxes {
    const fn first_token_var(&self) -> usize {
        self.channel_log + self.expert_log
    }

    /// Adds the claim on `input(t', c)`.
    fn claim_input(&self, builder: &mut Builder, name: &str, input: &Logical) -> Factor {
        let tokens = kappa(self.first_token_var(), self.token_log);
        builder.claim(name, input.at(&join(&[tokens, kappa(0, self.channel_log)])))
    }

    /// Adds the claim on `selected(t', e)`.
    fn claim_route(&self, builder: &mut Builder, name: &str, slot: &Slot) -> Factor {
        let tokens = kappa(self.first_token_var(), self.token_log);
        let eval = Eval {
            blocks: vec![slot.selected],
            lo: join(&[tokens, kappa(self.channel_log, self.expert_log)]),
            hi: Vec::new(),
        };
        builder.claim(name, eval)
    }

    /// Adds the claim on `selected(rho_t, e)` that picks each token's input of a matrix of biases.
    /// It is zero for inputs beyond the experts.
    fn claim_expert(
        &self,
        builder: &mut Builder,
        name: &str,
        slot: &Slot,
        biases: DeclaredMatrix,
    ) -> Factor {
        let eval = Eval {
            blocks: vec![slot.selected],
            lo: join(&[rho(0, self.token_log), kappa(0, self.expert_log)]),
            hi: kappa(self.expert_log, biases.input_vars() - self.expert_log),
        };
        builder.claim(name, eval)
    }

    /// Returns the factors of a routed product, without the weights.
    fn factors(&self, route: &Factor, input: &Factor) -> [Factor; 3] {
        let same_token = Factor::Eq {
            offset: self.first_token_var(),
            coords: rho(0, self.token_log),
        };
        [same_token, route.clone(), input.clone()]
    }
}

/// Adds `floor((w y + 2^14) / 2^15)` for the slot's weight w and the gate projection y.
fn scale_gate(builder: &mut Builder, name: &str, gate: u32, slot: &Slot, log_size: usize) -> u32 {
    let name = format!("{name}.scaled");
    let scaled = builder.bound_column(&name, log_size, WINDOW);
    let remainder = Expr::col(slot.weight) * Expr::col(gate) + Expr::constant(1 << (MASS_LOG - 1))
        - Expr::col(scaled).scale(1 << MASS_LOG);
    let range = builder.range_table(MASS_LOG);
    builder.lookup_over_integers(&name, range, vec![remainder], log_size, None, &[]);
    scaled
}

/// Adds the up projection clamped to `[min, max]`, by a table of all its values.
fn clamp(builder: &mut Builder, name: &str, up: u32, [min, max]: [i16; 2], log_size: usize) -> u32 {
    let offset = WINDOW.0;
    let table = builder.table("clamp", TAG_CLAMP, 16, RowIndex::First { offset }, || {
        let values = (i16::MIN..=i16::MAX).map(|y| y.max(min).min(max).into());
        vec![
            TableColumn::Identity { offset },
            TableColumn::Function(Arc::new(values.collect())),
        ]
    });
    let clamped = builder.column(&format!("{name}.clamped"), log_size);
    builder.lookup(table, [up, clamped].map(Expr::col).into(), log_size, false);
    clamped
}

/// Adds the product of the gate's activation, the up projection and the slot's weight, and returns
/// its limbs.
///
/// Weighting makes the up projection small, so it keeps four fractional bits. A product with all 20
/// bits would wrap mod p, so the fraction multiplies a coarser copy of the activation.
fn weighted_product(
    builder: &mut Builder,
    layer: &Int16Layer,
    name: &str,
    gate: u32,
    up: u32,
    slot: &Slot,
    log_size: usize,
) -> [u32; 2] {
    let [activation, coarse, fraction] =
        ["g", "coarse", "fraction"].map(|s| builder.column(&format!("{name}.{s}"), log_size));
    let table = activation_table(builder, layer);
    builder.lookup(
        table,
        [gate, activation, coarse].map(Expr::col).into(),
        log_size,
        false,
    );
    let whole = builder.bound_column(&format!("{name}.whole"), log_size, WINDOW);
    // The lookup below enforces this range.
    builder.assume_window(fraction, (0, (1 << WEIGHTED_FRACTION_LOG) - 1));
    let remainder = Expr::col(slot.weight) * Expr::col(up)
        + Expr::constant(1 << (WEIGHTED_SHIFT - 1))
        - Expr::weighted([(whole, 1 << MASS_LOG), (fraction, 1 << WEIGHTED_SHIFT)]);
    let table = fraction_table(builder);
    let pair = vec![remainder, Expr::col(fraction)];
    builder.lookup_over_integers(
        &format!("{name}.weighted"),
        table,
        pair,
        log_size,
        None,
        &[],
    );
    let product =
        Expr::col(activation) * Expr::col(whole) + Expr::col(coarse) * Expr::col(fraction);
    // `features::check` has made sure that the block is gated.
    let shift = layer.gated.map_or(1, usize::from);
    round_product(
        builder,
        name,
        product,
        shift,
        layer.down.low.into(),
        log_size,
    )
}

/// Returns the table of the activation and its coarse copy.
fn activation_table(builder: &mut Builder, layer: &Int16Layer) -> usize {
    let offset = WINDOW.0;
    builder.table(
        "activation.experts",
        TAG_ACTIVATION,
        16,
        RowIndex::First { offset },
        || {
            let values = &layer.activation;
            let coarse = values.iter().copied().map(coarse_activation).collect();
            vec![
                TableColumn::Identity { offset },
                TableColumn::Function(Arc::new(values.to_vec())),
                TableColumn::Function(Arc::new(coarse)),
            ]
        },
    )
}

/// Returns the table of all pairs of an 11-bit remainder and a 4-bit fraction.
fn fraction_table(builder: &mut Builder) -> usize {
    let bits = |from: usize, len: usize| {
        (
            0,
            vec![Field {
                from: from as u8,
                len: len as u8,
                scale: 1,
            }],
        )
    };
    let (index, columns) = Table::of_fields(&[
        bits(0, WEIGHTED_SHIFT),
        bits(WEIGHTED_SHIFT, WEIGHTED_FRACTION_LOG),
    ]);
    builder.table("fraction", TAG_FRACTION, MASS_LOG, index, || columns)
}
