//! Divides random computations, and lets provers cheat at the links. `shard/gates` proves and joins sections.

use super::*;
use obelysk_protocol::field::{QM31, signed};
use obelysk_test_support::SplitMix64;

/// Runs a computation whose gates depend on `program`, and whose hints on `input`. It uses every kind of gate,
/// and often reads wires that are far behind.
fn run(program: u64, input: u32) -> (Tape, [Word; 8]) {
    let mut random = SplitMix64::new(program);
    let mut tape = Tape::default();
    let mut wires = vec![
        Wire::ONE,
        tape.hint(QM31::from_u32_unchecked(input, 2, 3, 4)),
    ];
    let mut words = vec![tape.hint_word(!input)];
    for _ in 0..300 {
        let [a, b, c] = [(); 3].map(|()| wires[random.below(wires.len() as u64) as usize]);
        let [x, y, z] = [(); 3].map(|()| words[random.below(words.len() as u64) as usize]);
        match random.below(24) {
            0 => words.extend(tape.hash(&[x, y])),
            1 => words.extend(tape.philox([x, y, z, x], [y, z])),
            2 | 3 => wires.push(tape.gumbel(x, 1000)),
            4 | 5 => wires.extend(tape.bytes(x)),
            6 => words.push(tape.constant_word(random.below(3) as u32)),
            7 => wires.push(tape.constant_element(QM31::from_u32_unchecked(1, 2, 3, 4))),
            8 | 9 => words.push(tape.xor([x, y, z])),
            10..14 => words.extend(tape.coordinates(a).map(|part| tape.encode(part))),
            14 => {
                let product = tape.hint(tape.peek(a) * tape.peek(b));
                tape.check_product(a, b, product);
            }
            _ => wires.push(tape.mul_add(a, b, signed(random.below(9) as i64), c)),
        }
    }
    let output = tape.hash(&words);
    (tape, output)
}

fn divided(program: u64, input: u32, max_cells: u64) -> Sections {
    let (tape, output) = run(program, input);
    tape.divide(output, max_cells).unwrap()
}

fn gate_counts(tape: &Tape) -> [usize; Gate::ALL.len()] {
    Gate::ALL.map(|gate| tape.rows(gate).count())
}

#[test]
fn every_gate_is_in_one_section_and_the_sections_have_the_outputs_of_their_division() {
    for (program, max_cells) in (1..).zip([3000, 20_000, 50_000]) {
        let sections = divided(program, 7, max_cells);
        let division = sections.division();
        assert!(division.count() > 2);
        let (tape, output) = run(program, 7);
        let mut missing = gate_counts(&tape);
        let whole = tape.finish(output).unwrap();
        assert_eq!(division.output(&(0..division.count())), *whole.output());
        for section in 0..division.count() {
            let recording = sections.copy(Tape::default(), section).unwrap();
            assert_eq!(recording.failed_gate(), None);
            assert_eq!(recording.unchecked_hints(), 0);
            assert_eq!(
                *recording.output(),
                division.output(&(section..section + 1))
            );

            let mut own = Tape::default();
            sections.copy_gates(&mut own, section, &vec![Wire::ZERO; sections.writers.len()]);
            let counts = gate_counts(&own);
            let cells = Gate::ALL
                .iter()
                .zip(counts)
                .map(|(gate, n)| gate.row().width() * n);
            assert!(cells.sum::<usize>() as u64 <= max_cells);
            (missing.iter_mut().zip(counts)).for_each(|(missing, count)| *missing -= count);
        }
        assert_eq!(missing, [0; _]);
    }
}

#[test]
fn the_sections_depend_on_no_hint() {
    let [own, other] = [7, 8].map(|input| divided(1, input, 20_000));
    assert_eq!((own.count, &own.links), (other.count, &other.links));
    assert_ne!(own.division(), other.division());
    for section in 0..own.count {
        let [own, other] = [&own, &other].map(|it| it.copy(Tape::default(), section).unwrap());
        assert!(own.has_same_gates(&other));
    }
}

#[test]
fn a_false_wire_of_a_link_changes_the_output_of_the_section_that_reads_it() {
    let sections = divided(2, 7, 20_000);
    for section in [1, sections.count - 1] {
        let honest = sections.copy(Tape::default(), section).unwrap();
        assert!(honest.hint_count() > 8);
        for hint in 0..honest.hint_count() {
            let tape = Tape::with_false_hints([(hint, signed(1))]);
            let forged = sections.copy(tape, section).unwrap();
            assert_ne!(forged.output(), honest.output(), "{section}: hint {hint}");
        }
    }
}

#[test]
fn a_join_computes_the_outputs_of_both_runs_from_one_hint_for_each_link() {
    let division = divided(3, 7, 20_000).division();
    let count = division.count();
    for runs in [[0..1, 1..2], [1..3, 3..count], [0..2, 2..count]] {
        let expected = [&runs[0], &runs[1], &(runs[0].start..runs[1].end)];
        let ends = runs.iter().flat_map(|run| division.outer_links(run));
        let links = BTreeSet::from_iter(ends).len();
        for (index, expected) in expected.into_iter().enumerate() {
            let mut tape = Tape::default();
            let output = division.record_outputs(&mut tape, runs.each_ref())[index];
            let recording = tape.finish(output).unwrap();
            assert_eq!(*recording.output(), division.output(expected));
            assert_eq!(recording.hint_count(), 8 * links);
        }
    }
}

#[test]
fn a_small_computation_stays_whole_and_a_failure_is_kept() {
    let (tape, output) = run(4, 7);
    let whole = tape.finish(output).unwrap();
    assert!(
        divided(4, 7, 1 << 30)
            .record(0)
            .unwrap()
            .has_same_gates(&whole)
    );
    assert!(divided(4, 7, 1 << 30).record(1).is_err());

    let (mut tape, output) = run(4, 7);
    tape.check_product(Wire::ONE, Wire::ONE, Wire::ZERO);
    let section = tape.divide(output, 20_000).unwrap().record(0).unwrap();
    assert_eq!(section.failed_gate(), Some(Gate::MulAdd));
}

#[test]
fn a_division_is_read_back_and_no_part_of_one_is() {
    let division = divided(5, 7, 20_000).division();
    let mut bytes = Vec::new();
    division.write(&mut bytes);
    assert_eq!(Division::read(&mut Reader::new(&bytes)), Ok(division));
    for length in 0..bytes.len() {
        assert!(Division::read(&mut Reader::new(&bytes[..length])).is_err());
    }
}
