//! Evaluates single rows against plain arithmetic, and against provers that cheat in them.

use super::*;
use crate::table::{TABLE_LOG, table_row};
use obelysk_protocol::circuit::expr::Source;
use obelysk_protocol::circuit::sampling::{MAX_NOISE, Sampling, gumbel_tables};
use obelysk_protocol::field::{M31, P, QM31, signed};
use obelysk_test_support::SplitMix64;
use std::array::from_fn;

const COEFFICIENT: u32 = 1_234_567;
/// The largest scale of noise that a head takes.
const MAX_SCALE: u32 = (MAX_NOISE / 23) as u32;

fn evaluate(expr: &Expr, cells: &[u32]) -> u32 {
    let factor = |source: &Source| match *source {
        Source::Col(i) => M31::from(cells.get(i as usize).copied().unwrap_or(COEFFICIENT)),
        _ => unreachable!("a row has only columns"),
    };
    let terms = expr.terms().map(|term| {
        let factors = term.factors.iter().map(factor);
        factors.fold(signed(term.coef), |product, factor| product * factor)
    });
    terms.fold(signed(0), |sum, term| sum + term).0
}

fn evaluate_all(tuple: &[Expr], cells: &[u32]) -> Value {
    from_fn(|i| tuple.get(i).map_or(0, |entry| evaluate(entry, cells)))
}

/// Returns the wires of a row, if it satisfies its lookups and constraints.
fn wires_of(row: &Row, cells: &[u32]) -> Option<Vec<Value>> {
    let is_in_table = |(relation, tuple): &(Relation, Vec<Expr>)| {
        let listed = table_row(evaluate(&relation.row_of(tuple), cells) % (1 << TABLE_LOG));
        evaluate_all(&relation.tuple(), &listed) == evaluate_all(tuple, cells)
    };
    let is_valid = row.lookups.iter().all(is_in_table)
        && row
            .constraints
            .iter()
            .all(|expr| evaluate(expr, cells) == 0);
    let wires = row
        .ports
        .iter()
        .map(|port| evaluate_all(&port.value, cells));
    is_valid.then(|| wires.collect())
}

fn cells_of(row: &Row, registers: &[u32]) -> Vec<u32> {
    row.cells.iter().map(|cell| cell.of(registers)).collect()
}

fn registers_of(gate: Gate, wires: &[Value]) -> Vec<u32> {
    let mut registers = Vec::new();
    let wires = from_fn(|i| wires.get(i).copied().unwrap_or_default());
    gate.push_registers(&wires, &mut registers);
    registers
}

/// Computes G, and passes each of its sums and XORs through `edit`.
fn g(inputs: [u32; 6], mut edit: impl FnMut(u32) -> u32) -> [u32; 4] {
    let [mut a, mut b, mut c, mut d, x, y] = inputs;
    for (message, first, second) in [(x, 16, 12), (y, 8, 7)] {
        a = edit(a.wrapping_add(b).wrapping_add(message));
        d = edit(d ^ a).rotate_right(first);
        c = edit(c.wrapping_add(d));
        b = edit(b ^ c).rotate_right(second);
    }
    [a, b, c, d]
}

/// Returns a word that is often at the edge of a range.
fn random_word(rng: &mut SplitMix64) -> u32 {
    let edges = [0, 0xffff, P - 1, P, 1 << 31, u32::MAX];
    let edge = edges.get(rng.next_u64() as usize % 12).copied();
    edge.unwrap_or(rng.next_u64() as u32)
}

fn gumbel_wires(word: u32, scale: u32) -> Vec<Value> {
    let scale = noise_scale(scale);
    vec![limbs(word), scale, [noise(word, scale), 0, 0, 0]]
}

/// Returns the right wires of a gate with random inputs, and how many of them are inputs.
fn example(gate: Gate, rng: &mut SplitMix64) -> (Vec<Value>, usize) {
    let words: [u32; 6] = from_fn(|_| random_word(rng));
    let elements: [Value; 3] = from_fn(|_| from_fn(|_| random_word(rng) % P));
    let with_parts =
        |whole, parts: Value| [&[whole][..], &parts.map(|part| [part, 0, 0, 0])].concat();
    let [x, y, z, ..] = words;
    match gate {
        Gate::MulAdd => {
            let [a, b, c] = elements.map(|value| QM31::from_m31_array(value.map(M31::from)));
            let result = (a * b + c * M31::from(COEFFICIENT)).to_m31_array();
            ([&elements[..], &[result.map(|v| v.0)]].concat(), 3)
        }
        Gate::Coordinates => (with_parts(elements[0], elements[0]), 1),
        Gate::Encode => (vec![[x % P, 0, 0, 0], limbs(x % P)], 1),
        Gate::Bytes => (with_parts(limbs(x), x.to_le_bytes().map(u32::from)), 1),
        Gate::Xor => ([x, y, z, x ^ y ^ z].map(limbs).to_vec(), 3),
        Gate::Mix => (
            words
                .into_iter()
                .chain(g(words, |v| v))
                .map(limbs)
                .collect(),
            6,
        ),
        // The next tests compare these two functions with those of sampling.
        Gate::Philox => {
            let [counter @ .., k0, k1] = words;
            let results = philox(counter, [k0, k1], |_| ());
            (words.into_iter().chain(results).map(limbs).collect(), 6)
        }
        Gate::Gumbel => (gumbel_wires(x, 1 + y % MAX_SCALE), 2),
    }
}

#[test]
fn every_gate_accepts_its_function_and_padding() {
    let mut rng = SplitMix64::new(1);
    for gate in Gate::ALL {
        let row = gate.row();
        let padding = vec![Value::default(); row.ports.len()];
        let cells = cells_of(&row, &registers_of(gate, &padding));
        let mut ports = row.ports.iter().zip(wires_of(&row, &cells).unwrap());
        assert!(ports.all(|(port, wire)| port.role != Role::Read || wire == [0; 4]));
        for wires in (0..200).map(|_| example(gate, &mut rng).0) {
            let cells = cells_of(&row, &registers_of(gate, &wires));
            assert_eq!(wires_of(&row, &cells), Some(wires), "{gate:?}");
        }
    }
}

#[test]
fn no_cell_can_change_alone_or_by_borrowing_from_the_next() {
    let mut rng = SplitMix64::new(2);
    for gate in Gate::ALL.repeat(4) {
        let row = gate.row();
        let (wires, inputs) = example(gate, &mut rng);
        let honest = cells_of(&row, &registers_of(gate, &wires));
        for (i, cell) in row.cells.iter().enumerate() {
            // The Gumbel gate's pieces are whole registers, and have one of these widths.
            let widths = if gate == Gate::Gumbel {
                vec![8, 10, 16]
            } else {
                vec![cell.bits]
            };
            let borrows = widths
                .into_iter()
                .flat_map(|bits| [[1 << bits, -1], [-1 << bits, 1]]);
            for changes in borrows.chain([[1, 0], [-1, 0]]) {
                let mut cells = honest.clone();
                for (cell, change) in cells[i..].iter_mut().zip(changes) {
                    *cell = signed(i64::from(*cell) + change).0;
                }
                let is_caught =
                    wires_of(&row, &cells).is_none_or(|it| it[..inputs] != wires[..inputs]);
                assert!(is_caught, "{gate:?}, cell {i}, {changes:?}");
            }
        }
    }
}

#[test]
fn one_false_step_of_g_is_caught_although_all_later_steps_follow_from_it() {
    let mut rng = SplitMix64::new(3);
    let row = Gate::Mix.row();
    for false_register in 6..14 {
        for error in (0..32).map(|bit| 1 << bit).chain([P, 0]) {
            let inputs = from_fn(|_| random_word(&mut rng));
            let mut registers = inputs.to_vec();
            g(inputs, |value| {
                let is_false = registers.len() == false_register;
                let value = value.wrapping_add(if is_false { error } else { 0 });
                registers.push(value);
                value
            });
            let cells = cells_of(&row, &registers);
            assert_eq!(
                wires_of(&row, &cells).is_some(),
                error == 0,
                "{false_register}, {error}"
            );
        }
    }
}

#[test]
fn an_element_has_no_second_word() {
    let row = Gate::Encode.row();
    for word in [P, P + 1, P + 70_000, 2 * P, u32::MAX] {
        let registers = registers_of(Gate::Encode, &[[word % P, 0, 0, 0], limbs(word)]);
        assert_eq!(wires_of(&row, &cells_of(&row, &registers)), None, "{word}");
    }
    // Limbs out of range, with the inverse that belongs to them.
    for [low, high] in [[65_536, 0], [-1, 1], [0, -1]] {
        let inverse = signed(0xffff + 0x7fff - low - high).inverse();
        assert_eq!(
            wires_of(&row, &[signed(low).0, signed(high).0, inverse.0]),
            None
        );
    }
}

#[test]
fn the_sampling_gates_give_the_noise_that_a_head_adds() {
    let mut rng = SplitMix64::new(4);
    for _ in 0..500 {
        let sampling = Sampling {
            temperature: 1 + rng.below(2000) as u32,
            seed: rng.next_u64() >> 11,
        };
        let source = sampling.for_prompt(&[random_word(&mut rng)]);
        let expected = source
            .noise(10 + rng.below(14) as u8, rng.below(4096) as u32)
            .unwrap();
        let [scale, k0, k1, position, h0, h1] = expected.parameters();
        let index = rng.below(1 << 16) as u32;
        let words = philox([index, position, h0, h1], [k0, k1], |_| ());
        for (token, word) in (4 * index..).zip(words) {
            let expected = signed(expected.for_token(token).into());
            assert_eq!(noise(word, noise_scale(scale)), expected.0);
        }
    }
}

/// Random words never reach the tails, where the distance has a short or a zero limb.
#[test]
fn the_gumbel_gate_interpolates_in_every_octave_of_both_tails() {
    let mut rng = SplitMix64::new(5);
    let row = Gate::Gumbel.row();
    for (half, nodes) in gumbel_tables().iter().enumerate() {
        for octave in 0..32 {
            let first = 1u64 << octave;
            for distance in [first, first + rng.below(first), 2 * first - 1].map(|it| it | 1) {
                let position = u128::from(distance - first) << 39 >> octave;
                let node = 128 * octave + (position >> 32) as usize;
                let [start, end] = [nodes[node], nodes[node + 1]].map(i64::from);
                let sample = start + (((end - start) * i64::from(position as u32)) >> 32);
                let word = (distance / 2) as u32 ^ (half as u32).wrapping_neg();
                for scale in [1, 1 << 20, MAX_SCALE] {
                    let wires = gumbel_wires(word, scale);
                    let expected = (i64::from(scale) * sample + (1 << 19)) >> 20;
                    assert_eq!(wires[2][0], signed(expected).0, "{word}");
                    let cells = cells_of(&row, &registers_of(Gate::Gumbel, &wires));
                    assert_eq!(wires_of(&row, &cells), Some(wires), "{word}");
                }
            }
        }
    }
}

/// A prover continues from the cells of another word, at every cell in turn. It can keep any prefix that
/// happens to be the same, but must not reach the other word's noise.
#[test]
fn a_gumbel_row_cannot_switch_to_the_cells_of_another_word() {
    let mut rng = SplitMix64::new(6);
    let row = Gate::Gumbel.row();
    let cells = |word| {
        cells_of(
            &row,
            &registers_of(Gate::Gumbel, &gumbel_wires(word, MAX_SCALE)),
        )
    };
    for shift in 0..32 {
        let word = random_word(&mut rng) >> shift;
        let honest = gumbel_wires(word, MAX_SCALE);
        let neighbours = (0..32).map(|bit| word ^ 1 << bit);
        for other in neighbours.chain([!word, word << 1, word << 16]) {
            for kept in 2..row.cells.len() {
                let forged = [&cells(word)[..kept], &cells(other)[kept..]].concat();
                let is_caught = wires_of(&row, &forged).is_none_or(|wires| wires == honest);
                assert!(is_caught, "{word} and {other}, from cell {kept}");
            }
        }
    }
}

#[test]
fn a_short_distance_cannot_trail_with_p() {
    let row = Gate::Gumbel.row();
    // Word 0 has the distance 1, which leads with 2^15. Word 2^31 - 1 has the limbs of that plus p.
    let [honest, shifted] = [0, P].map(|word| registers_of(Gate::Gumbel, &gumbel_wires(word, 1)));
    let mut forged = [&honest[..10], &[0x7fff], &shifted[11..]].concat();
    let start = 15;
    let [own_start, rise] = crate::table::gumbel_interval(127);
    let sample = own_start + ((rise * 0xff_ffff) >> 24);
    let carry = |bytes: u32| (rise * ((1 << (8 * bytes)) - 1)) >> (8 * bytes);
    let rest = |bytes: u32| (rise * 255 + carry(bytes)) & 0xff;
    let pieces = [
        [own_start, rise, rest(0), rest(1), rest(2)],
        [
            carry(1) + (1 << 15),
            carry(2) + (1 << 15),
            sample & 0xff,
            sample >> 8 & 0xff,
            sample >> 16,
        ],
    ];
    let dividend = sample + (1 << 19);
    let last = [
        dividend & 1023,
        dividend >> 10 & 1023,
        dividend >> 20,
        (dividend >> 20) - 4,
    ];
    let elements = |values: &[i64]| Vec::from_iter(values.iter().map(|&value| signed(value).0));
    forged[start..start + 10].copy_from_slice(&elements(pieces.as_flattened()));
    forged[29..].copy_from_slice(&elements(&last));
    let failing: Vec<_> = (row.constraints.iter())
        .filter(|expr| evaluate(expr, &forged) != 0)
        .collect();
    let short_has_no_overflow = Expr::col(6) * Expr::col(10);
    assert_eq!(failing, [&short_has_no_overflow]);
}

#[test]
fn a_short_distance_cannot_lead_with_0() {
    let row = Gate::Gumbel.row();
    let mut forged = registers_of(Gate::Gumbel, &gumbel_wires(0, 1));
    // The trailing product of 0 is written as p, and the overflow alone must then give the top bit.
    forged[6..15].copy_from_slice(&[0, 0, 0, 0, 0x7fff, 255, 255, 0, 0]);
    let holds = |expr: &Expr| evaluate(expr, &forged) == 0;
    assert!(row.constraints[..9].iter().all(holds) && !holds(&row.constraints[9]));
}

#[test]
fn one_false_register_of_philox_is_caught_although_the_later_rounds_follow_from_it() {
    let mut rng = SplitMix64::new(7);
    let row = Gate::Philox.row();
    for false_register in 6..106 {
        // An error of p keeps a product's value in the field.
        for error in [0, 1, 1 << 16, 1 << 31, P] {
            let mut registers = Vec::from_iter((0..6).map(|_| random_word(&mut rng)));
            let mut counter: [u32; 4] = from_fn(|i| registers[i]);
            let [k0, k1] = [registers[4], registers[5]];
            let mut edit = |value: u32| {
                let is_false = registers.len() == false_register;
                registers.push(value.wrapping_add(if is_false { error } else { 0 }));
                registers[registers.len() - 1]
            };
            for round in 0..10 {
                let mut half = |key: u32, step: u32, factor: u64, word: u32, other: u32| {
                    let key = edit(key.wrapping_add(step.wrapping_mul(round)));
                    let low = edit((factor * u64::from(word)) as u32);
                    let high = edit(((factor * u64::from(word)) >> 32) as u32);
                    let mixed = edit(high ^ other);
                    [edit(mixed ^ key), low]
                };
                let [a, b] = half(k0, 0x9e37_79b9, 0xcd9e_8d57, counter[2], counter[1]);
                let [c, d] = half(k1, 0xbb67_ae85, 0xd251_1f53, counter[0], counter[3]);
                counter = [a, b, c, d];
            }
            let is_valid = wires_of(&row, &cells_of(&row, &registers)).is_some();
            assert_eq!(is_valid, error == 0, "{false_register}, {error}");
        }
    }
}
