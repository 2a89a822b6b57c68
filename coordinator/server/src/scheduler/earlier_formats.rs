//! Derives the challenge and the proof of a job without layer groups. Its commits, and its parts of
//! an aggregated step, are large, so they are loaded one at a time.

use std::cell::Cell;
use std::sync::Arc;

use obelysk_coordinator_core::{Input, JobId, Work};
use obelysk_net::engine::{CheckError, Checker, JoinOutcome, Pieces, WorkKind};
use obelysk_protocol::wire::BlobRef;

use super::check_blobs::{
    CheckFailure, largest_bytes, load_blob, load_blobs, slices, store_durably, store_transient,
};
use super::checks::FinishInputs;
use crate::store::Store;

/// The memory factor for an aggregated step's result. It can be a segment's share of the combined row
/// (the linear combination of committed rows that is opened), which is also multiplied with a
/// kernel (a claim's public vector), or encoded.
const AGGREGATED_MEMORY_FACTOR: u64 = 5;
/// Summing shares needs this multiple of one share's size, mostly for the codeword of the sum and
/// its tree.
const SUM_MEMORY_FACTOR: u64 = 12;

impl FinishInputs {
    /// Returns the name of the step in logs and metrics.
    pub(super) const fn step_name(&self) -> &'static str {
        if self.joint.is_some() {
            "join"
        } else {
            "finish"
        }
    }

    /// Returns the memory needed to combine the parts of the aggregated step.
    pub(super) fn joint_step_bytes(&self) -> u64 {
        let parts = self.joint.iter().flat_map(|(_, parts)| parts);
        largest_bytes(parts).saturating_mul(SUM_MEMORY_FACTOR)
    }
}

/// Returns the multiple of its blobs' size that checking a joint item needs in memory.
pub(super) fn memory_factor(work: Work) -> Option<u64> {
    (work.kind == WorkKind::Joint).then_some(AGGREGATED_MEMORY_FACTOR)
}

/// Removes and returns the hidden state before a segment, if the checker ignores it. It is the
/// largest input, and would otherwise be read again at every joint step.
pub(super) fn skip_state(
    checker: &dyn Checker,
    work: Work,
    inputs: &mut [BlobRef],
) -> Option<BlobRef> {
    let is_ignored = work.segment > 0 && checker.ignores_state_before(work.kind);
    let state = inputs.first_mut().filter(|_| is_ignored)?;
    Some(std::mem::replace(state, BlobRef::of(&[])))
}

/// Puts the state that [`skip_state`] left out back among the inputs, as evidence.
pub(super) fn restore_state(store: &Store, skipped: Option<BlobRef>, inputs: &mut [Vec<u8>]) {
    let state = skipped.and_then(|state| store.get(state).ok());
    if let Some((first, state)) = inputs.first_mut().zip(state) {
        first.clone_from(&state);
    }
}

/// Derives the challenge. The inner error is the checker's.
pub(super) fn challenge(
    store: &Store,
    checker: &dyn Checker,
    spec: &[u8],
    commits: &[BlobRef],
) -> Result<Result<Vec<u8>, CheckError>, CheckFailure> {
    let loader = SegmentLoader::new(store);
    let challenge = checker.challenge_streamed(spec, commits.len(), &|segment| {
        loader.load(commits, segment)
    });
    loader.finish()?;
    Ok(challenge)
}

/// Stitches the proof or, in mode 2, computes the next step of the aggregated opening.
pub(super) fn join(
    store: &Store,
    checker: &dyn Checker,
    job: JobId,
    spec: &[u8],
    inputs: &FinishInputs,
) -> Result<Input, CheckFailure> {
    let proves = load_blobs(store, inputs.proves.iter())?;
    let opens = load_blobs(store, inputs.opens.iter())?;
    let challenge = load_blob(store, inputs.challenge)?;
    let pieces = Pieces {
        commits: &[],
        challenge: &challenge,
        proves: &slices(&proves),
        opens: &slices(&opens),
    };
    let previous_step = inputs.joint.as_ref().map(|(step, _)| *step);
    let parts = inputs.joint.as_ref().map_or(&[][..], |(_, parts)| parts);
    let record = load_blob(store, previous_step.unwrap_or(BlobRef::of(&[])))?;
    let loader = SegmentLoader::new(store);
    let load_part = |segment| loader.load(parts, segment);
    let load_commit = |segment| loader.load(&inputs.commits, segment);
    let outcome =
        checker.join_loading_commits(spec, pieces, &record, parts, &load_part, &load_commit);
    loader.finish()?;
    // A checker that only implements the released methods sends layer groups this way too.
    if let Err(error) = &outcome
        && let Some(group) = checker.contested_boundary(spec, pieces)
    {
        let reason = error.to_string();
        return Err(CheckFailure::Contested { group, reason });
    }
    Ok(match outcome {
        Ok(JoinOutcome::Proof(bytes)) => Input::Finished {
            job,
            result: Ok(store_durably(store, job, bytes)?),
        },
        Ok(JoinOutcome::Step(bytes)) => Input::Joined {
            job,
            after: previous_step,
            step: store_transient(store, job, bytes)?,
        },
        Err(error) => Input::Finished {
            job,
            result: Err(error.to_string()),
        },
    })
}

/// Loads segments' results when a checker asks for them. It remembers a failure to load one,
/// because that result is then recomputed. Unlike a checker's error, it must not fail the job.
struct SegmentLoader<'a> {
    store: &'a Store,
    failure: Cell<Option<CheckFailure>>,
}

impl<'a> SegmentLoader<'a> {
    const fn new(store: &'a Store) -> Self {
        Self {
            store,
            failure: Cell::new(None),
        }
    }

    fn load(&self, results: &[BlobRef], segment: usize) -> Result<Arc<Vec<u8>>, CheckError> {
        let result = results
            .get(segment)
            .ok_or_else(|| CheckError::Pieces(format!("there is no segment {segment}")))?;
        load_blob(self.store, *result).map_err(|failure| {
            self.failure.set(Some(failure));
            CheckError::Pieces(format!("a result of segment {segment} cannot be loaded"))
        })
    }

    /// Fails if any result could not be loaded.
    fn finish(self) -> Result<(), CheckFailure> {
        self.failure.into_inner().map_or(Ok(()), Err)
    }
}
