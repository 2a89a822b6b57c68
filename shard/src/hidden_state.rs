//! Computes the size, the boundary claims and the pooled encoder output of the hidden state that
//! one segment passes to the next.
//!
//! The layout is `[channel][row]`. An encoder's normalised state (16 bits) and an int8 decoder's
//! residual stream (24 bits) are padded to a power-of-two number of rows. An int16 decoder's
//! residual stream has up to 28 bits and is padded to whole token blocks. The rows that a short
//! block drops are written as zeros, and enter no proof.

use obelysk_model::infer::int16::input_norm;
use obelysk_parallel::prelude::*;
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::circuit::int16::StreamBits;
use obelysk_protocol::circuit::short_block::ShortBlock;
use obelysk_protocol::circuit::{PublicInput, Segments, TokenBlocks};
use obelysk_protocol::field::{QM31, eq_vector, signed};
use obelysk_protocol::verifier::registered::Registered;
use std::borrow::Cow;
use std::ops::Add;

/// Returns the number of values in a hidden state, including padding, but without a shared norm.
#[must_use]
pub fn hidden_len(descriptor: &Descriptor, input: &PublicInput) -> usize {
    match descriptor {
        Descriptor::Encoder(_) | Descriptor::Int8(_) => {
            (descriptor.width() as usize) << input.token_log()
        }
        Descriptor::Int16(_) => {
            descriptor.width() as usize * TokenBlocks::blocks(input.tokens()).rows()
        }
    }
}

/// Returns the number of values in the hidden state that enters `segment`. There are none before
/// the embedding and after the head.
#[must_use]
pub fn state_len(descriptor: &Descriptor, input: &PublicInput, segment: usize) -> usize {
    let segments = Segments::new(descriptor, input.tokens());
    match descriptor.int16() {
        _ if !(1..segments.count()).contains(&segment) => 0,
        Some(model) => segments.pass_after(segment - 1).input_len(model),
        None => hidden_len(descriptor, input),
    }
}

/// Returns whether a state's values fit their bits. Boundary values fix them only mod p, so a state
/// that carries its norm could otherwise match them and yet leave the next segment without a
/// witness.
#[must_use]
pub fn is_in_range(descriptor: &Descriptor, input: &PublicInput, state: &[i32]) -> bool {
    descriptor.int16().is_none_or(|model| {
        let (x, u) = state.split_at(hidden_len(descriptor, input).min(state.len()));
        let (min, max) = StreamBits(model.stream_log).window();
        x.iter().all(|&x| (min..=max).contains(&x.into()))
            && u.iter().all(|&u| i16::try_from(u).is_ok())
    })
}

/// Returns a state with zeros in the rows that the short block drops, if there is one.
pub(crate) fn clear_dropped_rows(
    mut state: Cow<'_, [i32]>,
    short_block: Option<ShortBlock>,
) -> Cow<'_, [i32]> {
    let Some(proved_rows) = short_block.map(ShortBlock::proved_rows) else {
        return state;
    };
    let rows = TokenBlocks::blocks(proved_rows).rows();
    let is_clear = |channel: &[i32]| channel[proved_rows..].iter().all(|&value| value == 0);
    if !state.chunks_exact(rows).all(is_clear) {
        for channel in state.to_mut().chunks_exact_mut(rows) {
            channel[proved_rows..].fill(0);
        }
    }
    state
}

/// Evaluates the hidden state at the boundary that follows `segment`. The proofs of both adjacent
/// segments claim these values. `point` has the row coordinates first, then the channel
/// coordinates.
///
/// An int16 decoder has two values for each block of token rows: that of the residual stream, and
/// that of its normalised form. Other models have one value per limb.
#[must_use]
pub fn proved_boundary(
    model: &Registered,
    tokens: usize,
    segment: usize,
    hidden: &[i32],
    point: &[QM31],
) -> Vec<QM31> {
    evaluate(
        &model.descriptor,
        tokens,
        model.short_block(tokens),
        segment,
        hidden,
        point,
    )
}

/// Like [`proved_boundary`], for a proof whose token blocks are all whole.
#[must_use]
pub fn boundary(
    any_model: &Descriptor,
    tokens: usize,
    segment: usize,
    hidden: &[i32],
    point: &[QM31],
) -> Vec<QM31> {
    evaluate(any_model, tokens, None, segment, hidden, point)
}

pub(crate) fn evaluate(
    any_model: &Descriptor,
    tokens: usize,
    short_block: Option<ShortBlock>,
    segment: usize,
    hidden: &[i32],
    point: &[QM31],
) -> Vec<QM31> {
    let Descriptor::Int16(any_model) = any_model else {
        return boundary_values(any_model.boundary_columns(tokens), hidden, point);
    };
    let blocks = TokenBlocks::blocks(tokens);
    let rows = blocks.rows();
    let (row_weights, channel_weights) = split_eq_tables(point, blocks.log);
    let last_weights = eq_vector(&point[..short_block.map_or(blocks.log, ShortBlock::log)]);
    let pass = Segments::of_layers(any_model.layers.len(), tokens).pass_after(segment);
    let normalised: Vec<i32> = input_norm(any_model, &pass, hidden)
        .into_iter()
        .map(i32::from)
        .collect();
    let value = |(block, values): (usize, &[i32])| {
        let row_weights = if block + 1 == blocks.count {
            &last_weights
        } else {
            &row_weights
        };
        let cells = values.par_chunks_exact(rows).zip(&channel_weights);
        cells
            .map(|(channel, &weight)| {
                weight * dot(channel[block << blocks.log..].iter().copied(), row_weights)
            })
            .reduce(QM31::default, Add::add)
    };
    (0..blocks.count)
        .flat_map(|block| {
            [&hidden[..normalised.len()], &normalised].map(|values| value((block, values)))
        })
        .collect()
}

/// Evaluates the multilinear extension of each limb of a hidden state at a boundary point (row
/// coordinates first, then channel coordinates).
///
/// A single limb is the value itself. Multiple limbs are its bytes, least significant first; the
/// last limb is signed.
#[must_use]
pub fn boundary_values(limbs: usize, hidden: &[i32], point: &[QM31]) -> Vec<QM31> {
    let (low, high) = split_eq_tables(point, CHUNK_LOG.min(point.len()));
    let value = |l: usize| {
        let chunks = hidden.par_chunks(low.len()).zip(&high);
        chunks
            .map(|(values, &weight)| weight * dot(values.iter().map(|&v| limb(v, l, limbs)), &low))
            .reduce(QM31::default, Add::add)
    };
    (0..limbs).map(value).collect()
}

/// log2 of the number of values summed per chunk, chosen so that their weights stay in the L1
/// cache.
const CHUNK_LOG: usize = 10;

/// Splits `point` at coordinate `at` and returns the `eq` tables of both parts. Their tensor
/// product is the `eq` table of the whole point.
fn split_eq_tables(point: &[QM31], at: usize) -> (Vec<QM31>, Vec<QM31>) {
    let (low, high) = point.split_at(at);
    (eq_vector(low), eq_vector(high))
}

fn dot(values: impl Iterator<Item = i32>, weights: &[QM31]) -> QM31 {
    let mut sums = [0i128; 4];
    for (value, weight) in values.zip(weights) {
        for (sum, coordinate) in sums.iter_mut().zip(weight.to_m31_array()) {
            *sum += i128::from(i64::from(value) * i64::from(coordinate.0));
        }
    }
    // 2^62 is 1 modulo p.
    QM31::from_m31_array(sums.map(|sum| signed(((sum & ((1 << 62) - 1)) + (sum >> 62)) as i64)))
}

/// Returns limb `l` of `v`. Each limb is one byte, except the last, which holds the remaining high
/// bits.
#[must_use]
pub(crate) const fn limb(v: i32, l: usize, limbs: usize) -> i32 {
    let high_bits = v >> (8 * l);
    if l + 1 == limbs {
        high_bits
    } else {
        high_bits & 255
    }
}

/// Returns the claimed output. For an encoder, this is the final hidden state summed over the
/// pooled tokens. For a decoder, it is empty.
#[must_use]
pub fn output(descriptor: &Descriptor, input: &PublicInput, hidden: &[i32]) -> Vec<i64> {
    let Some(encoder) = descriptor.encoder() else {
        return Vec::new();
    };
    let tokens = encoder.pooled_tokens(input.tokens());
    let pool = |row: &[i32]| row.iter().take(tokens).map(|&v| i64::from(v)).sum();
    hidden
        .chunks_exact(1 << input.token_log())
        .map(pool)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use obelysk_protocol::field::signed_ext;

    #[test]
    fn a_state_that_is_right_only_modulo_p_or_in_its_low_bits_is_out_of_range() {
        let descriptor = obelysk_model::toy::int16(&Default::default()).descriptor;
        let input = PublicInput::blank(&descriptor, 1);
        for (index, value, expected) in [
            (15, -1 << 23, true),
            (15, 5 - i32::MAX, false),
            (16, 1 << 16, false),
        ] {
            let mut state = [0; 32];
            state[index] = value;
            assert_eq!(is_in_range(&descriptor, &input, &state), expected);
        }
    }

    #[test]
    fn limbs_recombine_to_the_value() {
        for v in [0, 1, -1, 255, 256, -256, 65_535, 8_388_607, -8_388_608] {
            let [a, b, c] = [0, 1, 2].map(|l| limb(v, l, 3));
            assert!(
                (0..256).contains(&a) && (0..256).contains(&b) && (-128..128).contains(&c),
                "{v}"
            );
            assert_eq!(a + (b << 8) + (c << 16), v);
            assert_eq!(limb(v, 0, 1), v);
        }
    }

    #[test]
    fn chunked_evaluation_matches_the_definition() {
        let point: Vec<QM31> = (0..13).map(|i| signed_ext(7 - 5 * i)).collect();
        // The last chunk is incomplete.
        let hidden: Vec<i32> = (0..5000).map(|i| i * i - 9_000_000).collect();
        let eq = eq_vector(&point);
        let sum = |l| {
            hidden
                .iter()
                .zip(&eq)
                .fold(QM31::default(), |sum, (&v, &e)| {
                    sum + e * signed(i64::from(limb(v, l, 3)))
                })
        };
        assert_eq!(boundary_values(3, &hidden, &point), [0, 1, 2].map(sum));
    }

    #[test]
    fn a_state_of_three_limbs_has_three_values() {
        let point = [signed_ext(0), signed_ext(1)];
        let values = boundary_values(3, &[9, 9, -70_000, 9], &point);
        // -70000 = 144 + 238 * 2^8 - 2 * 2^16.
        assert_eq!(values, [144, 238, -2].map(signed_ext));
        assert_eq!(
            boundary_values(1, &[9, 9, -70_000, 9], &point),
            [signed_ext(-70_000)]
        );
    }
}
