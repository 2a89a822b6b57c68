//! Verifies a whole proof: derives the seed from its header, verifies each layer group, and
//! requires a security level (`docs/specification/soundness.md` §6). Groups share only the seed and
//! the values of their boundaries.

use super::bytes::Reader;
use super::cache::VerifierCache;
use super::error::VerifyError;
use super::groups::{GroupInstance, GroupProof, verify_groups};
use super::mode::Mode;
use super::proof::Header;
use super::registered::Registered;
use super::seed::open_statement_with;
use super::source::{PieceCollector, ProofSource, malformed};
use super::{soundness, text};
use crate::circuit::input::HIDDEN_ID;
use crate::circuit::padded::unpadded;
use crate::circuit::{PublicInput, Sequence};
use crate::transcript::{Digest, HashSuite, Seed, Transcript};

pub use super::instance::{ForkSeeds, SegmentBoundaries, SegmentInstance};
pub use super::seed::{absorb_closing, absorb_roots};
pub use super::span::{VerifiedFork, segment_fork};
pub use super::statement::{LazyStatement, Statement, StatementView, check_input};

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
///
/// # Errors
/// As [`verify_bytes`], except for hidden text and token lists.
pub fn check_proof<S: HashSuite>(
    model: &Registered,
    bytes: &[u8],
    cache: Option<&VerifierCache>,
) -> Result<Accepted, VerifyError> {
    // Nobody can check the bounds of hidden weights, so their circuits must not rely on them.
    if model.has_hidden_weights() && !model.descriptor.int16().is_some_and(|d| d.hidden_weights) {
        return Err(VerifyError::Hiding);
    }
    let accepted = parse_and_verify::<S>(model, bytes, cache, None)?;
    require_security(&accepted)?;
    Ok(accepted)
}

/// Rejects a weak proof. The registrar chose the queries and the grinding, and with too few,
/// equations that hold mean nothing.
pub(super) fn require_security(accepted: &Accepted) -> Result<(), VerifyError> {
    if !soundness::is_sufficient(accepted.security_bits) {
        return Err(VerifyError::Security {
            found: accepted.security_bits.floor() as i32,
        });
    }
    Ok(())
}

/// Verifies a proof while it parses it, and adds its pieces to `pieces`.
pub(super) fn parse_and_verify<S: HashSuite>(
    model: &Registered,
    bytes: &[u8],
    cache: Option<&VerifierCache>,
    pieces: Option<&mut Vec<GroupProof>>,
) -> Result<Accepted, VerifyError> {
    let mut reader = Reader::new(bytes);
    // The header has the statement and all commitments, which determine the seed.
    let header = Header::read(&mut reader).map_err(malformed)?;
    let (statement, transcript, seed) = open_statement_with::<S>(model, &header, None, cache)?;
    // The rest is parsed one span at a time, in the lengths that its circuit prescribes.
    let parts: &mut dyn ProofSource = match pieces {
        None => &mut reader,
        Some(pieces) => &mut PieceCollector::new(&mut reader, pieces),
    };
    let accepted = verify_parts::<S>(model, &header, statement, transcript, seed, parts)?;
    // Trailing bytes would give one proof many encodings.
    match reader.remaining() {
        0 => Ok(accepted),
        n => Err(VerifyError::Malformed(format!(
            "{n} bytes follow the proof"
        ))),
    }
}

/// Verifies everything that follows the header.
pub(super) fn verify_parts<S: HashSuite>(
    model: &Registered,
    header: &Header,
    statement: LazyStatement,
    mut transcript: Transcript<S>,
    seed: Seed,
    parts: &mut dyn ProofSource,
) -> Result<Accepted, VerifyError> {
    let layout = model.layout_of(statement.text());
    let groups = GroupInstance::<S>::all(model, header, &statement, seed, &layout);
    // The registration fixes the format, so a prover cannot choose it. An earlier one has one group.
    let security_bits = match model.ungrouped() {
        None => verify_groups(&mut transcript, &groups, parts)?,
        Some(format) => format.verify(&mut transcript, header, &groups[0], parts)?,
    };
    let mode = statement.mode;
    // The filler of a padded statement, and its sequence, were never claimed.
    let PublicInput {
        ids,
        sequences,
        output,
    } = unpadded(&statement.input)?.into_owned();
    Ok(Accepted {
        security_bits,
        mode,
        ids,
        sequences,
        output,
        digest: transcript.digest(),
    })
}

/// Parses a proof into its header and its pieces, with all values that its bytes leave out. Deriving
/// them takes the proof's challenges, so this also checks its equations. It is not a verdict: it
/// enforces no security level and no policy.
///
/// # Errors
/// [`VerifyError`] if the bytes are not a canonical proof, or an equation does not hold.
pub fn read_pieces<S: HashSuite>(
    model: &Registered,
    bytes: &[u8],
) -> Result<(Header, Vec<GroupProof>), VerifyError> {
    let header = Header::read(&mut Reader::new(bytes)).map_err(malformed)?;
    let mut pieces = Vec::new();
    parse_and_verify::<S>(model, bytes, None, Some(&mut pieces))?;
    Ok((header, pieces))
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

/// Parses and verifies a serialised proof. It also accepts sampled completions (see
/// [`verify_sampled`]), and never panics on any bytes.
///
/// # Errors
/// - [`VerifyError::Malformed`] if the bytes are not a canonical proof.
/// - [`VerifyError::Hiding`] if the weights are masked but the circuits rely on checked weights.
/// - [`VerifyError::Security`] if the model's parameters give less than `MINIMUM_SECURITY_BITS`.
/// - [`VerifyError::HiddenText`] if the proof hides tokens; use [`text::verify`] for those.
/// - [`VerifyError::Input`] if the proof has token lists; use [`verifier::verify`](crate::verifier::verify) for those.
/// - Otherwise the error of the step that failed.
pub fn verify_bytes<S: HashSuite>(
    model: &Registered,
    bytes: &[u8],
) -> Result<Accepted, VerifyError> {
    check_proof::<S>(model, bytes, None)
        .and_then(reject_lists)
        .and_then(reject_hidden_text)
}

/// Like [`verifier::verify`](crate::verifier::verify) with the default options, but returns no warnings.
///
/// # Errors
/// As for [`verify_bytes`], and [`VerifyError::Drawn`] for a sampled completion.
pub fn verify_registered(model: &Registered, bytes: &[u8]) -> Result<Accepted, VerifyError> {
    verify_sampled(model, bytes)?.greedy()
}

/// Like [`verifier::verify`](crate::verifier::verify) with any sampling allowed, but returns no warnings.
///
/// # Errors
/// As [`verify_bytes`].
///
/// # Soundness
/// The party that chooses the seed can try many and keep the completion it prefers. The caller must
/// check `Sequence::sampling` and consider who chose the seed.
pub fn verify_sampled(model: &Registered, bytes: &[u8]) -> Result<Accepted, VerifyError> {
    text::verify(model, bytes).and_then(reject_hidden_text)
}

fn reject_hidden_text(accepted: Accepted) -> Result<Accepted, VerifyError> {
    if accepted.ids.contains(&HIDDEN_ID) {
        Err(VerifyError::HiddenText)
    } else {
        Ok(accepted)
    }
}

/// Like [`verify_bytes`], but without the minimum security level, which is what "reduced" means
/// here. Meant for tests on toy models whose weak parameters make forgeries cheap to attempt.
///
/// # Errors
/// As [`verify_bytes`].
pub fn verify_reduced<S: HashSuite>(
    model: &Registered,
    bytes: &[u8],
) -> Result<Accepted, VerifyError> {
    parse_and_verify::<S>(model, bytes, None, None).and_then(reject_lists)
}
