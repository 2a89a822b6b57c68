//! Implements the `scan` command and reports a wallet's balances in a pool. A wallet with only an
//! incoming viewing key cannot see which notes are spent, so it reports the amount received instead
//! of a balance.

use super::{Report, ScanArgs};
use crate::amount::Token;
use crate::ledger::{Ledger, Origin, OwnedNote};
use crate::payment::{Action, Payment, PaymentState};
use crate::text::pluralise;
use crate::{Keys, PoolError, address};
use obelysk_starknet::terminal::note;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::path::Path;

/// Maximum number of new notes listed in the text report.
const LISTED_NOTES: usize = 20;

pub async fn scan(args: &ScanArgs, home: &Path) -> Result<Report, PoolError> {
    let opening = args
        .opening
        .as_deref()
        .map(address::decode_opening)
        .transpose()?;
    let mut wallet = args.wallet.open(home, true)?;
    let pool = args.look.place.open(&args.look.node, home).await?;
    // The ledger is the wallet's stored view of this pool.
    let ledger_index = wallet.ledger_index(&pool.chain.network().to_string(), pool.address);
    let (keys, ledger) = wallet.keys_and_ledger(ledger_index);
    let note_key = |owned_note: &OwnedNote| (owned_note.index, owned_note.blinding);
    let known_notes: BTreeSet<_> = ledger.notes.iter().map(note_key).collect();
    if let Some(opening) = &opening {
        if opening.owner != keys.address().owner {
            return Err(PoolError::Input(
                "this opening belongs to another wallet's note: use `pool check` to inspect it"
                    .to_owned(),
            ));
        }
        // This fails for an invalid note. The domain separates this pool's hashes from those of
        // other pools.
        opening.commitment(&pool.domain)?;
        ledger.openings.push(address::encode_opening(opening));
    }
    if opening.is_some() || args.from_start {
        ledger.rewind(0);
    }
    let dropped_blocks = crate::scan::scan(&pool, keys, ledger).await?;
    if opening.is_some_and(|opening| {
        ledger
            .notes
            .iter()
            .all(|owned_note| owned_note.blinding != opening.blinding.felt())
    }) {
        return Err(PoolError::Input(
            "this pool has no note with this opening: the payment was not made in this pool"
                .to_owned(),
        ));
    }
    if opening.is_some() {
        note(
            "a restored wallet can find this note only with the same opening: keep the opening, \
             or transfer the note to yourself",
        );
    }
    let new_notes: Vec<&OwnedNote> = ledger
        .notes
        .iter()
        .filter(|owned_note| !known_notes.contains(&note_key(owned_note)))
        .collect();
    let mut report = balance_report(ledger, keys);
    report.text += &format!("\n{} found", pluralise(new_notes.len(), "new note"));
    for (owned_note, token) in new_notes
        .iter()
        .rev()
        .take(LISTED_NOTES)
        .rev()
        .filter_map(|owned_note| Some((owned_note, find_token(ledger, owned_note.asset)?)))
    {
        let origin = match owned_note.origin {
            Origin::Deposit => "deposited",
            Origin::Payment => "received",
            Origin::Change => "change",
        };
        let spent_suffix = if owned_note.spent.is_some() {
            ", spent since"
        } else {
            ""
        };
        report.text += &format!(
            "\n  {} {origin} in block {}{spent_suffix}",
            token.format_short(owned_note.value),
            owned_note.made.block
        );
    }
    report.json["found"] = json!(new_notes.len());
    report.json["dropped_blocks"] = json!(dropped_blocks);
    wallet.save().map(|()| report)
}

fn find_token(ledger: &Ledger, asset: u32) -> Option<&Token> {
    ledger.tokens.iter().find(|token| token.id == asset)
}

/// Reports the balances, payments and notes in a ledger, and the deposits that the screener (the
/// account that admits deposits) has yet to admit.
pub(crate) fn balance_report(ledger: &Ledger, keys: &Keys) -> Report {
    let mut text = format!(
        "pool {:#x} on {}, as of block {}",
        ledger.pool,
        ledger.network,
        ledger.block()
    );
    // A nullifier is the value that spending a note publishes. These belong to notes that pending
    // payments would spend.
    let reserved = ledger.reserved_nullifiers(&[]);
    let sees_spends = keys.nullifier.is_some();
    let mut assets = Vec::new();
    let mut waiting_deposits = Vec::new();
    for token in ledger.tokens.iter().filter(|token| {
        ledger
            .notes
            .iter()
            .any(|owned_note| owned_note.asset == token.id)
    }) {
        let (sum, count) = ledger
            .unspent(token.id)
            .fold((0_u128, 0), |(sum, count), owned_note| {
                (sum.saturating_add(owned_note.value), count + 1)
            });
        let reserved_value = ledger.unspent(token.id).filter(|owned_note| {
            owned_note
                .nullifier
                .is_some_and(|nullifier| reserved.contains(&nullifier))
        });
        let reserved_value: u128 = reserved_value.map(|owned_note| owned_note.value).sum();
        text += &format!(
            "\n  {} in {}",
            token.format_long(sum),
            pluralise(count, "note")
        );
        if !sees_spends {
            text += " received, change included; an incoming viewing key does not show which \
                     notes are spent";
        } else if reserved_value > 0 {
            text += &format!(
                ", of which {} is reserved by pending payments",
                token.format_short(reserved_value)
            );
        }
        let mut asset = json!({ "asset": token.json(), "notes": count, "reserved": token.amount_json(reserved_value) });
        asset[if sees_spends { "balance" } else { "received" }] = token.amount_json(sum);
        assets.push(asset);
    }
    for deposit in ledger
        .deposits
        .iter()
        // A deposit is settled once it is admitted or reclaimed.
        .filter(|deposit| deposit.settled.is_none())
    {
        let Some(token) = find_token(ledger, deposit.asset) else {
            continue;
        };
        text += &format!(
            "\n  deposit {0} of {1} is waiting for the screener; `pool reclaim {0}` refunds it",
            deposit.id,
            token.format_short(deposit.amount)
        );
        waiting_deposits.push(json!({ "deposit": deposit.id, "asset": token.id, "amount": token.amount_json(deposit.amount) }));
    }
    let payments = ledger
        .payments
        .iter()
        .filter(|payment| payment.order.action != Action::Merge);
    let payments: Vec<Value> = payments
        .filter_map(|payment| describe_payment(ledger, payment, &mut text))
        .collect();
    let note_json = |owned_note: &OwnedNote| {
        let spent = owned_note.spent.map(|(location, _)| location);
        let amount =
            find_token(ledger, owned_note.asset).map(|token| token.amount_json(owned_note.value));
        json!({ "index": owned_note.index, "asset": owned_note.asset, "amount": amount, "origin": owned_note.origin, "made": owned_note.made, "spent": spent })
    };
    let notes: Vec<Value> = ledger.notes.iter().map(note_json).collect();
    let json = json!({
        "network": ledger.network, "pool": ledger.pool, "block": ledger.block(),
        "assets": assets, "notes": notes, "waiting": waiting_deposits, "payments": payments,
    });
    Report { text, json }
}

/// Returns the JSON description of a payment. Also appends a line to `text`, unless the payment is
/// confirmed and a command has already reported that (`told`).
fn describe_payment(ledger: &Ledger, payment: &Payment, text: &mut String) -> Option<Value> {
    let order = &payment.order;
    let state = ledger.payment_state(payment);
    let token = find_token(ledger, order.asset)?;
    let mut attempt = payment.attempts.last()?;
    let (state_name, location, status_text) = match state {
        PaymentState::Confirmed(location, confirmed_attempt) => {
            attempt = confirmed_attempt;
            (
                "made",
                Some(location),
                (!payment.told).then(|| {
                    format!(
                        "was made in block {}, but its command did not end normally",
                        location.block
                    )
                }),
            )
        }
        PaymentState::Pending if payment.told => (
            "open",
            None,
            Some(
                "was dropped by a chain reorganisation and may come again in a later block: \
                 repeat its command"
                    .to_owned(),
            ),
        ),
        PaymentState::Pending => (
            "open",
            None,
            Some("is under way: repeat its command".to_owned()),
        ),
        PaymentState::Void if payment.told => (
            "void",
            None,
            Some("was dropped by a chain reorganisation and is not made".to_owned()),
        ),
        PaymentState::Void => (
            "void",
            None,
            Some("is void: according to this node, it was not made".to_owned()),
        ),
    };
    if let Some(status_text) = status_text {
        *text += &format!(
            "\n  the {} of {} to {} {status_text}",
            order.action.noun(),
            token.format_short(attempt.amount),
            order.to
        );
    }
    Some(json!({
        "action": order.action, "asset": token.id, "amount": token.amount_json(attempt.amount), "to": order.to, "state": state_name, "made": location,
        "opening": (order.action != Action::Withdraw).then_some(&attempt.opening),
    }))
}
