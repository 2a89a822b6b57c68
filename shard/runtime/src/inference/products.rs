//! Opens the caches of matrix products. All those of a process share one store, which spills the
//! products of public weights beside their model.

use super::spill_file::EncryptedDisk;
use crate::models::model_folder::ModelFolder;
use obelysk_model::infer::products::{ProductCache, ProductStore, Storage, StoreUsage};
use obelysk_model::machine::{CacheMemory, DiskBudget};
use obelysk_protocol::verifier::registered::Registered;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

/// The environment variable that gives products a fixed memory limit, in megabytes.
const LIMIT_VARIABLE: &str = "OBELYSK_PRODUCT_CACHE_MB";
/// The interval at which an idle store drops old products, and gives way to other processes.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(2);

static STORE: OnceLock<Arc<ProductStore>> = OnceLock::new();

fn store() -> &'static Arc<ProductStore> {
    STORE.get_or_init(|| {
        let store = Arc::new(ProductStore::new(memory()));
        let own = store.clone();
        let upkeep = move || {
            loop {
                std::thread::sleep(UPKEEP_INTERVAL);
                own.expire(Instant::now());
                own.trim();
            }
        };
        if let Err(error) = std::thread::Builder::new().spawn(upkeep) {
            tracing::warn!(%error, "cached matrix products will not expire");
        }
        store
    })
}

fn memory() -> CacheMemory {
    match std::env::var(LIMIT_VARIABLE).map(|text| text.parse::<usize>()) {
        Ok(Ok(megabytes)) => return CacheMemory::new(megabytes.saturating_mul(1_000_000)),
        Ok(Err(_)) => tracing::warn!("{LIMIT_VARIABLE} is ignored; set it to a whole number"),
        Err(_) => {}
    }
    CacheMemory::of_process()
}

/// Decides whether a model's products may be spilled. Only hidden weights can have a hidden text.
fn storage(model: &Registered, folder: &Path) -> Storage {
    if model.has_hidden_weights() {
        return Storage::Memory;
    }
    let budget = DiskBudget::for_model(folder);
    store().spill_to(Box::new(EncryptedDisk::new(budget.folder())), budget);
    Storage::MemoryAndDisk
}

/// Returns an empty cache for one inference of the model in `folder`, if that is an int16 decoder.
#[must_use]
pub fn for_inference(model: &Registered, folder: &Path) -> Option<Arc<ProductCache>> {
    model.descriptor.int16()?;
    Some(ProductCache::private(store(), storage(model, folder)).into())
}

fn shared(model: &ModelFolder) -> Option<ProductCache> {
    model.registered.descriptor.int16()?;
    // Another folder with the same id may have damaged weights.
    let name = [&model.id, model.path.as_os_str().as_encoded_bytes()].concat();
    let storage = storage(&model.registered, &model.path);
    Some(ProductCache::shared(store(), &name, storage))
}

/// Attaches the model's cache in a server, which proves only the texts that it has answered.
#[must_use]
pub fn attach_for_server(model: ModelFolder) -> ModelFolder {
    let cache = shared(&model);
    model.with_products(cache.map(Arc::new))
}

/// Attaches the model's cache in a node, unless it has one. Any client can submit any text to a
/// node, so the cache is [restricted](ProductCache::restricted).
#[must_use]
pub fn attach_for_node(model: ModelFolder) -> ModelFolder {
    let open = || Some(Arc::new(shared(&model)?.restricted()));
    let cache = model.products().or_else(open);
    model.with_products(cache)
}

/// Returns the size and the counters of this process's store.
#[must_use]
pub fn usage() -> StoreUsage {
    STORE.get().map(|store| store.usage()).unwrap_or_default()
}

/// Drops the least recently used spill files, until `bytes` of the disk are freed.
pub fn drop_spilled(bytes: u64) {
    if let Some(store) = STORE.get() {
        store.drop_spilled(bytes);
    }
}
