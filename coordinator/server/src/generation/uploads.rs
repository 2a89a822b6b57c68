//! Requests an [export](super::export) for a job, and receives the states that stages upload.

use std::sync::{Arc, PoisonError};

use obelysk_coordinator_core::{JobId, NodeId};
use obelysk_net::error::TransportError;
use obelysk_net::service::generate::Prompt;
use obelysk_net::service::stages::Upload;
use obelysk_net::service::{self, ServiceError};
use obelysk_net::transport::quinn::{RecvStream, SendStream};
use obelysk_protocol::circuit::padded::{announced_class, unpadded};
use obelysk_protocol::circuit::short_block::ShortBlock;
use obelysk_protocol::circuit::{PublicInput, TokenBlocks};
use obelysk_wire::BlobRef;
use tokio::sync::{mpsc, oneshot};

use super::events::Event;
use super::export::{
    CachedState, ExportRequest, UploadedResult, consistent_prefix, upload_timeout,
};
use super::fairness::Account;
use super::ids::ModelId;
use super::rerun::{Rerun, StatedMasks};
use super::timeouts::Timeouts;
use crate::accounts::Owner;
use crate::commands::ForwardResults;
use crate::model_format::layer_groups;
use crate::shared::Shared;

/// Number of cached states whose nodes are remembered: 64 jobs in progress, of 128 groups each.
const MAX_CACHED_STATES: usize = 8192;

/// Returns the first forward results of a job that is about to open, each with the node that
/// produced it. Returns none if
/// the current stages did not generate the job's texts for its owner.
pub(crate) async fn forward_results(
    shared: &Arc<Shared>,
    _owner: crate::accounts::Owner,
    job: JobId,
    model: ModelId,
    spec: &[u8],
) -> ForwardResults {
    let Some(input) = shared.checker.public_input(&model, spec) else {
        return ForwardResults::default();
    };
    let Some(owner) = shared.accounts.owner_of(job) else {
        return ForwardResults::default();
    };
    let Ok(claimed) = unpadded(&input) else {
        return ForwardResults::default();
    };
    let rerun = Rerun {
        shared: shared.clone(),
        origin: format!("job {job}"),
        model,
        owner,
        texts: texts(&claimed),
        masks: StatedMasks::of_job(shared, &claimed),
    };
    let on_failure = Some(rerun.prepare().await);
    let registered = shared.checker.registration(&model);
    let has_groups = registered.as_deref().and_then(layer_groups).is_some();
    // With hidden weights, a forward result also has a salt from the job's permit.
    let has_states =
        has_groups && registered.is_some_and(|registered| !registered.has_hidden_weights());
    // No stage has computed the filler of a padded statement.
    let mut exported = if has_states && announced_class(&input).is_none() {
        export(shared, job, owner, model, &input).await
    } else {
        ForwardResults::default()
    };
    exported.on_failure = on_failure;
    let mut cached = shared
        .generation
        .cached_states
        .lock()
        .unwrap_or_else(PoisonError::into_inner);
    for &(node, blob) in exported.results.iter().filter(|(_, blob)| blob.length > 0) {
        cached.push_front(CachedState { model, node, blob });
    }
    cached.truncate(MAX_CACHED_STATES);
    exported
}

/// Returns the prompts of a job with their completions.
fn texts(input: &PublicInput) -> Vec<Prompt> {
    // `input.ids` holds each sequence's prompt followed by its completion, and `sequence.prompt`
    // and `sequence.completion` are their lengths.
    let mut ids = input.ids.iter().copied();
    let mut texts = Vec::new();
    for sequence in &input.sequences {
        let prompt = ids.by_ref().take(sequence.prompt as usize).collect();
        let mut text = Prompt::new(prompt, sequence.completion as usize, sequence.sampling);
        text.completion = ids.by_ref().take(sequence.completion as usize).collect();
        texts.push(text);
    }
    texts
}

/// Asks the stages for the hidden states of a job's texts.
async fn export(
    shared: &Shared,
    job: JobId,
    owner: Owner,
    model: ModelId,
    input: &PublicInput,
) -> ForwardResults {
    let weight = shared.accounts.limits(owner).weight;
    let tokens = input.tokens();
    let registered = shared.checker.registration(&model);
    let short_block = registered.and_then(|registered| registered.short_block(tokens));
    let proved_rows =
        short_block.map_or(TokenBlocks::blocks(tokens).rows(), ShortBlock::proved_rows);
    let padding_rows = proved_rows - tokens;
    let (results, mut receiver) = mpsc::unbounded_channel();
    shared
        .generation
        .send(Event::Export {
            model,
            account: Account { owner, weight },
            request: ExportRequest {
                job,
                texts: texts(input),
                padding_rows,
                results,
            },
        })
        .await;
    let mut uploads = Vec::new();
    while let Some(upload) = receiver.recv().await {
        uploads.push(upload);
    }
    // A statement's output is its token lists, which the client supplies.
    let is_text_attributed =
        input.output.is_empty() && uploads.iter().any(|upload| upload.is_own_text);
    ForwardResults {
        results: consistent_prefix(uploads),
        is_text_attributed,
        on_failure: None,
    }
}

/// Makes a stage upload a state that it has cached, for a job. Returns whether it is then in the
/// store, which it is not if the stage has left or evicted it.
pub(crate) async fn fetch_state(shared: &Shared, job: JobId, blob: BlobRef) -> bool {
    let state = shared
        .generation
        .cached_states
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .iter()
        .find(|state| state.blob == blob)
        .copied();
    let Some(state) = state else { return false };
    let (results, mut receiver) = mpsc::unbounded_channel();
    let request = ExportRequest {
        job,
        texts: Vec::new(),
        padding_rows: 0,
        results,
    };
    shared
        .generation
        .send(Event::Fetch { state, request })
        .await;
    receiver
        .recv()
        .await
        .is_some_and(|upload| upload.output == blob)
}

/// Receives one forward result from a node.
pub(crate) async fn serve_upload(
    shared: &Arc<Shared>,
    node: NodeId,
    send: &mut SendStream,
    recv: &mut RecvStream,
) -> Result<(), ServiceError> {
    let stall = Timeouts::from_config(&shared.config).stall;
    service::accept(send).await?;
    let header = tokio::time::timeout(stall, service::receive_header(recv)).await;
    let header = header.map_err(|_| TransportError::Timeout(stall.as_secs()))??;
    let Some((
        Upload::HiddenState {
            model,
            export,
            segment,
            input,
            output,
        },
        length,
    )) = header
    else {
        return Ok(());
    };
    let (reply, claim) = oneshot::channel();
    shared
        .generation
        .send(Event::ClaimUpload {
            model: model.0,
            export,
            node,
            segment,
            reply,
        })
        .await;
    let claim = claim
        .await
        .ok()
        .flatten()
        .filter(|claim| claim.length == length);
    let claim = claim.ok_or_else(|| ServiceError::refused("this upload is not expected"))?;
    let output = BlobRef {
        digest: output.0,
        length,
    };
    let store = async {
        let reservation = shared
            .store
            .reserve_memory(output)
            .await
            .map_err(|error| ServiceError::refused(error.to_string()))?;
        let bytes = service::receive_payload(recv, length).await?;
        let checked =
            tokio::task::spawn_blocking(move || (BlobRef::of(&bytes) == output).then_some(bytes))
                .await;
        let bytes = checked.ok().flatten().ok_or(TransportError::BlobDamaged)?;
        shared
            .store
            .save(claim.job, output, bytes, reservation)
            .await
            .map_err(|error| ServiceError::refused(error.to_string()))
    };
    let timeout = upload_timeout(length, stall);
    tokio::time::timeout(timeout, store)
        .await
        .map_err(|_| TransportError::Timeout(timeout.as_secs()))??;
    // The collector keeps its receiver open until this grant is dropped.
    let _ = claim.results.send(UploadedResult {
        segment,
        node,
        input_digest: input.0,
        output,
        is_own_text: false,
    });
    Ok(())
}
