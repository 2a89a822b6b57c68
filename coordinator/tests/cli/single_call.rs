//! Tests the three entry points that verify a whole proof in one call, in every mode, on a local Starknet node.
//!
//! Even these proofs have more calldata than a public network's transaction, so the calls are built here and executed
//! without sending them. They still have to keep within a transaction's gas.

use crate::onchain::TestChain;
use crate::toy::TestHome;
use obelysk_chain::calls::{dequantize_bits, descriptor, key, matmul_dims, public_data, shape_of};
use obelysk_chain::{parse, put_extension, session};
use obelysk_model::toy::{self, SMALL, Shape};
use obelysk_protocol::verifier::registered::Registered;
use obelysk_starknet::transaction::Call;
use obelysk_starknet::{ChainError, Felt};
use serde_json::{Value, json};
use std::path::Path;

/// Has no argument for the mode, which is always 0.
const V1: &str = "verify_model_gkr";
/// Takes the mode, but no binding data.
const V2: &str = "verify_model_gkr_v2";
const V3: &str = "verify_model_gkr_v3";

/// The reason with which the contract refuses a statement other than the proof's: the seed's nonce no longer fits.
const OTHER_STATEMENT: &str = "grinding";

/// The arguments of the entry points.
#[derive(Clone)]
struct Arguments {
    model_key: Felt,
    public_data: Vec<Felt>,
    segments: usize,
    matmul_dims: Vec<u64>,
    dequantize_bits: Vec<u64>,
    proof_data: Vec<Felt>,
    mode: u8,
    binding_data: Vec<Felt>,
}

fn put_list(felts: &[impl Into<Felt> + Copy], out: &mut Vec<Felt>) {
    out.push(Felt::from(felts.len()));
    out.extend(felts.iter().map(|&felt| felt.into()));
}

impl Arguments {
    /// Encodes a proof of a model with separate trees and no detached lists.
    fn of(model: &Registered, proof: &[u8]) -> Self {
        let proof = parse(model, proof).expect("parses");
        let header = &proof.header;
        let trace = session(model, &proof).expect("a valid proof");
        let descriptor = descriptor(model, &shape_of(header), &trace.programs).expect("supported");
        let mut openings = (trace.openings.iter())
            .map(|opening| [opening.data.head.clone(), opening.data.trees.concat()].concat());
        let mut proof_data = vec![Felt::from(header.seed_nonce)];
        put_list(&descriptor, &mut proof_data);
        proof_data.extend(header.roots.iter().map(Felt::from_bytes_be));
        put_extension(&header.boundaries, &mut proof_data);
        for (program, segment) in trace.programs.iter().zip(&trace.segments) {
            put_list(&program.write().expect("encodes"), &mut proof_data);
            proof_data.extend(&segment.data);
            if trace.joined.is_none() {
                proof_data.extend(openings.next().expect("an opening"));
            }
        }
        Self {
            model_key: key(&descriptor),
            public_data: public_data(header),
            segments: trace.programs.len(),
            matmul_dims: matmul_dims(&trace.programs),
            dequantize_bits: dequantize_bits(&model.descriptor),
            proof_data,
            mode: header.mode,
            binding_data: openings.next().unwrap_or_default(),
        }
    }

    /// Returns the calldata of the arguments that the entry point has.
    fn calldata(&self, entry: &str) -> Vec<Felt> {
        let mut calldata = vec![self.model_key];
        put_list(&self.public_data, &mut calldata);
        // The embedding and the head are segments, but no layers.
        calldata.extend([self.segments, self.segments - 2].map(Felt::from));
        put_list(&self.matmul_dims, &mut calldata);
        put_list(&self.dequantize_bits, &mut calldata);
        put_list(&self.proof_data, &mut calldata);
        if entry != V1 {
            calldata.push(Felt::from(self.mode));
        }
        if entry == V3 {
            put_list(&self.binding_data, &mut calldata);
        }
        calldata
    }

    fn changed(&self, change: impl FnOnce(&mut Self)) -> Self {
        let mut changed = self.clone();
        change(&mut changed);
        changed
    }
}

/// A node with the verifier, and a home folder with an account that can pay there.
struct Verifier {
    chain: TestChain,
    home: TestHome,
}

impl Verifier {
    fn start(test: &str) -> Option<Self> {
        let home = TestHome::empty();
        let chain = TestChain::new(test, &home.path(""))?;
        chain.write_account_file(&home.path("account.json"));
        Some(Self { chain, home })
    }

    fn run(&self, line: &str) -> Value {
        let args = Vec::from_iter(line.split(' ').chain(["--json"]));
        self.home.run(&args).expect(0).json()
    }

    fn pay(&self, line: &str) -> Value {
        let (contract, url) = (self.chain.contract, self.chain.devnet.url());
        let node = format!("--contract {contract:#x} --network devnet --rpc {url}");
        self.run(&format!(
            "{line} {node} --account account.json --max-fee 1000"
        ))
    }

    fn call(&self, entry: &str, arguments: &Arguments) -> Result<Vec<Felt>, ChainError> {
        let chain = &self.chain;
        let call = Call::new(chain.contract, entry, arguments.calldata(entry)).expect("ASCII");
        chain.runtime.block_on(chain.devnet.chain().call(&call))
    }

    /// Requires the reason, so that running out of gas does not pass for a rejection.
    #[track_caller]
    fn assert_rejected(&self, entry: &str, arguments: &Arguments, reason: &str) {
        let case = format!("{entry} in mode {}", arguments.mode);
        let error = self.call(entry, arguments).expect_err(&case).to_string();
        // The node reports a call's reason as a felt.
        assert!(
            error.contains(&hex::encode(reason)),
            "{case}: no `{reason}` in {error}"
        );
    }

    /// Checks that the proof is accepted, but neither for another statement nor with a damaged end.
    #[track_caller]
    fn assert_verifies(&self, entry: &str, honest: &Arguments) {
        let result = self.call(entry, honest);
        assert!(
            result.is_ok(),
            "{entry} in mode {}: {result:?}",
            honest.mode
        );
        // The ids follow their number and that of the output's channels.
        let other_id = honest.changed(|it| it.public_data[2] += Felt::ONE);
        self.assert_rejected(entry, &other_id, OTHER_STATEMENT);
        // This felt is read last, so its rejection shows that every opening is verified.
        let damaged = honest.changed(|it| {
            let last = it.binding_data.last_mut().or(it.proof_data.last_mut());
            *last.expect("a proof") += Felt::ONE;
        });
        self.assert_rejected(entry, &damaged, "merkle root");
    }
}

/// Registers an encoder of one layer, and returns a proof of it in each mode, also as `MODE.obk`.
fn prove_in_every_mode(verifier: &Verifier) -> [Arguments; 3] {
    // In modes 0 and 1 each of the three segments has an opening, and together they need nearly all of a call's gas.
    // Longer rows would add a fold layer to each, and shorter ones enlarge its leaves.
    let shape = Shape {
        layers: 1,
        row_log: 13,
        ..SMALL
    };
    let home = &verifier.home;
    let source = toy::model_with_shape(5, shape);
    source.save(&home.path("source"), None).expect("saved");
    verifier.run("model register source --name tiny --suite poseidon252");
    let model = Registered::read(&home.read("home/models/tiny/registered.obr")).expect("reads");
    [0, 1, 2].map(|mode| {
        // Each proof has a claim of its own, because a claim is submitted only once.
        verifier.run(&format!(
            "prove --model tiny --ids {mode},7 --mode {mode} --out {mode}.obk"
        ));
        let arguments = Arguments::of(&model, &home.read(&format!("{mode}.obk")));
        assert_eq!(arguments.mode, mode);
        arguments
    })
}

fn check_invalid_pairs(verifier: &Verifier, proofs: &[Arguments; 3]) {
    let [sequential, forked, aggregated] = proofs;
    // The first entry point takes every proof for one of mode 0, and the seed depends on the mode.
    verifier.assert_rejected(V1, forked, OTHER_STATEMENT);
    verifier.assert_rejected(V1, aggregated, OTHER_STATEMENT);
    verifier.assert_rejected(V2, aggregated, "entry: mode");
    for entry in [V2, V3] {
        verifier.assert_rejected(entry, &forked.changed(|it| it.mode = 3), "entry: mode");
        for (proof, mode) in [
            (sequential, 1),
            (forked, 0),
            (aggregated, 0),
            (aggregated, 1),
        ] {
            let relabelled = proof.changed(|it| {
                it.mode = mode;
                it.binding_data.clear();
            });
            verifier.assert_rejected(entry, &relabelled, OTHER_STATEMENT);
        }
    }
    for proof in [sequential, forked] {
        let bound = proof.changed(|it| it.binding_data.clone_from(&aggregated.binding_data));
        verifier.assert_rejected(V3, &bound, "entry: binding data");
        verifier.assert_rejected(V3, &bound.changed(|it| it.mode = 2), OTHER_STATEMENT);
    }
    let unbound = aggregated.changed(|it| it.binding_data.clear());
    verifier.assert_rejected(V3, &unbound, "entry: binding data");
}

#[test]
#[ignore = "long: whole proofs on chain"]
fn each_entry_point_verifies_its_modes_and_refuses_the_others() {
    let Some(verifier) = Verifier::start("each_entry_point_verifies_its_modes") else {
        return;
    };
    let proofs = prove_in_every_mode(&verifier);
    verifier.assert_rejected(V1, &proofs[0], "model is not registered");
    verifier.pay("chain register-model 0.obk --model tiny");
    for (entry, modes) in [(V1, 1), (V2, 2), (V3, 3)] {
        for proof in &proofs[..modes] {
            verifier.assert_verifies(entry, proof);
        }
    }
    check_invalid_pairs(&verifier, &proofs);

    // On a public network, proofs with an opening for each segment go through a session.
    for mode in [0_u8, 1] {
        let receipt = verifier.pay(&format!("submit {mode}.obk --model tiny"));
        let fields = receipt["event"]["fields"].as_array().expect("an event");
        assert!(
            fields.contains(&json!(["mode", [Felt::from(mode)]])),
            "{receipt}"
        );
    }
}

#[test]
#[ignore = "long: whole proofs on chain"]
fn a_decoder_is_verified_in_one_call() {
    let Some(verifier) = Verifier::start("a_decoder_is_verified_in_one_call") else {
        return;
    };
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/chain/one-witness");
    let [registration, proof] = ["registered.obr", "proof.obk"].map(|name| {
        let bytes = std::fs::read(folder.join(name)).expect("reads");
        verifier.home.write(name, &bytes);
        bytes
    });
    verifier.pay("chain register-model proof.obk --model registered.obr");
    let model = Registered::read(&registration).expect("a registration");
    verifier.assert_verifies(V3, &Arguments::of(&model, &proof));
}
