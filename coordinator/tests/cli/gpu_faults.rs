//! Tests `prove` and `node doctor` on pretended machines whose GPUs are unusable, or fail during a
//! proof. Each must give a cause and a remedy, and no proof but the CPU's.

use crate::stand_in::stand_in;
use crate::toy::{RunOutput, TestHome};
use obelysk_cuda::gpu::probe;
use obelysk_model::toy;
use obelysk_test_driver::{LinkFault, Setting, StandIn};
use obelysk_test_support::sample;

const INPUT: [&str; 2] = ["--ids", "1,2"];
const PROOF_FILE: &str = "p.obk";
const FALLBACK_NOTE: &str = "proving on the CPU";

/// Returns a home folder with a toy encoder whose proofs are cheap on the stand-in.
fn home_with_cheap_toy(layers: usize) -> TestHome {
    let home = TestHome::empty();
    home.register_shaped_toy(
        "toy",
        5,
        toy::Shape {
            layers,
            ..toy::SMALL
        },
    );
    home.reduce_grinding("toy");
    home
}

fn prove_args<'a>(more: &[&'a str]) -> Vec<&'a str> {
    [
        &["prove", "--model", "toy", "--out", PROOF_FILE],
        &INPUT[..],
        more,
    ]
    .concat()
}

#[track_caller]
fn assert_mentions(text: &str, phrases: &[&str]) {
    for phrase in phrases {
        assert!(text.contains(phrase), "`{phrase}` is missing in: {text}");
    }
}

/// Asserts that the proof was written and has these bytes, and removes it.
#[track_caller]
fn assert_proof_is(home: &TestHome, expected: &[u8]) {
    assert!(home.read(PROOF_FILE) == expected);
    std::fs::remove_file(home.path(PROOF_FILE)).expect("removed");
}

#[test]
fn an_unusable_machine_is_refused_by_prove_and_by_the_doctor() {
    let Some(healthy) = stand_in() else { return };
    let home = TestHome::with_toy();
    let cuda_13 = healthy.with(Setting::Nvrtc, 13_000);
    let cases: [(StandIn, &[&str]); 7] = [
        (
            healthy.with(Setting::Driver, 11_080),
            &["only CUDA 11.8", "update it"],
        ),
        (
            healthy.with(Setting::Gpus, 0),
            &[
                "no device cuda:0",
                "CUDA_VISIBLE_DEVICES",
                "use --device cpu",
            ],
        ),
        (
            healthy.with(Setting::OccupiedGpu, 0),
            &["1 MiB free", "stop other processes"],
        ),
        (
            healthy.with(Setting::Architecture, 61),
            &["sm_61", "use --device cpu"],
        ),
        (
            cuda_13.clone(),
            &[
                "NVRTC is version 13.0",
                "CUDA 12.9",
                "nvidia-cuda-nvrtc-cu12",
            ],
        ),
        (
            healthy
                .with(Setting::Nvrtc, 12_090)
                .with(Setting::Driver, 12_040),
            &["cannot compile its PTX", "CUDA 12.4", "update the driver"],
        ),
        (
            cuda_13
                .with(Setting::Driver, 13_000)
                .with(Setting::Architecture, 70),
            &["sm_70", "only newer GPUs", "nvidia-cuda-nvrtc-cu12"],
        ),
    ];
    for (machine, phrases) in cases {
        for flags in [
            &["--device", "cuda:0"][..],
            &["--device", "cuda:0", "--gpu-only"],
        ] {
            let output = home.run_on(&machine, &prove_args(flags)).expect(2);
            assert_mentions(&output.stderr, phrases);
        }
        let doctor = home.run_on(&machine, &["node", "doctor", "--device", "cuda:0"]);
        assert_mentions(&doctor.expect(1).stdout, phrases);
    }
    let on_gpu = prove_args(&["--device", "cuda:0", "--gpu-only"]);
    // The stand-in's NVRTC has no compiler, like a damaged library.
    let output = home.run_on(&healthy.with(Setting::Nvrtc, 12_000), &on_gpu);
    assert_mentions(
        &output.expect(2).stderr,
        &["lacks the function", "use CUDA 12's NVRTC"],
    );
    let output = home.run_on(&healthy.with(Setting::WrongFromLaunch, 0), &on_gpu);
    assert_mentions(
        &output.expect(2).stderr,
        &["differently from the CPU", "do not use"],
    );
    if probe::driver(0) == Err(obelysk_cuda::DeviceError::NoDriver) {
        assert_mentions(
            &home.run(&on_gpu).expect(2).stderr,
            &["no NVIDIA driver", "install"],
        );
    }
    assert!(!home.path(PROOF_FILE).exists());
}

#[test]
#[ignore = "long: one of several faults of a stand-in GPU"]
fn a_gpu_that_fails_during_a_proof_gives_an_error_or_the_cpus_proof() {
    let Some(healthy) = stand_in() else { return };
    // The embedding alone goes through every phase of a proof.
    let home = home_with_cheap_toy(0);
    let expected = home.prove(&INPUT, "cpu.obk");
    let gpu_only = prove_args(&["--device", "cuda:0", "--gpu-only"]);
    let (output, counts) = home.run_counted(&healthy, &gpu_only);
    output.expect(0);
    assert_proof_is(&home, &expected);

    // The faults begin well after the self-test.
    let launch = counts.get("launches") / 3;
    let cases = [
        (
            Setting::FullFromLaunch,
            launch,
            2,
            ["out of memory", "stop other processes"],
        ),
        (
            Setting::LostFromCall,
            counts.get("calls") / 3,
            4,
            ["fallen off the bus", "restart"],
        ),
        (
            Setting::HungLaunch,
            launch,
            4,
            ["did not finish its work", "restart"],
        ),
        (
            Setting::WrongFromLaunch,
            2 * launch,
            4,
            ["computes", "driver and memory"],
        ),
    ];
    for (setting, start, code, phrases) in sample(2, cases) {
        let machine = healthy.with(setting, start);
        let output = home.run_on(&machine, &gpu_only).expect(code);
        assert_mentions(&output.stderr, &phrases);
        assert!(!output.stderr.contains(FALLBACK_NOTE) && !home.path(PROOF_FILE).exists());

        let output = home.run_on(&machine, &prove_args(&["--device", "cuda:0"]));
        assert_mentions(&output.expect(0).stderr, &[FALLBACK_NOTE, phrases[0]]);
        assert_proof_is(&home, &expected);
    }
    let one_wrong_kernel = healthy
        .with(Setting::WrongFromLaunch, launch)
        .with(Setting::WrongKernel, "gkr_sums_ext");
    let output = home.run_on(&one_wrong_kernel, &gpu_only).expect(4);
    assert_mentions(&output.stderr, &["computes wrongly", "node doctor"]);
    assert!(!home.path(PROOF_FILE).exists());
}

#[test]
#[ignore = "long: one of several faults of a stand-in GPU"]
fn a_hung_peer_gives_a_warning_and_copies_through_the_host() {
    let Some(healthy) = stand_in() else { return };
    let two_gpus = healthy.with(Setting::Gpus, 2);
    let home = home_with_cheap_toy(1);
    home.share_kernel_cache();
    let expected = home.prove(&INPUT, "cpu.obk");
    let never_connects = two_gpus.with(Setting::LinkFault, LinkFault::HungCreation);
    // The first two copies test the link.
    let hangs_later = two_gpus
        .with(Setting::LinkFault, LinkFault::HungCopy)
        .with(Setting::LinkFaultFromCopy, 2);
    for (machine, flags, interface) in sample(
        1,
        [
            (never_connects, &[][..], None),
            (hangs_later, &["--gpu-only"], Some("chosen0")),
        ],
    ) {
        let mut command = home.command(&prove_args(&[&["--device", "cuda:all"], flags].concat()));
        command
            .env("NCCL_CONF_FILE", home.path("no-nccl.conf"))
            .env_remove("NCCL_SOCKET_IFNAME")
            .envs(interface.map(|name| ("NCCL_SOCKET_IFNAME", name)));
        let (output, counts) = machine.run(&mut command);
        let output = RunOutput::from(output).expect(0);
        assert_mentions(
            &output.stderr,
            &["through the host", "did not finish", "NCCL_P2P_DISABLE"],
        );
        assert!(!output.stderr.contains(FALLBACK_NOTE));
        assert_proof_is(&home, &expected);
        assert_eq!(
            counts.get(&format!("interface {}", interface.unwrap_or("=lo"))),
            1
        );
    }
}
