//! Checks that a statement can be compressed, without recording any gates.

use super::Statement;
use crate::GateError;
use crate::trace::RecordedVerifier;
use obelysk_protocol::circuit::{PublicInput, Sampling, Sequence};
use obelysk_protocol::verifier::registered::Registered;
use obelysk_protocol::verifier::{Registration, VerifyError};

/// The most tokens of a compressed proof, without the last one of each answer. The limit also bounds the
/// work that a prover can cause a verifier who derives its key.
pub const MAX_TOKENS: usize = 4096;
/// The most logits with noise: the number of sampled tokens times the size of the vocabulary.
pub const MAX_SAMPLED_LOGITS: u64 = 1 << 25;
/// The most tokens of a greedy statement whose groups are never divided. Dividing them would change keys that
/// applications already trust.
const MAX_UNDIVIDED_TOKENS: usize = 1024;

const TOO_LONG: GateError = GateError::Unsupported("it has more than 4,096 tokens");
/// The mode in the header of a default proof.
const DEFAULT_MODE: u8 = 2;

fn refusal(reason: impl Into<String>) -> GateError {
    VerifyError::Input(reason.into()).into()
}

fn sampled_tokens(input: &PublicInput) -> u64 {
    let sampled = input.sequences.iter().filter(|it| it.sampling.is_some());
    sampled.map(|it| u64::from(it.completion)).sum()
}

/// Returns whether a group's step is divided into sections if it is large.
pub(super) fn may_be_divided(input: &PublicInput) -> bool {
    input.tokens() > MAX_UNDIVIDED_TOKENS || sampled_tokens(input) > 0
}

/// Returns the verifier for all statements with the lengths of `input`, if they are within the limits.
pub(super) fn checked_verifier<'a>(
    model: &'a Registration<'a>,
    input: &PublicInput,
    mode: u8,
) -> Result<RecordedVerifier<'a>, GateError> {
    let verifier = RecordedVerifier::new(model, input, mode)?;
    if input.tokens() > MAX_TOKENS {
        return Err(TOO_LONG);
    }
    let max_sampled = MAX_SAMPLED_LOGITS / u64::from(model.descriptor().vocab());
    match sampled_tokens(input) {
        sampled if sampled > max_sampled => Err(refusal(format!(
            "such a proof cannot be compressed: it has {sampled} sampled tokens, but this model's vocabulary allows {max_sampled}: prove a shorter or a greedy answer"
        ))),
        _ => Ok(verifier),
    }
}

impl Statement {
    /// Returns the statement with the lengths of `input`, whose ids and output are all 0.
    ///
    /// # Errors
    /// [`GateError::Unsupported`] if such proofs cannot be compressed, and [`GateError::Circuit`] for
    /// lengths that the model does not accept.
    pub fn blank(model: &Registered, input: &PublicInput, mode: u8) -> Result<Self, GateError> {
        let model = Registration::from(model);
        let verifier = checked_verifier(&model, input, mode)?;
        Ok(Self::of(&verifier.blank_header()))
    }

    /// Returns the blank statement of one answer with these numbers of tokens. An encoder has no completion.
    ///
    /// # Errors
    /// As [`Self::blank`].
    pub fn of_lengths(
        model: &Registered,
        prompt: u32,
        completion: Option<u32>,
        sampling: Option<Sampling>,
    ) -> Result<Self, GateError> {
        let (sequences, outputs) = match (model.descriptor.generates(), completion, sampling) {
            (true, Some(completion), _) => (
                vec![Sequence {
                    prompt,
                    completion,
                    sampling,
                }],
                0,
            ),
            (true, None, _) => {
                return Err(refusal(
                    "the key also fixes the answer's length: give --completion-tokens",
                ));
            }
            (false, None, None) => (Vec::new(), model.descriptor.width() as usize),
            (false, Some(_), _) => {
                return Err(refusal(
                    "an encoder has no completion: omit --completion-tokens",
                ));
            }
            (false, None, Some(_)) => {
                return Err(refusal(
                    "an encoder does not sample: omit --temperature and --seed",
                ));
            }
        };
        let ids = prompt.saturating_add(completion.unwrap_or(0)) as usize;
        if ids > MAX_TOKENS + sequences.len() {
            return Err(TOO_LONG);
        }
        let input = PublicInput {
            ids: vec![0; ids],
            sequences,
            output: vec![0; outputs],
        };
        Self::blank(model, &input, DEFAULT_MODE)
    }
}
