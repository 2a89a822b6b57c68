//! Verifies one group: each span in its own fork, and then one opening of all their claims
//! (`docs/specification/layer-groups.md`, "Transcript").

use super::layout::circuit_and_weight_rows;
use super::{Group, ProofLayout, read_boundaries};
use crate::field::QM31;
use crate::transcript::{Digest, HashSuite, Seed, Transcript};
use crate::verifier::aggregate::{
    ForkSeeds, LazyStatement, SegmentBoundaries, SegmentInstance, absorb_closing, check_suite,
    next_start, verify_compact_segment, verify_joint_in, verify_segment,
};
use crate::verifier::bytes::Reader;
use crate::verifier::error::VerifyError;
use crate::verifier::joint::{self, GroupOracles, TreeLayout};
use crate::verifier::opening::verify_masked_all;
use crate::verifier::proof::SegmentProof;
use crate::verifier::registered::Registered;
use crate::verifier::source::{ByteSource, JointClaims, ProofSource, malformed};
use crate::verifier::{hiding, soundness};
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

/// Returns the transcript in which a group is opened. The seed binds the registration, the
/// statement and every root.
#[must_use]
pub fn group_fork<S: HashSuite>(model: &Registered, seed: &Seed, group: usize) -> Transcript<S> {
    let mut transcript = Transcript::new("obelysk group");
    transcript.absorb_digest("seed", &seed.0);
    transcript.absorb_u64("group", group as u64);
    transcript.with_stretching(model.security.is_stretched())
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
    let security_bits = verify_parts(&mut transcript, &instance, parts)?;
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

/// Verifies a group's spans, and their opening in `transcript`. Returns the security in bits.
pub(in crate::verifier) fn verify_parts<S: HashSuite>(
    transcript: &mut Transcript<S>,
    instance: &GroupInstance<'_>,
    parts: &mut dyn ProofSource<'_>,
) -> Result<f64, VerifyError> {
    let GroupInstance {
        model,
        statement,
        group,
        ..
    } = *instance;
    let mode = statement.mode;
    let segments = model.segments(&statement.input);
    let mut seeds = ForkSeeds::new(instance.seed);
    let mut claims = JointClaims::default();
    let mut oracles = GroupOracles::new(model, segments);
    let mut security_bits = f64::INFINITY;

    // Each span reduces its lookups, products and constraints to claims on committed rows.
    for (position, span) in group.spans().iter().enumerate() {
        let (circuit, weight_rows) = circuit_and_weight_rows(model, statement, span.clone())?;
        joint::check_sequential(model, mode, &circuit)?;
        oracles.push_span(span.start, weight_rows, circuit.function_claims() > 0);
        let mut proof = parts.segment(&circuit, mode)?;
        let closing = verify_span::<S>(
            instance,
            seeds,
            SegmentInstance::of_span(span.clone(), &circuit, instance.roots[position]),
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
        seeds.start = next_start(mode, seeds.start, closing);
        let budget = soundness::budget(model, mode, std::slice::from_ref(&*circuit));
        security_bits = soundness::weaker(security_bits, soundness::minimum(&budget));
    }

    // Until the claims are opened, nothing ties them to the roots.
    let opening = match (parts.joint(&claims, mode)?, model.opens_each(mode)) {
        (Some(opening), false) => opening,
        (None, true) => return Ok(security_bits),
        (found, opens_each) => {
            return Err(VerifyError::Count {
                step: "openings of all segments",
                found: usize::from(found.is_some()),
                expected: usize::from(!opens_each),
            });
        }
    };
    let layout = if model.is_grouped() {
        TreeLayout::Group(&oracles)
    } else {
        model.tree_layout_for(segments)
    };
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
        verify_joint_in(transcript, model, layout, &claims.reduced, &opening)?;
    }
    // This counts the oracles of the whole proof, which bounds the error of any group's opening.
    let budget = soundness::joint_budget_for(model, segments);
    Ok(soundness::weaker(
        security_bits,
        soundness::minimum(&budget),
    ))
}

/// Verifies one span's fork, adds the claims that it leaves, and returns its closing digest.
fn verify_span<S: HashSuite>(
    group: &GroupInstance<'_>,
    seeds: ForkSeeds,
    span: SegmentInstance<'_>,
    boundaries: SegmentBoundaries<'_>,
    proof: &mut Cow<'_, SegmentProof>,
    is_compact: bool,
    claims: &mut JointClaims,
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
