//! Tests the storage of the secret key.

use super::SeedSigner;

#[test]
fn the_key_survives_a_restart_and_a_damaged_one_is_not_replaced() {
    let folder = tempfile::tempdir().unwrap();
    let key = SeedSigner::open(folder.path()).unwrap().key();
    assert_eq!(SeedSigner::open(folder.path()).unwrap().key(), key);
    assert_ne!(
        SeedSigner::open(tempfile::tempdir().unwrap().path())
            .unwrap()
            .key(),
        key
    );
    for damaged in [&b"short"[..], &[0; 64]] {
        std::fs::write(folder.path().join("seed.key"), damaged).unwrap();
        assert!(
            SeedSigner::open(folder.path())
                .err()
                .unwrap()
                .to_string()
                .contains("damaged")
        );
    }
}
