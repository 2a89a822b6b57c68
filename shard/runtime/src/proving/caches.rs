//! Decides when proofs on this machine's CPU cache the weights' codewords on disk. That never changes a
//! proof's bytes.

use crate::host::{Host, format_bytes};
use crate::machine::DiskBudget;
use crate::models::model_folder::ModelFolder;
use obelysk_model::StoredModel;
use obelysk_shard::codeword_cache::CodewordCache;

/// The environment variable with the size of the largest model's codewords that are cached, in
/// megabytes.
const LIMIT_VARIABLE: &str = "OBELYSK_CODEWORD_CACHE_MB";
/// Smaller codewords are not cached by default. They are opened in a few hundredths of a second.
const MIN_CODEWORD_BYTES: u64 = 250_000_000;
/// A file in the cache's folder that holds the error of a failed write, and prevents further attempts.
const FAILURE_FILE: &str = "failed";

/// Prepares a model's codewords for a proof. Writing them takes about as long as a short proof, so
/// a model's first proof only creates their folder, and the second fills it.
pub fn before_proof(host: &dyn Host, model: &ModelFolder) {
    let Some(cache) = allowed_cache(model, &|text| host.note(text)) else {
        return;
    };
    if cache.folder().is_dir() {
        fill(host, model, &cache);
    } else {
        // A read-only model is proved without the cache.
        let _ = std::fs::create_dir(cache.folder());
    }
}

/// Like [`before_proof`], for a node that is about to prove one layer group. The group's first proof
/// only leaves a mark, and a later one writes its codewords if they take at most `max_bytes`.
pub fn before_group(model: &ModelFolder, group: usize, max_bytes: impl FnOnce() -> u64) {
    let warn = |text: &str| tracing::warn!("{text}");
    let Some(cache) = allowed_cache(model, &warn)
        .filter(|cache| cache.missing_groups().any(|missing| missing == group))
    else {
        return;
    };
    let mark = cache.folder().join(format!("proved-{group:03}"));
    if !mark.exists() {
        let _ = std::fs::create_dir_all(cache.folder()).and_then(|()| std::fs::write(mark, ""));
        return;
    }
    let bytes = cache.file_bytes(group);
    if bytes <= max_bytes() && DiskBudget::for_model(&model.path).make_room_for_codewords(bytes) {
        tracing::info!(group, bytes, "caching a layer group's codewords");
        write(model, &cache, &[group], &warn);
    }
}

/// Caches as many of a model's codewords now as the limits allow.
pub fn cache_codewords(host: &dyn Host, model: &ModelFolder) {
    if let Some(cache) = allowed_cache(model, &|text| host.note(text)) {
        fill(host, model, &cache);
    }
}

/// Returns the model's cache if it may be written.
fn allowed_cache<'a>(model: &'a ModelFolder, warn: &dyn Fn(&str)) -> Option<CodewordCache<'a>> {
    let cache = CodewordCache::new(&model.registered, &model.path)
        .filter(|cache| !cache.folder().join(FAILURE_FILE).exists())?;
    let sizes = match std::env::var(LIMIT_VARIABLE).map(|text| text.parse::<u64>()) {
        Ok(Ok(megabytes)) => 0..=megabytes.saturating_mul(1_000_000),
        Ok(Err(_)) => {
            warn(&format!(
                "no codewords are written; set {LIMIT_VARIABLE} to a whole number"
            ));
            return None;
        }
        Err(_) => MIN_CODEWORD_BYTES..=u64::MAX,
    };
    sizes.contains(&cache.bytes()).then_some(cache)
}

fn fill(host: &dyn Host, model: &ModelFolder, cache: &CodewordCache<'_>) {
    let groups = cache.make_room(cache.missing_groups(), &DiskBudget::for_model(&model.path));
    if groups.is_empty() {
        return;
    }
    host.note(&format!(
        "caching {} in {} for faster proofs; {LIMIT_VARIABLE}=0 prevents this",
        format_bytes(groups.iter().map(|&group| cache.file_bytes(group)).sum()),
        cache.folder().display()
    ));
    let spinner = host.spinner("caching codewords");
    write(model, cache, &groups, &|text| spinner.note(text));
    spinner.finish();
    host.release_memory();
}

/// Writes these groups' codewords. A failure empties the cache, and is reported once.
fn write(model: &ModelFolder, cache: &CodewordCache<'_>, groups: &[usize], warn: &dyn Fn(&str)) {
    let descriptor = model.registered.descriptor.clone();
    let weights = StoredModel::with_descriptor(&model.path, descriptor, 0);
    if let Err(error) = cache.fill_groups(&weights, groups) {
        let folder = cache.folder();
        // The finished groups may be what has used up a quota.
        let _ = std::fs::remove_dir_all(folder)
            .and_then(|()| std::fs::create_dir(folder))
            .and_then(|()| std::fs::write(folder.join(FAILURE_FILE), error.to_string()));
        warn(&format!(
            "proving without cached codewords: {error}; delete {} to try again",
            folder.display()
        ));
    }
}
