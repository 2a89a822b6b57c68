//! One opening of the oracles of all segments (mode 2), twin of the verifier's `combined`, same steps: 2 joint sumcheck,
//! 3 combination, 4 folds, 5 queries.
//!
//! Segments compute ([`part`]); one place sums, checks each segment against its own claim and runs the transcript
//! ([`join`]). Sums are exact, so bytes depend neither on the order of parts nor on who computed them.

pub mod checks;
pub mod join;
pub mod part;

use crate::kernels::CommitKernels;
use join::{AggregateError, JointRounds};
use obelysk_parallel::prelude::*;
use obelysk_protocol::field::M31;
use obelysk_protocol::transcript::{HashSuite, Transcript};
use obelysk_protocol::verifier::opening::{CombinedProof, OpeningError, OpeningParams, Reduced, TreeOpening};
use part::{JointPart, PartRounds};

/// One segment, ready for the joint opening.
pub struct Segment<B: CommitKernels> {
    /// Its reduced claims, weights first.
    pub reduced: Vec<Reduced>,
    /// Its folded rows.
    pub part: JointPart<B>,
}

/// Opens all segments in one process, each on the backend beside it; the first one's backend also joins them. `answers` opens the trees of
/// all segments, in order.
///
/// `t` is the main transcript with every closing digest absorbed.
///
/// # Errors
/// [`AggregateError`] as an error of `E`, or what `answers` returns.
pub fn open_all<S: HashSuite, B: CommitKernels, E: From<AggregateError>>(
    t: Transcript<S>,
    params: &OpeningParams,
    segments: Vec<(&B, Segment<B>)>,
    answers: impl FnOnce(&[usize]) -> Result<Vec<Vec<TreeOpening<M31>>>, E>,
) -> Result<CombinedProof, E> {
    let (backends, segments): (Vec<&B>, Vec<_>) = segments.into_iter().unzip();
    let (reduced, parts): (Vec<_>, Vec<_>) = segments.into_iter().map(|s| (s.reduced, s.part)).unzip();
    let main = *backends.first().ok_or_else(|| AggregateError::from(OpeningError::Params))?;
    let mut joint = JointRounds::new(t, *params, reduced)?;
    let start = |(l, part): (usize, JointPart<B>)| part.start(backends[l], joint.delta(l));
    let mut parts: Vec<PartRounds<B>> = parts.into_iter().enumerate().map(start).collect();

    // Step 2: joint sumcheck of sum_{l, o} eq(δ, (l, o)) <F_{l,o}, K_{l,o}>, ending at ζ.
    let mut challenge = None;
    for _ in 0..params.h {
        let shares: Vec<_> = parts.par_iter_mut().zip(&backends).map(|(part, k)| part.round(*k, challenge)).collect();
        challenge = Some(joint.round(&shares)?);
    }
    let last = challenge.unwrap_or_default();
    let (values, parts): (Vec<_>, Vec<_>) = parts.into_iter().zip(&backends).map(|(part, k)| part.finish(*k, last)).unzip();

    // Step 3: combination G = sum_{l, o} eq(θ, (l, o)) F_{l,o}.
    let mut joint = joint.values(main, &values)?;
    for (l, (part, k)) in parts.into_iter().zip(&backends).enumerate() {
        let share = part.fold(*k, joint.theta(l));
        joint.share(main, l, &moved(*k, main, share))?;
    }

    // Step 4: folds of G at ζ. Step 5: queries.
    let mut joint = joint.fold(main)?;
    for (l, trees) in answers(joint.positions())?.into_iter().enumerate() {
        joint.answer::<S>(l, trees)?;
    }
    Ok(joint.finish(main)?)
}

/// A vector where `to` has its own.
fn moved<B: CommitKernels>(from: &B, to: &B, v: B::Ext) -> B::Ext {
    if std::ptr::eq(from, to) { v } else { to.fetched(from, &v) }
}
