//! Follows a job that compresses or registers, and reconnects when the coordinator restarts or the leader
//! changes.

use super::blocking::Runtime;
use crate::error::{ClusterError, Error};
use crate::host::Host;
use obelysk_net::error::TransportError;
use obelysk_net::service::task_jobs::{Accepted, Progress, Request, Response, SERVICE};
use obelysk_net::service::tasks::MAX_PAYLOAD_BYTES;
use obelysk_net::service::{self, Dialer, LeaderStream, ServiceError};
use std::collections::BTreeSet;
use std::pin::Pin;
use std::time::{Duration, Instant};

/// Pause between attempts to reach the coordinator.
const REDIAL_PAUSE: Duration = Duration::from_secs(1);
/// Timeout for a response. It is long because publishing checks that every file is in the store.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(600);
/// Time allowed for telling the coordinator that a command has failed.
const FAREWELL_TIMEOUT: Duration = Duration::from_secs(5);

type Exchanged = Result<(Response, Vec<u8>), ServiceError>;

/// The connection to the leader, which begins with the same request each time.
struct Connection {
    dialer: Dialer,
    opening: Request,
    payload: Vec<u8>,
    stream: Option<LeaderStream>,
    /// The response to the latest opening, until it is taken.
    accepted: Option<Accepted>,
}

/// A job that is open at the coordinator.
pub(crate) struct Session<'a> {
    host: &'a dyn Host,
    runtime: &'a Runtime,
    connection: Connection,
    /// Maximum time to wait for an unreachable coordinator.
    timeout: Duration,
    /// Completes when the user gives up.
    interruption: Pin<Box<dyn Future<Output = ()>>>,
    /// Notes that have been printed, so that a new leader repeats none.
    printed_notes: BTreeSet<String>,
}

pub(crate) fn cluster_failure(text: impl std::fmt::Display) -> Error {
    ClusterError::Registration(text.to_string()).into()
}

pub(crate) fn unexpected_response() -> Error {
    cluster_failure(
        "unexpected response from the coordinator; install the same release on both machines",
    )
}

impl Connection {
    /// Sends a request, or with `None` only connects.
    async fn call(&mut self, request: Option<&Request>, payload: &[u8]) -> Exchanged {
        let mut stream = match self.stream.take() {
            Some(stream) => stream,
            None => self.connect().await?,
        };
        let response = match request {
            Some(request) => exchange(&mut stream, request, payload).await,
            None => Ok((Response::Done, Vec::new())),
        };
        if !response.as_ref().is_err_and(ServiceError::is_temporary) {
            self.stream = Some(stream);
        }
        response
    }

    async fn connect(&mut self) -> Result<LeaderStream, ServiceError> {
        let mut stream = self.dialer.open(SERVICE).await?;
        let (Response::Accepted(accepted), _) =
            exchange(&mut stream, &self.opening, &self.payload).await?
        else {
            return Err(ServiceError::Invalid("a job was expected".to_owned()));
        };
        self.accepted = Some(accepted);
        match &mut self.opening {
            Request::Compress(compression) => compression.is_repeat = true,
            Request::Register(registration) => registration.is_repeat = true,
            _ => {}
        }
        Ok(stream)
    }
}

impl<'a> Session<'a> {
    /// Connects, and sends the request that opens or joins a job.
    pub(crate) fn open(
        host: &'a dyn Host,
        runtime: &'a Runtime,
        dialer: Dialer,
        opening: Request,
        payload: Vec<u8>,
        timeout: Duration,
    ) -> Result<(Self, Accepted), Error> {
        let mut session = Self {
            host,
            runtime,
            connection: Connection {
                dialer,
                opening,
                payload,
                stream: None,
                accepted: None,
            },
            timeout,
            interruption: Box::pin(std::future::pending()),
            printed_notes: BTreeSet::new(),
        };
        session.retrying(None, &[])?;
        let accepted = session.connection.accepted.take();
        Ok((session, accepted.ok_or_else(unexpected_response)?))
    }

    /// Makes later calls fail with [`ClusterError::Interrupted`] once the user gives up.
    pub(crate) fn watch_for_interruption(&mut self) {
        self.interruption = self.host.interrupted();
    }

    /// Returns whether the connection was replaced since the last call. The leader then knows no graph.
    pub(crate) fn has_reconnected(&mut self) -> bool {
        self.connection.accepted.take().is_some()
    }

    /// Sends a request and retries if the connection breaks. Every request is safe to repeat.
    pub(crate) fn call(
        &mut self,
        request: &Request,
        payload: &[u8],
    ) -> Result<(Response, Vec<u8>), Error> {
        self.retrying(Some(request), payload)
    }

    /// Waits briefly for news of the job, and prints its notes.
    pub(crate) fn poll(&mut self) -> Result<Progress, Error> {
        let (_, payload) = self.call(&Request::Poll, &[])?;
        let progress: Progress =
            serde_json::from_slice(&payload).map_err(|_| unexpected_response())?;
        for note in &progress.notes {
            if self.printed_notes.insert(note.clone()) {
                self.host.note(note);
            }
        }
        // A lost connection must not weaken the vote.
        if let Request::Register(registration) = &mut self.connection.opening {
            registration.has_several_machines |= progress.has_several_machines;
        }
        Ok(progress)
    }

    /// Ends a registration's job with this reason, if the coordinator can be told at once.
    pub(crate) fn fail(&mut self, reason: String) {
        if let Some(stream) = &mut self.connection.stream {
            let request = Request::Fail(reason);
            let told = async {
                tokio::time::timeout(FAREWELL_TIMEOUT, exchange(stream, &request, &[])).await
            };
            let _ = self.runtime.block_on(told);
        }
    }

    /// Repeats a call for as long as the coordinator may come back.
    fn retrying(
        &mut self,
        request: Option<&Request>,
        payload: &[u8],
    ) -> Result<(Response, Vec<u8>), Error> {
        let mut lost_at: Option<Instant> = None;
        loop {
            let attempt = async {
                if lost_at.is_some() {
                    tokio::time::sleep(REDIAL_PAUSE).await;
                }
                self.connection.call(request, payload).await
            };
            let outcome = self.runtime.block_on(async {
                tokio::select! {
                    outcome = attempt => Ok(outcome),
                    () = &mut self.interruption => Err(ClusterError::Interrupted),
                }
            });
            let error = match outcome? {
                Err(error) if error.is_temporary() => error,
                response => return Ok(response.map_err(ClusterError::from)?),
            };
            let lost_at = *lost_at.get_or_insert_with(|| {
                self.host.note(&format!(
                    "lost the coordinator ({error}); waiting up to {} s for it",
                    self.timeout.as_secs()
                ));
                Instant::now()
            });
            if lost_at.elapsed() >= self.timeout {
                return Err(cluster_failure(format!(
                    "the coordinator is still unreachable: {error}; start it and run this command \
                     again, which keeps the finished work"
                )));
            }
        }
    }
}

impl Drop for Session<'_> {
    fn drop(&mut self) {
        if let Some(stream) = self.connection.stream.take() {
            self.runtime.block_on(stream.close());
        }
    }
}

/// Sends one request and waits for its response. A `Failed` response becomes an error.
async fn exchange(stream: &mut LeaderStream, request: &Request, payload: &[u8]) -> Exchanged {
    let response = async {
        // A coordinator that stopped reading has sent the reason, which is received below.
        let _ = service::send(&mut stream.send, request, payload).await;
        service::receive(&mut stream.recv, MAX_PAYLOAD_BYTES).await
    };
    let timed_out = TransportError::Timeout(RESPONSE_TIMEOUT.as_secs());
    match tokio::time::timeout(RESPONSE_TIMEOUT, response)
        .await
        .map_err(|_| timed_out)??
    {
        Some((Response::Failed(reason), _)) => Err(ServiceError::refused(reason)),
        Some(response) => Ok(response),
        None => Err(TransportError::Truncated("before a response").into()),
    }
}
