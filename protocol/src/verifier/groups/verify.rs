//! Verifies one group: each span in its own fork, and then one opening of all their claims
//! (`docs/specification/layer-groups.md`, "Transcript").

use super::{Group, ProofLayout, read_boundaries};
use crate::field::QM31;
use crate::transcript::{Digest, HashSuite, Seed, Transcript};
use crate::verifier::bytes::Reader;
use crate::verifier::error::VerifyError;
use crate::verifier::instance::{ForkSeeds, SegmentBoundaries, SegmentInstance};
use crate::verifier::joint::{self, GroupOracles, TreeLayout};
use crate::verifier::opening::{
    CombinedProof, ReducedOracle, absorb_all, verify_combined_in, verify_masked_all,
};
use crate::verifier::proof::SegmentProof;
use crate::verifier::registered::Registered;
use crate::verifier::seed::absorb_closing;
use crate::verifier::source::{ByteSource, GroupClaims, ProofSource, malformed};
use crate::verifier::span::{verify_compact_segment, verify_segment};
use crate::verifier::statement::{LazyStatement, check_suite};
use crate::verifier::{earlier_formats, hiding, soundness, stretching};
use std::borrow::Cow;

/// The public values against which a group is verified.
pub(in crate::verifier) struct GroupInstance<'a> {
    pub model: &'a Registered,
    pub statement: &'a LazyStatement,
    pub seed: Seed,
    pub group: &'a Group,
    /// For each span, the root of the tree that holds its values.
    pub roots: Vec<Digest>,
    /// For each span, the values of its boundaries.
    pub boundaries: Vec<SegmentBoundaries<'a>>,
}

/// What a group's spans leave to its opening.
pub(in crate::verifier) struct VerifiedSpans {
    pub claims: GroupClaims,
    oracles: GroupOracles,
    /// The minimum over the spans' challenges, in bits.
    pub security_bits: f64,
}

/// Verifies a layer group in its [fork](group_fork). Returns its security in bits.
pub(in crate::verifier) fn verify_group<S: HashSuite>(
    transcript: &mut Transcript<S>,
    instance: &GroupInstance<'_>,
    parts: &mut dyn ProofSource<'_>,
) -> Result<f64, VerifyError> {
    // Each span reduces its lookups, products and constraints to claims on committed rows.
    let spans = verify_spans(transcript, instance, parts)?;
    // Until the claims are opened, nothing ties them to the roots.
    let layout = TreeLayout::Group(&spans.oracles);
    verify_opening(transcript, instance, layout, &spans, parts)
}

/// Returns the transcript in which a group is opened. The seed binds the registration, the
/// statement and every root.
#[must_use]
pub fn group_fork<S: HashSuite>(model: &Registered, seed: &Seed, group: usize) -> Transcript<S> {
    let mut transcript = Transcript::new("obelysk group");
    transcript.absorb_digest("seed", &seed.0);
    transcript.absorb_u64("group", group as u64);
    transcript.with_stretching(model.params().is_stretched)
}

/// Verifies each span in its own fork, and absorbs the forks' closing digests into `transcript`.
pub(in crate::verifier) fn verify_spans<S: HashSuite>(
    transcript: &mut Transcript<S>,
    instance: &GroupInstance<'_>,
    parts: &mut dyn ProofSource<'_>,
) -> Result<VerifiedSpans, VerifyError> {
    let GroupInstance {
        model,
        statement,
        group,
        ..
    } = *instance;
    let mode = statement.mode;
    let segments = model.segments(&statement.input);
    let mut seeds = ForkSeeds::new(instance.seed);
    let mut claims = GroupClaims::default();
    let mut oracles = GroupOracles::new(model, segments);
    let mut security_bits = f64::INFINITY;

    for (position, span) in group.spans().iter().enumerate() {
        // The verifier builds the circuit itself, so no proof can choose its own equations.
        let built = statement.span_circuit(model, span)?;
        let circuit = &built.circuit;
        oracles.push_span(
            span.start,
            built.weight_rows.clone(),
            circuit.function_claims() > 0,
        );
        let mut proof = parts.segment(circuit, mode)?;
        let closing = verify_span::<S>(
            instance,
            seeds,
            SegmentInstance::of_span(span.clone(), circuit, instance.roots[position]),
            instance.boundaries[position],
            &mut proof,
            parts.is_compact(),
            &mut claims,
        )
        .map_err(|error| VerifyError::Segment {
            index: span.start,
            source: Box::new(error),
        })?;
        parts.retain(proof);
        // The digest binds the span's roots, row counts and claims before the opening batches them.
        absorb_closing(transcript, &closing);
        seeds.start = earlier_formats::next_start(mode, seeds.start, closing);
        let budget = soundness::budget(model, mode, std::slice::from_ref(circuit));
        security_bits = soundness::weaker(security_bits, soundness::minimum(&budget));
    }

    Ok(VerifiedSpans {
        claims,
        oracles,
        security_bits,
    })
}

/// Verifies one span's fork, adds the claims that it leaves, and returns its closing digest.
fn verify_span<S: HashSuite>(
    group: &GroupInstance<'_>,
    seeds: ForkSeeds,
    span: SegmentInstance<'_>,
    boundaries: SegmentBoundaries<'_>,
    proof: &mut Cow<'_, SegmentProof>,
    is_compact: bool,
    claims: &mut GroupClaims,
) -> Result<Digest, VerifyError> {
    let GroupInstance {
        model, statement, ..
    } = *group;
    if model.epoch.is_some() && !model.opens_each(statement.mode) {
        let fork =
            hiding::verify_batched_fork::<S>(model, statement, seeds, span, boundaries, proof)?;
        claims.batched.push(fork.segment);
        return Ok(fork.digest);
    }
    let fork = if is_compact {
        verify_compact_segment::<S>(model, statement, seeds, span, boundaries, proof.to_mut())?
    } else {
        verify_segment::<S>(model, statement, seeds, span, boundaries, proof)?
    };
    claims.reduced.extend(fork.reduced);
    Ok(fork.digest)
}

/// Verifies the aggregated opening of the spans' claims. Returns the group's security in bits.
pub(in crate::verifier) fn verify_opening<S: HashSuite>(
    transcript: &mut Transcript<S>,
    instance: &GroupInstance<'_>,
    layout: TreeLayout,
    spans: &VerifiedSpans,
    parts: &mut dyn ProofSource<'_>,
) -> Result<f64, VerifyError> {
    let GroupInstance {
        model, statement, ..
    } = *instance;
    let claims = &spans.claims;
    let opening = parts.opening(claims, statement.mode)?;
    let opening = opening.ok_or(VerifyError::Count {
        step: "openings of all segments",
        found: 0,
        expected: 1,
    })?;
    if model.epoch.is_some() {
        verify_masked_all(
            transcript,
            &model.opening(),
            layout,
            &claims.batched,
            &opening,
        )
        .map_err(|error| VerifyError::Opening(error.to_string()))?;
    } else {
        verify_aggregated_in(transcript, model, layout, &claims.reduced, &opening)?;
    }
    // This counts the oracles of the whole proof, which bounds the error of any group's opening.
    let budget = soundness::aggregated_budget_for(model, model.segments(&statement.input));
    Ok(soundness::weaker(
        spans.security_bits,
        soundness::minimum(&budget),
    ))
}

/// Verifies the aggregated opening of claims on public weights.
pub(in crate::verifier) fn verify_aggregated_in<S: HashSuite>(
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

/// The result of verifying a group's piece.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct VerifiedGroup {
    /// The closing digest of the group's fork.
    pub closing: Digest,
    /// The values of the boundary before the group.
    pub incoming: Vec<QM31>,
    /// The values of the boundary after it.
    pub outgoing: Vec<QM31>,
    /// The minimum over the group's challenges, in bits.
    pub security_bits: f64,
}

/// Verifies a group's piece of a proof. It stops at the first fault, and its memory does not depend
/// on any count in the piece.
///
/// # Errors
/// [`VerifyError`] if the piece is malformed or false, or the statement has no such group.
///
/// # Soundness
/// The seed must follow from this statement and from all groups' roots of values, of which `root`
/// is this group's. The caller must still compare the boundaries with those of the neighbours, and
/// require a security level.
pub fn verify_piece<S: HashSuite>(
    model: &Registered,
    statement: &LazyStatement,
    seed: &Seed,
    group: &Group,
    root: Digest,
    piece: &[u8],
) -> Result<VerifiedGroup, VerifyError> {
    check_suite::<S>(model)?;
    let layout = ProofLayout::new(model, &statement.input);
    let is_own_group = model.is_grouped() && layout.groups().get(group.index()) == Some(group);
    let weight_root = model.group_roots().get(group.index()).copied();
    let weight_root = weight_root.filter(|_| is_own_group).ok_or_else(|| {
        VerifyError::Input(format!(
            "layer group {} is not one of this statement",
            group.index()
        ))
    })?;
    joint::check_roots(model, weight_root, root)?;
    let mut reader = Reader::new(piece);
    let values = read_boundaries(&mut reader, model, &statement.input, group).map_err(malformed)?;
    let boundaries = values.windows(2).map(|pair| SegmentBoundaries {
        incoming: &pair[0],
        outgoing: &pair[1],
    });
    let instance = GroupInstance {
        model,
        statement,
        seed: *seed,
        group,
        roots: vec![root; group.spans().len()],
        boundaries: boundaries.collect(),
    };
    let mut transcript = group_fork::<S>(model, seed, group.index());
    let parts = &mut ByteSource {
        reader: &mut reader,
        model,
        parsed: None,
    };
    let security_bits = verify_group(&mut transcript, &instance, parts)?;
    if reader.remaining() > 0 {
        return Err(malformed(format!(
            "{} bytes follow the group",
            reader.remaining()
        )));
    }
    Ok(VerifiedGroup {
        closing: transcript.digest(),
        incoming: values.first().cloned().unwrap_or_default(),
        outgoing: values.last().cloned().unwrap_or_default(),
        security_bits,
    })
}
