//! Tests proofs of hidden weights with one opening of all segments, in separate and in joint trees:
//! they verify, forgeries are rejected, and they reveal no more than proofs in mode 1.

use super::padded_prover::{EMBED, HEAD, Registrar, Witness, model};
use super::toys::input;
use crate::view::FixedChallenges;
use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::circuit::Segments;
use obelysk_protocol::field::{ONE, QM31, signed};
use obelysk_protocol::masks::Key;
use obelysk_protocol::transcript::{Blake2s, HashSuite};
use obelysk_protocol::verifier::aggregate::verify_reduced;
use obelysk_protocol::verifier::bytes::Reader;
use obelysk_protocol::verifier::mode::Mode;
use obelysk_protocol::verifier::opening::CombinedProof;
use obelysk_protocol::verifier::parsed::{BatchedPads, read_proof, verify};
use obelysk_protocol::verifier::proof::{Header, Proof};
use obelysk_protocol::verifier::registered::{Registered, SecurityParams};
use obelysk_protocol::verifier::text::{self, HiddenParts, TextOpening};
use obelysk_protocol::verifier::{VerifyError, link, soundness};
use obelysk_shard::hiding::{self, ProofKeys, SharedKeys};
use obelysk_shard::registration::{weight_stack, weight_tree_path};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

fn key(byte: u8) -> Key {
    Key::new([byte; 32])
}

/// An input whose prompt is hidden, with the opening of its text and its witness.
struct Case {
    input: PublicInput,
    text: TextOpening,
    witness: Witness,
}

static CASE: LazyLock<Case> = LazyLock::new(|| {
    let model = model(0);
    let input = input(&model, &[(2, 1)], 0);
    let mut public_input = input.clone();
    let hidden = HiddenParts {
        prompt: true,
        completion: false,
    };
    let text = TextOpening::take(&mut public_input, hidden, key(9));
    Case {
        witness: Witness::new(&model, &public_input, &input),
        input,
        text,
    }
});

/// A registration with separate trees and one with joint trees, each with its proof in mode 2.
static PROVED: LazyLock<[(Registrar, Proof); 2]> = LazyLock::new(|| {
    let separate = Registrar::new::<Blake2s>(model(0), key(1));
    let joint = Registrar::with_security::<Blake2s>(model(0), key(1), separate.security().joint());
    [separate, joint].map(|registrar| {
        let proof = prove::<Blake2s>(&registrar, Mode::Aggregated);
        (registrar, proof)
    })
});

fn proof_keys(registrar: &Registrar) -> ProofKeys {
    let shared = SharedKeys {
        key: key(3),
        text: Some(CASE.text.clone()),
    };
    ProofKeys::from_permit(&registrar.secret, shared)
}

fn prove<S: HashSuite>(registrar: &Registrar, mode: Mode) -> Proof {
    let input = &CASE.witness.public_input;
    let prover = registrar.prover();
    let proved =
        prover.prove_with_keys_and_mode::<S>(input, mode, &proof_keys(registrar), &|_, _, _| ());
    proved.unwrap().0
}

fn opening(proof: &mut Proof) -> &mut CombinedProof {
    proof.opening.as_mut().unwrap()
}

#[test]
#[ignore = "long: proves without layer groups"]
fn one_opening_proves_hidden_weights_and_a_hidden_prompt() {
    for (registrar, proof) in &*PROVED {
        let registered = Registered::read(&registrar.registered.write()).unwrap();
        assert!(read_proof::<Blake2s>(&registered, &proof.write()).unwrap() == *proof);
        let opened = text::open(&registered, &proof.header, &CASE.text);
        assert_eq!(opened.as_ref(), Ok(&CASE.input.ids));
        let mut other_text = CASE.text.clone();
        other_text.ids[0] ^= 1;
        assert!(text::open(&registered, &proof.header, &other_text).is_err());
    }
    let [(separate, aggregated), (joint, joint_proof)] = &*PROVED;
    let forked = prove::<Blake2s>(separate, Mode::Forked);
    let sizes = [&forked, aggregated, joint_proof].map(|proof| proof.write().len());
    assert!(sizes[0] > sizes[1] && sizes[1] > sizes[2], "{sizes:?}");
    for mode in [Mode::Sequential, Mode::Forked] {
        let mut proof = prove::<Blake2s>(joint, mode);
        assert_eq!(
            verify::<Blake2s>(&joint.registered, &proof).unwrap().mode,
            mode
        );
        proof.header.mode = Mode::Aggregated as u8;
        assert!(verify::<Blake2s>(&joint.registered, &proof).is_err());
    }
}

#[test]
#[ignore = "slow"]
fn changing_any_part_of_a_shared_masked_opening_invalidates_it() {
    fn points_and_sigma(proof: &mut Proof) -> &mut Vec<QM31> {
        &mut proof.segments[1].pads.as_mut().unwrap().line.masked
    }
    let changes: [fn(&mut Proof); 19] = [
        |p| p.header.boundaries[0] += ONE,
        |p| p.header.roots[0][0] ^= 1,
        |p| p.segments[0].claims.last.columns[0] += ONE,
        |p| p.segments[2].pads.as_mut().unwrap().line.lower[0] += ONE,
        |p| *points_and_sigma(p).last_mut().unwrap() += ONE,
        |p| points_and_sigma(p).push(ONE),
        |p| points_and_sigma(p).clear(),
        |p| p.segments[1].pads = None,
        |p| p.segments[1].opening.combined = p.opening.clone(),
        |p| p.opening = None,
        |p| opening(p).values[0] += ONE,
        |p| opening(p).values.clear(),
        |p| opening(p).theta_nonces.clear(),
        |p| opening(p).joint[3].0[1] += ONE,
        |p| *opening(p).message.last_mut().unwrap() += ONE,
        // A weight's symbol, then the salts of weights and of values.
        |p| opening(p).oracles[2].symbols[0] += signed(1),
        |p| *opening(p).oracles[4].symbols.last_mut().unwrap() += signed(1),
        |p| *opening(p).oracles[3].symbols.last_mut().unwrap() += signed(1),
        |p| opening(p).oracles[1].nodes[0][0] ^= 1,
    ];
    for (registrar, honest) in &*PROVED {
        for (i, change) in changes.into_iter().enumerate() {
            let mut proof = honest.clone();
            change(&mut proof);
            let model = &registrar.registered;
            assert!(verify::<Blake2s>(model, &proof).is_err(), "change {i}");
            let from_bytes = verify_reduced::<Blake2s>(model, &proof.write());
            assert!(from_bytes.is_err(), "change {i}, from bytes");
        }
    }
}

/// The forks only record their equations, so it is the shared opening that must reject these.
#[test]
#[ignore = "long: proves without layer groups"]
fn a_false_witness_in_any_segment_fails_the_shared_opening() {
    assert_false_witnesses_fail(&PROVED[1].0);
}

#[test]
#[ignore = "slow"]
fn a_false_witness_in_any_segment_fails_its_groups_opening() {
    assert_false_witnesses_fail(&Registrar::new::<Blake2s>(model(0), key(1)).in_groups(&[1, 2]));
}

fn assert_false_witnesses_fail(registrar: &Registrar) {
    let prove = |witness: &Witness, memory_budget| {
        registrar.prove_aggregated(witness, &key(4), &CASE.text, memory_budget)
    };
    let honest = prove(&CASE.witness, usize::MAX);
    assert!(verify::<Blake2s>(&registrar.registered, &honest).is_ok());
    assert!(prove(&CASE.witness, 0) == honest, "recomputed witnesses");
    for segment in EMBED..=HEAD {
        let mut forged = CASE.witness.clone();
        let multiplicities = forged.circuits[segment].columns.len() - 1;
        forged.columns[segment][multiplicities][0] += signed(1);
        let verdict = verify::<Blake2s>(&registrar.registered, &prove(&forged, usize::MAX));
        assert!(
            matches!(verdict, Err(VerifyError::Opening(_))),
            "{segment}: {verdict:?}"
        );
    }
}

/// With equal keys and challenges, a fork sends exactly what it sends in mode 1, which the
/// `leakage` tests cover. The unit tests of `masked_all` cover the opening that follows.
#[test]
#[ignore = "long: proves without layer groups"]
fn a_fork_sends_only_what_it_would_send_with_its_own_opening() {
    let registrar = Registrar::new::<FixedChallenges>(model(0), key(1));
    let [mut forked, aggregated] =
        [Mode::Forked, Mode::Aggregated].map(|mode| prove::<FixedChallenges>(&registrar, mode));
    for segment in &mut forked.segments {
        let sigma = segment.opening.combined.take().unwrap().values[0];
        segment.pads = Some(BatchedPads::new(segment.pads.take().unwrap(), sigma).into_stored());
    }
    assert!(forked.segments == aggregated.segments);
    assert_eq!(forked.header.boundaries, aggregated.header.boundaries);
}

/// A proof costs each registered oracle one opening of its budget, and every opened leaf is salted.
#[test]
#[ignore = "long: proves without layer groups"]
fn a_shared_opening_reveals_each_oracle_at_the_queried_positions_only() {
    for (registrar, proof) in &*PROVED {
        let params = registrar.registered.opening();
        let oracles = &proof.opening.as_ref().unwrap().oracles;
        assert_eq!(oracles.len(), 2 * proof.segments.len());
        for (weights, opened) in registrar
            .model
            .weights
            .segments
            .iter()
            .zip(oracles.chunks(2))
        {
            let stack = weight_stack(&registrar.model.descriptor, &weights.matrices);
            let width = stack.rows(params.h).unwrap() + params.salt as usize;
            assert_eq!(opened[0].symbols.len(), params.queries * width);
        }
    }
}

/// The same weights under another secret share no digest, so the digests confirm no guess.
#[test]
#[ignore = "long: proves without layer groups"]
fn joint_trees_are_renewed_and_linked() {
    let registrar = |seed, secret| {
        let security = SecurityParams::with_tails(2).joint();
        Registrar::with_security::<Blake2s>(model(seed), key(secret), security)
    };
    let [old, new, other] = [(0, 1), (0, 2), (1, 2)].map(|(seed, secret)| registrar(seed, secret));
    let old_digests = &old.registered.roots;
    assert!(
        new.registered
            .roots
            .iter()
            .all(|digest| !old_digests.contains(digest))
    );
    let bytes = hiding::link::<Blake2s, _>(&old.prover(), &new.prover()).unwrap();
    let verdict = |new: &Registrar, bytes: &[u8]| {
        link::verify::<Blake2s>(&old.registered, &new.registered, bytes)
    };
    assert!(verdict(&new, &bytes).unwrap() >= 100.0);
    assert!(verdict(&other, &bytes).is_err() && verdict(&old, &bytes).is_err());
    let forged = hiding::link::<Blake2s, _>(&old.prover(), &other.prover()).unwrap_err();
    assert!(forged.to_string().contains("contradicts"), "{forged}");
    assert!(
        soundness::minimum(&soundness::opening_budget(
            &old.registered,
            Segments::new(&old.registered.descriptor, 1)
        )) >= 100.0
    );
}

#[test]
#[ignore = "long: proves without layer groups"]
fn a_joint_prover_needs_its_own_weights_and_their_tree() {
    let security = PROVED[1].0.security();
    let mut registrar = Registrar::with_security::<Blake2s>(model(0), key(1), security);
    let error = |registrar: &Registrar| {
        let proved = registrar
            .prover()
            .prove::<Blake2s>(&CASE.input, &key(5), &|_, _, _| ());
        proved.map(|_| ()).unwrap_err().to_string()
    };
    registrar.prover().commit_segment::<Blake2s>(1).unwrap();
    registrar.secret = key(2);
    assert!(registrar.prover().commit_segment::<Blake2s>(1).is_err());
    assert!(error(&registrar).contains("joint tree"));
    fs::remove_file(weight_tree_path(registrar.prover().dir)).unwrap();
    assert!(error(&registrar).contains("cannot access"));
}

fn golden_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/golden/hidden-aggregated")
}

#[test]
fn golden_proofs_with_a_shared_masked_opening_verify() {
    let read = |name: &str| fs::read(golden_dir().join(name)).unwrap();
    let registered = |name: &str| Registered::read(&read(name)).unwrap();
    for (trees, version) in [("separate", 2), ("joint", 3)] {
        let model = registered(&format!("{trees}.obr"));
        let mut bytes = read(&format!("{trees}-2.obk"));
        assert_eq!(
            Header::read(&mut Reader::new(&bytes)).unwrap().version,
            version
        );
        assert!(text::verify(&model, &bytes).unwrap().security_bits >= 100.0);
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
        assert!(text::verify(&model, &bytes).is_err());
    }
    let [old, new] = ["joint.obr", "renewed.obr"].map(registered);
    assert!(link::verify::<Blake2s>(&old, &new, &read("link.obl")).is_ok());
}

#[test]
#[ignore = "writes golden files"]
fn write_golden_proofs_with_a_shared_masked_opening() {
    let dir = golden_dir().with_file_name("new");
    fs::create_dir_all(&dir).unwrap();
    let write = |name: &str, bytes: Vec<u8>| fs::write(dir.join(name), bytes).unwrap();
    let security = SecurityParams::with_tails(2);
    let [separate, joint, renewed] = [(1, security), (1, security.joint()), (2, security.joint())]
        .map(|(secret, security)| {
            Registrar::with_security::<Blake2s>(model(0), key(secret), security)
        });
    for (name, registrar) in [("separate", &separate), ("joint", &joint)] {
        write(&format!("{name}.obr"), registrar.registered.write());
        write(
            &format!("{name}-2.obk"),
            prove::<Blake2s>(registrar, Mode::Aggregated).write(),
        );
    }
    write("renewed.obr", renewed.registered.write());
    write(
        "link.obl",
        hiding::link::<Blake2s, _>(&joint.prover(), &renewed.prover()).unwrap(),
    );
}
