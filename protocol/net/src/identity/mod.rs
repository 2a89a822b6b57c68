//! Machine identities: ids, keys, one-time join tokens, the statement that a joining machine signs,
//! and the storage of credentials.
//!
//! Both sides of a join use this module; the certificate authority itself is in the coordinator.
//! Private keys and token seeds are zeroed when dropped, never printed, and written only to files
//! with mode 0600.

mod credential;
mod files;
mod id;
mod join;
mod key;
mod machine;
mod statement;
mod store;
mod survey;
mod token;

use std::time::{SystemTime, UNIX_EPOCH};

pub use credential::{Credential, MAX_CREDENTIAL_BYTES};
pub use files::{
    FolderLock, ignores_modes, private_folder, read_private, read_private_text, write_private,
};
pub use id::{ClusterId, Id, NodeKeyId, TokenId};
pub use join::PassedCheck;
pub use join::{
    coordinators, enrol, merge_addresses, new_admin, new_client, probe, renew, send_request,
    send_request_within,
};
pub use key::NodeKey;
pub use machine::MachineSecret;
pub use statement::JoinStatement;
pub use store::{Identity, IdentityStore};
pub use survey::{MIN_MTU, Survey, survey, survey_using};
pub use token::{MAX_TOKEN_BYTES, Token, TokenError, TokenSeed};

/// The words by which a node recognises, in a refusal, that the cluster has no record of it. They
/// follow `node ID`, and are the same in every release.
pub const NOT_A_MEMBER: &str = "is not a member of this cluster";

#[cfg(test)]
mod tests;

/// The reason why an identity cannot be created, stored or used.
#[derive(Debug, Clone, thiserror::Error)]
pub enum IdentityError {
    /// A file or folder cannot be used.
    #[error("{path}: {cause}")]
    File {
        /// Path of the file or folder.
        path: String,
        /// Cause and remedy.
        cause: String,
    },
    /// Another process uses the folder.
    #[error(
        "{path} is in use by another process; stop it, or give this one a folder of its own \
         (another --state, or --name for a node)"
    )]
    InUse {
        /// The folder.
        path: String,
    },
    /// There is neither a stored identity nor a token.
    #[error(
        "this machine belongs to no cluster ({path} holds no identity) and no token was given; \
         run `obelysk cluster token create` on the coordinator's machine, and pass the token to \
         `obelysk node join`"
    )]
    None {
        /// The location that was searched for an identity.
        path: String,
    },
    /// A key could not be generated or used.
    #[error("this machine's key: {0}; remove the identity and join again with a new token")]
    Key(String),
    /// The token cannot be used.
    #[error(transparent)]
    Token(#[from] TokenError),
}

/// Returns the current Unix time in seconds, or 0 if the clock is set before 1970.
#[must_use]
pub fn unix_now() -> u64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |since| since.as_secs())
}
