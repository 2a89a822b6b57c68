//! Selects which files of a published model to fetch, and computes and records their digests.

use super::error::{FetchError, io_error_at};
use crate::sentence::{
    MODULES_FILE, PIPELINE_CONFIG as SENTENCES, TRANSFORMER_CONFIG, module_folders,
};
use crate::{ADAPTER_FILE, adapter, unsupported_weights_hint};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;
use std::path::{Path, PathBuf};

/// Name of the index file that lists the shards of a sharded checkpoint.
pub const INDEX: &str = "model.safetensors.index.json";
/// Maximum size of an index file. The indexes of the largest models have 2,000 lines.
pub(crate) const MAX_INDEX_BYTES: u64 = 64 << 20;
/// Name of the file, in the model's folder, that records what was fetched.
pub const DIGESTS_FILE: &str = "obelysk-digests.json";
/// Maximum size of that record, which has one entry per file.
const MAX_RECORD_BYTES: u64 = 16 << 20;
/// Name of the weights file of an unsharded checkpoint.
pub(crate) const SINGLE_WEIGHTS_FILE: &str = "model.safetensors";
/// Files to fetch in addition to the weights.
pub(crate) const METADATA_FILES: [&str; 15] = [
    CONFIG,
    "generation_config.json",
    "tokenizer.json",
    "tokenizer_config.json",
    "chat_template.jinja",
    "chat_template.json",
    "additional_chat_templates/default.jinja",
    "special_tokens_map.json",
    "added_tokens.json",
    "vocab.txt",
    MODULES_FILE,
    TRANSFORMER_CONFIG,
    SENTENCES,
    "1_Pooling/config.json",
    INDEX,
];
/// Name of the configuration file of a model or of a sentence-transformers module.
pub(crate) const CONFIG: &str = "config.json";

/// Size and digests of a file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileDigest {
    /// Path inside the folder.
    pub name: String,
    /// Size in bytes.
    pub size: u64,
    /// SHA-256, hexadecimal.
    pub sha256: String,
    /// BLAKE3, hexadecimal.
    pub blake3: String,
}

/// A record of the files that were fetched and of their source.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The source as it is passed to `fetch`. For a folder, only its name is recorded.
    pub source: String,
    /// Commit on the hub.
    pub revision: Option<String>,
    /// The fetched files, sorted by name.
    pub files: Vec<FileDigest>,
}

/// A safetensors index, which maps each tensor name to its shard file.
#[derive(Deserialize)]
struct SafetensorsIndex {
    weight_map: BTreeMap<String, String>,
}

impl Record {
    /// Reads the record in `folder`, or returns `None` if there is none.
    ///
    /// # Errors
    /// Fails if the record cannot be read or parsed.
    pub fn read(folder: &Path) -> Result<Option<Self>, FetchError> {
        let path = folder.join(DIGESTS_FILE);
        let file = match std::fs::File::open(&path) {
            Ok(file) => file,
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(e) => return Err(io_error_at(&path)(e)),
        };
        let mut bytes = Vec::new();
        file.take(MAX_RECORD_BYTES)
            .read_to_end(&mut bytes)
            .map_err(io_error_at(&path))?;
        serde_json::from_slice(&bytes)
            .map(Some)
            .map_err(|e| io_error_at(&path)(e.into()))
    }

    pub(super) fn write(&self, folder: &Path) -> Result<(), FetchError> {
        let path = folder.join(DIGESTS_FILE);
        let text = serde_json::to_vec_pretty(self).map_err(|e| io_error_at(&path)(e.into()))?;
        std::fs::write(&path, text).map_err(io_error_at(&path))
    }
}

/// Contents of the index files that determine which other files are needed.
#[derive(Default)]
pub(crate) struct IndexFiles {
    /// Contents of [`INDEX`], if the model has one.
    pub index: Option<Vec<u8>>,
    /// Contents of `modules.json`, which lists an encoder's sentence-transformers modules, if the
    /// model has one.
    pub modules: Option<Vec<u8>>,
}

impl IndexFiles {
    /// Returns the names of the index files that occur in `names`.
    pub(crate) fn file_names(names: &[String]) -> impl Iterator<Item = &'static str> {
        [INDEX, MODULES_FILE]
            .into_iter()
            .filter(|file| names.iter().any(|name| name == file))
    }

    /// Reads from `folder` the index files that occur in `names`.
    pub(crate) fn read(names: &[String], folder: &Path) -> Result<Self, FetchError> {
        let read = |name: &str| {
            let is_listed = names.iter().any(|n| n == name);
            is_listed
                .then(|| read_prefix(&folder.join(name), MAX_INDEX_BYTES))
                .transpose()
        };
        Ok(Self {
            index: read(INDEX)?,
            modules: read(MODULES_FILE)?,
        })
    }
}

/// Returns the sorted names of the files to fetch out of `names`: the model's metadata files and
/// its weights. Weights are chosen in the same order as in `transformers`: `model.safetensors`,
/// else the shards in the index, else all other safetensors files. Many repositories contain their
/// weights twice; only one copy is selected. An adapter takes precedence over a model beside it,
/// as in `transformers`.
///
/// # Errors
/// Fails if shards, the weights or the config are missing.
pub(crate) fn select_files(
    model: &str,
    names: &[String],
    index_files: &IndexFiles,
) -> Result<Vec<String>, FetchError> {
    let has_file = |name: &str| names.iter().any(|n| n == name);
    let other_weights = |found: String| FetchError::OtherWeights {
        model: model.to_owned(),
        found,
    };
    let module_folders = index_files
        .modules
        .as_deref()
        .map(module_folders)
        .unwrap_or_default();
    let metadata = METADATA_FILES.into_iter().map(str::to_owned).chain(
        module_folders
            .iter()
            .map(|folder| format!("{folder}/{CONFIG}")),
    );
    let mut selected: BTreeSet<String> = metadata
        .filter(|name| has_file(name) && !name.contains(".."))
        .collect();
    if has_file(ADAPTER_FILE) {
        if !has_file(adapter::WEIGHTS_FILE) {
            return Err(other_weights(adapter::NO_WEIGHTS_HINT.to_owned()));
        }
        selected.retain(|name| ![CONFIG, INDEX].contains(&name.as_str()));
        selected.extend([ADAPTER_FILE, adapter::WEIGHTS_FILE].map(str::to_owned));
        return Ok(selected.into_iter().collect());
    }
    let weights: BTreeSet<String> = match &index_files.index {
        _ if has_file(SINGLE_WEIGHTS_FILE) => BTreeSet::from([SINGLE_WEIGHTS_FILE.to_owned()]),
        Some(bytes) => shard_names(model, bytes)?,
        // `consolidated.*` files hold the same weights in the authors' own layout.
        None => names
            .iter()
            .filter(|n| {
                is_plain_file_name(n)
                    && n.ends_with(".safetensors")
                    && !n.starts_with("consolidated")
            })
            .cloned()
            .collect(),
    };
    if let Some(shard) = weights.iter().find(|shard| !has_file(shard)) {
        return Err(FetchError::MissingShard {
            model: model.to_owned(),
            shard: shard.clone(),
        });
    }
    if weights.is_empty() || !has_file(CONFIG) {
        let hint = unsupported_weights_hint(names.iter().map(String::as_str))
            .filter(|_| weights.is_empty());
        return Err(hint.map_or_else(|| FetchError::NoModel(model.to_owned()), other_weights));
    }
    selected.extend(weights);
    Ok(selected.into_iter().collect())
}

/// Returns the shard file names listed in a safetensors index.
pub(crate) fn shard_names(model: &str, bytes: &[u8]) -> Result<BTreeSet<String>, FetchError> {
    let invalid_index = |reason: String| FetchError::Index {
        model: model.to_owned(),
        reason,
    };
    let index: SafetensorsIndex =
        serde_json::from_slice(bytes).map_err(|e| invalid_index(e.to_string()))?;
    let shards: BTreeSet<String> = index.weight_map.into_values().collect();
    match shards
        .iter()
        .find(|shard| !is_plain_file_name(shard) || !shard.ends_with(".safetensors"))
    {
        Some(shard) => Err(invalid_index(format!(
            "`{shard}` is not the name of a safetensors file"
        ))),
        None => Ok(shards),
    }
}

/// Returns whether `name` is a bare file name that is safe in a path and in a URL.
fn is_plain_file_name(name: &str) -> bool {
    !name.starts_with('.')
        && name
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
}

/// Lists the files of a folder that can be part of a model: the top-level files, and `config.json`
/// in direct subfolders.
pub(crate) fn list_model_files(folder: &Path) -> Result<Vec<String>, FetchError> {
    let mut names = Vec::new();
    for entry in std::fs::read_dir(folder)
        .map_err(io_error_at(folder))?
        .flatten()
    {
        let Ok(name) = entry.file_name().into_string() else {
            continue;
        };
        let path = entry.path();
        if path.is_file() {
            names.push(name);
        } else if path.join(CONFIG).is_file() {
            names.push(format!("{name}/{CONFIG}"));
        }
    }
    names.sort();
    Ok(names)
}

/// Reads at most the first `max_bytes` bytes of a file.
pub(crate) fn read_prefix(path: &Path, max_bytes: u64) -> Result<Vec<u8>, FetchError> {
    let mut bytes = Vec::new();
    let file = std::fs::File::open(path).map_err(io_error_at(path))?;
    file.take(max_bytes)
        .read_to_end(&mut bytes)
        .map_err(io_error_at(path))?;
    Ok(bytes)
}

/// Returns the path of `name` inside `folder`, and creates its parent folders.
pub(crate) fn prepare_path(folder: &Path, name: &str) -> Result<PathBuf, FetchError> {
    let path = folder.join(name);
    if let Some(folder) = path.parent() {
        std::fs::create_dir_all(folder).map_err(io_error_at(folder))?;
    }
    Ok(path)
}

/// Computes the size and digests of the file at `path`.
///
/// # Errors
/// Fails if the file cannot be read.
pub fn digest(path: &Path, name: &str) -> Result<FileDigest, FetchError> {
    let mut file = std::fs::File::open(path).map_err(io_error_at(path))?;
    let mut sha = Sha256::new();
    let mut blake = blake3::Hasher::new();
    let mut size = 0u64;
    let mut buffer = vec![0u8; 1 << 20];
    loop {
        let n = file.read(&mut buffer).map_err(io_error_at(path))?;
        if n == 0 {
            break;
        }
        sha.update(&buffer[..n]);
        blake.update(&buffer[..n]);
        size += n as u64;
    }
    let sha256 = hex::encode(sha.finalize());
    Ok(FileDigest {
        name: name.to_owned(),
        size,
        sha256,
        blake3: blake.finalize().to_hex().to_string(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(list: &[&str]) -> Vec<String> {
        list.iter().map(|&n| n.to_owned()).collect()
    }

    fn select(list: &[&str], index: Option<&str>) -> Result<Vec<String>, FetchError> {
        select_files(
            "org/m",
            &names(list),
            &IndexFiles {
                index: index.map(|text| text.as_bytes().to_vec()),
                modules: None,
            },
        )
    }

    #[test]
    fn only_one_copy_of_the_weights_is_selected() {
        let duplicated_weights = [
            "README.md",
            "config.json",
            "consolidated.safetensors",
            "model.safetensors",
            "x/y.safetensors",
        ];
        assert_eq!(
            select(&duplicated_weights, None).unwrap(),
            ["config.json", "model.safetensors"]
        );
        let index = r#"{"metadata": {}, "weight_map": {"a": "model-1.safetensors", "b": "model-2.safetensors"}}"#;
        let sharded = [
            "config.json",
            "consolidated.safetensors",
            "model-1.safetensors",
            "model-2.safetensors",
            INDEX,
        ];
        let selected = select(&sharded, Some(index)).unwrap();
        assert_eq!(
            selected,
            [
                "config.json",
                "model-1.safetensors",
                "model-2.safetensors",
                INDEX
            ]
        );
        // If both are present, `transformers` uses the single file.
        let both = [&sharded[..], &["model.safetensors"]].concat();
        assert_eq!(
            select(&both, Some(index)).unwrap(),
            ["config.json", "model.safetensors", INDEX]
        );
        let other = [
            "config.json",
            "consolidated.00.safetensors",
            "weights.safetensors",
            "more.safetensors",
        ];
        assert_eq!(
            select(&other, None).unwrap(),
            ["config.json", "more.safetensors", "weights.safetensors"]
        );
    }

    #[test]
    fn configs_of_listed_modules_are_selected() {
        let modules = br#"[{"idx": 0, "path": "", "type": "x.Transformer"}, {"idx": 1, "path": "pool", "type": "x.Pooling"}]"#;
        let list = names(&[
            "config.json",
            "model.safetensors",
            "modules.json",
            "onnx/config.json",
            "pool/config.json",
        ]);
        let selected = select_files(
            "m",
            &list,
            &IndexFiles {
                index: None,
                modules: Some(modules.to_vec()),
            },
        )
        .unwrap();
        assert_eq!(
            selected,
            [
                "config.json",
                "model.safetensors",
                "modules.json",
                "pool/config.json"
            ]
        );
    }

    #[test]
    fn missing_files_are_reported() {
        let index = r#"{"weight_map": {"a": "model-1.safetensors", "b": "model-2.safetensors"}}"#;
        let error =
            select(&["config.json", "model-1.safetensors", INDEX], Some(index)).unwrap_err();
        assert!(
            error.to_string().contains("`model-2.safetensors`")
                && error.to_string().contains("org/m"),
            "{error}"
        );
        for index in [
            r#"{"weight_map": {"a": "../model-1.safetensors"}}"#,
            r#"{"weight_map": {"a": "x.bin"}}"#,
            "{}",
            "",
        ] {
            assert!(matches!(
                select(&["config.json", INDEX], Some(index)),
                Err(FetchError::Index { .. })
            ));
        }
        for incomplete in [
            &["model.safetensors"][..],
            &["config.json", "..safetensors"],
            &["README.md"],
        ] {
            assert!(matches!(
                select(incomplete, None),
                Err(FetchError::NoModel(_))
            ));
        }
    }

    #[test]
    fn unsupported_weight_formats_are_reported_with_a_hint() {
        for (list, keywords) in [
            (
                &["config.json", "pytorch_model.bin"][..],
                "pickled pytorch_model.bin transformers refs/pr/",
            ),
            (
                &["config.json", "pytorch_model-00001-of-00002.bin"],
                "pickled",
            ),
            (&["model-q4.gguf"], "model-q4.gguf safetensors"),
            (&["config.json", "tf_model.h5"], "tf_model.h5 safetensors"),
            (
                &["adapter_config.json", "adapter_model.bin"],
                "adapter_model.safetensors pickled",
            ),
            // `transformers` would load the base model that the adapter names.
            (
                &["adapter_config.json", "config.json", "model.safetensors"],
                "adapter_model.safetensors",
            ),
        ] {
            let text = select(list, None).unwrap_err().to_string();
            assert!(
                text.contains("org/m") && keywords.split(' ').all(|word| text.contains(word)),
                "{list:?}: {text}"
            );
        }
    }
}
