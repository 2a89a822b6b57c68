//! Represents a decoder's float model: maps checkpoint tensors to the parts of the model, and loads
//! layers on demand.
//!
//! Every model family is converted to one canonical form: separate q, k, v, gate and up matrices,
//! one row per output, and gains with their offset added. Building the graph checks every tensor's
//! name, shape and dtype, and rejects unused tensors. Values are read layer by layer, so only one
//! layer is in memory at a time.

mod dense_block;
mod feed_forward;
mod feed_forward_layout;
mod heads;
mod hybrid;
mod latents;
mod layer_scalars;
mod layout;
mod spellings;

use crate::import::{ByteRange, DecoderSpec, ImportError, ImportedModel, ModelConfig, TensorStore};
use dense_block::DenseBlockTensors;
use feed_forward_layout::FeedForwardTensors;
use layer_scalars::StreamScaling;
use std::collections::BTreeSet;
use std::ops::Range;

pub(crate) use dense_block::FloatDenseBlock;
pub use layout::{DecoderLayerTensors, TensorRef};

pub(crate) use hybrid::FloatDelta;

/// The weights of one layer, row-major. `d` is the hidden width. Gains include the model family's
/// offset, and its constant multipliers are folded into the weights.
///
/// In a mixture of experts, `gate`, `up` and `down` hold the experts' matrices one after another,
/// and `gate` ends with the router's rows. `expert` and `router` select them.
/// `gate_bias` then holds the experts' biases, followed by the
/// [attention sinks](Self::sinks). In a slice, the fields of the absent block are empty.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct FloatLayer {
    /// Gain of the norm before attention, `[d]`.
    pub attn_norm: Vec<f32>,
    /// Query projection, `[heads * head_dim, d]`.
    pub q: Vec<f32>,
    /// Key projection, `[kv_heads * head_dim, d]`.
    pub k: Vec<f32>,
    /// Value projection, `[kv_heads * head_dim, d]`.
    pub v: Vec<f32>,
    /// Attention output projection, `[d, heads * head_dim]`.
    pub o: Vec<f32>,
    /// Bias of the norm before attention, `[d]`.
    pub attn_norm_bias: Option<Vec<f32>>,
    /// Query bias, `[heads * head_dim]`.
    pub q_bias: Option<Vec<f32>>,
    /// Key bias, `[kv_heads * head_dim]`.
    pub k_bias: Option<Vec<f32>>,
    /// Value bias, `[kv_heads * head_dim]`.
    pub v_bias: Option<Vec<f32>>,
    /// Bias of the attention output projection, `[d]`.
    pub o_bias: Option<Vec<f32>>,
    /// Gain of the norm of each query head, `[head_dim]`, or of one norm over all query channels.
    pub q_norm: Option<Vec<f32>>,
    /// Gain of the norm of each key head, `[head_dim]`, or of one norm over all key channels.
    pub k_norm: Option<Vec<f32>>,
    /// Gain of the norm after the output projection, `[d]`.
    pub post_attn_norm: Option<Vec<f32>>,
    /// Gain of the norm before the feed-forward block, `[d]`.
    pub ffn_norm: Vec<f32>,
    /// Bias of the norm before the feed-forward block, `[d]`.
    pub ffn_norm_bias: Option<Vec<f32>>,
    /// Gate projection, whose output goes through the activation, `[ffn, d]`.
    pub gate: Vec<f32>,
    /// Bias of the gate projection, `[ffn]`.
    pub gate_bias: Option<Vec<f32>>,
    /// Up projection, whose output multiplies the activation, `[ffn, d]`. Empty if the block is not
    /// [`gated`](DecoderSpec::gated).
    pub up: Vec<f32>,
    /// Down projection, `[d, ffn]`.
    pub down: Vec<f32>,
    /// Bias of the down projection, `[d]`.
    pub down_bias: Option<Vec<f32>>,
    /// Gain of the norm after the feed-forward block, `[d]`.
    pub post_ffn_norm: Option<Vec<f32>>,
    /// Projection to the latents, `[latents, d]`, or empty. `q`, `k` and `v` then read the latents.
    pub latents: Vec<f32>,
    /// In a hybrid, the projection to the gates on the inputs of `o`, with a row for each.
    pub(crate) output_gate: Vec<f32>,
    /// In a delta slice, what replaces `q`, `k` and `v`.
    pub(crate) delta: Option<FloatDelta>,
    /// With sigmoid routing, each expert's bias in the ranking.
    pub choice_bias: Vec<f32>,
    pub(crate) stream: StreamScaling,
    pub(crate) dense_block: Option<Box<FloatDenseBlock>>,
}

impl FloatLayer {
    /// Returns the sink's logit for each query head, or nothing. `config` is the
    /// [layer's](DecoderSpec::layer_config).
    #[must_use]
    pub fn sinks(&self, config: &DecoderSpec) -> &[f32] {
        let stored = self
            .gate_bias
            .as_deref()
            .filter(|_| config.has_sinks())
            .unwrap_or_default();
        &stored[stored.len().saturating_sub(config.heads)..]
    }

    /// Folds the constant factors of layer `l` into its weights.
    fn fold_multipliers(&mut self, config: &DecoderSpec, l: usize) {
        scale(&mut self.o, config.branch_scale());
        scale(&mut self.o, config.extras.value_scale);
        scale(&mut self.down, config.branch_scale());
        scale(
            self.o_bias.as_deref_mut().unwrap_or_default(),
            config.branch_scale(),
        );
        if config.experts().is_some() {
            scale(&mut self.down, config.extras.expert_scale);
        }
        for gain in self
            .post_attn_norm
            .iter_mut()
            .chain(&mut self.post_ffn_norm)
        {
            scale(gain, self.stream.factor());
        }
        let factor = config.query_key_scale(l);
        for (matrix, bias, gain) in [
            (&mut self.q, &mut self.q_bias, &mut self.q_norm),
            (&mut self.k, &mut self.k_bias, &mut self.k_norm),
        ] {
            if let Some(gain) = gain {
                scale(gain, factor);
            } else {
                scale(matrix, factor);
                scale(bias.as_deref_mut().unwrap_or_default(), factor);
            }
        }
    }
}

fn scale(values: &mut [f32], factor: f64) {
    if factor != 1.0 {
        values.iter_mut().for_each(|v| *v *= factor as f32);
    }
}

/// A decoder's configuration and the locations of its weights.
#[derive(Clone, Debug)]
pub struct FloatDecoder {
    /// Dimensions and settings. `tied` reflects the values actually stored in the checkpoint.
    pub config: DecoderSpec,
    /// Token embedding, `[vocab, d]`.
    pub embed: TensorRef,
    /// Learned position embedding, `[positions, d]`, if the model has one.
    pub positions: Option<TensorRef>,
    /// Layers in order.
    pub layers: Vec<DecoderLayerTensors>,
    /// Gain of the last norm, `[d]`.
    pub norm: TensorRef,
    /// Bias of the last norm, if the family has one.
    pub norm_bias: Option<TensorRef>,
    /// Output head, `[vocab, d]`. With tied weights, this is the embedding.
    pub head: TensorRef,
    pub(crate) tensors: TensorStore,
}

impl FloatDecoder {
    /// Finds and checks every tensor of an imported decoder.
    ///
    /// # Errors
    /// Fails if the model is an encoder, if a tensor is missing, unused or has the wrong shape, or
    /// if a bias is not supported for the architecture.
    pub fn build(model: &ImportedModel) -> Result<Self, ImportError> {
        match &model.config {
            ModelConfig::Decoder(config) => Self::from_parts(config, &model.tensors),
            ModelConfig::Encoder(config) => {
                Err(ImportError::Architecture(config.architecture.clone()))
            }
        }
    }

    /// Like [`Self::build`], but from a configuration and tensors.
    ///
    /// # Errors
    /// As [`Self::build`].
    pub fn from_parts(config: &DecoderSpec, tensors: &TensorStore) -> Result<Self, ImportError> {
        let (config, tensors) = spellings::resolve(config, tensors);
        let layout::OuterTensors {
            embed,
            positions,
            norm,
            norm_bias,
            head,
        } = layout::outer_tensors(&config);
        let layers: Vec<_> = (0..config.layers)
            .map(|l| layout::layer(&config, l, &tensors))
            .collect();
        let mut graph = Self {
            config,
            embed,
            positions,
            layers,
            norm,
            norm_bias,
            head,
            tensors,
        };
        if graph.config.tied {
            graph.tie_head()?;
        }
        graph.check_expert_count()?;
        graph.check_tensors()?;
        Ok(graph)
    }

    /// Like [`Self::from_parts`], but does not read the embedding and the head to compare them. If
    /// both are stored, each is read from its own tensor, which gives the same values.
    pub(crate) fn from_headers(
        config: &DecoderSpec,
        tensors: &TensorStore,
    ) -> Result<Self, ImportError> {
        let outer = layout::outer_tensors(config);
        let both_are_stored =
            tensors.contains(&outer.embed.name) && tensors.contains(&outer.head.name);
        Self::from_parts(
            &DecoderSpec {
                tied: config.tied && !both_are_stored,
                ..config.clone()
            },
            tensors,
        )
    }

    /// Reads the weights of layer `i` for int8 quantisation. `i` must be less than the number of
    /// layers.
    ///
    /// # Errors
    /// Fails if a file is unreadable, a value is not finite, or the model [cannot be
    /// quantised](DecoderSpec::quantisable).
    pub fn layer(&self, i: usize) -> Result<FloatLayer, ImportError> {
        self.config.quantisable()?;
        let mut layer = self.float_layer(i)?;
        if layer
            .o_bias
            .take()
            .is_some_and(|bias| bias.iter().any(|&b| b != 0.0))
        {
            return Err(output_bias_error(
                i,
                "no bias on o_proj, or register it with --weights int16",
            ));
        }
        Ok(layer)
    }

    /// Reads the weights of layer `i` of any model.
    ///
    /// # Errors
    /// Fails if a file is unreadable or a value is not finite.
    pub fn float_layer(&self, i: usize) -> Result<FloatLayer, ImportError> {
        let layer = &self.layers[i];
        let config = &self.config.layer_config(i);
        let mut weights = if config.has_attention(i) {
            self.read_attention(layer)?
        } else if let Some(heads) = config.delta_heads(i) {
            self.read_delta(i, heads)?
        } else {
            FloatLayer::default()
        };
        if config.has_gated_attention(i) {
            weights.separate_output_gate(config);
        }
        if let Some(spec) = config.extras.latents {
            self.read_latents(i, spec, &mut weights)?;
        }
        if config.has_attention(i) {
            weights.reshape_heads(config, i);
        }
        if config.qk_norm && config.layout().qk_norm_follows_rotation {
            weights.q_norm = Some(vec![1.0; config.head_dim]);
            weights.k_norm.clone_from(&weights.q_norm);
        }
        weights.stream = self.stream_scaling(i)?;
        if let Some(part) = config.feed_forward_part(i) {
            weights.ffn_norm = self.read_gain(&layer.ffn_norm)?;
            weights.ffn_norm_bias = self.read_optional(&layer.ffn_norm_bias)?;
            weights.gate_bias = self.read_optional(&layer.gate_bias)?;
            weights.down_bias = self.read_optional(&layer.down_bias)?;
            weights.post_ffn_norm = self.read_optional_gain(&layer.post_ffn_norm)?;
            let tensors = FeedForwardTensors::locate(config, &part, layer);
            self.read_feed_forward(&part, &tensors, &mut weights)?;
            self.read_dense_block(i, &mut weights)?;
        }
        if let Some(sinks) = self.read_optional(&layout::sinks(config, i))? {
            weights.gate_bias.get_or_insert_default().extend(sinks);
        }
        self.read_shared_gate(i, &mut weights)?;
        weights.fold_multipliers(config, i);
        Ok(weights)
    }

    fn read_attention(&self, layer: &DecoderLayerTensors) -> Result<FloatLayer, ImportError> {
        Ok(FloatLayer {
            attn_norm: self.read_gain(&layer.attn_norm)?,
            q: self.read(&layer.q)?,
            k: self.read(&layer.k)?,
            v: self.read(&layer.v)?,
            o: self.read(&layer.o)?,
            attn_norm_bias: self.read_optional(&layer.attn_norm_bias)?,
            q_bias: self.read_optional(&layer.q_bias)?,
            k_bias: self.read_optional(&layer.k_bias)?,
            v_bias: self.read_optional(&layer.v_bias)?,
            o_bias: self.read_optional(&layer.o_bias)?,
            q_norm: self.read_optional_gain(&layer.q_norm)?,
            k_norm: self.read_optional_gain(&layer.k_norm)?,
            post_attn_norm: self.read_optional_gain(&layer.post_attn_norm)?,
            ..FloatLayer::default()
        })
    }

    /// Returns the locations of all tensors of layer `l`, including those of its experts.
    fn layer_parts(&self, l: usize) -> Vec<TensorRef> {
        let layer = &self.layers[l];
        let mut parts = Vec::from_iter(layout::sinks(&self.config, l));
        parts.extend(hybrid::locate(&self.config, l, layer));
        if self.config.has_attention(l) {
            parts.extend(layer.attention().cloned());
            if let Some(spec) = self.config.extras.latents {
                parts.extend(latents::locate(&self.config, l, spec));
            }
        }
        if let Some(part) = self.config.feed_forward_part(l) {
            parts.extend(layer.feed_forward_vectors().cloned());
            parts.extend(FeedForwardTensors::locate(&self.config, &part, layer).into_tensors());
            let dense = DenseBlockTensors::locate(&self.config, l);
            parts.extend(dense.into_iter().flat_map(DenseBlockTensors::into_tensors));
        }
        parts
    }

    /// Reads the whole embedding, `[vocab, d]`, without applying [`DecoderSpec::embed_scale`].
    ///
    /// # Errors
    /// As [`Self::float_layer`].
    pub fn embedding(&self) -> Result<Vec<f32>, ImportError> {
        self.embedding_rows(0..self.config.vocab)
    }

    /// Reads a range of rows of the embedding.
    ///
    /// # Errors
    /// As [`Self::float_layer`]. Also fails for rows beyond the vocabulary.
    pub fn embedding_rows(&self, rows: Range<usize>) -> Result<Vec<f32>, ImportError> {
        self.tensors.rows(&self.embed.name, &self.embed.shape, rows)
    }

    /// Reads a range of rows of the position table, `[positions, d]`. Returns `None` if the model
    /// has no such table.
    ///
    /// # Errors
    /// As [`Self::float_layer`]. Also fails for rows beyond the last position.
    pub fn position_rows(&self, rows: Range<usize>) -> Result<Option<Vec<f32>>, ImportError> {
        self.positions
            .as_ref()
            .map(|table| self.tensors.rows(&table.name, &table.shape, rows))
            .transpose()
    }

    /// Reads the whole head, `[vocab, d]`.
    ///
    /// # Errors
    /// As [`Self::float_layer`].
    pub fn head(&self) -> Result<Vec<f32>, ImportError> {
        self.head_rows(0..self.config.vocab)
    }

    /// Reads a range of rows of the head.
    ///
    /// # Errors
    /// As [`Self::float_layer`]. Also fails for rows beyond the vocabulary.
    pub fn head_rows(&self, rows: Range<usize>) -> Result<Vec<f32>, ImportError> {
        self.tensors.rows(&self.head.name, &self.head.shape, rows)
    }

    /// Reads the gain of the last norm, `[d]`, with the offset added and any factor on the logits
    /// folded in.
    ///
    /// # Errors
    /// As [`Self::float_layer`].
    pub fn final_norm(&self) -> Result<Vec<f32>, ImportError> {
        let mut gain = self.read_gain(&self.norm)?;
        scale(&mut gain, self.config.logit_scale());
        Ok(gain)
    }

    /// Reads the bias of the last norm, `[d]`, if the family has one.
    ///
    /// # Errors
    /// As [`Self::float_layer`].
    pub fn final_norm_bias(&self) -> Result<Option<Vec<f32>>, ImportError> {
        self.norm_bias
            .as_ref()
            .map(|bias| self.read(bias))
            .transpose()
    }

    /// Returns the byte ranges of a segment's tensors. Segment 0 is the embedding, followed by the
    /// layers and the head. A slice lists whole tensors, because downloads are verified by tensor.
    pub(crate) fn ranges(&self, segment: usize) -> Vec<ByteRange> {
        let mut parts: Vec<TensorRef> = match segment.checked_sub(1) {
            None => std::iter::once(&self.embed)
                .chain(&self.positions)
                .cloned()
                .collect(),
            Some(l) if l < self.layers.len() => self.layer_parts(l),
            Some(_) => [&self.norm, &self.head]
                .into_iter()
                .chain(&self.norm_bias)
                .cloned()
                .collect(),
        };
        // Every segment's description has the last norm, whose epsilon depends on all scalars.
        parts.extend(layer_scalars::locate(&self.config));
        // A fused tensor holds several parts.
        let names: BTreeSet<&str> = parts.iter().map(|part| part.name.as_str()).collect();
        let mut ranges: Vec<ByteRange> = names
            .into_iter()
            .flat_map(|name| self.tensors.ranges(name))
            .collect();
        ranges.sort_by(|a, b| (&a.file, a.bytes.start).cmp(&(&b.file, b.bytes.start)));
        ranges.dedup();
        ranges
    }

    /// Reads part of a tensor with one row per output, transposing it if it is stored by input.
    fn read(&self, tensor: &TensorRef) -> Result<Vec<f32>, ImportError> {
        let [inputs, outputs] = match *tensor.shape {
            [inputs, outputs] if tensor.by_input => [inputs, outputs],
            _ => {
                return self
                    .tensors
                    .rows(&tensor.name, &tensor.shape, tensor.rows.clone());
            }
        };
        let stored = self.tensors.rows(&tensor.name, &tensor.shape, 0..inputs)?;
        Ok(tensor
            .rows
            .clone()
            .flat_map(|output| stored[output..].iter().step_by(outputs).copied())
            .collect())
    }

    fn read_optional(&self, tensor: &Option<TensorRef>) -> Result<Option<Vec<f32>>, ImportError> {
        tensor.as_ref().map(|tensor| self.read(tensor)).transpose()
    }

    fn read_optional_gain(
        &self,
        tensor: &Option<TensorRef>,
    ) -> Result<Option<Vec<f32>>, ImportError> {
        tensor
            .as_ref()
            .map(|tensor| self.read_gain(tensor))
            .transpose()
    }

    /// Reads a norm's gain and adds the model family's offset.
    fn read_gain(&self, tensor: &TensorRef) -> Result<Vec<f32>, ImportError> {
        let mut gain = self.read(tensor)?;
        // Adding in f64 and rounding once is what f32 addition does too.
        gain.iter_mut()
            .for_each(|w| *w += self.config.norm_offset as f32);
        Ok(gain)
    }

    /// Checks that the first router has a row for each expert of the configuration.
    fn check_expert_count(&self) -> Result<(), ImportError> {
        let first_router = self.layers.iter().enumerate().find_map(|(l, layer)| {
            let part = self.config.feed_forward_part(l)?;
            FeedForwardTensors::locate(&self.config, &part, layer).router
        });
        let Some(router) = first_router else {
            return Ok(());
        };
        match self.tensors.check(&router.name, &router.shape) {
            Err(ImportError::Shape {
                name,
                found,
                expected,
            }) if found.get(1..) == expected.get(1..) => Err(ImportError::OtherWeights {
                folder: "config.json".into(),
                found: format!(
                    "declares {} experts, but tensor `{name}` routes to {}; the weights do not \
                     belong to these settings",
                    expected[0], found[0]
                ),
            }),
            other => other,
        }
    }

    /// Checks the shape and dtype of every needed tensor, and rejects unused ones.
    fn check_tensors(&self) -> Result<(), ImportError> {
        let outer = [&self.embed, &self.norm, &self.head].into_iter();
        let outer = outer.chain(&self.positions).chain(&self.norm_bias);
        let mut used = BTreeSet::new();
        let layers = (0..self.layers.len()).flat_map(|l| self.layer_parts(l));
        for part in outer
            .cloned()
            .chain(layers)
            .chain(layer_scalars::locate(&self.config))
        {
            self.tensors.check(&part.name, &part.shape)?;
            used.insert(part.name);
        }
        for name in self.tensors.names().filter(|name| !used.contains(*name)) {
            // Rotary frequencies and masks that old exporters stored can be derived from the
            // config, and a tied head is a copy of the embedding.
            let is_mask = self.config.position_table
                && (name.ends_with(".attn.bias") || name.ends_with(".attn.masked_bias"));
            let is_derivable = is_mask
                || name.ends_with("rotary_emb.inv_freq")
                || (self.config.tied && name == "lm_head.weight");
            if !is_derivable
                && !self.is_draft_tensor(name)
                && !self.is_zero_output_bias(name)?
                && !self.is_dispensable(name)?
            {
                return Err(ImportError::UnusedTensor(name.to_owned()));
            }
        }
        Ok(())
    }

    /// Returns whether `name` belongs to a layer for multi-token prediction. Such a layer follows
    /// the last one and only drafts tokens, so `transformers` ignores it too.
    fn is_draft_tensor(&self, name: &str) -> bool {
        if self.config.is_hybrid() && name.starts_with("mtp.") {
            return true;
        }
        let index = name
            .strip_prefix("model.layers.")
            .and_then(|rest| rest.split('.').next()?.parse().ok());
        index.is_some_and(|l: usize| {
            l >= self.config.transformer_layers()
                && self
                    .tensors
                    .contains(&layout::part_name(l, "eh_proj.weight"))
        })
    }

    /// Returns whether `name` is an all-zero bias of an output projection that has none in its
    /// family. It can only be dropped if it is zero, so other values are an error.
    fn is_zero_output_bias(&self, name: &str) -> Result<bool, ImportError> {
        let config = &self.config;
        let layer = (0..config.transformer_layers())
            .find(|&l| name == layout::part_name(l, "self_attn.o_proj.bias"));
        let Some(layer) = layer.filter(|_| config.qkv_bias && !config.position_table) else {
            return Ok(false);
        };
        let bias = self.tensors.get(name, &[config.width])?;
        if bias.data.iter().all(|&b| b == 0.0) {
            return Ok(true);
        }
        Err(output_bias_error(
            layer,
            "biases on q_proj, k_proj and v_proj only",
        ))
    }

    /// Ties the head to the embedding, as `transformers` does. If only one of the two is stored, it
    /// serves as both. If both are stored, they stay tied only if their values are equal.
    fn tie_head(&mut self) -> Result<(), ImportError> {
        let names = [self.embed.name.as_str(), self.head.name.as_str()];
        match names.map(|name| self.tensors.contains(name)) {
            [true, true] if !self.tensors.equal(names, &self.embed.shape)? => {
                self.config.tied = false
            }
            [false, true] => self.embed = self.head.clone(),
            _ => self.head = self.embed.clone(),
        }
        Ok(())
    }
}

fn output_bias_error(layer: usize, supported: &'static str) -> ImportError {
    let name = layout::part_name(layer, "self_attn.o_proj.bias");
    ImportError::Setting {
        file: "config.json".into(),
        setting: "attention_bias".to_owned(),
        value: format!("true with non-zero values in {name}"),
        supported,
    }
}
