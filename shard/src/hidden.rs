//! The state that one segment hands to the next: its size, what a boundary claims of it, and what an encoder pools from it.
//!
//! Values are `[channel][row]`, rows padded to a power of two: an encoder's normalised state (16 bit) or a decoder's residual
//! stream (24 bit). A language model's stream has up to 28 bits, and its rows fill whole blocks.

use obelysk_model::infer::language::normed;
use obelysk_parallel::prelude::*;
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::circuit::{PublicInput, TokenBlocks};
use obelysk_protocol::field::{QM31, eq_vector, signed};
use std::ops::Add;

/// Values of a hidden state.
#[must_use]
pub fn hidden_len(d: &Descriptor, input: &PublicInput) -> usize {
    match d {
        Descriptor::Encoder(_) | Descriptor::Decoder(_) => (d.width() as usize) << input.token_log(),
        Descriptor::Language(_) => d.width() as usize * TokenBlocks::of(input.tokens()).rows(),
    }
}

/// What the proofs on both sides of boundary `l`, which follows segment l, claim of the hidden state there, at the boundary's point (row low,
/// then channel).
#[must_use]
pub fn boundary(d: &Descriptor, tokens: usize, l: usize, hidden: &[i32], point: &[QM31]) -> Vec<QM31> {
    let Descriptor::Language(d) = d else { return boundary_values(d.boundary_columns(tokens), hidden, point) };
    let blocks = TokenBlocks::of(tokens);
    let rows = blocks.rows();
    let (in_block, channels) = split(point, blocks.log);
    let norm: Vec<i32> = normed(d, l, hidden, rows).into_iter().map(i32::from).collect();
    let value = |(block, values): (usize, &[i32])| {
        let cells = values.par_chunks_exact(rows).zip(&channels);
        cells
            .map(|(channel, &weight)| weight * dot(channel[block << blocks.log..].iter().copied(), &in_block))
            .reduce(QM31::default, Add::add)
    };
    (0..blocks.count).flat_map(|block| [hidden, &norm].map(|values| value((block, values)))).collect()
}

/// The extension of each limb of a hidden state at a boundary point (row low, then channel).
///
/// One limb is the value itself; several are its bytes, low first, the last one signed.
#[must_use]
pub fn boundary_values(limbs: usize, hidden: &[i32], point: &[QM31]) -> Vec<QM31> {
    let (low, high) = split(point, CHUNK_LOG.min(point.len()));
    let value = |l: usize| {
        let chunks = hidden.par_chunks(low.len()).zip(&high);
        chunks
            .map(|(values, &weight)| weight * dot(values.iter().map(|&v| limb(v, l, limbs)), &low))
            .reduce(QM31::default, Add::add)
    };
    (0..limbs).map(value).collect()
}

/// log2 of the values that are summed at once: their weights stay in a processor's nearest memory.
const CHUNK_LOG: usize = 10;

/// Weights of a point's first coordinates, and of the others: products of the two are those of all.
fn split(point: &[QM31], at: usize) -> (Vec<QM31>, Vec<QM31>) {
    let (low, high) = point.split_at(at);
    (eq_vector(low), eq_vector(high))
}

fn dot(values: impl Iterator<Item = i32>, weights: &[QM31]) -> QM31 {
    values.zip(weights).fold(QM31::default(), |sum, (v, &weight)| sum + weight * signed(i64::from(v)))
}

/// Limb `l` of `limbs`: bytes, but for the last, which takes what is left.
#[must_use]
pub const fn limb(v: i32, l: usize, limbs: usize) -> i32 {
    let shifted = v >> (8 * l);
    if l + 1 == limbs { shifted } else { shifted & 255 }
}

/// The claimed output: an encoder's sums over all tokens of the state before the head; empty for a decoder.
#[must_use]
pub fn output(d: &Descriptor, input: &PublicInput, hidden: &[i32]) -> Vec<i64> {
    let pool = |row: &[i32]| row.iter().take(input.tokens()).map(|&v| i64::from(v)).sum();
    match d {
        Descriptor::Encoder(_) => hidden.chunks_exact(1 << input.token_log()).map(pool).collect(),
        Descriptor::Decoder(_) | Descriptor::Language(_) => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use obelysk_protocol::field::signed_ext;

    #[test]
    fn limbs_join_to_the_value() {
        for v in [0, 1, -1, 255, 256, -256, 65_535, 8_388_607, -8_388_608] {
            let [a, b, c] = [0, 1, 2].map(|l| limb(v, l, 3));
            assert!((0..256).contains(&a) && (0..256).contains(&b) && (-128..128).contains(&c), "{v}");
            assert_eq!(a + (b << 8) + (c << 16), v);
            assert_eq!(limb(v, 0, 1), v);
        }
    }

    #[test]
    fn a_long_state_is_summed_as_by_its_definition() {
        let point: Vec<QM31> = (0..13).map(|i| signed_ext(7 - 5 * i)).collect();
        // Not all of the last chunk is there.
        let hidden: Vec<i32> = (0..5000).map(|i| i * i - 9_000_000).collect();
        let eq = eq_vector(&point);
        let sum = |l| hidden.iter().zip(&eq).fold(QM31::default(), |sum, (&v, &e)| sum + e * signed(i64::from(limb(v, l, 3))));
        assert_eq!(boundary_values(3, &hidden, &point), [0, 1, 2].map(sum));
    }

    #[test]
    fn a_state_of_three_limbs_has_three_values() {
        let point = [signed_ext(0), signed_ext(1)];
        let values = boundary_values(3, &[9, 9, -70_000, 9], &point);
        // -70000 = 144 + 238 * 2^8 - 2 * 2^16.
        assert_eq!(values, [144, 238, -2].map(signed_ext));
        assert_eq!(boundary_values(1, &[9, 9, -70_000, 9], &point), [signed_ext(-70_000)]);
    }
}
