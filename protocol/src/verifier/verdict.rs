//! Provides the verifier's entry point, which accepts a proof (possibly with warnings) or rejects
//! it with a reason.
//!
//! The command line and the Node and Python packages call [`verify`], and so should Rust programs.
//! It works on token ids: tokenizers, chat templates and end tokens are left to the caller.

use super::aggregate::{Accepted, check_proof};
use super::bytes::Reader;
use super::cache::VerifierCache;
use super::continued::{Checkpoint, LinkHeader, VerifiedChain, is_continued, verify_chain};
use super::error::VerifyError;
use super::proof::{COMPRESSED_MAGIC, Header};
use super::registered::Registered;
use super::score::CompletionScore;
use super::statement::LazyStatement;
use super::text::{self, TextOpening};
use super::tolerance::Tolerance;
pub use super::ungrouped::former_registration;
use crate::circuit::decoding::Decoding;
use crate::circuit::input::HIDDEN_ID;
use crate::circuit::lists::{self, Truncation, has_bounds, has_masks};
use crate::circuit::padded::{CHOICES_FORMAT, unpadded};
use crate::circuit::sampling::{MAX_TEMPERATURE, TEMPERATURE_PARTS};
use crate::circuit::{PublicInput, Sampling, Sequence};
use crate::transcript::{Blake2s, Digest, Poseidon252};
use std::borrow::Cow;
use std::fmt;

/// A warning lists this many sequences by number, and counts the rest.
const MAX_LISTED_SEQUENCES: usize = 8;

/// The kinds of sampling that a verifier accepts. Temperatures are in thousandths, as returned by
/// [`temperature_parts`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum SamplingPolicy {
    /// Greedy answers only.
    #[default]
    Greedy,
    /// Greedy answers, and sampled ones with a warning.
    Any,
    /// Answers sampled at this temperature with any seed, with a warning.
    Temperature(u32),
    /// Answers sampled at this temperature with this seed. The prover must not have chosen the
    /// seed.
    Exact(Sampling),
}

impl SamplingPolicy {
    /// Returns the policy for an expected temperature and an optional expected seed. Temperature 0
    /// means greedy.
    #[must_use]
    pub const fn expecting(temperature: u32, seed: Option<u64>) -> Self {
        match (temperature, seed) {
            (0, _) => Self::Greedy,
            (_, None) => Self::Temperature(temperature),
            (_, Some(seed)) => Self::Exact(Sampling { temperature, seed }),
        }
    }

    /// Checks one answer's sampling parameters, `None` if it is greedy, against this policy.
    fn check(self, found: Option<Sampling>) -> Result<(), Rejection> {
        match (self, found) {
            (Self::Any, _) | (Self::Greedy, None) => Ok(()),
            (Self::Temperature(expected), Some(sampling)) if sampling.temperature == expected => {
                Ok(())
            }
            (Self::Exact(expected), Some(sampling)) if sampling == expected => Ok(()),
            (Self::Greedy, Some(sampling)) => Err(VerifyError::Drawn(sampling).into()),
            (Self::Temperature(_) | Self::Exact(_), Some(sampling)) => {
                Err(Rejection::OtherSampling(sampling))
            }
            (Self::Temperature(_) | Self::Exact(_), None) => Err(Rejection::NotSampled),
        }
    }
}

/// Converts a temperature to thousandths. Returns `None` unless it is between 0 and 2 with at most
/// three decimals.
#[must_use]
pub fn temperature_parts(temperature: f64) -> Option<u32> {
    let thousandths = temperature * f64::from(TEMPERATURE_PARTS);
    let is_valid = (0.0..=f64::from(MAX_TEMPERATURE)).contains(&thousandths)
        && (thousandths - thousandths.round()).abs() < 1e-6;
    is_valid.then(|| thousandths.round() as u32)
}

/// Options of [`verify`]. The default accepts only exact greedy answers without hidden tokens, and
/// assumes unchecked weights.
#[derive(Clone, Debug, Default)]
pub struct VerifyOptions {
    sampling: SamplingPolicy,
    sequence: Option<usize>,
    hidden_text: bool,
    opening: Option<TextOpening>,
    weights_checked: bool,
    source_checked: Option<bool>,
    tolerance: Tolerance,
    scored: bool,
    /// The expected options and bias.
    rules: Decoding,
    any_truncation: bool,
    any_decoding: bool,
    any_gaps: bool,
    any_masks: bool,
    cache: Option<VerifierCache>,
    checkpoints: Vec<Checkpoint>,
}

impl VerifyOptions {
    /// Returns options for a prover that checks its own proof, and compares the statement itself.
    /// They accept any sampling and any gaps, so the completions need not be the model's.
    #[must_use]
    pub fn any_statement() -> Self {
        Self {
            sampling: SamplingPolicy::Any,
            any_truncation: true,
            any_gaps: true,
            ..Self::default()
        }
    }

    /// Accepts answers that are within this tolerance of the model's own choices, with a warning.
    /// If [`Self::sequence`] selects one answer, the others may exceed it, with another warning.
    #[must_use]
    pub fn tolerance(self, tolerance: Tolerance) -> Self {
        Self { tolerance, ..self }
    }

    /// Accepts any text whose log-probabilities are proved, with a warning that it is not the
    /// model's answer.
    #[must_use]
    pub fn scored(self, scored: bool) -> Self {
        Self { scored, ..self }
    }

    /// Requires that answers were sampled with this top-k and top-p. The default requires that they
    /// were sampled with neither.
    #[must_use]
    pub fn truncation(self, truncation: Option<Truncation>) -> Self {
        Self {
            rules: self.rules.with_truncation(truncation),
            ..self
        }
    }

    /// Requires that answers were chosen with the options and the bias of this decoding, which
    /// replace an earlier [`Self::truncation`]. Its temperature and seed are left to
    /// [`Self::sampling`]. The default requires that there are none.
    #[must_use]
    pub fn decoding(self, decoding: &Decoding) -> Self {
        Self {
            rules: decoding.rules(),
            ..self
        }
    }

    /// Accepts answers with any min-p, penalties and bias, and with any top-k and top-p beside them,
    /// with a warning. That includes answers without the expected ones. No other option implies this
    /// one.
    ///
    /// # Soundness
    /// A bias can dictate an answer. The caller must compare [`CompletionScore::decoding`] of every
    /// answer that it uses with its own.
    #[must_use]
    pub fn any_decoding(self, any_decoding: bool) -> Self {
        Self {
            any_decoding,
            ..self
        }
    }

    /// Accepts any top-k and top-p. The prover's choice of them is reported like its choice of a
    /// seed.
    #[must_use]
    pub fn any_truncation(self, any_truncation: bool) -> Self {
        Self {
            any_truncation,
            ..self
        }
    }

    /// Accepts constrained answers, with a warning. No other option implies this one.
    ///
    /// # Soundness
    /// Masks can dictate an answer. The caller must compare [`CompletionScore::masks`] of every
    /// answer that it uses with masks that it computed itself, or require that there are none.
    #[must_use]
    pub fn any_masks(self, any_masks: bool) -> Self {
        Self { any_masks, ..self }
    }

    /// Sets the sampling policy.
    #[must_use]
    pub fn sampling(self, sampling: SamplingPolicy) -> Self {
        Self { sampling, ..self }
    }

    /// Applies the sampling policy to only one sequence of a batch, counted from 0. The other
    /// sequences may be sampled with any seed, which produces a warning. `None` applies the policy
    /// to all sequences.
    #[must_use]
    pub fn sequence(self, sequence: Option<usize>) -> Self {
        Self { sequence, ..self }
    }

    /// Accepts proofs that hide prompts or completions; those ids are [`HIDDEN_ID`]. The prover
    /// chose a hidden prompt, and may have written any answer into it.
    #[must_use]
    pub fn hidden_text(self, hidden_text: bool) -> Self {
        Self {
            hidden_text,
            ..self
        }
    }

    /// Requires that the proof hides exactly these tokens, and puts them into the verdict's ids.
    #[must_use]
    pub fn opening(self, opening: Option<TextOpening>) -> Self {
        Self { opening, ..self }
    }

    /// Declares that the caller, or a party that the caller trusts, has recomputed this
    /// registration from its weights. This only suppresses [`Warning::UncheckedWeights`] and,
    /// unless [`Self::source_checked`] denies it, [`Warning::UncheckedScale`].
    #[must_use]
    pub fn weights_checked(self, weights_checked: bool) -> Self {
        Self {
            weights_checked,
            ..self
        }
    }

    /// Declares whether the registration was compared with a model that the caller trusts, and not
    /// only with the registrar's own files. This only decides on [`Warning::UncheckedScale`].
    #[must_use]
    pub fn source_checked(self, source_checked: bool) -> Self {
        Self {
            source_checked: Some(source_checked),
            ..self
        }
    }

    /// Shares work between all proofs that are verified with this cache.
    #[must_use]
    pub fn cache(self, cache: &VerifierCache) -> Self {
        Self {
            cache: Some(cache.clone()),
            ..self
        }
    }

    /// Lets a continued proof start from this checkpoint. Call it again to offer several.
    ///
    /// # Soundness
    /// The checkpoint must come from the caller's own [`Verdict`], or from a source that it trusts.
    #[must_use]
    pub fn checkpoint(mut self, checkpoint: &Checkpoint) -> Self {
        self.checkpoints.push(checkpoint.clone());
        self
    }

    fn is_selected(&self, index: usize) -> bool {
        self.sequence.is_none_or(|selected| selected == index)
    }

    /// Applies the tolerance to the gaps, and returns the warnings about inexact answers.
    fn check_gaps(&self, scores: &[CompletionScore]) -> Result<Vec<Warning>, Rejection> {
        let mut is_tolerated = false;
        let mut not_answers = Vec::new();
        let mut rejected = Vec::new();
        for (index, score) in scores
            .iter()
            .enumerate()
            .filter(|(_, score)| !score.is_exact())
        {
            let is_bystander = !self.is_selected(index) && self.tolerance != Tolerance::EXACT;
            if self.tolerance.admits(score) {
                is_tolerated = true;
            } else if self.any_gaps || is_bystander || (self.scored && score.logprob().is_some()) {
                not_answers.push(index);
            } else {
                rejected.push((index, score.least_tolerance()));
            }
        }
        // The answer that needs the largest tolerance is reported, because that admits the others.
        let worst = rejected
            .into_iter()
            .max_by_key(|&(_, least)| (least.is_none(), least));
        if let Some((sequence, least)) = worst {
            return Err(Rejection::Inexact { sequence, least });
        }
        let tolerated = is_tolerated.then_some(Warning::Tolerance(self.tolerance));
        let scored = (!not_answers.is_empty()).then_some(Warning::Scored(not_answers));
        Ok(tolerated.into_iter().chain(scored).collect())
    }

    /// Compares min-p, the penalties and the bias, and returns the warning about the answers that have
    /// others than expected. An answer that is not selected may differ only if the caller expects
    /// some, because a caller that knows of none may still read the other answers as the model's.
    fn check_adjustments(&self, scores: &[CompletionScore]) -> Result<Option<Warning>, Rejection> {
        let mut uncompared = Vec::new();
        for (index, score) in scores.iter().enumerate() {
            let found = score.decoding().rules();
            let difference = found.first_difference(&self.rules);
            let is_adjusted = found.is_adjusted() || self.rules.is_adjusted();
            let Some(parameter) = difference.filter(|_| is_adjusted) else {
                continue;
            };
            let is_tolerated = !self.is_selected(index) && self.rules.is_adjusted();
            if !is_tolerated && !self.any_decoding {
                let found = Box::new(found);
                return Err(Rejection::Decoding { parameter, found });
            }
            uncompared.push(index);
        }
        Ok((!uncompared.is_empty()).then_some(Warning::UncomparedDecoding(uncompared)))
    }

    /// Checks the sampling policy, and returns the indices of the sampled sequences whose seed,
    /// top-k or top-p the caller did not supply.
    fn check_sampling(
        &self,
        sequences: &[Sequence],
        scores: &[CompletionScore],
    ) -> Result<Vec<usize>, Rejection> {
        let missing = |index| Rejection::NoSequence {
            index,
            count: sequences.len(),
        };
        let selected_sequences = match self.sequence {
            Some(index) => sequences.get(index..=index).ok_or_else(|| missing(index))?,
            None => sequences,
        };
        if selected_sequences.is_empty() {
            // An encoder's output is not sampled, so an expected temperature or seed cannot match.
            self.sampling.check(None)?;
        }
        selected_sequences
            .iter()
            .try_for_each(|sequence| self.sampling.check(sequence.sampling))?;
        let has_other_truncation =
            |index: usize| scores[index].truncation() != self.rules.truncation();
        // The top-k and top-p of an adjusted answer are compared together with its other options.
        let is_compared =
            |index: usize| self.is_selected(index) && !scores[index].decoding().is_adjusted();
        if !self.any_truncation
            && let Some(index) =
                (0..scores.len()).find(|&index| is_compared(index) && has_other_truncation(index))
        {
            return Err(Rejection::Truncation {
                found: scores[index].truncation(),
            });
        }
        let has_uncompared_seed = |index: usize, sequence: &Sequence| {
            sequence.sampling.is_some_and(|s| {
                self.sampling != SamplingPolicy::Exact(s) || has_other_truncation(index)
            })
        };
        Ok(sequences
            .iter()
            .enumerate()
            .filter(|&(index, sequence)| has_uncompared_seed(index, sequence))
            .map(|(index, _)| index)
            .collect())
    }
}

/// A way in which the registrar or the prover could have chosen an accepted answer.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Warning {
    /// The registration guarantees a unique answer only if its weights are within bounds, and the
    /// verifier has not checked them.
    UncheckedWeights,
    /// These sequences, counted from 0, were sampled with a seed that the verifier did not supply.
    UncomparedSeeds(Vec<usize>),
    /// An answer is not the model's own, but is within the caller's tolerance.
    Tolerance(Tolerance),
    /// These sequences, counted from 0, are texts that the model scored. They are not its answers.
    Scored(Vec<usize>),
    /// The verdict relies on a tolerance or on log-probabilities. The registrar chose their unit,
    /// and the verifier has not compared the registration with its source.
    UncheckedScale,
    /// An answer was chosen from masks, which the caller must compare with its own.
    Masked,
    /// These sequences, counted from 0, have a prompt that is hidden from the verifier.
    HiddenPrompts(Vec<usize>),
    /// These sequences, counted from 0, have another min-p, penalty or bias than the verifier
    /// supplied.
    UncomparedDecoding(Vec<usize>),
}

impl Warning {
    /// Returns the warning's code. Unlike its text, a code never changes.
    #[must_use]
    pub const fn code(&self) -> &'static str {
        match self {
            Self::UncheckedWeights => "unchecked_weights",
            Self::UncomparedSeeds(_) => "server_seed",
            Self::Tolerance(_) => "tolerance",
            Self::Scored(_) => "scored_text",
            Self::UncheckedScale => "unchecked_scale",
            Self::Masked => "uncompared_masks",
            Self::HiddenPrompts(_) => "hidden_prompt",
            Self::UncomparedDecoding(_) => "uncompared_decoding",
        }
    }
}

/// Formats "sequence 3" or "sequences 0, 1 and 5 more".
fn name_sequences(sequences: &[usize]) -> String {
    let listed: Vec<String> = sequences
        .iter()
        .take(MAX_LISTED_SEQUENCES)
        .map(usize::to_string)
        .collect();
    let listed = listed.join(", ");
    match sequences.len().saturating_sub(MAX_LISTED_SEQUENCES) {
        _ if sequences.len() == 1 => format!("sequence {listed}"),
        0 => format!("sequences {listed}"),
        more => format!("sequences {listed} and {more} more"),
    }
}

impl fmt::Display for Warning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::UncheckedWeights => f.write_str(
                "this registration may admit several answers to one input, so whoever registered \
                 the model could have chosen this one; rule that out with `obelysk model check \
                 REGISTRATION --source SOURCE`",
            ),
            Self::UncheckedScale => f.write_str(
                "whoever registered the model could have chosen a scale of its logits at which any \
                 text fits a tolerance, looks likely or is sampled; rule that out with `obelysk \
                 model check REGISTRATION --source SOURCE`",
            ),
            Self::Masked => f.write_str(
                "whoever chose the allowed tokens of a constrained answer could have dictated it",
            ),
            Self::HiddenPrompts(sequences) => write!(
                f,
                "the prompt of {} is hidden, so the prover could have written the answer into it; \
                 ask for the opening of the hidden text",
                name_sequences(sequences)
            ),
            Self::UncomparedDecoding(sequences) => write!(
                f,
                "the bias and the penalties were not compared for {}, so whoever chose them could \
                 have dictated the answer",
                name_sequences(sequences)
            ),
            Self::UncomparedSeeds(sequences) => write!(
                f,
                "the seed was not compared for sampled {}, so whoever chose the seed could have \
                 chosen the answer; give the temperature and a seed of your own",
                name_sequences(sequences)
            ),
            Self::Tolerance(tolerance) => write!(
                f,
                "the model nearly gave this answer, but not exactly: wherever another token was \
                 within {tolerance} nats of its choice, the server could pick that token, and so \
                 steer all later text",
            ),
            Self::Scored(sequences) => write!(
                f,
                "the model only scored the text of {}: the prover chose that text, and it is not \
                 the model's answer",
                name_sequences(sequences)
            ),
        }
    }
}

/// The reason why a proof was rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Rejection {
    /// The proof is invalid, or is sampled or hides text and the options do not allow that.
    #[error(transparent)]
    Proof(#[from] VerifyError),
    /// An answer was sampled with a different temperature or seed than expected.
    #[error(
        "the proof is valid, but its answer was sampled with another temperature or seed ({0})"
    )]
    OtherSampling(Sampling),
    /// The proof has a constrained answer, and the caller does not compare masks.
    #[error(
        "the proof has an answer that a JSON schema constrained, or a list of choices, and those can \
         dictate the answer: check it against your request, with `verify_response` or `obelysk \
         verify --response`"
    )]
    Masked,
    /// A sampled answer was expected.
    #[error("the proof is valid, but its answer is greedy, not sampled")]
    NotSampled,
    /// The options name a sequence that the proof does not have.
    #[error("the proof is valid, but has no sequence {index}: it has {count}, counted from 0")]
    NoSequence {
        /// The requested sequence.
        index: usize,
        /// The number of sequences in the proof.
        count: usize,
    },
    /// A completion is further from the model's own choices than the tolerance allows.
    #[error(
        "the proof is valid, but the completion of sequence {sequence} is not the model's own answer: {}",
        least.map_or("no tolerance admits it".to_owned(), |least| format!("the least tolerance that admits it is {least}"))
    )]
    Inexact {
        /// The sequence that is furthest, counted from 0.
        sequence: usize,
        /// The least tolerance that admits it, if any does.
        least: Option<Tolerance>,
    },
    /// An answer was sampled with another top-k or top-p than expected.
    #[error(
        "the proof is valid, but its answer has another top-k or top-p than expected ({})",
        found.map_or("neither".to_owned(), |found| found.to_string())
    )]
    Truncation {
        /// The answer's top-k and top-p.
        found: Option<Truncation>,
    },
    /// An answer has another min-p, penalty or bias than expected, or another option beside one.
    #[error(
        "the proof is valid, but its answer has another `{parameter}` than expected: it has {}",
        if found.is_plain() { "no options".to_owned() } else { found.to_string() }
    )]
    Decoding {
        /// The first parameter that differs.
        parameter: &'static str,
        /// The answer's options and bias.
        found: Box<Decoding>,
    },
    /// The proof continues the checkpoint with this id, which the caller did not supply. Nothing was
    /// verified.
    #[error(
        "the proof needs checkpoint {}: verify the proof that it continues first, and supply that \
         proof's checkpoint",
        hex::encode(.0)
    )]
    NeedsCheckpoint(Digest),
}

/// An accepted proof. Show its warnings wherever you show its statement.
#[derive(Clone, Debug, PartialEq)]
pub struct Verdict {
    accepted: Accepted,
    model_id: Digest,
    warnings: Vec<Warning>,
    scores: Vec<CompletionScore>,
    checkpoint: Option<Checkpoint>,
    inherited_tokens: usize,
    derivation: Option<u32>,
}

impl Verdict {
    /// Returns the version of the derivation that gave the key, if this is a compressed proof.
    #[must_use]
    pub const fn derivation(&self) -> Option<u32> {
        self.derivation
    }

    /// Marks this as the verdict on a compressed proof.
    #[must_use]
    pub const fn with_derivation(mut self, derivation: u32) -> Self {
        self.derivation = Some(derivation);
        self
    }

    /// Returns the checkpoint from which a later proof can start, if this is a continued proof.
    #[must_use]
    pub const fn checkpoint(&self) -> Option<&Checkpoint> {
        self.checkpoint.as_ref()
    }

    /// Returns the number of the prompt's tokens whose keys and values came from the caller's
    /// checkpoint.
    #[must_use]
    pub const fn inherited_tokens(&self) -> usize {
        self.inherited_tokens
    }

    /// Returns the proved gaps, choices and log-probabilities of each sequence's completion.
    #[must_use]
    pub fn scores(&self) -> &[CompletionScore] {
        &self.scores
    }

    /// The proved statement.
    #[must_use]
    pub const fn accepted(&self) -> &Accepted {
        &self.accepted
    }

    /// The model id that the proof was made under: that of the given registration, or of its
    /// [`former_registration`].
    #[must_use]
    pub const fn model_id(&self) -> &Digest {
        &self.model_id
    }

    /// Returns the warnings. There are none if the registration, the input and the caller's seed
    /// determine the output.
    #[must_use]
    pub fn warnings(&self) -> &[Warning] {
        &self.warnings
    }

    /// Returns the sequences of [`Warning::UncomparedSeeds`], in ascending order.
    #[must_use]
    pub fn uncompared_seeds(&self) -> &[usize] {
        for warning in &self.warnings {
            if let Warning::UncomparedSeeds(sequences) = warning {
                return sequences;
            }
        }
        &[]
    }
}

/// Verifies a proof against a registration. Terminates without panicking on any input.
///
/// ```
/// use obelysk_protocol::verifier::registered::Registered;
/// use obelysk_protocol::verifier::{VerifyOptions, verify};
///
/// fn proved_tokens(registration: &[u8], proof: &[u8]) -> Result<Vec<u32>, Box<dyn std::error::Error>> {
///     let verdict = verify(&Registered::read(registration)?, proof, &VerifyOptions::default())?;
///     verdict.warnings().iter().for_each(|warning| eprintln!("warning: {warning}"));
///     Ok(verdict.accepted().ids.clone())
/// }
/// ```
///
/// # Errors
/// [`Rejection`]. No option accepts a proof with less than
/// [`MINIMUM_SECURITY_BITS`](super::aggregate::MINIMUM_SECURITY_BITS).
///
/// # Soundness
/// The caller must still compare the registration's id with one that it trusts, and the token ids
/// with those of its own input.
pub fn verify(
    model: &Registered,
    proof: &[u8],
    options: &VerifyOptions,
) -> Result<Verdict, Rejection> {
    if proof.starts_with(&COMPRESSED_MAGIC) {
        let reason = "the proof is compressed, and this check needs the original: give that, or use \
                      `obelysk verify` without --response";
        return Err(VerifyError::Input(reason.to_owned()).into());
    }
    if is_continued(proof) {
        return verify_continued(model, proof, options);
    }
    // This comes first, because masks take time and memory to check.
    let is_masked = read_header(proof).is_ok_and(|header| has_masks(&header.input()));
    if is_masked && !options.any_masks {
        return Err(Rejection::Masked);
    }
    let (accepted, model) = verify_proof(
        model,
        proof,
        options.opening.as_ref(),
        options.cache.as_ref(),
    )?;
    // The header's id was just compared with the registration's, which is slow to hash again.
    let model_id = read_header(proof)?.model_id;
    apply_policy(&model, model_id, accepted, is_masked, options)
}

/// Returns the id of the checkpoint that [`verify`] needs for this proof, if it needs one.
#[must_use]
pub fn needed_checkpoint(proof: &[u8]) -> Option<Digest> {
    LinkHeader::read(&mut Reader::new(proof)).ok()?.parent
}

/// Gives the verdict on all links of a continued proof, as if one proof had the whole text.
fn verify_continued(
    model: &Registered,
    proof: &[u8],
    options: &VerifyOptions,
) -> Result<Verdict, Rejection> {
    if options.opening.is_some() {
        let reason = "a continued proof has no hidden text: remove the opening";
        return Err(VerifyError::Input(reason.to_owned()).into());
    }
    let VerifiedChain {
        accepted,
        score,
        checkpoint,
        inherited,
        is_masked,
    } = verify_chain(
        model,
        proof,
        &options.checkpoints,
        options.any_masks,
        options.cache.as_ref(),
    )?;
    let model_id = *checkpoint.model_id();
    Ok(Verdict {
        checkpoint: Some(checkpoint),
        inherited_tokens: inherited,
        ..judge_scores(model, model_id, accepted, vec![score], is_masked, options)?
    })
}

/// Gives the verdict on a statement that a compressed proof has established, which `digest`
/// identifies. Applications reach it through the SDK's `Verifier`.
///
/// # Errors
/// [`Rejection`] if the statement is invalid for the model, or the options do not allow it.
///
/// # Soundness
/// This verifies nothing. The caller must have verified the statement in `header`, with this
/// security, and must have compared its model id with the registration's.
pub fn verdict_on_compressed(
    model: &Registered,
    header: &Header,
    security_bits: f64,
    digest: Digest,
    options: &VerifyOptions,
) -> Result<Verdict, Rejection> {
    let input = header.input();
    let has_choices = lists::format(&input) == Some(CHOICES_FORMAT);
    if options.opening.is_some() || (has_masks(&input) && !has_choices) || has_bounds(&input) {
        let reason = "a compressed proof has neither hidden text nor masks nor penalties: remove \
                      the opening";
        return Err(VerifyError::Input(reason.to_owned()).into());
    }
    if has_choices && !options.any_masks {
        return Err(Rejection::Masked);
    }
    let input = unpadded(&input).map_err(VerifyError::from)?.into_owned();
    let statement = LazyStatement::with_model_id(model, input, header.mode, header.model_id)?;
    let accepted = Accepted {
        security_bits,
        mode: statement.mode,
        ids: statement.input.ids,
        sequences: statement.input.sequences,
        output: statement.input.output,
        digest,
    };
    apply_policy(model, header.model_id, accepted, has_choices, options)
}

/// Checks a proved statement against the caller's options, and finds its warnings.
fn apply_policy(
    model: &Registered,
    model_id: Digest,
    mut accepted: Accepted,
    is_masked: bool,
    options: &VerifyOptions,
) -> Result<Verdict, Rejection> {
    if !options.hidden_text && accepted.ids.contains(&HIDDEN_ID) {
        return Err(VerifyError::HiddenText.into());
    }
    let mut input = PublicInput {
        ids: accepted.ids.clone(),
        sequences: accepted.sequences.clone(),
        output: Vec::new(),
    };
    if !accepted.sequences.is_empty() {
        // A decoder's output values are its token lists, which the scores replace.
        input.output = std::mem::take(&mut accepted.output);
    }
    let scores = CompletionScore::claimed(&model.descriptor, &input).map_err(VerifyError::from)?;
    judge_scores(model, model_id, accepted, scores, is_masked, options)
}

/// Like [`apply_policy`], once the statement's token lists have been read into `scores`.
fn judge_scores(
    model: &Registered,
    model_id: Digest,
    accepted: Accepted,
    scores: Vec<CompletionScore>,
    is_masked: bool,
    options: &VerifyOptions,
) -> Result<Verdict, Rejection> {
    let decoding_warning = options.check_adjustments(&scores)?;
    let uncompared_sequences = options.check_sampling(&accepted.sequences, &scores)?;
    let seed_warning = (!uncompared_sequences.is_empty())
        .then_some(Warning::UncomparedSeeds(uncompared_sequences));
    // The id fixes the scale, so it gives a prover no choice of an exact answer. But a wrong one would
    // stretch a tolerance or a log-probability.
    let uses_scale = (scores.iter()).any(|score| !score.is_exact() || score.logprob().is_some());
    let source_checked = options.source_checked.unwrap_or(options.weights_checked);
    // The first warning already says that the registrar could have chosen the answer.
    let warnings = registration_warning(model, options.weights_checked)
        .or_else(|| scale_warning(model, source_checked).filter(|_| uses_scale))
        .into_iter()
        .chain(seed_warning)
        .chain(decoding_warning)
        .chain(is_masked.then_some(Warning::Masked))
        .chain(hidden_prompt_warning(&accepted))
        .chain(options.check_gaps(&scores)?)
        .collect();
    Ok(Verdict {
        accepted,
        model_id,
        warnings,
        scores,
        checkpoint: None,
        inherited_tokens: 0,
        derivation: None,
    })
}

fn hidden_prompt_warning(accepted: &Accepted) -> Option<Warning> {
    let mut rest = accepted.ids.as_slice();
    let mut hidden = Vec::new();
    for (index, sequence) in accepted.sequences.iter().enumerate() {
        let prompt = rest.split_off(..sequence.prompt as usize);
        rest = rest.get(sequence.completion as usize..).unwrap_or_default();
        if prompt.is_some_and(|prompt| prompt.contains(&HIDDEN_ID)) {
            hidden.push(index);
        }
    }
    (!hidden.is_empty()).then_some(Warning::HiddenPrompts(hidden))
}

/// Returns the warning that applies to every proof of this registration, if any.
#[must_use]
pub fn registration_warning(model: &Registered, weights_checked: bool) -> Option<Warning> {
    (!weights_checked && !model.fixes_one_answer()).then_some(Warning::UncheckedWeights)
}

/// Returns the warning that applies to every conclusion in nats about this registration, if any.
///
/// No bound on the registered scale could replace it, because smaller weights in the head have the
/// same effect. Hidden weights have no source, so their registration alone defines the model.
#[must_use]
pub fn scale_warning(model: &Registered, source_checked: bool) -> Option<Warning> {
    let is_hidden = model
        .descriptor
        .int16()
        .is_some_and(|decoder| decoder.hidden_weights);
    (!source_checked && !is_hidden).then_some(Warning::UncheckedScale)
}

/// Verifies a proof under the registration or its earlier form. Also returns the form that the
/// proof was made under.
pub(super) fn verify_proof<'a>(
    model: &'a Registered,
    proof: &[u8],
    opening: Option<&TextOpening>,
    cache: Option<&VerifierCache>,
) -> Result<(Accepted, Cow<'a, Registered>), VerifyError> {
    let (mut accepted, model) = match verify_with_registered_suite(model, proof, cache) {
        Err(
            mismatch @ VerifyError::Statement {
                field: "model id", ..
            },
        ) => {
            let former = former_registration(model, proof).ok_or(mismatch)?;
            (
                verify_with_registered_suite(&former, proof, cache)?,
                Cow::Owned(former),
            )
        }
        outcome => (outcome?, Cow::Borrowed(model)),
    };
    if let Some(opening) = opening {
        accepted.ids = text::open(&model, &read_header(proof)?, opening)?;
    }
    Ok((accepted, model))
}

/// Verifies a proof under exactly this registration, with the hash suite that it names.
fn verify_with_registered_suite(
    model: &Registered,
    proof: &[u8],
    cache: Option<&VerifierCache>,
) -> Result<Accepted, VerifyError> {
    if model.tables.is_some() {
        check_proof::<Poseidon252>(model, proof, cache)
    } else {
        check_proof::<Blake2s>(model, proof, cache)
    }
}

fn read_header(proof: &[u8]) -> Result<Header, VerifyError> {
    Header::read(&mut Reader::new(proof)).map_err(|error| VerifyError::Malformed(error.to_string()))
}
