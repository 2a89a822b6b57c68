//! The `s3://BUCKET/PREFIX` store, for any S3-compatible server. Credentials, endpoint and region
//! come from the standard AWS environment variables, unless `OBELYSK_S3_CREDENTIALS` names a file or
//! a role. If the credentials are not set, no other source is queried for them.

use super::backend::{ContentStore, ReportUpload, Store, StoreError};
use super::local_file::LocalFile;
use crate::cli::common::exit::Failure;
use crate::cli::common::output::hex;
use crate::cli::tools::secrets::loaded::variable;
use obelysk_coordinator::blobs::{BlobError, FileBucket, StoreSettings};
use ring::digest::{Context, SHA256};
use tokio::runtime::{Builder, Runtime};

/// Environment variables with the credentials. Both must be set, unless a file or a role is named.
const KEY_VARIABLES: [&str; 2] = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"];
/// Environment variables with the server's URL, in order of precedence.
const ENDPOINT_VARIABLES: [&str; 2] = ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"];
/// Environment variables with the region, in order of precedence.
const REGION_VARIABLES: [&str; 2] = ["AWS_REGION", "AWS_DEFAULT_REGION"];

/// An S3 bucket and prefix.
pub(crate) struct BucketStore {
    runtime: Runtime,
    client: FileBucket,
    /// The `s3://` URL as given, without a trailing slash.
    url: String,
    /// The URL, followed by the endpoint if one is set, to distinguish buckets on different
    /// servers.
    name: String,
}

/// Creates the client of the `s3://` URL that is the value of `flag`, and returns it with its settings.
///
/// # Errors
/// The URL does not name a valid bucket, or the credentials are missing.
pub(crate) fn open_bucket(
    flag: &str,
    address: &str,
) -> Result<(FileBucket, StoreSettings), Failure> {
    let read_first_set = |names: [&str; 2]| {
        names
            .into_iter()
            .find_map(variable)
            .map(|text| text.to_string())
            .unwrap_or_default()
    };
    if let Some(missing) = KEY_VARIABLES
        .into_iter()
        .find(|name| variable(name).is_none())
        && variable(FileBucket::CREDENTIALS_VARIABLE).is_none()
    {
        return Err(Failure::input(format!(
            "{flag} {address} needs a key: set {missing}"
        )));
    }
    let settings = StoreSettings {
        place: address.trim_end_matches('/').to_owned(),
        endpoint: read_first_set(ENDPOINT_VARIABLES),
        region: read_first_set(REGION_VARIABLES),
        credentials: String::new(),
    };
    Ok((FileBucket::new(&settings, variable)?, settings))
}

impl BucketStore {
    /// Creates a store for an `s3://` URL.
    ///
    /// # Errors
    /// As [`open_bucket`].
    pub(crate) fn new(address: &str) -> Result<Self, Failure> {
        let (client, settings) = open_bucket("--store", address)?;
        let url = settings.place;
        let endpoint_suffix = if settings.endpoint.is_empty() {
            String::new()
        } else {
            format!(" at {}", settings.endpoint)
        };
        Ok(Self {
            // Worker threads would each retain freed parts, which raises the peak memory.
            runtime: Builder::new_current_thread().enable_all().build()?,
            client,
            name: format!("{url}{endpoint_suffix}"),
            url,
        })
    }
}

/// The S3 client's error hints name coordinator settings, which do not apply here. Each pair is
/// such a phrase and its replacement.
const HINT_REPLACEMENTS: [(&str, &str); 3] = [
    (
        "`store_region` or `store_endpoint`",
        "AWS_REGION or AWS_ENDPOINT_URL",
    ),
    (
        "allow it to list the bucket and to read, write and delete objects and uploads there",
        "allow it s3:ListBucket, s3:GetObject and s3:PutObject",
    ),
    ("the setting `store`", "the --store URL"),
];

fn store_error(error: BlobError) -> StoreError {
    let adapt_hints = |cause: String| {
        HINT_REPLACEMENTS
            .iter()
            .fold(cause, |cause, (phrase, replacement)| {
                cause.replace(phrase, replacement)
            })
    };
    match error {
        BlobError::Unreached { cause, .. } => StoreError::Unavailable(cause),
        BlobError::NoRoom { .. } | BlobError::Full { .. } => {
            StoreError::NoCapacity("is full".to_owned())
        }
        BlobError::Refused { cause, .. } | BlobError::Store { cause, .. } => {
            StoreError::Refused(adapt_hints(cause))
        }
        error => StoreError::Refused(adapt_hints(error.to_string())),
    }
}

impl Store for BucketStore {
    fn name(&self) -> &str {
        &self.name
    }

    fn label(&self) -> String {
        self.url.clone()
    }

    fn upload(&self, report: &mut ReportUpload<'_>) -> Result<(), StoreError> {
        report.each_missing_file(|file| self.upload_and_verify(file))
    }
}

impl ContentStore for BucketStore {
    fn location(&self, file: &LocalFile) -> String {
        format!("{}/{}", self.url, file.sha256)
    }

    fn compare(&self, file: &LocalFile) -> Result<Option<bool>, StoreError> {
        let mut hash = Context::new(&SHA256);
        let download = self
            .client
            .get_in_parts(&file.sha256, file.bytes, |part| hash.update(part));
        let exists = self.runtime.block_on(download).map_err(store_error)?;
        Ok(exists.then(|| hex(hash.finish().as_ref()) == file.sha256))
    }

    fn put(&self, file: &LocalFile) -> Result<(), StoreError> {
        let upload = self
            .client
            .put_in_parts(&file.sha256, file.reader()?, file.bytes);
        self.runtime.block_on(upload).map_err(store_error)
    }
}
