//! Checks that a model folder is complete and can be proved, and estimates the resources for
//! proving it, before hours are spent on registration.
//!
//! Validation reads the model one segment at a time and modifies nothing. It reports every check,
//! not only the first failure. A check that has nothing to examine (no recorded digests, no chat
//! template) is reported as skipped and does not count as a failure.

mod costs;
mod operations;
mod outline;
mod proof_size;
mod resources;
mod run;

pub use costs::{Cost, Costs};
pub use outline::add_logit_cap;
pub use outline::for_default_registration as default_outline;
pub use resources::{
    DEFAULT_RATE, LOGUP_BYTES, MAX_RETAINED_CODEWORD_BYTES, ResourceEstimate, SegmentEstimate,
    segment_memory_bytes,
};

/// The finer estimates, which only Obelysk's own commands and nodes use.
pub mod internal {
    pub use super::operations::{
        Caches, Operation, OperationCounts, WITNESS_MEMORY_SHARE, WITNESS_OPERATIONS,
        WITNESS_REPEATS,
    };
    pub use super::outline::preset_config_for;
    pub use super::proof_size::ProofSize;
    pub use super::run::{Run, RunError, Step, StepEstimate, link_limits};
}

use crate::chat::{ChatTemplate, Message};
use crate::fetch::{self, Record};
use crate::graph::Graph;
use crate::graph::decoder::FloatDecoder;
use crate::import::{
    ClassifierHeads, DecoderSpec, ImportedModel, ModelConfig, dequantised_from, file, import_model,
    omits_vision_tower,
};
use crate::preset::{Preset, PresetError};
use crate::source::{StoredModel, WeightSource as _};
use crate::steps::table_weights;
use crate::weights::segment_shapes;
use obelysk_protocol::circuit::BuildError;
use obelysk_protocol::circuit::descriptor::Descriptor;
use proof_size::ProofSize;
use serde::Serialize;
use std::path::Path;
use thiserror::Error;

/// Result of one check.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Outcome {
    /// The check passed.
    Passed,
    /// The check failed; the detail gives the reason and the remedy.
    Failed,
    /// There was nothing to check.
    Skipped,
}

/// A named check and its result.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Check {
    /// Name of the check.
    pub name: &'static str,
    /// Whether the check passed, failed or was skipped.
    pub outcome: Outcome,
    /// Human-readable description of the result.
    pub detail: String,
}

/// The results of all checks of a model, and its resource estimate.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Validation {
    /// The checks, in the order in which they ran.
    pub checks: Vec<Check>,
    /// Estimated resources for proving. `None` if the model's dimensions are unknown or its
    /// circuits cannot be built.
    pub needs: Option<ResourceEstimate>,
}

/// Parameters of a resource estimate.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct EstimateOptions {
    /// Number of tokens in one proof.
    pub tokens: usize,
    /// Proving throughput, in weights times tokens per core-second.
    pub rate: f64,
}

impl Validation {
    /// Returns whether no check failed.
    #[must_use]
    pub fn passed(&self) -> bool {
        self.checks.iter().all(|c| c.outcome != Outcome::Failed)
    }

    /// Records the result of a check: `Ok` as passed and `Err` as failed.
    pub fn add<E: std::fmt::Display>(&mut self, name: &'static str, result: Result<String, E>) {
        self.checks.push(match result {
            Ok(detail) => Check {
                name,
                outcome: Outcome::Passed,
                detail,
            },
            Err(error) => Check {
                name,
                outcome: Outcome::Failed,
                detail: error.to_string(),
            },
        });
    }

    /// Records a check as skipped.
    pub fn skip(&mut self, name: &'static str, detail: &str) {
        self.checks.push(Check {
            name,
            outcome: Outcome::Skipped,
            detail: detail.to_owned(),
        });
    }

    /// Estimates the resources for a float model, assuming that it is registered with the default
    /// options.
    fn estimate_from_config(&mut self, config: &ModelConfig, size: ProofSize, rate: f64) {
        let layers = match config {
            ModelConfig::Encoder(c) => c.layers,
            ModelConfig::Decoder(c) => c.layers,
        };
        match outline::for_default_registration(config) {
            Ok(outline) => self.record_estimate(ResourceEstimate::for_size(
                &outline,
                layers as u64,
                size,
                rate,
            )),
            Err(error) => self.add("quantising", Err(error)),
        }
    }

    /// Stores an estimate, and records whether its circuits could be built as the `circuits` check.
    fn record_estimate(&mut self, estimate: Result<ResourceEstimate, BuildError>) {
        match estimate {
            Ok(estimate) => {
                let kind = &estimate.largest;
                let bytes = estimate.memory_bytes;
                let detail = format!(
                    "built successfully; the largest segment, `{kind}`, needs about {bytes} bytes"
                );
                self.add("circuits", Ok::<_, BuildError>(detail));
                self.needs = Some(estimate);
            }
            Err(error) => self.add("circuits", Err(error)),
        }
    }
}

/// Validates a folder that contains a float or an integer model. If `preset` is given, the model
/// must match it. An integer model does not record its architecture or whether its head was tied,
/// so only its dimensions are compared.
#[must_use]
pub fn folder(folder: &Path, preset: Option<&Preset>, options: EstimateOptions) -> Validation {
    folder_for_size(
        folder,
        preset,
        ProofSize::largest(options.tokens),
        options.rate,
    )
}

/// Like [`folder`], for a proof whose checked rows are known.
#[must_use]
pub fn folder_for_size(
    folder: &Path,
    preset: Option<&Preset>,
    size: ProofSize,
    rate: f64,
) -> Validation {
    let mut validation = Validation {
        checks: Vec::new(),
        needs: None,
    };
    if folder.join("descriptor.bin").is_file() {
        check_integer_model(&mut validation, folder, preset, size, rate);
        return validation;
    }
    validation.add("files", check_files(folder));
    match import_model(folder) {
        Err(error) => validation.add("config and headers", Err(error)),
        Ok(imported) => {
            let config = &imported.config;
            validation.add(
                "config and headers",
                Ok::<_, fetch::FetchError>(describe_config(config)),
            );
            if let Some(preset) = preset {
                validation.add("preset", check_preset(preset, config));
            }
            validation.add("shapes and formats", check_shapes(folder, &imported));
            validation.estimate_from_config(config, size, rate);
        }
    }
    match ChatTemplate::read(folder) {
        Ok(None) => validation.skip(
            "chat template",
            "the tokenizer has no chat template, so prompts are used unchanged",
        ),
        Ok(Some(chat)) => {
            let rendered = chat.render(&[Message::new("user", "Hello")]);
            validation.add(
                "chat template",
                rendered.map(|text| format!("renders a message as {text:?}")),
            );
        }
        Err(error) => validation.add("chat template", Err(error)),
    }
    check_checksums(&mut validation, folder);
    validation
}

/// Checks that a preset can be proved and estimates its resources, using only its dimensions. No
/// model files are needed.
#[must_use]
pub fn preset(preset: &Preset, options: EstimateOptions) -> Validation {
    preset_for_size(preset, ProofSize::largest(options.tokens), options.rate)
}

/// Like [`preset`], for a proof whose checked rows are known.
#[must_use]
pub fn preset_for_size(preset: &Preset, size: ProofSize, rate: f64) -> Validation {
    let mut validation = Validation {
        checks: Vec::new(),
        needs: None,
    };
    let config = outline::preset_config_for(preset, size.tokens());
    validation.estimate_from_config(&ModelConfig::Decoder(config), size, rate);
    validation
}

/// Returns a configuration with the preset's dimensions. Settings that do not affect sizes get the
/// values that most published models use.
#[must_use]
pub fn preset_config(preset: &Preset) -> DecoderSpec {
    outline::preset_config(preset)
}

/// Returns the number of weights in a quantised decoder, without padding. The embedding and the
/// head are counted separately, even if they are tied.
#[must_use]
pub fn weight_count(config: &DecoderSpec) -> u64 {
    (0..config.layers)
        .map(|l| config.layer_weights(l))
        .fold(2 * table_weights(config), u64::saturating_add)
}

/// Returns a placeholder descriptor of an int8 decoder, the kind that contracts verify. It has the
/// preset's dimensions, one layer and plausible parameters, so its circuits have the same sizes as
/// those of the real model.
#[must_use]
pub fn outline(preset: &Preset) -> Descriptor {
    Descriptor::Int8(outline::int8(preset))
}

/// Like [`outline()`], for any configuration. Returns `None` if the decoder has no int8 form.
#[must_use]
pub fn int8_outline(config: &DecoderSpec) -> Option<Descriptor> {
    config.quantisable().ok()?;
    Some(Descriptor::Int8(outline::int8_decoder(config)))
}

/// Checks a stored integer model's digests and bounds, and estimates its resources.
fn check_integer_model(
    validation: &mut Validation,
    folder: &Path,
    preset: Option<&Preset>,
    size: ProofSize,
    rate: f64,
) {
    match StoredModel::open(folder, 0).and_then(|model| model.check().map(|()| model)) {
        Err(error) => validation.add("integer model", Err(error)),
        Ok(model) => {
            let descriptor = model.descriptor();
            let shapes =
                (0..model.segments()).flat_map(|segment| segment_shapes(descriptor, segment));
            let weight_count: usize = shapes.map(|(_, inputs, outputs)| inputs * outputs).sum();
            let detail = format!(
                "{} layers, {weight_count} weights; digests and bounds are valid",
                descriptor.layer_count()
            );
            validation.add("integer model", Ok::<_, fetch::FetchError>(detail));
            if let Some(preset) = preset {
                validation.add("preset", check_preset_dimensions(preset, descriptor));
            }
            validation.record_estimate(ResourceEstimate::for_size(
                descriptor,
                descriptor.layer_count() as u64,
                size,
                rate,
            ));
        }
    }
}

fn check_files(folder: &Path) -> Result<String, fetch::FetchError> {
    let files = match (fetch::selected_files(folder), file::find_link(folder)) {
        (Err(_), Some((_, link))) => {
            let bytes = link.metadata().map_or(0, |metadata| metadata.len());
            return Ok(format!("one model file of {bytes} bytes"));
        }
        (files, _) => files?,
    };
    let bytes: u64 = files
        .iter()
        .filter_map(|name| folder.join(name).metadata().ok())
        .map(|m| m.len())
        .sum();
    let weight_files = files
        .iter()
        .filter(|name| name.ends_with(".safetensors"))
        .count();
    Ok(format!(
        "{} files, {weight_files} of them weights, {bytes} bytes",
        files.len()
    ))
}

fn describe_config(config: &ModelConfig) -> String {
    let architecture = config.architecture();
    match config {
        ModelConfig::Encoder(c) => {
            format!(
                "{architecture}: {} layers, width {}, {} heads, inner width {}",
                c.layers, c.width, c.heads, c.ffn
            )
        }
        ModelConfig::Decoder(c) => format!(
            "{architecture}: {} layers, width {}, {} heads of {} ({} key heads), inner width {}, \
             vocabulary {}{}{}{}",
            c.transformer_layers(),
            c.width,
            c.heads,
            c.head_dim,
            c.kv_heads,
            c.ffn,
            c.vocab,
            c.extras
                .hybrid
                .as_ref()
                .map_or_else(String::new, |hybrid| format!(
                    ", the gated delta rule in {} layers",
                    hybrid.layers.iter().filter(|&&is_delta| is_delta).count()
                )),
            c.experts().map_or_else(String::new, |experts| format!(
                ", {} of {} experts per token",
                experts.active, experts.count
            )),
            if c.is_sliced() {
                format!(", in {} slices", c.layers)
            } else {
                String::new()
            }
        ),
    }
}

/// A difference between a model and its preset.
#[derive(Debug, Error)]
enum PresetMismatch {
    #[error(transparent)]
    Config(#[from] PresetError),
    #[error("`{0}` is a decoder, but the folder contains an encoder")]
    Encoder(String),
    #[error(
        "preset `{name}` expects {field} = {expected}, but the integer model has {found}; the \
         folder contains a different model"
    )]
    Dimension {
        name: String,
        field: &'static str,
        expected: u64,
        found: u64,
    },
}

fn check_preset(preset: &Preset, config: &ModelConfig) -> Result<String, PresetMismatch> {
    match config {
        ModelConfig::Decoder(config) => preset.check_spec(config)?,
        ModelConfig::Encoder(_) => return Err(PresetMismatch::Encoder(preset.name.clone())),
    }
    Ok(format!("matches the preset `{}`", preset.name))
}

/// Compares an integer model's dimensions with a preset's.
fn check_preset_dimensions(
    preset: &Preset,
    descriptor: &Descriptor,
) -> Result<String, PresetMismatch> {
    let [width, heads, kv_heads, head_dim, ffn, vocab] = match descriptor {
        Descriptor::Encoder(_) => return Err(PresetMismatch::Encoder(preset.name.clone())),
        Descriptor::Int8(decoder) => [
            decoder.width,
            decoder.heads,
            decoder.kv_heads,
            decoder.head_dim,
            decoder.ffn,
            decoder.vocab,
        ],
        Descriptor::Int16(decoder) => [
            decoder.width,
            decoder.heads,
            decoder.kv_heads,
            decoder.head_dim,
            decoder.ffn,
            decoder.vocab,
        ],
    }
    .map(u64::from);
    let layers = descriptor
        .int16()
        .map_or(descriptor.layer_count(), |model| {
            model
                .layers
                .iter()
                .filter(|layer| layer.has_attention())
                .count()
        });
    let dimensions = [
        ("layers", preset.layers, layers as u64),
        ("width", preset.width, width),
        ("heads", preset.heads, heads),
        ("kv_heads", preset.kv_heads, kv_heads),
        ("head_dim", preset.head_dim, head_dim),
        ("ffn", preset.ffn, ffn),
        ("vocab", preset.vocab, vocab),
    ];
    let position_table = preset
        .positions
        .map(|expected| ("positions", expected, descriptor.positions().into()));
    match dimensions
        .into_iter()
        .chain(position_table)
        .find(|(_, expected, found)| expected != found)
    {
        Some((field, expected, found)) => Err(PresetMismatch::Dimension {
            name: preset.name.clone(),
            field,
            expected,
            found,
        }),
        None => Ok(format!(
            "has the dimensions of the preset `{}`",
            preset.name
        )),
    }
}

/// Checks the tensors' shapes and number formats by building the model's graph.
fn check_shapes(
    folder: &Path,
    imported: &ImportedModel,
) -> Result<String, crate::import::ImportError> {
    let head_is_untied = match &imported.config {
        ModelConfig::Encoder(_) => {
            ClassifierHeads::read(folder, imported, &Graph::from_imported(imported)?)?;
            false
        }
        ModelConfig::Decoder(config) => FloatDecoder::build(imported)?.config.tied != config.tied,
    };
    let format = match dequantised_from(folder)? {
        Some(format) => format!(", dequantised from {format}"),
        None => " and in a float format".to_owned(),
    };
    let mut detail = format!(
        "{} tensors, all with the shapes of the config{format}",
        imported.tensors.names().count()
    );
    if omits_vision_tower(folder)? {
        detail += "; the vision tower is left out";
    }
    if crate::import::adapter::is_merged(folder) {
        detail += "; the adapter is merged";
    }
    // Older releases of transformers use the embedding as the head even in this case.
    let note =
        "; the stored head differs from the embedding, so it is used despite tie_word_embeddings";
    Ok(if head_is_untied {
        detail + note
    } else {
        detail
    })
}

/// Compares the files with the digests that were recorded when they were fetched.
fn check_checksums(validation: &mut Validation, folder: &Path) {
    let record = match Record::read(folder) {
        Ok(Some(record)) => record,
        Ok(None) => {
            return validation.skip(
                "checksums",
                "no digests were recorded: the files were not fetched by obelysk",
            );
        }
        Err(error) => return validation.add("checksums", Err(error)),
    };
    let mismatches: Vec<String> = record
        .files
        .iter()
        .filter_map(
            |file| match fetch::digest(&folder.join(&file.name), &file.name) {
                Ok(actual) if actual == *file => None,
                Ok(_) => Some(format!("{} has changed since it was fetched", file.name)),
                Err(error) => Some(error.to_string()),
            },
        )
        .collect();
    let revision = record
        .revision
        .map(|r| format!(" at {r}"))
        .unwrap_or_default();
    validation.add(
        "checksums",
        if mismatches.is_empty() {
            Ok(format!(
                "{} files are unchanged since they were fetched from {}{revision}",
                record.files.len(),
                record.source
            ))
        } else {
            let hint = "fetch the model again, or remove obelysk-digests.json if you changed the \
                        files on purpose";
            Err(format!("{}; {hint}", mismatches.join(", ")))
        },
    );
}
