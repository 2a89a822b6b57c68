//! Tests the forecast of the calldata and transactions that a Starknet verification session needs,
//! against the sessions of real proofs and for large models that are not registered.
//!
//! A program is a segment's circuit, encoded as felts. `MAX_CARRIED` is the size in felts of the
//! largest transaction that a paymaster can also submit.

use crate::programs::{greedy_shape, weightless_registration};
use crate::proofs::shared_proof;
use obelysk_chain::calls::{MAX_CARRIED, invoke_felts, session_calls_with_limit, shape_of};
use obelysk_chain::{Felt, programs, session};
use obelysk_model::preset::named;
use obelysk_model::validate::outline;
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::verifier::proof::Proof;
use obelysk_protocol::verifier::registered::{Registered, SecurityParams};
use obelysk_starknet::forecast::{CHAIN_RATE, Forecast, typical_positions};
use obelysk_test_support::sample;

/// Asserts that, given the proof's own query positions, the forecast predicts the exact length of
/// every call. Returns whether a tree was split across calls.
pub fn check_forecast(model: &Registered, proof: &Proof) -> bool {
    let proof_session = session(model, proof).unwrap();
    let calls =
        session_calls_with_limit(model, proof, &proof_session, Felt::ONE, MAX_CARRIED).unwrap();
    let transactions = calls.transactions(MAX_CARRIED).unwrap();
    let calls = &calls.calls;
    let positions = &proof_session.openings[0].shape.positions;
    let forecast = Forecast::from_programs(
        model,
        &shape_of(&proof.header),
        &proof_session.programs,
        positions,
        MAX_CARRIED,
    )
    .unwrap();
    let lengths: Vec<usize> = forecast.calls.iter().map(|(_, felts)| *felts).collect();
    assert_eq!(
        lengths,
        calls
            .iter()
            .map(|call| call.calldata.len())
            .collect::<Vec<_>>()
    );
    assert_eq!(
        (forecast.transactions(), forecast.felts()),
        (
            transactions.len(),
            transactions.into_iter().map(invoke_felts).sum()
        )
    );
    calls.iter().any(|call| call.label.contains("a part"))
}

#[test]
fn forecast_matches_a_real_session() {
    let (model, proof) = shared_proof();
    check_forecast(model, proof);
}

/// All calls fit in a transaction once the constant lists are sent separately. The forecast uses
/// only the models' shapes, and reuses the first layer's program for every layer.
#[test]
fn calls_of_published_decoders_fit_in_transactions() {
    for name in sample(1, ["llama3-8b", "qwen3-14b"]) {
        let preset = named(name).unwrap();
        let Descriptor::Int8(mut decoder) = outline(&preset) else {
            panic!("{name} is a decoder")
        };
        decoder.blowup_log = CHAIN_RATE;
        let model = Registered {
            security: SecurityParams::standard(CHAIN_RATE),
            ..weightless_registration(Descriptor::Int8(decoder))
        };
        let shape = greedy_shape(&[(7, 13)]);
        let mut all_programs = programs(&model, &shape).unwrap();
        all_programs.splice(1..2, vec![all_programs[1].clone(); preset.layers as usize]);
        let forecast = Forecast::from_programs(
            &model,
            &shape,
            &all_programs,
            &typical_positions(&model.opening()),
            MAX_CARRIED,
        )
        .unwrap();
        println!(
            "{name}: {} felts in {} transactions, {:?}",
            forecast.felts(),
            forecast.transactions(),
            forecast.parts
        );
        println!(
            "{name}: {} L2 gas; above the gas limit of a transaction: {:?}",
            forecast.l2_gas(),
            forecast.call_over_gas_limit()
        );
        let oversized = forecast.oversized();
        assert!(oversized.is_empty(), "{name}: {oversized:?}");
    }
}
