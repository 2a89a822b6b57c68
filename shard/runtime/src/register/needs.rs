//! Estimates the memory, disk space and time that a cluster needs to register a model. A *machine*
//! here is one node process, which has a node for each of its GPUs.

use crate::error::Error;
use crate::ungrouped::trees::UngroupedTrees;
use obelysk_model::import::{DecoderSpec, ModelConfig};
use obelysk_model::validate::{Costs, DEFAULT_RATE, ResourceEstimate, default_outline};
use obelysk_model::weights::segment_shapes;
use obelysk_net::service::task_jobs::TaskNeeds;
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::circuit::segment_count;
use obelysk_protocol::transcript::Digest;
use obelysk_protocol::verifier::groups::Groups;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_shard::registration::{RegisterError, code_shape};

/// While a group's tree is built, its hash states, pending parts and encoded rows are as large as
/// this many segments' parts.
const GROUP_MEMORY_PARTS: u64 = 6;
/// A machine's disk is divided equally between the checkpoint's tensors and its tasks' files.
const DISK_DIVISOR: u64 = 2;
/// The most tensors that a machine with one node caches: about twenty layers of a 70B model.
const MAX_SINGLE_NODE_CACHE_BYTES: u64 = 32 << 30;

/// The size of an int16 weight, and of a weight in most published checkpoints.
const WEIGHT_BYTES: u64 = 2;
/// The bytes per channel of the residual streams that a segment's steps pass on: four for each of
/// 1,400 calibration tokens, and eight for each of 1,024 test tokens.
const STREAM_BYTES_PER_CHANNEL: u64 = 4 * 1400 + 8 * 1024;
/// The core-seconds that [`Costs`] counts for rounding and committing a weight. The rest of its
/// estimate is for forward passes.
const ROUND_AND_COMMIT_SECONDS: f64 = 6e-8;
/// The share of the forward passes that calibrate or measure, each layer after the one before. The
/// others are part of quantising.
const SEQUENTIAL_SHARE: f64 = 0.7;
/// The share of a step's CPU time that is spent on one thread, mostly to read and rotate weights.
/// It was measured on a layer of 55 million weights.
const SINGLE_THREAD_SHARE: f64 = 1.0 / 6.0;

/// The resources that registering a model on a cluster takes.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct RegistrationNeeds {
    /// The memory of the largest task.
    pub task_memory_bytes: u64,
    /// The disk space of the largest task, with its tensors.
    pub task_disk_bytes: u64,
    /// The size of the coordinator's store when the registration ends.
    pub store_bytes: u64,
    /// The CPU time of computing each result once, if no GPU builds the trees.
    pub core_seconds: f64,
    /// The part of it that runs layer after layer, so that more machines do not shorten it.
    pub sequential_core_seconds: f64,
    checkpoint_bytes: u64,
}

/// One node process.
#[derive(Clone, Copy, Debug)]
pub struct RegistrationMachine {
    /// The number of its nodes, each of which runs one task at a time.
    pub nodes: u32,
    /// The number of its cores.
    pub cores: u32,
    /// Its host memory.
    pub memory_bytes: u64,
    /// Its free disk space.
    pub disk_bytes: u64,
    /// The rate at which it downloads the checkpoint.
    pub download_bytes_per_s: f64,
}

/// The estimated duration of a registration.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct RegistrationTime {
    /// The whole time, with the two parts below.
    pub total_s: f64,
    /// The time of the steps that run layer after layer.
    pub sequential_s: f64,
    /// The time of downloading.
    pub download_s: f64,
    /// The bytes that each machine downloads.
    pub download_bytes: u64,
}

/// The sizes of one segment's weights.
pub(super) struct SegmentSizes {
    /// Its tensors in the checkpoint.
    pub(super) source_bytes: u64,
    /// Its integer weights.
    pub(super) weight_bytes: u64,
}

/// The sizes from which the needs follow. The command has them from the checkpoint, and
/// [`estimate`] from the model's shape.
pub(super) struct ModelSizes<'a> {
    pub(super) descriptor: &'a Descriptor,
    /// The trees, unless they are layer groups.
    pub(super) earlier: Option<UngroupedTrees>,
    pub(super) groups: Option<&'a Groups>,
    pub(super) segments: Vec<SegmentSizes>,
    /// The residual streams that one segment's steps pass to the next segment.
    pub(super) stream_bytes: u64,
    /// The memory of the largest step that calibrates, quantises or measures.
    pub(super) step_memory_bytes: u64,
}

/// Estimates the needs of a decoder with this shape and layout. `model` must have all its layers,
/// but needs no roots.
///
/// # Errors
/// The model cannot be quantised, or has no valid circuits.
pub fn estimate(config: &DecoderSpec, model: &Registered) -> Result<RegistrationNeeds, Error> {
    let outline = default_outline(&ModelConfig::Decoder(config.clone()))?;
    let resources = ResourceEstimate::estimate(&outline, config.layers as u64, 1, DEFAULT_RATE)
        .map_err(RegisterError::from)?;
    let cost = Costs::for_shape(config, &resources).register;
    let descriptor = &model.descriptor;
    let segment_sizes = |segment| {
        let shapes = segment_shapes(descriptor, segment);
        let weights: usize = shapes.iter().map(|(_, rows, columns)| rows * columns).sum();
        SegmentSizes {
            source_bytes: WEIGHT_BYTES * weights as u64,
            weight_bytes: WEIGHT_BYTES * weights as u64,
        }
    };
    let earlier = UngroupedTrees::of(model);
    let groups = earlier.is_none().then(|| model.groups());
    let sizes = ModelSizes {
        descriptor,
        earlier,
        groups: groups.as_ref(),
        segments: (0..segment_count(descriptor)).map(segment_sizes).collect(),
        stream_bytes: STREAM_BYTES_PER_CHANNEL * config.width as u64,
        step_memory_bytes: cost.memory_bytes,
    };
    let task = sizes.largest_task();
    let forward_seconds =
        cost.core_seconds - ROUND_AND_COMMIT_SECONDS * resources.parameters as f64;
    Ok(RegistrationNeeds {
        task_memory_bytes: task.memory_bytes,
        task_disk_bytes: task.disk_bytes,
        store_bytes: sizes.store_bytes(),
        core_seconds: cost.core_seconds,
        sequential_core_seconds: SEQUENTIAL_SHARE * forward_seconds.max(0.0),
        checkpoint_bytes: sizes.segments.iter().map(|sizes| sizes.source_bytes).sum(),
    })
}

/// Returns the bytes of tensors that a machine with this many nodes may cache. `disk_bytes` is the
/// space that would be free without them.
#[must_use]
pub fn tensor_cache_bytes(disk_bytes: u64, nodes: u32) -> u64 {
    let share = disk_bytes / DISK_DIVISOR;
    if nodes > 1 {
        share
    } else {
        share.min(MAX_SINGLE_NODE_CACHE_BYTES)
    }
}

impl RegistrationNeeds {
    const fn task(&self) -> TaskNeeds {
        TaskNeeds {
            memory_bytes: self.task_memory_bytes,
            disk_bytes: self.task_disk_bytes,
        }
    }

    /// Describes what a machine lacks to run the largest task, if anything.
    #[must_use]
    pub fn shortage(&self, memory_bytes: u64, disk_bytes: u64) -> Option<String> {
        self.task().shortage(memory_bytes, disk_bytes)
    }

    /// Returns the number of tasks that a machine runs at once, which is 0 if it is too small.
    #[must_use]
    pub(crate) fn concurrent_tasks(&self, machine: &RegistrationMachine) -> u32 {
        let fitting = self
            .task()
            .count_in(machine.memory_bytes, machine.disk_bytes);
        machine.nodes.min(fitting)
    }

    /// Estimates the time on `machines` equal machines, if `replicas` nodes compute each result.
    /// Returns `None` if the machines are too small, or have too few nodes.
    #[must_use]
    pub fn duration(
        &self,
        machine: &RegistrationMachine,
        machines: u32,
        replicas: u32,
    ) -> Option<RegistrationTime> {
        let tasks = self.concurrent_tasks(machine);
        if tasks == 0 || machine.nodes.saturating_mul(machines) < replicas.max(1) {
            return None;
        }
        let cores = f64::from(machine.cores.max(1));
        let local_replicas = replicas.div_ceil(machines);
        let single_thread_s = SINGLE_THREAD_SHARE * self.sequential_core_seconds;
        let sequential_s = single_thread_s * f64::from(local_replicas.div_ceil(tasks))
            + (self.sequential_core_seconds - single_thread_s) * f64::from(local_replicas) / cores;
        let other_core_seconds = (self.core_seconds - self.sequential_core_seconds)
            * f64::from(replicas)
            / f64::from(machines);
        let other_s =
            other_core_seconds * (SINGLE_THREAD_SHARE / f64::from(tasks)).max(1.0 / cores);
        let download_bytes = self.download_bytes(machine, machines, replicas);
        let download_s = download_bytes as f64 / machine.download_bytes_per_s;
        Some(RegistrationTime {
            total_s: download_s + sequential_s + other_s,
            sequential_s,
            download_s,
            download_bytes,
        })
    }

    /// Returns the bytes that each machine downloads to hash the files, and then by tensor.
    fn download_bytes(&self, machine: &RegistrationMachine, machines: u32, replicas: u32) -> u64 {
        let share = |copies: u32| self.checkpoint_bytes * u64::from(copies) / u64::from(machines);
        let tensor_bytes = share(replicas.min(machines));
        let passes = if tensor_bytes > tensor_cache_bytes(machine.disk_bytes, machine.nodes) {
            // The tensors are evicted between calibrating and quantising.
            2
        } else {
            // A machine that hashes a file twice caches the second download.
            u64::from(replicas <= machines)
        };
        share(replicas) + passes * tensor_bytes
    }
}

impl ModelSizes<'_> {
    /// Returns the size of one segment's parts of the leaves, which is also the size of all leaves.
    fn part_bytes(&self) -> u64 {
        (size_of::<Digest>() as u64) << code_shape(self.descriptor).log_n()
    }

    /// Estimates the number of bytes in the coordinator's store when the registration ends.
    pub(super) fn store_bytes(&self) -> u64 {
        let tree_bytes = self.earlier.map_or(0, |trees| {
            trees.store_bytes(self.segments.len(), self.part_bytes())
        });
        let segment_bytes = |sizes: &SegmentSizes| sizes.weight_bytes + self.stream_bytes;
        self.segments.iter().map(segment_bytes).sum::<u64>() + tree_bytes
    }

    pub(super) fn largest_task(&self) -> TaskNeeds {
        let part_bytes = self.part_bytes();
        let step_bytes = |sizes: &SegmentSizes| {
            let committed = self.earlier.map_or(0, |trees| {
                let segments = self.segments.len();
                trees.task_bytes(self.descriptor, segments, part_bytes, sizes.weight_bytes)
            });
            let files = sizes.weight_bytes + committed + 2 * self.stream_bytes;
            sizes.source_bytes.max(files)
        };
        let mut file_bytes = self.segments.iter().map(step_bytes).max().unwrap_or(0);
        let mut memory_bytes = self.step_memory_bytes;
        // A group's task has the files of all its segments, and two copies of one in memory.
        for group in self.groups.into_iter().flat_map(Groups::ranges) {
            let files = self.segments[group.clone()].iter();
            let files = files.map(|sizes| sizes.weight_bytes);
            let largest = files.clone().max().unwrap_or(0);
            file_bytes = file_bytes.max(files.sum());
            memory_bytes = memory_bytes.max(2 * largest + GROUP_MEMORY_PARTS * part_bytes);
        }
        TaskNeeds {
            memory_bytes,
            disk_bytes: DISK_DIVISOR * file_bytes,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::models::defaults::LATEST;
    use crate::register::contract::with_all_layers;
    use crate::register::{LayoutRequest, RegisterOptions};
    use obelysk_model::preset;
    use obelysk_model::validate::preset_config;

    const GB: u64 = 1_000_000_000;
    const EIGHT_GPUS: RegistrationMachine = RegistrationMachine {
        nodes: 8,
        cores: 96,
        memory_bytes: 512 * GB,
        disk_bytes: 500 * GB,
        download_bytes_per_s: 1e9,
    };

    fn llama_70b() -> RegistrationNeeds {
        let spec = preset_config(&preset::named("llama3-70b").unwrap());
        let config = ModelConfig::Decoder(spec.clone());
        let outline = with_all_layers(default_outline(&config).unwrap(), &config, LATEST.recipe);
        let request = LayoutRequest::new(&RegisterOptions::default(), LATEST.recipe).unwrap();
        let layout = request.resolve(outline.unwrap(), spec.layers).unwrap();
        estimate(&spec, &layout.blank_registration().unwrap()).unwrap()
    }

    #[test]
    fn a_machine_runs_as_many_tasks_as_its_nodes_memory_and_disk_allow() {
        let needs = llama_70b();
        assert!(
            (141 * GB..160 * GB).contains(&needs.store_bytes),
            "{needs:?}"
        );
        let tasks = |memory_bytes, disk_bytes| {
            needs.concurrent_tasks(&RegistrationMachine {
                memory_bytes,
                disk_bytes,
                ..EIGHT_GPUS
            })
        };
        let memory = needs.task_memory_bytes;
        let disk = needs.task_disk_bytes;
        assert_eq!(needs.concurrent_tasks(&EIGHT_GPUS), 8, "{needs:?}");
        assert_eq!(tasks(6 * memory, 100 * disk), 3);
        assert_eq!(tasks(100 * memory, 2 * disk), 2);
        assert_eq!(tasks(memory, disk), 1);
        assert_eq!(tasks(memory - 1, disk) + tasks(memory, disk - 1), 0);
    }

    #[test]
    fn one_machine_needs_two_nodes_and_downloads_once_for_each_result() {
        let needs = llama_70b();
        let time = needs.duration(&EIGHT_GPUS, 1, 2).unwrap();
        assert_eq!(time.download_bytes, 2 * needs.checkpoint_bytes);
        let one_node = RegistrationMachine {
            nodes: 1,
            ..EIGHT_GPUS
        };
        assert!(needs.duration(&one_node, 1, 2).is_none());
        let pair = needs.duration(&one_node, 2, 2).unwrap();
        assert_eq!(pair.download_bytes, 3 * needs.checkpoint_bytes);
        let many = needs.duration(&one_node, 16, 2).unwrap();
        assert!(many.total_s < pair.total_s);
        assert_eq!(many.sequential_s, pair.sequential_s);
    }
}
