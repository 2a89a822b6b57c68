//! Tests that a memo decrypts only for its owner, pool and commitment, and only if it contains the
//! correct opening.

use super::*;
use crate::keys::tests::test_keys;
use crate::random;

/// Returns the domain separator of the pool with this address, on a test chain.
fn domain(pool: u8) -> Domain {
    Domain::new(Felt::ONE, pool.into())
}

fn sealed_note(to: &Keys) -> (Note, Digest, Memo) {
    let note = Note {
        owner: to.address().owner,
        blinding: random::blinding().unwrap(),
        asset: 3,
        // This is the largest value that a note can have.
        value: (1 << 112) - 1,
    };
    let commitment = note.commitment(&domain(1)).unwrap();
    (
        note,
        commitment,
        seal(&domain(1), &commitment, &note, &to.address()).unwrap(),
    )
}

#[test]
fn a_memo_opens_only_for_its_owner_pool_and_commitment() {
    let own_keys = test_keys(1);
    let (note, commitment, memo) = sealed_note(&own_keys);
    assert_eq!(open(&domain(1), &commitment, &memo, &own_keys), Some(note));
    assert_eq!(open(&domain(1), &commitment, &memo, &test_keys(2)), None);
    assert_eq!(
        open(
            &domain(2),
            &note.commitment(&domain(2)).unwrap(),
            &memo,
            &own_keys
        ),
        None
    );
    assert_eq!(
        open(&domain(1), &sealed_note(&own_keys).1, &memo, &own_keys),
        None
    );
    let resealed = seal(&domain(1), &commitment, &note, &own_keys.address()).unwrap();
    assert!(
        memo.iter().all(|felt| !resealed.contains(felt)),
        "two encryptions of the same note must share no felt"
    );
}

#[test]
fn corrupted_memos_are_rejected() {
    let own_keys = test_keys(1);
    let (_, commitment, memo) = sealed_note(&own_keys);
    // A memo uses the low 248 bits of each felt; bits 248 and 250 are outside them.
    for (index, bit) in
        (0..MEMO_FELTS).flat_map(|index| [0_u32, 100, 247, 248, 250].map(|bit| (index, bit)))
    {
        let mut changed = memo;
        changed[index] += Felt::TWO.pow(bit);
        assert_eq!(open(&domain(1), &commitment, &changed, &own_keys), None);
    }
    for felt in [Felt::ZERO, Felt::ONE, Felt::MAX] {
        assert_eq!(
            open(&domain(1), &commitment, &[felt; MEMO_FELTS], &own_keys),
            None
        );
    }
}

#[test]
fn a_wrong_opening_is_rejected() {
    let own_keys = test_keys(1);
    let (note, commitment, _) = sealed_note(&own_keys);
    let wrong_notes = [
        Note { value: 5, ..note },
        Note {
            value: u128::MAX,
            ..note
        },
        Note { asset: 4, ..note },
        Note {
            blinding: Digest::ZERO,
            ..note
        },
    ];
    for wrong_note in wrong_notes {
        assert_eq!(
            open(
                &domain(1),
                &commitment,
                &seal(&domain(1), &commitment, &wrong_note, &own_keys.address()).unwrap(),
                &own_keys
            ),
            None
        );
    }
    let (other_wallets_note, commitment, _) = sealed_note(&test_keys(2));
    assert_eq!(
        open(
            &domain(1),
            &commitment,
            &seal(
                &domain(1),
                &commitment,
                &other_wallets_note,
                &own_keys.address()
            )
            .unwrap(),
            &own_keys
        ),
        None
    );
}

/// The memo was generated with Python's `cryptography` package, following RFC 9180, for the first
/// BIP-39 test phrase.
#[test]
fn a_format_1_memo_from_another_library_opens() {
    let memo = [
        "0x8f40c5adb68f25624ae5b214ea767a6ec94d829d3d7b5e1ad1ba6f3e213828",
        "0x5fbd6035ed83b7c602f373143c0951c66e363a317e354a88248ab0a14f5d2f",
        "0xc4ed01da97f46048406074521875f703bf0985e3051b1a91601de1155bc048",
        "0x716871c769cb34a417c7b4060e4ab234ed9b64ca11f8cce29efe16edf76b3c",
    ];
    let own_keys = test_keys(0);
    let note = Note {
        owner: own_keys.address().owner,
        blinding: Digest::from_felt(&Felt::from(0x1234)).unwrap(),
        asset: 3,
        value: 1_000_000,
    };
    let commitment = note.commitment(&domain(1)).unwrap();
    assert_eq!(
        open(
            &domain(1),
            &commitment,
            &memo.map(Felt::from_hex_unchecked),
            &own_keys
        ),
        Some(note)
    );
}
