//! End-to-end proofs of toy int16 decoders, covering every model option, batches, both backends and
//! different thread counts. Also checks that the prover refuses a completion that the model does
//! not generate.

use super::toys::{SEQUENCE_LENGTHS, input, toys};
use crate::common::{assert_false_completion_is_refused, assert_proof_is_deterministic};
use crate::decoder::fixture::ModelFixture;
use obelysk_model::toy;
use obelysk_protocol::transcript::Blake2s;
use obelysk_protocol::verifier::aggregate::LazyStatement;
use obelysk_protocol::verifier::mode::Mode;
use obelysk_shard::job::{self, CachedSegment};
use obelysk_shard::kernels::simd::Simd;
use obelysk_shard::local::{draw_seed, prove};
use obelysk_test_support::sample;

#[test]
#[ignore = "slow"]
fn proofs_verify_for_every_option_and_row_count() {
    let backend = Simd::default();
    for (index, toy) in sample(3, toys().into_iter().enumerate()) {
        let fixture = ModelFixture::<Blake2s, _>::new(&backend, toy::int16(&toy));
        let [one, three, five, block, seventy, several_blocks] = SEQUENCE_LENGTHS;
        // `segments_verify_for_every_number_of_rows` proves toys 1 and 2 at every row count.
        if !matches!(index, 1 | 2) {
            for lengths in sample(1, [one, three, five, block, several_blocks]) {
                fixture.prove_and_verify(&backend, &input(&fixture.model, lengths, toy.seed));
            }
        }
        let input = input(&fixture.model, seventy, toy.seed);
        let forked_proof = fixture.prove_and_verify(&backend, &input);
        for mode in sample(1, [Mode::Sequential, Mode::Aggregated]) {
            assert!(
                fixture.prove_and_verify_in(&backend, &input, mode) != forked_proof,
                "{mode:?}"
            );
        }
    }
}

#[test]
fn both_backends_and_any_number_of_threads_write_the_same_proof() {
    for (toy, lengths) in sample(
        1,
        [
            (toys()[1], SEQUENCE_LENGTHS[2]),
            (toys()[2], SEQUENCE_LENGTHS[1]),
        ],
    ) {
        let model = toy::int16(&toy);
        let input = input(&model, lengths, toy.seed);
        assert_proof_is_deterministic(&model, &input, &format!("{toy:?}"));
    }
}

#[test]
fn prover_refuses_a_completion_the_model_does_not_generate() {
    let model = toy::int16(&toys()[0]);
    let input = input(&model, SEQUENCE_LENGTHS[2], 0);
    assert_false_completion_is_refused(model, input, 4);
}

#[test]
fn compacted_and_restored_segment_gives_the_same_proof() {
    let backend = Simd::default();
    let fixture = ModelFixture::<Blake2s, _>::new(&backend, toy::int16(&toys()[2]));
    let input = input(&fixture.model, SEQUENCE_LENGTHS[4], 2);
    let (proof, _) = prove(&backend, &fixture.loaded, &input).unwrap();
    let statement =
        LazyStatement::new::<Blake2s>(&fixture.registered, input, Mode::Forked as u8).unwrap();
    let (seed, _) = draw_seed::<Blake2s, _>(
        &backend,
        &fixture.registered,
        &statement,
        &proof.header.roots,
    );
    let hidden_state = job::commit(&backend, &fixture.loaded, &statement.input, 0, &[])
        .unwrap()
        .hidden()
        .unwrap();
    let committed = CachedSegment::Ready(
        job::commit(
            &backend,
            &fixture.loaded,
            &statement.input,
            1,
            &hidden_state,
        )
        .unwrap(),
    );
    let ready_bytes = committed.bytes();
    let compacted = committed.compacted(&backend);
    assert!(
        matches!(compacted, CachedSegment::Resting(_)) && compacted.bytes() < ready_bytes / 2,
        "{} of {ready_bytes}",
        compacted.bytes()
    );
    let committed = compacted.restore(&backend).unwrap();
    let claims = job::prove(&backend, &fixture.loaded, &statement, &seed, 1, &committed).unwrap();
    let opening = job::open_claims(
        &backend,
        &fixture.loaded,
        &statement,
        &seed,
        1,
        &committed,
        &claims,
    )
    .unwrap();
    assert!(claims.proof == proof.segments[1].claims && opening == proof.segments[1].opening);
}
