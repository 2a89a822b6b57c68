//! Checks that a count-only device, on which `driver_calls` checks the budgets of large layers,
//! counts the same operations as the full emulator.

use crate::circuits::{default_decoder, default_input, with_long_rows};
use crate::devices::host;
use crate::end_to_end::{TOY_SECURITY, prove_and_verify};
use obelysk_cuda::estimate::SampleGroup;
use obelysk_cuda::groups::form_group;
use obelysk_cuda::{CudaBackend, Device as _};
use obelysk_model::random_model::{RandomModel, Shape};
use obelysk_model::toy::{self, Int16Toy};
use obelysk_model::{IntegerModel, WeightSource, preset};
use obelysk_protocol::circuit::{PublicInput, Sequence};
use obelysk_protocol::transcript::{Blake2s, Digest};
use obelysk_protocol::verifier::mode::Mode;
use obelysk_protocol::verifier::registered::{Registered, SecurityParams};
use obelysk_shard::job::LoadedModel;
use obelysk_shard::kernels::simd::Simd;
use obelysk_shard::registration::{Codewords, register};
use obelysk_test_gpu::counts::{CountedProof, SegmentCounts, count_groups, prove_counted};
use obelysk_test_gpu::estimate::write_blank_tree;
use obelysk_test_gpu::host::{Counts, Host};

/// Registers and proves the model on the device. Returns the proof and each segment's counts.
pub fn prove_and_count(
    device: Host,
    model: IntegerModel,
    input: &PublicInput,
    security: SecurityParams,
) -> (Vec<u8>, Vec<SegmentCounts>) {
    let dir = tempfile::tempdir().unwrap();
    let backend = CudaBackend::new(device);
    let registered = register::<Blake2s, _>(
        &CudaBackend::new(backend.device().with_thread_order(0)),
        &model,
        security,
        [7; 32],
        dir.path(),
        &|_| (),
    );
    let counted = prove_counted(
        &backend,
        &LoadedModel::new(registered.unwrap(), model, dir.path().to_owned()),
        input,
    )
    .unwrap();
    (counted.proof.write(), counted.segments)
}

/// Counts the proof of 1,024 tokens for a model with one layer of Llama 3 8B, which is segment 1 and
/// has a group of its own. The devices split every segment.
pub fn count_llama_layer(devices: Vec<Host>) -> CountedProof<()> {
    let shape = Shape {
        layers: 1,
        ..Shape::from(&preset::named("llama3-8b").unwrap())
    };
    let build = |shape: &Shape| Ok(RandomModel::int16(shape, 1).with_context(1025));
    let sample = SampleGroup::new(&shape, 64, &build).unwrap();
    let descriptor = sample.descriptor();
    let blank = Registered {
        descriptor: descriptor.clone(),
        roots: vec![Some(Digest::default()); 3],
        segment_digests: Vec::new(),
        tables: None,
        security: SecurityParams::standard(descriptor.blowup_log()),
        manifest: [7; 32],
        epoch: None,
    };
    let registered = blank.with_blank_groups(sample.groups()).unwrap();
    let dir = tempfile::tempdir().unwrap();
    for group in 0..sample.groups().count() {
        write_blank_tree(&registered, group, dir.path()).unwrap();
    }
    // On a count-only device the head always predicts token 0.
    let input = PublicInput {
        ids: (0..1025).map(|i| i % 64).collect(),
        sequences: vec![Sequence::greedy(1024, 1)],
        output: Vec::new(),
    };
    let model = LoadedModel::new(registered, sample, dir.path().to_owned());
    count_groups(&form_group(devices).unwrap(), &model, &input).unwrap()
}

/// Uses a memory budget too small for the values of all segments, so some values are recomputed
/// while their Merkle trees are retained.
#[test]
#[ignore = "long: interprets a large proof"]
fn count_only_device_matches_the_full_emulator() {
    let Some(host) = host() else { return };
    let model = default_decoder(3);
    let input = default_input(&model);
    let count_on = |device: Host| prove_and_count(device, model.clone(), &input, TOY_SECURITY);
    let unlimited = count_on(Host::counting()).1;
    let budget = 13 * (unlimited[1].counts.committed_bytes >> model.descriptor.blowup_log());
    let (proof, computed) = count_on(host.with_budget(budget));
    let (_, count_only) = count_on(Host::counting().with_budget(budget));
    assert!(
        proof
            == prove_and_verify::<Blake2s, _>(
                &Simd::default(),
                &model,
                &input,
                TOY_SECURITY,
                Mode::Forked,
                Codewords::Recomputed
            )
    );
    // Recomputing downloads only a few more bytes, so compare two runs with the same challenges.
    assert!(
        count_only[3].counts.downloaded_bytes > unlimited[3].counts.downloaded_bytes
            && computed[3].encoded_twice_bytes > 0
    );
    for (computed, count_only) in computed.iter().zip(&count_only) {
        let calls = |c: Counts| {
            (
                c.launches,
                c.waits,
                c.uploads,
                c.encoded_bytes,
                c.committed_bytes,
            )
        };
        assert_eq!(calls(computed.counts), calls(count_only.counts));
        // Different challenges open different Merkle paths, so the byte counts differ slightly.
        assert!(
            computed
                .counts
                .copied_bytes()
                .abs_diff(count_only.counts.copied_bytes())
                < computed.counts.copied_bytes() / 50
        );
        assert_eq!(computed.committed_twice_bytes, 0);
    }
}

#[test]
fn each_pass_of_a_long_text_is_counted_and_uploads_no_scores() {
    let shape = Int16Toy {
        layers: 1,
        positions: 5000,
        ..Int16Toy::default()
    };
    let input = PublicInput {
        ids: vec![0; 4098],
        sequences: vec![Sequence::greedy(4097, 1)],
        output: Vec::new(),
    };
    let model = with_long_rows(toy::int16(&shape));
    let (_, segments) = prove_and_count(Host::counting(), model, &input, TOY_SECURITY);
    assert_eq!(segments.len(), 4);
    for SegmentCounts { counts, .. } in &segments[1..3] {
        assert!(
            20 * counts.copied_bytes() < counts.committed_bytes,
            "{counts:?}"
        );
    }
}

#[test]
fn duplicate_uploads_are_counted_and_only_large_uploads_block() {
    let device = Host::counting();
    let memory = device.allocate(1 << 20).unwrap();
    for (byte, len) in [(1, 5000), (2, 5000), (1, 5000), (1, 1 << 20)] {
        device.upload(&memory, 0, &vec![byte; len]).unwrap();
    }
    device.download(&memory, 0, &mut [0; 16]).unwrap();
    let counts = device.take_counts();
    assert_eq!(
        (
            counts.waits,
            counts.uploaded_twice_bytes,
            counts.copied_bytes()
        ),
        (2, 5000, 15_016 + (1 << 20))
    );
}
