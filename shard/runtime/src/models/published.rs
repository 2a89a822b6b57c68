//! Finds out whether anyone can get a model's weights, so that its proofs reveal no secret.

use super::home::{HomeFolder, write_atomic};
use super::model_folder::ModelFolder;
use super::{known, sources};
use obelysk_model::fetch::{Hub, Source};

/// Subfolder of the cache with an empty file for each model id whose repository was found to be public.
const PUBLIC_FOLDER: &str = "public-on-hub";

/// Returns whether a model has a known id, or was registered here from a preset or from a repository
/// that the hub shows to everyone. Without `may_ask_hub`, only the hub's earlier answers count.
pub fn is_published(home: &HomeFolder, model: &ModelFolder, may_ask_hub: bool) -> bool {
    let folder = home.cache().join(PUBLIC_FOLDER);
    let record = folder.join(hex::encode(model.id));
    if known::with_id(&model.id).next().is_some() || record.is_file() {
        return true;
    }
    let Some(source) = home.source_of(model) else {
        return false;
    };
    if sources::builtin_names().contains(&source) {
        return true;
    }
    let is_public = match Source::parse(&source) {
        Ok(Source::Hub {
            repository,
            revision,
        }) => may_ask_hub && Hub::from_env().is_public(&repository, revision.as_deref()),
        _ => false,
    };
    // With the record, a restart does not depend on the hub. Without it, the hub is asked again.
    if is_public && std::fs::create_dir_all(&folder).is_ok() {
        let _ = write_atomic(&record, &[]);
    }
    is_public
}
