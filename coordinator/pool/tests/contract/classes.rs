//! Checks that the pool's committed class has the hash that wallets trust, and contains no system
//! call that could change its code.

use super::fixture::{CONTRACTS, TEST_CONTRACTS, short_string};
use crate::support::{artifact, repository_path};
use obelysk_notes::POOL_CLASS;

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
