//! Decides which spends a relayer pays gas for, and sends them, one after the other.
//!
//! It signs nothing but `spend` of its pool, and only if that pays its fee to its account, lasts long enough, has a proof that holds and
//! succeeds in a rehearsal. What remains is a note that is spent elsewhere between rehearsal and block: such losses are counted, and bounded.

use super::{MARGIN_BLOCKS, Terms};
use crate::contract::Pool;
use obelysk_notes::Statement;
use obelysk_starknet::chain::Landed;
use obelysk_starknet::fee::about;
use obelysk_starknet::sender::Sender;
use obelysk_starknet::session::{Options, Step};
use obelysk_starknet::terminal::note;
use obelysk_starknet::{ChainError, Felt};

/// A relayer but for its connections.
pub struct Desk {
    pub pool: Pool,
    pub sender: Sender,
    pub terms: Terms,
    /// The asset that gas is paid in: its fees can be held against what a spend costs.
    pub gas_asset: Option<u32>,
    /// For each spend.
    pub options: Options,
    /// Fri that may still be lost.
    pub allowance: u128,
}

impl Desk {
    /// Sends a spend, or says why not; the reason is for whoever brought it.
    pub async fn carry(&mut self, data: Vec<Felt>) -> Result<Landed, String> {
        let (statement, context, proof) = Statement::from_calldata(self.pool.chain.id(), self.pool.address, &data)
            .ok_or("these are no arguments of `spend`")?;
        let fee = *self.terms.fees.get(&statement.asset).ok_or("it takes no fees in this asset")?;
        if context.relayer != self.terms.account || context.fee < fee || context.fee > statement.leaving {
            return Err(format!("the spend does not pay {fee} base units to {:#x}", self.terms.account));
        }
        if self.allowance == 0 {
            return Err("it has lost what its operator allows, and takes no more spends".to_owned());
        }
        let proof = proof.to_vec();
        let verdict = tokio::task::spawn_blocking(move || obelysk_spend::verify(&statement, &proof).is_ok()).await;
        if !matches!(verdict, Ok(true)) {
            return Err("the proof does not hold".to_owned());
        }
        let call = self.pool.call("spend", data).map_err(|error| error.to_string())?;
        let step = Step { label: "the spend".to_owned(), calls: vec![call] };
        // One that was signed before a crash is looked for, however things stand now.
        if !self.sender.began(&step.calls) {
            if context.last_block < self.pool.chain.head().await.map_err(told)?.number.saturating_add(MARGIN_BLOCKS) {
                return Err(format!("the spend is valid for less than {MARGIN_BLOCKS} more blocks"));
            }
            let cost = self.sender.rehearse(&step).await.map_err(told)?.fee;
            if self.gas_asset == Some(statement.asset) && cost > context.fee {
                return Err(format!("gas costs {} STRK now, which is more than its fee", about(cost)));
            }
        }
        let sent = self.sender.send(&step, self.options).await;
        match &sent {
            Ok(landed) => {
                note(&format!("carried {:#x} into block {}, for {} STRK of gas", landed.hash, landed.block, about(landed.fee)))
            }
            Err(ChainError::Reverted { hash, .. }) => self.lose(*hash).await,
            Err(_) => return sent.map_err(told),
        }
        self.sender.forget(&step.calls);
        sent.map_err(told)
    }

    async fn lose(&mut self, transaction: Felt) {
        // What cannot be looked up counts as all.
        let lost = self.pool.chain.receipt(transaction).await.ok().flatten().map_or(u128::MAX, |landed| landed.fee);
        self.allowance = self.allowance.saturating_sub(lost);
        note(&format!("{transaction:#x} was reverted; {} STRK of --max-loss are left", about(self.allowance)));
    }
}

/// What strangers are told: the contract's words, and nothing of node, account or files.
fn told(error: ChainError) -> String {
    match error {
        ChainError::WouldRevert { reason, .. } | ChainError::Reverted { reason, .. } => format!("the spend fails: {reason}"),
        other => {
            note(&format!("a spend was not carried: {other}"));
            let costly = matches!(other, ChainError::FeeAboveBound { .. });
            if costly { "gas costs more now than it pays" } else { "it has trouble with its node or its account" }.to_owned()
        }
    }
}
