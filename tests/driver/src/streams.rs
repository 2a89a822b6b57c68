//! Queues work in streams, and runs it as late as CUDA allows: an operation runs only when a call
//! waits for it or for something that depends on it. Nothing else makes progress, so work that the
//! program has failed to order runs in the wrong order.

use crate::kernels::Launch;
use crate::machine::{Code, Failure, Machine, block_for_ever, invalid_handle};
use crate::memory::Transfer;
use std::collections::VecDeque;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

/// Number of launches and copies that a stream holds. A call that would add more blocks.
const MAX_QUEUED: usize = 1024;

/// How a stream is ordered with the other streams of its GPU.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum StreamKind {
    /// It waits for the earlier work of blocking streams.
    LegacyDefault,
    /// It waits for the earlier work of the legacy default stream.
    Blocking,
    /// It waits for no other stream.
    NonBlocking,
}

/// The point in a stream at which its first `operations` operations have run.
#[derive(Clone, Copy)]
pub(crate) struct Point {
    stream: usize,
    operations: u64,
}

/// One piece of work in a stream.
pub(crate) enum Operation {
    Launch(Launch),
    /// A launch that never finishes.
    Hang,
    Copy(Transfer),
    /// Makes the pool memory at this address usable.
    Allocate(u64),
    Free(u64),
    /// Stores the time at which an event is reached.
    Record(Arc<OnceLock<Instant>>),
    Wait(Point),
    /// One end of the NCCL copy with this number.
    Exchange(usize),
}

impl Operation {
    fn fills_queue(&self) -> bool {
        matches!(self, Self::Launch(_) | Self::Hang | Self::Copy(_))
    }
}

pub(crate) struct Stream {
    pub gpu: usize,
    kind: StreamKind,
    pub is_destroyed: bool,
    pending: VecDeque<Operation>,
    /// Number of pending operations that count towards [`MAX_QUEUED`].
    queued: usize,
    finished: u64,
    /// Whether the stream waits for another one now, which shows when they wait for each other.
    is_waiting: bool,
}

impl Stream {
    pub fn new(gpu: usize, kind: StreamKind) -> Self {
        Self {
            gpu,
            kind,
            is_destroyed: false,
            pending: VecDeque::new(),
            queued: 0,
            finished: 0,
            is_waiting: false,
        }
    }
}

pub(crate) struct Event {
    pub gpu: usize,
    pub has_timing: bool,
    /// Where the event was recorded last.
    pub point: Option<Point>,
    pub reached_at: Arc<OnceLock<Instant>>,
    /// Whether the program has asked about that recording.
    pub was_polled: bool,
}

impl Machine {
    /// Returns the index of the stream that a handle names on this GPU. The null handle names the
    /// legacy default stream; other handles are indices.
    pub fn stream(&self, gpu: usize, handle: usize) -> Result<usize, Failure> {
        let index = if handle == 0 { gpu } else { handle };
        match self.streams.get(index) {
            Some(stream) if stream.gpu != gpu => Err(Failure::fault(
                Code::InvalidContext,
                "the stream belongs to another GPU",
            )),
            Some(stream) if !stream.is_destroyed => Ok(index),
            _ => Err(invalid_handle()),
        }
    }

    /// Returns the point after all work that is in a stream now.
    pub fn end_of(&self, stream: usize) -> Point {
        let queue = &self.streams[stream];
        Point {
            stream,
            operations: queue.finished + queue.pending.len() as u64,
        }
    }

    /// Makes a stream wait for the streams that the rules of the legacy default stream put first,
    /// and returns the point at which its next operation can start.
    pub fn order_next(&mut self, stream: usize) -> Point {
        let earlier_kind = match self.streams[stream].kind {
            StreamKind::LegacyDefault => Some(StreamKind::Blocking),
            StreamKind::Blocking => Some(StreamKind::LegacyDefault),
            StreamKind::NonBlocking => None,
        };
        for other in 0..self.streams.len() {
            let Stream { gpu, kind, .. } = self.streams[other];
            if gpu == self.streams[stream].gpu && Some(kind) == earlier_kind {
                let wait = Operation::Wait(self.end_of(other));
                self.streams[stream].pending.push_back(wait);
            }
        }
        self.end_of(stream)
    }

    /// Adds an operation to a stream, after making space for it.
    pub fn enqueue(&mut self, stream: usize, operation: Operation) -> Result<(), Failure> {
        while operation.fills_queue() && self.streams[stream].queued >= MAX_QUEUED {
            let operations = self.streams[stream].finished + 1;
            self.block_until(Point { stream, operations })?;
        }
        self.order_next(stream);
        let queue = &mut self.streams[stream];
        queue.queued += usize::from(operation.fills_queue());
        queue.pending.push_back(operation);
        Ok(())
    }

    pub fn has_reached(&self, point: Point) -> bool {
        self.streams[point.stream].finished >= point.operations
    }

    /// Runs the work that a point depends on. Returns `false` if some of it never finishes.
    pub fn run_until(&mut self, point: Point) -> Result<bool, Failure> {
        while !self.has_reached(point) {
            let stream = &mut self.streams[point.stream];
            let gpu = stream.gpu;
            if stream.is_waiting {
                return Ok(false);
            }
            let operation = stream
                .pending
                .pop_front()
                .expect("the point is in the stream");
            stream.is_waiting = true;
            let outcome = self.run(gpu, &operation);
            let stream = &mut self.streams[point.stream];
            stream.is_waiting = false;
            if matches!(outcome, Ok(false)) {
                stream.pending.push_front(operation);
                return Ok(false);
            }
            stream.finished += 1;
            stream.queued -= usize::from(operation.fills_queue());
            outcome?;
        }
        Ok(true)
    }

    /// Runs one operation. Returns `false` if it cannot finish.
    fn run(&mut self, gpu: usize, operation: &Operation) -> Result<bool, Failure> {
        let memory = &mut self.memory;
        match operation {
            Operation::Launch(launch) => launch.run(memory)?,
            Operation::Hang => return Ok(false),
            Operation::Copy(transfer) => transfer.run(gpu, memory, &self.pinned)?,
            Operation::Allocate(address) => memory.make_usable(*address),
            Operation::Free(address) => memory.free(gpu, *address)?,
            Operation::Record(time) => drop(time.set(Instant::now())),
            Operation::Wait(point) => return self.run_until(*point),
            Operation::Exchange(number) => return self.run_exchange(*number),
        }
        Ok(true)
    }

    /// Waits for a point as the driver's blocking calls do, without a timeout.
    pub fn block_until(&mut self, point: Point) -> Result<(), Failure> {
        if !self.run_until(point)? {
            block_for_ever("it waits for work that never finishes");
        }
        Ok(())
    }

    /// Waits for all streams of a GPU, without a timeout.
    pub fn block_until_idle(&mut self, gpu: usize) -> Result<(), Failure> {
        for stream in (0..self.streams.len()).rev() {
            if self.streams[stream].gpu == gpu {
                self.block_until(self.end_of(stream))?;
            }
        }
        Ok(())
    }
}
