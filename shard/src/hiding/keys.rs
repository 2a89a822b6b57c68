//! Defines the secrets of one hidden-weights proof: the keys that generate its random cells, and
//! the tokens that its statement omits.
//!
//! The random cells are pads (one-time masks of sent values), tails (random coefficients appended
//! to committed rows) and salts (random symbols in Merkle leaves). Neighbouring segments share the
//! pads of their boundary, so that both claim the same masked values.

use crate::hidden_state;
use obelysk_protocol::circuit::input::HIDDEN_ID;
use obelysk_protocol::circuit::{PublicInput, segment_count};
use obelysk_protocol::field::{M31, QM31};
use obelysk_protocol::masks::{Key, Stream};
use obelysk_protocol::transcript::{Digest, HashSuite, Seed};
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::aggregate::StatementView;
use obelysk_protocol::verifier::boundary::{boundary_point, segment_before};
use obelysk_protocol::verifier::hiding::boundary_pad_weight;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_protocol::verifier::text::{TextOpening, text_boundary_value};

/// The keys that generate the random cells of one proof. Two proofs of different values under the
/// same keys leak those values.
pub struct ProofKeys {
    /// The key from which each segment's private key is derived.
    pub(super) segments_key: Key,
    /// The keys shared between neighbouring segments.
    pub shared: SharedKeys,
}

/// The keys needed to prove one segment. They reveal nothing about other segments' keys, except for
/// the two shared boundary keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SegmentKeys {
    /// The key for the randomness that is private to this segment.
    pub own: Key,
    /// The keys shared with the neighbouring segments.
    pub edges: EdgeKeys,
}

/// The secrets that a segment shares with its neighbours.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EdgeKeys {
    /// The keys of the boundaries before and after the segment.
    pub boundaries: [Key; 2],
    /// The hidden tokens. Only the embedding and the head get them, because layers do not read
    /// tokens.
    pub text: Option<TextOpening>,
}

/// A source of the keys that generate the tails and salts of the weight commitments.
pub trait Secret: Sync {
    /// Returns the key of a segment's weight commitment, or `None` if this secret does not cover
    /// the segment.
    fn of_rows(&self, registered: &Registered, segment: usize) -> Option<Key>;
}

impl Secret for Key {
    fn of_rows(&self, registered: &Registered, segment: usize) -> Option<Key> {
        Some(registered.key(self, segment))
    }
}

/// The key of one segment's weight commitment. A worker on that segment gets only this part of the
/// model's secret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SegmentSecret {
    /// The index of the segment.
    pub segment: usize,
    /// The segment's key, derived by [`Registered::key`].
    pub key: Key,
}

impl Secret for SegmentSecret {
    fn of_rows(&self, _: &Registered, segment: usize) -> Option<Key> {
        (segment == self.segment).then(|| self.key.clone())
    }
}

impl Secret for Vec<SegmentSecret> {
    fn of_rows(&self, registered: &Registered, segment: usize) -> Option<Key> {
        self.iter()
            .find_map(|secret| secret.of_rows(registered, segment))
    }
}

/// The secrets that generate the pads of a proof's boundaries. They are enough to check the
/// segments individually.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SharedKeys {
    /// The key from which the keys of the boundaries between layers are derived.
    pub key: Key,
    /// The hidden tokens. Their salt generates the pad of the boundary from the head back to the
    /// embedding.
    pub text: Option<TextOpening>,
}

impl ProofKeys {
    /// Derives the keys of a single-process proof from a fresh random `job_key` and the input
    /// digest.
    pub(super) fn from_job_key(job_key: &Key, input_digest: &Digest) -> Self {
        let key = job_key.job(0, input_digest);
        Self {
            segments_key: key.clone(),
            shared: SharedKeys { key, text: None },
        }
    }

    /// Derives the keys of a proof that can be distributed over several machines. `shared.key` is
    /// the proof's permit, the model owner's authorisation for it.
    #[must_use]
    pub fn from_permit(secret: &Key, shared: SharedKeys) -> Self {
        Self {
            segments_key: secret.permitted(&shared.key),
            shared,
        }
    }

    /// Returns the keys of `segment` in a model with `segments` segments.
    #[must_use]
    pub fn for_segment(&self, segment: usize, segments: usize) -> SegmentKeys {
        SegmentKeys {
            own: self.segments_key.segment(segment as u32),
            edges: self.shared.edges(segment, segments),
        }
    }
}

impl EdgeKeys {
    /// Returns the input that a segment runs on. Layers do not read tokens, so they get token 0 in
    /// place of each hidden token.
    pub(super) fn input(
        &self,
        registered: &Registered,
        public_input: &PublicInput,
        segment: usize,
    ) -> Result<PublicInput, VerifyError> {
        if !(1..segment_count(&registered.descriptor) - 1).contains(&segment) {
            return fill_hidden_tokens(self.text.as_ref(), registered, public_input);
        }
        Ok(PublicInput {
            ids: public_input
                .ids
                .iter()
                .map(|&id| if id == HIDDEN_ID { 0 } else { id })
                .collect(),
            ..public_input.clone()
        })
    }

    /// Like [`SharedKeys::text_state`].
    pub(super) fn text_state(&self) -> Vec<i32> {
        hidden_token_state(self.text.as_ref())
    }

    /// Returns the pad cells of the boundaries before and after a segment, for an input of `tokens`
    /// tokens.
    pub(super) fn pads(&self, registered: &Registered, tokens: usize, segment: usize) -> Vec<M31> {
        let sides = [segment_before(registered, segment), segment]
            .into_iter()
            .zip(&self.boundaries);
        sides
            .flat_map(|(l, key)| boundary_pads(key, self.text.as_ref(), registered, tokens, l))
            .collect()
    }
}

fn fill_hidden_tokens(
    text: Option<&TextOpening>,
    registered: &Registered,
    public_input: &PublicInput,
) -> Result<PublicInput, VerifyError> {
    match text {
        Some(text) => text.fill(registered, public_input),
        None if public_input.hidden_tokens() == 0 => Ok(public_input.clone()),
        None => Err(VerifyError::TextOpening),
    }
}

fn hidden_token_state(text: Option<&TextOpening>) -> Vec<i32> {
    text.iter()
        .flat_map(|text| &text.ids)
        .map(|id| id.cast_signed())
        .collect()
}

/// Returns the pad cells of the boundary after segment `l`, given that boundary's key.
fn boundary_pads(
    key: &Key,
    text: Option<&TextOpening>,
    registered: &Registered,
    tokens: usize,
    l: usize,
) -> Vec<M31> {
    if l + 1 == segment_count(&registered.descriptor) {
        return text
            .iter()
            .flat_map(|text| text.pad().to_m31_array())
            .collect();
    }
    // Each boundary value has one pad of four cells.
    key.symbols(
        Stream::Cells(0),
        0,
        4 * registered.descriptor.boundary_columns(tokens),
    )
}

impl SharedKeys {
    /// Returns the shared secrets that `segment` needs in a model with `segments` segments.
    #[must_use]
    pub fn edges(&self, segment: usize, segments: usize) -> EdgeKeys {
        let last = segments.saturating_sub(1);
        let boundaries =
            [segment.checked_sub(1).unwrap_or(last), segment].map(|l| self.key.boundary(l as u32));
        EdgeKeys {
            boundaries,
            text: self
                .text
                .clone()
                .filter(|_| segment == 0 || segment == last),
        }
    }

    /// Returns the input that the model runs on: the public input with its hidden tokens filled in.
    ///
    /// # Errors
    /// Returns [`VerifyError::TextOpening`] if the hidden tokens are not available.
    pub fn input(
        &self,
        registered: &Registered,
        public_input: &PublicInput,
    ) -> Result<PublicInput, VerifyError> {
        fill_hidden_tokens(self.text.as_ref(), registered, public_input)
    }

    /// Returns the hidden tokens as the state that the head passes back to the embedding.
    #[must_use]
    pub fn text_state(&self) -> Vec<i32> {
        hidden_token_state(self.text.as_ref())
    }

    /// Returns the pad cells of the boundary after segment `l`, for an input of `tokens` tokens.
    #[must_use]
    pub fn pads(&self, registered: &Registered, tokens: usize, l: usize) -> Vec<M31> {
        boundary_pads(
            &self.key.boundary(l as u32),
            self.text.as_ref(),
            registered,
            tokens,
            l,
        )
    }

    /// Returns the masked boundary values that the proof contains for the state after segment `l`.
    #[must_use]
    pub fn masked_boundary<S: HashSuite>(
        &self,
        registered: &Registered,
        statement: &impl StatementView,
        seed: &Seed,
        l: usize,
        state: &[i32],
    ) -> Vec<QM31> {
        padded_boundary::<S>(
            registered,
            statement,
            seed,
            l,
            state,
            self.pads(registered, statement.input().tokens(), l)
                .as_chunks::<4>()
                .0
                .iter()
                .map(qm31_from_cells),
        )
    }
}

/// Builds an extension-field element from four cells.
pub(super) fn qm31_from_cells(cells: &[M31; 4]) -> QM31 {
    QM31::from_m31_array(*cells)
}

/// Evaluates the state after segment `l` and masks each value with the next pad from `pads`. Both
/// adjacent segments claim the result.
pub(super) fn padded_boundary<S: HashSuite>(
    registered: &Registered,
    statement: &impl StatementView,
    seed: &Seed,
    l: usize,
    state: &[i32],
    pads: impl Iterator<Item = QM31>,
) -> Vec<QM31> {
    if l + 1 == segment_count(&registered.descriptor) {
        let value = |pad| {
            text_boundary_value::<S>(
                registered,
                statement,
                seed,
                state.iter().map(|&id| id.into()),
                pad,
            )
        };
        return pads
            .take(statement.input().text_values())
            .map(value)
            .collect();
    }
    // This challenge multiplies the pads. It is drawn only after they are committed.
    let weight = boundary_pad_weight::<S>(seed, statement, registered, l);
    let values = hidden_state::boundary(
        &registered.descriptor,
        statement.input().tokens(),
        l,
        state,
        &boundary_point::<S>(seed, statement, registered, l),
    );
    values
        .into_iter()
        .zip(pads)
        .map(|(value, pad)| value + weight * pad)
        .collect()
}
