//! Estimates the size of an audit report before its proofs exist, so that a store that cannot take
//! it is found before the time for proving is spent.

use crate::cli::stored;
use obelysk_runtime::models::model_folder::ModelFolder;
use obelysk_runtime::register::limits::proof_bytes;

/// The size of a report.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ReportSize {
    pub files: u64,
    pub total_bytes: u64,
    pub largest_file_bytes: u64,
}

impl ReportSize {
    /// Adds `count` files of `bytes` bytes each.
    #[must_use]
    pub(crate) fn with_files(self, count: u64, bytes: u64) -> Self {
        Self {
            files: self.files.saturating_add(count),
            total_bytes: self.total_bytes.saturating_add(count.saturating_mul(bytes)),
            largest_file_bytes: self.largest_file_bytes.max(bytes * count.min(1)),
        }
    }
}

/// Estimates the size of a model's proof in its default mode. It depends little on the number of
/// tokens.
pub(crate) fn estimate_proof_bytes(model: &ModelFolder) -> u64 {
    let registered = &model.registered;
    // A model without any proof is refused later, with the reason.
    stored::model::separate_proof_bytes(registered)
        .unwrap_or_else(|| proof_bytes(registered, 1).unwrap_or(0))
}
