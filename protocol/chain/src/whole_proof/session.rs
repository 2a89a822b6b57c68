//! Prepares a proof for an on-chain *session*, which verifies it over several transactions: checks
//! it from its programs (the segments' circuits as the contract reads them) alone, as the contract
//! will, and encodes its parts as calldata. A *fork* is a segment's own Fiat-Shamir transcript.
//!
//! Proofs that use a hash suite other than the contract's are rejected, as are proofs that fail
//! these checks.

use super::interpret::{self, ClaimsTrace, JointTrace, PublicValues, RowTrace, SegmentContext};
use super::joint::JointLayout;
use super::probe::{Shape, programs};
use super::program::Program;
use super::separate;
use crate::calldata::{OpenedShape, OpeningData, write_opening, write_segment};
use crate::{Felt, ProgramError, ReadError};
use obelysk_protocol::transcript::{Digest, HashSuite as _, Poseidon252, Seed, Transcript};
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::aggregate::{SegmentBoundaries, absorb_closing, segment_fork};
use obelysk_protocol::verifier::boundary::boundary_point;
use obelysk_protocol::verifier::bytes::Reader;
use obelysk_protocol::verifier::groups::opening_fork;
use obelysk_protocol::verifier::opening::{
    Claim, CombinedProof, Field, OpeningError, OracleClaim, absorb_all,
};
use obelysk_protocol::verifier::parsed::read_proof;
use obelysk_protocol::verifier::proof::{Header, Proof, SegmentProof};
use obelysk_protocol::verifier::registered::Registered;
use obelysk_protocol::verifier::seed::open_statement;
use obelysk_protocol::verifier::segment::{Boundary, TileClaim};
use obelysk_protocol::verifier::statement::LazyStatement;
use obelysk_protocol::verifier::ungrouped::next_start;
use std::ops::Range;

/// The transcript states, intermediate values and calldata from verifying one segment.
#[derive(Clone, Debug)]
pub struct SegmentTrace {
    /// State of the segment's fork before anything is absorbed.
    pub fork: Digest,
    /// The segment's input and output boundaries.
    pub boundaries: [Boundary; 2],
    /// The challenges and intermediate values up to the opening.
    pub reading: ClaimsTrace,
    /// State of the fork after the claims.
    pub claimed: Digest,
    /// The reduced claim of each of the segment's oracles (committed matrices), after the row
    /// rounds have combined the oracle's rows into one.
    pub rows: Vec<RowTrace>,
    /// State of the fork after the row rounds.
    pub state: Digest,
    /// The fork's closing digest. In modes 0 and 1 it is taken after the segment's own opening.
    pub closing: Digest,
    /// The segment's claims and row rounds as calldata.
    pub data: Vec<Felt>,
}

/// The challenges and calldata from verifying the head of one opening, which is everything up to
/// the drawing of the query positions.
#[derive(Clone, Debug)]
pub struct OpeningTrace {
    /// The opening's challenges.
    pub reading: JointTrace,
    /// Digest of the transcript after the query positions are drawn.
    pub digest: Digest,
    /// The oracles that are opened, and the query positions.
    pub shape: OpenedShape,
    /// The opening as calldata.
    pub data: OpeningData,
    /// The opening itself.
    pub proof: CombinedProof,
}

/// The trace of verifying a whole proof, from which the session's calls are built.
#[derive(Clone, Debug)]
pub struct Session {
    /// One program per segment.
    pub programs: Vec<Program>,
    /// State of the main transcript after the seed is drawn, and the seed.
    pub opened: (Digest, Seed),
    /// One trace per segment.
    pub segments: Vec<SegmentTrace>,
    /// In mode 2 and with joint trees, the state of the main transcript just before the aggregated
    /// opening of all segments, after that opening's statement is absorbed. With layer groups, it is
    /// that of the last group's transcript.
    pub joined: Option<Digest>,
    /// One opening per segment in modes 0 and 1; a single opening in mode 2; with joint trees, one
    /// per layer group.
    pub openings: Vec<OpeningTrace>,
    /// Final digest of the main transcript, which identifies the proof.
    pub digest: Digest,
}

/// The reason why a proof cannot be submitted on chain.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum SessionError {
    /// The proof uses this hash suite, but the contract supports only Poseidon252.
    #[error("a proof of hash suite {0} cannot be sent: register the model for {name} and prove it again", name = Poseidon252::NAME)]
    Suite(u8),
    /// The model's circuits cannot be encoded as programs.
    #[error(transparent)]
    Program(#[from] ProgramError),
    /// The proof was rejected.
    #[error(transparent)]
    Refused(#[from] VerifyError),
    /// The proof's lengths do not match its model.
    #[error(transparent)]
    Read(#[from] ReadError),
}

pub(crate) fn opening_error(e: OpeningError) -> SessionError {
    SessionError::Refused(VerifyError::Opening(e.to_string()))
}

/// Parses the canonical bytes of a proof, for a model registered for the contract's hash suite.
///
/// # Errors
/// [`SessionError`] if the bytes are malformed or the statement is invalid. A proof with separate
/// trees is not verified. One with joint trees is, because it omits values that verification derives.
pub fn parse(model: &Registered, bytes: &[u8]) -> Result<Proof, SessionError> {
    let mut reader = Reader::new(bytes);
    let header = Header::read(&mut reader).map_err(malformed)?;
    if header.suite != Poseidon252::ID {
        return Err(SessionError::Suite(header.suite));
    }
    if !model.is_joint() {
        return separate::parse_separate(model, header, reader);
    }
    Ok(read_proof::<Poseidon252>(model, bytes)?)
}

/// Verifies a proof from its programs, and encodes it as calldata.
///
/// Merkle proofs and fold layers are not checked here, because they do not affect the encoding. The
/// main verifier and the contract check them.
///
/// # Errors
/// [`SessionError`] if the contract does not support the proof, or a check fails.
pub fn session(model: &Registered, proof: &Proof) -> Result<Session, SessionError> {
    if proof.header.suite != Poseidon252::ID {
        return Err(SessionError::Suite(proof.header.suite));
    }
    let ids = proof.header.ids.clone();
    let sequences = proof.header.sequences.clone();
    let shape = Shape::of(&obelysk_protocol::circuit::PublicInput {
        ids,
        sequences,
        output: Vec::new(),
    });
    session_with(model, proof, programs(model, &shape)?)
}

/// Like [`session`], with programs already derived from the same model for the proof's shape.
///
/// # Errors
/// As [`session`].
pub fn session_with(
    model: &Registered,
    proof: &Proof,
    programs: Vec<Program>,
) -> Result<Session, SessionError> {
    let header = &proof.header;
    let (outline, mut transcript, seed) = open_statement::<Poseidon252>(model, header)?;
    let groups = model.groups();
    let expected = groups.ranges().last().map_or(0, |range| range.end);
    for found in [proof.segments.len(), programs.len()] {
        if found != expected {
            return Err(VerifyError::Count {
                step: "segments",
                found,
                expected,
            }
            .into());
        }
    }
    let mut tracer = Tracer {
        model,
        proof,
        public_values: PublicValues::of(&outline.input),
        outline,
        session: Session {
            opened: (*transcript.state(), seed),
            segments: Vec::new(),
            joined: None,
            openings: Vec::new(),
            digest: Digest::default(),
            programs,
        },
    };
    if model.is_grouped() {
        tracer.trace_groups(&mut transcript, groups.ranges())?;
    } else {
        separate::trace_single_group(&mut tracer, &mut transcript)?;
    }
    tracer.session.digest = transcript.digest();
    Ok(tracer.session)
}

pub(crate) fn malformed(e: impl std::fmt::Display) -> SessionError {
    SessionError::Refused(VerifyError::Malformed(e.to_string()))
}

pub(crate) fn misplaced_opening() -> SessionError {
    opening_error(OpeningError::ProofShape {
        field: Field::Combined,
    })
}

/// Adds the traces of a proof's segments and openings to a session.
pub(crate) struct Tracer<'a> {
    pub model: &'a Registered,
    pub proof: &'a Proof,
    pub outline: LazyStatement,
    public_values: PublicValues,
    pub session: Session,
}

impl Tracer<'_> {
    /// Verifies the segments of each layer group, and the head of its opening.
    fn trace_groups(
        &mut self,
        transcript: &mut Transcript<Poseidon252>,
        groups: &[Range<usize>],
    ) -> Result<(), SessionError> {
        let Self { model, proof, .. } = *self;
        if proof.opening.is_some() {
            return Err(misplaced_opening());
        }
        let seed = self.session.opened.1;
        for (group, segments) in groups.iter().enumerate() {
            let fork = &mut opening_fork::<Poseidon252>(model, &seed, group);
            let mut start = seed;
            for index in segments.clone() {
                // `open_statement` has checked the number of roots.
                let (trace, _) = self.trace_claims(index, proof.header.roots[group], start)?;
                start = self.push_segment(fork, start, trace);
                // A `Proof` stores the group's opening in its last segment.
                match (
                    &proof.segments[index].opening.combined,
                    index + 1 == segments.end,
                ) {
                    (None, false) => {}
                    (Some(opening), true) => {
                        let programs = &self.session.programs[segments.clone()];
                        let layout = JointLayout::new(model.opening(), programs);
                        self.push_opening(fork, segments.clone(), opening, Some(&layout))?;
                    }
                    _ => return Err(in_segment(index, misplaced_opening())),
                }
            }
            absorb_closing(transcript, &fork.digest());
        }
        Ok(())
    }

    /// Verifies a segment whose values are under `root`, in a fork that starts from `start`.
    pub(crate) fn trace_claims(
        &self,
        index: usize,
        root: Digest,
        start: Seed,
    ) -> Result<(SegmentTrace, Transcript<Poseidon252>), SessionError> {
        let instance = ProgramInstance {
            index,
            program: &self.session.programs[index],
            root,
        };
        trace_segment(
            self.model,
            &self.outline,
            start,
            &self.public_values,
            instance,
            self.boundaries(index),
            &self.proof.segments[index],
        )
        .map_err(|e| in_segment(index, e))
    }

    /// Adds a segment's trace and absorbs its closing digest. Returns the start of the next fork.
    pub(crate) fn push_segment(
        &mut self,
        transcript: &mut Transcript<Poseidon252>,
        start: Seed,
        trace: SegmentTrace,
    ) -> Seed {
        let closing = trace.closing;
        absorb_closing(transcript, &closing);
        self.session.segments.push(trace);
        next_start(self.outline.mode, start, closing)
    }

    /// Verifies the head of the opening of these segments, and adds its trace.
    pub(crate) fn push_opening(
        &mut self,
        transcript: &mut Transcript<Poseidon252>,
        segments: Range<usize>,
        opening: &CombinedProof,
        layout: Option<&JointLayout>,
    ) -> Result<(), SessionError> {
        let params = self.model.opening();
        let traces = self.session.segments[segments].iter();
        let rows: Vec<RowTrace> = traces.flat_map(|trace| &trace.rows).cloned().collect();
        absorb_all(transcript, &params, rows.len());
        self.session.joined = Some(*transcript.state());
        let trace = trace_opening(transcript, &params, &rows, opening, layout)?;
        self.session.openings.push(trace);
        Ok(())
    }

    /// Returns the boundaries before and after a segment.
    fn boundaries(&self, index: usize) -> [Boundary; 2] {
        let limbs = self
            .model
            .descriptor
            .boundary_columns(self.outline.input.tokens());
        let values = SegmentBoundaries::select(&self.proof.header.boundaries, limbs, index);
        let seed = &self.session.opened.1;
        let boundary = |before: Option<usize>, values: &[_]| match before {
            Some(before) if before + 1 < self.proof.segments.len() => Boundary {
                point: boundary_point::<Poseidon252>(seed, &self.outline, self.model, before),
                values: values.to_vec(),
            },
            _ => Boundary::default(),
        };
        [
            boundary(index.checked_sub(1), values.incoming),
            boundary(Some(index), values.outgoing),
        ]
    }
}

/// Verifies the head of an opening, after its row rounds, and encodes the opening. `layout` is
/// given for joint trees.
pub(crate) fn trace_opening(
    transcript: &mut Transcript<Poseidon252>,
    params: &obelysk_protocol::verifier::opening::OpeningParams,
    rows: &[RowTrace],
    proof: &CombinedProof,
    layout: Option<&JointLayout>,
) -> Result<OpeningTrace, SessionError> {
    proof
        .check_shape(params, rows.len())
        .map_err(opening_error)?;
    let reduced: Vec<_> = rows
        .iter()
        .map(|row_trace| row_trace.reduced.clone())
        .collect();
    let joint_trace =
        interpret::verify_head(transcript, params, &reduced, proof).map_err(opening_error)?;
    let shape = OpenedShape::new(*params, &reduced, joint_trace.positions.clone());
    let data = match layout {
        Some(layout) => layout.write_opening(&shape.positions, proof)?,
        None => write_opening(&shape, proof)?,
    };
    Ok(OpeningTrace {
        reading: joint_trace,
        digest: transcript.digest(),
        shape,
        data,
        proof: proof.clone(),
    })
}

/// A segment as the contract sees it, with a program instead of a circuit.
#[derive(Clone, Copy)]
struct ProgramInstance<'a> {
    index: usize,
    program: &'a Program,
    /// The Merkle root of the segment's values.
    root: Digest,
}

/// Verifies one segment's claims and row rounds in its fork, and returns the trace and the fork.
fn trace_segment(
    model: &Registered,
    outline: &LazyStatement,
    fork_seed: Seed,
    public_values: &PublicValues,
    instance: ProgramInstance<'_>,
    boundaries: [Boundary; 2],
    proof: &SegmentProof,
) -> Result<(SegmentTrace, Transcript<Poseidon252>), SessionError> {
    let ProgramInstance {
        index,
        program,
        root,
    } = instance;
    let params = model.opening();
    let mut transcript = segment_fork::<Poseidon252>(&fork_seed, outline, index);
    let fork = *transcript.state();
    let [boundary_in, boundary_out] = boundaries.clone();
    let context = SegmentContext {
        program,
        stated: public_values,
        boundary_in,
        boundary_out,
        h: params.h as usize,
        g_fold: params.g_fold,
    };
    let claims_trace = interpret::verify_claims(&mut transcript, &context, &proof.claims)?;
    let state_after_claims = *transcript.state();
    let oracles = oracle_claims(model, program, index, root, &claims_trace)?;
    let rows = interpret::reduce_rows(&mut transcript, &params, &oracles, &proof.opening.rows)
        .map_err(opening_error)?;
    let data = write_segment(program, params.h as usize, &proof.claims, &proof.opening)?;
    let state = *transcript.state();
    let closing = transcript.digest();
    Ok((
        SegmentTrace {
            fork,
            boundaries,
            reading: claims_trace,
            claimed: state_after_claims,
            rows,
            state,
            closing,
            data,
        },
        transcript,
    ))
}

/// Returns a segment's oracles, each with the claim to be opened.
fn oracle_claims(
    model: &Registered,
    program: &Program,
    index: usize,
    root: Digest,
    trace: &ClaimsTrace,
) -> Result<Vec<OracleClaim>, SessionError> {
    let (weights, tables, values) = program.oracle_rows(model.opening().h as usize);
    let registered = [
        (
            model.roots.get(index).copied().flatten(),
            weights,
            &trace.weights,
        ),
        (model.tables, tables, &trace.tables),
    ];
    let mut out = Vec::new();
    for (root, rows, claim) in registered {
        if let (Some(rows), Some(claim)) = (rows, claim) {
            let root = root.ok_or_else(|| {
                VerifyError::Input("a segment's oracle has no registered root".to_owned())
            })?;
            let TileClaim {
                weights,
                point,
                value,
            } = claim.clone();
            out.push(OracleClaim {
                root,
                rows,
                claim: Claim::Tiles {
                    weights,
                    point,
                    value,
                },
            });
        }
    }
    out.push(OracleClaim {
        root,
        rows: values,
        claim: Claim::Point {
            r: trace.r.clone(),
            value: trace.value,
        },
    });
    Ok(out)
}

/// Attributes a rejection to segment `index`.
pub(crate) fn in_segment(index: usize, e: SessionError) -> SessionError {
    match e {
        SessionError::Refused(e) => SessionError::Refused(VerifyError::Segment {
            index,
            source: Box::new(e),
        }),
        other => other,
    }
}
