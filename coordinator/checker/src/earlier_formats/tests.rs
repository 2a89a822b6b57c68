//! Tests mode 2 (one aggregated opening for all segments) with little memory: a node commits to
//! each segment only once, and the checker loads one segment's part of an aggregated step at a time.

use crate::SuiteChecker;
use obelysk_model::toy::{SMALL, model_with_shape};
use obelysk_node::aggregated_bytes::{AggregatedRecord, AggregatedStep};
use obelysk_node::engine::{
    Checker as _, Engine as _, JoinOutcome, Pieces, Verdict, WorkKind, WorkRequest,
};
use obelysk_node::job_bytes::JobSpec;
use obelysk_node::machine::MemoryBudget;
use obelysk_node::{CacheLimits, ModelFolder, NodeBackend, NodeSuite, ProverEngine};
use obelysk_protocol::verifier::mode::Mode;
use obelysk_protocol::verifier::registered::SecurityParams;
use obelysk_protocol::wire::BlobRef;
use obelysk_shard::local;
use obelysk_shard::registration::register;
use std::cell::RefCell;
use std::sync::{Arc, LazyLock, Weak};
use tempfile::TempDir;

const SEGMENTS: usize = 3;

/// A registered model of three segments, a job, and the job's proof computed in a single process.
struct Fixture {
    folder: ModelFolder,
    spec: JobSpec,
    proof: Vec<u8>,
    _dir: TempDir,
}

static FIXTURE: LazyLock<Fixture> = LazyLock::new(|| {
    let dir = tempfile::tempdir().unwrap();
    // A random encoder with seed 5, whose committed rows have `2^row_log` elements.
    let model = model_with_shape(
        5,
        obelysk_model::toy::Shape {
            layers: 1,
            row_log: 10,
            ..SMALL
        },
    );
    model.save(dir.path(), None).unwrap();
    let backend = NodeBackend::default();
    // The code has rate `2^-2`, and `[7; 32]` stands in for the manifest.
    let registered = register::<NodeSuite, _>(
        &backend,
        &model,
        SecurityParams::standard(2),
        [7; 32],
        dir.path(),
        &|_| (),
    )
    .unwrap();
    std::fs::write(dir.path().join("registered.obr"), registered.write()).unwrap();
    let folder = ModelFolder::open::<NodeSuite>(dir.path()).unwrap();
    let spec = JobSpec {
        model: folder.id,
        mode: Mode::Aggregated as u8,
        ids: vec![1, 2, 3],
        sequences: Vec::new(),
        permit: None,
    };
    let loaded = folder.load::<NodeSuite, NodeBackend>().unwrap();
    let proof = local::prove_with_mode(
        &backend,
        &loaded,
        &spec.input(),
        Mode::Aggregated,
        &|_, _, _| (),
    )
    .unwrap()
    .0
    .write();
    Fixture {
        folder,
        spec,
        proof,
        _dir: dir,
    }
});

fn slices(blobs: &[Vec<u8>]) -> Vec<&[u8]> {
    blobs.iter().map(Vec::as_slice).collect()
}

/// Runs the job on one engine, one kind of item at a time for all segments, as a cluster does.
/// Returns the number of commitments that the engine computed.
fn count_commits(limits: CacheLimits) -> u64 {
    let Fixture {
        folder,
        spec,
        proof,
        ..
    } = &*FIXTURE;
    let engine = ProverEngine::<NodeSuite, _>::new(NodeBackend::default(), [folder.clone()])
        .with_limits(limits);
    let checker = SuiteChecker::new([folder.registered.clone()]);
    let spec = spec.encode();
    let run = |kind, segment: usize, inputs: &[Vec<u8>], public_input: &[u8]| {
        let request = WorkRequest {
            job: [0; 32],
            model: folder.id,
            kind,
            segment: segment as u32,
            spec: spec.clone(),
            extra: public_input.to_vec(),
        };
        engine.run(&request, inputs, &|_| ()).unwrap().blob
    };
    // The inputs of each segment, which grow by the results of prove and open.
    let mut inputs = vec![Vec::new()];
    for segment in 1..SEGMENTS {
        inputs.push(vec![run(
            WorkKind::Forward,
            segment - 1,
            &inputs[segment - 1],
            &[],
        )]);
    }
    let run_all = |kind, inputs: &[Vec<Vec<u8>>], public_input: &[u8]| -> Vec<Vec<u8>> {
        inputs
            .iter()
            .enumerate()
            .map(|(segment, inputs)| run(kind, segment, inputs, public_input))
            .collect()
    };
    let commits = run_all(WorkKind::Commit, &inputs, &[]);
    let challenge = checker.challenge(&spec, &slices(&commits)).unwrap();
    let [proves, opens] = [WorkKind::Prove, WorkKind::Open].map(|kind| {
        let results = run_all(kind, &inputs, &challenge);
        inputs
            .iter_mut()
            .zip(&results)
            .for_each(|(inputs, result)| inputs.push(result.clone()));
        results
    });
    inputs
        .iter_mut()
        .for_each(|inputs| inputs.push(challenge.clone()));

    let segment_results = Pieces {
        commits: &slices(&commits),
        challenge: &challenge,
        proves: &slices(&proves),
        opens: &slices(&opens),
    };
    let mut outcome = checker.join(&spec, segment_results, &[], &[]).unwrap();
    let mut previous_parts = opens.clone();
    while let JoinOutcome::Step(step) = outcome {
        let parts = run_all(WorkKind::Joint, &inputs, &step);
        for segment in 0..SEGMENTS {
            let check_inputs = [
                &[],
                &proves[segment][..],
                &opens[segment],
                &challenge,
                &previous_parts[segment],
            ];
            assert_eq!(
                checker.check(
                    &spec,
                    WorkKind::Joint,
                    segment as u32,
                    &check_inputs,
                    &step,
                    &parts[segment]
                ),
                Verdict::Accept
            );
        }
        let last_loaded_part = RefCell::new(Weak::new());
        let load = |segment: usize| {
            let part = Arc::new(parts[segment].clone());
            assert!(
                last_loaded_part
                    .replace(Arc::downgrade(&part))
                    .upgrade()
                    .is_none(),
                "the previous part is still in memory"
            );
            Ok(part)
        };
        let blob_refs: Vec<BlobRef> = parts.iter().map(|part| BlobRef::of(part)).collect();
        let load_commit = |segment: usize| Ok(Arc::new(commits[segment].clone()));
        outcome = checker
            .join_loading_commits(
                &spec,
                segment_results,
                &step,
                &blob_refs,
                &load,
                &load_commit,
            )
            .unwrap();
        // `h` is log2 of the row length. In the `Fold` step, each segment sends its share of the
        // random linear combination of all committed rows.
        if AggregatedRecord::decode(&step)
            .unwrap()
            .step(folder.registered.opening().h as usize)
            == AggregatedStep::Fold
        {
            assert!(
                last_loaded_part.borrow().ptr_eq(&Weak::new()),
                "the shares were summed as they arrived"
            );
            // A coordinator that took over has no sum, and loads the shares.
            assert!(
                checker
                    .join_loading_commits(
                        &spec,
                        segment_results,
                        &step,
                        &blob_refs,
                        &load,
                        &load_commit
                    )
                    .unwrap()
                    == outcome
            );
            assert!(!last_loaded_part.borrow().ptr_eq(&Weak::new()));
        }
        previous_parts = parts;
    }
    assert!(
        outcome == JoinOutcome::Proof(proof.clone()),
        "the proof differs from the single-process proof"
    );
    engine.commit_count()
}

#[test]
fn three_segments_on_one_node_commit_once_each_however_little_memory_aggregated_steps_have() {
    // Everything fits; the rows of two segments fit; nothing fits.
    for aggregated_bytes in [1 << 30, 70 << 10, 0] {
        let limits = CacheLimits::default()
            .with_committed_bytes(1 << 30)
            .with_aggregated_bytes(aggregated_bytes);
        assert_eq!(count_commits(limits), 3, "with {aggregated_bytes} bytes");
    }
}

#[test]
fn without_memory_for_committed_values_aggregated_rounds_still_commit_nothing() {
    // Each of the 3 segments is committed to 4 times: for commit, prove, open and the query
    // answers.
    assert_eq!(
        count_commits(
            CacheLimits::default()
                .with_committed_bytes(0)
                .with_aggregated_bytes(0)
        ),
        4 * 3
    );
}

#[test]
fn caches_shrink_for_an_item_that_needs_their_memory() {
    let limits = CacheLimits::from_budget(MemoryBudget::new(1 << 10))
        .with_committed_bytes(1 << 30)
        .with_aggregated_bytes(0);
    assert_eq!(count_commits(limits), 4 * 3);
}

#[test]
fn without_memory_or_disk_the_proof_is_the_same() {
    let missing = FIXTURE.folder.path.join("missing");
    let limits = CacheLimits::default()
        .with_committed_bytes(0)
        .with_aggregated_bytes(0)
        .with_spill_folder(missing);
    assert!(count_commits(limits) > 4 * 3);
}
