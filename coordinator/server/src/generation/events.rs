//! Defines the events that streams send to the generation task, and the handle that takes them.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use obelysk_coordinator_core::NodeId;
use obelysk_net::identity::NodeKeyId;
use obelysk_net::service::generate::{Prompt, Update};
use obelysk_net::service::placement::Share;
use obelysk_net::service::stages::FromNode;
use obelysk_protocol::circuit::lists::TokenMask;
use tokio::sync::{Semaphore, mpsc, oneshot};

use super::billing::BilledTexts;
use super::export::{CachedState, ExportRequest, UploadGrant};
use super::fairness::Account;
use super::host::Host;
use super::ids::{HostId, ModelId};
use super::provenance::Provenance;
use super::requests::Client;
use super::rerun::comparison::{RerunOutput, RerunPass};
use super::shape::ModelShape;
use crate::accounts::Owner;

#[derive(Debug)]
pub(super) enum Event {
    /// A node opened its stream. `shapes` are the shapes of its published models.
    HostJoined {
        id: HostId,
        host: Box<Host>,
        shapes: Vec<(ModelId, ModelShape)>,
    },
    HostLeft(HostId),
    /// A message arrived on a node's stage stream.
    Frame {
        host: HostId,
        frame: FromNode,
        payload: Vec<u8>,
    },
    /// A client requests completions.
    Generate {
        model: ModelId,
        shape: ModelShape,
        client: Client,
        prompts: Vec<Prompt>,
    },
    /// A client, which is known by its channel, sent the masks of its next tokens.
    Masks {
        model: ModelId,
        client: mpsc::UnboundedSender<Update>,
        masks: Vec<TokenMask>,
    },
    /// A proof job asks for the hidden states that generation has already computed.
    Export {
        model: ModelId,
        account: Account,
        request: ExportRequest,
    },
    /// A node needs a state that only its stage has.
    Fetch {
        state: CachedState,
        request: ExportRequest,
    },
    /// A node begins to upload a forward result.
    ClaimUpload {
        model: ModelId,
        export: u64,
        node: NodeId,
        segment: u32,
        reply: oneshot::Sender<Option<UploadGrant>>,
    },
    /// A job takes the records of what the stages answered for its texts.
    TakeRecords {
        model: ModelId,
        owner: Owner,
        texts: Vec<Prompt>,
        reply: oneshot::Sender<Vec<Provenance>>,
    },
    /// Requests the nodes that can rerun a text of this many rows.
    ListWitnesses {
        model: ModelId,
        rows: usize,
        reply: oneshot::Sender<Vec<(HostId, NodeKeyId)>>,
    },
    /// Sends a witness a pass. If it fails, `reply` is dropped.
    Rerun {
        model: ModelId,
        pass: RerunPass,
        reply: oneshot::Sender<RerunOutput>,
    },
    /// Lets these witnesses drop a rerun's sequences.
    EndRerun(Vec<HostId>),
    /// Requests the segments that each node holds of each model.
    Shares(oneshot::Sender<Vec<Share>>),
}

/// Handle of the generation task, which ends when the handle is dropped.
#[derive(Debug)]
pub(crate) struct Generation {
    pub(super) events: mpsc::Sender<Event>,
    pub(super) next_host_id: AtomicU64,
    /// The states that stages have cached for recent jobs, newest first.
    pub(super) cached_states: Mutex<VecDeque<CachedState>>,
    pub(super) billed_texts: Arc<Mutex<BilledTexts>>,
    /// Has a permit for each failed job that may wait for its rerun.
    pub(super) rerun_queue: Semaphore,
    /// Has a permit for each value of the statements that are retained for their masks.
    pub(super) rerun_values: Arc<Semaphore>,
    /// Held while a text is rerun.
    pub(super) rerun_turn: tokio::sync::Mutex<()>,
}

impl Generation {
    pub(super) fn allocate_host_id(&self) -> HostId {
        HostId(self.next_host_id.fetch_add(1, Ordering::Relaxed))
    }

    /// Sends an event to the task. If the task has ended, the event's channels close, which their
    /// receivers notice.
    pub(super) async fn send(&self, event: Event) {
        let _ = self.events.send(event).await;
    }
}
