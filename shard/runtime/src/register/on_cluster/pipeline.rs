//! Defines the sequence of tasks in a cluster registration, and assembles the model's files from
//! the tasks' small outputs.
//!
//! After the checkpoint's files are hashed, each segment goes through up to three steps: *scan*
//! runs calibration text through the float model, *quantise* produces the integer weights, and
//! *measure* compares the two models. A *stream* is the residual stream that one segment's step
//! passes to the next. The weights are then committed group by group.

use super::Options;
use super::REGISTER_LOCALLY_HINT;
use super::driver::Driver;
use super::groups;
use crate::error::{ClusterError, Error, RegistrationError};
use crate::host::Host;
use crate::models::manifest::{FIDELITY_FILE, MANIFEST_FILE};
use crate::models::model_folder::ModelFolder;
use crate::register::finer::{Candidates, FinerOptions};
use crate::register::needs::{ModelSizes, SegmentSizes};
use crate::register::tasks::{Checkpoint, Step, TaskSpec};
use crate::register::{
    Commitments, FeaturePolicy, GroupDigests, Layout, LayoutRequest, Plans, RegisterOptions,
    SAMPLE_NOT_CONCLUSIVE, Security,
};
use crate::ungrouped::trees::UngroupedTrees;
use obelysk_model::fetch::remote::{FileDigests, PinnedCheckpoint};
use obelysk_model::import::{ImportError, ModelConfig};
use obelysk_model::manifest::{self, FileEntry};
use obelysk_model::quantise::{QuantiseError, QuantiseOptions};
use obelysk_model::steps::{AssembleOutput, Plan, StepError, Steps};
use obelysk_model::store::segment_file;
use obelysk_model::validate::default_outline;
use obelysk_net::identity::Id;
use obelysk_net::models::{ModelFile, ModelManifest, REGISTERED_FILE};
use obelysk_net::service::task_jobs::{self, Input};
use obelysk_net::service::tasks::Blob;
use obelysk_protocol::transcript::Digest;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_shard::registration::{Codewords, Committer};
use std::path::Path;
use std::sync::Arc;

/// Maximum size of a task's small outputs. A description is a quantised segment without its weight
/// matrices, and contains biases and tables. A summary is what a scan observed, and contains a few
/// numbers per channel.
const MAX_SMALL_OUTPUT_BYTES: u64 = 64 << 20;
/// Size in bytes of one value of a residual stream.
const VALUE_BYTES: u64 = 4;

/// The indices of the outputs in the result of a [`Step`]. A scan returns the stream and a summary;
/// quantising returns a description and weights; measuring returns the streams and statistics.
const STREAM_OUTPUT: usize = 0;
const SUMMARY_OUTPUT: usize = 1;
const DESCRIPTION_OUTPUT: usize = 0;
const WEIGHTS_OUTPUT: usize = 1;
const STATISTICS_OUTPUT: usize = 1;

/// The registration pipeline for one checkpoint.
pub struct Pipeline<'a> {
    candidates: Candidates,
    /// The tasks of each plan that may be tried. All have the same source and sizes.
    attempts: Vec<PlanTasks<'a>>,
}

/// A model that the nodes have quantised, with its first fidelity report.
struct Quantised<'a> {
    tasks: &'a PlanTasks<'a>,
    /// The outputs of each segment's quantise step.
    outputs: Vec<Vec<Blob>>,
    descriptions: Vec<Vec<u8>>,
    assembled: AssembleOutput,
}

/// Builds and runs the tasks of one plan.
struct PlanTasks<'a> {
    source: Arc<PinnedCheckpoint>,
    /// The folder with the checkpoint's small files.
    folder: &'a Path,
    steps: Steps,
    /// The plan that measures on a sample of the test text, if that is tried first.
    sample: Option<Plan>,
    suite: u8,
    layout: LayoutRequest,
    /// The requested trees, unless they are layer groups.
    earlier: Option<UngroupedTrees>,
    /// The layout of the model's outline, for estimates.
    expected: Layout,
}

/// A registered model, whose weights are in the coordinator's store.
pub struct AssembledModel {
    /// The list of the model's files and their blobs. It is not the manifest that the model id
    /// covers.
    pub manifest: ModelManifest,
    /// The registration.
    pub registered: Registered,
    /// The contents of the model's files other than the weights.
    pub small_files: Vec<Vec<u8>>,
    /// The fidelity report.
    pub report: serde_json::Value,
}

/// The inputs shared by every step.
struct CommonInputs {
    files: Vec<String>,
    inputs: Vec<Input>,
}

impl<'a> Pipeline<'a> {
    /// Checks the architecture, the security level, and the name and shape of every tensor.
    pub fn new(
        source: PinnedCheckpoint,
        folder: &'a Path,
        suite: u8,
        options: &Options<'_>,
        chosen: &RegisterOptions,
    ) -> Result<Self, Error> {
        let Options {
            format,
            security,
            test_text,
            ..
        } = *options;
        let layout = LayoutRequest::new(chosen, options.recipe)?.for_family_of(folder);
        let policy = FeaturePolicy::for_options(chosen);
        let plan =
            Plan::read(folder, &QuantiseOptions::default()).map_err(|error| match error {
                StepError::Import(ImportError::Architecture(name)) => {
                    RegistrationError::NotOnCluster(format!(
                        "{name} is an encoder, and a cluster registers only decoders: \
                     {REGISTER_LOCALLY_HINT}"
                    ))
                    .into()
                }
                StepError::Quantise(QuantiseError::Step { architecture, step }) => {
                    RegistrationError::NotOnCluster(format!(
                        "{architecture} has {step}, so it needs int8 weights, which are not \
                         quantised layer by layer: {REGISTER_LOCALLY_HINT}"
                    ))
                    .into()
                }
                other => Error::from(other),
            })?;
        let plan = options.recipe.slice(plan, options.slice_weights, format)?;
        format.check_feature(plan.first_feature())?;
        let plan = plan.with_sections(&format.sections())?;
        if security != Security::default() {
            security.check_config(&ModelConfig::Decoder(plan.config().clone()), suite)?;
        }
        let source = Arc::new(source);
        let sizes = source
            .files()
            .iter()
            .map(|file| (file.name.clone(), file.size))
            .collect();
        let mut outline = default_outline(&ModelConfig::Decoder(plan.config().clone()))?;
        outline.set_sections(&format.sections())?;
        let expected = layout.resolve(outline, plan.segments() - 2)?;
        let tensors = plan.open_tensors(source.clone(), &sizes)?;
        let finer = FinerOptions::new(chosen);
        let candidates = Candidates::new(plan, options.basis, options.precision, policy, finer)?;
        let tasks_of = |plan: &Plan| {
            let plans = Plans::new(plan.clone(), test_text, layout.trees())?;
            Ok(PlanTasks {
                source: source.clone(),
                folder,
                steps: Steps::new(plans.main, &tensors)?,
                sample: plans.sample,
                suite,
                earlier: layout.trees().ungrouped(),
                layout: layout.clone(),
                expected: expected.clone(),
            })
        };
        let attempts = candidates.plans().map(tasks_of);
        Ok(Self {
            attempts: attempts.collect::<Result<_, Error>>()?,
            candidates,
        })
    }

    pub fn source(&self) -> &PinnedCheckpoint {
        &self.attempts[0].source
    }

    /// Returns the sizes from which the needs of the nodes and the coordinator follow.
    pub(super) fn sizes(&self) -> ModelSizes<'_> {
        self.attempts[0].sizes()
    }

    /// Runs the tasks for all segments on the nodes, and assembles the model.
    pub fn run(
        &self,
        host: &dyn Host,
        driver: &mut Driver<'_>,
        accept_low_fidelity: bool,
    ) -> Result<AssembledModel, Error> {
        let first = &self.attempts[0];
        let checkpoint = first.hash_files(driver)?;
        let mut common = CommonInputs {
            files: Vec::new(),
            inputs: vec![driver.add_input(serde_json::to_vec(&checkpoint)?)],
        };
        for name in file_names(first.folder)? {
            common
                .inputs
                .push(driver.add_input(std::fs::read(first.folder.join(&name))?));
            common.files.push(name);
        }
        let Quantised {
            tasks,
            outputs,
            descriptions,
            mut assembled,
        } = self.candidates.choose(
            host,
            |index| self.attempts[index].quantise(driver, &common),
            |quantised| quantised.assembled.fidelity.divergence,
        )?;
        if tasks.sample.is_some() && !assembled.fidelity.passes_by_wide_margin() {
            host.note(SAMPLE_NOT_CONCLUSIVE);
            let measured = tasks.measure_full_text(driver, &common, &outputs)?;
            assembled = tasks.plan().assemble(
                &descriptions,
                &download(driver, &measured, STATISTICS_OUTPUT)?,
            )?;
        }
        self.candidates.advise(host, assembled.fidelity.divergence);
        if let Err(low_fidelity) = assembled.fidelity.check()
            && !accept_low_fidelity
        {
            return Err(RegistrationError::NotOnCluster(format!(
                "{low_fidelity}. To publish it anyway, run this again with --accept-low-fidelity"
            ))
            .into());
        }
        tasks.commit(driver, &checkpoint, assembled, &outputs)
    }
}

impl PlanTasks<'_> {
    fn plan(&self) -> &Plan {
        self.steps.plan()
    }

    /// Returns the plan with which segments are measured while they are quantised.
    fn first_measurement(&self) -> &Plan {
        self.sample.as_ref().unwrap_or(self.plan())
    }

    /// Estimates the size in bytes of the residual streams that one segment's scan and measurements
    /// pass to the next segment.
    fn stream_bytes(&self) -> u64 {
        let plan = self.plan();
        // A scan passes on one stream for the calibration text. A measurement passes on two for the
        // test text: those of the float model and of the integer model.
        let test_tokens = plan.test_tokens() + self.sample.as_ref().map_or(0, Plan::test_tokens);
        VALUE_BYTES
            * plan.state_width() as u64
            * (plan.calibration_tokens() + 2 * test_tokens) as u64
    }

    fn sizes(&self) -> ModelSizes<'_> {
        let plan = self.plan();
        let segment_sizes = |segment| {
            let ranges = self.steps.ranges(segment).into_iter();
            SegmentSizes {
                source_bytes: ranges
                    .map(|range| range.bytes.end - range.bytes.start)
                    .sum(),
                weight_bytes: plan.segment_bytes(segment),
            }
        };
        ModelSizes {
            descriptor: &self.expected.descriptor,
            earlier: self.earlier,
            groups: self.expected.groups(),
            segments: (0..plan.segments()).map(segment_sizes).collect(),
            stream_bytes: self.stream_bytes(),
            step_memory_bytes: plan.memory_bytes(),
        }
    }

    /// Has the nodes calibrate, quantise and measure all segments.
    fn quantise(
        &self,
        driver: &mut Driver<'_>,
        common: &CommonInputs,
    ) -> Result<Quantised<'_>, Error> {
        let scans = self.scan(driver, common)?;
        // The summaries determine the residual stream's scale and each segment's quantisation
        // settings.
        let settings = self
            .plan()
            .choose(&download(driver, &scans, SUMMARY_OUTPUT)?)?;
        let outputs = self.quantise_and_measure(driver, common, &scans, settings)?;
        let quantised: Vec<Vec<Blob>> = outputs.iter().step_by(2).cloned().collect();
        let measured: Vec<Vec<Blob>> = outputs.iter().skip(1).step_by(2).cloned().collect();
        let descriptions = download(driver, &quantised, DESCRIPTION_OUTPUT)?;
        let assembled = self.first_measurement().assemble(
            &descriptions,
            &download(driver, &measured, STATISTICS_OUTPUT)?,
        )?;
        Ok(Quantised {
            tasks: self,
            outputs: quantised,
            descriptions,
            assembled,
        })
    }

    /// Has the nodes commit the weights, and lists all files of the model.
    fn commit(
        &self,
        driver: &mut Driver<'_>,
        checkpoint: &Checkpoint,
        assembled: AssembleOutput,
        quantised: &[Vec<Blob>],
    ) -> Result<AssembledModel, Error> {
        let weights: Vec<Blob> = quantised
            .iter()
            .map(|outputs| outputs[WEIGHTS_OUTPUT])
            .collect();
        let stored_file = |name, blob: Blob| ModelFile {
            name,
            blob: blob.into(),
        };
        let layers = assembled.descriptor.layer_count();
        let layout = self.layout.resolve(assembled.descriptor, layers)?;
        let descriptor = &layout.descriptor;
        let blank = layout.blank_registration()?;
        let (registered, tree_file) = match &layout.commitments {
            Commitments::Groups(groups) => {
                let digests = groups::commit(driver, self.suite, descriptor, groups, &weights)?;
                (GroupDigests::insert(&digests, groups, blank)?, None)
            }
            Commitments::Ungrouped(trees) => {
                trees.commit_on_nodes(driver, self.suite, blank, &weights, quantised)?
            }
        };
        let mut model = self.assemble(checkpoint, &assembled.report, registered)?;
        model.manifest.files.extend(tree_file);
        let segment_files = (0..).map(segment_file).zip(weights);
        model
            .manifest
            .files
            .extend(segment_files.map(|(name, blob)| stored_file(name, blob)));
        model.manifest.files.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(model)
    }

    /// Has the nodes hash the checkpoint's files. The model id covers the BLAKE3 digest of each
    /// whole file, which no server provides.
    fn hash_files(&self, driver: &mut Driver<'_>) -> Result<Checkpoint, Error> {
        let mut tasks = Vec::new();
        for file in self.source.files() {
            tasks.push(task_jobs::Step {
                label: format!("hashing {}", file.name),
                spec: serde_json::to_string(&TaskSpec::Digest {
                    version: self.source.version(file),
                })?,
                inputs: vec![driver.add_input(serde_json::to_vec(file)?)],
                output_count: 1,
                max_output_bytes: MAX_SMALL_OUTPUT_BYTES,
                segment: None,
            });
        }
        let outputs = driver.run("hashing the checkpoint", &tasks)?;
        let parse = |bytes: &Vec<u8>| {
            serde_json::from_slice::<FileDigests>(bytes)
                .map_err(|_| invalid_output("a file's digests"))
        };
        let digests = download(driver, &outputs, 0)?
            .iter()
            .map(parse)
            .collect::<Result<Vec<_>, _>>()?;
        Ok(self.source.files().iter().cloned().zip(digests).collect())
    }

    /// Runs the calibration text through the segments in order, and returns each scan's outputs.
    fn scan(
        &self,
        driver: &mut Driver<'_>,
        common: &CommonInputs,
    ) -> Result<Vec<Vec<Blob>>, Error> {
        let mut stream = driver.add_input(Vec::new());
        let mut tasks = Vec::new();
        // The head is not calibrated.
        for segment in 0..self.plan().segments() - 1 {
            tasks.push(self.step_task(self.plan(), common, Step::Scan, segment, &[stream])?);
            stream = Input::Output {
                step: segment,
                index: STREAM_OUTPUT,
            };
        }
        driver.run("calibrating", &tasks)
    }

    /// Quantises and measures every segment, and returns the outputs of the two steps interleaved.
    /// Each measurement depends on the previous one, so it gets priority over quantising later
    /// segments.
    fn quantise_and_measure(
        &self,
        driver: &mut Driver<'_>,
        common: &CommonInputs,
        scans: &[Vec<Blob>],
        settings: Vec<Vec<u8>>,
    ) -> Result<Vec<Vec<Blob>>, Error> {
        let empty = driver.add_input(Vec::new());
        let mut streams = empty;
        let quantise = self
            .earlier
            .map_or(Step::QuantiseOnly, |trees| trees.quantise_step(self.suite));
        let mut tasks = Vec::new();
        for (segment, settings) in settings.into_iter().enumerate() {
            // Layers and the head are quantised with the output of the previous segment's scan.
            let stream = if segment > 0 {
                Input::Blob(scans[segment - 1][STREAM_OUTPUT])
            } else {
                empty
            };
            let task = tasks.len();
            tasks.push(self.step_task(
                self.plan(),
                common,
                quantise,
                segment,
                &[driver.add_input(settings), stream],
            )?);
            let inputs = [
                Input::Output {
                    step: task,
                    index: DESCRIPTION_OUTPUT,
                },
                Input::Output {
                    step: task,
                    index: WEIGHTS_OUTPUT,
                },
                streams,
            ];
            tasks.push(self.step_task(
                self.first_measurement(),
                common,
                Step::Measure,
                segment,
                &inputs,
            )?);
            streams = Input::Output {
                step: task + 1,
                index: STREAM_OUTPUT,
            };
        }
        driver.run("quantising, measuring", &tasks)
    }

    /// Measures the quantised segments on the full test text, and returns each step's outputs.
    fn measure_full_text(
        &self,
        driver: &mut Driver<'_>,
        common: &CommonInputs,
        quantised: &[Vec<Blob>],
    ) -> Result<Vec<Vec<Blob>>, Error> {
        let mut streams = driver.add_input(Vec::new());
        let mut tasks = Vec::new();
        for (segment, outputs) in quantised.iter().enumerate() {
            let inputs = [
                Input::Blob(outputs[DESCRIPTION_OUTPUT]),
                Input::Blob(outputs[WEIGHTS_OUTPUT]),
                streams,
            ];
            tasks.push(self.step_task(self.plan(), common, Step::Measure, segment, &inputs)?);
            streams = Input::Output {
                step: segment,
                index: STREAM_OUTPUT,
            };
        }
        driver.run("measuring", &tasks)
    }

    /// Builds the task that runs one step of `plan` on one segment.
    fn step_task(
        &self,
        plan: &Plan,
        common: &CommonInputs,
        step: Step,
        segment: usize,
        inputs: &[Input],
    ) -> Result<task_jobs::Step, Error> {
        let segment_name = match segment {
            0 => "the embedding".to_owned(),
            _ if segment + 1 == plan.segments() => "the head".to_owned(),
            _ => format!("layer {}", segment - 1),
        };
        let (verb, output_count, large_output_bytes) = match step {
            Step::Scan => ("calibrating", 2, self.stream_bytes()),
            Step::Quantise { .. } => ("quantising", 3, plan.segment_bytes(segment)),
            Step::QuantiseOnly => ("quantising", 2, plan.segment_bytes(segment)),
            Step::Measure => ("measuring", 2, self.stream_bytes()),
        };
        let spec = TaskSpec::Step {
            plan: Id(plan.digest()),
            files: common.files.clone(),
            slice_weights: plan.slice_weights(),
            step,
            segment,
        };
        Ok(task_jobs::Step {
            label: format!("{verb} {segment_name}"),
            spec: serde_json::to_string(&spec)?,
            inputs: [&common.inputs, inputs].concat(),
            output_count,
            max_output_bytes: large_output_bytes + MAX_SMALL_OUTPUT_BYTES,
            segment: Some(segment),
        })
    }

    /// Writes the auxiliary files that a local registration would write next to the segments, and
    /// lists them as `model push` does. `registered` lacks only its manifest and function tables.
    fn assemble(
        &self,
        checkpoint: &Checkpoint,
        report: &[u8],
        mut registered: Registered,
    ) -> Result<AssembledModel, Error> {
        let mut manifest_entries = Vec::new();
        for (file, digests) in checkpoint {
            let digest = blake3::Hash::from_hex(&digests.blake3)
                .map_err(|_| invalid_output("a file's digest"))?;
            manifest_entries.push(FileEntry::new(file.name.clone(), file.size, digest.into()));
        }
        let names = file_names(self.folder)?;
        for name in names
            .iter()
            .map(String::as_str)
            .chain(["1_Pooling/config.json"])
        {
            if manifest::is_listed(name) && self.folder.join(name).is_file() {
                manifest_entries.push(FileEntry::read(self.folder, name)?);
            }
        }
        // This is the manifest that the model id covers. The `ModelManifest` below is the list of
        // files to publish.
        let manifest = self.plan().manifest(manifest_entries, report);
        let model = tempfile::tempdir()?;
        let dest = model.path();
        obelysk_model::store::write_descriptor(dest, &registered.descriptor)?;
        manifest::write_generation_files(self.folder, dest, self.plan().tokenizer())?;
        std::fs::write(dest.join(FIDELITY_FILE), report)?;
        std::fs::write(dest.join(MANIFEST_FILE), &manifest)?;
        let committer = Committer::new(self.suite, dest, Codewords::Recomputed);
        let roots: Vec<Digest> = registered.roots.iter().flatten().copied().collect();
        registered.manifest = blake3::hash(&manifest).into();
        registered.tables = committer
            .finish(registered.descriptor.clone(), &roots, registered.manifest)?
            .tables;
        std::fs::write(dest.join(REGISTERED_FILE), registered.write())?;
        let (manifest, files) = ModelManifest::from_folder(&ModelFolder::open_any(dest)?)?;
        let small_files = files
            .iter()
            .map(|file| std::fs::read(&file.path))
            .collect::<Result<_, _>>()?;
        Ok(AssembledModel {
            manifest,
            registered,
            small_files,
            report: serde_json::from_slice(report)?,
        })
    }
}

/// Downloads the same small output of each task.
fn download(
    driver: &mut Driver<'_>,
    outputs: &[Vec<Blob>],
    index: usize,
) -> Result<Vec<Vec<u8>>, Error> {
    outputs
        .iter()
        .map(|outputs| driver.download(outputs[index]))
        .collect()
}

/// The names of the files in a folder, sorted.
fn file_names(folder: &Path) -> Result<Vec<String>, Error> {
    let files = std::fs::read_dir(folder)?
        .flatten()
        .filter(|entry| entry.path().is_file());
    let mut names: Vec<String> = files
        .filter_map(|entry| entry.file_name().into_string().ok())
        .collect();
    names.sort();
    Ok(names)
}

pub(crate) fn invalid_output(what: &str) -> Error {
    let error = format!(
        "the nodes returned {what} that cannot be read; install this release on all of them"
    );
    ClusterError::Registration(error).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The encoding must stay stable, because nodes parse it and stored results are looked up by
    /// its digest.
    #[test]
    fn task_spec_encoding_is_stable() {
        let step = |step| TaskSpec::Step {
            plan: Id([0; 32]),
            files: vec!["config.json".to_owned()],
            step,
            segment: 2,
            slice_weights: None,
        };
        let encode = |spec: TaskSpec| {
            serde_json::to_string(&spec)
                .unwrap()
                .replace(&"0".repeat(64), "PLAN")
        };
        assert_eq!(
            encode(TaskSpec::Digest {
                version: "v".to_owned()
            }),
            r#"{"digest":{"version":"v"}}"#
        );
        assert_eq!(
            encode(TaskSpec::GroupTree {
                suite: 1,
                first_segment: 3
            }),
            r#"{"group_tree":{"suite":1,"first_segment":3}}"#
        );
        let steps = [
            (Step::Scan, r#""scan""#),
            (Step::Quantise { suite: 1 }, r#"{"quantise":{"suite":1}}"#),
            (Step::QuantiseOnly, r#""quantise_only""#),
            (Step::Measure, r#""measure""#),
        ];
        for (kind, text) in steps {
            let expected = format!(
                r#"{{"step":{{"plan":"PLAN","files":["config.json"],"step":{text},"segment":2}}}}"#
            );
            assert_eq!(encode(step(kind)), expected);
        }
    }
}
