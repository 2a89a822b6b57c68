//! Compiles a model's descriptor into one circuit per segment. An interval check rejects any
//! circuit whose integer equations could wrap mod p.
//!
//! The model fixes the segments: `embed`, one per layer, and `head`. In a long text, each layer
//! takes several [`passes`].

pub mod attention;
pub mod builder;
pub mod continued;
pub mod decoder;
pub mod decoding;
pub mod descriptor;
pub mod encode;
pub mod encoder;
mod exp;
pub mod expr;
pub mod functions;
#[deny(clippy::arithmetic_side_effects)]
pub mod input;
pub mod int16;
pub mod linear;
pub mod lists;
mod memory;
pub mod merge;
pub mod norm;
pub mod padded;
pub mod passes;
pub mod rotary;
mod rotation_cache;
pub mod sampling;
pub mod segment;
pub mod shape;
pub mod short_block;
pub mod table;
pub mod wide;
mod wiring;

pub use builder::BuildError;
pub use encoder::embed_rows;
pub use exp::exp_tables;
pub use input::{PublicInput, Sequence, TokenBlocks};
pub use int16::LayerForm;
pub use passes::{Pass, Segments};
pub use sampling::Sampling;
pub use segment::Circuit;

use attention::ExpTables;
use continued::Text;
use descriptor::Descriptor;
use lists::MaskStorage;

/// Returns the number of segments of a model. A proof of a long text has more: see [`Segments`].
#[must_use]
pub fn segment_count(descriptor: &Descriptor) -> usize {
    descriptor.layer_count() + 2
}

/// Builds the circuit of segment `index` for a public input. Circuits built with the same `exp`
/// share their public tables.
///
/// # Errors
/// Fails if the descriptor is inconsistent or an equation could wrap mod p.
pub fn build(
    descriptor: &Descriptor,
    exp: &ExpTables,
    input: &PublicInput,
    index: usize,
) -> Result<Circuit, BuildError> {
    build_with_form(descriptor, exp, input, index, LayerForm::Plain)
}

/// Like [`build`], with the layers of an int16 decoder in the given form.
///
/// # Errors
/// As [`build`].
pub fn build_with_form(
    descriptor: &Descriptor,
    exp: &ExpTables,
    input: &PublicInput,
    index: usize,
    form: LayerForm,
) -> Result<Circuit, BuildError> {
    build_for_text(descriptor, exp, input.into(), index, form)
}

/// Like [`build_with_form`], also for a link of a continued proof.
///
/// # Errors
/// As [`build`].
pub fn build_for_text(
    descriptor: &Descriptor,
    exp: &ExpTables,
    text: Text<'_>,
    index: usize,
    form: LayerForm,
) -> Result<Circuit, BuildError> {
    build_with_storage(descriptor, exp, text, index, form, MaskStorage::Circuit)
}

/// Like [`build_for_text`], with a choice of where the head finds its masks.
pub(crate) fn build_with_storage(
    descriptor: &Descriptor,
    exp: &ExpTables,
    text: Text<'_>,
    index: usize,
    form: LayerForm,
    masks: MaskStorage,
) -> Result<Circuit, BuildError> {
    let input = text.input;
    match descriptor {
        Descriptor::Encoder(model) => encoder::build(model, exp, input, index),
        Descriptor::Int8(model) => decoder::build(model, exp, input, index),
        Descriptor::Int16(model) => int16::build_with_form(model, exp, text, index, form, masks),
    }
}
