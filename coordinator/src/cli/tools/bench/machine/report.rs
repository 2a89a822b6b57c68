//! Prints the results of `bench machine`, and writes them to a file after each step, so that even a
//! run that is killed leaves a report.

use super::MachineArgs;
use super::agent::StepTimes;
use crate::cli::args::Cli;
use crate::cli::common::exit::{Code, ExitCodeExt as _, Failure};
use crate::cli::common::home::write_atomic;
use crate::cli::common::output::{Out, format_size, plural};
use crate::cli::tools::bench::fleet::this_machine::{Hardware, TokenRate};
use crate::cli::tools::bench::layer_on_gpu::Measurement;
use clap::CommandFactory as _;
use obelysk_cuda::DeviceError;
use obelysk_cuda::estimate::{GpuSpec, TimeRange};
use obelysk_cuda::gpu::{compile, nccl, probe};
use obelysk_node::DeviceChoice;
use serde::Serialize;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

/// The prefixes of the environment variables that change how GPUs are used. None holds a secret.
const SETTING_PREFIXES: [&str; 4] = ["OBELYSK_GPU_", "OBELYSK_NCCL_", "NCCL_", "CUDA_"];

#[derive(Serialize)]
struct GpuReport {
    name: String,
    architecture: u32,
    memory_bytes: usize,
    budget_bytes: usize,
    /// The GPU of the cost model that the estimates are for.
    estimated_as: Option<String>,
}

/// A measured time beside its estimate.
#[derive(Serialize)]
struct Step {
    step: &'static str,
    seconds: f64,
    estimate: Option<TimeRange>,
}

#[derive(Serialize)]
struct AgentStep {
    #[serde(flatten)]
    times: StepTimes,
    proof_estimate: TimeRange,
}

#[derive(Serialize)]
struct Throughput {
    measured: f64,
    estimate: TokenRate,
}

/// Everything that is needed to understand a run from elsewhere.
#[derive(Default, Serialize)]
pub(crate) struct Report {
    #[serde(skip)]
    file: PathBuf,
    version: String,
    /// The version of each of NVIDIA's libraries, or the reason why it cannot be used.
    libraries: BTreeMap<&'static str, String>,
    settings: BTreeMap<String, String>,
    gpus: Vec<GpuReport>,
    cores: u32,
    memory_bytes: u64,
    shape: Option<String>,
    layers: Option<u32>,
    prompt_tokens: u32,
    max_tokens: u32,
    users: u32,
    steps: Vec<Step>,
    agent: Vec<AgentStep>,
    tokens_per_second: Option<Throughput>,
    /// One layer of an `answer` and of the agent's `step`, on the first GPU.
    layers_on_gpu: BTreeMap<&'static str, Measurement>,
    verified_proofs: u32,
    /// How the nodes generated and proved at the end.
    devices: Vec<String>,
    /// The warnings and errors of the coordinator and the nodes.
    log: Vec<String>,
    /// Whether the run has ended without a failure.
    passed: bool,
    failure: Option<String>,
}

fn version_text(version: Result<(u32, u32), DeviceError>) -> String {
    version.map_or_else(
        |error| error.to_string(),
        |(major, minor)| format!("{major}.{minor}"),
    )
}

/// Says where a time lies relative to its estimate.
fn compare(seconds: f64, estimate: TimeRange) -> String {
    if seconds > estimate.high {
        format!("{:.1} times as slow", seconds / estimate.high)
    } else if seconds < estimate.low {
        "faster".to_owned()
    } else {
        "as estimated".to_owned()
    }
}

impl Report {
    pub(crate) fn new(args: &MachineArgs, device: &DeviceChoice) -> Self {
        let text = |os: std::ffi::OsString| os.to_string_lossy().into_owned();
        let variables = std::env::vars_os().map(|(name, value)| (text(name), text(value)));
        let is_setting = |name: &str| SETTING_PREFIXES.iter().any(|it| name.starts_with(it));
        let libraries = |gpu| {
            let driver = probe::driver(gpu).map(|code| (code / 1000, code % 1000 / 10));
            BTreeMap::from([
                ("driver", version_text(driver)),
                ("nvrtc", version_text(compile::version())),
                ("nccl", version_text(nccl::version())),
            ])
        };
        Self {
            file: args.out.clone(),
            version: Cli::command().render_long_version().trim().to_owned(),
            libraries: device.first().map(libraries).unwrap_or_default(),
            settings: variables.filter(|(name, _)| is_setting(name)).collect(),
            prompt_tokens: args.prompt_tokens,
            max_tokens: args.max_tokens,
            users: args.users,
            ..Self::default()
        }
    }

    pub(crate) fn set_hardware(&mut self, out: &Out, hardware: &Hardware<'_>) {
        self.cores = hardware.cores;
        self.memory_bytes = hardware.memory_bytes;
        for gpu in hardware.gpus {
            let spec = GpuSpec::of_device_or_reference(&gpu.name, gpu.architecture);
            let stand_in = match (GpuSpec::of_device(&gpu.name, gpu.architecture), spec) {
                (None, Some(spec)) => {
                    format!("; unknown, so estimated as an {}", spec.name.to_uppercase())
                }
                _ => String::new(),
            };
            let budget = format_size(gpu.budget as u64);
            out.field(
                "GPU",
                format_args!("{}, {budget} usable{stand_in}", gpu.name),
            );
            self.gpus.push(GpuReport {
                name: gpu.name.clone(),
                architecture: gpu.architecture,
                memory_bytes: gpu.memory,
                budget_bytes: gpu.budget,
                estimated_as: spec.map(|spec| spec.name.clone()),
            });
        }
        let cores = plural(self.cores as usize, "core");
        out.field(
            "host",
            format_args!("{cores}, {}", format_size(self.memory_bytes)),
        );
    }

    pub(crate) fn set_shape(&mut self, out: &Out, shape: &str, layers: u32) {
        self.shape = Some(shape.to_owned());
        self.layers = Some(layers);
        out.heading(&format!(
            "{shape} with {}, {} + {} tokens, {} under load",
            plural(layers as usize, "layer"),
            self.prompt_tokens,
            self.max_tokens,
            plural(self.users as usize, "user"),
        ));
    }

    pub(crate) fn add_time(
        &mut self,
        out: &Out,
        step: &'static str,
        time: Duration,
        estimate: Option<TimeRange>,
    ) -> Result<(), Failure> {
        let seconds = time.as_secs_f64();
        let measured = TimeRange::exact(seconds).to_string();
        let comparison = |range| {
            format!(
                "{measured:<10} estimate {range}: {}",
                compare(seconds, range)
            )
        };
        out.field(step, estimate.map_or_else(|| measured.clone(), comparison));
        self.steps.push(Step {
            step,
            seconds,
            estimate,
        });
        self.save()
    }

    pub(crate) fn add_step(
        &mut self,
        out: &Out,
        times: StepTimes,
        proof_estimate: TimeRange,
    ) -> Result<(), Failure> {
        let [total, proof] = [times.seconds, times.proof_seconds].map(TimeRange::exact);
        out.field(
            &format!("agent's step {}", self.agent.len() + 1),
            format_args!(
                "{:<10} for {} after {}; its proof {proof}, estimate {proof_estimate}: {}",
                total.to_string(),
                plural(times.new_tokens, "token"),
                times.inherited_tokens,
                compare(times.proof_seconds, proof_estimate)
            ),
        );
        self.agent.push(AgentStep {
            times,
            proof_estimate,
        });
        self.save()
    }

    pub(crate) fn add_profile(
        &mut self,
        out: &Out,
        name: &'static str,
        layer: Measurement,
    ) -> Result<(), Failure> {
        out.heading(&format!("One layer of the {name}, on the first GPU"));
        layer.print(out);
        self.layers_on_gpu.insert(name, layer);
        self.save()
    }

    pub(crate) fn add_rate(
        &mut self,
        out: &Out,
        measured: f64,
        estimate: TokenRate,
    ) -> Result<(), Failure> {
        let comparison = compare(measured.recip(), estimate.time_for(1.0));
        let rate = format!("{}/s", TokenRate::format(measured));
        out.field(
            "proved tokens",
            format_args!("{rate:<10} estimate {estimate}/s: {comparison}"),
        );
        self.tokens_per_second = Some(Throughput { measured, estimate });
        self.save()
    }

    pub(crate) fn count_proof(&mut self) -> Result<(), Failure> {
        self.verified_proofs += 1;
        self.save()
    }

    pub(crate) fn set_cluster(&mut self, out: &Out, devices: Vec<String>, log: Vec<String>) {
        out.field("proofs", format_args!("{} verified", self.verified_proofs));
        devices.iter().for_each(|clause| out.field("node", clause));
        if !log.is_empty() {
            out.field(
                "log",
                format_args!("{}, in the report", plural(log.len(), "line")),
            );
        }
        self.devices = devices;
        self.log = log;
    }

    pub(crate) fn finish(&mut self, failure: Option<&Failure>) {
        self.passed = failure.is_none();
        self.failure = failure.map(|failure| failure.error.to_string());
    }

    pub(crate) fn save(&self) -> Result<(), Failure> {
        let text = serde_json::to_string_pretty(self).code(Code::Internal)?;
        write_atomic(&self.file, format!("{text}\n").as_bytes())
    }
}
