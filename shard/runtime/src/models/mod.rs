//! Finds and opens registered models, and authenticates their files.

#[cfg(feature = "prover")]
pub mod adapters;
pub mod defaults;
pub mod generation_notes;
pub mod home;
pub mod known;
#[cfg(feature = "prover")]
pub mod local_source;
pub mod manifest;
pub mod model_files;
pub mod model_folder;
pub mod pocket;
#[cfg(feature = "prover")]
pub mod published;
#[cfg(feature = "prover")]
pub mod reproduce;
#[cfg(feature = "prover")]
pub mod resolve;
pub mod sources;
#[cfg(feature = "prover")]
mod weights;
