//! Tests the verifier against forging provers. Each forger cheats in exactly one place and keeps
//! the rest of the proof consistent with that cheat, and the verifier must name the step at which
//! it catches it. Further tests check that witnesses are unique and that changing any byte
//! invalidates a proof.
//!
//! `harness` builds complete proofs from false witnesses. `equations` reports, independently of the
//! verifier, the equations that a witness violates. Int8 decoders are an earlier format, so their
//! modules need the feature `long-tests`.

mod adaptive_provers;
mod aggregated;
mod aggregated_forger;
mod aggregated_order;
mod bytes;
mod classifier;
#[cfg(feature = "long-tests")]
mod decoder_circuits;
#[cfg(feature = "long-tests")]
mod decoder_enumerate;
#[cfg(feature = "long-tests")]
mod decoder_extremes;
#[cfg(feature = "long-tests")]
mod decoder_forged_attention;
#[cfg(feature = "long-tests")]
mod decoder_forged_head;
#[cfg(feature = "long-tests")]
mod decoder_forged_layer;
#[cfg(feature = "long-tests")]
mod decoder_forged_statement;
#[cfg(feature = "long-tests")]
mod decoder_forger;
mod decoding_reference;
mod enumerate;
mod equations;
mod exported;
mod exported_features;
mod forged_attention;
mod forged_linear;
mod forged_lookups;
mod forged_norm;
mod forged_statement;
mod forged_wiring;
mod groups;
mod groups_forger;
mod harness;
mod int16_decoding;
mod int16_enumerate;
mod int16_extremes;
mod int16_forged_layer;
mod int16_forged_statement;
mod int16_forger;
mod int16_hidden;
mod int16_lists;
mod int16_masks;
mod int16_one_witness;
mod int16_sampling;
mod int16_sampling_blocks;
mod int16_suppressed;
mod joint;
mod joint_forger;
mod joint_size;
mod manifest;
mod padded;
mod recompute;
mod recorded;
mod registration;
mod wide_norm;
