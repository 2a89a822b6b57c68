//! Verifies a whole proof: derives the seed from its header, verifies each layer group, and
//! requires a security level (`docs/specification/soundness.md` §6). Groups share only the seed and
//! the values of their boundaries.
//!
//! This module also exports the steps that provers and a cluster's checker repeat.

pub use super::boundary::{
    boundary_count, boundary_point, input_for_segment, input_for_span, segment_before,
};
use super::bytes::Reader;
use super::cache::VerifierCache;
use super::error::VerifyError;
use super::groups::{self, GroupInstance, ProofLayout};
pub use super::instance::{ForkSeeds, SegmentBoundaries, SegmentInstance};
use super::mode::Mode;
use super::proof::{Header, Proof};
use super::registered::Registered;
use super::seed::open_statement_with;
pub use super::seed::{
    absorb_closing, absorb_roots, input_digest, main_transcript, open_statement,
};
use super::source::{ByteSource, MemorySource, ProofSource, malformed};
pub use super::span::{
    VerifiedFork, oracle_claims, segment_fork, verify_claims, verify_segment,
    verify_segment_opening,
};
pub use super::statement::{LazyStatement, Statement, StatementView, check_input, check_suite};
use super::{earlier_formats, soundness};
use crate::circuit::input::HIDDEN_ID;
use crate::circuit::{PublicInput, Sequence};
use crate::transcript::{Digest, HashSuite, Seed, Transcript};
use std::ops::Range;

#[doc(hidden)]
pub use super::earlier_formats::{next_start, verify_aggregated};
#[doc(hidden)]
pub use crate::compat::verifier_aggregate::*;

/// Minimum Fiat–Shamir security in bits. Weaker proofs are rejected, whatever parameters the model
/// was registered with.
pub const MINIMUM_SECURITY_BITS: f64 = 96.0;

/// The statement that an accepted proof establishes, and its security level.
#[derive(Clone, Debug, PartialEq)]
pub struct Accepted {
    /// Fiat–Shamir security in bits: the minimum over all challenges.
    pub security_bits: f64,
    /// Weight-binding mode.
    pub mode: Mode,
    /// Token ids of the statement.
    pub ids: Vec<u32>,
    /// For a decoder: the split of the ids into prompts and proven completions.
    pub sequences: Vec<Sequence>,
    /// For an encoder: the proven pooled sums.
    pub output: Vec<i64>,
    /// Final digest of the main transcript, which identifies this proof.
    pub digest: Digest,
}

impl Accepted {
    /// Returns `self` if every completion is greedy.
    ///
    /// # Errors
    /// Returns [`VerifyError::Drawn`] if a completion was sampled.
    pub fn greedy(self) -> Result<Self, VerifyError> {
        match self.sequences.iter().find_map(|sequence| sequence.sampling) {
            Some(sampling) => Err(VerifyError::Drawn(sampling)),
            None => Ok(self),
        }
    }
}

/// Checks a proof's equations and its security level, whatever it states. It applies no policy: the
/// statement may hide tokens, and with token lists its completions need not be the model's own.
#[doc(hidden)]
pub fn verify_secure<S: HashSuite>(
    model: &Registered,
    bytes: &[u8],
) -> Result<Accepted, VerifyError> {
    verify_secure_with::<S>(model, bytes, None)
}

/// Like [`verify_secure`], with an optional cache.
pub(super) fn verify_secure_with<S: HashSuite>(
    model: &Registered,
    bytes: &[u8],
    cache: Option<&VerifierCache>,
) -> Result<Accepted, VerifyError> {
    // Nobody can check the bounds of hidden weights, so their circuits must not rely on them.
    if model.epoch.is_some() && !model.descriptor.int16().is_some_and(|d| d.hidden_weights) {
        return Err(VerifyError::Hiding);
    }
    let accepted = parse_and_verify::<S>(model, bytes, cache, None)?;
    // The registrar chose the queries and the grinding. With too few, equations that hold mean
    // nothing.
    if !soundness::is_sufficient(accepted.security_bits) {
        return Err(VerifyError::Security {
            found: accepted.security_bits.floor() as i32,
        });
    }
    Ok(accepted)
}

/// Verifies a proof while it parses it, and adds its segments and its opening to `parsed`.
fn parse_and_verify<S: HashSuite>(
    model: &Registered,
    bytes: &[u8],
    cache: Option<&VerifierCache>,
    parsed: Option<&mut Proof>,
) -> Result<Accepted, VerifyError> {
    let mut reader = Reader::new(bytes);
    // The header has the statement and all commitments, which determine the seed.
    let header = Header::read(&mut reader).map_err(malformed)?;
    let (statement, transcript, seed) = open_statement_with::<S>(model, &header, cache)?;
    // The rest is parsed one span at a time, in the lengths that its circuit prescribes.
    let parts = &mut ByteSource {
        reader: &mut reader,
        model,
        parsed,
    };
    let accepted = verify_groups::<S>(model, &header, statement, transcript, seed, parts)?;
    // Trailing bytes would give one proof many encodings.
    match reader.remaining() {
        0 => Ok(accepted),
        n => Err(VerifyError::Malformed(format!(
            "{n} bytes follow the proof"
        ))),
    }
}

/// Verifies the groups in order.
fn verify_groups<'a, S: HashSuite>(
    model: &Registered,
    header: &Header,
    statement: LazyStatement,
    mut transcript: Transcript<S>,
    seed: Seed,
    parts: &mut dyn ProofSource<'a>,
) -> Result<Accepted, VerifyError> {
    let mode = statement.mode;
    let limbs = model.descriptor.boundary_columns(statement.input.tokens());
    // Neighbours read the same values of the header, so they cannot disagree about their boundary.
    let mut boundaries =
        (0..).map(|span| SegmentBoundaries::select(&header.boundaries, limbs, span));
    let mut security_bits = f64::INFINITY;
    for group in ProofLayout::new(model, &statement.input).groups() {
        // `open_statement` has checked the number of roots.
        let root = |span: &Range<usize>| {
            header.roots[if model.is_joint() {
                group.index()
            } else {
                span.start
            }]
        };
        let instance = GroupInstance {
            model,
            statement: &statement,
            seed,
            group,
            roots: group.spans().iter().map(root).collect(),
            boundaries: boundaries.by_ref().take(group.spans().len()).collect(),
        };
        let bits = if model.is_grouped() {
            // A group is opened in a fork of its own, so that no group waits for another.
            let mut fork = groups::group_fork::<S>(model, &seed, group.index());
            let bits = groups::verify_group(&mut fork, &instance, parts)?;
            absorb_closing(&mut transcript, &fork.digest());
            bits
        } else {
            earlier_formats::verify_single_group(&mut transcript, &instance, parts)?
        };
        // A forger needs to win only one challenge, so the weakest one counts.
        security_bits = soundness::weaker(security_bits, bits);
    }
    let PublicInput {
        ids,
        sequences,
        output,
    } = statement.input;
    Ok(Accepted {
        security_bits,
        mode,
        ids,
        sequences,
        output,
        digest: transcript.digest(),
    })
}

/// Parses a proof of either format, with all values that its bytes leave out. Deriving them takes
/// the proof's challenges, so this also checks its equations. It is not a verdict: it enforces no
/// security level and no policy.
///
/// # Errors
/// [`VerifyError::Malformed`] if the bytes are not a canonical proof; otherwise as for [`verify`].
pub fn read_proof<S: HashSuite>(model: &Registered, bytes: &[u8]) -> Result<Proof, VerifyError> {
    let mut proof = Proof {
        header: Header::read(&mut Reader::new(bytes)).map_err(malformed)?,
        segments: Vec::new(),
        opening: None,
    };
    parse_and_verify::<S>(model, bytes, None, Some(&mut proof))?;
    Ok(proof)
}

/// Parses and verifies a serialised proof. It also accepts sampled completions (see
/// [`verify_sampled`]), and never panics on any bytes.
///
/// # Errors
/// - [`VerifyError::Malformed`] if the bytes are not a canonical proof.
/// - [`VerifyError::Hiding`] if the weights are masked but the circuits rely on checked weights.
/// - [`VerifyError::Security`] if the model's parameters give less than [`MINIMUM_SECURITY_BITS`].
/// - [`VerifyError::HiddenText`] if the proof hides tokens; use [`super::text::verify`] for those.
/// - [`VerifyError::Input`] if the proof has token lists; use [`super::verify`] for those.
/// - Otherwise as for [`verify`].
pub fn verify_bytes<S: HashSuite>(
    model: &Registered,
    bytes: &[u8],
) -> Result<Accepted, VerifyError> {
    verify_secure::<S>(model, bytes)
        .and_then(reject_lists)
        .and_then(reject_hidden_text)
}

/// Like [`super::verify`] with the default options, but returns no warnings.
///
/// # Errors
/// As for [`verify_bytes`], and [`VerifyError::Drawn`] for a sampled completion.
pub fn verify_registered(model: &Registered, bytes: &[u8]) -> Result<Accepted, VerifyError> {
    verify_sampled(model, bytes)?.greedy()
}

/// Like [`super::verify`] with any sampling allowed, but returns no warnings.
///
/// # Errors
/// As [`verify_bytes`].
///
/// # Soundness
/// The party that chooses the seed can try many and keep the completion it prefers. The caller must
/// check [`Sequence::sampling`] and consider who chose the seed.
pub fn verify_sampled(model: &Registered, bytes: &[u8]) -> Result<Accepted, VerifyError> {
    super::text::verify(model, bytes).and_then(reject_hidden_text)
}

/// Rejects a statement with token lists, whose completions need not be the model's own. Only
/// [`super::verify`] has a policy for them.
pub(super) fn reject_lists(accepted: Accepted) -> Result<Accepted, VerifyError> {
    if accepted.sequences.is_empty() || accepted.output.is_empty() {
        return Ok(accepted);
    }
    Err(VerifyError::Input(
        "the proof states gaps, log-probabilities, top-k or top-p, but contracts and this check \
         accept only plain exact answers: use `obelysk verify`"
            .to_owned(),
    ))
}

fn reject_hidden_text(accepted: Accepted) -> Result<Accepted, VerifyError> {
    if accepted.ids.contains(&HIDDEN_ID) {
        Err(VerifyError::HiddenText)
    } else {
        Ok(accepted)
    }
}

/// Checks the equations of a parsed proof, for tests on toy models. It does not enforce a security
/// level: use [`super::verify`] for a verdict.
///
/// # Errors
/// Returns a [`VerifyError`], which names the segment if the failure is within one.
///
/// # Soundness
/// The security level is the minimum of [`soundness::budget`]. This function only reports it,
/// whereas [`verify_bytes`] rejects models registered below [`MINIMUM_SECURITY_BITS`]. The
/// statement is about the registration that the caller passes and trusts.
#[doc(hidden)]
pub fn verify<S: HashSuite>(model: &Registered, proof: &Proof) -> Result<Accepted, VerifyError> {
    let (statement, transcript, seed) = open_statement::<S>(model, &proof.header)?;
    let found = proof.segments.len();
    if model.is_grouped() && proof.opening.is_some() {
        return Err(malformed("an opening follows the last group"));
    }
    let expected = ProofLayout::new(model, &statement.input).spans().count();
    if found != expected {
        return Err(VerifyError::Count {
            step: "segments",
            found,
            expected,
        });
    }
    verify_groups::<S>(
        model,
        &proof.header,
        statement,
        transcript,
        seed,
        &mut MemorySource::new(proof),
    )
    .and_then(reject_lists)
}

/// Like [`verify_bytes`], but without the minimum security level, which is what "reduced" means
/// here. Meant for tests on toy models whose weak parameters make forgeries cheap to attempt.
///
/// # Errors
/// As [`verify_bytes`].
#[doc(hidden)]
pub fn verify_reduced<S: HashSuite>(
    model: &Registered,
    bytes: &[u8],
) -> Result<Accepted, VerifyError> {
    parse_and_verify::<S>(model, bytes, None, None).and_then(reject_lists)
}
