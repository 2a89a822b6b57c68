//! Moves the KV caches of tensor-parallel GPUs to the stages of a pipeline, after NCCL has failed.
//!
//! A failed pass can only have damaged the positions of its own rows, which it writes again when it
//! is repeated. So no sequence needs another prefill.

use super::delta::RecurrentCaches;
use super::kernels::PAGE_POSITIONS;
use super::part::Part;
use super::rank::Rank;
use crate::DeviceError;
use obelysk_model::infer::int16::accelerator::CacheId;
use std::collections::BTreeMap;

/// The KV caches of a part whose weights have been freed.
pub(super) struct SlicedCaches {
    /// The ranks, in the order of their heads.
    pub ranks: Vec<Rank>,
    /// The number of positions that finished passes have written in each cache.
    pub lengths: BTreeMap<CacheId, usize>,
    pub recurrent: RecurrentCaches,
}

impl SlicedCaches {
    /// Moves the caches to `stages` of the same segments, through the host, a page at a time.
    pub(crate) fn move_to(mut self, stages: &mut [Part]) -> Result<(), DeviceError> {
        for stage in &mut *stages {
            self.recurrent.copy_to_stage(&mut stage.recurrent)?;
        }
        drop(self.recurrent);
        let layers: usize = stages.iter().map(|stage| stage.cached_layers.len()).sum();
        self.ranks.retain(|rank| rank.page_bytes > 0);
        for (cache, length) in self.lengths {
            for stage in &mut *stages {
                stage.grow_cache(cache, length)?;
            }
            for index in 0..length.div_ceil(PAGE_POSITIONS) {
                let download = |rank: &Rank| rank.download_page(cache, index);
                let pages: Result<Vec<_>, _> = self.ranks.iter().map(download).collect();
                let page = join_heads(&pages?, layers);
                let mut offset = 0;
                let ranks = stages.iter().flat_map(|stage| &stage.ranks);
                // A stage without attention has no pages.
                for target in ranks.filter_map(|rank| rank.caches[&cache].get(index)) {
                    target.upload(0, &page[offset..][..target.bytes()])?;
                    offset += target.bytes();
                }
            }
            for rank in &mut self.ranks {
                rank.caches.remove(&cache);
            }
        }
        Ok(())
    }
}

/// Combines the slices' pages, each indexed by layer and then by head, into one with all heads.
fn join_heads(pages: &[Vec<u8>], layers: usize) -> Vec<u8> {
    let mut joined = Vec::with_capacity(pages.iter().map(Vec::len).sum());
    for layer in 0..layers {
        for page in pages {
            let layer_bytes = page.len() / layers;
            joined.extend_from_slice(&page[layer * layer_bytes..][..layer_bytes]);
        }
    }
    joined
}
