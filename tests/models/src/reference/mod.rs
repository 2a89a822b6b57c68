//! Defines integer inference in simple, slow code. The executors of `obelysk_model::infer` must equal
//! it bit for bit.

pub mod decoder;
pub mod encoder;
pub mod int16;
