//! The `https://HOST/PATH/` store: a server that accepts files with PUT and serves them with GET,
//! such as a WebDAV server.

use super::backend::{ContentStore, ReportUpload, Store, StoreError};
use super::client::{BINARY, Client, incomplete_response, send_stream};
use super::credentials::Credential;
use super::local_file::LocalFile;
use super::store_url::StoreUrl;

/// An HTTP server used as a store.
pub(crate) struct WebStore {
    client: Client,
    url: StoreUrl,
}

impl WebStore {
    /// Creates a store for this URL, with the token for its host.
    pub(crate) fn new(url: StoreUrl, token: Credential) -> Self {
        Self {
            client: Client::new(&url, token),
            url,
        }
    }
}

impl Store for WebStore {
    fn name(&self) -> &str {
        self.url.base()
    }

    fn label(&self) -> String {
        self.url.label()
    }

    fn has_secret_locations(&self) -> bool {
        self.url.has_path()
    }

    fn upload(&self, report: &mut ReportUpload<'_>) -> Result<(), StoreError> {
        report.each_missing_file(|file| self.upload_and_verify(file))
    }
}

impl ContentStore for WebStore {
    fn location(&self, file: &LocalFile) -> String {
        format!("{}{}", self.url.base(), file.sha256)
    }

    fn compare(&self, file: &LocalFile) -> Result<Option<bool>, StoreError> {
        let response = self.client.get(&self.location(file))?;
        match response.status().as_u16() {
            200 => {}
            404 | 410 => return Ok(None),
            _ => return Err(self.client.status_error(response.status())),
        }
        let is_web_page = response.body().mime_type() == Some("text/html");
        let copy = response.into_body().into_reader();
        let is_equal = file.matches(copy).map_err(incomplete_response)?;
        if is_web_page && !is_equal {
            return Err(StoreError::Mismatch(
                "responds with a web page instead of the file: check the URL and the token"
                    .to_owned(),
            ));
        }
        Ok(Some(is_equal))
    }

    fn put(&self, file: &LocalFile) -> Result<(), StoreError> {
        let request = self.client.put(&self.location(file));
        let request = request.header("if-none-match", "*").content_type(BINARY);
        let status = send_stream(request, file.reader()?, file.bytes)?.status();
        match status.as_u16() {
            // 412 means that the file already exists. The caller reads it back and compares it.
            200..=299 | 412 => Ok(()),
            // Some servers mean the same by 409, but in WebDAV it means that the folder is missing
            // (RFC 4918, 9.7.1).
            409 if self.compare(file)?.is_some() => Ok(()),
            409 => Err(StoreError::Refused(
                "has no such folder (409): create the folder on the server".to_owned(),
            )),
            _ => Err(self.client.status_error(status)),
        }
    }
}
