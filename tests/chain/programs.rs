//! Tests the programs (circuits in the form that the Starknet contract interprets) of every toy
//! model: they round-trip through their felt encoding, do not depend on the token ids, and have
//! exactly one encoding.

use crate::toys::{SEQUENCE_LENGTHS, toys};
use obelysk_chain::program::Entries;
use obelysk_chain::{Felt, Program, ProgramError, Shape, programs};
use obelysk_protocol::circuit::Sequence;
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::circuit::segment_count;
use obelysk_protocol::verifier::registered::{Registered, SecurityParams};
use obelysk_test_models::toy;
use obelysk_test_support::sample;

/// Weak security parameters, which suffice because these tests check encodings, not soundness.
pub const SECURITY: SecurityParams = SecurityParams {
    queries: 12,
    g_seed: 3,
    g_fold: 2,
    g_query: 4,
    ..SecurityParams::standard(1)
};

/// Returns a registration without weight commitments, which is enough to build programs.
pub fn weightless_registration(descriptor: Descriptor) -> Registered {
    let roots = vec![None; segment_count(&descriptor)];
    Registered {
        descriptor,
        roots,
        segment_digests: Vec::new(),
        tables: None,
        security: SECURITY,
        manifest: [7; 32],
        epoch: None,
    }
}

pub fn greedy_shape(lengths: &[(u32, u32)]) -> Shape {
    Shape::Sequences(
        lengths
            .iter()
            .map(|&(prompt, completion)| Sequence::greedy(prompt, completion))
            .collect(),
    )
}

#[test]
fn programs_of_every_toy_round_trip() {
    for (toy, lengths) in toys().iter().zip(SEQUENCE_LENGTHS.into_iter().cycle()) {
        let model = weightless_registration(toy::decoder(toy).descriptor);
        let programs = programs(&model, &greedy_shape(lengths)).unwrap();
        assert_eq!(programs.len(), segment_count(&model.descriptor));
        for program in &programs {
            let felts = program.write().unwrap();
            assert_eq!(Program::read(&felts).as_ref(), Ok(program));
        }
        let selections = |p: &Program| {
            p.selections
                .iter()
                .map(|s| s.entries.clone())
                .collect::<Vec<_>>()
        };
        assert_eq!(selections(&programs[0]), [Entries::Ids]);
        let [Entries::Fixed(_), Entries::Targets] = selections(&programs[programs.len() - 1])[..]
        else {
            panic!("the head must select rows and targets")
        };
    }
}

#[test]
fn an_encoder_reads_ids_positions_and_types() {
    let model = weightless_registration(toy::model(5).descriptor);
    let programs = programs(&model, &Shape::Text(5)).unwrap();
    let entries = &programs[0].selections[0].entries;
    assert!(
        matches!(entries, Entries::IdsAnd(fixed) if fixed.len() == 10),
        "{entries:?}"
    );
    assert!(
        programs
            .iter()
            .all(|p| Program::read(&p.write().unwrap()).as_ref() == Ok(p))
    );
}

#[test]
fn program_encoding_is_canonical() {
    let model = weightless_registration(toy::decoder(&toys()[1]).descriptor);
    for program in programs(&model, &greedy_shape(SEQUENCE_LENGTHS[3])).unwrap() {
        let felts = program.write().unwrap();
        for i in sample(40, 0..felts.len()) {
            assert!(Program::read(&felts[..i]).is_err(), "truncated at {i}");
            let mut mutated = felts.clone();
            mutated.insert(i, Felt::ZERO);
            assert!(Program::read(&mutated).is_err(), "zero inserted at {i}");
            for bit in [0, 15, 16, 31, 100, 248, 250] {
                let mut mutated = felts.clone();
                mutated[i] += Felt::TWO.pow(bit as u64);
                // Changed felts must decode to a different program or fail to decode.
                if let Ok(other) = Program::read(&mutated) {
                    assert!(
                        other != program && other.write().as_ref() == Ok(&mutated),
                        "felt {i}, bit {bit}"
                    );
                }
            }
        }
    }
}

#[test]
fn unsupported_input_shapes_have_no_program() {
    let model = weightless_registration(toy::decoder(&toys()[0]).descriptor);
    for shape in [
        greedy_shape(&[]),
        greedy_shape(&[(0, 1)]),
        greedy_shape(&[(1, 200)]),
        greedy_shape(&[(u32::MAX, u32::MAX)]),
        Shape::Text(4),
    ] {
        assert!(
            matches!(programs(&model, &shape), Err(ProgramError::Shape(_))),
            "{shape:?}"
        );
    }
}
