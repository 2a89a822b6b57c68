//! Runs the experts of a mixture. The rows of all slots form one array, and one product covers all
//! experts, so the number of launches depends on neither.

use super::super::gather::{NO_INDEX, Selection};
use super::router::Routes;
use super::{Cells, Int16Pass, LIMBS, u32_arg, u64_arg};
use crate::backend::multiply::Routing;
use crate::device::{Arg, Device};
use bytemuck::cast_slice;
use obelysk_protocol::circuit::TokenBlocks;
use obelysk_protocol::circuit::descriptor::{Experts, FeatureMatrix, Int16Layer};
use obelysk_protocol::circuit::int16::{MASS_LOG, WEIGHTED_FRACTION_LOG};

// `experts.cu` repeats this constant.
const _: () = assert!(WEIGHTED_FRACTION_LOG == 4);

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
}

impl<'a, D: Device> Mixture<'_, '_, 'a, D> {
    /// Returns the inputs of the down projections.
    fn inner_values(&mut self, normed: &Cells<D>) -> Option<Cells<D>> {
        let layer = self.params;
        let weights = Some(&self.routes.weights);
        let [mut gate, mut up] = self.project_gate_and_up(normed)?;
        if self.spec.scales_input {
            gate = self.slots().coarsen(&gate, weights, MASS_LOG);
            self.write(&gate, "inner", &[".scaled"], 0)?;
        }
        if let Some([min, max]) = self.spec.up_clamp {
            let table: Vec<i32> = (i16::MIN..=i16::MAX)
                .map(|y| y.max(min).min(max).into())
                .collect();
            up = self.layer.pass.apply_table(&up, &table)?;
            self.write(&up, "inner", &[".clamped"], 0)?;
        }
        let activation = self.layer.activate(layer, &gate)?;
        self.write(&activation, "inner", &[".g"], 0)?;
        let coarse = self
            .slots()
            .coarsen(&activation, None, WEIGHTED_FRACTION_LOG);
        self.write(&coarse, "inner", &[".coarse"], 0)?;
        let weighted = self
            .slots()
            .coarsen(&up, weights, MASS_LOG - WEIGHTED_FRACTION_LOG);
        self.write(
            &weighted,
            "inner",
            &[".fraction", ".whole"],
            WEIGHTED_FRACTION_LOG as u8,
        )?;
        let args = [
            activation.arg(),
            coarse.arg(),
            weighted.arg(),
            Arg::U32(layer.gated?.into()),
        ];
        let inner = self.layer.compute_cells("expert_gate_cells", up.len, &args);
        self.write(&inner, "inner", &LIMBS, layer.down.low)?;
        Some(inner)
    }

    fn project_gate_and_up(&mut self, normed: &Cells<D>) -> Option<[Cells<D>; 2]> {
        let routes = self.routes;
        let rows = self.layer.rows();
        let row_of = |&route: &u32| {
            if route == NO_INDEX {
                route
            } else {
                route % rows as u32
            }
        };
        let sources: Vec<u32> = routes.grouped.iter().map(row_of).collect();
        let grouped = self.multiply_next(2, &self.sum_rows(normed, rows, &sources, 1), 1)?;
        let acc = self.sum_rows(&grouped, routes.grouped.len(), &routes.columns, 1);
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
        let y = self.slots().round(acc, &[]);
        if let Some(matrix) = self.layer.matrix_index(biases) {
            let experts = &self.routes.experts;
            let selection = Selection {
                matrix,
                factor: 1,
                inputs: experts.clone(),
            };
            let biases = self.layer.pass.gather(&[selection], experts.len())?;
            self.write(&biases, name, &[".bias"], 0)?;
            let args = [biases.arg(), Arg::U32(0), y.len_arg(), y.arg()];
            self.layer
                .pass
                .backend
                .launch_over("add_cells", y.len as u64, &args);
        }
        self.write(acc, name, &[".acc"], 0)?;
        self.write(&y, name, &[".y"], 0)?;
        Some(y)
    }

    fn project_down(&mut self, inner: &Cells<D>) -> Option<Cells<D>> {
        let Routes {
            columns, grouped, ..
        } = self.routes;
        let acc = self.multiply_next(1, &self.sum_rows(inner, columns.len(), grouped, 1), 2)?;
        Some(self.sum_rows(&acc, grouped.len(), columns, self.spec.active as usize))
    }

    /// Multiplies the next `count` matrices by `x`, whose routes are grouped by expert. `x` is
    /// split into the down projection's limbs if `limbs` is 2.
    fn multiply_next(&mut self, count: usize, x: &Cells<D>, limbs: usize) -> Option<Cells<D>> {
        let columns = self.routes.grouped.len();
        let inputs = x.len / columns;
        let routing = Routing {
            inputs,
            first_inputs: &self.routes.first_inputs(inputs).repeat(limbs),
        };
        let low_bits = self.params.down.low;
        let pass = &mut *self.layer.pass;
        let x = pass.limb_inputs(x, columns, limbs, low_bits);
        let matrices = pass.take_matrices(count)?;
        pass.multiply(&matrices, Some(routing), &x, limbs * columns)
    }

    /// Returns an array whose rows are sums of `terms` of the `source_rows` rows of `x`. `sources`
    /// lists the first term of every row, then the second, and so on.
    fn sum_rows(
        &self,
        x: &Cells<D>,
        source_rows: usize,
        sources: &[u32],
        terms: usize,
    ) -> Cells<D> {
        let rows = sources.len() / terms;
        // Routes may be hidden, so they stay out of the cache of constants.
        let sources = self.layer.pass.backend.upload(cast_slice(sources));
        let args = [
            x.arg(),
            u64_arg(source_rows),
            sources.arg(),
            u32_arg(terms),
            u64_arg(rows),
        ];
        self.layer
            .compute_cells("sum_rows", x.len / source_rows * rows, &args)
    }

    /// Switches to arrays that have the blocks of one slot after another.
    fn slots(&mut self) -> Int16Pass<'_, 'a, D> {
        let blocks = self.layer.blocks;
        self.layer.with_blocks(TokenBlocks {
            count: self.spec.active as usize * blocks.count,
            ..blocks
        })
    }

    /// Writes `x` to the columns of every slot, with a limb of `bits` bits for each suffix.
    fn write(&mut self, x: &Cells<D>, name: &str, suffixes: &[&str], bits: u8) -> Option<()> {
        let names: Vec<String> = (0..self.spec.active)
            .map(|slot| format!("slot{slot}.{name}"))
            .collect();
        let blocks = self.layer.existing_blocks_of(&names, suffixes[0]);
        self.slots().write_limbs(x, &blocks, suffixes, bits)
    }
}
