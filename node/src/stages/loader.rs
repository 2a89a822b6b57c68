//! Loads the model segments that the coordinator places on this node: onto its disk, and into
//! the memory of its GPUs or of the host ("resident") once the model is used for generation.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use obelysk_net::service::stages::FromNode;
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;

use super::gpus::GpuStage;
use super::{HEARTBEAT_INTERVAL, Outbox, StageContext, StageError, weights};
use obelysk_net::identity::Id;
use obelysk_runtime::models::model_folder::ModelFolder;

/// A request to load a range of segments, with its progress.
#[derive(Debug)]
pub(super) struct LoadOrder {
    model: Id<32>,
    /// The coordinator's id of this order, repeated in progress reports.
    number: u64,
    segments: Range<u32>,
    /// Whether to read the next segment into memory. It turns false when one does not fit.
    wants_resident: bool,
    /// Number of segments processed so far.
    processed_count: u32,
    /// Number of processed segments that are in memory.
    resident_count: u32,
}

impl LoadOrder {
    pub(super) const fn new(
        model: Id<32>,
        number: u64,
        segments: Range<u32>,
        wants_resident: bool,
    ) -> Self {
        Self {
            model,
            number,
            segments,
            wants_resident,
            processed_count: 0,
            resident_count: 0,
        }
    }
}

/// Starts the loader task, which ends after the sender is dropped. It is never aborted, as that
/// would leave a commitment running without its guard.
pub(super) fn start(
    context: Arc<StageContext>,
    outbox: Arc<Outbox>,
) -> mpsc::UnboundedSender<LoadOrder> {
    let (sender, mut incoming_orders) = mpsc::unbounded_channel::<LoadOrder>();
    tokio::spawn(async move {
        let mut orders: VecDeque<LoadOrder> = VecDeque::new();
        while !incoming_orders.is_closed() {
            if orders.is_empty() || !incoming_orders.is_empty() {
                let Some(order) = incoming_orders.recv().await else {
                    return;
                };
                orders.retain(|earlier| earlier.model != order.model);
                orders.push_back(order);
            } else if let Some(mut order) = orders
                .pop_front()
                .filter(|order| (order.processed_count as usize) < order.segments.len())
            {
                match load_next_segments(&context, &outbox, &mut order).await {
                    Ok(()) => orders.push_back(order),
                    Err(error) => outbox.report_failure(order.model, &error),
                }
            }
        }
    });
    sender
}

/// The memory into which a segment has to be read.
enum Destination {
    /// None, because the segment is not wanted in memory or cannot be kept there.
    Disk,
    /// None, because the segment is already where it runs.
    AlreadyResident,
    Gpu(GpuStage),
    Host,
}

impl Destination {
    /// Finds the destination of a segment of `stage` that should be resident. Blocking.
    fn find(
        context: &StageContext,
        folder: &ModelFolder,
        stage: Range<u32>,
        segment: u32,
    ) -> Result<Self, StageError> {
        let stage = stage.start as usize..stage.end as usize;
        let descriptor = &folder.registered.descriptor;
        Ok(match context.gpus.place(folder.id, descriptor, stage)? {
            Some(gpus) if gpus.is_resident(segment as usize) => Self::AlreadyResident,
            Some(gpus) => Self::Gpu(gpus),
            None if context.weights.limit_for(folder) == 0 => Self::Disk,
            None if context.weights.get(&folder.id, segment).is_some() => Self::AlreadyResident,
            None => Self::Host,
        })
    }

    /// Reads the segment, and returns whether it is then resident. Blocking.
    fn load(
        self,
        context: &StageContext,
        folder: &ModelFolder,
        stage: &Range<u32>,
        segment: u32,
    ) -> Result<bool, StageError> {
        match self {
            Self::Disk => Ok(false),
            Self::AlreadyResident => Ok(true),
            Self::Gpu(gpus) => context
                .gpus
                .load(&gpus, &weights::open(folder)?, segment as usize),
            Self::Host => {
                context.weights.load(folder, segment, stage)?;
                Ok(context.weights.get(&folder.id, segment).is_some())
            }
        }
    }
}

/// One segment of an order.
struct SegmentLoad {
    model: Id<32>,
    stage: Range<u32>,
    segment: u32,
    wants_resident: bool,
}

/// Loads the order's next segments, and reports the progress. Every node of the process has memory
/// to load one, so a stage loads that many side by side.
async fn load_next_segments(
    context: &Arc<StageContext>,
    outbox: &Arc<Outbox>,
    order: &mut LoadOrder,
) -> Result<(), StageError> {
    let nodes = context.session.node.host.resources.nodes();
    let count = if order.wants_resident { nodes } else { 1 };
    let start = |segment| {
        let load = SegmentLoad {
            model: order.model,
            stage: order.segments.clone(),
            segment,
            wants_resident: order.wants_resident,
        };
        tokio::spawn(load.run(context.clone(), outbox.clone()))
    };
    let remaining = order.segments.clone().skip(order.processed_count as usize);
    let loads: Vec<_> = remaining.take(count as usize).map(start).collect();
    for load in loads {
        order.wants_resident &= load.await??;
        order.resident_count += u32::from(order.wants_resident);
        order.processed_count += 1;
        let progress = FromNode::Loading {
            model: order.model,
            order: order.number,
            done: order.processed_count,
            resident: order.resident_count,
            gpus: context.gpus.gpus_holding(&order.model.0),
        };
        outbox.send(progress, Vec::new());
    }
    Ok(())
}

impl SegmentLoad {
    /// Fetches the segment, and reads it into memory if that is wanted and it fits. Returns whether
    /// it is then resident.
    async fn run(
        self,
        context: Arc<StageContext>,
        outbox: Arc<Outbox>,
    ) -> Result<bool, StageError> {
        let Self {
            model,
            stage,
            segment,
            wants_resident,
        } = self;
        // Prefetching must not evict other segments from a small disk. A segment that does not fit
        // is fetched when it is used.
        let model_cache = context.session.model_cache.as_ref();
        let has_space = model_cache.is_some_and(|cache| cache.has_space_for(&model.0, segment));
        let folder = context.folder(&model)?;
        let destination = if wants_resident {
            let context = context.clone();
            let folder = folder.clone();
            let stage = stage.clone();
            let mut found =
                spawn_blocking(move || Destination::find(&context, &folder, stage, segment));
            // A new stage compiles its kernels, tests its GPUs and connects them, which reports no
            // progress. The coordinator still limits the time for a segment.
            loop {
                match tokio::time::timeout(HEARTBEAT_INTERVAL, &mut found).await {
                    Ok(destination) => break destination??,
                    Err(_) => _ = outbox.send_heartbeat(),
                }
            }
        } else {
            Destination::Disk
        };
        let needs_reading = matches!(destination, Destination::Gpu(_) | Destination::Host);
        let pinned = if has_space || needs_reading {
            context.fetch_segment(&model, segment, &outbox).await?
        } else {
            None
        };
        let load = move || destination.load(&context, &folder, &stage, segment);
        spawn_blocking(load).await?.inspect_err(|error| {
            if !matches!(error, StageError::Gpu(obelysk_runtime::Error::GpuFailed(_))) {
                pinned.iter().for_each(|pinned| pinned.invalidate());
            }
        })
    }
}
