//! Builds the circuits of an int16 decoder's segments. `docs/specification/quantisation.md` defines
//! the integer function that they prove.
//!
//! The token axis is split into blocks of rows, each with its own columns. The outputs of matrix
//! products are never committed: lookups and constraints read them as *sums*, which the product
//! sumcheck proves. A segment receives both the residual stream and its norm, and passes both on,
//! so the segment that range-checks the stream's limbs also proves the norm that reads them.

mod attention;
mod boundary;
mod branch;
pub mod delta;
mod dense_block;
mod embed;
mod experts;
mod features;
mod feed_forward;
mod fine_mix;
mod head;
mod hidden_text;
pub mod indexed;
mod latents;
mod layer;
mod lean;
mod listed;
mod mix;
mod norm;
mod output_gate;
mod projection;
mod qk_norm;
mod ranking;
mod residual;
mod reuse;
mod rope;
mod router;
mod scale;
mod sigmoid;
mod soft_cap;
mod softmax;
mod state;

#[cfg(test)]
mod tests;

pub use attention::{score_bound, visible};
pub use experts::{WEIGHTED_FRACTION_LOG, coarse_activation};
pub use head::{ABSENT, GAP_LOGS, LOGIT_TOP, best_offset, logit_bound, padding_token};
pub use hidden_text::vocabulary_blocks;
pub use lean::{FAR_MARK_LOG, LayerForm};
pub use projection::TOP as READER_TOP;
pub use ranking::expert_key;
pub use residual::{high_top, low_top};
pub(crate) use reuse::{TextShape, TextValues};
pub(crate) use rope::RopeCache;
pub use rope::rope_tables;
pub use router::{EXCLUDED_OFFSET, LOGIT_LOW_LOG};
pub use scale::{EXACT, INDEX, SIGMA, reciprocals};
pub use sigmoid::SigmoidTable;
pub use soft_cap::{CAPPED_LOGIT_BOUND, CappedScore, ScoreCapTable};
pub use softmax::{EXP_LOG, MASS_LOG, OVER_LOG};
pub use {
    fine_mix::CARRY_LOW_BITS,
    indexed::{IndexedScores, MASKED_INDEX, ScoreTree},
    softmax::{FINE_BITS, Mass},
};

use super::attention::ExpTables;
use super::builder::{BuildError, Builder, Window};
use super::continued::Text;
use super::descriptor::{Bias, Int16Layer, Int16Model, ResidualProjection};
use super::expr::Expr;
use super::input::{PublicInput, TokenBlocks};
use super::lists::MaskStorage;
use super::passes::Segments;
use super::sampling::Sampling;
use super::segment::{Circuit, Factor};
use super::shape::{Blocks, Logical, kappa, rho, tiled};

/// Maximum number of blocks along a channel axis. Each has its own columns in every token block,
/// and a small untrusted descriptor could otherwise demand a huge circuit.
const MAX_BLOCKS: usize = 64;

/// The number of bits of the residual stream, which is stored as two unsigned bytes and a signed
/// top limb.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StreamBits(pub u8);

impl StreamBits {
    /// Returns the modulus N. Values outside `[-N/2, N/2)` wrap around.
    #[must_use]
    pub const fn modulus(self) -> i64 {
        1 << self.0
    }

    /// Returns the range of a value of the stream.
    #[must_use]
    pub const fn window(self) -> Window {
        (-self.modulus() / 2, self.modulus() / 2 - 1)
    }

    /// Returns the largest magnitude of limb `limb`.
    #[must_use]
    pub const fn limb_bound(self, limb: usize) -> i64 {
        if limb < 2 { 255 } else { 1 << (self.0 - 17) }
    }

    /// Returns whether the number of bits is supported and sums of limb products over `width`
    /// channels stay below p, so that every norm has a witness.
    #[must_use]
    pub fn fits(self, width: usize) -> bool {
        // Check the range first: `limb_bound` is undefined for other sizes.
        (24..=28).contains(&self.0) && {
            let square = self.limb_bound(2).pow(2).max(255 * self.limb_bound(2));
            (width as i64).saturating_mul(square) < (1 << 31) - (1 << 17)
        }
    }
}

/// The residual stream of one token block, split into limbs.
pub(super) struct Limbs {
    /// For each limb, low limb first, one column per block of channels. A low limb that is always
    /// zero has no columns.
    pub limbs: [Vec<u32>; 3],
    /// log2 of the number of rows of a column.
    pub log: usize,
}

impl Limbs {
    /// Returns the recombined value of one block of channels.
    fn value(&self, block: usize) -> Expr {
        Expr::weighted(
            self.limbs
                .iter()
                .enumerate()
                .filter_map(|(l, columns)| Some((*columns.get(block)?, 1 << (8 * l)))),
        )
    }

    fn block_count(&self) -> usize {
        self.limbs[2].len()
    }

    fn values(&self) -> Vec<Expr> {
        (0..self.block_count())
            .map(|block| self.value(block))
            .collect()
    }
}

/// The inputs that all steps of building a segment share.
struct Context<'a> {
    model: &'a Int16Model,
    /// Except in a link, a layer may depend on the text only as `reuse.rs` describes.
    text: Text<'a>,
    tables: &'a ExpTables,
    tokens: TokenBlocks,
    form: LayerForm,
    masks: MaskStorage,
}

impl Context<'_> {
    fn stream_bits(&self) -> StreamBits {
        StreamBits(self.model.stream_log)
    }

    /// Returns the blocks of the residual stream's channels.
    fn channel_blocks(&self) -> Blocks {
        Blocks::of(self.model.width as usize)
    }
}

/// Builds the circuit of segment `index`: the embedding (0), a pass of a layer, or the head.
///
/// # Errors
/// [`BuildError`] if the descriptor is inconsistent, the model does not support the input's
/// sampling parameters, or an equation could wrap mod p.
pub fn build(
    model: &Int16Model,
    tables: &ExpTables,
    input: &PublicInput,
    index: usize,
) -> Result<Circuit, BuildError> {
    build_with_form(
        model,
        tables,
        input.into(),
        index,
        LayerForm::Plain,
        MaskStorage::Circuit,
    )
}

pub(super) fn build_with_form(
    model: &Int16Model,
    tables: &ExpTables,
    text: Text<'_>,
    index: usize,
    form: LayerForm,
    masks: MaskStorage,
) -> Result<Circuit, BuildError> {
    let input = text.input;
    let check_sampling = || {
        if supports_sampling(model, input) {
            Ok(())
        } else {
            Err("a completion is sampled with parameters that this model does not support")
        }
    };
    let segments = Segments::of_layers(model.layers.len(), input.tokens());
    let pass = segments.pass(index);
    let layer = pass.as_ref().and_then(|pass| model.layers.get(pass.layer));
    // Only this segment's layer is validated. A caller that builds all segments thereby validates
    // all layers.
    check_sizes(model)
        .and_then(|()| match &layer {
            Some(layer) => check_layer(model, layer),
            None => features::check_across_layers(model, &unpack_layers(model)),
        })
        .and_then(|()| check_sampling())
        .and_then(|()| {
            layer
                .as_ref()
                .map_or(Ok(()), |layer| delta::check_text(layer, text))
        })
        .map_err(|reason| BuildError::Shape {
            segment: model.name.clone(),
            reason: reason.to_owned(),
        })?;
    // Only the head reads the token lists, which can be too long to parse for every segment.
    let is_head = pass.is_none() && index > 0;
    if is_head {
        super::lists::check_text(model, text).map_err(|error| BuildError::Shape {
            segment: model.name.clone(),
            reason: error.to_string(),
        })?;
    }
    let tokens = TokenBlocks::blocks(input.tokens());
    let name = match &pass {
        Some(pass) if segments.passes() == 1 => format!("layer{}", pass.layer),
        Some(pass) => format!(
            "layer{}.pass{}",
            pass.layer,
            index - segments.first_pass(index)
        ),
        None => "embed".to_owned(),
    };
    let mut builder = if is_head {
        let rows = text.head_size();
        Builder::new("head", rows, TokenBlocks::of_head(rows).log)
    } else {
        Builder::new(&name, input.tokens(), tokens.log)
    };
    builder.hidden_weights = model.has_one_witness();
    builder.circuit().tile_k_log = usize::from(model.tile_k_log);
    builder.circuit().tile_n_log = usize::from(model.tile_n_log);
    let context = Context {
        model,
        text,
        tables,
        tokens,
        form,
        masks,
    };
    match layer.zip(pass) {
        _ if index == 0 => embed::build(&mut builder, &context),
        Some((layer, pass)) => layer::build(&mut builder, &context, layer, &pass),
        None => head::build(&mut builder, &context),
    }
    builder.finish()
}

/// Returns whether the model supports the sampling parameters of every sampled sequence.
fn supports_sampling(model: &Int16Model, input: &PublicInput) -> bool {
    let fits = |sampling: Sampling| {
        model
            .head
            .fraction
            .is_some_and(|fraction| sampling.fits(fraction))
    };
    input.sequences.iter().filter_map(|s| s.sampling).all(fits)
}

/// Adds a claim on a block's evaluation at `(rho_t, kappa)`, for use as the input of weight
/// products. `rho_t` is the token coordinates of LogUp's point, and kappa is the point at which the
/// product sumcheck ends.
fn claim_input(builder: &mut Builder, name: &str, u: &Logical) -> Factor {
    let rows = builder.circuit().token_log;
    let point = [rho(0, rows), kappa(0, u.lo + u.hi - rows)].concat();
    builder.claim(name, u.at(&point))
}

/// Checks all sizes, shifts and windows. Call it before computing anything from them, because a
/// descriptor may come from an untrusted file.
///
/// # Errors
/// A description of the first problem found.
pub fn dimensions(model: &Int16Model) -> Result<(), &'static str> {
    check_sizes(model)?;
    let layers = unpack_layers(model);
    features::check_across_layers(model, &layers)?;
    layers
        .iter()
        .try_for_each(|layer| check_layer(model, layer))
}

fn unpack_layers(model: &Int16Model) -> Vec<&Int16Layer> {
    model.layers.iter().collect()
}

/// Checks the dimensions that apply to the whole model.
fn check_sizes(model: &Int16Model) -> Result<(), &'static str> {
    let axes = [
        model.width,
        model.heads,
        model.kv_heads,
        model.head_dim,
        model.ffn,
        model.positions,
        model.vocab,
    ];
    if axes
        .iter()
        .any(|log_size| !(1..=1 << 20).contains(log_size))
        || model.heads.checked_mul(model.head_dim).is_none()
    {
        return Err("a dimension is zero or larger than is supported");
    }
    let tile = u16::from(model.tile_k_log) + u16::from(model.tile_n_log);
    if !(2..=24).contains(&model.row_log)
        || tile > u16::from(model.row_log)
        || !(1..=4).contains(&model.blowup_log)
    {
        return Err(
            "the oracle row length is outside 2^2..2^24 or shorter than a tile, or the code rate \
             is unsupported",
        );
    }
    if !model.heads.is_multiple_of(model.kv_heads)
        || model.head_dim > 1 << 12
        || (model.rotates() && !model.head_dim.is_multiple_of(2))
    {
        return Err(
            "the key heads do not divide the query heads, or the head dimension is odd or above \
             4096",
        );
    }
    if model.rotates() && model.frequencies.len() != model.head_dim as usize / 2 {
        return Err("the number of rotary frequencies is not half the head dimension");
    }
    let order = model.order();
    let query_channels = model.heads as usize * model.head_dim as usize;
    let key_block_channels = 1usize << (order.low_log() + model.qk_part_log());
    let width = model.width as usize;
    let ffn = model.ffn as usize;
    let positions = if model.learned_positions {
        model.position_inputs()
    } else {
        1 << model.tile_k_log
    };
    let outputs = [
        1 << Blocks::of(width).log,
        1 << Blocks::of(ffn).log,
        key_block_channels,
        1 << model.logit_log(),
    ];
    if !tiled(
        &[width, ffn, query_channels, model.embed_inputs(), positions],
        model.tile_k_log,
    ) || !tiled(&outputs, model.tile_n_log)
    {
        return Err(
            "a matrix side or a block of its outputs is not a multiple of the tile side, or is \
             split into too small tiles",
        );
    }
    let attention_blocks = order.group() * order.blocks() * model.qk_parts().max(order.parts());
    if [
        Blocks::of(width).count,
        Blocks::of(ffn).count,
        attention_blocks,
    ]
    .iter()
    .any(|&blocks| blocks > MAX_BLOCKS)
    {
        return Err(
            "the channels or heads need too many blocks, because their number has a large odd \
             factor",
        );
    }
    if !StreamBits(model.stream_log).fits(width) {
        return Err(
            "the residual stream has fewer than 24 bits, or too many bits for a norm's sum of \
             squares at this width",
        );
    }
    if model.hidden_biases != 0
        && (!model.hidden_weights
            || model.hidden_biases >> Bias::ALL.len() != 0
            || model.has_public_biases())
    {
        return Err(
            "hidden biases are invalid: they require hidden weights and known projections, and \
             cannot be combined with public biases",
        );
    }
    if biases_are_valid(&model.head.bias, model.vocab) {
        Ok(())
    } else {
        Err("the head's biases must be absent, or one per token and below 2^30 in magnitude")
    }
}

/// Returns whether `bias` is empty, or has one entry per channel and is small enough for any
/// accumulator.
fn biases_are_valid(bias: &[i32], channels: u32) -> bool {
    (bias.is_empty() || bias.len() == channels as usize)
        && bias.iter().all(|entry| entry.unsigned_abs() < 1 << 30)
}

/// Checks the shifts and vectors of one layer.
fn check_layer(model: &Int16Model, layer: &Int16Layer) -> Result<(), &'static str> {
    let [queries, keys] =
        [model.heads, model.kv_heads].map(|heads| heads.saturating_mul(model.head_dim));
    let projection_is_valid = |w: &ResidualProjection| {
        residual::is_supported(StreamBits(model.stream_log), w)
            && biases_are_valid(&w.bias, model.width)
    };
    let vectors_are_valid = biases_are_valid(&layer.q_bias, queries)
        && biases_are_valid(&layer.k_bias, keys)
        && biases_are_valid(&layer.gate_bias, layer.inner_width(model));
    let shifts_are_valid = layer.gated.is_none_or(|s| (1..=14).contains(&s))
        && (1..=softmax::MAX_SCORE_SHIFT).contains(&layer.score_shift);
    let is_valid = projection_is_valid(&layer.o)
        && projection_is_valid(&layer.down)
        && (layer.o.low == 8 || layer.features.mix_fraction != 0 || layer.has_output_gate())
        && vectors_are_valid
        && is_valid_activation(&layer.activation)
        && shifts_are_valid;
    if is_valid {
        features::check(model, layer)
    } else {
        Err("a shift is outside its range, or a vector has the wrong length")
    }
}

/// Returns whether a table has `2^16` entries below `2^20` in absolute value. It is encoded as
/// differences of neighbouring entries, so each of those must also fit in an i8.
fn is_valid_activation(table: &[i32]) -> bool {
    // Loops without an early exit vectorise. A difference can wrap only if an entry is too large.
    let magnitudes = table.iter().fold(0, |bits, v| bits | v.unsigned_abs());
    let neighbours = table.iter().zip(table.get(1..).unwrap_or_default());
    let steps = neighbours.fold(0, |bits, (a, b)| {
        bits | b.wrapping_sub(*a).wrapping_add(128)
    });
    table.len() == 1 << 16 && magnitudes < 1 << 20 && (0..256).contains(&steps)
}
