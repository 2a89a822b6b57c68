//! Runs the models of `serve` and `audit` on this machine's GPUs, as a local cluster with a node on each.
//! So weights, kernels, caches and the states of continued proofs stay there between proofs.

use crate::cli::common::device;
use crate::cli::common::exit::{Code, ExitCodeExt as _, Failure};
use crate::cli::common::home::{Home, name_of, this_program};
use crate::cli::common::output::Out;
use obelysk_coordinator::local_cluster::{GpuOptions, LocalCluster};
use obelysk_cuda::DeviceError;
use obelysk_net::service::generate::{Prompt, Request, Update, generate};
use obelysk_net::service::supply::{self, Obstacle};
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_runtime::cluster::credentials::block_on;
use obelysk_runtime::cluster::remote::{self, ClusterClient};
use obelysk_runtime::models::model_folder::ModelFolder;
use obelysk_runtime::proving::device::describe;
use obelysk_sdk::{DeviceChoice, RegisterOptions};
use std::sync::Arc;
use std::time::Duration;

/// Interval for checking that the nodes can still load a model.
const OBSTACLE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The GPUs that a command will use. They have passed their test, and are closed again for the nodes.
pub(crate) struct GpuSelection {
    indices: Vec<usize>,
    gpu_only: bool,
    /// Each GPU's name, architecture and memory.
    pub descriptions: Vec<String>,
}

impl GpuSelection {
    /// Tests and prints the requested GPUs, or without a request the usable ones. This comes before a
    /// model is downloaded, so that a problem is in the command's first lines.
    pub(crate) fn test(
        out: &Out,
        home: &Home,
        requested: Option<&DeviceChoice>,
        gpu_only: bool,
    ) -> Result<Self, Failure> {
        let open = device::open_usable(out, home, requested)?;
        device::print_gpus(out, &open.gpus);
        Ok(Self {
            descriptions: open.gpus.iter().map(describe).collect(),
            indices: open.indices,
            gpu_only,
        })
    }

    pub(crate) const fn count(&self) -> usize {
        self.indices.len()
    }

    /// Returns the options that register a model on these GPUs, for its first use.
    pub(crate) fn register_options(&self) -> RegisterOptions {
        let device = match self.count() {
            0 => DeviceChoice::Cpu,
            _ => DeviceChoice::Cuda(self.indices.clone()),
        };
        (RegisterOptions::default().device(device)).gpu_only(self.gpu_only)
    }

    /// Starts nodes for these models, unless there is no GPU or no model. If they will not prove,
    /// generation may take all the memory.
    pub(crate) fn start(
        &self,
        out: &Out,
        home: &Home,
        models: &[ModelFolder],
        proves: bool,
    ) -> Result<Option<LocalGpus>, Failure> {
        if self.indices.is_empty() || models.is_empty() {
            return Ok(None);
        }
        let is_int8 =
            |model: &ModelFolder| matches!(model.registered.descriptor, Descriptor::Int8(_));
        if self.gpu_only && proves && models.iter().any(is_int8) {
            return Err(Failure::input(DeviceError::Int8Decoder.to_string()));
        }
        let options = GpuOptions {
            indices: self.indices.clone(),
            gpu_only: self.gpu_only,
            proves,
        };
        let cluster = LocalCluster::start_on_gpus(out, &this_program(), home, models, options)?;
        Ok(Some(LocalGpus {
            client: ClusterClient::with_dialer(cluster.dialer()?),
            cluster: Arc::new(cluster),
        }))
    }
}

/// The nodes on this machine's GPUs.
pub(crate) struct LocalGpus {
    pub cluster: Arc<LocalCluster>,
    /// Generates and scores on them.
    pub client: ClusterClient,
}

impl LocalGpus {
    /// Returns whether a model generates on GPUs. Their nodes prove the others too.
    pub(crate) fn can_generate(model: &ModelFolder) -> bool {
        model.registered.descriptor.int16().is_some() && remote::has_weights(model)
    }

    /// Generates one token, so that the weights are on the GPUs before the first request.
    pub(crate) fn load(&self, out: &Out, model: &ModelFolder) -> Result<(), Failure> {
        let name = name_of(model);
        let spinner = out.spinner(format!("loading {name}"));
        let mut dialer = self.client.dialer();
        let mut request = Request::new(model.id, vec![Prompt::new(vec![0], 1, None)], Vec::new());
        let mut on_update = |_: &Update| {};
        let outcome = block_on(async {
            tokio::select! {
                outcome = generate(&mut dialer, &mut request, &mut on_update) => {
                    outcome.map_err(|error| error.to_string())
                }
                // The coordinator would wait for other nodes, but there are none.
                obstacle = self.obstacle(model) => Err(obstacle.problem()),
                () = self.cluster.ended() => Err("the nodes have ended".to_owned()),
            }
        })?;
        spinner.finish_and_clear();
        outcome.map_err(|reason| Failure::input(format!("`{name}` cannot be loaded: {reason}")))
    }

    /// Completes when a node has failed to generate with a model.
    async fn obstacle(&self, model: &ModelFolder) -> Obstacle {
        let mut dialer = self.client.dialer();
        loop {
            tokio::time::sleep(OBSTACLE_POLL_INTERVAL).await;
            let overview = supply::overview(&mut dialer, false).await;
            let nodes = overview.unwrap_or_default().nodes.into_iter();
            for problem in nodes.flat_map(|node| node.problems) {
                if problem.model.0 == model.id
                    && let Obstacle::StageFailed { .. } | Obstacle::TooLittleMemory { .. } =
                        problem.obstacle
                {
                    return problem.obstacle;
                }
            }
        }
    }

    /// Completes when the GPUs are lost for good, and the CPU may not take over.
    pub(crate) async fn lost(&self) -> Result<(), Failure> {
        self.cluster.ended().await;
        let message = "the GPUs cannot be opened again; the reason is above";
        Err(anyhow::anyhow!(message)).code(Code::Cluster)
    }
}
