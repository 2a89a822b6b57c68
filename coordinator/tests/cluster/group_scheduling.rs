//! Tests which leases the scheduler grants for a job with layer groups.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use obelysk_coordinator::core::{Effect, Fact, Input, JobId, NodeId, Policy, State, Work};
use obelysk_net::engine::{Verdict, WorkKind};
use obelysk_test_support::SplitMix64;
use obelysk_wire::BlobRef;

const MODEL: [u8; 32] = [7; 32];
const JOB: JobId = JobId([1; 32]);
/// The node of each group. The first generated the text.
const NODES: [NodeId; 2] = [NodeId(1), NodeId(2)];
const GROUP_BYTES: u64 = 100;

fn result_of(work: Work) -> BlobRef {
    BlobRef::of(work.to_string().as_bytes())
}

fn done(node: NodeId, epoch: u64, output: BlobRef) -> Input {
    Input::WorkDone {
        node,
        epoch,
        output,
        core_us: 1,
        peak_bytes: 1,
    }
}

fn failed(node: NodeId, epoch: u64) -> Input {
    Input::WorkFailed {
        node,
        epoch,
        disagrees: false,
        reason: "it failed".to_owned(),
    }
}

/// A scheduler and its clock.
struct Cluster {
    state: State,
    now_ms: u64,
    /// The owners of the jobs that do not have the default one.
    owners: BTreeMap<JobId, [u8; 32]>,
    /// The weights of the owners that do not have 1.
    weights: BTreeMap<[u8; 32], u32>,
}

/// Returns a scheduler with one node for each of these GPU sizes, and the groups on the first two.
fn cluster(gpu_bytes: &[u64]) -> Cluster {
    let mut state = State::new(Policy {
        lease_ms: 60_000,
        away_grace_ms: 1000,
        wait_deadline_ms: 60_000,
        retry_pause_ms: 0,
    });
    for (node, &bytes) in (1..).map(NodeId).zip(gpu_bytes) {
        state.apply(
            0,
            Input::NodeJoined {
                node,
                models: BTreeSet::from([MODEL]),
                cores: 1,
                held: BTreeSet::new(),
            },
        );
        state.set_gpu_memory(node, bytes);
    }
    state.place_model(MODEL, NODES.into());
    Cluster {
        state,
        now_ms: 0,
        owners: BTreeMap::new(),
        weights: BTreeMap::new(),
    }
}

/// Runs a generated text's job as far as it gets. `fault` may replace the answer to a lease.
fn run(
    gpu_bytes: [u64; 2],
    fault: impl FnMut(NodeId, u64, Work) -> Option<Vec<Input>>,
) -> Vec<Effect> {
    run_jobs(&mut cluster(&gpu_bytes), [JOB], fault)
}

/// Like [`run`], for jobs that are submitted together. A result arrives after its `core_us`,
/// because the scheduler believes no more CPU time than has passed.
fn run_jobs(
    cluster: &mut Cluster,
    jobs: impl IntoIterator<Item = JobId>,
    mut fault: impl FnMut(NodeId, u64, Work) -> Option<Vec<Input>>,
) -> Vec<Effect> {
    run_leases(cluster, jobs, |_, lease| {
        fault(lease.node, lease.epoch, lease.work)
    })
}

struct Lease {
    job: JobId,
    work: Work,
    node: NodeId,
    epoch: u64,
    now_ms: u64,
}

impl Lease {
    fn done_after(&self, ms: u64) -> Input {
        Input::WorkDone {
            node: self.node,
            epoch: self.epoch,
            output: result_of(self.work),
            core_us: 1000 * ms,
            peak_bytes: 1,
        }
    }
}

/// Like [`run_jobs`]. `answer` may also change the scheduler.
fn run_leases(
    cluster: &mut Cluster,
    jobs: impl IntoIterator<Item = JobId>,
    mut answer: impl FnMut(&mut State, Lease) -> Option<Vec<Input>>,
) -> Vec<Effect> {
    let states = [0, 1].map(|group| (NODES[0], result_of(Work::new(WorkKind::Forward, group))));
    let blob = BlobRef::of(b"any");
    let submit = |job| {
        [
            Input::JobSized {
                job,
                priority: 5,
                peak_bytes: vec![GROUP_BYTES; 2],
            },
            Input::JobSubmitted {
                job,
                model: MODEL,
                spec: blob,
                groups: 2,
            },
        ]
    };
    let Cluster {
        state,
        now_ms,
        owners,
        weights,
    } = cluster;
    let mut inputs: VecDeque<_> = jobs.into_iter().flat_map(submit).collect();
    let mut later: BTreeMap<u64, VecDeque<Input>> = BTreeMap::new();
    let mut effects = Vec::new();
    while let Some(input) = inputs.pop_front().or_else(|| {
        (*now_ms, inputs) = later.pop_first()?;
        inputs.pop_front()
    }) {
        if let Input::JobSubmitted { job, .. } = input {
            state.offer_forward_results(job, states.into());
            if let Some(owner) = owners.get(&job) {
                state.set_job_owner(job, *owner, weights.get(owner).copied().unwrap_or(1));
            }
        }
        for effect in state.apply(*now_ms, input) {
            match effect.clone() {
                Effect::Assign {
                    node,
                    epoch,
                    job,
                    work,
                    ..
                } => {
                    let honest = || vec![done(node, epoch, result_of(work))];
                    let lease = Lease {
                        job,
                        work,
                        node,
                        epoch,
                        now_ms: *now_ms,
                    };
                    for answer in answer(state, lease).unwrap_or_else(honest) {
                        let queue = match answer {
                            Input::WorkDone { core_us, .. } if core_us >= 1000 => {
                                later.entry(*now_ms + core_us / 1000).or_default()
                            }
                            _ => &mut inputs,
                        };
                        queue.push_back(answer);
                    }
                }
                Effect::Check {
                    job, work, epoch, ..
                } => {
                    assert!(!state.checks_states(job, work));
                    inputs.push_back(Input::CheckResult {
                        job,
                        work,
                        epoch,
                        verdict: Verdict::Accept,
                    });
                }
                Effect::DeriveChallenge { job, commits, .. } => {
                    inputs.push_back(Input::ChallengeDerived {
                        job,
                        commits,
                        result: Ok(blob),
                    })
                }
                Effect::Finish { job, .. } => inputs.push_back(Input::Finished {
                    job,
                    result: Ok(blob),
                }),
                _ => {}
            }
            effects.push(effect);
        }
        // A new placement takes effect at the next input.
        if !matches!(inputs.front(), Some(Input::Tick)) {
            assert_eq!(state.audit(), Ok(()));
        }
    }
    effects
}

/// Lists the leases as `ITEM@NODE`, with any quarantines and the job's end.
fn history(effects: &[Effect]) -> String {
    let describe = |effect: &Effect| match effect {
        Effect::Assign { node, work, .. } => Some(format!("{work}@{}", node.0)),
        Effect::Quarantine { node, .. } => Some(format!("quarantine@{}", node.0)),
        Effect::Publish { .. } => Some("proved".to_owned()),
        Effect::FailJob { .. } => Some("failed".to_owned()),
        _ => None,
    };
    effects
        .iter()
        .filter_map(describe)
        .collect::<Vec<_>>()
        .join(" ")
}

#[test]
fn a_group_takes_two_leases_and_its_states_stay_out_of_the_log() {
    let effects = run([0, 0], |_, _, _| None);
    assert_eq!(
        history(&effects),
        "commit/0@1 commit/1@2 prove/0@1 prove/1@2 proved"
    );
    let logs_state = |effect: &Effect| matches!(effect, Effect::Record(Fact::Accepted { work, .. }) if work.kind == WorkKind::Forward);
    assert!(!effects.iter().any(logs_state));
}

#[test]
fn a_lost_state_is_recomputed_and_must_be_the_one_that_was_committed() {
    let forward = Work::new(WorkKind::Forward, 0);
    let blob = result_of(forward);
    let recomputed_as = |output| {
        let mut is_lost = true;
        history(&run([0, 0], |node, epoch, work| {
            if work == Work::new(WorkKind::Prove, 1) && std::mem::take(&mut is_lost) {
                return Some(vec![Input::BlobLost { blob }, failed(node, epoch)]);
            }
            (work == forward && node == NODES[0]).then(|| vec![done(node, epoch, output)])
        }))
    };
    let honest = recomputed_as(blob);
    assert!(
        honest.ends_with("forward/0@1 prove/0@1 prove/1@2 proved"),
        "{honest}"
    );
    let lying = recomputed_as(BlobRef::of(b"another state"));
    assert!(
        lying.contains("forward/0@1 quarantine@1") && lying.ends_with("proved"),
        "{lying}"
    );
}

#[test]
fn a_false_text_is_blamed_only_on_a_node_that_chose_it_or_committed_to_it() {
    // Every node but `committer` finds the text false. Returns the quarantined nodes.
    let blamed = |is_attributed: bool, committer: Option<NodeId>| {
        let mut cluster = cluster(&[0; 3]);
        if is_attributed {
            cluster.state.attribute_text_to_last_stage(JOB);
        }
        let effects = run_jobs(&mut cluster, [JOB], |node, epoch, work| {
            let succeeds = work.group == 0
                || work.kind == WorkKind::Forward
                || (work.kind == WorkKind::Commit && committer == Some(node));
            let disagreement = Input::WorkFailed {
                node,
                epoch,
                disagrees: true,
                reason: "the text is false".to_owned(),
            };
            (!succeeds).then(|| vec![disagreement])
        });
        let history = history(&effects);
        assert!(history.ends_with("failed"), "{history}");
        let nodes = history
            .split(' ')
            .filter_map(|entry| entry.strip_prefix("quarantine@"));
        nodes.collect::<String>()
    };
    assert_eq!(blamed(false, None), "");
    assert_eq!(blamed(true, None), "1");
    assert_eq!(blamed(false, Some(NODES[1])), "2");
}

#[test]
fn a_gpu_that_is_too_small_gets_no_group_or_a_single_attempt() {
    let effects = run([GROUP_BYTES - 1, GROUP_BYTES], |_, _, _| None);
    assert_eq!(
        history(&effects),
        "commit/0@2 commit/1@2 prove/0@2 prove/1@2 proved"
    );
    let effects = run([GROUP_BYTES - 1; 2], |node, epoch, work| {
        (work.group == 0).then(|| vec![failed(node, epoch)])
    });
    assert_eq!(history(&effects), "commit/0@1 commit/1@2 commit/0@2 failed");
}

#[test]
fn spare_nodes_load_one_group_each_under_a_lasting_queue_but_not_in_a_burst() {
    let mut cluster = cluster(&[0; 4]);
    let mut jobs = (0..).map(|n| JobId([n; 32]));
    // Proves some jobs whose items take five seconds, and returns each node's groups.
    let mut groups_of_nodes = |count| {
        let mut groups = [const { BTreeSet::new() }; 4];
        let effects = run_jobs(
            &mut cluster,
            jobs.by_ref().take(count),
            |node, epoch, work| {
                groups[node.0 as usize - 1].insert(work.group);
                Some(vec![Input::WorkDone {
                    node,
                    epoch,
                    output: result_of(work),
                    core_us: 5_000_000,
                    peak_bytes: 1,
                }])
            },
        );
        assert_eq!(history(&effects).matches("proved").count(), count);
        groups
    };
    assert_eq!(groups_of_nodes(3).map(|groups| groups.len()), [1, 1, 0, 0]);
    for _ in 0..3 {
        groups_of_nodes(6);
    }
    let groups = groups_of_nodes(3);
    assert_ne!(groups[2], groups[3]);
    assert_eq!(groups.map(|groups| groups.len()), [1; 4]);
}

const FLOOD_JOB: JobId = JobId([2; 32]);

/// Returns one node, and an owner of [`FLOOD_JOB`] that has used it far more than that of [`JOB`].
fn flooded_node() -> Cluster {
    let mut cluster = cluster(&[0]);
    for job in (10..20).map(|number| JobId([number; 32])) {
        cluster.owners.insert(job, FLOOD_JOB.0);
        run_jobs(&mut cluster, [job], |_, _, _| None);
    }
    cluster
}

#[test]
fn a_node_waits_briefly_for_the_challenge_of_the_owner_whose_turn_it_is() {
    for (delay_ms, expected) in [(5, JOB), (500, FLOOD_JOB)] {
        let Cluster {
            mut state, now_ms, ..
        } = flooded_node();
        let blob = BlobRef::of(b"any");
        let mut effects = VecDeque::new();
        for job in [JOB, FLOOD_JOB] {
            state.set_job_owner(job, job.0, 1);
            let submitted = Input::JobSubmitted {
                job,
                model: MODEL,
                spec: blob,
                groups: 1,
            };
            effects.extend(state.apply(now_ms, submitted));
        }
        let mut challenge = None;
        while let Some(effect) = effects.pop_front() {
            let input = match effect {
                Effect::Assign {
                    node,
                    epoch,
                    job,
                    work,
                    ..
                } => {
                    assert_eq!(job, JOB, "the flood's {work} goes first");
                    done(node, epoch, result_of(work))
                }
                Effect::Check {
                    job, work, epoch, ..
                } => Input::CheckResult {
                    job,
                    work,
                    epoch,
                    verdict: Verdict::Accept,
                },
                Effect::DeriveChallenge { job, commits, .. } => {
                    challenge = Some(Input::ChallengeDerived {
                        job,
                        commits,
                        result: Ok(blob),
                    });
                    continue;
                }
                _ => continue,
            };
            effects.extend(state.apply(now_ms, input));
            assert_eq!(state.audit(), Ok(()));
        }
        for input in [Input::Tick, challenge.expect("the job has committed")] {
            effects.extend(state.apply(now_ms + delay_ms, input));
            assert_eq!(state.audit(), Ok(()));
        }
        effects.retain(|effect| matches!(effect, Effect::Assign { .. }));
        assert!(
            matches!(effects.make_contiguous(), [Effect::Assign { job, .. }] if *job == expected),
            "{effects:?}"
        );
    }
}

#[test]
fn several_owners_leave_no_node_idle_without_a_reservation_and_all_finish() {
    for seed in 0..40_u8 {
        let mut cluster = cluster(&vec![0; usize::from(1 + seed % 4)]);
        let jobs: Vec<_> = (0..8).map(|number| JobId([number; 32])).collect();
        let owner = |job: &JobId| (*job, [job.0[0] % (2 + seed % 3); 32]);
        cluster.owners = jobs.iter().map(owner).collect();
        // `run_jobs` audits the scheduler after every input.
        let effects = run_jobs(&mut cluster, jobs, |node, epoch, work| {
            Some(vec![Input::WorkDone {
                node,
                epoch,
                output: result_of(work),
                core_us: 1000 * (epoch * epoch * u64::from(seed) % 199),
                peak_bytes: 1,
            }])
        });
        assert_eq!(history(&effects).matches("proved").count(), 8, "{seed}");
    }
}

#[test]
fn a_waiting_queue_follows_a_node_that_arrives() {
    const LATE_NODE: NodeId = NodeId(2);
    // The node may be placed before or after it can take items.
    for (placed_at, joins_at) in [(8, 5), (5, 8)] {
        let mut cluster = cluster(&[0]);
        cluster.state.place_model(MODEL, vec![NODES[0]; 2]);
        let mut items = Vec::new();
        let jobs = (0..24).map(|number| JobId([number; 32]));
        let effects = run_leases(&mut cluster, jobs, |state, lease| {
            items.push(lease.node);
            let mut inputs = vec![lease.done_after(100)];
            if items.len() == placed_at {
                state.place_model(MODEL, NODES.into());
                inputs.push(Input::Tick);
            }
            if items.len() == joins_at {
                inputs.push(Input::NodeJoined {
                    node: LATE_NODE,
                    models: BTreeSet::from([MODEL]),
                    cores: 1,
                    held: BTreeSet::new(),
                });
            }
            Some(inputs)
        });
        assert_eq!(history(&effects).matches("proved").count(), 24);
        let later = &items[8..];
        let taken = later.iter().filter(|node| **node == LATE_NODE).count();
        assert!(
            100 * taken >= 40 * later.len(),
            "{taken} of {}",
            later.len()
        );
    }
}

#[test]
#[ignore = "long: a slow variant of scheduling several owners"]
fn owners_share_the_nodes_time_by_weight_whatever_their_jobs_cost() {
    let mut random = SplitMix64::new(96);
    for case in 0..12 {
        let mut cluster = cluster(&vec![0; 1 + case % 2]);
        let weights = [0, 1].map(|_| 1 + random.below(3));
        let item_ms = [20 + random.below(20), 100 + random.below(200)];
        // The owner of the cheap jobs needs more of them to stay busy. Either may submit first.
        let mut jobs: Vec<_> = (0..72).map(|number| JobId([number; 32])).collect();
        let owner_of = |job: JobId| usize::from(job.0[0] < 12);
        if case % 4 < 2 {
            jobs.reverse();
        }
        let id = |owner: usize| [owner as u8; 32];
        cluster.owners = jobs.iter().map(|&job| (job, id(owner_of(job)))).collect();
        cluster.weights = [0, 1].map(|it| (id(it), weights[it] as u32)).into();
        let mut leases = Vec::new();
        run_leases(&mut cluster, jobs, |_, lease| {
            let owner = owner_of(lease.job);
            leases.push((owner, lease.now_ms));
            Some(vec![lease.done_after(item_ms[owner])])
        });
        // Shares apply while both owners have work, so until the first has begun its last item.
        let last_ms = |owner| leases.iter().rfind(|it| it.0 == owner).unwrap().1;
        let end_ms = last_ms(0).min(last_ms(1));
        let [cheap, costly] = [0, 1].map(|owner| {
            let items = leases.iter().filter(|it| it.0 == owner && it.1 <= end_ms);
            (items.count() as u64 * item_ms[owner]) as f64 / weights[owner] as f64
        });
        let ratio = (cheap / costly).max(costly / cheap);
        assert!(ratio <= 1.25, "case {case}: {cheap} and {costly}");
    }
}
