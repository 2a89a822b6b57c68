//! Finds the stage behind a text that could not be proved, by running the text again on other nodes.
//!
//! A job's disputes catch a stage only through the states that it reports. A *rerun* needs only the
//! coordinator's own [record](super::provenance). It takes place after the job has failed, or after
//! scoring has [contradicted a token](draws), beside the witnesses' other work, and one text at a time.

pub(super) mod comparison;
pub(super) mod draws;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use obelysk_net::identity::NodeKeyId;
use obelysk_net::service::generate::Prompt;
use obelysk_net::watch::WatchExt as _;
use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::circuit::lists::{self, TokenMask};
use obelysk_wire::NodeState;
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use self::comparison::{RerunOutput, RerunPass, Witnesses, find_liar};
use self::draws::FalseDraw;
use super::events::Event;
use super::ids::{HostId, ModelId};
use super::provenance::Provenance;
use crate::accounts::Owner;
use crate::commands::{Command, SchedulerGate};
use crate::shared::Shared;

/// Number of witnesses that a stage may get. Two must agree, and the others replace those that fail.
const MAX_WITNESSES: usize = 4;
/// Time for which a job's rerun waits for witnesses. It outlasts a node's first exclusion.
const WITNESS_TIMEOUT: Duration = Duration::from_secs(120);
const WITNESS_POLL: Duration = Duration::from_secs(1);
/// Number of output values in the statements that wait for a rerun with their masks: 256 MiB.
pub(super) const MAX_RETAINED_VALUES: usize = 1 << 25;

/// The masks that a client states for its texts. An answer whose mask is missing is not checked.
pub(super) enum StatedMasks {
    /// Those of a single text, or none.
    Listed(Vec<TokenMask>),
    /// A job's statement, in which the masks are hundreds of times smaller.
    InStatement {
        statement: PublicInput,
        _memory: OwnedSemaphorePermit,
    },
}

impl StatedMasks {
    /// Retains a statement if it has masks, and there is memory for it.
    pub(super) fn of_job(shared: &Shared, statement: &PublicInput) -> Self {
        let values = u32::try_from(statement.output.len()).unwrap_or(u32::MAX);
        let budget = shared.generation.rerun_values.clone();
        match lists::has_masks(statement).then(|| budget.try_acquire_many_owned(values)) {
            Some(Ok(memory)) => Self::InStatement {
                statement: statement.clone(),
                _memory: memory,
            },
            _ => Self::Listed(Vec::new()),
        }
    }

    fn of_text(&self, index: usize) -> Vec<TokenMask> {
        match self {
            Self::Listed(masks) => masks.clone(),
            Self::InStatement { statement, .. } => {
                let mut lists = lists::decode(statement).into_iter().flatten();
                lists.nth(index).unwrap_or_default().masks
            }
        }
    }
}

/// Texts that may have come from stages.
pub(super) struct Rerun {
    pub(super) shared: Arc<Shared>,
    /// Names the texts' job or request in messages.
    pub(super) origin: String,
    pub(super) model: ModelId,
    pub(super) owner: Owner,
    pub(super) texts: Vec<Prompt>,
    pub(super) masks: StatedMasks,
}

impl Rerun {
    /// Sets the records of a job's texts aside. A message on the returned channel starts the rerun,
    /// and closing it drops them.
    pub(super) async fn prepare(self) -> oneshot::Sender<()> {
        let (on_failure, failure) = oneshot::channel();
        let mut records = self.take_records().await;
        self.shared.clone().spawn(async move {
            if failure.await.is_ok() {
                // A request that its client broke off may have ended after the job began.
                records.extend(self.take_records().await);
                self.queue(&records).await;
            }
        });
        on_failure
    }

    /// Reruns a text with a token that its lists contradict, if a stage chose that token. Otherwise
    /// the client has brought a false text.
    pub(super) fn start(shared: &Arc<Shared>, model: ModelId, owner: Owner, draw: FalseDraw) {
        let FalseDraw { text, index, masks } = draw;
        let rerun = Self {
            shared: shared.clone(),
            origin: "a scoring request".to_owned(),
            model,
            owner,
            texts: vec![text],
            masks: StatedMasks::Listed(masks),
        };
        shared.spawn(async move {
            let records = rerun.take_records().await;
            if records.iter().any(|record| record.has_chosen(index)) {
                rerun.queue(&records).await;
            }
        });
    }

    /// Examines records while this coordinator leads, unless too many others are waiting.
    async fn queue(&self, records: &[Provenance]) {
        if let Ok(_queued) = self.shared.generation.rerun_queue.try_acquire() {
            let mut gate = self.shared.gate.clone();
            tokio::select! {
                () = self.examine(records) => {}
                _ = gate.wait_until(|gate| matches!(gate, SchedulerGate::Closed(_))) => {}
            }
        }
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
        let origin = &self.origin;
        let deadline = Instant::now() + WITNESS_TIMEOUT;
        for record in records {
            if self.has_exposed_stage(record).await {
                continue;
            }
            let Some(candidates) = self.wait_for_witnesses(record, deadline).await else {
                tracing::warn!(origin, "too few nodes can rerun a text that was not proved");
                continue;
            };
            let _turn = generation.rerun_turn.lock().await;
            let masks = self.masks.of_text(record.index_in_job);
            let liar = find_liar(self, record, &masks, candidates.clone()).await;
            let witnesses = candidates.into_iter().flatten().collect();
            generation.send(Event::EndRerun(witnesses)).await;
            let Some(author) = liar.map(|stage| &record.authors[stage]) else {
                tracing::info!(origin, "a rerun found no stage at fault");
                continue;
            };
            let reason = format!(
                "segments {} to {} of a text of {origin}: two other nodes contradict its stage",
                author.segments.start,
                author.segments.end - 1
            );
            let command = Command::QuarantineNode {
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
