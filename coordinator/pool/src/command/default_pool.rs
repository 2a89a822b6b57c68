//! Finds the pool of a command that has no `--pool`: the one in the environment, or else the one
//! that `pool deploy` last recorded for the network.

use super::POOL;
use crate::PoolError;
use obelysk_files::Access;
use obelysk_starknet::Felt;
use obelysk_starknet::chain::Network;
use obelysk_starknet::command::felt;
use obelysk_starknet::terminal::note;
use obelysk_starknet::variables::variable;
use serde::{Deserialize, Serialize};
use std::io::{ErrorKind, Read as _};
use std::path::{Path, PathBuf};

/// The shell pipeline's name for [`POOL`].
const FALLBACK_POOL: &str = "VM31_POOL_ADDRESS";
/// Name and version of a record's format.
const FORMAT: &str = "obelysk.pool/1";
/// A record has about a hundred bytes, so nothing beyond this size is read.
const MAX_RECORD_BYTES: u64 = 4 << 10;

#[derive(Serialize, Deserialize)]
struct Record {
    format: String,
    pool: String,
}

/// Returns the record's path for a `--network` value. All names of one network give the same path.
fn record_path(home: &Path, network: &str) -> Result<PathBuf, PoolError> {
    let name = network.parse::<Network>()?.to_string();
    let words = name
        .split(|c: char| !c.is_ascii_alphanumeric())
        .filter(|word| !word.is_empty());
    let file = words.collect::<Vec<_>>().join("-").to_ascii_lowercase();
    Ok(home.join("pools").join(format!("{file}.json")))
}

/// Records `pool` as the network's default.
pub(super) fn record(home: &Path, network: &str, pool: Felt) -> Result<(), PoolError> {
    let path = record_path(home, network)?;
    let write = || {
        let record = Record {
            format: FORMAT.to_owned(),
            pool: format!("{pool:#x}"),
        };
        std::fs::create_dir_all(path.parent().unwrap_or(home))?;
        obelysk_files::replace(&path, &serde_json::to_vec(&record)?, Access::Umask)
    };
    write().map_err(|error| {
        PoolError::Input(format!(
            "cannot write {} ({error}): give later commands --pool {pool:#x}",
            path.display()
        ))
    })
}

/// Returns the address of the default pool.
pub(super) fn find(home: &Path, network: &str) -> Result<Felt, PoolError> {
    for name in [POOL, FALLBACK_POOL] {
        if let Some(text) = variable(name) {
            return felt(text.trim())
                .map_err(|reason| PoolError::Input(format!("{name}: {reason}")));
        }
    }
    let pool = read_record(&record_path(home, network)?)?.ok_or_else(|| {
        PoolError::Input(format!(
            "no pool: give --pool ADDRESS, set {POOL}, or create a pool with `pool deploy`"
        ))
    })?;
    note(&format!(
        "using pool {pool:#x}, which `pool deploy` recorded"
    ));
    Ok(pool)
}

fn read_record(path: &Path) -> Result<Option<Felt>, PoolError> {
    let unusable = |reason: String| {
        PoolError::Input(format!(
            "{} {reason}: give --pool ADDRESS, or delete the file",
            path.display()
        ))
    };
    let mut bytes = Vec::new();
    match std::fs::File::open(path)
        .and_then(|file| file.take(MAX_RECORD_BYTES).read_to_end(&mut bytes))
    {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(unusable(format!("cannot be read ({error})"))),
        Ok(_) => {}
    }
    let text = obelysk_files::decode_text(&bytes)
        .map_err(|error| unusable(format!("cannot be read ({error})")))?;
    serde_json::from_str::<Record>(&text)
        .ok()
        .filter(|record| record.format == FORMAT)
        .and_then(|record| felt(&record.pool).ok())
        .map(Some)
        .ok_or_else(|| unusable("is not a pool record that this release can read".to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A record as the first release with this format wrote it.
    const GOLDEN: &str = r#"{"format":"obelysk.pool/1","pool":"0x2a"}"#;

    #[test]
    fn each_network_has_its_own_record() {
        let home = tempfile::tempdir().expect("a folder");
        let read = |network| read_record(&record_path(home.path(), network).expect("a network"));
        record(home.path(), "sepolia", Felt::from(42)).expect("written");
        let path = home.path().join("pools/sn-sepolia.json");
        assert_eq!(std::fs::read_to_string(&path).expect("read"), GOLDEN);
        assert_eq!(read("SN_SEPOLIA").expect("read"), Some(Felt::from(42)));
        assert_eq!(read("devnet").expect("read"), None);
        std::fs::write(&path, format!("\u{feff}{GOLDEN}\r\n")).expect("written");
        assert_eq!(read("sepolia").expect("read"), Some(Felt::from(42)));
        for damaged in [
            "",
            &GOLDEN.replace("/1", "/2"),
            &GOLDEN.replace("0x2a", "pool"),
        ] {
            std::fs::write(&path, damaged).expect("written");
            assert!(
                read("sepolia")
                    .expect_err("damaged")
                    .to_string()
                    .contains("give --pool")
            );
        }
    }
}
