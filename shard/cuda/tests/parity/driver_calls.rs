//! Checks the budgets on the driver calls, waits and copies of one layer of Llama 3 8B at 1,024
//! tokens. The layer is the first to run, so it also fills the memory pool and the caches.

use crate::counts::one_layer;
use obelysk_cuda::CudaBackend;
use obelysk_cuda::estimate::DEFAULT_BUDGET_BYTES;
use obelysk_model::random_model::{RandomModel, Shape};
use obelysk_protocol::transcript::Blake2s;
use obelysk_protocol::verifier::registered::SecurityParams;
use obelysk_shard::job::LoadedModel;
use obelysk_shard::registration::register;
use obelysk_test_gpu::counts::count_driver_calls;
use obelysk_test_gpu::host::Host;

/// Upper bounds on what a layer asks of its device.
struct Budget {
    launches: usize,
    uploads: usize,
    allocations: usize,
    /// Calls of all kinds, including frees.
    driver_calls: usize,
    waits: usize,
}

/// Proves one layer. `committed_gib` and `weight_bytes` are lower bounds that show that a whole
/// layer was counted.
fn assert_within_budget(
    build_model: fn(&Shape, u64) -> RandomModel,
    committed_gib: usize,
    weight_bytes: usize,
    budget: &Budget,
) {
    let (model, input) = one_layer("llama3-8b", build_model);
    let security = SecurityParams::standard(model.descriptor.blowup_log());
    let dir = tempfile::tempdir().unwrap();
    let new_backend = || CudaBackend::new(Host::counting().with_budget(DEFAULT_BUDGET_BYTES));
    let registered = register::<Blake2s, _>(
        &new_backend(),
        &model,
        security,
        [7; 32],
        dir.path(),
        &|_| (),
    );
    let model = LoadedModel::new(registered.unwrap(), model, dir.path().to_owned());
    // The layer is the second segment.
    let (layer, calls) = count_driver_calls(&new_backend(), &model, &input)
        .unwrap()
        .swap_remove(1);
    let counts = layer.counts;
    println!("{layer:?}\n{calls:?}\n{} driver calls", calls.total());
    assert!(
        counts.committed_bytes > committed_gib << 30 && counts.uploaded_bytes > weight_bytes,
        "the counts are too small for a layer of this model"
    );
    let repeated_bytes = [
        layer.committed_twice_bytes,
        layer.encoded_twice_bytes,
        counts.uploaded_twice_bytes,
    ];
    assert_eq!(repeated_bytes, [0; 3]);
    // Copies may exceed the minimum by at most 20 %.
    assert!(10 * counts.copied_bytes() <= 12 * layer.fewest_bytes);
    for (what, count, limit) in [
        ("launches", calls.launch_count(), budget.launches),
        ("uploads", calls.uploads, budget.uploads),
        ("allocations", calls.allocations, budget.allocations),
        ("driver calls", calls.total(), budget.driver_calls),
        ("waits", counts.waits, budget.waits),
    ] {
        assert!(
            count <= limit,
            "{count} {what} exceed the budget of {limit}"
        );
    }
}

#[test]
#[ignore = "long: proves int8 decoders"]
fn int8_layer_of_llama_3_8b_stays_within_its_budget() {
    let budget = Budget {
        launches: 800,
        uploads: 490,
        allocations: 200,
        driver_calls: 1980,
        waits: 285,
    };
    assert_within_budget(RandomModel::new, 8, 218_000_000, &budget);
}

#[test]
#[ignore = "slow"]
fn int16_layer_of_llama_3_8b_stays_within_its_budget() {
    let budget = Budget {
        launches: 760,
        uploads: 400,
        allocations: 265,
        driver_calls: 1980,
        waits: 270,
    };
    assert_within_budget(RandomModel::int16, 3, 436_000_000, &budget);
}
