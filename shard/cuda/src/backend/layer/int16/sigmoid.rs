//! Computes what a router ranks and weighs under sigmoid routing, and chooses its groups.

use super::{Cells, Int16Pass, u32_arg};
use crate::device::{Arg, Device};
use obelysk_protocol::circuit::descriptor::{Experts, SigmoidRouting};
use obelysk_protocol::circuit::int16::SigmoidTable;

// `experts.cu` repeats this constant.
const _: () = assert!(SigmoidRouting::AFFINITY_LIMIT == 1 << 20);

/// Returns the suffix and the channels of each column that `rank_candidates` writes, in order.
fn ranking_columns(name: &str, padded: usize, groups: usize, slots: u32) -> Vec<(String, usize)> {
    let mut columns = Vec::from(["key", "unused", "gap"].map(|s| (format!(".{name}.{s}"), padded)));
    for slot in 0..slots {
        columns.extend((slot > 0).then(|| (format!(".{name}.gap{slot}"), groups)));
        columns.push((format!(".{name}.key{slot}"), groups));
        columns.push((format!(".{name}.selected{slot}"), padded));
    }
    columns
}

impl<D: Device> Int16Pass<'_, '_, D> {
    /// Writes the columns of sigmoid routing, given the router's accumulators and their biases. The
    /// result begins with the experts' values in the ranking, followed by their scores.
    pub(super) fn sigmoid_routing(
        &mut self,
        spec: Experts,
        routing: &SigmoidRouting,
        acc: &Cells<D>,
        bias: Arg,
    ) -> Option<Cells<D>> {
        let rows = self.rows();
        let padded = spec.padded_count();
        let groups = routing.groups as usize;
        let mut columns = Vec::from([".score", ".sigmoid"].map(|s| (s.to_owned(), padded)));
        if groups > 1 {
            columns.extend([".affinity0", ".affinity1"].map(|s| (s.to_owned(), groups)));
            columns.extend(ranking_columns("member", padded, groups, 2));
            columns.extend(ranking_columns("group", groups, 1, routing.active_groups));
        }
        let channels: usize = columns.iter().map(|(_, channels)| channels).sum();
        let out = self.pass.allocate_cells((padded + channels) * rows);
        let [sigmoids, scores] = SigmoidTable::of(spec)
            .columns()
            .map(|column| self.pass.upload_integers(column));
        let choice_bias = self.pass.upload_integers(&routing.bias);
        let args = [
            acc.arg(),
            bias,
            sigmoids.arg(),
            scores.arg(),
            choice_bias.arg(),
            Arg::U32(spec.count),
            u32_arg(padded),
            Arg::U32(routing.groups),
            Arg::U32(routing.active_groups),
            self.rows_arg(),
            out.arg(),
        ];
        self.pass
            .backend
            .launch_over("route_sigmoids", rows as u64, &args);
        let mut first = padded;
        for (suffix, channels) in columns {
            self.write_column(&out.slice(first * rows, channels * rows), "router", &suffix)?;
            first += channels;
        }
        Some(out)
    }
}
