//! Tests when `prove` reuses generation's products and the weights' codewords.

use crate::sdk::register_tiny;
use crate::toy::{RunOutput, TestHome};

/// Proves 64 rows, which need no padding, and returns the log.
fn prove(home: &TestHome, cache_mb: Option<&str>) -> String {
    let ids = ["5"; 62].join(",");
    let line = format!("prove --model tiny --ids {ids} --max-tokens 3 --ignore-eos --out p.obk");
    let mut command = home.command(&line.split(' ').collect::<Vec<_>>());
    command
        .env("OBELYSK_LOG", "obelysk_runtime=debug,warn")
        .env("NO_COLOR", "1");
    command.envs(cache_mb.map(|limit| ("OBELYSK_CODEWORD_CACHE_MB", limit)));
    RunOutput::from(command.output().unwrap()).expect(0).stderr
}

#[test]
#[ignore = "slow"]
fn products_are_always_reused_and_codewords_from_the_second_proof() {
    let home = TestHome::empty();
    let folder = register_tiny(&home).1.path().join("codewords");
    let file = folder.join("group-000.v1");
    // By default, a tiny model's codewords are not worth caching.
    for limit in [None, Some("0")] {
        let log = prove(&home, limit);
        assert!(log.contains("misses=0") && !log.contains("hits=0"), "{log}");
        assert!(!folder.exists());
    }
    let expected = home.read("p.obk");
    for is_cached in [false, true] {
        prove(&home, Some("1000"));
        assert_eq!(file.exists(), is_cached);
        assert!(home.read("p.obk") == expected);
    }
    std::fs::write(&file, vec![0; file.metadata().unwrap().len() as usize]).unwrap();
    let log = prove(&home, None);
    assert!(log.contains("damaged cached codewords"), "{log}");
    assert!(home.read("p.obk") == expected && !file.exists());
}

#[test]
fn a_failed_write_of_codewords_is_reported_once_and_not_repeated() {
    let home = TestHome::empty();
    let folder = register_tiny(&home).1.path().join("codewords");
    std::fs::create_dir_all(folder.join("partial")).unwrap();
    for is_reported in [true, false] {
        let log = prove(&home, Some("1000"));
        assert_eq!(log.contains("to try again"), is_reported, "{log}");
        assert!(!folder.join("group-000.v1").exists());
    }
}
