//! Tests direct copies between GPUs: with the real NCCL library as far as this machine allows, and
//! in whole proofs with the stand-in for the driver and NCCL.
//!
//! With `REQUIRE_NCCL=1`, a missing library fails the test instead of skipping it.

use crate::circuits::default_decoder;
use crate::devices::available_or_skip;
use crate::layer_groups::GroupedJob;
use crate::stand_in::{child_command, on_stand_in, open, real_or_stand_in, runs_on};
use obelysk_cuda::gpu::libraries::Kind;
use obelysk_cuda::gpu::nccl::{Communicators, link, version};
use obelysk_cuda::gpu::{Gpu, probe};
use obelysk_cuda::{CudaBackend, Device as _, DeviceError, is_responsive};
use obelysk_protocol::transcript::Blake2s;
use obelysk_shard::hidden_state::hidden_len;
use obelysk_test_driver::{Counts, LinkFault, Setting, StandIn};
use obelysk_test_support::sample;

/// Copies that `link` makes to test two GPUs.
const TEST_COPIES: usize = 2;
/// Bytes of those copies.
const TEST_BYTES: usize = TEST_COPIES << 16;

/// Proves a decoder of one layer on a group of GPUs, and asserts that the proof equals the CPU's.
fn assert_matches_cpu(group: &CudaBackend<Gpu>) {
    GroupedJob::decoder(default_decoder(1), &[(3, 2)])
        .assert_matches_cpu::<Blake2s, _>(std::slice::from_ref(group));
}

fn open_linked(ordinals: [usize; 2]) -> [Gpu; 2] {
    let mut gpus = ordinals.map(|ordinal| open(ordinal).unwrap());
    link(&mut gpus).unwrap();
    gpus
}

/// Returns one backend that splits all that it can between two GPUs.
fn split_between([first, second]: [Gpu; 2]) -> CudaBackend<Gpu> {
    CudaBackend::new(first)
        .with_peers(&[CudaBackend::new(second)])
        .with_shard_threshold(0)
}

fn is_linked(group: &CudaBackend<Gpu>) -> bool {
    group.devices().any(|gpu| gpu.reaches(group.device()))
}

fn two_gpus() -> StandIn {
    StandIn::default().with(Setting::Gpus, 2)
}

fn assert_all_communicators_closed(counts: &Counts) {
    assert_eq!(
        counts.get("ncclCommAbort"),
        counts.get("ncclCommInitRankConfig")
    );
}

/// `version` also checks that the library has every function that is called.
#[test]
fn the_real_nccl_loads_and_refuses_missing_gpus() {
    let Some((major, minor)) = available_or_skip(version(), "REQUIRE_NCCL") else {
        return;
    };
    println!("NCCL {major}.{minor}");
    let missing = probe::gpus().unwrap_or(0);
    let opened = Communicators::open(&[missing, missing + 1]);
    assert!(matches!(opened, Err(DeviceError::Link(_))));
}

#[test]
#[ignore = "slow"]
fn a_split_proof_on_two_gpus_matches_the_cpu() {
    let Some(mut gpus) = real_or_stand_in::<2>() else {
        return;
    };
    if available_or_skip(version(), "REQUIRE_NCCL").is_some() {
        link(&mut gpus).unwrap();
    }
    let group = split_between(gpus);
    let was_linked = is_linked(&group);
    assert_matches_cpu(&group);
    assert_eq!(is_linked(&group), was_linked);
}

#[test]
#[ignore = "slow"]
fn layer_groups_send_their_states_through_nccl_and_nothing_else() {
    let job = GroupedJob::two_layers(&[1, 2, 1], false);
    // The ranks differ from the ordinals.
    let machine = StandIn::default()
        .with(Setting::Gpus, 3)
        .with(Setting::OccupiedGpu, 1);
    let counts = on_stand_in(&machine, || {
        assert!(matches!(open(1), Err(DeviceError::Occupied { .. })));
        job.assert_matches_cpu::<Blake2s, _>(&open_linked([2, 0]).map(CudaBackend::new));
    });
    let Some(counts) = counts else { return };
    let state_bytes = 4 * hidden_len(&job.registered.descriptor, &job.input);
    assert_eq!(
        counts.get("bytes between GPUs"),
        (TEST_BYTES + 2 * state_bytes) as u64
    );
    assert_all_communicators_closed(&counts);
}

#[test]
fn a_copy_can_exceed_the_staging_buffer() {
    on_stand_in(&two_gpus(), || {
        let gpus = open_linked([0, 1]);
        let sent = (0..251).collect::<Vec<u8>>().repeat(140_000);
        let [from, to] = gpus.each_ref().map(|gpu| gpu.allocate(sent.len()).unwrap());
        let mut received = vec![0; sent.len() - 8];
        gpus[0].upload(&from, 0, &sent).unwrap();
        gpus[0].synchronise().unwrap();
        let fetch = |offset| gpus[1].fetch(&to, (&gpus[0], &from), offset, sent.len() - 8);
        assert!(fetch(9).is_err());
        assert_eq!(fetch(8), Ok(true));
        gpus[1].download(&to, 0, &mut received).unwrap();
        assert!(received == sent[8..]);
    });
}

#[test]
fn an_old_nccl_copies_but_is_refused_for_sums() {
    let machine = two_gpus().with(Setting::Nccl, 22_605);
    if runs_on(&machine) {
        let gpus = open_linked([0, 1]);
        assert!(gpus[0].reaches(&gpus[1]));
        let Err(DeviceError::Link(message)) = Gpu::connect(&gpus.each_ref()) else {
            panic!("the version must be refused");
        };
        assert!(
            message.contains("2.27 or newer") && message.contains("--upgrade"),
            "{message}"
        );
    }
    let Some(mut command) = child_command(&machine) else {
        return;
    };
    // A newer NCCL would be preferred, so the child gets only the stand-in and the real NVRTC.
    let folder = machine.prepare(&mut command);
    let nvrtc = Kind::Compiler
        .loaded_path()
        .unwrap()
        .canonicalize()
        .unwrap();
    std::os::unix::fs::symlink(nvrtc, folder.path().join("libnvrtc.so")).unwrap();
    let output = command
        .env("OBELYSK_CUDA_PATH", folder.path())
        .output()
        .unwrap();
    assert!(
        String::from_utf8_lossy(&output.stdout).contains("1 passed"),
        "{output:?}"
    );
}

#[test]
#[ignore = "slow"]
fn a_faulty_link_is_refused_and_leaves_the_gpus_usable() {
    for fault in LinkFault::ALL {
        let counts = on_stand_in(&two_gpus().with(Setting::LinkFault, fault), || {
            let mut gpus = [0, 1].map(|ordinal| open(ordinal).unwrap());
            let Err(DeviceError::Link(message)) = link(&mut gpus) else {
                panic!("the fault must be found");
            };
            let cause = match fault {
                LinkFault::HungCreation => "connecting the GPUs did not finish",
                LinkFault::HungConnection => "starting a copy did not finish",
                LinkFault::HungCopy => "a copy did not finish",
                LinkFault::FailedCopy => "system error",
                LinkFault::CorruptedCopy => "corrupted",
            };
            assert!(
                message.contains(cause) && message.contains("NCCL_"),
                "{message}"
            );
            assert!(gpus.iter().all(is_responsive) && !gpus[0].reaches(&gpus[1]));
        });
        counts.iter().for_each(assert_all_communicators_closed);
    }
}

#[test]
#[ignore = "long: one of several faults of a stand-in GPU"]
fn a_link_that_breaks_later_is_closed_and_the_host_takes_over() {
    let breaking = |fault, copies| {
        two_gpus()
            .with(Setting::LinkFault, fault)
            .with(Setting::LinkFaultFromCopy, TEST_COPIES + copies)
    };
    for fault in sample(
        1,
        [
            LinkFault::HungConnection,
            LinkFault::HungCopy,
            LinkFault::FailedCopy,
        ],
    ) {
        on_stand_in(&breaking(fault, 0), || {
            let gpus = open_linked([0, 1]);
            let [from, to] = gpus.each_ref().map(|gpu| gpu.allocate(4).unwrap());
            gpus[0].upload(&from, 0, &[1; 4]).unwrap();
            gpus[0].synchronise().unwrap();
            assert_eq!(gpus[1].fetch(&to, (&gpus[0], &from), 0, 4), Ok(false));
            // The abandoned copy must not overwrite what comes through the host.
            let mut received = [0; 4];
            gpus[1].upload(&to, 0, &[2; 4]).unwrap();
            gpus[1].download(&to, 0, &mut received).unwrap();
            assert!(received == [2; 4] && !gpus[1].reaches(&gpus[0]));
        });
    }
    let counts = on_stand_in(&breaking(LinkFault::HungCopy, 50), || {
        let group = split_between(open_linked([0, 1]));
        assert_matches_cpu(&group);
        assert!(!is_linked(&group), "the link should fail during the proof");
    });
    counts.iter().for_each(assert_all_communicators_closed);
}
