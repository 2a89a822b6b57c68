//! Quantises, measures and commits an int16 decoder on this machine, one segment at a time.
//!
//! This module only drives the steps of `obelysk_model::steps` and saves their outputs. A cluster
//! runs the same steps, and therefore gets the same model id.

use super::encoder::Encoder;
use super::progress::{ProgressFolder, RecordKind};
use super::{CommitOptions, Plans, SAMPLE_NOT_CONCLUSIVE, check_disk};
use crate::Error;
use crate::error::RegistrationError;
use crate::host::{Host, format_bytes};
use crate::machine;
use crate::models::manifest;
use obelysk_model::import::TensorStore;
use obelysk_model::manifest::{FileEntry, is_listed};
use obelysk_model::steps::{AssembleOutput, StepError, Steps};
use obelysk_model::{IntegerModel, SegmentWeights, Weights, biases, store};
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::transcript::Digest;
use obelysk_shard::registration::{Codewords, Committer, committed_bytes_of, oracle_path};
use std::path::Path;
use std::time::SystemTime;

/// The output of a streaming run. The segment files remain in the progress folder.
pub(crate) struct StreamingOutput {
    /// Descriptor and fidelity report.
    pub assembled: AssembleOutput,
    /// The bytes of the manifest.
    pub manifest: Vec<u8>,
    /// The root of every segment, if the segments were committed.
    pub roots: Option<Vec<Digest>>,
}

/// The source's files, with the size and modification time that each had before it was hashed.
struct SourceFiles<'a> {
    folder: &'a Path,
    entries: Vec<FileEntry>,
    stamps: Vec<Option<(u64, SystemTime)>>,
}

impl<'a> SourceFiles<'a> {
    fn read(host: &dyn Host, folder: &'a Path) -> Result<Self, Error> {
        let names = manifest::file_names(folder, is_listed);
        let stamps = names
            .iter()
            .map(|name| file_stamp(&folder.join(name)))
            .collect();
        let bar = host.bar(names.len(), "hashing the source");
        let entries = names
            .iter()
            .inspect(|_| bar.inc(1))
            .map(|name| manifest::hash_file(folder, name))
            .collect::<Result<_, _>>();
        bar.finish();
        Ok(Self {
            folder,
            entries: entries?,
            stamps,
        })
    }

    /// Fails if a file has changed since it was hashed, because results computed from it must not
    /// be saved under the old hash.
    fn check_unchanged(&self) -> Result<(), Error> {
        let paths = self
            .entries
            .iter()
            .map(|entry| self.folder.join(&entry.name));
        match paths
            .zip(&self.stamps)
            .find(|(path, before)| file_stamp(path) != **before)
        {
            Some((path, _)) => Err(RegistrationError::SourceChanged(path).into()),
            None => Ok(()),
        }
    }
}

/// Returns a file's size and modification time, which show whether it has changed.
fn file_stamp(path: &Path) -> Option<(u64, SystemTime)> {
    let metadata = path.metadata().ok()?;
    Some((metadata.len(), metadata.modified().ok()?))
}

/// Drives the registration steps over all segments of one model.
pub(crate) struct StreamingDriver<'a> {
    host: &'a dyn Host,
    encoder: &'a Encoder<'a>,
    steps: Steps,
    /// The steps that measure on a sample of the test text, if that is tried first.
    sample: Option<Steps>,
    source: SourceFiles<'a>,
    folder: &'a ProgressFolder,
    commit_options: Option<CommitOptions>,
}

/// One pass of both models over test text, and the kinds of records that it saves.
#[derive(Clone, Copy)]
struct Measurement<'a> {
    steps: &'a Steps,
    activations: RecordKind,
    statistics: RecordKind,
}

impl<'a> Measurement<'a> {
    fn full(steps: &'a Steps) -> Self {
        Self {
            steps,
            activations: RecordKind::TestActivations,
            statistics: RecordKind::Statistics,
        }
    }

    fn sample(steps: &'a Steps) -> Self {
        Self {
            steps,
            activations: RecordKind::SampleActivations,
            statistics: RecordKind::SampleStatistics,
        }
    }
}

/// The results of the segments that are finished so far.
#[derive(Default)]
struct FinishedSegments {
    /// Each segment's part of the descriptor.
    descriptions: Vec<Vec<u8>>,
    /// The fidelity statistics of each segment. In a resumed run, this list can be longer than the
    /// others.
    statistics: Vec<Vec<u8>>,
    /// The Merkle root of each segment's weights, if the segments are being committed.
    roots: Vec<Digest>,
    /// Number of segments for which every step's output was already saved.
    reused_count: usize,
}

impl<'a> StreamingDriver<'a> {
    /// Checks the tensors, disk space and memory, and discards saved progress that came from
    /// different inputs.
    pub(crate) fn new(
        host: &'a dyn Host,
        encoder: &'a Encoder<'a>,
        plans: Plans,
        tensors: &TensorStore,
        source: &'a Path,
        folder: &'a ProgressFolder,
        commit_options: Option<CommitOptions>,
    ) -> Result<Self, Error> {
        let steps = Steps::new(plans.main, tensors)?;
        let sample = plans
            .sample
            .map(|plan| Steps::new(plan, tensors))
            .transpose()?;
        let plan = steps.plan();
        // Hidden weights are committed later, into files of about the default size.
        let hidden = plan.layout().int16().is_some_and(|d| d.hidden_weights);
        let commits = commit_options.is_some() || hidden;
        let file_sizes = (0..plan.segments()).map(|segment| {
            let bytes = plan.segment_bytes(segment);
            // An int16 weight takes two bytes.
            let weights = (bytes / 2) as usize;
            let committed = || committed_bytes_of(plan.layout(), Codewords::Recomputed, weights);
            bytes + if commits { committed() } else { 0 }
        });
        let needed = file_sizes.sum::<u64>() + plan.record_bytes();
        check_disk(
            host,
            folder.path(),
            "the model's files",
            needed.saturating_sub(folder.bytes()),
        )?;
        commit_options
            .iter()
            .for_each(|commit_options| commit_options.warn_if_slow(host, encoder, plan.segments()));
        let memory = machine::memory().total;
        if memory != 0 && plan.memory_bytes() > memory {
            let needed = format_bytes(plan.memory_bytes());
            host.note(&format!(
                "the largest segment takes about {needed} of memory, and this machine has {}",
                format_bytes(memory)
            ));
        }
        let source = SourceFiles::read(host, source)?;
        let inputs = blake3::Hasher::new()
            .update(&plan.digest())
            .update(&serde_json::to_vec(&source.entries)?)
            .finalize();
        if folder.reset_if_inputs_changed(inputs.as_bytes())? {
            host.note(
                "the source files, texts or options differ from those of the interrupted run: \
                 starting from the beginning",
            );
        }
        Ok(Self {
            host,
            encoder,
            steps,
            sample,
            source,
            folder,
            commit_options,
        })
    }

    /// Runs every step whose output is not saved yet, up to the first fidelity report.
    pub(crate) fn run(self) -> Result<Attempt<'a>, Error> {
        let plan = self.steps.plan();
        // Every segment except the last, the head, is scanned.
        let bar = self.host.bar(plan.segments() - 1, "calibrating");
        let summaries: Result<Vec<_>, _> = (0..plan.segments() - 1)
            .map(|segment| self.scan(segment))
            .inspect(|_| bar.inc(1))
            .collect();
        bar.finish();
        // The plan derives each segment's quantisation settings from all calibration summaries.
        let settings = plan.choose(&summaries?)?;
        let measurement = self
            .sample
            .as_ref()
            .map_or(Measurement::full(&self.steps), Measurement::sample);
        let mut finished = FinishedSegments {
            statistics: self.saved_statistics(measurement),
            ..FinishedSegments::default()
        };
        let bar = self.host.bar(
            plan.segments(),
            if self.commit_options.is_some() {
                "registering layers"
            } else {
                "quantising layers"
            },
        );
        let outcome = settings
            .iter()
            .enumerate()
            .try_for_each(|(segment, settings)| {
                self.finish_segment(measurement, segment, settings, &mut finished)
                    .inspect(|()| bar.inc(1))
            });
        bar.finish();
        outcome?;
        if finished.reused_count > 0 {
            self.host.note(&format!(
                "resumed: {} of {} segments were finished already",
                finished.reused_count,
                plan.segments()
            ));
        }
        let assembled = measurement
            .steps
            .plan()
            .assemble(&finished.descriptions, &finished.statistics)?;
        Ok(Attempt {
            driver: self,
            finished,
            assembled,
        })
    }

    /// Runs the calibration scan of a segment unless it is saved, and returns its summary. The
    /// segment's output activations are saved too.
    fn scan(&self, segment: usize) -> Result<Vec<u8>, Error> {
        let saved = self.folder.read_record(RecordKind::Summary, segment);
        if let Some(summary) = saved.filter(|_| {
            self.folder
                .read_record(RecordKind::CalibrationActivations, segment)
                .is_some()
        }) {
            return Ok(summary);
        }
        let scanned = self.run_step(|steps| {
            steps.scan(
                segment,
                &self.previous_record(RecordKind::CalibrationActivations, segment),
            )
        })?;
        self.folder
            .save_record(RecordKind::CalibrationActivations, segment, &scanned.stream)?;
        self.folder
            .save_record(RecordKind::Summary, segment, &scanned.summary)?;
        Ok(scanned.summary)
    }

    /// Returns the saved statistics, up to the last segment after which measuring can resume.
    fn saved_statistics(&self, measurement: Measurement<'_>) -> Vec<Vec<u8>> {
        let segments = self.steps.plan().segments();
        let mut statistics: Vec<_> = (0..segments)
            .map_while(|segment| self.folder.read_record(measurement.statistics, segment))
            .collect();
        // Measuring a segment needs the test activations of the previous one.
        while (1..segments).contains(&statistics.len())
            && self
                .folder
                .read_record(measurement.activations, statistics.len() - 1)
                .is_none()
        {
            statistics.pop();
        }
        statistics
    }

    /// Quantises, measures and commits a segment, skipping the steps whose output is saved.
    fn finish_segment(
        &self,
        measurement: Measurement<'_>,
        segment: usize,
        settings: &[u8],
        finished: &mut FinishedSegments,
    ) -> Result<(), Error> {
        let dir = self.folder.path();
        let saved = self
            .folder
            .read_record(RecordKind::Description, segment)
            .filter(|_| store::verified_digest(dir, segment).is_ok());
        let mut is_reused = saved.is_some();
        let mut in_memory = None;
        let description = match saved {
            Some(description) => description,
            None => {
                let quantised = self.run_step(|steps| {
                    steps.quantise(
                        segment,
                        settings,
                        &self.previous_record(RecordKind::CalibrationActivations, segment),
                    )
                })?;
                store::write_segment(dir, segment, &quantised.weights)?;
                self.folder.save_record(
                    RecordKind::Description,
                    segment,
                    &quantised.description,
                )?;
                in_memory = Some(quantised.weights);
                quantised.description
            }
        };
        let weights = |in_memory: Option<SegmentWeights>| {
            in_memory.map_or_else(|| store::load_segment(dir, segment), Ok)
        };
        if finished.statistics.len() == segment {
            let loaded = weights(in_memory.take())?;
            let weights = in_memory.insert(loaded);
            let statistics = self.measure(measurement, segment, &description, weights)?;
            finished.statistics.push(statistics);
            is_reused = false;
        }
        if let Some(commit_options) = self.commit_options {
            let root = match self.folder.saved_root(segment, &commit_options.label()) {
                Some(root) => root,
                None => {
                    is_reused = false;
                    self.commit_segment(commit_options, segment, weights(in_memory)?)?
                }
            };
            finished.roots.push(root);
        }
        finished.descriptions.push(description);
        finished.reused_count += usize::from(is_reused);
        Ok(())
    }

    /// Measures a segment, then saves and returns its statistics.
    fn measure(
        &self,
        measurement: Measurement<'_>,
        segment: usize,
        description: &[u8],
        weights: &SegmentWeights,
    ) -> Result<Vec<u8>, Error> {
        let measured = self.run_step(|_| {
            let streams = self.previous_record(measurement.activations, segment);
            measurement
                .steps
                .measure(segment, description, weights, &streams)
        })?;
        self.folder
            .save_record(measurement.activations, segment, &measured.streams)?;
        self.folder
            .save_record(measurement.statistics, segment, &measured.statistics)?;
        if let Some(before) = segment.checked_sub(1) {
            self.folder.remove_record(measurement.activations, before);
        }
        Ok(measured.statistics)
    }

    /// Measures the saved segments on the full test text, skipping those whose result is saved.
    fn measure_full_text(&self, descriptions: &[Vec<u8>]) -> Result<AssembleOutput, Error> {
        let measurement = Measurement::full(&self.steps);
        let mut statistics = self.saved_statistics(measurement);
        let first = statistics.len();
        let bar = self
            .host
            .bar(descriptions.len() - first, "measuring fidelity");
        let outcome = (first..descriptions.len()).try_for_each(|segment| {
            let weights = store::load_segment(self.folder.path(), segment)?;
            statistics.push(self.measure(
                measurement,
                segment,
                &descriptions[segment],
                &weights,
            )?);
            bar.inc(1);
            Ok::<(), Error>(())
        });
        bar.finish();
        outcome?;
        Ok(self.steps.plan().assemble(descriptions, &statistics)?)
    }

    /// Commits to a segment's weights, then saves and returns the Merkle root.
    fn commit_segment(
        &self,
        commit_options: CommitOptions,
        segment: usize,
        weights: SegmentWeights,
    ) -> Result<Digest, Error> {
        let dir = self.folder.path();
        // A registered model may share the existing file through a hard link, so unlink it instead
        // of overwriting it.
        let _ = std::fs::remove_file(oracle_path(dir, segment));
        self.host.release_memory();
        let committer = Committer::new(commit_options.suite, dir, Codewords::Recomputed);
        let root = committer.commit_weights_with(
            self.encoder,
            self.steps.plan().layout(),
            segment,
            weights,
            &|| self.host.release_memory(),
        )?;
        self.folder
            .save_root(segment, &root, &commit_options.label())?;
        Ok(root)
    }

    /// Returns the saved record of the previous segment. A missing record is returned as empty
    /// bytes, which a step rejects if it needs that input.
    fn previous_record(&self, record: RecordKind, segment: usize) -> Vec<u8> {
        segment
            .checked_sub(1)
            .and_then(|before| self.folder.read_record(record, before))
            .unwrap_or_default()
    }

    /// Runs a step that reads the source, and then checks that the source is unchanged.
    fn run_step<T>(
        &self,
        operation: impl FnOnce(&Steps) -> Result<T, StepError>,
    ) -> Result<T, Error> {
        // Steps allocate buffers of different sizes, so memory freed by one step would otherwise
        // stay resident during the next.
        self.host.release_memory();
        let output = operation(&self.steps);
        self.source.check_unchanged()?;
        output.map_err(Error::from)
    }
}

/// A quantised model with its first fidelity report, which may be of a sample of the test text.
pub(crate) struct Attempt<'a> {
    driver: StreamingDriver<'a>,
    finished: FinishedSegments,
    assembled: AssembleOutput,
}

impl<'a> Attempt<'a> {
    /// Returns the divergence from the float model, in nats.
    pub(crate) fn divergence(&self) -> f64 {
        self.assembled.fidelity.divergence
    }

    /// Returns the folder that has the segment files.
    pub(crate) fn folder(&self) -> &'a ProgressFolder {
        self.driver.folder
    }

    /// Measures on the full test text unless the sample is conclusive, and writes the manifest.
    pub(crate) fn conclude(self) -> Result<StreamingOutput, Error> {
        let Self {
            driver,
            finished,
            mut assembled,
        } = self;
        if driver.sample.is_some() && !assembled.fidelity.passes_by_wide_margin() {
            driver.host.note(SAMPLE_NOT_CONCLUSIVE);
            assembled = driver.measure_full_text(&finished.descriptions)?;
        }
        let plan = driver.steps.plan();
        Ok(StreamingOutput {
            manifest: plan.manifest(driver.source.entries, &assembled.report),
            assembled,
            roots: driver.commit_options.map(|_| finished.roots),
        })
    }
}

impl StreamingOutput {
    /// Places the descriptor, the segments and their committed weights in `dest`, and returns the
    /// descriptor.
    ///
    /// For hidden weights, the biases are moved from the descriptor into the segments only now,
    /// because the bias matrices depend on all layers.
    pub(crate) fn export(&self, folder: &ProgressFolder, dest: &Path) -> Result<Descriptor, Error> {
        let descriptor = self.assembled.descriptor.clone();
        // The embedding and the head are the two segments besides the layers.
        let segments = vec![SegmentWeights::default(); descriptor.layer_count() + 2];
        let mut biases_model = IntegerModel {
            descriptor,
            weights: Weights { segments },
        };
        biases::hide(&mut biases_model);
        std::fs::create_dir_all(dest)?;
        for (segment, biases) in biases_model.weights.segments.into_iter().enumerate() {
            if biases.matrices.is_empty() {
                folder.export(Path::new(&store::segment_file(segment)), dest)?;
            } else {
                let mut weights = store::load_segment(folder.path(), segment)?;
                weights.matrices.extend(biases.matrices);
                store::write_segment(dest, segment, &weights)?;
                // The disk space check allowed for only one copy of the weights.
                std::fs::remove_file(folder.path().join(store::segment_file(segment)))?;
            }
            if self.roots.is_some() {
                folder.export(&oracle_path(Path::new(""), segment), dest)?;
            }
        }
        store::write_descriptor(dest, &biases_model.descriptor)?;
        Ok(biases_model.descriptor)
    }
}
