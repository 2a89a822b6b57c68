//! Checks key lists and the stored compressed proof of a padded answer, and pins the gates of their derivation.

use super::*;
use obelysk_protocol::circuit::Sequence;
use obelysk_protocol::circuit::padded::Class;

fn model() -> Registered {
    Registered::read(&golden("c9cbc35e/home/models/grouped/registered.obr")).unwrap()
}

fn list() -> KeyList {
    KeyList::read(&golden("reference-4/list.obl")).unwrap()
}

fn proof() -> CompressedProof {
    CompressedProof::read(&golden("reference-4/compressed.obk")).unwrap()
}

fn verify_with(
    proof: &CompressedProof,
    list: &KeyList,
    any_masks: bool,
) -> Result<Verdict, Rejection> {
    let (model, options) = (model(), VerifyOptions::default().any_masks(any_masks));
    verify(&model, &model.id(), &proof.write(), &options, |it| {
        list.key(it)
    })
}

#[test]
fn a_list_gives_the_key_of_a_padded_proof_whose_choices_need_consent() {
    assert_eq!(list().write(), golden("reference-4/list.obl"));
    assert_eq!((list().model_id(), list().max_tokens()), (model().id(), 64));
    let verdict = verify_with(&proof(), &list(), true).unwrap();
    assert_eq!(verdict.derivation(), Some(PADDED_DERIVATION));
    assert_eq!(verdict.accepted().sequences, [Sequence::greedy(6, 3)]);
    let masks = verdict.scores()[0].masks();
    assert_eq!(masks[0], [2, 3, 7].into_iter().collect());
    assert!(masks[1].is_free());
    assert_eq!(
        verify_with(&proof(), &list(), false),
        Err(Rejection::Masked)
    );
}

#[test]
fn the_claim_binds_the_lengths_and_the_choices() {
    let changes: [fn(&mut Statement); 5] = [
        |it| it.header.sequences[0] = Sequence::greedy(5, 4),
        |it| it.header.output.clear(),
        |it| it.header.output[1] ^= 1 << 32,
        |it| it.header.ids[8] = 5,
        |it| it.derivation = DERIVATION,
    ];
    for change in changes {
        let mut forged = proof();
        change(&mut forged.statement);
        assert!(forged.check().is_err());
    }
}

#[test]
fn a_list_covers_only_its_own_padded_statements() {
    let reason = |change: fn(&mut Statement)| {
        let mut statement = proof().statement;
        change(&mut statement);
        list().key(&statement).unwrap_err().to_string()
    };
    assert!(reason(|it| it.derivation = DERIVATION).contains("not padded"));
    assert!(reason(|it| it.header.model_id[0] ^= 1).contains("another model"));
    assert!(reason(|it| it.header.mode = 1).contains("another model"));
    assert!(reason(|it| it.header.sequences[0].prompt = 63).contains("up to 64 tokens"));
    // A longer answer has the root of the next class.
    let mut longer = proof();
    longer.statement.header.sequences[0].completion = 9;
    assert_ne!(list().key(&longer.statement), Ok(longer.named_key()));
}

#[test]
fn a_given_list_must_have_the_given_model_key() {
    let (proof, list) = (proof(), list());
    let (own, model_key) = (proof.named_key(), list.model_key());
    let trusted = |key, list| proof.statement.trusted_key(key, list);
    assert_eq!(trusted(None, None), Ok(None));
    assert_eq!(trusted(Some(model_key), None), Ok(Some(model_key)));
    assert_eq!(trusted(None, Some(&list)), Ok(Some(own)));
    assert_eq!(trusted(Some(model_key), Some(&list)), Ok(Some(own)));
    assert!(trusted(Some(own), Some(&list)).is_err());
}

#[test]
fn a_damaged_list_is_refused_or_has_another_model_key() {
    let (bytes, model_key) = (list().write(), list().model_key());
    let random = &mut SplitMix64::new(98);
    let flipped = (0..bytes.len()).map(|place| {
        let mut damaged = bytes.clone();
        damaged[place] ^= 1 << random.below(8);
        damaged
    });
    let resized = (0..bytes.len())
        .chain([bytes.len() + 1, bytes.len() + 40, 1 << 20])
        .map(|length| {
            let mut resized = bytes.clone();
            resized.resize(length, 0);
            resized
        });
    for damaged in flipped.chain(resized) {
        if let Ok(list) = KeyList::read(&damaged) {
            assert_eq!(list.write(), damaged);
            assert_ne!(list.model_key(), model_key);
        }
    }
}

#[test]
fn each_shipped_list_has_its_model_and_its_model_key() {
    for line in key_list::KNOWN_LISTS.lines() {
        let [id, model_key, _] = line.split(' ').collect::<Vec<_>>()[..] else {
            panic!("{line}");
        };
        let id: Digest = hex::decode(id).unwrap().try_into().unwrap();
        let list = KeyList::known(&id).unwrap();
        assert_eq!(
            (list.model_id(), Ok(list.model_key())),
            (id, model_key.parse())
        );
    }
    assert!(KeyList::known(&model().id()).is_none());
}

#[test]
fn a_known_models_proof_needs_no_key_and_takes_its_model_key() {
    let proof = CompressedProof::read(&golden("reference-4/smollm2.obk")).unwrap();
    proof.check().unwrap();
    let model_key = "0x111364f74082ccdfb47f7e0f28c9f0ea78d77a4f30f63622b9b3fa38d5ad987";
    for key in [None, model_key.parse().ok()] {
        let trusted = proof.statement.trusted_key(key, None);
        assert_eq!(trusted, Ok(Some(proof.named_key())));
    }
}

#[test]
fn a_withdrawn_derivation_is_named() {
    check_not_withdrawn(PADDED_DERIVATION, &[DERIVATION]).unwrap();
    let error = check_not_withdrawn(DERIVATION, &[DERIVATION]).unwrap_err();
    assert!(
        error
            .to_string()
            .contains("version 1 of the derivation, which has been withdrawn")
    );
}

#[test]
fn a_file_of_padding_has_no_other_lists_than_choices() {
    let mut statement = proof().statement;
    statement.check(&model()).unwrap();
    statement.header = statement.header.unpadded().unwrap();
    assert!(statement.check(&model()).is_err());
}

/// Deriving a key takes seconds, so this compares the gates. Each step gets the same key in place of its true one.
#[test]
#[ignore = "slow"]
fn the_steps_of_a_class_have_fixed_gates_which_classes_of_equal_rows_share() {
    let model = model();
    let model = &model;
    let [first, second] = [8, 127].map(|checked| Class::new(127, checked).blank().input());
    let sibling = Tree::of_lengths(model, &first, DEFAULT_MODE).unwrap();
    let mut leaves = Vec::new();
    let on_leaf = |leaf: &crate::Recording| leaves.push(fingerprint(leaf));
    let (tree, shared) =
        Tree::with_leaves(model, &second, DEFAULT_MODE, Some(&sibling), on_leaf).unwrap();
    assert_eq!((shared, tree.steps().len()), (1, 4));
    assert_ne!(tree.name(), sibling.name());
    let record = |tree: &Tree<'_>, step: usize| tree.record(&vec![WRAP_KEY; step], &[]).unwrap();
    let steps = [0, 1, 2].map(|step| record(&tree, step));
    assert_eq!(leaves, [fingerprint(&steps[1])]);
    assert!(steps[0].has_same_gates(&record(&sibling, 0)));
    assert_eq!(
        steps
            .each_ref()
            .map(|step| fingerprint(step)[..16].to_owned()),
        ["0840415c7965d8d9", "7b4caba1e923df87", "3a18e11797ae4bfe"],
        "published model keys need these gates: add another derivation beside them"
    );
}
