//! Programs of every toy: they come back from their felts, are the same for all ids, and nothing else is read as one.

use crate::toys::{CUTS, toys};
use obelysk_model::toy;
use obelysk_protocol::chain::program::Entries;
use obelysk_protocol::chain::{Felt, Program, ProgramError, Shape, programs};
use obelysk_protocol::circuit::Sequence;
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::circuit::segment_count;
use obelysk_protocol::verifier::registered::{Registered, SecurityParams};

/// Little security: what is tested here is what is read, not what it is worth.
pub const SECURITY: SecurityParams = SecurityParams { queries: 12, g_seed: 3, g_fold: 2, g_query: 4 };

/// A model without its weights: programs need no more.
pub fn described(descriptor: Descriptor) -> Registered {
    let roots = vec![None; segment_count(&descriptor)];
    Registered { descriptor, roots, tables: None, security: SECURITY, manifest: [7; 32], epoch: None }
}

pub fn cut(cuts: &[(u32, u32)]) -> Shape {
    Shape::Sequences(cuts.iter().map(|&(prompt, completion)| Sequence::greedy(prompt, completion)).collect())
}

#[test]
fn every_toy_has_programs_that_come_back() {
    for (toy, cuts) in toys().iter().zip(CUTS.into_iter().cycle()) {
        let model = described(toy::decoder(toy).descriptor);
        let programs = programs(&model, &cut(cuts)).unwrap();
        assert_eq!(programs.len(), segment_count(&model.descriptor));
        for program in &programs {
            let felts = program.write().unwrap();
            assert_eq!(Program::read(&felts).as_ref(), Ok(program));
        }
        let selections = |p: &Program| p.selections.iter().map(|s| s.entries.clone()).collect::<Vec<_>>();
        assert_eq!(selections(&programs[0]), [Entries::Ids]);
        let [Entries::Fixed(_), Entries::Targets] = selections(&programs[programs.len() - 1])[..] else {
            panic!("a head selects rows and targets")
        };
    }
}

#[test]
fn an_encoder_reads_ids_positions_and_types() {
    let model = described(toy::model(5).descriptor);
    let programs = programs(&model, &Shape::Text(5)).unwrap();
    let entries = &programs[0].selections[0].entries;
    assert!(matches!(entries, Entries::IdsAnd(fixed) if fixed.len() == 10), "{entries:?}");
    assert!(programs.iter().all(|p| Program::read(&p.write().unwrap()).as_ref() == Ok(p)));
}

#[test]
fn no_other_felts_are_a_program() {
    let model = described(toy::decoder(&toys()[1]).descriptor);
    for program in programs(&model, &cut(CUTS[3])).unwrap() {
        let felts = program.write().unwrap();
        for i in 0..felts.len() {
            assert!(Program::read(&felts[..i]).is_err(), "cut at {i}");
            let mut bad = felts.clone();
            bad.insert(i, Felt::ZERO);
            assert!(Program::read(&bad).is_err(), "grown at {i}");
            for bit in [0, 15, 16, 31, 100, 248, 250] {
                let mut bad = felts.clone();
                bad[i] += Felt::TWO.pow(bit as u64);
                // Other numbers are another program, or none.
                if let Ok(other) = Program::read(&bad) {
                    assert!(other != program && other.write().as_ref() == Ok(&bad), "felt {i}, bit {bit}");
                }
            }
        }
    }
}

#[test]
fn shapes_that_the_model_does_not_take_have_no_program() {
    let model = described(toy::decoder(&toys()[0]).descriptor);
    for shape in [cut(&[]), cut(&[(0, 1)]), cut(&[(1, 200)]), cut(&[(u32::MAX, u32::MAX)]), Shape::Text(4)] {
        assert!(matches!(programs(&model, &shape), Err(ProgramError::Shape(_))), "{shape:?}");
    }
}
