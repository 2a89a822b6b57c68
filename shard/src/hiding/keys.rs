//! The secrets of one proof: where its random cells come from, and the tokens that its statement leaves out.

use crate::hidden;
use obelysk_protocol::circuit::{PublicInput, segment_count};
use obelysk_protocol::field::{M31, QM31};
use obelysk_protocol::masks::{Key, Stream};
use obelysk_protocol::transcript::{Digest, HashSuite, Seed};
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::aggregate::{Stated, boundary_point};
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

    /// Of a proof that several machines can make, each of which has the model's secret; `shared.key` is its permit.
    #[must_use]
    pub fn permitted(secret: &Key, shared: SharedKeys) -> Self {
        Self { segments: secret.permitted(&shared.key), shared }
    }
}

impl SharedKeys {
    /// The input that the model runs on: a statement with the tokens that it leaves out.
    ///
    /// # Errors
    /// [`VerifyError::TextOpening`] where these are not here.
    pub fn input(&self, model: &Registered, stated: &PublicInput) -> Result<PublicInput, VerifyError> {
        match &self.text {
            Some(text) => text.fill(model, stated),
            None if stated.hidden_tokens() == 0 => Ok(stated.clone()),
            None => Err(VerifyError::TextOpening),
        }
    }

    /// The state that the head hands to the embedding: the hidden tokens.
    #[must_use]
    pub fn text_state(&self) -> Vec<i32> {
        self.text.iter().flat_map(|text| &text.ids).map(|id| id.cast_signed()).collect()
    }

    /// Cells of the pads of the boundary after segment `l`, in a proof of so many tokens.
    #[must_use]
    pub fn pads(&self, model: &Registered, tokens: usize, l: usize) -> Vec<M31> {
        if l + 1 == segment_count(&model.descriptor) {
            return self.text.iter().flat_map(|text| text.pad().to_m31_array()).collect();
        }
        self.key.boundary(l as u32).symbols(Stream::Cells(0), 0, 4 * model.descriptor.boundary_columns(tokens))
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
