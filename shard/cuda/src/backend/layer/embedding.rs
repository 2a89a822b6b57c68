//! Computes the embedding segment of an encoder or an int16 decoder on the GPU, from the token ids and the
//! resident weights.

use super::gather::Selection;
use super::int16::Int16Pass;
use super::{Cells, ForwardPass};
use crate::device::Device;
use obelysk_model::weights::EmbedAxis;
use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::circuit::descriptor::{Encoder, TypedToken};

impl<D: Device> ForwardPass<'_, D> {
    /// Runs an encoder's embedding and returns the hidden state after it.
    pub(super) fn encoder_embedding(
        &mut self,
        encoder: &Encoder,
        input: &PublicInput,
    ) -> Option<Cells<D>> {
        // One matrix holds the tables of tokens, positions and token types.
        let axis = EmbedAxis::new(encoder);
        let tokens = input.ids.len();
        let typed = || input.ids.iter().map(|&id| TypedToken::of(id));
        let selections = [
            typed().map(|id| id.token).collect(),
            (axis.positions as u32..).take(tokens).collect(),
            typed()
                .map(|id| axis.types as u32 + id.token_type)
                .collect(),
        ]
        .map(|inputs| Selection {
            matrix: 0,
            factor: 1,
            inputs,
        });
        let sum = self.gather(&selections, 1 << self.token_log())?;
        self.write_column(&sum, &self.stream_blocks("embed"), ".a")?;
        let embed = &encoder.embed;
        // Adding half of the divisor makes the shift round to the nearest integer.
        let halves = vec![1 << embed.shift.checked_sub(1)?; embed.scale.len()];
        let blocks = self.stream_blocks("norm");
        let x = self.scale(
            &sum,
            &embed.scale,
            &halves,
            embed.shift,
            Some((&blocks, ".rho_w")),
        )?;
        self.layer_norm("norm", &x, embed.norm.eps)
    }
}

impl<D: Device> Int16Pass<'_, '_, D> {
    /// Runs an int16 decoder's embedding and returns the residual stream after it.
    pub(super) fn embedding(&mut self) -> Option<Cells<D>> {
        let model = self.input.model;
        let input = self.input.input;
        let rows = self.input.text().rows();
        let mut selections = vec![Selection {
            matrix: 0,
            factor: 1,
            inputs: rows.iter().map(|row| row.id).collect(),
        }];
        if model.learned_positions {
            selections.push(Selection {
                matrix: 1,
                factor: 1,
                inputs: rows.iter().map(|row| row.position).collect(),
            });
        }
        // The sum of two 16-bit weights never wraps around in the stream, which has at least 24
        // bits.
        let x = self.pass.gather(&selections, self.input.positions.len())?;
        self.pass.write_hidden_tokens(input)?;
        self.pass.write_hidden_selection(model, &rows)?;
        self.write_limbs(&x, &self.existing_blocks("x", ".0"), &[".0", ".1", ".2"], 8)?;
        self.write_column(&x, "x", ".sum")?;
        self.norm("next_norm", &x, model.norm_before(0))?;
        Some(x)
    }
}
