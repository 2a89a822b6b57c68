//! Checks the budget on the driver calls of one int16 layer of Llama 3 8B.

use crate::counts::one_layer;
use obelysk_cuda::CudaBackend;
use obelysk_cuda::counts::{BUDGET_BYTES, DriverCalls};
use obelysk_cuda::host::Host;
use obelysk_model::random_model::RandomModel;
use obelysk_protocol::transcript::Blake2s;
use obelysk_protocol::verifier::mode::Mode;
use obelysk_protocol::verifier::registered::SecurityParams;
use obelysk_shard::job::LoadedModel;
use obelysk_shard::local::prove_with_mode;
use obelysk_shard::registration::register;
use std::sync::Mutex;

#[test]
fn int16_layer_of_llama_3_8b_stays_within_its_driver_calls() {
    let (model, input) = one_layer("llama3-8b", RandomModel::int16);
    let security = SecurityParams::standard(model.descriptor.blowup_log());
    let dir = tempfile::tempdir().unwrap();
    let new_backend = || CudaBackend::new(Host::counting().with_budget(BUDGET_BYTES));
    let registered = register::<Blake2s, _>(
        &new_backend(),
        &model,
        security,
        [7; 32],
        dir.path(),
        &|_| (),
    );
    let model: LoadedModel<Blake2s, _> =
        LoadedModel::new(registered.unwrap(), model, dir.path().to_owned());
    let backend = new_backend();
    // The layer is the second segment. It is committed first, and proved later.
    let steps = Mutex::new(Vec::<DriverCalls>::new());
    let progress = |_, done, _| {
        let calls = backend.device().take_driver_calls();
        if done == 2 {
            steps.lock().unwrap().push(calls);
        }
    };
    prove_with_mode(&backend, &model, &input, Mode::Forked, &progress).unwrap();
    let steps = steps.into_inner().unwrap();
    let launches: usize = steps.iter().map(DriverCalls::launch_count).sum();
    let total: usize = steps.iter().map(DriverCalls::total).sum();
    println!("{steps:?}\n{launches} launches, {total} driver calls");
    assert!(launches <= 32_000 && total <= 112_000);
}
