//! Checks token lists against their model, and checks the tokens that are drawn outside the circuit.

use super::encoding::decode_for_vocabulary;
use super::{
    BoundedToken, LogitBounds, MASS_LIMB_LOG, MAX_MASKED_LOGITS, SequenceLists, check_logprobs,
    decode,
};
use crate::circuit::PublicInput;
use crate::circuit::continued::Text;
use crate::circuit::decoding::can_adjust;
use crate::circuit::descriptor::{Descriptor, Int16Model};
use crate::circuit::padded::{Class, Padded, announced_class};
use crate::verifier::registered::Registered;

/// The reason why token lists cannot be stated.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ListsError {
    /// The model is not an int16 decoder with a registered scale of its logits.
    #[error(
        "gaps, log-probabilities, top-k and top-p need an int16 decoder that can sample, and this \
         model cannot: it proves only its own greedy answers"
    )]
    Model,
    /// The model's weights are hidden.
    #[error(
        "gaps, log-probabilities, top-k and top-p would publish differences of logits, which \
         reveal this model's hidden weights: prove the model's own answer, or register it without \
         --hidden"
    )]
    HiddenWeights,
    /// The model is registered for a contract.
    #[error(
        "this model is registered for a contract, which cannot verify gaps, log-probabilities, \
         top-k or top-p: prove the model's own answer, or register it with the default suite"
    )]
    Contract,
    /// The registration has no layer groups, which lists of format 4 need.
    #[error(
        "min-p, penalties, a bias, top-p without a top-k of at most 100, a larger top-k, and a \
         constraint with top-k, top-p or log-probabilities need a registration with layer groups: \
         register the model again with the current defaults"
    )]
    NoGroups,
    /// The model's logits or vocabulary do not suit the table of probabilities.
    #[error("this model cannot prove log-probabilities: {0}")]
    Logprobs(&'static str),
    /// The lists have another format than this release knows.
    #[error("the token lists have format {0}, which this release cannot read: use a newer one")]
    Format(u32),
    /// The lists are not canonical, or do not fit their statement.
    #[error("malformed token lists: {0}")]
    Malformed(&'static str),
    /// A token of a truncated or adjusted answer is not the one that its decoding chooses.
    #[error(
        "token {index} of completion {sequence} is not the one that this seed draws with this \
         top-k and top-p, or with its other options: only the integer model's own answers can be \
         proved with them"
    )]
    NotSampled {
        /// The sequence, counted from 0.
        sequence: usize,
        /// The token's index in the completion.
        index: usize,
    },
    /// An answer has more than [`max_candidates`](super::max_candidates).
    #[error(
        "so many tokens are likely in this answer that its proof would have to list more than {0}: \
         lower the temperature or the length, or give a top-k of at most 100"
    )]
    TooManyCandidates(usize),
    /// A statement is not of the kind that can be padded to a class.
    #[error("this answer cannot be padded for a model key: {0}")]
    NotPaddable(&'static str),
}

/// Checks that proofs of this registration may have token lists.
///
/// # Errors
/// [`ListsError::Model`], [`ListsError::HiddenWeights`] or [`ListsError::Contract`].
pub fn check_model(model: &Registered) -> Result<(), ListsError> {
    check_registration(model, false)
}

/// Returns whether proofs of this registration may have token lists of format 4, and so any
/// [`Decoding`](crate::circuit::decoding::Decoding).
#[must_use]
pub fn supports_decoding(model: &Registered) -> bool {
    check_registration(model, true).is_ok() && model.descriptor.int16().is_some_and(can_adjust)
}

/// Checks that proofs of this registration may have token lists, also of format 4 if it is needed.
pub(crate) fn check_registration(
    model: &Registered,
    needs_format_4: bool,
) -> Result<(), ListsError> {
    if model.has_hidden_weights() {
        return Err(ListsError::HiddenWeights);
    }
    check_descriptor(&model.descriptor)?;
    if model.tables.is_some() {
        return Err(ListsError::Contract);
    }
    // Without layer groups, the verifier would hold four bytes for each masked or bounded logit.
    if needs_format_4 && model.groups().count() < 2 {
        return Err(ListsError::NoGroups);
    }
    Ok(())
}

/// Checks the part of [`check_model`] that depends on the descriptor. Returns the model and the
/// number of fractional bits of its logits.
///
/// # Errors
/// [`ListsError::Model`] or [`ListsError::HiddenWeights`].
pub fn check_descriptor(descriptor: &Descriptor) -> Result<(&Int16Model, u8), ListsError> {
    let model = descriptor.int16().ok_or(ListsError::Model)?;
    Ok((model, logit_fraction(model)?))
}

fn logit_fraction(model: &Int16Model) -> Result<u8, ListsError> {
    if model.hidden_weights {
        return Err(ListsError::HiddenWeights);
    }
    model.head.fraction.ok_or(ListsError::Model)
}

/// Checks that the lists of a statement are well formed and fit the model, so that its head can be
/// built.
///
/// # Errors
/// [`ListsError`].
pub fn check(model: &Int16Model, input: &PublicInput) -> Result<(), ListsError> {
    check_text(model, input.into())
}

/// Refuses an answer with a suppressed token. Without lists the circuit does that. But a list could
/// give the token a finite gap, and a mask could allow nothing else.
fn check_no_suppressed_answer(model: &Int16Model, text: Text<'_>) -> Result<(), ListsError> {
    let suppressed = model.suppressed_tokens();
    if suppressed.is_empty() {
        return Ok(());
    }
    let mut served = text.served_rows().into_iter().map(|row| row.target);
    match served.any(|id| suppressed.binary_search(&id).is_ok()) {
        true => Err(ListsError::Malformed("an answer has a suppressed token")),
        false => Ok(()),
    }
}

/// Like [`check`], also for a link of a continued proof.
///
/// # Errors
/// [`ListsError`].
pub fn check_text(model: &Int16Model, text: Text<'_>) -> Result<(), ListsError> {
    let input = text.input;
    if input.output.is_empty() {
        return Ok(());
    }
    logit_fraction(model)?;
    // The sequence in a padded header only describes the rows, so no rule about answers applies to it.
    if let Some(padded) = Padded::read(input)? {
        return check_padded(model, text, &padded);
    }
    check_no_suppressed_answer(model, text)?;
    let max_mass = ((1u64 << MASS_LIMB_LOG) - 1) * model.head_outputs() as u64;
    for SequenceLists {
        choices,
        scores,
        masks,
        ..
    } in decode_for_vocabulary(input, model.vocab)?
    {
        let lists = choices.values().chain(scores.iter().map(|row| &row.list));
        if lists
            .flat_map(|list| list.tokens())
            .any(|token| token.id >= model.vocab)
            || masks.iter().any(|mask| !mask.fits(model.vocab))
        {
            return Err(ListsError::Malformed("a token is outside the vocabulary"));
        }
        if !masks.is_empty() && model.head_outputs() > MAX_MASKED_LOGITS {
            return Err(ListsError::Malformed(
                "the vocabulary is too large for masks",
            ));
        }
        if !scores.is_empty() {
            check_logprobs(model)?;
        }
        // A larger sum could equal the true one mod p.
        if scores
            .iter()
            .flat_map(|row| row.mass)
            .any(|sum| u64::from(sum) > max_mass)
        {
            return Err(ListsError::Malformed("a sum of probabilities is too large"));
        }
    }
    LogitBounds::new(model, text).map(drop)
}

/// Checks the rules of a padded statement that depend on the model, and then the statement without
/// its filler.
fn check_padded(model: &Int16Model, text: Text<'_>, padded: &Padded) -> Result<(), ListsError> {
    if text.prefix.is_some() {
        return Err(ListsError::NotPaddable("it must not be a continued proof"));
    }
    // The head has the columns of masks even without choices.
    if model.head_outputs() > MAX_MASKED_LOGITS {
        return Err(ListsError::NotPaddable("the vocabulary is too large"));
    }
    if !Class::up_to_positions(model.positions).contains(&padded.class()) {
        return Err(ListsError::Malformed("the class is not one of the model's"));
    }
    check(model, &padded.ordinary())
}

/// Checks that every token of a truncated answer or a bounded row is the one that is drawn from its
/// listed tokens. The statement must have passed `check_input`.
///
/// # Errors
/// [`ListsError::NotSampled`], or as for [`check`].
pub fn check_choices(model: &Int16Model, input: &PublicInput) -> Result<(), ListsError> {
    check_text_choices(model, input.into())
}

/// Like [`check_choices`], also for a link of a continued proof.
pub(crate) fn check_text_choices(model: &Int16Model, text: Text<'_>) -> Result<(), ListsError> {
    let input = text.input;
    // A padded answer is greedy, so nothing is drawn.
    if input.output.is_empty() || announced_class(input).is_some() {
        return Ok(());
    }
    let fraction = logit_fraction(model)?;
    let bounds = LogitBounds::new(model, text)?;
    let mut served_rows = text.served_rows().into_iter();
    for (sequence, lists) in decode(input)?.iter().enumerate() {
        let length = input.sequences[sequence].completion as usize;
        for (index, row) in served_rows.by_ref().take(length).enumerate() {
            let drawn = if lists.bounded.is_some() {
                bounds.drawn(BoundedToken { sequence, index })
            } else if let Some(truncation) = lists.truncation {
                let list = lists.choice(true, index, row.target);
                let noise = row
                    .draws
                    .and_then(|source| source.noise(fraction, row.position));
                noise.and_then(|noise| truncation.choose(&list, &noise, model.vocab))
            } else {
                continue;
            };
            if drawn != Some(row.target) {
                return Err(ListsError::NotSampled { sequence, index });
            }
        }
    }
    Ok(())
}
