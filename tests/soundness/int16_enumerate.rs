//! Checks that each chip (the sub-circuit of one operation) of int16 decoders has exactly one
//! witness. The tests try every row of every table and solve the equations mod p.
//!
//! As in `enumerate`, the equations are restated here from the integer semantics. The inputs
//! include the extremes that registration allows.

use crate::enumerate::{centred, inverse_power, samples};
use obelysk_model::toy::{self, Int16Toy, Prng};
use obelysk_protocol::circuit::descriptor::{Descriptor, ResidualProjection};
use obelysk_protocol::circuit::int16::{
    ABSENT, EXACT, EXP_LOG, INDEX, LOGIT_TOP, MASS_LOG, OVER_LOG, READER_TOP, SIGMA, StreamBits,
    high_top, low_top, reciprocals, score_bound,
};
use obelysk_protocol::circuit::table::Table;
use obelysk_protocol::circuit::{BuildError, PublicInput, Sequence, build, exp_tables};
use std::collections::{BTreeMap, BTreeSet};

const P: i64 = (1 << 31) - 1;
const I16_RANGE: std::ops::Range<i64> = -(1 << 15)..1 << 15;

/// Returns `x / 2^k` mod p, centred.
fn div_pow2(x: i64, k: u32) -> i64 {
    centred(i128::from(x) * inverse_power(k))
}

/// Returns every y in `range` for which `value - 2^k y` mod p is a remainder in `[0, 2^k)`.
fn quotients(value: i64, k: u32, range: &std::ops::Range<i64>) -> Vec<i64> {
    (0..1i64 << k)
        .map(|rest| div_pow2(value - rest, k))
        .filter(|y| range.contains(y))
        .collect()
}

#[test]
fn a_projection_after_a_norm_has_exactly_one_witness() {
    let mut rng = Prng::new(41);
    // `READER_TOP` bounds the accumulator of a projection that reads a norm's output.
    for acc in samples(&mut rng, READER_TOP, 60) {
        assert_eq!(
            quotients(acc + (1 << 14), 15, &I16_RANGE),
            [(acc + (1 << 14)) >> 15],
            "{acc}"
        );
    }
}

#[test]
fn the_attention_output_has_exactly_one_witness() {
    let mut rng = Prng::new(42);
    // The attention weights sum to at most 2^15, and the values have 16 bits.
    for acc in samples(&mut rng, (1 << 30) - (1 << 15), 60) {
        let found: Vec<(i64, i64)> = quotients(acc + (1 << 14), 15, &I16_RANGE)
            .into_iter()
            .flat_map(|y| (0..256).map(move |low| (low, div_pow2(y - low, 8))))
            .filter(|(_, high)| (-128..128).contains(high))
            .collect();
        let y = (acc + (1 << 14)) >> 15;
        assert_eq!(found, [(y & 255, y >> 8)], "{acc}");
    }
}

#[test]
fn a_rotated_value_has_exactly_one_witness() {
    let mut rng = Prng::new(43);
    // The rotary coefficients C and S are at most 2^14, and the rotated inputs have 16 bits.
    for value in samples(&mut rng, 1 << 30, 60) {
        let expected = (value + (1 << 13)) >> 14;
        let found = quotients(value + (1 << 13), 14, &I16_RANGE);
        // A result beyond 16 bits has no witness, rather than a false witness.
        assert_eq!(
            found,
            if I16_RANGE.contains(&expected) {
                vec![expected]
            } else {
                vec![]
            },
            "{value}"
        );
    }
}

/// Returns every valid new value x' of the residual stream `x`, by trying all rows of the two
/// tables of pairs, `(r, top)` and `(rho, count)`.
///
/// `low` is `A_0` and `high` is `A_1 + bias + half`, where `A_0` and `A_1` are the accumulators of
/// the input's low `a` bits and of its high limb, and `half` rounds the shift by `t`. The equations
/// are `A_0 + 2^(a-1) = r + 2^a carry` and `high + carry = 2^t (x' - x) + wrap`. `top` is the
/// carry's bits above the low 16, and `wrap` holds the `t` dropped bits `rho` and the `count` of
/// the stream's wraparounds.
fn stream_witnesses(
    bits: StreamBits,
    projection: &ResidualProjection,
    x: i64,
    low: i64,
    high: i64,
) -> Vec<i64> {
    let a = u32::from(projection.low);
    let t = u32::from(projection.shift);
    let modulus = bits.modulus();
    let mut found = Vec::new();
    for row in 0..1i64 << 15 {
        let r = row & ((1 << a) - 1);
        let top = (row >> a) - (1 << (14 - a));
        let carry = div_pow2(low + (1 << (a - 1)) - r, a);
        if !(0..1 << 16).contains(&centred(i128::from(carry - (top << 16)))) {
            continue;
        }
        let counts = 1i64 << (31 - u32::from(bits.0) - t);
        for (rho, count) in
            (0..1i64 << t).flat_map(|rho| (0..counts).map(move |count| (rho, count)))
        {
            let wrap = rho + ((count * modulus) << t) - (1 << 30);
            // Three limbs represent each value in the residual stream's range in exactly one way,
            // and represent no other value.
            let out = centred(i128::from(x + div_pow2(carry + high - wrap, t)));
            if (-modulus / 2..modulus / 2).contains(&out) {
                found.push(out);
            }
        }
    }
    found
}

#[test]
fn a_branch_into_the_stream_has_exactly_one_witness() {
    let mut rng = Prng::new(44);
    for (r, low, shift) in [
        (24u8, 7u8, 0u8),
        (24, 8, 4),
        (25, 8, 3),
        (27, 8, 1),
        (28, 12, 0),
        (26, 12, 2),
    ] {
        let bits = StreamBits(r);
        let projection = ResidualProjection {
            low,
            shift,
            bias: Vec::new(),
        };
        let modulus = bits.modulus();
        for (k, acc) in samples(&mut rng, low_top(false, low), 3)
            .into_iter()
            .enumerate()
        {
            let carry = (acc + (1 << (low - 1))) >> low;
            // A_1 + c + bias + half reaches its bound on both sides.
            let top = high_top(bits, &projection);
            let sum = [
                top,
                -top,
                0,
                (rng.next_u64() % (2 * top as u64 + 1)) as i64 - top,
            ][k % 4];
            let x = [
                modulus / 2 - 1,
                -modulus / 2,
                0,
                (rng.next_u64() % modulus as u64) as i64 - modulus / 2,
            ][(k / 2) % 4];
            let expected = (x + (sum >> shift) + modulus / 2).rem_euclid(modulus) - modulus / 2;
            assert_eq!(
                stream_witnesses(bits, &projection, x, acc, sum - carry),
                [expected],
                "{projection:?} {acc} {sum} {x}"
            );
        }
    }
}

/// Returns every way to split `sum` mod p into a 16-bit low part and a high part within the given
/// bounds.
fn word_splits(sum: i64, min: i64, top: i64) -> Vec<(i64, i64)> {
    (0..1i64 << 16)
        .map(|low| (low, div_pow2(sum - low, 16)))
        .filter(|(_, high)| (min >> 16..=top >> 16).contains(high))
        .collect()
}

#[test]
fn the_sum_of_squares_has_exactly_one_witness() {
    let mut rng = Prng::new(45);
    for (width, r, eps) in [
        (768i64, 27u8, 1u64 << 24),
        (64, 28, 1 << 14),
        (2048, 26, (1 << 40) + 12_345),
        (8192, 24, 1 << 56),
    ] {
        let bits = StreamBits(r);
        assert!(bits.fits(width as usize));
        let value = |rng: &mut Prng, k: usize| match k {
            0 => -bits.modulus() / 2,
            1 => bits.modulus() / 2 - 1,
            2 => 0,
            _ => {
                ((rng.next_u64() % bits.modulus() as u64) as i64 - bits.modulus() / 2)
                    >> (3 * (k - 3))
            }
        };
        for k in 0..7 {
            let x: Vec<i64> = (0..width).map(|_| value(&mut rng, k)).collect();
            let limbs = |v: i64| [v & 255, v >> 8 & 255, v >> 16];
            // Split each sum of limb products in two, and add the parts to the 16-bit words of the
            // sum of squares.
            let mut words = [0i64; 4];
            for (i, j) in [(0usize, 0usize), (0, 1), (0, 2), (1, 1), (1, 2), (2, 2)] {
                let sum: i64 = x.iter().map(|&v| limbs(v)[i] * limbs(v)[j]).sum();
                let top = width * bits.limb_bound(i) * bits.limb_bound(j);
                let found = word_splits(sum, if i == j { 0 } else { -top }, top);
                assert_eq!(found, [(sum & 0xffff, sum >> 16)], "{i} {j}");
                for (part, shift) in [(found[0].0, 8 * (i + j)), (found[0].1, 8 * (i + j) + 16)] {
                    words[shift / 16] += part * ((if i == j { 1 } else { 2 }) << (shift % 16));
                }
            }
            // Solve for the digits and carries one 16-bit word at a time, trying every value of
            // each word's digits.
            let mut found = vec![(0u64, 0i64)];
            for (k, word) in words.into_iter().enumerate() {
                let eps_word = (eps >> (16 * k) & 0xffff) as i64;
                let next = |&(s, carry): &(u64, i64)| -> Vec<(u64, i64)> {
                    let total = word + carry + eps_word;
                    let digits = |digits: i64| {
                        (
                            s | (digits as u64) << (16 * k),
                            div_pow2(total - digits, 16),
                        )
                    };
                    if k == 3 {
                        return (0..1 << 16)
                            .filter(|&d| centred(i128::from(total - d)) == 0)
                            .map(digits)
                            .collect();
                    }
                    (0..1 << 16)
                        .map(digits)
                        .filter(|(_, carry)| (-1024..1024).contains(carry))
                        .collect()
                };
                found = found.iter().flat_map(next).collect();
            }
            let s = x.iter().map(|&v| v.unsigned_abs().pow(2)).sum::<u64>() + eps;
            assert_eq!(
                found.iter().map(|f| f.0).collect::<Vec<_>>(),
                [s],
                "width {width}, case {k}"
            );
        }
    }
}

/// Returns every valid sigma (the number of base-4 digits dropped before the reciprocal lookup) for
/// a sum of squares, with the integer and fractional parts of the resulting scale.
fn scale_witnesses(s: u64) -> Vec<(usize, i64, i64)> {
    let (index, value) = reciprocals();
    let digits = |from: usize, count: usize| (s >> (2 * from) & ((1 << (2 * count)) - 1)) as i64;
    let mut found = Vec::new();
    for sigma in SIGMA {
        let above = sigma + 7 < 32 && s >> (2 * (sigma + 7)) != 0;
        if above || !(0..1 << 16).contains(&(digits(sigma - 1, 8) - INDEX.1)) {
            continue;
        }
        let Some(row) = index.iter().position(|&i| i64::from(i) == digits(sigma, 7)) else {
            continue;
        };
        let recip = i64::from(value[row]);
        let dropped = sigma.saturating_sub(EXACT) as u32;
        // Above EXACT, the mantissa is the quotient that leaves a remainder below 2^dropped.
        // Otherwise it is a multiple of the reciprocal.
        let mantissas = match dropped {
            0 => vec![recip << (EXACT - sigma)],
            _ => (0..1i64 << dropped)
                .map(|rest| div_pow2(recip - rest, dropped))
                .filter(|q| (0..1 << 15).contains(q))
                .collect(),
        };
        for m in mantissas {
            let splits = (0..256)
                .map(|low| (div_pow2(m - low, 8), low))
                .filter(|(high, _)| (0..1 << 22).contains(high));
            found.extend(splits.map(|(high, low)| (sigma, high, low)));
        }
    }
    found
}

#[test]
fn a_scale_has_exactly_one_witness_and_keeps_the_norm() {
    let mut rng = Prng::new(46);
    for bits in 14..63 {
        for s in [
            1u64 << bits,
            (2u64 << bits) - 1,
            (1 << bits) + rng.next_u64() % (1 << bits),
        ] {
            let found = scale_witnesses(s);
            assert_eq!(found.len(), 1, "S = {s}: {found:?}");
            let (_, integer_part, fraction) = found[0];
            let scale = integer_part as f64 + fraction as f64 / 256.0;
            // The scale approximates `32000 2^14 / sqrt(S)`, where S is the sum of squares.
            let exact = 32_000.0 * 16_384.0 / (s as f64).sqrt();
            assert!(
                scale <= exact * (1.0 + 1.0 / 8_000.0)
                    && scale >= exact * (1.0 - 1.0 / 1_000.0) - 1.0 / 256.0,
                "S = {s}"
            );
            for x in [
                0,
                1,
                -1,
                (s as f64).sqrt() as i64,
                -((s as f64).sqrt() as i64),
            ]
            .map(|x| x.clamp(-(1 << 27), (1 << 27) - 1))
            {
                let product = x * integer_part + (x >> 8) * fraction + (1 << 13);
                assert_eq!(
                    quotients(product, 14, &I16_RANGE),
                    [product >> 14],
                    "S = {s}, x = {x}"
                );
            }
        }
    }
}

/// Returns every witness `(index, beyond)` of a score for the softmax normaliser `lambda`, by
/// trying all rows of the table that holds the rest of the difference. The difference
/// `lambda - (score >> g)` indexes the exponential table, and `beyond` is 1 if it is past that
/// table's end.
fn exp_index_witnesses(score: i64, lambda: i64, g: u32) -> Vec<(i64, i64)> {
    let row = |row: i64| {
        let rest = row & ((1 << g) - 1);
        let units = row >> g;
        let index = centred(i128::from(
            lambda - div_pow2(score + (units << (EXP_LOG as u32 + g)) - rest, g),
        ));
        (0..1 << EXP_LOG)
            .contains(&index)
            .then_some((index, i64::from(units != 0)))
    };
    (0..1i64 << OVER_LOG).filter_map(row).collect()
}

#[test]
fn an_index_into_the_exponential_has_exactly_one_witness() {
    let mut rng = Prng::new(47);
    for g in [1u8, 4, 7, 12] {
        for score in samples(&mut rng, score_bound(g), 6) {
            let key = score >> g;
            let bound = 2 * (score_bound(g) >> g);
            for above in [
                0,
                1,
                (1 << EXP_LOG) - 1,
                1 << EXP_LOG,
                bound,
                (rng.next_u64() % bound as u64) as i64,
            ] {
                let expected = (
                    above & ((1 << EXP_LOG) - 1),
                    i64::from(above >> EXP_LOG != 0),
                );
                assert_eq!(
                    exp_index_witnesses(score, key + above, g.into()),
                    [expected],
                    "g {g}, score {score}, {above} above"
                );
            }
            // No index exists if the normaliser is below a key, so a small normaliser cannot
            // exclude a key.
            assert!(
                exp_index_witnesses(score, key - 1, g.into()).is_empty()
                    && exp_index_witnesses(score, key - 5_000, g.into()).is_empty()
            );
        }
    }
}

#[test]
fn exactly_one_normaliser_is_valid() {
    // `at[i]` is the attention weight at index `i`, and `before[i]` is the weight at `i - 1`.
    let [at, before] = exp_tables().language;
    let value = |table: &[i32], i: i64| table.get(i as usize).map_or(0, |&v| i64::from(v));
    let mass = 1i64 << MASS_LOG;
    assert!(
        at.windows(2).all(|pair| pair[0] >= pair[1])
            && i64::from(before[0]) > mass
            && at[at.len() - 1] == 0
    );
    let mut rng = Prng::new(48);
    for (keys, spread) in [(1usize, 1), (2, 1), (7, 3_000), (200, 20_000), (1024, 3)] {
        let keys: Vec<i64> = (0..keys)
            .map(|_| i64::from(rng.range(-spread, spread)))
            .collect();
        let max_key = keys.iter().copied().max().unwrap();
        let is_valid = |lambda: &i64| {
            let sum = |table: &[i32]| {
                keys.iter()
                    .map(|key| value(table, lambda - key))
                    .sum::<i64>()
            };
            (0..=0xffff).contains(&(mass - sum(&at)))
                && (0..=0xffff).contains(&(sum(&before) - mass - 1))
        };
        let found: Vec<i64> = (max_key..max_key + 12_000).filter(is_valid).collect();
        // By definition, the normaliser is the smallest value for which the weights fit.
        let fits =
            |lambda: &i64| keys.iter().map(|key| value(&at, lambda - key)).sum::<i64>() <= mass;
        assert_eq!(found, [(max_key..).find(fits).unwrap()], "{spread}");
    }
}

#[test]
fn a_value_in_two_words_has_exactly_one_witness() {
    let mut rng = Prng::new(51);
    // Covers the token and position embedding entries in the stream, the maximum logit, and the
    // normalisers for every shift.
    let mut words = vec![(2 * 32_767, 1i64 << 7), (LOGIT_TOP, 1 << 13)];
    words.extend((1..=12).map(|g| (2 * (score_bound(g) >> g), 1 << (13 - g))));
    for (top, bound) in words {
        for value in samples(&mut rng, top, 5) {
            let found = word_splits(value, -bound << 16, (bound << 16) - 1);
            assert_eq!(
                found,
                [(value & 0xffff, value >> 16)],
                "{value}, words up to {bound}"
            );
        }
    }
    // A gap (a logit's distance below the maximum) has 30 bits; a negative gap has no witness.
    for gap in samples(&mut rng, (1 << 30) - 1, 20) {
        let found = word_splits(gap, 0, (1 << 30) - 1);
        assert_eq!(
            found,
            if gap < 0 {
                vec![]
            } else {
                vec![(gap & 0xffff, gap >> 16)]
            },
            "{gap}"
        );
    }
}

#[test]
fn function_table_rows_are_determined_by_their_inputs() {
    let input = one_row_input();
    // The number of input columns of each function table. The exponential has two: the index, and
    // whether it is beyond the table.
    let functions = [
        ("language.exp", 2),
        ("language.over.", 1),
        ("language.reciprocal", 1),
        ("activation", 1),
        ("activation.limbs", 1),
    ];
    let mut covered = BTreeSet::new();
    for gated in [false, true] {
        let model = toy::int16(&Int16Toy {
            gated,
            ..Int16Toy::default()
        });
        let circuit = build(&model.descriptor, &exp_tables(), &input, 1).unwrap();
        for t in &circuit.tables {
            let Some((name, inputs)) = functions
                .iter()
                .find(|(name, _)| t.name.trim_end_matches(char::is_numeric) == *name)
            else {
                // All other tables consist of bit fields or are ranges, so each tuple occurs once.
                let all: BTreeSet<Vec<i64>> =
                    (0..1 << t.log_size).map(|row| table_row(t, row)).collect();
                assert_eq!(all.len(), 1 << t.log_size, "{}", t.name);
                continue;
            };
            covered.insert(name);
            let mut rows = BTreeMap::new();
            for mut key in (0..1 << t.log_size).map(|row| table_row(t, row)) {
                let value = key.split_off(*inputs);
                assert_eq!(
                    rows.entry(key).or_insert_with(|| value.clone()),
                    &value,
                    "{name}"
                );
            }
        }
    }
    assert_eq!(covered.len(), functions.len());
}

fn one_row_input() -> PublicInput {
    PublicInput {
        ids: vec![0; 2],
        sequences: vec![Sequence::greedy(1, 1)],
        output: Vec::new(),
    }
}

fn table_row(t: &Table, row: usize) -> Vec<i64> {
    t.columns
        .iter()
        .map(|column| column.value(row, t.log_size))
        .collect()
}

#[test]
fn a_gated_product_has_exactly_one_witness() {
    let mut rng = Prng::new(49);
    // The product of the activation `g` and the up projection `t` is rounded by `s` bits to `h`,
    // whose low limb has `low` bits.
    for (s, low) in [(1u32, 12u32), (6, 10), (14, 5)] {
        for (g, t) in [
            (-32_767, -32_768),
            (32_767, -32_768),
            (32_767, 32_767),
            (0, 5),
            (-1, 1),
            (rng.range(-9, 9_999), -7_777),
        ] {
            let value = i64::from(g) * i64::from(t) + (1 << (s - 1));
            let bound = 1i64 << (30 - s - low);
            let all = quotients(value, s, &(-(1i64 << (30 - s))..(1i64 << (30 - s)) + 1));
            let found: Vec<(i64, i64)> = all
                .iter()
                .flat_map(|&h| (0..1i64 << low).map(move |l| (l, div_pow2(h - l, low))))
                .filter(|(_, high)| (-bound..bound).contains(high))
                .collect();
            let h = value >> s;
            assert_eq!(found, [(h & ((1 << low) - 1), h >> low)], "s {s}, {g} {t}");
        }
    }
    // The square of -2^15 would have a false witness, so the builder refuses an activation table
    // that contains -2^15.
    let input = one_row_input();
    for s in 1..=14 {
        for (min_activation, fits) in [(-32_767, true), (-32_768, false)] {
            let mut d = toy::int16_of(&toy::int16(&Int16Toy::default())).clone();
            d.layers[0].activation = (-32_768..32_768).map(|y| y.max(min_activation)).collect();
            d.layers[0].gated = Some(s);
            let built = build(&Descriptor::Int16(d), &exp_tables(), &input, 1);
            assert!(
                if fits {
                    built.is_ok()
                } else {
                    matches!(built, Err(BuildError::Wraps { .. }))
                },
                "s {s}, {min_activation}"
            );
        }
    }
}

#[test]
fn exactly_one_next_token_is_valid() {
    let mut rng = Prng::new(50);
    for (vocab, padded_vocab, spread) in [
        (1usize, 2usize, 5),
        (21, 24, LOGIT_TOP as i32),
        (21, 32, 2),
        (16, 16, 0),
        (7, 8, 1),
    ] {
        for _ in 0..20 {
            let mut logits: Vec<i64> = (0..vocab)
                .map(|_| i64::from(rng.range(-spread, spread)))
                .collect();
            logits.resize(padded_vocab, ABSENT.into());
            // The gap at the chosen token is zero, which fixes `best` mod p within its range.
            let is_valid = |token: usize| {
                let best = logits[token];
                let gap = |j: usize| best - logits[j] - i64::from(j < token);
                (-(1i64 << 29)..1 << 29).contains(&best)
                    && (0..padded_vocab).all(|j| (0..1 << 30).contains(&gap(j).rem_euclid(P)))
            };
            let found: Vec<usize> = (0..padded_vocab).filter(|&token| is_valid(token)).collect();
            let max = logits.iter().max();
            assert_eq!(
                found,
                [logits.iter().position(|v| Some(v) == max).unwrap()],
                "{logits:?}"
            );
            assert!(found[0] < vocab);
        }
    }
}
