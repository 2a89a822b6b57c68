//! Scores a constrained answer whose masks may not fit one statement. Only a continued proof can state
//! it, and each link's part of its lists is checked when that link is proved.

use super::score::ListsAndScore;
use obelysk_model::infer::int16::score::{GivenCompletion, ScoreError};
use obelysk_protocol::circuit::continued::Answer;
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::circuit::lists::{
    self, MAX_LONG_MASK_VALUES, MAX_LONG_MASKED_TOKENS, SequenceLists,
};
use obelysk_protocol::verifier::CompletionScore;

/// Returns whether the masks leave too little of a statement for the other lists. Without masks, the
/// lists of the longest text always fit.
pub(super) fn exceed_one_proof(given: &GivenCompletion) -> bool {
    let masks = given.masks();
    masks.len() > MAX_LONG_MASKED_TOKENS
        || lists::encode(&[SequenceLists::masked(masks.to_vec())]).len() > MAX_LONG_MASK_VALUES
}

/// Adds the completion's masks to its other lists.
pub(super) fn state(
    descriptor: &Descriptor,
    given: &GivenCompletion,
    mut lists: SequenceLists,
) -> Result<ListsAndScore, ScoreError> {
    given.check(descriptor)?;
    lists.masks = given.masks().to_vec();
    let ids = given.ids();
    let sequence = given.sequence();
    let (prompt, completion) = ids.split_at(sequence.prompt as usize);
    let answer = Answer::new(prompt, completion, sequence.sampling, lists.clone())
        .ok_or(ScoreError::EmptyCompletion)?;
    let score = CompletionScore::of_answer(descriptor, &answer)?.pop();
    Ok(ListsAndScore {
        lists,
        score: score.unwrap_or_default(),
    })
}
