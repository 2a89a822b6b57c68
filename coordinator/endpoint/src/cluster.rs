//! Generates and scores completions on a cluster's nodes, for models whose weights are not on this
//! machine.

use crate::engine::{CompletionRequest, Event, Events, Finish, Token};
use crate::error::ApiError;
use axum::http::StatusCode;
use obelysk_net::identity::Id;
use obelysk_net::service::generate::{self, DraftSource, Prompt, Request, Update};
use obelysk_net::service::masks::MaskSource;
use obelysk_net::service::score::{self, TooFar};
use obelysk_net::service::{Dialer, ServiceError, catalog};
use obelysk_protocol::circuit::lists::SequenceLists;
use obelysk_protocol::transcript::Digest;
use std::sync::Arc;
use tokio::sync::Semaphore;

/// A cluster, and the models that generate on its nodes.
pub struct ClusterGeneration {
    dialer: Dialer,
    models: Vec<Digest>,
    draft: DraftSource,
}

impl ClusterGeneration {
    /// Routes generation for the models with these ids to the cluster that `dialer` connects to.
    /// Their weights are never read locally.
    #[must_use]
    pub const fn new(dialer: Dialer, models: Vec<Digest>) -> Self {
        Self {
            dialer,
            models,
            draft: DraftSource::Prompt,
        }
    }

    /// Selects the drafts for speculative decoding.
    #[must_use]
    pub fn with_draft(self, draft: DraftSource) -> Self {
        Self { draft, ..self }
    }

    /// Returns a completer if the model generates on the cluster. It runs at most `max_running`
    /// completions at a time.
    pub(crate) fn completer(&self, model: Digest, max_running: usize) -> Option<ClusterCompleter> {
        self.models.contains(&model).then(|| ClusterCompleter {
            dialer: self.dialer.clone(),
            model,
            draft: self.draft.clone(),
            slots: Arc::new(Semaphore::new(max_running.min(Semaphore::MAX_PERMITS))),
        })
    }
}

/// Generates one model's completions on a cluster, with one connection per completion.
#[derive(Clone)]
pub(crate) struct ClusterCompleter {
    dialer: Dialer,
    model: Digest,
    draft: DraftSource,
    slots: Arc<Semaphore>,
}

/// Returns the error for a client whose request the cluster did not serve.
pub(crate) fn unavailable(cause: &ServiceError) -> ApiError {
    let (status, code) = match cause {
        ServiceError::OverQuota(_) => (StatusCode::TOO_MANY_REQUESTS, "insufficient_quota"),
        _ => (StatusCode::SERVICE_UNAVAILABLE, "cluster_unavailable"),
    };
    ApiError::new(status, code, cause.to_string())
}

/// Checks that a coordinator leads and accepts this client.
pub(crate) async fn probe(mut dialer: Dialer) -> Result<(), ServiceError> {
    dialer.open(catalog::SERVICE).await?.close().await;
    Ok(())
}

impl ClusterCompleter {
    pub(crate) async fn probe(&self) -> Result<(), ServiceError> {
        probe(self.dialer.clone()).await
    }

    /// Returns the token lists of given texts.
    pub(crate) async fn score(
        &self,
        texts: &[Prompt],
    ) -> Result<Vec<Result<SequenceLists, TooFar>>, ServiceError> {
        let mut log_status = |update: &Update| {
            if let Update::Status(status) = update {
                tracing::warn!(status, "scoring is waiting for the cluster");
            }
        };
        score::score(&mut self.dialer.clone(), self.model, texts, &mut log_status).await
    }

    /// Sends a completion's events, or the error that ended it. Dropping their receiver cancels the
    /// completion.
    pub(crate) fn complete(
        &self,
        request: CompletionRequest,
        masks: Option<MaskSource>,
        events: Events,
    ) {
        let (max_tokens, end_tokens) = (request.max_tokens.max(1), request.end_tokens);
        let mut prompt = Prompt::with_decoding(request.prompt, max_tokens, &request.decoding);
        prompt.cache_scope = request.cache_scope.map(Id);
        let Self {
            mut dialer,
            model,
            draft,
            slots,
        } = self.clone();
        tokio::spawn(async move {
            let mut request = Request::new(model, vec![prompt], end_tokens.clone());
            request.draft = draft;
            let mut forward = |update: &Update| match update {
                &Update::Token {
                    id, last, notes, ..
                } => {
                    if notes.out_of_range {
                        let _ = events.send(Ok(Event::OutOfRange));
                    }
                    if notes.listed > 0 {
                        let _ = events.send(Ok(Event::Listed(notes.listed)));
                    }
                    if notes.wrapped {
                        // Nothing is read after an error.
                        let _ = events.send(Err(ApiError::wraparound()));
                    }
                    let end = if end_tokens.contains(&id) {
                        Some(Finish::Stop)
                    } else {
                        last.then_some(Finish::Length)
                    };
                    let _ = events.send(Ok(Event::Token(Token { id, end })));
                }
                &Update::Cached { tokens, .. } => _ = events.send(Ok(Event::Cached(tokens))),
                Update::Status(status) => {
                    tracing::warn!(status, "a request is waiting for the cluster")
                }
                _ => {}
            };
            let generated = async {
                let _slot = slots.acquire().await;
                match masks {
                    Some(mut masks) => {
                        generate::generate_masked(
                            &mut dialer,
                            &mut request,
                            &mut masks,
                            &mut forward,
                        )
                        .await
                    }
                    None => generate::generate(&mut dialer, &mut request, &mut forward).await,
                }
            };
            tokio::select! {
                outcome = generated => {
                    // Nothing is read after a last token, and only masks end a completion without one.
                    let end = outcome.map(|()| Event::MasksEnded);
                    let _ = events.send(end.map_err(|cause| unavailable(&cause)));
                }
                () = events.closed() => {}
            }
        });
    }
}
