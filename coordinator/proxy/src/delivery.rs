//! Sends a turn to its client in the client's API, and keeps the connection alive until the verdict.
//!
//! Once the headers are sent, no status can report an error. The client then gets the error in the
//! body, and the connection is cut inside that body, so that no client takes the turn for finished.

use crate::error::{ClientError, json_response};
use crate::proxy::Proxy;
use crate::reply::ReplyWriter;
use crate::stream::ReceivedStream;
use crate::turn::{Turn, Update};
use crate::verdict::Verdict;
use axum::body::Body;
use hyper::Response;
use hyper::header::{CACHE_CONTROL, CONTENT_TYPE, HeaderValue};
use obelysk_response::received::event_data;
use obelysk_response::reply::{Api, ApiWriter};
use serde_json::Value;
use std::io;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};

/// The number of writes that may wait for a slow client, before the server has to wait too.
const MAX_QUEUED: usize = 64;
/// A response that is not streamed can have an error's status for this many keep-alive intervals.
const INTERVALS_BEFORE_HEADERS: u32 = 3;
/// Some clients discard what they have not read when a connection is cut.
const PAUSE_BEFORE_CUT: Duration = Duration::from_millis(200);
/// The API key under which responses are stored. All clients of the proxy are one user.
pub(crate) const STORE_KEY: &str = "";

/// Runs a turn, and returns its response once the headers are due.
pub async fn respond(
    turn: Turn,
    api: Api,
    writer: ApiWriter,
) -> Result<Response<Body>, ClientError> {
    let (head, head_receiver) = oneshot::channel();
    let (body, mut body_receiver) = mpsc::channel(MAX_QUEUED);
    let is_streamed = turn.prepared.request.stream;
    let delivery = Delivery {
        proxy: turn.proxy.clone(),
        number: turn.number,
        api,
        is_streamed,
        seeded_prompt: turn.prepared.seeded_prompt,
        reply: ReplyWriter::new(&turn.proxy, turn.prepared.clone())?,
        writer,
        head: Some(head),
        body,
    };
    let (updates, update_receiver) = mpsc::channel(MAX_QUEUED);
    tokio::spawn(async move {
        let run = async {
            turn.run(updates).await;
            std::future::pending().await
        };
        // The turn is cancelled as soon as its delivery ends.
        tokio::select! {
            biased;
            () = run => {}
            () = delivery.run(update_receiver) => {}
        }
    });
    head_receiver.await.map_err(ClientError::internal)??;
    // Only an explicit `None` ends the body properly, so that a task that panics cannot.
    let texts = futures_util::stream::poll_fn(move |context| {
        body_receiver.poll_recv(context).map(|text| match text {
            Some(text) => text.map(Ok::<String, _>),
            None => Some(Err(io::Error::other("the turn failed"))),
        })
    });
    let mut response = json_response(Body::from_stream(texts));
    if is_streamed {
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/event-stream"));
        headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    }
    Ok(response)
}

struct Delivery {
    proxy: Arc<Proxy>,
    number: u64,
    api: Api,
    is_streamed: bool,
    seeded_prompt: Option<[u8; 32]>,
    reply: ReplyWriter,
    writer: ApiWriter,
    /// Takes the decision on the status, until that is made.
    head: Option<oneshot::Sender<Result<(), ClientError>>>,
    /// Takes the body's parts, and then `None` if the turn is complete.
    body: mpsc::Sender<Option<String>>,
}

fn write_event(event: &Value) -> String {
    let name = event["type"]
        .as_str()
        .map(|name| format!("event: {name}\n"));
    format!(
        "{}data: {}\n\n",
        name.unwrap_or_default(),
        event_data(event)
    )
}

impl Delivery {
    async fn run(mut self, mut updates: mpsc::Receiver<Update>) {
        let proxy = self.proxy.clone();
        let body = self.body.clone();
        loop {
            let is_status_open = self.head.is_some() && !self.is_streamed;
            let intervals = if is_status_open {
                INTERVALS_BEFORE_HEADERS
            } else {
                1
            };
            let silence = Duration::from_secs(proxy.args.keep_alive) * intervals;
            let update = tokio::select! {
                biased;
                () = body.closed() => return proxy.progress(self.number, "the client has left"),
                error = proxy.rejected() => Update::Failed(error),
                Some(update) = updates.recv() => update,
                () = tokio::time::sleep(silence) => {
                    self.keep_alive().await;
                    continue;
                }
            };
            if self.handle(update).await.is_break() {
                return;
            }
        }
    }

    async fn handle(&mut self, update: Update) -> ControlFlow<()> {
        match update {
            Update::Started if self.is_streamed => self.begin().await,
            Update::Started => {}
            Update::Text(pieces) => {
                let chunks: Vec<_> = pieces.iter().map(|it| self.reply.text_chunk(it)).collect();
                let events = self.events(&chunks);
                self.send(events).await;
            }
            Update::Accepted(verdict, stream) => {
                if let Err(error) = self.finish(&verdict, &stream).await {
                    self.fail(error).await;
                }
                return ControlFlow::Break(());
            }
            Update::Failed(error) => {
                self.fail(error).await;
                return ControlFlow::Break(());
            }
        }
        ControlFlow::Continue(())
    }

    /// Translates chunks to the events of the client's API.
    fn events(&mut self, chunks: &[Value]) -> String {
        let events = chunks.iter().flat_map(|chunk| self.writer.events(chunk));
        events.map(|event| write_event(&event)).collect()
    }

    async fn send(&self, text: String) {
        if !text.is_empty() {
            // `run` notices a client that has left.
            let _ = self.body.send(Some(text)).await;
        }
    }

    /// Sends the headers and a stream's first events, unless that has happened.
    async fn begin(&mut self) {
        let Some(head) = self.head.take() else {
            return;
        };
        let _ = head.send(Ok(()));
        if self.is_streamed {
            let events = self.events(&self.reply.opening_chunks());
            self.send(events).await;
        }
    }

    async fn keep_alive(&mut self) {
        self.begin().await;
        let text = if self.is_streamed {
            // Some clients' idle timers count only events, and no comments.
            match self.writer.keep_alive() {
                Some(event) => write_event(&event),
                None => self.events(&[self.reply.empty_chunk()]),
            }
        } else {
            // JSON may begin with white space.
            "\n".to_owned()
        };
        self.send(text).await;
    }

    async fn finish(
        &mut self,
        verdict: &Verdict,
        stream: &ReceivedStream,
    ) -> Result<(), ClientError> {
        let text = if self.is_streamed {
            let chunks = self.reply.last_chunks(verdict, stream);
            let chunks = chunks.map_err(|error| self.proxy.fail(self.number, error))?;
            let done = self.writer.ends_with_done().then_some("data: [DONE]\n\n");
            self.events(&chunks) + done.unwrap_or_default()
        } else {
            self.writer.body(&self.reply.whole(verdict, stream))
        };
        // The ids are random ones of the proxy's, so none is stored yet.
        let items = self.writer.take_stored_items();
        self.proxy.responses.save(STORE_KEY, items);
        if let Some(prompt) = &self.seeded_prompt {
            self.proxy.seeds.advance(prompt);
        }
        self.begin().await;
        self.send(text).await;
        let _ = self.body.send(None).await;
        Ok(())
    }

    async fn fail(&mut self, error: ClientError) {
        if let Some(head) = self.head.take() {
            let _ = head.send(Err(error));
            return;
        }
        let text = match self.is_streamed {
            true => self.events(&[error.json()]),
            false => error.body(self.api),
        };
        self.send(text).await;
        tokio::time::sleep(PAUSE_BEFORE_CUT).await;
    }
}
