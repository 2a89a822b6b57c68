//! Measures a constrained answer whose masks may not fit one statement. Only a continued proof can state
//! it, and each link's part of its lists is checked when that link is proved.

use super::score::ListsAndScore;
use obelysk_model::infer::int16::score::{GivenCompletion, ScoreError};
use obelysk_model::infer::int16::stage::{Chunk, Stage};
use obelysk_model::infer::products::Repeated;
use obelysk_protocol::circuit::continued::Answer;
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::circuit::lists::{
    self, MAX_LONG_MASK_VALUES, MAX_LONG_MASKED_TOKENS, SequenceLists,
};
use obelysk_protocol::verifier::CompletionScore;

/// The model reads this many rows at a time, which bounds its activations.
const ROWS_PER_PASS: usize = 512;

/// Returns whether the masks leave too little of a statement for the other lists. Without masks, the
/// lists of the longest text always fit.
pub(super) fn exceed_one_proof(given: &GivenCompletion) -> bool {
    let masks = given.masks();
    masks.len() > MAX_LONG_MASKED_TOKENS
        || lists::encode(&[SequenceLists::masked(masks.to_vec())]).len() > MAX_LONG_MASK_VALUES
}

/// Runs the model over the completion, which must be the model's own under its masks.
pub(super) fn measure(
    descriptor: &Descriptor,
    source: &Repeated<'_>,
    given: &GivenCompletion,
) -> Result<ListsAndScore, ScoreError> {
    let (model, _) = lists::check_descriptor(descriptor)?;
    let mut stage = Stage::new(model, 0..model.layers.len() + 2)?.saving_only(model, &[]);
    let mut rows: Vec<i32> = given.ids().into_iter().map(u32::cast_signed).collect();
    // The last token is predicted but never read.
    rows.pop();
    for (pass, ids) in rows.chunks(ROWS_PER_PASS).enumerate() {
        let chunk = Chunk::new(0, pass * ROWS_PER_PASS, ids).repeated(true);
        stage.run(model, source, &[chunk], &|| ())?;
    }
    let tokens = 0..given.sequence().completion as usize;
    let lists = stage.score(model, source, 0, given, tokens, &|| ())?;
    state(descriptor, given, lists)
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
