//! Records the calls of a pass once, and replays them as a graph.

use super::{GenerationGpu, lock};
use crate::device::{Arg, Call, DeviceError, Graph};
use std::collections::{BTreeSet, VecDeque};
use std::hash::{DefaultHasher, Hasher as _};
use std::ops::Range;
use std::sync::{Arc, Mutex, Weak};

/// Most recordings of one GPU. The graph of a large model takes a few megabytes of the driver's
/// memory, and a server uses a few batch sizes and context lengths at a time.
const MAX_RECORDINGS: usize = 32;

/// The recordings of one GPU, with the most recently used one last.
#[derive(Default)]
pub(super) struct Recordings {
    recordings: VecDeque<Recording>,
    /// Number of captures so far, which is the same on all GPUs of a set.
    captures: u64,
}

impl Recordings {
    pub(crate) fn clear(&mut self) {
        self.recordings.clear();
    }

    /// Removes and returns the recording for a key, unless one of its buffers has been freed.
    fn take(&mut self, key: &[u64]) -> Option<Recording> {
        self.recordings.retain(|recording| {
            let mut buffers = recording.buffers.iter();
            buffers.all(|buffer| buffer.strong_count() > 0)
        });
        let index = self.recordings.iter().position(|found| found.key == key)?;
        self.recordings.remove(index)
    }

    fn put(&mut self, recording: Recording) {
        if self.recordings.len() >= MAX_RECORDINGS {
            self.recordings.pop_front();
        }
        self.recordings.push_back(recording);
    }
}

struct Recording {
    key: Vec<u64>,
    calls: Vec<Call>,
    /// The buffers that the calls name.
    buffers: Vec<Weak<Range<u64>>>,
    next_use: Use,
}

/// The way in which a recording runs.
enum Use {
    /// Plain launches. A capture costs more than it saves for a key that never returns.
    First,
    Capture,
    Graph {
        graph: Box<dyn Graph>,
        capture: u64,
    },
    /// Plain launches, because the device could not capture the calls.
    Plain,
}

impl Use {
    /// Returns a number that is equal on GPUs that can run together.
    const fn vote(&self) -> u64 {
        match self {
            Self::First | Self::Plain => 0,
            Self::Capture => 1,
            Self::Graph { capture, .. } => 1 + *capture,
        }
    }
}

impl GenerationGpu {
    /// Runs the launches and all-reduces that `record` makes on its argument. From the second use of
    /// a key they run as one graph, and `record` is not called.
    ///
    /// The key must determine every grid and argument, and `record` must make no other GPU call.
    /// All GPUs of a set must call this together.
    pub(in crate::generation) fn replay(
        &self,
        key: &[u64],
        record: impl FnOnce(&Self) -> Result<(), DeviceError>,
    ) -> Result<(), DeviceError> {
        let found = lock(&self.recordings).take(key);
        let mut recording = match found {
            Some(recording) if !self.driver.checks_accesses() => recording,
            Some(recording) => {
                if recording.calls != self.collect(record)? {
                    return Err(DeviceError::Kernel {
                        kernel: "generation".to_owned(),
                        reason: format!("two different passes have the key {key:?}"),
                    });
                }
                recording
            }
            None => self.new_recording(key, self.collect(record)?),
        };
        self.run_recording(&mut recording)?;
        lock(&self.recordings).put(recording);
        Ok(())
    }

    /// Like [`Self::replay`], for calls that are not worth a graph.
    pub(in crate::generation) fn run_once(
        &self,
        record: impl FnOnce(&Self) -> Result<(), DeviceError>,
    ) -> Result<(), DeviceError> {
        match self.member {
            Some(_) => self.run_calls(&self.collect(record)?),
            None => record(self),
        }
    }

    /// Runs calls without a graph. If all GPUs of a set sum the same lengths, their threads need to
    /// meet only once.
    fn run_calls(&self, calls: &[Call]) -> Result<(), DeviceError> {
        let mut lengths = DefaultHasher::new();
        for call in calls {
            if let Call::AllReduce { count, .. } = call {
                lengths.write_usize(*count);
            }
        }
        let has_run = self.agree(lengths.finish())?
            && self.on_link(|rank| match rank {
                // SAFETY: `launch` checked the calls, and this thread has the GPU's rank to itself.
                Some(rank) => unsafe { self.driver.run_together(calls, rank) },
                None => Ok(false),
            })?;
        if has_run {
            return Ok(());
        }
        calls.iter().try_for_each(|call| self.run_call(call))
    }

    /// Returns the calls that `record` makes, without running them.
    fn collect(
        &self,
        record: impl FnOnce(&Self) -> Result<(), DeviceError>,
    ) -> Result<Vec<Call>, DeviceError> {
        let calls = Arc::new(Mutex::default());
        record(&Self {
            collected: Some(calls.clone()),
            ..self.clone()
        })?;
        Ok(std::mem::take(&mut lock(&calls)))
    }

    fn new_recording(&self, key: &[u64], calls: Vec<Call>) -> Recording {
        let mut addresses = BTreeSet::new();
        for call in &calls {
            match call {
                Call::Launch { args, .. } => {
                    addresses.extend(args.iter().filter_map(|arg| match arg {
                        Arg::Address(address) => Some(*address),
                        _ => None,
                    }));
                }
                Call::AllReduce { address, .. } => addresses.extend([*address]),
            }
        }
        let buffers = addresses.into_iter().filter_map(|at| self.live.at(at));
        let mut buffers: Vec<_> = buffers.collect();
        buffers.dedup_by(|a, b| a.ptr_eq(b));
        Recording {
            key: key.to_vec(),
            calls,
            buffers,
            next_use: Use::First,
        }
    }

    /// NCCL requires that all ranks launch graphs of the same capture, or that none does.
    fn run_recording(&self, recording: &mut Recording) -> Result<(), DeviceError> {
        let Recording {
            calls, next_use, ..
        } = recording;
        if !self.agree(next_use.vote())? {
            *next_use = Use::First;
        }
        if matches!(next_use, Use::Capture) {
            *next_use = self.capture(calls)?;
        }
        if let Use::Graph { graph, .. } = next_use {
            // SAFETY: `launch` checked the calls, their buffers are alive, and the driver keeps the
            // module loaded.
            return self.on_link(|_| unsafe { graph.launch() });
        }
        if matches!(next_use, Use::First) {
            *next_use = Use::Capture;
        }
        self.run_calls(calls)
    }

    fn capture(&self, calls: &[Call]) -> Result<Use, DeviceError> {
        let capture = {
            let mut recordings = lock(&self.recordings);
            recordings.captures += 1;
            recordings.captures
        };
        // SAFETY: `launch` checked the calls, and this thread has the GPU's rank to itself.
        let graph = self.on_link(|rank| match unsafe { self.driver.capture(calls, rank) } {
            Err(error) if !matches!(error, DeviceError::Link(_)) => {
                tracing::debug!(%error, "a pass cannot be captured, so its kernels are launched");
                Ok(None)
            }
            outcome => outcome,
        })?;
        let is_unanimous = self.agree(graph.is_some().into())?;
        Ok(match graph {
            Some(graph) if is_unanimous => Use::Graph { graph, capture },
            _ => Use::Plain,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Buffer, Grid};
    use super::*;
    use crate::host::Host;
    use std::cell::Cell;

    /// Replays one launch on a buffer, and returns whether it had to be recorded.
    fn is_recorded(gpu: &GenerationGpu, key: u64, page: &Buffer) -> bool {
        let was_called = Cell::new(false);
        let record = |gpu: &GenerationGpu| {
            was_called.set(true);
            let grid = Grid::for_elements(1);
            gpu.launch("copy_page", grid, &[&page.at(0), &1u32, &page.at(16)])
        };
        gpu.replay(&[key], record).unwrap();
        was_called.get()
    }

    #[test]
    fn a_recording_lasts_until_its_buffer_is_freed_or_the_cache_is_full() {
        let host = Arc::new(Host::counting());
        let gpu = GenerationGpu::new(host.clone());
        let [page, next, other] = [(); 3].map(|()| gpu.allocate(32).unwrap());
        assert!(is_recorded(&gpu, 0, &page));
        drop(other);
        assert!(!is_recorded(&gpu, 0, &page));
        drop(page);
        assert!(is_recorded(&gpu, 0, &next));
        assert_eq!(host.take_counts().launches, 3);

        let limit = MAX_RECORDINGS as u64;
        assert!((1..limit).all(|key| is_recorded(&gpu, key, &next)));
        assert!(!is_recorded(&gpu, 0, &next) && is_recorded(&gpu, limit, &next));
        assert!(!is_recorded(&gpu, 0, &next) && is_recorded(&gpu, 1, &next));
    }
}
