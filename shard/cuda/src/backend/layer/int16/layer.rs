//! Runs one pass of a layer: reads the hidden state, applies the layer to the pass's rows, and
//! hands on the other rows unchanged.

use super::residual::Branch;
use super::{Cells, Int16Pass, u64_arg};
use crate::device::{Arg, Device};
use obelysk_model::infer::int16::accelerator::{Overflow, RangeMonitor};
use obelysk_protocol::circuit::Pass;
use obelysk_protocol::circuit::descriptor::Int16Layer;

/// Number of bits in the low limb of the residual stream after a stream shift.
const SHIFTED_LOW_BITS: u8 = 16;

/// The residual stream and its norm.
struct Stream<D: Device> {
    x: Cells<D>,
    normed: Cells<D>,
}

impl<D: Device> Int16Pass<'_, '_, D> {
    /// Runs the pass and returns the hidden state after it.
    pub(in super::super) fn layer(&mut self, pass: &Pass) -> Option<Cells<D>> {
        let spec = &self.input.model.layers[self.input.layer];
        let input = self.input_stream(pass)?;
        let mut own = self.over(&pass.blocks);
        let output = own.apply_layer(spec, pass, &input)?;
        let len = pass.output_len(own.input.model);
        if len == output.x.len {
            return Some(output.x);
        }
        // The state includes the norm only if a slice shares it.
        let state = own.pass.allocate_cells(len);
        let parts = [(&input.x, &output.x), (&input.normed, &output.normed)];
        for (offset, (old, new)) in (0..len).step_by(input.x.len).zip(parts) {
            let part = state.slice(offset, old.len);
            if new.len < old.len {
                own.pass
                    .backend
                    .copy(&old.slice(0, old.len).data, part.arg());
            }
            own.replace_rows(&part, new);
        }
        Some(state)
    }

    /// Returns the incoming stream of all rows, and writes its columns.
    fn input_stream(&mut self, pass: &Pass) -> Option<Stream<D>> {
        let model = self.input.model;
        let state = self.pass.input_state(self.input.x);
        let x = state.slice(0, model.width as usize * self.rows());
        self.write_column(&x, "input.x", "")?;
        let normed = if state.len > x.len {
            state.slice(x.len, x.len)
        } else {
            let normed = self.normalise(&x, model.norm_before(pass.layer));
            // Earlier passes have already applied the layer to these rows.
            let done = self.over(&(pass.blocks.end..pass.tokens.count));
            if done.rows() > 0 {
                let next = done.normalise(&done.select_rows(&x), model.norm_before(pass.layer + 1));
                done.replace_rows(&normed, &next);
            }
            normed
        };
        self.write_column(&normed, "input.u", "")?;
        Some(Stream { x, normed })
    }

    /// Returns the layer's output for the pass's rows. `input` has all rows of the text.
    fn apply_layer(
        &mut self,
        spec: &Int16Layer,
        pass: &Pass,
        input: &Stream<D>,
    ) -> Option<Stream<D>> {
        let model = self.input.model;
        let features = &spec.features;
        let mut x = self.select_rows(&input.x);
        if features.stream_shift != 0 {
            x = self.coarsen(&x, None, features.stream_shift.into());
            self.write_two_limbs(&x, "shifted", SHIFTED_LOW_BITS)?;
        }
        let mixed = match &features.delta_rule {
            Some(rule) => Some(self.delta_rule(rule, &input.normed)?),
            None if spec.has_attention() => Some(self.attention(spec, pass, &input.normed)?),
            None => None,
        };
        if let Some(mixed) = mixed {
            let acc = self.project_output(spec, mixed, &input.normed)?;
            x = self.add_branch(spec, Branch::Attention, &x, &acc)?;
        }
        if spec.has_feed_forward() {
            let normed = if spec.has_attention() {
                self.norm("ffn_norm", &x, &spec.ffn_norm)?
            } else {
                self.select_rows(&input.normed)
            };
            let acc = match features.experts {
                Some(experts) => self.mixture(spec, experts, &normed)?,
                None => self.feed_forward(spec, &normed)?,
            };
            let acc = self.sum_with_dense_block(spec, &normed, acc)?;
            x = self.add_branch(spec, Branch::FeedForward, &x, &acc)?;
            if model.shares_norm(pass.layer + 1) {
                return Some(Stream { x, normed });
            }
        }
        let normed = self.norm("next_norm", &x, model.norm_before(pass.layer + 1))?;
        Some(Stream { x, normed })
    }

    /// Runs a dense feed-forward block, and returns the accumulators of its down projection.
    pub(super) fn feed_forward(
        &mut self,
        spec: &Int16Layer,
        normed: &Cells<D>,
    ) -> Option<Cells<D>> {
        let len = spec.inner_width(self.input.model) as usize * self.rows();
        let acc = self.multiply_next(1 + usize::from(spec.gated.is_some()), normed, 1, 0)?;
        let mut inner = self.finish_projection("gate", &acc.slice(0, len), &spec.gate_bias)?;
        inner = self.activate(spec, &inner)?;
        if let Some(shift) = spec.gated {
            let up = self.finish_projection("up", &acc.slice(len, len), &[])?;
            self.write_column(&inner, "inner", ".g")?;
            inner = self.compute_cells(
                "gate_cells",
                len,
                &[inner.arg(), up.arg(), Arg::U32(shift.into())],
            );
        }
        drop(acc);
        self.write_two_limbs(&inner, "inner", spec.down.low)?;
        self.multiply_next(1, &inner, 2, spec.down.low)
    }

    /// Applies the layer's activation, and flags any value that it clips.
    pub(super) fn activate(&self, spec: &Int16Layer, gate: &Cells<D>) -> Option<Cells<D>> {
        let out = self.pass.apply_table(gate, &spec.activation)?;
        if let Some(limit) = RangeMonitor::clipped_activation(spec) {
            let args = [
                out.arg(),
                self.rows_arg(),
                self.padding_arg(),
                Arg::U32(limit.cast_unsigned()),
                out.len_arg(),
                self.pass.findings.overflow_flag(Overflow::Activation),
            ];
            self.pass
                .backend
                .launch_over("find_clipped", out.len as u64, &args);
        }
        Some(out)
    }

    /// Returns the current rows of an array that has all rows of the text.
    pub(super) fn select_rows(&self, all: &Cells<D>) -> Cells<D> {
        let text_rows = self.input.positions.len();
        if text_rows == self.rows() {
            return all.slice(0, all.len);
        }
        let args = [
            all.arg_at(self.first_row),
            u64_arg(text_rows),
            self.rows_arg(),
            self.rows_arg(),
        ];
        self.compute_cells("copy_rows", all.len / text_rows * self.rows(), &args)
    }

    /// Overwrites the current rows of an array that has all rows of the text.
    pub(super) fn replace_rows(&self, all: &Cells<D>, new: &Cells<D>) {
        let args = [
            new.arg(),
            self.rows_arg(),
            u64_arg(self.input.positions.len()),
            self.rows_arg(),
            new.len_arg(),
            all.arg_at(self.first_row),
        ];
        self.pass
            .backend
            .launch_over("copy_rows", new.len as u64, &args);
    }
}
