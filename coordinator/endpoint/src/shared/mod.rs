//! Lets several servers be one: they share a log, its signing key, API keys and proofs through a bucket
//! (`docs/specification/shared-state.md`).
//!
//! Each server's state folder is a replica. Changes are numbered objects in a *journal*, which are written
//! only if their number is free. So all servers apply the same changes in the same order, and whatever
//! size one of them signs has the same root at all.

mod erase;
mod follower;
mod import;
mod journal;
mod membership;
mod replica;
mod responses;
mod store;
#[cfg(test)]
mod tests;

pub(crate) use follower::Follower;
pub(crate) use journal::Event;
pub(crate) use membership::OpenLog;
pub use membership::{Location, SharedState};
pub(crate) use replica::Replica;
pub(crate) use responses::Responses;
pub(crate) use store::{KEYS_OBJECT, Store};
pub use store::{ListedObject, ObjectStore, VersionedObject};

use crate::config::EndpointError;
use crate::keys::KeysError;
use crate::log::LogError;
use obelysk_net::identity::IdentityError;

/// The reason why shared state cannot be read or changed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SharedError {
    /// The bucket is unreachable or refuses, or a file cannot be written.
    #[error(transparent)]
    Io(#[from] std::io::Error),
    /// The bucket, the key or the folder does not fit the others. The text has the remedy.
    #[error("{0}")]
    Mismatch(String),
    /// The folder's log cannot be used.
    #[error(transparent)]
    Log(#[from] LogError),
    /// The API keys cannot be used.
    #[error(transparent)]
    Keys(#[from] KeysError),
    /// The folder is in use, or a private file cannot be accessed.
    #[error(transparent)]
    Folder(#[from] IdentityError),
    /// The seed key cannot be used.
    #[error(transparent)]
    Server(#[from] EndpointError),
}

impl From<SharedError> for std::io::Error {
    fn from(error: SharedError) -> Self {
        match error {
            SharedError::Io(error) => error,
            error => Self::other(error),
        }
    }
}

impl From<SharedError> for EndpointError {
    fn from(error: SharedError) -> Self {
        Self::Config {
            field: "shared",
            cause: format!("cannot be used: {error}"),
        }
    }
}

/// Returns a random id.
fn random_id() -> Result<obelysk_net::identity::Id<16>, SharedError> {
    let bytes = crate::id::random().ok_or(KeysError::Randomness)?;
    Ok(obelysk_net::identity::Id(bytes))
}
