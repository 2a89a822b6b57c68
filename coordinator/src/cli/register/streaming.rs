//! Quantises, measures and commits a 16-bit decoder on this machine, one segment at a time.
//!
//! This only drives the steps of `obelysk_model::steps` and saves their outputs. A cluster runs the same steps, and so gets the same model id.

use super::progress::{ProgressFolder, Record};
use super::{Commitment, check_disk};
use crate::cli::exit::Failure;
use crate::cli::manifest;
use crate::cli::output::{Out, size};
use obelysk_model::import::TensorStore;
use obelysk_model::manifest::{FileEntry, is_listed};
use obelysk_model::quantise::QuantiseError;
use obelysk_model::steps::{Assembled, Plan, StepError, Steps};
use obelysk_model::{IntegerModel, SegmentWeights, Weights, biases, store};
use obelysk_node::machine;
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::transcript::Digest;
use obelysk_shard::registration::{Codewords, Committer, committed_bytes_of, oracle_path};
use std::path::Path;
use std::time::SystemTime;

/// What the steps made. The files of the segments are in the progress folder.
pub struct Streamed {
    /// Descriptor and fidelity report.
    pub assembled: Assembled,
    /// The bytes of the manifest.
    pub manifest: Vec<u8>,
    /// The root of every segment, if they were committed.
    pub roots: Option<Vec<Digest>>,
}

/// A failed step. Callers tell a model without an integer form by the type of its error.
pub fn failure(error: StepError) -> Failure {
    match error {
        StepError::Quantise(error) => error.into(),
        other => other.into(),
    }
}

/// Whether the error says that the architecture has no 16-bit form.
pub fn is_unsupported(error: &StepError) -> bool {
    matches!(error, StepError::Quantise(QuantiseError::Step { .. }))
}

/// The source's files, with the size and modification time that each had before it was hashed.
struct SourceFiles<'a> {
    folder: &'a Path,
    entries: Vec<FileEntry>,
    stamps: Vec<Option<(u64, SystemTime)>>,
}

impl<'a> SourceFiles<'a> {
    fn read(out: &Out, folder: &'a Path) -> Result<Self, Failure> {
        let names = manifest::names(folder, is_listed);
        let stamps = names.iter().map(|name| stamp(&folder.join(name))).collect();
        let bar = out.bar(names.len(), "hashing the source");
        let entries = names.iter().inspect(|_| bar.inc(1)).map(|name| manifest::entry(folder, name)).collect::<Result<_, _>>();
        bar.finish_and_clear();
        Ok(Self { folder, entries: entries?, stamps })
    }

    /// Fails if a file was changed since it was hashed: what was computed from it must not be saved under that hash.
    fn check_unchanged(&self) -> Result<(), Failure> {
        let paths = self.entries.iter().map(|entry| self.folder.join(&entry.name));
        match paths.zip(&self.stamps).find(|(path, before)| stamp(path) != **before) {
            Some((path, _)) => {
                Err(Failure::input(format!("{} changed while it was read; run the command again", path.display())))
            }
            None => Ok(()),
        }
    }
}

fn stamp(path: &Path) -> Option<(u64, SystemTime)> {
    let metadata = path.metadata().ok()?;
    Some((metadata.len(), metadata.modified().ok()?))
}

/// One run over a model.
pub struct Driver<'a> {
    out: &'a Out,
    steps: Steps,
    source: SourceFiles<'a>,
    folder: &'a ProgressFolder,
    commitment: Option<Commitment>,
}

/// What has been made of the segments so far.
#[derive(Default)]
struct Finished {
    descriptions: Vec<Vec<u8>>,
    /// It may be ahead of the others in a resumed run.
    statistics: Vec<Vec<u8>>,
    roots: Vec<Digest>,
    /// Segments of which no step had to run.
    reused: usize,
}

impl<'a> Driver<'a> {
    /// Checks the tensors, the disk and the memory, and discards saved progress that was made from other inputs.
    pub fn new(
        out: &'a Out,
        plan: Plan,
        tensors: &TensorStore,
        source: &'a Path,
        folder: &'a ProgressFolder,
        commitment: Option<Commitment>,
    ) -> Result<Self, Failure> {
        let steps = Steps::new(plan, tensors).map_err(failure)?;
        let plan = steps.plan();
        // Hidden weights are committed later, into files of about the default size.
        let hidden = plan.layout().language().is_some_and(|d| d.hidden_weights);
        let codewords = commitment.map(|commitment| commitment.codewords).or(hidden.then(Codewords::default));
        let files = (0..plan.segments()).map(|segment| {
            let weights = plan.segment_bytes(segment);
            weights + codewords.map_or(0, |codewords| committed_bytes_of(plan.layout(), codewords, (weights / 2) as usize))
        });
        let needed = files.sum::<u64>() + plan.record_bytes();
        check_disk(out, folder.path(), "the model's files", needed.saturating_sub(folder.bytes()))?;
        commitment.iter().for_each(|commitment| commitment.warn_if_slow(out, plan.segments()));
        let memory = machine::memory().total;
        if memory != 0 && plan.memory_bytes() > memory {
            let needed = size(plan.memory_bytes());
            out.note(&format!("the largest segment takes about {needed} of memory, and this machine has {}", size(memory)));
        }
        let source = SourceFiles::read(out, source)?;
        let inputs = blake3::Hasher::new().update(&plan.digest()).update(&serde_json::to_vec(&source.entries)?).finalize();
        if folder.begin(inputs.as_bytes())? {
            out.note("the source files, texts or options differ from those of the interrupted run: starting from the beginning");
        }
        Ok(Self { out, steps, source, folder, commitment })
    }

    /// Runs every step whose output is not saved yet.
    pub fn run(self) -> Result<Streamed, Failure> {
        let plan = self.steps.plan();
        let bar = self.out.bar(plan.segments() - 1, "calibrating");
        let summaries: Result<Vec<_>, _> =
            (0..plan.segments() - 1).map(|segment| self.scan(segment)).inspect(|_| bar.inc(1)).collect();
        bar.finish_and_clear();
        let settings = plan.choose(&summaries?).map_err(failure)?;
        let mut finished = Finished { statistics: self.saved_statistics(), ..Finished::default() };
        let bar =
            self.out.bar(plan.segments(), if self.commitment.is_some() { "registering layers" } else { "quantising layers" });
        let outcome = settings
            .iter()
            .enumerate()
            .try_for_each(|(segment, settings)| self.finish_segment(segment, settings, &mut finished).inspect(|()| bar.inc(1)));
        bar.finish_and_clear();
        outcome?;
        if finished.reused > 0 {
            self.out.note(&format!("resumed: {} of {} segments were finished already", finished.reused, plan.segments()));
        }
        let assembled = plan.assemble(&finished.descriptions, &finished.statistics).map_err(failure)?;
        let manifest = plan.manifest(self.source.entries, &assembled.report);
        Ok(Streamed { assembled, manifest, roots: self.commitment.map(|_| finished.roots) })
    }

    /// The summary of a segment, whose stream is then saved too.
    fn scan(&self, segment: usize) -> Result<Vec<u8>, Failure> {
        let saved = self.folder.read(Record::Summary, segment);
        if let Some(summary) = saved.filter(|_| self.folder.read(Record::Stream, segment).is_some()) {
            return Ok(summary);
        }
        let scanned = self.step(|steps| steps.scan(segment, &self.input(Record::Stream, segment)))?;
        self.folder.save(Record::Stream, segment, &scanned.stream)?;
        self.folder.save(Record::Summary, segment, &scanned.summary)?;
        Ok(scanned.summary)
    }

    /// The saved statistics up to the last segment behind which measuring can go on.
    fn saved_statistics(&self) -> Vec<Vec<u8>> {
        let segments = self.steps.plan().segments();
        let mut statistics: Vec<_> = (0..segments).map_while(|segment| self.folder.read(Record::Statistics, segment)).collect();
        while (1..segments).contains(&statistics.len()) && self.folder.read(Record::TestStreams, statistics.len() - 1).is_none() {
            statistics.pop();
        }
        statistics
    }

    /// Quantises, measures and commits a segment, as far as that is not saved.
    fn finish_segment(&self, segment: usize, settings: &[u8], finished: &mut Finished) -> Result<(), Failure> {
        let dir = self.folder.path();
        let saved = self.folder.read(Record::Description, segment).filter(|_| store::verified_digest(dir, segment).is_ok());
        let mut reused = saved.is_some();
        let mut in_memory = None;
        let description = match saved {
            Some(description) => description,
            None => {
                let quantised = self.step(|steps| steps.quantise(segment, settings, &self.input(Record::Stream, segment)))?;
                store::write_segment(dir, segment, &quantised.weights)?;
                self.folder.save(Record::Description, segment, &quantised.description)?;
                in_memory = Some(quantised.weights);
                quantised.description
            }
        };
        let weights = |in_memory: Option<SegmentWeights>| in_memory.map_or_else(|| store::load_segment(dir, segment), Ok);
        if finished.statistics.len() == segment {
            let loaded = weights(in_memory.take())?;
            let weights = in_memory.insert(loaded);
            let measured =
                self.step(|steps| steps.measure(segment, &description, weights, &self.input(Record::TestStreams, segment)))?;
            self.folder.save(Record::TestStreams, segment, &measured.streams)?;
            self.folder.save(Record::Statistics, segment, &measured.statistics)?;
            segment.checked_sub(1).into_iter().for_each(|before| self.folder.forget(Record::TestStreams, before));
            finished.statistics.push(measured.statistics);
            reused = false;
        }
        if let Some(commitment) = self.commitment {
            let root = match self.folder.root(segment, &commitment.label()) {
                Some(root) => root,
                None => {
                    reused = false;
                    self.commit(commitment, segment, weights(in_memory)?)?
                }
            };
            finished.roots.push(root);
        }
        finished.descriptions.push(description);
        finished.reused += usize::from(reused);
        Ok(())
    }

    fn commit(&self, commitment: Commitment, segment: usize, weights: SegmentWeights) -> Result<Digest, Failure> {
        let dir = self.folder.path();
        // A registered model may share an earlier file by a hard link, so that one must not be overwritten.
        let _ = std::fs::remove_file(oracle_path(dir, segment));
        crate::release_freed_memory();
        let committer = Committer::new(commitment.suite, dir, commitment.codewords);
        let root = committer.commit_weights_with(self.steps.plan().layout(), segment, weights, &crate::release_freed_memory)?;
        self.folder.save_root(segment, &root, &commitment.label())?;
        Ok(root)
    }

    /// The saved record of the segment before. One that is missing is empty, which a step refuses if it needs it.
    fn input(&self, record: Record, segment: usize) -> Vec<u8> {
        segment.checked_sub(1).and_then(|before| self.folder.read(record, before)).unwrap_or_default()
    }

    /// Runs a step that reads the source.
    fn step<T>(&self, step: impl FnOnce(&Steps) -> Result<T, StepError>) -> Result<T, Failure> {
        // Steps allocate in different sizes, so what one frees would otherwise stay resident beside the next one's buffers.
        crate::release_freed_memory();
        let output = step(&self.steps);
        self.source.check_unchanged()?;
        output.map_err(failure)
    }
}

impl Streamed {
    /// Puts the descriptor, the segments and their committed weights into `dest`, and returns the descriptor. The biases of hidden weights move
    /// from the descriptor into the segments here, because their matrices depend on all layers.
    pub fn export(&self, folder: &ProgressFolder, dest: &Path) -> Result<Descriptor, Failure> {
        let descriptor = self.assembled.descriptor.clone();
        let segments = vec![SegmentWeights::default(); descriptor.layer_count() + 2];
        let mut hidden = IntegerModel { descriptor, weights: Weights { segments } };
        biases::hide(&mut hidden);
        std::fs::create_dir_all(dest)?;
        for (segment, biases) in hidden.weights.segments.into_iter().enumerate() {
            if biases.matrices.is_empty() {
                folder.export(Path::new(&store::segment_file(segment)), dest)?;
            } else {
                let mut weights = store::load_segment(folder.path(), segment)?;
                weights.matrices.extend(biases.matrices);
                store::write_segment(dest, segment, &weights)?;
                // The disk was checked for one copy of the weights.
                std::fs::remove_file(folder.path().join(store::segment_file(segment)))?;
            }
            if self.roots.is_some() {
                folder.export(&oracle_path(Path::new(""), segment), dest)?;
            }
        }
        store::write_descriptor(dest, &hidden.descriptor)?;
        Ok(hidden.descriptor)
    }
}
