//! Tests models without layer groups, whose whole proof one node makes. It must equal the
//! single-process proof.

use std::sync::{Arc, LazyLock};

use crate::fixture::{Fixture, Intercepted, SECURITY, prove_locally};
use crate::groups::{assert_only_quarantined, join_in_order};
use crate::loopback::prove_on;
use obelysk_coordinator::CoordinatorState;
use obelysk_coordinator::evidence::{Case, Evidence};
use obelysk_model::IntegerModel;
use obelysk_model::infer::generate_batch;
use obelysk_model::toy::{self, Int16Toy, SMALL, Shape, model_with_shape};
use obelysk_net::engine::{Checker as _, Engine as _, GroupWork, Verdict, WorkKind, WorkRequest};
use obelysk_node::SuiteEngine;
use obelysk_protocol::circuit::Sequence;
use obelysk_protocol::verifier::mode::Mode;
use obelysk_protocol::verifier::registered::SecurityParams;
use obelysk_protocol::verifier::{self, VerifyOptions};
use obelysk_runtime::models::model_folder::ModelFolder;
use obelysk_runtime::proving::job_bytes::JobSpec;
use obelysk_runtime::{NodeBackend, NodeSuite};
use obelysk_shard::registration::register;

static SEPARATE_TREES: LazyLock<Fixture> = LazyLock::new(|| fixture(SecurityParams::standard(2)));

fn fixture(security: SecurityParams) -> Fixture {
    let model = model_with_shape(5, Shape { layers: 1, ..SMALL });
    fixture_of(&model, security, vec![1, 2, 3], Vec::new())
}

fn fixture_of(
    model: &IntegerModel,
    security: SecurityParams,
    ids: Vec<u32>,
    sequences: Vec<Sequence>,
) -> Fixture {
    let dir = tempfile::tempdir().expect("folder");
    model.save(dir.path(), None).expect("saved");
    let registered = register::<NodeSuite, _>(
        &NodeBackend::default(),
        model,
        security,
        [7; 32],
        dir.path(),
        &|_| (),
    );
    let bytes = registered.expect("registered").write();
    std::fs::write(dir.path().join("registered.obr"), bytes).expect("written");
    let folder = ModelFolder::open::<NodeSuite>(dir.path()).expect("opens");
    let spec = JobSpec::new(folder.id, Mode::Aggregated as u8, ids, sequences);
    Fixture {
        local_proof: prove_locally::<NodeSuite>(&folder, &spec, Mode::Aggregated),
        folder,
        spec,
        _dir: dir,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_mode_and_both_kinds_of_tree_give_the_bytes_of_one_process() {
    let separate = &*SEPARATE_TREES;
    let handle = separate.start().await;
    let _nodes = join_in_order(&handle, vec![separate.engine().into_shared()]).await;
    separate.assert_matches_local_proof(&handle).await;
    for mode in [Mode::Sequential, Mode::Forked] {
        let spec = JobSpec {
            mode: mode as u8,
            ..separate.spec.clone()
        };
        let (result, _) = prove_on(&handle, spec.encode(), spec.model).await;
        let local_proof = prove_locally::<NodeSuite>(&separate.folder, &spec, mode);
        assert!(result.expect("proved").proof == local_proof, "{mode:?}");
    }
    handle.shutdown().await;

    let joint = fixture(SECURITY);
    let handle = joint.start().await;
    let engines = (0..2).map(|_| joint.engine().into_shared());
    let _nodes = join_in_order(&handle, engines.collect()).await;
    let events = joint.assert_matches_local_proof(&handle).await;
    assert!(events[0].text.contains("one of the 2 nodes"), "{events:?}");
    handle.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_proof_is_caught_and_its_evidence_can_be_judged_again() {
    let fixture = &*SEPARATE_TREES;
    let dir = tempfile::tempdir().expect("folder");
    let evidence = Evidence::of_coordinator(dir.path());
    let state = CoordinatorState {
        evidence: Some(evidence.clone()),
        ..CoordinatorState::in_memory()
    };
    let handle = fixture.start_with(state).await;
    let intercept = |honest: &SuiteEngine, request: &WorkRequest, inputs: &[Vec<u8>]| {
        let mut output = honest.run(request, inputs, &|_| ())?;
        if request.kind == WorkKind::Prove {
            let middle = output.blob.len() / 2;
            output.blob[middle] ^= 1;
        }
        Ok(output)
    };
    let liar = Intercepted {
        honest: fixture.engine(),
        intercept,
    };
    // The liar is alone until it has been caught, so that it gets the job.
    let mut nodes = join_in_order(&handle, vec![Arc::new(liar)]).await;
    let replace_liar = async {
        let _ = (&mut nodes[0].task).await;
        crate::loopback::node(&handle, "honest", fixture.engine().into_shared())
    };
    let (events, _honest) = tokio::join!(fixture.assert_matches_local_proof(&handle), replace_liar);
    assert_only_quarantined(&events, 0, "prove/0");
    handle.shutdown().await;

    let [case] = &evidence.list().expect("reads")[..] else {
        panic!("one result was wrong")
    };
    let mut case = Case::read(case).expect("valid evidence file");
    assert_eq!(
        (case.charge.kind.as_str(), case.charge.disputed),
        ("prove", false)
    );
    let mut of_segment = case.clone();
    of_segment.exhibits.extra = b"a challenge".to_vec();
    assert!(case.is_of_whole_proof() && !of_segment.is_of_whole_proof());
    let verdict = Verdict::Reject(case.charge.reason.clone());
    assert_eq!(case.judge(&fixture.checker()), Some(verdict));
    case.exhibits.output.clone_from(&fixture.local_proof);
    assert_eq!(case.judge(&fixture.checker()), Some(Verdict::Accept));

    // A valid proof is wrong too if it has another mode or another input.
    let other_mode = JobSpec {
        mode: Mode::Forked as u8,
        ..fixture.spec.clone()
    };
    let other_input = JobSpec {
        ids: vec![3, 2, 1],
        ..fixture.spec.clone()
    };
    for spec in [other_mode, other_input] {
        case.exhibits.spec = spec.encode();
        let verdict = case.judge(&fixture.checker());
        assert!(
            matches!(&verdict, Some(Verdict::Reject(reason)) if reason.contains("another job")),
            "{verdict:?}"
        );
    }
}

#[test]
fn a_proof_under_the_id_that_the_model_had_before_it_could_sample_is_for_another_job() {
    let [former, current] = [None, Some(24)].map(|fraction| {
        let model = toy::int16(&Int16Toy {
            layers: 1,
            fraction,
            ..Int16Toy::default()
        });
        let mut ids = vec![3, 14, 15];
        let answer = generate_batch(&model.descriptor, &model.weights, &[&ids], 1, &[]);
        ids.extend(answer.expect("answers").concat());
        let security = SecurityParams::standard(model.descriptor.blowup_log());
        fixture_of(&model, security, ids, vec![Sequence::greedy(3, 1)])
    });
    let options = VerifyOptions::any_statement();
    verifier::verify(&current.folder.registered, &former.local_proof, &options)
        .expect("a verifier accepts both ids");

    let checker = current.checker();
    let job = checker.job(&current.spec.encode()).expect("a known model");
    let check = |proof: &[u8]| job.check(GroupWork::Prove, 0, &[], &[], proof);
    assert_eq!(check(&current.local_proof), Verdict::Accept);
    let verdict = check(&former.local_proof);
    assert!(
        matches!(&verdict, Verdict::Reject(reason) if reason.contains("another job")),
        "{verdict:?}"
    );
}
