//! Runs one pass of a layer: reads the hidden state, applies the layer to the pass's rows, and
//! hands on the other rows unchanged.

use super::residual::Branch;
use super::{Cells, Int16Pass, LIMBS, NULL, u64_arg};
use crate::backend::launch::Buffer;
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
            x = self.coarsen(&x, features.stream_shift.into());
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
        let gate = self.finish_projection("gate", &acc.slice(0, len), &spec.gate_bias)?;
        let up = match spec.gated {
            Some(_) => Some(self.finish_projection("up", &acc.slice(len, len), &[])?),
            None => None,
        };
        drop(acc);
        let inner = self.apply_gate(spec, &gate, up.as_ref(), spec.down.low)?;
        drop((gate, up));
        self.multiply_next(1, &inner, 2, spec.down.low)
    }

    /// Activates `gate`, multiplies it by any `factors`, and writes the result's limbs.
    pub(super) fn apply_gate(
        &mut self,
        spec: &Int16Layer,
        gate: &Cells<D>,
        factors: Option<&Cells<D>>,
        low_bits: u8,
    ) -> Option<Cells<D>> {
        let targets = self.take_named("inner", &[LIMBS[0], LIMBS[1], ".g"], gate.len)?;
        let (_table, activation) = self.activation_args(spec, low_bits)?;
        let inputs = [gate.arg(), factors.map_or(NULL, Cells::arg)];
        Some(self.compute_runs(
            "gate_cells",
            gate.len,
            &[&inputs, &activation, &targets.args()],
        ))
    }

    /// Uploads the layer's activation. Returns its table, which must outlive the launch, and the
    /// arguments with which a kernel applies it, flags any value that it clips, and splits its product.
    pub(super) fn activation_args(
        &self,
        spec: &Int16Layer,
        low_bits: u8,
    ) -> Option<(Buffer<D>, [Arg; 6])> {
        if spec.activation.len() != 1 << 16 {
            return None;
        }
        let table = self.pass.upload_integers(&spec.activation);
        let limit = RangeMonitor::clipped_activation(spec);
        let args = [
            table.arg(),
            Arg::U32(limit.unwrap_or(0).cast_unsigned()),
            self.padding_arg(),
            limit.map_or(NULL, |_| {
                self.pass.findings.overflow_flag(Overflow::Activation)
            }),
            Arg::U32(spec.gated.unwrap_or(0).into()),
            Arg::U32(low_bits.into()),
        ];
        Some((table, args))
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
        ];
        self.compute_runs("copy_rows", all.len / text_rows * self.rows(), &[&args])
    }

    /// Overwrites the current rows of an array that has all rows of the text.
    pub(super) fn replace_rows(&self, all: &Cells<D>, new: &Cells<D>) {
        let args = [
            new.arg(),
            self.rows_arg(),
            u64_arg(self.input.positions.len()),
            all.arg_at(self.first_row),
        ];
        self.launch_runs("copy_rows", new.len, &[&args]);
    }
}
