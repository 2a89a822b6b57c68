//! Tests the commands that use a machine's GPUs by default, on the stand-in driver: `serve` behind the
//! proxy, `node join`, and what both do if a GPU cannot be used.

use crate::agents::{scripted_home, tools};
use crate::endpoint::{Server, chat_request};
use crate::faults::wait_until;
use crate::nodes::{Running, coordinator, token};
use crate::receipts::{CHAT, auditor_check, exchange, save, with};
use crate::served_chains::{Client, complete, first_prompt, id, next_prompt, text};
use crate::stand_in::stand_in;
use crate::toy::TestHome;
use obelysk_test_driver::{Counts, FAULT_PREFIX, Setting, StandIn, set_faults};
use obelysk_test_models::tiny::{self, Family, Options};
use serde_json::{Value, json};
use std::fs::File;
use std::process::{Command, Stdio};
use tempfile::TempDir;

const SERVE: [&str; 6] = ["serve", "--json", "--model", "tiny", "--port", "0"];
const CPU_WARNING: &str = "GPU cannot be used, so the CPU does all the work";

/// Returns a home with the scripted model, prepared so that the stand-in has little to interpret.
fn quick_home() -> TestHome {
    let home = scripted_home();
    home.reduce_grinding("tiny");
    home
}

/// Returns a command on a pretended machine, and the folder that it needs while it runs.
fn command_on(home: &TestHome, machine: &StandIn, args: &[&str]) -> (Command, TempDir) {
    home.share_kernel_cache();
    // A file in this place turns off the calibration, which would take the stand-in longest.
    let _ = std::fs::remove_dir_all(home.path("home/cache/calibration"));
    home.write("home/cache/calibration", b"");
    let mut command = home.command(args);
    let driver = machine.prepare(&mut command);
    (command, driver)
}

fn read_log(home: &TestHome, name: &str) -> String {
    let log = String::from_utf8_lossy(&home.read(name)).into_owned();
    assert!(!log.contains(FAULT_PREFIX), "{log}");
    log
}

/// A `serve` on a pretended machine.
struct GpuServer<'a> {
    server: Server,
    driver: TempDir,
    home: &'a TestHome,
}

impl<'a> GpuServer<'a> {
    fn start(home: &'a TestHome, machine: &StandIn, flags: &[&str]) -> Self {
        let (mut command, driver) = command_on(home, machine, &[&SERVE, flags].concat());
        Self {
            server: Server::spawn_with_log(&mut command, &home.path("serve.log")),
            driver,
            home,
        }
    }

    fn log(&self) -> String {
        read_log(self.home, "serve.log")
    }

    /// Returns a count of the nodes' process.
    fn count(&self, name: &str) -> u64 {
        Counts::read(self.driver.path()).get(name)
    }

    fn kill_nodes(&self) {
        let threads =
            std::fs::read_dir(format!("/proc/{}/task", self.server.process.id())).unwrap();
        let children = threads.flat_map(|it| std::fs::read_to_string(it?.path().join("children")));
        let children: String = children.collect();
        let status = Command::new("kill")
            .args(["-KILL", children.trim()])
            .status();
        assert!(status.unwrap().success(), "{children}");
    }
}

/// Sends a chat request with HTTP/1.1, which the proxy requires.
pub fn ask_proxy(proxy: &Server, request: &Value) -> Value {
    let post = ureq::post(format!("http://{}{CHAT}", proxy.address));
    let post = post
        .config()
        .proxy(None)
        .http_status_as_error(false)
        .build();
    let response = post
        .content_type("application/json")
        .send(request.to_string());
    serde_json::from_reader(response.unwrap().into_body().into_reader()).unwrap()
}

fn sampled() -> Value {
    json!({ "temperature": 0.7, "top_p": 0.9 })
}

#[test]
#[ignore = "slow"]
fn an_agent_takes_verified_steps_behind_the_proxy_against_a_plain_serve() {
    let Some(machine) = stand_in() else { return };
    let home = quick_home();
    let gpu = GpuServer::start(&home, &machine, &["--gpu-only"]);
    // Less grinding has changed the model's id, which the home folder therefore has not checked.
    let proxy = format!(
        "proxy http://{}/v1 --json --model tiny --listen 127.0.0.1:0 --allow unchecked_scale",
        gpu.server.address
    );
    let mut command = home.command(&Vec::from_iter(proxy.split(' ')));
    let proxy = Server::spawn_with_log(&mut command, &home.path("proxy.log"));

    let mut messages = vec![json!({ "role": "user", "content": "T" })];
    for (step, result) in ["G", "G", "G"].into_iter().enumerate() {
        let commits = gpu.count("kernel absorb_rows");
        // With some seeds the first answer is so long that its proof is not worth continuing.
        let request = json!({ "model": "any", "messages": messages, "tools": tools(4), "seed": 1 });
        let response = ask_proxy(&proxy, &with(&request, sampled()));
        assert_eq!(response["obelysk"]["verified"], true, "{response}");
        assert!(gpu.count("kernel absorb_rows") > commits);
        let message = &response["choices"][0]["message"];
        let call = message["tool_calls"][0]["id"].as_str();
        assert_eq!(call.is_some(), step == 0, "{message}");
        messages.push(message.clone());
        messages.push(match call {
            Some(id) => json!({ "role": "tool", "tool_call_id": id, "content": result }),
            None => json!({ "role": "user", "content": result }),
        });
    }
    let verdicts = read_log(&home, "proxy.log");
    let count = |text| verdicts.matches(text).count();
    assert_eq!(count("inherited_tokens="), 3, "{verdicts}");
    assert_eq!(count("inherited_tokens=0"), 1, "{verdicts}");
    assert!(gpu.count("kernel choose_tokens") > 0);
    // The nodes' process has opened the GPU once, for all steps.
    assert_eq!(gpu.count("cuDevicePrimaryCtxRetain"), 1);
    assert!(!gpu.log().contains("CPU"), "{}", gpu.log());
}

#[test]
fn an_unusable_gpu_leaves_the_work_to_the_cpu_unless_it_was_demanded() {
    let home = scripted_home();
    let old_compiler = StandIn::default().with(Setting::Nvrtc, 11_080);
    let remedy = "pip install nvidia-cuda-nvrtc-cu12";
    let gpu = GpuServer::start(&home, &old_compiler, &[]);
    exchange(&gpu.server, CHAT, &chat_request("G"));
    let log = gpu.log();
    let first_line = log.lines().next().unwrap_or_default();
    assert!(
        first_line.contains(CPU_WARNING) && first_line.contains(remedy),
        "{log}"
    );
    drop(gpu);
    let on_cpu = GpuServer::start(&home, &old_compiler, &["--device", "cpu"]);
    assert!(!on_cpu.log().contains("GPU"), "{}", on_cpu.log());
    drop(on_cpu);
    for command in [&SERVE[..], &["node", "join", "--model", "tiny"]] {
        for flags in [&["--device", "cuda"][..], &["--gpu-only"]] {
            let output = home.run_on(&old_compiler, &[command, flags].concat());
            let output = output.expect(2);
            assert!(output.stderr.contains(remedy), "{}", output.stderr);
        }
    }
}

#[test]
fn one_use_of_a_token_admits_the_usable_gpus_of_one_machine() {
    let Some(machine) = stand_in() else { return };
    let machine = machine.with(Setting::Gpus, 3).with(Setting::OccupiedGpu, 1);
    let home = TestHome::with_toy();
    let (_coordinator, _) = coordinator(&home);
    let token = token(&home);
    let (mut command, _driver) = command_on(&home, &machine, &["node", "join", &token]);
    command.stderr(File::create(home.path("log")).unwrap());
    let _nodes = Running::new(command.stdout(Stdio::null()).spawn().unwrap());
    wait_until("both nodes have joined", || {
        home.run(&["status", "--json"]).expect(0).json()["nodes"]["here"] == 2
    });
    let log = read_log(&home, "log");
    assert!(log.contains("cuda:1 is left out"), "{log}");
    let stranger = TestHome::with_toy().run(&["node", "join", "--device", "cpu", &token]);
    assert!(stranger.expect(3).stderr.contains("has been used 1 times"));
}

#[test]
#[ignore = "long: the stand-in GPU interprets several proofs"]
fn two_gpus_give_the_tokens_and_proofs_of_the_cpu_with_every_option() {
    let Some(machine) = stand_in() else { return };
    let machine = machine.with(Setting::Gpus, 2);
    let fields = json!({
        "temperature": 2, "seed": 1, "top_k": 40, "top_p": 0.9, "min_p": 0.01, "presence_penalty": 1,
        "logit_bias": { "7": 5 }, "oldest_verifier": "0.2.2",
    });
    let two_steps = |home: &TestHome, server: &Server| {
        let mut client = Client::new(home);
        let mut prompt = first_prompt();
        [(); 2].map(|()| {
            let turn = complete(server, &prompt, fields.clone());
            assert_eq!(turn["response"]["obelysk"]["ignored"], json!([]));
            client.verify(server, &turn);
            prompt = next_prompt(&turn);
            (turn, home.read("link.obk"))
        })
    };
    let [home, cpu_home] = [quick_home(), quick_home()];
    let gpu = GpuServer::start(&home, &machine, &["--gpu-only"]);
    let steps = two_steps(&home, &gpu.server);
    let expected = two_steps(&cpu_home, &Server::start(&cpu_home, &["--device", "cpu"]));
    for ((turn, proof), (cpu_turn, cpu_proof)) in steps.iter().zip(&expected) {
        assert_eq!(text(turn), text(cpu_turn));
        assert!(proof == cpu_proof);
    }
    assert!(gpu.count("launches on GPU 1") > 0 && !gpu.log().contains("CPU"));
    drop(gpu);

    save(&home, steps.iter().map(|(turn, _)| turn));
    let randomness = "00112233445566778899aabbccddeeff";
    let audit = format!(
        "audit --model tiny --randomness {randomness} --receipts receipts.jsonl --sample 1 --prove \
         --device cuda --gpu-only"
    );
    let (output, counts) = home.run_counted(&machine, &Vec::from_iter(audit.split(' ')));
    assert!(!output.expect(0).stderr.contains("CPU"));
    assert!(counts.get("kernel absorb_rows") > 0, "{counts:?}");
    auditor_check(&home, &["--receipts", "receipts.jsonl", "--sample", "1"]).expect(0);
}

#[test]
#[ignore = "long: the stand-in GPU interprets several proofs"]
fn a_killed_process_and_a_lost_gpu_lose_no_answer_and_no_proof() {
    let Some(machine) = stand_in() else { return };
    let machine = (machine.with(Setting::LostFromCall, 0)).with(Setting::Triggered, true);
    let home = quick_home();
    let gpu = GpuServer::start(&home, &machine, &["--batch-wait", "1h"]);
    let mut client = Client::new(&home);
    let first = complete(&gpu.server, &first_prompt(), sampled());
    gpu.kill_nodes();
    client.verify(&gpu.server, &first);
    assert!(gpu.count("kernel absorb_rows") > 0, "{}", gpu.log());
    assert!(gpu.log().contains("is started again"), "{}", gpu.log());

    set_faults(gpu.driver.path(), true);
    let second = complete(&gpu.server, &next_prompt(&first), sampled());
    assert!(client.verify(&gpu.server, &second)["inherited_tokens"].as_u64() > Some(0));
    assert!(gpu.log().contains("CPU"), "{}", gpu.log());

    // The next process finds no GPU.
    gpu.kill_nodes();
    let third = complete(&gpu.server, &next_prompt(&second), sampled());
    client.verify(&gpu.server, &third);
    assert!(
        gpu.log().contains("cannot be opened again"),
        "{}",
        gpu.log()
    );
}

#[test]
#[ignore = "long: one of several faults of a stand-in GPU"]
fn gpu_only_exits_without_its_gpu_and_the_next_start_proves_what_is_left() {
    let Some(machine) = stand_in() else { return };
    let faulty = (machine.with(Setting::LostFromCall, 0)).with(Setting::Triggered, true);
    let home = quick_home();
    let mut gpu = GpuServer::start(&home, &faulty, &["--gpu-only", "--batch-wait", "1h"]);
    let turn = complete(&gpu.server, &first_prompt(), sampled());
    set_faults(gpu.driver.path(), true);
    let path = format!("/v1/proofs/{}?wait=1&continued=true", id(&turn));
    gpu.server.get(&path, &[]);
    assert_eq!(gpu.server.process.exit_code(), Some(3), "{}", gpu.log());
    assert!(
        gpu.log().contains("cannot be opened again"),
        "{}",
        gpu.log()
    );
    let gpu = GpuServer::start(&home, &machine, &["--gpu-only"]);
    Client::new(&home).verify(&gpu.server, &turn);
}

#[test]
#[ignore = "long: one of several faults of a stand-in GPU"]
fn a_gpu_that_is_too_small_leaves_the_answers_to_the_cpu_unless_it_was_demanded() {
    let Some(machine) = stand_in() else { return };
    let home = TestHome::empty();
    std::fs::create_dir(home.path("source")).unwrap();
    // One layer takes 2.4 MB, and generation gets half of a GPU of 4 MB.
    let options = Options {
        width: 256,
        head_dim: 64,
        ffn: 1280,
        layers: 1,
        ..Options::for_family(Family::Llama)
    };
    tiny::write(Family::Llama, &home.path("source"), 3, &options).unwrap();
    home.write_short_texts("source");
    home.run(&["model", "register", "source", "--name", "tiny"])
        .expect(0);
    home.reduce_grinding("tiny");
    let small = |flags: &[&str]| {
        let (mut command, driver) = command_on(&home, &machine, &[&SERVE, flags].concat());
        command.env("OBELYSK_GPU_MEMORY_BYTES", "4000000");
        (command, driver)
    };
    let (mut command, _driver) = small(&["--gpu-only"]);
    let output = command.output().unwrap();
    let message = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(2), "{message}");
    assert!(message.contains("cannot be loaded"), "{message}");

    let (mut command, _driver) = small(&[]);
    let server = Server::spawn_with_log(&mut command, &home.path("log"));
    Client::new(&home).verify(&server, &complete(&server, &first_prompt(), sampled()));
    assert!(read_log(&home, "log").contains("CPU"));
}
