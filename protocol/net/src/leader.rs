//! Finds the leading coordinator, for every kind of client. Attempts are staggered and run in
//! parallel, so that a dead or silent coordinator does not cost a timeout. The process remembers
//! each cluster's leader and tries it first.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use obelysk_protocol::wire::{Coordinators, MAX_ADDRESSES};
use quinn::{Connection, Endpoint};
use tokio::task::JoinSet;

use crate::CoordinatorAddress;
use crate::error::TransportError;
use crate::identity::coordinators;
use crate::transport::{ClientIdentity, connect, with_close_reason};

/// Head start of each address over the next.
const STAGGER: Duration = Duration::from_millis(100);
/// Head start of the remembered leader, long enough that distant clients leave the followers alone.
const LEADER_HEAD_START: Duration = Duration::from_millis(500);
/// Time for one coordinator to accept a connection and name the leader.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of clusters whose leader is remembered.
const MAX_REMEMBERED_CLUSTERS: usize = 64;

/// Returns the last known leaders, by the fingerprints of their clusters.
fn leaders() -> MutexGuard<'static, BTreeMap<[u8; 32], CoordinatorAddress>> {
    static LEADERS: Mutex<BTreeMap<[u8; 32], CoordinatorAddress>> = Mutex::new(BTreeMap::new());
    LEADERS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A connection to a coordinator that has answered.
#[non_exhaustive]
pub struct Contact {
    /// The endpoint, which must outlive the connection.
    pub endpoint: Endpoint,
    /// The connection.
    pub connection: Connection,
    listing: Coordinators,
}

impl Contact {
    /// Returns the contact if its coordinator leads.
    pub(crate) fn require_leader(self) -> Result<Self, TransportError> {
        if self.listing.leads {
            return Ok(self);
        }
        Err(TransportError::Elsewhere {
            leader: self.listing.leader,
            all: self.listing.all,
        })
    }
}

/// Adds an address, unless it is known or the list is full.
pub(crate) fn add_address(addresses: &mut Vec<CoordinatorAddress>, address: CoordinatorAddress) {
    // There is room for one full list of given addresses and one of reported addresses.
    if !addresses.contains(&address) && addresses.len() < 2 * MAX_ADDRESSES {
        addresses.push(address);
    }
}

/// Adds the addresses that a coordinator reported. A standalone coordinator stays at the address
/// where it was reached, whatever address it advertises.
pub(crate) fn add_reported(addresses: &mut Vec<CoordinatorAddress>, reported: &[String]) {
    let Some(pin) = addresses
        .first()
        .filter(|_| reported.len() > 1)
        .map(|first| first.fingerprint)
    else {
        return;
    };
    for address in reported {
        if let Ok(address) = CoordinatorAddress::from_host_port(address, pin) {
            add_address(addresses, address);
        }
    }
}

/// Tries each address of the first one's cluster once, and adds those that coordinators report.
/// Returns the leader, or else a follower, or else the most telling error.
pub(crate) async fn find(
    addresses: &mut Vec<CoordinatorAddress>,
    identity: Option<&ClientIdentity>,
) -> Result<Contact, TransportError> {
    let no_address = || TransportError::Lost("no coordinator address was given".to_owned());
    let pin = addresses.first().ok_or_else(no_address)?.fingerprint;
    // Otherwise timing would decide which cluster gets the request.
    addresses.retain(|address| address.fingerprint == pin);
    let mut presumed_leader = leaders().get(&pin.bytes()).cloned();
    let mut tried = Vec::new();
    let mut attempts = JoinSet::new();
    let mut follower = None;
    let mut errors = BTreeMap::new();
    loop {
        let is_presumed = |index: &usize| presumed_leader.as_ref() == addresses.get(*index);
        let untried = (0..addresses.len()).filter(|index| !tried.contains(index));
        let next = untried.min_by_key(|index| !is_presumed(index));
        let pause = if next.as_ref().is_some_and(is_presumed) {
            LEADER_HEAD_START
        } else {
            STAGGER
        };
        if let Some(index) = next {
            tried.push(index);
            let address = addresses[index].clone();
            let identity = identity.map(|identity| ClientIdentity {
                certificate: identity.certificate.clone(),
                key: identity.key.clone(),
            });
            attempts.spawn(async move { (index, contact(&address, identity.as_ref()).await) });
        }
        let ended = tokio::select! {
            ended = attempts.join_next() => ended,
            () = tokio::time::sleep(pause), if tried.len() < addresses.len() => continue,
        };
        match ended {
            Some(Ok((index, Ok(contact)))) => {
                add_reported(addresses, &contact.listing.all);
                if contact.listing.leads {
                    remember(&addresses[index]);
                    return Ok(contact);
                }
                presumed_leader =
                    CoordinatorAddress::from_host_port(&contact.listing.leader, pin).ok();
                follower = Some(contact);
            }
            Some(Ok((index, Err(error)))) => {
                errors.insert(index, error);
            }
            Some(Err(error)) => return Err(TransportError::Lost(error.to_string())),
            None => break,
        }
    }
    // The cluster's refusal says more than an address at which the cluster was not found.
    let is_refusal = |error: &TransportError| {
        matches!(
            error,
            TransportError::Refused { .. } | TransportError::CertificateRefused(_)
        )
    };
    let error = errors.into_values().min_by_key(|error| !is_refusal(error));
    follower.ok_or_else(|| error.unwrap_or_else(no_address))
}

fn remember(leader: &CoordinatorAddress) {
    let mut leaders = leaders();
    if leaders.len() >= MAX_REMEMBERED_CLUSTERS {
        leaders.pop_first();
    }
    leaders.insert(leader.fingerprint.bytes(), leader.clone());
}

async fn contact(
    address: &CoordinatorAddress,
    identity: Option<&ClientIdentity>,
) -> Result<Contact, TransportError> {
    let attempt = async {
        let (endpoint, connection) = connect(address, identity).await?;
        let listing = coordinators(&connection)
            .await
            .map_err(|error| with_close_reason(&connection, error))?;
        Ok(Contact {
            endpoint,
            connection,
            listing,
        })
    };
    tokio::time::timeout(ATTEMPT_TIMEOUT, attempt)
        .await
        .unwrap_or(Err(TransportError::Timeout(ATTEMPT_TIMEOUT.as_secs())))
}
