//! Runs a session: a fixed sequence of Starknet transactions (steps) from one account, each sent
//! once the previous one is in a block. Every signed transaction (attempt) is first written to a
//! journal file, so a session can resume after any crash. Fees are in fri, the smallest unit of
//! STRK. A paymaster, if configured, submits the transactions on the account's behalf.
//!
//! A step is signed with a new nonce only when it is certain that none of its earlier transactions
//! can be executed. Nothing is sent if its worst-case fee, plus the fees already paid and those
//! known to follow, exceeds the caller's fee limit or the account's balance.

mod simulation;
mod via_paymaster;

pub use simulation::{Estimate, estimate};
pub(crate) use simulation::{
    TotalFees, affordable_bounds, announce_and_check_cost, check_cost, check_signer, total_fees,
};

use crate::chain::{Chain, LandedTransaction, SendOutcome, TransactionStatus};
use crate::confirmation::{Outcome, PendingTransaction, wait_for_outcome};
use crate::fee::{Bounds, strk_rounded_up};
use crate::journal::{Attempt, AttemptStatus, Entry, Header, Journal, Record};
use crate::rpc::OUTAGE_TIMEOUT;
use crate::terminal::note;
use crate::transaction::{
    Call, SignedTransaction, TransactionParams, check_felts, digest, encode, sign_invoke,
};
use crate::{Account, ChainError};
use starknet_rust_core::types::Felt;
use std::path::Path;
use std::time::{Duration, Instant};

/// Maximum number of transactions in a session: far more than any proof needs, and far fewer than a
/// journal can store.
pub(crate) const MAX_STEPS: usize = 1_024;
/// Maximum number of nonces that one run reads for a step while another sender keeps using the account's.
/// A node that lies about them could have the step executed with each.
const MAX_SIGNINGS: u32 = 4;
/// Maximum number of times that one run follows a rising gas price.
const MAX_REPRICINGS: u32 = 8;
/// Delay before retrying after a nonce conflict. Nodes behind the same URL may be a block apart.
const NONCE_RETRY_DELAY: Duration = Duration::from_secs(2);
/// Default time to wait for one transaction to be included in a block.
pub const TIMEOUT: Duration = Duration::from_secs(600);

/// One transaction of a session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    /// Name of the step in messages.
    pub label: String,
    /// The calls, which are executed atomically.
    pub calls: Vec<Call>,
    /// The L2 gas that a proof's plan expects from an account that is charged by gas. It stands in
    /// for a simulation that the node cannot run yet.
    pub(crate) planned_gas: Option<u64>,
}

impl Step {
    /// Returns a step without planned gas.
    pub fn new(label: impl Into<String>, calls: Vec<Call>) -> Self {
        Self {
            label: label.into(),
            calls,
            planned_gas: None,
        }
    }
}

/// How long a session waits for a node that has stopped answering, unless its own timeout is shorter.
const MAX_OUTAGE: Duration = Duration::from_secs(120);

/// Fee limits, retry policy and timeout of a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Options {
    /// Maximum total fee of the session in fri, including fees paid by earlier runs. `None` accepts
    /// any estimate.
    pub max_fee: Option<u128>,
    /// Fixed resource bounds for every transaction. `None` uses estimates with a safety margin.
    pub bounds: Option<Bounds>,
    /// Whether to retry a step that reverted in an earlier run.
    pub retry_reverted: bool,
    /// Time to wait for one transaction to be included in a block.
    pub patience: Duration,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            max_fee: None,
            bounds: None,
            retry_reverted: false,
            patience: TIMEOUT,
        }
    }
}

/// Runs or resumes the session with the journal at `journal`. Returns its transactions and the
/// total fee in fri.
///
/// A restarted local node has lost its chain, so a journal from that chain is moved aside and the
/// session starts again. This is never done on a public network.
///
/// # Errors
/// Fails like [`Session::open`] and [`Session::run`].
pub async fn run(
    chain: &Chain,
    account: &Account,
    steps: &[Step],
    options: Options,
    journal: &Path,
) -> Result<(Vec<LandedTransaction>, u128), ChainError> {
    let mut session = Session::open(chain, account, steps, options, journal)?;
    let result = session.run().await;
    if !(chain.is_local() && matches!(result, Err(ChainError::OtherChain { .. }))) {
        return result.map(|landed| (landed, session.paid()));
    }
    drop(session);
    let old_journal = journal.with_extension("old");
    obelysk_files::rename(journal, &old_journal).map_err(|e| ChainError::Write {
        path: old_journal,
        reason: e.to_string(),
    })?;
    let mut session = Session::open(chain, account, steps, options, journal)?;
    let landed = session.run().await?;
    Ok((landed, session.paid()))
}

/// Returns whether the journal at `journal` was started with exactly these steps. Returns false if
/// the journal is unreadable.
#[must_use]
pub fn began(chain: &Chain, account: &Account, steps: &[Step], journal: &Path) -> bool {
    let digests: Vec<Felt> = steps
        .iter()
        .map(|step| digest(&encode(&step.calls)))
        .collect();
    Header::new(chain.id(), account.address(), steps.len(), digest(&digests)).matches_file(journal)
}

/// Like [`run`], for a contract that rejects repeated and out-of-order calls. Steps that the
/// account already executed elsewhere, under another journal, are detected by simulation and
/// skipped. Also returns the number of skipped steps.
///
/// # Errors
/// Fails like [`run`]. If no suffix of the steps can be executed, returns the error from the first
/// journal.
pub async fn run_rest(
    chain: &Chain,
    account: &Account,
    steps: &[Step],
    options: Options,
    journal: &Path,
) -> Result<(usize, Vec<LandedTransaction>, u128), ChainError> {
    let mut error = match run(chain, account, steps, options, journal).await {
        Err(error) if error.may_be_done() => error,
        result => return result.map(|(landed, paid)| (0, landed, paid)),
    };
    let (mut paid, mut failed_step) = {
        let session = Session::open(chain, account, steps, options, journal)?;
        (session.paid(), session.first_unfinished_step())
    };
    let mut reported_done = error.reports_already_done();
    for from in 1..steps.len() {
        // No step is signed under two journals, which would give a lying node more nonces for it.
        if from <= failed_step {
            continue;
        }
        let remaining_steps = &steps[from..];
        let journal = journal.with_extension(format!("from-{from}.journal"));
        // A suffix that starts too early repeats a step, and one that starts too late misses a
        // step, so only one suffix can execute to the end.
        if !journal.exists() {
            match estimate(chain, account, remaining_steps).await {
                Err(revert @ ChainError::WouldRevert { .. }) => {
                    reported_done &= revert.reports_already_done();
                    continue;
                }
                // The suffix could not be simulated (`rehearsed`) to its end, so it is used only if
                // the contract reported every earlier step as already done.
                Ok(estimates) if !reported_done && estimates.iter().any(|e| !e.rehearsed) => break,
                result => drop(result?),
            }
            tracing::info!(
                from,
                steps = steps.len(),
                "skipping steps that this account already executed under another journal"
            );
        }
        let remaining_options = Options {
            max_fee: options.max_fee.map(|limit| limit.saturating_sub(paid)),
            ..options
        };
        match run(chain, account, remaining_steps, remaining_options, &journal).await {
            Err(other) if other.may_be_done() => error = other,
            result => {
                return result.map(|(landed, fees)| (from, landed, paid.saturating_add(fees)));
            }
        }
        let session = Session::open(chain, account, remaining_steps, options, &journal)?;
        paid = paid.saturating_add(session.paid());
        failed_step = from + session.first_unfinished_step();
    }
    Err(error)
}

/// The nonces with which one run has signed its current step.
#[derive(Default)]
struct StepNonces {
    /// How many were read from the node.
    count: u32,
    /// A transaction whose replacement keeps its nonce, so that at most one of the two is charged.
    outpriced: Option<Attempt>,
}

/// A session and its journal.
#[derive(Debug)]
pub struct Session<'a> {
    chain: &'a Chain,
    account: &'a Account,
    steps: &'a [Step],
    options: Options,
    journal: Journal,
    /// Hash of the transaction that the node accepted most recently.
    last_accepted: Option<Felt>,
}

impl<'a> Session<'a> {
    /// Opens the session with the journal at `journal`, or starts a new one. Makes no network
    /// request.
    ///
    /// # Errors
    /// Fails if there are no steps or too many, a step exceeds the calldata limit, or the journal
    /// belongs to another session.
    pub fn open(
        chain: &'a Chain,
        account: &'a Account,
        steps: &'a [Step],
        options: Options,
        journal: &Path,
    ) -> Result<Self, ChainError> {
        if steps.is_empty() || steps.len() > MAX_STEPS {
            return Err(ChainError::Input(format!(
                "{} transactions: a session must have 1 to {MAX_STEPS}",
                steps.len()
            )));
        }
        let mut digests = Vec::new();
        for step in steps {
            let calldata = encode(&step.calls);
            check_felts(&step.label, calldata.len())?;
            digests.push(digest(&calldata));
        }
        let header = Header::new(chain.id(), account.address(), steps.len(), digest(&digests));
        Ok(Self {
            chain,
            account,
            steps,
            options,
            journal: Journal::open(journal, &header)?,
            last_accepted: None,
        })
    }

    /// Returns the history of each step.
    pub fn records(&self) -> &[Record] {
        self.journal.records()
    }

    /// Sends every unfinished step in order, waiting for each to be included in a block. Returns
    /// the transactions of all steps.
    ///
    /// # Errors
    /// See [`ChainError`]. After any error, calling this again resumes where it stopped. A step
    /// that reverted is not retried unless `retry_reverted` is set.
    pub async fn run(&mut self) -> Result<Vec<LandedTransaction>, ChainError> {
        self.check_chain().await?;
        let timeout = self.options.patience.min(MAX_OUTAGE);
        OUTAGE_TIMEOUT.scope(timeout, self.run_steps()).await
    }

    async fn run_steps(&mut self) -> Result<Vec<LandedTransaction>, ChainError> {
        // An open attempt is about to be resent, and may not have been replicated yet.
        self.replicate_journal().await?;
        for step in 0..self.steps.len() {
            match self.resolve_open_attempts(step).await {
                Err(ChainError::Dropped { hash, reason, .. })
                    if self.is_outbid(step, hash).await? =>
                {
                    // This is safe, because only one transaction per nonce can be executed: either
                    // the replacement or the original.
                    tracing::info!(step, hash = %format!("{hash:#x}"), "gas prices rose above the transaction's bounds: signing it again");
                    self.journal.push(Entry::Refused { step, hash, reason })?;
                }
                settled => settled?,
            }
        }
        let pending_steps: Vec<usize> = (0..self.steps.len())
            .filter(|i| self.journal.records()[*i].done.is_none())
            .collect();
        if let Some(failed) = pending_steps.first().and_then(|i| {
            self.journal.records()[*i]
                .reverted
                .last()
                .map(|landed| (*i, landed.clone()))
        }) && !self.options.retry_reverted
        {
            return Err(self.reverted_error(failed.0, &failed.1));
        }
        let paymaster = self.account.paymaster();
        if paymaster.is_some() {
            // Check all steps before sending the first, so that no fees are paid for a session that
            // cannot finish.
            pending_steps
                .iter()
                .try_for_each(|&step| self.check_fits_with_paymaster(step))?;
        }
        let mut remaining = pending_steps.as_slice();
        let mut repricings = 0;
        let mut nonces = StepNonces::default();
        while !remaining.is_empty() {
            let is_first = remaining.len() == pending_steps.len();
            for bounds in self.next_batch(remaining, is_first).await? {
                let step = remaining[0];
                let sent = match paymaster {
                    Some(paymaster) => self.send_via_paymaster(step, paymaster).await,
                    None => self.send_step(step, bounds, &mut nonces).await,
                };
                if let Err(error) = sent {
                    repricings += 1;
                    // The next batch is estimated at the new price, and checked against the limit again.
                    if repricings <= MAX_REPRICINGS && self.was_outpriced(step, &error).await? {
                        let last = self.records()[step].attempts.last();
                        nonces.outpriced = last.map(|(attempt, _)| attempt.clone());
                        break;
                    }
                    return Err(error);
                }
                self.report_progress(step);
                remaining = &remaining[1..];
                nonces = StepNonces::default();
            }
        }
        self.replicate_journal().await?;
        Ok(self.completed_transactions())
    }

    /// Returns whether a step was refused or dropped because gas has become dearer than its estimate allowed for. It
    /// can then be signed again with the same nonce: only one transaction per nonce is executed.
    async fn was_outpriced(&mut self, step: usize, error: &ChainError) -> Result<bool, ChainError> {
        let is_estimated = self.options.bounds.is_none() && self.account.paymaster().is_none();
        let last = self.journal.records()[step].attempts.last();
        let Some(hash) = last
            .map(|(attempt, _)| attempt.hash)
            .filter(|_| is_estimated)
        else {
            return Ok(false);
        };
        let is_unsent = matches!(
            error,
            ChainError::Refused { .. } | ChainError::Dropped { .. }
        );
        if !is_unsent || !self.is_outbid(step, hash).await.unwrap_or(false) {
            return Ok(false);
        }
        if let ChainError::Dropped { hash, reason, .. } = error {
            let (hash, reason) = (*hash, reason.clone());
            self.journal.push(Entry::Refused { step, hash, reason })?;
        }
        note(&format!(
            "gas has risen to {} fri after {} STRK were paid, so the rest is estimated again",
            self.chain.l2_gas_price().await?,
            strk_rounded_up(self.paid())
        ));
        Ok(true)
    }

    async fn replicate_journal(&self) -> Result<(), ChainError> {
        let progress = match self.steps {
            [only] => only.label.clone(),
            steps => format!(
                "{} of {} transactions, {} STRK paid",
                self.records()
                    .iter()
                    .filter(|record| record.done.is_some())
                    .count(),
                steps.len(),
                strk_rounded_up(self.paid())
            ),
        };
        self.journal.replicate(progress).await
    }

    /// Reports progress after a step of a multi-step session has completed.
    fn report_progress(&self, step: usize) {
        if let Some(landed) = self.journal.records()[step]
            .done
            .as_ref()
            .filter(|_| self.steps.len() > 1)
        {
            let explorer_link = self
                .chain
                .network()
                .explorer(landed.hash)
                .map(|page| format!(": {page}"))
                .unwrap_or_default();
            note(&format!(
                "{} of {} is in block {}{explorer_link}",
                step + 1,
                self.steps.len(),
                landed.block
            ));
        }
    }

    /// Returns whether a dropped transaction was signed with lower prices than the current ones, or
    /// with a lower tip than is now configured.
    async fn is_outbid(&self, step: usize, hash: Felt) -> Result<bool, ChainError> {
        let attempts = &self.journal.records()[step].attempts;
        let Some((attempt, _)) = attempts.iter().find(|(attempt, _)| attempt.hash == hash) else {
            return Ok(false);
        };
        let estimates = estimate(
            self.chain,
            self.account,
            std::slice::from_ref(&self.steps[step]),
        )
        .await?;
        Ok(attempt.tip < self.account.bid().tip
            || estimates
                .iter()
                .any(|current| attempt.bounds.is_below_current_prices(&current.used)))
    }

    fn first_unfinished_step(&self) -> usize {
        let records = self.records().iter();
        records.take_while(|record| record.done.is_some()).count()
    }

    fn completed_transactions(&self) -> Vec<LandedTransaction> {
        self.journal
            .records()
            .iter()
            .filter_map(|record| record.done.clone())
            .collect()
    }

    /// Returns the fees that the session has paid so far in fri, including those of reverted
    /// transactions.
    pub fn paid(&self) -> u128 {
        let fees = self
            .journal
            .records()
            .iter()
            .flat_map(|record| record.done.iter().chain(&record.reverted))
            .map(|landed| landed.fee);
        fees.fold(0, u128::saturating_add)
    }

    /// Checks that the chain has the last transaction that the journal records as done. A restarted
    /// local node has the same chain ID and accounts as before, but none of the transactions.
    async fn check_chain(&self) -> Result<(), ChainError> {
        let Some(last_transaction) = self
            .journal
            .records()
            .iter()
            .filter_map(|record| record.done.as_ref())
            .next_back()
        else {
            return Ok(());
        };
        if self.chain.status(last_transaction.hash).await? != TransactionStatus::Unknown {
            return Ok(());
        }
        Err(ChainError::OtherChain {
            path: self.journal.path().to_owned(),
            hash: last_transaction.hash,
        })
    }

    /// Returns the resource bounds of as many of `pending_steps` as can be simulated now (at least
    /// one), after checking that they are affordable. Projected costs of the later steps count only
    /// if `is_first_batch`, so that a projection never stops a partly paid session.
    async fn next_batch(
        &self,
        pending_steps: &[usize],
        is_first_batch: bool,
    ) -> Result<Vec<Bounds>, ChainError> {
        let chain = self.chain;
        let account = self.account;
        let max_fee = self.options.max_fee;
        let (bounds, session_estimates) = match self.options.bounds {
            Some(bounds) => (vec![bounds; pending_steps.len()], None),
            None => {
                let steps: Vec<Step> = pending_steps
                    .iter()
                    .map(|i| self.steps[*i].clone())
                    .collect();
                let estimates = estimate(chain, account, &steps).await?;
                (
                    estimates
                        .iter()
                        .take_while(|e| e.rehearsed)
                        .map(|e| e.bounds)
                        .collect(),
                    is_first_batch.then_some(estimates),
                )
            }
        };
        match (account.paymaster(), session_estimates) {
            (None, Some(estimates)) => {
                announce_and_check_cost(chain, account, &estimates, self.paid(), max_fee).await?
            }
            (None, None) => check_cost(chain, account, &bounds, self.paid(), max_fee).await?,
            (Some(service), Some(estimates)) => {
                note(&format!(
                    "{} will charge the paymaster at {} about {} STRK",
                    chain.network(),
                    service.host(),
                    strk_rounded_up(total_fees(&estimates).expected_fee)
                ));
            }
            (Some(_), None) => {}
        }
        Ok(bounds)
    }

    /// Signs and sends a step, and waits until it is in a block. Signs it again if another
    /// transaction takes its nonce.
    async fn send_step(
        &mut self,
        step: usize,
        bounds: Bounds,
        nonces: &mut StepNonces,
    ) -> Result<(), ChainError> {
        let mut last_rejection = String::new();
        while nonces.outpriced.is_some() || nonces.count < MAX_SIGNINGS {
            let outpriced = nonces.outpriced.take();
            nonces.count += u32::from(outpriced.is_none());
            let Some(attempt) = self.sign_step(step, bounds, outpriced).await? else {
                return Ok(());
            };
            match self.chain.send(&attempt).await {
                SendOutcome::Accepted => self.last_accepted = Some(attempt.hash),
                SendOutcome::Unknown(reason) => {
                    tracing::warn!(step, hash = %format!("{:#x}", attempt.hash), reason, "transaction sent, but the node did not respond")
                }
                SendOutcome::Rejected(reason) | SendOutcome::NotForwarded(reason) => {
                    self.journal.push(Entry::Refused {
                        step,
                        hash: attempt.hash,
                        reason: reason.clone(),
                    })?;
                    return Err(ChainError::Refused {
                        label: self.steps[step].label.clone(),
                        reason,
                    });
                }
                SendOutcome::HashMismatch(reason) => {
                    return Err(self.unknown_outcome_error(step, attempt.hash, reason));
                }
                SendOutcome::BadNonce(reason) => {
                    self.journal.push(Entry::Refused {
                        step,
                        hash: attempt.hash,
                        reason: reason.clone(),
                    })?;
                    last_rejection = reason;
                    tokio::time::sleep(NONCE_RETRY_DELAY).await;
                    continue;
                }
            }
            self.resolve_open_attempts(step).await?;
            let record = &self.journal.records()[step];
            match (&record.done, record.attempts.last()) {
                (Some(_), _) => return Ok(()),
                (None, Some((_, AttemptStatus::Reverted))) => {
                    let landed = record.reverted.last().cloned();
                    return landed.map_or(Ok(()), |landed| Err(self.reverted_error(step, &landed)));
                }
                (None, _) => {
                    last_rejection = "another transaction of the account used its nonce".to_owned()
                }
            }
        }
        let reason = format!(
            "{last_rejection}, {MAX_SIGNINGS} times: another process is sending from this \
             account; stop it"
        );
        Err(ChainError::Refused {
            label: self.steps[step].label.clone(),
            reason,
        })
    }

    /// Signs a step with the nonce of `outpriced` or else the account's next, and journals the transaction
    /// before returning it. Returns `None` if an earlier transaction of the step, which the node had
    /// rejected, was executed after all.
    async fn sign_step(
        &mut self,
        step: usize,
        bounds: Bounds,
        outpriced: Option<Attempt>,
    ) -> Result<Option<SignedTransaction>, ChainError> {
        let (block, nonce) = match outpriced {
            // The search for the nonce's user begins at this block, which must precede that use.
            Some(attempt) => (attempt.block, attempt.nonce),
            None => (self.chain.block().await?, self.next_nonce(step).await?),
        };
        // Only one transaction per nonce can be executed, so rejected attempts with the same nonce
        // are harmless. For an attempt with a lower nonce, first find out which transaction used
        // that nonce.
        let rejected = self.journal.records()[step]
            .attempts
            .iter()
            .filter(|(attempt, status)| *status == AttemptStatus::Refused && attempt.nonce < nonce);
        for attempt in rejected
            .map(|(attempt, _)| attempt.clone())
            .collect::<Vec<_>>()
        {
            if self.resolve_attempt(step, &attempt).await? {
                return Ok(None);
            }
        }
        let tip = self.account.bid().tip;
        let signed = self.build_transaction(step, nonce, bounds, tip).await?;
        self.journal.push(Entry::Signed {
            step,
            attempt: Attempt {
                hash: signed.hash,
                nonce,
                bounds,
                tip,
                block,
                offer: None,
            },
        })?;
        self.replicate_journal().await?;
        Ok(Some(signed))
    }

    /// Returns the account's next nonce. Waits until it is above the nonces of all completed steps,
    /// in case the node is lagging.
    async fn next_nonce(&self, step: usize) -> Result<Felt, ChainError> {
        let completed_steps = self.journal.records().iter().filter_map(|record| {
            record
                .done
                .as_ref()
                .map(|landed| (landed.hash, &record.attempts))
        });
        let highest_used_nonce = completed_steps
            .flat_map(|(hash, attempts)| {
                attempts
                    .iter()
                    .filter(move |(attempt, _)| attempt.hash == hash)
                    .map(|(attempt, _)| attempt.nonce)
            })
            .max();
        let start = Instant::now();
        loop {
            let nonce = self.chain.nonce(self.account.address()).await?;
            if highest_used_nonce.is_none_or(|used| nonce > used) {
                return Ok(nonce);
            }
            if start.elapsed() >= self.options.patience {
                let hash = self
                    .journal
                    .records()
                    .iter()
                    .filter_map(|record| record.done.as_ref())
                    .next_back()
                    .map_or(Felt::ZERO, |landed| landed.hash);
                return Err(self.unknown_outcome_error(
                    step,
                    hash,
                    "the node has the previous transaction, but has not updated the account's \
                     nonce"
                        .to_owned(),
                ));
            }
            tokio::time::sleep(NONCE_RETRY_DELAY).await;
        }
    }

    async fn build_transaction(
        &self,
        step: usize,
        nonce: Felt,
        bounds: Bounds,
        tip: u64,
    ) -> Result<SignedTransaction, ChainError> {
        let params = TransactionParams {
            chain_id: self.chain.id(),
            nonce,
            bounds,
            tip,
            is_estimate: false,
        };
        sign_invoke(
            &self.chain.provider,
            self.account,
            &params,
            &self.steps[step].calls,
        )
        .await
    }

    /// Determines the outcome of the step's attempts that are still unresolved.
    async fn resolve_open_attempts(&mut self, step: usize) -> Result<(), ChainError> {
        let record = &self.journal.records()[step];
        if record.done.is_some() {
            return Ok(());
        }
        let open_attempts: Vec<Attempt> = record
            .attempts
            .iter()
            .filter(|(_, status)| *status == AttemptStatus::Open)
            .map(|(attempt, _)| attempt.clone())
            .collect();
        for attempt in open_attempts {
            if self.resolve_attempt(step, &attempt).await? {
                return Ok(());
            }
        }
        Ok(())
    }

    /// Determines the outcome of one attempt. Returns true if the step is done.
    async fn resolve_attempt(
        &mut self,
        step: usize,
        attempt: &Attempt,
    ) -> Result<bool, ChainError> {
        if let Some(offer) = &attempt.offer {
            return self.resolve_paymaster_attempt(step, attempt, offer).await;
        }
        let signed = self
            .build_transaction(step, attempt.nonce, attempt.bounds, attempt.tip)
            .await?;
        if signed.hash != attempt.hash {
            let reason = "a transaction in it cannot be rebuilt, so the file was modified; look \
                          up its transaction hashes, then move it away";
            return Err(ChainError::Journal {
                path: self.journal.path().to_owned(),
                reason: reason.to_owned(),
            });
        }
        let calldata = encode(&self.steps[step].calls);
        let pending = PendingTransaction {
            label: &self.steps[step].label,
            account: self.account.address(),
            signed: &signed,
            nonce: attempt.nonce,
            block: attempt.block,
            calldata: &calldata,
            sibling_hashes: self.journal.records()[step]
                .attempts
                .iter()
                .map(|(attempt, _)| attempt.hash)
                .collect(),
            just_accepted: self.last_accepted == Some(attempt.hash),
        };
        let chain = self.chain;
        let entry = match wait_for_outcome(chain, &pending, self.options.patience, || {
            chain.send(&signed)
        })
        .await?
        {
            Outcome::Landed(landed) => Entry::Landed { step, landed },
            Outcome::Rejected(reason) => Entry::Refused {
                step,
                hash: attempt.hash,
                reason,
            },
            Outcome::Displaced(by) => Entry::Displaced {
                step,
                hash: attempt.hash,
                by,
            },
        };
        if let Entry::Landed { landed, .. } = &entry {
            let label = &self.steps[step].label;
            let hash = format!("{:#x}", landed.hash);
            tracing::info!(
                label,
                hash,
                block = landed.block,
                l2_gas = landed.l2_gas,
                reverted = landed.reverted,
                "transaction included in a block"
            );
        }
        self.journal.push(entry)?;
        Ok(self.journal.records()[step].done.is_some())
    }

    fn unknown_outcome_error(&self, step: usize, hash: Felt, reason: String) -> ChainError {
        ChainError::Unknown {
            label: self.steps[step].label.clone(),
            hash,
            reason,
        }
    }

    fn reverted_error(&self, step: usize, landed: &LandedTransaction) -> ChainError {
        let reason = landed.reverted.clone().unwrap_or_default();
        ChainError::Reverted {
            label: self.steps[step].label.clone(),
            hash: landed.hash,
            reason,
        }
    }
}
