//! Tests the verifier of compressed proofs with stored wraps. It rejects a change to each kind of
//! argument, and records an honest claim only under its own key.

use crate::fixture::VerifierFixture;
use crate::int16::{assert_rejected, calls_to, list_range, single_step, tampered_call};
use crate::joint::golden_folder;
use crate::proxy::Proxy;
use obelysk_chain::{HALVES, NONCES};
use obelysk_gates::circuit::{GateCircuit, words_of};
use obelysk_gates::compressed::{CompressedProof, WRAP_KEY, WrappedProof};
use obelysk_gates::verifier::BUS_GRINDING_BITS;
use obelysk_protocol::field::ONE;
use obelysk_protocol::transcript::{Blake2s, Poseidon252, domain};
use obelysk_protocol::verifier::{logup, sumcheck};
use obelysk_starknet::Felt;
use obelysk_starknet::chain::{Chain, Network};
use obelysk_starknet::fee::MAX_L2_GAS;
use obelysk_starknet::session::estimate;
use obelysk_starknet::submit::Submission;
use obelysk_starknet::submit::compressed::estimate_gas;
use obelysk_starknet::transaction::Call;
use serde_json::json;
use std::slice::from_ref;

fn stored(name: &str) -> WrappedProof {
    let read = |extension| {
        std::fs::read(
            golden_folder("../golden/compressed-1")
                .join(name)
                .with_extension(extension),
        )
        .unwrap()
    };
    WrappedProof::new(CompressedProof::read(&read("obk")).unwrap(), read("wrap")).unwrap()
}

async fn start(test: &str) -> Option<VerifierFixture> {
    VerifierFixture::with_class(test, "compressed", &golden_folder("../golden/classifier-1")).await
}

fn submission(verifier: &VerifierFixture, proof: &WrappedProof) -> Submission {
    Submission::compressed(
        proof,
        verifier.contract,
        verifier.account.address(),
        Felt::ZERO,
    )
    .unwrap()
}

async fn is_verified(verifier: &VerifierFixture, key: Felt, claim: Felt) -> bool {
    let call = Call::new(verifier.contract, "is_verified", vec![key, claim]).unwrap();
    verifier.node.chain().call(&call).await.unwrap() == [Felt::ONE]
}

/// Returns the nonces of a prover who has added 1 to the last felt of the claims, which holds two columns'
/// values, and has then ground again.
fn nonces_after_a_false_column(proof: &WrappedProof) -> Vec<Felt> {
    let honest = proof.reduce().unwrap();
    let output = Blake2s::hash(
        domain::WRAP,
        [*proof.root(), proof.statement().claim()].as_flattened(),
    );
    let mut transcript =
        WRAP_KEY.transcript::<Poseidon252>(&words_of(&output), &proof.witness_root());
    assert!(transcript.accept_pow(BUS_GRINDING_BITS, honest.bus_nonce));
    transcript.absorb_felts("boundary.in", &[]);
    transcript.absorb_felts("boundary.out", &[]);
    transcript.draw("alpha");
    transcript.draw("beta");
    for layer in &honest.claims.logup {
        if !layer.rounds.is_empty() {
            transcript.draw("logup.mu");
        }
        for polynomial in &layer.rounds {
            sumcheck::round(&mut transcript, "logup.round", polynomial);
        }
        logup::absorb_mask(&mut transcript, &layer.mask);
    }
    transcript.draw_many("rho.extend", 0);
    transcript.absorb_felts("product.accumulators", &[]);
    transcript.draw("product.lambda");
    transcript.absorb_felts("product.claims", &[]);
    transcript.absorb_felts("product.weights", &[]);
    transcript.draw("final.lambda");

    let circuit = GateCircuit::new(WRAP_KEY.shape(), &output);
    let (last, params) = (&honest.claims.last, honest.params);
    let mut nonces = vec![honest.bus_nonce];
    for round in 0..params.h as usize + last.nonces.len() {
        if let Some(polynomial) = last.rounds.get(round) {
            transcript.absorb_felts("final.round", &polynomial.0);
        }
        let columns = circuit.whole().columns.iter().zip(&last.columns);
        let columns = columns.filter(|(column, _)| column.log_size == round);
        let mut values = Vec::from_iter(columns.map(|(_, &value)| value));
        if round == last.rounds.len() {
            *values.iter_mut().nth_back(1).unwrap() += ONE;
        }
        transcript.absorb_felts("final.columns", &values);
        if round >= params.h as usize {
            let nonce = (0..)
                .find(|&nonce| transcript.clone().accept_pow(params.g_fold, nonce))
                .unwrap();
            assert!(transcript.accept_pow(params.g_fold, nonce));
            nonces.push(nonce);
        }
        transcript.draw("final.r");
    }
    let mut felts = Vec::new();
    NONCES.put(&nonces, &mut felts);
    felts
}

async fn check_forged_openings(verifier: &VerifierFixture, proof: &WrappedProof, open: &Call) {
    let statement = list_range(open, 1);
    let nonces = list_range(open, statement.end + 1);
    let claims = list_range(open, nonces.end);
    let head = list_range(open, claims.end);
    for (place, reason) in [
        // The root, the context, the output, and the witness's root all come before the first nonce.
        (statement.start, "grinding"),
        (statement.start + 2, "grinding"),
        (statement.end - 1, "grinding"),
        (statement.end, "grinding"),
        (nonces.start, "grinding"),
        (claims.start, "logup layer"),
        (claims.start + 200, "logup layer"),
        (claims.end - 1, "grinding"),
        (head.start, "grinding"),
    ] {
        assert_rejected(verifier, &[tampered_call(open, place)], reason).await;
    }
    let mut false_column = tampered_call(open, claims.end - 1);
    false_column.data[nonces].copy_from_slice(&nonces_after_a_false_column(proof));
    assert_rejected(verifier, &[false_column], "final sumcheck").await;
    for (list, reason) in [
        (statement, "statement: surplus"),
        (claims, "calldata left over"),
        (head, "opening: surplus"),
    ] {
        let mut longer = tampered_call(open, list.start - 1);
        longer.data.insert(list.end, Felt::ZERO);
        assert_rejected(verifier, &[longer], reason).await;
    }
}

#[tokio::test]
async fn a_claim_is_recorded_only_after_its_whole_proof() {
    let Some(verifier) = &start("a_claim_is_recorded_only_after_its_whole_proof").await else {
        return;
    };
    let proof = stored("classifier");
    let submission = submission(verifier, &proof);
    let (key, claim) = (submission.model.key(), submission.model.claim());
    let open = &calls_to(&submission, "open")[0];
    let trees = calls_to(&submission, "open_trees");
    check_forged_openings(verifier, &proof, open).await;
    assert_rejected(verifier, &trees[..1], "opening: state").await;
    verifier.send("open", &single_step(from_ref(open))).await;
    assert_rejected(verifier, &trees[1..2], "opening: state").await;

    for (index, call) in trees.iter().enumerate() {
        assert_rejected(verifier, from_ref(open), "session: exists").await;
        let state = list_range(call, 3);
        // The first three arguments are the salt, the key and the claim.
        for place in [0, 1, 2, state.start, state.end - 1] {
            assert_rejected(verifier, &[tampered_call(call, place)], "opening: state").await;
        }
        let first_leaf = list_range(call, state.end + 2).start;
        assert_rejected(verifier, &[tampered_call(call, first_leaf)], "merkle root").await;
        assert!(!is_verified(verifier, key, claim).await);
        verifier
            .send(&format!("trees-{index}"), &single_step(from_ref(call)))
            .await;
    }
    assert!(is_verified(verifier, key, claim).await);
    assert!(!is_verified(verifier, key + Felt::ONE, claim).await);
    assert!(!is_verified(verifier, key, claim + Felt::ONE).await);
    assert_rejected(verifier, &trees[trees.len() - 1..], "opening: state").await;
}

/// Returns the gas with which `open` hashes a statement of this many ids. It then fails, for lack of a proof.
async fn hashing_gas(verifier: &VerifierFixture, ids: u64) -> u64 {
    let mut statement = Vec::new();
    HALVES.put(&[0, 0, 0, 0, 0, 0, 0, 0, 0, ids, 0], &mut statement);
    HALVES.put(&Vec::from_iter(0..ids), &mut statement);
    let rest = [0, 1, 0, 0, 0].map(Felt::from);
    let data = [&[Felt::ZERO, statement.len().into()][..], &statement, &rest].concat();
    let selector = Call::new(verifier.contract, "open", Vec::new())
        .unwrap()
        .selector;
    let call = [Felt::ONE, verifier.contract, selector, data.len().into()];
    let bound = |amount: u64| json!({ "max_amount": Felt::from(amount), "max_price_per_unit": "0x2540be400" });
    let transaction = json!({
        "type": "INVOKE", "version": "0x3", "sender_address": verifier.account.address(),
        "calldata": ([&call[..], &data].concat()), "signature": [], "tip": "0x0",
        "nonce": verifier.node.chain().nonce(verifier.account.address()).await.unwrap(),
        "resource_bounds": { "l1_gas": bound(0), "l1_data_gas": bound(1000), "l2_gas": bound(MAX_L2_GAS) },
        "paymaster_data": [], "account_deployment_data": [],
        "nonce_data_availability_mode": "L1", "fee_data_availability_mode": "L1",
    });
    let request = json!({ "block_id": "latest", "transactions": [transaction], "simulation_flags": ["SKIP_VALIDATE"] });
    let traces = verifier
        .node
        .request("starknet_simulateTransactions", request)
        .await
        .unwrap();
    let trace = &traces[0]["transaction_trace"];
    assert!(
        trace["execute_invocation"].to_string().contains("grinding"),
        "{trace}"
    );
    trace["execution_resources"]["l2_gas"].as_u64().unwrap()
}

#[tokio::test]
async fn one_contract_takes_each_model_in_three_transactions_for_the_estimated_gas() {
    let Some(verifier) = &start("one_contract_takes_each_model_in_three_transactions").await else {
        return;
    };
    let mut header = stored("classifier").statement().header().clone();
    let short = estimate_gas(&header).unwrap();
    header.ids.resize(header.ids.len() + 3000, 0);
    let forecast = estimate_gas(&header).unwrap() - short;
    let gas = hashing_gas(verifier, 3000).await - hashing_gas(verifier, 0).await;
    assert!(
        gas.abs_diff(forecast) * 20 < gas,
        "3,000 words: {gas} instead of {forecast}"
    );

    let proxy = Proxy::new(verifier.node.url()).await;
    proxy.intercept(|body| (body.len() > 500_000).then_some("413 Payload Too Large"));
    let limited = Chain::connect(&proxy.url, &Network::LOCAL).await.unwrap();
    for name in ["classifier", "grouped"] {
        let proof = stored(name);
        let steps = submission(verifier, &proof).steps;
        let measured = estimate(verifier.node.chain(), &verifier.account, &steps)
            .await
            .unwrap();
        assert_eq!(measured.len(), 3);
        let gas: u64 = measured.iter().map(|step| step.l2_gas).sum();
        let forecast = estimate_gas(proof.statement().header()).unwrap();
        assert!(
            gas.abs_diff(forecast) * 20 < gas,
            "{name}: {gas} instead of {forecast}"
        );

        // This node takes one transaction in a request, so the gas of the other two is projected.
        let projected = estimate(&limited, &verifier.account, &steps).await.unwrap();
        assert!(!projected[1].rehearsed);
        let projected: u64 = projected.iter().map(|step| step.l2_gas).sum();
        assert!(
            (gas..gas + gas / 20).contains(&projected),
            "{name}: {projected} projected for {gas}"
        );
    }
}
