//! Checks stored compressed proofs and wraps, and their forgeries. `coordinator/tests/cli/compressing.rs`
//! makes them again.

mod padded;

use super::*;
use crate::trace::record_wrap;
use crate::{Recording, Tape};
use obelysk_protocol::circuit::Sampling;
use obelysk_protocol::field::M31;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_test_support::{SplitMix64, quick_or_long};
use std::collections::BTreeSet;

#[expect(clippy::disallowed_methods, reason = "only the tests read files")]
fn golden(path: &str) -> Vec<u8> {
    std::fs::read(format!("../../tests/golden/{path}")).unwrap()
}

struct Stored {
    model: Registered,
    bytes: Vec<u8>,
    key: VerificationKey,
    wrap: Vec<u8>,
}

impl Stored {
    fn read(name: &str, model: &str) -> Self {
        let file = |extension: &str| golden(&format!("compressed-1/{name}.{extension}"));
        Self {
            model: Registered::read(&golden(&format!("{model}/registered.obr"))).unwrap(),
            bytes: file("obk"),
            key: String::from_utf8(file("key")).unwrap().parse().unwrap(),
            wrap: file("wrap"),
        }
    }

    fn classifier() -> Self {
        Self::read("classifier", "classifier-1")
    }

    fn decoder() -> Self {
        Self::read("grouped", "c9cbc35e/home/models/grouped")
    }

    fn proof(&self) -> CompressedProof {
        CompressedProof::read(&self.bytes).unwrap()
    }

    fn verify(
        &self,
        bytes: &[u8],
        key: impl FnOnce(&Statement) -> Result<VerificationKey, VerifyError>,
    ) -> Result<Verdict, Rejection> {
        verify(
            &self.model,
            &self.model.id(),
            bytes,
            &VerifyOptions::default(),
            key,
        )
    }

    fn assert_rejected_without_a_key(&self, bytes: &[u8], damage: &str) {
        let outcome = self.verify(bytes, |_| {
            panic!("{damage} makes the verifier derive a key")
        });
        assert!(outcome.is_err(), "{damage}");
    }
}

#[test]
fn a_stored_proof_has_the_statement_of_its_original() {
    for stored in [Stored::decoder(), Stored::classifier()] {
        assert_eq!(stored.proof().write(), stored.bytes);
        stored.verify(&stored.bytes, |_| Ok(stored.key)).unwrap();
    }
    let stored = Stored::classifier();
    let original = golden("classifier-1/proof.obk");
    let original =
        obelysk_protocol::verifier::verify(&stored.model, &original, &VerifyOptions::default())
            .unwrap();
    let compressed = stored.verify(&stored.bytes, |_| Ok(stored.key)).unwrap();
    assert_eq!(compressed.accepted().ids, original.accepted().ids);
    assert_eq!(compressed.accepted().output, original.accepted().output);
    assert_eq!(compressed.warnings(), original.warnings());
}

#[test]
fn a_valid_proof_is_rejected_under_another_key_or_model() {
    let (stored, other) = (Stored::decoder(), Stored::classifier());
    let reason = stored.verify(&stored.bytes, |_| Ok(other.key)).unwrap_err();
    assert!(reason.to_string().contains("key"), "{reason}");
    let reason = other.verify(&stored.bytes, |_| Ok(stored.key)).unwrap_err();
    assert!(reason.to_string().contains("model id"), "{reason}");
}

#[test]
fn a_damaged_file_is_rejected_before_a_key_is_derived() {
    let random = &mut SplitMix64::new(77);
    for stored in [Stored::decoder(), Stored::classifier()] {
        let (bytes, length) = (&stored.bytes, stored.bytes.len());
        let gates = length - stored.proof().gates.len();
        let places: Vec<_> = (0..quick_or_long(20, 2000))
            .map(|_| gates + random.below((length - gates) as u64) as usize)
            .collect();
        for place in (0..=gates).chain(places).chain([length - 1]) {
            let mut damaged = bytes.clone();
            damaged[place] ^= 1 << random.below(8);
            stored.assert_rejected_without_a_key(&damaged, &format!("a change at byte {place}"));
        }
        for other_length in (0..=gates).chain([length / 2, length - 1, length + 1, MAX_BYTES + 1]) {
            let mut resized = bytes.clone();
            resized.resize(other_length, 0);
            stored.assert_rejected_without_a_key(&resized, &format!("a length of {other_length}"));
        }
    }
}

#[test]
fn the_key_binds_all_but_the_values_and_the_claim_binds_everything() {
    let honest = Stored::decoder().proof();
    let changed = |change: fn(&mut Statement)| {
        let mut proof = honest.clone();
        change(&mut proof.statement);
        assert!(proof.check().is_err());
        (proof.named_key().to_string(), proof.statement.claim())
    };
    let contexts = [
        changed(|it| it.derivation += 1),
        changed(|it| it.header.mode ^= 1),
        changed(|it| it.header.model_id[31] ^= 1),
        changed(|it| {
            it.header.sequences[0].prompt -= 1;
            it.header.sequences[0].completion += 1;
        }),
        changed(|it| {
            it.header.sequences[0].sampling = Some(Sampling {
                temperature: 1,
                seed: 0,
            })
        }),
        changed(|it| {
            it.header.sequences[0].sampling = Some(Sampling {
                temperature: 1,
                seed: 1,
            })
        }),
    ];
    let values = [
        changed(|it| it.header.ids[0] ^= 1),
        changed(|it| it.header.ids.swap(0, 1)),
    ];
    let own_key = honest.named_key().to_string();
    assert!(values.iter().all(|(key, _)| *key == own_key));
    let keys: BTreeSet<_> = contexts
        .iter()
        .map(|(key, _)| key)
        .chain([&own_key])
        .collect();
    assert_eq!(keys.len(), contexts.len() + 1);
    let claims: BTreeSet<_> = contexts
        .iter()
        .chain(&values)
        .map(|(_, claim)| claim)
        .collect();
    assert_eq!(claims.len(), contexts.len() + values.len());
}

#[test]
fn a_key_is_read_as_people_copy_it() {
    let key = Stored::decoder().key;
    let padded = format!("0x{}", hex::encode(key.to_bytes()));
    for text in [
        key.to_string(),
        key.to_string().to_uppercase(),
        format!(" {padded}\r\n"),
    ] {
        assert_eq!(text.parse(), Ok(key));
    }
    for text in [
        "",
        "0x",
        "12",
        "0xg",
        "0x-1",
        "0x1 2",
        "0xé",
        &format!("{padded}0"),
    ] {
        assert_eq!(text.parse::<VerificationKey>(), Err(InvalidKey), "{text}");
    }
}

#[test]
fn lengths_give_the_context_of_a_proof_that_has_them() {
    let (decoder, encoder) = (Stored::decoder(), Stored::classifier());
    let prefix = |stored: &Stored, prompt, completion| {
        Statement::of_lengths(&stored.model, prompt, completion, None)
            .map(|statement| statement.claim_prefix())
    };
    assert_eq!(
        prefix(&decoder, 6, Some(2)).unwrap(),
        decoder.proof().statement.claim_prefix()
    );
    let statement = encoder.proof().statement;
    assert_eq!(
        prefix(&encoder, statement.header.ids.len() as u32, None).unwrap(),
        statement.claim_prefix()
    );
    for (stored, prompt, completion) in [
        (&decoder, 6, None),
        (&decoder, 0, Some(2)),
        (&decoder, 4097, Some(1)),
        (&decoder, u32::MAX, Some(u32::MAX)),
        (&encoder, 6, Some(2)),
        (&encoder, u32::MAX, None),
    ] {
        assert!(
            prefix(stored, prompt, completion).is_err(),
            "{prompt} and {completion:?}"
        );
    }
}

#[test]
fn a_false_proof_has_no_tree() {
    let model = Stored::classifier().model;
    let mut proof = golden("classifier-1/proof.obk");
    *proof.last_mut().unwrap() ^= 1;
    let refusal = Tree::of_proof(&model, &proof).unwrap_err();
    assert!(matches!(refusal, GateError::Circuit(_)));
}

#[test]
fn a_node_plans_the_tree_of_a_sampled_proof_from_its_divisions() {
    let model = Registered::read(&golden("reference-1/short-batch/registered.obr")).unwrap();
    let model = &model;
    let proof = golden("reference-1/short-batch/sampled.obk");
    let (tree, _) = Tree::of_proof(model, &proof).unwrap();
    let on_node = |divisions: &[u8]| Tree::of_header(model, tree.header().clone(), divisions);
    assert_eq!(on_node(&tree.divisions()).unwrap().steps(), tree.steps());
    assert!(on_node(&[]).is_err());
}

/// Divides a toy's groups as finely as those of a long text, and also pins the gates that give such keys.
#[test]
#[ignore = "slow"]
fn the_sections_of_a_group_stay_near_their_size_and_have_fixed_gates() {
    const MAX_CELLS: u64 = 1 << 24;
    let model = Registered::read(&golden("reference-1/short-batch/registered.obr")).unwrap();
    let model = &model;
    let proof = golden("reference-1/short-batch/sampled.obk");
    let (tree, groups) = Tree::of_proof(model, &proof).unwrap();
    let head = groups.len() - 1;
    let sections = tree.sections(head, Some(&groups[head]), MAX_CELLS).unwrap();
    let division = sections.division();
    let leaf = tree.steps().iter().rfind(|step| step.children.is_empty());
    assert_eq!(
        division.output(&(0..division.count())),
        tree.output(leaf.unwrap())
    );
    assert!(division.count() > 3);
    let mut fingerprints = String::new();
    for section in 0..division.count() {
        let recording = sections.copy(Tape::default(), section).unwrap();
        assert_eq!(
            (recording.failed_gate(), recording.unchecked_hints()),
            (None, 0)
        );
        assert_eq!(
            *recording.output(),
            division.output(&(section..section + 1))
        );
        let cells = recording.shape().cells();
        assert!(
            2 * cells < 5 * MAX_CELLS,
            "section {section} has {cells} cells"
        );
        fingerprints += &fingerprint(&recording)[..4];
    }
    assert_eq!(
        fingerprints, "630253d531310d5f412552a98fdc1191",
        "other gates need a new DERIVATION"
    );
}

#[test]
fn a_wrap_is_valid_only_for_its_statement_and_key() {
    let (stored, other) = (Stored::decoder(), Stored::classifier());
    for stored in [&stored, &other] {
        let wrap = WrappedProof::new(stored.proof(), stored.wrap.clone()).unwrap();
        assert_eq!(wrap.named_key(), stored.key);
    }
    let mut other_root = stored.proof();
    other_root.root[0] ^= 1;
    let mut other_token = stored.proof();
    other_token.statement.header.ids[7] ^= 1;
    for proof in [other.proof(), other_root, other_token] {
        assert!(WrappedProof::new(proof, stored.wrap.clone()).is_err());
    }
}

/// Returns a digest of the gates, their wiring and their constants.
fn fingerprint(recording: &Recording) -> String {
    let mut state = blake2s_simd::State::new();
    for block in recording.shape().blocks() {
        for column in recording.fixed_columns(&block) {
            state.update(&Vec::from_iter(
                column.iter().flat_map(|cell| cell.0.to_le_bytes()),
            ));
        }
    }
    state.finalize().to_hex().to_string()
}

#[test]
fn the_wraps_circuit_is_frozen_and_the_same_for_all_models() {
    let [recording, other] =
        [Stored::decoder(), Stored::classifier()].map(|it| it.proof().record_wrap().unwrap());
    assert_eq!(
        (recording.failed_gate(), recording.unchecked_hints()),
        (None, 0)
    );
    assert_eq!(recording.shape(), WRAP_KEY.shape());
    assert!(recording.has_same_gates(&other));
    assert_eq!(
        fingerprint(&recording),
        "04f41ea524f70010ee713e395c3125b7d80fd00ac16e17118bc8724299b68f9c",
        "deployed contracts verify only the earlier circuit"
    );
}

#[test]
fn a_wrap_with_a_false_root_claim_or_hint_fails_a_gate() {
    let proof = Stored::decoder().proof();
    let claim = proof.statement.claim();
    let record = |tape, root, claim| record_wrap(tape, root, claim, Some(&proof.gates)).unwrap();
    let other = Stored::classifier().proof();
    let other_claim = other.statement.claim();
    assert!(
        record(Tape::default(), &other.root, &claim)
            .failed_gate()
            .is_some()
    );
    let false_claim = record(Tape::default(), &proof.root, &other_claim);
    assert!(false_claim.failed_gate().is_some());
    let random = &mut SplitMix64::new(78);
    for _ in 0..quick_or_long(2, 200) {
        let hint = random.below(false_claim.hint_count() as u64) as usize;
        let tape = Tape::with_false_hints([(hint, M31::from(1))]);
        assert!(
            record(tape, &proof.root, &claim).failed_gate().is_some(),
            "hint {hint}"
        );
    }
}
