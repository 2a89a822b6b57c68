//! The `ipfs:ADDRESS` store: uploads to an IPFS node through Kubo's RPC API. The node pins each
//! file and serves it to anyone who knows its content id (CID), so an upload cannot be retracted.

use super::backend::{ReportUpload, Store, StoreError};
use super::client::{
    Client, incomplete_response, read_json, read_small_body, send_bytes, send_stream,
};
use super::credentials::Credential;
use super::local_file::LocalFile;
use super::store_url::StoreUrl;
use serde_json::Value;
use std::io::Read as _;
use ureq::Body;
use ureq::http::Response;

/// URI scheme of IPFS files.
const SCHEME: &str = "ipfs://";

/// An IPFS node used as a store.
pub(crate) struct IpfsStore {
    client: Client,
    url: StoreUrl,
    name: String,
}

impl IpfsStore {
    /// Creates a store for the node whose RPC API is at this URL.
    pub(crate) fn new(url: StoreUrl, token: Credential) -> Self {
        let name = format!("ipfs:{}", url.base());
        Self {
            client: Client::new(&url, token),
            url,
            name,
        }
    }

    fn route(&self, route: &str) -> String {
        format!("{}api/v0/{route}", self.url.base())
    }

    /// Passes a successful response on. Kubo reports every failure as status 500, with the cause in
    /// `Message`.
    fn require_success(&self, response: Response<Body>) -> Result<Response<Body>, StoreError> {
        if response.status().is_success() {
            return Ok(response);
        }
        let response = read_json(response)?;
        Err(match response.body["Message"].as_str() {
            Some(message) if response.status == 500 => {
                StoreError::Unavailable(format!("failed: {}", self.client.quote(message)))
            }
            _ => self.client.status_error(response.status),
        })
    }

    fn call(&self, route: &str) -> Result<Response<Body>, StoreError> {
        self.require_success(send_bytes(self.client.post(&self.route(route)), &[])?)
    }

    /// Sends a file and returns its CID. Adding a file twice is harmless.
    fn add(&self, file: &LocalFile) -> Result<String, StoreError> {
        // The multipart boundary must not occur in the file, and no file contains its own hash.
        let sha256 = &file.sha256;
        let boundary = format!("obelysk-{sha256}");
        let head = format!(
            "--{boundary}\r\ncontent-disposition: form-data; name=\"file\"; \
             filename=\"{sha256}\"\r\ncontent-type: application/octet-stream\r\n\r\n"
        );
        let tail = format!("\r\n--{boundary}--\r\n");
        let form = head.as_bytes().chain(file.reader()?).chain(tail.as_bytes());
        let request = self
            .client
            .post(&self.route("add?cid-version=1&raw-leaves=true&pin=true"))
            .content_type(format!("multipart/form-data; boundary={boundary}"));
        let response = send_stream(request, form, (head.len() + tail.len()) as u64 + file.bytes)?;
        let response_body = read_small_body(self.require_success(response)?)?;
        // The response has one JSON line for each added object.
        let last_line = response_body
            .split(|byte| *byte == b'\n')
            .rfind(|line| !line.is_empty())
            .unwrap_or_default();
        let added_object: Value = serde_json::from_slice(last_line).unwrap_or_default();
        let cid = added_object["Hash"]
            .as_str()
            .filter(|id| !id.is_empty() && id.bytes().all(|byte| byte.is_ascii_alphanumeric()));
        let not_kubo_error = || {
            StoreError::Refused("does not respond like a Kubo node: give the URL of its RPC API, such as http://127.0.0.1:5001".to_owned())
        };
        cid.map(str::to_owned).ok_or_else(not_kubo_error)
    }

    /// Adds a file, and confirms that the node has pinned it and returns it.
    fn upload_file(&self, file: &LocalFile) -> Result<String, StoreError> {
        let cid = self.add(file)?;
        // Once its output has begun, `add` reports a failed pin only in an HTTP trailer. The file
        // would then be readable until the node next collects garbage.
        let pins = read_json(self.call(&format!("pin/ls?type=recursive&arg={cid}"))?)?;
        if pins.body["Keys"].get(&cid).is_none() {
            return Err(StoreError::lost(&file.name()));
        }
        let copy = self.call(&format!("cat?arg={cid}"))?.into_body();
        if !file
            .matches(copy.into_reader())
            .map_err(incomplete_response)?
        {
            return Err(StoreError::Mismatch(format!(
                "has other bytes under {cid} than were uploaded: use another store"
            )));
        }
        Ok(format!("{SCHEME}{cid}"))
    }
}

impl Store for IpfsStore {
    fn name(&self) -> &str {
        &self.name
    }

    fn label(&self) -> String {
        format!("ipfs:{}", self.url.label())
    }

    fn is_public_and_permanent(&self) -> bool {
        true
    }

    fn upload(&self, report: &mut ReportUpload<'_>) -> Result<(), StoreError> {
        report.each_missing_file(|file| self.upload_file(file))
    }
}
