//! Runs the checker, which verifies nodes' results and assembles proofs, and the referee, the
//! coordinator's own prover for settling disputes, on blocking threads. Each task loads its blobs,
//! does its work, and returns the outcome to the scheduler as an input.
//!
//! In mode 2, all nodes compute one aggregated opening in several steps; each segment contributes
//! one part to each step.

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use obelysk_coordinator_core::{Input, JobId, Needs, NodeId, Work};
use obelysk_net::engine::{
    CheckError, Checker, JoinOutcome, Pieces, Verdict, WorkKind, WorkRequest,
};
use obelysk_net::identity::{Id, unix_now};
use obelysk_protocol::wire::{Assign, BlobRef, Message};

use super::Scheduler;
use crate::commands::Command;
use crate::evidence::{Charge, Evidence, Exhibits};
use crate::observer::NodeLabel;
use crate::store::{BlobUnavailable, Store, StoreError};

/// A check needs about this multiple of its blobs' size in memory, because it decodes them.
const CHECK_MEMORY_FACTOR: u64 = 2;
/// The memory factor for an aggregated step's result. It can be a segment's share of the combined row
/// (the linear combination of committed rows that is opened), which is also multiplied with a
/// kernel (a claim's public vector), or encoded.
const AGGREGATED_MEMORY_FACTOR: u64 = 5;
/// Deriving the challenge needs this multiple of the largest commit's size. With joint trees, it
/// encodes the commits one at a time and builds one Merkle tree over them.
const CHALLENGE_MEMORY_FACTOR: u64 = 48;
/// Summing shares needs this multiple of one share's size, mostly for the codeword of the sum and
/// its tree.
const SUM_MEMORY_FACTOR: u64 = 12;
/// Assembling and verifying a proof needs this multiple of the size of its pieces, the accepted
/// results.
const STITCH_MEMORY_FACTOR: u64 = 4;

/// A result to check, with its origin and the blobs that it is checked against.
pub(super) struct CheckRequest {
    pub(super) author: NodeLabel,
    pub(super) job: JobId,
    pub(super) work: Work,
    pub(super) epoch: u64,
    pub(super) spec: BlobRef,
    /// The work item's inputs, its public input (`extra`), and the earlier result that it is
    /// compared with (`against`).
    pub(super) needs: Needs,
    pub(super) output: BlobRef,
}

/// The reason that a check produced no result.
enum CheckFailure {
    /// A blob is missing. The store records the loss, and the scheduler recomputes the results that
    /// depend on it.
    BlobLost,
    /// The leadership term ended, so the result is no longer needed.
    TermEnded,
    /// This layer group's piece does not continue from the one before it.
    Contested { group: u32, reason: String },
    /// Any other error; the job fails.
    Failed(String),
}

impl From<String> for CheckFailure {
    fn from(reason: String) -> Self {
        Self::Failed(reason)
    }
}

impl Scheduler {
    /// Runs a check on a blocking thread, with limits on the number of concurrent checks and on
    /// their total `memory_bytes`. A panic fails only that job.
    fn spawn_check(
        &self,
        job: JobId,
        step: &'static str,
        memory_bytes: u64,
        run_check: impl FnOnce(&Store, &dyn Checker) -> Result<Input, CheckFailure> + Send + 'static,
    ) {
        let store = self.store.clone();
        let checker = self.checker.clone();
        let permits = self.check_permits.clone();
        let commands = self.commands.clone();
        let observer = self.observer.clone();
        tokio::spawn(async move {
            let Some(_memory) = store.check_memory.reserve(memory_bytes).await else {
                return;
            };
            let Ok(_permit) = permits.acquire_owned().await else {
                return;
            };
            let timed_check =
                move || observer.time_check_step(step, || run_check(&store, checker.as_ref()));
            let guarded_check = move || catch_unwind(AssertUnwindSafe(timed_check));
            let panicked = || {
                CheckFailure::Failed(
                    "internal error: the coordinator's checker panicked; report this with its log"
                        .to_owned(),
                )
            };
            let outcome = match tokio::task::spawn_blocking(guarded_check).await {
                Ok(Ok(outcome)) => outcome,
                Ok(Err(_)) | Err(_) => Err(panicked()),
            };
            let command = match outcome {
                Ok(input) => Command::Core(input),
                Err(CheckFailure::BlobLost | CheckFailure::TermEnded) => return,
                Err(CheckFailure::Contested { group, reason }) => {
                    Command::ContestBoundary { job, group, reason }
                }
                Err(CheckFailure::Failed(reason)) => {
                    Command::Core(Input::CheckerFailed { job, reason })
                }
            };
            let _ = commands.send(command).await;
        });
    }

    /// Checks a node's result, and saves evidence if it is not accepted.
    pub(super) fn check(&self, request: CheckRequest) {
        let CheckRequest {
            author,
            job,
            work,
            epoch,
            spec,
            needs,
            output,
        } = request;
        let evidence = self.evidence.clone();
        let mut input_refs: Vec<BlobRef> =
            needs.inputs.iter().chain(&needs.against).copied().collect();
        let mut digests = Vec::new();
        let stands_alone = !self.state.checks_states(job, work);
        if stands_alone {
            digests.extend(input_refs.drain(..).map(|input| input.digest));
        }
        // The hidden state is the largest input, and would otherwise be read again at every joint
        // step.
        let skips_state = work.segment > 0 && self.checker.ignores_state_before(work.kind);
        let skipped_state = input_refs
            .first_mut()
            .filter(|_| skips_state)
            .map(|state| std::mem::replace(state, BlobRef::of(&[])));
        let memory_factor = if work.kind == WorkKind::Joint {
            AGGREGATED_MEMORY_FACTOR
        } else {
            CHECK_MEMORY_FACTOR
        };
        let memory_bytes =
            total_bytes(input_refs.iter().chain([&output])).saturating_mul(memory_factor);
        self.spawn_check(
            job,
            work.kind.name(),
            memory_bytes,
            move |store, checker| {
                let spec = load_blob(store, spec)?;
                // The job may come from an earlier leader, with a model that only that leader had.
                checker.knows(&spec).map_err(|e| e.to_string())?;
                if checker.is_oversized(&spec, work.kind, work.segment, output.length) {
                    let reason = format!("{} bytes are too many for this result", output.length);
                    let verdict = Verdict::Reject(reason);
                    let charge = build_charge(author, job, work, epoch, &verdict, true);
                    save_evidence(evidence, charge, Exhibits::default());
                    return Ok(Input::CheckResult {
                        job,
                        work,
                        epoch,
                        verdict,
                    });
                }
                let blobs = load_blobs(store, input_refs.iter())?;
                let mut inputs: Vec<&[u8]> = blobs.iter().map(|blob| blob.as_slice()).collect();
                inputs.extend(digests.iter().map(|digest| digest.as_slice()));
                let [extra, output] = [needs.extra, output].map(|blob| load_blob(store, blob));
                let extra = extra?;
                let output = output?;
                let verdict =
                    checker.check(&spec, work.kind, work.segment, &inputs, &extra, &output);
                if verdict != Verdict::Accept {
                    tracing::warn!(%job, %work, ?verdict, "result not accepted");
                    // Evidence is retained and shared with others, so it must not contain keys or
                    // hidden states. Jobs with hidden weights, which have a permit ticket,
                    // therefore get no exhibits.
                    let exhibits = checker.ticket(&spec).is_none().then(|| {
                        let mut inputs: Vec<Vec<u8>> =
                            inputs.iter().map(|blob| blob.to_vec()).collect();
                        if let Some((first, state)) = inputs
                            .first_mut()
                            .zip(skipped_state.and_then(|state| store.get(state).ok()))
                        {
                            first.clone_from(&state);
                        }
                        let [spec, extra, output] =
                            [&spec, &extra, &output].map(|blob| blob.to_vec());
                        Exhibits {
                            spec,
                            extra,
                            inputs,
                            output,
                        }
                    });
                    save_evidence(
                        evidence,
                        build_charge(author, job, work, epoch, &verdict, stands_alone),
                        exhibits.unwrap_or_default(),
                    );
                }
                Ok(Input::CheckResult {
                    job,
                    work,
                    epoch,
                    verdict,
                })
            },
        );
    }

    /// Derives the Fiat-Shamir challenge from the commit results of all segments.
    pub(super) fn derive_challenge(&self, job: JobId, spec: BlobRef, commits: Vec<BlobRef>) {
        self.spawn_check(
            job,
            "challenge",
            largest_bytes(commits.iter()).saturating_mul(CHALLENGE_MEMORY_FACTOR),
            move |store, checker| {
                let spec = load_blob(store, spec)?;
                let loader = SegmentLoader::new(store);
                let challenge = checker.challenge_streamed(&spec, commits.len(), &|segment| {
                    loader.load(&commits, segment)
                });
                loader.finish()?;
                let extra = match challenge {
                    Ok(bytes) => store_durably(store, job, bytes)?,
                    Err(error) => {
                        return Ok(Input::ChallengeDerived {
                            job,
                            commits,
                            result: Err(error.to_string()),
                        });
                    }
                };
                Ok(match checker.ticket(&spec) {
                    Some(ticket) => Input::ChallengeDerivedOnce {
                        job,
                        ticket,
                        commits,
                        extra,
                    },
                    None => Input::ChallengeDerived {
                        job,
                        commits,
                        result: Ok(extra),
                    },
                })
            },
        );
    }

    /// Assembles the proof or, in mode 2, computes the next step of the aggregated opening.
    /// `pieces` holds the commit results, the challenge, the prove results and the open results.
    /// `joint` holds the previous step and each segment's part for it.
    pub(super) fn finish(
        &self,
        job: JobId,
        spec: BlobRef,
        pieces: (Vec<BlobRef>, BlobRef, Vec<BlobRef>, Vec<BlobRef>),
        joint: Option<(BlobRef, Vec<BlobRef>)>,
    ) {
        let (commits, challenge, proves, opens) = pieces;
        let largest_part = largest_bytes(joint.iter().flat_map(|(_, parts)| parts));
        let stitch_bytes =
            total_bytes(proves.iter().chain(&opens)).saturating_mul(STITCH_MEMORY_FACTOR);
        let memory_bytes =
            stitch_bytes.saturating_add(largest_part.saturating_mul(SUM_MEMORY_FACTOR));
        self.spawn_check(
            job,
            if joint.is_some() { "join" } else { "finish" },
            memory_bytes,
            move |store, checker| {
                let blobs = [
                    load_blobs(store, proves.iter())?,
                    load_blobs(store, opens.iter())?,
                ];
                let [proves, opens] = blobs
                    .each_ref()
                    .map(|list| list.iter().map(|blob| blob.as_slice()).collect::<Vec<_>>());
                let challenge = load_blob(store, challenge)?;
                let pieces = Pieces {
                    commits: &[],
                    challenge: &challenge,
                    proves: &proves,
                    opens: &opens,
                };
                let previous_step = joint.as_ref().map(|(step, _)| *step);
                let (step, parts) = joint.map_or((BlobRef::of(&[]), Vec::new()), |joint| joint);
                let step = load_blob(store, step)?;
                let loader = SegmentLoader::new(store);
                let spec = load_blob(store, spec)?;
                let join_outcome = checker.join_loading_commits(
                    &spec,
                    pieces,
                    &step,
                    &parts,
                    &|segment| loader.load(&parts, segment),
                    &|segment| loader.load(&commits, segment),
                );
                loader.finish()?;
                if let Err(error) = &join_outcome
                    && let Some(group) = checker.contested_boundary(&spec, pieces)
                {
                    let reason = error.to_string();
                    return Err(CheckFailure::Contested { group, reason });
                }
                Ok(match join_outcome {
                    Ok(JoinOutcome::Proof(bytes)) => Input::Finished {
                        job,
                        result: Ok(store_durably(store, job, bytes)?),
                    },
                    Ok(JoinOutcome::Step(bytes)) => Input::Joined {
                        job,
                        after: previous_step,
                        step: store_transient(store, job, bytes)?,
                    },
                    Err(e) => Input::Finished {
                        job,
                        result: Err(e.to_string()),
                    },
                })
            },
        );
    }

    /// Runs a work item on the coordinator's own engine. The referee only settles disputes, so it
    /// need not be fast.
    pub(super) fn run_referee(&self, assignment: Assignment) {
        let Some(engine) = self.referee.clone() else {
            return;
        };
        let store = self.store.clone();
        let commands = self.commands.clone();
        let node = NodeId::REFEREE;
        tokio::task::spawn_blocking(move || {
            let Assignment {
                epoch,
                job,
                model,
                work,
                spec,
                needs,
            } = assignment;
            let failed = |disagrees, reason| Input::WorkFailed {
                node,
                epoch,
                disagrees,
                reason,
            };
            let progress = |permille| {
                let _ = commands.try_send(Command::Core(Input::Progress {
                    node,
                    epoch,
                    permille,
                }));
            };
            let attempt = || -> Result<Input, CheckFailure> {
                let inputs: Vec<Vec<u8>> = load_blobs(&store, needs.inputs.iter())?
                    .iter()
                    .map(|blob| blob.to_vec())
                    .collect();
                let spec = load_blob(&store, spec)?.to_vec();
                let extra = load_blob(&store, needs.extra)?.to_vec();
                let request = WorkRequest {
                    job: job.0,
                    model,
                    kind: work.kind,
                    segment: work.segment,
                    spec,
                    extra,
                };
                Ok(match engine.run(&request, &inputs, &progress) {
                    Ok(result) => {
                        let transient = work.kind == WorkKind::Joint;
                        let output = if transient {
                            store_transient(&store, job, result.blob)?
                        } else {
                            store_durably(&store, job, result.blob)?
                        };
                        Input::WorkDone {
                            node,
                            epoch,
                            output,
                            core_us: result.core_us,
                            peak_bytes: result.peak_bytes,
                        }
                    }
                    Err(e) => failed(
                        matches!(e, obelysk_net::engine::EngineError::Disagrees(_)),
                        e.to_string(),
                    ),
                })
            };
            let panicked = |_| {
                Err(CheckFailure::Failed(
                    "internal error: the referee panicked while recomputing a disputed result; \
                     report this with the coordinator's log"
                        .to_owned(),
                ))
            };
            let input = catch_unwind(AssertUnwindSafe(attempt))
                .unwrap_or_else(panicked)
                .unwrap_or_else(|failure| match failure {
                    CheckFailure::BlobLost => failed(
                        false,
                        "a blob of this job was lost from the store".to_owned(),
                    ),
                    CheckFailure::TermEnded => {
                        failed(false, "this coordinator does not lead any more".to_owned())
                    }
                    CheckFailure::Failed(reason) | CheckFailure::Contested { reason, .. } => {
                        failed(false, reason)
                    }
                });
            let _ = commands.blocking_send(Command::Core(input));
        });
    }
}

/// Builds the record that accuses a node of a wrong result, for the evidence folder.
fn build_charge(
    author: NodeLabel,
    job: JobId,
    work: Work,
    epoch: u64,
    verdict: &Verdict,
    stands_alone: bool,
) -> Charge {
    // As in the scheduler, a rejected proof or opening may be the fault of the results that it was
    // computed from.
    let solely_at_fault = stands_alone
        || matches!(
            work.kind,
            WorkKind::Forward | WorkKind::Commit | WorkKind::Joint
        );
    let (disputed, reason) = match verdict {
        Verdict::Dispute(reason) => (true, reason.clone()),
        Verdict::Reject(reason) => (!solely_at_fault, reason.clone()),
        Verdict::Accept => (true, String::new()),
    };
    let node = Id(author.id).to_string();
    let job = Id(job.0).to_string();
    let kind = work.kind.name().to_owned();
    let segment = work.segment;
    let unix_s = unix_now();
    Charge {
        node,
        name: author.name,
        job,
        kind,
        segment,
        epoch,
        unix_s,
        disputed,
        reason,
    }
}

/// Saves evidence against a node. A failure to save it does not affect the verdict.
fn save_evidence(evidence: Option<Evidence>, charge: Charge, exhibits: Exhibits) {
    let Some(evidence) = evidence else { return };
    match evidence.store(&charge, &exhibits) {
        Ok(Some(case)) => {
            tracing::warn!(case = %case.display(), node = charge.name, "evidence saved")
        }
        Ok(None) => tracing::error!(
            "the folder of evidence is full: this case is not saved; move the folder elsewhere"
        ),
        Err(e) => {
            tracing::error!("evidence could not be saved: {e}; check the disk of the state folder")
        }
    }
}

/// A lease as the scheduler assigns it: a work item, and the unique number (epoch) of this
/// assignment.
pub(super) struct Assignment {
    pub(super) epoch: u64,
    pub(super) job: JobId,
    pub(super) model: [u8; 32],
    pub(super) work: Work,
    pub(super) spec: BlobRef,
    pub(super) needs: Needs,
}

impl Assignment {
    pub(super) fn into_message(self) -> Message {
        let Self {
            epoch,
            job,
            model,
            work: Work { kind, segment },
            spec,
            needs,
        } = self;
        let Needs { inputs, extra, .. } = needs;
        Message::Assign(Assign {
            epoch,
            job: job.0,
            model,
            kind: WorkKind::code(kind),
            segment,
            spec,
            extra,
            inputs,
        })
    }
}

fn load_blob(store: &Store, blob: BlobRef) -> Result<Arc<Vec<u8>>, CheckFailure> {
    store.get(blob).map_err(|error| match error {
        BlobUnavailable::Missing => {
            store.note_lost(blob);
            CheckFailure::BlobLost
        }
        BlobUnavailable::TermEnded => CheckFailure::TermEnded,
    })
}

fn load_blobs<'a>(
    store: &Store,
    blobs: impl Iterator<Item = &'a BlobRef>,
) -> Result<Vec<Arc<Vec<u8>>>, CheckFailure> {
    blobs.map(|blob| load_blob(store, *blob)).collect()
}

fn total_bytes<'a>(blobs: impl Iterator<Item = &'a BlobRef>) -> u64 {
    blobs.map(|blob| blob.length).fold(0, u64::saturating_add)
}

fn largest_bytes<'a>(blobs: impl Iterator<Item = &'a BlobRef>) -> u64 {
    blobs.map(|blob| blob.length).max().unwrap_or(0)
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

/// Stores bytes that a new leader would recompute. They stay in memory, without waiting for the
/// disk, unless they are too large.
fn store_transient(store: &Store, job: JobId, bytes: Vec<u8>) -> Result<BlobRef, CheckFailure> {
    let blob = BlobRef::of(&bytes);
    if !store.stays_in_memory(blob) {
        return store_durably(store, job, bytes);
    }
    store
        .put_transient(job, blob, bytes)
        .map(|()| blob)
        .map_err(|e| CheckFailure::Failed(e.to_string()))
}

/// Stores bytes durably, waiting until the store has space.
fn store_durably(store: &Store, job: JobId, bytes: Vec<u8>) -> Result<BlobRef, CheckFailure> {
    let blob = BlobRef::of(&bytes);
    match store.put(job, blob, bytes) {
        Ok(()) => Ok(blob),
        Err(StoreError::Over) => Err(CheckFailure::TermEnded),
        Err(error) => Err(CheckFailure::Failed(error.to_string())),
    }
}
