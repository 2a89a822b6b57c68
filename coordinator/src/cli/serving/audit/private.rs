//! Encrypts every file of a report for `--privacy private`. Each file becomes an age file beside
//! the original, and only these copies are uploaded.

use crate::cli::common::encryption::{self, Recipients, encrypt_file};
use crate::cli::common::exit::Failure;
use crate::cli::common::home::Home;
use crate::cli::common::output::Out;
use crate::cli::serving::home_key;
use obelysk_endpoint::audit::{Report, ReportEntry};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// Ending of the names of encrypted files.
pub(crate) const ENCRYPTED_SUFFIX: &str = ".age";

/// The keys that can decrypt a private report.
pub(crate) struct ReportEncryption {
    recipients: Recipients,
    /// The home folder's key, if it is the recipient.
    pub key_file: Option<PathBuf>,
    /// Identifies the recipients, so that a report for a lost or replaced key is not reused.
    pub fingerprint: String,
}

impl ReportEncryption {
    /// Uses the values of `--recipient`, or else the home folder's key.
    pub(crate) fn new(out: &Out, home: &Home, recipients: &[String]) -> Result<Self, Failure> {
        if !recipients.is_empty() {
            return Ok(Self {
                recipients: encryption::parse_recipients(recipients)?,
                key_file: None,
                fingerprint: recipients.join(" "),
            });
        }
        let key = home_key::read_or_create(out, home)?;
        Ok(Self {
            recipients: key.recipients()?,
            key_file: Some(home_key::path(home)),
            fingerprint: key.public_keys()?,
        })
    }

    /// Encrypts the named files, and returns the names of the copies. Proofs that `--recipient` has
    /// already encrypted stay as they are.
    pub(crate) fn encrypt(
        &self,
        folder: &Path,
        names: Vec<String>,
    ) -> Result<Vec<String>, Failure> {
        let encrypt = |name: String| {
            if name.ends_with(ENCRYPTED_SUFFIX) {
                return Ok(name);
            }
            let encrypted_name = format!("{name}{ENCRYPTED_SUFFIX}");
            encrypt_file(
                &folder.join(name),
                &folder.join(&encrypted_name),
                &self.recipients,
            )?;
            Ok(encrypted_name)
        };
        names.into_iter().map(encrypt).collect()
    }
}

/// Renames the proofs to `proof-1.obk` and so on. A store sees file names, and could compare a
/// proof's hash with that of a proof of a guessed text.
pub(crate) fn number_proofs(report: &mut Report, folder: &Path) -> Result<(), Failure> {
    let mut new_names: BTreeMap<String, String> = BTreeMap::new();
    for name in report.entries.iter_mut().flat_map(ReportEntry::proof_files) {
        if !new_names.contains_key(name) {
            let new_name = format!("proof-{}.obk", new_names.len() + 1);
            obelysk_files::rename(&folder.join(&*name), &folder.join(&new_name))?;
            new_names.insert(name.clone(), new_name);
        }
        *name = new_names[name.as_str()].clone();
    }
    Ok(())
}
