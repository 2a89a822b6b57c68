//! Maps credentials to the teams that own their work, and applies the teams' rules.

use obelysk_coordinator_identity::ClientRecord;
use obelysk_net::identity::{Id, NodeKeyId};
use obelysk_net::service::teams::Rules;
use serde::{Deserialize, Serialize};

use super::owner::Owner;
use super::state::Accounts;
use crate::models::PublishedModels;
use crate::records::Record;

/// The refusal of work on a model that the team's rules do not name.
pub(crate) const MODEL_NOT_ALLOWED: &str = "this credential may not use that model; an administrator \
    can allow it with `obelysk cluster client update --model`";
/// A credential is reported from this long before its end.
const WARNING_S: u64 = 14 * 86_400;
/// And for this long after it, unless it is revoked.
const EXPIRED_WARNING_S: u64 = 7 * 86_400;

/// The team of a client that is not its first. The key is the client's id.
#[derive(Serialize, Deserialize)]
pub(crate) struct Membership {
    pub(crate) team: NodeKeyId,
}

impl Record for Membership {
    const TABLE: &'static str = "memberships-1";
}

/// The teams that have pushed a model, which no others see. The key is the model's id. The record outlasts a
/// withdrawal, because nodes retain their copies.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct ModelOwners {
    pub(crate) teams: Vec<NodeKeyId>,
}

impl Record for ModelOwners {
    const TABLE: &'static str = "model-owners-1";
}

/// Its key is the team's id.
impl Record for Rules {
    const TABLE: &'static str = "rules-1";
}

const fn lifetime_s(client: &ClientRecord) -> u64 {
    client.expires_unix_s.saturating_sub(client.created_unix_s)
}

impl Accounts {
    /// Returns the id of a client's team.
    pub(crate) fn team_of(&self, client: NodeKeyId) -> NodeKeyId {
        let membership = self.records.lock().get::<Membership>(&client.to_string());
        membership.map_or(client, |membership| membership.team)
    }

    pub(crate) fn rules(&self, owner: Owner) -> Rules {
        let rules = self.records.lock().get(&owner.to_string());
        rules.unwrap_or_default()
    }

    pub(crate) fn clients(&self) -> Vec<ClientRecord> {
        self.admissions.clients_after(Id([0; 32]), usize::MAX)
    }

    pub(crate) fn renews(&self, client: &ClientRecord) -> bool {
        let team = Owner::Client(self.team_of(client.id));
        self.rules(team).renews(lifetime_s(client))
    }

    /// Returns the teams that own a model. One that an administrator has published has none.
    pub(crate) fn model_owners(&self, model: [u8; 32]) -> Vec<NodeKeyId> {
        let owners = self
            .records
            .lock()
            .get::<ModelOwners>(&Id(model).to_string());
        owners.unwrap_or_default().teams
    }

    /// Returns whether an owner may use a model, or learn of it.
    pub(crate) fn may_use(&self, owner: Owner, models: &PublishedModels, model: [u8; 32]) -> bool {
        let allowed = self.rules(owner).models;
        let teams = self.model_owners(model);
        if !teams.is_empty() && owner != Owner::Administrator {
            // A team chooses its model's name, so a rule's name must not lead another team to that model.
            let is_named = allowed.iter().any(|it| it.parse() == Ok(Id(model)));
            return is_named || owner.client().is_some_and(|team| teams.contains(&team));
        }
        let is_it = |name: &String| match name.parse() {
            Ok(Id(id)) => id == model,
            Err(_) => models.find(name) == Ok(model),
        };
        allowed.is_empty() || allowed.iter().any(is_it)
    }

    /// Returns the credentials that end soon or have just ended, the earliest first.
    pub(crate) fn expiring_clients(&self, now_unix_s: u64) -> Vec<ClientRecord> {
        let mut clients = self.clients();
        clients.retain(|client| {
            let ends_within = |seconds| client.expires_unix_s < now_unix_s + seconds;
            !client.revoked
                && ends_within(WARNING_S)
                && now_unix_s < client.expires_unix_s + EXPIRED_WARNING_S
                // One that renews does so at half of its lifetime, if it is in use.
                && (ends_within(lifetime_s(client) / 4) || !self.renews(client))
        });
        clients.sort_by_key(|client| client.expires_unix_s);
        clients
    }
}
