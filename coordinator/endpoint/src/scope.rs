//! Decides which requests belong to one tenant. Only those share prefix caches, batches
//! and the parents of continued proofs, because each of these reveals tokens.
//! Requests that name no user may come from different people, so no proof of one shows another's text.

use obelysk_protocol::transcript::Digest;
use serde_json::{Value, json};
use std::sync::LazyLock;

/// The fields with which a request names its end user. Two requests must agree in all of them.
const USER_FIELDS: [&str; 3] = ["user", "safety_identifier", "cache_salt"];
/// The key id under which the operator's public prompts are logged. Other ids are hexadecimal.
pub(crate) const PUBLIC_KEY: &str = "public";

/// An API key, together with all that a request says about its end user.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Scope {
    key: String,
    /// The hash of the values of [`USER_FIELDS`].
    user: Digest,
}

impl Scope {
    pub fn new(key: &str, user: Digest) -> Self {
        Self {
            key: key.to_owned(),
            user,
        }
    }

    /// Returns the scope of a request. A value of any type counts, so that a client which sends a
    /// number is not put together with all others.
    pub fn of_request(key: &str, body: &Value) -> Self {
        let value = |name| body.get(name).filter(|value| *value != "");
        let names = json!(USER_FIELDS.map(value)).to_string();
        Self::new(key, blake3::derive_key("obelysk scope", names.as_bytes()))
    }

    /// Returns the scope of a request that has at most the field `user`.
    pub(crate) fn of_user(key: &str, user: &str) -> Self {
        Self::of_request(key, &json!({ "user": user }))
    }

    /// Returns the id of the API key.
    pub fn key(&self) -> &str {
        &self.key
    }

    pub const fn user(&self) -> Digest {
        self.user
    }

    /// Whether its requests have none of [`USER_FIELDS`].
    pub(crate) fn is_anonymous(&self) -> bool {
        static NO_USER: LazyLock<Digest> = LazyLock::new(|| Scope::of_user("", "").user);
        self.user == *NO_USER
    }

    /// Whether this is the scope of the operator's public prompts.
    pub fn is_public(&self) -> bool {
        self.key == PUBLIC_KEY
    }

    /// Returns a hash that differs between all scopes.
    pub fn digest(&self) -> Digest {
        blake3::keyed_hash(&self.user, self.key.as_bytes()).into()
    }
}

/// The facts about a client that decide how its answer is proved.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Requester {
    pub scope: Scope,
    /// Whether the client keeps checkpoints, and this server can make continued proofs for it.
    pub keeps_checkpoints: bool,
}

impl Requester {
    /// Describes a client that sends at most the field `user`.
    pub(crate) fn of_user(key: &str, user: &str) -> Self {
        Self {
            scope: Scope::of_user(key, user),
            keeps_checkpoints: false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn every_field_that_names_a_user_separates_and_none_replaces_another() {
        let bodies = [
            json!({}),
            json!({ "user": "a" }),
            json!({ "safety_identifier": "a" }),
            json!({ "cache_salt": "a" }),
            json!({ "cache_salt": 1 }),
            json!({ "cache_salt": "1" }),
            json!({ "user": "a", "cache_salt": "b" }),
            json!({ "user": "ab" }),
            json!({ "user": "a", "safety_identifier": "c" }),
            json!({ "user": "b", "safety_identifier": "c" }),
        ];
        let scopes = |body| ["", "k"].map(|key| Scope::of_request(key, body).digest());
        let distinct: BTreeSet<_> = bodies.iter().flat_map(scopes).collect();
        assert_eq!(distinct.len(), 2 * bodies.len());
        let unnamed = json!({ "user": null, "cache_salt": "", "prompt": "Hi" });
        assert_eq!(Scope::of_request("k", &unnamed), Scope::of_user("k", ""));
        let is_anonymous = |body: &&Value| Scope::of_request("k", body).is_anonymous();
        assert!(bodies.iter().filter(is_anonymous).eq([&json!({})]));
    }
}
