//! Sends a relayer's queued spends one at a time, after deciding whether to pay gas for each.
//!
//! The relayer signs only calls to `spend` on its own pool, and only if the spend passed admission,
//! stays valid long enough, covers its gas and succeeds in a simulation. The remaining risk is that
//! a note is spent elsewhere between the simulation and inclusion in a block. Such losses are
//! counted and bounded.

use super::admission::{AdmittedSpend, check_expiry};
use super::refusal::Refusal;
use crate::contract::Pool;
use obelysk_starknet::chain::LandedTransaction;
use obelysk_starknet::fee::strk_rounded_up;
use obelysk_starknet::sender::Sender;
use obelysk_starknet::session::{Options, Step};
use obelysk_starknet::terminal::note;
use obelysk_starknet::{ChainError, Felt};
use std::sync::Arc;

/// The part of a relayer that signs and sends transactions.
pub struct RelaySender {
    pub pool: Pool,
    pub sender: Arc<Sender>,
    /// The asset in which gas is paid. Only fees in this asset can be compared with the cost of a
    /// spend.
    pub gas_asset: Option<u32>,
    /// Transaction options, applied to each spend.
    pub options: Options,
    /// Amount that may still be lost on reverted transactions, in fri (10^-18 STRK).
    pub loss_budget: u128,
}

impl RelaySender {
    /// Sends a spend and waits until it is in a block.
    pub async fn relay(&mut self, spend: AdmittedSpend) -> Result<LandedTransaction, Refusal> {
        let AdmittedSpend {
            statement,
            context,
            step,
            ..
        } = &spend;
        if self.loss_budget == 0 {
            return Err(Refusal::LossLimit);
        }
        let send_result = match self.resume_signed(step).await {
            Some(result) => result,
            None => {
                check_expiry(
                    context,
                    self.pool.chain.head().await.map_err(to_refusal)?.number,
                )?;
                let cost = self.sender.simulate(step).await.map_err(to_refusal)?.fee;
                if self.gas_asset == Some(statement.asset) && cost > context.fee {
                    return Err(Refusal::GasAboveFee { cost });
                }
                self.sender.send(step, self.options).await
            }
        };
        match &send_result {
            Ok(landed) => note(&format!(
                "relayed {:#x} in block {}, for {} STRK of gas",
                landed.hash,
                landed.block,
                strk_rounded_up(landed.fee)
            )),
            Err(ChainError::Reverted { hash, .. }) => self.record_loss(*hash).await,
            Err(_) => return send_result.map_err(to_refusal),
        }
        self.sender.forget(&step.calls);
        send_result.map_err(to_refusal)
    }

    /// Resumes a transaction that was signed earlier and is pending or executed, without repeating
    /// the checks. Returns `None` if a new transaction must be signed.
    async fn resume_signed(&self, step: &Step) -> Option<Result<LandedTransaction, ChainError>> {
        if !self.sender.began(&step.calls) {
            return None;
        }
        // A fee limit of zero prevents a new signature, both after a rejected transaction and after
        // a pending one turns out to be lost.
        let result = self
            .sender
            .send(
                step,
                Options {
                    max_fee: Some(0),
                    ..self.options
                },
            )
            .await;
        Some(result).filter(|result| !matches!(result, Err(ChainError::FeeAboveBound { .. })))
    }

    /// Deducts the gas fee of a reverted transaction from the loss budget.
    async fn record_loss(&mut self, transaction: Felt) {
        // If the receipt cannot be fetched, the whole loss budget counts as used.
        let lost = self
            .pool
            .chain
            .receipt(transaction)
            .await
            .ok()
            .flatten()
            .map_or(u128::MAX, |landed| landed.fee);
        self.loss_budget = self.loss_budget.saturating_sub(lost);
        note(&format!(
            "{transaction:#x} was reverted; {} STRK of --max-loss are left",
            strk_rounded_up(self.loss_budget)
        ));
    }
}

/// Converts an error into a refusal for the client. Revert reasons are passed on; details about the
/// relayer's node, account and files are not.
fn to_refusal(error: ChainError) -> Refusal {
    match error {
        ChainError::WouldRevert { reason, .. } | ChainError::Reverted { reason, .. } => {
            Refusal::Reverts(reason)
        }
        other => {
            note(&format!("a spend was not relayed: {other}"));
            match other {
                ChainError::FeeAboveBound { .. } => Refusal::GasAboveLimit,
                _ => Refusal::Internal,
            }
        }
    }
}
