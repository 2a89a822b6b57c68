//! The `relay` store, and the client of a relay's API. A relay takes a report's files in parts, so
//! an interrupted upload resumes within a file, and lists the report only when it is complete.

use super::backend::{ReportUpload, Store, StoreError};
use super::client::{BINARY, Client, JsonResponse, read_json, send_bytes, send_stream};
use super::credentials::{Credential, IRYS_KEY_VARIABLE, MARKETPLACE_KEY_VARIABLE};
use super::local_file::LocalFile;
use super::marketplace::MARKETPLACE_URL_VARIABLE;
use super::size::ReportSize;
use super::store_url::StoreUrl;
use crate::cli::common::exit::{Code, Failure};
use crate::cli::common::home::Home;
use crate::cli::common::output::format_size;
use crate::cli::serving::relay::{discover, find_credential};
use obelysk_net::CoordinatorAddress;
use serde::Deserialize;
use serde_json::{Value, json};
use std::io::{Seek as _, SeekFrom};
use std::path::PathBuf;
use std::time::Duration;

/// The store's name in messages.
pub(crate) const LABEL: &str = "the cluster's relay";
/// The `format` in a relay's limits, which tells it from a marketplace.
const FORMAT: &str = "obelysk.relay/1";
/// An upload that the relay interrupts, because it is busy or has another offset, is tried this
/// often, with these pauses.
const MAX_ATTEMPTS: u32 = 4;
const RETRY_PAUSE: Duration = Duration::from_millis(700);

/// Selects the cluster whose relay is used. By default, it is the one that the home folder belongs
/// to.
#[derive(Clone)]
pub(crate) struct ClusterSelection {
    pub home: Home,
    /// The value of `--coordinator`.
    pub coordinator: Option<String>,
    /// The value of `--client`.
    pub client_file: Option<PathBuf>,
}

/// The limits of one owner at a relay.
#[derive(Deserialize)]
struct Limits {
    max_report_bytes: u64,
    max_files: u64,
    max_part_bytes: std::num::NonZeroU64,
    remaining_bytes: u64,
    remaining_reports: u64,
}

/// A report as the relay describes it.
#[derive(Deserialize)]
struct RemoteReport {
    id: String,
    state: String,
    files: Vec<RemoteFile>,
}

#[derive(Deserialize)]
struct RemoteFile {
    sha256: String,
    /// Number of bytes that the relay has so far.
    received: u64,
}

/// A failed attempt to upload a report.
struct AttemptError {
    error: StoreError,
    is_retryable: bool,
}

impl From<StoreError> for AttemptError {
    fn from(error: StoreError) -> Self {
        Self {
            error,
            is_retryable: false,
        }
    }
}

/// A session with a relay.
pub(crate) struct Relay<'a> {
    client: &'a Client,
    url: &'a StoreUrl,
    limits: Limits,
}

impl<'a> Relay<'a> {
    /// Fetches the owner's limits. Returns `None` if the server is not a relay.
    pub(crate) fn connect(
        client: &'a Client,
        url: &'a StoreUrl,
    ) -> Result<Option<Self>, StoreError> {
        let response = client.get_json(&format!("{}api/v1/relay/limits", url.base()))?;
        if response.status == 200 && response.body["format"] == FORMAT {
            let limits = serde_json::from_value(response.body).map_err(|_| not_a_relay())?;
            return Ok(Some(Self {
                client,
                url,
                limits,
            }));
        }
        let is_rejected = response.body["error"]["code"] == "invalid_key";
        if is_rejected || matches!(response.status.as_u16(), 408 | 429 | 500..) {
            return Err(response_error(client, &response));
        }
        Ok(None)
    }

    /// Compares a report's size with the owner's limits and quota.
    pub(crate) fn check_capacity(&self, size: ReportSize) -> Result<(), StoreError> {
        let limits = &self.limits;
        let needed = format_size(size.total_bytes);
        let reason = if size.total_bytes > limits.max_report_bytes || size.files > limits.max_files
        {
            format!(
                "takes reports of up to {} in {} files, and this one has about {needed} in {}: \
                 use a smaller --sample, or ask its operator to raise the limit",
                format_size(limits.max_report_bytes),
                limits.max_files,
                size.files
            )
        } else if size.total_bytes > limits.remaining_bytes || limits.remaining_reports == 0 {
            format!(
                "has a quota of {} and {} reports left for you, and the report needs about \
                 {needed}: delete reports on its page, or ask its operator to raise the quota",
                format_size(limits.remaining_bytes),
                limits.remaining_reports
            )
        } else {
            return Ok(());
        };
        Err(StoreError::NoCapacity(reason))
    }

    /// Uploads a report. With `allows_permanent` (the `--permanent` flag), the relay may forward it
    /// to a permanent network even if some files are readable.
    pub(crate) fn upload(
        &self,
        report: &mut ReportUpload<'_>,
        allows_permanent: bool,
    ) -> Result<(), StoreError> {
        let files = report.files();
        let describe = |file: &LocalFile| json!({ "name": file.name(), "size": file.bytes, "sha256": file.sha256 });
        let mut declaration =
            json!({ "name": report.name(), "forward_unencrypted": allows_permanent });
        declaration["files"] = files.iter().map(describe).collect();
        if let Some(model) = report.model {
            declaration["model"] = model.into();
        }
        let mut attempts = 1;
        let report_url = loop {
            match self.send_report(&declaration, &files) {
                Ok(report_url) => break report_url,
                Err(failed) if failed.is_retryable && attempts < MAX_ATTEMPTS => attempts += 1,
                Err(failed) => return Err(failed.error),
            }
            std::thread::sleep(RETRY_PAUSE);
        };
        self.confirm(&report_url, &files)?;
        for index in 0..files.len() {
            report
                .manifest
                .record_upload(index, format!("{report_url}/files/{index}"));
        }
        report.manifest.page = Some(format!("{}storage", self.url.base()));
        report.save()
    }

    /// Declares the report, sends the bytes that the relay lacks, and commits. Returns its URL.
    fn send_report(
        &self,
        declaration: &Value,
        files: &[LocalFile],
    ) -> Result<String, AttemptError> {
        let reports_url = format!("{}api/v1/relay/reports", self.url.base());
        let request = self
            .client
            .post(&reports_url)
            .content_type("application/json");
        let response = read_json(send_bytes(request, declaration.to_string().as_bytes())?)?;
        let remote = parse_report(self.require_success(response)?, files)?;
        let report_url = format!("{reports_url}/{}", remote.id);
        for (index, (file, remote_file)) in files.iter().zip(&remote.files).enumerate() {
            let mut offset = remote_file.received;
            let mut reader = file.reader()?;
            reader
                .seek(SeekFrom::Start(offset.min(file.bytes)))
                .map_err(|error| file.read_error(&error))?;
            while offset < file.bytes {
                let length = self.limits.max_part_bytes.get().min(file.bytes - offset);
                let request = self
                    .client
                    .put(&format!("{report_url}/files/{index}?offset={offset}"));
                let response = send_stream(request.content_type(BINARY), &mut reader, length)?;
                self.require_success(read_json(response)?)?;
                offset += length;
            }
        }
        let request = self.client.post_finish(&format!("{report_url}/commit"));
        self.require_success(read_json(send_bytes(request, &[])?)?)?;
        Ok(report_url)
    }

    /// Asks for the report again, which makes the relay look for its files.
    fn confirm(&self, report_url: &str, files: &[LocalFile]) -> Result<(), StoreError> {
        let response = self.client.get_json(report_url)?;
        if response.status == 404 || response.body["error"]["code"] == "storage_failed" {
            return Err(StoreError::lost("the report"));
        }
        let body = self
            .require_success(response)
            .map_err(|failed| failed.error)?;
        if parse_report(body, files)?.state == "stored" {
            Ok(())
        } else {
            Err(StoreError::lost("the report"))
        }
    }

    fn require_success(&self, response: JsonResponse) -> Result<Value, AttemptError> {
        if response.status.is_success() {
            return Ok(response.body);
        }
        Err(AttemptError {
            error: response_error(self.client, &response),
            is_retryable: matches!(response.status.as_u16(), 409 | 429),
        })
    }
}

/// Parses the relay's description of a report, which must list exactly these files.
fn parse_report(body: Value, files: &[LocalFile]) -> Result<RemoteReport, StoreError> {
    let report: RemoteReport = serde_json::from_value(body).map_err(|_| not_a_relay())?;
    // The id becomes part of URLs that are printed.
    if report.id.is_empty() || !report.id.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
        return Err(not_a_relay());
    }
    let digests = report.files.iter().map(|file| &file.sha256);
    if !digests.eq(files.iter().map(|file| &file.sha256)) {
        return Err(StoreError::Mismatch(
            "lists other files than were uploaded: use another store".to_owned(),
        ));
    }
    Ok(report)
}

/// Converts an error response, with the server's own explanation if it has one.
pub(crate) fn response_error(client: &Client, response: &JsonResponse) -> StoreError {
    let Some(message) = response.body["error"]["message"].as_str() else {
        return client.status_error(response.status);
    };
    let code = response.status.as_u16();
    let reason = format!("responded with status {code}: {}", client.quote(message));
    match code {
        402 | 413 | 507 => StoreError::NoCapacity(reason),
        408 | 409 | 429 | 500.. => StoreError::Unavailable(reason),
        422 => StoreError::Mismatch(reason),
        _ => StoreError::Refused(reason),
    }
}

fn not_a_relay() -> StoreError {
    StoreError::Refused(
        "does not respond like a relay: ask its operator to check the URL and any proxy".to_owned(),
    )
}

/// The relay of the user's cluster. Its URL and key come from the coordinator.
pub(crate) struct RelayStore {
    cluster: ClusterSelection,
    coordinator: Option<CoordinatorAddress>,
    name: String,
    allows_permanent: bool,
}

impl RelayStore {
    /// Creates the store without contacting the cluster.
    ///
    /// # Errors
    /// The coordinator's address is malformed.
    pub(crate) fn new(cluster: &ClusterSelection, allows_permanent: bool) -> Result<Self, Failure> {
        let address = cluster.coordinator.as_deref();
        let coordinator = address.map(str::parse).transpose()?;
        // A report that was stored for one member is not stored for another. An unusable credential
        // is reported when the relay is needed.
        let credential = find_credential(
            &cluster.home,
            coordinator.as_ref(),
            cluster.client_file.as_deref(),
        );
        let name = match credential {
            Ok(Some(credential)) => format!("relay of member {}", credential.id()),
            _ => "relay".to_owned(),
        };
        Ok(Self {
            cluster: cluster.clone(),
            coordinator,
            name,
            allows_permanent,
        })
    }

    /// Asks the coordinator for the relay's URL and this client's key.
    fn find_cluster_relay(&self) -> Result<Option<(String, String)>, Failure> {
        let client_file = self.cluster.client_file.as_deref();
        let access = discover(&self.cluster.home, self.coordinator.as_ref(), client_file)?;
        Ok(access.map(|access| (access.url, access.key)))
    }

    /// Finds the relay, and passes a session with it to `action`.
    fn with_relay(
        &self,
        action: impl FnOnce(&Relay<'_>) -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        let found = self
            .find_cluster_relay()
            .map_err(|failure| match failure.code {
                Code::Cluster => {
                    StoreError::Unavailable(format!("cannot be reached: {}", failure.error))
                }
                _ => StoreError::Refused(format!("cannot be used: {}", failure.error)),
            })?;
        let (url, key) = found.ok_or_else(|| {
            StoreError::NoCapacity(format!(
                "was not found: give the --coordinator of a cluster that runs one. For `--store \
                 auto`, you can instead set {IRYS_KEY_VARIABLE}, or {MARKETPLACE_URL_VARIABLE} \
                 and {MARKETPLACE_KEY_VARIABLE}"
            ))
        })?;
        let url = StoreUrl::parse(&url)
            .map_err(|error| StoreError::Refused(format!("has an unusable URL: {error}")))?;
        let key = Credential {
            value: Some(key.into()),
            variable: "the file of --client".to_owned(),
        };
        let client = Client::with_api_key(&url, key);
        action(&Relay::connect(&client, &url)?.ok_or_else(not_a_relay)?)
    }
}

impl Store for RelayStore {
    fn name(&self) -> &str {
        &self.name
    }

    fn label(&self) -> String {
        LABEL.to_owned()
    }

    fn check_capacity(&self, size: ReportSize) -> Result<(), StoreError> {
        self.with_relay(|relay| relay.check_capacity(size))
    }

    fn upload(&self, report: &mut ReportUpload<'_>) -> Result<(), StoreError> {
        self.with_relay(|relay| relay.upload(report, self.allows_permanent))
    }
}
