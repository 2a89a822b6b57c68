//! The built-in calibration model, used to measure and test a node. It is small enough to prove in
//! well under a second, and uses the same engine and checker (the coordinator's verifier of
//! results) as any other model. It is registered for speed, not for security, so its proofs
//! guarantee nothing and jobs on it are refused.

use obelysk_model::IntegerModel;
use obelysk_model::toy::{self, Prng, Shape};
use obelysk_protocol::verifier::groups::Groups;
use obelysk_protocol::verifier::mode::MODE_AGGREGATED;
use obelysk_protocol::verifier::registered::SecurityParams;
use obelysk_runtime::models::model_folder::{ModelFolder, REGISTERED_FILE};
use obelysk_runtime::proving::job_bytes::JobSpec;
use obelysk_runtime::{NodeBackend, NodeSuite};
use obelysk_shard::registration::register_groups;
use std::path::{Path, PathBuf};

/// One layer, wide enough that the layer, and not its lookup tables, dominates the work.
/// `tile_logs` and `row_log` are log2 of a tile's two sides and of a committed row's length.
const SHAPE: Shape = Shape {
    vocab: 64,
    positions: 32,
    heads: 4,
    head_dim: 16,
    ffn: 256,
    layers: 1,
    tile_logs: (4, 4),
    row_log: 10,
};
/// An arbitrary seed, fixed so that the model id is the same on every machine.
const SEED: u64 = 0x0be1_75c0;
/// Strong enough to catch a machine that computes wrong results, and cheap enough not to distort
/// its measured speed. The `g_*` fields are the bits of grinding before the seed, each fold
/// challenge and the query positions.
const SECURITY: SecurityParams = SecurityParams {
    queries: 12,
    g_seed: 3,
    g_fold: 2,
    g_query: 4,
    ..SecurityParams::standard(1)
}
.joint();
/// The segments in each layer group: the embedding, and the layer with the head.
const GROUP_SIZES: [usize; 2] = [1, 2];
/// Number of tokens in a calibration job.
const TOKENS: usize = 32;

/// Returns the calibration model.
#[must_use]
pub fn model() -> IntegerModel {
    toy::model_with_shape(SEED, SHAPE)
}

/// Returns whether `folder` holds the calibration model.
#[must_use]
pub(crate) fn is_calibration_model(folder: &ModelFolder) -> bool {
    folder.registered.descriptor == model().descriptor
}

/// Returns the calibration job with this number. Each number gives a different input, so a node
/// cannot precompute the result.
#[must_use]
pub fn spec(model: [u8; 32], number: u64) -> JobSpec {
    let mut random = Prng::new(number);
    let ids = (0..TOKENS)
        .map(|_| random.range(0, SHAPE.vocab as i32 - 1).unsigned_abs())
        .collect();
    JobSpec::new(model, MODE_AGGREGATED, ids, Vec::new())
}

/// Opens the registered calibration model in `folder`, creating it first if necessary. Several
/// processes may call this concurrently.
///
/// # Errors
/// A human-readable message if the model cannot be written, or if the folder's contents are
/// unusable.
pub fn open_or_create(folder: &Path) -> Result<ModelFolder, String> {
    let describe_error = |problem: &str, error: &dyn std::fmt::Display| {
        format!(
            "calibration model in {}: {problem}: {error}",
            folder.display()
        )
    };
    let expected = model().descriptor;
    let open_existing = || {
        ModelFolder::open::<NodeSuite>(folder).ok().filter(|found| {
            found.registered.descriptor == expected
                && found.registered.groups().count() == GROUP_SIZES.len()
        })
    };
    if let Some(found) = open_existing() {
        return Ok(found);
    }
    let staging = staging_path(folder);
    let build_result = save_and_register(&staging)
        .map_err(|error| describe_error("cannot be created", &error))
        .and_then(|()| {
            // The folder may hold a different model, left by another release.
            let _ = std::fs::remove_dir_all(folder);
            std::fs::rename(&staging, folder)
                .map_err(|error| describe_error("cannot be moved into place", &error))
        });
    let _ = std::fs::remove_dir_all(&staging);
    // If another process created the model first, use its copy.
    open_existing().ok_or_else(|| {
        build_result
            .err()
            .unwrap_or_else(|| describe_error("is not usable", &"remove the folder"))
    })
}

/// Returns a sibling folder, unique to this process, in which the model is built before it is
/// renamed into place.
fn staging_path(folder: &Path) -> PathBuf {
    let name = folder
        .file_name()
        .map(|n| n.to_string_lossy().into_owned())
        .unwrap_or_default();
    folder.with_file_name(format!(".{name}.{}", std::process::id()))
}

fn save_and_register(folder: &Path) -> Result<(), Box<dyn std::error::Error>> {
    let model = model();
    model.save(folder, None)?;
    let groups = Groups::from_sizes(GROUP_SIZES).ok_or("the groups are invalid")?;
    let registered = register_groups::<NodeSuite, _>(
        &NodeBackend::default(),
        &model,
        &groups,
        SECURITY,
        [0; 32],
        folder,
        &|_| (),
    )?;
    Ok(std::fs::write(
        folder.join(REGISTERED_FILE),
        registered.write(),
    )?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::prover_engine::ProverEngine;
    use obelysk_net::engine::{Engine as _, WorkKind, WorkRequest};

    #[test]
    fn the_model_is_created_once_and_runs_work_items() {
        let temp_dir = tempfile::tempdir().expect("folder");
        let path = temp_dir.path().join("calibration");
        let first = open_or_create(&path).expect("made");
        let modified_at = std::fs::metadata(path.join(REGISTERED_FILE))
            .expect("there")
            .modified()
            .expect("known");
        assert_eq!(open_or_create(&path).expect("there").id, first.id);
        assert_eq!(
            std::fs::metadata(path.join(REGISTERED_FILE))
                .expect("there")
                .modified()
                .expect("known"),
            modified_at
        );
        let spec = spec(first.id, 7);
        assert_ne!(spec.ids, super::spec(first.id, 8).ids);
        let engine = ProverEngine::<NodeSuite, _>::new(NodeBackend::default(), [first.clone()]);
        let request = |kind| WorkRequest {
            job: [0; 32],
            model: first.id,
            kind,
            group: 0,
            spec: spec.encode(),
            extra: Vec::new(),
        };
        for kind in [WorkKind::Forward, WorkKind::Commit] {
            let started = std::time::Instant::now();
            let output = engine.run(&request(kind), &[], &|_| ()).expect("done");
            println!(
                "{kind:?} {} bytes {} us {:?}",
                output.blob.len(),
                output.core_us,
                started.elapsed()
            );
            assert!(!output.blob.is_empty() && output.core_us > 0);
        }
    }

    #[test]
    fn a_model_left_by_another_release_is_replaced() {
        let temp_dir = tempfile::tempdir().expect("folder");
        let path = temp_dir.path().join("calibration");
        std::fs::create_dir(&path).expect("made");
        std::fs::write(path.join(REGISTERED_FILE), b"old").expect("written");
        open_or_create(&path).expect("recreated");
        assert_eq!(
            std::fs::read_dir(temp_dir.path()).expect("lists").count(),
            1,
            "no staging folder may remain"
        );
    }
}
