//! Simulates the nodes. They retain unacknowledged results, report the leases they hold when they
//! reconnect, and sometimes send duplicates. A lease is identified by its unique number, the epoch.
//! Machine id 0 stands for the referee, the coordinator's own prover.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::{Event, Simulation, TOY, key_of};
use crate::group_rules::Cheater;
use crate::simulator::Chance as _;
use crate::toy::MODEL;
use crate::toy_groups::Cheat;
use obelysk_coordinator::core::{Input, JobId, Needs, NodeId, Work};
use obelysk_net::engine::EngineError;
use obelysk_wire::BlobRef;

/// A work assignment as stored by a node.
#[derive(Debug, Clone)]
pub(super) struct Assignment {
    pub(super) epoch: u64,
    pub(super) job: JobId,
    pub(super) work: Work,
    pub(super) spec: BlobRef,
    pub(super) inputs: Vec<BlobRef>,
    pub(super) extra: BlobRef,
}

/// A message from a node to the leader.
#[derive(Debug, Clone)]
pub(super) enum FromNode {
    /// Opens a session, listing the epochs of the leases that the node holds.
    Hello(BTreeSet<u64>),
    /// Describes one of the leases listed in `Hello`.
    Holding(Assignment),
    /// A lease's epoch and its result.
    Done(u64, Vec<u8>),
    /// A lease's epoch, whether the node blames its inputs, and the reason.
    Failed(u64, bool, String),
}

/// A message from the leader to a node. Each number is a lease's epoch.
#[derive(Debug, Clone)]
pub(super) enum ToNode {
    Assign(Assignment),
    Resume(u64),
    Ack(u64),
    Cancel(u64),
}

/// A result's bytes, or a failure: whether the node blames its inputs, and the reason.
type Outcome = Result<Vec<u8>, (bool, String)>;

#[derive(Debug)]
pub(super) struct Machine {
    /// Percentage of its results that it corrupts.
    lie_percent: u64,
    pub(super) cheater: Option<Cheater>,
    /// The hidden states that it computed as a stage of generation.
    pub(super) states: BTreeMap<BlobRef, Vec<u8>>,
    /// Incarnation number, incremented each time the machine dies.
    incarnation: u64,
    /// Term of the leader that the machine is connected to, if any.
    session_term: Option<u64>,
    queue: VecDeque<Assignment>,
    /// Finished items that the leader has not acknowledged yet, by epoch.
    unacked: BTreeMap<u64, (Assignment, Outcome)>,
    /// Epochs reported on reconnecting, for which the leader has not yet sent `Resume` or `Cancel`.
    awaiting_resume: BTreeSet<u64>,
}

impl Machine {
    pub(super) const fn is_honest(&self) -> bool {
        self.lie_percent == 0 && self.cheater.is_none()
    }

    pub(super) fn cheat_in(&mut self, work: Work) -> Option<Cheat> {
        self.cheater.as_mut()?.cheat_in(work)
    }

    pub(super) fn new(lie_percent: u64, cheater: Option<Cheater>) -> Self {
        let queue = VecDeque::new();
        let unacked = BTreeMap::new();
        let awaiting_resume = BTreeSet::new();
        Self {
            lie_percent,
            cheater,
            states: BTreeMap::new(),
            incarnation: 0,
            session_term: None,
            queue,
            unacked,
            awaiting_resume,
        }
    }
}

impl Simulation {
    fn machine(&mut self, machine_id: u8) -> &mut Machine {
        self.machines.get_mut(&machine_id).expect("a known machine")
    }

    /// Sends a message from a leader to a machine. It is delivered only if the machine is still
    /// connected on arrival.
    pub(super) fn send_to_node(&mut self, term: u64, machine_id: u8, message: ToNode) {
        if machine_id != 0 {
            self.schedule(3, Event::ToNode(term, machine_id, message));
        }
    }

    pub(super) fn node_receives(&mut self, term: u64, machine_id: u8, message: ToNode) {
        if self.machine(machine_id).session_term != Some(term) {
            return;
        }
        match message {
            ToNode::Assign(assignment) => {
                self.machine(machine_id).queue.push_back(assignment);
                if self.machine(machine_id).queue.len() == 1 {
                    self.start_next_item(machine_id);
                }
            }
            ToNode::Resume(epoch) => {
                self.machine(machine_id).awaiting_resume.remove(&epoch);
                self.deliver(machine_id, epoch);
            }
            ToNode::Ack(epoch) => {
                self.machine(machine_id).unacked.remove(&epoch);
            }
            ToNode::Cancel(epoch) => {
                self.machine(machine_id).awaiting_resume.remove(&epoch);
                if let Some((_, result)) = self.machine(machine_id).unacked.get_mut(&epoch) {
                    *result = Err((false, "no longer wanted".to_owned()));
                    self.deliver(machine_id, epoch);
                }
            }
        }
    }

    fn start_next_item(&mut self, machine_id: u8) {
        let incarnation = self.machine(machine_id).incarnation;
        let machine = self.machine(machine_id);
        // A machine that corrupts its results is quarantined too soon for a fault to matter.
        let has_faults = machine.is_honest() || machine.cheater.is_some();
        let Some(epoch) = self
            .machine(machine_id)
            .queue
            .front()
            .map(|assignment| assignment.epoch)
        else {
            return;
        };
        let mut duration = 10 + self.random.below(200);
        if has_faults && self.faults_left > 0 && self.random.percent(6) {
            self.faults_left -= 1;
            let items = self
                .machine(machine_id)
                .queue
                .iter()
                .map(|assignment| assignment.work)
                .collect::<Vec<_>>();
            items
                .into_iter()
                .for_each(|work| self.audit.record_casualty(machine_id, work));
            if self.random.percent(50) {
                self.schedule(duration, Event::Die(machine_id));
            } else {
                duration += 1500 + self.random.below(3000);
            }
        }
        self.schedule(
            duration,
            Event::ItemFinished(machine_id, incarnation, epoch),
        );
    }

    pub(super) fn finish_item(&mut self, machine_id: u8, incarnation: u64, epoch: u64) {
        if self.machine(machine_id).incarnation != incarnation {
            return;
        }
        let Some(assignment) = self.machine(machine_id).queue.pop_front() else {
            return;
        };
        let term = self.machine(machine_id).session_term;
        let result = self.run_assignment(term, machine_id, &assignment);
        self.machine(machine_id)
            .unacked
            .insert(epoch, (assignment, result));
        if !self.machine(machine_id).awaiting_resume.contains(&epoch) {
            self.deliver(machine_id, epoch);
        }
        self.start_next_item(machine_id);
    }

    fn run_assignment(
        &mut self,
        term: Option<u64>,
        machine_id: u8,
        assignment: &Assignment,
    ) -> Outcome {
        let wanted: Vec<BlobRef> = assignment
            .inputs
            .iter()
            .chain([&assignment.extra, &assignment.spec])
            .copied()
            .collect();
        let fetch = |blob: BlobRef| match blob.length {
            0 => Some(Vec::new()),
            _ => self.fetch_input(term, machine_id, blob),
        };
        let Some(bytes) = wanted.into_iter().map(fetch).collect::<Option<Vec<_>>>() else {
            return Err((false, "no such blob".to_owned()));
        };
        let inputs: Vec<&[u8]> = bytes[..assignment.inputs.len()]
            .iter()
            .map(Vec::as_slice)
            .collect();
        let extra = &bytes[assignment.inputs.len()];
        let spec = &bytes[assignment.inputs.len() + 1];
        let cheat = self.machine(machine_id).cheat_in(assignment.work);
        let honest_result = TOY.group_job(spec).compute(
            assignment.work.kind,
            assignment.work.group,
            &inputs,
            extra,
            cheat,
        );
        let lie_percent = self.machine(machine_id).lie_percent;
        if self.random.percent(lie_percent) {
            let mut lie = honest_result
                .ok()
                .filter(|bytes| !bytes.is_empty())
                .unwrap_or_else(|| vec![0; 64]);
            let index = self.random.below(lie.len() as u64) as usize;
            lie[index] ^= 1;
            return Ok(lie);
        }
        honest_result.map_err(|e| (matches!(e, EngineError::Disagrees(_)), e.to_string()))
    }

    /// Sends a result, sometimes with a delayed duplicate.
    fn deliver(&mut self, machine_id: u8, epoch: u64) {
        let Some(term) = self.machine(machine_id).session_term else {
            return;
        };
        let Some((_, result)) = self.machine(machine_id).unacked.get(&epoch) else {
            return;
        };
        let message = match result.clone() {
            Ok(bytes) => FromNode::Done(epoch, bytes),
            Err((disagrees, reason)) => FromNode::Failed(epoch, disagrees, reason),
        };
        let delay = 1 + self.random.below(30);
        if self.random.percent(10) {
            let duplicate_delay = delay + self.random.below(2000);
            self.schedule(
                duplicate_delay,
                Event::FromNode(term, machine_id, message.clone()),
            );
        }
        self.schedule(delay, Event::FromNode(term, machine_id, message));
    }

    /// Delivers a node's message to the leader of `term`, if that leader is still running.
    pub(super) fn leader_receives(
        &mut self,
        term: u64,
        machine_id: u8,
        message: FromNode,
    ) -> Result<(), String> {
        let Some(leader) = self.leaders.get_mut(&term) else {
            return Ok(());
        };
        let node = leader
            .roster
            .get_or_insert(key_of(machine_id))
            .ok_or("too many machines")?;
        if let FromNode::Hello(held) = &message {
            self.audit.on_hello(term, node, held);
        }
        let input = match message {
            FromNode::Hello(held) => Input::NodeJoined {
                node,
                models: BTreeSet::from([MODEL]),
                cores: 1 + u32::from(machine_id),
                held,
            },
            FromNode::Holding(Assignment {
                epoch,
                job,
                work,
                inputs,
                extra,
                ..
            }) => Input::NodeHolds {
                node,
                epoch,
                job,
                work,
                inputs,
                extra,
            },
            // A result is accepted only under a lease, and is stored before the scheduler is
            // notified.
            FromNode::Done(epoch, bytes) if leader.grants.contains(&epoch) => Input::WorkDone {
                node,
                epoch,
                output: self.store_blob(bytes),
                core_us: 1,
                peak_bytes: 1,
            },
            FromNode::Done(epoch, _) => Input::WorkFailed {
                node,
                epoch,
                disagrees: false,
                reason: "result not taken".to_owned(),
            },
            FromNode::Failed(epoch, disagrees, reason) => Input::WorkFailed {
                node,
                epoch,
                disagrees,
                reason,
            },
        };
        self.apply_input(term, input)
    }

    /// Connects a machine to the leader and reports its leases. Retries later if there is no
    /// leader.
    pub(super) fn dial(&mut self, machine_id: u8) {
        if self.machine(machine_id).session_term.is_some() {
            return;
        }
        let Some(term) = self.leader_term() else {
            let pause = 50 + self.random.below(300);
            return self.schedule(pause, Event::Dial(machine_id));
        };
        let machine = self.machine(machine_id);
        machine.session_term = Some(term);
        let held_assignments: Vec<Assignment> = machine
            .queue
            .iter()
            .chain(machine.unacked.values().map(|(assignment, _)| assignment))
            .cloned()
            .collect();
        machine.awaiting_resume = held_assignments
            .iter()
            .map(|assignment| assignment.epoch)
            .collect();
        let hello = FromNode::Hello(machine.awaiting_resume.clone());
        self.schedule(2, Event::FromNode(term, machine_id, hello));
        for assignment in held_assignments {
            self.schedule(
                2,
                Event::FromNode(term, machine_id, FromNode::Holding(assignment)),
            );
        }
    }

    /// Breaks a connection. The machine reconnects later with its state intact.
    pub(super) fn disconnect(&mut self, machine_id: u8, term: u64) {
        if self.machine(machine_id).session_term == Some(term) {
            self.machine(machine_id).session_term = None;
            let pause = 20 + self.random.below(1500);
            self.schedule(pause, Event::Dial(machine_id));
        }
    }

    /// Crashes a machine, which loses all its state. Its leader sees it disconnect and reconnect.
    pub(super) fn die(&mut self, machine_id: u8) {
        let term = self.machine(machine_id).session_term;
        let lie_percent = self.machine(machine_id).lie_percent;
        let cheater = self.machine(machine_id).cheater;
        let incarnation = self.machine(machine_id).incarnation + 1;
        *self.machine(machine_id) = Machine {
            incarnation,
            ..Machine::new(lie_percent, cheater)
        };
        self.schedule(300, Event::Dial(machine_id));
        if let Some(term) = term {
            self.schedule(100, Event::ConnectionClosed(term, machine_id));
        }
    }

    /// Reports a closed connection to the scheduler, unless the same machine has already
    /// reconnected.
    pub(super) fn on_connection_closed(&mut self, term: u64, machine_id: u8) -> Result<(), String> {
        let node = self
            .leaders
            .get(&term)
            .and_then(|leader| leader.roster.number(key_of(machine_id)));
        match node.filter(|_| self.machine(machine_id).session_term != Some(term)) {
            Some(node) => self.apply_input(term, Input::NodeAway { node }),
            None => Ok(()),
        }
    }

    pub(super) fn run_on_referee(&mut self, term: u64, epoch: u64, work: Work, needs: &Needs) {
        let inputs = needs.inputs.clone();
        let extra = needs.extra;
        let assignment = Assignment {
            epoch,
            job: super::JOB,
            work,
            spec: self.spec,
            inputs,
            extra,
        };
        self.machines.entry(0).or_insert(Machine::new(0, None));
        let result = self.run_assignment(Some(term), 0, &assignment);
        self.machines.remove(&0);
        let node = NodeId::REFEREE;
        let input = match result {
            Ok(bytes) => Input::WorkDone {
                node,
                epoch,
                output: self.store_blob(bytes),
                core_us: 1,
                peak_bytes: 1,
            },
            Err((disagrees, reason)) => Input::WorkFailed {
                node,
                epoch,
                disagrees,
                reason,
            },
        };
        self.schedule(30, Event::Local(term, input));
    }
}
