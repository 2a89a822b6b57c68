//! Finds the stage behind a text that could not be proved, by running the text again on other nodes.
//!
//! A job's disputes catch a stage only through the states that it reports. A *rerun* needs only the
//! coordinator's own [record](super::provenance). It takes place after the job has failed, beside
//! the witnesses' other work, and one text at a time.

pub(super) mod comparison;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use obelysk_coordinator_core::JobId;
use obelysk_net::identity::NodeKeyId;
use obelysk_net::watch::WatchExt as _;
use obelysk_protocol::wire::NodeState;
use tokio::sync::oneshot;

use self::comparison::{RerunOutput, RerunPass, Witnesses, find_liar};
use super::events::Event;
use super::ids::{HostId, ModelId};
use super::provenance::{JobText, Provenance};
use crate::accounts::Owner;
use crate::commands::{Command, SchedulerGate};
use crate::shared::Shared;

/// Number of witnesses that a stage may get. Two must agree, and the others replace those that fail.
const MAX_WITNESSES: usize = 4;
/// Time for which a job's rerun waits for witnesses. It outlasts a node's first exclusion.
const WITNESS_TIMEOUT: Duration = Duration::from_secs(120);
const WITNESS_POLL: Duration = Duration::from_secs(1);

/// A job whose texts may have come from stages.
pub(super) struct Rerun {
    pub(super) shared: Arc<Shared>,
    pub(super) job: JobId,
    pub(super) model: ModelId,
    pub(super) owner: Owner,
    pub(super) texts: Vec<JobText>,
}

impl Rerun {
    /// Sets the records of the job's texts aside. A message on the returned channel starts the rerun,
    /// and closing it drops them.
    pub(super) async fn prepare(self) -> oneshot::Sender<()> {
        let (on_failure, failure) = oneshot::channel();
        let mut records = self.take_records().await;
        self.shared.clone().spawn(async move {
            if failure.await.is_ok()
                && let Ok(_queued) = self.shared.generation.rerun_queue.try_acquire()
            {
                // A request that its client broke off may have ended after the job began.
                records.extend(self.take_records().await);
                let mut gate = self.shared.gate.clone();
                tokio::select! {
                    () = self.examine(&records) => {}
                    _ = gate.wait_until(|gate| matches!(gate, SchedulerGate::Closed(_))) => {}
                }
            }
        });
        on_failure
    }

    async fn take_records(&self) -> Vec<Provenance> {
        let (reply, records) = oneshot::channel();
        let event = Event::TakeRecords {
            model: self.model,
            owner: self.owner,
            texts: self.texts.clone(),
            reply,
        };
        self.shared.generation.send(event).await;
        records.await.unwrap_or_default()
    }

    async fn examine(&self, records: &[Provenance]) {
        let generation = &self.shared.generation;
        let job = self.job;
        let deadline = Instant::now() + WITNESS_TIMEOUT;
        for record in records {
            if self.has_exposed_stage(record).await {
                continue;
            }
            let Some(candidates) = self.wait_for_witnesses(record, deadline).await else {
                tracing::warn!(%job, "too few nodes can rerun a text that was not proved");
                continue;
            };
            let _turn = generation.rerun_turn.lock().await;
            let liar = find_liar(self, record, candidates.clone()).await;
            let witnesses = candidates.into_iter().flatten().collect();
            generation.send(Event::EndRerun(witnesses)).await;
            let Some(author) = liar.map(|stage| &record.authors[stage]) else {
                tracing::info!(%job, "a rerun found no stage at fault");
                continue;
            };
            let reason = format!(
                "segments {} to {} of a text of job {job}: two other nodes contradict its stage",
                author.segments.start,
                author.segments.end - 1
            );
            let command = Command::QuarantineStage {
                key: author.node,
                reason,
                generated_at: record.recorded_at,
            };
            let _ = self.shared.send_command(command).await;
        }
    }

    /// Returns whether one of the stages is quarantined already, which explains the failure.
    async fn has_exposed_stage(&self, record: &Provenance) -> bool {
        let states = self.shared.ask(|reply| Command::GetNodeStates { reply });
        states.await.is_some_and(|states| {
            let is_exposed = |node| matches!(states.get(node), Some((NodeState::Quarantined, _)));
            record.authors.iter().any(|author| is_exposed(&author.node))
        })
    }

    /// Returns two or more witnesses for each stage. After the deadline, two for any stage will do,
    /// because one confirms an honest stage, and a liar that has left has the most.
    async fn wait_for_witnesses(
        &self,
        record: &Provenance,
        deadline: Instant,
    ) -> Option<Vec<VecDeque<HostId>>> {
        loop {
            let (reply, nodes) = oneshot::channel();
            let model = self.model;
            let event = Event::ListWitnesses {
                model,
                rows: record.rows,
                reply,
            };
            self.shared.generation.send(event).await;
            let candidates = assign_witnesses(record, &nodes.await.ok()?);
            if candidates.iter().all(|own| own.len() >= 2) {
                return Some(candidates);
            }
            if Instant::now() > deadline {
                return candidates
                    .iter()
                    .any(|own| own.len() >= 2)
                    .then_some(candidates);
            }
            tokio::time::sleep(WITNESS_POLL).await;
        }
    }
}

/// Lists other nodes for each stage. Each list begins at another node, which spreads the weights.
fn assign_witnesses(record: &Provenance, nodes: &[(HostId, NodeKeyId)]) -> Vec<VecDeque<HostId>> {
    let stages = record.authors.iter().enumerate();
    stages
        .map(|(stage, author)| {
            let rotated = nodes.iter().cycle().skip(stage).take(nodes.len());
            let others = rotated.filter(|(_, key)| *key != author.node);
            others.map(|(id, _)| *id).take(MAX_WITNESSES).collect()
        })
        .collect()
}

impl Witnesses for Rerun {
    async fn run(&self, pass: RerunPass) -> Option<RerunOutput> {
        let (reply, output) = oneshot::channel();
        let model = self.model;
        let event = Event::Rerun { model, pass, reply };
        self.shared.generation.send(event).await;
        output.await.ok()
    }
}
