//! The bodies of the fuzz targets, one function per target. No input may cause a panic, and any
//! accepted input must round-trip through its encoding.
//!
//! Each function returns whether it accepted the input. `coordinator/tests/fuzz.rs` includes this
//! file to generate the committed seeds and to replay them in every test run. The targets in
//! `fuzz_targets` start from those seeds.

mod jobs;
mod joining;
mod log;
mod model_files;
mod proofs;
mod run_file;
mod wire;

pub use jobs::{ENCODER, GROUPED_DECODER, JobFixture, jobs, results};
pub use joining::{certificates, state, tokens};
pub use log::log;
pub use model_files::model_files;
pub use proofs::{JOINT_CHOICE, MODES, honest_header, proof, registered};
pub use run_file::run_file;
pub use wire::{frames, messages};

/// A target's name and function. The name is also the name of its seed folder.
pub type Target = (&'static str, fn(&[u8]) -> bool);

/// Every target.
pub const TARGETS: [Target; 12] = [
    ("tokens", tokens),
    ("certificates", certificates),
    ("state", state),
    ("log", log),
    ("frames", frames),
    ("messages", messages),
    ("jobs", jobs),
    ("results", results),
    ("registered", registered),
    ("proof", proof),
    ("model_files", model_files),
    ("run_file", run_file),
];
