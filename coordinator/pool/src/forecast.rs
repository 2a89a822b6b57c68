//! Simulates a list of orders before the first one is paid. It checks that the notes and fee limits
//! suffice, estimates the costs, and warns about privacy leaks.
//!
//! No proof is generated here, so a forecast discloses nothing that another party could submit.

use crate::amount::Token;
use crate::linkability::{self, Outflow};
use crate::note_selection::Candidate;
use crate::payer::Payer;
use crate::payment::{Action, BatchRow, Order, PaymentState};
use crate::text::pluralise;
use crate::{PoolError, note_selection, spend};
use obelysk_starknet::chain::STRK;
use obelysk_starknet::fee::{strk, strk_rounded_up};
use obelysk_starknet::session::Estimate;
use obelysk_starknet::transaction::Call;
use obelysk_starknet::{ChainError, Felt};
use std::collections::BTreeMap;

/// Without `--max-fee`, the relayer's fee may be at most the payment amount divided by this number.
const MAX_FEE_DIVISOR: u128 = 100;

/// The predicted amount, cost and warnings of one order.
#[derive(Clone, Debug, Default)]
pub struct Forecast {
    /// Amount that the payee receives.
    pub amount: u128,
    /// Total relayer fee, including the fees for merges.
    pub fee: u128,
    /// Number of transactions, including merges; 0 if the payment has already been made.
    pub transactions: usize,
    /// Gas estimates for the transactions sent from the user's own account.
    pub estimates: Vec<Estimate>,
    pub warnings: Vec<String>,
}

/// Forecasts orders in sequence, tracking the notes, deposits and fees that earlier orders would
/// leave.
pub(crate) struct Forecaster<'a> {
    payer: &'a Payer,
    /// Indices of the recorded payments that these orders resume.
    resumed: Vec<usize>,
    /// Spendable notes, by asset.
    notes: BTreeMap<u32, Vec<Candidate>>,
    /// Total deposited by the orders so far, by asset.
    deposited: BTreeMap<u32, u128>,
    /// Worst-case fees of the orders so far, by token.
    fees: BTreeMap<Felt, u128>,
}

impl<'a> Forecaster<'a> {
    pub(crate) fn new(payer: &'a Payer, resumed: Vec<usize>) -> Self {
        Self {
            payer,
            resumed,
            notes: BTreeMap::new(),
            deposited: BTreeMap::new(),
            fees: BTreeMap::new(),
        }
    }

    /// Forecasts the next order and applies its effects to the simulated state.
    pub(crate) async fn add(
        &mut self,
        order: &Order,
        row: Option<&BatchRow>,
    ) -> Result<Forecast, PoolError> {
        let ledger = self.payer.ledger();
        let token = self.payer.token(order.asset)?;
        let state = ledger
            .find_repeated(order, row)
            .map(|at| ledger.payment_state(&ledger.payments[at]));
        if let Some(PaymentState::Confirmed(_, attempt)) = state {
            return Ok(Forecast {
                amount: attempt.amount,
                ..Forecast::default()
            });
        }
        let is_resumed = self.payer.can_resume(order, row)?;
        let forecast = match order.action {
            Action::Deposit => self.deposit(order, &token, is_resumed).await?,
            _ => self.spend(order, &token).await?,
        };
        let worst = forecast
            .estimates
            .iter()
            .fold(0, |sum, estimate| estimate.worst.saturating_add(sum));
        let fees = self.add_fee(token.address, forecast.fee);
        let gas = self.add_fee(STRK, worst);
        let fee_message = |fees| format!("the relayer asks {}", token.format_short(fees));
        match self.payer.fee.max_fee {
            Some(max_fee) if fees > token.max_fee_units(max_fee) && forecast.fee > 0 => {
                Err(PoolError::Input(format!(
                    "{}, the bound is {}: raise --max-fee, or use another relayer",
                    fee_message(fees),
                    strk(max_fee)
                )))
            }
            Some(max_fee) if gas > max_fee => Err(ChainError::FeeAboveBound {
                need: strk_rounded_up(gas),
                bound: strk(max_fee),
            }
            .into()),
            None if forecast.fee > forecast.amount / MAX_FEE_DIVISOR => {
                Err(PoolError::Input(format!(
                    "{}, more than a hundredth of the payment: allow this with --max-fee, or use \
                     another relayer",
                    fee_message(forecast.fee)
                )))
            }
            _ => Ok(forecast),
        }
    }

    /// Adds a fee to the running total for a token and returns the new total.
    fn add_fee(&mut self, token: Felt, fee: u128) -> u128 {
        let sum = self.fees.entry(token).or_default();
        *sum = sum.saturating_add(fee);
        *sum
    }

    fn notes(&mut self, asset: u32) -> &mut Vec<Candidate> {
        self.notes.entry(asset).or_insert_with(|| {
            self.payer
                .ledger()
                .candidates(&self.payer.spendable(asset, &self.resumed))
        })
    }

    /// Forecasts a deposit. A resumed deposit is not checked again, because it may already have
    /// been executed without appearing in a block yet.
    async fn deposit(
        &mut self,
        order: &Order,
        token: &Token,
        is_resumed: bool,
    ) -> Result<Forecast, PoolError> {
        let pool = &self.payer.pool;
        let sender = self.payer.sender()?;
        let amount = order.amount.unwrap_or(0);
        let mut forecast = Forecast {
            amount,
            transactions: 1,
            ..Forecast::default()
        };
        if pool.info.screener == Felt::ZERO
            && order.to == self.payer.wallet.keys().address().to_string()
        {
            self.notes(order.asset).push(Candidate::own_note(amount));
        }
        if is_resumed {
            return Ok(forecast);
        }
        let asset_state = pool.asset_state(order.asset).await?;
        let account = sender.account.address();
        let total = self.deposited.entry(order.asset).or_default();
        *total += amount;
        let remaining_cap = asset_state
            .cap
            .saturating_sub(asset_state.held.saturating_add(asset_state.waiting));
        let balance = match pool
            .chain
            .call_after(Call::new(token.address, "balance_of", vec![account])?, None)
            .await
            .as_deref()
        {
            Ok([low, high]) if *high == Felt::ZERO => u128::try_from(*low).unwrap_or(u128::MAX),
            // If the balance cannot be read, the simulation below detects a shortfall.
            _ => u128::MAX,
        };
        let refusal = match *total {
            _ if pool.info.paused => "the pool's owner has paused deposits: try later".to_owned(),
            _ if amount < asset_state.min_deposit => format!(
                "the minimum deposit is {}: deposit more",
                token.format_short(asset_state.min_deposit)
            ),
            total if total > remaining_cap => format!(
                "the pool has room for {} below its cap: deposit less",
                token.format_short(remaining_cap)
            ),
            total if total > balance => {
                format!(
                    "account {account:#x} has {}, but the deposits total {}: top it up",
                    token.format_short(balance),
                    token.format_short(total)
                )
            }
            _ => {
                forecast.estimates.push(
                    sender
                        .simulate(&self.payer.build_deposit(order, account)?.1)
                        .await?,
                );
                return Ok(forecast);
            }
        };
        Err(PoolError::Input(refusal))
    }

    async fn spend(&mut self, order: &Order, token: &Token) -> Result<Forecast, PoolError> {
        let payer = self.payer;
        let target = self.payer.selection_target(order)?;
        if payer.wallet.keys().spend.is_none() {
            return Err(PoolError::Input(
                "this wallet has a viewing key only: to pay, restore a wallet from the recovery \
                 phrase"
                    .to_owned(),
            ));
        }
        let mut notes = self.notes(order.asset).clone();
        let simulated = note_selection::simulate(&mut notes, target)
            .filter(|_| !target.is_tree_full || order.action == Action::Withdraw);
        let Some((amount, transactions)) = simulated else {
            return Err(self.insufficient_funds(token, target));
        };
        let mut warnings = linkability::warnings(
            payer.ledger(),
            order,
            token,
            Outflow {
                amount,
                fee: target.fee,
            },
        );
        if order.amount.is_none() {
            let exact = note_selection::max_payable(self.notes(order.asset), target);
            if exact > amount {
                warnings.push(format!(
                    "`all` leaves {} in the wallet, because the exact digits could identify you; \
                     give an amount of {} to pay that too, or --exact",
                    token.format_short(exact - amount),
                    token.format_decimal(exact)
                ));
            }
        }
        if order.to == payer.wallet.keys().address().to_string() {
            notes.push(Candidate::own_note(amount));
        }
        *self.notes(order.asset) = notes;
        let fee = target.fee * transactions as u128;
        let mut forecast = Forecast {
            amount,
            fee,
            transactions,
            warnings,
            ..Forecast::default()
        };
        if payer.relayer.is_none() {
            let sender = payer.sender()?;
            forecast.estimates = vec![
                sender
                    .project("a spend", spend::MAX_FELTS, spend::GAS)
                    .await?;
                transactions
            ];
            forecast.warnings.push(format!(
                "everybody sees that account {:#x} sends this payment: use --relayer to hide the \
                 sender",
                sender.account.address()
            ));
        }
        Ok(forecast)
    }

    fn insufficient_funds(
        &mut self,
        token: &Token,
        target: note_selection::SelectionTarget,
    ) -> PoolError {
        let notes = self.notes(token.id).clone();
        let max_payable = token.format_short(note_selection::max_payable(&notes, target));
        if target.is_tree_full {
            return PoolError::Funds(format!(
                "the pool is full, so notes can only be withdrawn whole, without change: \
                 `pool withdraw` can take {max_payable} now"
            ));
        }
        let sum = notes.iter().map(|note| note.value).sum();
        let mut text = format!(
            "the wallet has {} in {}",
            token.format_short(sum),
            pluralise(notes.len(), "note")
        );
        if target.fee > 0 {
            text += &format!(
                " and can pay {max_payable} at most, with a fee of {} for each spend",
                token.format_short(target.fee)
            );
        }
        let ledger = self.payer.ledger();
        let spendable: u128 = self
            .payer
            .spendable(token.id, &self.resumed)
            .iter()
            .map(|owned_note| owned_note.value)
            .sum();
        PoolError::Funds(
            match ledger
                .unspent(token.id)
                .map(|owned_note| owned_note.value)
                .sum::<u128>()
                - spendable
            {
                0 => format!("{text}: pay less, or deposit more"),
                reserved => format!(
                    "{text}; {} more are held by payments under way: repeat their commands, or \
                     reuse their notes with --abandon",
                    token.format_short(reserved)
                ),
            },
        )
    }
}
