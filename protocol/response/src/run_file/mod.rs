//! The file of a run: a buyer's requests, with their responses and proofs. Its verifier trusts nothing
//! in it, and blames the server only for what the server signed. Specified in
//! `docs/specification/run-files.md`.
//!
//! `records` frames the bytes, and `format` reads and writes steps. `verifier` judges each step, and
//! `verdict` sums them up. The caller opens the file, which is read once.

mod format;
mod records;
mod verdict;
mod verifier;

pub use format::{Item, Position, RunHeader, RunReader, RunWriter, Step};
pub use records::{RunError, SIGNATURE_BYTES, is_run_file};
pub use verdict::{Finding, Outcome, RunRejection, RunVerdict};
pub use verifier::{RunVerifier, proof_ids};
