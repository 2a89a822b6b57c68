//! Follows the guide to a 70B model on a machine of stand-in GPUs: join, register, chat, verify.
//!
//! A mock hub serves a toy under the model's name. The machine's GPU memory, host memory and disk are
//! the guide's, scaled down by the same factor as the weights. Each also gets what does not shrink
//! with a model, such as lookup tables.

use super::{LARGE_MODELS, Session, Step, pages, steps};
use crate::checkpoint_server::CheckpointServer;
use crate::cluster_register::isolate_environment;
use crate::stand_in::stand_in;
use crate::toy::TestHome;
use obelysk_cuda::budget::{Machine, ModelMemory, ProvingWeights};
use obelysk_node::resources::{UNLIMITED, model_cache_limit, model_disk_bytes};
use obelysk_protocol::verifier::registered::Registered;
use obelysk_runtime::models::model_folder::ModelFolder;
use obelysk_test_driver::{Counts, FAULT_PREFIX, LinkFault, Setting, StandIn, set_faults};
use obelysk_test_models::tiny::{self, Family, Options};
use serde_json::{Value, json};
use std::process::Command;
use std::time::{Duration, Instant};
use tempfile::TempDir;

const MODEL: &str = "llama3-70b";
const PROMPT: [&str; 3] = ["--chat", "--prompt", "Why is the sky blue?"];
/// The sizes of the real model's weights, and of the guide's machine.
const WEIGHT_BYTES: u64 = 141_000_000_000;
const GPU_BYTES: u64 = 80_000_000_000;
const HOST_BYTES: u64 = 1_000_000_000_000;
const DISK_BYTES: u64 = 500_000_000_000;
/// The least host memory with which a node gets any layers.
const MIN_NODE_BYTES: u64 = 64 << 20;
/// The toy's answer ends with one of these many tokens, long before the guide's limit.
const END_TOKENS: usize = 40;
/// The tokens of the toy's prompt and answer, at most.
const TOKENS: usize = 64;

/// Like the real model, the toy has a key-value head for each of eight GPUs.
fn toy_options() -> Options {
    Options {
        vocab: tiny::MIN_VOCAB,
        heads: 8,
        kv_heads: 8,
        head_dim: 8,
        ffn: 128,
        positions: 1024,
        ..Options::for_family(Family::Llama)
    }
}

/// The toy on its hub, and a home folder in which the CPU has registered it and proved the answer.
struct Reference {
    hub: CheckpointServer,
    home: TestHome,
    registered: Registered,
}

impl Reference {
    fn new() -> Self {
        let home = TestHome::empty();
        let folder = home.path("checkpoint");
        std::fs::create_dir(&folder).unwrap();
        tiny::write(Family::Llama, &folder, 7, &toy_options()).unwrap();
        let mut end_tokens = Vec::from_iter(tiny::MIN_VOCAB - END_TOKENS..tiny::MIN_VOCAB);
        // With the tokenizer's end token, the model has one id under both recipes of layer groups.
        end_tokens.push(tiny::EOS as usize);
        let settings = json!({ "bos_token_id": tiny::BOS, "eos_token_id": end_tokens });
        home.write(
            "checkpoint/generation_config.json",
            settings.to_string().as_bytes(),
        );
        let hub = CheckpointServer::start(&folder);
        let mut register = isolate_environment(home.command(&["model", "register", MODEL]));
        let output = register.env("HF_ENDPOINT", hub.url()).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        let prove = [
            "prove",
            "--model",
            MODEL,
            "--max-tokens",
            "512",
            "--out",
            "p.obk",
        ];
        home.run(&[&prove[..], &PROMPT].concat()).expect(0);
        let model = ModelFolder::open_any(&home.path(&format!("home/models/{MODEL}"))).unwrap();
        Self {
            hub,
            home,
            registered: model.registered,
        }
    }

    fn segments(&self) -> usize {
        self.registered.descriptor.layer_count() + 2
    }

    /// Scales one of the guide's sizes down to the toy.
    fn scale(&self, bytes: u64) -> u64 {
        let file = |segment| format!("home/models/{MODEL}/segment-{segment:04}.bin");
        let sizes = (0..self.segments()).map(|segment| self.home.read(&file(segment)).len());
        bytes / (WEIGHT_BYTES / sizes.sum::<usize>() as u64)
    }

    /// Returns the least memory with which `gpus` GPUs do all the work, and where the prover then
    /// finds its weights.
    fn least_gpu_memory(&self, gpus: usize) -> (u64, ProvingWeights) {
        let model = &self.registered;
        let memory = ModelMemory::new(&model.descriptor, &model.groups(), TOKENS).unwrap();
        let plan = |bytes| memory.plan(&Machine::new(&vec![bytes; gpus]).with_slices(true));
        let mut sizes = (1..).map(|steps: usize| steps << 14);
        let bytes = sizes
            .find(|bytes| plan(*bytes).runs_from_gpu_memory())
            .unwrap();
        let provers = plan(bytes).gpus.into_iter().map(|gpu| gpu.proving);
        let busiest = provers.max_by_key(|prover| prover.weight_bytes).unwrap();
        (bytes as u64, busiest.weights)
    }
}

/// A reader of the guide, at the machine.
struct Journey {
    session: Session,
    reference: Reference,
    gpus: usize,
    /// The stand-in's folder.
    driver: TempDir,
}

impl Journey {
    fn new(reference: Reference, stand_in: &StandIn, gpus: usize, gpu_bytes: u64) -> Self {
        let mut session = Session::in_home(TestHome::empty());
        session.home.share_kernel_cache();
        // A file in this place turns off the calibration, which would take the stand-in longest.
        session.home.write("home/cache/calibration", b"");
        let mut environment = Command::new("env");
        let driver = stand_in.with(Setting::Gpus, gpus).prepare(&mut environment);
        environment
            .env("HF_ENDPOINT", reference.hub.url())
            .env("HF_HUB_OFFLINE", "0")
            .env("OBELYSK_GPU_MEMORY_BYTES", gpu_bytes.to_string())
            // The links' latency does not shrink with the model, and would decide for stages.
            .env("OBELYSK_GPU_PARALLELISM", "tensor");
        session.environment = Some(environment);

        let host_bytes = reference.scale(HOST_BYTES) + gpus as u64 * MIN_NODE_BYTES;
        let processes = (obelysk_runtime::machine::MemoryBudget::of_node(1).total_bytes() as u64
            / host_bytes)
            .max(1);
        let model = &reference.registered;
        let fixed_bytes = model_disk_bytes(model, 0..reference.segments())
            - reference.scale(WEIGHT_BYTES)
            + 3 * model.write().len() as u64;
        let disk_bytes = reference.scale(model_cache_limit(UNLIMITED, DISK_BYTES)) + fixed_bytes;
        let join = format!(" join --share-memory {processes} --fetch-models {disk_bytes} TOKEN");
        let serve = "coordinator serve --listen 127.0.0.1:0 --config quiet.toml";
        // With its space, this name sorts before `TOKEN`, and so is replaced first.
        session.values.insert(" join TOKEN", join);
        session.values.insert("coordinator serve", serve.to_owned());
        Self {
            session,
            reference,
            gpus,
            driver,
        }
    }

    /// Runs the guide's commands from the coordinator's start to that of `serve`.
    fn follow_guide(&mut self, before_prove: impl Fn(&Self)) {
        let page = pages("docs/guides")
            .into_iter()
            .find(|page| page.ends_with(LARGE_MODELS));
        let mut steps = steps(&page.unwrap());
        let position = |steps: &[Step], command: &str| {
            let found = steps
                .iter()
                .position(|step| step.command.starts_with(command));
            found.unwrap_or_else(|| panic!("the guide lacks `{command}`"))
        };
        steps.truncate(position(&steps, "obelysk serve") + 1);
        steps.drain(..position(&steps, "obelysk coordinator serve"));
        for mut step in steps {
            let is = |command: &str| step.command.starts_with(command);
            if is("obelysk model register") || is("obelysk node list") {
                self.wait_for_nodes();
            }
            if is("obelysk prove") {
                before_prove(self);
            }
            if is("obelysk node list") && self.gpus != 8 {
                step.expected_lines.clear();
            }
            self.session.run(&step);
        }
    }

    fn nodes(&self) -> Vec<Value> {
        let list = self.session.home.run(&["node", "list", "--json"]);
        list.expect(0).json().as_array().unwrap().clone()
    }

    /// Waits until one node generates on the GPUs of all.
    fn wait_for_nodes(&self) {
        let started = Instant::now();
        loop {
            let nodes = self.nodes();
            let count = |has: &dyn Fn(&Value) -> bool| {
                nodes.iter().filter(|node| has(&node["devices"])).count()
            };
            let generating = count(&|devices| devices["generation_gpus"] == self.gpus);
            let lending = count(&|devices| devices["generating_node"].is_string());
            if generating == 1 && lending == self.gpus - 1 {
                return;
            }
            assert!(
                started.elapsed() < super::TIMEOUT,
                "{nodes:?}{}",
                self.log()
            );
            std::thread::sleep(Duration::from_millis(500));
        }
    }

    /// Returns the output of `node join`, which is the second service.
    fn log(&self) -> String {
        String::from_utf8_lossy(&self.session.home.read("1.log")).into_owned()
    }

    /// Checks that the GPUs did all the work, with the CPU's result. Returns their stage.
    fn check_answer(&self) -> Value {
        let log = self.log();
        assert!(
            self.session.home.read("p.obk") == self.reference.home.read("p.obk"),
            "{log}"
        );
        assert!(!log.contains("CPU") && !log.contains(FAULT_PREFIX), "{log}");
        assert_eq!(
            log.matches("fetching a segment").count(),
            self.reference.segments(),
            "{log}"
        );
        self.wait_for_nodes();
        let nodes = self.nodes();
        let devices = nodes.iter().map(|node| &node["devices"]);
        assert!(
            devices.clone().all(|it| it["proving_fallback"].is_null()),
            "{nodes:?}"
        );
        let stages: Vec<&Value> = devices
            .flat_map(|it| it["stages"].as_array().unwrap())
            .collect();
        assert!(
            stages.len() == 1 && stages[0]["gpus"] == self.gpus,
            "{nodes:?}"
        );
        stages[0].clone()
    }

    /// Generates three tokens after four, which must be the CPU's. `draft` is the source of drafts.
    fn generate(&self, draft: &str) {
        let generate = [
            "generate",
            "--model",
            MODEL,
            "--ids",
            "7,8,9,10",
            "--max-tokens",
            "3",
            "--ignore-eos",
            "--json",
        ];
        let on_cluster = [
            "--draft",
            draft,
            "--coordinator",
            &self.session.values["ADDRESS"],
        ];
        let answer = self
            .session
            .home
            .run(&[&generate[..], &on_cluster].concat());
        let expected = self.reference.home.run(&generate);
        assert_eq!(
            answer.expect(0).json()["ids"],
            expected.expect(0).json()["ids"]
        );
    }

    /// Compares the bytes that an answer all-reduces with a formula. The first answer does not
    /// follow it, because the links are measured then.
    fn check_all_reduces(&self) {
        let all_reduced = || Counts::read(self.driver.path()).get("bytes all-reduced");
        let before = all_reduced();
        self.generate("none");
        // The last token is not fed back. A row sums the embedding, and then two accumulators for
        // each channel after attention and after the feed-forward block.
        let rows = 4 + 3 - 1;
        let Options { width, layers, .. } = toy_options();
        let row_bytes = size_of::<i32>() * width * (1 + 2 * 2 * layers);
        assert_eq!(all_reduced() - before, (rows * row_bytes) as u64);
    }
}

#[test]
#[ignore = "long: the stand-in GPU interprets several proofs"]
fn eight_gpus_answer_by_the_guide_to_a_large_model() {
    let Some(machine) = stand_in() else { return };
    let reference = Reference::new();
    let gpu_bytes = reference.least_gpu_memory(8).0 + reference.scale(GPU_BYTES);
    let mut journey = Journey::new(reference, &machine, 8, gpu_bytes);
    journey.follow_guide(|_| ());
    assert_eq!(journey.check_answer()["mode"], "tensor_parallel");
    journey.check_all_reduces();
    // The model drafts for itself, so a pass has several rows of one sequence to verify.
    journey.generate(MODEL);
}

#[test]
#[ignore = "long: a second journey on the stand-in"]
fn three_gpus_answer_with_one_copy_of_the_weights() {
    let Some(machine) = stand_in() else { return };
    let reference = Reference::new();
    let (gpu_bytes, weights) = reference.least_gpu_memory(3);
    assert_eq!(weights, ProvingWeights::Gathered);
    let mut journey = Journey::new(reference, &machine, 3, gpu_bytes);
    journey.follow_guide(|_| ());
    assert_eq!(journey.check_answer()["mode"], "tensor_parallel");
    let counts = Counts::read(journey.driver.path());
    assert!(counts.get("kernel tile_weight_vectors") + counts.get("kernel tile_weight_bytes") > 0);
    journey.check_all_reduces();
}

#[test]
#[ignore = "long: a second journey on the stand-in"]
fn a_hung_all_reduce_leaves_the_answer_to_stages() {
    let Some(machine) = stand_in() else { return };
    let machine = machine
        .with(Setting::LinkFault, LinkFault::HungCopy)
        .with(Setting::Triggered, true);
    let reference = Reference::new();
    let gpu_bytes = 2 * reference.least_gpu_memory(4).0;
    let mut journey = Journey::new(reference, &machine, 4, gpu_bytes);
    journey.follow_guide(|journey| {
        journey.generate("none");
        journey.check_all_reduces();
        set_faults(journey.driver.path(), true);
    });
    let stage = journey.check_answer();
    let reason = stage["reason"].as_str().unwrap_or_default();
    assert!(
        stage["mode"] == "stages" && reason.contains("NCCL"),
        "{stage}"
    );
}
