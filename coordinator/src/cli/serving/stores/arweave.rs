//! The `arweave:HOST` and `irys` stores: services that take signed data items and keep them
//! permanently. ArDrive's Turbo and Irys share the upload route, but differ in how they write ids,
//! state limits and confirm an item.
//!
//! Uploads are confirmed by id and not read back: an id is the digest of the signature over the
//! item's bytes, so it cannot refer to other bytes. The wallet's key signs locally, and the HTTP
//! client never has it.

use super::backend::{ReportUpload, Store, StoreError};
use super::client::{BINARY, Client, JsonResponse, read_json, send_bytes, send_stream};
use super::credentials::{ARWEAVE_KEY_VARIABLE, Credential, IRYS_KEY_VARIABLE};
use super::data_item::{DataItem, HEADER_BYTES, parse_wallet};
use super::local_file::LocalFile;
use super::size::ReportSize;
use super::store_url::StoreUrl;
use crate::cli::common::exit::Failure;
use crate::cli::common::output::format_size;
use crate::cli::tools::secrets::loaded::variable;
use data_encoding::BASE64URL_NOPAD;
use obelysk_net::backoff::Backoff;
use ring::rand::{SecureRandom as _, SystemRandom};
use ring::signature::{Ed25519KeyPair, KeyPair as _};
use serde_json::Value;
use std::time::{Duration, Instant};
use zeroize::Zeroizing;

/// Environment variable with the URL of an Irys node.
const IRYS_URL_VARIABLE: &str = "IRYS_URL";
/// The node that Irys's SDK uses for its main network, and the gateway that serves its items.
const IRYS_URL: &str = "https://uploader.irys.xyz/";
const IRYS_GATEWAY: &str = "https://gateway.irys.xyz/";
/// Irys may accept smaller items without funds, so a low balance is no reason to refuse them.
const IRYS_FREE_BYTES: u64 = 100 << 10;
/// Irys's SDK sends items of this size or more in chunks, and these are its chunks.
const IRYS_CHUNKING_BYTES: u64 = 50_000_000;
const IRYS_CHUNK_BYTES: u64 = 25_000_000;
/// Turbo has each route with and without this prefix, and a proxy may pass only one of the two.
const TURBO_VERSION_PREFIX: &str = "v1/";
/// Seconds that a service gets to confirm each started GiB of an item, as in Turbo's SDK.
const CONFIRM_S_PER_GIB: u64 = 150;
/// Environment variable with the seconds to wait for a confirmation instead.
const CONFIRM_VARIABLE: &str = "OBELYSK_STORE_CONFIRM_SECONDS";
/// The first and the longest pause between two requests for a confirmation.
const MIN_CONFIRM_PAUSE: Duration = Duration::from_millis(500);
const MAX_CONFIRM_PAUSE: Duration = Duration::from_secs(10);
/// Error message for a key in an unknown format. It follows the name of the environment variable.
const INVALID_KEY_MESSAGE: &str = "is not a Solana wallet key: give the JSON array from a \
                                   `solana-keygen` file, or the base58 key that a wallet exports";

/// The API that a service speaks.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Service {
    Turbo,
    Irys,
}

/// An upload service, and the wallet that signs the uploads.
pub(crate) struct ArweaveStore {
    service: Service,
    client: Client,
    url: StoreUrl,
    name: String,
    wallet: Ed25519KeyPair,
    /// The variable with the wallet's key; `None` for a throwaway wallet, which has no funds.
    key_variable: Option<String>,
}

impl ArweaveStore {
    /// Creates a store for the Turbo service at this URL. If no key is set, a random throwaway key
    /// signs the uploads.
    ///
    /// # Errors
    /// The credential is not a Solana key.
    pub(crate) fn turbo(url: StoreUrl, signing_key: Credential) -> Result<Self, Failure> {
        let Credential { value, variable } = signing_key;
        let Some(key) = value else {
            return Ok(Self::new(Service::Turbo, url, throwaway_wallet()?, None));
        };
        let wallet = parse_wallet(&key)
            .ok_or_else(|| Failure::input(format!("{variable} {INVALID_KEY_MESSAGE}")))?;
        Ok(Self::new(Service::Turbo, url, wallet, Some(variable)))
    }

    /// Creates a store for the Irys node at this URL, else at `IRYS_URL`, else for the main
    /// network.
    ///
    /// # Errors
    /// `IRYS_TOKEN` is not a Solana key, or `IRYS_URL` is invalid.
    pub(crate) fn irys(url: Option<StoreUrl>) -> Result<Self, Failure> {
        let url = match url {
            Some(url) => url,
            None => StoreUrl::parse_host(
                variable(IRYS_URL_VARIABLE)
                    .as_deref()
                    .map_or(IRYS_URL, String::as_str),
            )
            .map_err(|error| Failure::input(format!("{IRYS_URL_VARIABLE}: {error}")))?,
        };
        let key = variable(IRYS_KEY_VARIABLE).ok_or_else(|| {
            Failure::input(format!(
                "Irys needs a wallet: set {IRYS_KEY_VARIABLE} to a funded Solana key"
            ))
        })?;
        let wallet = parse_wallet(&key).ok_or_else(|| {
            Failure::input(format!(
                "{IRYS_KEY_VARIABLE} {INVALID_KEY_MESSAGE}. Irys has no API tokens: a wallet \
                 signs and pays for each upload. Unset the variable to use another store"
            ))
        })?;
        let key_variable = Some(IRYS_KEY_VARIABLE.to_owned());
        Ok(Self::new(Service::Irys, url, wallet, key_variable))
    }

    fn new(
        service: Service,
        url: StoreUrl,
        wallet: Ed25519KeyPair,
        key_variable: Option<String>,
    ) -> Self {
        let no_token = Credential {
            value: None,
            variable: String::new(),
        };
        Self {
            service,
            client: Client::new(&url, no_token),
            name: format!("{}:{}", service.prefix(), url.base()),
            url,
            wallet,
            key_variable,
        }
    }

    fn route(&self, route: &str) -> String {
        format!("{}{route}", self.url.base())
    }

    fn wallet_address(&self) -> String {
        bs58::encode(self.wallet.public_key()).into_string()
    }

    /// Says how to pay for an upload.
    fn funding_remedy(&self) -> String {
        match &self.key_variable {
            Some(variable) => format!(
                "fund {}, the wallet in {variable}, at that service",
                self.wallet_address()
            ),
            None => format!("set {ARWEAVE_KEY_VARIABLE} to a funded Solana key"),
        }
    }

    /// Uploads one file, and returns its address once the service has confirmed it.
    pub(crate) fn upload_file(&self, file: &LocalFile) -> Result<String, StoreError> {
        let item = DataItem::sign(&self.wallet, file).map_err(|error| file.read_error(&error))?;
        let timeout = confirmation_timeout(item.bytes)?;
        let mut prefix = "";
        let mut response = if self.service == Service::Irys && item.bytes >= IRYS_CHUNKING_BYTES {
            self.send_in_chunks(&item, file)?
        } else {
            self.send_whole(prefix, &item, file)?
        };
        // Both routes get the same signed item, so it is stored and paid for at most once.
        if self.service == Service::Turbo && is_route_closed(&response) {
            let versioned = self.send_whole(TURBO_VERSION_PREFIX, &item, file)?;
            if response.status == 404 || !is_route_closed(&versioned) {
                prefix = TURBO_VERSION_PREFIX;
                response = versioned;
            }
        }
        self.require_success(&response, file)?;
        // Irys writes ids in base58, except on its older nodes.
        let base64_id = BASE64URL_NOPAD.encode(item.id.as_ref());
        let base58_id = bs58::encode(item.id).into_string();
        let ids = match response.body["id"].as_str() {
            Some(id) if id == base64_id || id == base58_id => vec![id],
            Some(_) => {
                return Err(StoreError::Mismatch(format!(
                    "returned an item id other than the expected {base64_id}: use another store"
                )));
            }
            None if response.status == 200 => return Err(not_an_upload_service()),
            // Irys's 201 and Turbo's 202 say that the item was seen before, but not whether that
            // upload succeeded.
            None if self.service == Service::Irys => vec![base58_id.as_str(), &base64_id],
            None => vec![base64_id.as_str()],
        };
        if let Some(id) = self.wait_for_item(prefix, &ids, timeout)? {
            return Ok(self.address(id));
        }
        // An accepted item is probably stored and paid for, so no other store is tried.
        Err(if response.status == 200 {
            StoreError::Mismatch(format!(
                "accepted {} as item {}, but it is not yet confirmed after {} s: look that id up \
                 later, or repeat the command",
                file.name(),
                ids[0],
                timeout.as_secs()
            ))
        } else {
            StoreError::Unavailable(format!(
                "has not confirmed {} ({}): check your funds there",
                file.name(),
                response.status.as_u16()
            ))
        })
    }

    /// Returns the id under which the service confirms an item, or `None` after the timeout.
    fn wait_for_item<'a>(
        &self,
        prefix: &str,
        ids: &[&'a str],
        timeout: Duration,
    ) -> Result<Option<&'a str>, StoreError> {
        let started = Instant::now();
        let mut backoff = Backoff::new(MIN_CONFIRM_PAUSE, MAX_CONFIRM_PAUSE);
        loop {
            for id in ids {
                if self.has_item(prefix, id)? {
                    return Ok(Some(id));
                }
            }
            let Some(remaining) = timeout.checked_sub(started.elapsed()) else {
                return Ok(None);
            };
            std::thread::sleep(backoff.next_delay().min(remaining));
        }
    }

    fn require_success(&self, response: &JsonResponse, file: &LocalFile) -> Result<(), StoreError> {
        match response.status.as_u16() {
            200..=299 => Ok(()),
            402 => Err(StoreError::NoCapacity(format!(
                "requires payment (402) for a file of {}: {}",
                format_size(file.bytes),
                self.funding_remedy()
            ))),
            _ => Err(self.status_error(response)),
        }
    }

    fn status_error(&self, response: &JsonResponse) -> StoreError {
        match response.status.as_u16() {
            // These services take no token, so the usual remedy does not apply.
            code @ (401 | 403) => StoreError::Refused(format!(
                "denied access ({code}): check the host, or use another wallet"
            )),
            _ => self.client.status_error(response.status),
        }
    }

    /// Sends an item in one request, to the upload route below `prefix`.
    fn send_whole(
        &self,
        prefix: &str,
        item: &DataItem,
        file: &LocalFile,
    ) -> Result<JsonResponse, StoreError> {
        let route = self.route(&format!("{prefix}tx/solana"));
        let request = self.client.post(&route).content_type(BINARY);
        read_json(send_stream(
            request,
            item.stream(file.reader()?),
            item.bytes,
        )?)
    }

    /// Sends a large item as Irys's SDK does: opens an upload, sends chunks by offset, and closes
    /// it.
    fn send_in_chunks(
        &self,
        item: &DataItem,
        file: &LocalFile,
    ) -> Result<JsonResponse, StoreError> {
        let version = ("x-chunking-version", "2");
        let opened = read_json(
            self.client
                .get_with(&self.route("chunks/solana/-1/-1"), &[version])?,
        )?;
        self.require_success(&opened, file)?;
        let is_id = |id: &&str| {
            id.bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
        };
        let id = opened.body["id"]
            .as_str()
            .filter(is_id)
            .ok_or_else(not_an_upload_service)?;
        let max_bytes = opened.body["max"].as_u64().filter(|bytes| *bytes > 0);
        let chunk_bytes = IRYS_CHUNK_BYTES
            .min(max_bytes.unwrap_or(u64::MAX))
            .max(opened.body["min"].as_u64().unwrap_or(0));
        let mut stream = item.stream(file.reader()?);
        let mut offset = 0;
        while offset < item.bytes {
            let request = self
                .client
                .post(&self.route(&format!("chunks/solana/{id}/{offset}")));
            let request = request.header(version.0, version.1).content_type(BINARY);
            let length = chunk_bytes.min(item.bytes - offset);
            self.require_success(
                &read_json(send_stream(request, &mut stream, length)?)?,
                file,
            )?;
            offset += length;
        }
        let request = self
            .client
            .post_finish(&self.route(&format!("chunks/solana/{id}/-1")));
        read_json(send_bytes(
            request.header(version.0, version.1).content_type(BINARY),
            &[],
        )?)
    }

    /// Asks the service whether it has an item.
    fn has_item(&self, prefix: &str, id: &str) -> Result<bool, StoreError> {
        let route = match self.service {
            Service::Turbo => format!("{prefix}tx/{id}/status"),
            Service::Irys => format!("tx/{id}"),
        };
        let response = self.client.get_json(&self.route(&route))?;
        match (response.status.as_u16(), self.service) {
            (200, Service::Turbo) => Ok(matches!(
                response.body["status"].as_str(),
                Some("CONFIRMED" | "FINALIZED")
            )),
            (200, Service::Irys) => Ok(response.body["id"] == id),
            (400 | 404, _) => Ok(false),
            _ => Err(self.status_error(&response)),
        }
    }

    fn address(&self, id: &str) -> String {
        match self.service {
            Service::Turbo => format!("ar://{id}"),
            Service::Irys if self.url.base() == IRYS_URL => format!("{IRYS_GATEWAY}{id}"),
            Service::Irys => self.route(&format!("tx/{id}/data")),
        }
    }

    /// Fetches a limit, price or balance. Returns null if the service does not publish it.
    fn query(&self, route: &str) -> Result<Value, StoreError> {
        let response = self.client.get_json(&self.route(route))?;
        match response.status.as_u16() {
            200 => Ok(response.body),
            408 | 429 | 500.. => Err(self.status_error(&response)),
            _ => Ok(Value::Null),
        }
    }

    fn check_free_limit(&self, item_bytes: u64) -> Result<(), StoreError> {
        match self.query("info")?["freeUploadLimitBytes"].as_u64() {
            Some(limit) if item_bytes > limit => Err(StoreError::NoCapacity(format!(
                "takes files of up to {} for free, and the report has one of about {}: {}",
                format_size(limit),
                format_size(item_bytes),
                self.funding_remedy()
            ))),
            _ => Ok(()),
        }
    }

    fn check_balance(&self, bytes: u64) -> Result<(), StoreError> {
        let amount = |value: &Value| value.as_u64().or_else(|| value.as_str()?.parse().ok());
        let price = self.query(&format!("price/solana/{bytes}"))?;
        let address = self.wallet_address();
        let account = self.query(&format!("account/balance/solana?address={address}"))?;
        match (amount(&price), amount(&account["balance"])) {
            (Some(price), Some(balance)) if balance < price => {
                Err(StoreError::NoCapacity(format!(
                    "charges {price} lamports for about {}, and the balance is {balance}: {}",
                    format_size(bytes),
                    self.funding_remedy()
                )))
            }
            _ => Ok(()),
        }
    }
}

impl Service {
    const fn prefix(self) -> &'static str {
        match self {
            Self::Turbo => "arweave",
            Self::Irys => "irys",
        }
    }
}

fn confirmation_timeout(item_bytes: u64) -> Result<Duration, StoreError> {
    let seconds = match variable(CONFIRM_VARIABLE) {
        Some(text) => text
            .parse()
            .map_err(|_| StoreError::Local(format!("{CONFIRM_VARIABLE} must be a whole number")))?,
        None => CONFIRM_S_PER_GIB * item_bytes.div_ceil(1 << 30),
    };
    Ok(Duration::from_secs(seconds))
}

/// Returns whether a response may be that of a proxy that does not pass the route.
fn is_route_closed(response: &JsonResponse) -> bool {
    matches!(response.status.as_u16(), 401 | 403..=405 | 501)
}

fn throwaway_wallet() -> Result<Ed25519KeyPair, Failure> {
    let mut seed = Zeroizing::new([0; 32]);
    SystemRandom::new().fill(&mut *seed).map_err(|e| {
        Failure::input(format!("cannot get randomness for a throwaway wallet: {e}"))
    })?;
    Ed25519KeyPair::from_seed_unchecked(&*seed)
        .map_err(|e| Failure::input(format!("cannot create a throwaway wallet: {e}")))
}

fn not_an_upload_service() -> StoreError {
    StoreError::Refused(
        "does not respond like an upload service: use one such as arweave:upload.ardrive.io or \
         irys:uploader.irys.xyz"
            .to_owned(),
    )
}

impl Store for ArweaveStore {
    fn name(&self) -> &str {
        &self.name
    }

    fn label(&self) -> String {
        format!("{}:{}", self.service.prefix(), self.url.label())
    }

    fn is_public_and_permanent(&self) -> bool {
        true
    }

    fn has_secret_locations(&self) -> bool {
        self.service == Service::Irys && self.url.has_path()
    }

    fn check_capacity(&self, size: ReportSize) -> Result<(), StoreError> {
        let largest_item_bytes = size.largest_file_bytes + HEADER_BYTES;
        match self.service {
            Service::Turbo if self.key_variable.is_none() => {
                self.check_free_limit(largest_item_bytes)
            }
            // Turbo keeps balances on another host, which the user did not name.
            Service::Turbo => Ok(()),
            Service::Irys if largest_item_bytes < IRYS_FREE_BYTES => Ok(()),
            Service::Irys => self.check_balance(size.total_bytes + size.files * HEADER_BYTES),
        }
    }

    fn upload(&self, report: &mut ReportUpload<'_>) -> Result<(), StoreError> {
        report.each_missing_file(|file| self.upload_file(file))
    }
}
