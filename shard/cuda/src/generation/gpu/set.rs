//! Runs a pass on several GPUs at once, with a thread for each, and sums arrays over them.
//!
//! The threads meet on the host before they queue all-reduces. So no GPU waits in a kernel for
//! one that allocates, uploads or has given up, and the link's timeout covers only work on GPUs. The
//! calling thread is their [watchdog](super::watchdog).

use super::super::device_error;
use super::barrier::Barrier;
use super::watchdog::{self, Action, Watchdog};
use super::{Address, GenerationGpu, lock};
use crate::device::{Call, Collective, DeviceError, LinkSpeed, Rank};
use crate::gpu::turns::Turns;
use obelysk_model::infer::int16::accelerator::GenerationError;
use std::convert::Infallible;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex, OnceLock, Weak};

/// All-reduces whose time is measured.
struct Sample {
    bytes: usize,
    /// Number of all-reduces in one graph, which share the cost of its launch.
    repeats: usize,
}

/// An array so short that only the link's latency counts.
const SHORT_SAMPLE: Sample = Sample {
    bytes: 4 << 10,
    repeats: 16,
};
/// An array that takes NVLink longer than its latency.
const LONG_SAMPLE: Sample = Sample {
    bytes: 4 << 20,
    repeats: 4,
};
/// Runs of each sample: one with plain launches, one that captures a graph, and one of that graph.
const SAMPLE_RUNS: usize = 3;
/// Words of the test sum: enough for every GPU's thread blocks to take part.
const TEST_WORDS: u32 = 1 << 12;

/// GPUs that are connected for all-reduces.
pub struct GpuSet {
    gpus: Vec<GenerationGpu>,
    link: Arc<Link>,
    speed: LinkSpeed,
}

/// The state that the GPUs of a set share.
pub(super) struct Link {
    /// `None` once the connection has been closed.
    collective: Mutex<Option<Arc<dyn Collective>>>,
    /// The first error of a call that the other GPUs may have been waiting for.
    failure: OnceLock<DeviceError>,
    barrier: Barrier,
    /// For each rank, the number of its calls' starts and ends.
    call_counts: Vec<AtomicU64>,
    /// Held during a pass.
    pass: Mutex<()>,
}

/// A GPU's place in a set.
#[derive(Clone)]
pub(super) struct Member {
    link: Arc<Link>,
    rank: usize,
}

/// The outcome of the latest connection that began with a GPU.
pub(super) struct Connection {
    gpus: Vec<usize>,
    outcome: Result<Weak<GpuSet>, DeviceError>,
}

fn closed_error() -> DeviceError {
    DeviceError::Link("the link between the GPUs has failed before".to_owned())
}

/// Closes a barrier when a thread ends, in whatever way.
struct Departure<'a>(&'a Barrier);

impl Drop for Departure<'_> {
    fn drop(&mut self) {
        self.0.close();
    }
}

impl GpuSet {
    /// Connects GPUs, checks a test sum and measures the link. While the set exists, the same GPUs
    /// give the same set. A link that could not be connected is not tried again.
    ///
    /// # Errors
    /// [`DeviceError::Link`] if the GPUs work but cannot sum together; otherwise a GPU's error.
    pub fn connect(gpus: &[GenerationGpu]) -> Result<Arc<Self>, DeviceError> {
        let first = gpus.first().ok_or(DeviceError::NoDevice {
            wanted: 0,
            found: 0,
        })?;
        let ids = gpus.iter().map(|gpu| Arc::as_ptr(&gpu.used).addr());
        let ids: Vec<usize> = ids.collect();
        let mut latest = lock(&first.connection);
        if let Some(connection) = latest.as_ref().filter(|connection| connection.gpus == ids)
            && let Some(set) = connection.outcome.clone()?.upgrade()
        {
            return set.is_up().then_some(set).ok_or_else(closed_error);
        }
        let set = Self::open(gpus).map(Arc::new);
        if matches!(set, Ok(_) | Err(DeviceError::Link(_))) {
            *latest = Some(Connection {
                gpus: ids,
                outcome: set.as_ref().map(Arc::downgrade).map_err(Clone::clone),
            });
        }
        set
    }

    fn open(gpus: &[GenerationGpu]) -> Result<Self, DeviceError> {
        gpus.iter().try_for_each(GenerationGpu::load_kernels)?;
        let drivers: Vec<_> = gpus.iter().map(|gpu| &*gpu.driver).collect();
        let collective: Arc<dyn Collective> = drivers[0].connect(&drivers)?.into();
        let known_speed = collective.known_speed();
        let link = Arc::new(Link {
            collective: Mutex::new(Some(collective)),
            failure: OnceLock::new(),
            barrier: Barrier::new(gpus.len()),
            call_counts: gpus.iter().map(|_| AtomicU64::new(0)).collect(),
            pass: Mutex::default(),
        });
        let member = |(rank, gpu): (usize, &GenerationGpu)| GenerationGpu {
            recordings: Arc::default(),
            member: Some(Member {
                link: link.clone(),
                rank,
            }),
            ..gpu.clone()
        };
        let mut set = Self {
            gpus: gpus.iter().enumerate().map(member).collect(),
            link,
            speed: LinkSpeed::new(0.0, f64::INFINITY),
        };
        if gpus.iter().all(|gpu| gpu.is_checked) {
            set.run_on_devices(|gpu, rank| gpu.check_sum(rank as u32, gpus.len() as u32))?;
        }
        set.speed = known_speed.map_or_else(|| set.measure(), Ok)?;
        Ok(set)
    }

    /// Returns the GPUs in the order of their ranks. Only these can sum, and only within `run`.
    #[must_use]
    pub fn gpus(&self) -> &[GenerationGpu] {
        &self.gpus
    }

    /// Returns the speed of an all-reduce, as measured on connecting.
    #[must_use]
    pub const fn speed(&self) -> LinkSpeed {
        self.speed
    }

    /// Returns whether the link has never failed.
    #[must_use]
    pub(crate) fn is_up(&self) -> bool {
        self.link.failure.get().is_none()
    }

    /// Calls `work` for every GPU and its item at the same time, while the prover yields on all.
    ///
    /// # Errors
    /// The error that stopped the first GPU, which releases the others. [`DeviceError::Link`] means
    /// that the link has failed for good, and that every GPU still works.
    pub(in crate::generation) fn run<I: Send, T: Send>(
        &self,
        items: impl IntoIterator<Item = I>,
        work: impl Fn(&GenerationGpu, I) -> Result<T, GenerationError> + Sync,
    ) -> Result<Vec<T>, GenerationError> {
        let _exclusive = lock(&self.link.pass);
        if !self.is_up() {
            return Err(closed_error().into());
        }
        let turns = self.gpus.iter().map(|gpu| gpu.driver.turns());
        let turns = turns.collect::<Result<Vec<_>, _>>()?;
        let turns = turns.into_iter().flatten().collect();
        let outcomes = Turns::run(turns, || self.run_threads(items, work));
        if let Some(failure) = self.link.failure.get() {
            self.close();
            // With NCCL's kernels ended, a GPU that still does not finish its work has failed.
            self.gpus.iter().try_for_each(GenerationGpu::synchronise)?;
            return Err(failure.clone().into());
        }
        // The link works, so its errors only say that another thread has left.
        let is_cause = |error: &&_| !matches!(device_error(error), Some(DeviceError::Link(_)));
        let mut errors = outcomes.iter().filter_map(|outcome| outcome.as_ref().err());
        match errors.find(is_cause) {
            Some(cause) => Err(cause.clone()),
            None => outcomes.into_iter().collect(),
        }
    }

    fn run_threads<I: Send, T: Send>(
        &self,
        items: impl IntoIterator<Item = I>,
        work: impl Fn(&GenerationGpu, I) -> Result<T, GenerationError> + Sync,
    ) -> Vec<Result<T, GenerationError>> {
        let barrier = &self.link.barrier;
        let work = &work;
        let mut items = items.into_iter();
        barrier.open();
        std::thread::scope(|scope| {
            let (running, ended) = mpsc::channel();
            let spawn = |gpu| {
                let departure = (Departure(barrier), running.clone());
                let item = items.next()?;
                let span = tracing::Span::current();
                Some(std::thread::Builder::new().spawn_scoped(scope, move || {
                    let _departure = departure;
                    span.in_scope(|| work(gpu, item))
                }))
            };
            let threads: Vec<_> = self.gpus.iter().filter_map(spawn).collect();
            drop(running);
            self.watch(&ended);
            let no_thread = |error: std::io::Error| DeviceError::Exhausted {
                at: "starting a GPU's thread".to_owned(),
                reason: error.to_string(),
            };
            let join = |thread: std::io::Result<std::thread::ScopedJoinHandle<'_, _>>| {
                let outcome = thread.map_err(no_thread)?.join();
                outcome.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
            };
            threads.into_iter().map(join).collect()
        })
    }

    /// Waits until the threads of a pass have dropped their senders, and frees those that block.
    fn watch(&self, ended: &mpsc::Receiver<Infallible>) {
        let link = &self.link;
        let Some(collective) = lock(&link.collective).clone() else {
            return;
        };
        let Some(limits) = collective.time_limits() else {
            return;
        };
        let mut watchdog = Watchdog::new(limits, self.gpus.len());
        while ended.recv_timeout(watchdog::TICK) == Err(RecvTimeoutError::Timeout) {
            let counts = link.call_counts.iter();
            let counts = counts.map(|count| count.load(Ordering::Relaxed));
            match watchdog.tick(counts, !self.is_up()) {
                Action::Wait => {}
                Action::Fail => {
                    let cause = "a call into the driver did not return; try OBELYSK_GPU_GRAPHS=off";
                    link.failure
                        .get_or_init(|| DeviceError::Link(cause.to_owned()));
                    collective.cancel();
                }
                Action::Abort => collective.abort(),
                Action::Exit => watchdog::exit(),
            }
        }
    }

    /// Like [`Self::run`], for work that needs only its rank and can only fail on a device.
    fn run_on_devices<T: Send>(
        &self,
        work: impl Fn(&GenerationGpu, usize) -> Result<T, DeviceError> + Sync,
    ) -> Result<Vec<T>, DeviceError> {
        self.run(0.., |gpu, rank| Ok(work(gpu, rank)?))
            .map_err(|error| device_error(&error).cloned().unwrap_or_else(closed_error))
    }

    fn measure(&self) -> Result<LinkSpeed, DeviceError> {
        let seconds = |sample: &Sample| {
            let times = self.run_on_devices(|gpu, _| gpu.time_sums(sample))?;
            // The GPU that starts last waits for no other.
            Ok::<_, DeviceError>(times.into_iter().fold(f64::INFINITY, f64::min))
        };
        let short = seconds(&SHORT_SAMPLE)?;
        let long = seconds(&LONG_SAMPLE)?;
        self.gpus
            .iter()
            .for_each(|gpu| lock(&gpu.recordings).clear());
        // If noise hides the difference, all of the time counts as transfer.
        let transfer = if long > short { long - short } else { long };
        Ok(LinkSpeed::new(short, LONG_SAMPLE.bytes as f64 / transfer))
    }

    /// Ends the link's work on all GPUs. NCCL does that only after its graphs are gone.
    fn close(&self) {
        for gpu in &self.gpus {
            lock(&gpu.recordings).clear();
        }
        let collective = lock(&self.link.collective).take();
        drop(collective);
    }
}

impl Drop for GpuSet {
    fn drop(&mut self) {
        self.close();
    }
}

impl GenerationGpu {
    /// Replaces `count` 32-bit words with their wrapping sums over the GPUs of the set, which must
    /// all make the call. On a GPU outside a set, the words are their own sums.
    pub(in crate::generation) fn all_reduce(
        &self,
        values: Address,
        count: usize,
    ) -> Result<(), DeviceError> {
        self.submit(Call::AllReduce {
            address: values.0,
            count,
        })
    }

    /// Returns the address at which `bytes` bytes are summed without being copied, if there is one.
    /// Any all-reduce overwrites them, and they do not outlast a pass.
    pub(in crate::generation) fn sum_buffer(&self, bytes: usize) -> Option<Address> {
        let member = self.member.as_ref()?;
        let buffer = lock(&member.link.collective)
            .as_ref()?
            .buffer(member.rank)?;
        (buffer.start + bytes as u64 <= buffer.end).then_some(Address(buffer.start))
    }

    /// Waits for the threads of the set's other GPUs, and returns whether all have this value.
    pub(super) fn agree(&self, value: u64) -> Result<bool, DeviceError> {
        let Some(member) = &self.member else {
            return Ok(true);
        };
        let left = || DeviceError::Link("another GPU has left the pass".to_owned());
        member.link.barrier.meet(value).ok_or_else(left)
    }

    /// Makes a call that the set's other GPUs make too. Its failure releases them, and ends the link.
    pub(super) fn on_link<T>(
        &self,
        call: impl FnOnce(Option<&Rank>) -> Result<T, DeviceError>,
    ) -> Result<T, DeviceError> {
        let Some(Member { link, rank }) = &self.member else {
            return call(None);
        };
        let rank = Rank {
            collective: lock(&link.collective).clone().ok_or_else(closed_error)?,
            index: *rank,
        };
        let count = &link.call_counts[rank.index];
        count.fetch_add(1, Ordering::Relaxed);
        let outcome = call(Some(&rank));
        count.fetch_add(1, Ordering::Relaxed);
        outcome.inspect_err(|error| {
            link.failure.get_or_init(|| error.clone());
            rank.collective.cancel();
        })
    }

    /// Sums words that overflow, and compares the result with the CPU's.
    fn check_sum(&self, rank: u32, ranks: u32) -> Result<(), DeviceError> {
        // An odd multiplier near 2^32 divided by the golden ratio sets all bits about equally often.
        let word = |rank: u32, i: u32| (1 + rank * TEST_WORDS + i).wrapping_mul(0x9e37_79b9);
        let sum = |i| (0..ranks).fold(0u32, |sum, rank| sum.wrapping_add(word(rank, i)));
        let words: Vec<u32> = (0..TEST_WORDS).map(|i| word(rank, i)).collect();
        let buffer = self.allocate(size_of_val(&words[..]))?;
        buffer.upload(0, &words)?;
        self.all_reduce(buffer.at(0), words.len())?;
        let sums = buffer.download::<u32>(0, words.len())?;
        if sums.into_iter().eq((0..TEST_WORDS).map(sum)) {
            return Ok(());
        }
        Err(DeviceError::Link(
            "a test sum over the GPUs was corrupted; try NCCL_P2P_DISABLE=1".to_owned(),
        ))
    }

    /// Returns the shortest time of one of a sample's all-reduces, by the GPU's clock.
    fn time_sums(&self, sample: &Sample) -> Result<f64, DeviceError> {
        let count = sample.bytes / size_of::<u32>();
        // Generation's limit may be smaller than the sample, which is freed again at once.
        let zeros = self.driver.allocate(sample.bytes)?;
        zeros.upload(0, &vec![0; sample.bytes])?;
        let address = Address(zeros.address());
        // NCCL connects the GPUs during the first all-reduce of a size.
        self.all_reduce(address, count)?;
        let values = self.sum_buffer(sample.bytes).unwrap_or(address);
        let record =
            |gpu: &Self| (0..sample.repeats).try_for_each(|_| gpu.all_reduce(values, count));
        let run = || self.replay(&[sample.bytes as u64], record);
        let mut shortest = f64::INFINITY;
        for _ in 0..SAMPLE_RUNS {
            shortest = shortest.min(self.driver.time(&run)?);
        }
        Ok(shortest / sample.repeats as f64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::Host;

    fn gpus(failing_sum: usize) -> Vec<GenerationGpu> {
        let hosts = Host::counting().linked_devices(3, failing_sum).into_iter();
        let share = |host| GenerationGpu::new(Arc::new(host)).without_check();
        hosts.map(share).collect()
    }

    fn sum(gpu: &GenerationGpu) -> Result<(), DeviceError> {
        gpu.all_reduce(Address::NULL, 1)
    }

    fn is_link_error<T>(outcome: Result<T, DeviceError>) -> bool {
        matches!(outcome, Err(DeviceError::Link(_)))
    }

    #[test]
    fn a_gpu_that_gives_up_releases_the_others_and_leaves_the_link_up() {
        let gpus = gpus(usize::MAX);
        let set = GpuSet::connect(&gpus).unwrap();
        let outcome = set.run_on_devices(|gpu, rank| {
            sum(gpu)?;
            let _buffer = gpu.clone().shared(8, || ()).allocate(8 * rank)?;
            sum(gpu)
        });
        assert!(outcome.unwrap_err().is_full());
        assert_eq!(set.run_on_devices(|gpu, _| sum(gpu)), Ok(vec![(); 3]));
        assert!(Arc::ptr_eq(&set, &GpuSet::connect(&gpus).unwrap()));
        assert!(is_link_error(sum(&set.gpus()[0])));
    }

    #[test]
    fn a_link_that_has_failed_stays_down() {
        assert!(is_link_error(GpuSet::connect(&gpus(0))));
        let gpus = gpus(2);
        let set = GpuSet::connect(&gpus).unwrap();
        assert!(set.run_on_devices(|gpu, _| sum(gpu)).is_ok());
        assert!(is_link_error(set.run_on_devices(|gpu, _| sum(gpu))));
        assert!(is_link_error(set.run_on_devices(|_, _| Ok(()))));
        assert!(!set.is_up() && is_link_error(GpuSet::connect(&gpus)));
    }
}
