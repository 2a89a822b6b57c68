//! Converts a Hugging Face checkpoint into the integer model that is proven, and runs that model.
//!
//! - `import` reads the weights and the tokenizer.
//! - `graph` is the floating-point model.
//! - `calibrate` and `quantise` turn it into a descriptor with int8 or int16 weights.
//! - `check` verifies the bounds that registration relies on.
//! - `infer` defines integer inference.
//! - `fidelity` measures how far the integer model is from the floating-point model.
//! - `steps` runs this whole pipeline one segment at a time.
//!
//! `chat`, `fetch`, `preset` and the settings in `import` come from `obelysk-import`, which is not
//! CPU-bound. Only `fetch` uses the network, and neither crate contains proving code.
//!
//! This crate is internal to Obelysk. Applications should use `obelysk-sdk`.
#![deny(unsafe_code)]

#[cfg(test)]
extern crate self as obelysk_model;
#[cfg(test)]
#[path = "../../../tests/models/src/reference/mod.rs"]
pub mod reference;

pub mod biases;
pub mod bounded_cache;
pub mod bounds;
pub mod calibrate;
pub mod check;
pub mod cuts;
pub mod embedding;
pub mod fidelity;
pub mod gains;
pub mod graph;
pub mod import;
pub mod infer;
pub mod machine;
pub mod manifest;
pub mod packed;
pub mod quantise;
pub mod random_model;
pub mod seeded;
pub mod source;
pub mod steps;
pub mod store;
mod suppress;
pub mod tables;
pub mod toy;
pub mod validate;
pub mod vector;
pub mod weights;

pub use obelysk_import::{chat, fetch, preset};
pub use source::{StoredModel, WeightSource};
pub use weights::{IntegerModel, Matrix, SegmentWeights, Weights};
