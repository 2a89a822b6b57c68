//! Embeds the small `pocket` decoder (`configs/pocket`) in the library, so that a first proof needs
//! no download.

use super::home::{HomeFolder, write_atomic};
use crate::Error;
use std::path::PathBuf;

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
    home.create()?;
    let folder = home.cache().join("pocket");
    std::fs::create_dir_all(&folder)?;
    for (name, bytes) in FILES {
        let path = folder.join(name);
        let is_current = std::fs::read(&path).is_ok_and(|found| found == bytes);
        if !is_current {
            write_atomic(&path, bytes)?;
        }
    }
    Ok(folder)
}
