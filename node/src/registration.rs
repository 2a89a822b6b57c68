//! Computes the tasks of a distributed model registration on a node from a remote
//! checkpoint. Registration quantises a model and commits to its weights, one segment (the
//! embedding, a layer or the head) at a time.
//!
//! The steps are those of [`obelysk_model::steps`], which a single-machine registration runs too.
//! The tasks that compress a proof arrive by the same service, and are passed on to the runtime.
//! Not a stable Rust API.

mod joint_tree;
pub(crate) mod source_cache;

pub use obelysk_runtime::register::tasks::{Checkpoint, RANGES, Step, TaskSpec, TreeStep};

use std::path::{Path, PathBuf};
use std::sync::Arc;

use obelysk_model::check::check_segment_weights;
use obelysk_model::fetch::remote::{Links, RemoteError, WeightsFile};
use obelysk_model::quantise::QuantiseOptions;
use obelysk_model::steps::{Plan, StepError, Steps};
use obelysk_model::store::{load_segment, segment_file, write_segment};
use obelysk_model::{SegmentWeights, StoredModel, WeightSource as _};
use obelysk_net::service::tasks::{Cause, TaskFailure};
use obelysk_protocol::circuit::descriptor::Sections;
use obelysk_protocol::circuit::encode::decode;
use obelysk_protocol::transcript::{Blake2s, HashSuite as _, Poseidon252};
use obelysk_runtime::compression::tasks::CompressionTask;
use obelysk_runtime::register::GroupDigests;
use obelysk_shard::registration::{Codewords, Committer, GroupWeights, RegisterError};
use serde::de::DeserializeOwned;

use obelysk_runtime::register::encoder::Encoder;
use source_cache::SourceCache;

// Every step releases freed memory, or the allocator would accumulate the steps' peaks.
pub(crate) use obelysk_runtime::machine::release_memory;
pub use obelysk_runtime::machine::release_memory_with;

/// Computes tasks, and caches the data that consecutive tasks share.
pub(crate) struct Executor {
    encoder: Encoder<'static>,
    sources: Arc<SourceCache>,
    /// The last plan, with the content-addressed paths of the files that it was read from.
    cached_plan: Option<(Vec<PathBuf>, Plan)>,
}

impl Executor {
    /// Creates an executor that reads tensors through `sources`, and commits weights with `encoder`.
    pub(crate) fn new(sources: Arc<SourceCache>, encoder: Encoder<'static>) -> Self {
        Self {
            sources,
            encoder,
            cached_plan: None,
        }
    }

    /// Computes a task from its input files, and returns its output files, which are in the empty
    /// folder `scratch`. Blocking.
    pub(crate) fn execute(
        &mut self,
        spec: &str,
        inputs: &[PathBuf],
        access: &[u8],
        scratch: &Path,
    ) -> Result<Vec<PathBuf>, TaskFailure> {
        if let Ok(task) = serde_json::from_str(spec) {
            return compress(task, &self.encoder, inputs, scratch);
        }
        let links: Links = serde_json::from_slice(access).map_err(|_| release_mismatch())?;
        let (first_input, later_inputs) = inputs.split_first().ok_or_else(release_mismatch)?;
        let spec = serde_json::from_str(spec).map_err(|_| release_mismatch())?;
        // Trees come last. The nodes then need the disk for the published model.
        if matches!(
            spec,
            TaskSpec::JointTree { .. } | TaskSpec::GroupTree { .. }
        ) {
            self.sources.clear();
        }
        match spec {
            TaskSpec::JointTree { suite, step } => {
                tracing::info!(?step, "building the tree of a model's weights");
                joint_tree::run(step, suite, &self.encoder, inputs, scratch)
            }
            TaskSpec::GroupTree {
                suite,
                first_segment,
            } => {
                tracing::info!(first_segment, "building the tree of a group's weights");
                let digests =
                    self.commit_group(suite, first_input, first_segment, later_inputs, scratch)?;
                Ok(vec![write_file(scratch, "digests", &digests.encode())?])
            }
            TaskSpec::Digest { version } => {
                let file: WeightsFile = read_json(first_input)?;
                tracing::info!(file = file.name, "hashing a file of a checkpoint");
                let digests = self
                    .sources
                    .digest(&version, &file, &links)
                    .map_err(remote_failure)?;
                Ok(vec![write_file(
                    scratch,
                    "digests",
                    &serde_json::to_vec(&digests).map_err(node_failure)?,
                )?])
            }
            TaskSpec::Step {
                plan: digest,
                files,
                step,
                segment,
                slice_weights,
            } => {
                tracing::info!(?step, segment, "registering a segment");
                let (paths, inputs) = later_inputs
                    .split_at_checked(files.len())
                    .ok_or_else(release_mismatch)?;
                let mut plan = self.load_plan(&files, paths, &scratch.join("source"))?;
                if let Some(max_weights) = slice_weights {
                    plan = plan.with_slice_weights(max_weights).map_err(step_failure)?;
                }
                // The digest also identifies the registration format and the part of the test text
                // that the administrator chose.
                let format_3 = plan
                    .clone()
                    .with_sections(&Sections::default().with_one_witness())
                    .map_err(node_failure)?;
                let plan = [format_3, plan]
                    .iter()
                    .find_map(|plan| plan.find_by_digest(&digest.0))
                    .filter(|plan| segment < plan.segments())
                    .ok_or_else(release_mismatch)?;
                let checkpoint: Checkpoint = read_json(first_input)?;
                let sizes = checkpoint
                    .iter()
                    .map(|(file, _)| (file.name.clone(), file.size))
                    .collect();
                let remote = Arc::new(
                    self.sources
                        .open(&checkpoint, &links)
                        .map_err(remote_failure)?,
                );
                let outputs = plan
                    .open_tensors(remote.clone(), &sizes)
                    .map_err(|error| TaskFailure::new(Cause::Task, error))
                    .and_then(|tensors| Steps::new(plan, &tensors).map_err(step_failure))
                    .and_then(|steps| {
                        let is_final = step == Step::Measure;
                        self.sources
                            .make_room(&checkpoint, &steps.ranges(segment), is_final);
                        run_step(&steps, &self.encoder, step, segment, inputs, scratch)
                    });
                // A failed tensor download looks like a broken model to the step, so report the
                // download error instead.
                outputs.map_err(|failure| remote.take_failure().map_or(failure, remote_failure))
            }
        }
    }

    /// Commits the group whose segments are in `files`, with one segment in memory at a time.
    fn commit_group(
        &self,
        suite: u8,
        descriptor: &Path,
        first_segment: usize,
        files: &[PathBuf],
        scratch: &Path,
    ) -> Result<GroupDigests, TaskFailure> {
        let descriptor = decode(&read_file(descriptor)?).map_err(node_failure)?;
        let model = StoredModel::with_descriptor(scratch, descriptor, 0);
        let segments = first_segment..first_segment.saturating_add(files.len());
        let commit = match suite {
            _ if segments.end > model.segments() => return Err(release_mismatch()),
            Blake2s::ID => GroupWeights::commit::<Blake2s, Encoder<'static>>,
            Poseidon252::ID => GroupWeights::commit::<Poseidon252, Encoder<'static>>,
            _ => return Err(release_mismatch()),
        };
        for (segment, file) in segments.clone().zip(files) {
            link_weights(file, segment, scratch)?;
        }
        let mut check = |segment: usize, weights: &SegmentWeights| {
            release_memory();
            check_segment_weights(model.descriptor(), segment, weights).map_err(RegisterError::from)
        };
        let group = commit(&self.encoder, &model, segments, &mut check).map_err(node_failure)?;
        Ok(GroupDigests::of(&group))
    }

    /// Returns the plan of the checkpoint whose small files `names` are at `paths`. They are copied
    /// into the new `folder` to be read.
    fn load_plan(
        &mut self,
        names: &[String],
        paths: &[PathBuf],
        folder: &Path,
    ) -> Result<Plan, TaskFailure> {
        if let Some((_, plan)) = self
            .cached_plan
            .as_ref()
            .filter(|(cached_paths, _)| cached_paths == paths)
        {
            return Ok(plan.clone());
        }
        std::fs::create_dir(folder).map_err(|error| disk_failure(folder, &error))?;
        for (name, path) in names.iter().zip(paths) {
            if Path::new(name)
                .file_name()
                .is_none_or(|file_name| file_name != name.as_str())
            {
                return Err(release_mismatch());
            }
            write_file(folder, name, &read_file(path)?)?;
        }
        let plan = Plan::read(folder, &QuantiseOptions::default()).map_err(node_failure)?;
        self.cached_plan = Some((paths.to_vec(), plan.clone()));
        Ok(plan)
    }
}

/// Runs one registration step for a segment, and returns its output files in `scratch`.
fn run_step(
    steps: &Steps,
    encoder: &Encoder<'_>,
    step: Step,
    segment: usize,
    inputs: &[PathBuf],
    scratch: &Path,
) -> Result<Vec<PathBuf>, TaskFailure> {
    match (step, inputs) {
        (Step::Scan, [stream]) => {
            let scanned = steps
                .scan(segment, &read_file(stream)?)
                .map_err(step_failure)?;
            Ok(vec![
                write_file(scratch, "stream", &scanned.stream)?,
                write_file(scratch, "summary", &scanned.summary)?,
            ])
        }
        (Step::Quantise { .. } | Step::QuantiseOnly, [settings, stream]) => {
            let quantised = steps
                .quantise(segment, &read_file(settings)?, &read_file(stream)?)
                .map_err(step_failure)?;
            release_memory();
            write_segment(scratch, segment, &quantised.weights).map_err(node_failure)?;
            let mut outputs = vec![
                write_file(scratch, "description", &quantised.description)?,
                scratch.join(segment_file(segment)),
            ];
            if let Step::Quantise { suite } = step {
                let committer = Committer::new(suite, scratch, Codewords::Recomputed);
                let root = committer.commit_weights_with(
                    encoder,
                    steps.plan().layout(),
                    segment,
                    quantised.weights,
                    &release_memory,
                );
                outputs.push(write_file(scratch, "root", &root.map_err(node_failure)?)?);
            }
            Ok(outputs)
        }
        (Step::Measure, [description, weights, streams]) => {
            let weights = load_weights(weights, segment, scratch)?;
            let measured = steps
                .measure(
                    segment,
                    &read_file(description)?,
                    &weights,
                    &read_file(streams)?,
                )
                .map_err(step_failure)?;
            Ok(vec![
                write_file(scratch, "streams", &measured.streams)?,
                write_file(scratch, "statistics", &measured.statistics)?,
            ])
        }
        _ => Err(release_mismatch()),
    }
}

/// Reads a segment's file, which is an input of a task.
fn load_weights(
    file: &Path,
    segment: usize,
    scratch: &Path,
) -> Result<SegmentWeights, TaskFailure> {
    link_weights(file, segment, scratch)?;
    load_segment(scratch, segment).map_err(node_failure)
}

/// Makes an input of a task appear in `scratch` under the name of a segment's file.
fn link_weights(file: &Path, segment: usize, scratch: &Path) -> Result<(), TaskFailure> {
    let link = scratch.join(segment_file(segment));
    std::path::absolute(file)
        .and_then(|file| std::os::unix::fs::symlink(file, &link))
        .map_err(|error| disk_failure(&link, &error))
}

fn read_file(path: &Path) -> Result<Vec<u8>, TaskFailure> {
    std::fs::read(path).map_err(|error| disk_failure(path, &error))
}

fn read_json<T: DeserializeOwned>(path: &Path) -> Result<T, TaskFailure> {
    serde_json::from_slice(&read_file(path)?).map_err(|_| release_mismatch())
}

/// Computes a task that compresses a proof.
fn compress(
    task: CompressionTask,
    devices: &Encoder<'_>,
    inputs: &[PathBuf],
    scratch: &Path,
) -> Result<Vec<PathBuf>, TaskFailure> {
    tracing::info!(?task, "compressing a proof");
    let inputs = inputs
        .iter()
        .map(|path| read_file(path))
        .collect::<Result<Vec<_>, _>>()?;
    let proof = task.run(devices, &inputs).ok_or_else(release_mismatch)?;
    Ok(vec![write_file(
        scratch,
        "proof",
        &proof.map_err(node_failure)?,
    )?])
}

fn write_file(folder: &Path, name: &str, bytes: &[u8]) -> Result<PathBuf, TaskFailure> {
    let path = folder.join(name);
    std::fs::write(&path, bytes).map_err(|error| disk_failure(&path, &error))?;
    Ok(path)
}

/// Returns the failure for a task that this node cannot interpret.
fn release_mismatch() -> TaskFailure {
    node_failure(
        "the node and the administrator's CLI disagree on this task; install the same release on \
         both",
    )
}

fn node_failure(reason: impl ToString) -> TaskFailure {
    TaskFailure::new(Cause::Node, reason)
}

fn disk_failure(path: &Path, error: &std::io::Error) -> TaskFailure {
    node_failure(format!(
        "cannot access {}: {error}; free space on that disk, or move the node's state folder",
        path.display()
    ))
}

fn step_failure(error: StepError) -> TaskFailure {
    TaskFailure::new(Cause::Task, error)
}

fn remote_failure(error: RemoteError) -> TaskFailure {
    let cause = match error {
        RemoteError::Disk { .. } => Cause::Node,
        RemoteError::Changed { .. } | RemoteError::Import(_) => Cause::Task,
        _ => Cause::Source,
    };
    TaskFailure::new(cause, error)
}
