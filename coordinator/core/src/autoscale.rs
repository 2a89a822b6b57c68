//! Decides which machines `obelysk autoscale` starts, drains and stops.
//!
//! A machine's name shows whose it is, and the provider lists the machines that exist. The
//! autoscaler therefore stores nothing: after a restart it adopts the machines with its prefix.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use obelysk_net::backoff::Backoff;
use obelysk_protocol::wire::NodeState;

/// Time in which a provider's list must reflect a start or a stop.
const LISTING_DELAY: Duration = Duration::from_secs(60);
/// Time for which a machine's nodes may be disconnected. It covers a failover or a restart.
const AWAY_TIMEOUT: Duration = Duration::from_secs(120);
/// Pauses after a provider's failures. Quotas and shortages last minutes.
pub const PROVIDER_BACKOFF: Backoff =
    Backoff::new(Duration::from_secs(5), Duration::from_secs(300));
/// Number of hexadecimal digits that follow the prefix in a machine's name.
const SERIAL_DIGITS: usize = 8;

/// The autoscaler's limits.
#[derive(Debug, Clone, Copy, Default)]
#[non_exhaustive]
pub struct Limits {
    /// Minimum number of machines.
    pub min: usize,
    /// Maximum number of machines, including those that are starting or stopping.
    pub max: usize,
    /// Number of nodes that each machine runs.
    pub nodes_per_machine: usize,
    /// Time for which there must be too many machines before any is drained.
    pub cool_down: Duration,
    /// Time in which a new machine must join.
    pub start_timeout: Duration,
    /// Time in which a draining machine must finish its work.
    pub drain_timeout: Duration,
}

/// The state of the cluster and of the provider at one moment.
#[derive(Debug)]
pub struct Observation {
    desired_nodes: usize,
    listed: BTreeSet<String>,
    nodes: Vec<Node>,
}

#[derive(Debug)]
struct Node {
    name: String,
    state: NodeState,
    is_busy: bool,
}

impl Observation {
    /// Begins an observation with the cluster's demand and the provider's list of machines.
    #[must_use]
    pub const fn new(desired_nodes: u32, listed: BTreeSet<String>) -> Self {
        Self {
            desired_nodes: desired_nodes as usize,
            listed,
            nodes: Vec::new(),
        }
    }

    /// Adds one of the cluster's nodes.
    pub fn add_node(&mut self, name: &str, state: NodeState, is_busy: bool) {
        self.nodes.push(Node {
            name: name.to_owned(),
            state,
            is_busy,
        });
    }

    fn nodes_of(&self, machine: &str) -> impl Iterator<Item = &Node> {
        self.nodes
            .iter()
            .filter(move |node| runs_on(&node.name, machine))
    }
}

/// Returns whether a node belongs to a machine. With several GPUs, its nodes are `NAME`, `NAME-2`
/// and so on.
#[must_use]
pub fn runs_on(node: &str, machine: &str) -> bool {
    node.strip_prefix(machine)
        .is_some_and(|rest| rest.is_empty() || rest.starts_with('-'))
}

/// An action on a machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verb {
    /// Run the provider's `start`, and then call [`Autoscaler::command_ended`].
    Start,
    /// Drain the machine's nodes. This is repeated until they report it.
    Drain,
    /// Run the provider's `stop`, and then call [`Autoscaler::command_ended`].
    Stop,
}

impl Verb {
    /// Returns the word that providers and logs use.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Start => "start",
            Self::Drain => "drain",
            Self::Stop => "stop",
        }
    }
}

/// One decision.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Action {
    /// The action.
    pub verb: Verb,
    /// The machine's name.
    pub machine: String,
    /// The reason, for the operator.
    pub reason: &'static str,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Starting,
    Ready,
    Draining,
    /// The provider's `stop` is due, for this reason.
    Stopping(&'static str),
    /// The provider's `stop` has run, but the machine may still be listed.
    Stopped,
}

#[derive(Debug)]
struct Machine {
    phase: Phase,
    /// The time at which the phase times out.
    deadline: Duration,
    /// From this time on, a machine that is not listed has ended.
    listed_by: Duration,
    is_command_running: bool,
    stop_backoff: Backoff,
}

impl Machine {
    fn starting(now: Duration, limits: &Limits) -> Self {
        Self {
            phase: Phase::Starting,
            deadline: now.saturating_add(limits.start_timeout),
            listed_by: Duration::MAX,
            is_command_running: false,
            stop_backoff: PROVIDER_BACKOFF,
        }
    }

    const fn enter(&mut self, phase: Phase, deadline: Duration) {
        self.phase = phase;
        self.deadline = deadline;
    }

    /// Returns whether the machine takes work, or soon will.
    const fn is_active(&self) -> bool {
        matches!(self.phase, Phase::Starting | Phase::Ready)
    }

    /// Moves to the phase that the observation and the time call for.
    fn update(&mut self, name: &str, seen: &Observation, now: Duration, limits: &Limits) {
        let has = |state| seen.nodes_of(name).any(|node| node.state == state);
        let is_listed = seen.listed.contains(name);
        if is_listed {
            self.listed_by = now;
        }
        let is_late = now >= self.deadline;
        let reason = match self.phase {
            Phase::Starting | Phase::Ready if has(NodeState::Draining) => {
                return self.enter(Phase::Draining, now.saturating_add(limits.drain_timeout));
            }
            Phase::Starting | Phase::Ready if has(NodeState::Here) => {
                return self.enter(Phase::Ready, now + AWAY_TIMEOUT);
            }
            Phase::Starting | Phase::Ready if !is_listed && now >= self.listed_by => {
                "the provider does not list it; see the machine's log"
            }
            Phase::Starting if is_late => "it did not join within --start-timeout; see its log",
            Phase::Ready if is_late => "its nodes left the cluster",
            Phase::Draining if !has(NodeState::Here) && !has(NodeState::Draining) => {
                "it has drained"
            }
            Phase::Draining if is_late => "it did not drain within --drain-timeout",
            Phase::Stopped if is_late && is_listed => "the provider still lists it",
            _ => return,
        };
        self.enter(Phase::Stopping(reason), now);
    }
}

/// The state of the control loop. Times are measured from any fixed moment.
#[derive(Debug)]
pub struct Autoscaler {
    limits: Limits,
    prefix: String,
    serial: u32,
    machines: BTreeMap<String, Machine>,
    surplus_since: Option<Duration>,
    start_backoff: Backoff,
    /// Set from a failed start until a machine joins: the time of the next attempt.
    retry_at: Option<Duration>,
}

impl Autoscaler {
    /// Creates an autoscaler that owns the machines named `prefix` and a serial number. The first
    /// number should be random, so that no name is used again after a restart.
    #[must_use]
    pub const fn new(limits: Limits, prefix: String, serial: u32) -> Self {
        Self {
            limits,
            prefix,
            serial,
            machines: BTreeMap::new(),
            surplus_since: None,
            start_backoff: PROVIDER_BACKOFF,
            retry_at: None,
        }
    }

    /// Returns what to do now.
    pub fn step(&mut self, now: Duration, seen: &Observation) -> Vec<Action> {
        self.update_machines(now, seen);
        let wanted = self.wanted_machines(seen);
        let active = self
            .machines
            .values()
            .filter(|machine| machine.is_active())
            .count();
        let mut actions = Vec::new();
        if active <= wanted {
            self.surplus_since = None;
            actions = self.grow(now, wanted - active);
        } else if now.saturating_sub(*self.surplus_since.get_or_insert(now))
            >= self.limits.cool_down
        {
            self.surplus_since = None;
            self.shrink(now, seen, active - wanted);
        }
        for (name, machine) in &mut self.machines {
            let action = |verb, reason| Action {
                verb,
                machine: name.clone(),
                reason,
            };
            let takes_work = seen
                .nodes_of(name)
                .any(|node| node.state == NodeState::Here);
            match machine.phase {
                Phase::Draining if takes_work => {
                    actions.push(action(Verb::Drain, "it is not needed"))
                }
                Phase::Stopping(reason) if !machine.is_command_running => {
                    machine.is_command_running = true;
                    machine.enter(Phase::Stopped, Duration::MAX);
                    actions.push(action(Verb::Stop, reason));
                }
                _ => {}
            }
        }
        actions
    }

    /// Records the end of a machine's `start` or `stop` command.
    pub fn command_ended(&mut self, now: Duration, name: &str, succeeded: bool) {
        let Some(machine) = self.machines.get_mut(name) else {
            return;
        };
        machine.is_command_running = false;
        machine.listed_by = machine.listed_by.min(now + LISTING_DELAY);
        match machine.phase {
            Phase::Stopped if succeeded => machine.deadline = now + LISTING_DELAY,
            Phase::Stopped => machine.deadline = now + machine.stop_backoff.next_delay(),
            Phase::Starting if !succeeded => {
                // The command may have rented the machine before it failed.
                machine.enter(Phase::Stopping("its start failed"), now);
                self.delay_starts(now);
            }
            _ => {}
        }
    }

    /// Returns the number of machines for the demand that other nodes do not cover.
    #[must_use]
    pub fn wanted_machines(&self, seen: &Observation) -> usize {
        let is_other =
            |node: &&Node| node.state == NodeState::Here && !node.name.starts_with(&self.prefix);
        let nodes = seen
            .desired_nodes
            .saturating_sub(seen.nodes.iter().filter(is_other).count());
        nodes
            .div_ceil(self.limits.nodes_per_machine.max(1))
            .max(self.limits.min)
            .min(self.limits.max)
    }

    fn owns(&self, name: &str) -> bool {
        name.strip_prefix(&self.prefix).is_some_and(|serial| {
            serial.len() == SERIAL_DIGITS && serial.bytes().all(|digit| digit.is_ascii_hexdigit())
        })
    }

    fn update_machines(&mut self, now: Duration, seen: &Observation) {
        for name in &seen.listed {
            if self.owns(name) && !self.machines.contains_key(name) {
                let mut machine = Machine::starting(now, &self.limits);
                if seen.nodes_of(name).next().is_some() {
                    machine.enter(Phase::Ready, now + AWAY_TIMEOUT);
                }
                self.machines.insert(name.clone(), machine);
            }
        }
        self.machines.retain(|name, machine| {
            machine.phase != Phase::Stopped
                || machine.is_command_running
                || seen.listed.contains(name)
        });
        let mut has_failure = false;
        for (name, machine) in &mut self.machines {
            let was_starting = machine.phase == Phase::Starting;
            machine.update(name, seen, now, &self.limits);
            has_failure |= was_starting && matches!(machine.phase, Phase::Stopping(_));
            if was_starting && machine.phase == Phase::Ready {
                self.retry_at = None;
                self.start_backoff.reset();
            }
        }
        if has_failure {
            self.delay_starts(now);
        }
    }

    /// Backs off. Starts that fail together count as one failure.
    fn delay_starts(&mut self, now: Duration) {
        if self.retry_at.is_none_or(|at| at <= now) {
            self.retry_at = Some(now + self.start_backoff.next_delay());
        }
    }

    fn grow(&mut self, now: Duration, missing: usize) -> Vec<Action> {
        let mut count = missing.min(self.limits.max.saturating_sub(self.machines.len()));
        if let Some(retry_at) = self.retry_at {
            // A broken image should cost one machine at a time, not a fleet.
            let is_trying = self
                .machines
                .values()
                .any(|machine| machine.phase == Phase::Starting);
            count = count.min(usize::from(now >= retry_at && !is_trying));
        }
        let mut actions = Vec::new();
        while actions.len() < count {
            self.serial = self.serial.wrapping_add(1);
            let name = format!("{}{:0SERIAL_DIGITS$x}", self.prefix, self.serial);
            if self.machines.contains_key(&name) {
                continue;
            }
            let mut machine = Machine::starting(now, &self.limits);
            machine.is_command_running = true;
            self.machines.insert(name.clone(), machine);
            actions.push(Action {
                verb: Verb::Start,
                machine: name,
                reason: "more nodes are needed",
            });
        }
        actions
    }

    /// Releases machines without connected nodes first, and then idle ones.
    fn shrink(&mut self, now: Duration, seen: &Observation, surplus: usize) {
        let is_connected = |name: &str| {
            seen.nodes_of(name)
                .any(|node| node.state == NodeState::Here)
        };
        let mut active: Vec<_> = self
            .machines
            .iter_mut()
            .filter(|(_, machine)| machine.is_active())
            .collect();
        active.sort_by_cached_key(|(name, _)| {
            (
                is_connected(name),
                seen.nodes_of(name).any(|node| node.is_busy),
            )
        });
        for (name, machine) in active.into_iter().take(surplus) {
            if is_connected(name) {
                machine.enter(
                    Phase::Draining,
                    now.saturating_add(self.limits.drain_timeout),
                );
            } else if !machine.is_command_running {
                // While its `start` runs, a machine cannot be stopped and may still join.
                machine.enter(Phase::Stopping("it is not needed"), now);
            }
        }
    }
}
