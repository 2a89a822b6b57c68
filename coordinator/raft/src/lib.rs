//! Replicates the coordinators' log with Raft, using QUIC for messages and one file for storage.
//!
//! [`core`] is the pure state machine, [`storage`] persists its log, [`transport`] carries its
//! messages, and [`wire`] encodes both. A dedicated thread (`driver.rs`) runs these in sequence. A
//! single member is a majority on its own, and the cluster can grow to three members while it runs.
//! The crate does not interpret log entries.
//!
//! This crate is internal to Obelysk. Applications should use `obelysk-sdk`.
#![forbid(unsafe_code)]
// A lock taken in the head of a `match` or `for` is held through its body, and could block the log.
#![deny(clippy::significant_drop_in_scrutinee)]

pub mod core;
mod driver;
pub mod log;
mod logger;
pub mod member;
mod peers;
mod reconfiguration;
pub mod salvage;
pub mod storage;
pub mod transport;
mod validation;
pub mod wire;

use std::net::SocketAddr;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use obelysk_coordinator_consensus::watchdog::{Watchdog, publish_role, wait_for_reply};
use obelysk_coordinator_consensus::{Consensus, Machine, Proposal, ProposeError, Role};
use obelysk_net::error::TransportError;
use obelysk_net::transport::listen_peers;
use obelysk_net::watch::WatchExt as _;
use ring::rand::{SecureRandom as _, SystemRandom};
use tokio::sync::{oneshot, watch};

use core::{Core, HaltReason, RaftTuning, genesis};
use driver::{Driver, Event};
use member::{Change, ChangeError, Member, Members};
pub use peers::PeerStatus;
use storage::{Store, StoreError};
use transport::Links;
pub use transport::PeerServices;
pub use transport::{Dialler, PeerIdentity, PeerRequestHandler};
pub use validation::InvalidMessage;
use wire::FormError;

/// Capacity of a member's event queue. When it is full, messages are dropped and proposals fail
/// with an unknown outcome.
const MAX_EVENTS: usize = 1024;
/// A member stops if one step of its thread takes this many ticks, 30 seconds by default. The others
/// elect a new leader much sooner, because the same thread sends the heartbeats.
const STALL_TICKS: u32 = 300;
/// Time allowed for a learner to catch up. After that it stays a learner, and the request can be
/// repeated.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval between checks of a learner's progress.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The way a member starts if it has no log yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Bootstrap {
    /// Creates a new single-member cluster whose leaders have terms above the given one.
    First(u64),
    /// Waits to be added to a cluster by one of these members.
    Join(Vec<Member>),
}

/// Options for starting a member.
#[derive(Debug, Clone)]
pub struct StartOptions {
    /// Folder of the log. It must exist and be used by this process only.
    pub folder: PathBuf,
    /// Key and certificate.
    pub identity: Arc<PeerIdentity>,
    /// UDP address for other coordinators.
    pub listen: SocketAddr,
    /// Address at which other coordinators reach this member, as `host:port`; empty means the bound
    /// address.
    pub peer: String,
    /// Address at which nodes and clients reach this member, as `host:port`.
    pub service: String,
    /// The way to start if there is no log yet.
    pub begin: Bootstrap,
    /// Timing and log compaction settings.
    pub pace: RaftTuning,
    /// Length of a tick. By default, a lost leader is detected after ten to twenty ticks.
    pub tick: Duration,
    /// Handler for other coordinators' requests that are not part of Raft.
    pub questions: Option<Arc<dyn PeerRequestHandler>>,
}

/// The voters and learners, according to the entries that this member has applied.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Membership {
    /// Members that vote; a majority of them commits an entry.
    pub voters: Vec<Member>,
    /// Members that receive the log but do not vote yet.
    pub learners: Vec<Member>,
}

impl Membership {
    /// Returns all voters and learners.
    pub fn all(&self) -> impl Iterator<Item = &Member> {
        self.voters.iter().chain(&self.learners)
    }
}

/// The reason that a member failed to start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The log cannot be opened or written.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The state in the log cannot be restored.
    #[error(transparent)]
    Halt(#[from] HaltReason),
    /// The initial log cannot be created.
    #[error("the first coordinator's log cannot be created: {0}; correct its settings")]
    Genesis(FormError),
    /// The socket cannot be opened.
    #[error(transparent)]
    Transport(#[from] TransportError),
    /// The operating system refused a resource.
    #[error("the operating system could not provide a resource ({0}); check its limits")]
    System(&'static str),
}

/// The status of one member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberView {
    /// The member's id.
    pub id: u64,
    /// Key and addresses.
    pub member: Member,
    /// Whether the member is a voter rather than a learner.
    pub votes: bool,
    /// Whether the member was heard from recently; see [`PeerStatus::is_live`].
    pub live: bool,
}

/// The configuration as one member sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MembershipView {
    /// Id of the member that produced this view.
    pub own: u64,
    /// The leader's id; 0 when none is known.
    pub leader: u64,
    /// All members.
    pub members: Vec<MemberView>,
    /// Number of learners among the members.
    pub learners: usize,
    /// Index of the last applied entry.
    pub applied: u64,
}

/// A running Raft member. Dropping it is equivalent to a crash, which is safe because everything
/// that it acknowledged is on disk.
pub struct RaftConsensus {
    me: Member,
    events: SyncSender<Event>,
    role: watch::Receiver<Role>,
    membership: watch::Receiver<Membership>,
    dialler: Dialler,
    stop: Arc<AtomicBool>,
    thread: Mutex<Option<JoinHandle<()>>>,
    watchdog: Watchdog,
    services: std::sync::OnceLock<Arc<dyn PeerServices>>,
}

impl RaftConsensus {
    /// Starts a member; must be called within a tokio runtime. Reads and checks its log first.
    ///
    /// # Errors
    /// [`StartError`]: the log cannot be opened or restored, or the socket or thread cannot be created.
    pub fn start(
        options: StartOptions,
        machine: Box<dyn Machine>,
    ) -> Result<Arc<Self>, StartError> {
        let key = options.identity.key();
        let (store, mut log) = Store::open(&options.folder, member::id_of(&key))?;
        let endpoint = listen_peers(options.listen, &options.identity.tls())?;
        let bound_address = endpoint
            .local_addr()
            .map_err(|e| TransportError::Setup(e.to_string()))?;
        let peer = if options.peer.is_empty() {
            bound_address.to_string()
        } else {
            options.peer
        };
        let me = Member {
            key,
            peer,
            service: options.service,
        };
        let seeds = match &options.begin {
            Bootstrap::Join(seeds) => seeds
                .iter()
                .map(|member| (member.id(), member.clone()))
                .collect(),
            Bootstrap::First(last_used_term) if log.last() == 0 => {
                // The log is empty, so create the cluster's initial log with this member alone.
                log = genesis(std::slice::from_ref(&me), *last_used_term, machine.as_ref())
                    .map_err(StartError::Genesis)?;
                store.write(&log.to_writes())?;
                Members::new()
            }
            Bootstrap::First(_) => Members::new(),
        };
        // This seed is for randomness, and is unrelated to the seed members above.
        let mut seed = [0; 8];
        SystemRandom::new()
            .fill(&mut seed)
            .map_err(|_| StartError::System("random bytes"))?;
        let core = Core::new(
            me.id(),
            u64::from_le_bytes(seed),
            options.pace,
            log,
            machine,
        )?;
        let (events, inbox) = sync_channel(MAX_EVENTS);
        let links = Links::new(
            options.identity,
            endpoint,
            events.clone(),
            options.questions,
        );
        let dialler = links.dialler();
        let (membership_sender, membership) = watch::channel(Membership::default());
        let (role_sender, role) = watch::channel(Role::Follower { leader: None });
        let stop = Arc::new(AtomicBool::new(false));
        let watchdog = Watchdog::start(role_sender.clone(), options.tick * STALL_TICKS)
            .map_err(|_| StartError::System("thread"))?;
        let driver_watchdog = watchdog.clone();
        let mut driver = Driver::new(
            core,
            store,
            links,
            role_sender,
            stop.clone(),
            options.tick,
            seeds,
            membership_sender,
        );
        let run = move || {
            let reason = catch_unwind(AssertUnwindSafe(|| driver.run(&inbox, &driver_watchdog)));
            let reason = reason.unwrap_or_else(|_| {
                "the consensus thread panicked; see the log, and restart the coordinator".to_owned()
            });
            tracing::info!(reason, "this coordinator has stopped taking part in Raft");
            publish_role(
                &driver.role,
                Role::Stopped {
                    reason: reason.clone(),
                },
            );
            driver.fail(&reason);
        };
        let thread = std::thread::Builder::new()
            .name("consensus".to_owned())
            .spawn(run);
        let thread = Mutex::new(Some(thread.map_err(|_| StartError::System("thread"))?));
        Ok(Arc::new(Self {
            me,
            events,
            role,
            membership,
            dialler,
            stop,
            thread,
            watchdog,
            services: std::sync::OnceLock::new(),
        }))
    }

    /// Sets the services that need a running coordinator, which starts after its Raft member. Only the
    /// first call has an effect.
    pub fn set_services(&self, services: Arc<dyn PeerServices>) {
        let _ = self.services.set(services);
    }

    /// Returns those services, once they are set.
    #[must_use]
    pub fn services(&self) -> Option<Arc<dyn PeerServices>> {
        self.services.get().cloned()
    }

    /// Returns this member's key and addresses.
    #[must_use]
    pub const fn me(&self) -> &Member {
        &self.me
    }

    /// Subscribes to the membership, according to the entries that this member has applied.
    #[must_use]
    pub fn membership(&self) -> watch::Receiver<Membership> {
        self.membership.clone()
    }

    /// Returns a dialler for sending requests to other members outside Raft.
    #[must_use]
    pub fn dialler(&self) -> Dialler {
        self.dialler.clone()
    }

    /// Returns what this process knows about a member, which may be this one. Does not block.
    #[must_use]
    pub fn peer(&self, id: u64) -> PeerStatus {
        let mut status = self.dialler.peers.get(id);
        if id == self.me.id() {
            status.is_live = !matches!(self.role.get(), Role::Stopped { .. });
        }
        status
    }

    /// Sends a membership event to the driver thread and waits for its reply.
    async fn request(
        &self,
        event: impl FnOnce(oneshot::Sender<Result<(), ChangeError>>) -> Event,
    ) -> Result<(), ChangeError> {
        let (reply, response) = oneshot::channel();
        self.events
            .try_send(event(reply))
            .map_err(|_| ChangeError::Busy)?;
        wait_for_reply(response, self.role())
            .await
            .unwrap_or(Err(ChangeError::NotLeader { leader: None }))
    }

    /// Adds a member as a learner and promotes it to voter once it has caught up. Can be retried
    /// after a failure.
    ///
    /// # Errors
    /// [`ChangeError`]: this member is not the leader, the new member is refused, or it does not catch up in time.
    pub async fn add(&self, member: Member) -> Result<(), ChangeError> {
        let id = member.id();
        let deadline = Instant::now() + CATCH_UP_TIMEOUT;
        loop {
            let result = self
                .request(|reply| Event::Change(Change::Learn(member.clone()), reply))
                .await;
            let result = match result {
                // The member is only a learner so far, so promotion is tried even after the
                // deadline.
                Ok(()) => {
                    tokio::time::sleep(POLL_INTERVAL).await;
                    continue;
                }
                Err(ChangeError::Known(existing)) if existing == id => {
                    self.request(|reply| Event::Change(Change::Promote(id), reply))
                        .await
                }
                other => other,
            };
            match result {
                Err(ChangeError::Known(existing)) if existing == id => return Ok(()),
                Ok(()) | Err(ChangeError::Busy | ChangeError::Behind { .. })
                    if Instant::now() < deadline =>
                {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
                other => return other,
            }
        }
    }

    /// Adds a member as a learner, without a vote. Idempotent.
    ///
    /// # Errors
    /// [`ChangeError`]: this member is not the leader, or the new member is refused.
    pub async fn add_learner(&self, member: Member) -> Result<(), ChangeError> {
        let id = member.id();
        let deadline = Instant::now() + CATCH_UP_TIMEOUT;
        loop {
            match self
                .request(|reply| Event::Change(Change::Learn(member.clone()), reply))
                .await
            {
                Err(ChangeError::Known(existing)) if existing == id => return Ok(()),
                Err(ChangeError::Busy) if Instant::now() < deadline => {
                    tokio::time::sleep(POLL_INTERVAL).await
                }
                other => return other,
            }
        }
    }

    /// Promotes a learner that has caught up to voter.
    ///
    /// # Errors
    /// [`ChangeError`]: this member is not the leader, `id` is not a learner that has caught up, or no live majority would remain.
    pub async fn promote(&self, id: u64) -> Result<(), ChangeError> {
        self.request(|reply| Event::Change(Change::Promote(id), reply))
            .await
    }

    /// Removes a member.
    ///
    /// # Errors
    /// [`ChangeError`]: this member is not the leader, `id` is unknown or is the leader, or no live majority would remain.
    pub async fn remove(&self, id: u64) -> Result<(), ChangeError> {
        self.request(|reply| Event::Change(Change::Remove(id), reply))
            .await
    }

    /// Starts transferring leadership to another voter. [`Consensus::role`] shows when the transfer
    /// has completed.
    ///
    /// # Errors
    /// [`ChangeError`]: this member is not the leader, or `to` is not a live voter.
    pub async fn transfer(&self, to: u64) -> Result<(), ChangeError> {
        self.request(|reply| Event::Transfer(to, reply)).await
    }

    /// Returns the configuration as this member sees it, or `None` if the member has stopped.
    pub async fn view(&self) -> Option<MembershipView> {
        let (reply, response) = oneshot::channel();
        self.events.try_send(Event::View(reply)).ok()?;
        wait_for_reply(response, self.role()).await.ok()
    }

    /// Stops the member and waits until another process can open the log. Blocks for at most the
    /// duration of one disk write.
    pub fn stop(&self) {
        self.stop.store(true, Ordering::Relaxed);
        let _ = self.events.try_send(Event::Wake);
        let thread = self
            .thread
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .take();
        if let Some(thread) = thread {
            self.watchdog.join(thread);
        }
    }
}

impl Consensus for RaftConsensus {
    fn propose(&self, term: u64, entries: Vec<Vec<u8>>) -> Proposal {
        let (reply, response) = oneshot::channel();
        // The event is queued before the future is polled, so proposals keep the order of the
        // calls.
        let sent = self.events.try_send(Event::Propose(term, entries, reply));
        let reply = wait_for_reply(response, self.role());
        Box::pin(async move {
            match sent {
                Ok(()) => reply.await.map_err(ProposeError::Failed)?,
                Err(std::sync::mpsc::TrySendError::Full(_)) => Err(ProposeError::Unknown),
                Err(std::sync::mpsc::TrySendError::Disconnected(_)) => {
                    Err(ProposeError::Failed("the coordinator stopped".to_owned()))
                }
            }
        })
    }

    fn step_down(&self, term: u64) {
        let _ = self.events.send(Event::StepDown(term));
    }

    fn role(&self) -> watch::Receiver<Role> {
        self.role.clone()
    }
}

impl Drop for RaftConsensus {
    fn drop(&mut self) {
        self.stop();
    }
}

impl std::fmt::Debug for RaftConsensus {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RaftConsensus")
            .field("me", &self.me.id())
            .field("role", &self.role.get())
            .finish_non_exhaustive()
    }
}
