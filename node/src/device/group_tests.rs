//! Tests a node that splits its segments across a group of emulated GPUs.

use super::tests::{emulated_device, engine_for};
use super::*;
use obelysk_cuda::groups::form_group;
use obelysk_model::IntegerModel;
use obelysk_model::infer::generate_batch;
use obelysk_net::engine::WorkKind;
use obelysk_protocol::circuit::Sequence;
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::verifier::aggregate::LazyStatement;
use obelysk_protocol::verifier::groups::Groups;
use obelysk_protocol::verifier::mode::MODE_FORKED;
use obelysk_protocol::verifier::registered::{Registered, SecurityParams};
use obelysk_runtime::NodeSuite;
use obelysk_runtime::models::model_folder::REGISTERED_FILE;
use obelysk_runtime::proving::hidden;
use obelysk_runtime::proving::job_bytes::{Challenge, JobSpec};
use obelysk_shard::kernels::simd::Simd;
use obelysk_shard::local::draw_seed;
use obelysk_shard::registration::register_groups;
use obelysk_test_gpu::host::Host;
use obelysk_test_models::toy::{self, DecoderToy, Int16Toy};
use std::path::Path;

/// Few queries and bits of grinding, so that the emulated devices finish quickly.
const SECURITY: SecurityParams = SecurityParams {
    queries: 12,
    g_seed: 3,
    g_fold: 2,
    g_query: 4,
    ..SecurityParams::standard(1)
};
/// The group of the first layer.
const LAYER: u32 = 1;

type TestEngine = DeviceEngine<NodeSuite, Host>;

/// Returns an engine on these devices that shards everything, or on the CPU if there are none.
fn engine(devices: Vec<Host>, models: &[ModelFolder]) -> TestEngine {
    let group = form_group(devices).map(|group| group.with_shard_threshold(0));
    DeviceEngine::on_backend(group, true, models.to_vec(), CacheLimits::default())
}

/// Returns the number of kernels that each GPU has launched since the last call.
fn take_launches(engine: &TestEngine) -> Vec<usize> {
    let DeviceEngine::Gpu(engine) = engine else {
        return Vec::new();
    };
    let devices = engine.gpu.backend().devices();
    devices.map(|gpu| gpu.take_counts().launches).collect()
}

fn save(model: &IntegerModel, registered: &Registered, dir: &Path) -> ModelFolder {
    model.save(dir, None).unwrap();
    std::fs::write(dir.join(REGISTERED_FILE), registered.write()).unwrap();
    ModelFolder::open_any(dir).unwrap()
}

fn run(
    engine: &TestEngine,
    spec: &JobSpec,
    kind: WorkKind,
    group: u32,
    inputs: &[Vec<u8>],
    challenge: &[u8],
) -> Result<Vec<u8>, EngineError> {
    let request = WorkRequest {
        job: [0; 32],
        model: spec.model,
        kind,
        group,
        spec: spec.encode(),
        extra: challenge.to_vec(),
    };
    Ok(engine.run(&request, inputs, &|_| ())?.blob)
}

/// Commits every group on `engine`, and returns the job's challenge.
fn challenge(engine: &TestEngine, model: &ModelFolder, spec: &JobSpec) -> Vec<u8> {
    let mut challenge = Challenge::default();
    let mut state = Vec::new();
    let descriptor = &model.registered.descriptor;
    let groups = model.registered.groups().count() as u32;
    for group in 0..groups {
        // Only the last group of an encoder has an output.
        let has_output = group + 1 == groups && !descriptor.generates();
        let channels = descriptor.width() as usize * usize::from(has_output);
        let run = |kind| run(engine, spec, kind, group, &state, &[]).unwrap();
        let commit = spec
            .decode_commit(&run(WorkKind::Commit), channels)
            .unwrap();
        challenge.roots.push(commit.root);
        challenge.output = commit.output;
        state = vec![run(WorkKind::Forward)];
    }
    let registered = &model.registered;
    let input = spec.input_with_output(&challenge.output);
    let statement = LazyStatement::new::<NodeSuite>(registered, input, spec.mode).unwrap();
    (_, challenge.seed_nonce) =
        draw_seed::<NodeSuite, _>(&Simd::default(), registered, &statement, &challenge.roots);
    spec.open::<NodeSuite>(registered, &challenge).unwrap();
    challenge.encode()
}

/// Registers a model with the group's encoder, then runs a layer's items on the group.
fn assert_public_weights_use_every_gpu(group: &TestEngine, dir: &Path) {
    let model = toy::model(5);
    let cpu = engine(Vec::new(), &[]);
    let [registered, on_gpu] = [&cpu, group].map(|engine| {
        let encoder = engine.encoder();
        let groups = Groups::from_sizes([1, 1, 2]).unwrap();
        register_groups::<NodeSuite, _>(
            &encoder,
            &model,
            &groups,
            SECURITY.joint(),
            [7; 32],
            dir,
            &|_| (),
        )
        .unwrap()
    });
    assert!(on_gpu.id() == registered.id() && take_launches(group)[0] > 0);
    let folder = save(&model, &registered, dir);
    cpu.adopt(folder.clone());
    group.adopt(folder.clone());
    let spec = JobSpec::new(folder.id, MODE_FORKED, vec![1, 2, 3, 4], Vec::new());
    let challenge = challenge(&cpu, &folder, &spec);
    let inputs = [run(&cpu, &spec, WorkKind::Forward, 0, &[], &[]).unwrap()];
    for kind in WorkKind::OF_GROUP {
        let [expected, output] = [&cpu, group]
            .map(|engine| run(engine, &spec, kind, LAYER, &inputs, &challenge).unwrap());
        assert!(output == expected, "{kind:?}");
        let launches = take_launches(group);
        assert!(!launches.contains(&0), "{kind:?}: {launches:?}");
    }
}

/// Registers a model with hidden weights, and returns it with a permitted job.
fn hidden_job(dir: &Path, groups: Option<&Groups>) -> (ModelFolder, JobSpec) {
    let mut model = toy::int16(&Int16Toy {
        layers: 1,
        hidden_weights: true,
        ..Int16Toy::default()
    });
    if let Descriptor::Int16(decoder) = &mut model.descriptor {
        // Rows must be long enough for the random tails.
        decoder.row_log = 16;
    }
    let registered = hidden::register_with(
        &Simd::default(),
        &model,
        groups,
        SecurityParams::with_tails(model.descriptor.blowup_log()),
        [7; 32],
        dir,
        &|_| (),
    );
    let folder = save(&model, &registered.unwrap().unwrap(), dir);
    let prompt = [3, 14, 15];
    let completion = generate_batch(&model.descriptor, &model.weights, &[&prompt], 1, &[]).unwrap();
    let mut spec = JobSpec::new(
        folder.id,
        MODE_FORKED,
        [&prompt[..], &completion[0]].concat(),
        vec![Sequence::greedy(3, 1)],
    );
    spec.permit = Some(hidden::permit(&folder, &spec, None).unwrap());
    (folder, spec)
}

fn assert_hidden_weights_use_the_first_gpu(group: &TestEngine, dir: &Path) {
    let (folder, spec) = hidden_job(dir, Groups::from_sizes([1, 1, 1]).as_ref());
    group.adopt(folder.clone());
    let cpu = engine(Vec::new(), &[folder]);
    let inputs = [run(&cpu, &spec, WorkKind::Forward, 0, &[], &[]).unwrap()];
    let [expected, output] = [&cpu, group]
        .map(|engine| run(engine, &spec, WorkKind::Forward, LAYER, &inputs, &[]).unwrap());
    assert!(output == expected);
    let launches = take_launches(group);
    assert!(launches[0] > 0 && launches[1] == 0, "{launches:?}");
}

#[test]
#[ignore = "slow"]
fn a_group_gives_the_outputs_of_the_cpu() {
    let [public, hidden] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let Some(device) = emulated_device(
        &obelysk_test_support::target_tmp(),
        obelysk_cuda::source::text(),
    ) else {
        return;
    };
    let group = engine(device.linked_devices(2, usize::MAX), &[]);
    assert_public_weights_use_every_gpu(&group, public.path());
    assert_hidden_weights_use_the_first_gpu(&group, hidden.path());
}

#[test]
fn a_full_gpu_suggests_a_split_and_a_lost_member_loses_the_group() {
    let dir = tempfile::tempdir().unwrap();
    let model = calibration::open_or_create(&dir.path().join("calibration")).unwrap();
    let Some(device) = emulated_device(dir.path(), "") else {
        return;
    };
    let spec = calibration::spec(model.id, 7);
    let commit = |engine: &TestEngine| {
        let outcome = run(engine, &spec, WorkKind::Commit, 0, &[], &[]);
        outcome.unwrap_err().to_string()
    };
    let models = [model];
    let error = commit(&engine(vec![device.with_budget(0)], &models));
    assert!(error.contains("--split 2"), "{error}");
    // A device without kernels fails an item, but still responds.
    let healthy = || device.with_thread_order(0);
    for (second, is_lost) in [(healthy(), false), (device.as_lost(), true)] {
        let group = engine(vec![healthy(), second], &models);
        assert!(!commit(&group).contains("--split"));
        assert_eq!(group.lost().is_some(), is_lost);
    }
}

#[test]
fn an_int8_decoder_runs_on_the_cpu_and_leaves_the_gpu_in_use() {
    let dir = tempfile::tempdir().unwrap();
    let model = toy::decoder(&DecoderToy::default());
    let groups = Groups::from_sizes([1 + model.descriptor.layer_count(), 1]).unwrap();
    let registered = register_groups::<NodeSuite, _>(
        &Simd::default(),
        &model,
        &groups,
        SECURITY,
        [7; 32],
        dir.path(),
        &|_| (),
    );
    let models = [save(&model, &registered.unwrap(), dir.path())];
    let mode = models[0].registered.default_mode() as u8;
    let spec = JobSpec::new(
        models[0].id,
        mode,
        vec![1, 2, 3, 4],
        vec![Sequence::greedy(3, 1)],
    );
    let commit = |engine: &TestEngine| run(engine, &spec, WorkKind::Commit, 0, &[], &[]);
    let expected = commit(&engine_for(None, false, &models)).unwrap();
    let [lenient, strict] =
        [false, true].map(|gpu_only| engine_for(Some(Host::counting()), gpu_only, &models));
    for _ in 0..MAX_CONSECUTIVE_FAILURES {
        assert_eq!(commit(&lenient).unwrap(), expected);
        let refusal = commit(&strict).unwrap_err().to_string();
        assert!(refusal.contains("--weights int16"), "{refusal}");
    }
    assert!(lenient.refused_models().is_empty());
    assert_eq!(strict.refused_models(), [models[0].id]);
    assert!(lenient.proving_fallback().is_none() && strict.lost().is_none());
    assert_eq!(take_launches(&lenient), [0]);
}

/// A second proof under the same pads would reveal weights, so an invalid first proof must stay on
/// the node.
#[test]
#[ignore = "long: proves without layer groups on an emulated GPU"]
fn an_invalid_proof_of_hidden_weights_without_groups_never_leaves_the_node() {
    let dir = tempfile::tempdir().unwrap();
    // With this bug, commitments are right and the sumcheck of the lookups is wrong.
    let sound = obelysk_cuda::source::text();
    let faulty = sound.replace("sums.add(d0, n1);", "sums.add(d1, n1);");
    assert_ne!(faulty, sound);
    let Some(device) = emulated_device(&obelysk_test_support::target_tmp(), &faulty) else {
        return;
    };
    let (folder, spec) = hidden_job(dir.path(), None);
    let models = [folder];
    let prove = |engine: &TestEngine| run(engine, &spec, WorkKind::Prove, 0, &[], &[]);
    let error = prove(&engine(vec![device], &models)).unwrap_err();
    assert!(
        error.to_string().contains("differently from the CPU"),
        "{error}"
    );
}
