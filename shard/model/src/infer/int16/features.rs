//! Computes the layer features other than experts for the fast executors: stream shifts, QK norms,
//! soft caps and post-norms. `docs/specification/layer-features.md` defines them.

use super::attention::HeadLayout;
use super::feature_trace::{PostNormTrace, QkNormTrace};
use super::forward::{norm, scale_element};
use super::trace::{NormTrace, ResidualAddTrace};
use crate::bounded_cache::BoundedCache;
use crate::gains;
use obelysk_protocol::circuit::descriptor::{
    Int16Layer, Int16Model, NormSpec, PostNorm, QkNorm, SoftCap,
};
use obelysk_protocol::circuit::int16::{Mass, ScoreCapTable};
use std::convert::Infallible;
use std::sync::{Arc, LazyLock};

/// Size of a soft cap's table: 65,536 values and slopes.
const CAP_TABLE_BYTES: usize = 8 << 16;
/// Number of soft caps whose tables are cached. A model has at most one for each layer.
const MAX_CACHED_CAPS: usize = 128;

/// Rounds `shift` bits off a value of the residual stream.
#[inline(always)]
pub(super) const fn coarsen(x: i32, shift: u8) -> i32 {
    x.wrapping_add(1 << shift >> 1) >> shift
}

/// Turns a layer's attention scores into the inputs of its softmax.
pub(super) struct ScoreScale {
    cap: Option<Arc<ScoreCapTable>>,
    shift: u8,
    sinks: Vec<i32>,
    pub mass: Mass,
}

impl ScoreScale {
    pub(crate) fn new(layer: &Int16Layer) -> Self {
        Self {
            cap: layer.features.score_cap.map(cap_table),
            shift: layer.score_shift,
            sinks: layer.features.sinks.clone(),
            mass: Mass::of_attention(&layer.features),
        }
    }

    /// Returns the logit of a query head's sink, if the layer has sinks. `head` is in proof order.
    pub(crate) fn sink(&self, head: usize) -> Option<i32> {
        self.sinks.get(head).copied()
    }

    /// Replaces each score with its logit.
    pub(crate) fn convert_to_logits(&self, scores: &mut [i32]) {
        if let Some(cap) = &self.cap {
            scores
                .iter_mut()
                .for_each(|score| *score = cap.apply(*score));
        }
        crate::wide!({
            let shift = self.shift;
            scores.iter_mut().for_each(|score| *score >>= shift);
        });
    }
}

/// Applies a model's soft cap, if it has one, to the accumulators of its head.
#[derive(Debug)]
pub struct LogitCap(Option<Arc<ScoreCapTable>>);

impl LogitCap {
    /// Returns the model's cap.
    #[must_use]
    pub fn new(model: &Int16Model) -> Self {
        Self(model.logit_cap().map(cap_table))
    }

    /// Returns the logit of an accumulator, before any bias and noise.
    #[must_use]
    #[inline(always)]
    pub fn apply(&self, accumulator: i32) -> i32 {
        self.0
            .as_ref()
            .map_or(accumulator, |cap| cap.apply(accumulator))
    }
}

/// Returns a soft cap's table. It is cached, because generation needs it for every token.
fn cap_table(cap: SoftCap) -> Arc<ScoreCapTable> {
    static TABLES: LazyLock<BoundedCache<ScoreCapTable, (u32, u64)>> =
        LazyLock::new(|| BoundedCache::new(MAX_CACHED_CAPS * CAP_TABLE_BYTES));
    let compute = || Ok::<_, Infallible>((ScoreCapTable::new(cap), CAP_TABLE_BYTES));
    let Ok(table) = TABLES.get_or_compute((cap.cap, cap.decay), compute);
    table
}

/// Returns the input of a QK norm for a projection's output.
#[inline(always)]
pub(super) fn qk_norm_input(y: i16) -> i32 {
    i32::from(y) << 8
}

/// Multiplies a QK norm's output by its gain.
#[inline(always)]
pub(super) fn apply_qk_gain(gain: i32, normed: i16) -> i16 {
    coarsen(gain.wrapping_mul(normed.into()), QkNorm::GAIN_LOG as u8) as i16
}

/// Normalises the queries or keys `y`, and applies one gain per channel.
pub(super) fn qk_norm(
    descriptor: &Int16Model,
    per_head: bool,
    eps: u64,
    gains: Vec<i32>,
    y: &[i16],
) -> QkNormTrace {
    let rows = y.len() / gains.len();
    let spec = NormSpec { eps };
    let x: Vec<i32> = y.iter().copied().map(qk_norm_input).collect();
    let norm = if per_head {
        norm_heads(descriptor, descriptor.qk_part_log(), &spec, &x, rows)
    } else {
        norm(&spec, &x, rows)
    };
    let mut scaled = Vec::with_capacity(y.len());
    for (normed, &gain) in norm.u.chunks_exact(rows).zip(&gains) {
        scaled.extend(normed.iter().map(|&normed| apply_qk_gain(gain, normed)));
    }
    QkNormTrace {
        norm,
        gains,
        scaled,
    }
}

/// Normalises each head of the values `y`.
pub(super) fn value_norm(descriptor: &Int16Model, eps: u64, y: &[i16], rows: usize) -> NormTrace {
    let x: Vec<i32> = y.iter().copied().map(qk_norm_input).collect();
    norm_heads(
        descriptor,
        descriptor.order().part_log(),
        &NormSpec { eps },
        &x,
        rows,
    )
}

/// Normalises each head separately, by treating every pair (head, row) as a row.
fn norm_heads(
    descriptor: &Int16Model,
    part_log: usize,
    spec: &NormSpec,
    x: &[i32],
    rows: usize,
) -> NormTrace {
    let channels = x.len() / rows;
    let heads = channels / descriptor.head_dim as usize;
    let layout = HeadLayout::new(descriptor, heads as u32, part_log);
    let starts = (0..channels).map(|i| layout.channel(i % heads, i / heads) * rows);
    let lines: Vec<&[i32]> = starts.clone().map(|at| &x[at..at + rows]).collect();
    let trace = norm(spec, &lines.concat(), heads * rows);
    let mut u = vec![0; x.len()];
    for (at, line) in starts.zip(trace.u.chunks_exact(rows)) {
        u[at..at + rows].copy_from_slice(line);
    }
    NormTrace { u, ..trace }
}

/// Normalises a branch's output. Also returns the products with the gains, which are indexed by
/// `[channel][limb][row]` like a branch's accumulators.
pub(super) fn post_norm(
    spec: PostNorm,
    gains: Vec<i32>,
    branch: ResidualAddTrace,
) -> (PostNormTrace, Vec<i32>) {
    let rows = branch.x.len() / gains.len();
    let norm = norm(&NormSpec { eps: spec.eps }, &branch.x, rows);
    let mut products = Vec::with_capacity(2 * branch.x.len());
    let mut fractions = Vec::new();
    for (channel, (normed, &gain)) in norm.u.chunks_exact(rows).zip(&gains).enumerate() {
        let limbs = gains::limbs(gain);
        for limb in limbs {
            products.extend(
                normed
                    .iter()
                    .map(|&normed| limb.wrapping_mul(normed.into())),
            );
        }
        if spec.keeps_fraction {
            let inputs = branch.x[channel * rows..].iter().zip(&norm.mantissa);
            for (low, (&x, &mantissa)) in products[2 * channel * rows..].iter_mut().zip(inputs) {
                let fraction = (scale_element(x, mantissa) >> 2 & 0xfff) as i16;
                *low = low.wrapping_add(limbs[1] * i32::from(fraction - (1 << 11)));
                fractions.push(fraction);
            }
        }
    }
    (
        PostNormTrace {
            branch,
            norm,
            fractions,
            gains,
        },
        products,
    )
}
