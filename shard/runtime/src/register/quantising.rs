//! Quantises a float model into an integer model folder with weights, tokenizer, fidelity report
//! and manifest. The fidelity gate rejects a result that deviates too much from the float model.
//!
//! Int16 decoders are processed one segment at a time and can resume. Encoders and int8 decoders
//! are quantised in memory.

use super::Weights;
use super::encoder::Encoder;
use super::finer::{Candidates, FinerOptions};
use super::int8;
use super::progress::ProgressFolder;
use super::streaming::{Attempt, StreamingDriver};
use super::{Basis, CommitOptions, FeaturePolicy, Format, Plans, Precision, TestText, Trees};
use crate::Error;
use crate::error::RegistrationError;
use crate::host::{Host, format_bytes};
use crate::models::defaults::Defaults;
use crate::models::manifest::{self, FIDELITY_FILE, MANIFEST_FILE};
use obelysk_model::IntegerModel;
use obelysk_model::calibrate::{self, calibrate, calibrate_ids};
use obelysk_model::fidelity::{self, LowFidelity, stored_report, with_source_format};
use obelysk_model::graph::Graph;
use obelysk_model::import::{
    ClassifierHeads, ImportedModel, ModelConfig, dequantised_from, import_model, omits_vision_tower,
};
use obelysk_model::manifest::{Texts, write_generation_files};
use obelysk_model::quantise::{QuantiseOptions, quantise};
use obelysk_model::steps::Plan;
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::transcript::Digest;
use obelysk_text::classifier::CLASSIFIER_FILE;
use serde_json::Value;
use std::path::{Path, PathBuf};

/// The reason for quantising a float model.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum QuantiseGoal {
    /// To store the result.
    #[default]
    Register,
    /// To compare the result with an existing registration. The fidelity gate only warns.
    Check,
}

/// Options for quantising a float model.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct QuantiseRequest {
    /// The log2 of the inverse code rate, or `None` for the default.
    pub blowup_log: Option<u8>,
    /// Precision of a decoder's weights. The default is int16.
    pub weights: Option<Weights>,
    /// Whether the weights must stay secret.
    pub hidden: bool,
    /// Whether a model that fails the fidelity gate is accepted.
    pub accept_low_fidelity: bool,
    /// The part of the test text on which an int16 decoder is measured, or `None` for the default.
    pub test_text: Option<TestText>,
    /// If set, each segment of a streamed model is committed while it is in memory.
    pub commit_options: Option<CommitOptions>,
    /// The reason for quantising.
    pub goal: QuantiseGoal,
    /// The registration format, for models that have several.
    pub format: Format,
    /// The trees of the registration that the model is quantised for.
    pub trees: Trees,
    /// The basis of an int16 decoder's residual stream, or `None` for the default.
    pub basis: Option<Basis>,
    /// The precision of an int16 decoder's intermediate values, or `None` for the default.
    pub precision: Option<Precision>,
    /// The largest number of weights in a slice of a layer, or `None` for the default.
    pub slice_weights: Option<u64>,
    /// How layer features are treated.
    pub features: FeaturePolicy,
    /// The defaults of the options that are `None`.
    pub defaults: Defaults,
}

/// The result of quantising.
pub(crate) struct QuantiseOutput {
    /// The fidelity report. It is not written to disk if the weights are hidden.
    pub report: Value,
    /// The descriptor and the segment roots, if the segments have already been committed.
    pub committed: Option<(Descriptor, Vec<Digest>)>,
    /// The checkpoint path for resuming the weights' commitment, if the model was streamed.
    pub checkpoint: Option<PathBuf>,
}

/// A model that was quantised in memory.
pub(crate) struct InMemoryModel {
    pub model: IntegerModel,
    pub report: Value,
    /// The verdict of the fidelity gate.
    pub fidelity_verdict: Result<(), LowFidelity>,
    /// The calibration and test texts that were used.
    pub texts: Texts,
}

/// Quantises one source. It keeps the saved progress until [`Self::finish`] reports whether the
/// model was installed.
pub(crate) struct Quantiser<'a> {
    /// The calling program, which shows progress and notes.
    pub(crate) host: &'a dyn Host,
    /// The folder of the float model.
    pub(crate) source: &'a Path,
    pub(crate) progress_path: PathBuf,
    /// One folder for each way to quantise that may be tried.
    progress: Vec<ProgressFolder>,
    finer: FinerOptions,
    /// Whether the settings of generation are read without corrections, to keep a stored id.
    is_uncorrected: bool,
    /// Encodes and hashes the segments that are committed while they are in memory.
    encoder: Encoder<'a>,
    /// The fidelity report of the source as an int8 decoder, if it ships with the program.
    pub(crate) shipped_report: Option<Value>,
}

impl<'a> Quantiser<'a> {
    /// Creates a quantiser that saves its progress in the folder `progress_path`, which must be on
    /// the same disk as the destination.
    pub(crate) fn new(host: &'a dyn Host, source: &'a Path, progress_path: PathBuf) -> Self {
        Self {
            host,
            source,
            progress_path,
            progress: Vec::new(),
            finer: FinerOptions::NONE,
            is_uncorrected: false,
            encoder: Encoder::default(),
            shipped_report: None,
        }
    }

    /// Commits segments with this encoder instead of the CPU.
    #[must_use]
    pub(crate) fn with_encoder(self, encoder: Encoder<'a>) -> Self {
        Self { encoder, ..self }
    }

    /// Stores this report with an int8 decoder instead of measuring one, which takes longer than
    /// quantising. It must be the report of the same source and options, and pass the gate.
    #[must_use]
    pub(super) fn with_shipped_report(self, shipped_report: Option<Value>) -> Self {
        Self {
            shipped_report,
            ..self
        }
    }

    /// Lets the quantiser name or try a finer basis and precision than those of a request.
    #[must_use]
    pub(super) fn with_finer_options(self, finer: FinerOptions) -> Self {
        Self { finer, ..self }
    }

    /// Leaves out the source's [corrections](super::corrections).
    #[must_use]
    pub(super) fn uncorrected(self, is_uncorrected: bool) -> Self {
        Self {
            is_uncorrected,
            ..self
        }
    }

    /// Writes the integer model into `dest`.
    pub(crate) fn quantise(
        &mut self,
        request: QuantiseRequest,
        dest: &Path,
    ) -> Result<QuantiseOutput, Error> {
        // The descriptor keeps the default name, so that the same weights get the same id
        // regardless of the local model name.
        let mut options = QuantiseOptions::default();
        options.blowup_log = request.blowup_log.unwrap_or(options.blowup_log);
        options.hidden_weights = request.hidden;
        let spinner = self.host.spinner("reading weights");
        let imported = import_model(self.source);
        spinner.finish();
        let mut imported = imported?;
        if self.is_uncorrected {
            imported.tokenizer = imported
                .tokenizer
                .uncorrected()
                .unwrap_or(imported.tokenizer);
        }
        let source_format = dequantised_from(self.source)?;
        if let Some(format) = &source_format {
            self.host.note(&format!(
                "the weights are quantised ({format}): this model is the function of the \
                 dequantised weights, not of the original checkpoint"
            ));
        }
        if omits_vision_tower(self.source)? {
            self.host
                .note("the vision tower is left out: this model reads only text");
        }
        let is_rotated = request.basis == Some(Basis::Rotated);
        let is_int8 = request.weights == Some(Weights::Int8)
            || matches!(imported.config, ModelConfig::Encoder(_));
        if is_rotated && is_int8 {
            return Err(RegistrationError::BasisNeedsFloatDecoder.into());
        }
        if request.slice_weights.is_some() && is_int8 {
            return Err(RegistrationError::SlicesNeedFloatDecoder.into());
        }
        let is_extended = request.precision == Some(Precision::Extended);
        if is_extended && is_int8 {
            return Err(RegistrationError::PrecisionNeedsFloatDecoder.into());
        }
        let read_plan = || {
            let mut plan = Plan::read(self.source, &options)?;
            if self.is_uncorrected {
                plan = plan.uncorrected();
            }
            request
                .defaults
                .recipe
                .slice(plan, request.slice_weights, request.format)
        };
        let mut head_file = None;
        let quantised = match imported.config {
            ModelConfig::Encoder(_) if request.hidden => {
                return Err(RegistrationError::HiddenEncoder.into());
            }
            ModelConfig::Encoder(_) => {
                let graph = Graph::from_imported(&imported)?;
                match ClassifierHeads::read(self.source, &imported, &graph)? {
                    Some(heads) => {
                        head_file = Some(serde_json::to_vec(&heads.integer)?);
                        self.quantise_classifier(&imported, &graph, &heads, &options)?
                    }
                    None => self.quantise_encoder(&imported, &graph, &options)?,
                }
            }
            ModelConfig::Decoder(_) => match int8::plan_unless_int8(request, read_plan)? {
                Some(plan) => return self.quantise_streaming(plan, &imported, request, dest),
                None => self.quantise_int8_decoder(&imported, &options)?,
            },
        };
        if self.finer.is_requested() {
            self.host
                .note("--try-finer changes nothing: only an int16 decoder has finer options");
        }
        apply_fidelity_gate(self.host, quantised.fidelity_verdict, request)?;
        quantised.model.save(dest, None)?;
        if let Some(bytes) = head_file {
            std::fs::write(dest.join(CLASSIFIER_FILE), bytes)?;
        }
        write_generation_files(self.source, dest, &imported.tokenizer)?;
        let fidelity = with_source_format(quantised.report, source_format.as_deref());
        let report = serde_json::to_vec_pretty(&fidelity)?;
        std::fs::write(dest.join(FIDELITY_FILE), &report)?;
        std::fs::write(
            dest.join(MANIFEST_FILE),
            manifest::for_quantised(self.source, dest, &options, &quantised.texts, &report)?,
        )?;
        Ok(QuantiseOutput {
            report: fidelity,
            committed: None,
            checkpoint: None,
        })
    }

    /// Removes the saved progress, unless the run failed after finishing at least one layer.
    pub(crate) fn finish(self, succeeded: bool) {
        for progress in self.progress {
            if succeeded || !progress.has_layers() {
                progress.remove();
                continue;
            }
            self.host.note(&format!(
                "finished layers stay in {} ({}): the next run resumes from them; delete the \
                 folder if you do not plan to resume",
                progress.path().display(),
                format_bytes(progress.bytes())
            ));
        }
    }

    /// Quantises an int16 decoder one segment at a time, resuming from any saved progress.
    fn quantise_streaming(
        &mut self,
        plan: Plan,
        imported: &ImportedModel,
        request: QuantiseRequest,
        dest: &Path,
    ) -> Result<QuantiseOutput, Error> {
        let recipe = request.defaults.recipe;
        let plan = if request.hidden {
            plan
        } else {
            request.format.check_feature(plan.first_feature())?;
            plan.with_sections(&request.format.sections())?
        };
        let candidates = Candidates::new(
            plan,
            request.basis.or(recipe.basis),
            request.precision.or(recipe.precision),
            request.features,
            self.finer,
        )?;
        let test_text = request.test_text.or(recipe.test_text);
        let plans: Vec<&Plan> = candidates.plans().collect();
        // Release any locks that this process already holds, because locking a folder again would
        // deadlock.
        self.progress.clear();
        // Each attempt has its own folder, so that an interrupted search repeats none.
        for index in 0..plans.len() {
            let mut path = self.progress_path.clone().into_os_string();
            if index > 0 {
                path.push(format!("+finer-{index}"));
            }
            let folder = ProgressFolder::lock(self.host, Path::new(&path))?;
            self.progress.push(folder);
        }
        let attempt = |index: usize| {
            StreamingDriver::new(
                self.host,
                &self.encoder,
                Plans::new(plans[index].clone(), test_text, request.trees)?,
                &imported.tensors,
                self.source,
                &self.progress[index],
                request.commit_options,
            )?
            .run()
        };
        let best = candidates.choose(self.host, attempt, Attempt::divergence)?;
        let progress = best.folder();
        let streamed = best.conclude()?;
        candidates.advise(self.host, streamed.assembled.fidelity.divergence);
        apply_fidelity_gate(self.host, streamed.assembled.fidelity.check(), request)?;
        let descriptor = streamed.export(progress, dest)?;
        write_generation_files(self.source, dest, &imported.tokenizer)?;
        if !request.hidden {
            std::fs::write(dest.join(FIDELITY_FILE), &streamed.assembled.report)?;
        }
        std::fs::write(dest.join(MANIFEST_FILE), &streamed.manifest)?;
        let report = stored_report(&streamed.assembled.fidelity);
        let mut report = with_source_format(report, dequantised_from(self.source)?.as_deref());
        if omits_vision_tower(self.source)? {
            report["omits_vision_tower"] = true.into();
        }
        Ok(QuantiseOutput {
            report,
            committed: streamed.roots.map(|roots| (descriptor, roots)),
            checkpoint: Some(progress.checkpoint_path()),
        })
    }

    fn quantise_classifier(
        &self,
        imported: &ImportedModel,
        graph: &Graph,
        heads: &ClassifierHeads,
        options: &QuantiseOptions,
    ) -> Result<InMemoryModel, Error> {
        let inputs = fidelity::classifier_inputs(imported, calibrate::builtin_sentences())?;
        let bar = self.host.bar(inputs.len(), "calibrating");
        let ranges = calibrate_ids(
            graph,
            inputs.iter().map(Vec::as_slice).inspect(|_| bar.inc(1)),
        );
        bar.finish();
        let spinner = self.host.spinner("rounding weights");
        let quantised = quantise(graph, &ranges?, options);
        spinner.finish();
        let model = quantised?.model;
        // Pairs are longer than sentences, so half as many take about as long.
        let sentences = fidelity::builtin_sentences().step_by(2);
        let inputs = fidelity::classifier_inputs(imported, sentences)?;
        let bar = self.host.bar(inputs.len(), "measuring fidelity");
        let inputs = inputs.iter().map(Vec::as_slice).inspect(|_| bar.inc(1));
        let report = fidelity::compare_classifier(graph, heads, &model, inputs);
        bar.finish();
        let report = report?;
        Ok(InMemoryModel {
            model,
            report: stored_report(&report),
            fidelity_verdict: report.check(),
            texts: Texts::builtin(),
        })
    }

    fn quantise_encoder(
        &self,
        imported: &ImportedModel,
        graph: &Graph,
        options: &QuantiseOptions,
    ) -> Result<InMemoryModel, Error> {
        let bar = self
            .host
            .bar(calibrate::builtin_sentences().count(), "calibrating");
        let sentences = calibrate::builtin_sentences().inspect(|_| bar.inc(1));
        let ranges = calibrate(
            graph,
            &imported.tokenizer,
            imported.config.positions(),
            sentences,
        );
        bar.finish();
        let spinner = self.host.spinner("rounding weights");
        let quantised = quantise(graph, &ranges?, options);
        spinner.finish();
        let model = quantised?.model;
        let bar = self
            .host
            .bar(fidelity::builtin_sentences().count(), "measuring fidelity");
        let sentences = fidelity::builtin_sentences().inspect(|_| bar.inc(1));
        let report = fidelity::measure(graph, &imported.tokenizer, &model, sentences);
        bar.finish();
        let report = report?;
        Ok(InMemoryModel {
            model,
            report: stored_report(&report),
            fidelity_verdict: report.check(),
            texts: Texts::builtin(),
        })
    }
}

/// Turns low fidelity into an error, or into a note if the request accepts it or is only a check.
fn apply_fidelity_gate(
    host: &dyn Host,
    verdict: Result<(), LowFidelity>,
    request: QuantiseRequest,
) -> Result<(), Error> {
    match verdict {
        Err(low_fidelity) if request.goal != QuantiseGoal::Register => {
            host.note(&low_fidelity.to_string())
        }
        Err(low_fidelity) if request.accept_low_fidelity => host.note(&format!(
            "accepted by --accept-low-fidelity: {low_fidelity}"
        )),
        Err(low_fidelity) => return Err(RegistrationError::LowFidelity(low_fidelity).into()),
        Ok(()) => {}
    }
    Ok(())
}
