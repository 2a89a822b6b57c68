//! Warns about amounts and accounts that could link a payment to this wallet. The warnings never
//! change the payment.

use crate::amount::Token;
use crate::ledger::{Ledger, Origin};
use crate::note_selection::round_down;
use crate::payment::{Action, Order};
use crate::text::pluralise;

/// A withdrawal triggers a warning if its anonymity set has fewer deposits than this.
const FEW_DEPOSITS: u64 = 10;
/// Modulus that selects the last three digits before any trailing zeros. Two unrelated amounts
/// share those digits with probability 1/900.
const SUFFIX_MODULUS: u128 = 1_000;

/// A planned transfer or withdrawal, in base units.
#[derive(Clone, Copy, Debug)]
pub struct Outflow {
    /// Amount that the payee receives.
    pub amount: u128,
    /// The relayer's fee for the last spend, which is public.
    pub fee: u128,
}

impl Outflow {
    /// Returns whether the amount equals `value`, with or without the fee, either exactly or
    /// rounded as by `withdraw --amount all`.
    fn equals(self, value: u128) -> bool {
        [value, value.saturating_sub(self.fee)]
            .into_iter()
            .any(|candidate| [candidate, round_down(candidate)].contains(&self.amount))
    }

    /// Returns whether the amount ends in the same digits as `value`, which happens when `value`
    /// was added to a rounder amount.
    fn shares_suffix(self, value: u128) -> bool {
        digit_suffix(value).is_some_and(|suffix| {
            [self.amount, self.amount + self.fee]
                .map(digit_suffix)
                .contains(&Some(suffix))
        })
    }
}

/// Returns the last three digits before the trailing zeros, followed by those zeros; `None` if
/// there are fewer than three such digits.
fn digit_suffix(value: u128) -> Option<u128> {
    let mut unit = 1;
    while value > 0 && (value / unit).is_multiple_of(10) {
        unit *= 10;
    }
    (value / unit >= SUFFIX_MODULUS / 10).then(|| value / unit % SUFFIX_MODULUS * unit)
}

/// Returns the privacy warnings for a transfer or withdrawal.
pub fn warnings(ledger: &Ledger, order: &Order, token: &Token, outflow: Outflow) -> Vec<String> {
    match order.action {
        Action::Withdraw => {
            let mut messages = deposit_links(ledger, order, token, outflow);
            let matching_value = received_values(ledger, order.asset)
                .find(|value| outflow.equals(*value) || outflow.shares_suffix(*value));
            messages.extend(matching_value.map(|value| {
                format!(
                    "the amount resembles a payment of {} to this wallet: the sender of that \
                     payment can recognise the withdrawal and learn the receiving account",
                    token.format_short(value)
                )
            }));
            messages
        }
        // In a transfer only the payee sees the amount, and only `--amount all` derives its digits
        // from the notes.
        _ if order.amount.is_none() => {
            let matching_value =
                received_values(ledger, order.asset).find(|value| outflow.shares_suffix(*value));
            let warning = |value| {
                format!(
                    "the amount ends in the same digits as a payment of {} to this wallet: a \
                     payee who knows about that payment can identify you",
                    token.format_short(value)
                )
            };
            matching_value.map(warning).into_iter().collect()
        }
        _ => Vec::new(),
    }
}

/// Returns the values of transfers to this wallet, newest first. Spent notes are included, because
/// their digits carry over into the change.
fn received_values(ledger: &Ledger, asset: u32) -> impl Iterator<Item = u128> {
    ledger
        .notes
        .iter()
        .rev()
        .filter(move |note| note.asset == asset && note.origin == Origin::Payment)
        .map(|note| note.value)
}

/// Returns warnings about links between a withdrawal and this wallet's deposits. Deposits are
/// public, so any observer of the chain can see these links.
fn deposit_links(ledger: &Ledger, order: &Order, token: &Token, outflow: Outflow) -> Vec<String> {
    // The wallet knows a deposit's blinding only if it owns the note.
    let own_deposits = || {
        ledger
            .deposits
            .iter()
            .filter(|deposit| deposit.blinding.is_some())
    };
    let asset_deposits = || own_deposits().filter(|deposit| deposit.asset == order.asset);
    let mut messages = Vec::new();
    if let Some(deposit) = asset_deposits()
        .find(|deposit| outflow.equals(deposit.amount) || outflow.shares_suffix(deposit.amount))
    {
        let link = if outflow.equals(deposit.amount) {
            "equal amounts"
        } else {
            "equal last digits"
        };
        messages.push(format!(
            "deposit {} of this wallet was {}: {link} link it to this withdrawal",
            deposit.id,
            token.format_short(deposit.amount)
        ));
    }
    if own_deposits().any(|deposit| format!("{:#x}", deposit.payer) == order.to) {
        messages.push(
            "the payee account has made a deposit for this wallet, which links that deposit to \
             this withdrawal"
                .to_owned(),
        );
    }
    let latest_deposit = asset_deposits().next_back();
    // `crowd` is the number of deposits of the asset up to and including that one.
    let later_deposits = ledger
        .deposit_count(order.asset)
        .saturating_sub(latest_deposit.map_or(0, |deposit| deposit.crowd));
    if later_deposits < FEW_DEPOSITS {
        let since = if latest_deposit.is_some() {
            "since this wallet's last deposit"
        } else {
            "in total"
        };
        messages.push(format!(
            "the pool has had {} of this asset {since}: there are few to hide among",
            pluralise(later_deposits as usize, "deposit")
        ));
    }
    messages
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::amount::tests::token;
    use crate::ledger::{OwnedNote, TxLocation};
    use obelysk_starknet::Felt;

    /// Returns whether a wallet that received `paid` STRK gets a warning about that payment when it
    /// spends `amount` with a fee of 3 STRK.
    fn is_warned(paid: &str, action: Action, amount: &str) -> bool {
        let strk = token(1, "STRK", 18);
        let units = |text| strk.parse_amount(text).unwrap();
        let location = TxLocation {
            block: 1,
            transaction: Felt::ONE,
        };
        let note = OwnedNote {
            index: 0,
            blinding: Felt::ONE,
            asset: 1,
            value: units(paid),
            origin: Origin::Payment,
            made: location,
            nullifier: None,
            spent: Some((location, Felt::ONE)),
        };
        let mut ledger = Ledger::default();
        ledger.notes.push(note);
        let order = Order {
            action,
            asset: 1,
            amount: None,
            to: "0x1".to_owned(),
        };
        let messages = warnings(
            &ledger,
            &order,
            &strk,
            Outflow {
                amount: units(amount),
                fee: units("3"),
            },
        );
        messages
            .iter()
            .any(|warning| warning.contains(&format!("a payment of {paid} STRK")))
    }

    #[test]
    fn warns_about_a_withdrawal_that_a_payer_could_recognise() {
        for (paid, amount, warned) in [
            ("30.5", "27.5", true),
            ("30.5", "30.5", true),
            ("30.5678", "27.5", true),
            ("30.5", "20", false),
            ("30.5", "12.5", false),
            ("0.000000000000031337", "22.500000000000031337", true),
            ("0.000000000000031337", "22.5", false),
            ("5.0137", "0.0137", true),
            ("5.0137", "0.137", false),
        ] {
            assert_eq!(
                is_warned(paid, Action::Withdraw, amount),
                warned,
                "{paid} {amount}"
            );
        }
    }

    #[test]
    fn warns_when_transferring_all_reveals_a_payers_digits() {
        assert!(is_warned("5.0137", Action::Transfer, "22.0137"));
        assert!(!is_warned("5.0137", Action::Transfer, "22"));
    }
}
