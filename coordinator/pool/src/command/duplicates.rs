//! Prevents a second payment when a finished command is run again, through the idempotency key
//! `--id` and by finding identical recent payments.

use super::Confirm;
use crate::PoolError;
use crate::payer::Payer;
use crate::payment::{BatchRow, Order, PaymentState};
use crate::text::sanitise;

/// Number of blocks during which an identical payment counts as a possible duplicate: about 15
/// minutes on public networks.
const RECENT_BLOCKS: u64 = 600;
/// Maximum length of `--id`, in bytes. It is bounded because the wallet stores every id.
const MAX_ID_BYTES: usize = 200;

/// Options that decide whether a command is a retry or a new payment.
#[derive(Clone, Copy, Default)]
pub struct RetryPolicy<'a> {
    /// Idempotency key, from `--id`.
    pub id: Option<&'a str>,
    /// Callback that asks the user to confirm a duplicate payment; `None` if the command is not
    /// interactive.
    pub confirm: Option<Confirm>,
}

/// Returns the batch row under which a payment with `--id` is stored: the only line of a batch
/// whose name cannot be a file name. Fails if the id was used for a different order (a request to
/// pay an amount to a payee).
pub(crate) fn row_for_id(payer: &Payer, id: &str, order: &Order) -> Result<BatchRow, PoolError> {
    if id.trim().is_empty() || id.len() > MAX_ID_BYTES {
        return Err(PoolError::Input(format!(
            "--id must be 1 to {MAX_ID_BYTES} bytes of text, such as an invoice number"
        )));
    }
    let row = BatchRow {
        batch: format!("id/{id}"),
        // `twin` counts the earlier identical lines of a batch.
        twin: 0,
    };
    let earlier = payer
        .ledger()
        .payments
        .iter()
        .find(|payment| payment.row.as_ref() == Some(&row) && payment.order != *order);
    match earlier {
        None => Ok(row),
        Some(earlier) => Err(PoolError::Input(format!(
            "--id {} was used for another {} to {}: repeat that command unchanged, or choose a \
             new id",
            sanitise(id, MAX_ID_BYTES),
            earlier.order.action.noun(),
            earlier.order.to
        ))),
    }
}

/// Returns a warning if this order is new and identical to a recent payment. Identical lines within
/// one batch are intentional and cause no warning.
pub(crate) fn recent_duplicate(
    payer: &Payer,
    order: &Order,
    row: Option<&BatchRow>,
) -> Option<String> {
    let ledger = payer.ledger();
    if ledger.find_repeated(order, row).is_some() {
        return None;
    }
    let in_same_batch = |other: &Option<BatchRow>| {
        row.zip(other.as_ref())
            .is_some_and(|(current, other)| current.batch == other.batch)
    };
    let mut identical = ledger
        .payments
        .iter()
        .rev()
        .filter(|payment| payment.order == *order && !in_same_batch(&payment.row));
    let location = identical.find_map(|payment| match ledger.payment_state(payment) {
        PaymentState::Confirmed(location, _)
            if ledger.block().saturating_sub(location.block) <= RECENT_BLOCKS =>
        {
            Some(location)
        }
        _ => None,
    })?;
    Some(format!(
        "an equal {} was made in block {}, by transaction {:#x}: this command makes an additional \
         payment",
        order.action.noun(),
        location.block,
        location.transaction
    ))
}
