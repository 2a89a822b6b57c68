//! The `marketplace` store: a server with the BitSage marketplace's API, which takes each file in a
//! JSON body and passes it on to Arweave. If the server is a relay, the relay's API is used
//! instead.
//!
//! A marketplace publishes no limits and has no route that returns a file, so the transaction id in
//! its response is the only confirmation.

use super::PUBLIC_STORE_MESSAGE;
use super::backend::{ReportUpload, Store, StoreError};
use super::client::{Client, read_json, send_stream};
use super::credentials::Credential;
use super::local_file::LocalFile;
use super::relay::{Relay, response_error};
use super::size::ReportSize;
use super::store_url::StoreUrl;
use crate::cli::cluster::monitor::observe::format_timestamp;
use crate::cli::common::exit::Failure;
use crate::cli::tools::secrets::loaded::variable;
use data_encoding::BASE64;
use obelysk_net::identity::unix_now;
use serde_json::json;
use std::io::{self, Cursor, Read};

/// Environment variable with the marketplace's URL. There is no default.
pub(crate) const MARKETPLACE_URL_VARIABLE: &str = "MARKETPLACE_URL";
/// Number of bytes encoded at once. As a multiple of three, it needs no padding.
const BASE64_BLOCK_BYTES: u64 = 48 << 10;

/// A marketplace, or a relay that is reached by its URL.
pub(crate) struct MarketplaceStore {
    client: Client,
    url: StoreUrl,
    name: String,
    /// Whether the report may go to a public, permanent network.
    may_publish: bool,
    /// The `--permanent` flag.
    allows_permanent: bool,
}

impl MarketplaceStore {
    /// Creates a store for the server at `MARKETPLACE_URL`.
    ///
    /// # Errors
    /// The variable is not set, or is not a valid URL.
    pub(crate) fn new(
        key: Credential,
        may_publish: bool,
        allows_permanent: bool,
    ) -> Result<Self, Failure> {
        let url = variable(MARKETPLACE_URL_VARIABLE).ok_or_else(|| {
            Failure::input(format!(
                "--store marketplace needs a URL: set {MARKETPLACE_URL_VARIABLE}"
            ))
        })?;
        let url = StoreUrl::parse_host(&url)
            .map_err(|error| Failure::input(format!("{MARKETPLACE_URL_VARIABLE}: {error}")))?;
        Ok(Self {
            client: Client::with_api_key(&url, key),
            name: format!("marketplace:{}", url.base()),
            url,
            may_publish,
            allows_permanent,
        })
    }

    /// Returns a session if the server is a relay. Only a relay can keep a report unpublished.
    fn connect(&self) -> Result<Option<Relay<'_>>, StoreError> {
        let relay = Relay::connect(&self.client, &self.url)?;
        if relay.is_none() && !self.may_publish {
            return Err(StoreError::Refused(PUBLIC_STORE_MESSAGE.to_owned()));
        }
        Ok(relay)
    }

    fn upload_file(
        &self,
        file: &LocalFile,
        report_name: &str,
        model: &str,
    ) -> Result<String, StoreError> {
        // The number and times of the answers are part of the report, which may be private.
        let now = format_timestamp(unix_now() * 1000);
        let fields = json!({
            "auditId": format!("{report_name}-{}", file.name()),
            "modelName": model,
            "inferenceCount": 0,
            "timeWindowStart": now,
            "timeWindowEnd": now,
            "tags": [{ "name": "SHA-256", "value": file.sha256 }],
        });
        // The data is streamed into the object, before its other fields.
        let head = r#"{"data":""#;
        let tail = fields.to_string().replacen('{', "\",", 1);
        let data = Base64Reader {
            source: file.reader()?,
            encoded: Cursor::default(),
        };
        let body = head.as_bytes().chain(data).chain(tail.as_bytes());
        let length = (head.len() + tail.len()) as u64 + file.bytes.div_ceil(3) * 4;
        let request = self
            .client
            .post(&format!("{}api/v1/pipeline/upload", self.url.base()));
        let response = read_json(send_stream(
            request.content_type("application/json"),
            body,
            length,
        )?)?;
        if !response.status.is_success() {
            return Err(response_error(&self.client, &response));
        }
        let is_id = |id: &&str| {
            !id.is_empty()
                && id
                    .bytes()
                    .all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
        };
        let id = response.body["arweaveTxId"].as_str();
        id.filter(is_id)
            .map(|id| format!("ar://{id}"))
            .ok_or_else(|| {
                StoreError::Refused(format!(
                    "did not confirm the upload with an Arweave transaction, so it does not \
                     respond like a marketplace: check {MARKETPLACE_URL_VARIABLE}"
                ))
            })
    }
}

impl Store for MarketplaceStore {
    fn name(&self) -> &str {
        &self.name
    }

    fn label(&self) -> String {
        format!("marketplace:{}", self.url.label())
    }

    fn check_capacity(&self, size: ReportSize) -> Result<(), StoreError> {
        self.connect()?
            .map_or(Ok(()), |relay| relay.check_capacity(size))
    }

    fn upload(&self, report: &mut ReportUpload<'_>) -> Result<(), StoreError> {
        if let Some(relay) = self.connect()? {
            return relay.upload(report, self.allows_permanent);
        }
        let name = report.name();
        let model = report.model.unwrap_or("private");
        report.manifest.page = Some(format!("{}storage", self.url.base()));
        report.each_missing_file(|file| self.upload_file(file, &name, model))
    }
}

/// Encodes a stream in base64.
struct Base64Reader<R> {
    source: R,
    /// The current block.
    encoded: Cursor<String>,
}

impl<R: Read> Read for Base64Reader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.encoded.position() == self.encoded.get_ref().len() as u64 {
            let mut block = Vec::new();
            (&mut self.source)
                .take(BASE64_BLOCK_BYTES)
                .read_to_end(&mut block)?;
            self.encoded = Cursor::new(BASE64.encode(&block));
        }
        self.encoded.read(buffer)
    }
}
