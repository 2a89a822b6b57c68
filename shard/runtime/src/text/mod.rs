//! Converts between texts and the token ids that proofs cover.

pub mod detokenizer;
#[cfg(feature = "prover")]
pub mod encoder_input;
pub mod encoder_output;
pub mod hidden_text;
pub mod prompts;
pub mod texts;
