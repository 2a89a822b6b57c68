//! Selects the nodes that prove for `serve`: on this machine's GPUs or CPU, or a running cluster's.

use super::args::EndpointArgs;
use super::gpus::LocalGpus;
use crate::cli::cluster::local_cluster::LocalCluster;
use crate::cli::common::exit::Failure;
use crate::cli::common::home::{Home, this_program};
use crate::cli::common::output::Out;
use obelysk_coordinator::JobResult;
use obelysk_coordinator_server::SERVE_CLIENT;
use obelysk_net::engine::links::is_state_missing;
use obelysk_net::service::Dialer;
use obelysk_protocol::transcript::Digest;
use obelysk_runtime::cluster::renewal;
use obelysk_runtime::cluster::submit::JobClient;
use obelysk_runtime::host::Host;
use obelysk_runtime::inference::products;
use obelysk_runtime::models::model_folder::ModelFolder;
use obelysk_runtime::proving::job_bytes::JobSpec;
use obelysk_runtime::proving::nodes::Nodes;
use obelysk_sdk::{CompressOptions, Error};
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};

/// The place where a server's proofs are made.
#[derive(Clone)]
pub(crate) struct ProvingNodes {
    pub nodes: Arc<dyn Nodes>,
    /// The way to their coordinator, unless they are processes on the CPU.
    pub dialer: Option<Dialer>,
    pub compress_options: CompressOptions,
}

impl ProvingNodes {
    /// Returns the cluster that the arguments name, if they do. Its credential is renewed until the
    /// process ends.
    pub(crate) fn of_cluster(home: &Home, args: &EndpointArgs) -> Result<Option<Self>, Failure> {
        let Some(address) = &args.coordinator else {
            return Ok(None);
        };
        let client = JobClient::new(home, address, args.client.as_deref())?;
        let file = client.credential_file().map(Path::to_owned);
        if let Some(file) = &file {
            renewal::keep_renewed(file.clone(), client.address().clone());
        }
        Ok(Some(Self {
            dialer: Some(client.dialer()),
            nodes: Arc::new(client.named(SERVE_CLIENT).without_joining()),
            compress_options: CompressOptions::default()
                .coordinator(Some(address.clone()))
                .client(file),
        }))
    }

    /// Returns the nodes on these GPUs, or without any, `count` processes on the CPU.
    pub(crate) fn local(home: &Home, gpus: Option<&LocalGpus>, count: u32) -> Self {
        Self {
            nodes: match gpus {
                Some(gpus) => gpus.cluster.clone(),
                None => Arc::new(CpuNodes {
                    home: home.clone(),
                    count,
                    running: Mutex::default(),
                }),
            },
            dialer: gpus.map(|gpus| gpus.client.dialer()),
            compress_options: CompressOptions::default(),
        }
    }
}

/// Node processes on the CPU, at a lower priority than generation. They start with the first proof, and
/// have one model at a time, because they share the memory with the weights that generate.
struct CpuNodes {
    home: Home,
    count: u32,
    /// The processes, with the id of their model.
    running: Mutex<Option<(Digest, LocalCluster)>>,
}

impl CpuNodes {
    fn with_cluster<T>(
        &self,
        model: &ModelFolder,
        work: impl FnOnce(&LocalCluster) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let model = products::attach_for_server(model.clone());
        let mut running = self.running.lock().unwrap_or_else(PoisonError::into_inner);
        let cluster = match running.take().filter(|(id, _)| *id == model.id) {
            Some((_, cluster)) => cluster,
            None => {
                let program = this_program();
                LocalCluster::start(
                    &Out::silent(),
                    &program,
                    &self.home,
                    &model,
                    self.count,
                    true,
                )?
            }
        };
        let outcome = work(&cluster);
        // After a failure, the next proof gets fresh processes. An evicted state is no failure.
        if (outcome.as_ref().err()).is_none_or(|error| is_state_missing(&error.to_string())) {
            *running = Some((model.id, cluster));
        } else if let Some(products) = model.products() {
            // A product that was damaged in memory would fail every attempt.
            products.clear();
        }
        outcome
    }
}

impl Nodes for CpuNodes {
    fn link_memory(&self, model: &ModelFolder) -> Result<u64, Error> {
        self.with_cluster(model, |cluster| cluster.link_memory(model))
    }

    fn run(
        &self,
        host: &dyn Host,
        model: &ModelFolder,
        job: &JobSpec,
        priority: u8,
    ) -> Result<JobResult, Error> {
        let result = self.with_cluster(model, |cluster| cluster.run(host, model, job, priority));
        log_products();
        result
    }
}

/// Logs how many columns of matrix products were multiplied and reused since the start.
fn log_products() {
    let usage = products::usage();
    let counts = || usage.columns.values();
    tracing::debug!(
        generated = counts().map(|it| it.generated).sum::<u64>(),
        multiplied = counts().map(|it| it.multiplied).sum::<u64>(),
        reused = counts().map(|it| it.reused).sum::<u64>(),
        spilled_bytes = usage.disk_bytes,
        "columns of matrix products"
    );
}
