//! Serves a node's stage stream, which carries its pipeline-parallel generation traffic.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use obelysk_net::identity::Id;
use obelysk_net::service::score::{MAX_LISTS_BYTES, ScoredTokens};
use obelysk_net::service::stages::{FromNode, MAX_PASS_BYTES, MAX_PASS_ROWS, ToNode};
use obelysk_net::service::{self, ServiceError};
use obelysk_net::transport::quinn::{RecvStream, SendStream};
use obelysk_wire::MAX_MODELS;
use tokio::sync::mpsc;

use super::events::Event;
use super::host::{Host, frame_bytes};
use super::ids::{HostId, ModelId};
use super::routes::Latency;
use super::shape::ModelShape;
use crate::caller::NodeCaller;
use crate::commands::Command;
use crate::shared::Shared;

/// Serves a node's stage stream until it ends.
pub(crate) async fn serve(
    shared: &Arc<Shared>,
    caller: NodeCaller,
    send: &mut SendStream,
    recv: &mut RecvStream,
) -> Result<(), ServiceError> {
    let mut model_changes = shared.models.changes();
    service::accept(send).await?;
    let Some((
        FromNode::Offer {
            models,
            memory_bytes,
            weight_bytes,
            sequence_bytes,
            gpu_bytes,
            has_gpu,
            gpus,
            process,
            only_proves,
            generation,
        },
        _,
    )) = service::receive(recv, 0).await?
    else {
        return Err(ServiceError::Invalid("an offer was expected".to_owned()));
    };
    let models: BTreeMap<ModelId, Range<u32>> = models
        .into_iter()
        .take(MAX_MODELS)
        .map(|(id, cached)| (id.0, cached))
        .collect();
    let shapes = published_shapes(shared, &models).await;
    let description = Command::DescribeNode {
        node: caller.node,
        gpu_bytes: gpu_bytes.unwrap_or(0),
        gpus: gpus.unwrap_or(1),
    };
    let _ = shared.send_command(description).await;
    let speed = shared.ask(|reply| Command::GetNodeSpeed {
        node: caller.node,
        reply,
    });
    let speed = speed.await.unwrap_or(1);
    // The node with the least sequence memory limits the whole pipeline, so each node is assumed to
    // offer at least an eighth of its memory.
    let sequence_bytes = sequence_bytes.max(memory_bytes / 8);
    let (outbox, mut outgoing) = mpsc::unbounded_channel();
    let queued_bytes = Arc::new(AtomicUsize::new(0));
    let host = Host {
        latency: Latency {
            round_trip: caller.connection.rtt(),
            has_gpu,
        },
        caller,
        speed,
        memory_bytes,
        weight_bytes,
        sequence_bytes,
        process,
        gpus: gpus.unwrap_or(0),
        only_proves,
        generation,
        is_draining: false,
        queued_bytes: queued_bytes.clone(),
        models,
        last_frame_at: Instant::now(),
        outbox,
    };
    let id = shared.generation.allocate_host_id();
    shared
        .generation
        .send(Event::HostJoined {
            id,
            host: Box::new(host),
            shapes,
        })
        .await;
    let writer = async {
        loop {
            let (frame, payload) = tokio::select! {
                Some((frame, payload)) = outgoing.recv() => {
                    queued_bytes.fetch_sub(frame_bytes(&payload), Ordering::Relaxed);
                    (frame, payload)
                }
                Ok(()) = model_changes.changed() => (ToNode::ModelsChanged, Vec::new()),
                else => return Ok(()),
            };
            service::send(send, &frame, &payload).await?;
        }
    };
    let outcome = tokio::select! {
        outcome = writer => outcome,
        outcome = read_frames(shared, id, recv) => outcome,
    };
    shared.generation.send(Event::HostLeft(id)).await;
    outcome
}

async fn read_frames(
    shared: &Shared,
    host: HostId,
    recv: &mut RecvStream,
) -> Result<(), ServiceError> {
    while let Some((mut frame, length)) = service::receive_header::<FromNode>(recv).await? {
        let lists_bytes = ScoredTokens::payload_bytes(frame.scored_mut()) as u64;
        let limit = match &frame {
            FromNode::Output { model, .. }
            | FromNode::Rows { model, .. }
            | FromNode::Rerun { model, .. } => shape_of(shared, model).map_or(0, |shape| {
                (shape.largest_row_bytes() * MAX_PASS_ROWS) as u64
                    + lists_bytes.min(MAX_LISTS_BYTES)
            }),
            _ => 0,
        };
        if length > limit.min(MAX_PASS_BYTES) {
            return Err(ServiceError::Invalid(format!(
                "a payload of {length} bytes"
            )));
        }
        let mut payload = service::receive_payload(recv, length).await?;
        ScoredTokens::take_payload(frame.scored_mut(), &mut payload)?;
        shared
            .generation
            .send(Event::Frame {
                host,
                frame,
                payload,
            })
            .await;
    }
    Ok(())
}

/// Returns the shape of a model that the coordinator knows, unless its weights are hidden: nodes
/// receive hidden weights only when they are assigned work on them.
pub(super) fn shape_of(shared: &Shared, model: &Id<32>) -> Option<ModelShape> {
    let allows_hidden = shared.generates_hidden.load(Ordering::Relaxed);
    // Only a registration with hidden weights has an epoch.
    let registered = shared
        .checker
        .registration(&model.0)
        .filter(|registered| allows_hidden || !registered.has_hidden_weights())?;
    Some(ModelShape::from_registration(&registered))
}

/// Returns the shapes of the node's models that are published. These models are placed before any
/// request for them arrives.
async fn published_shapes(
    shared: &Shared,
    models: &BTreeMap<ModelId, Range<u32>>,
) -> Vec<(ModelId, ModelShape)> {
    let mut shapes = Vec::new();
    for model in models.keys() {
        if shared.models.manifest_of(*model).await.is_ok()
            && shared
                .models
                .load_registration(&shared.checker, *model)
                .await
                .is_ok()
        {
            shapes.extend(shape_of(shared, &Id(*model)).map(|shape| (*model, shape)));
        }
    }
    shapes
}
