//! Finds the leading coordinator, for every kind of client. All addresses are tried at once, so that
//! a dead or silent coordinator costs no time. The process remembers each cluster's leader, and
//! leaves the followers alone for as long as that leader answers as fast as before.

mod watch;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use obelysk_wire::{Coordinators, MAX_ADDRESSES};
use quinn::{Connection, Endpoint};
use tokio::task::JoinSet;

use crate::CoordinatorAddress;
use crate::error::TransportError;
use crate::identity::coordinators;
use crate::transport::{ClientIdentity, connect, with_close_reason};
pub use watch::LeaderWatch;

/// Limits of the remembered leader's head start, which is twice the time of its last contact.
const MIN_HEAD_START: Duration = Duration::from_millis(20);
const MAX_HEAD_START: Duration = Duration::from_millis(500);
/// Pause before a follower is asked again. An election takes one to two seconds.
pub(crate) const ELECTION_PAUSE: Duration = Duration::from_millis(500);
/// Number of times that a request is repeated if the leader is lost before it has accepted it. One
/// failover can cost two attempts, because a deposed leader answers until it notices.
pub(crate) const MAX_FAILOVER_RETRIES: u32 = 3;
/// Time for one coordinator to accept a connection and name the leader.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of clusters whose leader is remembered.
const MAX_REMEMBERED_CLUSTERS: usize = 64;

/// The outcome of the last successful search in a cluster.
#[derive(Clone)]
struct KnownLeader {
    address: CoordinatorAddress,
    head_start: Duration,
    /// The coordinators that it reported, which a client's file may predate.
    members: Vec<String>,
}

/// Returns the last known leaders, by the fingerprints of their clusters.
fn leaders() -> MutexGuard<'static, BTreeMap<[u8; 32], KnownLeader>> {
    static LEADERS: Mutex<BTreeMap<[u8; 32], KnownLeader>> = Mutex::new(BTreeMap::new());
    LEADERS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A connection to a coordinator that has answered.
#[non_exhaustive]
pub struct Contact {
    /// The endpoint, which must outlive the connection.
    pub endpoint: Endpoint,
    /// The connection.
    pub connection: Connection,
    /// The address at which the coordinator was reached.
    pub address: CoordinatorAddress,
    listing: Coordinators,
    identity: Option<Arc<ClientIdentity>>,
    /// The time that connecting and the first response took.
    latency: Duration,
}

impl Contact {
    /// Starts watching for a successor of this coordinator. Keep the result while waiting on the
    /// connection.
    pub fn watch(&self) -> LeaderWatch {
        let addresses = vec![self.address.clone()];
        let watch = LeaderWatch::start(&self.connection, addresses, self.identity.clone());
        watch.add_reported(&self.listing.all);
        watch
    }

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

/// Tries each address of the first one's cluster, and adds those that coordinators report.
/// Returns the leader, or else a follower, or else the most telling error.
///
/// # Errors
/// [`TransportError`] if no coordinator answers.
pub async fn find(
    addresses: &mut Vec<CoordinatorAddress>,
    identity: Option<&ClientIdentity>,
) -> Result<Contact, TransportError> {
    let no_address = || TransportError::Lost("no coordinator address was given".to_owned());
    let pin = addresses.first().ok_or_else(no_address)?.fingerprint;
    // Otherwise timing would decide which cluster gets the request.
    addresses.retain(|address| address.fingerprint == pin);
    let known = leaders().get(&pin.bytes()).cloned();
    if let Some(known) = &known {
        add_reported(addresses, &known.members);
    }
    let mut favourite = known.filter(|known| addresses.contains(&known.address));
    let identity = identity.map(|identity| {
        Arc::new(ClientIdentity {
            certificate: identity.certificate.clone(),
            key: identity.key.clone(),
        })
    });
    let attempt = |index: usize, address: CoordinatorAddress, pause: Option<Duration>| {
        let identity = identity.clone();
        async move {
            if let Some(pause) = pause {
                tokio::time::sleep(pause).await;
            }
            (index, contact(&address, identity).await)
        }
    };
    let mut attempts = JoinSet::new();
    let mut started = BTreeSet::new();
    let mut ended = BTreeSet::new();
    let mut follower = None;
    let mut errors = BTreeMap::new();
    while ended.len() < addresses.len() {
        for (index, address) in addresses.iter().enumerate() {
            if favourite
                .as_ref()
                .is_none_or(|known| known.address == *address)
                && started.insert(index)
            {
                attempts.spawn(attempt(index, address.clone(), None));
            }
        }
        let timeout = favourite
            .take()
            .map_or(ATTEMPT_TIMEOUT, |known| known.head_start);
        let Ok(next) = tokio::time::timeout(timeout, attempts.join_next()).await else {
            continue;
        };
        let Some(next) = next else { break };
        let (index, result) = next.map_err(|error| TransportError::Lost(error.to_string()))?;
        ended.insert(index);
        let contact = match result {
            Ok(contact) => contact,
            Err(error) => {
                errors.insert(index, error);
                continue;
            }
        };
        add_reported(addresses, &contact.listing.all);
        if contact.listing.leads {
            let head_start = (2 * contact.latency).clamp(MIN_HEAD_START, MAX_HEAD_START);
            remember(&contact, head_start);
            // The other attempts may finish, because a coordinator counts an abandoned handshake
            // against the rate limit of this machine's address.
            tokio::spawn(tokio::time::timeout(head_start, async move {
                while attempts.join_next().await.is_some() {}
            }));
            return Ok(contact);
        }
        // The follower may be elected long before the attempt at a dead leader times out.
        attempts.spawn(attempt(
            index,
            contact.address.clone(),
            Some(ELECTION_PAUSE),
        ));
        follower = Some(contact);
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

fn remember(leader: &Contact, head_start: Duration) {
    let mut leaders = leaders();
    if leaders.len() >= MAX_REMEMBERED_CLUSTERS {
        leaders.pop_first();
    }
    let known = KnownLeader {
        address: leader.address.clone(),
        head_start,
        members: leader.listing.all.clone(),
    };
    leaders.insert(leader.address.fingerprint.bytes(), known);
}

async fn contact(
    address: &CoordinatorAddress,
    identity: Option<Arc<ClientIdentity>>,
) -> Result<Contact, TransportError> {
    let started = Instant::now();
    let attempt = async {
        let (endpoint, connection) = connect(address, identity.as_deref()).await?;
        let listing = coordinators(&connection)
            .await
            .map_err(|error| with_close_reason(&connection, error))?;
        Ok(Contact {
            endpoint,
            connection,
            address: address.clone(),
            listing,
            identity,
            latency: started.elapsed(),
        })
    };
    tokio::time::timeout(ATTEMPT_TIMEOUT, attempt)
        .await
        .unwrap_or(Err(TransportError::Timeout(ATTEMPT_TIMEOUT.as_secs())))
}
