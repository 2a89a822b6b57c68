//! Tests the links of continued proofs as jobs. Nodes retain their states, lose them or lie, and the
//! proof must always equal the single-process proof.

use std::sync::{Arc, LazyLock, Mutex, OnceLock};

use crate::fixture::{Fixture, Intercepted, SECURITY};
use crate::groups::{assert_only_quarantined, fixture, join_in_order};
use crate::loopback::{Outcome, TIMEOUT};
use obelysk_coordinator::{CoordinatorError, Handle, JobResult, Progress};
use obelysk_model::IntegerModel;
use obelysk_model::infer::generate_batch;
use obelysk_model::toy::{self, Int16Toy};
use obelysk_net::engine::links::is_state_missing;
use obelysk_net::engine::{Checker as _, Engine, WorkKind, WorkRequest};
use obelysk_net::submit::SubmitError;
use obelysk_node::{CacheLimits, ProverEngine, SuiteEngine};
use obelysk_protocol::circuit::lists::SequenceLists;
use obelysk_protocol::verifier::Checkpoint;
use obelysk_runtime::error::{ClusterError, Error};
use obelysk_runtime::host::{Host, LogHost};
use obelysk_runtime::inference::generate::Tokens;
use obelysk_runtime::inference::score::MeasuredBatch;
use obelysk_runtime::machine::MemoryBudget;
use obelysk_runtime::models::model_folder::ModelFolder;
use obelysk_runtime::proving::chain::Answer;
use obelysk_runtime::proving::executor::Executor;
use obelysk_runtime::proving::in_process::{DevicePlan, RetainedStates};
use obelysk_runtime::proving::job::Job;
use obelysk_runtime::proving::job_bytes::JobSpec;
use obelysk_runtime::proving::local_prover;
use obelysk_runtime::proving::nodes::Nodes;
use obelysk_runtime::{NodeBackend, NodeSuite};

static MODEL: LazyLock<IntegerModel> = LazyLock::new(|| toy::int16(&Int16Toy::default()));
/// The embedding with a layer, another layer, and the head, which has no state.
static FIXTURE: LazyLock<Fixture> =
    LazyLock::new(|| fixture::<NodeSuite>(&MODEL, &[2, 1, 1], SECURITY, 3));
/// A first step of two links, and a step that inherits a part of it.
static STEPS: LazyLock<[Step; 2]> = LazyLock::new(|| {
    let first = Step::new(&[1, 2, 3, 4, 5, 6], None);
    let second = Step::new(&[1, 2, 3, 4, 5, 0], Some(first.checkpoint.clone()));
    [first, second]
});

const MAX_LINK_ROWS: usize = 4;

/// An answer, and what one process makes of it.
struct Step {
    fixture: &'static Fixture,
    answer: Answer,
    job: Job,
    proof: Vec<u8>,
    checkpoint: Checkpoint,
}

impl Step {
    fn new(prompt: &[u32], parent: Option<Checkpoint>) -> Self {
        Self::of_model(&MODEL, &FIXTURE, prompt, parent)
    }

    fn of_model(
        model: &IntegerModel,
        fixture: &'static Fixture,
        prompt: &[u32],
        parent: Option<Checkpoint>,
    ) -> Self {
        let completion = generate_batch(&model.descriptor, &model.weights, &[prompt], 2, &[]);
        let completion = completion.unwrap().concat();
        let answer = Answer::new(prompt, &completion, None, SequenceLists::default()).unwrap();
        let batch = MeasuredBatch {
            tokens: Tokens {
                ids: answer.ids().to_vec(),
                sequences: vec![answer.sequence()],
            },
            ..MeasuredBatch::default()
        };
        let job = Job::continued(
            &fixture.folder,
            &batch,
            parent.as_ref(),
            Some(MAX_LINK_ROWS),
        )
        .unwrap();
        let executor = Executor::InProcess {
            devices: DevicePlan::default(),
            states: &mut RetainedStates::default(),
        };
        let proved = executor.run(&LogHost, &fixture.folder, &job).unwrap();
        Self {
            fixture,
            answer,
            job,
            proof: proved.proof,
            checkpoint: proved.chain.unwrap().checkpoint,
        }
    }

    fn first_link(&self, parent: &Checkpoint) -> JobSpec {
        let rows = parent.inheritable(self.answer.prompt())..self.answer.rows();
        JobSpec::of_link(FIXTURE.folder.id, &self.answer, rows, Some(parent))
    }

    /// Proves the step on a cluster, with the bytes of one process.
    fn prove_on(&self, handle: &Handle) -> Trace {
        let client = TracingClient {
            handle,
            trace: Mutex::default(),
        };
        let executor = Executor::Nodes {
            nodes: &client,
            priority: 5,
        };
        let proved = executor
            .run(&LogHost, &self.fixture.folder, &self.job)
            .unwrap();
        assert!(proved.proof == self.proof);
        assert_eq!(proved.chain.unwrap().checkpoint, self.checkpoint);
        client.trace.into_inner().unwrap()
    }
}

struct TracingClient<'a> {
    handle: &'a Handle,
    trace: Mutex<Trace>,
}

impl Nodes for TracingClient<'_> {
    fn link_memory(&self, _: &ModelFolder) -> Result<u64, Error> {
        Ok(8 << 30)
    }

    fn run(
        &self,
        _: &dyn Host,
        _: &ModelFolder,
        spec: &JobSpec,
        _: u8,
    ) -> Result<JobResult, Error> {
        let result = self.trace.lock().unwrap().run(self.handle, spec);
        Ok(result.map_err(|error| ClusterError::Submit(SubmitError::Job(error.to_string())))?)
    }
}

/// The fate of each job that a client submitted, and their events.
#[derive(Default)]
struct Trace {
    jobs: Vec<&'static str>,
    events: Vec<Progress>,
}

impl Trace {
    fn run(&mut self, handle: &Handle, spec: &JobSpec) -> Result<JobResult, CoordinatorError> {
        let run = async {
            self.jobs.push("refused");
            let mut job = handle.submit(spec.encode(), spec.model).await?;
            while let Some(event) = job.next().await {
                self.events.push(event);
            }
            let result = job.result().await;
            *self.jobs.last_mut().unwrap() = match (&result, spec.history()) {
                (Err(_), _) => "failed",
                (Ok(_), Some(_)) => "restored",
                (Ok(_), None) => "proved",
            };
            result
        };
        let run = async { tokio::time::timeout(TIMEOUT, run).await };
        let runtime = tokio::runtime::Handle::current();
        tokio::task::block_in_place(|| runtime.block_on(run)).expect("the job hangs")
    }
}

fn honest_nodes(count: usize) -> Vec<Arc<dyn Engine>> {
    (0..count).map(|_| FIXTURE.engine().into_shared()).collect()
}

fn intercepted(
    intercept: impl Fn(&SuiteEngine, &WorkRequest, &[Vec<u8>]) -> Outcome + Send + Sync + 'static,
) -> Arc<dyn Engine> {
    let honest = FIXTURE.engine();
    Arc::new(Intercepted { honest, intercept })
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_retain_their_states_and_pass_on_only_the_new_rows() {
    let [first, second] = &*STEPS;
    let handle = FIXTURE.start().await;
    let input_bytes = Arc::new(Mutex::new(Vec::new()));
    let measuring = |_| {
        let input_bytes = input_bytes.clone();
        intercepted(move |honest, request, inputs| {
            input_bytes
                .lock()
                .unwrap()
                .extend(inputs.iter().map(Vec::len));
            honest.run(request, inputs, &|_| ())
        })
    };
    let _nodes = join_in_order(&handle, (0..3).map(measuring).collect()).await;
    assert_eq!(first.prove_on(&handle).jobs, ["proved", "proved"]);
    // A retry finds the parent's states too.
    for _ in 0..2 {
        assert_eq!(second.prove_on(&handle).jobs, ["proved"]);
    }
    let sizes = input_bytes.lock().unwrap().clone();
    let own_bytes = |rows| {
        let (input, _) = first.answer.link(rows);
        4 * obelysk_shard::hidden_state::hidden_len(&MODEL.descriptor, &input)
    };
    assert!(
        sizes.iter().all(|&bytes| bytes <= own_bytes(0..4)),
        "{sizes:?}"
    );
    handle.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_parent_that_was_proved_elsewhere_is_restored_once() {
    let second = &STEPS[1];
    let handle = FIXTURE.start().await;
    let _nodes = join_in_order(&handle, honest_nodes(2)).await;
    assert_eq!(second.prove_on(&handle).jobs, ["refused", "restored"]);
    assert_eq!(second.prove_on(&handle).jobs, ["proved"]);
    handle.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_hybrids_slots_are_restored_and_retained() {
    static HYBRID: LazyLock<IntegerModel> = LazyLock::new(|| {
        toy::hybrid(&Int16Toy {
            layers: 3,
            positions: 256,
            ..Int16Toy::default()
        })
    });
    /// Only the first group has slots, and only the second has pages.
    static GROUPS: LazyLock<Fixture> =
        LazyLock::new(|| fixture::<NodeSuite>(&HYBRID, &[3, 2], SECURITY, 3));
    let text = Vec::from_iter((0..128).map(|position| position % 7));
    let parent = local_prover::load(&GROUPS.folder, Vec::new()).unwrap();
    let parent = parent
        .compute_state(&text[..80])
        .unwrap()
        .checkpoint()
        .clone();
    // The first link inherits a chunk and starts the answer, and the second resumes it.
    let step = Step::of_model(&HYBRID, &GROUPS, &text, Some(parent));
    assert_eq!(step.checkpoint.slots(), Some([64, 128]));
    let handle = GROUPS.start().await;
    let engines = (0..2).map(|_| GROUPS.engine().into_shared()).collect();
    let _nodes = join_in_order(&handle, engines).await;
    assert_eq!(
        step.prove_on(&handle).jobs,
        ["refused", "restored", "proved"]
    );
    handle.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_node_without_memory_for_states_restores_them_for_each_link() {
    let handle = FIXTURE.start().await;
    let engine =
        ProverEngine::<NodeSuite, _>::new(NodeBackend::default(), [FIXTURE.folder.clone()])
            .with_limits(CacheLimits::from_budget(MemoryBudget::new(0)));
    let _nodes = join_in_order(&handle, vec![Arc::new(engine)]).await;
    assert_eq!(
        STEPS[0].prove_on(&handle).jobs,
        ["proved", "failed", "restored"]
    );
    handle.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_lies_about_the_parents_rows_is_named() {
    let handle = FIXTURE.start().await;
    let false_digest = OnceLock::new();
    let liar = intercepted(move |honest, request, inputs| {
        let mut output = honest.run(request, inputs, &|_| ())?;
        if request.group == 0 && request.kind == WorkKind::Forward {
            // The parent's rows come first. This changes a value by enough to change its keys.
            output.blob[1] ^= 0x40;
            false_digest.get_or_init(|| blake3::hash(&output.blob));
        } else if request.group == 0 && request.kind == WorkKind::Commit {
            output.blob[64..].copy_from_slice(false_digest.get().expect("sent").as_bytes());
        }
        Ok(output)
    });
    let _nodes = join_in_order(&handle, [vec![liar], honest_nodes(2)].concat()).await;
    let trace = STEPS[1].prove_on(&handle);
    assert_eq!(trace.jobs, ["refused", "restored"]);
    assert_only_quarantined(&trace.events, 0, "forward/0");
    handle.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_node_that_commits_to_another_state_than_it_proves_is_named() {
    // The last group has no state at all.
    for (group, reason) in [(1, "prove/1"), (2, "has no state")] {
        let handle = FIXTURE.start().await;
        let mut engines = honest_nodes(2);
        let liar = intercepted(|honest, request, inputs| {
            let mut request = request.clone();
            if request.kind == WorkKind::Prove {
                // An honest prover would refuse the false root that it finds in the challenge.
                request.kind = WorkKind::Commit;
            }
            let mut output = honest.run(&request, inputs, &|_| ())?;
            if request.kind == WorkKind::Commit {
                output.blob[0] ^= 1;
            }
            Ok(output)
        });
        engines.insert(group, liar);
        let _nodes = join_in_order(&handle, engines).await;
        assert_only_quarantined(&STEPS[0].prove_on(&handle).events, group, reason);
        handle.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_false_checkpoint_fails_its_job_and_no_node_is_blamed() {
    let [first, second] = &*STEPS;
    let handle = FIXTURE.start().await;
    let _nodes = join_in_order(&handle, honest_nodes(2)).await;
    first.prove_on(&handle);
    let mut roots = first.checkpoint.state_roots().to_vec();
    roots[1][0] ^= 1;
    let forged = Checkpoint::claimed(FIXTURE.folder.id, first.checkpoint.ids(), &roots, None);
    let mut trace = Trace::default();
    let link = second.first_link(&forged);
    let missing = trace.run(&handle, &link).unwrap_err().to_string();
    assert!(is_state_missing(&missing), "{missing}");
    let failure = trace
        .run(&handle, &link.restoring())
        .unwrap_err()
        .to_string();
    assert!(
        failure.contains("does not commit to this model's keys"),
        "{failure}"
    );
    let is_quarantine = |event: &Progress| event.text.starts_with("quarantined");
    assert!(!trace.events.iter().any(is_quarantine));
    assert_eq!(second.prove_on(&handle).jobs, ["refused", "restored"]);
    handle.shutdown().await;
}

#[test]
fn a_link_that_does_not_fit_its_model_is_refused_before_any_work() {
    let [first, second] = &*STEPS;
    let refusal = |job: JobSpec| {
        let outcome = FIXTURE
            .checker()
            .job(&job.restoring().encode())
            .and_then(|job| job.plan());
        outcome.unwrap_err().to_string()
    };
    let (ids, roots) = (first.checkpoint.ids(), first.checkpoint.state_roots());
    let with_parent = |ids: &[u32], roots: &[[u8; 32]]| {
        second.first_link(&Checkpoint::claimed(FIXTURE.folder.id, ids, roots, None))
    };
    assert!(refusal(with_parent(ids, &roots[1..])).contains("another model"));
    // Nodes would run the parent's rows that the link does not inherit.
    let unknown_id = [ids, &[u32::MAX - 7]].concat();
    assert!(refusal(with_parent(&unknown_id, roots)).contains("vocabulary"));
}
