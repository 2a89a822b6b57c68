//! Connects a relay's forwarding to the client of Arweave and Irys.

use super::arweave::ArweaveStore;
use super::backend::Store;
use super::credentials::Credentials;
use super::local_file::LocalFile;
use super::spec::{SpecError, StoreSpec};
use crate::cli::common::exit::Failure;
use obelysk_relay::Forwarder;
use std::path::Path;

/// Opens the store that a relay's `forward_to` names, with the operator's key.
///
/// # Errors
/// The store is not a permanent one, or its key is invalid.
pub(crate) fn open_forwarder(spec: &str) -> Result<Box<dyn Forwarder>, Failure> {
    let invalid = |reason: &dyn std::fmt::Display| {
        Failure::input(format!(
            "the relay's setting `forward_to` is invalid: {reason}"
        ))
    };
    Ok(Box::new(match StoreSpec::parse(spec) {
        Ok(StoreSpec::Arweave(url)) => {
            let key = Credentials::new(&[], &[&url])?.signing_key(&url)?;
            ArweaveStore::turbo(url, key)?
        }
        Ok(StoreSpec::Irys(url)) => ArweaveStore::irys(url)?,
        Err(SpecError::Url(error)) => return Err(invalid(&error)),
        _ => return Err(invalid(&"give arweave:HOST, irys or irys:HOST")),
    }))
}

impl Forwarder for ArweaveStore {
    fn label(&self) -> String {
        Store::label(self)
    }

    fn forward(&self, file: &Path) -> Result<String, String> {
        let file =
            LocalFile::open(file).map_err(|error| format!("cannot read the file: {error}"))?;
        let address = self
            .upload_file(&file)
            .map_err(|error| format!("{} {error}", Store::label(self)))?;
        if !self.has_secret_locations() {
            return Ok(address);
        }
        // Owners see the result, so they get only the id in `SECRET_PATH/tx/ID/data`.
        Ok(format!(
            "Irys item {}",
            address.rsplit('/').nth(1).unwrap_or_default()
        ))
    }
}
