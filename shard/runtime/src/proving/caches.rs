//! Decides what proofs on this machine's CPU may cache: generation's matrix products in memory, and
//! the weights' codewords on disk. Neither changes a proof's bytes.

use crate::host::{Host, format_bytes};
use crate::machine::MemoryBudget;
use crate::models::model_folder::ModelFolder;
use obelysk_model::StoredModel;
use obelysk_model::fetch::space;
use obelysk_model::infer::products::{ProductBudget, ProductCache};
use obelysk_shard::codeword_cache::CodewordCache;
use std::ops::RangeInclusive;
use std::sync::{Arc, LazyLock};

/// The environment variable that limits one model's cached codewords, in megabytes.
const LIMIT_VARIABLE: &str = "OBELYSK_CODEWORD_CACHE_MB";
/// The sizes that are cached by default. Smaller codewords are opened in a few hundredths of a second.
const DEFAULT_CODEWORD_BYTES: RangeInclusive<u64> = 250_000_000..=8_000_000_000;
/// A model's codewords take at most the disk's free space divided by this, so no number of models
/// fills it.
const FREE_SPACE_DIVISOR: u64 = 4;
/// A file in the cache's folder that holds the error of a failed write, and prevents further attempts.
const FAILURE_FILE: &str = "failed";

/// Returns an empty cache of products. All those of a process share one memory limit.
#[must_use]
pub fn product_cache() -> Arc<ProductCache> {
    static BUDGET: LazyLock<ProductBudget> =
        LazyLock::new(|| ProductBudget::new(MemoryBudget::of_node(1).product_bytes()));
    Arc::new(ProductCache::new(&BUDGET))
}

/// Prepares a model's codewords for a proof. Writing them takes about as long as a short proof, so
/// a model's first proof only creates their folder, and the second fills it.
pub fn before_proof(host: &dyn Host, model: &ModelFolder) {
    let Some(cache) = allowed_cache(host, model) else {
        return;
    };
    if cache.folder().is_dir() {
        fill(host, model, &cache);
    } else {
        // A read-only model is proved without the cache.
        let _ = std::fs::create_dir(cache.folder());
    }
}

/// Caches a model's codewords now, if the limits allow it.
pub fn cache_codewords(host: &dyn Host, model: &ModelFolder) {
    if let Some(cache) = allowed_cache(host, model) {
        fill(host, model, &cache);
    }
}

/// Returns the model's cache if files are missing and may be written.
fn allowed_cache<'a>(host: &dyn Host, model: &'a ModelFolder) -> Option<CodewordCache<'a>> {
    let cache = CodewordCache::new(&model.registered, &model.path)
        .filter(|cache| !cache.folder().join(FAILURE_FILE).exists())?;
    let sizes = match std::env::var(LIMIT_VARIABLE).map(|text| text.parse::<u64>()) {
        Ok(Ok(megabytes)) => 0..=megabytes.saturating_mul(1_000_000),
        Ok(Err(_)) => {
            host.note(&format!(
                "warning: no codewords are written; set {LIMIT_VARIABLE} to a whole number"
            ));
            return None;
        }
        Err(_) => DEFAULT_CODEWORD_BYTES,
    };
    let free = space::free(&model.path)
        .ok()?
        .saturating_sub(space::RESERVE_BYTES);
    let fits = (1..=free / FREE_SPACE_DIVISOR).contains(&cache.missing_bytes());
    (fits && sizes.contains(&cache.bytes())).then_some(cache)
}

fn fill(host: &dyn Host, model: &ModelFolder, cache: &CodewordCache<'_>) {
    host.note(&format!(
        "caching {} in {} for faster proofs; {LIMIT_VARIABLE}=0 prevents this",
        format_bytes(cache.missing_bytes()),
        cache.folder().display()
    ));
    let spinner = host.spinner("caching codewords");
    let descriptor = model.registered.descriptor.clone();
    let filled = cache.fill(&StoredModel::with_descriptor(&model.path, descriptor, 0));
    spinner.finish();
    host.release_memory();
    if let Err(error) = filled {
        let folder = cache.folder();
        // The finished groups may be what has used up a quota.
        let _ = std::fs::remove_dir_all(folder)
            .and_then(|()| std::fs::create_dir(folder))
            .and_then(|()| std::fs::write(folder.join(FAILURE_FILE), error.to_string()));
        host.note(&format!(
            "proving without cached codewords: {error}; delete {} to try again",
            folder.display()
        ));
    }
}
