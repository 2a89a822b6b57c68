//! Tests the self-test that a device must pass before it gets work, and checks that the parity
//! tests launch every kernel.

use crate::devices::{LINK_NEVER_FAILS, group, host, host_with_source};
use crate::{batches, ceilings, commit, layers, proof};
use obelysk_cuda::full_check::{all_kernels, check_group};
use obelysk_cuda::groups::form_group;
use obelysk_cuda::metered::Metered;
use obelysk_cuda::{CudaBackend, DeviceError, is_responsive, self_test, source};
use obelysk_test_gpu::host::Host;
use obelysk_test_support::sample;
use std::collections::BTreeSet;
use std::path::Path;

/// Bugs to inject into the kernels: original text, replacement, and the self-test check that must
/// detect the bug.
const MUTATIONS: [(&str, &str, &str); 4] = [
    (
        "u32 low_mask, shift, high_mask",
        "u32 shift, low_mask, high_mask",
        "the layout of structs",
    ),
    ("0xa54ff53au", "0xa54ff53bu", "a commitment"),
    ("0x6b73616du", "0x6b73616eu", "random masks"),
    (
        "rest = (rest - digit) >> 8;",
        "rest = rest >> 8;",
        "rounds of a sumcheck",
    ),
];

#[test]
#[ignore = "slow"]
fn self_test_accepts_a_device_only_if_it_matches_the_cpu() {
    let Some(device) = host() else { return };
    let device = self_test(device).map_err(|e| e.to_string()).unwrap();
    assert!(
        device.launched().contains("fold_packed"),
        "the self-test should launch the packed weight-folding kernel"
    );
    for (original, mutated, failing_check) in sample(2, MUTATIONS) {
        assert!(source::text().contains(original), "{original}");
        let faulty = host_with_source(
            &device.launched(),
            &source::text().replace(original, mutated),
            0,
        );
        assert!(
            matches!(self_test(faulty), Err(DeviceError::Differs { what, .. }) if what == failing_check),
            "{original}"
        );
    }
    assert!(matches!(
        self_test(device.with_budget(1 << 12)),
        Err(DeviceError::Full { .. })
    ));
}

#[test]
fn device_is_responsive_until_it_is_lost() {
    let Some(device) = host() else { return };
    assert!(
        is_responsive(&device)
            && is_responsive(&device.with_budget(0))
            && !is_responsive(&device.as_lost())
    );
}

fn count_kernels(path: &Path) -> usize {
    match std::fs::read_dir(path) {
        Ok(entries) => entries
            .map(|entry| count_kernels(&entry.unwrap().path()))
            .sum(),
        Err(_) => std::fs::read_to_string(path)
            .unwrap()
            .matches("__global__")
            .count(),
    }
}

/// The full check fails unless it launches all kernels that it knows by name. It would overlook
/// a new module, or a name that two modules share.
#[test]
fn full_check_knows_every_kernel_in_the_sources() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("kernels");
    assert_eq!(all_kernels().len(), count_kernels(&folder));
}

/// The CLI's tests run the full check of a single GPU.
#[test]
#[ignore = "slow"]
fn full_check_of_a_group_copies_splits_a_proof_and_generates() {
    let Some(host) = host() else { return };
    let devices = host.linked_devices(2, LINK_NEVER_FAILS).into_iter();
    let pair = form_group(devices.map(Metered::new).collect()).unwrap();
    let checks = check_group(&pair, &|_| ());
    assert!(
        checks.iter().all(|check| check.error.is_none()),
        "{checks:?}"
    );
    assert!(checks[1].kernels.contains("copy_runs"), "{checks:?}");
    assert_eq!(checks[3].name, "tensor-parallel generation");
    assert!(checks[3].kernels.contains("sum_head_squares"), "{checks:?}");
}

/// GPUs before sm_80 have no int8 tensor cores, so the kernels that use them are compiled with a
/// fallback.
#[test]
fn weights_are_folded_without_tensor_cores_too() {
    let Some(_) = host() else { return };
    let source_without_tensor_cores = format!(
        "#undef TENSOR_CORES\n#define TENSOR_CORES 0\n{}",
        source::text()
    );
    let folding_kernels = [
        "digits",
        "fold_packed",
        "fold_int8",
        "fold_ext",
        "sum_slabs",
        "dots_ext",
        "tensor_products",
        "multiply_tiles",
    ];
    let backend = CudaBackend::new(host_with_source(
        &folding_kernels.into(),
        &source_without_tensor_cores,
        3,
    ));
    proof::matrices(&backend);
    assert!(backend.device().launched().contains("fold_packed"));
}

#[test]
#[ignore = "slow"]
fn parity_tests_launch_every_kernel() {
    let Some(device) = host() else { return };
    let gpu_pair = group(&device, 2, LINK_NEVER_FAILS);
    let backend = CudaBackend::new(device);
    for check in [
        commit::words_and_trees,
        commit::masked,
        commit::int8_words,
        commit::combinations,
        crate::tiles::weight_symbols,
        crate::layer_groups::joint_trees,
        crate::layer_groups::neighbouring_symbols,
        crate::layer_groups::merged_witness,
    ] {
        check(&backend);
    }
    for check in [
        commit::extension_vectors,
        commit::nonces,
        crate::hashing::poseidon_blocks,
        crate::hashing::poseidon_nonces,
        crate::weights::registration_trees,
        proof::layouts,
        proof::vectors,
        proof::products,
        batches::vectors,
        batches::sums,
        crate::awkward_circuits::range_checks,
        crate::layer_groups::symbols_of_long_rows,
        batches::weights,
    ] {
        check(&backend);
    }
    for check in [
        proof::matrices,
        proof::forwards,
        crate::segments::hidden_weights,
        crate::segments::runs,
        crate::features::slices,
        crate::features::blocks_of_rows,
        crate::continued::pages,
        crate::hybrid::slots,
        ceilings::rates,
        layers::encoders,
    ] {
        check(&backend);
    }
    for check in [
        proof::lookups,
        proof::chips,
        proof::claims,
        crate::indices::kernels,
        layers::int16_layers,
        layers::compressed_upload,
    ] {
        check(&gpu_pair);
    }
    let mut all: BTreeSet<&str> = source::kernels().keys().copied().collect();
    all.extend(source::declarations(source::poseidon_text()).into_keys());
    assert_eq!(
        &backend.device().launched() | &gpu_pair.device().launched(),
        all
    );
    let sharded_kernels = [
        "gram_tables_base",
        "linear_tables_ext",
        "claim_vectors",
        "gkr_bind_ext",
    ];
    for launched in gpu_pair.devices().map(Host::launched) {
        assert!(
            sharded_kernels
                .iter()
                .all(|kernel| launched.contains(kernel)),
            "{launched:?}"
        );
    }
}
