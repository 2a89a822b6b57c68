//! Log entries and their encoding: version, kind and fields, all little-endian. Decoding never
//! panics, is bounded, and accepts only bytes that encoding can produce. Kind ids are never reused;
//! a changed entry format gets a new id.

use std::fmt;

use obelysk_coordinator_consensus::MAX_ENTRY_BYTES;
use obelysk_net::engine::WorkKind;
use obelysk_net::identity::{Id, NodeKeyId};
use obelysk_wire::{BlobRef, MAX_INPUTS, MAX_PHASES, MAX_PRIORITY, MAX_TEXT_BYTES};
use zeroize::Zeroizing;

use super::Document;
use super::bytes::{Reader, Writer};
use super::runs;
use crate::fact::{CostEstimates, RunChange};
use crate::types::{JobId, Needs, Work};

/// Version of the encoding.
pub(super) const VERSION: u8 = 1;
/// Maximum number of groups in a job, which is the limit for a proof.
pub const MAX_GROUPS: u32 = 1 << 12;
/// Maximum number of nodes listed as contributors to one proof, which is the number of nodes served
/// at once.
pub(crate) const MAX_USAGE_NODES: usize = 2048;

/// An accepted result.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AcceptedResult {
    /// The node that computed the result.
    pub node: NodeKeyId,
    /// The inputs that the result was computed from and checked against.
    pub needs: Needs,
    /// The blob that contains the result.
    pub output: BlobRef,
    /// Core-microseconds spent, as reported.
    pub core_us: u64,
    /// Peak memory in bytes, as reported.
    pub peak_bytes: u64,
}

/// The time and resources that a proof used.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ProofUsage {
    /// For each kind of work, its wall-clock milliseconds and core-microseconds.
    pub phases: Vec<(WorkKind, u64, u64)>,
    /// Largest peak memory of any item.
    pub peak_bytes: u64,
    /// Nodes whose results are in the proof, in ascending order.
    pub nodes: Vec<NodeKeyId>,
}

/// Sensitive bytes that are zeroised on drop and never printed.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct SecretBytes(pub Zeroizing<Vec<u8>>);

impl fmt::Debug for SecretBytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

/// One log entry, which records a durable fact.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Entry {
    /// A job was admitted.
    JobOpened {
        /// The job's id.
        job: JobId,
        /// The job's sequence number in order of arrival.
        number: u64,
        /// The model's id.
        model: [u8; 32],
        /// The job's specification.
        spec: BlobRef,
        /// Number of layer groups.
        groups: u32,
        /// Unix time in seconds, by the proposer's clock.
        unix_s: u64,
    },
    /// A result was accepted.
    Accepted {
        /// The job's id.
        job: JobId,
        /// The work item: a kind of work and a group.
        work: Work,
        /// The result.
        piece: AcceptedResult,
    },
    /// An accepted result was retracted.
    Retracted {
        /// The job's id.
        job: JobId,
        /// The work item: a kind of work and a group.
        work: Work,
    },
    /// The challenge was drawn.
    Challenged {
        /// The job's id.
        job: JobId,
        /// The results of all commit items, by group.
        commits: Vec<BlobRef>,
        /// The blob that contains the Fiat-Shamir challenge.
        extra: BlobRef,
    },
    /// A ticket was bound to a challenge and can never be used with another.
    Bound {
        /// The id of a permit, which authorises one proof with hidden weights.
        ticket: [u8; 32],
        /// The challenge. This entry does not keep its blob alive.
        extra: BlobRef,
    },
    /// A job ended with a proof.
    Published {
        /// The job's id.
        job: JobId,
        /// The blob that contains the proof.
        proof: BlobRef,
        /// Time and resources that the proof used.
        took: ProofUsage,
        /// Unix time in seconds, by the proposer's clock.
        unix_s: u64,
    },
    /// A job failed.
    Failed {
        /// The job's id.
        job: JobId,
        /// Cause and remedy.
        reason: String,
        /// Unix time in seconds, by the proposer's clock.
        unix_s: u64,
    },
    /// A node was quarantined, which excludes it from the cluster.
    Quarantined {
        /// The node's id.
        node: NodeKeyId,
        /// Human-readable evidence.
        reason: String,
    },
    /// The record of an ended job was dropped.
    Forgotten {
        /// The job's id.
        job: JobId,
    },
    /// A job's priority and memory requirements.
    Sized {
        /// The job's id.
        job: JobId,
        /// Priority from 0 to 9.
        priority: u8,
        /// Memory that each group needs, in bytes.
        peak_bytes: Vec<u64>,
    },
    /// A machine's calibration result.
    Measured {
        /// The machine.
        node: NodeKeyId,
        /// Core-microseconds that the calibration job took.
        trial_us: u64,
        /// The machine's memory in bytes, or 0 if unknown.
        memory_bytes: u64,
    },
    /// A model's cost estimates.
    Learned {
        /// The model's id.
        model: [u8; 32],
        /// The current estimates.
        learned: CostEstimates,
    },
    /// The stored work of a job of tasks has changed.
    Run {
        /// The job's id.
        job: JobId,
        /// The change.
        change: RunChange,
        /// Unix time in seconds, by the proposer's clock.
        unix_s: u64,
    },
    /// A document, such as the certificate authority or the list of members, was replaced as a
    /// whole.
    Document {
        /// The document that was replaced.
        which: Document,
        /// The document's new contents.
        bytes: SecretBytes,
    },
}

// Kind ids, which follow the version byte of an encoded entry.
const JOB_OPENED: u8 = 1;
const ACCEPTED: u8 = 2;
const RETRACTED: u8 = 3;
const CHALLENGED: u8 = 4;
const PUBLISHED: u8 = 5;
const FAILED: u8 = 6;
const QUARANTINED: u8 = 7;
const FORGOTTEN: u8 = 8;
const DOCUMENT: u8 = 9;
const SIZED: u8 = 10;
const MEASURED: u8 = 11;
const LEARNED: u8 = 12;
const BOUND: u8 = 13;
/// The tag of an entry of records, which needs log format 2. The module `records` decodes it, not [`Entry`].
pub(super) const RECORDS: u8 = 14;
const RUN: u8 = 15;
/// Maximum number of work items of a model: one per group and kind of work.
const MAX_ITEMS: usize = MAX_GROUPS as usize * WorkKind::EVERY.len();

impl Entry {
    /// Encodes the entry.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut writer = Writer::default();
        writer.u8(VERSION);
        match self {
            Self::JobOpened {
                job,
                number,
                model,
                spec,
                groups,
                unix_s,
            } => {
                writer.u8(JOB_OPENED);
                writer.raw(&job.0);
                writer.u64(*number);
                writer.raw(model);
                writer.blob(*spec);
                writer.u32(*groups);
                writer.u64(*unix_s);
            }
            Self::Accepted {
                job,
                work,
                piece: result,
            } => {
                writer.u8(ACCEPTED);
                writer.raw(&job.0);
                write_work(&mut writer, *work);
                write_result(&mut writer, result);
            }
            Self::Retracted { job, work } => {
                writer.u8(RETRACTED);
                writer.raw(&job.0);
                write_work(&mut writer, *work);
            }
            Self::Challenged {
                job,
                commits,
                extra,
            } => {
                writer.u8(CHALLENGED);
                writer.raw(&job.0);
                writer.blobs(commits);
                writer.blob(*extra);
            }
            Self::Bound { ticket, extra } => {
                writer.u8(BOUND);
                writer.raw(ticket);
                writer.blob(*extra);
            }
            Self::Published {
                job,
                proof,
                took: usage,
                unix_s,
            } => {
                writer.u8(PUBLISHED);
                writer.raw(&job.0);
                writer.blob(*proof);
                write_usage(&mut writer, usage);
                writer.u64(*unix_s);
            }
            Self::Failed {
                job,
                reason,
                unix_s,
            } => {
                writer.u8(FAILED);
                writer.raw(&job.0);
                writer.bytes(reason.as_bytes());
                writer.u64(*unix_s);
            }
            Self::Quarantined { node, reason } => {
                writer.u8(QUARANTINED);
                writer.raw(&node.0);
                writer.bytes(reason.as_bytes());
            }
            Self::Forgotten { job } => {
                writer.u8(FORGOTTEN);
                writer.raw(&job.0);
            }
            Self::Sized {
                job,
                priority,
                peak_bytes,
            } => {
                writer.u8(SIZED);
                writer.raw(&job.0);
                writer.u8(*priority);
                writer.length_prefix(peak_bytes.len());
                peak_bytes.iter().for_each(|bytes| writer.u64(*bytes));
            }
            Self::Measured {
                node,
                trial_us,
                memory_bytes,
            } => {
                writer.u8(MEASURED);
                writer.raw(&node.0);
                writer.u64(*trial_us);
                writer.u64(*memory_bytes);
            }
            Self::Learned {
                model,
                learned: estimates,
            } => {
                writer.u8(LEARNED);
                writer.raw(model);
                write_estimates(&mut writer, estimates);
            }
            Self::Run {
                job,
                change,
                unix_s,
            } => {
                writer.u8(RUN);
                writer.raw(&job.0);
                runs::write_change(&mut writer, change);
                writer.u64(*unix_s);
            }
            Self::Document {
                which: document,
                bytes,
            } => {
                writer.u8(DOCUMENT);
                writer.u8(document_code(*document));
                writer.bytes(&bytes.0);
            }
        }
        writer.0
    }

    /// Decodes an entry. Returns `None` for any bytes that [`Entry::encode`] cannot produce.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let mut reader = Reader::new(bytes);
        (reader.u8()? == VERSION).then_some(())?;
        let entry = match reader.u8()? {
            JOB_OPENED => {
                let job = JobId(reader.array()?);
                let number = reader.u64()?;
                let model = reader.array()?;
                let spec = reader.blob()?;
                let groups = reader.u32().filter(|n| (1..=MAX_GROUPS).contains(n))?;
                Self::JobOpened {
                    job,
                    number,
                    model,
                    spec,
                    groups,
                    unix_s: reader.u64()?,
                }
            }
            ACCEPTED => Self::Accepted {
                job: JobId(reader.array()?),
                work: read_work(&mut reader)?,
                piece: read_result(&mut reader)?,
            },
            RETRACTED => Self::Retracted {
                job: JobId(reader.array()?),
                work: read_work(&mut reader)?,
            },
            CHALLENGED => {
                let job = JobId(reader.array()?);
                let commits = reader.blobs(MAX_GROUPS as usize)?;
                Self::Challenged {
                    job,
                    commits,
                    extra: reader.blob()?,
                }
            }
            BOUND => Self::Bound {
                ticket: reader.array()?,
                extra: reader.blob()?,
            },
            PUBLISHED => {
                let job = JobId(reader.array()?);
                let proof = reader.blob()?;
                let usage = read_usage(&mut reader)?;
                Self::Published {
                    job,
                    proof,
                    took: usage,
                    unix_s: reader.u64()?,
                }
            }
            FAILED => Self::Failed {
                job: JobId(reader.array()?),
                reason: reader.text(MAX_TEXT_BYTES)?,
                unix_s: reader.u64()?,
            },
            QUARANTINED => Self::Quarantined {
                node: Id(reader.array()?),
                reason: reader.text(MAX_TEXT_BYTES)?,
            },
            FORGOTTEN => Self::Forgotten {
                job: JobId(reader.array()?),
            },
            SIZED => {
                let job = JobId(reader.array()?);
                let priority = reader.u8().filter(|priority| *priority <= MAX_PRIORITY)?;
                Self::Sized {
                    job,
                    priority,
                    peak_bytes: reader.list(MAX_GROUPS as usize, Reader::u64)?,
                }
            }
            MEASURED => Self::Measured {
                node: Id(reader.array()?),
                trial_us: reader.u64()?,
                memory_bytes: reader.u64()?,
            },
            LEARNED => Self::Learned {
                model: reader.array()?,
                learned: read_estimates(&mut reader)?,
            },
            RUN => Self::Run {
                job: JobId(reader.array()?),
                change: runs::read_change(&mut reader)?,
                unix_s: reader.u64()?,
            },
            DOCUMENT => {
                let document = document_from_code(reader.u8()?)?;
                let bytes = SecretBytes(Zeroizing::new(reader.bytes(MAX_ENTRY_BYTES)?.to_vec()));
                Self::Document {
                    which: document,
                    bytes,
                }
            }
            _ => return None,
        };
        reader.is_empty().then_some(entry)
    }
}

const fn document_code(document: Document) -> u8 {
    match document {
        Document::Authority => 1,
        Document::Registry => 2,
        Document::Models => 3,
        Document::Deliveries => 4,
    }
}

fn document_from_code(code: u8) -> Option<Document> {
    let all = [
        Document::Authority,
        Document::Registry,
        Document::Models,
        Document::Deliveries,
    ];
    all.into_iter()
        .find(|document| document_code(*document) == code)
}

fn write_work(writer: &mut Writer, work: Work) {
    writer.u8(work.kind.code());
    writer.u32(work.group);
}

fn read_work(reader: &mut Reader<'_>) -> Option<Work> {
    let kind = WorkKind::from_code(reader.u8()?)?;
    Some(Work::new(
        kind,
        reader.u32().filter(|group| *group < MAX_GROUPS)?,
    ))
}

fn write_result(writer: &mut Writer, result: &AcceptedResult) {
    let AcceptedResult {
        node,
        needs,
        output,
        core_us,
        peak_bytes,
    } = result;
    writer.raw(&node.0);
    writer.blobs(&needs.inputs);
    // `against`, the result that this one was checked against, is a list of at most one blob.
    let against: Vec<BlobRef> = needs.against.into_iter().collect();
    writer.blobs(&against);
    writer.blob(needs.extra);
    writer.blob(*output);
    writer.u64(*core_us);
    writer.u64(*peak_bytes);
}

fn read_result(reader: &mut Reader<'_>) -> Option<AcceptedResult> {
    let node = Id(reader.array()?);
    let inputs = reader.blobs(MAX_INPUTS)?;
    let against = reader.blobs(1)?.pop();
    let needs = Needs {
        inputs,
        against,
        extra: reader.blob()?,
    };
    Some(AcceptedResult {
        node,
        needs,
        output: reader.blob()?,
        core_us: reader.u64()?,
        peak_bytes: reader.u64()?,
    })
}

fn write_estimates(writer: &mut Writer, estimates: &CostEstimates) {
    writer.length_prefix(estimates.costs.len());
    for (work, core_us, peak_bytes) in &estimates.costs {
        write_work(writer, *work);
        writer.u64(*core_us);
        writer.u64(*peak_bytes);
    }
    writer.length_prefix(estimates.quartiles.len());
    for (kind, ms) in &estimates.quartiles {
        writer.u8(kind.code());
        writer.u64(*ms);
    }
}

fn read_estimates(reader: &mut Reader<'_>) -> Option<CostEstimates> {
    let costs = reader.list(MAX_ITEMS, |reader| {
        Some((read_work(reader)?, reader.u64()?, reader.u64()?))
    })?;
    let quartiles = reader.list(WorkKind::EVERY.len(), |reader| {
        Some((WorkKind::from_code(reader.u8()?)?, reader.u64()?))
    })?;
    Some(CostEstimates { costs, quartiles })
}

fn write_usage(writer: &mut Writer, usage: &ProofUsage) {
    writer.length_prefix(usage.phases.len());
    for (kind, wall_ms, core_us) in &usage.phases {
        writer.u8(kind.code());
        writer.u64(*wall_ms);
        writer.u64(*core_us);
    }
    writer.u64(usage.peak_bytes);
    writer.length_prefix(usage.nodes.len());
    usage.nodes.iter().for_each(|node| writer.raw(&node.0));
}

fn read_usage(reader: &mut Reader<'_>) -> Option<ProofUsage> {
    let phases = reader.list(MAX_PHASES, |reader| {
        Some((
            WorkKind::from_code(reader.u8()?)?,
            reader.u64()?,
            reader.u64()?,
        ))
    })?;
    let peak_bytes = reader.u64()?;
    Some(ProofUsage {
        phases,
        peak_bytes,
        nodes: reader.list(MAX_USAGE_NODES, |reader| reader.array().map(Id))?,
    })
}
