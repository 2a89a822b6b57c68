//! Finds a client's credential for a cluster, and runs network calls from blocking code.

use super::blocking::Runtime;
use super::renewal::renew_if_due;
use crate::error::Error;
use crate::models::home::HomeFolder;
use obelysk_net::CoordinatorAddress;
use obelysk_net::identity::{Credential, MAX_CREDENTIAL_BYTES, read_private_text};
use obelysk_net::transport::ClientIdentity;
use std::path::{Path, PathBuf};

/// Name of the default client credential file in the home folder.
pub const CLIENT_FILE: &str = "client.toml";

/// Name of the admin credential file that a coordinator writes into its folder.
pub const ADMIN_FILE: &str = "admin.toml";

/// Runs `work` to completion on a new runtime.
pub fn block_on<T>(work: impl Future<Output = T>) -> Result<T, Error> {
    Ok(Runtime::new()?.block_on(work))
}

/// Reads the admin credential from `file`, or else from the home folder.
pub fn admin_credential(home: &HomeFolder, file: Option<&Path>) -> Result<Credential, Error> {
    let default = || home.root().join("coordinator").join(ADMIN_FILE);
    let path = file.map_or_else(default, Path::to_owned);
    read_credential(&path)?.ok_or(Error::AdminCredentialMissing(path))
}

/// Reads an admin or client credential file. Returns `None` if the file does not exist.
pub fn read_credential(path: &Path) -> Result<Option<Credential>, Error> {
    let Some(text) = read_private_text(path, MAX_CREDENTIAL_BYTES)? else {
        return Ok(None);
    };
    let credential = Credential::from_text(&text);
    Ok(Some(
        credential.map_err(|_| Error::CredentialDamaged(path.to_owned()))?,
    ))
}

/// The identity to submit jobs with, and the coordinators to submit them to.
pub struct Client {
    /// The client's certificate and key.
    pub identity: ClientIdentity,
    /// Addresses of the cluster's coordinators at the time the credential was created.
    pub addresses: Vec<CoordinatorAddress>,
    /// The file that has the credential, if one does.
    pub file: Option<PathBuf>,
}

impl Client {
    fn of_file(credential: &Credential, file: &Path) -> Self {
        Self {
            file: Some(file.to_owned()),
            ..credential.into()
        }
    }

    /// Returns the client as its file has it now, after any renewal or replacement.
    pub(crate) fn reread(&self, address: &CoordinatorAddress) -> Option<Self> {
        let file = self.file.as_ref()?;
        let credential = Credential::reread(file, address.fingerprint)?;
        Some(Self::of_file(&credential, file))
    }
}

impl Clone for Client {
    fn clone(&self) -> Self {
        Self {
            identity: ClientIdentity {
                certificate: self.identity.certificate.clone(),
                key: self.identity.key.clone(),
            },
            addresses: self.addresses.clone(),
            file: self.file.clone(),
        }
    }
}

impl From<&Credential> for Client {
    fn from(credential: &Credential) -> Self {
        Self {
            identity: credential.client_identity(),
            addresses: credential.coordinator_addresses().unwrap_or_default(),
            file: None,
        }
    }
}

/// Selects the credential for the cluster at `address`: the given file, or else a file in the home
/// folder that belongs to that cluster. Returns `None` if there is none. A coordinator that allows
/// anonymous clients then still accepts the job, and any other reports the missing credential.
///
/// A credential that is due for renewal is renewed first.
pub fn find_credential(
    home: &HomeFolder,
    address: &CoordinatorAddress,
    explicit_file: Option<&Path>,
) -> Result<Option<Client>, Error> {
    let default_file = home.root().join(CLIENT_FILE);
    renew_if_due(explicit_file.unwrap_or(&default_file), address);
    if let Some(path) = explicit_file {
        let credential =
            read_credential(path)?.ok_or_else(|| Error::CredentialMissing(path.to_owned()))?;
        // `pin` is the fingerprint of the cluster that issued the credential.
        if credential.pin != address.fingerprint {
            return Err(Error::CredentialForOtherCluster(path.to_owned()));
        }
        return Ok(Some(Client::of_file(&credential, path)));
    }
    for path in [
        default_file,
        home.root().join("coordinator").join(ADMIN_FILE),
    ] {
        // Skip unusable files: another file may work, or no credential may be needed.
        let credential = read_credential(&path)
            .ok()
            .flatten()
            .filter(|credential| credential.pin == address.fingerprint && !credential.is_expired());
        if let Some(credential) = credential {
            return Ok(Some(Client::of_file(&credential, &path)));
        }
    }
    Ok(None)
}
