//! Reads what a log entry records about an answer besides its tokens, temperature and seed.

use obelysk_model::infer::int16::score::GivenCompletion;
use obelysk_protocol::circuit::Sequence;
use obelysk_response::reply::AnswerDecoding;
use serde::Deserialize;

/// The key that a body of [`super::VERSION_DECODING`] adds.
#[derive(Deserialize)]
struct BodyWithDecoding {
    decoding: AnswerDecoding,
}

/// Reads the decoding of a log entry from its version and the JSON of its body. Fails if the version
/// announces one that is missing or malformed.
pub(crate) fn decoding_of(version: u8, body: &str) -> Result<AnswerDecoding, serde_json::Error> {
    if version != super::VERSION_DECODING {
        return Ok(AnswerDecoding::default());
    }
    serde_json::from_str(body).map(|body: BodyWithDecoding| body.decoding)
}

/// Describes the answer with these ids, of prompt and completion, for measuring its token lists.
/// The masks of a constraint must still be added.
#[must_use]
pub fn given_completion(
    decoding: &AnswerDecoding,
    ids: &[u32],
    sequence: Sequence,
) -> GivenCompletion {
    let (prompt, completion) = ids.split_at(ids.len().min(sequence.prompt as usize));
    GivenCompletion::new(prompt.to_vec(), completion.to_vec())
        .decoded(decoding.sampled(sequence.sampling))
}
