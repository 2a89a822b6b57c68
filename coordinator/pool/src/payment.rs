//! Defines the wallet's payment records, which are saved before anything is sent. The state of a
//! payment is never stored; it is computed from the ledger.
//!
//! All attempts at one spend share an input note, so at most one of them can be executed: the pool
//! accepts each note's nullifier only once. A Starknet node's report that a note is spent or that
//! an attempt has expired is not trusted to lift this rule; only the user can lift it.

use crate::ledger::{Ledger, Origin, OwnedNote, TxLocation};
use crate::note_selection::Candidate;
use obelysk_starknet::Felt;
use obelysk_starknet::transaction::Call;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// Number of blocks after an attempt's last valid block before it counts as expired. This allows
/// for a short chain reorganisation.
const GRACE_BLOCKS: u64 = 10;

/// The kind of a payment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Action {
    Deposit,
    Transfer,
    Withdraw,
    /// Combines two notes into one. This is needed because a spend has at most two inputs.
    Merge,
}

impl Action {
    pub fn noun(self) -> &'static str {
        match self {
            Self::Deposit => "deposit",
            Self::Transfer => "transfer",
            Self::Withdraw => "withdrawal",
            Self::Merge => "merge",
        }
    }
}

/// A request to pay an amount of an asset to a payee.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Order {
    pub action: Action,
    pub asset: u32,
    /// Amount in base units; `None` means the entire balance.
    pub amount: Option<u128>,
    /// The payee: a wallet address or a Starknet account, in canonical text form.
    pub to: String,
}

/// Identifies the batch line that an order came from. It stays the same when other lines are moved
/// or corrected.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BatchRow {
    /// Name of the batch file, without its folder. For a single payment, `id/` followed by its
    /// `--id`.
    pub batch: String,
    /// Number of earlier lines in the batch with an identical order.
    pub twin: usize,
}

/// One attempt at a payment: a single proof or a single deposit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attempt {
    /// Nullifiers of the input notes; empty for a deposit.
    pub nullifiers: Vec<Felt>,
    /// Commitment of the first output note.
    pub commitment: Felt,
    /// Opening of the first output note, in text form.
    pub opening: String,
    /// Last block in which the spend is valid; 0 for a deposit.
    pub last_block: u64,
    pub amount: u128,
    /// The relayer's fee.
    pub fee: u128,
}

/// The transaction prepared for a payment's latest attempt.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PreparedTransaction {
    pub calls: Vec<Call>,
    /// The account, either the user's or the relayer's, that the transaction was prepared for.
    pub carrier: Felt,
    /// Size and root of the Merkle tree that a spend was proved against.
    pub tree: Option<(u32, Felt)>,
}

/// An order and all attempts to pay it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Payment {
    pub order: Order,
    pub row: Option<BatchRow>,
    pub attempts: Vec<Attempt>,
    /// The prepared transaction, retained until it is known to be in a block.
    pub parcel: Option<PreparedTransaction>,
    /// Whether a command has reported this payment to the user as made, after which an identical
    /// order is a new payment. For a batch row, whether the whole batch has been reported.
    pub told: bool,
}

/// Returns the nullifiers of the notes that all these attempts spend.
pub(crate) fn common_nullifiers(attempts: &[Attempt]) -> Vec<Felt> {
    let latest = attempts
        .last()
        .into_iter()
        .flat_map(|attempt| &attempt.nullifiers);
    latest
        .filter(|nullifier| {
            attempts
                .iter()
                .all(|attempt| attempt.nullifiers.contains(nullifier))
        })
        .copied()
        .collect()
}

/// The state of a payment according to the ledger.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PaymentState<'a> {
    /// The given attempt was executed in the given transaction.
    Confirmed(TxLocation, &'a Attempt),
    /// The payment may still be executed.
    Pending,
    /// The payment was not executed and no longer can be, assuming that the node is honest.
    Void,
}

impl Ledger {
    pub(crate) fn note_by_nullifier(&self, nullifier: &Felt) -> Option<&OwnedNote> {
        self.notes
            .iter()
            .find(|note| note.nullifier.as_ref() == Some(nullifier))
    }

    /// Converts notes into candidates for [`crate::note_selection`]. A deposit counts as received
    /// from another party unless the wallet file records it as the wallet's own.
    pub fn candidates(&self, notes: &[OwnedNote]) -> Vec<Candidate> {
        let own_commitments: BTreeSet<Felt> = self
            .payments
            .iter()
            .flat_map(|payment| &payment.attempts)
            .map(|attempt| attempt.commitment)
            .collect();
        let own_deposits: BTreeSet<Felt> = self
            .deposits
            .iter()
            .filter(|deposit| own_commitments.contains(&deposit.commitment))
            .filter_map(|deposit| deposit.blinding)
            .collect();
        let is_received = |note: &OwnedNote| match note.origin {
            Origin::Payment => true,
            Origin::Deposit => !own_deposits.contains(&note.blinding),
            Origin::Change => false,
        };
        notes
            .iter()
            .map(|note| Candidate {
                value: note.value,
                is_received: is_received(note),
            })
            .collect()
    }

    /// Returns whether a spend could still be executed. An input note that is missing from the
    /// ledger counts as unspent, because a note lost in a reorganisation may reappear.
    pub fn is_live(&self, attempt: &Attempt) -> bool {
        let is_unspent = |nullifier| {
            self.note_by_nullifier(nullifier)
                .is_none_or(|note| note.spent.is_none())
        };
        self.block() <= attempt.last_block.saturating_add(GRACE_BLOCKS)
            && attempt.nullifiers.iter().all(is_unspent)
    }

    /// Returns the transaction that executed this attempt, if the ledger has seen one.
    fn execution_location(&self, attempt: &Attempt) -> Option<TxLocation> {
        match attempt.nullifiers.first() {
            Some(first) => self
                .note_by_nullifier(first)?
                .spent
                .filter(|(_, commitment)| *commitment == attempt.commitment)
                .map(|(location, _)| location),
            None => self
                .deposits
                .iter()
                .find(|deposit| deposit.commitment == attempt.commitment)
                .map(|deposit| deposit.made),
        }
    }

    pub(crate) fn payment_state<'a>(&self, payment: &'a Payment) -> PaymentState<'a> {
        if let Some(confirmed) = payment.attempts.iter().find_map(|attempt| {
            Some(PaymentState::Confirmed(
                self.execution_location(attempt)?,
                attempt,
            ))
        }) {
            return confirmed;
        }
        let is_pending = match payment.order.action {
            Action::Deposit => payment.parcel.is_some(),
            _ => payment.attempts.iter().any(|attempt| self.is_live(attempt)),
        };
        if is_pending {
            PaymentState::Pending
        } else {
            PaymentState::Void
        }
    }

    /// Returns the index of the recorded payment that this order repeats, or `None` if the order is
    /// new.
    pub(crate) fn find_repeated(&self, order: &Order, row: Option<&BatchRow>) -> Option<usize> {
        let is_same_order =
            |payment: &Payment| payment.order == *order && payment.row.as_ref() == row;
        let is_finished = |payment: &Payment| {
            row.is_none()
                && payment.told
                && matches!(self.payment_state(payment), PaymentState::Confirmed(..))
        };
        self.payments
            .iter()
            .rposition(|payment| is_same_order(payment) && !is_finished(payment))
    }

    /// Returns the nullifiers of the notes that pending spends would consume, ignoring the payments
    /// at the indices in `exempt`. Merges reserve no notes, because nothing is lost whether or not
    /// a merge is executed.
    pub(crate) fn reserved_nullifiers(&self, exempt: &[usize]) -> Vec<Felt> {
        let others = self.payments.iter().enumerate().filter(|(index, payment)| {
            !exempt.contains(index) && payment.order.action != Action::Merge
        });
        let attempts = others.flat_map(|(_, payment)| &payment.attempts);
        attempts
            .filter(|attempt| self.is_live(attempt))
            .flat_map(|attempt| attempt.nullifiers.clone())
            .collect()
    }

    /// Returns the block from which a currently pending spend is void.
    pub(crate) fn expiry_block(&self, payment: &Payment) -> u64 {
        payment
            .attempts
            .iter()
            .map(|attempt| attempt.last_block)
            .max()
            .unwrap_or(0)
            .saturating_add(GRACE_BLOCKS + 1)
    }
}
