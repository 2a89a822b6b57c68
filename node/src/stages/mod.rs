//! Runs this node's stage of a pipeline-parallel generation: it loads the layers that the
//! coordinator places on it, and runs token rows through them.
//!
//! Of several nodes in a process, [one](members) generates, on the GPUs of all.
//!
//! Resident weights outlive a connection. Sequences do not, because the coordinator assigns their
//! numbers.

mod drain;
mod error;
mod gpus;
mod group_states;
mod host;
mod loader;
mod members;
mod pass;
mod reruns;
mod runner;
mod stage_set;
mod stream;
mod weights;

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use obelysk_net::service::score::ScoredTokens;
use obelysk_net::service::stages::{FromNode, UPLOAD_SERVICE, Upload};
use obelysk_net::service::{self, ServiceError};
use obelysk_runtime::inference::products::attach_for_node;
use quinn::Connection;
use tokio::sync::mpsc;

use crate::model_cache::{ModelCache, PinnedSegment};
use crate::worker::Activity;
use crate::worker::cache::BlobCache;
pub(crate) use drain::StageDrain;
use error::StageError;
use gpus::StageGpus;
pub use host::StageHost;
pub(crate) use host::StageNode;
pub(crate) use members::Withdrawal;
use obelysk_net::error::TransportError;
use obelysk_net::identity::Id;
use obelysk_runtime::models::model_folder::ModelFolder;
pub(crate) use stream::StageService;
use weights::WeightCache;

/// Minimum time between two heartbeats.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

type ModelId = [u8; 32];

/// The state that a node's stages share for the lifetime of one connection.
#[derive(Clone)]
pub(crate) struct StageSession {
    pub(crate) node: StageNode,
    pub(crate) connection: Connection,
    pub(crate) model_cache: Option<Arc<ModelCache>>,
    pub(crate) activity: Activity,
    /// The inputs of the process's work items.
    pub(crate) blob_cache: Arc<Mutex<BlobCache>>,
}

/// One stream's context, shared by the loader task and the runner thread.
struct StageContext {
    session: StageSession,
    gpus: Arc<StageGpus>,
    /// The weights in host memory, of the stages that run on the CPU.
    weights: Arc<WeightCache>,
    /// Host memory for KV caches and saved activations.
    sequence_bytes: u64,
}

/// The queue of frames for the coordinator. Its length is bounded by the coordinator's requests and
/// by [`HEARTBEAT_INTERVAL`].
struct Outbox {
    frames: mpsc::UnboundedSender<(FromNode, Vec<u8>)>,
    activity: Activity,
    last_heartbeat: Mutex<Instant>,
}

impl Outbox {
    /// Queues a frame. If the stream has ended, the frame is discarded.
    fn send(&self, mut frame: FromNode, mut payload: Vec<u8>) {
        ScoredTokens::append_payload(frame.scored_mut(), &mut payload);
        self.activity.touch();
        let _ = self.frames.send((frame, payload));
    }

    fn report_failure(&self, model: Id<32>, error: &StageError) {
        let reason = error.to_string();
        tracing::warn!(%model, reason, "this node cannot generate with the model");
        self.send(FromNode::Failed { model, reason }, Vec::new());
    }

    /// Reports to the coordinator that work is advancing. Returns whether the stream is still open.
    fn send_heartbeat(&self) -> bool {
        let mut last_heartbeat = self
            .last_heartbeat
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        if last_heartbeat.elapsed() >= HEARTBEAT_INTERVAL {
            *last_heartbeat = Instant::now();
            self.send(FromNode::Working, Vec::new());
        }
        !self.frames.is_closed()
    }
}

impl StageContext {
    fn folder(&self, model: &Id<32>) -> Result<Arc<ModelFolder>, StageError> {
        let mut folders = self
            .session
            .node
            .host
            .folders
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        if !folders.contains_key(&model.0) {
            folders.extend(
                self.session
                    .model_cache
                    .iter()
                    .filter_map(|model_cache| model_cache.folder(&model.0))
                    .map(|folder| (model.0, Arc::new(attach_for_node(folder)))),
            );
        }
        folders
            .get(&model.0)
            .cloned()
            .ok_or(StageError::UnknownModel)
    }

    /// Fetches a segment's files if the model is not local. They stay on disk as long as the result
    /// lives.
    async fn fetch_segment(
        &self,
        model: &Id<32>,
        segment: u32,
        outbox: &Outbox,
    ) -> Result<Option<PinnedSegment>, TransportError> {
        let Some(model_cache) = &self.session.model_cache else {
            return Ok(None);
        };
        model_cache
            .acquire(&self.session.connection, (model.0, segment), &|_| {
                outbox.send_heartbeat()
            })
            .await
    }

    async fn upload(&self, header: &Upload, bytes: &[u8]) -> Result<(), ServiceError> {
        let (mut send, mut recv) = service::open(&self.session.connection, UPLOAD_SERVICE).await?;
        service::send(&mut send, header, bytes).await?;
        // The coordinator ends the stream when it is done with the upload.
        service::receive::<()>(&mut recv, 0).await.map(drop)
    }
}
