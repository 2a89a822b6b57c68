//! Forges an encoder proof's statement: token ids, version, suite, mode, model, roots, the number
//! and order of segments, and grinding nonces.

use crate::harness::{Forger, IDS, honest, honest_proof, segment_error, toy, verdict};
use obelysk_model::infer;
use obelysk_model::toy::encoder_mut;
use obelysk_protocol::transcript::{Blake2s, Poseidon252};
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::aggregate::verify_reduced;
use obelysk_protocol::verifier::bytes::Reader;
use obelysk_protocol::verifier::parsed::verify;
use obelysk_protocol::verifier::proof::{Header, Proof};
use obelysk_protocol::verifier::registered::Registered;

/// Returns the honest proof with `change` applied.
fn tampered(change: impl FnOnce(&mut Proof)) -> Proof {
    let mut proof = honest_proof().clone();
    change(&mut proof);
    proof
}

fn rejected_field(proof: &Proof) -> &'static str {
    match verify::<Blake2s>(&toy().registered, proof) {
        Err(VerifyError::Statement { field, .. }) => field,
        other => panic!("{other:?}"),
    }
}

#[test]
fn forging_the_version_is_rejected() {
    for version in [1, 3, 4, 5] {
        let proof = tampered(|p| p.header.version = version);
        assert_eq!(rejected_field(&proof), "protocol version");
        // Versions 3 and 4 exist, but only for registrations with joint trees or layer groups.
        let exists = matches!(version, 3 | 4);
        match verify_reduced::<Blake2s>(&toy().registered, &proof.write()) {
            Err(VerifyError::Statement { field, .. }) if exists => {
                assert_eq!(field, "protocol version");
            }
            Err(VerifyError::Malformed(_)) if !exists => {}
            other => panic!("version {version}: {:?}", other.err()),
        }
    }
}

#[test]
fn forging_suite_mode_and_model_is_rejected() {
    assert_eq!(
        rejected_field(&tampered(|p| p.header.suite = 2)),
        "hash suite"
    );
    for mode in [3, 4, 128, 255] {
        assert_eq!(
            rejected_field(&tampered(|p| p.header.mode = mode)),
            "weight-binding mode"
        );
    }
    assert_eq!(
        rejected_field(&tampered(|p| p.header.model_id[0] ^= 1)),
        "model id"
    );
    let other = verify::<Poseidon252>(&toy().registered, honest_proof());
    assert!(matches!(
        other,
        Err(VerifyError::Statement {
            field: "hash suite",
            ..
        })
    ));
}

#[test]
fn forging_a_proof_made_in_another_mode_is_rejected() {
    // Prove honestly for a mode that does not exist, then relabel the proof. This fails because the
    // label of each segment's Fiat-Shamir transcript contains the mode.
    for mode in [3, 77] {
        let forger = Forger {
            mode,
            ..honest().clone()
        };
        let mut proof = forger.prove().proof;
        assert_eq!(rejected_field(&proof), "weight-binding mode");
        proof.header.mode = 1;
        assert!(verdict(&proof).is_err());
    }
}

#[test]
fn forging_an_id_beyond_the_vocabulary_is_rejected() {
    // An id equal to the vocabulary size selects a padding row of the embedding matrix, so
    // everything is provable and only the input check rejects it.
    let vocab = toy().model.descriptor.vocab();
    let mut larger = toy().model.clone();
    encoder_mut(&mut larger).vocab = vocab + 1;
    let ids = [1, vocab, 3];
    let trace = infer::run(&larger, &ids).unwrap();
    let forger = Forger::from_trace(&larger, &trace, &ids, &ids);
    let forged = forger.prove();
    assert_eq!(forged.violations, [""; 0]);
    assert!(matches!(verdict(&forged.proof), Err(VerifyError::Input(_))));
}

#[test]
fn forging_the_token_count_is_rejected() {
    for ids in [
        vec![],
        vec![1; 9],
        vec![1; 513],
        vec![1, 2],
        vec![1, 2, 3, 0],
    ] {
        assert!(verify::<Blake2s>(&toy().registered, &tampered(|p| p.header.ids = ids)).is_err());
    }
    let short = tampered(|p| p.header.output.truncate(11));
    assert!(matches!(verdict(&short), Err(VerifyError::Input(_))));
}

#[test]
fn forging_the_number_or_order_of_segments_is_rejected() {
    let is_count_error = |p: &Proof| {
        matches!(
            verify::<Blake2s>(&toy().registered, p),
            Err(VerifyError::Count { .. })
        )
    };
    assert!(is_count_error(&tampered(|p| p.segments.truncate(3))));
    assert!(is_count_error(&tampered(|p| {
        p.segments.remove(1);
    })));
    assert!(is_count_error(&tampered(|p| p
        .segments
        .push(p.segments[3].clone()))));
    assert!(is_count_error(&tampered(|p| {
        p.header.roots.pop();
    })));
    assert!(is_count_error(&tampered(|p| p
        .header
        .boundaries
        .push(p.header.boundaries[0]))));
    // Use one layer's proof twice, then swap the two layers' proofs.
    let twice = tampered(|p| p.segments[2] = p.segments[1].clone());
    assert!(matches!(
        verdict(&twice),
        Err(VerifyError::Segment { index: 2, .. })
    ));
    let swapped = tampered(|p| p.segments.swap(1, 2));
    assert!(matches!(
        verdict(&swapped),
        Err(VerifyError::Segment { index: 1, .. })
    ));
}

#[test]
fn forging_by_a_layer_run_twice_is_rejected() {
    // Run layer 0 in place of layer 1, otherwise honestly. These are not the weights registered for
    // segment 2.
    let mut model = toy().model.clone();
    model.descriptor.encoder_mut().expect("an encoder").layers[1] =
        model.descriptor.encoder().expect("an encoder").layers[0].clone();
    model.weights.segments[2] = model.weights.segments[1].clone();
    let forged = Forger::from_model(&model, &IDS, &IDS).prove();
    assert!(
        forged.violations.contains(&"2 q.acc".to_owned())
            && forged.violations.iter().all(|b| b.starts_with('2'))
    );
    assert!(matches!(
        verdict(&forged.proof),
        Err(VerifyError::Segment { index: 2, .. })
    ));
}

#[test]
fn forging_the_order_of_roots_is_rejected() {
    let mut swapped = tampered(|p| p.header.roots.swap(1, 2));
    assert_eq!(verdict(&swapped), Err(VerifyError::Grinding("the seed")));
    // After grinding a new seed nonce, the segment proofs no longer match the seed.
    let mut verdicts = (0..).map(|n| {
        swapped.header.seed_nonce = n;
        verify::<Blake2s>(&toy().registered, &swapped)
    });
    let after_grinding = verdicts.find(|result| *result != Err(VerifyError::Grinding("the seed")));
    assert!(matches!(
        after_grinding,
        Some(Err(VerifyError::Segment { index: 0, .. }))
    ));
}

#[test]
fn forging_by_skipped_grinding_is_rejected() {
    let mut seed_verdicts = (0..64)
        .map(|n| tampered(|p| p.header.seed_nonce = n))
        .map(|p| verdict(&p));
    assert!(seed_verdicts.any(|value| value == Err(VerifyError::Grinding("the seed"))));
    // The final sumcheck draws its point `r` one coordinate at a time. Each coordinate that selects
    // a committed row needs a nonce. Forge the first of these nonces.
    let mut row_verdicts = (0..64)
        .map(|n| tampered(|p| p.segments[0].claims.last.nonces[0] = n))
        .map(|p| verdict(&p));
    assert!(
        row_verdicts
            .any(|value| value == segment_error(0, VerifyError::Grinding("a coordinate of r")))
    );
    // The nonces before a fold challenge and before the queries.
    for step in ["opening/alpha", "opening/query"] {
        let found = (0..64).any(|n| {
            let p = tampered(|p| match step {
                "opening/alpha" => p.segments[0]
                    .opening
                    .combined
                    .iter_mut()
                    .for_each(|c| c.folds[0].nonce = n),
                _ => p.segments[0]
                    .opening
                    .combined
                    .iter_mut()
                    .for_each(|c| c.query_nonce = n),
            });
            verdict(&p).is_err_and(|e| e.to_string().contains(step))
        });
        assert!(found, "{step}");
    }
}

#[test]
fn lowering_security_changes_the_model_id() {
    for change_registration in [
        |r: &mut Registered| r.security.queries = 1,
        |r: &mut Registered| r.security.g_seed = 0,
        |r: &mut Registered| r.security.g_fold = 0,
        |r: &mut Registered| r.security.g_query = 0,
        |r: &mut Registered| r.manifest[0] ^= 1,
        |r: &mut Registered| r.descriptor.encoder_mut().expect("an encoder").blowup_log = 1,
        |r: &mut Registered| {
            r.descriptor.encoder_mut().expect("an encoder").layers[0].activation[7] ^= 1
        },
    ] {
        let mut other = toy().registered.clone();
        change_registration(&mut other);
        assert_ne!(
            other.model_id::<Blake2s>(),
            toy().registered.model_id::<Blake2s>()
        );
        let verdict = verify::<Blake2s>(&other, honest_proof());
        assert!(matches!(
            verdict,
            Err(VerifyError::Statement {
                field: "model id",
                ..
            })
        ));
    }
}

#[test]
fn the_digest_identifies_the_whole_proof() {
    // The closing digests of the segments' transcripts are derived, not sent, so a prover cannot
    // omit any. Their only effect is on the digest that identifies the accepted proof.
    let registered = &toy().registered;
    let first = verify::<Blake2s>(registered, honest_proof()).unwrap();
    let second = verify::<Blake2s>(
        registered,
        &Forger::from_model(&toy().model, &[1, 2, 4], &[1, 2, 4])
            .prove()
            .proof,
    )
    .unwrap();
    assert_ne!(first.digest, second.digest);
    assert_eq!(
        (first.ids.as_slice(), &first.output),
        (&IDS[..], &honest().output)
    );
}

#[test]
fn headers_with_oversize_counts_are_rejected_without_allocation() {
    let bytes = honest_proof().write();
    // The magic, the version, the suite and mode, and the model id precede the ids.
    let ids_offset = 4 + 4 + 2 + 32;
    // Each list starts with a 4-byte count. The three ids take 12 bytes, there are no sequences,
    // and the twelve output values take 96.
    let sequences_offset = ids_offset + 4 + 12;
    for (offset, name) in [
        (ids_offset, "ids"),
        (sequences_offset, "sequences"),
        (sequences_offset + 4, "output"),
        (sequences_offset + 8 + 96, "roots"),
    ] {
        let mut forged = bytes.clone();
        forged[offset..offset + 4].copy_from_slice(&u32::MAX.to_le_bytes());
        assert!(Header::read(&mut Reader::new(&forged)).is_err(), "{name}");
        assert!(
            matches!(
                verify_reduced::<Blake2s>(&toy().registered, &forged),
                Err(VerifyError::Malformed(_))
            ),
            "{name}"
        );
    }
}
