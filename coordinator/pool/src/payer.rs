//! Executes a payment order: selects notes, generates the proof, records the attempt in the wallet,
//! sends it, and scans the chain until the payment appears.
//!
//! An interrupted order resumes where it stopped. A payment counts as made only when its event is
//! seen on the chain, never because of a reply to the submission. The Starknet node is never
//! queried about a relayed transaction, because that would reveal who made it.
//!
//! A spend is proved against the Merkle root of an older block, the anchor, so newer notes must
//! wait. A merge is a spend that combines two notes into one.

mod retry;

use crate::amount::Token;
use crate::contract::Pool;
use crate::ledger::{Ledger, OwnedNote, PERIOD_BLOCKS, TxLocation};
use crate::note_selection::SelectionTarget;
use crate::payment::{
    Action, Attempt, BatchRow, Order, Payment, PaymentState, PreparedTransaction,
};
use crate::relay::{MARGIN_BLOCKS, RelayerClient};
use crate::spend::{self, Payee, SpendDraft};
use crate::{PoolError, Wallet, address, random, scan};
use obelysk_notes::LEAVES;
use obelysk_starknet::Felt;
use obelysk_starknet::chain::{LandedTransaction, STRK};
use obelysk_starknet::command::FeeArgs;
use obelysk_starknet::sender::Sender;
use obelysk_starknet::session::{Options, Step};
use obelysk_starknet::terminal::note;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Number of blocks for which a spend stays valid: about 15 minutes on public networks.
const VALID_BLOCKS: u64 = 600;
/// Maximum number of times a spend is proved again because its root or one of its notes has
/// disappeared.
const MAX_RETRIES: usize = 2;
/// Delay between two scans of the chain, slightly less than the block time.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Unit of the random delay added after waiting for a note to become old enough. The delay is up to
/// 255 units, most of an anchor period, so that the spend is not the first to use the root that
/// contains the note.
const JITTER_UNIT: Duration = Duration::from_millis(200);
/// Maximum wait for notes to become old enough to spend.
const NOTE_AGE_TIMEOUT: Duration = Duration::from_secs(900);
/// Maximum wait for the node to show a transaction that is already in a block.
const VISIBILITY_TIMEOUT: Duration = Duration::from_secs(60);
/// Replaces both timeouts on a local node, which produces no blocks while idle.
const LOCAL_TIMEOUT: Duration = Duration::from_secs(3);

/// Makes payments from a wallet in one pool, through the user's account or a relayer.
pub struct Payer {
    pub pool: Pool,
    pub wallet: Wallet,
    /// Index of this pool's ledger in the wallet.
    pub ledger_index: usize,
    /// The user's account, which sends deposits, and also spends if there is no relayer.
    pub sender: Option<Sender>,
    pub relayer: Option<RelayerClient>,
    pub fee: FeeArgs,
    /// Minimum age, in blocks, of the root that a spend uses.
    pub confirmations: u64,
    /// Whether notes reserved by other pending payments may be spent (`--abandon`).
    pub abandon: bool,
    /// Whether to pay again even though attempts from earlier runs could still be executed
    /// (`--remake`).
    pub remake: bool,
    /// Whether `all` means the exact balance, including received dust (`--exact`).
    pub exact: bool,
    /// Account that may reclaim deposits; defaults to the account that pays them.
    pub refund: Option<Felt>,
    /// Fees paid so far, in base units, by token.
    pub fees_paid: BTreeMap<Felt, u128>,
}

/// Details of a payment that is confirmed on the chain.
pub struct PaymentReceipt {
    pub location: TxLocation,
    pub attempt: Attempt,
    /// Whether this run sent the payment; false if an earlier run did.
    pub sent: bool,
    /// Relayer fees paid in this run, including those for merges.
    pub fees: u128,
    /// The transaction, if the user's own account sent it in this run.
    pub landed: Option<LandedTransaction>,
}

impl Payer {
    pub fn ledger(&self) -> &Ledger {
        &self.wallet.ledgers()[self.ledger_index]
    }

    pub(crate) fn ledger_mut(&mut self) -> &mut Ledger {
        self.wallet.keys_and_ledger(self.ledger_index).1
    }

    pub fn token(&self, asset: u32) -> Result<Token, PoolError> {
        Token::find(&self.ledger().tokens, &asset.to_string()).cloned()
    }

    pub fn sender(&self) -> Result<&Sender, PoolError> {
        self.sender.as_ref().ok_or_else(|| {
            PoolError::Internal("no account is available to send the transaction".to_owned())
        })
    }

    /// Returns the note selection target for an order.
    pub(crate) fn selection_target(&self, order: &Order) -> Result<SelectionTarget, PoolError> {
        let fee = self
            .relayer
            .as_ref()
            .map(|relayer| relayer.fee(&self.token(order.asset)?))
            .transpose()?;
        let tree_full = self.ledger().leaves.len() == LEAVES as usize;
        Ok(SelectionTarget {
            amount: order.amount,
            fee: fee.unwrap_or(0),
            is_tree_full: tree_full,
            should_round: order.action == Action::Withdraw && !self.exact,
            spends_dust: self.exact && order.amount.is_none(),
        })
    }

    /// Returns the unspent notes of an asset that the payments at the indices `resumed` may use,
    /// that is, those not reserved by other payments.
    pub(crate) fn spendable(&self, asset: u32, resumed: &[usize]) -> Vec<OwnedNote> {
        let reserved = if self.abandon {
            Vec::new()
        } else {
            self.ledger().reserved_nullifiers(resumed)
        };
        self.ledger()
            .unspent(asset)
            .filter(|owned_note| {
                owned_note
                    .nullifier
                    .is_some_and(|nullifier| !reserved.contains(&nullifier))
            })
            .cloned()
            .collect()
    }

    /// Scans the chain and saves the wallet. Prepared transactions that no longer need sending are
    /// discarded; their journals (the sender's records of signed transactions) are removed only
    /// after the wallet has been saved.
    pub async fn scan(&mut self) -> Result<(), PoolError> {
        let (keys, ledger) = self.wallet.keys_and_ledger(self.ledger_index);
        scan::scan(&self.pool, keys, ledger).await?;
        let is_finished = |payment: &Payment| {
            // `parcel` is the payment's prepared transaction.
            payment.parcel.is_some() && ledger.payment_state(payment) != PaymentState::Pending
        };
        let finished: Vec<usize> = (0..ledger.payments.len())
            .filter(|index| is_finished(&ledger.payments[*index]))
            .collect();
        let discarded: Vec<PreparedTransaction> = finished
            .into_iter()
            .filter_map(|index| ledger.payments[index].parcel.take())
            .collect();
        self.wallet.save()?;
        if let Some(sender) = &self.sender {
            discarded
                .iter()
                .for_each(|prepared| sender.forget(&prepared.calls));
        }
        Ok(())
    }

    /// Pays an order that was forecast to need the given number of transactions.
    pub async fn pay(
        &mut self,
        order: &Order,
        row: Option<&BatchRow>,
        transactions: usize,
    ) -> Result<PaymentReceipt, PoolError> {
        let mut rounds = 0;
        let mut fees = 0;
        let mut landed = None;
        // The waived attempts are the earlier ones for which `--remake` accepts the risk of paying
        // twice.
        let waived_attempts = self.waived_attempts(order, row);
        loop {
            let existing_index = self.ledger().find_repeated(order, row);
            if let Some(index) = existing_index
                && let PaymentState::Confirmed(location, attempt) =
                    self.ledger().payment_state(&self.ledger().payments[index])
            {
                return Ok(PaymentReceipt {
                    location,
                    attempt: attempt.clone(),
                    sent: rounds > 0,
                    fees,
                    landed,
                });
            }
            if rounds == transactions + MAX_RETRIES {
                let reason = "its notes were spent or dropped on every attempt: stop any other \
                              wallet that uses this recovery phrase, and repeat the command";
                return Err(PoolError::Late(format!(
                    "the {} was not made, because {reason}",
                    order.action.noun()
                )));
            }
            rounds += 1;
            let previous_attempts = self.attempts(order, row).len();
            let index = match existing_index {
                Some(index) if self.is_sendable(index)? => {
                    note(&format!(
                        "resuming the {} started in an earlier run",
                        order.action.noun()
                    ));
                    index
                }
                _ if order.action == Action::Deposit => {
                    self.prepare_deposit(order, row, waived_attempts)?
                }
                _ => match self.prepare_spend(order, row, waived_attempts).await? {
                    Some(index) => index,
                    None => continue,
                },
            };
            landed = self
                .submit(index, self.attempts(order, row).len() > previous_attempts)
                .await?;
            if let PaymentState::Confirmed(_, attempt) =
                self.ledger().payment_state(&self.ledger().payments[index])
            {
                let fee = attempt.fee;
                let token = self.token(order.asset)?.address;
                fees += fee;
                *self.fees_paid.entry(token).or_default() += fee;
            }
        }
    }

    /// Returns the account that submits this kind of transaction: the relayer's or the user's.
    fn submitter(&self, action: Action) -> Result<Felt, PoolError> {
        match &self.relayer {
            Some(relayer) if action != Action::Deposit => Ok(relayer.account()),
            _ => Ok(self.sender()?.account.address()),
        }
    }

    /// Returns whether a payment's prepared transaction can still be sent unchanged.
    fn is_sendable(&self, index: usize) -> Result<bool, PoolError> {
        let ledger = self.ledger();
        let Payment {
            order,
            attempts,
            parcel: prepared,
            ..
        } = &self.ledger().payments[index];
        let (Some(prepared), Some(attempt)) = (prepared, attempts.last()) else {
            return Ok(false);
        };
        // `carrier` is the account for which the transaction was prepared. A deposit has no `tree`.
        let same_submitter = prepared.carrier == self.submitter(order.action)?;
        let Some((size, root)) = prepared.tree else {
            return Ok(same_submitter);
        };
        // A relayer requires `MARGIN_BLOCKS` of remaining validity; this asks for twice as much.
        let in_time = ledger.is_live(attempt)
            && attempt.last_block >= ledger.block().saturating_add(2 * MARGIN_BLOCKS);
        Ok(same_submitter
            && in_time
            && attempt.fee == self.selection_target(order)?.fee
            && ledger
                .tree()?
                .root_at(size)
                .is_ok_and(|current_root| current_root.felt() == root))
    }

    /// Saves an attempt in the wallet file before any other party can see it. Returns the index of
    /// the payment.
    fn record_attempt(
        &mut self,
        order: &Order,
        row: Option<&BatchRow>,
        attempt: Attempt,
        prepared: PreparedTransaction,
    ) -> Result<usize, PoolError> {
        let ledger = self.ledger_mut();
        let index = ledger
            .find_repeated(order, row)
            .filter(|_| order.action != Action::Merge)
            .unwrap_or_else(|| {
                ledger.payments.push(Payment {
                    order: order.clone(),
                    row: row.cloned(),
                    attempts: Vec::new(),
                    parcel: None,
                    told: false,
                });
                ledger.payments.len() - 1
            });
        let payment = &mut ledger.payments[index];
        payment.attempts.push(attempt);
        payment.parcel = Some(prepared);
        // `told` marks the payment as reported to the user. Only a batch row keeps it after a new
        // attempt.
        payment.told = payment.told && row.is_some();
        self.wallet.save().map(|()| index)
    }

    pub(crate) fn build_deposit(
        &self,
        order: &Order,
        refund: Felt,
    ) -> Result<(Attempt, Step), PoolError> {
        let token = self.token(order.asset)?;
        let amount = order.amount.unwrap_or(0);
        let (attempt, calls) = spend::deposit(
            &self.pool,
            &token,
            amount,
            &order.to.parse()?,
            self.refund.unwrap_or(refund),
        )?;
        Ok((attempt, Step::new("the deposit", calls)))
    }

    fn prepare_deposit(
        &mut self,
        order: &Order,
        row: Option<&BatchRow>,
        waived_attempts: usize,
    ) -> Result<usize, PoolError> {
        self.check_deposit(order, row, waived_attempts)?;
        let submitter = self.submitter(order.action)?;
        let (attempt, step) = self.build_deposit(order, submitter)?;
        self.record_attempt(
            order,
            row,
            attempt,
            PreparedTransaction {
                calls: step.calls,
                carrier: submitter,
                tree: None,
            },
        )
    }

    /// Proves and records the payment, or a merge that it needs first. Returns `None` if an earlier
    /// attempt was executed while waiting for notes to become old enough.
    async fn prepare_spend(
        &mut self,
        order: &Order,
        row: Option<&BatchRow>,
        waived_attempts: usize,
    ) -> Result<Option<usize>, PoolError> {
        let start = Instant::now();
        let mut is_waiting = false;
        let (draft, is_merge) = loop {
            let ledger = self.ledger();
            if ledger.find_repeated(order, row).is_some_and(|index| {
                matches!(
                    ledger.payment_state(&ledger.payments[index]),
                    PaymentState::Confirmed(..)
                )
            }) {
                return Ok(None);
            }
            if let Some(next_spend) = self.draft_next_spend(order, row, waived_attempts)? {
                if std::mem::take(&mut is_waiting) && !self.pool.chain.is_local() {
                    tokio::time::sleep(JITTER_UNIT * u32::from(random::bytes::<1>()?[0])).await;
                    self.scan().await?;
                    continue;
                }
                break next_spend;
            }
            let reason = "the notes are younger than the root that all wallets currently use";
            if !std::mem::replace(&mut is_waiting, true) {
                note(&format!("waiting, because {reason}"));
            }
            self.wait_and_scan(
                start,
                NOTE_AGE_TIMEOUT,
                &format!("{reason}, and no new blocks are arriving: repeat the command later"),
            )
            .await?;
        };
        let token = self.token(order.asset)?;
        if self
            .remaining_fee_budget(&token)
            .is_some_and(|remaining| remaining < draft.fee)
        {
            return Err(PoolError::Input(format!(
                "a further fee of {} would exceed --max-fee: raise the limit",
                token.format_short(draft.fee)
            )));
        }
        note(if is_merge {
            "merging two notes first: proving"
        } else {
            "proving"
        });
        let (attempt, unproved_spend) =
            draft.build(&self.pool, self.wallet.keys(), &self.ledger().tree()?)?;
        let tree = Some((draft.tree_size, unproved_spend.statement.root.felt()));
        let calldata = tokio::task::spawn_blocking(move || unproved_spend.prove())
            .await
            .map_err(|e| PoolError::Internal(e.to_string()))??;
        let prepared = PreparedTransaction {
            calls: vec![self.pool.call("spend", calldata)?],
            carrier: self.submitter(order.action)?,
            tree,
        };
        let merge_order = Order {
            action: Action::Merge,
            asset: order.asset,
            amount: None,
            to: String::new(),
        };
        self.record_attempt(
            if is_merge { &merge_order } else { order },
            row.filter(|_| !is_merge),
            attempt,
            prepared,
        )
        .map(Some)
    }

    /// Returns the next spend and whether it is a merge, or `None` while its notes are too recent.
    fn draft_next_spend(
        &self,
        order: &Order,
        row: Option<&BatchRow>,
        waived_attempts: usize,
    ) -> Result<Option<(SpendDraft, bool)>, PoolError> {
        let ledger = self.ledger();
        let target = self.selection_target(order)?;
        let existing_index = ledger.find_repeated(order, row);
        let period = if self.pool.chain.is_local() {
            1
        } else {
            PERIOD_BLOCKS
        };
        let spendable = self.spendable(order.asset, existing_index.as_slice());
        let (anchor_block, tree_size) = ledger.anchor(self.confirmations, period);
        let required_nullifiers = self.required_nullifiers(order, row, waived_attempts)?;
        let choose = |notes: &[OwnedNote]| {
            retry::select_inputs(ledger, notes, target, required_nullifiers.as_deref())
        };
        let Some(from_all_notes) = choose(&spendable) else {
            return Err(PoolError::Funds(
                "the notes no longer cover the payment, because some were spent elsewhere or \
                 dropped from the chain: see `pool scan`"
                    .to_owned(),
            ));
        };
        // A note is mature if it is in the anchor's tree. If the best selection has a newer note,
        // the mature notes are used only if they pay a fixed amount without a merge.
        let mature_notes: Vec<OwnedNote> = spendable
            .iter()
            .filter(|owned_note| owned_note.index < tree_size)
            .cloned()
            .collect();
        let from_mature_notes = || {
            choose(&mature_notes).filter(|(_, amount)| amount.is_some() && order.amount.is_some())
        };
        let is_mature = from_all_notes
            .0
            .iter()
            .all(|owned_note| owned_note.index < tree_size);
        let Some((inputs, amount)) = (if is_mature {
            Some(from_all_notes)
        } else {
            from_mature_notes()
        }) else {
            return Ok(None);
        };
        let payee = match (amount, order.action) {
            (None, _) => Payee::Wallet(self.wallet.keys().address()),
            (_, Action::Withdraw) => Payee::Account(address::parse_account(&order.to)?),
            _ => Payee::Wallet(order.to.parse()?),
        };
        let merged_value = inputs
            .iter()
            .map(|owned_note| owned_note.value)
            .sum::<u128>()
            .saturating_sub(target.fee);
        let relayer = self
            .relayer
            .as_ref()
            .map_or(Felt::ZERO, RelayerClient::account);
        let last_block = anchor_block.saturating_add(VALID_BLOCKS);
        Ok(Some((
            SpendDraft {
                inputs,
                payee,
                amount: amount.unwrap_or(merged_value),
                fee: target.fee,
                relayer,
                last_block,
                tree_size,
            },
            amount.is_none(),
        )))
    }

    /// Returns the part of `--max-fee` that is still unspent, in base units of a token.
    fn remaining_fee_budget(&self, token: &Token) -> Option<u128> {
        Some(
            token
                .max_fee_units(self.fee.max_fee?)
                .saturating_sub(self.fees_paid.get(&token.address).copied().unwrap_or(0)),
        )
    }

    /// Sends a payment's prepared transaction. Returns once the payment is confirmed or has to be
    /// prepared again.
    async fn submit(
        &mut self,
        index: usize,
        is_new: bool,
    ) -> Result<Option<LandedTransaction>, PoolError> {
        let Payment {
            order,
            parcel: prepared,
            ..
        } = self.ledger().payments[index].clone();
        let step = Step::new(
            format!("the {}", order.action.noun()),
            prepared.map(|prepared| prepared.calls).unwrap_or_default(),
        );
        let send_result = match (&self.relayer, &step.calls[..]) {
            (Some(relayer), [spend]) => relayer.relay(&spend.data).await.map(|()| None),
            _ => {
                let gas_paid = self.fees_paid.get(&STRK).copied().unwrap_or(0);
                let options = Options {
                    max_fee: self.fee.max_fee.map(|limit| limit.saturating_sub(gas_paid)),
                    ..self.fee.options()
                };
                self.sender()?
                    .send(&step, options)
                    .await
                    .map(Some)
                    .map_err(PoolError::from)
            }
        };
        if send_result.is_err()
            && is_new
            && order.action == Action::Deposit
            && !self.sender()?.began(&step.calls)
        {
            // Nothing was signed and no other party can send the deposit, so it does not count as
            // an attempt.
            let payments = &mut self.ledger_mut().payments;
            payments[index].parcel = None;
            payments[index].attempts.pop();
            payments.retain(|payment| !payment.attempts.is_empty());
            return self.wallet.save().and(send_result);
        }
        if let Ok(Some(landed)) = &send_result {
            *self.fees_paid.entry(STRK).or_default() += landed.fee;
        }
        let advice = match order.action {
            Action::Deposit | Action::Merge => {
                "Repeat the command to resume; nothing is paid twice".to_owned()
            }
            action => format!(
                "Anyone who has seen the proof can still execute the {} before block {}. Repeat \
                 the command, if necessary with another relayer or with --direct; nothing is paid \
                 twice",
                action.noun(),
                self.ledger().expiry_block(&self.ledger().payments[index])
            ),
        };
        self.await_confirmation(index, send_result)
            .await
            .map_err(|error| error.with_status(advice))
    }

    /// Scans the chain until the transaction is confirmed or can no longer be sent. A send error is
    /// returned if the transaction is still sendable.
    async fn await_confirmation(
        &mut self,
        index: usize,
        send_result: Result<Option<LandedTransaction>, PoolError>,
    ) -> Result<Option<LandedTransaction>, PoolError> {
        let start = Instant::now();
        if let Err(error) = self.scan().await {
            return send_result.and(Err(error));
        }
        if send_result.is_err() && self.is_sendable(index)? {
            return send_result;
        }
        while self.is_sendable(index)? {
            self.wait_and_scan(
                start,
                VISIBILITY_TIMEOUT,
                "the transaction was reported as sent, but the node does not show it",
            )
            .await?;
        }
        Ok(send_result.unwrap_or_else(|error| {
            if !matches!(
                self.ledger().payment_state(&self.ledger().payments[index]),
                PaymentState::Confirmed(..)
            ) {
                note(&format!("this attempt has failed: {error}"));
            }
            None
        }))
    }

    /// Sleeps for one poll interval and scans again, or fails with `message` once the timeout has
    /// passed.
    async fn wait_and_scan(
        &mut self,
        start: Instant,
        timeout: Duration,
        message: &str,
    ) -> Result<(), PoolError> {
        if start.elapsed()
            >= if self.pool.chain.is_local() {
                LOCAL_TIMEOUT
            } else {
                timeout
            }
        {
            return Err(PoolError::Late(message.to_owned()));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        self.scan().await
    }
}
