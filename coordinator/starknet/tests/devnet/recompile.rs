//! Checks that the checked-in contract artifacts match their sources byte for byte. The test runs
//! wherever the Cairo compilers are installed. Compiling takes minutes, so only `.ci/long` repeats
//! it for files that have already passed.

use obelysk_test_support::quick_or_long;
use ring::digest::{SHA256, digest};
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Environment variable with the folder of `starknet-compile` and `starknet-sierra-compile`.
const COMPILERS_VARIABLE: &str = "OBELYSK_CAIRO";
/// Environment variable that makes the test fail instead of being skipped when the compilers are
/// missing.
const REQUIRE_VARIABLE: &str = "REQUIRE_CAIRO";
/// Compiler version that produced the checked-in artifacts. Other versions produce different
/// output.
const COMPILER_VERSION: &str = "2.12.";
/// The folders with all Cairo sources and artifacts, from the repository's root.
const FOLDERS: [&str; 3] = [
    "protocol/cairo",
    "coordinator/starknet/tests",
    "coordinator/pool/tests/contract",
];
/// The digest of their files when they last passed. The test prints a new one after it has passed.
const PASSED_DIGEST: &str = "20fe2a728e071b2394b4af6c58c56908a86375efe5b4b58da9dd7c4b279ebaf8";

/// Lists the name and the SHA-256 of every source, project file and artifact in a folder.
fn list_digests(root: &Path, folder: &str, lines: &mut Vec<String>) {
    for entry in std::fs::read_dir(root.join(folder)).expect("reads") {
        let name = format!("{folder}/{}", entry.expect("reads").file_name().display());
        let endings = [".cairo", ".toml", ".sierra.json", ".casm.json"];
        if root.join(&name).is_dir() {
            list_digests(root, &name, lines);
        } else if endings.iter().any(|ending| name.ends_with(ending)) {
            let bytes = std::fs::read(root.join(&name)).expect("reads");
            lines.push(format!("{name} {}\n", hex::encode(digest(&SHA256, &bytes))));
        }
    }
}

fn digest_of_contracts(root: &Path) -> String {
    let mut lines = Vec::new();
    for folder in FOLDERS {
        list_digests(root, folder, &mut lines);
    }
    lines.sort();
    // This script pins the compiler and its core library.
    lines.push(std::fs::read_to_string(root.join("deploy/starknet/build")).expect("reads"));
    lines.push(COMPILER_VERSION.to_owned());
    hex::encode(digest(&SHA256, lines.concat().as_bytes()))
}

fn find_compilers() -> Option<PathBuf> {
    let configured = std::env::var_os(COMPILERS_VARIABLE)
        .filter(|p| !p.is_empty())
        .map(PathBuf::from);
    let path = std::env::var_os("PATH")?;
    let folder = configured
        .or_else(|| std::env::split_paths(&path).find(|f| f.join("starknet-compile").is_file()))?;
    let output = Command::new(folder.join("starknet-compile"))
        .arg("--version")
        .output()
        .expect("the compiler runs");
    let version = String::from_utf8_lossy(&output.stdout).into_owned();
    if !version.contains(COMPILER_VERSION) {
        eprintln!(
            "this is not the compiler version that built the checked-in artifacts: {version}"
        );
        return None;
    }
    Some(folder)
}

fn run_compiler(program: &Path, arguments: &[&OsStr]) {
    let output = Command::new(program)
        .args(arguments)
        .output()
        .expect("the compiler runs");
    assert!(
        output.status.success(),
        "{}{}",
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    );
}

#[test]
fn checked_in_artifacts_match_their_sources() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let found_digest = digest_of_contracts(&root);
    if quick_or_long(found_digest == PASSED_DIGEST, false) {
        eprintln!("SKIPPED: the contracts are unchanged; OBELYSK_LONG=1 compiles them anyway");
        return;
    }
    let Some(folder) = find_compilers() else {
        assert!(
            std::env::var(REQUIRE_VARIABLE).as_deref() != Ok("1"),
            "no starknet-compile {COMPILER_VERSION}x on PATH or in {COMPILERS_VARIABLE}"
        );
        eprintln!(
            "SKIPPED: no starknet-compile {COMPILER_VERSION}x on PATH or in {COMPILERS_VARIABLE}; \
             {REQUIRE_VARIABLE}=1 makes this a failure"
        );
        return;
    };
    let [cairo, tests, pool_tests] = FOLDERS.map(|folder| root.join(folder));
    let contracts = [
        (
            cairo.clone(),
            "obelysk_verifier::contract::Obelysk",
            cairo.join("artifacts/obelysk"),
        ),
        (
            cairo.clone(),
            "obelysk_verifier::libraries::segments::Segments",
            cairo.join("artifacts/segments"),
        ),
        (
            cairo.clone(),
            "obelysk_verifier::libraries::openings::Openings",
            cairo.join("artifacts/openings"),
        ),
        (
            cairo.join("compressed"),
            "obelysk_compressed::contract::CompressedVerifier",
            cairo.join("artifacts/compressed"),
        ),
        (
            cairo.join("account"),
            "account::Account",
            cairo.join("artifacts/account"),
        ),
        (
            cairo.join("records"),
            "records::Records",
            cairo.join("artifacts/records"),
        ),
        (
            cairo.join("example"),
            "example::Decision",
            cairo.join("artifacts/example"),
        ),
        (
            cairo.join("answers"),
            "obelysk_answers::contract::Answers",
            cairo.join("artifacts/answers"),
        ),
        (
            cairo.join("resolver"),
            "resolver::Resolver",
            cairo.join("artifacts/resolver"),
        ),
        (
            cairo.join("treasury"),
            "treasury::Treasury",
            cairo.join("artifacts/treasury"),
        ),
        (
            cairo.join("spend"),
            "obelysk_spend::SpendVerifier",
            cairo.join("artifacts/spend"),
        ),
        (
            cairo.join("pool"),
            "obelysk_pool::contract::Pool",
            cairo.join("artifacts/pool"),
        ),
        (
            pool_tests.join("cairo"),
            "props::probe::Probe",
            pool_tests.join("artifacts/probe"),
        ),
        (
            pool_tests.join("cairo"),
            "props::actor::Actor",
            pool_tests.join("artifacts/actor"),
        ),
        (
            pool_tests.join("cairo"),
            "props::stand_in::StandIn",
            pool_tests.join("artifacts/stand_in"),
        ),
        (
            pool_tests.join("cairo"),
            "props::token::Token",
            pool_tests.join("artifacts/token"),
        ),
        (
            tests.join("cairo"),
            "steps::Steps",
            tests.join("artifacts/steps"),
        ),
        (
            tests.join("verdicts"),
            "verdicts::Verdicts",
            tests.join("artifacts/verdicts"),
        ),
        (
            tests.join("prices"),
            "prices::Prices",
            tests.join("artifacts/prices"),
        ),
    ];
    let out = tempfile::tempdir().expect("a folder");
    for (source, contract, checked_in) in contracts {
        let [sierra, casm] = ["sierra.json", "casm.json"].map(|name| out.path().join(name));
        run_compiler(
            &folder.join("starknet-compile"),
            &[
                "-c".as_ref(),
                contract.as_ref(),
                source.as_ref(),
                sierra.as_ref(),
            ],
        );
        run_compiler(
            &folder.join("starknet-sierra-compile"),
            &[sierra.as_ref(), casm.as_ref()],
        );
        for (compiled, kind) in [(sierra, "sierra.json"), (casm, "casm.json")] {
            let checked_in = checked_in.with_extension(kind);
            let is_identical = std::fs::read(&compiled).expect("reads")
                == std::fs::read(&checked_in).expect("reads");
            assert!(
                is_identical,
                "{} does not match its source {}: recompile it",
                checked_in.display(),
                source.display()
            );
        }
    }
    println!("PASSED_DIGEST may now be {found_digest}");
}
