//! Checks the budgets on the driver calls, waits and copies of one layer of Llama 3 8B at 1,024
//! tokens. The layer is the first to run, so it also fills the memory pool and the caches.

use crate::counts::count_llama_layer;
use obelysk_cuda::estimate::DEFAULT_BUDGET_BYTES;
use obelysk_test_gpu::host::Host;

#[test]
#[ignore = "slow"]
fn a_layer_of_llama_3_8b_stays_within_its_budget() {
    let counted = count_llama_layer(vec![Host::counting().with_budget(DEFAULT_BUDGET_BYTES)]);
    let layer = &counted.segments[1];
    let calls = &counted.calls[1];
    let counts = layer.counts;
    println!("{layer:?}\n{calls:?}\n{} driver calls", calls.total());
    assert!(
        counts.committed_bytes > 1 << 30 && counts.uploaded_bytes > 436_000_000,
        "the counts are too small for a layer of this model"
    );
    assert_eq!(
        [layer.committed_twice_bytes, counts.uploaded_twice_bytes],
        [0, 0]
    );
    assert_eq!(layer.encoded_twice_bytes, 0);
    // Copies may exceed the minimum by at most 20 %.
    assert!(10 * counts.copied_bytes() <= 12 * layer.fewest_bytes);
    for (what, count, limit) in [
        ("launches", calls.launch_count(), 500),
        ("uploads", calls.uploads, 240),
        ("allocations", calls.allocations, 230),
        ("driver calls, including frees", calls.total(), 1230),
        ("waits", counts.waits, 60),
    ] {
        assert!(
            count <= limit,
            "{count} {what} exceed the budget of {limit}"
        );
    }
}
