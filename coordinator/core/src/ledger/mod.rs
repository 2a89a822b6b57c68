//! The ledger: the cluster's durable state, as a pure function of the replicated log. It contains
//! jobs, accepted results, job outcomes, quarantined nodes, the documents of the cluster's
//! certificate authority, and records such as the owners of jobs and their usage.
//!
//! Leases, progress and disputes are not stored, because they end with their leader. The ledger
//! does not validate results: entries are validated before they are proposed, and an entry that no
//! longer applies (such as a result for an ended job) is ignored identically by all members. The
//! state is bounded: an entry beyond a limit is ignored or evicts the oldest one.

mod bytes;
mod entry;
mod fact;
mod records;
mod roster;
mod runs;

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use obelysk_coordinator_consensus::Machine;
use obelysk_net::identity::NodeKeyId;
use obelysk_wire::BlobRef;
use zeroize::Zeroizing;

use crate::fact::CostEstimates;
use crate::limits::MAX_JOBS;
use crate::ticket_table::TicketChallenges;
use crate::types::{JobId, Work};
use bytes::{Reader, Writer};
pub(crate) use entry::MAX_USAGE_NODES;
pub use entry::{AcceptedResult, Entry, MAX_GROUPS, ProofUsage, SecretBytes};
pub use records::{MAX_RECORDS, RecordChanges, encode_records};
pub use roster::{MAX_KNOWN, Roster};
pub use runs::Run;

/// Maximum number of ended jobs retained. The leader drops them much earlier, so this only limits a
/// faulty leader.
pub const MAX_ENDED: usize = 1024;
/// Maximum number of quarantined nodes remembered. Beyond it, the earliest quarantined node is
/// dropped.
pub(crate) const MAX_QUARANTINED: usize = 4096;
/// Maximum number of machines whose speed is stored, equal to [`MAX_QUARANTINED`]. Beyond it, the
/// least recently recorded machine is dropped.
pub(crate) const MAX_MACHINES: usize = 4096;
/// Maximum number of models whose cost estimates are stored. A fleet works on few models at a time,
/// and one model's estimates can take half a megabyte.
pub(crate) const MAX_LEARNED: usize = 16;
/// Magic bytes of a snapshot.
const SNAPSHOT_MAGIC: [u8; 8] = *b"OBLKFCT1";

/// A document that the coordinators store in the log and replace as a whole.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Document {
    /// The authority's key and certificate. It is secret.
    Authority,
    /// Join tokens and members. It contains no secrets, but only the coordinators may write it.
    Registry,
    /// Published models and the digests of their file lists.
    Models,
    /// The delivery status of finished proofs that were forwarded to a destination.
    Deliveries,
}

/// A job in progress.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OpenJob {
    /// The job's sequence number in order of arrival.
    pub number: u64,
    /// The model's id.
    pub model: [u8; 32],
    /// The job's specification.
    pub spec: BlobRef,
    /// Number of layer groups.
    pub groups: u32,
    /// Unix time at which the job was opened, by the clock of the leader at that time.
    pub opened_unix_s: u64,
    /// The job's priority and the memory that each group needs, if they were given.
    pub sized: Option<(u8, Vec<u64>)>,
    /// Accepted results that have not been retracted.
    pub accepted: BTreeMap<Work, AcceptedResult>,
    /// The most recently drawn challenge, with the commits that it was drawn from.
    pub challenge: Option<(Vec<BlobRef>, BlobRef)>,
}

/// The outcome of a job.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum JobOutcome {
    /// The job produced a proof.
    Proved {
        /// The blob that contains the proof.
        proof: BlobRef,
        /// Time and resources that the proof used.
        took: ProofUsage,
    },
    /// The job failed.
    Failed {
        /// Cause and remedy.
        reason: String,
    },
}

/// A job that has ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EndedJob {
    /// The job's sequence number in order of arrival.
    pub number: u64,
    /// The model's id.
    pub model: [u8; 32],
    /// The job's specification. Its blob is no longer retained.
    pub spec: BlobRef,
    /// Number of layer groups.
    pub groups: u32,
    /// Unix time at which the job was opened, by the clock of the leader at that time.
    pub opened_unix_s: u64,
    /// Unix time at which the job ended, by the clock of the leader at that time.
    pub ended_unix_s: u64,
    /// The job's outcome.
    pub end: JobOutcome,
}

/// The cluster's durable state.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Ledger {
    open_jobs: BTreeMap<JobId, OpenJob>,
    ended_jobs: BTreeMap<JobId, EndedJob>,
    /// Quarantined nodes with the reasons, in order of quarantine.
    quarantined: Vec<(NodeKeyId, String)>,
    documents: BTreeMap<Document, SecretBytes>,
    /// Calibration time and memory of each machine, most recently recorded last.
    machines: Vec<(NodeKeyId, u64, u64)>,
    /// Cost estimates by model, most recently recorded last.
    cost_estimates: Vec<([u8; 32], CostEstimates)>,
    /// The only challenge allowed for each ticket (the id of a permit to prove with hidden
    /// weights).
    pub(crate) tickets: TicketChallenges,
    runs: BTreeMap<JobId, Run>,
    records: BTreeMap<String, Vec<u8>>,
}

impl Ledger {
    /// Returns the jobs in progress.
    pub fn open_jobs(&self) -> impl Iterator<Item = (JobId, &OpenJob)> {
        self.open_jobs.iter().map(|(id, job)| (*id, job))
    }

    /// Returns the ended jobs that are still on record.
    pub fn ended_jobs(&self) -> impl Iterator<Item = (JobId, &EndedJob)> {
        self.ended_jobs.iter().map(|(id, job)| (*id, job))
    }

    /// Returns a job in progress.
    #[must_use]
    pub fn open(&self, job: JobId) -> Option<&OpenJob> {
        self.open_jobs.get(&job)
    }

    /// Returns the stored work of the jobs that compress or register.
    #[must_use]
    pub const fn runs(&self) -> &BTreeMap<JobId, Run> {
        &self.runs
    }

    /// Returns the records by key.
    #[must_use]
    pub const fn records(&self) -> &BTreeMap<String, Vec<u8>> {
        &self.records
    }

    /// Returns the record of an ended job.
    #[must_use]
    pub fn ended(&self, job: JobId) -> Option<&EndedJob> {
        self.ended_jobs.get(&job)
    }

    /// Returns the quarantined nodes with the reasons.
    pub fn quarantined(&self) -> impl Iterator<Item = (NodeKeyId, &str)> {
        self.quarantined
            .iter()
            .map(|(node, reason)| (*node, reason.as_str()))
    }

    /// Returns each machine's calibration time in core-microseconds and its memory in bytes.
    pub fn machines(&self) -> impl Iterator<Item = (NodeKeyId, u64, u64)> {
        self.machines.iter().copied()
    }

    /// Returns the cost estimates of each model.
    pub fn learned(&self) -> impl Iterator<Item = ([u8; 32], &CostEstimates)> {
        self.cost_estimates
            .iter()
            .map(|(model, estimates)| (*model, estimates))
    }

    /// Returns the contents of a document.
    #[must_use]
    pub fn document(&self, document: Document) -> Option<Zeroizing<Vec<u8>>> {
        self.documents.get(&document).map(|secret| secret.0.clone())
    }

    /// Returns the sequence number for the next job.
    #[must_use]
    pub fn next_number(&self) -> u64 {
        let job_numbers = self
            .open_jobs
            .values()
            .map(|job| job.number)
            .chain(self.ended_jobs.values().map(|job| job.number));
        job_numbers.max().map_or(1, |last| last.saturating_add(1))
    }

    /// Returns the blobs that a job needs: all blobs of an open job, or the proof of an ended one.
    #[must_use]
    pub fn blobs_of(&self, id: JobId) -> BTreeSet<BlobRef> {
        let proof = self.ended_jobs.get(&id).and_then(|job| match &job.end {
            JobOutcome::Proved { proof, .. } => Some(*proof),
            JobOutcome::Failed { .. } => None,
        });
        let open = self.open_jobs.get(&id).into_iter().flat_map(|job| {
            let outputs = job.accepted.values().map(|result| result.output);
            outputs
                .chain([job.spec])
                .chain(job.challenge.iter().map(|(_, challenge)| *challenge))
        });
        open.chain(proof).filter(|blob| blob.length > 0).collect()
    }

    /// Returns the blobs that each job needs.
    #[must_use]
    pub fn blobs(&self) -> BTreeMap<JobId, BTreeSet<BlobRef>> {
        self.open_jobs
            .keys()
            .chain(self.ended_jobs.keys())
            .map(|id| (*id, self.blobs_of(*id)))
            .collect()
    }

    /// Applies an encoded entry. Returns `None` if it cannot be decoded.
    fn apply_encoded(&mut self, entry: &[u8]) -> Option<()> {
        match Entry::decode(entry) {
            Some(entry) => self.apply_entry(entry),
            None => records::apply(&mut self.records, records::decode(entry)?),
        }
        Some(())
    }

    fn apply_entry(&mut self, entry: Entry) {
        match entry {
            Entry::JobOpened {
                job,
                number,
                model,
                spec,
                groups,
                unix_s,
            } => {
                // A stored job that was spread over segments starts again as one group.
                let is_restarted =
                    |open: &OpenJob| groups == 1 && open.groups > 1 && open.spec == spec;
                if let Some(open) = self.open_jobs.get_mut(&job).filter(|it| is_restarted(it)) {
                    open.groups = groups;
                    open.accepted.clear();
                    open.challenge = None;
                    open.sized.iter_mut().for_each(|(_, bytes)| bytes.clear());
                }
                let is_known =
                    self.open_jobs.contains_key(&job) || self.ended_jobs.contains_key(&job);
                if !is_known && self.open_jobs.len() < MAX_JOBS {
                    let requirements = None;
                    let accepted = BTreeMap::new();
                    let challenge = None;
                    let open_job = OpenJob {
                        number,
                        model,
                        spec,
                        groups,
                        opened_unix_s: unix_s,
                        sized: requirements,
                        accepted,
                        challenge,
                    };
                    self.open_jobs.insert(job, open_job);
                }
            }
            Entry::Accepted {
                job,
                work,
                piece: result,
            } => {
                if let Some(job) = self
                    .open_jobs
                    .get_mut(&job)
                    .filter(|job| work.group < job.groups)
                {
                    // The first result stays until it is explicitly retracted.
                    job.accepted.entry(work).or_insert(result);
                }
            }
            Entry::Retracted { job, work } => {
                if let Some(job) = self.open_jobs.get_mut(&job) {
                    job.accepted.remove(&work);
                }
            }
            Entry::Challenged {
                job,
                commits,
                extra: challenge,
            } => {
                if let Some(job) = self
                    .open_jobs
                    .get_mut(&job)
                    .filter(|job| commits.len() == job.groups as usize)
                {
                    job.challenge = Some((commits, challenge));
                }
            }
            Entry::Bound {
                ticket,
                extra: challenge,
            } => self.tickets.bind(ticket, challenge),
            Entry::Published {
                job,
                proof,
                took: usage,
                unix_s,
            } => self.end_job(job, unix_s, JobOutcome::Proved { proof, took: usage }),
            Entry::Failed {
                job,
                reason,
                unix_s,
            } => self.end_job(job, unix_s, JobOutcome::Failed { reason }),
            Entry::Quarantined { node, reason } => {
                if self.quarantined.iter().all(|(known, _)| *known != node) {
                    self.quarantined.push((node, reason));
                    let excess = self.quarantined.len().saturating_sub(MAX_QUARANTINED);
                    self.quarantined.drain(..excess);
                }
            }
            Entry::Run {
                job,
                change,
                unix_s,
            } => runs::apply(&mut self.runs, job, change, unix_s),
            Entry::Forgotten { job } => {
                self.ended_jobs.remove(&job);
            }
            Entry::Sized {
                job,
                priority,
                peak_bytes,
            } => {
                if let Some(job) = self
                    .open_jobs
                    .get_mut(&job)
                    .filter(|job| peak_bytes.len() <= job.groups as usize)
                {
                    job.sized = Some((priority, peak_bytes));
                }
            }
            Entry::Measured {
                node,
                trial_us,
                memory_bytes,
            } => {
                // Move the machine to the end, so that the least recently recorded machine is
                // evicted first.
                self.machines.retain(|(known, ..)| *known != node);
                self.machines.push((node, trial_us, memory_bytes));
                let excess = self.machines.len().saturating_sub(MAX_MACHINES);
                self.machines.drain(..excess);
            }
            Entry::Learned {
                model,
                learned: estimates,
            } => {
                self.cost_estimates.retain(|(known, _)| *known != model);
                self.cost_estimates.push((model, estimates));
                let excess = self.cost_estimates.len().saturating_sub(MAX_LEARNED);
                self.cost_estimates.drain(..excess);
            }
            Entry::Document {
                which: document,
                bytes,
            } => {
                self.documents.insert(document, bytes);
            }
        }
    }

    fn end_job(&mut self, id: JobId, ended_unix_s: u64, outcome: JobOutcome) {
        let Some(OpenJob {
            number,
            model,
            spec,
            groups,
            opened_unix_s,
            ..
        }) = self.open_jobs.remove(&id)
        else {
            return;
        };
        self.ended_jobs.insert(
            id,
            EndedJob {
                number,
                model,
                spec,
                groups,
                opened_unix_s,
                ended_unix_s,
                end: outcome,
            },
        );
        if self.ended_jobs.len() > MAX_ENDED
            && let Some(oldest) = self
                .ended_jobs
                .iter()
                .min_by_key(|(id, job)| (job.number, **id))
                .map(|(id, _)| *id)
        {
            self.ended_jobs.remove(&oldest);
        }
    }

    /// Returns entries that rebuild this state from an empty ledger, in a canonical order that
    /// depends only on the state.
    fn entries(&self) -> Vec<Entry> {
        let mut entries = Vec::new();
        // The entry that ends a job applies only to an open one, so each ended job is opened first.
        for (job, ended) in &self.ended_jobs {
            let &EndedJob {
                number,
                model,
                spec,
                groups,
                opened_unix_s: unix_s,
                ..
            } = ended;
            entries.push(Entry::JobOpened {
                job: *job,
                number,
                model,
                spec,
                groups,
                unix_s,
            });
            let unix_s = ended.ended_unix_s;
            entries.push(match ended.end.clone() {
                JobOutcome::Proved { proof, took: usage } => Entry::Published {
                    job: *job,
                    proof,
                    took: usage,
                    unix_s,
                },
                JobOutcome::Failed { reason } => Entry::Failed {
                    job: *job,
                    reason,
                    unix_s,
                },
            });
        }
        for (id, open) in &self.open_jobs {
            let job = *id;
            let &OpenJob {
                number,
                model,
                spec,
                groups,
                opened_unix_s: unix_s,
                ..
            } = open;
            entries.push(Entry::JobOpened {
                job,
                number,
                model,
                spec,
                groups,
                unix_s,
            });
            let requirements = open.sized.clone();
            entries.extend(requirements.map(|(priority, peak_bytes)| Entry::Sized {
                job,
                priority,
                peak_bytes,
            }));
            entries.extend(open.accepted.iter().map(|(work, result)| Entry::Accepted {
                job,
                work: *work,
                piece: result.clone(),
            }));
            entries.extend(
                open.challenge
                    .clone()
                    .map(|(commits, challenge)| Entry::Challenged {
                        job,
                        commits,
                        extra: challenge,
                    }),
            );
        }
        for (job, run) in &self.runs {
            entries.extend(run.changes().map(|change| Entry::Run {
                job: *job,
                change,
                unix_s: run.updated_unix_s,
            }));
        }
        entries.extend(self.tickets.all().map(|(ticket, challenge)| Entry::Bound {
            ticket,
            extra: challenge,
        }));
        let quarantined = self.quarantined.iter().cloned();
        entries.extend(quarantined.map(|(node, reason)| Entry::Quarantined { node, reason }));
        let machine = |(node, trial_us, memory_bytes)| Entry::Measured {
            node,
            trial_us,
            memory_bytes,
        };
        entries.extend(self.machines().map(machine));
        entries.extend(self.learned().map(|(model, estimates)| Entry::Learned {
            model,
            learned: estimates.clone(),
        }));
        entries.extend(
            self.documents
                .iter()
                .map(|(document, bytes)| Entry::Document {
                    which: *document,
                    bytes: bytes.clone(),
                }),
        );
        entries
    }
}

impl Machine for Ledger {
    fn apply(&mut self, _index: u64, entry: &[u8]) {
        // A member that cannot decode an entry has already stopped at the check in `reads`.
        let _ = self.apply_encoded(entry);
    }

    /// Checks that this release can decode the entry.
    fn reads(&self, entry: &[u8]) -> Result<(), String> {
        let unknown = "the log has an entry that this release cannot read; install the release of \
                       the coordinator that wrote it, and start again: nothing is lost";
        let is_readable = Entry::decode(entry).is_some() || records::decode(entry).is_some();
        is_readable.then_some(()).ok_or_else(|| unknown.to_owned())
    }

    fn snapshot(&self) -> Vec<u8> {
        let mut writer = Writer::default();
        writer.raw(&SNAPSHOT_MAGIC);
        self.entries()
            .iter()
            .for_each(|entry| writer.bytes(&entry.encode()));
        for entry in encode_records(&self.records) {
            writer.bytes(&entry);
        }
        writer.0
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), String> {
        let invalid = || {
            "cannot read the snapshot of the cluster's state: it is damaged, or was written by \
             another release"
                .to_owned()
        };
        let mut reader = Reader::new(snapshot);
        if reader.array() != Some(SNAPSHOT_MAGIC) {
            return Err(invalid());
        }
        let mut restored = Self::default();
        while !reader.is_empty() {
            // Allow slightly more than the entry limit, which applies to an entry's content.
            reader
                .bytes(obelysk_coordinator_consensus::MAX_ENTRY_BYTES + 64)
                .and_then(|entry| restored.apply_encoded(entry))
                .ok_or_else(invalid)?;
        }
        *self = restored;
        Ok(())
    }
}

/// A ledger shared between the log, which writes it, and its readers.
#[derive(Debug, Clone, Default)]
pub struct SharedLedger(Arc<Mutex<Ledger>>);

impl SharedLedger {
    /// Locks the ledger for reading. The log cannot apply entries while the guard is held.
    pub fn lock(&self) -> MutexGuard<'_, Ledger> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Machine for SharedLedger {
    fn apply(&mut self, index: u64, entry: &[u8]) {
        self.lock().apply(index, entry);
    }

    fn reads(&self, entry: &[u8]) -> Result<(), String> {
        self.lock().reads(entry)
    }

    fn snapshot(&self) -> Vec<u8> {
        self.lock().snapshot()
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), String> {
        self.lock().restore(snapshot)
    }
}
