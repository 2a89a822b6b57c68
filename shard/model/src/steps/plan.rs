//! Defines the [`Plan`] that all quantisation steps of one registration share, and implements the
//! steps that need no weights. Steps exchange their results as records, which are checksummed byte
//! strings (see the parent module).

use super::{StepError, chats, slices};
use crate::bounds::NORM_EPS_MIN;
use crate::check::{CheckError, Checker};
use crate::fidelity::{self, DecoderFidelity, FidelityError};
use crate::graph::FloatError;
use crate::import::quantised::WeightEncoding;
use crate::import::{
    self, ByteSource, DecoderSpec, ImportError, ModelConfig, TensorStore, TextTokenizer,
};
use crate::manifest::{self, FileEntry, Texts};
use crate::quantise::int16::{
    self, CALIBRATION_SEQUENCE_TOKENS, LayerCalibration, MAX_CALIBRATION_SEQUENCES, Rotation,
};
use crate::quantise::{self, QuantiseError, QuantiseOptions};
use obelysk_protocol::circuit::descriptor::{Descriptor, Int16Model, SectionError, Sections};
use obelysk_protocol::circuit::encode::{MAX_LAYERS, encode};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

/// Largest number of test-text chunks used to measure a model's fidelity: 11,264 tokens.
pub const MAX_TEST_CHUNKS: usize = 44;
/// Largest model, counted in weights of the layers and the head, whose plan has all
/// `MAX_TEST_CHUNKS` chunks.
const MAX_SMALL_MODEL_WEIGHTS: u64 = 1 << 29;
/// Largest model for which the full test text takes only seconds, so that a sample is not worth it.
const MAX_TINY_MODEL_WEIGHTS: u64 = 1 << 24;
/// Largest model without layer features that keeps its original basis by default.
const MAX_UNROTATED_WEIGHTS: u64 = 1 << 28;
/// Smallest width at which a model with layer features gets extended precision by default.
const MIN_EXTENDED_WIDTH: usize = 1024;
/// [`MIN_EXTENDED_WIDTH`] for a rotated model that needs no layer features otherwise.
const MIN_PLAIN_EXTENDED_WIDTH: usize = 4096;
/// Number of chunks in a sample of the test text: 1,024 tokens, which cost about as much as the
/// calibration.
pub(crate) const SAMPLE_CHUNKS: usize = 4;

/// Returns the largest number of 256-token chunks of test text used to measure an int16 decoder of
/// this shape. The model id depends on this number.
#[must_use]
pub fn test_pieces(config: &DecoderSpec) -> usize {
    if measured_weights(config) <= MAX_SMALL_MODEL_WEIGHTS {
        MAX_TEST_CHUNKS
    } else {
        SAMPLE_CHUNKS
    }
}

/// Returns whether an int16 decoder of this shape is measured on a sample of the test text, unless
/// the user asks otherwise.
#[must_use]
pub fn is_sampled_by_default(config: &DecoderSpec) -> bool {
    measured_weights(config) > MAX_TINY_MODEL_WEIGHTS
}

/// Returns the number of weights in the layers and the head, which sets the cost of measuring.
fn measured_weights(config: &DecoderSpec) -> u64 {
    (0..config.layers)
        .map(|index| config.layer_weights(index))
        .fold(table_weights(config), u64::saturating_add)
}

/// Returns the number of weights in the matrices of the largest layer or slice.
#[must_use]
pub fn layer_weights(config: &DecoderSpec) -> u64 {
    int16::distinct_layers(config)
        .map(|index| config.layer_weights(index))
        .fold(0, u64::max)
}

/// Returns the largest number of values per token in a hidden state.
fn max_state_width(config: &DecoderSpec) -> usize {
    int16::distinct_layers(config)
        .map(|index| config.state_width(index))
        .fold(0, usize::max)
}

/// Returns the number of weights in the embedding table, or equally in the head.
pub(crate) fn table_weights(config: &DecoderSpec) -> u64 {
    config.vocab as u64 * config.width as u64
}

/// Estimates the peak memory of the largest step, in bytes, for texts with the given token counts.
pub(crate) fn step_memory_bytes(
    config: &DecoderSpec,
    calibration_tokens: usize,
    test_tokens: usize,
) -> u64 {
    let active_channels = int16::distinct_layers(config)
        .filter(|&index| config.has_feed_forward(index))
        .map(|index| config.layer_config(index))
        .map(|layer| {
            let slots = layer.experts().map_or(1, |experts| experts.active);
            slots * layer.ffn + layer.extras.dense_block.unwrap_or(0)
        })
        .chain((config.extras.hybrid.iter()).map(|hybrid| hybrid.heads.projected_channels()));
    let [width, ffn, vocab, chunk_tokens] = [
        max_state_width(config),
        active_channels.fold(0, usize::max),
        config.vocab,
        CALIBRATION_SEQUENCE_TOKENS,
    ]
    .map(|n| n as u64);
    // A segment's weights are in memory both as 4-byte floats and as 2-byte integers. The
    // integers of experts are copied when they are stacked, with padding.
    let weights = layer_weights(config)
        .max(table_weights(config))
        .saturating_mul(if config.experts().is_some() { 8 } else { 6 });
    // Rounding stores the inputs of both branches twice, plus their error-feedback coefficients.
    let rounding = (width + ffn) * (8 * calibration_tokens as u64 + 4096);
    // Measuring stores three copies of both streams, plus the trace or the logits of one chunk.
    let measuring =
        24 * width * test_tokens as u64 + chunk_tokens * (32 * (width + ffn)).max(12 * vocab);
    weights.saturating_add(rounding.max(measuring) + (128 << 20))
}

/// Tokenises the test text into chunks, keeping only chunks that have a next token to predict.
fn full_test_text(
    config: &DecoderSpec,
    tokenizer: &TextTokenizer,
    texts: &Texts,
) -> Result<Vec<Vec<u32>>, ImportError> {
    let mut chunks = tokenizer.encode_chunks(
        &texts.test,
        CALIBRATION_SEQUENCE_TOKENS.min(config.positions),
        MAX_TEST_CHUNKS,
    )?;
    chunks.retain(|ids| ids.len() > 1);
    Ok(chunks)
}

/// Selects at most `limit` chunks, evenly spaced so that every kind of text is measured.
fn select_evenly(chunks: Vec<Vec<u32>>, limit: usize) -> Vec<Vec<u32>> {
    if chunks.len() <= limit {
        return chunks;
    }
    (0..limit)
        // Take the middle chunk of each of `limit` equal stretches.
        .map(|i| chunks[(2 * i + 1) * chunks.len() / (2 * limit)].clone())
        .collect()
}

/// Returns a descriptor without layers, and rejects a shape that cannot be proved before any
/// weights are read.
fn checked_dimensions(
    config: &DecoderSpec,
    options: &QuantiseOptions,
) -> Result<Int16Model, QuantiseError> {
    if config.layers > MAX_LAYERS {
        let kind = if config.is_sliced() {
            "slices"
        } else {
            "layers"
        };
        let reason = format!(
            "{} {kind}, but at most {MAX_LAYERS} are supported",
            config.layers
        );
        return Err(CheckError::Dimensions(reason).into());
    }
    let mut dimensions = int16::initial_descriptor(config, options);
    dimensions.head.norm.eps = NORM_EPS_MIN;
    Checker::new(&Descriptor::Int16(dimensions.clone()))?;
    Ok(dimensions)
}

/// The inputs that all steps share: a model's shape, the options, and the tokenised calibration and
/// test texts. A plan needs no weights.
#[derive(Clone)]
pub struct Plan {
    config: DecoderSpec,
    tokenizer: TextTokenizer,
    pub(super) options: QuantiseOptions,
    texts: Texts,
    /// The format that the weights are dequantised from, if any.
    encoding: WeightEncoding,
    /// Whether the checkpoint has a vision tower, which is left out.
    omits_vision_tower: bool,
    /// The largest number of weights in a slice, unless it is the default.
    slice_weights: Option<u64>,
    /// A descriptor with the dimensions, tile sizes and code rate, but no layers.
    layout: Descriptor,
    digest: [u8; 32],
    /// For a [sample](Self::sample), the digest of the plan that it was taken from.
    parent_digest: Option<[u8; 32]>,
    /// The int16 descriptor inside `layout`.
    pub(super) dimensions: Int16Model,
    /// The rotation of the residual stream, unless it keeps the checkpoint's basis.
    pub(super) rotation: Option<Rotation>,
    /// See [`Self::with_extended_precision`].
    pub(super) is_extended: bool,
    /// The tokens that the model's settings suppress, in ascending order.
    suppressed_tokens: Vec<u32>,
    /// See [`import::is_new_family`].
    is_new_family: bool,
    /// The number of templated chats with which `calibration` ends.
    chats: usize,
    /// Token sequences of the calibration text.
    pub(super) calibration: Vec<Vec<u32>>,
    /// Chunks of the test text, each of at least two tokens.
    pub(super) test_chunks: Vec<Vec<u32>>,
}

/// The output of [`Plan::assemble`].
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct AssembleOutput {
    /// The model's descriptor. Even with hidden weights it still contains the biases: see
    /// [`crate::biases::hide`].
    pub descriptor: Descriptor,
    /// Measured difference between the integer model and the float model.
    pub fidelity: DecoderFidelity,
    /// The bytes of `fidelity.json`.
    pub report: Vec<u8>,
}

impl Plan {
    /// Reads a model's configuration, tokenizer and texts from `folder`, which need not contain the
    /// weights.
    ///
    /// # Errors
    /// Returns [`StepError::Import`] for unreadable files and for an encoder, and
    /// [`StepError::Quantise`] for an architecture or shape that cannot be quantised to int16. Also
    /// fails if the calibration or test text is empty.
    pub fn read(folder: &Path, options: &QuantiseOptions) -> Result<Self, StepError> {
        let (config, tokenizer) = match import::read_config_and_tokenizer(folder)? {
            (ModelConfig::Decoder(config), tokenizer) => (config, tokenizer),
            (ModelConfig::Encoder(config), _) => {
                return Err(ImportError::Architecture(config.architecture).into());
            }
        };
        quantise::validate_options(options)?;
        int16::check_supported(&config)?;
        let dimensions = checked_dimensions(&config, options)?;
        let layout = Descriptor::Int16(dimensions.clone());
        let texts = Texts::from_folder(folder)?;
        let window = CALIBRATION_SEQUENCE_TOKENS.min(config.positions);
        let mut calibration =
            tokenizer.encode_chunks(&texts.calibration, window, MAX_CALIBRATION_SEQUENCES)?;
        if calibration.is_empty() {
            return Err(QuantiseError::from(FloatError::Empty).into());
        }
        let is_new_family = import::is_new_family(folder);
        let mut chats = 0;
        if is_new_family {
            let sequences = chats::sequences(folder, &config, &tokenizer);
            chats = sequences.len();
            calibration.extend(sequences);
        }
        let suppressed_tokens = import::generation::suppressed_tokens(folder, config.vocab)?;
        let test_chunks = select_evenly(
            full_test_text(&config, &tokenizer, &texts)?,
            test_pieces(&config),
        );
        if test_chunks.is_empty() {
            return Err(FidelityError::Empty.into());
        }

        Ok(Self {
            config,
            tokenizer,
            options: options.clone(),
            texts,
            encoding: WeightEncoding::read(folder)?,
            omits_vision_tower: import::omits_vision_tower(folder)?,
            layout,
            digest: [0; 32],
            rotation: None,
            is_extended: false,
            slice_weights: None,
            parent_digest: None,
            dimensions,
            suppressed_tokens,
            is_new_family,
            chats,
            calibration,
            test_chunks,
        }
        .with_new_digest())
    }

    /// Opens the safetensors files that `source` serves, in the encoding that this model declares. `files`
    /// gives the name and size of each.
    ///
    /// # Errors
    /// As that function. Also fails if the tensors do not suit the encoding.
    pub fn open_tensors(
        &self,
        source: Arc<dyn ByteSource>,
        files: &BTreeMap<String, u64>,
    ) -> Result<TensorStore, ImportError> {
        TensorStore::from_encoded_source(source, files, &self.encoding)
    }

    /// Reads the settings of generation as an uncorrected registration has them: without suppressed
    /// tokens, the tokenizer's end token and `chat_template.json`.
    #[must_use]
    pub fn uncorrected(mut self) -> Self {
        self.suppressed_tokens.clear();
        self.tokenizer = self.tokenizer.uncorrected().unwrap_or(self.tokenizer);
        self.with_new_digest()
    }

    /// Returns the tokens that the integer model suppresses. They are a layer feature, so format 2
    /// has none.
    pub(super) fn suppressed_tokens(&self) -> &[u32] {
        if self.dimensions.has_one_witness() {
            &self.suppressed_tokens
        } else {
            &[]
        }
    }

    /// Returns whether the model's family is new, as `released_families.rs` defines it, and so has
    /// other defaults.
    #[must_use]
    pub const fn is_new_family(&self) -> bool {
        self.is_new_family
    }

    /// Returns whether the plan has [the rotated basis](Self::with_rotated_basis).
    #[must_use]
    pub const fn is_rotated(&self) -> bool {
        self.rotation.is_some()
    }

    /// Returns whether the plan has [extended precision](Self::with_extended_precision).
    #[must_use]
    pub const fn is_extended(&self) -> bool {
        self.is_extended
    }

    /// Measures fidelity on the full test text even if the model is large. This changes the report,
    /// and therefore the manifest and the model id, but not the weights.
    ///
    /// # Errors
    /// [`StepError::Import`] if the text cannot be tokenised.
    pub fn with_full_test_text(mut self) -> Result<Self, StepError> {
        self.test_chunks = full_test_text(&self.config, &self.tokenizer, &self.texts)?;
        Ok(self.with_new_digest())
    }

    /// Rotates the residual stream by a fixed orthogonal transform, and balances inner channels, so
    /// that outliers cost less precision. This changes the weights, but not the float function.
    ///
    /// # Errors
    /// [`StepError::Rotation`] if the model has LayerNorm or norms after its branches.
    pub fn with_rotated_basis(mut self) -> Result<Self, StepError> {
        if let Some(obstacle) = int16::obstacle_to_rotation(&self.config) {
            return Err(StepError::Rotation(obstacle));
        }
        self.rotation = Some(Rotation::new(self.config.width));
        Ok(self.with_new_digest())
    }

    /// Gives the residual stream a scale per layer, and attention's output fractional bits. Both
    /// are layer features, so the plan needs format 3 or hidden weights.
    #[must_use]
    pub fn with_extended_precision(mut self) -> Self {
        self.is_extended = true;
        self.with_new_digest()
    }

    /// Returns whether registration uses [`Self::with_extended_precision`] unless told otherwise.
    /// Rounding errors grow with the width, because a typical value is `sqrt(width)` times below
    /// its bound.
    #[must_use]
    pub fn is_extended_by_default(&self) -> bool {
        let width = self.config.width;
        self.dimensions.has_one_witness()
            && match self.first_feature() {
                Some(_) => width >= MIN_EXTENDED_WIDTH,
                None => self.rotation.is_some() && width >= MIN_PLAIN_EXTENDED_WIDTH,
            }
    }

    /// Cuts the layers into slices of at most `max_weights` weights, each of which is a segment.
    /// Attention is never cut. [`Self::find_by_digest`] does not search for this setting.
    ///
    /// # Errors
    /// Fails if the model cannot be sliced, or would have too many slices.
    pub fn with_slice_weights(mut self, max_weights: u64) -> Result<Self, StepError> {
        self.config = self.config.with_slice_weights(max_weights)?;
        self.slice_weights = Some(max_weights);
        let mut sections = self.layout.sections();
        self.dimensions = checked_dimensions(&self.config, &self.options)?;
        self.layout = Descriptor::Int16(self.dimensions.clone());
        if sections == Sections::default() {
            return Ok(self.with_new_digest());
        }
        if self.config.is_sliced() && !self.options.hidden_weights {
            sections = sections.with_one_witness();
        }
        self.with_sections(&sections)
            .map_err(|error| QuantiseError::from(CheckError::Dimensions(error.to_string())).into())
    }

    /// Returns the limit that [`Self::with_slice_weights`] has set, if any.
    #[must_use]
    pub fn slice_weights(&self) -> Option<u64> {
        self.slice_weights
    }

    /// Returns a limit for [`Self::with_slice_weights`] that gives the slices of `model`. Returns
    /// `None` if this plan has them already, or if no limit gives them.
    #[must_use]
    pub fn find_slice_weights(&self, model: &Int16Model) -> Option<u64> {
        slices::find_limit(&self.config, model)
    }

    /// Returns the largest number of values per token that one segment passes to the next.
    #[must_use]
    pub fn state_width(&self) -> usize {
        max_state_width(&self.config)
    }

    /// Returns whether registration uses [`Self::with_rotated_basis`] unless told otherwise.
    #[must_use]
    pub fn is_rotated_by_default(&self) -> bool {
        int16::obstacle_to_rotation(&self.config).is_none()
            && (self.first_feature().is_some()
                || measured_weights(&self.config) > MAX_UNROTATED_WEIGHTS)
    }

    /// Names an operation for which the model needs layer features, if there is one. Such a model
    /// cannot use format 2, and no contract verifies its proofs.
    #[must_use]
    pub fn first_feature(&self) -> Option<&'static str> {
        int16::first_feature(&self.config).or(self.is_extended.then_some("extended precision"))
    }

    fn with_new_digest(mut self) -> Self {
        self.digest = plan_digest(
            &self.layout,
            self.config.layers,
            [&self.calibration, &self.test_chunks],
        );
        if self.rotation.is_some() {
            self.digest = blake3::derive_key("obelysk plan rotated", &self.digest);
        }
        if int16::is_refined(&self.config, self.rotation.is_some()) {
            self.digest = blake3::derive_key("obelysk plan refined", &self.digest);
        }
        if self.is_extended {
            self.digest = blake3::derive_key("obelysk plan extended", &self.digest);
        }
        if !self.suppressed_tokens().is_empty() {
            let ids = self.suppressed_tokens().iter();
            let bytes: Vec<u8> = ids.flat_map(|id| id.to_le_bytes()).collect();
            let key = blake3::derive_key("obelysk plan suppressed", &self.digest);
            self.digest = blake3::keyed_hash(&key, &bytes).into();
        }
        if self.config.is_sliced() {
            let sizes = (0..self.config.layers)
                .flat_map(|index| self.config.layer_weights(index).to_le_bytes());
            self.digest = blake3::keyed_hash(&self.digest, &sizes.collect::<Vec<u8>>()).into();
        }
        self
    }

    /// Returns a plan that measures on a sample of this plan's test text, or `None` if the text is
    /// no longer than a sample. Both plans accept each other's records, except those of measuring.
    /// The sample must not be changed further.
    #[must_use]
    pub fn sample(&self) -> Option<Self> {
        (self.test_chunks.len() > SAMPLE_CHUNKS).then(|| Self {
            test_chunks: select_evenly(self.test_chunks.clone(), SAMPLE_CHUNKS),
            digest: blake3::derive_key("obelysk plan sample", &self.digest),
            parent_digest: Some(self.digest),
            ..self.clone()
        })
    }

    /// Returns the plan that has `digest`, if it is this plan, its sample or its form with the full
    /// test text, or one of these in the rotated basis, with extended precision or without its
    /// suppressed tokens.
    #[must_use]
    pub fn find_by_digest(&self, digest: &[u8; 32]) -> Option<Self> {
        self.find_basis(digest)
            .or_else(|| self.clone().with_extended_precision().find_basis(digest))
            .or_else(|| {
                let has_suppressed = !self.suppressed_tokens().is_empty();
                let uncorrected = has_suppressed.then(|| self.clone().uncorrected())?;
                uncorrected.find_by_digest(digest)
            })
    }

    fn find_basis(&self, digest: &[u8; 32]) -> Option<Self> {
        self.find_test_text(digest).or_else(|| {
            self.clone()
                .with_rotated_basis()
                .ok()?
                .find_test_text(digest)
        })
    }

    fn find_test_text(&self, digest: &[u8; 32]) -> Option<Self> {
        let is_wanted = |plan: &Self| plan.digest == *digest;
        Some(self.clone())
            .filter(is_wanted)
            .or_else(|| self.sample().filter(is_wanted))
            .or_else(|| self.clone().with_full_test_text().ok().filter(is_wanted))
    }

    /// Returns the digest in the records of scanning and quantising, which a sample shares with the
    /// plan that it was taken from.
    pub(super) fn shared_digest(&self) -> [u8; 32] {
        self.parent_digest.unwrap_or(self.digest)
    }

    /// Adds `sections`, the optional parts of a descriptor such as format 3's rule of one witness
    /// per input. The weights are then quantised within the bounds that the sections require.
    ///
    /// # Errors
    /// Returns a [`SectionError`] if the model has hidden weights.
    pub fn with_sections(mut self, sections: &Sections) -> Result<Self, SectionError> {
        self.layout.set_sections(sections)?;
        if let Some(dimensions) = self.layout.int16() {
            self.dimensions.clone_from(dimensions);
        }
        Ok(self.with_new_digest())
    }

    /// Returns the number of segments: the embedding, the layers and the head.
    #[must_use]
    pub fn segments(&self) -> usize {
        self.config.layers + 2
    }

    /// Returns a digest of the shape, the layout, the tokens of both texts and the version of the
    /// steps. It does not cover the weights or the other settings in `config.json`.
    #[must_use]
    pub fn digest(&self) -> [u8; 32] {
        self.digest
    }

    /// Returns the float model's configuration.
    #[must_use]
    pub fn config(&self) -> &DecoderSpec {
        &self.config
    }

    /// Returns the model's tokenizer.
    #[must_use]
    pub fn tokenizer(&self) -> &TextTokenizer {
        &self.tokenizer
    }

    /// Returns a descriptor with the model's dimensions, tile sizes and code rate, but no layers.
    /// This is enough to commit to a segment.
    #[must_use]
    pub fn layout(&self) -> &Descriptor {
        &self.layout
    }

    /// Returns the size of a segment's integer weights in bytes. The segment's file is at most a
    /// kilobyte larger.
    #[must_use]
    pub fn segment_bytes(&self, segment: usize) -> u64 {
        let descriptor = &self.dimensions;
        let positions = if descriptor.learned_positions {
            descriptor.position_inputs()
        } else {
            0
        };
        let weights = match segment {
            0 => (descriptor.embed_inputs() + positions) as u64 * u64::from(descriptor.width),
            _ if self.is_layer(segment) => {
                int16::stored_layer_weights(&self.config, descriptor, segment - 1) as u64
            }
            _ => descriptor.head_outputs() as u64 * u64::from(descriptor.width),
        };
        2 * weights
    }

    /// Estimates the total size in bytes of the records that exist at the same time, if every
    /// calibration stream is retained until its layer is quantised.
    #[must_use]
    pub fn record_bytes(&self) -> u64 {
        let values = self.segments() * self.calibration_tokens()
            + 4 * self.test_chunks.len() * CALIBRATION_SEQUENCE_TOKENS;
        4 * values as u64 * self.state_width() as u64
    }

    /// Estimates the peak memory of the largest step, in bytes.
    #[must_use]
    pub fn memory_bytes(&self) -> u64 {
        step_memory_bytes(&self.config, self.calibration_tokens(), self.test_tokens())
    }

    /// Returns the number of calibration tokens.
    #[must_use]
    pub fn calibration_tokens(&self) -> usize {
        self.calibration.iter().map(Vec::len).sum()
    }

    /// Returns the number of test tokens.
    #[must_use]
    pub fn test_tokens(&self) -> usize {
        self.test_chunks.iter().map(Vec::len).sum()
    }

    /// Returns the number of positions in the fidelity report. The first token of a chunk is not
    /// predicted.
    #[must_use]
    pub fn predicted_tokens(&self) -> usize {
        self.test_tokens() - self.test_chunks.len()
    }

    pub(super) fn is_layer(&self, segment: usize) -> bool {
        (1..=self.config.layers).contains(&segment)
    }

    /// Picks the residual stream's scale from the summaries of the embedding and all layers, and
    /// returns the settings of every segment.
    ///
    /// # Errors
    /// Returns [`StepError::Record`] for an invalid summary, or [`QuantiseError::Scale`] with the
    /// name of a matrix for which no residual stream scale works.
    pub fn choose(&self, summaries: &[Vec<u8>]) -> Result<Vec<Vec<u8>>, StepError> {
        let embedding = self.read_embedding_scan(record_at(summaries, 0))?;
        let layers = (1..=self.config.layers)
            .map(|segment| self.read_layer_scan(segment, record_at(summaries, segment)));
        let (scales, layers) = int16::choose_stream_scales(
            &self.config,
            &embedding,
            layers.collect::<Result<_, _>>()?,
            self.first_feature().is_some(),
        )?;
        let non_layer = LayerCalibration::default();
        let segments = std::iter::once(&non_layer)
            .chain(&layers)
            .chain([&non_layer]);
        Ok(segments
            .enumerate()
            .map(|(segment, layer_stats)| {
                self.write_settings(segment, scales[segment], layer_stats)
            })
            .collect())
    }

    /// Builds the descriptor and the fidelity report from the description and statistics records of
    /// every segment.
    ///
    /// # Errors
    /// Returns [`StepError::Record`] if a record is invalid or the descriptions were produced with
    /// different settings.
    pub fn assemble(
        &self,
        descriptions: &[Vec<u8>],
        statistics: &[Vec<u8>],
    ) -> Result<AssembleOutput, StepError> {
        let head_segment = self.segments() - 1;
        let head = self.read_description(head_segment, record_at(descriptions, head_segment))?;
        let mut model = head.model;
        let mut totals = self.read_totals(record_at(statistics, head_segment))?;
        for segment in 0..head_segment {
            let part = self
                .read_description(segment, record_at(descriptions, segment))?
                .model;
            if part.stream_log != model.stream_log || part.head.norm != model.head.norm {
                return Err(StepError::Record {
                    kind: "description",
                    segment,
                    reason: "its scale differs from the head's",
                });
            }
            for layer in part.layers {
                model
                    .layers
                    .push(slices::with_slice(layer, self.config.slice(segment - 1)));
            }
            let cosines = self.read_cosines(segment, record_at(statistics, segment))?;
            totals
                .layers
                .extend(self.is_layer(segment).then_some(cosines));
        }
        int16::set_logit_cap(&mut model, head.logit_cap);
        model.set_suppressed_tokens(self.suppressed_tokens());
        let fidelity = totals.report()?;
        let report = fidelity::stored_report(&fidelity);
        let mut report = fidelity::with_source_format(report, self.encoding.name.as_deref());
        if self.omits_vision_tower {
            report["omits_vision_tower"] = true.into();
        }
        let report = format!("{report:#}").into_bytes();
        Ok(AssembleOutput {
            descriptor: Descriptor::Int16(model),
            fidelity,
            report,
        })
    }

    /// Returns the contents of `manifest.json`. `files` are the source files that
    /// [`manifest::is_listed`] accepts, and `report` is [`AssembleOutput::report`]. With hidden
    /// weights, the manifest lists only files that reveal nothing about the weights.
    #[must_use]
    pub fn manifest(&self, mut files: Vec<FileEntry>, report: &[u8]) -> Vec<u8> {
        // The model id covers tokenizer files as they are stored.
        for (name, bytes) in self.tokenizer.rewritten_files() {
            files.retain(|file| file.name != name);
            files.push(FileEntry::new(
                name.to_owned(),
                bytes.len() as u64,
                blake3::hash(bytes).into(),
            ));
        }
        if self.options.hidden_weights {
            files.retain(|file| manifest::is_tokenizer_or_generation_file(&file.name));
            return manifest::from_files(files);
        }
        let choices = manifest::PlanChoices {
            rotated: self.rotation.is_some(),
            chats: self.chats,
        };
        manifest::for_planned_model(files, &self.options, &self.texts, report, choices)
    }
}

/// Returns a segment's record. A missing record is returned as an empty slice, which the parser
/// rejects.
fn record_at(records: &[Vec<u8>], segment: usize) -> &[u8] {
    records.get(segment).map_or(&[], Vec::as_slice)
}

/// Computes [`Plan::digest`].
fn plan_digest(layout: &Descriptor, layers: usize, texts: [&Vec<Vec<u32>>; 2]) -> [u8; 32] {
    let mut hasher = blake3::Hasher::new();
    hasher
        .update(&super::record::VERSION.to_le_bytes())
        .update(&(layers as u64).to_le_bytes());
    for chunks in texts {
        hasher.update(&(chunks.len() as u64).to_le_bytes());
        for ids in chunks {
            hasher.update(&(ids.len() as u64).to_le_bytes());
            hasher.update(
                &ids.iter()
                    .flat_map(|id| id.to_le_bytes())
                    .collect::<Vec<u8>>(),
            );
        }
    }
    hasher.update(&encode(layout)).finalize().into()
}
