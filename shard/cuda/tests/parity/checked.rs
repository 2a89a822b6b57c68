//! What is asked of a device before it gets work, and that tests ask every kernel something.

use crate::places::{folder, host};
use crate::{ceilings, commit, layers, proof};
use obelysk_cuda::host::{Host, UNOPTIMISED};
use obelysk_cuda::{CudaBackend, DeviceError, answers, compared, source};
use std::collections::BTreeSet;

/// Slips in kernels, and where they show.
const SLIPS: [(&str, &str, &str); 3] = [
    ("u32 low_mask, shift, high_mask", "u32 shift, low_mask, high_mask", "the layout of structs"),
    ("0xa54ff53au", "0xa54ff53bu", "a commitment"),
    ("rest = (rest - digit) >> 8;", "rest = rest >> 8;", "rounds of a sumcheck"),
];

#[test]
fn a_device_is_taken_if_it_computes_what_the_processor_does() {
    let Some(device) = host() else { return };
    let device = compared(device).map_err(|e| e.to_string()).unwrap();
    assert!(device.launched().contains("fold_packed"), "weights are folded by digits");
    for (right, wrong, shows) in SLIPS {
        assert!(source::text().contains(right), "{right}");
        let slipped = Host::of_text(folder(), &[UNOPTIMISED, &source::text().replace(right, wrong)].concat(), 0).unwrap();
        assert!(matches!(compared(slipped), Err(DeviceError::Differs { what, .. }) if what == shows), "{right}");
    }
    assert!(matches!(compared(device.within(1 << 12)), Err(DeviceError::Full { .. })));
}

#[test]
fn a_device_answers_until_it_is_gone() {
    let Some(device) = host() else { return };
    assert!(answers(&device) && answers(&device.within(0)) && !answers(&device.gone()));
}

/// Cards before sm_80 have no tensor cores for signed bytes: kernels that use them are compiled without.
#[test]
fn weights_are_folded_without_tensor_cores_too() {
    let Some(device) = host() else { return };
    let older = format!("#undef TENSOR_CORES\n#define TENSOR_CORES 0\n{}", source::text());
    let older = Host::of_text(folder(), &older, 3).unwrap();
    for device in [device, older] {
        let k = CudaBackend::new(device);
        proof::matrices(&k);
        assert!(k.device().launched().contains("fold_packed"));
    }
}

#[test]
fn every_kernel_is_launched_by_the_tests_of_its_twins() {
    let Some(device) = host() else { return };
    let k = CudaBackend::new(device);
    for check in [commit::words_and_trees, commit::masked, commit::int8_words, commit::combinations] {
        check(&k);
    }
    for check in [commit::extension_vectors, commit::nonces] {
        check(&k);
    }
    for check in [proof::layouts, proof::vectors, proof::products, proof::matrices, proof::forwards] {
        check(&k);
    }
    for check in [proof::lookups, proof::chips, proof::claims, ceilings::rates, layers::values, layers::encoders] {
        check(&k);
    }
    for check in [layers::spoken, layers::laid] {
        check(&k);
    }
    let generated = ["chip_base", "chip_ext"];
    let all: BTreeSet<&str> = source::kernels().keys().copied().chain(generated).collect();
    assert_eq!(k.device().launched(), all);
}
