//! Runs forgeries through the recorded verifier, which must leave a gate unsatisfied wherever the
//! verifier that computes finds a false equation. It also changes the hints and the bytes of a valid proof.

use crate::groups::HONEST;
use crate::harness::backend;
use obelysk_gates::compressed::Statement;
use obelysk_gates::trace::{Part, RecordedVerifier, Step, Tracer};
use obelysk_gates::{GateError, Recording, Tape};
use obelysk_gates_prover::prove;
use obelysk_protocol::field::{M31, ONE, signed};
use obelysk_protocol::transcript::{Blake2s, Machine, Seed};
use obelysk_protocol::verifier::aggregate::{
    MINIMUM_SECURITY_BITS, SegmentBoundaries, SegmentInstance, segment_fork,
};
use obelysk_protocol::verifier::boundary::input_for_span;
use obelysk_protocol::verifier::bytes::Reader;
use obelysk_protocol::verifier::opening::{OpeningProof, verify_combined, verify_row_step};
use obelysk_protocol::verifier::proof::{Header, Proof};
use obelysk_protocol::verifier::registered::Registered;
use obelysk_protocol::verifier::seed::open_statement;
use obelysk_protocol::verifier::span::checked_oracles;
use obelysk_protocol::verifier::statement_data::InCircuit;
use obelysk_protocol::verifier::ungrouped::next_start;
use obelysk_protocol::verifier::{VerifyError, segment};
use obelysk_test_support::{quick_or_long, sample};
use std::collections::BTreeSet;

/// Records all groups of a proof in one step.
fn record_whole(registered: &Registered, bytes: &[u8]) -> Result<Step, GateError> {
    let reader = &mut Reader::new(bytes);
    let header = Header::read(reader).map_err(|e| VerifyError::Malformed(e.to_string()))?;
    let model = registered;
    let verifier = RecordedVerifier::new(model, &header.input(), header.mode)?;
    let part = Part::Groups(verifier.group_count(), Some(reader.rest()));
    verifier.record(Tape::default(), &header, &Seed([0; 32]), 0, &[part])
}

/// Records the span that starts at segment `index`, with any opening of its own. The statement is a
/// constant here, so this serves every format and kind of answer.
fn record_span(registered: &Registered, proof: &Proof, index: usize) -> Recording {
    record_span_until(registered, proof, index, Until::Opening)
}

/// The last step of a span that is recorded. The Merkle paths of an opening take most of the gates.
#[derive(Clone, Copy, PartialEq)]
enum Until {
    Claims,
    Opening,
}

fn record_span_until(
    registered: &Registered,
    proof: &Proof,
    index: usize,
    until: Until,
) -> Recording {
    let model = registered;
    let header = &proof.header;
    let (statement, _, seed) = open_statement::<Blake2s>(model, header).unwrap();
    let tokens = statement.input.tokens();
    let layout = model.layout(tokens);
    let params = model.opening();
    let recording = Tracer::record(Tape::default(), |tracer| {
        let seed = Seed(tracer.hint_digest(&seed.0));
        let values: Vec<_> = header.boundaries.iter().map(|&v| tracer.hint(v)).collect();
        let limbs = model.descriptor.boundary_columns(tokens);
        let mut sent = proof.segments.iter().enumerate();
        for group in layout.groups() {
            let mut start = seed;
            for (span, (position, sent)) in group.spans().iter().zip(&mut sent) {
                // In mode 0, a fork starts from the one before it.
                if span.start != index && statement.mode as u8 != 0 {
                    continue;
                }
                let circuit = &statement.span_circuit(model, span.clone())?;
                let boundaries = SegmentBoundaries::select(&values, limbs, position);
                let input = input_for_span::<Tracer>(
                    model,
                    &statement,
                    &seed,
                    span.clone(),
                    circuit,
                    boundaries,
                );
                let fork = &mut segment_fork::<Tracer>(&start, &statement, span.start);
                let hints = sent.claims.map(|value| tracer.hint(value));
                let claims = segment::verify_with(fork, &input, &hints, &InCircuit)?;
                let root = match registered.is_joint() {
                    true => &header.roots[group.index()],
                    false => &header.roots[span.start],
                };
                let instance =
                    SegmentInstance::of_span(span.clone(), circuit, tracer.hint_digest(root));
                let oracles = checked_oracles(model, &statement, fork, instance, claims)?;
                if span.start == index && until == Until::Claims {
                    return Ok(fork.digest());
                }
                let rows = OpeningProof {
                    rows: sent.opening.rows.clone(),
                    combined: None,
                };
                let reduced = verify_row_step(fork, &params, &oracles, &rows)?;
                if registered.opens_each(statement.mode) {
                    let opening = sent.opening.combined.as_ref().unwrap();
                    verify_combined(fork, &params, &reduced, opening)?;
                }
                if span.start == index {
                    return Ok(fork.digest());
                }
                start = next_start(statement.mode, start, fork.digest());
            }
        }
        panic!("no span starts at segment {index}")
    });
    recording.unwrap()
}

/// Returns whether the verifier has found a false equation, as opposed to a wrong length or statement.
fn is_false_equation(error: &VerifyError) -> bool {
    use VerifyError::{FinalClaim, Grinding, Lookups, Opening, Output, Segment};
    match error {
        Segment { source, .. } => is_false_equation(source),
        Lookups | FinalClaim(_) | Output | Grinding(_) => true,
        Opening(reason) => !reason.contains("wrong length") && !has_other_encoding(error),
        _ => false,
    }
}

/// The gates read one path for each position, so they cannot see what else a multiproof has.
fn has_other_encoding(error: &VerifyError) -> bool {
    error.to_string().contains("multiproof does not have")
}

/// Asserts that the gates agree with the verifier's verdict on a proof.
pub fn assert_agrees(registered: &Registered, proof: &Proof, verdict: &Result<(), VerifyError>) {
    if registered.has_hidden_weights() || registered.security.is_stretched {
        return;
    }
    let recorded = record_whole(registered, &proof.write());
    match (verdict, recorded) {
        (Ok(()), Err(GateError::Unsupported(_))) => {
            let head = registered.segments(&proof.header.input()).count() - 1;
            assert_eq!(record_span(registered, proof, head).failed_gate(), None);
        }
        (Err(error @ VerifyError::Segment { index, source }), Err(GateError::Unsupported(_))) => {
            if is_false_equation(error) {
                // A false claim must fail by itself, whatever follows it.
                let until = match **source {
                    VerifyError::Lookups | VerifyError::FinalClaim(_) => Until::Claims,
                    _ => Until::Opening,
                };
                let recording = record_span_until(registered, proof, *index, until);
                assert!(recording.failed_gate().is_some(), "{error}");
            }
        }
        // Only spans are recorded for these statements, not their headers and aggregated openings.
        (Err(_), Err(GateError::Unsupported(_))) => {}
        (Ok(()), recorded) => {
            let recording = recorded.unwrap().recording;
            assert_eq!(recording.failed_gate(), None);
            assert_eq!(*recording.output(), Statement::of(&proof.header).claim());
        }
        (Err(VerifyError::Security { .. }), recorded) => {
            assert!(recorded.unwrap().security_bits < MINIMUM_SECURITY_BITS);
        }
        (Err(error), Ok(step)) => {
            let is_rejected = step.recording.failed_gate().is_some();
            assert!(is_rejected || has_other_encoding(error), "{error}");
        }
        (Err(error), Err(refusal)) => assert!(!is_false_equation(error), "{error}: {refusal}"),
    }
}

#[test]
fn every_span_of_a_valid_proof_of_an_earlier_format_satisfies_its_gates() {
    let proof = crate::harness::honest_proof();
    for index in 0..proof.segments.len() {
        let recording = record_span(&crate::harness::toy().registered, proof, index);
        assert_eq!(recording.failed_gate(), None, "segment {index}");
    }
}

/// Records a step over some groups of the valid proof's model.
fn record_step(
    tape: Tape,
    (header, seed): (&Header, &Seed),
    first: usize,
    parts: &[Part],
) -> Option<Recording> {
    let model = &HONEST.registered;
    let verifier = RecordedVerifier::new(model, &header.input(), header.mode).unwrap();
    let step = verifier.record(tape, header, seed, first, parts);
    step.ok().map(|step| step.recording)
}

fn record_group(tape: Tape, header: &Header, group: usize, bytes: &[u8]) -> Option<Recording> {
    record_step(
        tape,
        (header, &HONEST.seed),
        group,
        &[Part::Groups(1, Some(bytes))],
    )
}

fn bytes_of(group: usize) -> Vec<u8> {
    let mut piece = HONEST.groups[group].clone();
    piece.boundaries.clear();
    piece.write()
}

/// Returns whether a recording could stand for the honest one.
fn passes_for(recording: &Recording, honest: &Recording) -> bool {
    assert!(recording.has_same_gates(honest));
    recording.failed_gate().is_none() && recording.output() == honest.output()
}

/// Returns `count` evenly spread cases, or many more in the long tier.
fn spread(count: usize, total: usize) -> Vec<usize> {
    let step = total.div_ceil(quick_or_long(total, 2000));
    sample(count, (0..total).step_by(step))
}

#[test]
fn a_false_hint_fails_a_gate_or_changes_the_output() {
    let header = HONEST.proof().header;
    for group in [0, 1, 3] {
        let bytes = bytes_of(group);
        let record = |errors: &[(usize, M31)]| {
            let tape = Tape::with_false_hints(errors.iter().copied());
            record_group(tape, &header, group, &bytes).unwrap()
        };
        let honest = record(&[]);
        assert_eq!(honest.failed_gate(), None);
        assert_eq!(honest.unchecked_hints(), 0, "group {group}");
        for hint in spread(12, honest.hint_count()) {
            // Half of the errors flip a bit, and the others make it 2 or -1.
            let recording = record(&[(hint, signed(if hint % 2 == 0 { 1 } else { -1 }))]);
            assert!(!passes_for(&recording, &honest), "{group}: hint {hint}");
        }
    }
}

#[test]
fn a_changed_byte_of_a_group_is_malformed_or_fails_a_gate() {
    let header = HONEST.proof().header;
    let mut bytes = bytes_of(3);
    for offset in spread(24, bytes.len()) {
        bytes[offset] ^= 1;
        let recording = record_group(Tape::default(), &header, 3, &bytes);
        let is_rejected = recording.is_none_or(|recording| recording.failed_gate().is_some());
        assert!(is_rejected, "byte {offset}");
        bytes[offset] ^= 1;
    }
}

#[test]
fn a_group_fails_a_gate_with_other_tokens_roots_or_boundaries() {
    type Change = fn(&mut Header);
    let changes: [(usize, Change); 5] = [
        (0, |header| header.ids[1] ^= 1),
        (3, |header| header.ids[3] ^= 1),
        (3, |header| header.roots[3][31] ^= 1),
        (0, |header| header.boundaries[0] += ONE),
        (1, |header| header.boundaries[0] += ONE),
    ];
    for (case, (group, change)) in changes.into_iter().enumerate() {
        let mut header = HONEST.proof().header;
        change(&mut header);
        let recording = record_group(Tape::default(), &header, group, &bytes_of(group));
        assert!(recording.unwrap().failed_gate().is_some(), "case {case}");
    }
}

#[test]
fn a_steps_output_names_all_that_its_group_shares() {
    let honest = HONEST.proof().header;
    let limbs = honest.boundaries.len() / 3;
    let bytes = bytes_of(1);
    let output = |change: &dyn Fn(&mut Header, &mut Seed)| {
        let (mut header, mut seed) = (honest.clone(), HONEST.seed);
        change(&mut header, &mut seed);
        let parts = [Part::Groups(1, Some(&bytes))];
        let recording = record_step(Tape::default(), (&header, &seed), 1, &parts);
        *recording.unwrap().output()
    };
    let outputs = BTreeSet::from([
        output(&|_, _| ()),
        output(&|_, seed| seed.0[0] ^= 1),
        output(&|header, _| header.ids[0] ^= 1),
        output(&|header, _| header.roots[1][0] ^= 1),
        output(&|header, _| header.boundaries[limbs - 1] += ONE),
        output(&|header, _| header.boundaries[limbs] += ONE),
    ]);
    assert_eq!(outputs.len(), 6);
}

#[test]
#[ignore = "slow"]
fn a_join_needs_proofs_of_its_own_groups_with_its_own_claim() {
    let header = HONEST.proof().header;
    let prove_group = |header: &Header, group| {
        let recording = record_group(Tape::default(), header, group, &bytes_of(group));
        prove::<Blake2s, _>(backend(), recording.unwrap()).unwrap()
    };
    let [first, second] = [1, 2].map(|group| prove_group(&header, group));
    let (keys, outer) = ([&first.key, &second.key], [0, 3].map(bytes_of));
    let join = |is_root: bool, proofs: [Option<&[u8]>; 2]| {
        let [a, b] = [0, 1].map(|i| Part::Proof(1, keys[i], proofs[i]));
        let [before, after] = [0, 1].map(|i| Part::Groups(1, Some(&outer[i])));
        let shared = (&header, &HONEST.seed);
        match is_root {
            true => record_step(Tape::default(), shared, 0, &[before, a, b, after]),
            false => record_step(Tape::default(), shared, 1, &[a, b]),
        }
    };
    let proofs = [&first, &second].map(|proof| Some(&proof.bytes[..]));
    let root = join(true, proofs).unwrap();
    assert_eq!((root.failed_gate(), root.unchecked_hints()), (None, 0));
    assert_eq!(*root.output(), Statement::of(&header).claim());
    let inner = join(false, proofs).unwrap();
    assert_eq!(inner.failed_gate(), None);
    assert!(join(false, [None; 2]).unwrap().has_same_gates(&inner));

    // A group of layers reads no id, so it has a valid step for any claim.
    let mut other_text = header.clone();
    other_text.ids[0] ^= 1;
    let for_other_text = prove_group(&other_text, 2);
    assert_eq!(for_other_text.key, second.key);
    let mut damaged = second.bytes.clone();
    *damaged.last_mut().unwrap() ^= 1;
    // Another claim gives other queries, so the proof's multiproofs may not even parse.
    for forged in [&for_other_text.bytes, &damaged] {
        let recording = join(false, [proofs[0], Some(forged)]);
        assert!(recording.is_none_or(|recording| recording.failed_gate().is_some()));
    }
}
