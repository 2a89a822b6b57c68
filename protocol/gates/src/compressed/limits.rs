//! Checks that a statement can be compressed, without recording any gates.

use super::{DERIVATION, PADDED_DERIVATION, Statement, WITHDRAWN_DERIVATIONS, check_not_withdrawn};
use crate::GateError;
use crate::trace::RecordedVerifier;
use obelysk_protocol::circuit::padded::{CHOICES_FORMAT, Class, Padded, announced_class, unpadded};
use obelysk_protocol::circuit::{PublicInput, Sampling, Sequence, lists};
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::proof::Header;
use obelysk_protocol::verifier::registered::Registered;

/// The most tokens of a compressed proof, without the last one of each answer. The limit also bounds the
/// work that a prover can cause a verifier who derives its key.
pub const MAX_TOKENS: usize = 4096;
/// The most logits with noise: the number of sampled tokens times the size of the vocabulary.
pub(crate) const MAX_SAMPLED_LOGITS: u64 = 1 << 25;
/// The most tokens of a greedy statement whose groups are never divided. Dividing them would change keys that
/// applications already trust.
const MAX_UNDIVIDED_TOKENS: usize = 1024;
/// The most cells of a section, which then takes about 10 GB to prove. Each further section also costs a join,
/// which has more than half as many.
const SECTION_CELLS: u64 = 3 << 27;
/// The same for a padded statement, whose sections take about 4 GB. A short text's group of a small model is still whole.
const PADDED_SECTION_CELLS: u64 = 15 << 24;

const TOO_LONG: GateError = GateError::Unsupported("it has more than 4,096 tokens");
/// The mode in the header of a default proof.
pub(crate) const DEFAULT_MODE: u8 = 2;

fn refusal(reason: impl Into<String>) -> GateError {
    VerifyError::Input(reason.into()).into()
}

fn sampled_tokens(input: &PublicInput) -> u64 {
    let sampled = input.sequences.iter().filter(|it| it.sampling.is_some());
    sampled.map(|it| u64::from(it.completion)).sum()
}

/// Returns the most cells of a section, if a group's step is divided when it is larger.
pub(super) fn section_cells(input: &PublicInput) -> Option<u64> {
    if announced_class(input).is_some() {
        return Some(PADDED_SECTION_CELLS);
    }
    (input.tokens() > MAX_UNDIVIDED_TOKENS || sampled_tokens(input) > 0).then_some(SECTION_CELLS)
}

/// Refuses a padded statement in a larger class than its own, whose key no verifier would expect.
pub(super) fn check_class(model: &Registered, input: &PublicInput) -> Result<(), VerifyError> {
    match Padded::read(input)? {
        Some(padded) if Class::of(&model.descriptor, &padded.sequence())? != padded.class() => Err(
            VerifyError::Input("the proof is padded to a larger class than its own".to_owned()),
        ),
        _ => Ok(()),
    }
}

/// Returns the verifier for all statements with the lengths of `input`, if they are within the limits.
pub(super) fn checked_verifier<'a>(
    model: &'a Registered,
    input: &PublicInput,
    mode: u8,
) -> Result<RecordedVerifier<'a>, GateError> {
    let verifier = RecordedVerifier::new(model, input, mode)?;
    let derivation = verifier.class().map_or(DERIVATION, |_| PADDED_DERIVATION);
    check_not_withdrawn(derivation, WITHDRAWN_DERIVATIONS)?;
    if input.tokens() > MAX_TOKENS {
        return Err(TOO_LONG);
    }
    let max_sampled = MAX_SAMPLED_LOGITS / u64::from(model.descriptor.vocab());
    match sampled_tokens(input) {
        sampled if sampled > max_sampled => Err(refusal(format!(
            "such a proof cannot be compressed: it has {sampled} sampled tokens, but this model's vocabulary allows {max_sampled}: prove a shorter or a greedy answer"
        ))),
        _ => Ok(verifier),
    }
}

impl Statement {
    /// Returns the statement with the lengths of `input`, whose ids and output are all 0. A padded one keeps its
    /// ids and its choices.
    ///
    /// # Errors
    /// [`GateError::Unsupported`] if such proofs cannot be compressed, and [`GateError::Circuit`] for
    /// lengths that the model does not accept.
    pub fn blank(model: &Registered, input: &PublicInput, mode: u8) -> Result<Self, GateError> {
        let verifier = checked_verifier(model, input, mode)?;
        let mut header = verifier.blank_header();
        if Padded::read(input).map_err(VerifyError::from)?.is_some() {
            header = Header {
                ids: input.ids.clone(),
                output: input.output.clone(),
                ..header
            };
        }
        Ok(Self::of(&header))
    }

    /// Returns a statement of this class.
    ///
    /// # Errors
    /// As [`Self::blank`].
    pub fn of_class(model: &Registered, class: Class, mode: u8) -> Result<Self, GateError> {
        if !model.descriptor.generates() {
            return Err(refusal(
                "an encoder's proofs are not padded, and have a key for each length: give `chain key` --prompt-tokens",
            ));
        }
        Self::blank(model, &class.blank().input(), mode)
    }

    /// Returns the input of an original proof with this statement, from whose tree the key follows.
    ///
    /// # Errors
    /// [`GateError::Circuit`] if this release does not have the derivation, or a padded statement is invalid.
    pub fn original_input(&self, model: &Registered) -> Result<PublicInput, GateError> {
        check_not_withdrawn(self.derivation, WITHDRAWN_DERIVATIONS)?;
        let input = self.header.input();
        match self.derivation {
            DERIVATION => Ok(input),
            PADDED_DERIVATION if lists::format(&input).is_some_and(|it| it != CHOICES_FORMAT) => {
                Err(refusal(
                    "a padded answer has no other token lists than its choices",
                ))
            }
            PADDED_DERIVATION => {
                let padded = unpadded(&input).and_then(|it| Padded::new(&model.descriptor, &it));
                Ok(padded.map_err(VerifyError::from)?.input())
            }
            other => Err(refusal(format!(
                "the proof's key comes from version {other} of the derivation, but this release has versions {DERIVATION} and {PADDED_DERIVATION}: give a key that you trust with --key, or compress the original proof again"
            ))),
        }
    }

    /// Checks that the model can have this statement compressed.
    ///
    /// # Errors
    /// As [`Self::original_input`] and [`Self::blank`].
    pub fn check(&self, model: &Registered) -> Result<(), GateError> {
        Self::blank(model, &self.original_input(model)?, self.header.mode).map(drop)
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
