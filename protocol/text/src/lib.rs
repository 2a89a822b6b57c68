//! Converts between texts and token ids with a model's tokenizer and chat template.
//!
//! This crate works on bytes that its caller has read, so that the command line, the server and the
//! verifiers for browsers, Node and Python all run the same code.
//!
//! This crate is internal to Obelysk. Applications should use `obelysk-sdk`.

pub mod chat;
pub mod classifier;
pub mod detokenizer;
pub mod embedding;
pub mod eos;
pub mod files;
pub mod tokenizer;
