//! Computes the embedding segment of every kind of model on the GPU, from the token ids and the
//! resident weights.

use super::gather::Selection;
use super::int16::Int16Pass;
use super::{Cells, ForwardPass, STREAM_LIMBS};
use crate::device::Device;
use obelysk_model::weights::EmbedAxis;
use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::circuit::descriptor::{Decoder, Encoder, TypedToken};

/// The base in which an int8 decoder's embedding is split into int8 matrices.
const LIMB_BASE: u32 = 255;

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
        let x = self.rescale(&sum, &embed.scale, embed.shift, "norm", ".rho_w")?;
        self.layer_norm("norm", &x, embed.norm.eps)
    }

    /// Runs an int8 decoder's embedding and returns the residual stream after it.
    pub(super) fn int8_embedding(
        &mut self,
        decoder: &Decoder,
        input: &PublicInput,
    ) -> Option<Cells<D>> {
        let embed = &decoder.embed;
        let rows = 1 << self.token_log();
        let ids: Vec<u32> = input.rows().iter().map(|row| row.id).collect();
        let limb = |limb: u32, factor: u32| Selection {
            matrix: limb as usize,
            factor,
            inputs: ids.clone(),
        };
        let limbs = 0..u32::from(embed.limbs);
        for l in limbs.clone() {
            let values = self.gather(&[limb(l, 1)], rows)?;
            self.write_column(&values, &self.stream_blocks("embed"), &format!(".a{l}"))?;
        }
        let weighted: Vec<Selection> = limbs.map(|l| limb(l, LIMB_BASE.wrapping_pow(l))).collect();
        let sum = self.gather(&weighted, rows)?;
        let x = self.rescale(&sum, &embed.scale, embed.shift, "x", ".rho")?;
        self.write_limbs(&x, &self.stream_blocks("x"), STREAM_LIMBS)?;
        Some(x)
    }

    /// Multiplies each channel by its scale and drops `shift` bits with rounding. They are written
    /// to the columns with this name and suffix.
    fn rescale(
        &mut self,
        x: &Cells<D>,
        scales: &[i32],
        shift: u8,
        name: &str,
        suffix: &str,
    ) -> Option<Cells<D>> {
        let halves = vec![1 << shift.checked_sub(1)?; scales.len()];
        let blocks = self.stream_blocks(name);
        self.scale(x, scales, &halves, shift, None, Some((&blocks, suffix)))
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
