//! Finds the bytes of an ONNX model's tensors, in its own file or in external data files beside it.

use super::array::{self, Array};
use super::proto::{BOOL, Data, FLOAT, Graph, INT32, INT64, Tensor};
use crate::import::ImportError;
use crate::import::byte_source::WeightFile;
use crate::import::encoded::{FileTensor, Layout};
use crate::import::error::{quote, unsupported_file};
use anamnesis::GgufType;
use obelysk_import::unpacked::LINK_PREFIX;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Component, Path, PathBuf};

/// Maximum number of external data files. Exporters write at most one for each tensor.
const MAX_DATA_FILES: usize = 4096;

/// Converts the bytes of one value.
type Decoder = fn(&[u8]) -> Option<f64>;

/// A file with tensors.
struct DataFile {
    file: WeightFile,
    size: u64,
}

impl DataFile {
    fn open(path: &Path) -> Result<Self, ImportError> {
        let metadata = path.metadata();
        let metadata =
            metadata.map_err(|error| unsupported_file(path, format!("cannot be read: {error}")))?;
        Ok(Self {
            file: WeightFile::on_disk(path),
            size: metadata.len(),
        })
    }
}

/// The files of one model.
pub(super) struct Storage {
    model: DataFile,
    /// External data files, by the location that the model gives.
    external: BTreeMap<String, DataFile>,
}

/// Returns the name of the link to the external data file with this index.
pub(super) fn data_link(index: usize) -> String {
    format!("{LINK_PREFIX}data-{index}")
}

/// Returns the path of an external data file, which must be in the folder of the `model` file.
pub(super) fn resolve_location(model: &Path, location: &str) -> Result<PathBuf, ImportError> {
    let refuse = |problem: &str| {
        let location = quote(location);
        unsupported_file(model, format!("keeps data in {location}, which {problem}"))
    };
    let outside =
        || refuse("is outside its folder; export the model again with its data beside it");
    let missing = |_| refuse("is missing; put that file beside it");
    let is_inside = |part| matches!(part, Component::Normal(_) | Component::CurDir);
    if !Path::new(location).components().all(is_inside) {
        return Err(outside());
    }
    let folder = std::path::absolute(model).map_err(missing)?;
    let folder = folder.parent().unwrap_or(Path::new("/"));
    let target = folder.join(location).canonicalize().map_err(missing)?;
    // In the hub's cache, both files are symbolic links into one other folder.
    let real_model = model.canonicalize().map_err(missing)?;
    if !target.starts_with(folder.canonicalize().map_err(missing)?)
        && target.parent() != real_model.parent()
    {
        return Err(outside());
    }
    if !target.is_file() {
        return Err(refuse("is not a file"));
    }
    Ok(target)
}

impl Storage {
    /// Opens the files of `graph`. `find` gets the index and the location of each external data
    /// file, in sorted order, and returns its path.
    pub(crate) fn open(
        model: &Path,
        graph: &Graph,
        find: impl Fn(usize, &str) -> Result<PathBuf, ImportError>,
    ) -> Result<Self, ImportError> {
        let locations = graph
            .tensors
            .iter()
            .filter_map(|tensor| match &tensor.data {
                Data::External { location, .. } => Some(location),
                _ => None,
            });
        let locations: BTreeSet<&String> = locations.collect();
        if locations.len() > MAX_DATA_FILES {
            let problem = format!("has more than {MAX_DATA_FILES} external data files");
            return Err(unsupported_file(model, problem));
        }
        let mut external = BTreeMap::new();
        let mut paths = BTreeSet::new();
        for (index, location) in locations.into_iter().enumerate() {
            let path = find(index, location)?;
            external.insert(location.clone(), DataFile::open(&path)?);
            // The files' total size bounds the model's, so none may count twice.
            if !paths.insert(path) {
                let problem = format!("has two names for the data file {}", quote(location));
                return Err(unsupported_file(model, problem));
            }
        }
        Ok(Self {
            model: DataFile::open(model)?,
            external,
        })
    }

    /// Returns the total size of the files.
    pub(crate) fn size(&self) -> u64 {
        self.model.size + self.external.values().map(|data| data.size).sum::<u64>()
    }

    /// Returns the file and the offset of a tensor's values, if the file holds all of them.
    fn locate(&self, tensor: &Tensor, value_bytes: usize) -> Option<(&WeightFile, u64)> {
        let count = array::element_count(&shape(tensor)?)?;
        let length = count.checked_mul(value_bytes)? as u64;
        match &tensor.data {
            Data::Raw(bytes) if bytes.end - bytes.start == length => {
                Some((&self.model.file, bytes.start))
            }
            Data::External { location, offset } => {
                let data = self.external.get(location)?;
                (offset.checked_add(length)? <= data.size).then_some((&data.file, *offset))
            }
            _ => None,
        }
    }

    /// Opens a vector or matrix of 32-bit floats.
    pub(crate) fn weight(
        &self,
        tensor: &Tensor,
        layout: Layout,
    ) -> Result<FileTensor, ImportError> {
        let open = || {
            let (file, start) = self.locate(tensor, size_of::<f32>())?;
            FileTensor::new(file.clone(), start, GgufType::F32, &shape(tensor)?, layout)
        };
        open().ok_or_else(|| {
            let name = quote(&tensor.name);
            let problem = format!("lacks values of the tensor {name}; download its files again");
            unsupported_file(self.model.file.path(), problem)
        })
    }

    /// Reads a small tensor. Returns `None` if it is large, incomplete or of an unusual type.
    pub(crate) fn array(&self, tensor: &Tensor) -> Option<Array> {
        let shape = shape(tensor)?;
        let count = array::small_count(&shape)?;
        let (value_bytes, decode): (usize, Decoder) = match tensor.data_type {
            FLOAT => (4, |b| Some(f32::from_le_bytes(b.try_into().ok()?).into())),
            INT32 => (4, |b| Some(i32::from_le_bytes(b.try_into().ok()?).into())),
            INT64 => (8, |b| Some(i64::from_le_bytes(b.try_into().ok()?) as f64)),
            BOOL => (1, |b| Some((b != [0]).into())),
            _ => return None,
        };
        let values = match &tensor.data {
            _ if count == 0 => Vec::new(),
            Data::Integers(values) if values.len() == count => {
                values.iter().map(|&value| value as f64).collect()
            }
            _ => {
                let (file, start) = self.locate(tensor, value_bytes)?;
                let mut bytes = vec![0; count * value_bytes];
                file.read_at(start, &mut bytes).ok()?;
                let values = bytes.chunks_exact(value_bytes).map(decode);
                values.collect::<Option<_>>()?
            }
        };
        Some(Array {
            shape,
            values,
            is_float: tensor.data_type == FLOAT,
        })
    }
}

/// Returns a tensor's shape, unless a size is negative or there are too many axes.
pub(super) fn shape(tensor: &Tensor) -> Option<Vec<usize>> {
    array::to_sizes(&tensor.dims)
}
