//! Merges a model cache that a process stored for a further GPU into the cache that its GPUs share.

use std::io;
use std::path::Path;

use super::files::{CachedModel, create_private_folder, model_folders};

/// Moves the models in the cache `from` to the cache `into`, and deletes what that already has.
/// Nothing is trusted for it: weights are verified before their first use. Blocking.
pub fn merge_cache(from: &Path, into: &Path) {
    // A link may lead to the very cache that stays.
    let Ok(from) = from.canonicalize() else {
        return;
    };
    if create_private_folder(into).is_err() || into.canonicalize().is_ok_and(|into| into == from) {
        return;
    }
    let merged = model_folders(&from)
        .try_for_each(|source| merge_model(&source, into))
        .and_then(|()| std::fs::remove_dir_all(&from));
    if let Err(error) = merged {
        let folder = from.display();
        tracing::warn!(%folder, %error, "an earlier release's model cache cannot be moved, and is no longer used; delete it");
    }
}

fn merge_model(source: &Path, into: &Path) -> io::Result<()> {
    let manifest = |folder: &Path| CachedModel::open(folder).ok().map(|it| it.manifest_blob);
    let (Some(name), Some(source_manifest)) = (source.file_name(), manifest(source)) else {
        return Ok(());
    };
    let target = into.join(name);
    let Some(target_manifest) = manifest(&target) else {
        let _ = std::fs::remove_dir_all(&target);
        return std::fs::rename(source, &target);
    };
    if target_manifest == source_manifest {
        for file in std::fs::read_dir(source)? {
            let file = file?;
            let moved = target.join(file.file_name());
            if !moved.exists() {
                std::fs::rename(file.path(), moved)?;
            }
        }
    }
    Ok(())
}
