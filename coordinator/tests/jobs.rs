//! Gives invalid jobs to the engine, which is a node's prover, and to the checker, which is the
//! coordinator's verifier of results. The model is an int8 decoder without layer groups.

use obelysk_coordinator::SuiteChecker;
use obelysk_model::IntegerModel;
use obelysk_model::infer::decoder::generate;
use obelysk_net::engine::{
    CheckError, Checker as _, Engine as _, EngineError, WorkKind, WorkRequest,
};
use obelysk_node::SuiteEngine;
use obelysk_protocol::circuit::Sequence;
use obelysk_protocol::transcript::HashSuite as _;
use obelysk_protocol::verifier::mode::MODE_FORKED;
use obelysk_protocol::verifier::registered::SecurityParams;
use obelysk_runtime::NodeSuite;
use obelysk_runtime::models::model_folder::ModelFolder;
use obelysk_runtime::proving::job_bytes::JobSpec;
use obelysk_runtime::proving::local_prover;
use obelysk_test_models::toy::{self, DecoderToy};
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
        let security = SecurityParams::standard(model.descriptor.blowup_log());
        let dir = tempfile::tempdir().unwrap();
        model.save(dir.path(), None).unwrap();
        let registered =
            local_prover::register(NodeSuite::ID, model, security, [7; 32], dir.path(), &|_| ())
                .unwrap();
        std::fs::write(dir.path().join("registered.obr"), registered.write()).unwrap();
        let folder = ModelFolder::open::<NodeSuite>(dir.path()).unwrap();
        let engine = SuiteEngine::on_cpu([folder.clone()]);
        let checker = SuiteChecker::new([registered]);
        Self {
            folder,
            engine,
            checker,
            _dir: dir,
        }
    }

    fn spec(&self, ids: Vec<u32>, sequences: Vec<Sequence>) -> JobSpec {
        JobSpec::new(self.folder.id, MODE_FORKED, ids, sequences)
    }

    fn plan(&self, spec: &JobSpec) -> Result<u32, CheckError> {
        self.checker.job(&spec.encode())?.plan()
    }

    fn prove(&self, spec: &JobSpec) -> Result<Vec<u8>, EngineError> {
        let request = WorkRequest {
            job: [0; 32],
            model: spec.model,
            kind: WorkKind::Prove,
            group: 0,
            spec: spec.encode(),
            extra: Vec::new(),
        };
        self.engine.run(&request, &[], &|_| ()).map(|out| out.blob)
    }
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
            matches!(fixture.plan(&spec), Err(CheckError::Spec(_))),
            "{spec:?}"
        );
        let outcome = fixture.prove(&spec);
        assert!(
            matches!(outcome, Err(EngineError::Malformed(_))),
            "{spec:?}: {outcome:?}"
        );
    }
    // An encoder takes no sequences.
    let fixture = Fixture::new(&toy::model(5));
    let spec = fixture.spec(vec![1, 2], vec![Sequence::greedy(1, 1)]);
    assert!(matches!(fixture.plan(&spec), Err(CheckError::Spec(_))));
    assert!(matches!(
        fixture.prove(&spec),
        Err(EngineError::Malformed(_))
    ));
}

#[test]
fn a_node_refuses_a_completion_that_the_model_did_not_generate() {
    let (fixture, mut spec) = decoder_fixture();
    let last_token = spec.ids.last_mut().unwrap();
    *last_token = (*last_token + 1) % 21;
    let outcome = fixture.prove(&spec);
    let Err(EngineError::Malformed(reason)) = outcome else {
        panic!("{outcome:?}")
    };
    assert!(reason.contains("completion"), "{reason}");
}
