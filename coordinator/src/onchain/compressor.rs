//! Has a coordinator's nodes compress and wrap the proofs that it submits.

use obelysk_gates::compressed::{Statement, WrappedProof};
use obelysk_node::job_bytes::JobSpec;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_runtime::compression;
use obelysk_runtime::host::{Host, Stage};
use obelysk_runtime::models::home::HomeFolder;
use obelysk_sdk::{CompressOptions, Error};
use obelysk_starknet::ChainError;
use obelysk_starknet::submit::compressed::estimate_gas;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::sync::{Mutex, oneshot};

/// Returns the L2 gas of submitting a job's proof, or the reason why that is impossible.
pub(super) fn forecast_gas(model: &Registered, spec: &JobSpec) -> Result<u64, String> {
    let mut input = spec.input();
    if !model.descriptor.generates() {
        input.output.resize(model.descriptor.width() as usize, 0);
    }
    let statement =
        Statement::blank(model, &input, spec.mode).map_err(|error| error.to_string())?;
    estimate_gas(statement.header()).map_err(|error| error.to_string())
}

pub(super) struct Compressor {
    options: CompressOptions,
    home: PathBuf,
    /// Held while a proof is compressed. That work outlives a cancelled delivery, and must not pile up.
    turn: Arc<Mutex<()>>,
}

impl Compressor {
    pub fn new(options: CompressOptions, home: &Path) -> Self {
        Self {
            options,
            home: home.to_owned(),
            turn: Arc::default(),
        }
    }

    /// Returns a proof's wrap. The error is final only if the proof is at fault.
    pub async fn wrap(
        &self,
        model: Arc<Registered>,
        proof: Arc<Vec<u8>>,
    ) -> Result<WrappedProof, ChainError> {
        let turn = self.turn.clone().lock_owned().await;
        let (options, home) = (self.options.clone(), self.home.clone());
        let (sender, outcome) = oneshot::channel();
        let work = move || {
            let home = HomeFolder::find(Some(home));
            let wrapped =
                home.and_then(|home| compression::wrap(&Log, &home, &model, &proof, &options));
            drop(turn);
            // The receiver is gone if this coordinator has stopped leading.
            let _ = sender.send(wrapped);
        };
        let failed = |reason: String| {
            ChainError::Input(format!("the proof is not compressed yet: {reason}"))
        };
        // At shutdown the process would wait for the runtime's blocking threads.
        let thread = std::thread::Builder::new().name("compress".to_owned());
        thread
            .spawn(work)
            .map_err(|error| failed(error.to_string()))?;
        match outcome
            .await
            .map_err(|_| failed("internal error; report this".to_owned()))?
        {
            Ok(wrapped) => Ok(wrapped),
            Err(error @ (Error::Rejected(_) | Error::NotCompressible(_))) => {
                Err(ChainError::NotReady(error.to_string()))
            }
            Err(error) => Err(failed(error.to_string())),
        }
    }
}

/// Writes notes and the start of each stage to the coordinator's log.
struct Log;

impl Host for Log {
    fn note(&self, text: &str) {
        tracing::warn!("{text}");
    }

    fn bar(&self, _steps: usize, label: &'static str) -> Box<dyn Stage + '_> {
        self.spinner(label)
    }

    fn byte_bar(&self, _label: String) -> Box<dyn Stage + '_> {
        Box::new(Self)
    }

    fn spinner(&self, label: &'static str) -> Box<dyn Stage + '_> {
        tracing::info!("{label}");
        Box::new(Self)
    }

    fn release_memory(&self) {
        obelysk_runtime::machine::release_memory();
    }
}

impl Stage for Log {
    fn set_length(&self, _steps: u64) {}

    fn set_position(&self, _done: u64) {}

    fn inc(&self, _steps: u64) {}

    fn set_message(&self, _message: &str) {}

    fn note(&self, text: &str) {
        Host::note(self, text);
    }

    fn finish(&self) {}
}
