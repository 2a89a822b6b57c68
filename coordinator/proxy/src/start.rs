//! Starts the proxy, and accepts connections until a signal stops it.

use crate::args::ProxyArgs;
use crate::error::StartError;
use crate::guard::ClientKey;
use crate::model::{Model, TrustedModel};
use crate::proxy::{Proxy, Severity};
use crate::sample::{self, Sample};
use crate::seeds::Seeds;
use crate::state::{CheckpointStore, private_folder};
use crate::unproved::UnprovedTexts;
use crate::upstream::Upstream;
use crate::{evidence, routes};
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use obelysk_net::http::{BoundedListener, server};
use serde_json::{Value, json};
use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::runtime::Runtime;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::{Semaphore, watch};

/// An agent has a few requests at a time. Each may hold a proof in memory.
const MAX_REQUESTS: usize = 16;
const MAX_CONNECTIONS: usize = 256;
/// Clients close an idle connection sooner, so they never reuse one that is being closed.
const HEADER_TIMEOUT: Duration = Duration::from_secs(120);
const MAX_HEADER_BYTES: usize = 64 << 10;

/// A proxy that has its model and its port.
pub struct Listening {
    proxy: Arc<Proxy>,
    listener: TcpListener,
    address: SocketAddr,
    interrupt: Signal,
    terminate: Signal,
    runtime: Runtime,
}

/// Finds the model at the server, and starts to listen. `default_state` applies without `--state`,
/// and `report` gets the lines for the user.
///
/// # Errors
/// An argument or a folder is unusable, or the server lacks the model.
pub fn start(
    args: ProxyArgs,
    trusted: &TrustedModel,
    default_state: Option<PathBuf>,
    report: fn(Severity, &str),
) -> Result<Listening, StartError> {
    let client_key = args
        .client_key_file
        .as_deref()
        .map(ClientKey::read)
        .transpose()?;
    if !args.listen.ip().is_loopback() {
        if client_key.is_none() {
            let text = "without --client-key-file, --listen must be a loopback address such as \
                        127.0.0.1:8100, because any client of the proxy can use its API key";
            return Err(StartError::Input(text.to_owned()));
        }
        let text = "the proxy has no TLS, so anyone between it and its clients can read their key \
                    and change their answers: keep that network private";
        report(Severity::Warning, text);
    }
    let cannot_listen = |error: io::Error| {
        let address = args.listen;
        StartError::Input(format!(
            "cannot listen on {address}: {error}. Change --listen"
        ))
    };
    // One thread passes tokens on with the least delay. Tokenising and verifying run on others.
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_all().build().map_err(cannot_listen)?;
    let upstream = Upstream::new(&args)?;
    if upstream.exposes_key() {
        let text = "the API key crosses the network without encryption: use an https:// URL";
        report(Severity::Warning, text);
    }
    let listener = runtime.block_on(TcpListener::bind(args.listen));
    let listener = listener.map_err(cannot_listen)?;
    let state = args.state.clone().or(default_state);
    let no_state = || StartError::Input("there is no home folder: add --state".to_owned());
    let state = private_folder(&state.ok_or_else(no_state)?)?;
    let model = Model::load(&args, trusted, &upstream, &runtime, &state.join("models"))?;
    if model.offer.level.is_none() {
        let text = "the server has an older release: requests that it would misread are refused";
        report(Severity::Warning, text);
    }
    if args.is_tolerant() {
        let text = "a tolerance shows which model ran, not what it decided: the server can choose \
                    among close answers, such as Yes and No";
        report(Severity::Warning, text);
    } else if model.offer.has_upstream {
        let text = "another engine generates this server's answers, and without --tolerance the \
                    proxy rejects the first that is not exactly the model's";
        report(Severity::Warning, text);
    }
    let open_sample = |share| Sample::open(&state, share, &args, &upstream.base, &model);
    let sample = args.sample.map(open_sample).transpose()?.map(Arc::new);
    let of_sample = sample.as_ref().map(|sample| sample.evidence_path());
    let evidence = args.evidence.clone().or(of_sample);
    if let Some(folder) = &evidence {
        evidence::open(folder, &model)?;
        if !model.offer.signs_streams {
            let text = "the server does not sign its streams, so an exported file cannot show others \
                        that it gave a false answer";
            report(Severity::Warning, text);
        }
    }
    let listen_for = |kind| runtime.block_on(async { signal(kind) });
    Ok(Listening {
        address: listener.local_addr().map_err(cannot_listen)?,
        listener,
        interrupt: listen_for(SignalKind::interrupt()).map_err(cannot_listen)?,
        terminate: listen_for(SignalKind::terminate()).map_err(cannot_listen)?,
        runtime,
        proxy: Arc::new(Proxy {
            args,
            upstream,
            model,
            client_key,
            sample,
            evidence,
            prompts: Default::default(),
            seeds: Seeds::open(&state)?,
            checkpoints: CheckpointStore::open(&state)?,
            unproved: UnprovedTexts::open(&state)?,
            responses: Default::default(),
            slots: Arc::new(Semaphore::new(MAX_REQUESTS)),
            request_count: Default::default(),
            is_rejected: watch::Sender::new(false),
            notices: Default::default(),
            report,
        }),
    })
}

impl Listening {
    /// Returns the base URL for OpenAI's clients.
    #[must_use]
    pub fn address(&self) -> String {
        format!("http://{}/v1", self.address)
    }

    /// Returns the id of the model that gives every answer.
    #[must_use]
    pub fn model_id(&self) -> [u8; 32] {
        self.proxy.model.id
    }

    /// Returns the file that has the receipts of a sample, for `audit --receipts`.
    #[must_use]
    pub fn receipts(&self) -> Option<PathBuf> {
        (self.proxy.sample.as_ref()).map(|sample| sample.receipts_path())
    }

    /// Returns the result that `--json` prints.
    #[must_use]
    pub fn summary(&self) -> Value {
        let proxy = &self.proxy;
        json!({
            "address": self.address(), "server": proxy.upstream.base, "model": proxy.args.model,
            "model_id": hex::encode(proxy.model.id),
            "oldest_verifier": proxy.model.offer.level.unwrap_or_default(),
            "receipts": self.receipts().map(|path| path.display().to_string()),
        })
    }

    /// Serves until SIGINT or SIGTERM. Requests in progress then fail.
    pub fn serve(mut self) {
        let listener = BoundedListener::new(self.listener, MAX_CONNECTIONS);
        self.runtime.block_on(async {
            if let Some(sample) = &self.proxy.sample {
                sample::resume(&self.proxy, sample);
            }
            tokio::select! {
                () = accept(&listener, &self.proxy) => {}
                _ = self.interrupt.recv() => {}
                _ = self.terminate.recv() => {}
            }
        });
        self.proxy.save_sample();
        self.proxy.show_statement();
        self.runtime.shutdown_background();
    }
}

async fn accept(listener: &BoundedListener, proxy: &Arc<Proxy>) {
    loop {
        let (stream, slot) = listener.accept().await;
        // Otherwise a token would wait until the previous one is acknowledged.
        let _ = stream.set_nodelay(true);
        let proxy = proxy.clone();
        let service = service_fn(move |request| {
            let proxy = proxy.clone();
            async move { Ok::<_, Infallible>(routes::respond(proxy, request).await) }
        });
        tokio::spawn(async move {
            let server = server(HEADER_TIMEOUT, MAX_HEADER_BYTES);
            // A connection's error affects only its client.
            let _ = server.serve_connection(TokioIo::new(stream), service).await;
            drop(slot);
        });
    }
}
