//! Decides which spends may enter a relayer's queue. A spend is admitted if it pays the relayer's
//! fee, has a valid proof, and uses notes that are in the pool and not used by another queued
//! spend.
//!
//! Each queue slot therefore requires a note of real value. Admission shares its chain reads among
//! all spends, so no single spend causes additional requests to the node.

use super::refusal::Refusal;
use super::watcher::PoolWatcher;
use super::{MARGIN_BLOCKS, Terms};
use crate::PoolError;
use crate::contract::Pool;
use obelysk_notes::{Context, Statement};
use obelysk_starknet::Felt;
use obelysk_starknet::sender::Sender;
use obelysk_starknet::session::Step;
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, PoisonError};
use tokio::time::Instant;

/// The nullifiers, which identify spent notes, of all admitted spends that are not yet finished.
type QueuedNullifiers = Arc<Mutex<BTreeSet<Felt>>>;

/// Guard that blocks other spends of the same notes until it is dropped.
struct NullifierGuard {
    queued: QueuedNullifiers,
    nullifiers: [Felt; 2],
}

impl NullifierGuard {
    fn new(queued: &QueuedNullifiers, nullifiers: [Felt; 2]) -> Option<Self> {
        let mut locked = queued.lock().unwrap_or_else(PoisonError::into_inner);
        if nullifiers
            .iter()
            .any(|nullifier| locked.contains(nullifier))
        {
            return None;
        }
        locked.extend(nullifiers);
        Some(Self {
            queued: queued.clone(),
            nullifiers,
        })
    }
}

impl Drop for NullifierGuard {
    fn drop(&mut self) {
        self.queued
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .retain(|nullifier| !self.nullifiers.contains(nullifier));
    }
}

/// A spend that has passed admission.
pub struct AdmittedSpend {
    /// The public values that the spend's proof is about.
    pub statement: Statement,
    /// The payee, the relayer and its fee, the encrypted new notes and the last valid block.
    pub context: Context,
    /// The transaction to send.
    pub step: Step,
    _guard: NullifierGuard,
}

/// Admission checks and their state, shared by all connections of a relayer.
pub struct Admission {
    pub terms: Terms,
    pool: Pool,
    sender: Arc<Sender>,
    watcher: Arc<tokio::sync::Mutex<PoolWatcher>>,
    /// Ensures that only one proof is verified at a time.
    verify_lock: Arc<tokio::sync::Mutex<()>>,
    queued: QueuedNullifiers,
}

/// Refuses a spend that could expire before it is included in a block.
pub(crate) fn check_expiry(context: &Context, block: u64) -> Result<(), Refusal> {
    if context.last_block < block.saturating_add(MARGIN_BLOCKS) {
        return Err(Refusal::ExpiresSoon);
    }
    Ok(())
}

impl Admission {
    /// Creates the admission state by reading all events of the pool.
    pub async fn new(pool: Pool, sender: Arc<Sender>, terms: Terms) -> Result<Self, PoolError> {
        let watcher = Arc::new(PoolWatcher::new(pool.clone()).await?.into());
        Ok(Self {
            terms,
            pool,
            sender,
            watcher,
            verify_lock: Arc::default(),
            queued: Arc::default(),
        })
    }

    /// Checks and admits a spend.
    pub async fn admit(&self, calldata: Vec<Felt>) -> Result<AdmittedSpend, Refusal> {
        let arrived_at = Instant::now();
        let (statement, context, proof) =
            Statement::from_calldata(self.pool.chain.id(), self.pool.address, &calldata)
                .ok_or(Refusal::Calldata)?;
        let fee = *self
            .terms
            .fees
            .get(&statement.asset)
            .ok_or(Refusal::Asset)?;
        // `leaving` is the amount that leaves the pool, from which the fee is paid.
        if context.relayer != self.terms.account
            || context.fee < fee
            || context.fee > statement.leaving
        {
            return Err(Refusal::Fee {
                fee,
                account: self.terms.account,
            });
        }
        let proof = proof.to_vec();
        let verify_guard = self.verify_lock.clone().lock_owned().await;
        let verify = move || {
            let _verify_guard = verify_guard;
            obelysk_spend::verify(&statement, &proof).is_ok()
        };
        if !matches!(tokio::task::spawn_blocking(verify).await, Ok(true)) {
            return Err(Refusal::InvalidProof);
        }
        // Lock the nullifiers only after verification. Otherwise anyone could block other users'
        // notes without a proof.
        let nullifiers = statement.nullifiers.map(|nullifier| nullifier.felt());
        let guard = NullifierGuard::new(&self.queued, nullifiers).ok_or(Refusal::AlreadyQueued)?;
        let call = self
            .pool
            .call("spend", calldata)
            .map_err(|error| Refusal::Call(Box::new(error)))?;
        let step = Step::new("the spend", vec![call]);
        let already_signed = self.sender.began(&step.calls);
        let mut watcher = self.watcher.clone().lock_owned().await;
        // This runs as a separate task, so that a disconnecting client cannot cancel a chain read.
        let check = async move {
            let snapshot = watcher
                .snapshot_after(arrived_at)
                .await
                .ok_or(Refusal::Internal)?;
            let block = snapshot.head.map_or(0, |head| head.number);
            // A transaction that is already signed may be pending, so it is refused here only if it
            // has expired. `RelaySender` determines its status.
            if !already_signed || context.last_block < block {
                check_expiry(&context, block)?;
            }
            if !snapshot.roots.contains(&statement.root.felt()) {
                return Err(Refusal::Reverts("pool: unknown root".to_owned()));
            }
            if nullifiers
                .iter()
                .any(|nullifier| snapshot.nullifiers.contains(nullifier))
            {
                return Err(Refusal::Reverts("pool: note is spent".to_owned()));
            }
            Ok(())
        };
        tokio::spawn(check).await.map_err(|_| Refusal::Internal)??;
        Ok(AdmittedSpend {
            statement,
            context,
            step,
            _guard: guard,
        })
    }
}
