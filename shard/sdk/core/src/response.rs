//! Verifies a response of `obelysk serve`, with files from that server or from a model's folder.

use crate::{Checkpoint, ModelId};
use obelysk_gates::compressed::{KeyList, VerificationKey};
use obelysk_model::fetch::client_config;
use obelysk_response::receipt::{LogKey, VerifiedReceipt, verify_receipt_after};
use obelysk_response::verify::download::{Downloader, TimeLimit, is_away_status};
use obelysk_response::verify::{
    Download, Evidence, Exchange, KEY_LIST_FILE, ResponseError, ResponseOptions, VerifiedResponse,
    model_files, printable,
};
use obelysk_response::warnings::{WarningCode, WarningPolicy};
use serde_json::Value;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use ureq::Agent;
use ureq::http::StatusCode;

/// The default time for proving and all downloads.
const DEFAULT_TIME_LIMIT: TimeLimit = TimeLimit::WithoutProgress(Duration::from_secs(600));
/// The limit on the body of an error response.
const MAX_ERROR_BYTES: u64 = 64 << 10;

/// Verifies that the model with this id gives `response` to `request`, with proofs from the server
/// at `base_url`. [`ResponseVerifier`] takes an API key and options.
///
/// # Errors
/// As [`ResponseVerifier::verify`].
pub fn verify_response(
    request: impl AsRef<[u8]>,
    response: impl AsRef<[u8]>,
    model_id: ModelId,
    base_url: &str,
) -> Result<VerifiedResponse, ResponseError> {
    ResponseVerifier::new(model_id)
        .server(base_url)
        .verify(request, response)
}

/// Verifies the responses of one model: content, reasoning, tool calls, finish reason,
/// log-probabilities and token counts. It trusts nothing but the model id.
///
/// ```no_run
/// use obelysk_sdk::{Home, ResponseVerifier};
///
/// // The id of a preset ships with this crate, so it does not come from the server.
/// let model_id = Home::find()?.open_for_verifying("smollm2")?.id();
/// let verifier = ResponseVerifier::new(model_id).server("http://127.0.0.1:8000/v1");
/// // These are the HTTP bodies, as they were sent and received.
/// let request = std::fs::read("request.json")?;
/// let response = std::fs::read("response.json")?;
/// println!("{:?}", verifier.verify(request, response)?.choices[0].message.content);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone)]
#[must_use]
pub struct ResponseVerifier {
    model_id: ModelId,
    options: ResponseOptions,
    /// These are kept apart from the options, so that setting those cannot remove a check.
    strict: Option<WarningPolicy>,
    log_key: Option<LogKey>,
    key: Option<VerificationKey>,
    key_list: Option<KeyList>,
    compressed: bool,
    base_url: Option<String>,
    api_key: Option<String>,
    timeout: Option<Duration>,
    folder: Option<PathBuf>,
    registration: Option<Vec<u8>>,
    proofs: Vec<Vec<u8>>,
    stored_items: BTreeMap<String, String>,
}

impl ResponseVerifier {
    /// Creates a verifier for a model id, which must not come from the server.
    pub fn new(model_id: ModelId) -> Self {
        Self {
            model_id,
            options: ResponseOptions::default(),
            strict: None,
            log_key: None,
            key: None,
            key_list: None,
            compressed: false,
            base_url: None,
            api_key: None,
            timeout: None,
            folder: None,
            registration: None,
            proofs: Vec::new(),
            stored_items: BTreeMap::new(),
        }
    }

    /// Downloads whatever is missing from this server, such as `http://127.0.0.1:8000/v1`.
    pub fn server(mut self, base_url: &str) -> Self {
        self.base_url = Some(base_url.trim_end_matches('/').to_owned());
        self
    }

    /// Sets the API key with which the request was sent.
    pub fn api_key(mut self, key: &str) -> Self {
        self.api_key = Some(key.to_owned());
        self
    }

    /// Limits the time for proving and all downloads. The default is ten minutes, which start
    /// again whenever the server reports progress or an earlier proof has been verified.
    pub const fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = Some(timeout);
        self
    }

    /// Sets the tolerance and the other options.
    pub const fn options(mut self, options: ResponseOptions) -> Self {
        self.options = options;
        self
    }

    /// Accepts a response with these warnings. Any other rejects it, also by default.
    pub fn strict(mut self, allow: &[WarningCode]) -> Self {
        self.strict = Some(WarningPolicy::strict(allow));
        self
    }

    /// Also requires a valid receipt under the key of the server's log.
    pub const fn log_key(mut self, key: LogKey) -> Self {
        self.log_key = Some(key);
        self
    }

    /// Asks for compressed proofs. Unless the model is a known one, they need [`Self::key`] or
    /// [`Self::key_list`]. An answer without one is verified with its ordinary proof, and
    /// [`VerifiedResponse::not_compressed`] says why.
    pub const fn compressed(mut self, compressed: bool) -> Self {
        self.compressed = compressed;
        self
    }

    /// Trusts this model key, which must not come from the server. The key list is downloaded and
    /// compared with it.
    pub const fn key(mut self, model_key: VerificationKey) -> Self {
        self.key = Some(model_key);
        self
    }

    /// Uses this key list. It is trusted, unless [`Self::key`] confirms it.
    pub fn key_list(mut self, list: KeyList) -> Self {
        self.key_list = Some(list);
        self
    }

    /// Reads the registration and the tokenizer's files from a model's folder.
    pub fn files(mut self, folder: impl Into<PathBuf>) -> Self {
        self.folder = Some(folder.into());
        self
    }

    /// Uses these bytes as the model's `registered.obr`.
    pub fn registration(mut self, bytes: Vec<u8>) -> Self {
        self.registration = Some(bytes);
        self
    }

    /// Adds a proof. With any, none is downloaded.
    pub fn proof(mut self, bytes: Vec<u8>) -> Self {
        self.proofs.push(bytes);
        self
    }

    /// Adds the [`VerifiedResponse::stored_items`] of an earlier verdict, to which a request to the
    /// Responses API may refer. An id keeps its first items.
    pub fn stored_items(mut self, items: BTreeMap<String, String>) -> Self {
        for (id, items) in items {
            self.stored_items.entry(id).or_insert(items);
        }
        self
    }

    /// Verifies a response, after waiting for its proofs. `request` is the JSON body that was sent.
    /// `response` is the body that was received, or a JSON list of a stream's chunks.
    ///
    /// # Errors
    /// [`ResponseError::Rejected`] is a verdict on the response. Any other error means that it
    /// could not be checked.
    pub fn verify(
        &self,
        request: impl AsRef<[u8]>,
        response: impl AsRef<[u8]>,
    ) -> Result<VerifiedResponse, ResponseError> {
        self.verify_from(request, response, &mut Vec::new())
    }

    /// Like [`Self::verify`], for the turns of a chat or the steps of an agent, whose proofs continue each other.
    /// The checkpoint of each valid proof is appended to `checkpoints`. Pass the same list for the next
    /// response, which then needs only its own proof. Missing earlier proofs are downloaded.
    ///
    /// Anyone can write a checkpoint from which any answer follows, so add none that you did not verify.
    ///
    /// # Errors
    /// As [`Self::verify`].
    pub fn verify_from(
        &self,
        request: impl AsRef<[u8]>,
        response: impl AsRef<[u8]>,
        checkpoints: &mut Vec<Checkpoint>,
    ) -> Result<VerifiedResponse, ResponseError> {
        let exchange = Exchange::read_after(
            request.as_ref(),
            response.as_ref(),
            &self.model_id.into(),
            None,
            self.all_options(),
            &|id| self.stored_items.get(id).cloned(),
        )?;
        let mut files = self
            .folder
            .as_deref()
            .map(|folder| self.read_folder(folder))
            .transpose()?
            .unwrap_or_default();
        files.extend(
            self.registration
                .clone()
                .map(|bytes| ("registered.obr".to_owned(), bytes)),
        );
        files.extend((self.key_list.as_ref()).map(|list| (KEY_LIST_FILE.to_owned(), list.write())));
        let given = Evidence {
            files: files
                .iter()
                .map(|(name, bytes)| (name.as_str(), bytes.as_slice()))
                .collect(),
            proofs: self.proofs.iter().map(Vec::as_slice).collect(),
        };
        let limit = self.timeout.map_or(DEFAULT_TIME_LIMIT, TimeLimit::Total);
        let mut connection = Connection {
            verifier: self,
            agent: None,
            started: Instant::now(),
            was_reached: false,
            is_server_away: false,
        };
        exchange.verify_with(&given, checkpoints, limit, &mut connection)
    }

    /// Verifies only the response's receipt under [`Self::log_key`], without proofs or downloads. It
    /// shows that the server signed the response, and not that the model gave it.
    ///
    /// # Errors
    /// As [`Self::verify`].
    pub fn verify_receipt(
        &self,
        request: impl AsRef<[u8]>,
        response: impl AsRef<[u8]>,
    ) -> Result<VerifiedReceipt, ResponseError> {
        let model = Some(self.model_id.into());
        verify_receipt_after(
            request.as_ref(),
            response.as_ref(),
            model.as_ref(),
            &self.all_options(),
            &|id| self.stored_items.get(id).cloned(),
        )
    }

    fn all_options(&self) -> ResponseOptions {
        let mut options = self.options;
        options.warnings = self.strict.unwrap_or(options.warnings);
        let now = SystemTime::now().duration_since(UNIX_EPOCH);
        options.now = options.now.or(now.ok().map(|now| now.as_secs()));
        options.log_key = self.log_key.or(options.log_key);
        options.compressed |= self.compressed;
        let listed = self.key_list.as_ref().map(KeyList::model_key);
        options.key = self.key.or(options.key).or(listed);
        options
    }

    fn read_folder(&self, folder: &Path) -> Result<BTreeMap<String, Vec<u8>>, ResponseError> {
        let read = |name: &str| {
            let path = folder.join(name);
            File::open(&path)
                .and_then(|file| read_at_most(file, self.options.max_bytes))
                .map(|bytes| (name.to_owned(), bytes))
                .map_err(|error| ResponseError::Unavailable(format!("{}: {error}", path.display())))
        };
        model_files()
            .filter(|name| folder.join(name).is_file())
            .map(read)
            .collect()
    }

    fn download(
        &self,
        agent: &Agent,
        url: &str,
        download: &Download,
        time_left: Duration,
    ) -> Result<Vec<u8>, DownloadError> {
        if time_left.is_zero() {
            return Err(io::Error::from(io::ErrorKind::TimedOut).into());
        }
        let mut request = ureq::http::Request::builder()
            .method(download.method)
            // The server refuses a POST without a content type.
            .header("content-type", "application/json")
            .uri(url);
        if let Some(key) = &self.api_key {
            request = request.header("authorization", format!("Bearer {key}"));
        }
        let request = agent
            .configure_request(request.body(()).map_err(io::Error::other)?)
            .timeout_global(Some(time_left.min(Duration::from_secs(download.timeout_s))))
            .build();
        let (head, body) = agent
            .run(request)
            .map_err(ureq::Error::into_io)?
            .into_parts();
        if head.status != 200 {
            let body = read_at_most(body.into_reader(), MAX_ERROR_BYTES).unwrap_or_default();
            let body: Value = serde_json::from_slice(&body).unwrap_or_default();
            let message = body["error"]["message"].as_str().unwrap_or_default();
            return Err(DownloadError::Status(head.status, message.to_owned()));
        }
        if body.content_length() > Some(download.max_bytes) {
            return Err(too_large(download.max_bytes).into());
        }
        Ok(read_at_most(body.into_reader(), download.max_bytes)?)
    }
}

#[derive(Debug, thiserror::Error)]
enum DownloadError {
    #[error("{0} {1}")]
    Status(StatusCode, String),
    #[error(transparent)]
    Connection(#[from] io::Error),
}

/// Downloads from a verifier's server.
struct Connection<'a> {
    verifier: &'a ResponseVerifier,
    agent: Option<Agent>,
    started: Instant,
    /// Until a connection has been made, a refused one more likely means a wrong address than a restart.
    was_reached: bool,
    is_server_away: bool,
}

impl Downloader for Connection<'_> {
    fn now(&self) -> Duration {
        self.started.elapsed()
    }

    fn download(
        &mut self,
        download: &Download,
        time_left: Duration,
    ) -> Result<Vec<u8>, ResponseError> {
        let Some(base_url) = &self.verifier.base_url else {
            return Err(ResponseError::Unusable(format!(
                "{} is missing: copy it from the server's /v1/{}",
                download.name, download.path
            )));
        };
        let delay = Duration::from_secs(download.delay_s);
        std::thread::sleep(delay);
        let url = format!("{base_url}/{}", download.path);
        let agent = self.agent.get_or_insert_with(new_agent);
        let outcome =
            (self.verifier).download(agent, &url, download, time_left.saturating_sub(delay));
        self.is_server_away = match &outcome {
            Ok(_) => false,
            Err(DownloadError::Status(status, _)) => is_away_status(status.as_u16()),
            Err(DownloadError::Connection(error)) => match error.kind() {
                io::ErrorKind::ConnectionRefused => self.was_reached,
                io::ErrorKind::ConnectionReset | io::ErrorKind::UnexpectedEof => true,
                _ => false,
            },
        };
        self.was_reached |= outcome.is_ok() || self.is_server_away;
        outcome.map_err(|error| {
            ResponseError::Unavailable(format!("{url}: {}", printable(&error.to_string())))
        })
    }

    fn is_server_away(&self) -> bool {
        self.is_server_away
    }
}

fn new_agent() -> Agent {
    client_config()
        .http_status_as_error(false)
        // A server must not direct its client's requests elsewhere.
        .max_redirects(0)
        .build()
        .new_agent()
}

fn read_at_most(reader: impl Read, max_bytes: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if reader
        .take(max_bytes.saturating_add(1))
        .read_to_end(&mut bytes)? as u64
        > max_bytes
    {
        return Err(too_large(max_bytes));
    }
    Ok(bytes)
}

fn too_large(max_bytes: u64) -> io::Error {
    io::Error::other(format!("larger than the limit of {max_bytes} bytes"))
}
