//! Measures the proof of one layer on a GPU, by the same phases as the cost model estimates, for
//! `bench layer --device` and `bench machine`.

use crate::cli::common::device;
use crate::cli::common::exit::{Code, ExitCodeExt as _, Failure};
use crate::cli::common::home::Home;
use crate::cli::common::output::Out;
use obelysk_coordinator::bench::RandomLayers;
use obelysk_coordinator::bench::spans::{Spans, record};
use obelysk_cuda::estimate::{
    GroupEvent, SampleGroup, SampleSize, SampleText, TimeRange, prove_group_alone,
};
use obelysk_cuda::gpu::{Gpu, cpu_time_in_waits};
use obelysk_cuda::metered::{CallStats, Metered};
use obelysk_cuda::{CudaBackend, Device, DeviceError, attempt};
use obelysk_model::WeightSource as _;
use obelysk_model::random_model::Shape;
use obelysk_net::usage;
use obelysk_node::DeviceChoice;
use obelysk_protocol::verifier::registered::SecurityParams;
use obelysk_runtime::NodeSuite;
use obelysk_shard::group::weight_cache_bytes;
use obelysk_shard::job::{LoadedModel, forward_state};
use obelysk_shard::registration::register_groups;
use serde::Serialize;
use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Instant;
use tempfile::TempDir;

/// The phase of work outside any span.
const NO_PHASE: &str = "other";

/// Number of kernels printed, slowest first. `--json` lists all of them.
const MAX_PRINTED_KERNELS: usize = 12;

/// The measured times of one phase, or of all.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub(crate) struct PhaseTimes {
    /// Time in kernels and copies, by the GPU's clock.
    pub gpu_seconds: f64,
    /// Time by the host's clock. Kernels that a phase leaves in the queue delay the next one.
    pub wall_seconds: f64,
}

/// The launches of one kernel, or one kind of copy, in all phases.
#[derive(Clone, Copy, Debug, Default, Serialize)]
struct KernelTimes {
    kernel: &'static str,
    launches: f64,
    seconds: f64,
}

/// The measured times of one layer whose weights are resident.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Measurement {
    phases: BTreeMap<String, PhaseTimes>,
    pub total: PhaseTimes,
    /// The share of the wall time in which the GPU ran a kernel or a copy.
    busy_share: f64,
    /// The CPU time of all threads, without that of waiting for the GPU.
    host_core_seconds: f64,
    /// Slowest first.
    kernels: Vec<KernelTimes>,
}

impl Measurement {
    fn phase_of_span(&mut self, span: &str) -> &mut PhaseTimes {
        let phase = span.split('.').next().filter(|phase| !phase.is_empty());
        self.phases
            .entry(phase.unwrap_or(NO_PHASE).to_owned())
            .or_default()
    }

    /// Returns the average over this many layers.
    fn divided_by(mut self, layers: usize) -> Self {
        let layers = layers as f64;
        for times in self.phases.values_mut().chain([&mut self.total]) {
            times.gpu_seconds /= layers;
            times.wall_seconds /= layers;
        }
        for kernel in &mut self.kernels {
            kernel.launches /= layers;
            kernel.seconds /= layers;
        }
        self.kernels.sort_by(|a, b| b.seconds.total_cmp(&a.seconds));
        self.host_core_seconds /= layers;
        // The two times come from different runs.
        self.busy_share = (self.total.gpu_seconds / self.total.wall_seconds).min(1.0);
        self
    }

    fn add_calls(&mut self, span: &str, kernel: &'static str, stats: CallStats) {
        self.phase_of_span(span).gpu_seconds += stats.seconds;
        self.total.gpu_seconds += stats.seconds;
        let times = match self.kernels.iter().position(|it| it.kernel == kernel) {
            Some(index) => &mut self.kernels[index],
            None => self.kernels.push_mut(KernelTimes {
                kernel,
                ..KernelTimes::default()
            }),
        };
        times.launches += stats.count as f64;
        times.seconds += stats.seconds;
    }

    fn print_phases(&self, out: &Out) {
        out.line("  phase, ms       GPU      wall");
        let phases = self
            .phases
            .iter()
            .map(|(name, times)| (name.as_str(), times));
        for (name, times) in phases.chain([("total", &self.total)]) {
            out.line(format_args!(
                "  {name:<10} {:>8.1} {:>9.1}",
                times.gpu_seconds * 1e3,
                times.wall_seconds * 1e3
            ));
        }
    }

    pub(crate) fn print(&self, out: &Out) {
        let time = TimeRange::exact;
        out.field(
            "GPU busy",
            format_args!(
                "{:.0}% of {}",
                100.0 * self.busy_share,
                time(self.total.wall_seconds)
            ),
        );
        out.field(
            "host",
            format_args!(
                "{} of a core, apart from waiting",
                time(self.host_core_seconds)
            ),
        );
        out.line("  slowest kernels          launches        ms     share");
        for kernel in self.kernels.iter().take(MAX_PRINTED_KERNELS) {
            out.line(format_args!(
                "  {:<24} {:>8.0} {:>9.2} {:>8.0}%",
                kernel.kernel,
                kernel.launches,
                kernel.seconds * 1e3,
                100.0 * kernel.seconds / self.total.gpu_seconds
            ));
        }
    }

    /// Adds the wall time of one step of the layer, and of the spans in it.
    fn add_step(&mut self, seconds: f64, spans: &Spans) {
        self.total.wall_seconds += seconds;
        self.phase_of_span("").wall_seconds += seconds;
        for (span, time) in spans.iter() {
            self.phase_of_span(span).wall_seconds += time.seconds;
            self.phase_of_span("").wall_seconds -= time.seconds;
        }
    }
}

/// A model of one group of layers that has been registered on a device.
pub(crate) struct LayerOnGpu<D: Device> {
    backend: CudaBackend<Metered<D>>,
    model: LoadedModel<NodeSuite, CudaBackend<Metered<D>>>,
    /// The number of layers that a proof covers.
    layers: usize,
    _folder: TempDir,
}

impl<D: Device> LayerOnGpu<D> {
    pub(crate) fn register_group(
        device: D,
        sample: &SampleGroup,
        folder: TempDir,
    ) -> Result<Self, Failure> {
        let device_bytes = device.facts().budget;
        let backend = CudaBackend::new(Metered::new(device));
        let security = SecurityParams::standard(sample.descriptor().blowup_log());
        let dir = folder.path();
        let register = || {
            register_groups::<NodeSuite, _>(
                &backend,
                sample,
                sample.groups(),
                security,
                [0; 32],
                dir,
                &|_| (),
            )
        };
        let registered = attempt(register)?.code(Code::Input)?;
        let tile_bytes = weight_cache_bytes(device_bytes, &registered);
        let model =
            LoadedModel::with_tile_limit(registered, sample.clone(), dir.to_owned(), tile_bytes);
        Ok(Self {
            backend,
            model,
            layers: sample.layers(),
            _folder: folder,
        })
    }

    fn prove_group(
        &self,
        text: &SampleText,
        notify: &(dyn Fn(bool) + Sync),
    ) -> Result<(), Failure> {
        let Self { backend, model, .. } = self;
        let state = forward_state(&*model.model, text.input(), 0, &[])?.unwrap_or_default();
        let on_event = |event: GroupEvent| event.starts_work().into_iter().for_each(notify);
        let prove =
            || prove_group_alone(backend, model, text, SampleGroup::INDEX, state, &on_event);
        Ok(attempt(prove)??)
    }

    /// Proves three times: to load the weights, to take the wall time, and to time each kernel,
    /// which slows the proof down.
    pub(crate) fn measure(&self, size: SampleSize) -> Result<Measurement, Failure> {
        // The head is not proved, so any token will do.
        let text = &attempt(|| SampleText::new(&self.backend, &self.model, size))??;
        let device = self.backend.device();
        let mut measurement = Measurement::default();
        self.prove(text, |_| Ok(()))?;
        let host_time = || usage::cpu_time().as_secs_f64() - cpu_time_in_waits().as_secs_f64();
        let mut started = Instant::now();
        let mut host_before = host_time();
        let (outcome, _) = record(|| {
            self.prove(text, |is_layer| {
                device.synchronise()?;
                let spans = Spans::take_recorded();
                if !is_layer {
                    measurement.add_step(started.elapsed().as_secs_f64(), &spans);
                    measurement.host_core_seconds += (host_time() - host_before).max(0.0);
                }
                started = Instant::now();
                host_before = host_time();
                Ok(())
            })
        });
        outcome?;
        let (outcome, _) = record(|| {
            self.prove(text, |is_layer| {
                if is_layer {
                    device.start();
                    return Ok(());
                }
                for ((span, kernel), stats) in device.stop()? {
                    measurement.add_calls(span, kernel, stats);
                }
                Ok(())
            })
        });
        outcome.map(|()| measurement.divided_by(self.layers))
    }

    /// Proves the input. Until it fails, `on_layer` is called with `true` when work on the layers
    /// starts, and with `false` when it stops.
    fn prove(
        &self,
        text: &SampleText,
        on_layer: impl FnMut(bool) -> Result<(), DeviceError> + Send,
    ) -> Result<(), Failure> {
        let listener = Mutex::new(Ok(on_layer));
        let notify = |is_layer| {
            let mut listener = listener.lock().unwrap_or_else(PoisonError::into_inner);
            if let Ok(on_layer) = &mut *listener
                && let Err(error) = on_layer(is_layer)
            {
                *listener = Err(error);
            }
        };
        self.prove_group(text, &notify)?;
        listener
            .into_inner()
            .unwrap_or_else(PoisonError::into_inner)
            .map(|_| ())
            .map_err(Failure::from)
    }
}

/// Opens the one GPU that `--device` names.
fn open_gpu(out: &Out, home: &Home, name: &str) -> Result<Gpu, Failure> {
    let choice: DeviceChoice = name.parse().map_err(Failure::input)?;
    let gpus = device::open(home, &choice)?;
    device::print_gpus(out, &gpus);
    match <[Gpu; 1]>::try_from(gpus) {
        Ok([gpu]) => Ok(gpu),
        Err(_) => Err(Failure::input(
            "a layer is measured on one GPU: run with --device cuda:0, then with cuda:1",
        )),
    }
}

/// Runs `bench layer --device`.
pub(crate) fn run(
    out: &Out,
    home: &Home,
    args: &RandomLayers,
    shape: &Shape,
    device: &str,
) -> Result<(), Failure> {
    if args.layers != [1] || args.groups.is_some() {
        return Err(Failure::input(
            "a GPU is measured with one of the default groups: remove --layers and --groups",
        ));
    }
    let gpu = open_gpu(out, home, device)?;
    let sample = SampleGroup::new(shape, args.vocab, &|shape| args.random_model(shape))?;
    std::fs::create_dir_all(home.root())?;
    let folder = tempfile::Builder::new()
        .prefix(".bench-")
        .tempdir_in(home.root())?;
    let layer = LayerOnGpu::register_group(gpu, &sample, folder)?;
    let mut rows = Vec::new();
    for &tokens in &args.tokens {
        let measured = layer.measure(SampleSize {
            tokens: tokens as u32,
            inherited: args.inherited_tokens.map(|inherited| inherited as u32),
        })?;
        out.heading(&format!("One layer, {tokens} tokens"));
        measured.print_phases(out);
        measured.print(out);
        rows.push(serde_json::json!({
            "tokens": tokens, "inherited_tokens": args.inherited_tokens, "measured": measured,
        }));
    }
    out.json(&serde_json::json!({ "shape": args.shape, "rows": rows }));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::tools::bench::gpu::tests::{TOY_SECURITY, emulated_gpu};
    use obelysk_model::random_model::RandomModel;

    #[test]
    #[ignore = "long: runs a benchmark"]
    fn phases_of_a_layer_are_measured_on_any_device() {
        let folder = tempfile::tempdir().unwrap();
        let Some(device) = emulated_gpu() else { return };
        let shape = Shape {
            layers: 1,
            vocab: 16,
            .."32,2,1,16,32".parse().unwrap()
        };
        let sample =
            SampleGroup::new(&shape, 16, &|shape| Ok(RandomModel::int16(shape, 1))).unwrap();
        let mut layer = LayerOnGpu::register_group(device, &sample, folder).unwrap();
        layer.model.registered.security = TOY_SECURITY.joint();
        layer.model.id = layer.model.registered.id();
        let measured = layer
            .measure(SampleSize {
                tokens: 4,
                inherited: Some(2),
            })
            .unwrap();
        for phase in crate::cli::tools::bench::PHASES.map(|phase| measured.phases[phase]) {
            assert!(
                phase.gpu_seconds > 0.0 && phase.wall_seconds > 0.0,
                "{measured:?}"
            );
        }
        assert!(measured.kernels.iter().any(|it| it.kernel == "new_page"));
        assert!(
            measured.phases[NO_PHASE].wall_seconds >= 0.0,
            "{measured:?}"
        );
    }
}
