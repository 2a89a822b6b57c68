//! Implements `serve --compress`: finds the models' key lists, and compresses the proofs of answers, in this
//! process or as a cluster's jobs.

use super::prover::ProvingLocation;
use crate::cli::cluster::node::join::GENTLE_NICE;
use crate::cli::common::exit::Failure;
use crate::cli::common::home::Home;
use crate::cli::common::output::Out;
use obelysk_endpoint::ServedModel;
use obelysk_endpoint::proofs::ProveError;
use obelysk_gates::compressed::{DEFAULT_LIST_TOKENS, KeyList};
use obelysk_protocol::verifier::registered::Registered;
use obelysk_runtime::compression::{self, CompressOptions};
use obelysk_runtime::error::{ClusterError, Error};
use obelysk_runtime::host::{Host, LogHost, Stage};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, Sender};

/// Returns the key list of each decoder. Deriving one takes minutes, once for a home folder.
///
/// # Errors
/// There is no decoder, or the proofs of one cannot be compressed.
pub fn key_lists(out: &Out, home: &Home, models: &[ServedModel]) -> Result<Vec<KeyList>, Failure> {
    let derive = |model: &ServedModel| {
        let list = compression::key_list(out, Some(home), &model.registered, DEFAULT_LIST_TOKENS);
        list.map_err(|error| {
            Failure::input(format!(
                "the proofs of `{}` cannot be compressed ({error}): remove --compress",
                model.name
            ))
        })
    };
    let decoders = (models.iter()).filter(|model| model.registered.descriptor.generates());
    let lists: Vec<KeyList> = decoders.map(derive).collect::<Result<_, _>>()?;
    if lists.is_empty() {
        return Err(Failure::input(
            "only a decoder's answers are compressed, and none is served: remove --compress",
        ));
    }
    Ok(lists)
}

/// Compresses a padded proof where the server proves. `on_progress` receives the progress in percent.
pub fn compress(
    home: &Home,
    location: &ProvingLocation,
    model: &Registered,
    proof: &[u8],
    on_progress: &dyn Fn(u8),
) -> Result<Vec<u8>, ProveError> {
    let options = match location {
        ProvingLocation::Local(_) => CompressOptions::default(),
        ProvingLocation::Remote(address, client) => CompressOptions::default()
            .coordinator(Some(address.to_string()))
            .client(client.as_ref().and_then(|client| client.file.clone())),
    };
    // In the global pool, a client's next token would wait behind a step that takes many seconds. The nice
    // value is per thread.
    let pool = rayon::ThreadPoolBuilder::new()
        .start_handler(|_| {
            let _ = rustix::process::nice(GENTLE_NICE);
        })
        .build()
        .map_err(|error| ProveError::Away(error.to_string()))?;
    let (sender, percents) = mpsc::channel();
    let run =
        move || compression::compress(&ProgressHost(sender), Some(home), model, proof, &options);
    let outcome = std::thread::scope(|scope| {
        let compressing = scope.spawn(|| pool.install(run));
        percents.into_iter().for_each(on_progress);
        compressing.join()
    });
    LogHost.release_memory();
    match outcome {
        Ok(Ok(compressed)) => Ok(compressed.write()),
        Ok(Err(error)) => Err(prove_error(&error)),
        Err(_) => Err(ProveError::Failed("compressing has crashed".to_owned())),
    }
}

/// Decides whether an error counts as a failed attempt. A cluster's refusal does, such as that of a credential
/// over its quota, because the client can then take an ordinary proof instead of waiting.
fn prove_error(error: &Error) -> ProveError {
    match error {
        Error::Cluster(ClusterError::Transport(_) | ClusterError::NoLeader(..)) => {
            ProveError::Away(error.to_string())
        }
        _ => ProveError::Failed(error.to_string()),
    }
}

/// Sends the progress of each stage, in percent.
struct ProgressHost(Sender<u8>);

impl Host for ProgressHost {
    fn note(&self, text: &str) {
        tracing::info!("{text}");
    }

    fn bar(&self, steps: usize, _label: &'static str) -> Box<dyn Stage + '_> {
        Box::new(ProgressStage {
            percents: &self.0,
            steps: AtomicU64::new(steps as u64),
            done: AtomicU64::new(0),
        })
    }

    fn byte_bar(&self, label: String) -> Box<dyn Stage + '_> {
        LogHost.byte_bar(label)
    }

    fn spinner(&self, label: &'static str) -> Box<dyn Stage + '_> {
        LogHost.spinner(label)
    }

    fn release_memory(&self) {
        LogHost.release_memory();
    }
}

struct ProgressStage<'a> {
    percents: &'a Sender<u8>,
    steps: AtomicU64,
    done: AtomicU64,
}

impl Stage for ProgressStage<'_> {
    fn set_length(&self, steps: u64) {
        self.steps.store(steps, Ordering::Relaxed);
    }

    fn set_position(&self, done: u64) {
        // Clients wait as long as there is progress, so polling a stalled cluster must not count as any.
        if self.done.swap(done, Ordering::Relaxed) != done {
            let percent = 100 * done / self.steps.load(Ordering::Relaxed).max(1);
            let _ = self.percents.send(percent.min(100) as u8);
        }
    }

    fn inc(&self, steps: u64) {
        self.set_position(self.done.load(Ordering::Relaxed) + steps);
    }

    fn set_message(&self, _message: &str) {}

    fn note(&self, text: &str) {
        tracing::info!("{text}");
    }

    fn finish(&self) {}
}
