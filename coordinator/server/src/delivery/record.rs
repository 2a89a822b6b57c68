//! Reads and writes the replicated record of deliveries.

use std::collections::{BTreeMap, BTreeSet};

use obelysk_coordinator_core::JobId;
use obelysk_coordinator_core::ledger::{EndedJob, JobOutcome, SharedLedger};
use obelysk_coordinator_identity::Document;
use obelysk_net::identity::Id;

/// The record of proof deliveries, which is kept in the ledger (the coordinators' replicated
/// state).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Deliveries {
    /// The destination's name.
    pub(super) destination: String,
    /// The time since which this destination has been in use.
    pub(super) since_unix_s: u64,
    /// Models that the destination is known to accept. Any leader retains their proofs, even while
    /// it is not sending.
    pub(super) models: BTreeSet<[u8; 32]>,
    /// The time since which proofs of all published models are sent. `None` in a record of version
    /// 0.1, which sent only those of the coordinator's local models. It stays so until the operator
    /// confirms the additional cost.
    pub(super) published_since_unix_s: Option<u64>,
    /// For each finished delivery, whether it succeeded and the destination's message.
    pub(super) outcomes: BTreeMap<JobId, (bool, String)>,
    /// The last checkpoint of each unfinished delivery. A leader of version 0.1 drops these.
    pub(super) checkpoints: BTreeMap<JobId, String>,
}

impl Deliveries {
    /// Reads the committed record. Unrecognised lines are skipped.
    pub(crate) fn read(ledger: &SharedLedger) -> Self {
        let bytes = ledger.lock().document(Document::Deliveries);
        Self::decode(bytes.as_deref().map_or(&[][..], Vec::as_slice))
    }

    pub(crate) const fn has_destination(&self) -> bool {
        !self.destination.is_empty()
    }

    /// Returns whether the proofs of published models are sent, as they are in a new cluster.
    pub(super) fn includes_published(&self) -> bool {
        self.destination.is_empty() || self.published_since_unix_s.is_some()
    }

    /// Returns whether a job's proof is still to be sent.
    pub(crate) fn is_pending(&self, job: JobId, ended: &EndedJob) -> bool {
        self.models.contains(&ended.model) && self.is_unsent(job, ended)
    }

    /// Returns whether a job was proved since this destination is in use, and has no delivery.
    pub(super) fn is_unsent(&self, job: JobId, ended: &EndedJob) -> bool {
        matches!(ended.end, JobOutcome::Proved { .. })
            && ended.ended_unix_s >= self.since_unix_s
            && !self.outcomes.contains_key(&job)
    }

    /// Returns copies of the unsent jobs, so that the ledger is not locked while they are handled.
    pub(super) fn unsent_jobs(&self, ledger: &SharedLedger) -> Vec<(JobId, EndedJob)> {
        ledger
            .lock()
            .ended_jobs()
            .filter(|(job, ended)| self.is_unsent(*job, ended))
            .map(|(job, ended)| (job, ended.clone()))
            .collect()
    }

    /// Parses the record's lines: `to <since> <destination>`, `published <since> models`,
    /// `takes <model id> model`, `checkpoint <job id> <text>`, and `done <job id> <message>` or
    /// `never <job id> <message>`.
    fn decode(bytes: &[u8]) -> Self {
        let mut deliveries = Self::default();
        for line in std::str::from_utf8(bytes).unwrap_or_default().lines() {
            let Some((keyword, rest)) = line.split_once(' ') else {
                continue;
            };
            let Some((first, text)) = rest.split_once(' ') else {
                continue;
            };
            match (keyword, first.parse::<u64>(), first.parse::<Id<32>>()) {
                ("to", Ok(since), _) => {
                    (deliveries.since_unix_s, deliveries.destination) = (since, text.to_owned())
                }
                ("published", Ok(since), _) => deliveries.published_since_unix_s = Some(since),
                ("takes", _, Ok(model)) => drop(deliveries.models.insert(model.0)),
                ("checkpoint", _, Ok(job)) => {
                    drop(deliveries.checkpoints.insert(JobId(job.0), text.to_owned()))
                }
                ("done" | "never", _, Ok(job)) => drop(
                    deliveries
                        .outcomes
                        .insert(JobId(job.0), (keyword == "done", text.to_owned())),
                ),
                _ => {}
            }
        }
        deliveries
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let line = |text: &str| text.split_whitespace().collect::<Vec<_>>().join(" ");
        let mut out = format!("to {} {}\n", self.since_unix_s, line(&self.destination));
        if let Some(since) = self.published_since_unix_s {
            out += &format!("published {since} models\n");
        }
        for model in &self.models {
            out += &format!("takes {} model\n", Id(*model));
        }
        for (job, (is_delivered, text)) in &self.outcomes {
            let keyword = if *is_delivered { "done" } else { "never" };
            out += &format!("{keyword} {} {}\n", Id(job.0), line(text));
        }
        for (job, checkpoint) in &self.checkpoints {
            out += &format!("checkpoint {} {checkpoint}\n", Id(job.0));
        }
        out.into_bytes()
    }
}

/// Returns the job log event name for a finished delivery.
pub(crate) const fn event_name(is_delivered: bool) -> &'static str {
    if is_delivered {
        "verified"
    } else {
        "unverified"
    }
}

/// Returns the event name and message of a job's finished delivery, if one has been committed.
pub(crate) fn recorded_outcome(
    ledger: &SharedLedger,
    job: JobId,
) -> Option<(&'static str, String)> {
    Deliveries::read(ledger)
        .outcomes
        .remove(&job)
        .map(|(is_delivered, text)| (event_name(is_delivered), text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_delivery_record_round_trips() {
        let ended = [(1, true, "verified: key 0x1"), (2, false, "it reverted")];
        let ended = ended
            .map(|(job, is_delivered, text)| (JobId([job; 32]), (is_delivered, text.to_owned())));
        let deliveries = Deliveries {
            destination: "contract 0x5 on devnet".to_owned(),
            since_unix_s: 77,
            published_since_unix_s: Some(78),
            models: [[0xab; 32]].into(),
            outcomes: ended.into(),
            checkpoints: [(JobId([3; 32]), "two  spaces".to_owned())].into(),
        };
        assert_eq!(Deliveries::decode(&deliveries.encode()), deliveries);
        assert_eq!(Deliveries::decode(b""), Deliveries::default());
        // A stored record may list no models.
        let old_format_text = format!(
            "to 77 contract 0x5 on devnet\ndone {} verified: key 0x1\nnever {} it reverted\n",
            Id([1; 32]),
            Id([2; 32])
        );
        assert_eq!(
            Deliveries::decode(old_format_text.as_bytes()),
            Deliveries {
                models: BTreeSet::new(),
                checkpoints: BTreeMap::new(),
                published_since_unix_s: None,
                ..deliveries.clone()
            }
        );
        let with_unknown_lines = [
            &deliveries.encode()[..],
            b"later 7 x\ndone 00 x\nnonsense\n",
        ]
        .concat();
        assert_eq!(Deliveries::decode(&with_unknown_lines), deliveries);
        let multiline_destination = Deliveries {
            destination: "two\nlines".to_owned(),
            ..deliveries.clone()
        };
        assert_eq!(
            Deliveries::decode(&multiline_destination.encode()).destination,
            "two lines"
        );
    }
}
