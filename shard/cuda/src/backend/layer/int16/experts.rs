//! Runs the experts of a mixture. The rows of all slots form one array, and one product covers all
//! experts, so the number of launches depends on neither.

use super::super::gather::Selection;
use super::router::Routes;
use super::{Cells, Int16Pass, NULL, u32_arg, u64_arg};
use crate::backend::multiply::{Activations, Routing};
use crate::device::{Arg, Device};
use bytemuck::cast_slice;
use obelysk_protocol::circuit::TokenBlocks;
use obelysk_protocol::circuit::descriptor::{Experts, FeatureMatrix, Int16Layer};
use obelysk_protocol::circuit::int16::{MASS_LOG, WEIGHTED_FRACTION_LOG};

// `experts.cu` repeats these constants.
const _: () = assert!(MASS_LOG == 15 && WEIGHTED_FRACTION_LOG == 4);

/// Column suffixes for an inner channel, in the order of `expert_gate_cells`.
const INNER_COLUMNS: [&str; 8] = [
    ".0",
    ".1",
    ".g",
    ".coarse",
    ".fraction",
    ".whole",
    ".scaled",
    ".clamped",
];

/// The forward pass of a mixture whose routes are known. Its arrays have a row for each route.
struct Mixture<'m, 'r, 'a, D: Device> {
    layer: &'m mut Int16Pass<'r, 'a, D>,
    params: &'m Int16Layer,
    spec: Experts,
    routes: &'m Routes<D>,
}

impl<D: Device> Int16Pass<'_, '_, D> {
    /// Runs the router and the experts, and returns the accumulators of their down projections,
    /// summed over each row's slots.
    pub(super) fn mixture(
        &mut self,
        params: &Int16Layer,
        spec: Experts,
        normed: &Cells<D>,
    ) -> Option<Cells<D>> {
        let routes = &self.route(&params.features, spec, normed)?;
        let mut mixture = Mixture {
            layer: self,
            params,
            spec,
            routes,
        };
        let inner = mixture.inner_values(normed)?;
        mixture.project_down(&inner)
    }

    /// Returns the sum of each current row's routes. Those of `x` are grouped by expert.
    fn sum_routes(&self, x: &Cells<D>, routes: &Routes<D>) -> Cells<D> {
        // Routes may be hidden, so they stay out of the cache of constants.
        let columns = self.pass.backend.upload(cast_slice(&routes.columns));
        let source_rows = routes.grouped.len();
        let terms = u32_arg(routes.columns.len() / self.rows());
        let args = [x.arg(), u64_arg(source_rows), columns.arg(), terms];
        self.compute_runs("sum_rows", x.len / source_rows * self.rows(), &[&args])
    }
}

impl<'a, D: Device> Mixture<'_, '_, 'a, D> {
    /// Returns the inputs of the down projections.
    fn inner_values(&mut self, normed: &Cells<D>) -> Option<Cells<D>> {
        let layer = self.params;
        let [gate, up] = self.project_gate_and_up(normed)?;
        let [least, most] =
            (self.spec.up_clamp).map_or([i32::MIN, i32::MAX], |range| range.map(i32::from));
        let weighting = [
            self.routes.weights.arg(),
            Arg::U32(self.spec.scales_input.into()),
            Arg::U32(least.cast_unsigned()),
            Arg::U32(most.cast_unsigned()),
            u32_arg(self.layer.rows()),
        ];
        let mut slots = self.slots();
        let targets = slots.take_named("inner", &INNER_COLUMNS, up.len)?;
        let (_table, activation) = slots.activation_args(layer, layer.down.low)?;
        let args: [&[Arg]; 4] = [
            &[gate.arg(), up.arg()],
            &activation,
            &weighting,
            &targets.args(),
        ];
        Some(slots.compute_runs("expert_gate_cells", up.len, &args))
    }

    fn project_gate_and_up(&mut self, normed: &Cells<D>) -> Option<[Cells<D>; 2]> {
        let routes = self.routes;
        let rows = self.layer.rows();
        // A padding column may read any row.
        let sources: Vec<u32> = routes
            .grouped
            .iter()
            .map(|route| route % rows as u32)
            .collect();
        let grouped = self.multiply_next(2, normed.activations(rows, 1, 0), &sources)?;
        let acc = self.slots().sum_routes(&grouped, routes);
        drop(grouped);
        let len = acc.len / 2;
        Some([
            self.finish_projection("gate", &acc.slice(0, len), FeatureMatrix::GateBias)?,
            self.finish_projection("up", &acc.slice(len, len), FeatureMatrix::UpBias)?,
        ])
    }

    /// Rounds a projection, adds the experts' biases if they have any, and writes its columns.
    fn finish_projection(
        &mut self,
        name: &str,
        acc: &Cells<D>,
        biases: FeatureMatrix,
    ) -> Option<Cells<D>> {
        let Some(matrix) = self.layer.matrix_index(biases) else {
            return self.slots().round_projection(name, acc, NULL, NULL);
        };
        let experts = &self.routes.experts;
        let selection = Selection {
            matrix,
            factor: 1,
            inputs: experts.clone(),
        };
        let biases = self.layer.pass.gather(&[selection], experts.len())?;
        self.slots().write_column(&biases, name, ".bias")?;
        self.slots().round_projection(name, acc, NULL, biases.arg())
    }

    fn project_down(&mut self, inner: &Cells<D>) -> Option<Cells<D>> {
        let routes = self.routes;
        let x = inner.activations(routes.columns.len(), 2, self.params.down.low);
        let acc = self.multiply_next(1, x, &routes.grouped)?;
        Some(self.layer.sum_routes(&acc, routes))
    }

    /// Multiplies the next `count` matrices by the rows `sources` of `x`, which are grouped by expert.
    fn multiply_next(
        &mut self,
        count: usize,
        x: Activations<'_, D>,
        sources: &[u32],
    ) -> Option<Cells<D>> {
        let routing = Routing {
            inputs: x.channels,
            first_inputs: &self.routes.first_inputs(x.channels).repeat(x.limbs),
        };
        let pass = &mut *self.layer.pass;
        let matrices = pass.take_matrices(count)?;
        let sources = Some(sources);
        pass.multiply(&matrices, Some(routing), &Activations { sources, ..x })
    }

    /// Switches to arrays that have the blocks of one slot after another.
    fn slots(&mut self) -> Int16Pass<'_, 'a, D> {
        let blocks = self.layer.blocks;
        let count = self.spec.active as usize * blocks.count;
        Int16Pass {
            slots: self.spec.active,
            ..self.layer.with_blocks(TokenBlocks { count, ..blocks })
        }
    }
}
