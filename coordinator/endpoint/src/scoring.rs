//! Measures the gaps and log-probabilities of answers: on the cluster that runs their model, or
//! else in this process.

use crate::cluster::{ClusterCompleter, unavailable};
use crate::engine::Completer;
use crate::error::ApiError;
use crate::model::Model;
use crate::proofs::ProveError;
use obelysk_model::WeightSource;
use obelysk_model::infer::int16::score::{self, GivenCompletion, Measured, ScoreError};
use obelysk_model::infer::products::Repeated;
use obelysk_net::error::TransportError;
use obelysk_net::service::ServiceError;
use obelysk_net::service::generate::Prompt;
use obelysk_protocol::circuit::lists::SequenceLists;
use obelysk_response::schema::{Constraint, SchemaError};
use std::sync::Arc;
use tokio::sync::Semaphore;

/// Each local pass uses all cores and holds its own KV cache, so more at a time would only cost
/// memory.
static CLIENT_PASSES: Semaphore = Semaphore::const_new(2);

/// The reason why answers were not measured.
#[derive(Debug, thiserror::Error)]
enum MeasureError {
    #[error(transparent)]
    Score(#[from] ScoreError),
    #[error(transparent)]
    Cluster(#[from] ServiceError),
    #[error(transparent)]
    Schema(#[from] SchemaError),
}

/// Measures an answer for a waiting client.
pub(crate) async fn for_client(
    model: &Arc<Model>,
    given: GivenCompletion,
) -> Result<Measured, ApiError> {
    if let Some(cluster) = cluster_of(model) {
        return match on_cluster(model, cluster, &[given], false).await {
            Ok(mut measured) => measured.pop().ok_or_else(|| ApiError::internal("no score")),
            Err(MeasureError::Cluster(error)) => Err(unavailable(&error)),
            Err(error) => Err(ApiError::internal(error)),
        };
    }
    let model = model.clone();
    let _pass = CLIENT_PASSES.acquire().await.map_err(ApiError::internal)?;
    tokio::task::spawn_blocking(move || locally(&model, &given, false))
        .await
        .map_err(ApiError::internal)?
        .map_err(ApiError::internal)
}

/// Measures the answers of one proof. This blocks, and must be called outside a runtime.
pub fn for_proof(model: &Model, given: &[GivenCompletion]) -> Result<Vec<Measured>, ProveError> {
    // An upstream's answer has not run here, so a cached product would be another user's.
    let is_repeat = model.upstream().is_none();
    let outcome = match cluster_of(model) {
        // A proving thread can outlive the server's runtime, so it uses its own.
        Some(cluster) => tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(|error| ProveError::Away(error.to_string()))?
            .block_on(on_cluster(model, cluster, given, is_repeat)),
        None => given
            .iter()
            .map(|given| Ok(locally(model, given, is_repeat)?))
            .collect(),
    };
    outcome.map_err(|error| prove_error(&error))
}

/// Like [`for_proof`], for answers with a constraint. The model runs only if their proof states more
/// than masks.
pub(crate) fn for_constrained_proof(
    model: &Model,
    constraint: &Constraint,
    given: Vec<GivenCompletion>,
) -> Result<Vec<Measured>, ProveError> {
    let add_masks = |given| with_masks(model, constraint, given);
    let masked: Result<Vec<_>, _> = given.into_iter().map(add_masks).collect();
    let masked = masked.map_err(|error| prove_error(&error.into()))?;
    if !masked.iter().all(|given| given.decoding().is_plain()) {
        return for_proof(model, &masked);
    }
    let descriptor = &model.about.registered.descriptor;
    let measure = |given| Measured::from_lists(descriptor, given, SequenceLists::default());
    let outcome: Result<_, _> = masked.iter().map(measure).collect();
    outcome.map_err(|error| prove_error(&error.into()))
}

/// Gives an answer the masks of its constraint. This can block for a moment.
pub fn with_masks(
    model: &Model,
    constraint: &Constraint,
    given: GivenCompletion,
) -> Result<GivenCompletion, SchemaError> {
    let completion = given.ids().split_off(given.sequence().prompt as usize);
    Ok(given.masked(constraint.masks(&model.vocabulary()?, &completion)?))
}

/// Decides whether an error counts as a failed attempt at a proof.
fn prove_error(error: &MeasureError) -> ProveError {
    use ServiceError::{OverQuota, Transport, Unavailable};
    let reason = error.to_string();
    match error {
        MeasureError::Cluster(Transport(TransportError::Refused { retry: false, .. })) => {
            ProveError::Failed(reason)
        }
        // The cluster is unreachable, busy or without nodes, or a quota is used up, which is no fault
        // of the answers.
        MeasureError::Cluster(Transport(_) | Unavailable(_) | OverQuota(_)) => {
            ProveError::Away(reason)
        }
        _ => ProveError::Failed(reason),
    }
}

fn cluster_of(model: &Model) -> Option<&ClusterCompleter> {
    model.completer.as_ref().and_then(Completer::cluster)
}

/// Measures an answer here. With `is_repeat`, it reuses the matrix products of its generation.
fn locally(
    model: &Model,
    given: &GivenCompletion,
    is_repeat: bool,
) -> Result<Measured, ScoreError> {
    let weights: &dyn WeightSource = &*model.about.weights;
    let descriptor = &model.about.registered.descriptor;
    if is_repeat {
        score::measure(descriptor, &Repeated::new(&weights), given)
    } else {
        score::measure(descriptor, weights, given)
    }
}

async fn on_cluster(
    model: &Model,
    cluster: &ClusterCompleter,
    given: &[GivenCompletion],
    is_repeat: bool,
) -> Result<Vec<Measured>, MeasureError> {
    let descriptor = &model.about.registered.descriptor;
    let mut texts = Vec::new();
    for given in given {
        given.check(descriptor)?;
        texts.push(Prompt::to_score(
            &given.ids(),
            given.sequence(),
            given.decoding(),
            given.masks(),
            is_repeat,
        ));
    }
    let results = cluster.score(&texts).await?;
    let mut measured = Vec::new();
    for (given, lists) in given.iter().zip(results) {
        let lists = lists.map_err(|token| ScoreError::TooFar(token.index()))?;
        measured.push(Measured::from_lists(descriptor, given, lists)?);
    }
    Ok(measured)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn permanent_refusals_count_as_failures_and_outages_do_not() {
        let fails =
            |error: ServiceError| matches!(prove_error(&error.into()), ProveError::Failed(_));
        assert!(fails(ServiceError::refused("too many tokens")));
        assert!(fails(ServiceError::Unsupported("score/1".to_owned())));
        assert!(!fails(ServiceError::Unavailable("no nodes".to_owned())));
        assert!(!fails(ServiceError::OverQuota("no tokens".to_owned())));
        assert!(!fails(TransportError::Timeout(30).into()));
    }
}
