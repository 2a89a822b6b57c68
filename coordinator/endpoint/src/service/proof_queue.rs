//! Admits answers to the proof queue, when they are requested or when their proof is demanded.

use super::{MODEL_ID_PREFIX, Service};
use crate::admission::Caller;
use crate::config::Prove;
use crate::error::ApiError;
use crate::id::ProofId;
use crate::proofs::{QueueShares, URGENT_SWEEP_INTERVAL, Variant};
use axum::http::StatusCode;

/// The longest time after which a refused client is told to retry. More machines may arrive meanwhile.
const MAX_RETRY_AFTER_S: u64 = 600;

impl Service {
    /// Checks that a new answer would get its proof within the operator's limit.
    pub(super) fn check_proof_delay(&self, caller: &Caller) -> Result<(), ApiError> {
        let proofs = &self.recorder.proofs;
        let Some(excess) = proofs.excess_delay() else {
            return Ok(());
        };
        // The keys take turns, so a key's first answer does not wait for the backlog of the others.
        if self.authenticator.buyer_count() > 1 && proofs.load_of(caller.id()).answers == 0 {
            return Ok(());
        }
        let seconds = excess.as_secs().saturating_add(1).min(MAX_RETRY_AFTER_S) as u32;
        let text = format!(
            "a new answer's proof would be later than this server allows: retry in {seconds} s"
        );
        Err(ApiError::too_many_requests(
            "proofs_too_late",
            seconds,
            text,
        ))
    }

    pub(super) fn check_proof_storage(&self) -> Result<(), ApiError> {
        if self.recorder.proofs.is_storage_full() {
            let text = "the server has no room for further proofs: retry later";
            let seconds = 6 * URGENT_SWEEP_INTERVAL.as_secs() as u32;
            return Err(ApiError::too_many_requests(
                "proof_storage_full",
                seconds,
                text,
            ));
        }
        Ok(())
    }

    /// Returns the number of answers that the caller may add to the proof queue now.
    fn queue_room(&self, caller: &Caller) -> usize {
        let proofs = &self.recorder.proofs;
        let shares = QueueShares::new(self.config.max_unproved, self.authenticator.buyer_count());
        shares.room(proofs.unproved(), proofs.load_of(caller.id()).answers)
    }

    /// Checks that the proof queue has room for this many of the caller's answers.
    pub(super) fn check_proof_queue(
        &self,
        caller: &Caller,
        answers: usize,
    ) -> Result<(), ApiError> {
        if answers > self.queue_room(caller) {
            let waiting = self.recorder.proofs.unproved();
            let text = format!("{waiting} answers wait for their proofs: retry later");
            return Err(ApiError::too_many_requests("proof_queue_full", 60, text));
        }
        Ok(())
    }

    /// Queues the proof of one of the caller's answers, unless it has one or waits for one. The answer was
    /// given, so no quota applies, and a full queue only delays an ordinary proof.
    ///
    /// # Errors
    /// The server makes no proofs, no longer serves the model, or has no space or no proof left.
    pub(crate) async fn demand_proof(
        &self,
        caller: &Caller,
        id: ProofId,
        model_id: &str,
        wanted: Variant,
    ) -> Result<(), ApiError> {
        // The state of a compressed proof says why this server makes none.
        let is_offered = wanted != Variant::Compressed || self.recorder.proofs.compresses(id);
        if !is_offered || !self.recorder.proofs.can_demand(id, wanted) {
            return Ok(());
        }
        if self.config.prove == Prove::None {
            let text = "this server proves answers only in audits: send the saved response to its \
                        operator, for `obelysk audit --receipts`";
            return Err(ApiError::new(
                StatusCode::FORBIDDEN,
                "proofs_disabled",
                text,
            ));
        }
        let model = self.model(&format!("{MODEL_ID_PREFIX}{model_id}"), caller)?;
        self.check_proof_storage()?;
        let reservation = self.reserve_proofs(model, 1).await?;
        // A proof that waits outside the queue would not count toward those that its model has left.
        if wanted == Variant::Compressed || reservation.is_some() {
            self.check_proof_queue(caller, 1)?;
        }
        if wanted == Variant::Compressed && !self.recorder.proofs.has_room_to_compress(caller.id())
        {
            let text = "this key already waits for the most compressed proofs that it may: retry when one is done";
            return Err(ApiError::too_many_requests("proof_queue_full", 30, text));
        }
        self.queue_from_log(caller, vec![id], wanted).await?;
        // Other demands may have filled the queue in the meantime.
        if self.recorder.proofs.can_demand(id, wanted) {
            self.check_proof_queue(caller, 1)?;
        }
        Ok(())
    }

    /// Notes that the caller asks about these proofs, and queues those that were deferred until
    /// then. If the queue is full, a later request does that.
    ///
    /// # Errors
    /// The log cannot be read.
    pub(crate) async fn request_proofs(
        &self,
        caller: &Caller,
        ids: &[ProofId],
        wanted: Variant,
    ) -> Result<(), ApiError> {
        let deferred = self.recorder.proofs.note_request(caller.id(), ids, wanted);
        if deferred.is_empty() {
            return Ok(());
        }
        self.queue_from_log(caller, deferred, wanted).await
    }

    async fn queue_from_log(
        &self,
        caller: &Caller,
        ids: Vec<ProofId>,
        wanted: Variant,
    ) -> Result<(), ApiError> {
        let guard = self.demand_lock.clone().lock_owned().await;
        let proofs = self.recorder.proofs.clone();
        let max_unproved = proofs.unproved() + self.queue_room(caller);
        let demand = move || {
            let _guard = guard;
            proofs.demand_everywhere(&ids, wanted, max_unproved)
        };
        let outcome = tokio::task::spawn_blocking(demand).await;
        outcome.map_err(ApiError::internal)?.map_err(|error| {
            tracing::error!(%error, "cannot read an answer whose proof is demanded");
            ApiError::internal("the answer cannot be read from the log: tell the operator")
        })
    }
}
