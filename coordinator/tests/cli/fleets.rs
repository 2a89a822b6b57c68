//! Asks `bench fleet` about every preset, at its real size, on every fleet that the manual or
//! `deploy` names. The fleets are read from those files.

use crate::toy::TestHome;
use obelysk_model::preset;
use serde_json::Value;
use std::path::Path;

const GUIDE: &str = "docs/guides/large-models.md";
const LLAMA_70B: &str = "llama3-70b";
const H100_MACHINE: &str = "--gpu h100 --nodes 8 --gpus-per-machine 8";

/// A text file of the repository, or a part of one.
#[derive(Clone)]
struct Text(String);

impl Text {
    fn read(path: &str) -> Self {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        Self(std::fs::read_to_string(root.join(path)).unwrap())
    }

    fn kubernetes(folder: &str) -> Self {
        Self::read(&format!("deploy/kubernetes/{folder}/kustomization.yaml"))
    }

    fn after(&self, key: &str) -> Self {
        let (_, rest) = (self.0.split_once(key)).unwrap_or_else(|| panic!("no {key}: {}", self.0));
        Self(rest.to_owned())
    }

    /// Returns the first number after `key`.
    fn number(&self, key: &str) -> u64 {
        let rest = self.after(key);
        let mut numbers = rest.0.split(|c: char| !c.is_ascii_digit());
        numbers.find_map(|digits| digits.parse().ok()).unwrap()
    }
}

/// A fleet that the manual or a recipe names.
struct NamedFleet {
    source: String,
    /// Its options for `bench fleet`.
    options: String,
    /// The largest preset that it is meant for. All smaller ones must fit too.
    largest: &'static str,
    /// The limit that it sets for downloads, if any.
    fetch_models_bytes: Option<u64>,
    coordinator_disk_gib: Option<u64>,
}

impl NamedFleet {
    fn new(source: &str, largest: &'static str, options: String) -> Self {
        Self {
            source: source.to_owned(),
            options,
            largest,
            fetch_models_bytes: None,
            coordinator_disk_gib: None,
        }
    }
}

/// Returns the options for machines with H100s, whose coordinator runs elsewhere.
fn gpu_machines(machines: u64, gpus: u64, cores: u64, memory_gib: u64) -> String {
    format!(
        "--gpu h100 --nodes {} --gpus-per-machine {gpus} --host-cores {cores} \
         --memory-gib {memory_gib} --remote-coordinator",
        machines * gpus
    )
}

fn cpu_machines(machines: u64, cores: u64, memory_gib: u64) -> String {
    format!("--nodes {machines} --cores {cores} --memory-gib {memory_gib} --remote-coordinator")
}

fn with_disk(options: String, disk_gib: u64) -> String {
    format!("{options} --disk-gib {disk_gib}")
}

fn rented_machines() -> Vec<NamedFleet> {
    let mut fleets = Vec::new();
    for (path, cores_key, disk_key, gpus_key) in [
        ("skypilot/cards.yaml", "cpus:", "disk_size:", Some("H100:")),
        ("skypilot/node.yaml", "cpus:", "disk_size:", None),
        ("dstack/cards.dstack.yml", "cpu:", "disk:", Some("80GB..:")),
        ("dstack/node.dstack.yml", "cpu:", "disk:", None),
    ] {
        let recipe = Text::read(&format!("deploy/{path}")).after("\nresources:");
        let cores = recipe.number(cores_key);
        let memory_gib = recipe.number("memory:");
        let machines = match gpus_key {
            Some(key) => gpu_machines(1, recipe.number(key), cores, memory_gib),
            None => cpu_machines(1, cores, memory_gib),
        };
        let largest = gpus_key.map_or("gemma2-9b", |_| LLAMA_70B);
        let options = with_disk(machines, recipe.number(disk_key));
        fleets.push(NamedFleet::new(path, largest, options));
    }
    fleets
}

fn nomad_jobs() -> Vec<NamedFleet> {
    let job = Text::read("deploy/nomad/node.nomad.hcl");
    let machines = job.after("variable \"machines\"").number("default");
    let cores = job.after("variable \"cores\"").number("default");
    let gpus = job.number("-var gpus=");
    let memory = job.after("memory_mb = ").after("local.gpus > 0");
    let on_gpus = gpu_machines(1, gpus, gpus * cores, gpus * memory.number("?") / 1024);
    let disk_gib = gpus * job.after("disk_mb   = ").number("max(300,") / 1024;
    let on_cpus = cpu_machines(machines, cores, memory.number(":") / 1024);
    vec![
        NamedFleet::new("Nomad", "phi3-mini", on_cpus),
        NamedFleet::new("Nomad with GPUs", LLAMA_70B, with_disk(on_gpus, disk_gib)),
    ]
}

fn kubernetes_clusters() -> Vec<NamedFleet> {
    let base = Text::read("deploy/kubernetes/base/node.yaml");
    let base_limits = base.after("- name: node").after("limits:");
    let base_pods = base.number("replicas:");
    let cards = Text::kubernetes("overlays/cards").after("limits:");
    let one_gpu_pods = |pods| {
        let gpus = cards.number("nvidia.com/gpu");
        gpu_machines(pods, gpus, cards.number("cpu"), cards.number("memory"))
    };
    let downloads = Text::kubernetes("components/downloads");
    // An overlay's own disk and limit replace those of the component.
    let large = |name: &str, machines: &dyn Fn(u64, &Text) -> String| {
        let overlay = Text::kubernetes(&format!("overlays/{name}"));
        let both = Text(overlay.0.clone() + &downloads.0);
        let machines = machines(overlay.number("/spec/replicas"), &overlay);
        let disk_gib = both.after("ephemeral:").number("storage:");
        NamedFleet {
            fetch_models_bytes: Some(both.number("--fetch-models=")),
            coordinator_disk_gib: Some(downloads.number("requests/storage")),
            ..NamedFleet::new(name, LLAMA_70B, with_disk(machines, disk_gib))
        }
    };
    let base_memory_gib = base_limits.number("memory");
    let base_machines = cpu_machines(base_pods, base_limits.number("cpu"), base_memory_gib);
    vec![
        NamedFleet::new("kubernetes/base", "phi3-mini", base_machines),
        NamedFleet::new("cards", "qwen3-14b", one_gpu_pods(base_pods)),
        large("large-models", &|pods, overlay| {
            let limits = overlay.after("limits:");
            cpu_machines(pods, limits.number("cpu"), limits.number("memory"))
        }),
        large("large-models-gpu", &|pods, _| one_gpu_pods(pods)),
        large("large-models-8-gpu", &|pods, overlay| {
            let limits = overlay.after("limits:");
            let gpus = limits.number("nvidia.com/gpu");
            gpu_machines(pods, gpus, limits.number("cpu"), limits.number("memory"))
        }),
    ]
}

/// Returns the guide's machine, and the rows of its table of other fleets.
fn fleets_of_the_guide() -> Vec<NamedFleet> {
    let guide = Text::read(GUIDE);
    let command = guide.after(&format!("$ obelysk bench fleet --shape {LLAMA_70B} "));
    let command = command.0.replace("\\\n", "");
    let options = command.lines().next().unwrap().to_owned();
    let mut fleets = vec![NamedFleet::new(GUIDE, LLAMA_70B, options)];
    let table = guide.after("## Other fleets").after("|---|\n").0;
    for row in table.lines().take_while(|line| line.starts_with('|')) {
        let cells: Vec<&str> = row.split('|').map(str::trim).collect();
        let largest = if cells[3] == "yes" {
            LLAMA_70B
        } else {
            "qwen3-14b"
        };
        // A row for another length repeats a fleet.
        if !cells[2].contains("-tokens") {
            let options = cells[2].trim_matches('`').to_owned();
            fleets.push(NamedFleet::new(cells[1], largest, options));
        }
    }
    assert!(fleets.len() > 5, "the guide's table was not found");
    fleets
}

/// Returns the estimates for a job, which `job_options` describe, on each fleet.
fn estimates(job_options: &str, fleets: &[&str]) -> Vec<Value> {
    let mut args = vec!["bench", "fleet", "--json"];
    args.extend(job_options.split_whitespace());
    args.extend(fleets.iter().flat_map(|options| ["--compare", options]));
    let result = TestHome::empty().run(&args).expect(0).json();
    let estimates = result["estimates"].as_array().unwrap().clone();
    assert_eq!(estimates.len(), fleets.len());
    estimates
}

fn number(value: &Value) -> f64 {
    value.as_f64().expect("a number")
}

fn seconds(estimate: &Value, step: &str) -> f64 {
    number(&estimate["seconds"][step]["low"])
}

#[test]
#[ignore = "long: builds the circuits of large presets"]
fn every_named_fleet_holds_the_presets_that_it_is_meant_for() {
    let sources = [
        fleets_of_the_guide,
        rented_machines,
        nomad_jobs,
        kubernetes_clusters,
    ];
    let fleets: Vec<NamedFleet> = sources.iter().flat_map(|read| read()).collect();
    let options: Vec<&str> = fleets.iter().map(|fleet| &*fleet.options).collect();
    let mut problems = Vec::new();
    for model in preset::all().unwrap() {
        let estimates = estimates(&format!("--shape {}", model.name), &options);
        for (fleet, estimate) in fleets.iter().zip(estimates) {
            let case = format!("{} on {} ({})", model.name, fleet.source, fleet.options);
            let needs = &estimate["needs"];
            let allows = |limit: Option<u64>, key| limit.is_none() || limit >= needs[key].as_u64();
            let fits = estimate["fits"] == true
                && allows(fleet.fetch_models_bytes, "fetch_models_bytes")
                && allows(fleet.coordinator_disk_gib, "coordinator_disk_gib");
            let is_meant = model.parameters <= preset::named(fleet.largest).unwrap().parameters;
            if is_meant && !fits {
                problems.push(format!("{case}: {} {needs}", estimate["shortages"]));
            }
            for step in ["load", "prefill", "token", "prove", "answer"] {
                let high = number(&estimate["seconds"][step]["high"]);
                let low = seconds(&estimate, step);
                assert!(0.0 < low && low < high, "{case}: {step} in {estimate}");
            }
        }
    }
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}

/// The systemd unit starts from this file, and the other recipes from the same defaults.
#[test]
fn the_sample_settings_do_not_limit_downloads_below_the_disk() {
    let settings: toml::Table = toml::from_str(&Text::read("configs/node.toml").0).unwrap();
    assert_eq!(settings.get("fetch_models_bytes"), None);
}

#[test]
#[ignore = "slow"]
fn a_fleet_that_is_too_small_is_told_what_would_do() {
    let small = "--gpu h100 --nodes 2 --gpus-per-machine 2";
    let starved = format!("{H100_MACHINE} --host-cores 16 --memory-gib 64 --disk-gib 100");
    let results = estimates("", &[small, &starved, "--nodes 4 --memory-gib 32"]);
    let shortages = |index: usize, key: &str| -> Vec<String> {
        assert_eq!(results[index]["fits"], false, "{}", results[index]);
        let shortages = results[index]["shortages"].as_array().unwrap().iter();
        shortages
            .map(|shortage| shortage[key].as_str().unwrap().to_owned())
            .collect()
    };
    assert_eq!(results[0]["generation"], "cpu");
    assert_eq!(shortages(0, "resource"), ["gpu_memory"]);
    let remedy = Text(shortages(0, "remedy").remove(0));
    assert_eq!(shortages(1, "resource"), ["host_memory", "disk", "cores"]);
    assert_eq!(shortages(2, "resource"), ["host_memory"]);

    // Only a CPU caches codewords.
    let cache_gib = |index: usize| results[index]["needs"]["cache_disk_gib"].as_u64().unwrap();
    assert!(cache_gib(1) == 0 && cache_gib(2) > 0);

    // Each remedy suffices, and nothing less does.
    let gpus = remedy.number("1 machine with");
    let machines = Text(shortages(2, "remedy").remove(0)).number(", or");
    let [cores, memory, disk] =
        ["cores", "memory_gib", "disk_gib"].map(|key| results[1]["needs"][key].as_u64().unwrap());
    let remedies = [0, 1].map(|less| {
        let gpus = gpus - less;
        [
            format!("--gpu h100 --nodes {gpus} --gpus-per-machine {gpus}"),
            format!("--nodes {} --memory-gib 32", machines - less),
            format!("{H100_MACHINE} --host-cores {}", cores - less),
            format!("{H100_MACHINE} --memory-gib {}", memory - less),
            format!("{H100_MACHINE} --disk-gib {}", disk - less),
        ]
    });
    let options: Vec<&str> = remedies.iter().flatten().map(String::as_str).collect();
    for (index, estimate) in estimates("", &options).iter().enumerate() {
        let is_remedy = index < remedies[0].len();
        assert_eq!(estimate["fits"], is_remedy, "{}", options[index]);
    }
}

/// The estimates are computed, not measured, so they do not depend on this machine.
#[test]
#[ignore = "slow"]
fn links_memory_and_length_decide_what_runs_where_and_how_long() {
    let priced = format!("{H100_MACHINE} --price 36");
    let fleets = [
        &priced,
        "--gpu h100 --nodes 8",
        "--gpu h100 --nodes 3 --gpus-per-machine 3",
        "--gpu b200 --nodes 8 --gpus-per-machine 8",
    ];
    let [machine, separate, three, large] = &estimates("", &fleets)[..] else {
        unreachable!()
    };
    assert_eq!(machine["generation"], "tensor_parallel");
    assert_eq!(separate["generation"], "stages");
    assert!(seconds(separate, "token") > 3.0 * seconds(machine, "token"));
    assert_eq!(three["proving"], "gathered");
    assert_eq!(large["proving"], "resident");
    let steps = seconds(machine, "prefill") + 511.0 * seconds(machine, "token");
    let answer = seconds(machine, "answer");
    assert!((steps + seconds(machine, "prove") - answer).abs() < 1e-6);
    let cents = 100.0 * number(&machine["dollars"]["answer"]["low"]);
    assert!(
        (cents - answer).abs() < 1e-6,
        "$36 an hour is a cent a second"
    );

    let long = &estimates("--prompt-tokens 2048 --max-tokens 2048", &[H100_MACHINE])[0];
    assert!(seconds(long, "token") > seconds(machine, "token"));
    assert!(seconds(long, "prove") > 4.0 * seconds(machine, "prove"));
}

#[test]
#[ignore = "slow"]
fn long_texts_are_estimated_and_continued_proofs_are_projected() {
    let job = "--shape llama3-8b --layers 4 --groups 4 --max-tokens 100";
    let run = "--prompt-tokens 8000 --inherited-tokens 7900 --steps 2 --step-tokens 200";
    let fleets = ["--gpu h100 --nodes 4 --gpus-per-machine 4", "--nodes 4"];
    let short = estimates(&format!("{job} --prompt-tokens 3997"), &fleets);
    let long = estimates(&format!("{job} {run}"), &fleets);
    for (short, long) in short.iter().zip(&long) {
        assert!(short["projected_run"].is_null());
        // Attention grows with the square of the text, and the rest in proportion.
        let growth = seconds(long, "prove") / seconds(short, "prove");
        assert!((1.7..5.0).contains(&growth), "{growth}: {long}");
        let run = &long["projected_run"];
        assert_eq!(run["steps"][0]["whole_history"], long["seconds"]["prove"]);
        assert_eq!(run["steps"][1]["inherited_tokens"], 8099);
        let low = |key: &str| number(&run[key]["low"]);
        assert!(4.0 * low("continued") < low("whole_history"), "{run}");
    }

    let line = "bench fleet --shape smollm2 --layers 2 --groups 2 --nodes 2 --jobs 2 \
                --max-tokens 8 --inherited-tokens 500";
    let args: Vec<_> = line.split_whitespace().collect();
    let text = TestHome::empty().run(&args).expect(0).stdout;
    assert!(text.contains("19 of 519 tokens are new"), "{text}");
}

#[test]
#[ignore = "slow"]
fn capacity_and_price_follow_the_users_and_the_gpus() {
    let job = "--shape llama3-8b --layers 8 --groups 4 --jobs 4";
    let priced = |gpu| format!("--gpu {gpu} --nodes 4 --gpus-per-machine 4 --price 3.6");
    let fleets = ["l4", "l40s", "rtx-5090", "h100"].map(priced);
    let fleets = fleets.each_ref().map(String::as_str);
    let rate = |it: &Value| number(&it["capacity"]["tokens_per_second"]["high"]);
    let busy = estimates(&format!("{job} --users 8"), &fleets);
    assert!(rate(&busy[0]) < rate(&busy[1]) && rate(&busy[1]) < rate(&busy[2]));
    for estimate in &busy {
        // $3.60 an hour are $1,000 for a million seconds.
        let dollars = number(&estimate["dollars"]["million_tokens"]["low"]);
        assert!((dollars * rate(estimate) / 1000.0 - 1.0).abs() < 1e-9);
    }
    let [alone, crowded] =
        [1, 5000].map(|users| estimates(&format!("{job} --users {users}"), &fleets[3..]).remove(0));
    // One user gets an answer's 1,024 tokens in about the time of that answer.
    assert!((rate(&alone) * seconds(&alone, "answer") / 1024.0 - 1.0).abs() < 0.1);
    assert!(rate(&alone) < rate(&busy[3]) && rate(&busy[3]) < rate(&crowded));
    assert_eq!(crowded["capacity"]["generating_users"], 256);
}

#[test]
fn the_time_of_verifying_follows_the_circuits() {
    let small = "--shape smollm2 --prompt-tokens 39 --max-tokens 25 --jobs 2";
    let small = &estimates(small, &["--gpu h100 --nodes 1"])[0];
    // docs/reference/performance.md measures 0.05 s for verifying, and 2.9 s on two cores.
    assert!(
        (0.025..0.1).contains(&number(&small["verify_core_seconds"])),
        "{small}"
    );
    assert!(seconds(small, "prove") < 1.0, "{small}");
}

#[test]
#[ignore = "long: counts a layer's proof at 4,096 tokens"]
fn the_least_gpu_memory_is_near_the_provers_minimum() {
    let job = "--shape llama3-8b --prompt-tokens 4095 --max-tokens 1 --jobs 2";
    let proving = &estimates(job, &[H100_MACHINE])[0]["fullest_gpu"]["proving"];
    let needed_gib = number(&proving["min_working_bytes"]) / f64::from(1 << 30);
    let proves_within = |gib: f64| {
        let line = format!("count --shape llama3-8b --weights int16 --tokens 4096 --gpu-gib {gib}");
        TestHome::empty()
            .run_obelysk_bench(&line.split(' ').collect::<Vec<_>>())
            .code
            == Some(0)
    };
    assert!(proves_within(needed_gib.floor()), "{needed_gib}");
    assert!(!proves_within((0.8 * needed_gib).floor()), "{needed_gib}");
}

#[test]
fn checkpoints_with_experts_registered_models_and_long_answers_are_estimated() {
    let home = TestHome::empty();
    std::fs::create_dir(home.path("moe")).unwrap();
    let config = serde_json::json!({
        "architectures": ["MixtralForCausalLM"], "model_type": "mixtral", "hidden_size": 256,
        "intermediate_size": 512, "num_hidden_layers": 4, "num_attention_heads": 2,
        "num_key_value_heads": 1, "num_local_experts": 8, "num_experts_per_tok": 2,
        "vocab_size": 1000, "max_position_embeddings": 32768, "rms_norm_eps": 1e-5,
    });
    home.write("moe/config.json", config.to_string().as_bytes());
    let estimate = |home: &TestHome, job: &str| {
        let line = format!("bench fleet --json --jobs 2 --gpu l40s --nodes 1 {job}");
        let output = home.run(&line.split(' ').collect::<Vec<_>>());
        output.expect(0).json()["estimate"].clone()
    };
    let experts = estimate(&home, "--model moe");
    assert_eq!(experts, estimate(&home, "--model moe/config.json"));
    let dense = estimate(&home, "--shape 256,2,1,128,512 --layers 4");
    let stored = |it: &Value| number(&it["needs"]["fetch_models_bytes"]);
    assert!(stored(&experts) > 2.0 * stored(&dense), "{experts} {dense}");
    assert!(experts["links"].is_null() && experts["fits"] == true);

    // An answer of over 4,096 tokens, and a text of over 16,384, need several links.
    let long = estimate(&home, "--model moe --prompt-tokens 12000 --max-tokens 5000");
    assert!(long["links"].as_u64() >= Some(5), "{long}");
    assert!(seconds(&long, "prove") > 5.0 * seconds(&experts, "prove"));

    // A preset needs no download.
    let preset = "smollm2 --prompt-tokens 4 --max-tokens 4";
    let [by_model, by_shape] =
        ["--model", "--shape"].map(|option| estimate(&home, &format!("{option} {preset}")));
    assert_eq!(by_model, by_shape);

    let home = crate::verdicts::shared_decoder_home();
    let registered = estimate(&home, "--model tiny --prompt-tokens 4 --max-tokens 4");
    assert_eq!(seconds(&registered, "register"), 0.0);
    assert!(seconds(&registered, "prove") > 0.0);
}

#[test]
fn impossible_fleets_and_texts_are_refused() {
    let home = TestHome::empty();
    for (options, cause) in [
        ("--gpu h100 --nodes 9 --gpus-per-machine 8", "--nodes 16"),
        ("--gpus-per-machine 8", "--gpu"),
        ("--price NaN", "a number of dollars"),
        ("--prompt-tokens 32500", "up to 32768 tokens"),
        ("--model nowhere", "nowhere"),
        ("--model x --layers 2", "cannot be used with"),
        ("--steps 70 --step-tokens 512", "grows to 36351 tokens"),
        ("--inherited-tokens 512", "cannot be inherited"),
        ("--compare --layers=2", "--compare \"--layers=2\""),
        ("--compare --nodes=2 --nodes 3", "cannot be used with"),
    ] {
        let line = format!("bench fleet {options}");
        let refused = home.run(&line.split(' ').collect::<Vec<_>>()).expect(2);
        assert!(refused.stderr.contains(cause), "{}", refused.stderr);
    }
}
