//! Merges a LoRA adapter into its base model while the weights are read.
//!
//! [`unpack`] writes a model folder of symbolic links: to the base model's files, and under fixed
//! names to the adapter's two. Everything that reads model folders then works unchanged, and a
//! model's id covers the contents of both.

use super::byte_source::ByteRange;
use super::encoded::EncodedTensor;
use super::error::{ADAPTER_FILE, quote, unsupported_file};
use super::file::link;
use super::tensors::{Region, TensorStore};
use super::{ImportError, ModelConfig, import_model, shards};
use obelysk_import::adapter::{NO_WEIGHTS_HINT, WEIGHTS_FILE, refuse_added_tokens};
use obelysk_import::fetch::DIGESTS_FILE;
use obelysk_import::names::{canonical_name, is_stored_by_input};
use obelysk_import::quantised::WeightEncoding;
use obelysk_import::{multimodal, spellings};
use std::collections::BTreeSet;
use std::ops::Range;
use std::path::{Path, PathBuf};

pub use obelysk_import::adapter::{AdapterConfig, is_adapter};

/// Name of the link to the adapter's weights in an unpacked folder.
pub const WEIGHTS_LINK: &str = "obelysk-source.adapter-weights";
const CONFIG_LINK: &str = "obelysk-source.adapter-config";
/// Files that are saved together, so one folder's are never mixed with the other's.
const TOKENIZER_SETTINGS: [&str; 6] = [
    "tokenizer_config.json",
    "special_tokens_map.json",
    "added_tokens.json",
    "chat_template.jinja",
    "chat_template.json",
    "additional_chat_templates",
];
/// Other files of an adapter that replace those of its base.
const OWN_FILES: [&str; 4] = [
    "tokenizer.json",
    "generation_config.json",
    "calibration.txt",
    "eval.txt",
];
const EMBEDDINGS: [&str; 2] = ["model.embed_tokens.weight", "transformer.wte.weight"];
const HEAD: &str = "lm_head.weight";

/// Reads the settings of the adapter in `folder`.
///
/// # Errors
/// Fails if they are invalid or not supported, or if the adapter's weights are missing.
pub fn read_config(folder: &Path) -> Result<AdapterConfig, ImportError> {
    let config = AdapterConfig::read(&folder.join(ADAPTER_FILE))?;
    if !folder.join(WEIGHTS_FILE).is_file() {
        return Err(unsupported_file(folder, NO_WEIGHTS_HINT));
    }
    Ok(config)
}

/// Writes the folder of the merged model into the empty folder `dest`, and checks that the two
/// belong together. It is valid for as long as `adapter` and `base` stay where they are.
///
/// # Errors
/// Fails if either is damaged or not supported, or if the adapter was made for another model.
pub fn unpack(adapter: &Path, base: &Path, dest: &Path) -> Result<(), ImportError> {
    if is_adapter(base) || is_merged(base) || base.join("descriptor.bin").exists() {
        let problem =
            "holds an adapter or an integer model, but an adapter's base must be a checkpoint";
        return Err(unsupported_file(base, problem));
    }
    // These errors name the files by the paths that the user knows.
    read_config(adapter)?;
    import_model(base)?;
    refuse_added_tokens(adapter, base)?;

    let own_files = TOKENIZER_SETTINGS.into_iter().chain(OWN_FILES);
    for name in own_files.filter(|name| adapter.join(name).exists()) {
        link(&adapter.join(name), &dest.join(name))?;
    }
    link(&adapter.join(ADAPTER_FILE), &dest.join(CONFIG_LINK))?;
    link(&adapter.join(WEIGHTS_FILE), &dest.join(WEIGHTS_LINK))?;
    let has_own_settings = adapter.join(TOKENIZER_SETTINGS[0]).is_file();
    let entries = std::fs::read_dir(base).map_err(|source| ImportError::File {
        path: base.to_owned(),
        source,
    })?;
    for entry in entries.flatten() {
        let name = entry.file_name();
        let is_replaced = dest.join(&name).exists()
            || (has_own_settings && TOKENIZER_SETTINGS.iter().any(|own| name == *own));
        if !is_replaced && name != DIGESTS_FILE && entry.path().exists() {
            link(&entry.path(), &dest.join(name))?;
        }
    }
    import_model(dest).map(drop)
}

/// Returns whether [`unpack`] wrote this folder.
pub fn is_merged(folder: &Path) -> bool {
    folder.join(WEIGHTS_LINK).symlink_metadata().is_ok()
}

/// Adds the adapter of an unpacked folder to the `tensors` of its base model.
pub(super) fn merge(
    folder: &Path,
    model: &ModelConfig,
    tensors: &mut TensorStore,
) -> Result<(), ImportError> {
    let target = |link: &str| std::fs::read_link(folder.join(link)).unwrap_or(folder.join(link));
    let file = target(WEIGHTS_LINK);
    let header = shards::read_local_header(&file)?;
    let mut merger = Merger {
        config: AdapterConfig::read(&target(CONFIG_LINK))?,
        factors: TensorStore::from_headers(vec![header], &WeightEncoding::default())?,
        file,
        model,
        tensors,
    };
    let names: Vec<String> = merger.factors.names().map(str::to_owned).collect();
    if names.is_empty() {
        return Err(merger.error("has no tensors".to_owned()));
    }
    let mut modules = BTreeSet::new();
    for name in &names {
        // peft stores the whole matrix of an adapted embedding or head, in case it was resized.
        if let Some(module) = name.strip_suffix(".base_layer.weight") {
            merger.replace_base(module, name)?;
            continue;
        }
        let found = Kind::ALL.into_iter().find_map(|kind| {
            let mut suffixes = kind.suffixes().into_iter();
            Some((suffixes.find_map(|suffix| name.strip_suffix(suffix))?, kind))
        });
        modules.insert(found.ok_or_else(|| {
            merger.error(format!(
                "has the tensor {}, which is no factor of plain LoRA; merge the adapter with peft's \
                 `merge_and_unload`",
                quote(name)
            ))
        })?);
    }
    (modules.into_iter()).try_for_each(|(module, kind)| merger.add(module, kind))
}

/// The kind of an adapted module.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Linear,
    Embedding,
}

impl Kind {
    const ALL: [Self; 2] = [Self::Linear, Self::Embedding];

    /// Returns the endings of the names of A and B.
    fn suffixes(self) -> [&'static str; 2] {
        match self {
            Self::Linear => [".lora_A.weight", ".lora_B.weight"],
            Self::Embedding => [".lora_embedding_A", ".lora_embedding_B"],
        }
    }
}

struct Merger<'a> {
    config: AdapterConfig,
    factors: TensorStore,
    file: PathBuf,
    model: &'a ModelConfig,
    tensors: &'a mut TensorStore,
}

/// Returns a module's name in the base model's class, without the prefix of peft's wrappers.
fn unwrapped(module: &str) -> &str {
    module.strip_prefix("base_model.model.").unwrap_or(module)
}

impl Merger<'_> {
    /// Returns the name and shape of the base model's matrix for a module. Returns `None` for a
    /// module of the vision tower, which is left out.
    fn locate(&mut self, module: &str) -> Result<Option<(String, [usize; 2])>, ImportError> {
        let mut name = canonical_name(&format!("{}.weight", unwrapped(module)));
        if multimodal::is_vision_tensor(&name) {
            return Ok(None);
        }
        if let ModelConfig::Decoder(config) = self.model {
            // An adapter has the names that `transformers` uses in memory, which may not be stored.
            let respell = |name: &str| spellings::respell(config.layout(), name);
            if !self.tensors.contains(&name) {
                self.tensors.rename(respell);
                name = respell(&name).unwrap_or(name);
            }
            // The adapter changes one of two tied matrices, as it does in an engine that serves it.
            let embedding = EMBEDDINGS[usize::from(config.position_table)];
            if config.tied && [embedding, HEAD].contains(&name.as_str()) {
                for (stored, absent) in [(embedding, HEAD), (HEAD, embedding)] {
                    if !self.tensors.contains(absent) {
                        self.tensors.duplicate(stored, absent);
                    }
                }
            }
        }
        match self.tensors.shape(&name) {
            Some(&[rows, columns]) => Ok(Some((name, [rows, columns]))),
            _ => Err(self.error(format!(
                "adapts the matrix {}, which the base model lacks; give the model that the adapter \
                 was trained on with --base",
                quote(&name)
            ))),
        }
    }

    fn replace_base(&mut self, module: &str, stored: &str) -> Result<(), ImportError> {
        let Some((name, shape)) = self.locate(module)? else {
            return Ok(());
        };
        let found = self.factors.shape(stored).unwrap_or_default();
        if found != shape {
            return Err(self.error(format!(
                "has `{name}` in shape {found:?}, but the base model in {shape:?}; added tokens are \
                 not supported, so merge the adapter with peft's `merge_and_unload`"
            )));
        }
        let mut own = self.factors.split_off(stored);
        own.rename(|_| Some(name.clone()));
        self.tensors.extend(own);
        Ok(())
    }

    fn add(&mut self, module: &str, kind: Kind) -> Result<(), ImportError> {
        let Some((name, shape)) = self.locate(module)? else {
            return Ok(());
        };
        let is_transposed = kind == Kind::Embedding || is_stored_by_input(&name);
        let [inputs, outputs] = if is_transposed {
            shape
        } else {
            [shape[1], shape[0]]
        };
        let rank = self.config.rank(unwrapped(module));
        let [a, b] = kind.suffixes().map(|suffix| format!("{module}{suffix}"));
        let merged = MergedMatrix {
            a: self.take_factor(a, [rank, inputs])?,
            b: self.take_factor(b, [outputs, rank])?,
            base: Matrix {
                store: self.tensors.split_off(&name),
                name: name.clone(),
                shape,
            },
            scale: self.config.scale(unwrapped(module)) as f32,
            is_transposed,
        };
        self.tensors.insert_encoded(name, merged);
        Ok(())
    }

    fn take_factor(&mut self, name: String, shape: [usize; 2]) -> Result<Matrix, ImportError> {
        match self.factors.shape(&name) {
            None => Err(self.error(format!("lacks the tensor {}", quote(&name)))),
            Some(found) if found != shape || shape.contains(&0) => Err(self.error(format!(
                "has {} in shape {found:?}, but the base model and the rank in adapter_config.json \
                 need {shape:?}",
                quote(&name)
            ))),
            Some(_) => {
                self.factors.check(&name, &shape)?;
                Ok(Matrix {
                    store: self.factors.split_off(&name),
                    name,
                    shape,
                })
            }
        }
    }

    fn error(&self, problem: String) -> ImportError {
        unsupported_file(&self.file, problem)
    }
}

/// A matrix in a store of its own.
#[derive(Debug)]
struct Matrix {
    store: TensorStore,
    name: String,
    shape: [usize; 2],
}

impl Matrix {
    fn read(&self, rows: Range<usize>, columns: Range<usize>) -> Result<Vec<f32>, ImportError> {
        let region = Region {
            matrix: 0,
            rows,
            columns,
        };
        self.store.region(&self.name, &self.shape, &region)
    }

    /// Reads a region of the transposed matrix.
    fn read_transposed(
        &self,
        rows: Range<usize>,
        columns: Range<usize>,
    ) -> Result<Vec<f32>, ImportError> {
        let count = rows.len();
        let stored = self.read(columns, rows)?;
        let column = |index: usize| stored[index..].iter().step_by(count).copied();
        Ok((0..count).flat_map(column).collect())
    }
}

/// `W + scale * B A`, or with the transposed product if the rows of W are its inputs.
#[derive(Debug)]
struct MergedMatrix {
    base: Matrix,
    a: Matrix,
    b: Matrix,
    scale: f32,
    is_transposed: bool,
}

impl EncodedTensor for MergedMatrix {
    fn shape(&self) -> &[usize] {
        &self.base.shape
    }

    fn read_rows(&self, rows: Range<usize>) -> Result<Vec<f32>, ImportError> {
        self.read_region(&Region {
            matrix: 0,
            rows,
            columns: 0..self.base.shape[1],
        })
    }

    fn read_region(&self, region: &Region) -> Result<Vec<f32>, ImportError> {
        let Region { rows, columns, .. } = region;
        if rows.is_empty() || columns.is_empty() {
            return Ok(Vec::new());
        }
        let rank = self.a.shape[0];
        let (left, right) = if self.is_transposed {
            (
                self.a.read_transposed(rows.clone(), 0..rank)?,
                self.b.read_transposed(0..rank, columns.clone())?,
            )
        } else {
            (
                self.b.read(rows.clone(), 0..rank)?,
                self.a.read(0..rank, columns.clone())?,
            )
        };
        let mut values = self.base.read(rows.clone(), columns.clone())?;
        let mut change = vec![0.0; columns.len()];
        // Each sum runs over the rank in order, so a weight does not depend on the region or machine.
        for (row, factors) in values
            .chunks_exact_mut(columns.len())
            .zip(left.chunks_exact(rank))
        {
            change.fill(0.0);
            for (factor, terms) in factors.iter().zip(right.chunks_exact(columns.len())) {
                change
                    .iter_mut()
                    .zip(terms)
                    .for_each(|(sum, term)| *sum += factor * term);
            }
            row.iter_mut()
                .zip(&change)
                .for_each(|(w, sum)| *w += self.scale * sum);
        }
        Ok(values)
    }

    fn ranges(&self) -> Vec<ByteRange> {
        let parts = [&self.base, &self.a, &self.b].into_iter();
        parts
            .flat_map(|part| part.store.ranges(&part.name))
            .collect()
    }
}
