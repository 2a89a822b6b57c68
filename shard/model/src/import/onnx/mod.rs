//! Imports BERT encoders from ONNX files.
//!
//! The graph alone decides the settings and which tensor is which weight: see [`trace`]. The
//! tokenizer and the pooling method come from the usual files beside it.

mod array;
mod constants;
mod encoder;
mod proto;
mod steps;
mod storage;
mod trace;
mod wire;

use super::error::unsupported_file;
use super::file::{link, write_json};
use super::{ImportError, TensorStore, detect_wrong_format};
use encoder::Encoder;
use obelysk_import::sentence::{MODULES_FILE, PIPELINE_CONFIG, TRANSFORMER_CONFIG, module_folders};
use std::fs::File;
use std::io::Read as _;
use std::path::{Component, Path, PathBuf};
use storage::Storage;

/// The file that must be beside the model.
const TOKENIZER_FILE: &str = "tokenizer.json";
/// The files that are used if they are beside the model.
const COMPANION_FILES: [&str; 7] = [
    TOKENIZER_FILE,
    "tokenizer_config.json",
    "special_tokens_map.json",
    "added_tokens.json",
    MODULES_FILE,
    TRANSFORMER_CONFIG,
    PIPELINE_CONFIG,
];

/// A recognised model.
struct Model {
    encoder: Encoder,
    tensors: TensorStore,
}

impl Model {
    /// Reads the model in `path`. `find_data` is passed to [`Storage::open`].
    fn read(
        path: &Path,
        find_data: impl Fn(usize, &str) -> Result<PathBuf, ImportError>,
    ) -> Result<Self, ImportError> {
        let graph = read_graph(path)?;
        let storage = Storage::open(path, &graph, find_data)?;
        let encoder = Encoder::recognise(&graph, &storage).map_err(|reason| {
            let problem = format!(
                "is not the graph of a BERT encoder, the one architecture that is read from ONNX: \
                 {reason}"
            );
            unsupported_file(path, problem)
        })?;
        let mut tensors = TensorStore::default();
        for (name, parameter) in &encoder.parameters {
            let weight = storage.weight(&graph.tensors[parameter.tensor], parameter.layout)?;
            tensors.insert_encoded(name.clone(), weight);
        }
        Ok(Self { encoder, tensors })
    }
}

fn read_graph(path: &Path) -> Result<proto::Graph, ImportError> {
    let unreadable = |error| unsupported_file(path, format!("cannot be read: {error}"));
    let open = || File::open(path).map_err(unreadable);
    let size = path.metadata().map_err(unreadable)?.len();
    let reason = match proto::parse(open()?, size) {
        Ok(graph) => return Ok(graph),
        Err(reason) => reason,
    };
    let mut start = Vec::new();
    open()?
        .take(64)
        .read_to_end(&mut start)
        .map_err(unreadable)?;
    Err(match detect_wrong_format(&start) {
        Some(found) => ImportError::Disguised {
            path: path.to_owned(),
            found,
        },
        None => unsupported_file(
            path,
            format!("is a truncated or damaged ONNX file ({reason}); download it again"),
        ),
    })
}

/// Writes the configuration of an ONNX file into `dest`, with copies of its companion files and
/// links to its external data.
pub(super) fn unpack(path: &Path, dest: &Path) -> Result<(), ImportError> {
    let model = Model::read(path, |index, location| {
        let target = storage::resolve_location(path, location)?;
        link(&target, &dest.join(storage::data_link(index)))?;
        Ok(target)
    })?;
    copy_companions(&companion_folder(path)?, dest)?;
    write_json(&dest.join("config.json"), &model.encoder.config)
}

/// Opens the weights behind `link` in an unpacked folder, under their names in `transformers`.
pub(super) fn read_tensors(link: &Path) -> Result<TensorStore, ImportError> {
    let find_data = |index, _: &str| Ok(link.with_file_name(storage::data_link(index)));
    Ok(Model::read(link, find_data)?.tensors)
}

/// Returns the folder with the tokenizer. Repositories keep their exports in a subfolder `onnx`,
/// and the complete settings above it.
fn companion_folder(model: &Path) -> Result<PathBuf, ImportError> {
    let path = std::path::absolute(model).unwrap_or_else(|_| model.to_owned());
    let own = path.parent();
    let above = own
        .filter(|own| own.ends_with("onnx"))
        .and_then(Path::parent);
    let mut folders = above.into_iter().chain(own);
    let found = folders.find(|folder| folder.join(TOKENIZER_FILE).is_file());
    found.map(Path::to_owned).ok_or_else(|| {
        let problem = "has no tokenizer.json beside it; copy the model's tokenizer files there, and \
                       its modules.json and 1_Pooling if it has them";
        unsupported_file(model, problem)
    })
}

fn copy_companions(folder: &Path, dest: &Path) -> Result<(), ImportError> {
    let modules = std::fs::read(folder.join(MODULES_FILE)).unwrap_or_default();
    let module_configs = module_folders(&modules)
        .into_iter()
        .map(|module| Path::new(&module).join("config.json"))
        .filter(|name| {
            name.components()
                .all(|part| matches!(part, Component::Normal(_)))
        });
    let names = COMPANION_FILES.into_iter().map(PathBuf::from);
    for name in names.chain(module_configs) {
        let source = folder.join(&name);
        let target = dest.join(&name);
        if source.is_file() && !target.exists() {
            std::fs::create_dir_all(target.parent().unwrap_or(dest))
                .and_then(|()| std::fs::copy(&source, &target))
                .map_err(|error| unsupported_file(&source, format!("cannot be copied: {error}")))?;
        }
    }
    Ok(())
}
