//! Promises no more proofs than a model has left. Hidden weights allow only so many.

use super::Service;
use crate::config::Prove;
use crate::error::ApiError;
use crate::model::Model;
use crate::reservation::Reservation;
use axum::http::StatusCode;
use std::sync::Arc;

/// The time after which a request is repeated if earlier answers may need the last proofs.
const RESERVED_RETRY_S: u32 = 10;

/// Returns the number of proofs that a model has left, or why it has none. It may block, because other
/// processes use up proofs too.
pub type ProofBudget = Arc<dyn Fn() -> Result<u64, String> + Send + Sync>;

/// Returns the number of proofs that are left, which is not 0.
async fn proofs_left(model: &Model, budget: &ProofBudget) -> Result<u64, ApiError> {
    let budget = budget.clone();
    let left = tokio::task::spawn_blocking(move || budget()).await;
    let name = &model.about.name;
    match left.map_err(ApiError::internal)? {
        Ok(0) => Err(used_up(format!(
            "the proofs of `{name}` are used up: its operator must run `obelysk model renew`"
        ))),
        Ok(left) => Ok(left),
        Err(reason) => {
            // The reason names the operator's files.
            tracing::error!(model = name, reason, "no proof can be made");
            Err(used_up(format!(
                "no proof of `{name}` can be made; see the server's log"
            )))
        }
    }
}

fn used_up(text: String) -> ApiError {
    ApiError::new(StatusCode::SERVICE_UNAVAILABLE, "no_proofs_left", text)
}

impl Service {
    /// Reserves a proof for each of these answers until they are queued, if the model's are limited.
    /// Whether they will share one is not known yet.
    ///
    /// # Errors
    /// Too few are left, or will be once the earlier answers are proved.
    pub(super) async fn reserve_proofs(
        &self,
        model: &Model,
        answers: usize,
    ) -> Result<Option<Reservation>, ApiError> {
        let Some(budget) = self.proof_budgets.get(&model.id) else {
            return Ok(None);
        };
        let name = &model.about.name;
        // An answer is reserved, then queued, and then counted, so reading in that order misses none.
        let reservation = (self.reserved_proofs).reserve(&hex::encode(model.id), answers as u64);
        let promised = reservation.earlier + self.recorder.proofs.unproved_of(&model.id) as u64;
        let left = proofs_left(model, budget).await?;
        if answers as u64 > left {
            Err(used_up(format!(
                "`{name}` has {left} proofs left: ask for at most so many answers"
            )))
        } else if promised + answers as u64 > left {
            let text = format!("earlier answers may need the last proofs of `{name}`: retry later");
            Err(ApiError::too_many_requests(
                "proof_queue_full",
                RESERVED_RETRY_S,
                text,
            ))
        } else {
            Ok(Some(reservation))
        }
    }

    /// Checks that every model has a proof left, unless this server makes none.
    pub(crate) async fn check_proofs_left(&self) -> Result<(), ApiError> {
        for model in (self.models.iter()).filter(|_| self.config.prove != Prove::None) {
            if let Some(budget) = self.proof_budgets.get(&model.id) {
                proofs_left(model, budget).await?;
            }
        }
        Ok(())
    }
}
