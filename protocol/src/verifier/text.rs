//! Verifies proofs that hide prompts or completions (`docs/specification/zero-knowledge.md`,
//! "Hidden text"). The hidden tokens and the salt of their commitment form a text opening, whose
//! holder can check which text was proved.
//!
//! Such a proof has one extra root, a commitment to its text, and one extra boundary value. Without
//! the opening, the verifier learns nothing about that root.

use super::aggregate::{Accepted, reject_lists};
use super::boundary::boundary_point;
use super::error::VerifyError;
use super::hiding::boundary_pad_weight;
use super::proof::Header;
use super::registered::Registered;
use super::seed::open_statement;
use super::statement::{StatementView, check_input};
use super::verdict::verify_proof;
use crate::circuit::input::HIDDEN_ID;
use crate::circuit::{PublicInput, Segments, segment_count};
use crate::field::{QM31, ZERO, eq_vector, signed_ext};
use crate::masks::{Key, Stream};
use crate::transcript::{Blake2s, Digest, HashSuite, Seed};
use std::fmt;

/// The parts of every sequence that a statement hides.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HiddenParts {
    /// Whether prompts are hidden.
    pub prompt: bool,
    /// Whether completions are hidden.
    pub completion: bool,
}

/// The hidden tokens of one proof, and the salt of their commitment. Neither appears in debug
/// output or error messages.
#[derive(Clone, PartialEq, Eq)]
pub struct TextOpening {
    /// Random salt, fresh for each proof. Two proofs with the same salt would let an observer
    /// confirm a guess of their texts.
    pub salt: Key,
    /// The hidden token ids, in statement order.
    pub ids: Vec<u32>,
}

impl fmt::Debug for TextOpening {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TextOpening")
    }
}

impl TextOpening {
    /// Moves the selected parts out of `input` into a new opening, and replaces their ids with
    /// [`HIDDEN_ID`].
    pub fn take(input: &mut PublicInput, hide: HiddenParts, salt: Key) -> Self {
        let parts = input.sequences.iter().flat_map(|sequence| {
            [
                (hide.prompt, sequence.prompt),
                (hide.completion, sequence.completion),
            ]
        });
        let hidden =
            parts.flat_map(|(hidden, tokens)| std::iter::repeat_n(hidden, tokens as usize));
        let ids = input
            .ids
            .iter_mut()
            .zip(hidden)
            .filter(|(_, hidden)| *hidden)
            .map(|(id, _)| std::mem::replace(id, HIDDEN_ID));
        Self {
            salt,
            ids: ids.collect(),
        }
    }

    /// Returns the public input with its hidden positions filled in from this opening.
    ///
    /// # Errors
    /// [`VerifyError::TextOpening`] if the number of tokens is wrong or a token is outside the
    /// vocabulary.
    pub fn fill(
        &self,
        model: &Registered,
        public: &PublicInput,
    ) -> Result<PublicInput, VerifyError> {
        let mut input = public.clone();
        input
            .ids
            .iter_mut()
            .filter(|id| **id == HIDDEN_ID)
            .zip(&self.ids)
            .for_each(|(slot, &id)| *slot = id);
        let count_matches = !self.ids.is_empty()
            && self.ids.len() == public.hidden_tokens()
            && input.hidden_tokens() == 0;
        // Ids are compared mod p, so they must be range-checked. The error from `check_input` is
        // discarded, because it would reveal a hidden id.
        if count_matches && check_input(&model.descriptor, &input).is_ok() {
            Ok(input)
        } else {
            Err(VerifyError::TextOpening)
        }
    }

    /// Returns the commitment to the text, which is the proof's last root.
    #[must_use]
    pub fn root(&self) -> Digest {
        self.salt.text(&self.ids)
    }

    /// Returns the one-time pad that the head and embedding segments add to the text's boundary
    /// value.
    #[must_use]
    pub fn pad(&self) -> QM31 {
        QM31::from_m31_array([0, 1, 2, 3].map(|i| self.salt.symbol(Stream::Cells(0), i)))
    }
}

/// Computes a proof's last boundary value from its hidden tokens and their pad. Shared with the
/// prover.
#[must_use]
pub fn text_boundary_value<S: HashSuite>(
    model: &Registered,
    statement: &impl StatementView,
    seed: &Seed,
    ids: impl IntoIterator<Item = i64>,
    pad: QM31,
) -> QM31 {
    let last_boundary = segment_count(&model.descriptor) - 1;
    let weights = eq_vector(&boundary_point::<S>(seed, statement, model, last_boundary));
    let value = ids
        .into_iter()
        .zip(weights)
        .fold(ZERO, |sum, (id, weight)| sum + weight * signed_ext(id));
    value + boundary_pad_weight::<S>(seed, statement, model, last_boundary) * pad
}

/// Like [`super::verify`] with any sampling and hidden text allowed, but without warnings. Hidden
/// tokens appear as [`HIDDEN_ID`].
///
/// # Errors
/// As `aggregate::verify_bytes`, except for [`VerifyError::HiddenText`].
///
/// # Soundness
/// The proof shows only that such tokens exist. The prover chose a hidden prompt, and may have
/// written any answer into it. For sampled answers, the caveats of `verify_sampled` apply.
pub fn verify(model: &Registered, bytes: &[u8]) -> Result<Accepted, VerifyError> {
    verify_proof(model, bytes, None, None).and_then(|(accepted, _)| reject_lists(accepted))
}

/// Like [`verify`], and also checks that the opening's tokens are the proved ones. The result
/// contains these tokens.
///
/// # Errors
/// As [`verify`] and [`open`].
pub fn verify_opened(
    model: &Registered,
    bytes: &[u8],
    opening: &TextOpening,
) -> Result<Accepted, VerifyError> {
    verify_proof(model, bytes, Some(opening), None).and_then(|(accepted, _)| reject_lists(accepted))
}

/// Returns all token ids of a proof, including the hidden ones from its opening.
///
/// # Errors
/// [`VerifyError::TextOpening`] if the opening does not match the proof; otherwise as for
/// [`open_statement`].
///
/// # Soundness
/// The proof must already be verified. The root fixed the text and the pad before the seed, so a
/// different text and pad give the same boundary value with probability `(variables + 1)/q`, as at
/// any boundary. `q` is the size of QM31.
pub fn open(
    model: &Registered,
    header: &Header,
    opening: &TextOpening,
) -> Result<Vec<u32>, VerifyError> {
    // The text's root follows those of the values. Hidden weights have no passes.
    let value_roots = model.value_root_count(Segments::new(&model.descriptor, 1));
    if header.roots.get(value_roots) != Some(&opening.root()) {
        return Err(VerifyError::TextOpening);
    }
    let (statement, _, seed) = open_statement::<Blake2s>(model, header)?;
    let input = opening.fill(model, &statement.input)?;
    let value = text_boundary_value::<Blake2s>(
        model,
        &statement,
        &seed,
        opening.ids.iter().map(|&id| id.into()),
        opening.pad(),
    );
    if header.boundaries.last() == Some(&value) {
        Ok(input.ids)
    } else {
        Err(VerifyError::TextOpening)
    }
}
