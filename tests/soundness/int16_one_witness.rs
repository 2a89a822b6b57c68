//! Tests the one-witness section: an optional part of a descriptor that selects circuits with a
//! unique witness per input. A dishonest registrar skips the bounds check and plants biases that
//! can round in two ways. Without the section it can prove two different completions of one prompt.
//! With the section, the second witness is rejected.

use crate::harness::{Toy, segment_error};
use crate::int16_forger::{Case, Stage, forger_claiming, recompute, verdict};
use obelysk_model::infer::int16::Int16Trace;
use obelysk_model::toy::{self, Int16Toy};
use obelysk_model::weights::int16_slot;
use obelysk_protocol::circuit::descriptor::{Descriptor, Sections};
use obelysk_protocol::circuit::{PublicInput, Sequence, build, exp_tables};
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_test_models::reference::int16::run_reference;

/// A bias with two valid roundings. With a row of zero weights it rounds to 32,767 with the largest
/// remainder, and mod p also to -32,768 with remainder 0.
const AMBIGUOUS_BIAS: i32 = (1 << 30) - (1 << 14) - 1;
/// Number of gate channels that get [`AMBIGUOUS_BIAS`].
const CHANNELS: usize = 8;
const PROMPT: [u32; 3] = [3, 1, 4];

fn one_witness_sections() -> Sections {
    Sections::default().with_one_witness()
}

fn input_with_completion(token: u32) -> PublicInput {
    PublicInput {
        ids: [&PROMPT[..], &[token]].concat(),
        sequences: vec![Sequence::greedy(3, 1)],
        output: Vec::new(),
    }
}

fn case_with_ambiguous_biases(sections: &Sections) -> &'static Case {
    let mut model = toy::int16(&Int16Toy {
        layers: 1,
        ..Int16Toy::default()
    });
    model.descriptor.set_sections(sections).unwrap();
    let gate = &mut model.weights.segments[1].matrices[int16_slot::GATE];
    let cells = CHANNELS * gate.inputs;
    gate.data[..cells].fill(0);
    gate.high[..cells].fill(0);
    // Weight roots do not depend on biases, so the biases can be planted after the registration
    // check has run.
    let mut toy = Toy::new(model);
    let Descriptor::Int16(descriptor) = &mut toy.model.descriptor else {
        panic!("expected an int16 decoder")
    };
    descriptor.layers[0].gate_bias = (0..descriptor.ffn as usize)
        .map(|channel| {
            if channel < CHANNELS {
                AMBIGUOUS_BIAS
            } else {
                0
            }
        })
        .collect();
    toy.registered.descriptor = toy.model.descriptor.clone();
    toy.registered = Registered::read(&toy.registered.write()).unwrap();
    let input = input_with_completion(
        run_reference(&toy.model, &input_with_completion(0))
            .unwrap()
            .head
            .tokens[0],
    );
    let honest = run_reference(&toy.model, &input).unwrap();
    Box::leak(Box::new(Case {
        toy,
        input,
        honest_trace: honest,
    }))
}

/// Returns the trace in which the channels selected by `mask` round the other way at the prompt's
/// last token.
fn trace_with_other_rounding(case: &Case, mask: usize) -> Int16Trace {
    let mut trace = case.honest_trace.clone();
    let spec = &case.model_descriptor().layers[0];
    let layer = &mut trace.layers[0];
    let shift = spec.gated.unwrap();
    for channel in (0..CHANNELS).filter(|channel| mask >> channel & 1 == 1) {
        let cell = channel * case.rows() + PROMPT.len() - 1;
        assert_eq!(layer.gate.y[cell], i16::MAX);
        layer.gate.y[cell] = i16::MIN;
        layer.act[cell] = spec.activation[0];
        layer.inner[cell] =
            (layer.act[cell] * i32::from(layer.up.y[cell]) + (1 << (shift - 1))) >> shift;
    }
    recompute(case, &mut trace, 0, Stage::Inner);
    trace
}

#[test]
fn second_witness_is_accepted_without_the_section_and_rejected_with_it() {
    for sections in [Sections::default(), one_witness_sections()] {
        let case = case_with_ambiguous_biases(&sections);
        assert_eq!(
            case.toy.registered.fixes_one_answer(),
            sections.one_witness()
        );
        let first = forger_claiming(case, &case.honest_trace, &case.input).prove();
        assert_eq!(verdict(case, &first.proof), Ok(()));
        let mut other_traces = (1..1 << CHANNELS).map(|mask| trace_with_other_rounding(case, mask));
        let other_trace = other_traces
            .find(|trace| trace.head.tokens[0] != case.honest_trace.head.tokens[0])
            .expect("some rounding gives a different token");
        let second = forger_claiming(
            case,
            &other_trace,
            &input_with_completion(other_trace.head.tokens[0]),
        )
        .prove();
        if sections.one_witness() {
            assert_eq!(second.violations, ["1 in signed"]);
            assert_eq!(
                verdict(case, &second.proof),
                segment_error(1, VerifyError::Lookups)
            );
        } else {
            assert_eq!(verdict(case, &second.proof), Ok(()));
        }
    }
}

/// The circuits are identical, so the uniqueness tests for hidden weights also cover the
/// one-witness section.
#[test]
fn one_witness_section_selects_the_hidden_weight_circuits() {
    let toy = Int16Toy {
        layers: 1,
        ..Int16Toy::default()
    };
    let hidden_descriptor = toy::int16(&Int16Toy {
        hidden_weights: true,
        ..toy
    })
    .descriptor;
    let default_descriptor = toy::int16(&toy).descriptor;
    let mut with_section = default_descriptor.clone();
    with_section.set_sections(&one_witness_sections()).unwrap();
    let tables = exp_tables();
    for segment in [1, 2] {
        let circuit = |descriptor: &Descriptor| {
            format!(
                "{:?}",
                build(descriptor, &tables, &input_with_completion(0), segment).unwrap()
            )
        };
        assert!(
            circuit(&with_section) == circuit(&hidden_descriptor)
                && circuit(&with_section) != circuit(&default_descriptor),
            "segment {segment}"
        );
    }
}

#[test]
fn registration_with_the_section_has_no_earlier_form() {
    let mut registered = Toy::new(toy::int16(&Int16Toy {
        layers: 1,
        fraction: Some(24),
        ..Int16Toy::default()
    }))
    .registered;
    let without_section = registered.clone();
    registered
        .descriptor
        .set_sections(&one_witness_sections())
        .unwrap();
    // `former` is the registration as it was before sampling was supported, which has a different
    // id.
    assert!(
        without_section.former().is_some()
            && registered.former().is_none()
            && registered.id() != without_section.id()
    );
    // In a registration for the contract, the registrar chooses the root of the lookup tables, so
    // the output is not guaranteed to be unique.
    assert!(
        registered.fixes_one_answer()
            && !Registered {
                tables: Some([1; 32]),
                ..registered
            }
            .fixes_one_answer()
    );
}
