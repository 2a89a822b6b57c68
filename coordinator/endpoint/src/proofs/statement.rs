//! Computes what a batch's proof must state besides its tokens, and checks a finished proof.

use super::ProveError;
use super::batch::Batch;
use crate::model::Model;
use crate::scoring;
use crate::upstream::MAX_USUAL_TOLERANCE;
use obelysk_protocol::circuit::lists::{
    self, MAX_LONG_MASK_VALUES, MAX_MASK_VALUES, MAX_OUTPUT_VALUES,
};
use obelysk_protocol::verifier::{CompletionScore, Rejection, Verdict, VerifyOptions};

/// Whether the model generates the batch's answers under the batch's decoding, which is not the one
/// with which they were generated.
///
/// # Errors
/// The cluster that runs the model is unavailable.
pub fn is_generated(model: &Model, batch: &Batch) -> Result<bool, ProveError> {
    let given = batch.completions();
    // A later grammar allows all that an earlier one does. So a token that both allow, and that
    // was chosen under the later one, is also chosen under the earlier.
    let measured = match &batch.decoding.constraint {
        Some(constraint) => scoring::for_constrained_proof(model, constraint, given),
        None => scoring::for_proof(model, &given),
    };
    match measured {
        Ok(measured) => Ok(measured.iter().all(|answer| answer.score.is_exact())),
        Err(ProveError::Failed(_)) => Ok(false),
        Err(unavailable) => Err(unavailable),
    }
}

/// Computes the masks, gaps or log-probabilities that the proof states.
pub(crate) fn measure_batch(model: &Model, batch: &mut Batch) -> Result<(), ProveError> {
    if let Some(constraint) = &batch.decoding.constraint {
        batch.measured = scoring::for_constrained_proof(model, constraint, batch.completions())?;
        let max_values = match constraint.has_long_masks() {
            true => MAX_LONG_MASK_VALUES,
            false => MAX_MASK_VALUES,
        };
        // Each answer fits by itself, and is proved alone after a failure.
        if batch.sequences.len() > 1 && lists::encode(&batch.lists()).len() > max_values {
            return Err(ProveError::Failed(
                "the masks need several proofs".to_owned(),
            ));
        }
        return Ok(());
    }
    if batch.decoding.is_plain() {
        return Ok(());
    }
    for measured in scoring::for_proof(model, &batch.completions())? {
        let least = measured.score.least_tolerance();
        let is_usual = least.is_some_and(|least| least.nats() <= MAX_USUAL_TOLERANCE);
        if batch.decoding.upstream.is_some() && !batch.decoding.scores_prompt && !is_usual {
            tracing::warn!(
                largest_gap = measured.score.largest_gap(),
                "an answer fails at tolerance {MAX_USUAL_TOLERANCE}: check the upstream's weights \
                 with `obelysk model calibrate`"
            );
        }
        batch.measured.push(measured);
    }
    // As above, each answer's lists fit by themselves.
    if batch.sequences.len() > 1 && lists::encode(&batch.lists()).len() > MAX_OUTPUT_VALUES {
        return Err(ProveError::Failed(
            "the token lists need several proofs".to_owned(),
        ));
    }
    Ok(())
}

/// Returns the options for a batch's proof. [`check_verdict`] compares the scores, which have each
/// answer's decoding and masks.
pub(crate) fn batch_options(batch: &Batch) -> VerifyOptions {
    VerifyOptions::any_statement()
        .any_masks(batch.decoding.constraint.is_some())
        .any_decoding(true)
}

/// Checks that a proof has passed, and covers exactly this batch.
pub fn check_verdict(batch: &Batch, verdict: Result<Verdict, Rejection>) -> Result<(), ProveError> {
    let verdict = verdict.map_err(|error| ProveError::Failed(error.to_string()))?;
    let accepted = verdict.accepted();
    let is_plain = |score: &CompletionScore| {
        score.is_exact() && score.decoding().is_argmax() && score.logprob().is_none()
    };
    let has_expected_scores = if batch.measured.is_empty() {
        verdict.scores().iter().all(is_plain)
    } else {
        let expected = batch.measured.iter().map(|measured| &measured.score);
        verdict.scores().iter().eq(expected)
    };
    if (&accepted.ids, &accepted.sequences) == (&batch.ids, &batch.sequences) && has_expected_scores
    {
        Ok(())
    } else {
        Err(ProveError::Failed(
            "the proof is of another input".to_owned(),
        ))
    }
}
