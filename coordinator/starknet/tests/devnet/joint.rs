//! Tests the verifier contract with joint trees. It rejects the forged openings that the Rust
//! verifier rejects, calls for the other kind of tree, and a session whose segments differ from what
//! its opening assumed. It accepts honest proofs, at about the estimated gas.

use crate::commands::CliFixture;
use crate::fixture::VerifierFixture;
use crate::int16::{assert_rejected, calls_to, list_range, single_step, tampered_call};
use crate::origin::Submit;
use crate::verdicts::decode_open_trees;
use clap::Parser as _;
use obelysk_chain::calls::{Limits, session_calls_for};
use obelysk_chain::joint::JointLayout;
use obelysk_chain::{Session, parse, session};
use obelysk_protocol::field::M31;
use obelysk_protocol::transcript::Poseidon252;
use obelysk_protocol::verifier::opening::CombinedProof;
use obelysk_protocol::verifier::parsed::verify;
use obelysk_protocol::verifier::proof::Proof;
use obelysk_starknet::Felt;
use obelysk_starknet::command::submit;
use obelysk_starknet::submit::Submission;
use obelysk_starknet::transaction::Call;
use std::path::{Path, PathBuf};

/// Offset of the first segment's weight root in a `register_model` call with one sequence.
pub const FIRST_ROOT: usize = 20;

pub fn golden_folder(name: &str) -> PathBuf {
    let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/chain");
    golden.join(name)
}

/// An honest proof, from which forged ones are derived.
struct Forger<'a> {
    verifier: &'a VerifierFixture,
    proof: Proof,
    trace: Session,
}

impl Forger<'_> {
    /// Returns the indices of the oracles that share the root of this one.
    fn oracles_in_tree_of(&self, oracle: usize) -> Vec<usize> {
        let oracles = &self.trace.openings[0].shape.oracles;
        let same_tree = |&other: &usize| oracles[other].0 == oracles[oracle].0;
        (0..oracles.len()).filter(same_tree).collect()
    }

    /// Forges the opening, and asserts that both the Rust verifier and the contract reject it.
    /// `calls` must end with the call that holds the leaves that `forge` changes.
    async fn assert_both_reject(&self, calls: &[Call], forge: impl FnOnce(&mut CombinedProof)) {
        let mut forged = self.proof.clone();
        let opening = forged.opening.as_mut().expect("one opening");
        forge(opening);
        let honest = &self.trace.openings[0];
        let layout = JointLayout::new(self.verifier.model.opening(), &self.trace.programs);
        let data = layout.write_opening(&honest.shape.positions, opening);
        let felts = data.expect("the same layout").trees.concat();
        assert!(verify::<Poseidon252>(&self.verifier.model, &forged).is_err());

        let honest_felts = honest.data.trees.concat();
        let differs = |i: &usize| felts[*i] != honest_felts[*i];
        let first = (0..felts.len()).find(differs).expect("a change");
        let last = (0..felts.len()).rfind(differs).expect("a change");
        let mut calls = calls.to_vec();
        let calldata = &mut calls.last_mut().expect("a call").data;
        let replaced = &honest_felts[first..=last];
        let at = calldata.windows(replaced.len()).position(|w| w == replaced);
        calldata[at.expect("the call has these leaves")..][..replaced.len()]
            .copy_from_slice(&felts[first..=last]);
        assert_rejected(self.verifier, &calls, "merkle root").await;
    }

    /// Forges the first leaf of a joint tree, which `call` opens.
    async fn check_tree(&self, call: &Call, oracles: &[usize]) {
        let calls = std::slice::from_ref(call);
        // The tree's second and third oracles are those of the two layers, and have equal rows.
        let rows = self.trace.openings[0].shape.oracles[oracles[1]].1;
        for &oracle in &oracles[..2] {
            self.assert_both_reject(calls, |opening| {
                opening.oracles[oracle].symbols[0] += M31::from(1);
            })
            .await;
        }
        self.assert_both_reject(calls, |opening| {
            let both = opening.oracles.get_disjoint_mut([oracles[1], oracles[2]]);
            let [first, second] = both.expect("two oracles");
            first.symbols[..rows].swap_with_slice(&mut second.symbols[..rows]);
        })
        .await;
    }
}

fn renamed(call: &Call, entry: &str, arguments: &[Felt]) -> Call {
    // The salt, the statement, the seed and the transcript come first.
    let held = &call.data[..list_range(call, 1).end + 2];
    Call::new(call.to, entry, [held, arguments].concat()).expect("ASCII")
}

/// Checks that a model has one commitment, and that a session takes only the calls of its kind.
async fn check_kinds_of_tree(verifier: &VerifierFixture, joint: &Submission) {
    let register = &joint
        .model
        .registration(verifier.contract)
        .expect("a call")
        .calls[0];
    let two_roots = tampered_call(register, FIRST_ROOT);
    assert_rejected(verifier, &[two_roots], "descriptor: weights").await;
    let open = &calls_to(joint, "open")[0];
    let opening = &calls_to(joint, "joint_opening")[0];
    for (entry, arguments) in [("segment", 4), ("join", 4)] {
        let call = renamed(opening, entry, &vec![Felt::ZERO; arguments]);
        assert_rejected(verifier, &[open.clone(), call], "session: joint trees").await;
    }

    // Anyone can register the same roots as separate trees, but that is another key, whose
    // statements have a value root for each segment.
    let separate_tag = Felt::from_bytes_be_slice(b"obelysk descriptor 2.2.2");
    let mut as_separate = [register.clone(), open.clone()];
    as_separate[0].data[1] = separate_tag;
    as_separate[1].data[6] = separate_tag;
    assert_rejected(verifier, &as_separate, "calldata too short").await;

    let read = |file| std::fs::read(golden_folder("one-witness").join(file)).expect("reads");
    let model = obelysk_protocol::verifier::registered::Registered::read(&read("registered.obr"));
    let separate = Submission::new(
        &model.expect("a registration"),
        &read("proof.obk"),
        verifier.contract,
        verifier.account.address(),
        Felt::ZERO,
    );
    let separate = separate.expect("is ready");
    let mut started = separate
        .model
        .registration(verifier.contract)
        .expect("a call")
        .calls;
    started.extend(calls_to(&separate, "open"));
    for entry in ["joint_opening", "joint_segments"] {
        let call = renamed(&calls_to(&separate, "join")[0], entry, &[Felt::ZERO; 2]);
        let calls = [&started[..], &[call]].concat();
        assert_rejected(verifier, &calls, "session: separate trees").await;
    }
}

/// Sends the opening, and tries forgeries before the calls that begin the joint trees.
async fn open_with_forgeries(forger: &Forger<'_>, submission: &Submission) {
    let verifier = forger.verifier;
    let opening = &calls_to(submission, "joint_opening")[0];
    verifier
        .send("open", &single_step(&calls_to(submission, "open")))
        .await;
    // The first summary follows the number of summaries. Its stream starts with a claimed value.
    let summary = list_range(opening, list_range(opening, 1).end + 3);
    let false_claim = tampered_call(opening, summary.start + 2);
    assert_rejected(verifier, &[false_claim], "joint sumcheck").await;
    verifier
        .send("opening", &single_step(std::slice::from_ref(opening)))
        .await;
    assert_rejected(verifier, std::slice::from_ref(opening), "join: twice").await;

    let trace = &forger.trace.openings[0];
    let last_oracle = trace.shape.oracles.len() - 1;
    // The weights are the first tree, and the values the third.
    let mut trees = vec![
        (&trace.data.trees[0], 0),
        (&trace.data.trees[2], last_oracle),
    ];
    for (index, call) in calls_to(submission, "open_trees").iter().enumerate() {
        let (_, _, data) = decode_open_trees(call).expect("opens trees");
        while let Some(&(felts, oracle)) = trees.first()
            && let Some(start) = data.iter().position(|felt| *felt == felts[0])
        {
            trees.remove(0);
            let oracles = forger.oracles_in_tree_of(oracle);
            forger.check_tree(call, &oracles).await;
            let width: usize = oracles.iter().map(|&i| trace.shape.oracles[i].1).sum();
            if !width.is_multiple_of(8) {
                let mut padded = call.clone();
                let last_felt = call.data.len() - data.len() + start + width / 8;
                padded.data[last_felt] += Felt::TWO.pow(31 * 7_u64);
                assert_rejected(verifier, &[padded], "leaf padding").await;
            }
        }
        let name = format!("trees-{index}");
        verifier
            .send(&name, &single_step(std::slice::from_ref(call)))
            .await;
    }
    assert!(trees.is_empty(), "both joint trees were forged");
}

/// Sends the segments after the whole opening, which alone must not be enough.
async fn close_with_forgeries(verifier: &VerifierFixture, submission: &Submission) {
    let close = &calls_to(submission, "close")[0];
    assert_rejected(verifier, std::slice::from_ref(close), "close: segments").await;
    verifier
        .send("lists", &single_step(&calls_to(submission, "evaluate")))
        .await;
    let mut batches = calls_to(submission, "joint_segments");
    let last = batches.pop().expect("a call");
    for (index, batch) in batches.into_iter().enumerate() {
        verifier
            .send(&format!("segments-{index}"), &single_step(&[batch]))
            .await;
    }
    assert_rejected(verifier, std::slice::from_ref(close), "close: segments").await;
    // Valid segments, summarised at another point than the opening drew.
    let zeta = list_range(&last, list_range(&last, 1).end + 2);
    let elsewhere = tampered_call(&last, zeta.start);
    assert_rejected(verifier, &[elsewhere, close.clone()], "close: segments").await;
    verifier
        .send("last", &single_step(std::slice::from_ref(&last)))
        .await;
    assert_rejected(verifier, &[last], "segment: twice").await;
    verifier
        .send("close", &single_step(std::slice::from_ref(close)))
        .await;
}

/// Submits a proof with the command, and compares its gas with the estimate.
pub async fn check_submit_command(verifier: VerifierFixture, file: &Path) {
    let bytes = std::fs::read(file).expect("reads");
    let model = &verifier.model;
    let proof = parse(model, &bytes).expect("parses");
    let trace = session(model, &proof).expect("a valid proof");
    let calls = session_calls_for(model, &proof, &trace, Felt::ZERO, Limits::PATCHED);
    let calls = calls.expect("fits");
    let cli = CliFixture::with_node(verifier.node).await;
    let line = format!(
        "submit p.obk --model m --register --network devnet --rpc {} --account",
        cli.node.url()
    );
    let args = Submit::parse_from(line.split(' ').chain(cli.account_file.to_str())).args;
    let report = submit(&args, (model, &bytes), cli.folder.path()).await;
    let report = report.expect("verified");
    let sent = report.json["transactions"].as_array().expect("a receipt");
    let planned = calls.transactions_within(Limits::PATCHED).expect("fits");
    assert_eq!(sent.len(), planned.len());
    let mut estimates = calls.gas.iter();
    for (transaction, calls) in sent.iter().zip(planned) {
        let estimate: u64 = estimates.by_ref().take(calls.len()).sum();
        let used = transaction["l2_gas"].as_u64().expect("gas");
        println!(
            "{}: {used} L2 gas, {estimate} estimated",
            transaction["label"]
        );
        assert!(used < estimate + estimate / 12, "{used} > {estimate}");
    }
}

#[tokio::test]
#[ignore = "long: submits proofs of an earlier format to a local node"]
async fn joint_trees_are_verified_by_the_contract() {
    let test = "joint_trees_are_verified_by_the_contract";
    let Some(verifier) = VerifierFixture::with_proof_folder(test, &golden_folder("joint")).await
    else {
        return;
    };
    let submission = verifier.submission(Felt::ZERO);
    verifier.register(&submission).await;
    check_kinds_of_tree(&verifier, &submission).await;
    let proof = parse(&verifier.model, &verifier.proof).expect("parses");
    let forger = Forger {
        verifier: &verifier,
        trace: session(&verifier.model, &proof).expect("a valid proof"),
        proof,
    };
    open_with_forgeries(&forger, &submission).await;
    close_with_forgeries(&verifier, &submission).await;
    let verdict = submission
        .model
        .is_verified(verifier.node.chain(), verifier.contract);
    assert!(verdict.await.expect("answers"));
    check_submit_command(verifier, &golden_folder("joint").join("proof-mode-0.obk")).await;
}
