//! Tests that rewinding a ledger restores its earlier state exactly, and that a payment's state
//! follows from the ledger.

use super::*;
use crate::keys::tests::test_keys;
use crate::payment::{Action, Attempt, Order, PaymentState};
use crate::random;

fn detector(keys: &Keys) -> NoteDetector<'_> {
    NoteDetector {
        domain: Domain::new(Felt::ONE, Felt::TWO),
        keys,
        known_notes: BTreeMap::new(),
    }
}

/// A note with the values that are published for it.
#[derive(Clone, Copy)]
struct SealedNote {
    note: Note,
    commitment: Digest,
    memo: Memo,
}

fn sealed_note(to: &Keys, value: u128) -> SealedNote {
    let note = Note {
        owner: to.address().owner,
        blinding: random::blinding().unwrap(),
        asset: 1,
        value,
    };
    let commitment = note.commitment(&detector(to).domain).unwrap();
    let memo = memo::seal(&detector(to).domain, &commitment, &note, &to.address()).unwrap();
    SealedNote {
        note,
        commitment,
        memo,
    }
}

fn deposit_events(id: u64, index: u32, sealed: SealedNote) -> [Event; 3] {
    let SealedNote {
        note,
        commitment,
        memo,
    } = sealed;
    let deposit = Deposit {
        id,
        payer: Felt::ONE,
        refund: Felt::ONE,
        asset: 1,
        amount: note.value,
        inner: note.inner(),
    };
    [
        Event::Deposited(deposit, memo),
        Event::Admitted {
            id,
            index,
            commitment: commitment.felt(),
        },
        Event::Grown {
            size: index + 2,
            root: Felt::ZERO,
        },
    ]
}

fn spend_event(nullifier: Felt, index: Option<u32>, [first, second]: [SealedNote; 2]) -> Event {
    Event::Spent {
        nullifiers: [Felt::ONE, nullifier],
        commitments: [first.commitment, second.commitment],
        memos: [first.memo, second.memo],
        index,
    }
}

fn apply(ledger: &mut Ledger, keys: &Keys, number: u64, events: &[Event]) {
    for event in events {
        ledger
            .apply(
                &detector(keys),
                Block {
                    number,
                    hash: number.into(),
                },
                number.into(),
                event.clone(),
            )
            .unwrap();
    }
}

#[test]
fn rewind_restores_every_earlier_state() {
    let own_keys = test_keys(1);
    let other_keys = test_keys(2);
    let mut ledger = Ledger::default();
    let mut states = vec![ledger.clone()];
    let repeated_note = sealed_note(&own_keys, 10);
    let [deposited, admitted, grown] = deposit_events(0, 0, repeated_note);
    let blocks = [
        vec![deposited],
        vec![admitted, grown],
        deposit_events(1, 2, sealed_note(&other_keys, 7)).to_vec(),
        deposit_events(2, 4, repeated_note).to_vec(),
    ];
    for (number, events) in (5..).zip(blocks) {
        apply(&mut ledger, &own_keys, number, &events);
        states.push(ledger.clone());
    }
    let [first, second] = [0, 1].map(|at| ledger.notes[at].nullifier.unwrap());
    assert_ne!(
        first, second,
        "identical notes at different leaves must have different nullifiers"
    );
    apply(
        &mut ledger,
        &own_keys,
        9,
        &[spend_event(
            first,
            Some(6),
            [sealed_note(&other_keys, 4), sealed_note(&own_keys, 6)],
        )],
    );
    states.push(ledger.clone());
    apply(
        &mut ledger,
        &own_keys,
        10,
        &[spend_event(
            second,
            None,
            [sealed_note(&own_keys, 0), sealed_note(&own_keys, 0)],
        )],
    );
    let unspent: Vec<_> = ledger
        .unspent(1)
        .map(|owned_note| (owned_note.index, owned_note.value, owned_note.origin))
        .collect();
    assert_eq!(
        (unspent, ledger.leaves.len(), ledger.deposit_count(1)),
        (vec![(7, 6, Origin::Change)], 8, 3)
    );
    // `anchor` returns the block whose Merkle root a spend uses, and the number of leaves after it.
    assert_eq!(
        [6, 5, 4, 2, 0].map(|confirmations| ledger.anchor(confirmations, 1).1),
        [0, 0, 2, 6, 8]
    );
    for (checkpoint_count, expected) in states.iter().enumerate() {
        let mut rewound = ledger.clone();
        rewound.rewind(checkpoint_count);
        assert_eq!(&rewound, expected, "{checkpoint_count}");
    }
}

#[test]
fn anchor_is_constant_within_a_period() {
    let own_keys = test_keys(1);
    let mut ledger = Ledger::default();
    for block in 0..300 {
        apply(
            &mut ledger,
            &own_keys,
            block,
            &[
                Event::Admitted {
                    id: 0,
                    index: 2 * block as u32,
                    commitment: Felt::ONE,
                },
                Event::Grown {
                    size: 2 * block as u32 + 2,
                    root: Felt::ZERO,
                },
            ],
        );
        for confirmations in [10, MAX_CONFIRMATIONS]
            .into_iter()
            .filter(|confirmations| *confirmations <= block)
        {
            let (anchor_block, size) = ledger.anchor(confirmations, PERIOD_BLOCKS);
            assert!(
                anchor_block % 32 == 0
                    && (confirmations..confirmations + 32).contains(&(block - anchor_block))
                    && u64::from(size) == 2 * anchor_block + 2,
                "{block} {confirmations}"
            );
        }
    }
}

#[test]
fn a_missing_leaf_is_detected() {
    let own_keys = test_keys(1);
    for event in [
        deposit_events(0, 2, sealed_note(&own_keys, 1))[1].clone(),
        Event::Grown {
            size: 2,
            root: Felt::ZERO,
        },
        spend_event(Felt::ONE, Some(2), [sealed_note(&own_keys, 1); 2]),
    ] {
        assert!(
            Ledger::default()
                .apply(
                    &detector(&own_keys),
                    Block {
                        number: 1,
                        hash: Felt::ONE
                    },
                    Felt::ONE,
                    event
                )
                .is_err()
        );
    }
}

#[test]
fn a_payment_is_pending_until_confirmed_or_void() {
    let own_keys = test_keys(1);
    let mut ledger = Ledger::default();
    apply(
        &mut ledger,
        &own_keys,
        1,
        &deposit_events(0, 0, sealed_note(&own_keys, 10)),
    );
    let nullifier = ledger.notes[0].nullifier.unwrap();
    let outputs = [sealed_note(&test_keys(2), 4), sealed_note(&own_keys, 6)];
    let attempt = Attempt {
        nullifiers: vec![nullifier],
        commitment: outputs[0].commitment.felt(),
        opening: String::new(),
        last_block: 20,
        amount: 4,
        fee: 0,
    };
    let order = Order {
        action: Action::Transfer,
        asset: 1,
        amount: Some(4),
        to: "somebody".to_owned(),
    };
    let payment = Payment {
        order: order.clone(),
        row: None,
        attempts: vec![attempt.clone()],
        // `parcel` is the prepared transaction, and `told` marks the payment as reported to the
        // user.
        parcel: None,
        told: true,
    };
    ledger.payments.push(payment.clone());
    let status = |ledger: &Ledger| {
        (
            ledger.payment_state(&payment),
            ledger.reserved_nullifiers(&[]).len(),
            ledger.find_repeated(&order, None),
        )
    };
    let pending = (PaymentState::Pending, 1, Some(0));
    let void = (PaymentState::Void, 0, Some(0));
    assert_eq!(
        (status(&ledger), ledger.reserved_nullifiers(&[0]).len()),
        (pending, 0)
    );
    apply(
        &mut ledger,
        &own_keys,
        2,
        &[spend_event(nullifier, Some(2), outputs)],
    );
    assert_eq!(
        status(&ledger),
        (
            PaymentState::Confirmed(
                TxLocation {
                    block: 2,
                    transaction: Felt::TWO
                },
                &attempt
            ),
            0,
            None
        )
    );
    ledger.rewind(1);
    assert_eq!(status(&ledger), pending, "its block was dropped");
    apply(
        &mut ledger,
        &own_keys,
        2,
        &[spend_event(
            nullifier,
            Some(2),
            [sealed_note(&own_keys, 4), sealed_note(&own_keys, 6)],
        )],
    );
    assert_eq!(status(&ledger), void, "its note was spent elsewhere");
    ledger.rewind(0);
    for (number, state) in [
        (ledger.expiry_block(&payment) - 1, pending),
        (ledger.expiry_block(&payment), void),
    ] {
        ledger.advance_to(Block {
            number,
            hash: Felt::ONE,
        });
        assert_eq!(
            status(&ledger),
            state,
            "the note may reappear until the attempt expires"
        );
    }
}
