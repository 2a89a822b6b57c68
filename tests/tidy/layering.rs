//! Enforces crate layering: a crate may depend only on crates that precede it in one of two orders.
//! As a result, the proving crates do not depend on the cluster crates, and the cluster crates do
//! not depend on the provers.

use crate::{assert_no_violations, files, has_word, read, root};
use serde_json::Value;
use std::path::Path;
use std::process::Command;

/// The workspace's crates, lowest layer first: one order for proving and one for the cluster. Both
/// end with the crates that combine the two.
const ORDERS: [&[&str]; 2] = [
    &[
        "obelysk-test-support",
        "obelysk-files",
        "obelysk-protocol",
        "obelysk-chain",
        "obelysk-wire",
        "obelysk-gates",
        "obelysk-text",
        "obelysk-response",
        "obelysk-verify",
        "obelysk-proxy",
        "obelysk-parallel",
        "obelysk-poseidon",
        "obelysk-notes",
        "obelysk-spend",
        "obelysk-spend-prover",
        "obelysk-import",
        "obelysk-model",
        "obelysk-test-models",
        "obelysk-endpoint",
        "obelysk-shard",
        "obelysk-gates-prover",
        "obelysk-ptx",
        "obelysk-test-driver",
        "obelysk-cuda",
        "obelysk-test-gpu",
        "obelysk-runtime",
        "obelysk-sdk-core",
        "obelysk-sdk",
        "obelysk-node",
        "obelysk-coordinator-checker",
        "obelysk-starknet",
        "obelysk-pool",
        "obelysk-version",
        "obelysk",
        "obelysk-bench",
        "obelysk-model-tests",
        "obelysk-shard-tests",
        "obelysk-tests",
    ],
    &[
        "obelysk-test-support",
        "obelysk-files",
        "obelysk-protocol",
        "obelysk-wire",
        "obelysk-net",
        "obelysk-proxy",
        "obelysk-pool",
        "obelysk-runtime",
        "obelysk-sdk-core",
        "obelysk-sdk",
        "obelysk-endpoint",
        "obelysk-coordinator-consensus",
        "obelysk-coordinator-core",
        "obelysk-coordinator-identity",
        "obelysk-coordinator-raft",
        "obelysk-coordinator-blobs",
        "obelysk-relay",
        "obelysk-coordinator-server",
        "obelysk-netem",
        "obelysk-node",
        "obelysk-coordinator-checker",
        "obelysk",
        "obelysk-bench",
    ],
];
/// The only dependencies that `obelysk-protocol` may have.
const PROTOCOL_DEPENDENCIES: [&str; 6] = [
    "blake2s_simd",
    "hex",
    "smallvec",
    "stwo",
    "starknet-types-core",
    "thiserror",
];
/// Crates that would bring network I/O into the provers.
const NETWORK_CRATES: [&str; 3] = ["tokio", "quinn", "rustls"];

/// Runs Cargo without a network, and returns what it prints.
fn run_cargo(args: &str) -> String {
    let cargo = std::env::var("CARGO").unwrap_or_else(|_| "cargo".to_owned());
    let output = Command::new(cargo)
        .args(args.split_whitespace())
        .arg("--offline")
        .current_dir(root())
        .output()
        .expect("cargo runs");
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8(output.stdout).expect("cargo writes UTF-8")
}

pub fn packages() -> Vec<Value> {
    let text = run_cargo("metadata --no-deps --format-version 1");
    let metadata: Value = serde_json::from_str(&text).expect("cargo writes JSON");
    metadata["packages"].as_array().expect("packages").clone()
}

fn name(value: &Value) -> &str {
    value["name"].as_str().unwrap_or_default()
}

fn is_workspace_crate(name: &str) -> bool {
    ORDERS.iter().any(|order| order.contains(&name))
}

/// Returns whether `crate_name` may depend on `dependency`.
fn may_depend_on(crate_name: &str, dependency: &str) -> bool {
    let rank = |order: &[&str], name| order.iter().position(|known| *known == name);
    ORDERS.iter().any(|order| {
        rank(order, crate_name)
            .zip(rank(order, dependency))
            .is_some_and(|(crate_rank, dependency_rank)| dependency_rank < crate_rank)
    })
}

/// Returns a package's dependencies. Dev-dependencies are included only if `with_tests` is set.
fn dependencies(package: &Value, with_tests: bool) -> Vec<String> {
    let all = package["dependencies"]
        .as_array()
        .map(Vec::as_slice)
        .unwrap_or_default();
    all.iter()
        .filter(|dependency| with_tests || dependency["kind"].as_str() != Some("dev"))
        .map(|dependency| name(dependency).to_owned())
        .collect()
}

#[test]
fn crates_depend_only_on_those_below() {
    let mut violations = Vec::new();
    for package in packages() {
        let crate_name = name(&package);
        if !is_workspace_crate(crate_name) {
            violations.push(format!("{crate_name} is not listed in ORDERS"));
        }
        // The doctests of the SDK's core use the crate that re-exports it, and the tests of the GPU
        // backend use the devices that implement its trait.
        let with_tests = !["obelysk-sdk-core", "obelysk-cuda"].contains(&crate_name);
        let upward_dependencies =
            dependencies(&package, with_tests)
                .into_iter()
                .filter(|dependency_name| {
                    is_workspace_crate(dependency_name)
                        && !may_depend_on(crate_name, dependency_name)
                });
        violations.extend(
            upward_dependencies.map(|dependency| format!("{crate_name} depends on {dependency}")),
        );
    }
    assert_no_violations("layering violations", &violations);
}

fn is_under(package: &Value, folder: &str) -> bool {
    let manifest = package["manifest_path"].as_str().expect("a manifest path");
    let canonical = |path: &Path| path.canonicalize().expect("an existing path");
    canonical(Path::new(manifest)).starts_with(canonical(&root().join(folder)))
}

/// Emulators and developers' benchmarks would make every user's build slower and larger.
#[test]
fn only_tests_depend_on_crates_under_tests() {
    let packages = packages();
    let (for_tests, product): (Vec<_>, Vec<_>) = packages
        .iter()
        .partition(|package| is_under(package, "tests") || name(package).ends_with("-tests"));
    let forbidden: Vec<&str> = for_tests.into_iter().map(name).collect();
    assert!(forbidden.contains(&"obelysk-ptx"));
    let mut violations = Vec::new();
    for package in product {
        let found = dependencies(package, false)
            .into_iter()
            .filter(|dependency| forbidden.contains(&dependency.as_str()));
        violations
            .extend(found.map(|dependency| format!("{} depends on {dependency}", name(package))));
    }
    assert_no_violations(
        "dependencies of the product on crates under tests/",
        &violations,
    );
}

#[test]
fn nodes_and_provers_depend_on_nothing_under_coordinator() {
    let packages = packages();
    let forbidden: Vec<&str> = packages
        .iter()
        .filter(|p| is_under(p, "coordinator"))
        .map(name)
        .collect();
    assert!(forbidden.contains(&"obelysk"));
    let mut violations = Vec::new();
    // The crates under `protocol` are included, because a dependency could be reached through them.
    for package in packages.iter().filter(|p| {
        ["node", "shard", "protocol"]
            .iter()
            .any(|folder| is_under(p, folder))
    }) {
        let upward = dependencies(package, true)
            .into_iter()
            .filter(|dependency| forbidden.contains(&dependency.as_str()));
        violations
            .extend(upward.map(|dependency| format!("{} depends on {dependency}", name(package))));
    }
    assert_no_violations("dependencies on crates under coordinator/", &violations);
}

#[test]
fn protocol_and_provers_have_only_allowed_dependencies() {
    let mut violations = Vec::new();
    for package in packages() {
        let crate_name = name(&package);
        for dependency in dependencies(&package, false) {
            let forbidden = match crate_name {
                "obelysk-protocol" => !PROTOCOL_DEPENDENCIES.contains(&dependency.as_str()),
                // It downloads models with a blocking client, whose cryptography it must choose.
                "obelysk-import" if dependency == "rustls" => false,
                "obelysk-import" | "obelysk-model" | "obelysk-shard" | "obelysk-cuda" => {
                    NETWORK_CRATES.contains(&dependency.as_str())
                }
                _ => false,
            };
            if forbidden {
                violations.push(format!("{crate_name} depends on {dependency}"));
            }
        }
    }
    assert_no_violations("forbidden dependencies", &violations);
}

/// `.ci/long` also compiles the core alone.
#[test]
fn the_sdk_always_has_the_prover_and_its_core_alone_does_not() {
    for (package, has_prover) in [
        ("obelysk-sdk --no-default-features", true),
        (
            "obelysk-sdk --no-default-features --features prover,clap",
            true,
        ),
        ("obelysk-sdk-core", false),
    ] {
        let tree = run_cargo(&format!(
            "tree -p {package} -e normal --prefix none --format {{p}}:{{f}}"
        ));
        let line_of = |name| {
            tree.lines()
                .find(|line| line.split(' ').next() == Some(name))
        };
        let (_, features) = line_of("obelysk-sdk-core")
            .and_then(|line| line.rsplit_once(':'))
            .expect("the core is built");
        assert_eq!(has_word(features, "prover"), has_prover, "{package}");
        for name in [
            "obelysk-shard",
            "obelysk-cuda",
            "obelysk-net",
            "tokio",
            "quinn",
        ] {
            assert_eq!(line_of(name).is_some(), has_prover, "{package}: {name}");
        }
    }
}

#[test]
fn the_proxy_builds_without_a_prover_a_model_or_the_server() {
    let tree = run_cargo("tree -p obelysk-proxy -e normal,build --prefix none --format {p}");
    let names = tree.lines().filter_map(|line| line.split(' ').next());
    let mut own: Vec<_> = names.filter(|name| is_workspace_crate(name)).collect();
    own.sort_unstable();
    own.dedup();
    assert_eq!(
        own.join(" "),
        "obelysk-files obelysk-gates obelysk-net obelysk-protocol obelysk-proxy obelysk-response obelysk-text obelysk-wire"
    );
}

#[test]
fn commands_generate_and_prove_through_the_sdk() {
    // The steps of `obelysk-runtime` that the SDK's `Home` and `Prover` put in order.
    let steps = [
        "fetch_and_register",
        "for_proof",
        "complete_all",
        "measure_all",
        "Executor",
        "in_process",
        "check_registration",
        "fetch_to_folder",
        "quantise_to_folder",
        "register_on_cluster",
        "push_model",
        "choose_options",
    ];
    let mut violations = Vec::new();
    for file in files("coordinator/src", ".rs") {
        let code = read(&file);
        // Benchmarks time single steps.
        let is_benchmark = file.contains("/bench/");
        let found = steps
            .into_iter()
            .filter(|step| !is_benchmark && has_word(&code, step));
        let internal = Some("obelysk_sdk::internal").filter(|path| code.contains(path));
        violations.extend(found.chain(internal).map(|name| format!("{file}: {name}")));
    }
    assert_no_violations("commands must use the SDK's public API", &violations);
    assert!(
        !read("shard/sdk/core/src/lib.rs").contains("doc(hidden)"),
        "code that the SDK shares with other crates belongs in obelysk-runtime"
    );
}

#[test]
fn scheduler_uses_no_clock_and_no_network() {
    let words = [
        "tokio",
        "quinn",
        "Instant",
        "SystemTime",
        "async",
        "HashMap",
        "HashSet",
        "rayon",
    ];
    let mut violations = Vec::new();
    for file in files("coordinator/core/src", ".rs") {
        let code = crate::sources::strip_comments(&read(&file));
        violations.extend(
            words
                .iter()
                .filter(|w| has_word(&code, w))
                .map(|w| format!("{file}: {w}")),
        );
    }
    assert_no_violations(
        "coordinator/core must contain only pure functions",
        &violations,
    );
}

/// `test = false` and `doctest = false` save a compiler run for a library that has no such tests.
#[test]
fn no_manifest_switches_off_tests_that_exist() {
    let mut violations = Vec::new();
    for package in packages() {
        for target in package["targets"].as_array().expect("targets") {
            let path = target["src_path"].as_str().expect("a path");
            let Some(folder) = path.strip_suffix("lib.rs") else {
                continue;
            };
            for file in crate::files(folder, ".rs") {
                let text = crate::read(&file);
                let has_test = text.contains("#[test]") || text.contains("#[tokio::test");
                let fences = text
                    .lines()
                    .map(str::trim)
                    .filter(|line| line.starts_with("/// ```") || line.starts_with("//! ```"));
                let has_example = fences.step_by(2).any(|fence| !fence.ends_with("text"));
                if has_test && target["test"] == false || has_example && target["doctest"] == false
                {
                    violations.push(file);
                }
            }
        }
    }
    assert_no_violations(
        "these files have tests that their Cargo.toml switches off",
        &violations,
    );
}
