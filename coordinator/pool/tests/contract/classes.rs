//! Checks that the committed contract classes match their sources and the class hash that wallets
//! trust, and that the pool contains no system call that could change its code.

use super::fixture::{CONTRACTS, TEST_CONTRACTS, short_string};
use crate::support::{artifact, repository_path};
use obelysk_notes::POOL_CLASS;
use std::path::PathBuf;
use std::process::Command;

#[test]
fn pool_class_has_the_trusted_hash_and_is_not_upgradable() {
    assert_eq!(
        format!("{:#x}", artifact(CONTRACTS, "pool").hash()),
        POOL_CLASS
    );
    // The name of each system call appears in the CASM as a short-string constant.
    let uses_syscall = |folder: &str, class: &str, name: &str| {
        let casm =
            std::fs::read_to_string(repository_path(folder).join(format!("{class}.casm.json")))
                .expect("reads");
        casm.contains(&format!("\"{:#x}\"", short_string(name)))
    };
    assert!(
        uses_syscall(TEST_CONTRACTS, "actor", "ReplaceClass")
            && uses_syscall(CONTRACTS, "pool", "CallContract")
    );
    assert!(
        !uses_syscall(CONTRACTS, "pool", "ReplaceClass")
            && !uses_syscall(CONTRACTS, "pool", "LibraryCall")
    );
}

#[test]
fn committed_classes_match_their_sources() {
    let Some(compilers) = std::env::var_os("OBELYSK_CAIRO")
        .filter(|folder| !folder.is_empty())
        .map(PathBuf::from)
    else {
        assert!(
            std::env::var("REQUIRE_CAIRO").as_deref() != Ok("1"),
            "no compilers in OBELYSK_CAIRO"
        );
        eprintln!("SKIPPED: no compilers in OBELYSK_CAIRO; REQUIRE_CAIRO=1 makes this a failure");
        return;
    };
    let out = tempfile::tempdir().expect("a folder");
    let test_contracts = "coordinator/pool/tests/contract/cairo";
    let [sierra, casm] = ["sierra.json", "casm.json"].map(|name| out.path().join(name));
    let run = |command: &mut Command| {
        let output = command.output().expect("the compiler runs");
        assert!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&output.stderr)
        );
    };
    for (source, contract, folder, name) in [
        (
            "protocol/cairo/pool",
            "obelysk_pool::contract::Pool",
            CONTRACTS,
            "pool",
        ),
        (
            test_contracts,
            "props::probe::Probe",
            TEST_CONTRACTS,
            "probe",
        ),
        (
            test_contracts,
            "props::actor::Actor",
            TEST_CONTRACTS,
            "actor",
        ),
        (
            test_contracts,
            "props::stand_in::StandIn",
            TEST_CONTRACTS,
            "stand_in",
        ),
        (
            test_contracts,
            "props::token::Token",
            TEST_CONTRACTS,
            "token",
        ),
    ] {
        run(Command::new(compilers.join("starknet-compile"))
            .args(["-c", contract])
            .arg(repository_path(source))
            .arg(&sierra));
        run(Command::new(compilers.join("starknet-sierra-compile")).args([&sierra, &casm]));
        for (compiled, kind) in [(&sierra, "sierra"), (&casm, "casm")] {
            let committed = repository_path(folder).join(format!("{name}.{kind}.json"));
            let same = std::fs::read(compiled).expect("reads")
                == std::fs::read(&committed).expect("reads");
            assert!(
                same,
                "{} differs from the compiled output of {contract} in {source}: recompile it",
                committed.display()
            );
        }
    }
}
