//! Restricts a new attempt at a payment according to the earlier attempts, so that the payment
//! cannot be executed twice. Spending a note publishes its nullifier, which the pool accepts only
//! once, so attempts that share a note exclude each other.

use super::Payer;
use crate::PoolError;
use crate::ledger::{Ledger, OwnedNote};
use crate::note_selection::{self, SelectionTarget};
use crate::payment::{Action, Attempt, BatchRow, Order, PaymentState, common_nullifiers};
use obelysk_starknet::Felt;

impl Payer {
    pub(super) fn attempts(&self, order: &Order, row: Option<&BatchRow>) -> &[Attempt] {
        self.ledger()
            .find_repeated(order, row)
            .map_or(&[], |index| &self.ledger().payments[index].attempts)
    }

    /// Returns the number of earlier attempts for which the user accepts the risk of paying twice
    /// (`--remake`). Must be called before this run adds any attempts.
    pub(super) fn waived_attempts(&self, order: &Order, row: Option<&BatchRow>) -> usize {
        if self.remake {
            self.attempts(order, row).len()
        } else {
            0
        }
    }

    /// Returns whether an unconfirmed order resumes with the transaction prepared earlier. Fails if
    /// the order could be paid twice.
    pub(crate) fn can_resume(
        &self,
        order: &Order,
        row: Option<&BatchRow>,
    ) -> Result<bool, PoolError> {
        let Some(index) = self.ledger().find_repeated(order, row) else {
            return Ok(false);
        };
        if self.is_sendable(index)? {
            return Ok(true);
        }
        match order.action {
            Action::Deposit => self
                .check_deposit(order, row, self.waived_attempts(order, row))
                .map(|()| false),
            _ => self
                .required_nullifiers(order, row, self.waived_attempts(order, row))
                .map(|_| false),
        }
    }

    /// Refuses a new attempt at a deposit unless all earlier attempts are waived. Unlike spends,
    /// two deposits never exclude each other.
    pub(super) fn check_deposit(
        &self,
        order: &Order,
        row: Option<&BatchRow>,
        waived_attempts: usize,
    ) -> Result<(), PoolError> {
        let earlier = self
            .ledger()
            .find_repeated(order, row)
            .map(|index| &self.ledger().payments[index]);
        let Some(payment) = earlier.filter(|payment| payment.attempts.len() > waived_attempts)
        else {
            return Ok(());
        };
        // `parcel` is the prepared transaction, and `carrier` the account for which it was
        // prepared.
        let advice = match &payment.parcel {
            Some(prepared) => {
                format!(
                    "was started by account {:#x} and may still be executed: repeat the command \
                     with that account",
                    prepared.carrier
                )
            }
            None => "was sent earlier, but this node does not show it: the node may be lagging, \
                     so repeat the command later or with another --rpc"
                .to_owned(),
        };
        Err(PoolError::Input(format!(
            "this deposit {advice}. --remake sends a second deposit, and both may be executed"
        )))
    }

    /// Returns the nullifiers of the notes of which the next attempt must spend at least one, or
    /// `None` if it may choose freely.
    ///
    /// Sharing a note makes two attempts mutually exclusive. The result excludes as many earlier
    /// attempts as possible, and always all that are not waived.
    pub(super) fn required_nullifiers(
        &self,
        order: &Order,
        row: Option<&BatchRow>,
        waived_attempts: usize,
    ) -> Result<Option<Vec<Felt>>, PoolError> {
        let ledger = self.ledger();
        let target = self.selection_target(order)?;
        let Some(index) = ledger.find_repeated(order, row) else {
            return Ok(None);
        };
        let payment = &ledger.payments[index];
        let spendable = self.spendable(order.asset, &[index]);
        // The first set is shared by all attempts; each later one leaves out one more waived
        // attempt.
        let mut candidate_sets = (0..=waived_attempts)
            .filter_map(|from| payment.attempts.get(from..))
            .map(common_nullifiers);
        let found = candidate_sets
            .find(|required| select_inputs(ledger, &spendable, target, Some(required)).is_some());
        if found.is_some() || payment.attempts.len() <= waived_attempts {
            return Ok(found);
        }
        let advice = match ledger.payment_state(payment) {
            PaymentState::Pending => {
                format!(
                    "It may still be executed before block {}: repeat the original command, or \
                     wait",
                    ledger.expiry_block(payment)
                )
            }
            _ => "The node reports that it can no longer be executed, but a dishonest node could \
                  keep the proof and submit it later"
                .to_owned(),
        };
        Err(PoolError::Funds(format!(
            "a proof for this {} has already been sent, and its notes cannot be used for a new \
             attempt; with other notes, both could be paid. {advice}. Run `pool scan --from-start` \
             with --rpc set to a node that you trust; if it shows the payment as void, repeat the \
             command against that node with --remake",
            order.action.noun()
        )))
    }
}

/// Selects the inputs of the next spend and the amount for the payee, like
/// [`crate::note_selection::next_spend`]. If `required` is given, considers only spends that make
/// the payment directly and use one of those notes.
pub(super) fn select_inputs(
    ledger: &Ledger,
    notes: &[OwnedNote],
    target: SelectionTarget,
    required: Option<&[Felt]>,
) -> Option<(Vec<OwnedNote>, Option<u128>)> {
    let candidates = ledger.candidates(notes);
    let spend_with = |nullifier: &Felt| {
        note_selection::next_spend(
            &candidates,
            target,
            Some(
                notes
                    .iter()
                    .position(|owned_note| owned_note.nullifier == Some(*nullifier))?,
            ),
        )
    };
    let planned_spend = required.map_or_else(
        || note_selection::next_spend(&candidates, target, None),
        |required| required.iter().find_map(spend_with),
    )?;
    Some((
        planned_spend
            .inputs
            .iter()
            .map(|index| notes[*index].clone())
            .collect(),
        planned_spend.amount,
    ))
}
