//! Converts the scheduler's facts into log entries: node numbers become node keys (the [`Roster`]
//! maps between them), and the proposer's timestamp is added.

use obelysk_net::engine::WorkKind;
use obelysk_wire::MAX_TEXT_BYTES;

use super::{AcceptedResult, Entry, MAX_USAGE_NODES, ProofUsage, Roster};
use crate::fact::Fact;
use crate::outcome::Report;

impl Entry {
    /// Converts a fact into an entry. Returns `None` if the fact names a node that is not in the
    /// roster, which a scheduler that uses this roster never does.
    #[must_use]
    pub fn from_fact(fact: &Fact, roster: &Roster, unix_s: u64) -> Option<Self> {
        Some(match fact.clone() {
            Fact::JobOpened {
                job,
                number,
                model,
                spec,
                groups,
            } => Self::JobOpened {
                job,
                number,
                model,
                spec,
                groups,
                unix_s,
            },
            Fact::Accepted {
                job,
                work,
                node,
                needs,
                output,
                core_us,
                peak_bytes,
            } => {
                let result = AcceptedResult {
                    node: roster.key(node)?,
                    needs,
                    output,
                    core_us,
                    peak_bytes,
                };
                Self::Accepted {
                    job,
                    work,
                    piece: result,
                }
            }
            Fact::Retracted { job, work } => Self::Retracted { job, work },
            Fact::Challenged {
                job,
                commits,
                extra,
            } => Self::Challenged {
                job,
                commits,
                extra,
            },
            Fact::Bound { ticket, extra } => Self::Bound { ticket, extra },
            Fact::Published { job, proof, report } => Self::Published {
                job,
                proof,
                took: ProofUsage::from_report(&report, roster),
                unix_s,
            },
            Fact::Failed { job, reason } => Self::Failed {
                job,
                reason: truncate_text(reason),
                unix_s,
            },
            Fact::Quarantined { node, reason } => Self::Quarantined {
                node: roster.key(node)?,
                reason: truncate_text(reason),
            },
            Fact::Forgotten { job } => Self::Forgotten { job },
            Fact::Sized {
                job,
                priority,
                peak_bytes,
            } => Self::Sized {
                job,
                priority,
                peak_bytes,
            },
            Fact::Measured {
                node,
                trial_us,
                memory_bytes,
            } => Self::Measured {
                node: roster.key(node)?,
                trial_us,
                memory_bytes,
            },
            Fact::Run { job, change } => Self::Run {
                job,
                change,
                unix_s,
            },
            Fact::Learned { model, learned } => Self::Learned { model, learned },
        })
    }
}

impl ProofUsage {
    fn from_report(report: &Report, roster: &Roster) -> Self {
        let kind_by_name = |name: &str| {
            WorkKind::OF_GROUP
                .into_iter()
                .find(|kind_by_name| kind_by_name.name() == name)
        };
        let phases = report
            .phases
            .iter()
            .filter_map(|(name, wall_ms, core_us)| Some((kind_by_name(name)?, *wall_ms, *core_us)))
            .collect();
        let nodes = report
            .nodes
            .iter()
            .filter_map(|node| roster.key(*node))
            .take(MAX_USAGE_NODES)
            .collect();
        Self {
            phases,
            peak_bytes: report.peak_bytes,
            nodes,
        }
    }

    /// Converts the usage into the scheduler's [`Report`]. Nodes that are not in the roster are
    /// omitted.
    #[must_use]
    pub fn report(&self, roster: &Roster) -> Report {
        Report {
            phases: self
                .phases
                .iter()
                .map(|(kind, wall_ms, core_us)| (kind.name(), *wall_ms, *core_us))
                .collect(),
            peak_bytes: self.peak_bytes,
            nodes: self
                .nodes
                .iter()
                .filter_map(|key| roster.number(*key))
                .collect(),
        }
    }
}

/// Truncates a text at a character boundary to the length that an entry allows.
fn truncate_text(mut text: String) -> String {
    text.truncate(text.floor_char_boundary(MAX_TEXT_BYTES));
    text
}
