//! Tests generation's links between GPUs on the stand-in driver: all-reduces over NCCL, and the
//! driver's copies.

use crate::layer_groups::GroupedJob;
use crate::priority::{increment_call, priority_queue, word_at};
use crate::stand_in::{on_stand_in, open};
use crate::streams::{WARP_BYTES, compile_increment, increment, zeros};
use obelysk_cuda::device::{Call, Collective, Location, Rank};
use obelysk_cuda::generation::{GenerationGpu, Generator, GpuSet, Parallelism};
use obelysk_cuda::gpu::{Gpu, nccl};
use obelysk_cuda::{CudaBackend, Device as _, DeviceError};
use obelysk_model::infer::BatchGenerator;
use obelysk_model::infer::int16::accelerator::Offload;
use obelysk_model::toy::{self, Int16Toy};
use obelysk_protocol::circuit::segment_count;
use obelysk_protocol::transcript::Blake2s;
use obelysk_test_driver::{LinkFault, Setting, StandIn};
use std::sync::Arc;

/// A size beyond one exchange buffer.
const LONG_BYTES: usize = (32 << 20) + 256;

fn machine(gpus: usize) -> StandIn {
    StandIn::default().with(Setting::Gpus, gpus)
}

#[test]
fn sums_wrap_and_keep_their_place_among_kernels_with_and_without_a_graph() {
    let counts = on_stand_in(&machine(2), || {
        let gpus = [1, 0].map(|ordinal| priority_queue(&open(ordinal).unwrap()));
        let modules = gpus.each_ref().map(compile_increment);
        let collective: Arc<dyn Collective> = Gpu::connect(&gpus.each_ref()).unwrap().into();
        let run = |rank: usize| {
            let gpu = &gpus[rank];
            let words = gpu.allocate(LONG_BYTES).unwrap();
            gpu.upload(&words, 0, &vec![0x80; LONG_BYTES]).unwrap();
            let address = gpu.address(&words);
            increment(gpu, &modules[rank], &words).unwrap();
            // SAFETY: the words are this rank's, and outlive the graph.
            unsafe { collective.all_reduce(rank, address, LONG_BYTES / 4) }.unwrap();
            assert_eq!(word_at(gpu, &words, 0), 0x0101_0102);
            assert_eq!(word_at(gpu, &words, LONG_BYTES - 4), 0x0101_0100);

            let sum = Call::AllReduce { address, count: 1 };
            let calls = [sum, increment_call(gpu, &words)];
            let member = Rank::new(collective.clone(), rank);
            // SAFETY: as above.
            let graph = unsafe { gpu.capture(&modules[rank], &calls, Some(&member)) };
            let graph = graph.unwrap().unwrap();
            // SAFETY: as above.
            unsafe { graph.launch().and(graph.launch()) }.unwrap();
            assert_eq!(word_at(gpu, &words, 0), 0x0404_040b);
        };
        std::thread::scope(|scope| {
            scope.spawn(|| run(1));
            run(0);
        });
    });
    assert!(counts.is_none_or(|counts| counts.get("bytes all-reduced") == LONG_BYTES as u64 + 8));
}

fn generation_gpus(count: usize) -> Vec<GenerationGpu> {
    let share = |ordinal| GenerationGpu::new(Arc::new(open(ordinal).unwrap()));
    (0..count).map(share).collect()
}

#[test]
#[ignore = "slow"]
fn connecting_measures_the_link_even_if_graphs_are_refused() {
    let slow = machine(3)
        .with(Setting::LinkLatencyUs, 40)
        .with(Setting::LinkGbPerSecond, 10);
    for is_refused in [false, true] {
        let counts = on_stand_in(&slow.with(Setting::RefusedGraphs, is_refused), || {
            // The stand-in's events have a simulated clock.
            let speed = GpuSet::connect(&generation_gpus(3)).unwrap().speed();
            assert!(
                (speed.latency_seconds() / 40e-6 - 1.0).abs() < 0.05,
                "{speed:?}"
            );
            assert!(
                (speed.bytes_per_second() / 10e9 - 1.0).abs() < 0.05,
                "{speed:?}"
            );
        });
        let Some(counts) = counts else { continue };
        assert_eq!(counts.get("cuGraphLaunch") == 0, is_refused);
        assert_eq!(counts.get("ncclCommAbort"), 3);
    }
}

#[test]
#[ignore = "long: one of several faults of a stand-in GPU"]
fn a_faulty_link_is_closed_for_good_and_leaves_the_gpus_usable() {
    let faulty = |fault| machine(2).with(Setting::LinkFault, fault);
    // The first sum of a graph follows the test sum, one to warm up, and 16 plain ones.
    let in_graph = [LinkFault::HungCopy, LinkFault::FailedCopy]
        .map(|fault| faulty(fault).with(Setting::LinkFaultFromCopy, 18));
    for machine in LinkFault::ALL.map(faulty).iter().chain(&in_graph) {
        let counts = on_stand_in(machine, || {
            let gpus = generation_gpus(2);
            for _ in 0..2 {
                assert!(matches!(GpuSet::connect(&gpus), Err(DeviceError::Link(_))));
            }
            assert!(gpus.iter().all(|gpu| gpu.synchronise().is_ok()));
        });
        let Some(counts) = counts else { continue };
        assert_eq!(counts.get("ncclCommInitRankConfig"), 2);
        assert_eq!(counts.get("ncclCommAbort"), 2);
    }
}

#[test]
#[ignore = "long: a slow variant of generating on GPUs"]
fn two_models_generate_on_gpus_that_prove_over_a_link_of_their_own() {
    const TOKENS: usize = 6;
    on_stand_in(&machine(2), || {
        let mut devices = [0, 1].map(|ordinal| open(ordinal).unwrap());
        nccl::link(&mut devices).unwrap();
        let backends = devices.map(CudaBackend::new);
        let gpus = backends.iter().flat_map(CudaBackend::generation_gpus);
        let gpus: Vec<_> = gpus.map(GenerationGpu::without_check).collect();
        let model = toy::int16(&Int16Toy::default());
        let tokens = |offload| {
            let mut batch = BatchGenerator::with_offload(&model.descriptor, offload).unwrap();
            batch.join(&[1, 2]).unwrap();
            let steps = (0..TOKENS).flat_map(|_| batch.try_step(&model.weights).unwrap());
            steps.map(|token| token.id).collect::<Vec<_>>()
        };
        let generators = [Parallelism::Tensor, Parallelism::Pipeline].map(|parallelism| {
            let segments = 0..segment_count(&model.descriptor);
            let descriptor = toy::int16_of(&model);
            let generator =
                Generator::with_parallelism(&gpus, descriptor, segments, Some(parallelism));
            Arc::new(generator.unwrap())
        });
        let expected = tokens(None);
        let job = GroupedJob::two_layers(&[1, 2, 1], false);
        std::thread::scope(|scope| {
            let proof = scope.spawn(|| job.assert_matches_cpu::<Blake2s, _>(&backends));
            // The pauses spread the answers over the proof, and their number bounds the test.
            for _ in 0..10 {
                std::thread::scope(|scope| {
                    for generator in &generators {
                        let offload = Some(Offload::required(generator.clone()));
                        scope.spawn(|| assert_eq!(tokens(offload), expected));
                    }
                });
                if proof.is_finished() {
                    break;
                }
                std::thread::sleep(std::time::Duration::from_millis(300));
            }
        });
        assert_eq!(generators[0].placement().parallelism(), Parallelism::Tensor);
        assert!(backends[0].device().reaches(backends[1].device()));
    });
}

#[test]
#[ignore = "slow"]
fn the_driver_copies_between_gpus_only_over_nvlink_that_delivers() {
    for (has_nvlink, loses_copies) in [(false, false), (true, false), (true, true)] {
        let machine = machine(2)
            .with(Setting::PeerAccess, has_nvlink)
            .with(Setting::LostCopies, loses_copies);
        let counts = on_stand_in(&machine, || {
            let provers = [0, 1].map(|ordinal| open(ordinal).unwrap());
            let source = priority_queue(&provers[1]);
            let sent = (0..251).collect::<Vec<u8>>().repeat(LONG_BYTES / 251 + 1);
            let from = source.allocate(sent.len()).unwrap();
            source.upload(&from, 0, &sent).unwrap();
            source.synchronise().unwrap();
            for (gpu, bytes) in [(0, WARP_BYTES), (0, LONG_BYTES), (1, 2 << 20)] {
                let is_copied = gpu == 1 || (has_nvlink && !loses_copies);
                let gpu = &provers[gpu];
                // The copy must follow this upload, which is still queued.
                let to = zeros(gpu, bytes + 4);
                let copy =
                    |offset| gpu.copy_from(&to, offset, Location::new(&source, &from, 8), bytes);
                assert!(copy(5).is_err());
                assert_eq!([copy(4), copy(4)], [Ok(is_copied), Ok(is_copied)]);
                let mut received = vec![0; bytes];
                gpu.download(&to, 4, &mut received).unwrap();
                assert_eq!(received == sent[8..8 + bytes], is_copied, "{bytes} bytes");
            }
        });
        let Some(counts) = counts else { continue };
        assert_eq!(counts.get("cuCtxEnablePeerAccess") > 0, has_nvlink);
        assert_eq!(counts.get("lost copies") > 0, loses_copies);
        assert_eq!(counts.get("ncclCommInitRankConfig"), 0);
    }
}
