//! Tests `generate` on three stand-in GPUs: tensor-parallel, by default, and with a link or a GPU
//! that fails during the answer. The tokens must always be the CPU's.

use crate::stand_in::stand_in;
use crate::toy::{RunOutput, TestHome};
use obelysk_test_driver::{Counts, LinkFault, Setting, StandIn};
use obelysk_test_models::tiny::{self, Family, Options};
use obelysk_test_support::sample;
use serde_json::Value;

const GENERATE: [&str; 8] = [
    "generate",
    "--model",
    "tiny",
    "--prompt",
    "Hi",
    "--max-tokens",
    "6",
    "--json",
];
const VARIABLE: &str = "OBELYSK_GPU_PARALLELISM";
const STAGES_NOTE: &str = "the GPUs generate in stages";
const CPU_NOTE: &str = "generating on the CPU";

/// A registered model with two KV heads, and the tokens that the CPU generates.
struct Fixture {
    home: TestHome,
    expected: Value,
}

/// A run's standard error and the stand-in's counters.
struct Run {
    stderr: String,
    counts: Counts,
}

impl Fixture {
    fn new() -> Self {
        let home = TestHome::empty();
        std::fs::create_dir(home.path("source")).unwrap();
        let options = Options {
            width: 32,
            heads: 4,
            kv_heads: 2,
            ffn: 32,
            layers: 1,
            positions: 128,
            ..Options::for_family(Family::Llama)
        };
        tiny::write(Family::Llama, &home.path("source"), 1, &options).unwrap();
        home.run(&["model", "register", "source", "--name", "tiny"])
            .expect(0);
        home.share_kernel_cache();
        let expected = home.run(&GENERATE).expect(0).json()["ids"].clone();
        assert!(expected.as_array().is_some_and(|ids| ids.len() >= 6));
        Self { home, expected }
    }

    #[track_caller]
    fn assert_matches_cpu(&self, machine: &StandIn, parallelism: &str, flags: &[&str]) -> Run {
        let args = [&GENERATE[..], &["--device", "cuda:all"], flags].concat();
        let mut command = self.home.command(&args);
        let (output, counts) = machine.run(command.env(VARIABLE, parallelism));
        let output = RunOutput::from(output).expect(0);
        assert_eq!(output.json()["ids"], self.expected, "{}", output.stderr);
        Run {
            stderr: output.stderr,
            counts,
        }
    }
}

#[test]
#[ignore = "long: one of several faults of a stand-in GPU"]
fn three_gpus_give_the_cpus_tokens_whatever_fails() {
    let Some(machine) = stand_in() else { return };
    let machine = machine.with(Setting::Gpus, 3);
    let fixture = Fixture::new();

    let Run { stderr, counts } = fixture.assert_matches_cpu(&machine, "tensor", &["--gpu-only"]);
    assert!(!stderr.contains(STAGES_NOTE), "{stderr}");
    // A pass has three sums, so this is the last sum but one of the last token but one.
    let late_sum = counts.get("all-reduces") - 5;
    let late_launch = counts.get("launches on GPU 1") - 20;

    let small = fixture.assert_matches_cpu(&machine, "fast", &["--gpu-only"]);
    assert!(small.stderr.contains("give auto, tensor or pipeline"));
    assert_eq!(small.counts.get("all-reduces"), 0, "a toy gains nothing");
    assert!(small.counts.get("cuGraphLaunch") > 0, "{:?}", small.counts);

    for fault in sample(1, [LinkFault::HungCopy, LinkFault::FailedCopy]) {
        let broken_link = machine
            .with(Setting::LinkFault, fault)
            .with(Setting::LinkFaultFromCopy, late_sum);
        let run = fixture.assert_matches_cpu(&broken_link, "tensor", &["--gpu-only"]);
        assert!(run.stderr.contains(STAGES_NOTE), "{}", run.stderr);
    }

    let hung_gpu = machine
        .with(Setting::FaultyGpu, 1)
        .with(Setting::HungLaunch, late_launch);
    let run = fixture.assert_matches_cpu(&hung_gpu, "tensor", &[]);
    assert!(run.stderr.contains(CPU_NOTE), "{}", run.stderr);
}

#[test]
#[ignore = "long: one of several faults of a stand-in GPU"]
fn a_graph_launch_that_blocks_is_aborted_and_graphs_can_be_turned_off() {
    let Some(machine) = stand_in() else { return };
    let machine = machine
        .with(Setting::Gpus, 2)
        .with(Setting::BlockedGraphLaunch, "UntilAbort")
        .with(Setting::PeerWaitMs, 20);
    let fixture = Fixture::new();
    let run = fixture.assert_matches_cpu(&machine, "tensor", &["--gpu-only"]);
    assert_eq!(run.counts.get("blocked launches"), 1);
    assert!(run.stderr.contains(STAGES_NOTE), "{}", run.stderr);

    let machine = machine.with(Setting::PeerWaitMs, 1000);
    let [short, long] = ["1", "9"].map(|tokens| {
        let generate = ["generate", "--model", "tiny", "--ids", "5", "--ignore-eos"];
        let mut command = fixture.home.command(&generate);
        command.args(["--max-tokens", tokens, "--device", "cuda:all", "--gpu-only"]);
        command
            .env(VARIABLE, "tensor")
            .env("OBELYSK_GPU_GRAPHS", "off");
        let (output, counts) = machine.run(&mut command);
        assert!(
            !RunOutput::from(output)
                .expect(0)
                .stderr
                .contains(STAGES_NOTE)
        );
        counts
    });
    assert_eq!(long.get("cuGraphLaunch"), 0);
    // The host waits through events, once for a pass's three sums.
    let added = |name| long.get(name) - short.get(name);
    assert_eq!(added("ncclAllReduce"), 2 * 8 * 3);
    assert!(
        2 * added("cuEventCreate") < added("ncclAllReduce"),
        "{short:?} {long:?}"
    );
}

#[test]
#[ignore = "long: one of several faults of a stand-in GPU"]
fn a_process_whose_driver_stays_blocked_exits() {
    let Some(machine) = stand_in() else { return };
    let machine = machine
        .with(Setting::Gpus, 2)
        .with(Setting::BlockedGraphLaunch, "ForEver")
        .with(Setting::PeerWaitMs, 500);
    let fixture = Fixture::new();
    let mut command = fixture
        .home
        .command(&[&GENERATE[..], &["--device", "cuda:all"]].concat());
    let (output, counts) = machine.run(command.env(VARIABLE, "tensor"));
    let stderr = RunOutput::from(output).expect(3).stderr;
    assert!(stderr.contains("OBELYSK_GPU_GRAPHS=off"), "{stderr}");
    assert_eq!(counts.get("ncclCommAbort"), 2);
}

#[test]
#[ignore = "slow"]
fn broken_multicast_is_avoided_or_named() {
    let Some(machine) = stand_in() else { return };
    let machine = machine
        .with(Setting::Gpus, 2)
        .with(Setting::BrokenMulticast, true);
    let fixture = Fixture::new();
    let run = fixture.assert_matches_cpu(&machine, "tensor", &["--gpu-only"]);
    assert!(run.counts.get("all-reduces") > 0 && !run.stderr.contains(STAGES_NOTE));

    let mut command = fixture
        .home
        .command(&[&GENERATE[..], &["--device", "cuda:all"]].concat());
    command.env(VARIABLE, "tensor").env("NCCL_NVLS_ENABLE", "1");
    let output = RunOutput::from(machine.run(&mut command).0).expect(0);
    assert_eq!(output.json()["ids"], fixture.expected);
    let advice = "cannot be bound; set NCCL_NVLS_ENABLE=0";
    assert!(output.stderr.contains(advice), "{}", output.stderr);
}
