//! Constrains a norm's sum of squares `S = sum z^2 + eps` as base-4 digits. The norm's input `z` is
//! given in 8-bit limbs, so `S` is assembled by a carry chain from the sums `P_xy = sum z_x z_y`
//! over the channels, where `z_x` and `z_y` are limbs number x and y.
//!
//! Up to 5,482 channels, the chain has one equation per byte of `S`, directly over the `P_xy`. With
//! more channels such an equation could reach p. Each `P_xy` is then first split as
//! `P_xy = low + 2^16 high`, and the chain has one equation per 16-bit word over these small
//! columns. In both cases each row has exactly one witness (`docs/specification/circuits.md`, "Sums
//! of squares").

use super::super::builder::Builder;
use super::super::expr::Expr;
use super::super::segment::{Eval, Factor, Relation, Value};
use super::super::shape::{Logical, kappa, rho};
use super::{NormInput, NormShape, base4};
use crate::field::P;

/// Largest magnitude of a limb.
const MAX_LIMB: i64 = 255;
/// Largest total coefficient of the products in one per-byte equation. With three limbs, `z_0 z_2`
/// occurs twice and `z_1^2` once.
const MAX_BYTE_WEIGHT: i64 = 3;
/// Number of bits in a word, the base of the carry chain over split products.
pub const WORD_LOG: usize = 16;
/// log2 of the bound on the carries of the per-word chain. The products in one equation have total
/// coefficient `3 + 2 2^8 = 515`. Their low parts are words and their high parts have at most 14
/// bits. With a word of `eps` and the incoming carry, this gives `515 (1 + 1/4) + 2 < 2^10`.
pub const WORD_CARRY_LOG: usize = 10;

/// Returns the largest magnitude of a sum of limb products over `d` channels.
fn max_product_sum(d: usize) -> i128 {
    d as i128 * i128::from(MAX_LIMB * MAX_LIMB)
}

/// Returns the bits in the high limb of a signed carry between per-byte equations.
pub(super) fn carry_bits(d: usize) -> usize {
    let carry = ((i128::from(MAX_BYTE_WEIGHT) * max_product_sum(d)) >> 8) + 4;
    (1..16)
        .find(|bits| 1i128 << (15 + bits) >= carry)
        .unwrap_or(16)
}

/// Returns the bits in the high part of a split sum of products, or `None` if the per-byte
/// equations stay below p and no split is needed.
pub(super) fn part_bits(d: usize) -> Option<usize> {
    // One side has the digits and the outgoing carry. The other has the incoming carry, a byte of
    // `eps` and the products.
    let carry = 1i128 << (15 + carry_bits(d));
    let max_magnitude =
        (carry << 8) + carry - 1 + 255 + i128::from(MAX_BYTE_WEIGHT) * max_product_sum(d);
    let high = max_product_sum(d) >> WORD_LOG;
    (max_magnitude >= i128::from(P)).then(|| (0..32).find(|bits| high < 1 << bits).unwrap_or(32))
}

/// The sum of the limb products `z_x z_y` over one channel group.
struct ProductSum {
    /// `x` and `y` are the indices of the two limbs.
    x: usize,
    y: usize,
    accumulator: usize,
}

impl ProductSum {
    /// Returns the coefficient of this product in the square of the sum of limbs.
    const fn weight(&self) -> i64 {
        if self.x == self.y { 1 } else { 2 }
    }
}

/// Returns the evaluation of column `c` at `rho`, the random row at which relations are checked.
fn at_rho(c: u32, vars: usize) -> Eval {
    Eval {
        blocks: vec![c],
        lo: rho(0, vars),
        hi: Vec::new(),
    }
}

/// Constrains the committed `digits` to be the sum of squares of the limbs of `input`, plus `eps`.
pub(super) fn constrain_sum_of_squares(
    builder: &mut Builder,
    name: &str,
    input: &NormInput<'_>,
    shape: &NormShape,
    digits: &[u32],
    eps: u64,
) {
    let sums = add_product_sums(builder, name, input);
    match shape.part_bits {
        None => byte_equations(builder, name, input, &sums, shape, digits, eps),
        Some(bits) => {
            let parts = split_sums(builder, name, input, &sums, bits);
            word_equations(builder, name, input, &parts, digits, eps);
        }
    }
}

/// Adds the sum of products for every pair of limbs in every channel group.
fn add_product_sums(builder: &mut Builder, name: &str, input: &NormInput<'_>) -> Vec<ProductSum> {
    let mut sums = Vec::new();
    for (s, group) in input.groups.iter().enumerate() {
        let prefix = if input.groups.len() == 1 {
            name.to_owned()
        } else {
            format!("{name}.{s}")
        };
        let vars = group.limbs.first().map_or(0, |l| l.lo + l.hi);
        let claim = |builder: &mut Builder, (l, x): (usize, &Logical)| {
            builder.claim(&format!("{prefix}.z{l}"), x.at(&kappa(0, vars)))
        };
        let claims: Vec<Factor> = group
            .limbs
            .iter()
            .enumerate()
            .map(|x| claim(builder, x))
            .collect();
        for x in 0..input.limbs() {
            for y in x..input.limbs() {
                let eq = Factor::Eq {
                    offset: 0,
                    coords: rho(0, input.vars),
                };
                let factors = vec![eq, claims[x].clone(), claims[y].clone()];
                sums.push(ProductSum {
                    x,
                    y,
                    accumulator: builder.product(&format!("{prefix}.s{x}{y}"), vars, factors),
                });
            }
        }
    }
    sums
}

/// Adds one equation per byte, `digits_k + 2^8 carry_k = sum P_xy (x + y = k) + carry_(k-1) +
/// eps_k`. The products in each equation must add up to less than p.
fn byte_equations(
    builder: &mut Builder,
    name: &str,
    input: &NormInput<'_>,
    sums: &[ProductSum],
    shape: &NormShape,
    digits: &[u32],
    eps: u64,
) {
    let row_log = input.vars;
    let last_byte = 2 * input.limbs() - 2;
    let limit = 1i64 << (shape.carry_bits - 1);
    let mut carry: Option<(u32, u32)> = None;
    for k in 0..=last_byte {
        let products: Vec<&ProductSum> = sums.iter().filter(|s| s.x + s.y == k).collect();
        let is_last = k == last_byte;
        let eps_part = if is_last {
            (eps >> (8 * k)) as i64
        } else {
            (eps >> (8 * k) & 255) as i64
        };
        // Left side: digits + 2^8 carry_out - carry_in - eps. Right side: the products.
        let mut terms: Vec<(i64, Eval)> = Vec::new();
        let end = if is_last { digits.len() } else { 4 * k + 4 };
        terms.extend((4 * k..end).map(|j| (1i64 << (2 * (j - 4 * k)), at_rho(digits[j], row_log))));
        if let Some((lo, hi)) = carry {
            terms.extend([(-1, at_rho(lo, row_log)), (-(1 << 16), at_rho(hi, row_log))]);
        }
        if !is_last {
            let lo = builder.bound_column(&format!("{name}.row.c{k}l"), row_log, (0, 65_535));
            let hi =
                builder.bound_column(&format!("{name}.row.c{k}h"), row_log, (-limit, limit - 1));
            terms.extend([
                (1 << 8, at_rho(lo, row_log)),
                (1 << 24, at_rho(hi, row_log)),
            ]);
            carry = Some((lo, hi));
        }
        let constant = (eps_part != 0).then(|| (-eps_part, 1, Vec::new()));
        let values = products
            .iter()
            .map(|s| (s.weight(), Value::Accumulator(s.accumulator)))
            .collect();
        let weight = products.iter().map(|s| s.weight()).sum::<i64>() / input.groups.len() as i64;
        let bound = weight * max_product_sum(input.width()) as i64;
        builder.relate(
            Relation {
                name: format!("{name}.square{k}"),
                terms,
                constant,
                values,
            },
            bound,
        );
    }
}

/// A sum of products over all channel groups, split as `low + 2^16 high`.
struct SplitSum {
    /// Coefficient of `z_x z_y` in the square.
    weight: i64,
    /// Number of bytes by which the product is shifted: `x + y`.
    shift: usize,
    low: u32,
    high: u32,
}

/// Splits each sum of products, taken over all channel groups. A square is non-negative, but any
/// other product of signed limbs can be negative.
fn split_sums(
    builder: &mut Builder,
    name: &str,
    input: &NormInput<'_>,
    sums: &[ProductSum],
    bits: usize,
) -> Vec<SplitSum> {
    let row_log = input.vars;
    let limit = 1i64 << bits;
    let mut out = Vec::new();
    for x in 0..input.limbs() {
        for y in x..input.limbs() {
            let matching: Vec<&ProductSum> = sums.iter().filter(|s| (s.x, s.y) == (x, y)).collect();
            let low = builder.bound_column(
                &format!("{name}.row.s{x}{y}l"),
                row_log,
                (0, (1 << WORD_LOG) - 1),
            );
            let high = builder.bound_column(
                &format!("{name}.row.s{x}{y}h"),
                row_log,
                (if x == y { 0 } else { -limit }, limit - 1),
            );
            let terms = vec![
                (1, at_rho(low, row_log)),
                (1 << WORD_LOG, at_rho(high, row_log)),
            ];
            let values = matching
                .iter()
                .map(|s| (1, Value::Accumulator(s.accumulator)))
                .collect();
            let relation = Relation {
                name: format!("{name}.part{x}{y}"),
                terms,
                constant: None,
                values,
            };
            builder.relate(relation, max_product_sum(input.width()) as i64);
            out.push(SplitSum {
                weight: if x == y { 1 } else { 2 },
                shift: x + y,
                low,
                high,
            });
        }
    }
    out
}

/// Adds one equation per word, `digits_k + 2^16 carry_k = (parts of weight 2^(16 k) and 2^(16 k +
/// 8)) + carry_(k-1) + eps_k`. The last equation has no outgoing carry and includes all higher
/// terms. All values are small, so these are ordinary per-row constraints.
fn word_equations(
    builder: &mut Builder,
    name: &str,
    input: &NormInput<'_>,
    parts: &[SplitSum],
    digits: &[u32],
    eps: u64,
) {
    let row_log = input.vars;
    let last_word = input.limbs() - 1;
    let limit = 1i64 << WORD_CARRY_LOG;
    let mut right = vec![Expr::default(); last_word + 1];
    for p in parts {
        for (column, bits) in [(p.low, 8 * p.shift), (p.high, 8 * p.shift + WORD_LOG)] {
            let word = (bits / WORD_LOG).min(last_word);
            right[word] =
                right[word].clone() + Expr::col(column).scale(p.weight << (bits - WORD_LOG * word));
        }
    }
    let digits_per_word = WORD_LOG / 2;
    let mut carry_in = Expr::default();
    for (k, right) in right.into_iter().enumerate() {
        let is_last = k == last_word;
        let above = eps >> (WORD_LOG * k);
        let eps_part = if is_last {
            above
        } else {
            above & ((1 << WORD_LOG) - 1)
        } as i64;
        let word_digits = if is_last {
            &digits[digits_per_word * k..]
        } else {
            &digits[digits_per_word * k..digits_per_word * (k + 1)]
        };
        let value = base4(word_digits);
        let mut left = value - carry_in.clone() - Expr::constant(eps_part);
        if !is_last {
            let carry =
                builder.bound_column(&format!("{name}.row.c{k}"), row_log, (-limit, limit - 1));
            left = left + Expr::col(carry).scale(1 << WORD_LOG);
            carry_in = Expr::col(carry);
        }
        builder.constrain(&format!("{name}.square{k}"), left - right, row_log, &[]);
    }
}

#[cfg(test)]
mod tests {
    use super::super::ChannelGroup;
    use super::*;
    use crate::circuit::shape::Blocks;
    use crate::circuit::{BuildError, Circuit};

    /// Builds the sum of squares for one row of `d` three-limb channels in `groups` equal groups,
    /// with per-word equations if `words` is set and per-byte equations otherwise.
    fn build_grouped(d: usize, groups: usize, words: bool) -> Result<Circuit, BuildError> {
        let mut builder = Builder::new("t", 1, 0);
        let blocks = Blocks::of(d / groups);
        let limb = |builder: &mut Builder, name: String, window| {
            let column = |i| builder.bound_column(&format!("{name}.{i}"), blocks.log, window);
            Logical {
                blocks: (0..blocks.count).map(column).collect(),
                lo: blocks.log,
                hi: blocks.hi(),
            }
        };
        let windows = || [(0, 255), (0, 255), (-128, 127)].into_iter().enumerate();
        let limbs = |builder: &mut Builder, s: usize| {
            windows()
                .map(|(l, w)| limb(builder, format!("z.{s}.{l}"), w))
                .collect()
        };
        let groups: Vec<ChannelGroup> = (0..groups)
            .map(|s| ChannelGroup {
                limbs: limbs(&mut builder, s),
                names: Vec::new(),
            })
            .collect();
        let input = NormInput {
            vars: 0,
            groups: &groups,
        };
        assert_eq!(input.width(), d);
        let mut shape = NormShape::of(1 << 23, d, 3, 1 << 14);
        shape.part_bits = words.then(|| shape.part_bits.unwrap_or(13));
        let digits: Vec<u32> = (0..shape.digits)
            .map(|k| builder.bound_column(&format!("g{k}"), 0, (0, 3)))
            .collect();
        constrain_sum_of_squares(&mut builder, "n", &input, &shape, &digits, 1 << 14);
        builder.finish()
    }

    fn build(d: usize, words: bool) -> Result<(), BuildError> {
        build_grouped(d, 1, words).map(|_| ())
    }

    #[test]
    fn split_sum_covers_all_channel_groups() {
        let circuit = build_grouped(16_384, 4, true).unwrap();
        for (name, pair) in [
            ("n.part00", "s00"),
            ("n.part02", "s02"),
            ("n.part22", "s22"),
        ] {
            let relation = circuit.relations.iter().find(|r| r.name == name).unwrap();
            let product = |v: &(i64, Value)| match v {
                (1, Value::Accumulator(i)) => circuit.products[*i].name.clone(),
                other => panic!("{other:?}"),
            };
            let names: Vec<String> = relation.values.iter().map(product).collect();
            assert_eq!(names, [0, 1, 2, 3].map(|s| format!("n.{s}.{pair}")));
        }
    }

    #[test]
    fn products_are_split_exactly_when_byte_equations_would_wrap() {
        for (d, split) in [
            (1, false),
            (4096, false),
            (5482, false),
            (5483, true),
            (8192, true),
            (16_384, true),
        ] {
            assert_eq!(part_bits(d).is_some(), split, "{d}");
            let unsplit = build(d, false);
            assert_eq!(unsplit.is_ok(), !split, "{d}: {unsplit:?}");
            assert_eq!(build(d, true), Ok(()), "{d}");
        }
        let wrapping_equation = |r: Result<(), BuildError>| match r {
            Err(BuildError::Wraps { equation, .. }) => equation,
            other => panic!("{other:?}"),
        };
        assert_eq!(wrapping_equation(build(5483, false)), "n.square2");
        // The widest norm that the circuit supports, which is wider than registration allows.
        assert_eq!((part_bits(16_512), build(16_512, true)), (Some(14), Ok(())));
        assert_eq!(wrapping_equation(build(16_513, true)), "n.part00");
    }
}
