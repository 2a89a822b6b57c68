//! Runs a mixture of experts, for both the forward pass and generation.
//!
//! Rows are grouped by expert, so each expert's weights are read once and those of unused experts
//! not at all. All values are indexed by `[channel][row]`.

use super::super::products::StackedProducts;
use super::feature_trace::{ExpertsTrace, GroupsTrace, SlotTrace};
use super::features::coarsen;
use super::forward::{activate, add_biases, round_accumulator, split_limbs};
use super::routing::route;
use super::trace::ProjectionTrace;
use crate::weights::LayerMatrices;
use obelysk_parallel::prelude::*;
use obelysk_protocol::circuit::descriptor::{Experts, FeatureMatrix, Int16Layer};
use obelysk_protocol::circuit::int16::{MASS_LOG, WEIGHTED_FRACTION_LOG, coarse_activation};

/// A row's use of an expert.
#[derive(Clone, Copy)]
struct Route {
    expert: usize,
    row: usize,
    slot: usize,
    weight: i32,
}

/// The values of one expert, with one column for each of its routes.
struct ExpertBatch {
    routes: Vec<Route>,
    values: SlotTrace,
    /// The down projection's accumulators, indexed by `[channel][limb][route]`.
    down: Vec<i32>,
}

/// The result of a mixture of experts.
pub(super) struct Mixture {
    experts: Experts,
    rows: usize,
    width: usize,
    router: Vec<i32>,
    lambda: Vec<i32>,
    groups: Vec<GroupsTrace>,
    batches: Vec<ExpertBatch>,
}

impl Mixture {
    /// Routes the `rows` rows of the normalised stream `u`, and runs their experts.
    pub(crate) fn run<M: Sync>(
        layer: &Int16Layer,
        experts: Experts,
        matrices: &LayerMatrices<'_, M>,
        products: &impl StackedProducts<M>,
        u: &[i16],
        rows: usize,
    ) -> Self {
        let mut router = products.product_from(matrices.feature(FeatureMatrix::Router), 0, u, rows);
        router.truncate(experts.padded_count() * rows);
        let features = &layer.features;
        add_biases(&mut router, &features.router_bias, rows, rows);
        let mut routes = vec![Vec::new(); experts.count as usize];
        let mut lambda = Vec::new();
        let mut groups = Vec::new();
        for row in 0..rows {
            let logits: Vec<i32> = (0..routes.len())
                .map(|expert| router[expert * rows + row] >> Experts::LOGIT_DROP_LOG)
                .collect();
            let token = route(experts, features.sigmoid_routing.as_ref(), &logits);
            for (slot, (&expert, weight)) in token.experts.iter().zip(token.weights).enumerate() {
                routes[expert].push(Route {
                    expert,
                    row,
                    slot,
                    weight,
                });
            }
            lambda.push(token.lambda);
            groups.extend(token.groups);
        }
        routes.retain(|routes| !routes.is_empty());
        let batches = routes
            .into_par_iter()
            .map(|routes| run_expert(layer, experts, matrices, products, routes, u, rows))
            .collect();
        Self {
            experts,
            rows,
            width: u.len() / rows,
            router,
            lambda,
            groups,
            batches,
        }
    }

    /// Returns the down projection's accumulators, summed over each row's experts and indexed by
    /// `[channel][limb][row]`.
    pub(crate) fn accumulators(&self) -> Vec<i32> {
        let mut sums = vec![0i32; 2 * self.width * self.rows];
        for batch in &self.batches {
            let lines = batch.down.chunks_exact(batch.routes.len());
            for (sums, line) in sums.chunks_exact_mut(self.rows).zip(lines) {
                for (route, &value) in batch.routes.iter().zip(line) {
                    sums[route.row] = sums[route.row].wrapping_add(value);
                }
            }
        }
        sums
    }

    /// Returns the activations of the rows that `is_wanted` selects.
    pub(crate) fn activations(
        &self,
        is_wanted: impl Fn(usize) -> bool,
    ) -> impl Iterator<Item = i32> {
        let wanted = self
            .row_activations()
            .filter(move |&(row, _)| is_wanted(row));
        wanted.map(|(_, activation)| activation)
    }

    /// Returns all activations, each with its row.
    pub(crate) fn row_activations(&self) -> impl Iterator<Item = (usize, i32)> {
        self.batches
            .iter()
            .flat_map(|batch| batch.values.act.iter().zip(batch.routes.iter().cycle()))
            .map(|(&activation, route)| (route.row, activation))
    }

    /// Regroups the values by slot.
    pub(crate) fn into_trace(self) -> ExpertsTrace {
        let slot_trace = |slot: usize| SlotTrace {
            expert: self.gather(slot, |values| &values.expert),
            weight: self.gather(slot, |values| &values.weight),
            gate: ProjectionTrace {
                acc: self.gather(slot, |values| &values.gate.acc),
                y: self.gather(slot, |values| &values.gate.y),
            },
            biases: [
                self.gather(slot, |values| &values.biases[0]),
                self.gather(slot, |values| &values.biases[1]),
            ],
            scaled: self.gather(slot, |values| &values.scaled),
            clamped: self.gather(slot, |values| &values.clamped),
            act: self.gather(slot, |values| &values.act),
            up: ProjectionTrace {
                acc: self.gather(slot, |values| &values.up.acc),
                y: self.gather(slot, |values| &values.up.y),
            },
            weighted: self.gather(slot, |values| &values.weighted),
            inner: self.gather(slot, |values| &values.inner),
        };
        let slots = (0..self.experts.active as usize)
            .into_par_iter()
            .map(slot_trace)
            .collect();
        ExpertsTrace {
            router: self.router,
            lambda: self.lambda,
            groups: self.groups,
            slots,
        }
    }

    /// Collects one field of a slot from the experts that its rows use.
    fn gather<T: Copy + Default>(&self, slot: usize, field: fn(&SlotTrace) -> &Vec<T>) -> Vec<T> {
        let mut out = Vec::new();
        for ExpertBatch { routes, values, .. } in &self.batches {
            let columns: Vec<usize> = (0..routes.len())
                .filter(|&i| routes[i].slot == slot)
                .collect();
            let lines = field(values).chunks_exact(routes.len());
            out.resize(lines.len() * self.rows, T::default());
            for (out, line) in out.chunks_exact_mut(self.rows).zip(lines) {
                for &column in &columns {
                    out[routes[column].row] = line[column];
                }
            }
        }
        out
    }
}

/// Runs the expert that all of `routes` lead to.
fn run_expert<M>(
    layer: &Int16Layer,
    experts: Experts,
    matrices: &LayerMatrices<'_, M>,
    products: &impl StackedProducts<M>,
    routes: Vec<Route>,
    u: &[i16],
    rows: usize,
) -> ExpertBatch {
    let expert = routes[0].expert;
    let count = routes.len();
    let multiply = |matrix: &M, x: &[i16], columns: usize| {
        products.product_from(
            matrix,
            expert * Experts::stride(x.len() / columns),
            x,
            columns,
        )
    };
    let mut input = Vec::with_capacity(u.len() / rows * count);
    for line in u.chunks_exact(rows) {
        input.extend(routes.iter().map(|route| line[route.row]));
    }
    let biases = [FeatureMatrix::GateBias, FeatureMatrix::UpBias].map(|kind| {
        let mut cells = Vec::new();
        if experts.has_biases {
            let one_hot: Vec<i16> = (0..experts.padded_count())
                .map(|e| (e == expert).into())
                .collect();
            for bias in products.product_from(matrices.feature(kind), 0, &one_hot, 1) {
                cells.resize(cells.len() + count, bias);
            }
        }
        cells
    });
    let [gate, up] = [0, 1].map(|i| {
        let acc = multiply(&matrices.gate_and_up()[i], &input, count);
        let mut y: Vec<i16> = acc.iter().map(|&acc| round_accumulator(acc, 0)).collect();
        for (y, &bias) in y.iter_mut().zip(&biases[i]) {
            *y = y.wrapping_add(bias as i16);
        }
        ProjectionTrace { acc, y }
    });
    let weight: Vec<i32> = routes.iter().map(|route| route.weight).collect();
    let scaled: Option<Vec<i16>> = experts.scales_input.then(|| {
        let scale = |(&y, &weight): (&i16, &i32)| round_accumulator(weight * i32::from(y), 0);
        gate.y
            .iter()
            .zip(weight.iter().cycle())
            .map(scale)
            .collect()
    });
    let clamped: Option<Vec<i16>> =
        (experts.up_clamp).map(|[min, max]| up.y.iter().map(|&y| y.max(min).min(max)).collect());
    let gate_values = scaled.as_ref().unwrap_or(&gate.y);
    let up_values = clamped.as_ref().unwrap_or(&up.y);
    let act: Vec<i32> = gate_values.iter().map(|&y| activate(layer, y)).collect();
    let weigh = |(&y, &weight): (&i16, &i32)| {
        coarsen(
            weight * i32::from(y),
            (MASS_LOG - WEIGHTED_FRACTION_LOG) as u8,
        )
    };
    let weighted: Vec<i32> = up_values
        .iter()
        .zip(weight.iter().cycle())
        .map(weigh)
        .collect();
    let shift = layer.gated.unwrap_or(0);
    let inner: Vec<i32> = act
        .iter()
        .zip(&weighted)
        .map(|(&activation, &weighted)| coarsen(weighted_product(activation, weighted), shift))
        .collect();
    let down = multiply(
        matrices.down(),
        &split_limbs(&layer.down, &inner, count),
        2 * count,
    );
    let values = SlotTrace {
        expert: vec![expert as u32; count],
        weight,
        gate,
        biases,
        scaled: scaled.unwrap_or_default(),
        clamped: clamped.unwrap_or_default(),
        act,
        up,
        weighted,
        inner,
    };
    ExpertBatch {
        routes,
        values,
        down,
    }
}

/// Multiplies an activation by the weighted up projection, whose fractional bits meet a coarser
/// copy of the activation.
#[inline(always)]
const fn weighted_product(activation: i32, weighted: i32) -> i32 {
    let whole = weighted >> WEIGHTED_FRACTION_LOG;
    let fraction = weighted & ((1 << WEIGHTED_FRACTION_LOG) - 1);
    activation
        .wrapping_mul(whole)
        .wrapping_add(coarse_activation(activation) * fraction)
}
