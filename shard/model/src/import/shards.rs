//! Finds the safetensors files that hold a folder's weights, and reads their headers.
//!
//! It uses `model.safetensors` if that exists. Otherwise it uses exactly the shards in
//! `model.safetensors.index.json`, each of which must exist and contain the tensors that the index
//! lists. Without an index it uses every `*.safetensors` file. Headers are limited in size and must
//! account for every byte of the file.

use super::ImportError;
use super::byte_source::WeightFile;
use obelysk_import::error::{detect_wrong_format, unsupported_weights_hint};
use obelysk_import::read_json;
use safetensors::tensor::{Metadata, TensorInfo};
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// Name of the index file that lists the shards.
const INDEX: &str = "model.safetensors.index.json";
/// Name of the weights file of an unsharded checkpoint.
const SINGLE_WEIGHTS_FILE: &str = "model.safetensors";
/// Maximum header size, the same as in the safetensors library. A checkpoint with 10^5 tensors
/// needs a tenth of it.
const MAX_HEADER_BYTES: u64 = 100_000_000;

/// Number of leading bytes that are read to recognise a file that is not safetensors.
const SNIFF_BYTES: u64 = 64;

/// Header of one file.
pub(super) struct Header {
    /// The file.
    pub file: WeightFile,
    /// Offset of the first tensor byte.
    pub data_start: u64,
    /// Tensors by name, offsets relative to `data_start`.
    pub tensors: BTreeMap<String, TensorInfo>,
}

/// A safetensors index, which maps each tensor name to its shard file.
#[derive(Deserialize)]
struct Index {
    weight_map: BTreeMap<String, String>,
}

/// Reads the headers of all files that hold the weights.
pub(super) fn read_headers(folder: &Path) -> Result<Vec<Header>, ImportError> {
    let index = folder.join(INDEX);
    if folder.join(SINGLE_WEIGHTS_FILE).is_file() || !index.exists() {
        return unindexed_files(folder)?
            .iter()
            .map(|path| read_local_header(path))
            .collect();
    }
    let map = read_json::<Index>(&index)?.weight_map;
    let shards: BTreeSet<&String> = map.values().collect();
    let mut out = Vec::with_capacity(shards.len());
    for shard in shards {
        let missing_shard = || ImportError::Shard {
            index: index.clone(),
            shard: shard.clone(),
        };
        let is_plain_name = Path::new(shard)
            .file_name()
            .is_some_and(|name| name == shard.as_str());
        let path = folder.join(shard);
        if !is_plain_name || !path.is_file() {
            return Err(missing_shard());
        }
        let header = read_local_header(&path)?;
        let absent = map
            .iter()
            .find(|(name, file)| *file == shard && !header.tensors.contains_key(*name));
        if let Some((name, _)) = absent {
            let reason = format!("{INDEX} lists tensor `{name}` in this file, but it is missing");
            return Err(ImportError::Safetensors { path, reason });
        }
        out.push(header);
    }
    if out.is_empty() {
        Err(ImportError::NoWeights(folder.into()))
    } else {
        Ok(out)
    }
}

/// Lists the weights files of a folder that has a single weights file or no index.
fn unindexed_files(folder: &Path) -> Result<Vec<PathBuf>, ImportError> {
    let single_file = folder.join(SINGLE_WEIGHTS_FILE);
    if single_file.is_file() {
        return Ok(vec![single_file]);
    }
    let list = std::fs::read_dir(folder).map_err(|source| ImportError::File {
        path: folder.into(),
        source,
    })?;
    let mut names: Vec<String> = list
        .flatten()
        .filter_map(|entry| entry.file_name().into_string().ok())
        .collect();
    names.sort();
    let files: Vec<PathBuf> = names
        .iter()
        .filter(|n| n.ends_with(".safetensors"))
        .map(|n| folder.join(n))
        .collect();
    match unsupported_weights_hint(names.iter().map(String::as_str)) {
        _ if !files.is_empty() => Ok(files),
        Some(found) => Err(ImportError::OtherWeights {
            folder: folder.into(),
            found,
        }),
        None => Err(ImportError::NoWeights(folder.into())),
    }
}

pub(super) fn read_local_header(path: &Path) -> Result<Header, ImportError> {
    let size = path
        .metadata()
        .map_err(|source| ImportError::File {
            path: path.to_owned(),
            source,
        })?
        .len();
    read_header(WeightFile::on_disk(path), size)
}

/// Reads the header of a file of `size` bytes.
pub(super) fn read_header(file: WeightFile, size: u64) -> Result<Header, ImportError> {
    let path = file.path();
    let invalid = |reason: String| ImportError::Safetensors {
        path: path.to_owned(),
        reason,
    };
    let mut start = vec![0u8; size.min(SNIFF_BYTES) as usize];
    file.read_at(0, &mut start)?;
    let Some(length) = start.first_chunk().copied().map(u64::from_le_bytes) else {
        return Err(invalid(format!("{size} bytes are too few for a header")));
    };
    // The first 8 bytes of the file hold the header's length.
    if length > MAX_HEADER_BYTES || length > size - 8 {
        if let Some(found) = detect_wrong_format(&start) {
            return Err(ImportError::Disguised {
                path: path.to_owned(),
                found,
            });
        }
        return Err(invalid(format!(
            "the header length is {length} bytes, but the file size is {size}"
        )));
    }
    let mut text = vec![0u8; length as usize];
    file.read_at(8, &mut text)?;
    // Deserialising checks that the tensors are contiguous and that their sizes match their shapes.
    let metadata: Metadata = serde_json::from_slice(&text).map_err(|e| invalid(e.to_string()))?;
    let data_start = 8 + length;
    if data_start.checked_add(metadata.data_len() as u64) != Some(size) {
        return Err(invalid(format!(
            "the header describes {} bytes of tensors, but the file size is {size}",
            metadata.data_len()
        )));
    }
    let tensors = metadata
        .tensors()
        .into_iter()
        .map(|(name, info)| (name, info.clone()))
        .collect();
    Ok(Header {
        file,
        data_start,
        tensors,
    })
}
