//! Kernels that measure what a device can do compute what they should, or there is no rate.

use crate::places::{altered, host};
use obelysk_cuda::host::UNOPTIMISED;
use obelysk_cuda::{CudaBackend, Device, DeviceError, Effort, source};

/// More than one block, and little of everything.
const LITTLE: Effort = Effort { bytes: 4096, blocks: 2, rounds: 3, runs: 2 };

pub fn rates<D: Device>(k: &CudaBackend<D>) {
    let c = k.ceilings(LITTLE, 7).unwrap();
    let all = [c.copy_bytes, c.dot_products, c.tensor_products.unwrap_or(1.0), c.multiplications, c.hashes];
    assert!(all.iter().all(|&rate| rate > 0.0 && rate.is_finite()), "{c:?}");
}

#[test]
fn a_rate_of_wrong_results_is_none() {
    let Some(k) = host().map(CudaBackend::new) else { return };
    rates(&k);
    let slips = [
        ("out[i] = in[i]", "out[i] = in[0]"),
        ("hash_pair(state, state)", "hash_pair(state, in[0])"),
        ("v + 8 + k", "v + 9 + k"),
    ];
    for (right, wrong) in slips {
        assert!(source::text().contains(right), "{right}");
        let slipped = altered(&k.device().launched(), &[UNOPTIMISED, &source::text().replace(right, wrong)].concat(), 0);
        assert!(matches!(CudaBackend::new(slipped).ceilings(LITTLE, 7), Err(DeviceError::Differs { .. })), "{right}");
    }
}
