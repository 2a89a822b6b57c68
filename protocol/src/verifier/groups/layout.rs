//! Divides a proof into groups, and groups into *spans*: the ranges of segments that are proved as
//! one circuit (`docs/specification/layer-groups.md`, "Spans"). Only the registration and the
//! numbers of new and of inherited tokens determine the division.

use crate::circuit::continued::{PAGE_TOKENS, Text};
use crate::circuit::descriptor::{Descriptor, Int16Layer, Int16Model};
use crate::circuit::int16::indexed::{all_indexed_from, has_enough_scores};
use crate::circuit::lists::MaskStorage;
use crate::circuit::merge::merge;
use crate::circuit::short_block::ShortBlock;
use crate::circuit::{Circuit, LayerForm, Segments, TokenBlocks};
use crate::verifier::error::VerifyError;
use crate::verifier::registered::Registered;
use crate::verifier::segment::registered_rows;
use crate::verifier::span::check_registered;
use crate::verifier::statement::{LazyStatement, StatementView};
use crate::verifier::ungrouped;
use std::borrow::Cow;
use std::ops::Range;

/// The most layers in a span. More would save few bytes, and take more of the prover's memory.
const MAX_SPAN_LAYERS: u64 = 8;
/// The most activations in a span of several layers. Each takes about twelve committed cells.
const MAX_SPAN_ACTIVATIONS: u64 = 1 << 21;
/// The most weights in a span of several layers, all of which the prover holds at once.
const MAX_SPAN_WEIGHTS: u64 = 1 << 27;
/// The most tiles in a span of several layers. Each costs the verifier a field element.
const MAX_SPAN_TILES: u64 = 1 << 20;

/// The groups of one proof. The proof of a model without layer groups has one, in which every segment
/// is a span.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProofLayout {
    groups: Vec<Group>,
}

/// One group of a proof.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Group {
    index: usize,
    registered: Range<usize>,
    segments: Range<usize>,
    spans: Vec<Range<usize>>,
}

impl Registered {
    /// A contract verifies one layer at a time, and the pads of hidden weights must fit one row.
    fn merges_layers(&self) -> bool {
        let is_public_int16 = self
            .descriptor
            .int16()
            .is_some_and(|model| !model.hidden_weights);
        is_public_int16 && self.has_default_commitments()
    }

    /// Returns the form of the layers in a proof of `tokens` tokens.
    #[must_use]
    pub fn layer_form(&self, tokens: usize) -> LayerForm {
        let model = self.descriptor.int16().filter(|_| self.merges_layers());
        model.map_or(LayerForm::Plain, |model| {
            LayerForm::for_tokens(model, tokens)
        })
    }

    /// Returns the short last block of a proof of `tokens` tokens, if it has one.
    #[must_use]
    pub fn short_block(&self, tokens: usize) -> Option<ShortBlock> {
        short_block_if_merged(&self.descriptor, tokens).filter(|_| self.merges_layers())
    }

    /// Like [`Self::layer_form`], also for a link of a continued proof.
    #[must_use]
    pub fn layer_form_of(&self, text: Text<'_>) -> LayerForm {
        let model = self.descriptor.int16().filter(|_| self.merges_layers());
        model.map_or(LayerForm::Plain, |model| {
            // A stretched registration would have to grind for each histogram as for its seed.
            if !self.security.is_stretched && has_enough_scores(model, text) {
                return LayerForm::Indexed;
            }
            LayerForm::after_inherited(model, text.inherited(), text.input.tokens())
        })
    }

    /// Returns a number of scores from which any layer of a link is indexed, if there is one.
    #[must_use]
    pub fn min_indexed_scores(&self) -> Option<u64> {
        let model = self
            .descriptor
            .int16()
            .filter(|_| !self.security.is_stretched);
        model.and_then(all_indexed_from)
    }

    /// Like [`Self::short_block`]. A link has none.
    #[must_use]
    pub fn short_block_of(&self, text: Text<'_>) -> Option<ShortBlock> {
        (self.short_block(text.input.tokens())).filter(|_| text.prefix.is_none())
    }

    /// Returns the layout of a proof of `tokens` tokens. It builds no circuit.
    #[must_use]
    pub fn layout(&self, tokens: usize) -> ProofLayout {
        self.layout_with(tokens, SpanRows::of_tokens(&self.descriptor, tokens))
    }

    /// Like [`Self::layout`], also for a link of a continued proof.
    #[must_use]
    pub fn layout_of(&self, text: Text<'_>) -> ProofLayout {
        let tokens = text.input.tokens();
        if text.prefix.is_none() {
            return self.layout(tokens);
        }
        let rows = SpanRows {
            own: TokenBlocks::blocks(tokens).rows(),
            inherited: text.inherited().next_multiple_of(PAGE_TOKENS),
        };
        self.layout_with(tokens, rows)
    }

    fn layout_with(&self, tokens: usize, rows: SpanRows) -> ProofLayout {
        let all = Segments::new(&self.descriptor, tokens);
        let max_layers = if self.merges_layers() {
            max_span_layers(&self.descriptor, self.descriptor.row_log(), rows)
        } else {
            1
        };
        let group = |(index, group): (usize, &Range<usize>)| {
            let registered = group.clone();
            let segments = all.first_of(registered.start)..all.first_of(registered.end);
            Group {
                index,
                registered,
                spans: divide(segments.clone(), all.count(), max_layers),
                segments,
            }
        };
        ProofLayout {
            groups: self
                .groups()
                .ranges()
                .iter()
                .enumerate()
                .map(group)
                .collect(),
        }
    }
}

impl ProofLayout {
    /// Returns the groups in order.
    #[must_use]
    pub fn groups(&self) -> &[Group] {
        &self.groups
    }

    /// Returns the spans of all groups in order.
    pub fn spans(&self) -> impl Iterator<Item = Range<usize>> {
        self.groups
            .iter()
            .flat_map(|group| group.spans.iter().cloned())
    }
}

impl Group {
    /// Returns the group's position in the model.
    #[must_use]
    pub const fn index(&self) -> usize {
        self.index
    }

    /// Returns the segments of the registration whose weights the group reads.
    #[must_use]
    pub fn registered(&self) -> Range<usize> {
        self.registered.clone()
    }

    /// Returns the group's segments of the proof, which include every pass of its layers.
    #[must_use]
    pub fn segments(&self) -> Range<usize> {
        self.segments.clone()
    }

    /// Returns the spans, which cover [`Self::segments`] in order.
    #[must_use]
    pub fn spans(&self) -> &[Range<usize>] {
        &self.spans
    }
}

/// Divides a group of a proof with `segment_count` segments into the fewest spans of nearly equal
/// length. The embedding and the head are spans of their own.
pub(super) fn divide(
    group: Range<usize>,
    segment_count: usize,
    max_layers: usize,
) -> Vec<Range<usize>> {
    let head = segment_count - 1;
    let layers = group.start.max(1)..group.end.min(head);
    let count = layers.len().div_ceil(max_layers);
    let start =
        |span: usize| layers.start + span * (layers.len() / count) + span.min(layers.len() % count);
    let alone = |segment: usize| group.contains(&segment).then_some(segment..segment + 1);
    let merged = (0..count).map(|span| start(span)..start(span + 1));
    alone(0)
        .into_iter()
        .chain(merged)
        .chain(alone(head))
        .collect()
}

/// The token rows for which a layer has columns, with their padding.
#[derive(Clone, Copy)]
pub(super) struct SpanRows {
    own: usize,
    inherited: usize,
}

impl SpanRows {
    /// Returns the rows of a proof that is not a link.
    pub(crate) fn of_tokens(descriptor: &Descriptor, tokens: usize) -> Self {
        let padded_rows = TokenBlocks::blocks(tokens).rows();
        Self {
            own: short_block_if_merged(descriptor, tokens)
                .map_or(padded_rows, ShortBlock::proved_rows),
            inherited: 0,
        }
    }
}

/// Returns the short block that this many tokens have under a registration that merges layers.
fn short_block_if_merged(descriptor: &Descriptor, tokens: usize) -> Option<ShortBlock> {
    // A delta slice's chunks need all the variables of a token block.
    ShortBlock::for_tokens(tokens)
        .filter(|_| !descriptor.int16().is_some_and(Int16Model::is_hybrid))
}

/// Returns the most layers that a span with these rows may have. A text with passes has far too many
/// activations to be merged.
pub(super) fn max_span_layers(descriptor: &Descriptor, row_log: u8, rows: SpanRows) -> usize {
    let Some(model) = descriptor.int16().filter(|model| !model.hidden_weights) else {
        return 1;
    };
    let limits = model
        .layers
        .iter()
        .map(|layer| copies_that_fit(model, layer, row_log, rows));
    limits.min().unwrap_or(1).clamp(1, MAX_SPAN_LAYERS) as usize
}

/// Returns how many layers of this size stay within the limits of a span. The descriptor may be
/// untrusted, and no product of three 32-bit numbers overflows here.
fn copies_that_fit(model: &Int16Model, layer: &Int16Layer, row_log: u8, rows: SpanRows) -> u64 {
    let experts = layer.features.experts;
    let [width, heads, head_dim, inner, active, stored] = [
        model.width,
        model.heads,
        model.head_dim,
        layer.inner_width(model),
        experts.map_or(1, |experts| experts.active),
        experts.map_or(1, |experts| experts.count),
    ]
    .map(u128::from);
    let inherited = rows.inherited as u128;
    let rows = rows.own as u128;
    let latents = layer
        .features
        .latents
        .map_or(0, |latents| latents.width() as u128);
    let dense = u128::from(layer.features.dense_channels());
    let activations = rows * (width + latents + active * inner + dense + heads * (head_dim + rows));
    // An inherited key has a score with every row, and two cells for each channel of a key head.
    let activations =
        activations + inherited * (rows * heads + u128::from(model.kv_heads) * head_dim / 4);
    let padding = 1 << row_log.min(32);
    let weights = width * (4 * heads * head_dim + 3 * (stored * inner + dense))
        + latents * (width + 3 * heads * head_dim)
        + padding;
    // A channel of a delta slice's values takes about as many cells as four activations.
    let delta = layer.features.delta_rule.as_ref().map_or(0, |rule| {
        rule.heads.len() as u128 * u128::from(rule.head_dim)
    });
    let activations = activations + 4 * rows * delta;
    let weights = weights + 5 * width * delta;
    let tiles = weights >> model.tile_k_log.min(32) >> model.tile_n_log.min(32);
    let copies = |limit: u64, size: u128| (u128::from(limit) / size.max(1)) as u64;
    copies(MAX_SPAN_ACTIVATIONS, activations)
        .min(copies(MAX_SPAN_WEIGHTS, weights))
        .min(copies(MAX_SPAN_TILES, tiles))
}

/// A span's circuit, and the size of its committed weights.
#[derive(Clone, Debug)]
pub(in crate::verifier) struct SpanCircuit {
    pub circuit: Circuit,
    /// The rows of weights of each segment that has any.
    pub weight_rows: Vec<usize>,
}

impl SpanCircuit {
    /// Builds the verifier's circuit of a span, and checks that the statement's mode can prove it.
    pub(crate) fn build(
        model: &Registered,
        statement: &LazyStatement,
        span: &Range<usize>,
    ) -> Result<Self, VerifyError> {
        let built = Self::merged(model, statement, span.clone(), MaskStorage::Statement)?;
        ungrouped::check_sequential(model, statement.mode, &built.circuit)?;
        Ok(built)
    }

    /// Builds the circuits of a span's segments, and merges them.
    pub(crate) fn merged(
        model: &Registered,
        statement: &LazyStatement,
        span: Range<usize>,
        masks: MaskStorage,
    ) -> Result<Self, VerifyError> {
        let circuits = span
            .clone()
            .map(|index| statement.build_segment(model, index, masks));
        Self::of_segments(model, span, circuits.collect::<Result<_, _>>()?)
    }

    /// Merges the circuits of a span's segments.
    pub(crate) fn of_segments(
        model: &Registered,
        span: Range<usize>,
        mut circuits: Vec<Circuit>,
    ) -> Result<Self, VerifyError> {
        let row_log = usize::from(model.descriptor.row_log());
        let weight_rows = circuits
            .iter()
            .filter_map(|c| registered_rows(c, row_log))
            .collect();
        let circuit = if circuits.len() == 1 {
            circuits.remove(0)
        } else {
            // The opening checks only the first layer's root. Merged layers have no passes.
            for (index, circuit) in span.zip(&circuits) {
                check_registered(model, index, circuit)?;
            }
            merge(circuits, row_log)?.circuit
        };
        Ok(Self {
            circuit,
            weight_rows,
        })
    }
}

/// Returns the circuit of a span, from the circuits of its segments.
///
/// # Errors
/// As [`StatementView::circuit`].
pub fn span_circuit<'a>(
    model: &Registered,
    statement: &'a impl StatementView,
    span: Range<usize>,
) -> Result<Cow<'a, Circuit>, VerifyError> {
    if span.len() == 1 {
        return statement.circuit(model, span.start);
    }
    let circuits = span
        .clone()
        .map(|index| statement.circuit(model, index).map(Cow::into_owned));
    let merged = SpanCircuit::of_segments(model, span, circuits.collect::<Result<_, _>>()?)?;
    Ok(Cow::Owned(merged.circuit))
}
