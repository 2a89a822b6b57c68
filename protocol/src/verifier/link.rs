//! Verifies links: proofs that two registrations with hidden weights commit to the same weights,
//! without revealing them.
//!
//! For each segment, the weight rows of both registrations are evaluated at the same random point.
//! The prover sends one value for both, minus a one-time mask (its pad), and all Merkle trees are
//! opened together (`opening::verify_masked`). The fresh tree, which is committed for this proof
//! alone, holds a row of random cells, the pads and a random vector. Registrations that differ in
//! anything but their roots are rejected.

use super::affine::{Affine, Padded};
use super::bytes::{BytesError, Reader, put_felts};
use super::error::VerifyError;
use super::hiding::check_model;
use super::opening::{
    Claim, CombinedProof, Form, MaskedClaims, OpeningError, OpeningProof, OpeningShape,
    OracleClaim, OracleShape, ReducedOracle, absorb_statement, masked_bits, reduce_rows, row_vars,
    stretched_bits, verify_masked_in,
};
use super::registered::Registered;
use super::segment::registered_rows;
use super::soundness::{is_sufficient, weaker};
use crate::circuit::{self, PublicInput, Sequence, exp_tables, segment_count};
use crate::field::QM31;
use crate::transcript::{Digest, HashSuite, Transcript};
use std::collections::BTreeSet;

const MAGIC: [u8; 4] = *b"OBKL";
const VERSION: u32 = 1;

/// The statement of a link: two registrations that are claimed to have the same weights.
pub struct Link<'a> {
    old: &'a Registered,
    new: &'a Registered,
    /// The index and the number of weight rows of each segment that has weights.
    pub segments: Vec<(usize, usize)>,
}

/// A proof that two registrations have the same weights.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LinkProof {
    /// Root of the fresh tree.
    pub root: Digest,
    /// The grinding nonce before each row coordinate of the point.
    pub nonces: Vec<u64>,
    /// The value at the point, minus its pad: first for each segment's rows, then for the row of
    /// random cells.
    pub values: Vec<QM31>,
    /// The aggregated opening of all trees.
    pub opening: CombinedProof,
}

impl<'a> Link<'a> {
    /// Checks that the two registrations can be linked.
    ///
    /// # Errors
    /// [`VerifyError::Input`] if the weights are not hidden, the registrations differ in more than
    /// their roots, or two of their joint trees have the same root.
    pub fn new(old: &'a Registered, new: &'a Registered) -> Result<Self, VerifyError> {
        let reject = |reason: &str| Err(VerifyError::Input(reason.to_owned()));
        for model in [old, new] {
            check_model(model)?;
            if !model.has_hidden_weights() {
                return reject(
                    "only registrations with hidden weights can be linked: for other \
                     registrations, compare the model ids",
                );
            }
        }
        if old.digest_without_roots() != new.digest_without_roots() {
            return reject(
                "the registrations differ in more than the roots of their weights: they describe \
                 different models",
            );
        }
        // The opening tells joint trees apart by their roots, and would read two with the same root
        // as one tree with the parts of both.
        let roots = [old.group_roots(), new.group_roots()].concat();
        if BTreeSet::from_iter(&roots).len() < roots.len() {
            let is_same = old.roots == new.roots && old.segment_digests == new.segment_digests;
            return reject(if is_same {
                "the registrations have the same root, so they need no link"
            } else {
                "two layer groups of these registrations have the same root"
            });
        }
        let descriptor = &new.descriptor;
        let row_log = usize::from(new.descriptor.row_log());
        // A minimal input: the circuits are built only to count each segment's weight rows.
        let input = PublicInput {
            ids: vec![0; 2],
            sequences: vec![Sequence::greedy(1, 1)],
            output: Vec::new(),
        };
        let tables = exp_tables();
        let mut segments = Vec::new();
        for segment in 0..segment_count(descriptor) {
            let rows = registered_rows(
                &circuit::build(descriptor, &tables, &input, segment)?,
                row_log,
            );
            if [old, new].iter().any(|model| {
                model.roots.get(segment).copied().flatten().is_some() != rows.is_some()
            }) {
                return reject("the registered roots do not match the model's segments");
            }
            segments.extend(rows.map(|rows| (segment, rows)));
        }
        Ok(Self { old, new, segments })
    }

    /// Returns the initial transcript, which has absorbed both registrations and the root of the
    /// fresh tree.
    #[must_use]
    pub fn transcript<S: HashSuite>(&self, root: &Digest) -> Transcript<S> {
        let mut transcript =
            Transcript::new("obelysk link").with_stretching(self.new.security.is_stretched);
        transcript.absorb_large("old", &self.old.write());
        transcript.absorb_large("new", &self.new.write());
        transcript.absorb_digest("root", root);
        transcript
    }

    /// Returns the number of row coordinates of the point, as needed by the segment with the most
    /// rows.
    fn row_vars(&self) -> u32 {
        self.segments
            .iter()
            .map(|&(_, rows)| row_vars(rows))
            .max()
            .unwrap_or(0)
    }

    /// Draws the point. `grind` finds (prover) or checks (verifier) the nonce before each row
    /// coordinate.
    ///
    /// # Errors
    /// Any error from `grind`.
    pub fn point<S: HashSuite>(
        &self,
        transcript: &mut Transcript<S>,
        mut grind: impl FnMut(&mut Transcript<S>) -> Result<(), VerifyError>,
    ) -> Result<Vec<QM31>, VerifyError> {
        let mut r = transcript.draw_many("link.point", self.new.descriptor.row_log().into());
        for _ in 0..self.row_vars() {
            grind(transcript)?;
            r.push(transcript.draw("link.row"));
        }
        Ok(r)
    }

    /// Returns the claims on all trees: old before new for each segment, and the fresh tree last. A
    /// segment's two claims share one pad, so they claim the same value.
    #[must_use]
    pub fn claims(&self, root: Digest, r: &[QM31], values: &[QM31]) -> Vec<OracleClaim<Affine>> {
        let row_log = usize::from(self.new.descriptor.row_log());
        let claim = |(pad, (root, rows)): (u32, (Digest, usize))| {
            let value = values
                .get(pad as usize)
                .map_or_else(Affine::default, |&sent| Padded { sent, pad }.into());
            let r = r
                .iter()
                .take(row_log + row_vars(rows) as usize)
                .copied()
                .collect();
            OracleClaim {
                root,
                rows,
                claim: Claim::Point { r, value },
            }
        };
        let root_of = |model: &Registered, segment| model.weight_root(segment).unwrap_or_default();
        let registered_trees = (0..)
            .zip(&self.segments)
            .flat_map(|(pad, &(segment, rows))| {
                [&self.old, &self.new].map(|model| (pad, (root_of(model, segment), rows)))
            });
        registered_trees
            .chain([(self.segments.len() as u32, (root, 1))])
            .map(claim)
            .collect()
    }

    /// Returns the shape of the opening, with the trees in the order of [`Self::claims`].
    fn shape(&self) -> OpeningShape {
        let oracle = |rows| OracleShape {
            rows,
            form: Form::Point,
        };
        let registered_trees = self
            .segments
            .iter()
            .flat_map(|&(_, rows)| [oracle(rows); 2]);
        OpeningShape {
            params: self.new.opening(),
            oracles: registered_trees.chain([oracle(1)]).collect(),
        }
    }

    /// Absorbs the claims and reduces them to the form that the opening needs after its row step.
    ///
    /// # Errors
    /// [`VerifyError::Opening`] if the parameters are unsupported or a claim does not fit its tree.
    pub fn reduced<S: HashSuite>(
        &self,
        transcript: &mut Transcript<S>,
        claims: &[OracleClaim<Affine>],
    ) -> Result<Vec<ReducedOracle<Affine>>, VerifyError> {
        let params = self.new.opening();
        OpeningShape::of(&params, claims).map_err(opening_error)?;
        absorb_statement(transcript, &params, claims);
        reduce_rows::<S, Padded>(transcript, &params, claims, &vec![Vec::new(); claims.len()])
            .map_err(opening_error)
    }
}

impl LinkProof {
    /// Returns the canonical bytes.
    #[must_use]
    pub fn write(&self) -> Vec<u8> {
        let mut out = [&MAGIC[..], &VERSION.to_le_bytes(), &self.root].concat();
        self.nonces
            .iter()
            .for_each(|nonce| out.extend_from_slice(&nonce.to_le_bytes()));
        put_felts(&mut out, &self.values);
        self.opening.write(&mut out);
        out
    }

    /// Reads canonical bytes.
    ///
    /// # Errors
    /// [`VerifyError::Malformed`] for a wrong magic number or version, or for truncated,
    /// non-canonical or trailing bytes.
    pub fn read(link: &Link<'_>, bytes: &[u8]) -> Result<Self, VerifyError> {
        let malformed = |error: BytesError| VerifyError::Malformed(error.to_string());
        let invalid = |what: &str| Err(VerifyError::Malformed(what.to_owned()));
        let mut reader = Reader::new(bytes);
        if reader.take(4).map_err(malformed)? != MAGIC {
            return invalid(
                "this is not a link between registrations (its first four bytes are not OBKL)",
            );
        }
        if reader.u32().map_err(malformed)? != VERSION {
            return invalid("the link was written by another release");
        }
        let root = reader.digest().map_err(malformed)?;
        let nonces = reader
            .many(link.row_vars() as usize, Reader::u64)
            .map_err(malformed)?;
        let values = reader
            .many(link.segments.len() + 1, Reader::felt)
            .map_err(malformed)?;
        let opening = OpeningProof::read_masked(&mut reader, &link.shape())
            .map_err(malformed)?
            .combined;
        match (opening, reader.remaining()) {
            (Some(opening), 0) => Ok(Self {
                root,
                nonces,
                values,
                opening,
            }),
            _ => invalid("bytes follow the link"),
        }
    }
}

/// Verifies that both registrations have the same weights. Returns the security level in bits.
///
/// # Errors
/// [`VerifyError`] if the registrations cannot be linked, the proof is malformed or invalid, or its
/// security level is too low.
///
/// # Soundness
/// The returned level is the minimum over all challenges. The point is drawn after all roots, so
/// two different rows have the same value with probability at most `variables/q`, where `q` is the
/// size of QM31. The opening shows that the trees contain encoded rows, as in any other proof.
pub fn verify<S: HashSuite>(
    old: &Registered,
    new: &Registered,
    bytes: &[u8],
) -> Result<f64, VerifyError> {
    let link = Link::new(old, new)?;
    let proof = LinkProof::read(&link, bytes)?;
    // The opening tells joint trees apart by their roots.
    for model in [&link.old, &link.new] {
        for weights in model.group_roots() {
            model.check_roots(weights, proof.root)?;
        }
    }
    let params = new.opening();
    let mut transcript = link.transcript::<S>(&proof.root);
    let mut nonces = proof.nonces.iter();
    let r = link.point(&mut transcript, |transcript| match nonces.next() {
        Some(&nonce) if transcript.accept_pow(params.g_fold, nonce) => Ok(()),
        _ => Err(VerifyError::Grinding("a row coordinate")),
    })?;
    let reduced = link.reduced(&mut transcript, &link.claims(proof.root, &r, &proof.values))?;
    verify_masked_in(
        &mut transcript,
        &params,
        new.tree_layout(),
        &MaskedClaims {
            oracles: &reduced,
            zeros: &[],
        },
        &proof.opening,
    )
    .map_err(opening_error)?;
    let shape = link.shape();
    let bits = if new.security.is_stretched {
        stretched_bits(&params)
    } else {
        masked_bits(&shape, 1, shape.oracles.len())
    };
    let bits = bits
        .into_iter()
        .map(|(_, bits, grinding)| bits + f64::from(grinding))
        .fold(f64::INFINITY, weaker);
    if is_sufficient(bits) {
        Ok(bits)
    } else {
        Err(VerifyError::Security {
            found: bits.floor() as i32,
        })
    }
}

fn opening_error(error: OpeningError) -> VerifyError {
    VerifyError::Opening(error.to_string())
}
