//! Records the verifier on stored proofs, and compares its gates with the verifier that computes.

mod gadgets;
mod padded;

use super::statement::{SpanWires, StatementWires, sampled_prompts};
use super::*;
use crate::compressed::Statement;
use obelysk_protocol::circuit::descriptor::SECOND_TYPE_OFFSET;
use obelysk_protocol::circuit::segment::PublicColumn;
use obelysk_protocol::circuit::{PublicInput, Sampling};
use obelysk_protocol::field::mle::mle_eval_ints;
use obelysk_protocol::field::{QM31, eq_at_index, lt_mle};
use obelysk_protocol::transcript::{Blake2s, Machine, Seed};
use obelysk_protocol::verifier::aggregate::LazyStatement;
use obelysk_protocol::verifier::bytes::Reader;
use obelysk_protocol::verifier::proof::Header;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_protocol::verifier::statement_data::StatementData;
use obelysk_test_support::{SplitMix64, sample};
use std::fs;
use std::path::Path;

const CLASSIFIER: &str = "classifier-1/proof.obk";
const SAMPLED: &str = "reference-1/short-batch/sampled.obk";
const LLAMA: &str = "reference-1/llama/greedy.obk";

struct Stored {
    registered: Registered,
    header: Header,
    body: Vec<u8>,
}

#[expect(clippy::disallowed_methods, reason = "only the tests read files")]
fn stored(name: &str) -> Stored {
    let path = Path::new("../../tests/golden").join(name);
    let bytes = fs::read(&path).unwrap();
    let reader = &mut Reader::new(&bytes);
    let registration = fs::read(path.with_file_name("registered.obr")).unwrap();
    Stored {
        registered: Registered::read(&registration).unwrap(),
        header: Header::read(reader).unwrap(),
        body: reader.rest().to_vec(),
    }
}

impl Stored {
    /// Records all groups in one step: with the proof, or as for a key.
    fn record(&self, has_proof: bool) -> Result<Recording, GateError> {
        let model = &self.registered;
        let verifier = RecordedVerifier::new(model, &self.header.input(), self.header.mode)?;
        let blank = verifier.blank_header();
        let header = if has_proof { &self.header } else { &blank };
        let part = Part::Groups(verifier.group_count(), has_proof.then_some(&self.body));
        let step = verifier.record(Tape::default(), header, &Seed([0; 32]), 0, &[part])?;
        Ok(step.recording)
    }
}

fn check_accepted(name: &str) {
    let stored = stored(name);
    let recording = stored.record(true).unwrap();
    assert_eq!(recording.failed_gate(), None, "{name}");
    assert_eq!(*recording.output(), Statement::of(&stored.header).claim());
    let blank = stored.record(false).unwrap();
    assert!(blank.has_same_gates(&recording), "{name}");
    assert!(blank.failed_gate().is_some(), "{name}");
}

#[test]
fn a_valid_proof_satisfies_the_gates_that_its_lengths_give() {
    check_accepted(CLASSIFIER);
    check_accepted("reference-1/short-gpt2/greedy.obk");
    let others = [
        LLAMA,
        "reference-1/gpt2/greedy.obk",
        "reference-1/lean/greedy.obk",
        "reference-1/short-features/greedy.obk",
        "reference-1/slices/one-row-mode-0.obk",
        "reference-2/experts/greedy.obk",
    ];
    sample(1, others).into_iter().for_each(check_accepted);
}

#[test]
fn the_noise_of_a_sampled_batch_follows_from_the_prompts_on_wires() {
    check_accepted(SAMPLED);
    let honest = stored(SAMPLED);
    let model = &honest.registered;
    let input = honest.header.input();
    let verifier = RecordedVerifier::new(model, &input, honest.header.mode).unwrap();
    let head = honest.registered.segments(&input).count() - 1;
    let statement = LazyStatement::new::<Blake2s>(model, input.clone(), honest.header.mode);
    let circuit = statement.unwrap().segment_circuit(model, head).unwrap();
    let point: Vec<_> = (0..32)
        .map(|k| QM31::from_u32_unchecked(k, 3, k * k, 7))
        .collect();
    // Only a change in the prompt of a sampled answer changes any noise.
    let keeps_noise = |changed_position: Option<usize>| {
        let mut ids = input.clone();
        changed_position.inspect(|&position| ids.ids[position] ^= 1);
        let recording = Tracer::record(Tape::default(), |tracer| {
            let span = SpanWires {
                wires: &StatementWires::new(tracer, &model.descriptor, &ids),
                token_use: verifier.token_use(&(head..head + 1))?,
                head: None,
            };
            for (index, column) in circuit.public.iter().enumerate() {
                let PublicColumn::Noise(noise) = column else {
                    continue;
                };
                let point = &point[..noise.log_channels];
                let hints: Vec<_> = point.iter().map(|&value| tracer.hint(value)).collect();
                for row in 0..noise.rows.len() {
                    let recorded = span.noise(index, row, &hints);
                    assert_eq!(recorded.is_some(), noise.row(row).is_some());
                    if let Some((recorded, mut values)) = recorded.zip(noise.row(row)) {
                        values.resize(1 << noise.log_channels, 0);
                        tracer.require(recorded, mle_eval_ints::<QM31>(&values, point).into());
                    }
                }
            }
            Ok(tracer.constant_digest(&[0; 32]))
        });
        recording.unwrap().failed_gate().is_none()
    };
    assert!(keeps_noise(None));
    let prompts = sampled_prompts(&input);
    assert!(!prompts.is_empty());
    for prompt in prompts {
        assert!(!keeps_noise(Some(prompt.start)) && !keeps_noise(Some(prompt.end - 1)));
        assert!(keeps_noise(Some(prompt.end)));
    }
}

#[test]
fn a_sampled_proof_fails_the_gates_of_another_seed_or_temperature_and_those_of_a_greedy_answer() {
    let changes: [fn(&mut Option<Sampling>); 3] = [
        |sampling| sampling.iter_mut().for_each(|it| it.seed ^= 1),
        |sampling| sampling.iter_mut().for_each(|it| it.temperature -= 1),
        |sampling| *sampling = None,
    ];
    for change in changes {
        let mut forged = stored(SAMPLED);
        (forged.header.sequences.iter_mut()).for_each(|it| change(&mut it.sampling));
        assert!(
            !forged
                .record(true)
                .is_ok_and(|it| it.failed_gate().is_none())
        );
    }
}

#[test]
#[ignore = "long: a text in two passes has millions of gates"]
fn a_valid_proof_with_passes_satisfies_the_gates() {
    check_accepted("reference-1/passes/greedy.obk");
}

#[test]
fn statements_without_gates_are_refused() {
    for (name, reason) in [
        ("reference-1/features/greedy.obk", "with layer groups"),
        ("reference-1/stretched/mode-1.obk", "about 101 bits"),
        ("reference-2/lists/format-2.obk", "without token lists"),
    ] {
        let error = stored(name).record(true).unwrap_err().to_string();
        assert!(error.contains(reason), "{name}: {error}");
    }
}

/// Returns whether the gates accept these ids and this output as a statement, with their digest.
fn is_accepted(registered: &Registered, input: &PublicInput) -> bool {
    let statement = Statement::of(&Header {
        ids: input.ids.clone(),
        output: input.output.clone(),
        ..stored(CLASSIFIER).header
    });
    let recording = Tracer::record(Tape::default(), |tracer| {
        Ok(StatementWires::new(tracer, &registered.descriptor, input).digest(tracer, &statement))
    });
    let recording = recording.unwrap();
    recording.failed_gate().is_none() && *recording.output() == statement.claim()
}

#[test]
fn only_ids_of_the_vocabulary_and_small_outputs_are_statements() {
    for name in [CLASSIFIER, LLAMA] {
        let registered = stored(name).registered;
        let vocab = registered.descriptor.vocab();
        let tokens = [0, vocab - 1, vocab, vocab.next_power_of_two(), 1 << 31];
        for id in tokens.into_iter().flat_map(|t| [t, t + SECOND_TYPE_OFFSET]) {
            let verdict = is_accepted(&registered, &PublicInput::text(vec![1, id]));
            assert_eq!(verdict, registered.descriptor.accepts_id(id), "{name} {id}");
        }
    }
    let registered = stored(CLASSIFIER).registered;
    let limit = 1 << 29;
    for value in [
        0,
        -1,
        limit - 1,
        limit,
        -limit,
        -limit - 1,
        1 << 32,
        i64::MIN,
    ] {
        let input = PublicInput {
            output: vec![value],
            ..PublicInput::text(vec![1])
        };
        let fits = (-limit..limit).contains(&value);
        assert_eq!(is_accepted(&registered, &input), fits, "{value}");
    }
}

/// Requires that the wires give each entry and threshold the value that it has in the circuit of `input`.
/// Returns how many of each were on wires.
fn compare_with_circuit(stored: &Stored, input: PublicInput, segment: usize) -> [usize; 2] {
    let model = &stored.registered;
    let mode = stored.header.mode;
    let verifier = RecordedVerifier::new(model, &input, mode).unwrap();
    let circuit_of = |input: &PublicInput| {
        let statement = LazyStatement::new::<Blake2s>(model, input.clone(), mode).unwrap();
        statement.segment_circuit(model, segment).unwrap()
    };
    let circuit = circuit_of(&input);
    let blank = circuit_of(&verifier.blank_header().input());
    let point: Vec<_> = (0..32)
        .map(|k| QM31::from_u32_unchecked(k + 2, 3, k * k, 7))
        .collect();
    let mut counts = [0; 2];
    let recording = Tracer::record(Tape::default(), |tracer| {
        let span = SpanWires {
            head: None,
            wires: &StatementWires::new(tracer, &model.descriptor, &input),
            token_use: verifier.token_use(&(segment..segment + 1))?,
        };
        let hints: Vec<_> = point.iter().map(|&value| tracer.hint(value)).collect();
        for (index, selection) in circuit.selections.iter().enumerate() {
            let vars = selection.vars;
            for (entry, &(row, k)) in selection.entries.iter().enumerate() {
                let blank_entry = blank.selections[index].entries[entry];
                let Some(weight) = span.selected(index, entry, &hints[..vars]) else {
                    assert_eq!(blank_entry, (row, k));
                    continue;
                };
                assert_eq!(blank_entry.0, row);
                tracer.require(weight, eq_at_index(k as usize, &point[..vars]).into());
                counts[0] += 1;
            }
        }
        for (index, column) in circuit.public.iter().enumerate() {
            let &PublicColumn::Below { log_channels, .. } = column else {
                continue;
            };
            let thresholds = |column: &PublicColumn| match column {
                PublicColumn::Below { thresholds, .. } => thresholds.clone(),
                _ => panic!("the blank circuit has other columns"),
            };
            for (row, &threshold) in thresholds(column).iter().enumerate() {
                let Some(value) = span.below(index, row, &hints[..log_channels]) else {
                    assert_eq!(thresholds(&blank.public[index])[row], threshold);
                    continue;
                };
                let expected = lt_mle(threshold as usize, &point[..log_channels]);
                tracer.require(value, expected.into());
                counts[1] += 1;
            }
        }
        Ok(tracer.constant_digest(&[0; 32]))
    });
    assert_eq!(recording.unwrap().failed_gate(), None);
    counts
}

#[test]
fn ids_on_wires_select_what_the_circuit_of_their_text_selects() {
    let mut random = SplitMix64::new(3);
    for name in [CLASSIFIER, LLAMA, "reference-1/short-gpt2/greedy.obk"] {
        let stored = stored(name);
        let descriptor = &stored.registered.descriptor;
        let vocab = descriptor.vocab();
        let answer: u32 = stored.header.sequences.iter().map(|s| s.completion).sum();
        // Every id is the last token once.
        for last in sample(8, 0..vocab) {
            let mut input = stored.header.input();
            for id in &mut input.ids {
                let token_type = random.below(if name == CLASSIFIER { 2 } else { 1 }) as u32;
                *id = random.below(vocab.into()) as u32 + token_type * SECOND_TYPE_OFFSET;
            }
            *input.ids.last_mut().unwrap() = last;
            let head = stored.registered.segments(&input).count() - 1;
            let [entries, _] = compare_with_circuit(&stored, input.clone(), 0);
            assert!(entries >= input.tokens(), "{name}");
            let [targets, thresholds] = compare_with_circuit(&stored, input, head);
            assert_eq!(targets, answer as usize, "{name}");
            // The vocabulary has several blocks.
            assert!(thresholds >= 2 * targets, "{name}");
        }
    }
}
