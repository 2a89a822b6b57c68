//! Makes the continued proofs of `serve` in its own process, and caches the keys and values that the
//! next ones start from.

use obelysk_endpoint::proofs::{ContinuedProof, ProveError};
use obelysk_node::ModelFolder;
use obelysk_protocol::verifier::Checkpoint;
use obelysk_runtime::inference::products;
use obelysk_runtime::machine::{CacheMemory, MemoryBudget, MemoryClaim, MemoryUse};
use obelysk_runtime::proving::chain::{Answer, TextState, default_limits, prove_answer};
use obelysk_runtime::proving::local_prover::{self, Prover};
use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, Sender, SyncSender, channel, sync_channel};

/// The nice value of the proving threads, which is that of the processes that prove format 4.
#[cfg(target_os = "linux")]
const NICE: i32 = 10;

/// A handle to the proving threads, which end when it is dropped.
pub(super) struct ChainProver(SyncSender<Job>);

struct Job {
    folder: PathBuf,
    answer: Answer,
    parent: Option<Checkpoint>,
    /// It gets two events for each segment of each link, and then the outcome.
    events: Sender<Event>,
}

enum Event {
    Percent(u8),
    Done(Result<ContinuedProof, ProveError>),
}

impl ChainProver {
    /// Starts a pool of threads. In the pool of generation, a token would wait for proofs.
    pub fn start() -> Result<Self, ProveError> {
        let unavailable = |error: &dyn std::fmt::Display| ProveError::Away(error.to_string());
        let pool = rayon::ThreadPoolBuilder::new()
            .num_threads(rayon::current_num_threads())
            .start_handler(|_| lower_priority())
            .build()
            .map_err(|error| unavailable(&error))?;
        let (jobs, queue) = sync_channel(1);
        std::thread::Builder::new()
            .spawn(move || pool.install(move || work(&queue)))
            .map_err(|error| unavailable(&error))?;
        Ok(Self(jobs))
    }

    /// Proves an answer of the model in `folder`, and waits for the verified proof.
    pub fn prove(
        &self,
        folder: &Path,
        answer: &Answer,
        parent: Option<&Checkpoint>,
        on_progress: &dyn Fn(u8),
    ) -> Result<ContinuedProof, ProveError> {
        let (events, received) = channel();
        // If the threads are gone, the job is dropped, and that ends the loop below.
        let _ = self.0.send(Job {
            folder: folder.to_owned(),
            answer: answer.clone(),
            parent: parent.cloned(),
            events,
        });
        for event in received {
            match event {
                Event::Percent(percent) => on_progress(percent),
                Event::Done(outcome) => return outcome,
            }
        }
        Err(ProveError::Failed("the prover has crashed".to_owned()))
    }
}

/// Lowers the calling thread's CPU priority. Other systems have one nice value for a whole process.
fn lower_priority() {
    #[cfg(target_os = "linux")]
    if let Err(error) = rustix::process::nice(NICE) {
        tracing::warn!(%error, "cannot lower the CPU priority of proving; it will slow generation");
    }
}

fn work(jobs: &Receiver<Job>) {
    let mut worker = Worker {
        model: None,
        states: StateCache::new(
            CacheMemory::of_process(),
            MemoryBudget::of_node(1).committed_bytes(),
        ),
    };
    for job in jobs {
        let outcome = worker.prove(&job);
        let outcome = outcome.map_err(|error| ProveError::Failed(error.to_string()));
        let _ = job.events.send(Event::Done(outcome));
    }
}

struct Worker {
    /// The model of the last proof.
    model: Option<(ModelFolder, Box<dyn Prover>)>,
    states: StateCache<TextState>,
}

impl Worker {
    fn prove(&mut self, job: &Job) -> anyhow::Result<ContinuedProof> {
        self.model.take_if(|(model, _)| model.path != job.folder);
        let (model, prover) = match &mut self.model {
            Some(loaded) => loaded,
            empty => {
                let model = products::attach_for_server(ModelFolder::open_any(&job.folder)?);
                let prover = local_prover::load(&model, Vec::new())?;
                empty.insert((model, prover))
            }
        };
        let mut parent = None;
        if let Some(checkpoint) = &job.parent {
            let cached = self
                .states
                .take(|it| it.checkpoint().id() == checkpoint.id());
            tracing::debug!(is_cached = cached.is_some(), "the state of a parent");
            parent = Some(cached.map_or_else(|| prover.restore_state(checkpoint), Ok)?);
        }
        self.states.trim();
        let progress = |_: &'static str, done: usize, total: usize| {
            let percent = (100 * done / total.max(1)).min(100) as u8;
            let _ = job.events.send(Event::Percent(percent));
        };
        let limits = default_limits();
        let proved = prove_answer(
            &**prover,
            model,
            &job.answer,
            parent.as_ref(),
            limits,
            &progress,
        )?;
        // The parent may be a system prompt that other conversations continue too.
        for state in parent.into_iter().chain([proved.state]) {
            self.states.insert(state.bytes(), state);
        }
        Ok(ContinuedProof {
            proof: proved.proved.proof,
            checkpoint: proved.checkpoint,
        })
    }
}

/// The states of recent proofs. They stay in memory, so neither erasure nor encryption concerns them.
struct StateCache<T> {
    memory: CacheMemory,
    max_bytes: usize,
    /// The least recently used comes first.
    entries: VecDeque<CachedState<T>>,
}

struct CachedState<T> {
    state: T,
    bytes: usize,
    _claim: MemoryClaim,
}

impl<T> StateCache<T> {
    const fn new(memory: CacheMemory, max_bytes: usize) -> Self {
        Self {
            memory,
            max_bytes,
            entries: VecDeque::new(),
        }
    }

    fn take(&mut self, is_wanted: impl Fn(&T) -> bool) -> Option<T> {
        let index = self.entries.iter().position(|it| is_wanted(&it.state))?;
        self.entries.remove(index).map(|entry| entry.state)
    }

    /// Evicts states until the rest fit the limit, and the process is not short of memory.
    fn trim(&mut self) {
        let mut total = self.entries.iter().map(|it| it.bytes).sum::<usize>();
        while (total > self.max_bytes || self.memory.excess_bytes(MemoryUse::Prefixes) > 0)
            && let Some(oldest) = self.entries.pop_front()
        {
            total -= oldest.bytes;
        }
    }

    /// Adds a state. Like a prefix, it saves more time per byte than other caches, which give way.
    fn insert(&mut self, bytes: usize, state: T) {
        if bytes <= self.max_bytes {
            self.entries.push_back(CachedState {
                state,
                bytes,
                _claim: self.memory.claim(MemoryUse::Prefixes, bytes),
            });
            self.trim();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_least_recently_used_states_give_way_to_the_limit_and_to_running_work() {
        let memory = CacheMemory::new(100);
        let mut cache = StateCache::new(memory.clone(), 60);
        let names = |cache: &StateCache<char>| -> String {
            cache.entries.iter().map(|entry| entry.state).collect()
        };
        cache.insert(25, 'a');
        cache.insert(25, 'b');
        let used = cache.take(|&name| name == 'a').unwrap();
        cache.insert(25, used);
        cache.insert(61, 'x');
        cache.insert(25, 'c');
        assert_eq!(names(&cache), "ac");
        let _work = memory.claim(MemoryUse::Work, 70);
        cache.trim();
        assert_eq!(names(&cache), "c");
    }
}
