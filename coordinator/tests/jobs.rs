//! Runs complete jobs through the engine and the checker, without a network. Encoders and decoders
//! of either hash suite must match the single-process proof, and a wrong result must be rejected by
//! the check of its own step.
//!
//! The engine is a node's prover, and the checker is the coordinator's verifier of results. In
//! aggregated mode (mode 2), a job ends with aggregated steps, to each of which every segment
//! contributes a part.

use obelysk_coordinator::SuiteChecker;
use obelysk_model::infer::decoder::generate;
use obelysk_model::infer::generate_batch;
use obelysk_model::toy::{self, DecoderToy, Int16Toy};
use obelysk_model::{IntegerModel, StoredModel, infer};
use obelysk_node::aggregated_bytes::{AggregatedRecord, AggregatedStep};
use obelysk_node::engine::{
    CheckError, Checker, Engine, EngineError, JoinOutcome, Pieces, Verdict, WorkKind, WorkRequest,
};
use obelysk_node::job_bytes::{JobSpec, Permit};
use obelysk_node::{ModelFolder, NodeBackend, NodeSuite, SuiteEngine, hidden, local_prover};
use obelysk_protocol::circuit::Sequence;
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::field::{ONE, QM31};
use obelysk_protocol::masks::Key;
use obelysk_protocol::transcript::{HashSuite, Poseidon252};
use obelysk_protocol::verifier::aggregate::verify_registered;
use obelysk_protocol::verifier::mode::Mode;
use obelysk_protocol::verifier::proof::{MODE_AGGREGATED, MODE_FORKED};
use obelysk_protocol::verifier::registered::SecurityParams;
use obelysk_shard::registration::Codewords;
use std::sync::LazyLock;
use tempfile::TempDir;

/// A registered model with a node's engine and the coordinator's checker for it.
struct Fixture {
    folder: ModelFolder,
    engine: SuiteEngine,
    checker: SuiteChecker,
    _dir: TempDir,
}

impl Fixture {
    fn new(model: &IntegerModel) -> Self {
        Self::for_suite::<NodeSuite>(
            model,
            SecurityParams::standard(model.descriptor.blowup_log()),
        )
    }

    fn for_suite<S: HashSuite>(model: &IntegerModel, security: SecurityParams) -> Self {
        let dir = tempfile::tempdir().unwrap();
        model.save(dir.path(), None).unwrap();
        let output = (dir.path(), Codewords::default());
        let registered =
            local_prover::register(S::ID, model, security, [7; 32], output, &|_| ()).unwrap();
        std::fs::write(dir.path().join("registered.obr"), registered.write()).unwrap();
        let folder = ModelFolder::open::<S>(dir.path()).unwrap();
        let engine = engine(&folder);
        let checker = SuiteChecker::new([registered]);
        Self {
            folder,
            engine,
            checker,
            _dir: dir,
        }
    }

    fn spec(&self, ids: Vec<u32>, sequences: Vec<Sequence>) -> JobSpec {
        JobSpec {
            model: self.folder.id,
            mode: MODE_FORKED,
            ids,
            sequences,
            permit: None,
        }
    }

    fn run(
        &self,
        spec: &JobSpec,
        kind: WorkKind,
        segment: u32,
        inputs: &[&[u8]],
        extra: &[u8],
    ) -> Result<Vec<u8>, EngineError> {
        run(&self.engine, spec, (kind, segment), inputs, extra)
    }
}

/// Returns an int16 decoder with hidden weights, and a job for it.
fn hidden_fixture() -> (Fixture, JobSpec) {
    let mut model = toy::int16(&Int16Toy {
        layers: 1,
        hidden_weights: true,
        ..Int16Toy::default()
    });
    if let Descriptor::Language(decoder) = &mut model.descriptor {
        decoder.row_log = 16;
    }
    let dir = tempfile::tempdir().unwrap();
    model.save(dir.path(), None).unwrap();
    let stored = StoredModel::open(dir.path(), 0).unwrap();
    let registered = hidden::register(&stored, [7; 32], dir.path(), &|_| ())
        .unwrap()
        .unwrap();
    std::fs::write(dir.path().join("registered.obr"), registered.write()).unwrap();
    let folder = ModelFolder::open::<NodeSuite>(dir.path()).unwrap();
    let fixture = Fixture {
        engine: engine(&folder),
        checker: SuiteChecker::new([registered]),
        folder,
        _dir: dir,
    };
    let mut ids = vec![3, 14, 15];
    ids.extend(
        generate_batch(&model.descriptor, &model.weights, &[&ids], 1, &[])
            .unwrap()
            .concat(),
    );
    let spec = fixture.spec(ids, vec![Sequence::greedy(3, 1)]);
    (fixture, spec)
}

fn engine(folder: &ModelFolder) -> SuiteEngine {
    SuiteEngine::on_cpu([folder.clone()])
}

fn run(
    engine: &SuiteEngine,
    spec: &JobSpec,
    (kind, segment): (WorkKind, u32),
    inputs: &[&[u8]],
    extra: &[u8],
) -> Result<Vec<u8>, EngineError> {
    let request = WorkRequest {
        job: [0; 32],
        model: spec.model,
        kind,
        segment,
        spec: spec.encode(),
        extra: extra.to_vec(),
    };
    let inputs: Vec<Vec<u8>> = inputs.iter().map(|b| b.to_vec()).collect();
    engine.run(&request, &inputs, &|_| ()).map(|out| out.blob)
}

/// All results that nodes produced for a job.
struct Job {
    spec: JobSpec,
    hidden_states: Vec<Vec<u8>>,
    commits: Vec<Vec<u8>>,
    challenge: Vec<u8>,
    proves: Vec<Vec<u8>>,
    opens: Vec<Vec<u8>>,
}

fn slices(blobs: &[Vec<u8>]) -> Vec<&[u8]> {
    blobs.iter().map(Vec::as_slice).collect()
}

impl Job {
    /// Returns the hidden state before the segment, if there is one.
    fn state_before(&self, segment: usize) -> Vec<&[u8]> {
        segment
            .checked_sub(1)
            .map(|segment| self.hidden_states[segment].as_slice())
            .into_iter()
            .collect()
    }

    /// Returns the hidden states before and after the segment.
    fn states_around(&self, segment: usize) -> Vec<&[u8]> {
        [
            self.state_before(segment),
            vec![&self.hidden_states[segment]],
        ]
        .concat()
    }

    /// Runs every forward, commit, prove and open item, and asserts that the checker accepts each.
    fn run(fixture: &Fixture, spec: JobSpec) -> Self {
        let bytes = spec.encode();
        let segments = fixture.checker.segments(&bytes).unwrap() as usize;
        let hidden_states = Vec::new();
        let commits = Vec::new();
        let proves = Vec::new();
        let opens = Vec::new();
        let mut job = Self {
            spec,
            hidden_states,
            commits,
            challenge: Vec::new(),
            proves,
            opens,
        };
        let check = |kind, segment: usize, inputs: &[&[u8]], extra: &[u8], output: &[u8]| {
            assert_eq!(
                fixture
                    .checker
                    .check(&bytes, kind, segment as u32, inputs, extra, output),
                Verdict::Accept,
                "{kind:?} {segment}"
            );
        };
        for segment in 0..segments {
            let blob = fixture
                .run(
                    &job.spec,
                    WorkKind::Forward,
                    segment as u32,
                    &job.state_before(segment),
                    &[],
                )
                .unwrap();
            check(
                WorkKind::Forward,
                segment,
                &job.state_before(segment),
                &[],
                &blob,
            );
            job.hidden_states.push(blob);
            let blob = fixture
                .run(
                    &job.spec,
                    WorkKind::Commit,
                    segment as u32,
                    &job.state_before(segment),
                    &[],
                )
                .unwrap();
            check(
                WorkKind::Commit,
                segment,
                &job.states_around(segment),
                &[],
                &blob,
            );
            job.commits.push(blob);
        }
        job.challenge = fixture
            .checker
            .challenge(&bytes, &slices(&job.commits))
            .unwrap();
        for segment in 0..segments {
            let claims = fixture
                .run(
                    &job.spec,
                    WorkKind::Prove,
                    segment as u32,
                    &job.state_before(segment),
                    &job.challenge,
                )
                .unwrap();
            check(
                WorkKind::Prove,
                segment,
                &job.states_around(segment),
                &job.challenge,
                &claims,
            );
            let inputs = [job.state_before(segment), vec![&claims]].concat();
            let opening = fixture
                .run(
                    &job.spec,
                    WorkKind::Open,
                    segment as u32,
                    &inputs,
                    &job.challenge,
                )
                .unwrap();
            check(WorkKind::Open, segment, &inputs, &job.challenge, &opening);
            job.proves.push(claims);
            job.opens.push(opening);
        }
        job
    }

    fn with_pieces<T>(&self, f: impl FnOnce(Pieces<'_>) -> T) -> T {
        let [commits, proves, opens] =
            [&self.commits, &self.proves, &self.opens].map(|b| slices(b));
        f(Pieces {
            commits: &commits,
            challenge: &self.challenge,
            proves: &proves,
            opens: &opens,
        })
    }

    fn finish(&self, fixture: &Fixture) -> Result<Vec<u8>, CheckError> {
        self.with_pieces(|pieces| fixture.checker.finish(&self.spec.encode(), pieces))
    }

    /// Returns the inputs of the segment's joint item.
    fn aggregated_inputs(&self, segment: usize) -> Vec<&[u8]> {
        [
            self.state_before(segment),
            vec![&self.proves[segment], &self.opens[segment], &self.challenge],
        ]
        .concat()
    }

    fn join(
        &self,
        fixture: &Fixture,
        step: &[u8],
        parts: &[Vec<u8>],
    ) -> Result<JoinOutcome, CheckError> {
        self.with_pieces(|pieces| {
            fixture
                .checker
                .join(&self.spec.encode(), pieces, step, &slices(parts))
        })
    }

    fn check_aggregated(
        &self,
        fixture: &Fixture,
        segment: usize,
        step: &[u8],
        (previous_part, part): (&[u8], &[u8]),
    ) -> Verdict {
        let inputs = [self.aggregated_inputs(segment), vec![previous_part]].concat();
        fixture.checker.check(
            &self.spec.encode(),
            WorkKind::Joint,
            segment as u32,
            &inputs,
            step,
            part,
        )
    }

    /// Runs all aggregated steps, and asserts that the checker accepts each part.
    /// `engine(step, segment)` selects the engine for each part.
    fn aggregate<'a>(
        &self,
        fixture: &'a Fixture,
        engine: impl Fn(usize, usize) -> &'a SuiteEngine,
    ) -> Aggregation {
        let mut steps = Vec::new();
        let mut previous_parts = self.opens.clone();
        let mut outcome = self.join(fixture, &[], &[]).unwrap();
        for number in 0.. {
            let step = match outcome {
                JoinOutcome::Proof(proof) => return Aggregation { steps, proof },
                JoinOutcome::Step(step) => step,
            };
            let part = |segment: usize| {
                let item = (WorkKind::Joint, segment as u32);
                let part = run(
                    engine(number, segment),
                    &self.spec,
                    item,
                    &self.aggregated_inputs(segment),
                    &step,
                )
                .unwrap();
                assert_eq!(
                    self.check_aggregated(
                        fixture,
                        segment,
                        &step,
                        (&previous_parts[segment], &part)
                    ),
                    Verdict::Accept,
                    "step {number}, segment {segment}"
                );
                part
            };
            let parts: Vec<Vec<u8>> = (0..self.proves.len()).map(part).collect();
            outcome = self.join(fixture, &step, &parts).unwrap();
            steps.push(FinishedStep {
                record: AggregatedRecord::decode(&step).unwrap(),
                step,
                previous_parts: std::mem::replace(&mut previous_parts, parts.clone()),
                parts,
            });
        }
        unreachable!("steps end with a proof")
    }
}

/// An aggregated step, with the parts of all segments before it and in it.
struct FinishedStep {
    record: AggregatedRecord,
    /// The encoded record.
    step: Vec<u8>,
    previous_parts: Vec<Vec<u8>>,
    parts: Vec<Vec<u8>>,
}

/// The aggregated steps of a job, and the proof that they end with.
struct Aggregation {
    steps: Vec<FinishedStep>,
    proof: Vec<u8>,
}

/// A job in aggregated mode, all of whose items ran on the fixture's engine.
struct AggregatedJob {
    fixture: Fixture,
    job: Job,
    aggregation: Aggregation,
}

impl AggregatedJob {
    fn run(fixture: Fixture, spec: JobSpec) -> Self {
        let job = Job::run(
            &fixture,
            JobSpec {
                mode: MODE_AGGREGATED,
                ..spec
            },
        );
        let aggregation = job.aggregate(&fixture, |_, _| &fixture.engine);
        Self {
            fixture,
            job,
            aggregation,
        }
    }
}

/// The decoder's job, which several tests examine. Its engine keeps state between items, so only
/// `a_used_engine_answers_new_query_positions_like_a_fresh_one` runs further items on it.
static DECODER_JOB: LazyLock<AggregatedJob> = LazyLock::new(|| {
    let (fixture, spec) = decoder_fixture();
    AggregatedJob::run(fixture, spec)
});

/// Asserts that the job's proof is identical to the single-process proof, and that it verifies.
fn assert_matches_local_proof(fixture: &Fixture, job: &Job) {
    let proof = job.finish(fixture).unwrap();
    assert!(
        proof == prove_locally(fixture, &job.spec, Mode::Forked),
        "the job's proof differs from the single-process proof"
    );
    assert_eq!(
        verify_registered(&fixture.folder.registered, &proof)
            .unwrap()
            .sequences,
        job.spec.sequences
    );
}

fn prove_locally(fixture: &Fixture, spec: &JobSpec, mode: Mode) -> Vec<u8> {
    let prover = local_prover::load(&fixture.folder, Vec::new()).unwrap();
    let (proof, _) = prover.prove(&spec.input(), mode, &|_, _, _| ()).unwrap();
    proof.write()
}

fn decoder_fixture() -> (Fixture, JobSpec) {
    let toy = DecoderToy {
        seed: 5,
        head_norm: true,
        limbs: 2,
        window: 2,
        accumulators: 2,
        ..DecoderToy::default()
    };
    let mut model = toy::decoder(&toy);
    // Each query opens a cell of every committed row, so longer rows make the openings smaller.
    toy::decoder_mut(&mut model).row_log = 9;
    let decoder = toy::decoder_of(&model);
    let with_completion = |prompt: &[u32], n: usize| {
        [
            prompt.to_vec(),
            generate(decoder, &model.weights, prompt, n, &[]).unwrap(),
        ]
        .concat()
    };
    let ids = [with_completion(&[3, 1], 2), with_completion(&[7], 1)].concat();
    let fixture = Fixture::new(&model);
    let sequences = vec![Sequence::greedy(2, 2), Sequence::greedy(1, 1)];
    let spec = fixture.spec(ids, sequences);
    (fixture, spec)
}

#[test]
fn proving_hidden_weights_requires_a_permit() {
    let (fixture, unpermitted) = hidden_fixture();
    // Nothing is computed for a client without a permit, because it could solve for the weights.
    assert!(
        matches!(fixture.checker.segments(&unpermitted.encode()), Err(CheckError::Spec(reason)) if reason.contains("hidden"))
    );
    let assert_refused = |spec: &JobSpec| {
        let forward = fixture.run(spec, WorkKind::Forward, 0, &[], &[]);
        assert!(
            matches!(forward, Err(EngineError::Malformed(reason)) if reason.contains("not permitted"))
        );
    };
    assert_refused(&unpermitted);
    let counter = hidden::ProofCounter::for_model(&fixture.folder).unwrap();
    let remaining_proofs = counter.remaining().unwrap();
    let permit = hidden::permit(&fixture.folder, &unpermitted, None).unwrap();
    assert_eq!(counter.remaining().unwrap(), remaining_proofs - 1);
    // A grant is a segment's encrypted key, which lets a node prove without the model's secret.
    // Builds a permit in the format of earlier releases, without grants.
    let with_legacy_permit = |number: u64, key: Key| JobSpec {
        permit: Some(Permit {
            number,
            shared: obelysk_shard::hiding::SharedKeys { key, text: None },
            grants: Vec::new(),
        }),
        ..unpermitted.clone()
    };
    assert_refused(&with_legacy_permit(
        permit.number + 1,
        permit.shared.key.clone(),
    ));
    assert_refused(&with_legacy_permit(permit.number, Key::new([1; 32])));
    assert_refused(&JobSpec {
        ids: vec![1; unpermitted.ids.len()],
        ..with_legacy_permit(permit.number, permit.shared.key.clone())
    });
    let out_of_range_spec =
        with_legacy_permit(remaining_proofs, permit.shared.key.clone()).encode();
    assert!(
        matches!(fixture.checker.segments(&out_of_range_spec), Err(CheckError::Spec(reason)) if reason.contains("not valid for this model"))
    );

    let job = Job::run(
        &fixture,
        with_legacy_permit(permit.number, permit.shared.key.clone()),
    );
    let proof = job.finish(&fixture).unwrap();
    assert_eq!(
        verify_registered(&fixture.folder.registered, &proof)
            .unwrap()
            .sequences,
        job.spec.sequences
    );
    // A node that takes over from a lost node produces the same bytes, although its copy of the
    // folder has neither the proof counter nor the secret.
    for name in [hidden::PROOFS_FILE, hidden::SECRET_FILE] {
        std::fs::remove_file(fixture.folder.path.join(name)).unwrap();
    }
    let other = engine(&fixture.folder);
    let spec_with_grants = JobSpec {
        permit: Some(permit),
        ..unpermitted.clone()
    };
    assert!(
        fixture
            .run(&job.spec, WorkKind::Forward, 0, &[], &[])
            .unwrap_err()
            .to_string()
            .contains("earlier release")
    );
    let other = Fixture {
        engine: other,
        ..fixture
    };
    let repeated_job = Job::run(&other, spec_with_grants.clone());
    let fixture = other;
    // With grants, a hidden state ends with a 32-byte salt.
    assert!(
        repeated_job.proves == job.proves
            && repeated_job.hidden_states[0].len() == job.hidden_states[0].len() + 32
    );
    let unsalted = fixture.checker.check(
        &spec_with_grants.encode(),
        WorkKind::Forward,
        0,
        &[],
        &[],
        &job.hidden_states[0],
    );
    assert!(matches!(unsalted, Verdict::Reject(reason) if reason.contains("salt")));

    // Changing one segment's root changes the proof seed for all segments. No node, not even a
    // restarted one, may continue with the same pads (one-time masks) under a new seed.
    let mut commits = job.commits.clone();
    commits[1][0] ^= 1;
    let commits: Vec<&[u8]> = commits.iter().map(Vec::as_slice).collect();
    let second_challenge = fixture
        .checker
        .challenge(&job.spec.encode(), &commits)
        .unwrap();
    let outcome = run(
        &engine(&fixture.folder),
        &spec_with_grants,
        (WorkKind::Prove, 0),
        &[],
        &second_challenge,
    );
    assert!(
        matches!(outcome, Err(EngineError::Malformed(reason)) if reason.contains("another seed"))
    );

    // A corrupted result is rejected wherever the corruption is: at a boundary, within the
    // segment's claims, or at their end.
    let spec = job.spec.encode();
    let felt_bytes = size_of::<u32>();
    let check = |kind, inputs: &[&[u8]], output: &[u8]| {
        fixture
            .checker
            .check(&spec, kind, 1, inputs, &job.challenge, output)
    };
    for (offset, reason) in [
        (0, "boundary"),
        (job.proves[1].len() / 2, ""),
        (job.proves[1].len() - felt_bytes, ""),
    ] {
        let mut lie = job.proves[1].clone();
        lie[offset] ^= 1;
        let verdict = check(WorkKind::Prove, &job.states_around(1), &lie);
        assert!(
            matches!(&verdict, Verdict::Reject(message) if message.contains(reason)),
            "{offset}: {verdict:?}"
        );
    }
    let inputs = [job.state_before(1), vec![&job.proves[1]]].concat();
    assert!(matches!(
        check(WorkKind::Open, &inputs, &[0]),
        Verdict::Reject(_)
    ));
}

#[test]
#[ignore = "long: proves without layer groups"]
fn an_encoder_job_matches_the_single_process_proof() {
    let fixture = Fixture::new(&toy::model(5));
    let job = Job::run(&fixture, fixture.spec(vec![1, 2, 3], Vec::new()));
    assert_matches_local_proof(&fixture, &job);
}

/// Uses the Poseidon suite that contracts use. Its hashing is slow, so more queries replace
/// grinding (the `g_*` fields, in bits), and long rows (of `2^row_log` elements) make each query
/// open fewer cells.
#[test]
#[ignore = "long: the journeys compare a Poseidon proof of a cluster"]
fn a_poseidon_job_matches_the_single_process_proof_on_any_engines() {
    let security = SecurityParams {
        queries: 145,
        g_seed: 0,
        g_fold: 0,
        g_query: 0,
    };
    let fixture = Fixture::for_suite::<Poseidon252>(
        &toy::model_with_shape(
            5,
            toy::Shape {
                row_log: 10,
                ..toy::SMALL
            },
        ),
        security,
    );
    let spec = fixture.spec(vec![1, 2, 3], Vec::new());
    let job = Job::run(
        &fixture,
        JobSpec {
            mode: MODE_AGGREGATED,
            ..spec
        },
    );
    let other = engine(&fixture.folder);
    let proof = job
        .aggregate(&fixture, |step, segment| {
            if (step + segment) % 2 == 0 {
                &fixture.engine
            } else {
                &other
            }
        })
        .proof;
    assert!(
        proof == prove_locally(&fixture, &job.spec, Mode::Aggregated),
        "alternating engines must give the same proof"
    );
    verify_registered(&fixture.folder.registered, &proof).unwrap();
}

#[test]
#[ignore = "long: proves without layer groups"]
fn a_decoder_job_matches_the_single_process_proof_and_each_step_catches_its_errors() {
    let (fixture, spec) = decoder_fixture();
    let job = Job::run(&fixture, spec);
    assert_matches_local_proof(&fixture, &job);
    let bytes = job.spec.encode();
    let check = |kind, segment: usize, inputs: &[&[u8]], output: &[u8]| {
        fixture
            .checker
            .check(&bytes, kind, segment as u32, inputs, &job.challenge, output)
    };
    let flip_first_bit = |blob: &[u8]| {
        let mut out = blob.to_vec();
        out[0] ^= 1;
        out
    };
    // A hidden state of the wrong length, or with the layout of a different kind of model.
    for bad in [
        &job.hidden_states[0][1..],
        &job.hidden_states[0][..job.hidden_states[0].len() / 3 * 2],
        &[],
    ] {
        assert!(matches!(
            check(WorkKind::Forward, 0, &[], bad),
            Verdict::Reject(_)
        ));
    }
    // A commit to a different hidden state.
    let other = flip_first_bit(&job.hidden_states[1]);
    let verdict = check(
        WorkKind::Commit,
        1,
        &[&job.hidden_states[0], &other],
        &job.commits[1],
    );
    assert!(matches!(verdict, Verdict::Dispute(_)), "{verdict:?}");
    // A commit for the head with sums appended, which a decoder's head does not have.
    let head_segment = job.commits.len() - 1;
    let verdict = check(
        WorkKind::Commit,
        head_segment,
        &job.states_around(head_segment),
        &[&job.commits[head_segment][..], &[0; 8]].concat(),
    );
    assert!(matches!(verdict, Verdict::Reject(_)), "{verdict:?}");
    // The claimed values of every limb of both boundaries are compared with the hidden states.
    for limb in 0..6 {
        let mut claims = job.proves[1].clone();
        claims[16 * limb] ^= 1;
        let Verdict::Reject(reason) = check(WorkKind::Prove, 1, &job.states_around(1), &claims)
        else {
            panic!("limb {limb}")
        };
        assert!(reason.contains("boundary"), "{reason}");
    }
    // Results of adjacent segments that do not fit together.
    let mut inconsistent = job;
    inconsistent.proves[1][0] ^= 1;
    assert!(matches!(
        inconsistent.finish(&fixture),
        Err(CheckError::Pieces(_))
    ));
}

#[test]
fn invalid_decoder_inputs_are_refused_by_coordinator_and_node() {
    let (fixture, spec) = decoder_fixture();
    let with_sequence_lengths = |with_sequence_lengths: &[(u32, u32)]| {
        let sequences = with_sequence_lengths
            .iter()
            .map(|&(prompt, completion)| Sequence::greedy(prompt, completion))
            .collect();
        JobSpec {
            sequences,
            ..spec.clone()
        }
    };
    let ids = |ids: Vec<u32>| JobSpec {
        ids,
        ..spec.clone()
    };
    let invalid_specs = [
        with_sequence_lengths(&[]),
        with_sequence_lengths(&[(6, 0)]),
        with_sequence_lengths(&[(0, 6)]),
        with_sequence_lengths(&[(2, 2), (1, 2)]),
        with_sequence_lengths(&[(u32::MAX, 7)]),
        with_sequence_lengths(&[(2, 2), (u32::MAX, u32::MAX)]),
        ids(vec![3, 1, 2, 21, 7, 2]),
        ids(spec.ids[..5].to_vec()),
    ];
    for spec in invalid_specs {
        assert!(
            matches!(
                fixture.checker.segments(&spec.encode()),
                Err(CheckError::Spec(_))
            ),
            "{spec:?}"
        );
        for segment in 0..4 {
            let outcome = fixture.run(&spec, WorkKind::Commit, segment, &[&[]], &[]);
            assert!(
                matches!(outcome, Err(EngineError::Malformed(_))),
                "{spec:?}: {outcome:?}"
            );
        }
    }
    // An encoder takes no sequences.
    let fixture = Fixture::new(&toy::model(5));
    let spec = fixture.spec(vec![1, 2], vec![Sequence::greedy(1, 1)]);
    assert!(matches!(
        fixture.checker.segments(&spec.encode()),
        Err(CheckError::Spec(_))
    ));
    assert!(matches!(
        fixture.run(&spec, WorkKind::Forward, 0, &[], &[]),
        Err(EngineError::Malformed(_))
    ));
}

#[test]
fn a_node_refuses_a_completion_that_the_model_did_not_generate() {
    let (fixture, mut spec) = decoder_fixture();
    let last_token = spec.ids.last_mut().unwrap();
    *last_token = (*last_token + 1) % 21;
    let loaded = fixture.folder.load::<NodeSuite, NodeBackend>().unwrap();
    let model = IntegerModel {
        descriptor: loaded.model.descriptor().clone(),
        weights: loaded.model.all().unwrap(),
    };
    let trace = infer::decoder::run(&model, &spec.input()).unwrap();
    let before =
        obelysk_node::job_bytes::hidden_to_bytes(&model.descriptor, trace.segment_input(3));
    let outcome = fixture.run(&spec, WorkKind::Commit, 3, &[&before], &[]);
    let Err(EngineError::Malformed(reason)) = outcome else {
        panic!("{outcome:?}")
    };
    assert!(reason.contains("completion"), "{reason}");
}

#[test]
#[ignore = "long: proves without layer groups"]
fn an_aggregated_job_matches_the_single_process_proof_on_any_engines() {
    let (fixture, spec) = encoder_fixture();
    let encoder_job = AggregatedJob::run(fixture, spec);
    for AggregatedJob {
        fixture,
        job,
        aggregation,
    } in [&*DECODER_JOB, &encoder_job]
    {
        let local_proof = prove_locally(fixture, &job.spec, Mode::Aggregated);
        let fresh_engines: Vec<SuiteEngine> = (0..3).map(|_| engine(&fixture.folder)).collect();
        assert!(
            aggregation.proof == local_proof,
            "the engine that ran all earlier items must give the same proof"
        );
        let row_log = usize::from(fixture.folder.registered.descriptor.row_log());
        // After one step per sumcheck round come the values, the combined row and the query
        // answers.
        assert_eq!(aggregation.steps.len(), row_log + 3);
        // Every segment moves to another engine at every step. That engine has either no state for
        // the segment, or the state of an earlier step.
        let proof = job
            .aggregate(fixture, |step, segment| {
                &fresh_engines[(step + segment) % 3]
            })
            .proof;
        assert!(
            proof == local_proof,
            "alternating engines must give the same proof"
        );
        // Repeat from the first step, on engines that have already run the steps.
        assert!(
            job.aggregate(fixture, |step, segment| &fresh_engines
                [(step * segment) % 3])
                .proof
                == local_proof
        );
        verify_registered(&fixture.folder.registered, &proof).unwrap();
        assert!(matches!(job.finish(fixture), Err(CheckError::Pieces(_))));
    }
}

/// The query positions depend on the shares of all segments. If another segment's share is
/// recomputed, the positions change while everything else stays the same.
#[test]
#[ignore = "long: proves without layer groups"]
fn a_used_engine_answers_new_query_positions_like_a_fresh_one() {
    let AggregatedJob {
        fixture,
        job,
        aggregation,
    } = &*DECODER_JOB;
    let row_log = usize::from(fixture.folder.registered.descriptor.row_log());
    let mut answered = 0;
    let answer = |engine: &SuiteEngine, step: &[u8]| {
        run(
            engine,
            &job.spec,
            (WorkKind::Joint, 1),
            &job.aggregated_inputs(1),
            step,
        )
        .unwrap()
    };
    for FinishedStep {
        record,
        step,
        parts,
        ..
    } in &aggregation.steps
    {
        if record.step(row_log) == AggregatedStep::Answers {
            let other = AggregatedRecord {
                positions: record.positions[1..].to_vec(),
                ..record.clone()
            }
            .encode();
            let fresh_answer = answer(&engine(&fixture.folder), &other);
            assert!(
                fresh_answer != parts[1] && answer(&fixture.engine, &other) == fresh_answer,
                "other positions"
            );
            assert!(
                answer(&fixture.engine, &other) == fresh_answer,
                "the same positions again"
            );
            assert!(
                answer(&fixture.engine, step) == parts[1],
                "the original positions"
            );
            answered += 1;
        }
    }
    assert_eq!(answered, 1);
}

fn encoder_fixture() -> (Fixture, JobSpec) {
    let fixture = Fixture::new(&toy::model(5));
    let spec = fixture.spec(vec![1, 2, 3], Vec::new());
    (fixture, spec)
}

/// Adds 1 to the field element with index `offset` in a joint part. The elements follow a 32-byte
/// digest, and each consists of four 4-byte limbs modulo `2^31 - 1`.
fn increment_felt(part: &[u8], offset: usize) -> Vec<u8> {
    let mut out = part.to_vec();
    let offset = 32 + 16 * offset;
    let mut limbs: Vec<u32> = out[offset..offset + 16]
        .chunks(4)
        .map(|b| u32::from_le_bytes(b.try_into().unwrap()))
        .collect();
    limbs[0] = (limbs[0] + 1) % ((1 << 31) - 1);
    out[offset..offset + 16].copy_from_slice(
        &limbs
            .iter()
            .flat_map(|v| v.to_le_bytes())
            .collect::<Vec<_>>(),
    );
    out
}

#[test]
#[ignore = "long: proves without layer groups"]
fn a_wrong_part_is_rejected_at_its_step_and_a_different_history_is_a_dispute() {
    let AggregatedJob {
        fixture,
        job,
        aggregation,
    } = &*DECODER_JOB;
    let row_log = usize::from(fixture.folder.registered.descriptor.row_log());
    let mut reasons = Vec::new();
    for FinishedStep {
        record,
        step,
        previous_parts,
        parts,
    } in &aggregation.steps
    {
        for segment in [0, parts.len() - 1] {
            let rejection_reason = |part: &[u8]| match job.check_aggregated(
                fixture,
                segment,
                step,
                (&previous_parts[segment], part),
            ) {
                Verdict::Reject(reason) => reason,
                other => panic!("{:?} of segment {segment}: {other:?}", record.step(row_log)),
            };
            let bad = match record.step(row_log) {
                AggregatedStep::Answers => {
                    let mut bad = parts[segment].clone();
                    let last = bad.len() - 1;
                    bad[last] ^= 1;
                    bad
                }
                _ => increment_felt(&parts[segment], 0),
            };
            reasons.push(rejection_reason(&bad));
            rejection_reason(&parts[segment][..parts[segment].len() - 1]);
            rejection_reason(&[&parts[segment][..], &[0]].concat());
            // The part refers to a different history than the accepted one. One of the two is
            // wrong, and this check cannot determine which.
            let mut other = parts[segment].clone();
            other[0] ^= 1;
            assert!(matches!(
                job.check_aggregated(fixture, segment, step, (&previous_parts[segment], &other)),
                Verdict::Dispute(_)
            ));
            assert!(matches!(
                job.check_aggregated(
                    fixture,
                    segment,
                    step,
                    (&job.proves[segment], &parts[segment])
                ),
                Verdict::Dispute(_)
            ));
        }
    }
    for expected_reason in [
        "round contradicts the segment's claim",
        "values at the joint point",
        "combined row contradicts",
        "oracle",
    ] {
        assert!(
            reasons
                .iter()
                .any(|reason| reason.contains(expected_reason)),
            "{expected_reason}: {reasons:?}"
        );
    }
}

#[test]
#[ignore = "long: proves without layer groups"]
fn a_false_share_with_the_right_value_is_caught_by_the_query_answers() {
    let AggregatedJob {
        fixture,
        job,
        aggregation,
    } = &*DECODER_JOB;
    let row_log = usize::from(fixture.folder.registered.descriptor.row_log());
    let segment = 1;
    let mut forged = None;
    for FinishedStep {
        record,
        step,
        previous_parts,
        parts,
    } in &aggregation.steps
    {
        match record.step(row_log) {
            AggregatedStep::Fold => {
                // Shift the row in a direction that preserves its value at the joint point `zeta`.
                // The weights of the first two entries differ only in a factor, `1 - z` for the
                // first and `z` for the second, so the two changes cancel out.
                let z = record.zeta[0];
                let mut row = decode_felts(&parts[segment][32..]);
                row[0] += z;
                row[1] += z - ONE;
                let part = [&parts[segment][..32], &encode_felts(&row)].concat();
                assert_eq!(
                    job.check_aggregated(fixture, segment, step, (&previous_parts[segment], &part)),
                    Verdict::Accept
                );
                forged = Some(part);
            }
            AggregatedStep::Answers => {
                // If the forged share is accepted, its author's query answers expose it, whatever
                // the later challenges are.
                let forged = forged.as_ref().unwrap();
                let answers = [blake3::hash(forged).as_bytes(), &parts[segment][32..]].concat();
                let Verdict::Reject(reason) =
                    job.check_aggregated(fixture, segment, step, (forged, &answers))
                else {
                    panic!("accepted")
                };
                assert!(reason.contains("other data"), "{reason}");
                // The answers of an honest node that takes over do not validate it either.
                assert!(matches!(
                    job.check_aggregated(fixture, segment, step, (forged, &parts[segment])),
                    Verdict::Dispute(_)
                ));
            }
            _ => {}
        }
    }
}

fn decode_felts(data: &[u8]) -> Vec<QM31> {
    let mut reader = obelysk_protocol::verifier::bytes::Reader::new(data);
    (0..data.len() / 16)
        .map(|_| reader.felt().unwrap())
        .collect()
}

fn encode_felts(values: &[QM31]) -> Vec<u8> {
    let mut out = Vec::new();
    obelysk_protocol::verifier::bytes::put_felts(&mut out, values);
    out
}

/// Some claims verify in their forked transcript but do not match the node's values. In aggregated
/// mode (mode 2) no check rejects them before the aggregated opening, so a node must refuse to
/// continue from them.
#[test]
#[ignore = "long: proves without layer groups"]
fn a_node_refuses_to_continue_from_claims_that_contradict_its_values() {
    let AggregatedJob { fixture, job, .. } = &*DECODER_JOB;
    let mut altered_challenge = job.challenge.clone();
    // Change the root of segment 1, as a liar's commit would. This changes the seed, and with it
    // the forked transcript.
    let root_offset = altered_challenge.len() - 8 - 32 * (job.commits.len() - 1);
    altered_challenge[root_offset] ^= 1;
    let step = match job.join(fixture, &[], &[]).unwrap() {
        JoinOutcome::Step(step) => step,
        JoinOutcome::Proof(_) => panic!("no step"),
    };
    for (kind, extra, mut inputs) in [
        (
            WorkKind::Open,
            altered_challenge.clone(),
            [job.state_before(1), vec![&job.proves[1]]].concat(),
        ),
        (WorkKind::Joint, step, job.aggregated_inputs(1)),
    ] {
        if kind == WorkKind::Joint {
            *inputs.last_mut().unwrap() = &altered_challenge;
        }
        let outcome = run(
            &engine(&fixture.folder),
            &job.spec,
            (kind, 1),
            &inputs,
            &extra,
        );
        assert!(
            matches!(
                outcome,
                Err(EngineError::Disagrees(_) | EngineError::Malformed(_))
            ),
            "{outcome:?}"
        );
    }
}
