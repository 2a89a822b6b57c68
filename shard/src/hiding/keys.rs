//! The secrets of one proof: where its random cells come from, and the tokens that its statement leaves out.

use crate::hidden;
use obelysk_protocol::circuit::input::HIDDEN_ID;
use obelysk_protocol::circuit::{PublicInput, segment_count};
use obelysk_protocol::field::{M31, QM31};
use obelysk_protocol::masks::{Key, Stream};
use obelysk_protocol::transcript::{Digest, HashSuite, Seed};
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::aggregate::{Stated, boundary_point, segment_before};
use obelysk_protocol::verifier::hiding::boundary_weight;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_protocol::verifier::text::{TextOpening, boundary_value};

/// Where the random cells of one proof come from. Under the same keys two proofs of different values give them away.
pub struct ProofKeys {
    /// Of all that a segment has for itself.
    pub(super) segments: Key,
    /// What neighbours share.
    pub shared: SharedKeys,
}

/// What one segment of a proof is made under. It tells nothing of the keys of others, but those of its two boundaries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SegmentKeys {
    /// Of all that it has for itself.
    pub own: Key,
    /// What it shares.
    pub edges: EdgeKeys,
}

/// What a segment shares with its neighbours.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EdgeKeys {
    /// Of the boundaries before and after it.
    pub boundaries: [Key; 2],
    /// Hidden tokens, for embedding and head: layers read none.
    pub text: Option<TextOpening>,
}

/// Where tails and salts of registered trees come from.
pub trait Secret: Sync {
    /// The key of a segment's tree, if that is known here.
    fn of_rows(&self, registered: &Registered, segment: usize) -> Option<Key>;
}

impl Secret for Key {
    fn of_rows(&self, registered: &Registered, segment: usize) -> Option<Key> {
        Some(registered.key(self, segment))
    }
}

/// The key of one segment's tree: all that whoever works on that segment has of the model's secret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SegmentSecret {
    /// Which.
    pub segment: usize,
    /// [`Registered::key`].
    pub key: Key,
}

impl Secret for SegmentSecret {
    fn of_rows(&self, _: &Registered, segment: usize) -> Option<Key> {
        (segment == self.segment).then(|| self.key.clone())
    }
}

/// What gives the pads of a proof's boundaries: enough to judge its segments one by one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SharedKeys {
    /// Of the boundaries between layers.
    pub key: Key,
    /// Hidden tokens, whose salt gives the pad of the boundary from the head to the embedding.
    pub text: Option<TextOpening>,
}

impl ProofKeys {
    /// Of a proof that is made in one process, under a key that was drawn for it.
    pub(super) fn drawn(job: &Key, input: &Digest) -> Self {
        let key = job.job(0, input);
        Self { segments: key.clone(), shared: SharedKeys { key, text: None } }
    }

    /// Of a proof that several machines can make; `shared.key` is its permit.
    #[must_use]
    pub fn permitted(secret: &Key, shared: SharedKeys) -> Self {
        Self { segments: secret.permitted(&shared.key), shared }
    }

    /// Those of one of so many segments.
    #[must_use]
    pub fn of_segment(&self, segment: usize, segments: usize) -> SegmentKeys {
        SegmentKeys { own: self.segments.segment(segment as u32), edges: self.shared.edges(segment, segments) }
    }
}

impl EdgeKeys {
    /// The input that a segment runs on. To a layer any token is as good as a hidden one.
    pub(super) fn input(&self, model: &Registered, stated: &PublicInput, segment: usize) -> Result<PublicInput, VerifyError> {
        if !(1..segment_count(&model.descriptor) - 1).contains(&segment) {
            return filled(self.text.as_ref(), model, stated);
        }
        Ok(PublicInput { ids: stated.ids.iter().map(|&id| if id == HIDDEN_ID { 0 } else { id }).collect(), ..stated.clone() })
    }

    /// As [`SharedKeys::text_state`].
    pub(super) fn text_state(&self) -> Vec<i32> {
        state(self.text.as_ref())
    }

    /// Cells of the pads of the boundaries before and after a segment, in a proof of so many tokens.
    pub(super) fn pads(&self, model: &Registered, tokens: usize, segment: usize) -> Vec<M31> {
        let sides = [segment_before(model, segment), segment].into_iter().zip(&self.boundaries);
        sides.flat_map(|(l, key)| pads((key, self.text.as_ref()), model, tokens, l)).collect()
    }
}

fn filled(text: Option<&TextOpening>, model: &Registered, stated: &PublicInput) -> Result<PublicInput, VerifyError> {
    match text {
        Some(text) => text.fill(model, stated),
        None if stated.hidden_tokens() == 0 => Ok(stated.clone()),
        None => Err(VerifyError::TextOpening),
    }
}

fn state(text: Option<&TextOpening>) -> Vec<i32> {
    text.iter().flat_map(|text| &text.ids).map(|id| id.cast_signed()).collect()
}

/// Of the boundary after segment `l`, given its key.
fn pads((key, text): (&Key, Option<&TextOpening>), model: &Registered, tokens: usize, l: usize) -> Vec<M31> {
    if l + 1 == segment_count(&model.descriptor) {
        return text.iter().flat_map(|text| text.pad().to_m31_array()).collect();
    }
    key.symbols(Stream::Cells(0), 0, 4 * model.descriptor.boundary_columns(tokens))
}

impl SharedKeys {
    /// What one of so many segments needs of them.
    #[must_use]
    pub fn edges(&self, segment: usize, segments: usize) -> EdgeKeys {
        let last = segments.saturating_sub(1);
        let boundaries = [segment.checked_sub(1).unwrap_or(last), segment].map(|l| self.key.boundary(l as u32));
        EdgeKeys { boundaries, text: self.text.clone().filter(|_| segment == 0 || segment == last) }
    }

    /// The input that the model runs on: a statement with the tokens that it leaves out.
    ///
    /// # Errors
    /// [`VerifyError::TextOpening`] where these are not here.
    pub fn input(&self, model: &Registered, stated: &PublicInput) -> Result<PublicInput, VerifyError> {
        filled(self.text.as_ref(), model, stated)
    }

    /// The state that the head hands to the embedding: the hidden tokens.
    #[must_use]
    pub fn text_state(&self) -> Vec<i32> {
        state(self.text.as_ref())
    }

    /// Cells of the pads of the boundary after segment `l`, in a proof of so many tokens.
    #[must_use]
    pub fn pads(&self, model: &Registered, tokens: usize, l: usize) -> Vec<M31> {
        pads((&self.key.boundary(l as u32), self.text.as_ref()), model, tokens, l)
    }

    /// What the proof says of the state after segment `l`.
    #[must_use]
    pub fn boundary<S: HashSuite>(&self, of: (&Registered, &impl Stated, &Seed), (l, state): (usize, &[i32])) -> Vec<QM31> {
        padded_boundary::<S>(of, (l, state), self.pads(of.0, of.1.input().tokens(), l).chunks_exact(4).map(felt))
    }
}

/// An element of four cells.
pub(super) fn felt(cells: &[M31]) -> QM31 {
    QM31::from_m31_array([cells[0], cells[1], cells[2], cells[3]])
}

/// What both neighbours say of the state after segment `l`, under the first of these pads.
pub(super) fn padded_boundary<S: HashSuite>(
    (model, s, seed): (&Registered, &impl Stated, &Seed),
    (l, state): (usize, &[i32]),
    pads: impl Iterator<Item = QM31>,
) -> Vec<QM31> {
    if l + 1 == segment_count(&model.descriptor) {
        let value = |pad| boundary_value::<S>((model, s, seed), state.iter().map(|&id| id.into()), pad);
        return pads.take(s.input().text_values()).map(value).collect();
    }
    let weight = boundary_weight::<S>(seed, s, model, l);
    let values = hidden::boundary(&model.descriptor, s.input().tokens(), l, state, &boundary_point::<S>(seed, s, model, l));
    values.into_iter().zip(pads).map(|(value, pad)| value + weight * pad).collect()
}
