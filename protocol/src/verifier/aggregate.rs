//! Verifies a whole proof: checks the statement, derives the seed, verifies each segment in its own
//! transcript fork, absorbs the forks' closing digests and, in mode 2, verifies one joint opening
//! (`docs/specification/soundness.md` §6).
//!
//! Every root is absorbed before the seed is drawn, and the boundary points depend only on the
//! seed. Each boundary value occurs once in the proof, and both neighbouring segments absorb it.
//! Segments share nothing else, except that mode 0 chains their transcripts in order.
//!
//! A *fork* is a segment's own Fiat–Shamir transcript, and its *closing digest* is its digest after
//! the last step. A *boundary* is the hidden state between two segments. Modes 0 and 1 open the
//! commitments per segment; mode 2 opens them all at once, in the *joint opening*. With joint trees
//! ([`super::joint`]), every mode has the joint opening. With [layer groups](super::groups), each
//! group has one.

use super::bytes::Reader;
use super::error::VerifyError;
use super::final_sumcheck::{RowShape, value_rows};
use super::groups::{self, GroupInstance, ProofLayout};
use super::hiding;
pub use super::instance::{ForkSeeds, SegmentBoundaries, SegmentInstance};
use super::joint::{self, TreeLayout};
use super::mode::Mode;
use super::opening::{
    self, Claim, CombinedProof, OpeningError, OpeningProof, OracleClaim, ReducedOracle, absorb_all,
    verify_combined_in,
};
use super::proof::{Header, Proof, SegmentProof};
use super::registered::Registered;
use super::segment::{
    self, Boundary, ClaimsProof, OpeningClaims, SegmentInput, TileClaim, registered_rows,
};
use super::soundness;
use super::source::{ByteSource, MemorySource, ProofSource, malformed};
pub use super::statement::{LazyStatement, Statement, StatementView, check_input, check_suite};
use super::stretching;
use crate::PROTOCOL_VERSION;
use crate::circuit::input::HIDDEN_ID;
use crate::circuit::segment::Circuit;
use crate::circuit::{PublicInput, Sequence, segment_count};
use crate::field::QM31;
use crate::transcript::{Digest, ForkKind, HashSuite, Seed, Transcript, fork};
use std::ops::Range;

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

/// Returns the main transcript after it has absorbed the statement.
#[must_use]
pub fn main_transcript<S: HashSuite>(
    model: &Registered,
    statement: &impl StatementView,
) -> Transcript<S> {
    statement_transcript(&model.write(), statement).with_stretching(model.security.is_stretched())
}

/// Like [`main_transcript`], but takes the registration's canonical bytes.
fn statement_transcript<S: HashSuite>(
    registration: &[u8],
    statement: &impl StatementView,
) -> Transcript<S> {
    let mut transcript = input_transcript(registration, statement);
    // Two's complement, low half first.
    transcript.absorb_u32s(
        "output",
        &statement
            .input()
            .output
            .iter()
            .flat_map(|&v| [v as u32, (v >> 32) as u32])
            .collect::<Vec<_>>(),
    );
    transcript
}

/// Returns a digest of the statement without the claimed output, which is unknown until the model
/// has run. [`crate::masks::Key::job`] takes this digest.
#[must_use]
pub fn input_digest<S: HashSuite>(model: &Registered, statement: &impl StatementView) -> Digest {
    input_transcript::<S>(&model.write(), statement).digest()
}

/// Returns the main transcript just before it absorbs the claimed output.
fn input_transcript<S: HashSuite>(
    registration: &[u8],
    statement: &impl StatementView,
) -> Transcript<S> {
    let input = statement.input();
    let mut transcript = Transcript::<S>::new("obelysk");
    transcript.absorb_u64("version", u64::from(PROTOCOL_VERSION));
    transcript.absorb_bytes("suite", &[S::ID]);
    transcript.absorb_bytes("mode", &[statement.mode()]);
    transcript.absorb_digest("model", statement.model_id());
    // Absorbs the descriptor, registered roots and security parameters in full, because the model
    // id only names them.
    transcript.absorb_large("registration", registration);
    transcript.absorb_u32s("ids", &input.ids);
    transcript.absorb_u32s(
        "sequences",
        &input
            .sequences
            .iter()
            .flat_map(Sequence::words)
            .collect::<Vec<_>>(),
    );
    transcript
}

/// Absorbs every segment's value root, the Merkle root of its committed columns, or the one root of
/// their joint tree. The seed's grinding nonce comes next.
pub fn absorb_roots<S: HashSuite>(transcript: &mut Transcript<S>, roots: &[Digest]) {
    for (segment_index, root) in roots.iter().enumerate() {
        transcript.absorb_u64("segment", segment_index as u64);
        transcript.absorb_digest("root", root);
    }
}

/// Returns the index of the previous segment. The last segment precedes the first, because hidden
/// tokens form a boundary between them. Proofs with hidden tokens have no passes.
#[must_use]
pub fn segment_before(model: &Registered, index: usize) -> usize {
    index
        .checked_sub(1)
        .unwrap_or(segment_count(&model.descriptor) - 1)
}

/// Returns the number of variables of the boundary after the given segment. After the last segment,
/// the boundary is the column of hidden tokens if there are any.
pub(super) fn boundary_vars(
    statement: &impl StatementView,
    model: &Registered,
    segment_index: usize,
) -> usize {
    let text = (segment_index == model.segments(statement.input()).count() - 1)
        .then(|| statement.input().text_vars())
        .flatten();
    text.unwrap_or_else(|| statement.boundary_vars(model))
}

/// Returns the number of boundary values in a proof for this input: one per column of each boundary
/// between spans, and one more if tokens are hidden.
#[must_use]
pub fn boundary_count(model: &Registered, input: &PublicInput) -> usize {
    (ProofLayout::new(model, input).spans().count() - 1)
        * model.descriptor.boundary_columns(input.tokens())
        + input.text_values()
}

/// Returns the random point at which the given segment and the next one evaluate their copies of
/// the boundary state.
#[must_use]
pub fn boundary_point<S: HashSuite>(
    seed: &Seed,
    statement: &impl StatementView,
    model: &Registered,
    segment_index: usize,
) -> Vec<QM31> {
    let mut transcript = fork::<S>(
        seed,
        PROTOCOL_VERSION,
        statement.mode(),
        ForkKind::Boundary,
        segment_index as u32,
    );
    transcript.draw_many(
        "boundary.point",
        boundary_vars(statement, model, segment_index),
    )
}

/// Returns a segment's view of the statement: its circuit, its two boundaries and the claimed
/// output.
#[must_use]
pub fn input_for_segment<'a, S: HashSuite>(
    model: &Registered,
    statement: &'a impl StatementView,
    seed: &Seed,
    index: usize,
    circuit: &'a Circuit,
    boundaries: SegmentBoundaries<'_>,
) -> SegmentInput<'a> {
    input_for_span::<S>(
        model,
        statement,
        seed,
        index..index + 1,
        circuit,
        boundaries,
    )
}

/// Like [`input_for_segment`], for the circuit of a span of segments.
#[must_use]
pub fn input_for_span<'a, S: HashSuite>(
    model: &Registered,
    statement: &'a impl StatementView,
    seed: &Seed,
    span: Range<usize>,
    circuit: &'a Circuit,
    boundaries: SegmentBoundaries<'_>,
) -> SegmentInput<'a> {
    let last = model.segments(statement.input()).count() - 1;
    let boundary = |segment_index: usize, values: &[QM31]| {
        if segment_index == last && statement.input().text_values() == 0 {
            return Boundary::default();
        }
        Boundary {
            point: boundary_point::<S>(seed, statement, model, segment_index),
            values: values.to_vec(),
        }
    };
    SegmentInput {
        circuit,
        boundary_in: boundary(
            span.start.checked_sub(1).unwrap_or(last),
            boundaries.incoming,
        ),
        boundary_out: boundary(span.end - 1, boundaries.outgoing),
        output: &statement.input().output,
        shape: RowShape {
            h: usize::from(model.descriptor.row_log()),
            g_fold: u32::from(model.security.g_fold),
        },
    }
}

/// Returns the initial transcript of a segment's fork. `start` is the seed or, in mode 0 after the
/// first segment, the result of [`next_start`]. For a stretched registration, the caller must add
/// [`Transcript::with_stretching`].
#[must_use]
pub fn segment_fork<S: HashSuite>(
    start: &Seed,
    statement: &impl StatementView,
    index: usize,
) -> Transcript<S> {
    fork::<S>(
        start,
        PROTOCOL_VERSION,
        statement.mode(),
        ForkKind::Segment,
        index as u32,
    )
}

/// Returns the starting seed of the next segment's fork: the previous fork's `closing` digest in
/// mode 0, and the unchanged `start` otherwise.
#[must_use]
pub fn next_start(mode: Mode, start: Seed, closing: Digest) -> Seed {
    if mode == Mode::Sequential {
        Seed(closing)
    } else {
        start
    }
}

/// Absorbs a fork's closing digest into the main transcript. Must be called for every segment, in
/// order.
pub fn absorb_closing<S: HashSuite>(transcript: &mut Transcript<S>, closing: &Digest) {
    transcript.absorb_digest("closing", closing);
}

/// Returns the oracles (committed matrices) that a segment opens, with their claims. The order is
/// weights, then function tables (lookup tables of functions such as activations) if they are
/// committed, then values (the segment's own columns, under `root`). `index` is the segment's
/// [index in the registration](crate::circuit::Segments::registered).
#[must_use]
pub fn oracle_claims<F>(
    model: &Registered,
    circuit: &Circuit,
    index: usize,
    root: Digest,
    claims: OpeningClaims<F>,
) -> Vec<OracleClaim<F>> {
    let row_log = usize::from(model.descriptor.row_log());
    let to_claim = |tile_claim: TileClaim<F>| Claim::Tiles {
        weights: tile_claim.weights,
        point: tile_claim.point,
        value: tile_claim.value,
    };
    let weights = match (
        model.roots.get(index).copied().flatten(),
        claims.weights,
        registered_rows(circuit, row_log),
    ) {
        (Some(root), Some(tile_claim), Some(rows)) => Some(OracleClaim {
            root,
            rows,
            claim: to_claim(tile_claim),
        }),
        _ => None,
    };
    let tables = match (model.tables, claims.tables, &circuit.functions) {
        (Some(root), Some(tile_claim), Some(functions)) => Some(OracleClaim {
            root,
            rows: functions.rows(),
            claim: to_claim(tile_claim),
        }),
        _ => None,
    };
    let (point, value) = claims.values;
    let values = OracleClaim {
        root,
        rows: value_rows(circuit, row_log),
        claim: Claim::Point { r: point, value },
    };
    weights.into_iter().chain(tables).chain([values]).collect()
}

/// Verifies a single segment up to, but not including, its opening. Returns the claims that remain
/// to be opened. For a stretched registration, the caller must pass a transcript that stretches.
///
/// # Errors
/// [`VerifyError`] if a lookup, constraint or sumcheck of the segment does not verify.
pub fn verify_claims<S: HashSuite>(
    transcript: &mut Transcript<S>,
    input: &SegmentInput<'_>,
    proof: &ClaimsProof,
) -> Result<OpeningClaims, VerifyError> {
    segment::verify(transcript, input, proof)
}

/// The result of verifying a segment's fork.
#[derive(Clone, Debug)]
pub struct VerifiedFork {
    /// The closing digest, which commits to the fork's whole transcript.
    pub digest: Digest,
    /// In mode 2: the claims that remain to be opened, one per oracle, weights first. Each is
    /// reduced to a claim on one combination of the oracle's rows.
    pub reduced: Vec<ReducedOracle>,
}

/// Verifies one segment in its transcript fork.
///
/// # Errors
/// [`VerifyError`] if the segment's claims or their opening do not verify. A segment with hidden
/// weights must have its own opening; [`hiding::verify_batched_fork`] verifies the others.
///
/// # Soundness
/// Unless [`Registered::opens_each`], the segment is valid only if [`verify_joint`] accepts the
/// returned claims.
pub fn verify_segment<S: HashSuite>(
    model: &Registered,
    statement: &impl StatementView,
    seeds: ForkSeeds,
    instance: SegmentInstance<'_>,
    boundaries: SegmentBoundaries<'_>,
    proof: &SegmentProof,
) -> Result<VerifiedFork, VerifyError> {
    let SegmentInstance {
        index,
        circuit,
        root,
        ..
    } = instance;
    let mut transcript = segment_fork::<S>(&seeds.start, statement, index)
        .with_stretching(model.security.is_stretched());
    // Only a model with hidden weights has an epoch. Its proof masks every sent value with a
    // one-time pad.
    if model.epoch.is_some() {
        let input =
            hiding::padded_input::<S>(model, statement, &seeds.seed, index, circuit, boundaries);
        hiding::verify_padded(
            &mut transcript,
            model,
            statement.mode(),
            &input,
            index,
            root,
            proof,
        )?;
        return Ok(VerifiedFork {
            digest: transcript.digest(),
            reduced: Vec::new(),
        });
    }
    if proof.pads.is_some() {
        return Err(VerifyError::Count {
            step: "values under pads",
            found: 1,
            expected: 0,
        });
    }
    let input = input_for_span::<S>(
        model,
        statement,
        &seeds.seed,
        instance.span(),
        circuit,
        boundaries,
    );
    let claims = verify_claims(&mut transcript, &input, &proof.claims)?;
    verify_segment_opening(
        model,
        statement,
        transcript,
        instance,
        claims,
        &proof.opening,
    )
}

/// Like [`verify_segment`], for a segment without pads that [`joint::read_compact_segment`] returned. It
/// fills in the values that were left out.
pub(super) fn verify_compact_segment<S: HashSuite>(
    model: &Registered,
    statement: &impl StatementView,
    seeds: ForkSeeds,
    instance: SegmentInstance<'_>,
    boundaries: SegmentBoundaries<'_>,
    proof: &mut SegmentProof,
) -> Result<VerifiedFork, VerifyError> {
    let SegmentInstance { index, circuit, .. } = instance;
    let mut transcript = segment_fork::<S>(&seeds.start, statement, index)
        .with_stretching(model.security.is_stretched());
    let input = input_for_span::<S>(
        model,
        statement,
        &seeds.seed,
        instance.span(),
        circuit,
        boundaries,
    );
    let claims = segment::verify_compact(&mut transcript, &input, &mut proof.claims)?;
    let opening = &proof.opening;
    verify_segment_opening(model, statement, transcript, instance, claims, opening)
}

/// Verifies a segment's opening, continuing from the transcript and the claims that
/// [`verify_claims`] produced.
///
/// # Errors
/// [`VerifyError::Input`] if the registration does not match the circuit or the mode is unknown,
/// and [`VerifyError::Opening`] if the opening does not verify.
///
/// # Soundness
/// As for [`verify_segment`]. In addition, the transcript and claims must come directly from a
/// successful [`verify_claims`] for the same statement, seed and segment.
pub fn verify_segment_opening<S: HashSuite>(
    model: &Registered,
    statement: &impl StatementView,
    mut transcript: Transcript<S>,
    instance: SegmentInstance<'_>,
    claims: OpeningClaims,
    proof: &OpeningProof,
) -> Result<VerifiedFork, VerifyError> {
    let SegmentInstance {
        index,
        circuit,
        root,
        ..
    } = instance;
    let index = model.segments(statement.input()).registered(index);
    check_registered(model, index, circuit)?;
    stretching::check_transcript(model, &transcript)?;
    if claims.tables.is_some() && model.tables.is_none() {
        return Err(VerifyError::Input(
            "the circuit opens functions that the model has not registered".to_owned(),
        ));
    }
    let oracles = oracle_claims(model, circuit, index, root, claims);
    let params = model.opening();
    let opening_error = |e: OpeningError| VerifyError::Opening(e.to_string());
    let unknown_mode = || VerifyError::Input(format!("there is no mode {}", statement.mode()));
    let mode = Mode::from_id(statement.mode()).ok_or_else(unknown_mode)?;
    let mut reduced = Vec::new();
    if model.opens_each(mode) {
        opening::verify(&mut transcript, &params, &oracles, proof).map_err(opening_error)?;
    } else {
        reduced = opening::verify_rows(&mut transcript, &params, &oracles, proof, false)
            .map_err(opening_error)?;
    }
    Ok(VerifiedFork {
        digest: transcript.digest(),
        reduced,
    })
}

/// Checks that a segment has a registered root if and only if it has weight matrices.
pub(super) fn check_registered(
    model: &Registered,
    index: usize,
    circuit: &Circuit,
) -> Result<(), VerifyError> {
    if circuit.matrices.is_empty() == model.roots.get(index).copied().flatten().is_none() {
        return Ok(());
    }
    Err(VerifyError::Input(
        "the registered roots do not match the model's segments".to_owned(),
    ))
}

/// Verifies the joint opening of all segments' reduced claims. The main transcript must have
/// absorbed every closing digest. It is for proofs without passes.
///
/// # Errors
/// [`VerifyError::Opening`] if the opening does not verify.
pub fn verify_joint<S: HashSuite>(
    transcript: &mut Transcript<S>,
    model: &Registered,
    reduced: &[ReducedOracle],
    proof: &CombinedProof,
) -> Result<(), VerifyError> {
    verify_joint_in(transcript, model, model.tree_layout(), reduced, proof)
}

pub(super) fn verify_joint_in<S: HashSuite>(
    transcript: &mut Transcript<S>,
    model: &Registered,
    layout: TreeLayout,
    reduced: &[ReducedOracle],
    proof: &CombinedProof,
) -> Result<(), VerifyError> {
    stretching::check_transcript(model, transcript)?;
    let params = model.opening();
    absorb_all(transcript, &params, reduced.len());
    verify_combined_in(transcript, &params, layout, reduced, proof)
        .map_err(|e| VerifyError::Opening(e.to_string()))
}

/// Checks a proof's header against the registered model. Returns the statement, the main transcript
/// and the seed.
///
/// # Errors
/// [`VerifyError`] if the header's version, suite, model id, input or counts do not match the
/// model, or the seed's grinding nonce is invalid.
pub fn open_statement<S: HashSuite>(
    model: &Registered,
    header: &Header,
) -> Result<(LazyStatement, Transcript<S>, Seed), VerifyError> {
    let check_field = |field: &'static str, found: String, expected: String| {
        if found == expected {
            Ok(())
        } else {
            Err(VerifyError::Statement {
                field,
                found,
                expected,
            })
        }
    };
    check_field("hash suite", header.suite.to_string(), S::ID.to_string())?;
    check_suite::<S>(model)?;
    let registration = model.write();
    let model_id = Registered::id_from_bytes::<S>(&registration);
    check_field(
        "model id",
        hex::encode(header.model_id),
        hex::encode(model_id),
    )?;
    check_field(
        "protocol version",
        header.version.to_string(),
        model.proof_version().to_string(),
    )?;
    let check_count = |step: &'static str, found: usize, expected: usize| {
        if found == expected {
            Ok(())
        } else {
            Err(VerifyError::Count {
                step,
                found,
                expected,
            })
        }
    };
    let input = header.input();
    if input.hidden_tokens() > 0 {
        // Validate the input first, so that a model without hidden weights reports an id outside
        // the vocabulary instead of a missing root.
        check_input(&model.descriptor, &input)?;
    }
    // Hidden tokens add one root, the commitment to their text.
    let root_count = model.value_roots_of(model.segments(&input)) + input.text_values();
    check_count("roots", header.roots.len(), root_count)?;
    for (&weights, &values) in model.group_roots().iter().zip(&header.roots) {
        joint::check_roots(model, weights, values)?;
    }
    check_count(
        "boundaries",
        header.boundaries.len(),
        boundary_count(model, &input),
    )?;
    let statement = LazyStatement::with_model_id(model, input, header.mode, model_id)?;
    let mut transcript = statement_transcript::<S>(&registration, &statement)
        .with_stretching(model.security.is_stretched());
    absorb_roots(&mut transcript, &header.roots);
    let seed_bits = stretching::seed_grinding(model, &statement)?;
    if !transcript.accept_pow(seed_bits, header.seed_nonce) {
        return Err(VerifyError::Grinding("the seed"));
    }
    let seed = Seed(transcript.digest());
    Ok((statement, transcript, seed))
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
            let mut fork = groups::group_fork::<S>(model, &seed, group.index());
            let bits = groups::verify_parts(&mut fork, &instance, parts)?;
            absorb_closing(&mut transcript, &fork.digest());
            bits
        } else {
            // The only group of an earlier format is opened in the main transcript.
            groups::verify_parts(&mut transcript, &instance, parts)?
        };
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

/// Like [`verify_bytes`], but also accepts statements with hidden tokens or token lists. It is for
/// provers, which know their statement: the completions need not be the model's own.
#[doc(hidden)]
pub fn verify_secure<S: HashSuite>(
    model: &Registered,
    bytes: &[u8],
) -> Result<Accepted, VerifyError> {
    if model.epoch.is_some() && !model.descriptor.int16().is_some_and(|d| d.hidden_weights) {
        return Err(VerifyError::Hiding);
    }
    let accepted = verify_statement::<S>(model, bytes)?;
    if !soundness::is_sufficient(accepted.security_bits) {
        return Err(VerifyError::Security {
            found: accepted.security_bits.floor() as i32,
        });
    }
    Ok(accepted)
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
    verify_statement::<S>(model, bytes).and_then(reject_lists)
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
    parse_and_verify::<S>(model, bytes, Some(&mut proof))?;
    Ok(proof)
}

/// Parses a proof and checks its equations, whatever it states.
fn verify_statement<S: HashSuite>(
    model: &Registered,
    bytes: &[u8],
) -> Result<Accepted, VerifyError> {
    parse_and_verify::<S>(model, bytes, None)
}

/// Verifies a proof while it parses it, and adds its segments and its opening to `parsed`.
fn parse_and_verify<S: HashSuite>(
    model: &Registered,
    bytes: &[u8],
    parsed: Option<&mut Proof>,
) -> Result<Accepted, VerifyError> {
    let mut reader = Reader::new(bytes);
    let header = Header::read(&mut reader).map_err(malformed)?;
    let (statement, transcript, seed) = open_statement::<S>(model, &header)?;
    let parts = &mut ByteSource {
        reader: &mut reader,
        model,
        parsed,
    };
    let accepted = verify_groups::<S>(model, &header, statement, transcript, seed, parts)?;
    match reader.remaining() {
        0 => Ok(accepted),
        n => Err(VerifyError::Malformed(format!(
            "{n} bytes follow the proof"
        ))),
    }
}
