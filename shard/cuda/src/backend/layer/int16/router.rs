//! Runs the router of a mixture of experts, and groups its routes by expert. A *route* is one slot
//! of one row; they are numbered slot by slot.

use super::super::column_store::block_names;
use super::super::gather::NO_INDEX;
use super::attention::{WEIGHT_COLUMNS, softmax_row_columns};
use super::{Cells, Int16Pass, NULL};
use crate::backend::launch::WARP_SIZE;
use crate::backend::multiply::ROUTED_COLUMNS;
use crate::device::{Arg, Device};
use obelysk_protocol::circuit::descriptor::{Experts, FeatureMatrix, LayerFeatures};
use obelysk_protocol::circuit::int16::{EXCLUDED_OFFSET, LOGIT_LOW_LOG, Mass};

// `experts.cu` repeats these constants.
const _: () = assert!(Experts::LOGIT_DROP_LOG == 10 && Experts::LOGIT_SCALE_LOG == 4);
const _: () =
    assert!(Experts::MAX_COUNT == 256 && LOGIT_LOW_LOG == 5 && EXCLUDED_OFFSET == 1 << 27);

/// The routes of a pass. Grouped by expert, they are the columns of the experts' matrix products.
pub(super) struct Routes<D: Device> {
    /// The expert of each route.
    pub experts: Vec<u32>,
    /// The weight of each route.
    pub weights: Cells<D>,
    /// The column of each route.
    pub columns: Vec<u32>,
    /// The route in each column. Every expert is padded with [`NO_INDEX`] to a multiple of
    /// [`ROUTED_COLUMNS`].
    pub grouped: Vec<u32>,
}

impl<D: Device> Routes<D> {
    /// Groups the routes. Returns `None` if one leads beyond the `count` experts.
    fn new(experts: Vec<u32>, weights: Cells<D>, count: usize) -> Option<Self> {
        let mut by_expert = vec![Vec::new(); count];
        for (route, &expert) in experts.iter().enumerate() {
            by_expert.get_mut(expert as usize)?.push(route);
        }
        let mut columns = vec![0; experts.len()];
        let mut grouped = Vec::new();
        for routes in by_expert {
            for route in routes {
                columns[route] = grouped.len() as u32;
                grouped.push(route as u32);
            }
            grouped.resize(grouped.len().next_multiple_of(ROUTED_COLUMNS), NO_INDEX);
        }
        Some(Self {
            experts,
            weights,
            columns,
            grouped,
        })
    }

    /// Returns the first input that every [`ROUTED_COLUMNS`] columns read in a matrix whose experts
    /// have `inputs` inputs each.
    pub(crate) fn first_inputs(&self, inputs: usize) -> Vec<u32> {
        let first_input =
            |&route: &u32| self.experts[route as usize] * Experts::stride(inputs) as u32;
        self.grouped
            .iter()
            .step_by(ROUTED_COLUMNS)
            .map(first_input)
            .collect()
    }
}

/// Returns the column suffixes for a token and an expert, in the order of `route_tokens`.
fn cell_suffixes(spec: Experts) -> Vec<String> {
    let ranking = [".logit.0", ".logit.1", ".key", ".unused", ".gap"];
    let selected = (0..spec.active).map(|slot| format!(".selected{slot}"));
    WEIGHT_COLUMNS
        .into_iter()
        .chain(ranking)
        .map(str::to_owned)
        .chain(selected)
        .collect()
}

/// Returns the column suffixes for a token, in the order of `route_tokens`.
fn token_suffixes(spec: Experts) -> Vec<String> {
    let mut suffixes = softmax_row_columns(|part| format!(".{part}"), spec.scales_input);
    for slot in 0..spec.active {
        suffixes.extend((slot > 0).then(|| format!(".gap{slot}")));
        suffixes.extend([format!(".key{slot}"), format!(".weight{slot}")]);
    }
    suffixes
}

impl<D: Device> Int16Pass<'_, '_, D> {
    /// Chooses each row's experts and writes the router's columns. The host waits for the choice.
    pub(super) fn route(
        &mut self,
        features: &LayerFeatures,
        spec: Experts,
        normed: &Cells<D>,
    ) -> Option<Routes<D>> {
        let rows = self.rows();
        let acc = self.multiply_feature(FeatureMatrix::Router, normed, 1, 0)?;
        self.write_column(&acc, "router", ".acc")?;
        let blocks = block_names("router", self.blocks.count);
        let cells = self.take_targets(&blocks, &cell_suffixes(spec), spec.padded_count() * rows)?;
        let tokens = self.take_targets(&blocks, &token_suffixes(spec), rows)?;
        let (_bias_buffer, bias) = self.upload_biases(&features.router_bias);
        let sigmoids = match &features.sigmoid_routing {
            Some(routing) => Some(self.sigmoid_routing(spec, routing, &acc, bias)?),
            None => None,
        };
        let [exp_at, exp_before] = self.exp_tables(Mass::Standard);
        let experts = self.pass.allocate_cells(spec.active as usize * rows);
        let weights = self.pass.allocate_cells(experts.len);
        let args = [
            acc.arg(),
            bias,
            sigmoids.as_ref().map_or(NULL, Cells::arg),
            exp_at.arg(),
            exp_before.arg(),
            Arg::U32(spec.count),
            Arg::U32(spec.padded_count().ilog2()),
            Arg::U32(spec.active),
            Arg::U32(spec.renormalise.into()),
            Arg::U32(spec.scales_input.into()),
            Arg::U32(spec.logit_shift.into()),
            self.token_arg(),
            cells.addresses.arg(),
            tokens.addresses.arg(),
            self.rows_arg(),
            experts.arg(),
            weights.arg(),
        ];
        self.pass
            .backend
            .launch_over("route_tokens", rows as u64 * u64::from(WARP_SIZE), &args);
        let routes = Routes::new(
            experts.data.read_words(0, experts.len),
            weights,
            spec.count as usize,
        );
        self.pass.is_refuted = routes.is_none();
        routes
    }
}
