//! Embeds the small `pocket` decoder (`configs/pocket`) in the library, so that a first proof needs
//! no download.

use super::home::{HomeFolder, write_atomic};
use super::known;
use crate::Error;
use serde_json::Value;
use std::path::{Path, PathBuf};

macro_rules! file {
    ($name:literal) => {
        (
            $name,
            include_bytes!(concat!("../../../../configs/pocket/", $name)).as_slice(),
        )
    };
}

/// The name under which the model is registered.
pub const POCKET: &str = "pocket";
/// A second name for the model, which is free even where `pocket` is a stored int8 decoder.
pub const POCKET_INT16: &str = "pocket-int16";
/// The `release` of the model's known id. Its other known ids are those of int8 decoders.
pub(crate) const POCKET_RELEASE: &str = "0.3.0";

/// The model's files, including its calibration and evaluation texts.
const FILES: [(&str, &[u8]); 7] = [
    file!("config.json"),
    file!("generation_config.json"),
    file!("tokenizer.json"),
    file!("tokenizer_config.json"),
    file!("calibration.txt"),
    file!("eval.txt"),
    file!("model.safetensors"),
];

/// Writes the model's files to the cache unless they are already there, and returns their folder.
pub fn folder(home: &HomeFolder) -> Result<PathBuf, Error> {
    let folder = home.cache().join(POCKET);
    std::fs::create_dir_all(&folder)?;
    for (name, bytes) in FILES {
        let path = folder.join(name);
        if !has_contents(&path, bytes) {
            write_atomic(&path, bytes)?;
        }
    }
    Ok(folder)
}

/// Returns the shipped fidelity report of the model's int8 weights, if `source` is the unchanged
/// [`folder`]. A copy elsewhere has none, so registering it measures the report again.
pub(crate) fn shipped_report(home: &HomeFolder, source: &Path) -> Option<Value> {
    let is_unchanged = |(name, bytes): &(&str, &[u8])| has_contents(&source.join(name), bytes);
    if source != home.cache().join(POCKET) || !FILES.iter().all(is_unchanged) {
        return None;
    }
    let release = home.defaults().release;
    known::all()
        .iter()
        .find(|known| known.preset == POCKET && known.release == release)?
        .fidelity_report()
}

fn has_contents(path: &Path, bytes: &[u8]) -> bool {
    std::fs::read(path).is_ok_and(|found| found == bytes)
}
