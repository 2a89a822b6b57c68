//! Tests how much of the Merkle tree of hidden weights the proofs open, and that a proof is bound
//! to its registration.
//!
//! Each committed row has a tail of random coefficients, which hides the weights only while fewer
//! symbols have been opened than the tail has. That limits the number of proofs per epoch (one set
//! of masked commitments). A fork is one segment's own Fiat-Shamir transcript.

use super::padded_prover::{Registrar, edit_descriptor, model};
use super::toys::input;
use obelysk_model::toy::{self, Int16Toy};
use obelysk_protocol::masks::Key;
use obelysk_protocol::transcript::Blake2s;
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::aggregate::verify_reduced;
use obelysk_protocol::verifier::mode::Mode;
use obelysk_protocol::verifier::proof::Proof;
use obelysk_protocol::verifier::registered::{Registered, SecurityParams};
use obelysk_shard::registration::weight_stack;

fn key(byte: u8) -> Key {
    Key::new([byte; 32])
}

fn proof(registrar: &Registrar, mode: Mode) -> Proof {
    registrar
        .prover()
        .prove_with_mode::<Blake2s>(
            &input(&registrar.model, &[(1, 1)], 0),
            mode,
            &key(3),
            &|_, _, _| (),
        )
        .unwrap()
        .0
}

#[test]
fn all_proofs_and_two_links_open_fewer_symbols_than_a_tail_has() {
    for (row_log, blowup_log) in (13..=24).flat_map(|h| (1..=4).map(move |b| (h, b))) {
        let descriptor = edit_descriptor(model(0), |d| {
            (d.row_log, d.blowup_log) = (row_log, blowup_log)
        })
        .descriptor;
        let roots = Vec::new();
        let security = SecurityParams::with_tails(blowup_log);
        let model = Registered {
            descriptor,
            roots,
            segment_digests: Vec::new(),
            tables: None,
            security,
            manifest: [7; 32],
            epoch: Some([1; 16]),
        };
        let openings = model.max_proofs().unwrap() + 2;
        let queries = u64::from(security.queries);
        let tail = model.opening().tail.into();
        assert!(
            openings * queries < tail && (openings + 1) * queries >= tail,
            "{row_log}, {blowup_log}"
        );
    }
}

/// This is true even for layers with equal weights.
#[test]
fn no_registered_tree_is_opened_by_two_forks() {
    let mut twin_layer_model = edit_descriptor(
        toy::int16(&Int16Toy {
            hidden_weights: true,
            ..Int16Toy::default()
        }),
        |d| d.row_log = 14,
    );
    twin_layer_model.weights.segments[2] = twin_layer_model.weights.segments[1].clone();
    let registrar = Registrar::new::<Blake2s>(twin_layer_model, key(1));
    let roots = &registrar.registered.roots;
    let params = registrar.registered.opening();
    assert!(
        roots
            .iter()
            .enumerate()
            .all(|(l, root)| root.is_some() && !roots[..l].contains(root))
    );
    for (segment, weights) in proof(&registrar, Mode::Forked)
        .segments
        .iter()
        .zip(&registrar.model.weights.segments)
    {
        let [registered, _fresh] = &segment.opening.combined.as_ref().unwrap().oracles[..] else {
            panic!("expected exactly two trees")
        };
        let rows = weight_stack(&registrar.model.descriptor, &weights.matrices)
            .rows(params.h)
            .unwrap();
        assert!(registered.symbols.len() <= params.queries * (rows + params.salt as usize));
    }
}

#[test]
fn a_proof_from_an_old_epoch_is_rejected_in_the_new_epoch() {
    let [old, new] = [1, 2].map(|secret| Registrar::new::<Blake2s>(model(0), key(secret)));
    let mut old_proof = proof(&old, Mode::Forked);
    assert!(verify_reduced::<Blake2s>(&old.registered, &old_proof.write()).is_ok());
    let verdict = |proof: &Proof| verify_reduced::<Blake2s>(&new.registered, &proof.write());
    assert!(matches!(
        verdict(&old_proof),
        Err(VerifyError::Statement { .. })
    ));
    old_proof.header.model_id = new.registered.id();
    assert!(verdict(&old_proof).is_err());
}

#[test]
#[ignore = "long: proves without layer groups"]
fn in_mode_0_every_fork_continues_from_the_previous_one() {
    let registrar = Registrar::new::<Blake2s>(model(0), key(1));
    let [mut sequential_proof, forked_proof] =
        [Mode::Sequential, Mode::Forked].map(|mode| proof(&registrar, mode));
    assert_eq!(
        verify_reduced::<Blake2s>(&registrar.registered, &sequential_proof.write())
            .unwrap()
            .mode,
        Mode::Sequential
    );
    // The two modes use different pads, even when the caller passes the same key.
    assert!(
        sequential_proof
            .header
            .roots
            .iter()
            .all(|root| !forked_proof.header.roots.contains(root))
    );
    sequential_proof.header.mode = Mode::Forked as u8;
    assert!(verify_reduced::<Blake2s>(&registrar.registered, &sequential_proof.write()).is_err());
}
