//! Holds the coordinator's record of a node with an open stage stream, called a *host*.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use obelysk_net::identity::Id;
use obelysk_net::service::stages::{GenerationMemory, ToNode};
use tokio::sync::mpsc;

use super::ids::{HostId, ModelId};
use super::routes::Latency;
use crate::caller::NodeCaller;

/// Queued bytes from which a node gets no more mirrored rows: two full passes of a 70B model.
const MAX_QUEUED_BYTES: usize = 32 << 20;

/// A node with an open stage stream.
#[derive(Debug)]
pub(super) struct Host {
    pub(super) caller: NodeCaller,
    /// The node's calibrated speed, which is meaningful only relative to other nodes.
    pub(super) speed: u64,
    pub(super) memory_bytes: u64,
    /// Memory that the node offers for model weights.
    pub(super) weight_bytes: u64,
    /// Memory that the node offers for its sequences' KV caches and saved hidden states.
    pub(super) sequence_bytes: u64,
    /// The node's process, if that has several nodes.
    pub(super) process: Option<Id<16>>,
    /// The number of GPUs on which the node proves.
    pub(super) gpus: u16,
    /// Whether the node wants no stage.
    pub(super) only_proves: bool,
    /// The GPUs on which it generates, if any.
    pub(super) generation: Option<GenerationMemory>,
    pub(super) latency: Latency,
    /// Whether the node is shutting down, and waits for its requests to move.
    pub(super) is_draining: bool,
    /// The size of the frames in the outbox.
    pub(super) queued_bytes: Arc<AtomicUsize>,
    /// The node's models, each with the segments that it had on disk when it connected.
    pub(super) models: BTreeMap<ModelId, Range<u32>>,
    /// The time at which the node last sent a frame.
    pub(super) last_frame_at: Instant,
    /// Frames to send. The protocol bounds the queue, because a stage has one pass in flight.
    pub(super) outbox: mpsc::UnboundedSender<(ToNode, Vec<u8>)>,
}

impl Host {
    /// Returns whether two nodes are in one process, and so have the same files and cached states.
    pub(super) fn shares_process(&self, other: &Self) -> bool {
        self.process.is_some() && self.process == other.process
    }

    /// Returns the most GPUs that one of the node's passes can occupy at once. It is believed no more
    /// than the connected nodes of its process have.
    pub(super) fn generation_gpus(&self, hosts: &Hosts) -> u16 {
        let process = hosts.values().filter(|other| self.shares_process(other));
        let connected = process.map(|node| node.gpus).fold(0, u16::saturating_add);
        let claimed = self.generation.map_or(1, |memory| memory.gpus);
        claimed.min(connected.max(self.gpus)).max(1)
    }

    /// Queues a frame. If the stream has ended, its end is reported separately.
    pub(super) fn send(&self, frame: ToNode, payload: Vec<u8>) {
        self.queued_bytes
            .fetch_add(frame_bytes(&payload), Ordering::Relaxed);
        let _ = self.outbox.send((frame, payload));
    }

    /// Returns whether the node reads too slowly to be sent anything optional.
    pub(super) fn is_congested(&self) -> bool {
        self.queued_bytes.load(Ordering::Relaxed) >= MAX_QUEUED_BYTES
    }

    pub(super) fn measure_round_trip(&mut self) {
        self.latency.round_trip = self.latency.round_trip.min(self.caller.connection.rtt());
    }
}

pub(super) const fn frame_bytes(payload: &[u8]) -> usize {
    size_of::<ToNode>() + payload.len()
}

pub(super) type Hosts = BTreeMap<HostId, Host>;
