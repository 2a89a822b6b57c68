//! Imports models that are published as one GGUF or ONNX file.
//!
//! [`unpack`] turns such a file into a small model folder: configuration and tokenizer in the usual
//! files, and a symbolic link to the weights, which are never copied. Everything that reads model
//! folders then works unchanged. The links have fixed names, so a model's id covers the file's
//! contents but not its name.

use super::error::unsupported_file;
use super::{ImportError, ModelConfig, TensorStore, gguf, import_model, onnx};
use crate::graph::decoder::FloatDecoder;
use obelysk_import::unpacked::{GGUF, LINK_PREFIX};
use std::path::{Path, PathBuf};

pub use obelysk_import::unpacked::is_link;

/// A format in which one file describes a whole model.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum FileFormat {
    /// The format of llama.cpp.
    Gguf,
    /// An exported computation graph.
    Onnx,
}

impl FileFormat {
    const ALL: [Self; 2] = [Self::Gguf, Self::Onnx];

    /// Returns the format of an existing file, judging by its extension. A file without a known
    /// extension, such as a blob in a model cache, is recognised if it is a GGUF file.
    #[must_use]
    pub fn of(path: &Path) -> Option<Self> {
        if !path.is_file() {
            return None;
        }
        let extension = path.extension().unwrap_or_default();
        Self::ALL
            .into_iter()
            .find(|format| extension.eq_ignore_ascii_case(format.extension()))
            .or_else(|| gguf::has_magic(path).then_some(Self::Gguf))
    }

    fn extension(self) -> &'static str {
        match self {
            Self::Gguf => GGUF,
            Self::Onnx => "onnx",
        }
    }

    fn link_name(self) -> String {
        format!("{LINK_PREFIX}{}", self.extension())
    }
}

/// Writes the model folder of `file` into the empty folder `dest`, and checks that it can be
/// imported. The folder is valid for as long as `file` stays where it is.
///
/// # Errors
/// Fails if the file is damaged, or holds a model that is not supported.
pub fn unpack(file: &Path, format: FileFormat, dest: &Path) -> Result<(), ImportError> {
    match format {
        FileFormat::Gguf => gguf::unpack(file, dest)?,
        FileFormat::Onnx => onnx::unpack(file, dest)?,
    }
    link(file, &dest.join(format.link_name()))?;
    check(dest).map_err(|error| blame_file(error, file, dest))
}

fn check(folder: &Path) -> Result<(), ImportError> {
    let imported = import_model(folder)?;
    if let ModelConfig::Decoder(config) = &imported.config {
        FloatDecoder::from_headers(config, &imported.tensors)?;
    }
    Ok(())
}

/// Rewrites an error about the generated files in `dest`, which the user never sees, as an error
/// about `file`.
fn blame_file(error: ImportError, file: &Path, dest: &Path) -> ImportError {
    let problem = match error {
        ImportError::Setting {
            file: path,
            setting,
            value,
            supported,
        } => {
            let is_generated = !path.starts_with(dest) || path == dest.join("config.json");
            let name = Path::new(path.file_name().unwrap_or_default());
            return ImportError::Setting {
                file: if is_generated { file } else { name }.to_owned(),
                setting,
                value,
                supported,
            };
        }
        ImportError::OtherWeights { folder, found } if folder.starts_with(dest) => found,
        ImportError::OtherWeights { folder, found } if folder == Path::new("config.json") => found,
        ImportError::MissingTensor(name) => format!("lacks the tensor `{name}`"),
        ImportError::UnusedTensor(name) => {
            format!("has the tensor `{name}`, which this architecture does not use")
        }
        ImportError::Shape {
            name,
            found,
            expected,
        } => format!(
            "has the tensor `{name}` in shape {found:?}, but its settings need {expected:?}"
        ),
        ImportError::Tokenizer(reason) => format!("has an invalid tokenizer: {reason}"),
        other => return other,
    };
    unsupported_file(file, problem)
}

/// Returns the format and the link of the file that `folder` was unpacked from, if any.
pub(crate) fn find_link(folder: &Path) -> Option<(FileFormat, PathBuf)> {
    FileFormat::ALL
        .into_iter()
        .map(|format| (format, folder.join(format.link_name())))
        .find(|(_, link)| link.is_file())
}

/// Opens the tensors of an unpacked folder. Returns `None` for any other folder.
pub(super) fn read_tensors(folder: &Path) -> Option<Result<TensorStore, ImportError>> {
    let (format, link) = find_link(folder)?;
    Some(match format {
        FileFormat::Gguf => gguf::read_tensors(&link),
        FileFormat::Onnx => onnx::read_tensors(&link),
    })
}

/// Creates a symbolic link to `target`.
pub(super) fn link(target: &Path, link: &Path) -> Result<(), ImportError> {
    std::fs::canonicalize(target)
        .and_then(|target| std::os::unix::fs::symlink(target, link))
        .map_err(|error| unsupported_file(link, format!("cannot be created: {error}")))
}

/// Writes one generated file of an unpacked folder.
pub(super) fn write_json(path: &Path, value: &impl serde::Serialize) -> Result<(), ImportError> {
    serde_json::to_vec(value)
        .map_err(std::io::Error::from)
        .and_then(|bytes| std::fs::write(path, bytes))
        .map_err(|error| unsupported_file(path, format!("cannot be written: {error}")))
}

/// Converts a setting that was stored as an f32 back to the short decimal that its author wrote.
pub(super) fn shortest_decimal(value: f32) -> f64 {
    value.to_string().parse().unwrap_or(f64::NAN)
}
