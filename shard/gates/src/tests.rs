//! Proves gate circuits, honestly and with provers that cheat in one step each.

use super::*;
use obelysk_gates::gate::Gate;
use obelysk_gates::tape::Sections;
use obelysk_gates::trace::record_join_of_sections;
use obelysk_gates::{Tape, Wire, verify};
use obelysk_protocol::field::{FieldExpOps, P, QM31, signed, signed_ext};
use obelysk_protocol::transcript::{Blake2s, Poseidon252, Transcript};
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::plan::{item_count, plan};
use obelysk_protocol::verifier::points::Points;
use obelysk_protocol::verifier::segment::{
    ClaimsProof, collect_plan_input, extend_rho, open_fork, verify as verify_claims,
};
use obelysk_shard::kernels::simd::Simd;
use obelysk_shard::prover::{final_sumcheck, logup, product};

const ELEMENT: QM31 = QM31::from_u32_unchecked(3, P - 1, 0, 70_000);

/// The hints of a computation that uses every gate, in each of its directions.
#[derive(Clone, Copy)]
struct Hints {
    inverse: QM31,
    byte: QM31,
    coordinate: QM31,
    word_below_p: u32,
}

fn valid_hints() -> Hints {
    Hints {
        inverse: ELEMENT.inverse(),
        byte: signed_ext(255),
        coordinate: signed_ext(-1),
        word_below_p: P - 1,
    }
}

fn record(hints: Hints, coefficient: i64) -> Recording {
    let mut tape = Tape::default();
    let [element, inverse, byte, coordinate] =
        [ELEMENT, hints.inverse, hints.byte, hints.coordinate].map(|hint| tape.hint(hint));
    tape.check_product(element, inverse, Wire::ONE);
    let word = tape.hint_word(hints.word_below_p);
    let decoded = tape.decode(word);
    let [a, b, c, _] = tape.bytes(word);
    let mut message = vec![tape.join_bytes([byte, a, b, c])];
    let joined = tape.join_coordinates([coordinate, decoded, a, b]);
    let result = tape.mul_add(joined, element, signed(coefficient), inverse);
    message.extend(tape.coordinates(result).map(|wire| tape.encode(wire)));
    let digest = tape.hash(&message);
    tape.finish(digest).unwrap()
}

fn honest() -> Recording {
    record(valid_hints(), 5)
}

/// A prover whose parts a test can replace.
struct Forger {
    circuit: GateCircuit,
    key: Key,
    output: Digest,
    witness: Vec<Vec<M31>>,
    /// The witness that it commits to, if that differs from the one in the sumchecks.
    committed_witness: Option<Vec<Vec<M31>>>,
    fixed: Vec<Vec<M31>>,
    committed_fixed: Vec<Vec<M31>>,
}

impl Forger {
    /// Prepares to pass this recording off as one of the honest computation.
    fn new(recording: &Recording) -> Self {
        Self {
            circuit: GateCircuit::new(recording.shape(), recording.output()),
            key: derive_key::<Blake2s, _>(&Simd::default(), &honest()),
            output: *recording.output(),
            witness: columns::witness(recording),
            committed_witness: None,
            fixed: columns::fixed(recording),
            committed_fixed: columns::fixed(&honest()),
        }
    }

    fn verdict(self) -> Result<(), GateError> {
        let cpu = Simd::default();
        let layouts = self.circuit.stacks();
        let commit =
            |i: usize, columns| Stack::commit::<Blake2s>(&cpu, &self.circuit, &layouts[i], columns);
        let mut witness = commit(0, self.witness);
        if let Some(columns) = self.committed_witness {
            witness.commitment = commit(0, columns).commitment;
        }
        let mut fixed = commit(1, self.fixed);
        fixed.commitment = commit(1, self.committed_fixed).commitment;
        let proof = prove_stacks::<Blake2s, _>(
            &cpu,
            &self.circuit,
            &self.key,
            &self.output,
            witness,
            fixed,
        );
        verify::<Blake2s>(&self.key, &self.output, &proof.unwrap())
    }

    /// Returns the verifier's step that rejects the proof.
    fn failed_step(self) -> &'static str {
        match self.verdict() {
            Ok(()) => "none",
            Err(GateError::Circuit(VerifyError::Lookups)) => "bus",
            Err(GateError::Circuit(VerifyError::FinalClaim(_))) => "final sumcheck",
            Err(GateError::Opening(_)) => "opening",
            Err(other) => panic!("{other}"),
        }
    }
}

fn check_round_trip<S: HashSuite>() {
    let cpu = Simd::default();
    let [recording, other] = [1, 2].map(|seed| workload::record(20, 1500, seed).unwrap());
    let output = *recording.output();
    let proof = prove::<S, _>(&cpu, recording).unwrap();
    let key = derive_key::<S, _>(&cpu, &other);
    verify::<S>(&key, &output, &proof.bytes).unwrap();
    assert!(verify::<S>(&key, other.output(), &proof.bytes).is_err());
}

#[test]
fn a_proof_verifies_under_a_key_that_was_derived_from_other_hints() {
    check_round_trip::<Blake2s>();
}

#[test]
#[ignore = "long: Poseidon is slow to commit and to grind with"]
fn a_proof_with_poseidon_verifies() {
    check_round_trip::<Poseidon252>();
}

#[test]
fn the_bytes_do_not_depend_on_the_threads() {
    let [one, three] = [1, 3].map(|threads| {
        let pool = rayon::ThreadPoolBuilder::new()
            .num_threads(threads)
            .build()
            .unwrap();
        pool.install(|| prove::<Blake2s, _>(&Simd::default(), honest()).unwrap())
    });
    assert!(one == three);
}

#[test]
fn false_hints_are_refused_and_cannot_be_forced() {
    let valid = valid_hints();
    assert_eq!(Forger::new(&honest()).failed_step(), "none");
    for (hints, gate, step) in [
        (
            Hints {
                inverse: ELEMENT,
                ..valid
            },
            Gate::MulAdd,
            "final sumcheck",
        ),
        (
            Hints {
                byte: signed_ext(256),
                ..valid
            },
            Gate::Bytes,
            "bus",
        ),
        (
            Hints {
                coordinate: ELEMENT,
                ..valid
            },
            Gate::Coordinates,
            "bus",
        ),
        (
            Hints {
                word_below_p: P,
                ..valid
            },
            Gate::Encode,
            "final sumcheck",
        ),
        (
            Hints {
                word_below_p: P + 1,
                ..valid
            },
            Gate::Encode,
            "bus",
        ),
    ] {
        let recording = record(hints, 5);
        assert_eq!(Forger::new(&recording).failed_step(), step, "{gate:?}");
        let refused = prove::<Blake2s, _>(&Simd::default(), recording);
        assert!(matches!(refused, Err(GateError::Unsatisfied(found)) if found == gate));
    }
}

#[test]
fn another_output_unbalances_the_bus() {
    let mut forger = Forger::new(&honest());
    forger.output[31] ^= 0x80;
    forger.circuit = GateCircuit::new(honest().shape(), &forger.output);
    assert_eq!(forger.failed_step(), "bus");
}

#[test]
fn another_computation_does_not_open_against_the_key() {
    assert_eq!(
        Forger::new(&record(valid_hints(), 6)).failed_step(),
        "opening"
    );

    // This prover opens a tree of its own.
    let mut forger = Forger::new(&record(valid_hints(), 6));
    forger.committed_fixed.clone_from(&forger.fixed);
    assert_eq!(forger.failed_step(), "opening");
}

#[test]
fn a_false_byte_table_does_not_open_against_the_key() {
    let mut forger = Forger::new(&honest());
    let is_unused = |&row: &usize| {
        let mut numerators = forger.witness.iter().filter_map(|column| column.get(row));
        numerators.all(|numerator| numerator.0 == 0)
    };
    let row = (1000..1 << 16).find(is_unused).unwrap();
    forger.fixed.last_mut().unwrap()[row] += signed(1);
    assert_eq!(forger.failed_step(), "opening");
}

#[test]
fn the_bus_cannot_be_balanced_with_other_numerators_than_the_columns() {
    let cpu = Simd::default();
    let Forger {
        circuit,
        witness,
        fixed,
        ..
    } = Forger::new(&honest());
    let input = circuit.segment_input();
    let circuit = input.circuit;
    let mut columns = [witness, fixed].concat();
    let upload = |columns: &[Vec<M31>]| Vec::from_iter(columns.iter().map(|it| cpu.column(it)));

    let start = || Transcript::<Blake2s>::new("test");
    let mut transcript = start();
    let challenges = open_fork(&mut transcript, &input);
    let (layers, leaf) = logup::prove(
        &mut transcript,
        &cpu,
        circuit,
        &upload(&columns),
        challenges,
    );
    let mut points = Points {
        rho: extend_rho(&mut transcript, circuit, leaf.point.clone()),
        kappa: Vec::new(),
        boundary_in: Vec::new(),
        boundary_out: Vec::new(),
    };
    let (product, _) = product::prove(
        &mut transcript,
        &cpu,
        circuit,
        &mut points,
        &[],
        Weights::Rows(&[]),
    )
    .unwrap();
    let lambda = transcript.draw_with_degree("final.lambda", item_count(circuit));
    let plan_input = collect_plan_input(challenges, lambda, &leaf, &input, &[], &product);
    let plan = plan(circuit, &points, &plan_input).unwrap();
    let verdict = |columns: &[Vec<M31>]| {
        let grinder = BackendGrinder::new(&cpu);
        let (last, _) = final_sumcheck::prove(
            &mut transcript.clone(),
            &cpu,
            circuit,
            &plan,
            &upload(columns),
            input.shape,
            &grinder,
        );
        let claims = ClaimsProof {
            logup: layers.clone(),
            tables: Vec::new(),
            product: product.clone(),
            last,
        };
        verify_claims(&mut start(), &input, &claims)
    };
    verdict(&columns).unwrap();
    let numerator = circuit
        .lookups
        .iter()
        .find_map(|lookup| circuit.witness_index(lookup.masked?));
    columns[numerator.unwrap()][0] += signed(1);
    assert!(matches!(verdict(&columns), Err(VerifyError::FinalClaim(_))));
}

#[test]
fn a_witness_cannot_change_after_its_commitment() {
    let mut forger = Forger::new(&honest());
    let mut committed = forger.witness.clone();
    committed[0][0] += signed(1);
    forger.committed_witness = Some(committed);
    assert_eq!(forger.failed_step(), "opening");
}

#[test]
fn damaged_bytes_are_rejected() {
    let output = *honest().output();
    let GateProof { key, mut bytes } = prove::<Blake2s, _>(&Simd::default(), honest()).unwrap();
    let is_accepted = |bytes: &[u8]| verify::<Blake2s>(&key, &output, bytes).is_ok();
    assert!(is_accepted(&bytes) && !is_accepted(&[&bytes[..], &[0]].concat()));
    for position in (0..bytes.len()).step_by(1999).chain([bytes.len() - 1]) {
        assert!(!is_accepted(&bytes[..position]), "{position}");
        bytes[position] ^= 1;
        assert!(!is_accepted(&bytes), "{position}");
        bytes[position] ^= 1;
    }
    // The bus's nonce follows the root of the witness.
    bytes[32] ^= 1;
    let error = verify::<Blake2s>(&key, &output, &bytes).unwrap_err();
    assert!(
        error.to_string().contains("the challenges of the bus"),
        "{error}"
    );
}

/// Returns the two sections of a computation that hashes some noise.
fn sampling_sections(input: u32) -> Sections {
    let mut tape = Tape::default();
    let mut words = [input, 1, 2, 3].map(|value| tape.hint_word(value));
    let mut message = Vec::new();
    for _ in 0..20 {
        words = tape.philox(words, [words[0], words[3]]);
        let noise = words.map(|word| tape.gumbel(word, 700_000));
        message.extend(noise.map(|wire| tape.encode(wire)));
    }
    let digest = tape.hash(&message);
    // The first section ends within a compression.
    let sections = tape.divide(digest, 30_000).unwrap();
    assert_eq!(sections.division().count(), 2);
    sections
}

#[test]
#[ignore = "slow"]
fn sections_with_sampling_gates_are_joined_only_if_they_agree_about_their_link() {
    let prove_section = |input, section| {
        let recording = sampling_sections(input).record(section).unwrap();
        prove::<Blake2s, _>(&Simd::default(), recording).unwrap()
    };
    let division = sampling_sections(7).division();
    let [first, second] = [0, 1].map(|section| prove_section(7, section));
    verify::<Blake2s>(&first.key, &division.output(&(0..1)), &first.bytes).unwrap();
    let join = |division, second_proof: &[u8]| {
        let children = [
            (0..1, &first.key, Some(&first.bytes[..])),
            (1..2, &second.key, Some(second_proof)),
        ];
        let recording = record_join_of_sections(Tape::default(), division, children);
        recording.ok().filter(|it| it.failed_gate().is_none())
    };
    let joined = join(&division, &second.bytes).unwrap();
    assert_eq!(joined.unchecked_hints(), 0);
    assert_eq!(*joined.output(), division.output(&(0..2)));

    // This section is valid too, but continues another computation.
    let other = prove_section(8, 1);
    let other_division = sampling_sections(8).division();
    assert_eq!(other.key, second.key);
    assert!(join(&division, &other.bytes).is_none());
    assert!(join(&other_division, &other.bytes).is_none());
}

#[test]
fn false_noise_and_a_false_gumbel_table_are_rejected() {
    let recording = sampling_sections(7).record(0).unwrap();
    let forger = || Forger {
        key: derive_key::<Blake2s, _>(&Simd::default(), &recording),
        committed_fixed: columns::fixed(&recording),
        ..Forger::new(&recording)
    };
    // The noise is the last cell of the last block. The numerators follow it.
    let mut false_noise = forger();
    let noise = false_noise.witness.len() - recording.shape().table().0.len() - 2;
    false_noise.witness[noise][0] += signed(1);
    assert_eq!(false_noise.failed_step(), "bus");

    let mut false_table = forger();
    false_table.fixed.last_mut().unwrap()[60_000] += signed(1);
    assert_eq!(false_table.failed_step(), "opening");
}
