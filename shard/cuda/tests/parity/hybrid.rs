//! Tests that a device computes the witness of a hybrid, and proves it with the CPU's bytes.

use crate::circuits::input_with_lengths;
use crate::continued::assert_links_match;
use crate::devices::{LINK_NEVER_FAILS, group, host};
use crate::features::{assert_layers_match, model_with};
use crate::hidden::assert_no_cpu_columns;
use crate::layer_groups::{GroupedJob, commit_merged, prove_links, set_code};
use obelysk_cuda::budget::ModelMemory;
use obelysk_cuda::{CudaBackend, Device};
use obelysk_model::IntegerModel;
use obelysk_model::toy::{self, Int16Toy};
use obelysk_protocol::circuit::descriptor::HeadOrder;
use obelysk_protocol::circuit::{self, LayerForm, exp_tables};
use obelysk_protocol::field::M31;
use obelysk_protocol::transcript::Blake2s;
use obelysk_protocol::verifier::groups::Groups;
use obelysk_shard::kernels::simd::Simd;

/// Registers the first `layers` slices of a hybrid, with the head in a group of its own.
fn job(layers: usize, lengths: &[(u32, u32)]) -> GroupedJob {
    let mut model = toy::hybrid(&Int16Toy {
        layers,
        ..Int16Toy::default()
    });
    set_code(&mut model.descriptor, 12, 1);
    let input = input_with_lengths(&model, lengths);
    GroupedJob::new::<Blake2s>(model, input, &[layers + 1, 1])
}

/// Returns a delta slice whose heads form several sets, and then gated attention.
fn two_slices(key_heads: u32, value_heads: u32, head_dim: u32) -> IntegerModel {
    let shape = Int16Toy::default();
    let rule = toy::delta_rule(HeadOrder {
        heads: value_heads,
        kv_heads: key_heads,
        head_dim,
    });
    let [delta, _, attention, _] = toy::hybrid_features(&shape, rule);
    model_with(shape, &[delta, attention])
}

/// Texts of one row, of a short chunk, and of sequences that have a state and are not in place.
pub fn slices<D: Device>(backend: &CudaBackend<D>) {
    let model = two_slices(2, 4, 8);
    for lengths in [&[(1, 1)][..], &[(3, 2)], &[(2, 1), (65, 2)]] {
        assert_layers_match(backend, &model, lengths);
    }
    assert_layers_match(backend, &two_slices(3, 6, 16), &[(5, 1), (2, 1)]);
}

/// The links start with no state and cut twice, hand a slot on, and start from the earlier slot.
pub fn slots<D: Device>(backend: &CudaBackend<D>) {
    let model = two_slices(1, 2, 8);
    assert_links_match(
        backend,
        &model,
        80,
        &[0..130, 128..133, 64..85],
        LayerForm::Plain,
    );
}

#[test]
#[ignore = "slow"]
fn a_span_of_slices_is_computed_on_the_device() {
    let Some(host) = host() else { return };
    let job = job(2, &[(3, 2)]);
    let backend = CudaBackend::new(host);
    assert!(commit_merged(&backend, &job) == commit_merged(&Simd::default(), &job));
    assert_no_cpu_columns(backend.device());
}

#[test]
fn the_memory_plan_counts_the_cells_of_a_delta_slice() {
    let model = toy::hybrid(&Int16Toy::default());
    let input = input_with_lengths(&model, &[(250, 2)]);
    let groups = Groups::from_sizes([1, 1, 1, 1]).unwrap();
    let memory = ModelMemory::for_input(&model.descriptor, &groups, &input).unwrap();
    let cells = |segment| {
        let circuit = circuit::build(&model.descriptor, &exp_tables(), &input, segment);
        circuit.unwrap().stack().1
    };
    let [delta, block] = [1, 2].map(|group| memory.groups()[group].min_bytes());
    assert!(delta >= block + size_of::<M31>() * (cells(1) - cells(2)));
}

/// The second sequence has a state, and its rows are not in place.
#[test]
#[ignore = "slow"]
fn proof_matches_the_cpu() {
    let Some(host) = host() else { return };
    job(3, &[(2, 1), (65, 2)]).assert_matches_cpu::<Blake2s, _>(&[CudaBackend::new(host)]);
}

#[test]
#[ignore = "long: interprets a second proof with the delta rule's tables"]
fn proof_that_is_split_over_devices_matches_the_cpu() {
    let Some(host) = host() else { return };
    let backends = [group(&host, 3, LINK_NEVER_FAILS)];
    job(2, &[(2, 1), (65, 2)]).assert_matches_cpu::<Blake2s, _>(&backends);
}

/// The link's checkpoint has a state at row 64, which relations tie to its rows.
#[test]
#[ignore = "slow"]
fn link_matches_the_cpu() {
    let Some(host) = host() else { return };
    let job = job(1, &[(74, 2)]);
    let links = &[0..64, 64..75];
    assert!(
        prove_links(&CudaBackend::new(host), &job, links)
            == prove_links(&Simd::default(), &job, links)
    );
}
