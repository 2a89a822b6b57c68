//! Defines the rules of a *stretched* registration, whose proofs can be more secure than the size
//! of the challenge field allows (`docs/specification/soundness.md` §8, "Stretching").
//!
//! Its transcripts spend hashes on every challenge in proportion to the challenge's error, and the
//! grinding before its seed grows with the statement's lookups. Proofs keep their format.

use super::error::VerifyError;
use super::groups::{SpanCircuit, span_circuit};
use super::opening::{MAX_POW, OpeningParams};
use super::registered::{Registered, SecurityParams};
use super::statement::{LazyStatement, StatementView};
use crate::circuit::continued::Text;
use crate::circuit::lists::MaskStorage;
use crate::circuit::segment::{Circuit, log2_ceil};
use crate::transcript::{Machine, Transcript};
use std::borrow::Cow;
use std::ops::Range;

/// Smaller lookup trees are ground like one of this depth, because the seed also protects the
/// boundary points.
const MIN_TREE_LOG: usize = 8;

impl SecurityParams {
    /// Returns the grinding bits that a segment with this circuit requires before the seed.
    #[must_use]
    pub fn seed_grinding_for(&self, circuit: &Circuit) -> u32 {
        if !self.is_stretched {
            return u32::from(self.g_seed);
        }
        let tree_log = circuit.tree_log().max(MIN_TREE_LOG) as u32;
        (tree_log + u32::from(self.g_seed)).min(MAX_POW)
    }
}

impl OpeningParams {
    /// Returns the grinding bits before each of the `coordinates` coordinates of θ. Their error is
    /// `coordinates` times that of a fold, and a stretched transcript grinds that much longer.
    #[must_use]
    pub fn theta_grinding<M: Machine>(
        &self,
        transcript: &Transcript<M>,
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
/// As [`LazyStatement::segment_circuit`].
pub(crate) fn seed_bits(model: &Registered, statement: &LazyStatement) -> Result<u32, VerifyError> {
    let circuit = |span| {
        let built = SpanCircuit::merged(model, statement, span, MaskStorage::Statement)?;
        Ok(Cow::Owned(built.circuit))
    };
    seed_bits_with(model, statement.text(), circuit)
}

/// Like `seed_bits`, from the circuits that a prover's statement may hold already.
///
/// # Errors
/// As [`StatementView::circuit`].
pub fn seed_grinding(
    model: &Registered,
    statement: &impl StatementView,
) -> Result<u32, VerifyError> {
    seed_bits_with(model, statement.text(), |span| {
        span_circuit(model, statement, span)
    })
}

/// Like `seed_bits`, with a function that returns each span's circuit.
fn seed_bits_with<'a>(
    model: &Registered,
    text: Text<'_>,
    circuit: impl Fn(Range<usize>) -> Result<Cow<'a, Circuit>, VerifyError>,
) -> Result<u32, VerifyError> {
    if !model.security.is_stretched {
        return Ok(u32::from(model.security.g_seed));
    }
    model
        .layout_of(text)
        .spans()
        .try_fold(0, |bits: u32, span| {
            Ok(bits.max(model.security.seed_grinding_for(&*circuit(span)?)))
        })
}

/// Rejects a stretched registration for a contract.
pub(super) fn check_supported(model: &Registered) -> Result<(), VerifyError> {
    if !model.security.is_stretched || model.tables.is_none() {
        return Ok(());
    }
    Err(VerifyError::Input(
        "a contract cannot stretch challenges: register the model again with --security 110"
            .to_owned(),
    ))
}

/// Rejects a caller's transcript that does not stretch as the registration demands, because the
/// budget would then overstate the proof's security.
pub(super) fn check_transcript<M: Machine>(
    model: &Registered,
    transcript: &Transcript<M>,
) -> Result<(), VerifyError> {
    if transcript.is_stretched() == model.security.is_stretched {
        return Ok(());
    }
    Err(VerifyError::Input(
        "the transcript does not stretch challenges as the registration demands: start it with \
         `Transcript::with_stretching`"
            .to_owned(),
    ))
}
