//! `s3://BUCKET/PREFIX`: any server that speaks S3. Key, server and region are named by the variables that S3's own tools read; where there is no key,
//! nobody is asked for one.

use super::place::{Fault, Place};
use crate::cli::cluster::{Runtime, runtime};
use crate::cli::exit::Failure;
use crate::cli::secrets::given::variable;
use obelysk_coordinator::blobs::{BlobError, Shelf, StoreSettings};

const KEY: [&str; 2] = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"];
const SERVER: [&str; 2] = ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"];
const REGION: [&str; 2] = ["AWS_REGION", "AWS_DEFAULT_REGION"];

/// A bucket.
pub struct Bucket {
    runtime: Runtime,
    shelf: Shelf,
    /// As it was given, without a last slash.
    place: String,
    name: String,
}

impl Bucket {
    /// That of an address.
    ///
    /// # Errors
    /// No bucket, or no key to it.
    pub fn new(address: &str) -> Result<Self, Failure> {
        let set = |names: [&str; 2]| names.into_iter().find_map(variable).map(|text| text.to_string()).unwrap_or_default();
        if let Some(missing) = KEY.into_iter().find(|name| variable(name).is_none()) {
            return Err(Failure::input(format!("--store {address} needs a key: set {missing}")));
        }
        let place = address.trim_end_matches('/').to_owned();
        let settings =
            StoreSettings { place: place.clone(), endpoint: set(SERVER), region: set(REGION), credentials: String::new() };
        let server = if settings.endpoint.is_empty() { String::new() } else { format!(" at {}", settings.endpoint) };
        let shelf = Shelf::new(&settings, variable)?;
        Ok(Self { runtime: runtime()?, shelf, name: format!("{place}{server}"), place })
    }
}

/// Remedies name the settings of a coordinator, which has others.
const REMEDIES: [(&str, &str); 3] = [
    ("`store_region` or `store_endpoint`", "AWS_REGION or AWS_ENDPOINT_URL"),
    (", or the file in `store_credentials`", ""),
    ("the setting `store`", "the address"),
];

fn fault(error: BlobError) -> Fault {
    let own = |cause: String| REMEDIES.iter().fold(cause, |cause, (theirs, ours)| cause.replace(theirs, ours));
    match error {
        BlobError::Unreached { cause, .. } => Fault::Away(cause),
        BlobError::NoRoom { .. } | BlobError::Full { .. } => Fault::Away("is full".to_owned()),
        BlobError::Refused { cause, .. } | BlobError::Store { cause, .. } => Fault::Refused(own(cause)),
        error => Fault::Refused(own(error.to_string())),
    }
}

impl Place for Bucket {
    fn name(&self) -> &str {
        &self.name
    }

    fn label(&self) -> String {
        self.place.clone()
    }

    fn address(&self, sha256: &str) -> Option<String> {
        Some(format!("{}/{sha256}", self.place))
    }

    fn get(&self, address: &str, _most: u64) -> Result<Option<Vec<u8>>, Fault> {
        let name = address.rsplit('/').next().unwrap_or_default();
        self.runtime.block_on(self.shelf.get(name)).map_err(fault)
    }

    fn put(&self, sha256: &str, bytes: &[u8]) -> Result<String, Fault> {
        self.runtime.block_on(self.shelf.put(sha256, bytes.to_vec())).map_err(fault)?;
        Ok(format!("{}/{sha256}", self.place))
    }
}
