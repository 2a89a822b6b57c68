//! Defines a model's registration: the descriptor, the Merkle roots of the weights and the security
//! parameters. The model id binds all of them (`docs/specification/soundness.md` §2).
//!
//! No opening proves the assumed properties of the weights (ranges, row bounds, zero padding).
//! Trusting a model id therefore means trusting the party that recomputed its roots with the
//! registration check.
//!
//! With hidden weights, each committed row gets a random suffix (its tail) and each Merkle leaf a
//! random salt. An epoch identifies one such set of commitments.

mod file;
mod groups;

pub use super::params::SecurityParams;
pub use file::RegisteredError;

use super::error::VerifyError;
use super::groups::GROUPS_PROOF_VERSION;
use super::opening::OpeningParams;
use crate::circuit::descriptor::Descriptor;
use crate::circuit::{PublicInput, Segments, segment_count};
use crate::masks::Key;
use crate::transcript::{Blake2s, Digest, HashSuite, Poseidon252, Transcript};

/// Identifier of one set of roots over masked (hidden) weights.
pub type Epoch = [u8; 16];

/// A model's registration: everything that a verifier needs to check its proofs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Registered {
    /// Description of the model, without its weight matrices.
    pub descriptor: Descriptor,
    /// Root of the tree that holds each segment's weights; `None` for segments without matrices. With
    /// joint trees, the segments of a [group](Self::groups) have the same root.
    pub roots: Vec<Option<Digest>>,
    /// With joint trees, each segment's [digest](Self::segment_digest). Empty if no segment has one.
    pub segment_digests: Vec<Option<Digest>>,
    /// Root of the committed lookup tables of functions. Present if the verifier opens the tables
    /// instead of evaluating them.
    pub tables: Option<Digest>,
    /// Security parameters.
    pub security: SecurityParams,
    /// Digest of the manifest (source files, calibration, fidelity report).
    pub manifest: Digest,
    /// Present if the weights are hidden: rows then have random tails, Merkle leaves have random
    /// salts, and proofs mask their values with one-time pads (see `hiding`).
    pub epoch: Option<Epoch>,
}

impl Registered {
    /// Returns whether proofs hide the weights.
    #[must_use]
    pub const fn has_hidden_weights(&self) -> bool {
        self.epoch.is_some()
    }

    /// Returns whether the registration has what a default one has: layer groups, public weights,
    /// and Blake2s.
    #[must_use]
    pub fn has_default_commitments(&self) -> bool {
        self.is_grouped() && !self.has_hidden_weights() && self.tables.is_none()
    }

    /// Returns the root of the tree that holds a segment's weights, if it has any.
    #[must_use]
    pub fn weight_root(&self, segment: usize) -> Option<Digest> {
        self.roots.get(segment).copied().flatten()
    }

    /// Returns the format number in the header of this registration's proofs.
    #[must_use]
    pub fn proof_version(&self) -> u32 {
        self.ungrouped()
            .map_or(GROUPS_PROOF_VERSION, |format| format.proof_version())
    }

    /// Returns the number of value roots in the header of a proof with these segments.
    #[must_use]
    pub fn value_root_count(&self, segments: Segments) -> usize {
        self.ungrouped().map_or(self.groups().count(), |format| {
            format.value_root_count(segments)
        })
    }

    /// Computes the model id under hash suite `S`.
    #[must_use]
    pub fn model_id<S: HashSuite>(&self) -> Digest {
        Self::id_from_bytes::<S>(&self.write())
    }

    /// Computes the model id under the model's hash suite: Poseidon252 (for contracts) if its
    /// function tables are committed, otherwise Blake2s.
    #[must_use]
    pub fn id(&self) -> Digest {
        if self.tables.is_some() {
            self.model_id::<Poseidon252>()
        } else {
            self.model_id::<Blake2s>()
        }
    }

    /// Computes the model id of a canonically encoded registration.
    pub(super) fn id_from_bytes<S: HashSuite>(registration: &[u8]) -> Digest {
        let mut transcript = Transcript::<S>::new("obelysk model");
        transcript.absorb_large("registration", registration);
        transcript.digest()
    }

    /// Returns the segments of a proof of this input.
    #[must_use]
    pub fn segments(&self, input: &PublicInput) -> Segments {
        Segments::new(&self.descriptor, input.tokens())
    }

    /// Returns the maximum number of tokens in one proof. Neither a contract nor the protocol for
    /// hidden weights has passes.
    #[must_use]
    pub fn max_tokens(&self) -> usize {
        if self.tables.is_some() || self.has_hidden_weights() {
            self.descriptor.max_tokens()
        } else {
            self.descriptor.max_long_tokens()
        }
    }

    /// Like [`Self::max_tokens`], for a text that may need a continued proof.
    #[must_use]
    pub fn max_text_tokens(&self) -> usize {
        let is_fine = (self.descriptor.int16()).is_some_and(|model| model.has_fine_attention());
        // A hybrid has no passes, so its links go further even with standard attention.
        let needs_links = is_fine || self.descriptor.is_hybrid();
        if needs_links && self.is_grouped() && self.tables.is_none() {
            self.descriptor.max_continued_tokens()
        } else {
            self.max_tokens()
        }
    }

    /// Returns the opening parameters, which are the same for every group.
    #[must_use]
    pub fn opening(&self) -> OpeningParams {
        self.security
            .opening(&self.descriptor, self.has_hidden_weights())
    }

    /// Checks that the model is registered for hash suite `S`. A contract opens commitments to the
    /// lookup tables of functions, and every other verifier evaluates those tables itself, so a
    /// registration serves only one of the two.
    ///
    /// # Errors
    /// [`VerifyError::Statement`] for a model that is registered for another suite.
    pub fn check_suite<S: HashSuite>(&self) -> Result<(), VerifyError> {
        if self.tables.is_some() == S::OPENS_TABLES {
            return Ok(());
        }
        let describe_tables = |opened: bool| {
            if opened {
                "opened"
            } else {
                "evaluated by the verifier"
            }
        };
        let found = format!(
            "{}, with function tables {}",
            S::NAME,
            describe_tables(S::OPENS_TABLES)
        );
        let expected = describe_tables(self.tables.is_some());
        Err(VerifyError::Statement {
            field: "hash suite",
            found,
            expected: format!("one with function tables {expected}"),
        })
    }

    /// Checks that the trees of a group have different roots, by which its opening tells them apart.
    pub(super) fn check_roots(&self, weights: Digest, values: Digest) -> Result<(), VerifyError> {
        let reason = if self.tables == Some(weights) {
            "the weights have the root of the function tables: register the model again"
        } else if [Some(weights), self.tables].contains(&Some(values)) {
            "the root of the values is a root of the registration"
        } else {
            return Ok(());
        };
        Err(VerifyError::Input(reason.to_owned()))
    }

    /// Returns this joint registration with a digest for each segment that has weights. It must
    /// already have its roots.
    #[must_use]
    pub fn with_segment_digests(mut self, mut digests: Vec<Option<Digest>>) -> Self {
        let segments = segment_count(&self.descriptor);
        self.roots.resize(segments, None);
        digests.resize(segments, None);
        // The encoding does not tell absent digests from none at all, so equal files give equal values.
        if digests.iter().all(Option::is_none) {
            digests.clear();
        }
        self.segment_digests = digests;
        self
    }

    /// Returns the digest of a segment's parts of the joint tree of weights. Provers use it to
    /// check downloads and to assign blame. The id covers it, but no verifier reads it.
    #[must_use]
    pub fn segment_digest(&self, index: usize) -> Option<Digest> {
        self.segment_digests.get(index).copied().flatten()
    }

    /// Returns the id of the model's hash suite: Poseidon252 (for contracts) if its function tables
    /// are committed, otherwise Blake2s.
    #[must_use]
    pub fn suite(&self) -> u8 {
        if self.tables.is_some() {
            Poseidon252::ID
        } else {
            Blake2s::ID
        }
    }

    /// Returns whether every input has at most one provable answer, whatever the registrar
    /// committed to (`docs/specification/soundness.md` §9).
    ///
    /// If not, answers are unique only once the registration has been checked. This applies to all
    /// registrations for contracts, because the registrar chose the root that commits to their
    /// lookup tables.
    #[must_use]
    pub fn fixes_one_answer(&self) -> bool {
        self.tables.is_none()
            && self
                .descriptor
                .int16()
                .is_some_and(|decoder| decoder.has_one_witness())
    }

    /// Derives the key that masks a segment's registered rows in this epoch from the model's
    /// secret. The key cannot depend on the roots, because it is needed to compute them.
    #[must_use]
    pub fn key(&self, secret: &Key, segment: usize) -> Key {
        secret.registered(
            &self.digest_without_roots(),
            &self.epoch.unwrap_or_default(),
            segment as u32,
        )
    }

    /// Returns the digest of the registration without its weight roots and epoch. It covers the
    /// layer groups: other groups have their own count of proofs, so they need other masks.
    #[must_use]
    pub fn digest_without_roots(&self) -> Digest {
        let rest = Self {
            roots: Vec::new(),
            segment_digests: Vec::new(),
            epoch: None,
            ..self.clone()
        };
        let digest = rest.model_id::<Blake2s>();
        if !self.is_grouped() {
            return digest;
        }
        let mut transcript = Transcript::<Blake2s>::new("obelysk groups");
        transcript.absorb_digest("registration", &digest);
        for group in self.groups().ranges() {
            transcript.absorb_u64("end", group.end as u64);
        }
        transcript.digest()
    }

    /// Returns the number of proofs that may be made for these roots, or `None` without an epoch.
    ///
    /// All proofs together must open fewer positions than a row has random symbols. Two openings
    /// are reserved for the links to the previous and the next registration.
    #[must_use]
    pub fn max_proofs(&self) -> Option<u64> {
        let params = self.opening();
        self.epoch.map(|_| {
            u64::from(params.tail.saturating_sub(1))
                .div_euclid(params.queries.max(1) as u64)
                .saturating_sub(2)
        })
    }
}
