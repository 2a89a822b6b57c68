//! Adds int8 decoders to the toy models that the product has for its checks of nodes and GPUs.

mod decoder;

pub use decoder::{DecoderToy, decoder, decoder_mut, decoder_of};
pub use obelysk_model::toy::*;
