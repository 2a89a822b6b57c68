//! Serves a node's stage stream. An offer lasts as long as its stream, so the stream is opened again
//! when the node takes over generation, or when its GPUs change.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use obelysk_net::service::stages::{FromNode, MAX_PASS_BYTES, SERVICE, ToNode};
use obelysk_net::service::{self, ServiceError};
use obelysk_wire::BlobRef;
use quinn::RecvStream;
use tokio::sync::{Notify, mpsc};
use tokio::task::spawn_blocking;

use super::drain::DRAIN_TIMEOUT;
use super::members::{Role, Withdrawal};
use super::weights::WeightCache;
use super::{ModelId, Outbox, StageContext, StageDrain, StageSession, loader, reruns, runner};
use crate::resources::ProcessResources;
use obelysk_net::identity::Id;

/// Pause before a stage stream that ended is opened again.
const REOPEN_PAUSE: Duration = Duration::from_secs(5);
/// Interval at which the generating node checks that it may still use its GPUs.
const REVIEW_INTERVAL: Duration = Duration::from_millis(250);

/// The stage streams of one connection.
pub(crate) struct StageService {
    pub(crate) session: StageSession,
    pub(crate) drain: StageDrain,
    pub(crate) models: Vec<ModelId>,
    /// Notified when the node should look for new models.
    pub(crate) models_changed: Arc<Notify>,
}

/// The reason why a stream ended without an error.
enum StreamEnd {
    Closed,
    /// The node has another offer to make.
    Outdated,
    /// The coordinator needs the node's stage no longer, or wants another node to take over.
    Dismissed,
}

impl StageService {
    /// Serves the coordinator as long as the connection lasts.
    pub(crate) async fn serve(self) {
        let mut role = None;
        loop {
            let outcome = self.serve_stream(&mut role).await;
            self.drain.set_serving(false);
            match outcome {
                _ if self.session.connection.close_reason().is_some() => return,
                Ok(StreamEnd::Outdated) if !self.drain.is_requested() => continue,
                Ok(StreamEnd::Dismissed) if !self.drain.is_requested() => {
                    role = None;
                    continue;
                }
                Err(error) => tracing::warn!(%error, "the stage stream failed; it is opened again"),
                Ok(_) => {}
            }
            role = None;
            tokio::select! {
                () = tokio::time::sleep(REOPEN_PAUSE) => {}
                () = self.drain.requested() => return,
            }
        }
    }

    fn may_generate(&self) -> bool {
        let host = &self.session.node.host;
        let lacks_gpus = host.gpu_only && host.members.available().is_empty();
        !self.drain.is_requested() && !lacks_gpus
    }

    /// Opens the stage stream, announces this node's models and memory, and dispatches the
    /// coordinator's frames until the stream ends.
    async fn serve_stream(&self, role: &mut Option<Role>) -> Result<StreamEnd, ServiceError> {
        let node = &self.session.node;
        let (mut send, mut recv) = service::open(&self.session.connection, SERVICE).await?;
        // A model may have been published before this stream existed to receive the notification.
        self.models_changed.notify_one();
        *role = (role.take())
            .or_else(|| node.host.members.try_take_role(&node.name))
            .filter(|_| self.may_generate());
        let generates = role.is_some();
        let context = Arc::new(self.context(generates));
        service::send(&mut send, &self.offer(&context, generates), &[]).await?;
        let (frames, mut outgoing) = mpsc::unbounded_channel();
        let outbox = Arc::new(Outbox {
            frames,
            activity: self.session.activity.clone(),
            last_heartbeat: Mutex::new(Instant::now()),
        });
        let writer = async {
            while let Some((frame, payload)) = outgoing.recv().await {
                service::send(&mut send, &frame, &payload).await?;
            }
            Ok::<_, ServiceError>(StreamEnd::Closed)
        };
        Ok(tokio::select! {
            outcome = writer => outcome?,
            outcome = self.read_frames(&mut recv, &context, &outbox) => outcome?,
            () = self.watch_gpus(&context, &outbox) => StreamEnd::Outdated,
            taken = node.host.members.take_role(&node.name), if !generates && self.may_generate() => {
                *role = Some(taken);
                StreamEnd::Outdated
            }
        })
    }

    /// Tells the coordinator when this node drains, or another withdraws its GPUs. Completes when the
    /// stream must end without waiting for the coordinator any longer.
    async fn watch_gpus(&self, context: &StageContext, outbox: &Outbox) {
        let node = &self.session.node;
        let mut draining_since: Option<Instant> = None;
        while draining_since.is_none_or(|since| since.elapsed() < DRAIN_TIMEOUT) {
            tokio::select! {
                () = tokio::time::sleep(REVIEW_INTERVAL) => {}
                () = self.drain.requested(), if draining_since.is_none() => {}
            }
            let mut withdrawal = self.drain.is_requested().then_some(Withdrawal::Orderly);
            withdrawal.iter().for_each(|how| node.withdraw(*how));
            if !context.gpus.members.is_empty() {
                let host = node.host.clone();
                let gpus = context.gpus.clone();
                let review = spawn_blocking(move || host.review(&gpus)).await;
                withdrawal = withdrawal.max(review.ok().flatten());
            }
            match withdrawal {
                Some(Withdrawal::Abrupt) => return,
                Some(Withdrawal::Orderly) if draining_since.is_none() => {
                    outbox.send(FromNode::Draining, Vec::new());
                    draining_since = Some(Instant::now());
                }
                _ => {}
            }
        }
    }

    /// Returns the context of a stream. A node that does not generate retains no weights, even if it is
    /// given a stage.
    fn context(&self, generates: bool) -> StageContext {
        let session = self.session.clone();
        let host = &self.session.node.host;
        if generates {
            StageContext {
                session,
                gpus: host.open_gpus(self.session.node.index),
                weights: host.weights.clone(),
                sequence_bytes: host.resources.sequence_bytes(),
            }
        } else {
            StageContext {
                session,
                gpus: Arc::default(),
                weights: Arc::new(WeightCache::new(ProcessResources::new(0, 1))),
                sequence_bytes: host.resources.node_sequence_bytes(),
            }
        }
    }

    fn offer(&self, context: &StageContext, generates: bool) -> FromNode {
        let node = &self.session.node;
        let on_disk = |model: &ModelId| {
            let cache = self.session.model_cache.as_ref();
            let range = cache.map_or(0..0, |cache| cache.longest_cached_range(model));
            (Id(*model), range)
        };
        let own_gpus = node.gpu_budgets();
        let generation = context.gpus.memory();
        FromNode::Offer {
            models: self.models.iter().map(on_disk).collect(),
            memory_bytes: node.host.resources.node_memory_bytes(),
            weight_bytes: u64::from(generates) * node.host.offered_weight_bytes(&context.gpus),
            sequence_bytes: context.sequence_bytes,
            gpu_bytes: (own_gpus.iter().map(|bytes| *bytes as u64)).reduce(u64::saturating_add),
            has_gpu: generation.is_some(),
            gpus: u16::try_from(own_gpus.len())
                .ok()
                .filter(|count| *count > 0),
            process: node.host.process_id,
            only_proves: !generates,
            generation,
        }
    }

    /// Passes the coordinator's frames to the loader and the runners.
    async fn read_frames(
        &self,
        recv: &mut RecvStream,
        context: &Arc<StageContext>,
        outbox: &Arc<Outbox>,
    ) -> Result<StreamEnd, ServiceError> {
        let orders = loader::start(context.clone(), outbox.clone());
        let commands = runner::start(context.clone(), outbox.clone());
        let mut reruns = None;
        // The loader and the runner end only after their channels are dropped, so sending cannot
        // fail.
        while let Some((frame, payload)) = service::receive(recv, MAX_PASS_BYTES).await? {
            match frame {
                ToNode::ModelsChanged => self.models_changed.notify_one(),
                ToNode::Load {
                    model,
                    order,
                    segments,
                    resident,
                } => {
                    let _ = orders.send(loader::LoadOrder::new(model, order, segments, resident));
                }
                ToNode::Fetch {
                    model,
                    export,
                    digest,
                    length,
                } => {
                    let blob = BlobRef {
                        digest: digest.0,
                        length,
                    };
                    tokio::spawn(context.clone().upload_cached(model, export, blob));
                }
                // The runner may be busy until after the job's first item has started.
                ToNode::Admit { model, text } => {
                    let folder = context.folder(&model).ok();
                    if let Some(products) = folder.and_then(|folder| folder.products()) {
                        products.admit(&text.0);
                    }
                }
                ToNode::Drained => return Ok(StreamEnd::Dismissed),
                frame @ (ToNode::Rerun { .. } | ToNode::EndRerun) => {
                    let start = || reruns::start(context.clone(), outbox.clone());
                    let _ = reruns.get_or_insert_with(start).send((frame, payload));
                }
                frame => {
                    if matches!(frame, ToNode::Run { .. }) {
                        self.drain.set_serving(true);
                    }
                    let _ = commands.send((frame, payload));
                }
            }
        }
        Ok(StreamEnd::Closed)
    }
}
