//! Drives the scheduler's rules for layer groups in the simulations, as the server does, and checks
//! their invariants after every input:
//!
//! - A rejected result opens no dispute, and gets nobody but its author quarantined.
//! - Hidden states are read only for the pieces that were disputed, or at a contested boundary.
//! - A contested boundary retracts its two pieces and nothing else.
//! - The states that stages offer stay on their nodes, so they are not in the log.
//! - No node's forward result is accepted against the state that its own commit named.

use std::collections::{BTreeMap, BTreeSet};

use crate::toy::contested_group;
use crate::toy_groups::Cheat;
use obelysk_coordinator::core::{Effect, Fact, Input, JobEvent, JobId, Needs, NodeId, State, Work};
use obelysk_net::engine::{Verdict, WorkKind};
use obelysk_test_support::SplitMix64;

/// A liar that keeps up a [`Cheat`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Cheater {
    cheat: Cheat,
    /// Most cheat in one group only, because any of its items that another node runs exposes them
    /// before the proof is assembled.
    cheats_everywhere: bool,
    group: Option<u32>,
}

impl Cheater {
    /// Chooses whether and how a liar cheats.
    pub fn choose(random: &mut SplitMix64) -> Option<Self> {
        let cheats = [Cheat::FalseState, Cheat::OtherInput, Cheat::Framing];
        Some(Self {
            cheat: *cheats.get(random.below(4) as usize)?,
            cheats_everywhere: random.below(4) == 0,
            group: None,
        })
    }

    /// Returns the cheat for an item. The first item in which one can begin decides the group.
    pub fn cheat_in(&mut self, work: Work) -> Option<Cheat> {
        let can_begin = match self.cheat {
            Cheat::FalseState | Cheat::Framing => work.kind == WorkKind::Forward,
            Cheat::OtherInput => work.kind == WorkKind::Commit,
        };
        if can_begin {
            self.group.get_or_insert(work.group);
        }
        (self.cheats_everywhere || self.group == Some(work.group)).then_some(self.cheat)
    }
}

/// A bug injected into the rules, to check that a simulation detects it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GroupBug {
    /// Pieces that do not fit together fail their job.
    NoContest,
    /// The boundary before the contested one is reopened.
    WrongBoundary,
    /// Contested pieces are checked again without the hidden states.
    NoStates,
    /// A rejected piece is held against its commit too.
    SharedBlame,
    /// A valid piece that contradicts a hidden state is held against its author alone.
    SoleBlame,
    /// The scheduler is not told that a state was lost with its node.
    SilentLoss,
}

/// How often a run needed the rules. Tests assert that their seeds reach each.
#[derive(Debug, Default, Clone, Copy)]
pub struct Coverage {
    pub contested_boundaries: u64,
    pub rejected_pieces: u64,
    pub lost_states: u64,
}

impl std::ops::AddAssign for Coverage {
    fn add_assign(&mut self, other: Self) {
        self.contested_boundaries += other.contested_boundaries;
        self.rejected_pieces += other.rejected_pieces;
        self.lost_states += other.lost_states;
    }
}

/// The rules for one scheduler.
#[derive(Debug, Default)]
pub struct GroupRules {
    bug: Option<GroupBug>,
    /// The boundaries that the scheduler was told to contest.
    contested: BTreeSet<(JobId, u32)>,
    disputed: BTreeSet<(JobId, Work)>,
    /// The author and the inputs of each group's commit, if this scheduler accepted it.
    commits: BTreeMap<(JobId, u32), (NodeId, Needs)>,
}

impl GroupRules {
    pub fn new(bug: Option<GroupBug>) -> Self {
        Self {
            bug,
            ..Self::default()
        }
    }

    /// Returns whether the checker gets an item's hidden states, and not only their digests.
    pub fn reads_states(&self, state: &State, job: JobId, work: Work) -> bool {
        state.checks_states(job, work) && self.bug != Some(GroupBug::NoStates)
    }

    /// Applies an input to the scheduler. Returns its effects, or the invariant that they break.
    pub fn apply(
        &mut self,
        state: &mut State,
        now_ms: u64,
        input: Input,
        coverage: &mut Coverage,
    ) -> Result<Vec<Effect>, String> {
        if let Input::Finished { job, result } = &input
            && let Some(group) = contested_group(result)
        {
            self.contested.insert((*job, group));
            match self.bug {
                Some(GroupBug::NoContest) => {}
                Some(GroupBug::WrongBoundary) => state.contest_boundary(*job, group - 1),
                _ => state.contest_boundary(*job, group),
            }
        }
        let effects = state.apply(now_ms, self.with_bug(input.clone()));
        for effect in &effects {
            if let Effect::Notify {
                job,
                event: JobEvent::Disputed { work, .. },
            } = effect
            {
                self.disputed.insert((*job, *work));
            }
        }
        check_consequences(&input, &effects, coverage)?;
        for effect in &effects {
            self.check_effect(state, effect)?;
        }
        Ok(effects)
    }

    fn with_bug(&self, mut input: Input) -> Input {
        if let Input::CheckResult { work, verdict, .. } = &mut input
            && work.kind == WorkKind::Prove
        {
            *verdict = match (self.bug, verdict.clone()) {
                (Some(GroupBug::SharedBlame), Verdict::Reject(reason)) => Verdict::Dispute(reason),
                (Some(GroupBug::SoleBlame), Verdict::Dispute(reason)) => Verdict::Reject(reason),
                (_, verdict) => verdict,
            };
        }
        input
    }

    fn check_effect(&mut self, state: &State, effect: &Effect) -> Result<(), String> {
        match effect {
            Effect::Check { job, work, .. } if state.checks_states(*job, *work) => {
                let mut own = self
                    .contested
                    .range((*job, work.group)..=(*job, work.group + 1));
                let is_doubted = own.next().is_some() || self.disputed.contains(&(*job, *work));
                if work.kind != WorkKind::Prove || !is_doubted {
                    return Err(format!("{work} reads states that nobody contested"));
                }
            }
            Effect::Record(Fact::Accepted {
                job,
                work,
                node,
                needs,
                output,
                ..
            }) => match work.kind {
                WorkKind::Forward => {
                    if let Some((author, commit)) = self.commits.get(&(*job, work.group))
                        && (author, &commit.inputs) == (node, &needs.inputs)
                        && commit.against != Some(*output)
                    {
                        return Err(format!("{work} contradicts its author's commit"));
                    }
                }
                WorkKind::Commit => {
                    self.commits
                        .insert((*job, work.group), (*node, needs.clone()));
                }
                _ => {}
            },
            Effect::Record(Fact::Retracted { job, work }) if work.kind == WorkKind::Commit => {
                self.commits.remove(&(*job, work.group));
            }
            _ => {}
        }
        Ok(())
    }
}

/// Checks what the scheduler may conclude from one input.
fn check_consequences(
    input: &Input,
    effects: &[Effect],
    coverage: &mut Coverage,
) -> Result<(), String> {
    let retracted = effects.iter().filter_map(|effect| match effect {
        Effect::Record(Fact::Retracted { work, .. }) => Some(*work),
        _ => None,
    });
    match input {
        Input::CheckResult {
            work,
            epoch,
            verdict: Verdict::Reject(_),
            ..
        } => {
            for effect in effects {
                let is_author = |node: NodeId| {
                    effects.contains(&Effect::Ack {
                        node,
                        epoch: *epoch,
                    })
                };
                match effect {
                    Effect::Quarantine { node, .. } if is_author(*node) => {
                        coverage.rejected_pieces += u64::from(work.kind == WorkKind::Prove);
                    }
                    Effect::Quarantine { .. }
                    | Effect::Notify {
                        event: JobEvent::Disputed { .. },
                        ..
                    } => return Err(format!("the rejected {work} is held against another node")),
                    _ => {}
                }
            }
        }
        Input::Finished { result, .. } => {
            if let Some(group) = contested_group(result) {
                let pieces = [group - 1, group].map(|group| Work::new(WorkKind::Prove, group));
                let mut retracted = retracted.peekable();
                coverage.contested_boundaries += u64::from(retracted.peek().is_some());
                if let Some(work) = retracted.find(|work| !pieces.contains(work)) {
                    return Err(format!("the boundary before group {group} retracts {work}"));
                }
            }
        }
        Input::JobSubmitted { .. } => {
            let is_logged =
                |effect: &Effect| matches!(effect, Effect::Record(Fact::Accepted { .. }));
            if effects.iter().any(is_logged) {
                return Err("a state that stays on its node is in the log".to_owned());
            }
        }
        _ => {}
    }
    Ok(())
}
