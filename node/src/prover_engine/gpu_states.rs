//! Lets the GPU nodes of one process fetch a layer group's input from the GPU that computed it.
//! Linked GPUs copy it with NCCL. The item's own input still decides which state is used.

use obelysk_model::bounded_cache::BoundedCache;
use obelysk_shard::group::HiddenState;
use obelysk_shard::job::Backend;
use std::any::Any;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

/// The GPU memory that a node spends on its outputs: four states of a 70B model at 1,024 tokens.
const MAX_RETAINED_BYTES: usize = 128 << 20;
/// A state counts as at least this large, which bounds their number.
const MIN_STATE_BYTES: usize = 4 << 20;

/// Names the state that enters a group.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct StateId {
    pub job: [u8; 32],
    pub group: usize,
}

struct Offer {
    id: StateId,
    state: Weak<dyn Any + Send + Sync>,
}

/// Returns the offers of all nodes of this process. An offer ends when its node evicts the state.
fn offers() -> MutexGuard<'static, Vec<Offer>> {
    static OFFERS: Mutex<Vec<Offer>> = Mutex::new(Vec::new());
    OFFERS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The latest outputs of one node's GPU.
pub(super) struct GpuStates<B: Backend>(BoundedCache<HiddenState<B>, StateId>);

impl<B: Backend> Default for GpuStates<B> {
    fn default() -> Self {
        Self(BoundedCache::new(MAX_RETAINED_BYTES))
    }
}

impl<B: Backend> GpuStates<B> {
    /// Retains a state, and offers it to the other nodes.
    pub fn offer(&self, id: StateId, state: HiddenState<B>) {
        let bytes = size_of_val(state.values()).max(MIN_STATE_BYTES);
        let retained = Arc::new(state);
        let state: Weak<HiddenState<B>> = Arc::downgrade(&retained);
        self.0.insert(id, retained, bytes);
        let mut offers = offers();
        offers.retain(|offer| offer.id != id && offer.state.strong_count() > 0);
        offers.push(Offer { id, state });
    }

    pub fn clear(&self) {
        self.0.clear();
    }
}

/// Returns the state with these values, together with its copy on a GPU if one is on offer.
pub(super) fn locate<B: Backend>(id: StateId, values: Vec<i32>) -> HiddenState<B> {
    let offered = offers()
        .iter()
        .find(|offer| offer.id == id)
        .and_then(|offer| offer.state.upgrade());
    offered
        .and_then(|state| state.downcast_ref::<HiddenState<B>>().cloned())
        .filter(|state| state.values() == values)
        .unwrap_or_else(|| HiddenState::new(values))
}
