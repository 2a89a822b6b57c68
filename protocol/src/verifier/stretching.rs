//! Defines the rules of a *stretched* registration, whose proofs can be more secure than the size
//! of the challenge field allows (`docs/specification/soundness.md` §8, "Stretching").
//!
//! Its transcripts spend hashes on every challenge in proportion to the challenge's error, and the
//! grinding before its seed grows with the statement's lookups. Proofs keep their format.

use super::error::VerifyError;
use super::groups::{ProofLayout, span_circuit};
use super::mode::Mode;
use super::opening::{MAX_POW, OpeningParams};
use super::registered::{Registered, SecurityParams};
use super::statement::StatementView;
use crate::circuit::segment::{Circuit, log2_ceil};
use crate::transcript::{HashSuite, Transcript};

/// Smaller lookup trees are ground like one of this depth, because the seed also protects the
/// boundary points.
const MIN_TREE_LOG: usize = 8;

impl SecurityParams {
    /// Returns the grinding bits that a segment with this circuit requires before the seed.
    #[must_use]
    pub fn seed_grinding_for(&self, circuit: &Circuit) -> u32 {
        let params = self.unpack();
        if !params.is_stretched {
            return u32::from(params.g_seed);
        }
        let tree_log = circuit.tree_log().max(MIN_TREE_LOG) as u32;
        (tree_log + u32::from(params.g_seed)).min(MAX_POW)
    }
}

impl OpeningParams {
    /// Returns the grinding bits before each of the `coordinates` coordinates of θ. Their error is
    /// `coordinates` times that of a fold, and a stretched transcript grinds that much longer.
    #[must_use]
    pub fn theta_grinding<S: HashSuite>(
        &self,
        transcript: &Transcript<S>,
        coordinates: usize,
    ) -> u32 {
        if transcript.is_stretched() {
            self.g_fold + log2_ceil(coordinates) as u32
        } else {
            self.g_fold
        }
    }
}

/// Returns the grinding bits before the seed of this statement. For a stretched registration, this
/// builds every circuit, one at a time.
///
/// # Errors
/// As [`StatementView::circuit`].
pub fn seed_grinding(
    model: &Registered,
    statement: &impl StatementView,
) -> Result<u32, VerifyError> {
    if !model.params().is_stretched {
        return Ok(u32::from(model.params().g_seed));
    }
    ProofLayout::new(model, statement.input())
        .spans()
        .try_fold(0, |bits: u32, span| {
            let circuit = span_circuit(model, statement, span)?;
            Ok(bits.max(model.security.seed_grinding_for(&circuit)))
        })
}

/// Rejects what a stretched registration does not support. In mode 0, every segment could redraw
/// its lookup challenges for the price of a query nonce, which is far below that of the seed.
pub(super) fn check_supported(model: &Registered, mode: Mode) -> Result<(), VerifyError> {
    let reason = match mode {
        _ if !model.params().is_stretched => return Ok(()),
        _ if model.tables.is_some() => {
            "a contract cannot stretch challenges: register the model again with --security 110"
        }
        Mode::Sequential => {
            "mode 0 cannot reach the security level that this model is registered for: use mode 1"
        }
        Mode::Forked | Mode::Aggregated => return Ok(()),
    };
    Err(VerifyError::Input(reason.to_owned()))
}

/// Rejects a caller's transcript that does not stretch as the registration demands, because the
/// budget would then overstate the proof's security.
pub(super) fn check_transcript<S: HashSuite>(
    model: &Registered,
    transcript: &Transcript<S>,
) -> Result<(), VerifyError> {
    if transcript.is_stretched() == model.params().is_stretched {
        return Ok(());
    }
    Err(VerifyError::Input(
        "the transcript does not stretch challenges as the registration demands: start it with \
         `Transcript::with_stretching`"
            .to_owned(),
    ))
}
