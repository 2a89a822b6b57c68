//! Tests generation's queue beside the prover's on the stand-in driver: their independence, graphs,
//! the prover's yielding and their common memory pool.

use crate::stand_in::{on_stand_in, open, real_or_stand_in};
use crate::streams::{INCREMENT_SHAPE, WARP_BYTES, compile_increment, increment, zeros};
use obelysk_cuda::Device as _;
use obelysk_cuda::device::{Arg, Call};
use obelysk_cuda::generation::GenerationGpu;
use obelysk_cuda::gpu::turns::QUEUED_OPERATIONS;
use obelysk_cuda::gpu::{Gpu, GpuMemory};
use obelysk_shard::kernels::InFlight;
use obelysk_test_driver::{Setting, StandIn};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

pub fn priority_queue(gpu: &Gpu) -> Gpu {
    gpu.priority_queue().unwrap().unwrap()
}

pub fn increment_call(gpu: &Gpu, words: &GpuMemory) -> Call {
    Call::Launch {
        kernel: "increment",
        shape: INCREMENT_SHAPE,
        args: vec![Arg::Address(gpu.address(words))],
    }
}

pub fn word_at(gpu: &Gpu, words: &GpuMemory, offset: usize) -> u32 {
    let mut word = [0; 4];
    gpu.download(words, offset, &mut word).unwrap();
    u32::from_le_bytes(word)
}

#[test]
fn generation_does_not_wait_for_the_provers_queue() {
    let counts = on_stand_in(&StandIn::default().with(Setting::HungLaunch, 0), || {
        let prover = open(0).unwrap();
        let generation = priority_queue(&prover);
        let module = compile_increment(&prover);
        increment(&prover, &module, &zeros(&prover, WARP_BYTES)).unwrap();
        // This upload goes through pinned buffers.
        let words = zeros(&generation, 1 << 20);
        increment(&generation, &module, &words).unwrap();
        assert_eq!(word_at(&generation, &words, 0), 1);
        assert_eq!(prover.used(), 1 << 20);
        assert!(prover.synchronise().is_err() && generation.synchronise().is_err());
    });
    assert!(counts.is_none_or(|counts| counts.get("launches at high priority") == 1));
}

#[test]
fn a_graph_is_captured_and_replayed_while_the_prover_works_on_a_gpu() {
    let Some([prover]) = real_or_stand_in() else {
        return;
    };
    const ROUNDS: u32 = 20;
    let generation = priority_queue(&prover);
    let module = compile_increment(&prover);
    let words = zeros(&generation, WARP_BYTES);
    let calls = vec![increment_call(&generation, &words); 3];
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for _ in 0..ROUNDS {
                let own_module = compile_increment(&prover);
                let own = zeros(&prover, WARP_BYTES);
                increment(&prover, &own_module, &own).unwrap();
                assert_eq!(word_at(&prover, &own, 0), 1);
            }
        });
        for round in 0..ROUNDS {
            // SAFETY: the arguments match the kernel, and the words and module outlive the graph.
            let graph = unsafe { generation.capture(&module, &calls, None) };
            let graph = graph.unwrap().unwrap();
            assert_eq!(word_at(&generation, &words, 0), 6 * round);
            // SAFETY: as above.
            unsafe { graph.launch().and(graph.launch()) }.unwrap();
        }
    });
}

#[test]
fn the_prover_keeps_a_short_queue_only_while_generation_is_active() {
    // The first launch never ends, so the prover fails at the first one that has to wait.
    for is_generating in [false, true] {
        let machine = StandIn::default()
            .with(Setting::HungLaunch, 0)
            .with(Setting::Name, is_generating);
        on_stand_in(&machine, || {
            let prover = Arc::new(open(0).unwrap());
            let module = compile_increment(&prover);
            let words = zeros(&prover, WARP_BYTES);
            let launches = AtomicUsize::new(0);
            let launch = |_: usize| {
                let is_queued = increment(&prover, &module, &words).is_ok();
                launches.fetch_add(is_queued.into(), Ordering::Relaxed);
            };
            let queued = || {
                prover.run_in_flight(InFlight {
                    count: 100,
                    threads: 4,
                    task: &launch,
                });
                launches.load(Ordering::Relaxed)
            };
            let gpu = GenerationGpu::new(prover.clone());
            gpu.synchronise().unwrap();
            if is_generating {
                assert_eq!(gpu.in_turn(queued), QUEUED_OPERATIONS);
            } else {
                assert_eq!(queued(), 100);
            }
        });
    }
}

#[test]
fn a_full_pool_waits_for_the_frees_of_both_queues() {
    let machine = StandIn::default().with(Setting::PoolRefusesFromLaunch, 0);
    let counts = on_stand_in(&machine, || {
        let prover = open(0).unwrap();
        let queues = [&prover, &priority_queue(&prover)];
        for freeing in queues {
            for allocating in queues {
                drop(freeing.allocate(4096).unwrap());
                drop(allocating.allocate(4096).unwrap());
                allocating.synchronise().unwrap();
            }
        }
    });
    assert!(counts.is_none_or(|counts| counts.get("cuMemPoolTrimTo") == 4));
}
