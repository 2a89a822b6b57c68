//! Runs toy int16 decoders through witness generation, prover and verifier: each equation
//! separately, complete proofs, and false completions.

mod biases;
mod delta;
mod end_to_end;
mod feature_layer;
mod features;
mod forged_delta;
mod forged_dense_block;
mod forged_features;
mod forged_fine;
mod forged_lean;
mod forged_short_block;
mod forged_slices;
mod hidden_aggregated;
mod hidden_text;
mod hiding;
mod latents;
mod leakage;
mod link;
mod logit_cap;
pub mod long;
mod opening_budget;
mod padded_prover;
mod segments;
pub mod toys;
mod witnesses;
