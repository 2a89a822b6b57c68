//! Checks that proofs and links of hidden weights are computed on the device, and equal the CPU's
//! byte for byte.

use crate::circuits::input_with_lengths;
use crate::devices::{gpu, host};
use crate::end_to_end::TOY_SECURITY;
use crate::segments::ALL_HIDDEN;
use obelysk_cuda::{CudaBackend, Device};
use obelysk_model::IntegerModel;
use obelysk_model::toy::{self, Int16Toy};
use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::masks::Key;
use obelysk_protocol::transcript::{Blake2s, Digest};
use obelysk_protocol::verifier::groups::Groups;
use obelysk_protocol::verifier::registered::{Registered, SecurityParams};
use obelysk_protocol::verifier::text::TextOpening;
use obelysk_shard::hiding::{self, HidingProver, ProofKeys, SharedKeys};
use obelysk_shard::job::{Backend, JobError};
use obelysk_shard::kernels::simd::Simd;
use obelysk_test_gpu::host::Host;
use tempfile::TempDir;

/// A toy model with hidden weights and biases, registered in two groups on the CPU.
pub struct HiddenModel {
    pub model: IntegerModel,
    registered: Registered,
    dir: TempDir,
    secret: Key,
}

impl HiddenModel {
    /// Registers the model with rows of `2^row_log` cells, which limits the number of pads.
    pub fn new(secret: u8, row_log: u8) -> Self {
        Self::with_security(secret, row_log, TOY_SECURITY)
    }

    fn with_security(secret: u8, row_log: u8, security: SecurityParams) -> Self {
        let mut model = toy::int16(&Int16Toy {
            layers: 1,
            hidden_weights: true,
            biases: true,
            ..Int16Toy::default()
        });
        if let Descriptor::Int16(descriptor) = &mut model.descriptor {
            descriptor.row_log = row_log;
        }
        let blank = Registered {
            descriptor: model.descriptor.clone(),
            roots: vec![Some(Digest::default()); 3],
            segment_digests: Vec::new(),
            tables: None,
            security,
            manifest: [7; 32],
            epoch: Some([secret; 16]),
        };
        let groups = Groups::from_sizes([2, 1]).unwrap();
        let mut hidden = Self {
            registered: blank.with_blank_groups(&groups).unwrap(),
            model,
            dir: tempfile::tempdir().unwrap(),
            secret: Key::new([secret; 32]),
        };
        let committed =
            hiding::commit_weights::<Blake2s, _>(&hidden.prover(&Simd::default()), &|_| ());
        hidden.registered = committed.unwrap();
        hidden
    }

    pub fn prover<'a, B: Backend>(&'a self, backend: &'a B) -> HidingProver<'a, B> {
        HidingProver {
            backend,
            registered: &self.registered,
            model: &self.model,
            dir: self.dir.path(),
            secret: &self.secret,
        }
    }

    /// Hides all tokens of the input, and returns the keys of a permit to prove it.
    pub fn permit(&self, input: &mut PublicInput) -> ProofKeys {
        let text = Some(TextOpening::take(input, ALL_HIDDEN, Key::new([3; 32])));
        ProofKeys::from_permit(
            &self.secret,
            SharedKeys {
                key: Key::new([2; 32]),
                text,
            },
        )
    }
}

/// Asserts that the device computed all columns, and got none from the CPU.
pub fn assert_no_cpu_columns(device: &Host) {
    // The CPU's columns would arrive compressed, and this kernel would expand them.
    assert!(
        !device.launched().contains("widen_cells"),
        "the CPU computed a witness"
    );
}

/// Compares a proof of hidden text with the CPU's, including its random masking symbols.
fn assert_proof_matches_cpu<D: Device>(backend: &CudaBackend<D>) {
    let hidden = HiddenModel::new(1, 14);
    let mut input = input_with_lengths(&hidden.model, &[(2, 2)]);
    let keys = hidden.permit(&mut input);
    let simd = Simd::default();
    let expected = hidden
        .prover(&simd)
        .prove_with_keys::<Blake2s>(&input, &keys, &|_, _, _| ());
    let actual = hidden
        .prover(backend)
        .prove_with_keys::<Blake2s>(&input, &keys, &|_, _, _| ());
    assert!(actual.unwrap().0.write() == expected.unwrap().0.write());
}

#[test]
#[ignore = "long: the same proof always runs on the emulator"]
fn proof_of_hidden_text_on_a_gpu_matches_the_cpu() {
    if let Some(gpu) = gpu() {
        assert_proof_matches_cpu(&CudaBackend::new(gpu));
    }
}

#[test]
#[ignore = "slow"]
fn proof_of_hidden_text_is_computed_on_the_device() {
    let Some(host) = host() else { return };
    let backend = CudaBackend::new(host.with_thread_order(3));
    assert_proof_matches_cpu(&backend);
    assert_no_cpu_columns(backend.device());
    let launched = backend.device().launched();
    assert!(
        ["add_biases", "position_columns", "key_symbols"]
            .iter()
            .all(|kernel| launched.contains(kernel))
    );
}

#[test]
fn forward_items_of_hidden_weights_run_on_the_device_and_redact_errors() {
    let Some(host) = host() else { return };
    let hidden = HiddenModel::new(1, 8);
    let mut input = input_with_lengths(&hidden.model, &[(2, 1)]);
    input.ids[2] = (input.ids[2] + 1) % hidden.model.descriptor.vocab();
    let keys = hidden.permit(&mut input);
    let backend = CudaBackend::new(host);
    let simd = Simd::default();
    let prover = hidden.prover(&backend);
    let mut state = Vec::new();
    for segment in 0..2 {
        let expected = hidden
            .prover(&simd)
            .forward_with_keys(&input, segment, &state, &keys);
        state = prover
            .forward_with_keys(&input, segment, &state, &keys)
            .unwrap();
        assert_eq!(state, expected.unwrap());
    }
    assert!(backend.device().launched().contains("add_biases"));
    for error in [
        prover.forward_with_keys(&input, 2, &state, &keys).err(),
        prover
            .commit_with_keys::<Blake2s>(&input, 2, &state, &keys)
            .err(),
    ] {
        assert!(matches!(error, Some(JobError::Redacted(reason)) if reason.contains("completion")));
    }
}

#[test]
fn link_on_the_device_matches_the_cpu() {
    let Some(host) = host() else { return };
    let [old, new] = [1, 2].map(|secret| {
        // A link is verified before it is returned, which needs real security parameters.
        HiddenModel::with_security(secret, 12, SecurityParams::with_tails(2))
    });
    let backend = CudaBackend::new(host.with_thread_order(3));
    let simd = Simd::default();
    let expected = hiding::link::<Blake2s, _>(&old.prover(&simd), &new.prover(&simd)).unwrap();
    assert!(
        hiding::link::<Blake2s, _>(&old.prover(&backend), &new.prover(&backend)).unwrap()
            == expected
    );
    assert!(backend.device().launched().contains("key_symbols"));
}
