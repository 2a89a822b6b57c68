//! Loads the segments that are placed on this node: onto its disk, and into memory once the model generates.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use obelysk_net::service::stages::FromNode;
use tokio::sync::mpsc;

use super::{Link, Outbox};
use crate::identity::Id;

/// An order to load, and how far it has come.
#[derive(Debug)]
pub(super) struct Order {
    model: Id<32>,
    number: u64,
    segments: Range<u32>,
    /// Whether to read the next segment into memory. It turns false when one does not fit.
    wants_resident: bool,
    done: u32,
    resident: u32,
}

impl Order {
    pub(super) const fn new(model: Id<32>, number: u64, segments: Range<u32>, wants_resident: bool) -> Self {
        Self { model, number, segments, wants_resident, done: 0, resident: 0 }
    }
}

/// Starts the task, which ends after the sender is dropped. It is never aborted, as that would leave a commitment running unguarded.
pub(super) fn start(link: Arc<Link>, outbox: Arc<Outbox>) -> mpsc::UnboundedSender<Order> {
    let (sender, mut arriving) = mpsc::unbounded_channel::<Order>();
    tokio::spawn(async move {
        let mut orders: VecDeque<Order> = VecDeque::new();
        while !arriving.is_closed() {
            if orders.is_empty() || !arriving.is_empty() {
                let Some(order) = arriving.recv().await else { return };
                orders.retain(|earlier| earlier.model != order.model);
                orders.push_back(order);
            } else if let Some(mut order) = orders.pop_front().filter(|order| (order.done as usize) < order.segments.len()) {
                match load_next(&link, &outbox, &mut order).await {
                    Ok(()) => orders.push_back(order),
                    Err(reason) => outbox.fail(order.model, reason),
                }
            }
        }
    });
    sender
}

async fn load_next(link: &Arc<Link>, outbox: &Outbox, order: &mut Order) -> Result<(), String> {
    let segment = order.segments.start + order.done;
    let model = order.model;
    // Fetching ahead must not evict other segments from a small disk; the segment is then fetched when it is used.
    let has_room = link.library.as_ref().is_some_and(|library| library.has_room_for((model.0, segment)));
    let folder = link.folder(&model)?;
    order.wants_resident &= link.host.weights.limit_for(&folder) > 0;
    let needs_reading = order.wants_resident && link.host.weights.get(&model.0, segment).is_none();
    let held = if has_room || needs_reading { link.fetch(&model, segment, outbox).await } else { Ok(None) };
    let held = held.map_err(|error| error.to_string())?;
    if needs_reading {
        let host = link.host.clone();
        let stage = order.segments.clone();
        let read = tokio::task::spawn_blocking(move || host.weights.load(&folder, segment, &stage).map(drop)).await;
        let read = read.map_err(|error| error.to_string())?;
        read.inspect_err(|_| held.iter().for_each(|held| held.doubt())).map_err(|error| error.to_string())?;
    }
    order.wants_resident &= link.host.weights.get(&model.0, segment).is_some();
    order.resident += u32::from(order.wants_resident);
    order.done += 1;
    outbox.send(FromNode::Loading { model, order: order.number, done: order.done, resident: order.resident }, Vec::new());
    Ok(())
}
