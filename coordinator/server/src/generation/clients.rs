//! Serves the streams on which clients request generation or scoring, and administrators query the
//! placement of layers.

use std::sync::Arc;
use std::time::Duration;

use obelysk_net::error::TransportError;
use obelysk_net::identity::{Id, NodeKeyId};
use obelysk_net::service::generate::{DraftSource, Prompt, Request, Update};
use obelysk_net::service::score::{MAX_REQUEST_TOKENS, ScoredTokens, request_tokens};
use obelysk_net::service::{self, ServiceError};
use obelysk_net::transport::quinn::{RecvStream, SendStream};
use obelysk_net::watch::WatchExt as _;
use obelysk_protocol::circuit::decoding::DecodingError;
use obelysk_protocol::circuit::descriptor::{Descriptor, MAX_SEQUENCES};
use obelysk_protocol::circuit::lists::{self, ListsError, MAX_FULL_TOP_K};
use tokio::sync::{mpsc, oneshot};

use super::billing::TokenMeter;
use super::drafts::Source;
use super::events::Event;
use super::fairness::Account;
use super::masks::{MaskError, MaskReader};
use super::requests::Client;
use super::rerun::Rerun;
use super::rerun::draws::DrawCheck;
use super::shape::{ModelShape, PromptError};
use super::stage_stream::shape_of;
use crate::accounts::{MODEL_NOT_ALLOWED, Owner};
use crate::admin;
use crate::commands::SchedulerGate;
use crate::shared::Shared;

/// Time for a client to send its request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of end tokens in a request. A model has a handful, and `stop_token_ids` up to 1,024.
const MAX_END_TOKENS: usize = 2048;

/// Serves one request. If this coordinator loses leadership, the stream ends without a
/// final message, so that the client retries.
pub(crate) async fn serve_generate(
    shared: &Arc<Shared>,
    owner: Owner,
    send: &mut SendStream,
    recv: &mut RecvStream,
) -> Result<(), ServiceError> {
    service::accept(send).await?;
    // The 0 is the largest payload allowed after the request's header.
    let request = tokio::time::timeout(REQUEST_TIMEOUT, service::receive::<Request>(recv, 0)).await;
    let Some((request, _)) =
        request.map_err(|_| TransportError::Timeout(REQUEST_TIMEOUT.as_secs()))??
    else {
        return Ok(());
    };
    let may_use = |model| shared.accounts.may_use(owner, &shared.models, model);
    if !may_use(request.model.0) {
        return service::send(send, &Update::Failed(MODEL_NOT_ALLOWED.to_owned()), &[]).await;
    }
    if let DraftSource::Model(name) = &request.draft
        && !shared.models.find(name).is_ok_and(may_use)
    {
        let refusal = Update::Failed(RequestError::DraftModel.to_string());
        return service::send(send, &refusal, &[]).await;
    }
    if let Err(error) = shared.accounts.check_quota(owner) {
        let refusal = Update::OverQuota(error.to_string());
        return service::send(send, &refusal, &[]).await;
    }
    shared
        .models
        .load_registration(&shared.checker, request.model.0)
        .await
        .map_err(|error| TransportError::Lost(error.to_string()))?;
    let shape = match validate_request(shared, &request) {
        Ok(shape) => shape,
        Err(error) => return service::send(send, &Update::Failed(error.to_string()), &[]).await,
    };
    let draft = match draft_source(shared, &request.draft).await {
        Ok(draft) => draft,
        Err(error) => return service::send(send, &Update::Failed(error.to_string()), &[]).await,
    };
    let is_scoring = request.prompts.iter().any(|text| text.scoring.is_some());
    let mut mask_reader = MaskReader::new(&request.prompts, shape.vocab_size);
    let mut draw_checks = draw_checks(shared, &request);
    let (updates, mut receiver) = mpsc::unbounded_channel();
    let own_channel = updates.downgrade();
    let billed_texts = &shared.generation.billed_texts;
    let mut meter = TokenMeter::new(billed_texts, owner, &request);
    let weight = shared.accounts.limits(owner).weight;
    let client = Client {
        account: Account { owner, weight },
        updates,
        end_tokens: request.end_tokens,
        draft,
    };
    shared
        .generation
        .send(Event::Generate {
            model: request.model.0,
            shape,
            client,
            prompts: request.prompts,
        })
        .await;
    let mut demand = shared.supply.begin_generation(request.model.0);
    let mut gate = shared.gate.clone();
    loop {
        if let Some(reader) = &mut mask_reader {
            let masks = match reader.read(recv).await {
                Ok(masks) => masks,
                Err(MaskError::Ended) => return Ok(()),
                Err(MaskError::Service(error)) => return Err(error),
                Err(error @ MaskError::Forbidden(_)) => {
                    return service::send(send, &Update::Failed(error.to_string()), &[]).await;
                }
            };
            (draw_checks.iter_mut().flatten()).for_each(|check| check.add_masks(&masks));
            if let Some(client) = own_channel.upgrade().filter(|_| !masks.is_empty()) {
                let event = Event::Masks {
                    model: request.model.0,
                    client,
                    masks,
                };
                shared.generation.send(event).await;
            }
        }
        let update = tokio::select! {
            update = receiver.recv() => update,
            update = demand.next_update(&shared.models) => Some(update),
            _ = send.stopped() => None,
            _ = gate.wait_until(|gate| matches!(gate, SchedulerGate::Closed(_))) => None,
        };
        let mut update = match update.map(|update| demand.explain(update)) {
            // Only scoring is worth another attempt.
            Some(Update::Unavailable(reason)) if !is_scoring => Update::Failed(reason),
            Some(update) => update,
            None => return Ok(()),
        };
        if let Some(usage) = meter.count(&update) {
            shared.accounts.charge(owner, Some(request.model.0), &usage);
        }
        let mut payload = Vec::new();
        if let Update::Scored { prompt, part } = &mut update {
            if let Some(Some(check)) = draw_checks.get_mut(*prompt)
                && let Some(draw) = check.observe(part)
            {
                Rerun::start(shared, request.model.0, owner, draw);
            }
            ScoredTokens::append_payload(std::slice::from_mut(part), &mut payload);
        }
        service::send(send, &update, &payload).await?;
        if let Some(reader) = &mut mask_reader {
            reader.advance(&update);
        }
        if matches!(update, Update::Failed(_) | Update::Unavailable(_)) {
            return Ok(());
        }
    }
}

/// Returns the check of each prompt that needs one.
fn draw_checks(shared: &Shared, request: &Request) -> Vec<Option<DrawCheck>> {
    let registered = shared.checker.registration(&request.model.0);
    let model = registered.as_ref().and_then(|it| it.descriptor.int16());
    let check = |text: &Prompt| DrawCheck::new(model?, text);
    request.prompts.iter().map(check).collect()
}

/// The reason why a request is refused.
#[derive(Debug, thiserror::Error)]
enum RequestError {
    #[error("the coordinator does not know model {0}; push it with `obelysk model push`")]
    UnknownModel(Id<32>),
    #[error(
        "only 16-bit decoders with public weights can generate on a cluster's nodes; generate on \
         the machine that has the weights"
    )]
    CannotGenerate,
    #[error(
        "the draft model must be an int16 decoder with public weights that the cluster has; push it with `obelysk model push`, or remove --draft"
    )]
    DraftModel,
    #[error("a request has at most {MAX_SEQUENCES} prompts and {MAX_END_TOKENS} end tokens")]
    TooLarge,
    #[error("a request with masks has one prompt, which states its decoding if it is scored")]
    Masks,
    #[error(transparent)]
    Prompt(#[from] PromptError),
    #[error(
        "a request scores at most {MAX_REQUEST_TOKENS} tokens, and lists {MAX_FULL_TOP_K} for each"
    )]
    TooManyScored,
    #[error(transparent)]
    Decoding(#[from] DecodingError),
    #[error(transparent)]
    Lists(#[from] ListsError),
}

async fn draft_source(shared: &Shared, source: &DraftSource) -> Result<Source, RequestError> {
    let name = match source {
        DraftSource::Model(name) => name,
        DraftSource::None => return Ok(Source::None),
        _ => return Ok(Source::Prompt),
    };
    let model = shared
        .models
        .find(name)
        .map_err(|_| RequestError::DraftModel)?;
    if shared
        .models
        .load_registration(&shared.checker, model)
        .await
        .is_err()
    {
        // The store is unreachable, which need not stop the request.
        return Ok(Source::Prompt);
    }
    let shape = shape_of(shared, &Id(model)).filter(|shape| shape.can_generate);
    shape
        .map(|_| Source::Model(model))
        .ok_or(RequestError::DraftModel)
}

/// Validates a request. Returns its model's shape, or the reason for refusing it.
fn validate_request(shared: &Shared, request: &Request) -> Result<ModelShape, RequestError> {
    let registered = shared.checker.registration(&request.model.0);
    let registered = registered.ok_or(RequestError::UnknownModel(request.model))?;
    let shape = shape_of(shared, &request.model).filter(|shape| shape.can_generate);
    let shape = shape.ok_or(RequestError::CannotGenerate)?;
    if request.prompts.len() > MAX_SEQUENCES || request.end_tokens.len() > MAX_END_TOKENS {
        return Err(RequestError::TooLarge);
    }
    request
        .prompts
        .iter()
        .filter(|prompt| !prompt.finished)
        .try_for_each(|prompt| shape.check(prompt))?;
    if let Some(prompt) = request.prompts.iter().find(|prompt| prompt.is_masked)
        && (request.prompts.len() > 1
            || (prompt.scoring.is_some() && prompt.decoding_words.is_none()))
    {
        return Err(RequestError::Masks);
    }
    validate_decodings(&registered.descriptor, &request.prompts)?;
    Ok(shape)
}

/// Refuses options with which the last stage would fail or return invalid lists, and be blamed.
fn validate_decodings(descriptor: &Descriptor, prompts: &[Prompt]) -> Result<(), RequestError> {
    let mut tokens = 0;
    for text in prompts.iter().filter(|text| !text.finished) {
        let decoding = text.decoding()?;
        decoding.check(descriptor)?;
        if text.scoring.is_none() {
            continue;
        }
        lists::check_descriptor(descriptor)?;
        tokens += request_tokens(text);
        if tokens > MAX_REQUEST_TOKENS || decoding.top_logprobs() > Some(MAX_FULL_TOP_K) {
            return Err(RequestError::TooManyScored);
        }
    }
    Ok(())
}

/// Answers each query of an administrator with the segments of every model that each node holds.
pub(crate) async fn serve_placement(
    shared: &Shared,
    key: NodeKeyId,
    send: &mut SendStream,
    recv: &mut RecvStream,
) -> Result<(), ServiceError> {
    service::accept(send).await?;
    while service::receive::<()>(recv, 0).await?.is_some()
        && admin::is_admin(shared, key)
        && shared.scheduler_queue().await.is_ok()
    {
        // A share describes the segments of one model that are assigned to one node.
        let (reply, shares) = oneshot::channel();
        shared.generation.send(Event::Shares(reply)).await;
        let mut shares = shares.await.unwrap_or_default();
        let names = shared.models.names();
        for share in &mut shares {
            share.model_name = share.model.and_then(|model| names.get(&model.0).cloned());
        }
        service::send(send, &shares, &[]).await?;
    }
    Ok(())
}
