//! Takes one request from the server's first token to the verdict.

use crate::error::{ClientError, TurnError};
use crate::guard::has_content_type;
use crate::prepare::Prepared;
use crate::proxy::Proxy;
use crate::reply::replace_call_ids;
use crate::stream::{Piece, ReceivedStream};
use crate::verify::Verification;
use obelysk_response::reply::Kind;
use obelysk_response::verify::{VerifiedResponse, printable};
use reqwest::Method;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};
use tokio::time::{Instant, timeout_at};

/// A step of a turn that concerns its client.
pub enum Update {
    /// The server has begun to answer.
    Started,
    Text(Vec<Piece>),
    Verified(Box<VerifiedResponse>, Box<ReceivedStream>),
    Failed(ClientError),
}

/// One request in progress.
pub struct Turn {
    pub proxy: Arc<Proxy>,
    /// Its number in the lines for the user.
    pub number: u64,
    pub prepared: Arc<Prepared>,
    pub _slot: OwnedSemaphorePermit,
}

impl Turn {
    /// Runs the turn, whose last update is its outcome. Dropping the future cancels it.
    pub async fn run(self, updates: mpsc::Sender<Update>) {
        let mut stream = ReceivedStream::new(&self.prepared);
        let interruption = self.receive(&mut stream, &updates).await.err();
        let (waiter, _waiting) = oneshot::channel();
        // This thread also acts on a rejection, so that none is lost if the client has just left.
        let conclude = move || match self.conclude(&stream, interruption, waiter) {
            Ok(verified) => Update::Verified(Box::new(verified), Box::new(stream)),
            Err(error) => Update::Failed(self.proxy.fail(self.number, error)),
        };
        let outcome = tokio::task::spawn_blocking(conclude).await;
        let outcome = outcome.unwrap_or_else(|error| Update::Failed(ClientError::internal(error)));
        let _ = updates.send(outcome).await;
    }

    async fn receive(
        &self,
        stream: &mut ReceivedStream,
        updates: &mpsc::Sender<Update>,
    ) -> Result<(), TurnError> {
        let Proxy { upstream, args, .. } = &*self.proxy;
        let path = match self.prepared.request.kind {
            Kind::Chat => "chat/completions",
            _ => "completions",
        };
        let tokens = self.prepared.prompt_tokens();
        (self.proxy).progress(self.number, &format!("sending a prompt of {tokens} tokens"));
        let timed_out = |_| ClientError::timeout(args.timeout);
        let mut deadline = Instant::now() + args.idle_timeout();
        let request = upstream.send(Method::POST, path, self.prepared.body.clone());
        let mut response = timeout_at(deadline, request).await.map_err(timed_out)??;
        if !has_content_type(response.headers(), "text/event-stream") {
            let text = "the server's response is not the requested stream in UTF-8";
            return Err(ClientError::upstream("unexpected_response", text).into());
        }
        // The receiver outlives this future.
        let _ = updates.send(Update::Started).await;
        let mut unwritten_mark = self.prepared.mark.as_ref();
        while !stream.is_done {
            let bytes = timeout_at(deadline, response.chunk()).await;
            let bytes = (bytes.map_err(timed_out)?).map_err(|error| upstream.lost(&error))?;
            let bytes = bytes.ok_or_else(|| {
                let text = "the server's stream ended before its answer";
                ClientError::upstream("upstream_interrupted", text).retryable()
            })?;
            let chunk_count = stream.chunk_count;
            let pieces = stream.push(&bytes, upstream)?;
            if !pieces.is_empty() {
                if let Some(mark) = unwritten_mark.take() {
                    self.proxy.unproved.mark(mark)?;
                }
                let _ = updates.send(Update::Text(pieces)).await;
            }
            // A server could send keep-alives for ever, but the number of its chunks is limited.
            if stream.chunk_count > chunk_count {
                deadline = Instant::now() + args.idle_timeout();
            }
        }
        (self.proxy).progress(self.number, "answered, waiting for the proof");
        Ok(())
    }

    fn conclude(
        &self,
        stream: &ReceivedStream,
        interruption: Option<TurnError>,
        waiter: oneshot::Sender<()>,
    ) -> Result<VerifiedResponse, TurnError> {
        let Self {
            proxy, prepared, ..
        } = self;
        let started = Instant::now();
        let verification = Verification::new(proxy, self.number, prepared, stream, waiter);
        let mut verified = verification.run(interruption)?;
        proxy.unproved.record(&verified, prepared.mark.as_ref())?;
        if proxy.model.offer.level.is_none() {
            replace_call_ids(&mut verified, prepared);
        }
        for (code, text) in verified.warning_codes.iter().zip(&verified.warnings) {
            proxy.notice(format!("allowed by --allow {code}: {text}"));
        }
        let seconds = started.elapsed().as_secs_f64();
        if let Some(reason) = &verified.not_compressed {
            let reason = proxy.upstream.without_key(reason);
            proxy.notice(format!("a proof is not compressed: {reason}"));
        }
        let text = format!("verified in {seconds:.1} s: {}", describe(&verified));
        proxy.progress(self.number, &text);
        Ok(verified)
    }
}

fn describe(verified: &VerifiedResponse) -> String {
    let choices = || verified.choices.iter();
    let tokens: usize = choices().map(|choice| choice.completion_tokens).sum();
    let mut text = format!("{tokens} tokens");
    let calls = choices().flat_map(|choice| &choice.message.tool_calls);
    let names: Vec<_> = calls.map(|call| call.name.as_str()).collect();
    if !names.is_empty() {
        text += &format!(", calling {}", printable(&names.join(", ")));
    }
    if let Some(derivation) = choices().find_map(|choice| choice.derivation) {
        text += &format!(", compressed with derivation {derivation}");
    }
    let inherited: usize = choices().map(|choice| choice.inherited_tokens).sum();
    let prompts: usize = choices().map(|choice| choice.prompt_tokens).sum();
    let new = (prompts + tokens).saturating_sub(inherited);
    format!("{text} (new_tokens={new} inherited_tokens={inherited})")
}
