//! Takes one request from the server's first token to the verdict.

use crate::error::{ClientError, TurnError};
use crate::guard::has_content_type;
use crate::prepare::Prepared;
use crate::proxy::Proxy;
use crate::reply::replace_call_ids;
use crate::sample::Demand;
use crate::stream::{Piece, ReceivedStream};
use crate::verdict::Verdict;
use crate::verify::Verification;
use obelysk_response::receipt::SIGNED_STREAM_QUERY;
use obelysk_response::reply::Kind;
use reqwest::Method;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};
use tokio::time::{Instant, timeout_at};

/// A step of a turn that concerns its client.
pub enum Update {
    /// The server has begun to answer.
    Started,
    Text(Vec<Piece>),
    Accepted(Box<Verdict>, Box<ReceivedStream>),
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
            Ok(verdict) => Update::Accepted(Box::new(verdict), Box::new(stream)),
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
        let mut path = match self.prepared.request.kind {
            Kind::Chat => "chat/completions".to_owned(),
            _ => "completions".to_owned(),
        };
        if self.proxy.evidence.is_some() && self.proxy.model.offer.signs_streams {
            path = format!("{path}?{SIGNED_STREAM_QUERY}");
        }
        let tokens = self.prepared.prompt_tokens();
        let mut text = format!("sending a prompt of {tokens} tokens");
        if let [prompt] = &self.prepared.prompts[..]
            && let Some(difference) = self.proxy.prompts.add(self.number, &prompt.ids)
        {
            text += &format!(", {difference}");
        }
        self.proxy.progress(self.number, &text);
        let timed_out = |_| ClientError::timeout(args.timeout);
        let mut deadline = Instant::now() + args.idle_timeout();
        let request = upstream.send(Method::POST, &path, self.prepared.body.clone());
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
        if self.proxy.sample.is_none() {
            (self.proxy).progress(self.number, "answered, waiting for the proof");
        }
        Ok(())
    }

    fn conclude(
        &self,
        stream: &ReceivedStream,
        interruption: Option<TurnError>,
        waiter: oneshot::Sender<()>,
    ) -> Result<Verdict, TurnError> {
        let Self {
            proxy, prepared, ..
        } = self;
        let started = Instant::now();
        let exchange = prepared.exchange(&stream.bytes);
        let verification = Verification::new(proxy, self.number, &exchange, waiter);
        let mut verdict = verification.run_turn(prepared, stream, interruption)?;
        let mut outcome = "signed".to_owned();
        if verdict.is_proved() {
            outcome = format!("verified in {:.1} s", started.elapsed().as_secs_f64());
        }
        if let Some(sample) = &proxy.sample {
            let drawn = sample.add_turn(self.number, prepared, &exchange, &verdict);
            let unwritable =
                |error| ClientError::internal(format!("it cannot store the sample: {error}"));
            if let Some(name) = drawn.map_err(unwritable)? {
                outcome += ", and drawn for a proof";
                let demand = Demand {
                    proxy: proxy.clone(),
                    sample: sample.clone(),
                    number: self.number,
                    name,
                };
                tokio::spawn(demand.pursue());
            }
        }
        proxy.unproved.record(&verdict, prepared.mark.as_ref())?;
        if proxy.model.offer.level.is_none() {
            replace_call_ids(&mut verdict, prepared);
        }
        proxy.show_verdict(self.number, &outcome, &verdict);
        Ok(verdict)
    }
}
