//! Which safetensors files a folder's weights are in, and their headers.
//!
//! `model.safetensors` if it is there; else exactly the shards that `model.safetensors.index.json` names, each of which must exist
//! and hold what the index says; else every `*.safetensors`. Headers are bounded and must account for every byte of the file.

use super::byte_source::WeightFile;
use super::tensors::json;
use super::{ImportError, disguise, instead};
use safetensors::tensor::{Metadata, TensorInfo};
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// Name of the list of shards.
const INDEX: &str = "model.safetensors.index.json";
/// Name of weights in one file.
const WHOLE: &str = "model.safetensors";
/// Largest header read, as in the format's own implementation: a checkpoint of 10^5 tensors needs a tenth of it.
const MAX_HEADER_BYTES: u64 = 100_000_000;

/// Bytes that show what a file is if it is no safetensors file.
const START_BYTES: u64 = 64;

/// Header of one file.
pub(super) struct Header {
    /// The file.
    pub file: WeightFile,
    /// Offset of the first tensor byte.
    pub data_start: u64,
    /// Tensors by name, offsets relative to `data_start`.
    pub tensors: BTreeMap<String, TensorInfo>,
}

#[derive(Deserialize)]
struct Index {
    weight_map: BTreeMap<String, String>,
}

/// Headers of all files that hold the weights.
pub(super) fn headers(folder: &Path) -> Result<Vec<Header>, ImportError> {
    let index = folder.join(INDEX);
    if folder.join(WHOLE).is_file() || !index.exists() {
        return files(folder)?.iter().map(|path| header(path)).collect();
    }
    let map = json::<Index>(&index)?.weight_map;
    let shards: BTreeSet<&String> = map.values().collect();
    let mut out = Vec::with_capacity(shards.len());
    for shard in shards {
        let lost = || ImportError::Shard { index: index.clone(), shard: shard.clone() };
        let plain = Path::new(shard).file_name().is_some_and(|name| name == shard.as_str());
        let path = folder.join(shard);
        if !plain || !path.is_file() {
            return Err(lost());
        }
        let header = header(&path)?;
        let absent = map.iter().find(|(name, file)| *file == shard && !header.tensors.contains_key(*name));
        if let Some((name, _)) = absent {
            let reason = format!("{INDEX} says it holds tensor `{name}`, which it does not");
            return Err(ImportError::Safetensors { path, reason });
        }
        out.push(header);
    }
    if out.is_empty() { Err(ImportError::NoWeights(folder.into())) } else { Ok(out) }
}

/// Files of a folder with all weights in one, or without an index.
fn files(folder: &Path) -> Result<Vec<PathBuf>, ImportError> {
    let whole = folder.join(WHOLE);
    if whole.is_file() {
        return Ok(vec![whole]);
    }
    let list = std::fs::read_dir(folder).map_err(|source| ImportError::File { path: folder.into(), source })?;
    let mut names: Vec<String> = list.flatten().filter_map(|entry| entry.file_name().into_string().ok()).collect();
    names.sort();
    let files: Vec<PathBuf> = names.iter().filter(|n| n.ends_with(".safetensors")).map(|n| folder.join(n)).collect();
    match instead(names.iter().map(String::as_str)) {
        _ if !files.is_empty() => Ok(files),
        Some(found) => Err(ImportError::OtherWeights { folder: folder.into(), found }),
        None => Err(ImportError::NoWeights(folder.into())),
    }
}

fn header(path: &Path) -> Result<Header, ImportError> {
    let size = path.metadata().map_err(|source| ImportError::File { path: path.to_owned(), source })?.len();
    read_header(WeightFile::on_disk(path), size)
}

/// The header of a file of `size` bytes.
pub(super) fn read_header(file: WeightFile, size: u64) -> Result<Header, ImportError> {
    let path = file.path();
    let broken = |reason: String| ImportError::Safetensors { path: path.to_owned(), reason };
    let mut start = vec![0u8; size.min(START_BYTES) as usize];
    file.read_at(0, &mut start)?;
    let Some(length) = start.first_chunk().copied().map(u64::from_le_bytes) else {
        return Err(broken(format!("{size} bytes are no header")));
    };
    if length > MAX_HEADER_BYTES || length > size - 8 {
        if let Some(found) = disguise(&start) {
            return Err(ImportError::Disguised { path: path.to_owned(), found });
        }
        return Err(broken(format!("a header of {length} bytes in a file of {size}")));
    }
    let mut text = vec![0u8; length as usize];
    file.read_at(8, &mut text)?;
    // Deserialising checks that the tensors lie end to end and have the bytes their shapes need.
    let metadata: Metadata = serde_json::from_slice(&text).map_err(|e| broken(e.to_string()))?;
    let data_start = 8 + length;
    if data_start.checked_add(metadata.data_len() as u64) != Some(size) {
        return Err(broken(format!("{} bytes of tensors in a file of {size}", metadata.data_len())));
    }
    let tensors = metadata.tensors().into_iter().map(|(name, info)| (name, info.clone())).collect();
    Ok(Header { file, data_start, tensors })
}
