//! Encodes a layer's features as 32-bit words: for each feature, in ascending order of tags, its
//! tag and then its fields. A 64-bit field takes two words, the low one first.

use crate::circuit::descriptor::{
    DeltaHead, DeltaRule, DenseBlock, Experts, Latents, LayerFeatures, PostNorm, QkNorm,
    ResidualProjection, SigmoidRouting, Slice, SoftCap, WrappedScale,
};

const STREAM_SHIFT_TAG: u32 = 1;
const FREQUENCIES_TAG: u32 = 2;
const QK_NORM_TAG: u32 = 3;
const SCORE_CAP_TAG: u32 = 4;
const POST_NORMS_TAG: u32 = 5;
const EXPERTS_TAG: u32 = 6;
const SCALES_INPUT_TAG: u32 = 7;
const EXPERT_BIASES_TAG: u32 = 8;
const UP_CLAMP_TAG: u32 = 9;
const ATTENTION_SLICE_TAG: u32 = 10;
const FEED_FORWARD_SLICE_TAG: u32 = 11;
const SINKS_TAG: u32 = 12;
const V_BIAS_TAG: u32 = 13;
const ROUTER_BIAS_TAG: u32 = 14;
const POST_NORM_FRACTIONS_TAG: u32 = 15;
const LOGIT_CAP_TAG: u32 = 16;
const MIX_FRACTION_TAG: u32 = 17;
const VALUE_NORM_TAG: u32 = 18;
const LATENTS_TAG: u32 = 19;
const SIGMOID_ROUTING_TAG: u32 = 20;
const FINE_ATTENTION_TAG: u32 = 21;
const SUPPRESSED_TOKENS_TAG: u32 = 22;
const DENSE_BLOCK_TAG: u32 = 23;
const DELTA_SLICE_TAG: u32 = 25;
const OUTPUT_GATE_TAG: u32 = 26;

/// Maximum number of words of one layer, most of which are frequencies and biases.
pub(super) const MAX_WORDS: usize = 1 << 15;

/// Maximum number of heads in a delta slice, and of channels in one.
const MAX_DELTA_SIZE: u32 = 1024;

const fn halves(value: u64) -> [u32; 2] {
    [value as u32, (value >> 32) as u32]
}

/// The words not yet read. Fields are narrowed without checks, because
/// [`LayerFeatures::from_words`] compares the result's encoding with its input.
struct Words<'a>(std::slice::Iter<'a, i32>);

impl Words<'_> {
    fn word(&mut self) -> Option<u32> {
        self.0.next().map(|word| word.cast_unsigned())
    }

    fn long(&mut self) -> Option<u64> {
        Some(u64::from(self.word()?) | u64::from(self.word()?) << 32)
    }

    fn byte(&mut self) -> Option<u8> {
        Some(self.word()? as u8)
    }

    fn flag(&mut self) -> Option<bool> {
        Some(self.word()? != 0)
    }

    fn list(&mut self) -> Option<Vec<i32>> {
        (0..self.word()?).map(|_| self.0.next().copied()).collect()
    }

    fn post_norm(&mut self) -> Option<PostNorm> {
        Some(PostNorm::new(self.long()?, self.byte()?))
    }

    fn dense_block(&mut self) -> Option<DenseBlock> {
        let inner = self.word()?;
        let product_shift = self.byte()?;
        let down = ResidualProjection {
            low: self.byte()?,
            shift: self.byte()?,
            bias: Vec::new(),
        };
        let eps = [self.long()?, self.long()?];
        Some(DenseBlock::new(
            inner,
            product_shift,
            &down,
            eps,
            self.byte()?,
        ))
    }

    fn wrapped_scale(&mut self) -> Option<WrappedScale> {
        Some(WrappedScale::new(self.byte()?, self.byte()?))
    }

    fn delta_head(&mut self) -> Option<DeltaHead> {
        let bias = self.word()?.cast_signed();
        Some(DeltaHead::new(
            bias,
            self.word()?,
            self.word()?,
            self.long()?,
        ))
    }

    fn delta_rule(&mut self) -> Option<DeltaRule> {
        let [key_heads, value_heads, head_dim] = [self.word()?, self.word()?, self.word()?];
        // Sizes are computed from these fields before the layer is checked, and must not overflow.
        if key_heads.max(value_heads).max(head_dim) > MAX_DELTA_SIZE {
            return None;
        }
        let convolutions = [
            self.wrapped_scale()?,
            self.wrapped_scale()?,
            self.wrapped_scale()?,
        ];
        let gates = self.wrapped_scale()?;
        let eps = [self.long()?, self.long()?];
        let heads = (0..value_heads).map(|_| self.delta_head());
        let heads = heads.collect::<Option<_>>()?;
        Some(DeltaRule::new(
            key_heads,
            head_dim,
            convolutions,
            gates,
            eps,
            heads,
        ))
    }
}

/// Appends the tag and the fields of a delta slice.
fn push_delta_rule(words: &mut Vec<u32>, rule: &DeltaRule) {
    let value_heads = rule.heads.len() as u32;
    words.extend([DELTA_SLICE_TAG, rule.key_heads, value_heads, rule.head_dim]);
    for scale in rule.convolutions.iter().chain([&rule.gates]) {
        words.extend([scale.shift, scale.fraction].map(u32::from));
    }
    words.extend(rule.eps.into_iter().flat_map(halves));
    for head in &rule.heads {
        words.extend([head.bias.cast_unsigned(), head.offset, head.gain]);
        words.extend(halves(head.eps));
    }
}

impl LayerFeatures {
    /// Returns the canonical encoding, which is empty without features.
    pub(crate) fn to_words(&self) -> Vec<i32> {
        let mut words: Vec<u32> = Vec::new();
        if self.stream_shift != 0 {
            words.extend([STREAM_SHIFT_TAG, self.stream_shift.into()]);
        }
        if let Some(frequencies) = &self.frequencies {
            words.extend([FREQUENCIES_TAG, frequencies.len() as u32]);
            words.extend(frequencies.iter().copied().flat_map(halves));
        }
        if let Some(norm) = self.qk_norm {
            words.extend([QK_NORM_TAG, norm.per_head.into()]);
            words.extend(norm.eps.into_iter().flat_map(halves));
        }
        if let Some(cap) = self.score_cap {
            words.extend([SCORE_CAP_TAG, cap.cap]);
            words.extend(halves(cap.decay));
        }
        if let Some(norms) = self.post_norms {
            words.push(POST_NORMS_TAG);
            for norm in norms {
                words.extend(halves(norm.eps));
                words.push(norm.shift.into());
            }
        }
        if let Some(experts) = self.experts {
            words.extend([
                EXPERTS_TAG,
                experts.count,
                experts.active,
                experts.renormalise.into(),
                experts.logit_shift.into(),
            ]);
            words.extend(experts.scales_input.then_some(SCALES_INPUT_TAG));
            words.extend(experts.has_biases.then_some(EXPERT_BIASES_TAG));
            if let Some(limits) = experts.up_clamp {
                words.push(UP_CLAMP_TAG);
                words.extend(limits.map(|limit| i32::from(limit).cast_unsigned()));
            }
        }
        match self.slice {
            Some(Slice::Attention) => words.push(ATTENTION_SLICE_TAG),
            Some(Slice::FeedForward { inner, shares_norm }) => {
                words.extend([FEED_FORWARD_SLICE_TAG, inner, shares_norm.into()]);
            }
            // A delta slice is encoded with its rule.
            Some(Slice::Delta) | None => {}
        }
        for (tag, list) in [
            (SINKS_TAG, &self.sinks),
            (V_BIAS_TAG, &self.v_bias),
            (ROUTER_BIAS_TAG, &self.router_bias),
        ] {
            if !list.is_empty() {
                words.extend([tag, list.len() as u32]);
                words.extend(list.iter().map(|value| value.cast_unsigned()));
            }
        }
        let fractions = self
            .post_norms
            .map(|norms| norms.map(|norm| norm.keeps_fraction));
        if let Some(flags) = fractions.filter(|flags| flags.contains(&true)) {
            words.push(POST_NORM_FRACTIONS_TAG);
            words.extend(flags.map(u32::from));
        }
        if let Some(cap) = self.logit_cap {
            words.extend([LOGIT_CAP_TAG, cap.cap]);
            words.extend(halves(cap.decay));
        }
        if self.mix_fraction != 0 {
            words.extend([MIX_FRACTION_TAG, self.mix_fraction.into()]);
        }
        if let Some(eps) = self.value_norm {
            words.push(VALUE_NORM_TAG);
            words.extend(halves(eps));
        }
        if let Some(latents) = self.latents {
            words.push(LATENTS_TAG);
            words.extend(latents.channels);
            words.extend(latents.eps.into_iter().flat_map(halves));
        }
        if let Some(routing) = &self.sigmoid_routing {
            words.extend([SIGMOID_ROUTING_TAG, routing.groups, routing.active_groups]);
            words.push(routing.bias.len() as u32);
            words.extend(routing.bias.iter().map(|bias| bias.cast_unsigned()));
        }
        words.extend(self.fine_attention.then_some(FINE_ATTENTION_TAG));
        if !self.suppressed_tokens.is_empty() {
            words.extend([SUPPRESSED_TOKENS_TAG, self.suppressed_tokens.len() as u32]);
            words.extend(&self.suppressed_tokens);
        }
        if let Some(block) = &self.dense_block {
            words.extend([DENSE_BLOCK_TAG, block.inner]);
            words
                .extend([block.product_shift, block.down().low, block.down().shift].map(u32::from));
            words.extend(block.eps.into_iter().flat_map(halves));
            words.push(block.sum().shift.into());
        }
        if let Some(rule) = &self.delta_rule {
            push_delta_rule(&mut words, rule);
        }
        words.extend(self.output_gate.then_some(OUTPUT_GATE_TAG));
        words.into_iter().map(u32::cast_signed).collect()
    }

    /// Decodes features. Returns `None` for an unknown tag, too many words, or any encoding but the
    /// canonical one.
    pub(crate) fn from_words(encoded: &[i32]) -> Option<Self> {
        let mut features = Self::default();
        let mut words = Words(encoded.iter());
        while let Some(tag) = words.word() {
            match tag {
                STREAM_SHIFT_TAG => features.stream_shift = words.byte()?,
                FREQUENCIES_TAG => {
                    let frequencies = (0..words.word()?).map(|_| words.long());
                    features.frequencies = Some(frequencies.collect::<Option<_>>()?);
                }
                QK_NORM_TAG => {
                    features.qk_norm =
                        Some(QkNorm::new(words.flag()?, [words.long()?, words.long()?]));
                }
                SCORE_CAP_TAG => {
                    features.score_cap = Some(SoftCap::new(words.word()?, words.long()?));
                }
                POST_NORMS_TAG => {
                    features.post_norms = Some([words.post_norm()?, words.post_norm()?]);
                }
                EXPERTS_TAG => {
                    features.experts = Some(Experts::new(
                        words.word()?,
                        words.word()?,
                        words.flag()?,
                        words.byte()?,
                    ));
                }
                SCALES_INPUT_TAG => features.experts.as_mut()?.scales_input = true,
                EXPERT_BIASES_TAG => features.experts.as_mut()?.has_biases = true,
                UP_CLAMP_TAG => {
                    let limits = [words.word()?, words.word()?].map(|limit| limit as i16);
                    features.experts.as_mut()?.up_clamp = Some(limits);
                }
                ATTENTION_SLICE_TAG => features.slice = Some(Slice::Attention),
                FEED_FORWARD_SLICE_TAG => {
                    features.slice = Some(Slice::FeedForward {
                        inner: words.word()?,
                        shares_norm: words.flag()?,
                    });
                }
                SINKS_TAG => features.sinks = words.list()?,
                V_BIAS_TAG => features.v_bias = words.list()?,
                ROUTER_BIAS_TAG => features.router_bias = words.list()?,
                POST_NORM_FRACTIONS_TAG => {
                    for norm in features.post_norms.as_mut()? {
                        norm.keeps_fraction = words.flag()?;
                    }
                }
                LOGIT_CAP_TAG => {
                    features.logit_cap = Some(SoftCap::new(words.word()?, words.long()?));
                }
                MIX_FRACTION_TAG => features.mix_fraction = words.byte()?,
                VALUE_NORM_TAG => features.value_norm = Some(words.long()?),
                LATENTS_TAG => {
                    let channels = [words.word()?, words.word()?, words.word()?];
                    features.latents = Some(Latents::new(channels, [words.long()?, words.long()?]));
                }
                SIGMOID_ROUTING_TAG => {
                    let routing = SigmoidRouting::new(words.word()?, words.word()?, words.list()?);
                    features.sigmoid_routing = Some(routing);
                }
                FINE_ATTENTION_TAG => features.fine_attention = true,
                SUPPRESSED_TOKENS_TAG => {
                    let ids = (0..words.word()?).map(|_| words.word());
                    features.suppressed_tokens = ids.collect::<Option<_>>()?;
                }
                DENSE_BLOCK_TAG => features.dense_block = Some(words.dense_block()?),
                DELTA_SLICE_TAG => {
                    features.slice = Some(Slice::Delta);
                    features.delta_rule = Some(words.delta_rule()?);
                }
                OUTPUT_GATE_TAG => features.output_gate = true,
                _ => return None,
            }
        }
        (encoded.len() <= MAX_WORDS && features.to_words() == encoded).then_some(features)
    }
}
