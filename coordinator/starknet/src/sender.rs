//! Sends single transactions from one account through one Starknet node. Each transaction has its
//! own journal (a file that records what was signed and what became of it), named after a digest of
//! its calls.
//!
//! The same calls are never sent twice while their journal exists. Once the caller has handled the
//! outcome, it removes the journal with [`Sender::forget`].

use crate::chain::{Chain, LandedTransaction};
use crate::deploy::Deployment;
use crate::fee::Bound;
use crate::release::{Contract, Publication};
use crate::rpc::RpcFuture;
use crate::session::{self, Estimate, Options, Session, Step};
use crate::transaction::{Call, digest, encode};
use crate::{Account, ChainError};
use std::path::{Path, PathBuf};

/// An account and the Starknet node through which it sends transactions.
#[derive(Debug)]
pub struct Sender {
    /// Connection to the node.
    pub chain: Chain,
    /// The account that signs and pays.
    pub account: Account,
    /// Folder under which journals are stored.
    pub home: PathBuf,
}

impl Sender {
    fn journal_path(&self, calls: &[Call]) -> PathBuf {
        let name = format!(
            "calls-{:#x}-{:#x}-{:#x}.journal",
            self.chain.id(),
            self.account.address(),
            digest(&encode(calls))
        );
        self.home.join("chain").join(name)
    }

    /// Returns whether a transaction with these calls has been signed.
    pub fn began(&self, calls: &[Call]) -> bool {
        self.journal_path(calls).exists()
    }

    /// Returns whether the journal records the step as successfully executed.
    pub fn ended(&self, step: &Step) -> bool {
        self.began(&step.calls) && self.journal_satisfies(step, |record| record.done.is_some())
    }

    /// Returns whether the step's journal can be opened and its record satisfies `predicate`.
    fn journal_satisfies(
        &self,
        step: &Step,
        predicate: fn(&crate::journal::Record) -> bool,
    ) -> bool {
        let steps = std::slice::from_ref(step);
        let journal = self.journal_path(&step.calls);
        Session::open(
            &self.chain,
            &self.account,
            steps,
            Options::default(),
            &journal,
        )
        .is_ok_and(|session| session.records().iter().all(predicate))
    }

    /// Removes the journal, so that sending the same calls again creates a new transaction.
    pub fn forget(&self, calls: &[Call]) {
        // A failure is harmless: a leftover journal only prevents the calls from being sent again.
        let _ = std::fs::remove_file(self.journal_path(calls));
    }

    /// Sends the step and waits for its inclusion in a block, or finds its earlier transaction.
    /// Leaves no journal behind if nothing was signed.
    pub fn send<'a>(
        &'a self,
        step: &'a Step,
        options: Options,
    ) -> RpcFuture<'a, LandedTransaction> {
        Box::pin(async move {
            let result = session::run(
                &self.chain,
                &self.account,
                std::slice::from_ref(step),
                options,
                &self.journal_path(&step.calls),
            )
            .await;
            if result.is_err() && self.journal_satisfies(step, |record| record.attempts.is_empty())
            {
                self.forget(&step.calls);
            }
            result?.0.pop().ok_or_else(no_transaction_error)
        })
    }

    /// Estimates the cost of the step by simulating it. This reveals the calls to the node.
    pub fn simulate<'a>(&'a self, step: &'a Step) -> RpcFuture<'a, Estimate> {
        Box::pin(async move {
            session::estimate(&self.chain, &self.account, std::slice::from_ref(step))
                .await?
                .pop()
                .ok_or_else(no_transaction_error)
        })
    }

    /// Estimates the cost of a transaction with this calldata length and L2 gas, without revealing
    /// its calls to the node.
    pub fn project<'a>(
        &'a self,
        label: &'a str,
        felts: usize,
        l2_gas: u64,
    ) -> RpcFuture<'a, Estimate> {
        Box::pin(async move {
            let l2_gas = Bound {
                amount: l2_gas,
                price: self.chain.l2_gas_price().await?,
            };
            Ok(Estimate::from_gas(label, felts, l2_gas, self.account.bid()))
        })
    }

    /// Plans the publication of `classes`, whose compiled files are in `folder`, followed by
    /// `deployment`: an instance of the last class that takes about `gas` to deploy.
    pub fn plan<'a>(
        &'a self,
        classes: &'a [Contract],
        folder: &'a Path,
        deployment: Deployment,
        gas: u64,
    ) -> RpcFuture<'a, Publication> {
        Box::pin(async move {
            let plan = Publication::plan(&self.chain, &self.account, classes, folder).await?;
            plan.with_deployment(
                &self.chain,
                &self.account,
                classes.last().map_or("it", |class| class.name),
                deployment,
                gas,
            )
            .await
        })
    }

    /// Sends the transactions of a plan.
    pub fn publish<'a>(
        &'a self,
        plan: &'a Publication,
        options: Options,
    ) -> RpcFuture<'a, Vec<(&'a str, LandedTransaction)>> {
        Box::pin(plan.send(&self.chain, &self.account, options, &self.home))
    }
}

fn no_transaction_error() -> ChainError {
    ChainError::Input("a single-transaction session returned no transaction".to_owned())
}
