//! Caches the result of a finished registration, so that a script can repeat the command without
//! the nodes repeating hours of work.

use super::Options;
use crate::Error;
use crate::models::home::HomeFolder;
use crate::register::output_folder::digests;
use crate::register::purpose::Purpose;
use crate::register::{Attention, RegisterOptions, Trees};
use obelysk_files::Access;
use obelysk_model::fetch::remote::PinnedCheckpoint;
use obelysk_wire::BlobRef;
use serde_json::Value;
use std::path::{Path, PathBuf};

/// The file for the result of one checkpoint with one set of options.
pub(crate) struct CachedResult(PathBuf);

impl CachedResult {
    /// `small_files` is the folder into which `source` was pinned.
    pub(crate) fn new(
        home: &HomeFolder,
        source: &PinnedCheckpoint,
        small_files: &Path,
        options: Options<'_>,
        switches: &RegisterOptions,
        replicas: usize,
    ) -> Result<Self, Error> {
        let options = Options {
            replace: false,
            ..options
        };
        let versions: Vec<String> = source
            .files()
            .iter()
            .map(|file| source.version(file))
            .collect();
        // With groups, this purpose also chooses the precision and the code rate.
        let has_groups = options.trees == Some(Trees::Groups);
        let purpose = if switches.is_for(Purpose::Starknet) && has_groups {
            " starknet"
        } else {
            ""
        };
        let attention = match switches.attention {
            Some(Attention::Fine) => " fine",
            _ => "",
        };
        let finer = if switches.try_finer { " finer" } else { "" };
        // A change of the debug format causes a cache miss, after which `--replace` is needed.
        let key = format!(
            "{options:?}{purpose}{attention}{finer} {replicas} {versions:?} {:?}",
            digests(small_files)?
        );
        let name = format!(
            "registration-{}.json",
            hex::encode(BlobRef::of(key.as_bytes()).digest)
        );
        Ok(Self(home.cache().join(name)))
    }

    /// Returns the earlier result if it is for this model.
    pub(crate) fn read(&self, model: &[u8; 32]) -> Option<Value> {
        let result: Value = serde_json::from_slice(&std::fs::read(&self.0).ok()?).ok()?;
        (result["model_id"] == hex::encode(model)).then_some(result)
    }

    /// Stores the result. The model is published by then, so a failure is only logged.
    pub(crate) fn write(&self, result: &Value) {
        let written = self
            .0
            .parent()
            .map_or(Ok(()), std::fs::create_dir_all)
            .and_then(|()| {
                obelysk_files::replace(&self.0, result.to_string().as_bytes(), Access::Umask)
            });
        if let Err(error) = written {
            tracing::warn!(%error, "cannot cache the result of the registration");
        }
    }
}
