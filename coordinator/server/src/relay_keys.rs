//! Defines the request for a member's key to the relay, and its response.

use std::sync::Arc;

use obelysk_net::identity::{Id, NodeKeyId};
use serde::{Deserialize, Serialize};

/// The relay's URL, with one owner's key.
#[derive(Clone, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RelayAccess {
    /// The URL, without a trailing slash.
    pub url: String,
    /// The secret key.
    pub key: String,
}

impl RelayAccess {
    /// Pairs a relay's URL with a key.
    #[must_use]
    pub const fn new(url: String, key: String) -> Self {
        Self { url, key }
    }
}

/// An authenticated member's request for its key.
#[non_exhaustive]
pub struct KeyRequest {
    /// The member's id.
    pub member: NodeKeyId,
    /// Whether the member is an administrator.
    pub is_admin: bool,
    /// A secret that only this member can compute. Its key must derive from it.
    pub seed: Id<32>,
}

/// Answers a [`KeyRequest`], or gives the reason why it cannot. It may block.
pub type KeyIssuer = Arc<dyn Fn(KeyRequest) -> Result<RelayAccess, String> + Send + Sync>;
