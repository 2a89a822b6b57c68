//! Stores a node's identity (its key and certificate), and decides at start-up whether to use the
//! stored identity or to enrol with a join token and a new key.

use std::path::Path;

use super::{
    Credential, FolderLock, IdentityError, MAX_CREDENTIAL_BYTES, NodeKey, Token, merge_addresses,
    read_private_text, write_private,
};

const IDENTITY_FILE: &str = "identity.toml";

/// The storage for a node's identity.
#[derive(Debug)]
pub enum IdentityStore {
    /// The identity is not persisted. Used for nodes that a parent process starts for one job.
    Memory,
    /// The identity is stored in a folder that this process has locked.
    Folder(FolderLock),
}

impl IdentityStore {
    /// Opens and locks a folder, creating it if necessary.
    ///
    /// # Errors
    /// [`IdentityError`]: the folder is in use by another process, or cannot be created or locked.
    pub fn folder(path: &Path) -> Result<Self, IdentityError> {
        FolderLock::take(path).map(Self::Folder)
    }

    /// Loads the stored identity, if there is one.
    ///
    /// # Errors
    /// [`IdentityError`]: the file is unreadable, damaged, or accessible to other users.
    pub fn load(&self) -> Result<Option<Credential>, IdentityError> {
        let Self::Folder(lock) = self else {
            return Ok(None);
        };
        let path = lock.folder().join(IDENTITY_FILE);
        let Some(text) = read_private_text(&path, MAX_CREDENTIAL_BYTES)? else {
            return Ok(None);
        };
        let file_error = |cause: String| IdentityError::File {
            path: path.display().to_string(),
            cause,
        };
        Credential::from_text(&text)
            .map(Some)
            .map_err(|e| file_error(format!("cannot be used: {e}")))
    }

    /// Stores an identity.
    ///
    /// # Errors
    /// [`IdentityError::File`] if the file cannot be written.
    pub fn save(&self, credential: &Credential) -> Result<(), IdentityError> {
        let Self::Folder(lock) = self else {
            return Ok(());
        };
        write_private(
            &lock.folder().join(IDENTITY_FILE),
            credential.to_text()?.as_bytes(),
        )
    }

    /// Returns the path `name` inside the identity's folder, for other persistent state of this
    /// process. Returns `None` for an in-memory store.
    #[must_use]
    pub fn sibling_path(&self, name: &str) -> Option<std::path::PathBuf> {
        match self {
            Self::Memory => None,
            Self::Folder(lock) => Some(lock.folder().join(name)),
        }
    }

    fn location(&self) -> String {
        match self {
            Self::Memory => "memory".to_owned(),
            Self::Folder(lock) => lock.folder().display().to_string(),
        }
    }
}

/// The identity with which a node connects.
#[derive(Debug)]
pub enum Identity {
    /// The node has already joined.
    Member(Credential),
    /// The node has not joined yet. It has a token and a newly generated key.
    New {
        /// The join token that admits this node.
        token: Box<Token>,
        /// The key to certify. Every attempt uses the same key, so that a lost response does not
        /// cost a second use of the token.
        key: NodeKey,
    },
}

impl Identity {
    /// Chooses the identity to start with. A valid stored identity takes precedence over a token
    /// for the same cluster, so that a service restarted with a spent token can reconnect. The
    /// token is used if the stored identity has expired or belongs to another cluster. Its addresses
    /// are used in any case, because the coordinator may have moved.
    ///
    /// # Errors
    /// [`IdentityError::None`] if there is neither an identity nor a token, or the error from
    /// loading the identity.
    pub fn start(store: &IdentityStore, token: Option<Token>) -> Result<Self, IdentityError> {
        match (store.load()?, token) {
            (None, None) => Err(IdentityError::None {
                path: store.location(),
            }),
            (Some(credential), None) => Ok(Self::Member(credential)),
            (Some(mut credential), Some(token)) if !credential.is_superseded_by(&token) => {
                tracing::info!(target: "obelysk_node", node = %credential.id(), "this machine is a member already; the token is not spent");
                let mut new_addresses = token.addresses.clone();
                new_addresses.retain(|address| !credential.addresses.contains(address));
                if !new_addresses.is_empty() {
                    credential.addresses =
                        merge_addresses(&new_addresses, credential.addresses.clone());
                    if let Err(error) = store.save(&credential) {
                        tracing::warn!(target: "obelysk_node", %error, "cannot save the token's addresses");
                    }
                }
                Ok(Self::Member(credential))
            }
            (_, Some(token)) => Ok(Self::New {
                token: Box::new(token),
                key: NodeKey::generate()?,
            }),
        }
    }
}
