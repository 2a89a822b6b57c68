//! Runs the checker, which verifies nodes' results and assembles proofs, and the referee, the
//! coordinator's own prover for settling disputes, on blocking threads. Each task loads its blobs,
//! does its work, and returns the outcome to the scheduler as an input.

use std::panic::{AssertUnwindSafe, catch_unwind};

use obelysk_coordinator_core::{Input, JobId, Needs, NodeId, Work};
use obelysk_net::engine::{
    Checker, GroupChecker, GroupWork, Piece, Verdict, WorkKind, WorkRequest,
};
use obelysk_net::identity::{Id, unix_now};
use obelysk_wire::{Assign, BlobRef, Message};

use super::Scheduler;
use super::check_blobs::{CheckFailure, load_blob, load_blobs, slices, store_durably, total_bytes};
use crate::commands::Command;
use crate::evidence::{Charge, Evidence, Exhibits};
use crate::observer::NodeLabel;
use crate::store::Store;

/// A check needs about this multiple of its blobs' size in memory, because it decodes them.
pub(crate) const CHECK_MEMORY_FACTOR: u64 = 2;
/// Every check holds its job's specification as bytes, as words, as a statement and as token lists.
const SPEC_MEMORY_FACTOR: u64 = 8;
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

/// A piece that can be verified without hidden states.
struct StoredPiece {
    job: JobId,
    work: Work,
    epoch: u64,
    /// The job's specification, its challenge, and the piece.
    blobs: [BlobRef; 3],
    /// The digests of the boundaries around the group.
    boundaries: Vec<[u8; 32]>,
}

impl Scheduler {
    /// Returns a task that runs a check on a blocking thread, with limits on the number of concurrent
    /// checks and on their total `memory_bytes`. A panic fails only that job.
    fn check_task<F>(
        &self,
        job: JobId,
        spec: BlobRef,
        step: &'static str,
        memory_bytes: u64,
        run_check: F,
    ) -> impl Future<Output = ()> + Send + use<F>
    where
        F: FnOnce(&Store, &dyn Checker) -> Result<Input, CheckFailure> + Send + 'static,
    {
        let store = self.store.clone();
        let checker = self.checker.clone();
        let permits = self.check_permits.clone();
        let commands = self.commands.clone();
        let observer = self.observer.clone();
        let memory_bytes = memory_bytes.saturating_add(spec.length * SPEC_MEMORY_FACTOR);
        async move {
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
        }
    }

    /// Runs `own_check` of a piece, unless a follower confirms the piece first.
    fn spawn_piece_check(
        &self,
        piece: StoredPiece,
        own_check: impl Future<Output = ()> + Send + 'static,
    ) {
        let mut turn = self.peer_checks.take_turn(total_bytes(piece.blobs.iter()));
        let model = self.ledger.lock().open(piece.job).map(|job| job.model);
        let store = self.store.clone();
        let checker = self.checker.clone();
        let commands = self.commands.clone();
        tokio::spawn(async move {
            let confirmation = async {
                let model = model.filter(|_| turn.has_follower())?;
                let mut blobs = Vec::new();
                for blob in piece.blobs {
                    blobs.push(store.fetch(blob).await.ok()??);
                }
                let [spec, challenge, bytes] = slices(&blobs).try_into().ok()?;
                let boundaries: Vec<&[u8]> = piece.boundaries.iter().map(|it| &it[..]).collect();
                let piece = Piece {
                    group: piece.work.group,
                    boundaries: &boundaries,
                    challenge,
                    bytes,
                };
                turn.confirms(model, spec, &piece).await.then_some(())?;
                checker.job(spec).ok().map(|job| job.trust(&piece))
            };
            if confirmation.await.is_none() {
                return own_check.await;
            }
            let result = Input::CheckResult {
                job: piece.job,
                work: piece.work,
                epoch: piece.epoch,
                verdict: Verdict::Accept,
            };
            let _ = commands.send(Command::Core(result)).await;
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
        // A group's result is normally checked without its hidden states, so the checker gets only their
        // digests. It gets the states if two neighbours have disagreed about their boundary.
        let stands_alone = !self.state.checks_states(job, work);
        if stands_alone {
            digests.extend(input_refs.drain(..).map(|input| input.digest));
        }
        let memory_bytes =
            total_bytes(input_refs.iter().chain([&output])).saturating_mul(CHECK_MEMORY_FACTOR);
        let piece = (stands_alone && work.kind == WorkKind::Prove).then(|| StoredPiece {
            job,
            work,
            epoch,
            blobs: [spec, needs.extra, output],
            boundaries: digests.clone(),
        });
        let own_check = self.check_task(
            job,
            spec,
            work.kind.name(),
            memory_bytes,
            move |store, checker| {
                let spec = load_blob(store, spec)?;
                // The job may come from an earlier leader, with a model that only that leader had.
                let groups = checker.job(&spec).map_err(|e| e.to_string())?;
                let item = GroupWork::from_kind(work.kind)
                    .ok_or_else(|| format!("internal error: {work} is no item of a group"))?;
                if groups.is_oversized(item, work.group, output.length) {
                    let reason = format!("{} bytes are too many for this result", output.length);
                    let verdict = Verdict::Reject(reason);
                    let charge = build_charge(author, job, work, epoch, &verdict);
                    save_evidence(evidence, charge, Exhibits::default());
                    return Ok(Input::CheckResult {
                        job,
                        work,
                        epoch,
                        verdict,
                    });
                }
                let blobs = load_blobs(store, input_refs.iter())?;
                let mut inputs = slices(&blobs);
                inputs.extend(digests.iter().map(|digest| digest.as_slice()));
                let [extra, output] = [needs.extra, output].map(|blob| load_blob(store, blob));
                let extra = extra?;
                let output = output?;
                let verdict = groups.check(item, work.group, &inputs, &extra, &output);
                if verdict != Verdict::Accept {
                    tracing::warn!(%job, %work, ?verdict, "result not accepted");
                    // Evidence is retained and shared with others, so it must not contain keys or
                    // hidden states. Jobs with hidden weights, which have a permit ticket,
                    // therefore get no exhibits.
                    let exhibits = checker.ticket(&spec).is_none().then(|| {
                        let inputs = inputs.iter().map(|blob| blob.to_vec()).collect();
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
                        build_charge(author, job, work, epoch, &verdict),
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
        match piece {
            Some(piece) => self.spawn_piece_check(piece, own_check),
            None => drop(tokio::spawn(own_check)),
        }
    }

    /// Derives the Fiat-Shamir challenge from the commit results of all groups.
    pub(super) fn derive_challenge(&self, job: JobId, spec: BlobRef, commits: Vec<BlobRef>) {
        let task = self.check_task(
            job,
            spec,
            "challenge",
            total_bytes(commits.iter()).saturating_mul(CHECK_MEMORY_FACTOR),
            move |store, checker| {
                let spec = load_blob(store, spec)?;
                let blobs = load_blobs(store, commits.iter())?;
                let challenge = checker
                    .job(&spec)
                    .and_then(|job| job.challenge(&slices(&blobs)));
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
        tokio::spawn(task);
    }

    /// Assembles the proof from the job's pieces.
    pub(super) fn finish(
        &self,
        job: JobId,
        spec: BlobRef,
        challenge: BlobRef,
        pieces: Vec<BlobRef>,
    ) {
        let memory_bytes = total_bytes(pieces.iter()).saturating_mul(STITCH_MEMORY_FACTOR);
        let task = self.check_task(job, spec, "finish", memory_bytes, move |store, checker| {
            let spec = load_blob(store, spec)?;
            let groups = checker.job(&spec).map_err(|e| e.to_string())?;
            assemble(store, &*groups, job, challenge, &pieces)
        });
        tokio::spawn(task);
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
                // A full queue must not stall the engine, and the next report supersedes this one.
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
                    group: work.group,
                    spec,
                    extra,
                };
                Ok(match engine.run(&request, &inputs, &progress) {
                    Ok(result) => {
                        let output = store_durably(&store, job, result.blob)?;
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
            // Every outcome, even a panic, must reach the scheduler, which gives the referee no
            // other item until this one ends.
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

/// Assembles and stores the proof of a job.
fn assemble(
    store: &Store,
    groups: &dyn GroupChecker,
    job: JobId,
    challenge: BlobRef,
    pieces: &[BlobRef],
) -> Result<Input, CheckFailure> {
    let pieces = load_blobs(store, pieces.iter())?;
    let pieces = slices(&pieces);
    let challenge = load_blob(store, challenge)?;
    let result = match groups.assemble(&challenge, &pieces) {
        Ok(proof) => Ok(store_durably(store, job, proof)?),
        Err(error) => {
            let reason = error.to_string();
            if let Some(group) = groups.contested_boundary(&challenge, &pieces) {
                return Err(CheckFailure::Contested { group, reason });
            }
            Err(reason)
        }
    };
    Ok(Input::Finished { job, result })
}

/// Builds the record that accuses a node of a wrong result, for the evidence folder.
fn build_charge(
    author: NodeLabel,
    job: JobId,
    work: Work,
    epoch: u64,
    verdict: &Verdict,
) -> Charge {
    let (disputed, reason) = match verdict {
        Verdict::Dispute(reason) => (true, reason.clone()),
        Verdict::Reject(reason) => (false, reason.clone()),
        Verdict::Accept => (true, String::new()),
    };
    let node = Id(author.id).to_string();
    let job = Id(job.0).to_string();
    let kind = work.kind.name().to_owned();
    let group = work.group;
    let unix_s = unix_now();
    Charge {
        node,
        name: author.name,
        job,
        kind,
        group,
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
            work: Work { kind, group },
            spec,
            needs,
        } = self;
        let Needs { inputs, extra, .. } = needs;
        Message::Assign(Assign {
            epoch,
            job: job.0,
            model,
            kind: WorkKind::code(kind),
            group,
            spec,
            extra,
            inputs,
        })
    }
}
