//! Checks that the microbenchmark kernels compute correct results, and that no rate is reported if
//! they do not.

use crate::devices::{host, host_with_source};
use obelysk_cuda::{BenchmarkSize, CudaBackend, Device, DeviceError, source};

/// A minimal workload that still has more than one block.
const SMALL_WORKLOAD: BenchmarkSize = BenchmarkSize {
    bytes: 4096,
    blocks: 2,
    rounds: 3,
    runs: 2,
};

/// Checks that every measured rate is positive and finite.
pub fn rates<D: Device>(backend: &CudaBackend<D>) {
    let ceilings = backend.ceilings(SMALL_WORKLOAD, 7).unwrap();
    let rates = [
        ceilings.copy_bytes,
        ceilings.dot_products,
        ceilings.tensor_products.unwrap_or(1.0),
        ceilings.multiplications,
        ceilings.hashes,
    ];
    assert!(
        rates.iter().all(|&rate| rate > 0.0 && rate.is_finite()),
        "{ceilings:?}"
    );
}

#[test]
#[ignore = "slow"]
fn benchmark_with_wrong_results_reports_an_error() {
    let Some(backend) = host().map(CudaBackend::new) else {
        return;
    };
    rates(&backend);
    let mutations = [
        ("out[i] = in[i]", "out[i] = in[0]"),
        ("hash_pair(state, state)", "hash_pair(state, in[0])"),
        ("v + 8 + k", "v + 9 + k"),
    ];
    for (original, mutated) in mutations {
        assert!(source::text().contains(original), "{original}");
        let faulty = host_with_source(
            &backend.device().launched(),
            &source::text().replace(original, mutated),
            0,
        );
        assert!(
            matches!(
                CudaBackend::new(faulty).ceilings(SMALL_WORKLOAD, 7),
                Err(DeviceError::Differs { .. })
            ),
            "{original}"
        );
    }
}
