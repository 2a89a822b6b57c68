//! Reads the float tensors of safetensors files on demand and converts them to f32.
//!
//! Only the headers are read up front, so a checkpoint may be larger than memory. The store rejects
//! truncated files, missing shards, duplicate tensor names, non-float dtypes and non-finite values.

use super::byte_source::{ByteRange, WeightFile};
use super::encoded::EncodedTensor;
use super::shards::{self, Header};
use super::{ByteSource, ImportError, file, mxfp4, scaled};
use obelysk_import::quantised::WeightEncoding;
use obelysk_import::{multimodal, names};
use safetensors::Dtype;
use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

/// Number of bytes converted at a time: enough for efficient disk reads, but small compared with
/// any tensor worth streaming.
const CHUNK_BYTES: usize = 1 << 20;
/// Number of unwanted values in each row from which one read per row is faster than reading them.
const MIN_SKIPPED_VALUES: usize = 2048;

/// A rectangle in a matrix, which the last two axes of a tensor form.
pub(crate) struct Region {
    /// Index along the first of three axes, or 0.
    pub matrix: usize,
    pub rows: Range<usize>,
    pub columns: Range<usize>,
}

impl Region {
    /// Selects the region's columns from whole rows of `row_len` values.
    pub(super) fn select_columns(&self, rows: Vec<f32>, row_len: usize) -> Vec<f32> {
        if self.columns.len() == row_len {
            return rows;
        }
        let selected = rows
            .chunks_exact(row_len)
            .map(|row| &row[self.columns.clone()]);
        selected.collect::<Vec<_>>().concat()
    }
}

/// The location of a tensor in a safetensors file.
#[derive(Clone, Debug)]
pub(super) struct StoredTensor {
    pub name: String,
    pub file: WeightFile,
    pub start: u64,
    pub dtype: Dtype,
    pub shape: Vec<usize>,
}

impl StoredTensor {
    pub(crate) fn range(&self) -> ByteRange {
        let bytes = self.shape.iter().product::<usize>() * self.dtype.bitsize() / 8;
        ByteRange {
            file: self.file.name(),
            bytes: self.start..self.start + bytes as u64,
        }
    }

    pub(crate) fn read_bytes(&self, range: Range<usize>) -> Result<Vec<u8>, ImportError> {
        let mut bytes = vec![0; range.len()];
        self.file
            .read_at(self.start + range.start as u64, &mut bytes)?;
        Ok(bytes)
    }
}

/// One tensor, row-major.
#[derive(Clone, Debug, PartialEq)]
pub struct FloatTensor {
    /// Sizes, slowest axis first.
    pub shape: Vec<usize>,
    /// Values.
    pub data: Arc<[f32]>,
}

/// Tensors by name. Cloning copies names and file locations, not values.
#[derive(Clone, Debug, Default)]
pub struct TensorStore(BTreeMap<String, Entry>);

/// A tensor that is in memory, in a file from byte `start` onwards, or decoded on demand.
#[derive(Clone, Debug)]
enum Entry {
    Memory(FloatTensor),
    Encoded(Arc<dyn EncodedTensor>),
    Stored {
        file: WeightFile,
        start: u64,
        dtype: Dtype,
        shape: Vec<usize>,
    },
}

impl TensorStore {
    pub(super) fn read(folder: &Path) -> Result<Self, ImportError> {
        match shards::read_headers(folder) {
            // Safetensors take precedence, so that a link cannot replace a checkpoint's weights.
            Err(error @ ImportError::OtherWeights { .. }) => {
                file::read_tensors(folder).unwrap_or(Err(error))
            }
            headers => Self::from_headers(headers?, &WeightEncoding::read(folder)?),
        }
    }

    /// Opens the safetensors files that `source` serves, whose weights have this encoding. `files` gives
    /// the name and size of each. Only their headers are read.
    pub(crate) fn from_encoded_source(
        source: Arc<dyn ByteSource>,
        files: &BTreeMap<String, u64>,
        encoding: &WeightEncoding,
    ) -> Result<Self, ImportError> {
        let header = |(name, &size): (&String, &u64)| {
            shards::read_header(WeightFile::from_source(name, source.clone()), size)
        };
        Self::from_headers(
            files.iter().map(header).collect::<Result<_, _>>()?,
            encoding,
        )
    }

    /// Returns the byte ranges that reading a tensor needs.
    pub(crate) fn ranges(&self, name: &str) -> Vec<ByteRange> {
        match self.0.get(name) {
            Some(Entry::Encoded(tensor)) => tensor.ranges(),
            _ => self.stored(name).iter().map(StoredTensor::range).collect(),
        }
    }

    pub(super) fn from_headers(
        headers: Vec<Header>,
        encoding: &WeightEncoding,
    ) -> Result<Self, ImportError> {
        let mut store = BTreeMap::new();
        let mut is_multimodal = false;
        for Header {
            file,
            data_start,
            tensors,
        } in headers
        {
            for (name, info) in tensors {
                is_multimodal |= multimodal::marks_multimodal(&name);
                let start = data_start + info.data_offsets.0 as u64;
                let entry = Entry::Stored {
                    file: file.clone(),
                    start,
                    dtype: info.dtype,
                    shape: info.shape,
                };
                if store.insert(names::canonical_name(&name), entry).is_some() {
                    let reason = format!(
                        "tensor `{name}` also occurs in another file of the folder, or twice in \
                         this one"
                    );
                    return Err(ImportError::Safetensors {
                        path: file.path().to_owned(),
                        reason,
                    });
                }
            }
        }
        let mut store = Self(store);
        if is_multimodal {
            store.remove_if(multimodal::is_vision_tensor);
        }
        scaled::attach_scales(&mut store, encoding)?;
        mxfp4::attach_scales(&mut store)?;
        Ok(store)
    }

    /// Reads the tensor `name`, which must have exactly this shape.
    ///
    /// # Errors
    /// Fails if the tensor is missing, has another shape, is not a float tensor, cannot be read, or
    /// has a non-finite value.
    pub fn get(&self, name: &str, shape: &[usize]) -> Result<FloatTensor, ImportError> {
        if let Entry::Memory(tensor) = self.checked_entry(name, shape)? {
            return Ok(tensor.clone());
        }
        let rows = shape.first().copied().unwrap_or(1);
        Ok(FloatTensor {
            shape: shape.to_vec(),
            data: self.rows(name, shape, 0..rows)?.into(),
        })
    }

    /// Reads a range of rows, along the first axis, of the tensor `name`, which must have shape
    /// `shape`.
    ///
    /// # Errors
    /// As [`Self::get`]. Also fails if the rows are out of range.
    pub fn rows(
        &self,
        name: &str,
        shape: &[usize],
        rows: Range<usize>,
    ) -> Result<Vec<f32>, ImportError> {
        let row_count = shape.first().copied().unwrap_or(1);
        let stride: usize = shape.iter().skip(1).product();
        if rows.start > rows.end || rows.end > row_count {
            let found = shape.to_vec();
            let expected = vec![rows.end, stride];
            return Err(ImportError::Shape {
                name: name.to_owned(),
                found,
                expected,
            });
        }
        let span = rows.start * stride..rows.end * stride;
        match self.checked_entry(name, shape)? {
            Entry::Memory(tensor) => Ok(tensor.data[span].to_vec()),
            Entry::Encoded(tensor) => {
                let values = tensor.read_rows(rows)?;
                check_finite(name, span.start, &values)?;
                Ok(values)
            }
            Entry::Stored {
                file, start, dtype, ..
            } => read_span(name, file, *start, *dtype, span),
        }
    }

    /// Reads a region, which must lie within the tensor's two or three axes.
    pub(crate) fn region(
        &self,
        name: &str,
        shape: &[usize],
        region: &Region,
    ) -> Result<Vec<f32>, ImportError> {
        let Region {
            matrix,
            rows,
            columns,
        } = region;
        let row_len = shape[shape.len() - 1];
        let offset = |row: usize| (matrix * shape[shape.len() - 2] + row) * row_len;
        let span = offset(rows.start)..offset(rows.end);
        match self.checked_entry(name, shape)? {
            Entry::Memory(tensor) => Ok(region.select_columns(tensor.data[span].to_vec(), row_len)),
            Entry::Encoded(tensor) => {
                let values = tensor.read_region(region)?;
                for (row, values) in rows.clone().zip(values.chunks(columns.len())) {
                    check_finite(name, offset(row) + columns.start, values)?;
                }
                Ok(values)
            }
            Entry::Stored {
                file, start, dtype, ..
            } => {
                let read = |span| read_span(name, file, *start, *dtype, span);
                if row_len - columns.len() < MIN_SKIPPED_VALUES {
                    return Ok(region.select_columns(read(span)?, row_len));
                }
                let mut values = Vec::with_capacity(rows.len() * columns.len());
                for row in rows.clone().map(offset) {
                    values.extend(read(row + columns.start..row + columns.end)?);
                }
                Ok(values)
            }
        }
    }

    /// Checks that the tensor exists, has this shape and is stored as floats, without reading it.
    ///
    /// # Errors
    /// Fails if the tensor is missing, has another shape, or is not a float tensor.
    pub fn check(&self, name: &str, shape: &[usize]) -> Result<(), ImportError> {
        self.checked_entry(name, shape).map(drop)
    }

    /// Returns whether two tensors of this shape hold the same values.
    ///
    /// # Errors
    /// As [`Self::get`].
    pub(crate) fn equal(&self, names: [&str; 2], shape: &[usize]) -> Result<bool, ImportError> {
        let row_count = shape.first().copied().unwrap_or(1);
        let row_len = shape.iter().skip(1).product::<usize>();
        let rows_per_chunk = (CHUNK_BYTES / row_len.max(1)).max(1);
        for from in (0..row_count).step_by(rows_per_chunk) {
            let part =
                |name: &str| self.rows(name, shape, from..row_count.min(from + rows_per_chunk));
            if part(names[0])? != part(names[1])? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns whether a tensor with this name exists.
    #[must_use]
    pub fn contains(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    /// Returns the shape of a tensor, if it exists.
    pub(crate) fn shape(&self, name: &str) -> Option<&[usize]> {
        Some(match self.0.get(name)? {
            Entry::Memory(tensor) => &tensor.shape,
            Entry::Encoded(tensor) => tensor.shape(),
            Entry::Stored { shape, .. } => shape,
        })
    }

    /// Gives the tensor `name`, if it exists, the second name `copy`.
    pub(super) fn duplicate(&mut self, name: &str, copy: &str) {
        if let Some(entry) = self.0.get(name).cloned() {
            self.0.insert(copy.to_owned(), entry);
        }
    }

    /// Renames each tensor for which `new_name` gives a name that is free.
    pub(crate) fn rename(&mut self, new_name: impl Fn(&str) -> Option<String>) {
        let pairs = self
            .names()
            .filter_map(|name| Some((name.to_owned(), new_name(name)?)));
        for (old, new) in pairs.collect::<Vec<_>>() {
            if !self.contains(&new) {
                self.duplicate(&old, &new);
                self.0.remove(&old);
            }
        }
    }

    /// Adds or replaces a tensor.
    pub fn insert(&mut self, name: &str, tensor: FloatTensor) {
        self.0.insert(name.to_owned(), Entry::Memory(tensor));
    }

    /// Adds or replaces a tensor that is decoded when it is read.
    pub(super) fn insert_encoded(&mut self, name: String, tensor: impl EncodedTensor + 'static) {
        self.0.insert(name, Entry::Encoded(Arc::new(tensor)));
    }

    /// Returns the location of a tensor that is stored in a safetensors file and is not decoded.
    pub(super) fn stored(&self, name: &str) -> Option<StoredTensor> {
        match self.0.get(name)?.clone() {
            Entry::Stored {
                file,
                start,
                dtype,
                shape,
            } => Some(StoredTensor {
                name: name.to_owned(),
                file,
                start,
                dtype,
                shape,
            }),
            Entry::Memory(_) | Entry::Encoded(_) => None,
        }
    }

    /// Moves one tensor into a store of its own.
    pub(super) fn split_off(&mut self, name: &str) -> Self {
        Self(self.0.remove_entry(name).into_iter().collect())
    }

    /// Adds or replaces the tensors of another store.
    pub(super) fn extend(&mut self, other: Self) {
        self.0.extend(other.0);
    }

    /// Removes the tensors whose names satisfy `condition`.
    pub(super) fn remove_if(&mut self, condition: impl Fn(&str) -> bool) {
        self.0.retain(|name, _| !condition(name));
    }

    /// Returns the tensor names in sorted order.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }

    fn checked_entry(&self, name: &str, expected: &[usize]) -> Result<&Entry, ImportError> {
        let entry = self
            .0
            .get(name)
            .ok_or_else(|| ImportError::MissingTensor(name.to_owned()))?;
        let (shape, dtype) = match entry {
            Entry::Memory(tensor) => (tensor.shape.as_slice(), Dtype::F32),
            Entry::Encoded(tensor) => (tensor.shape(), Dtype::F32),
            Entry::Stored { shape, dtype, .. } => (shape.as_slice(), *dtype),
        };
        if shape != expected {
            let found = shape.to_vec();
            let expected = expected.to_vec();
            return Err(ImportError::Shape {
                name: name.to_owned(),
                found,
                expected,
            });
        }
        dtype_size(name, dtype)?;
        Ok(entry)
    }
}

/// Returns the size of one value in bytes, or an error for an unsupported dtype.
fn dtype_size(name: &str, dtype: Dtype) -> Result<usize, ImportError> {
    match dtype {
        Dtype::F32 => Ok(4),
        Dtype::F16 | Dtype::BF16 => Ok(2),
        Dtype::F8_E4M3 | Dtype::F8_E5M2 => Err(ImportError::Dtype {
            name: name.to_owned(),
            dtype: format!("{dtype:?} without a scale"),
        }),
        other => Err(ImportError::Dtype {
            name: name.to_owned(),
            dtype: format!("{other:?}"),
        }),
    }
}

/// Reads the values in `span` of the tensor whose bytes begin at `start`.
fn read_span(
    name: &str,
    file: &WeightFile,
    start: u64,
    dtype: Dtype,
    span: Range<usize>,
) -> Result<Vec<f32>, ImportError> {
    let size = dtype_size(name, dtype)?;
    let mut out = Vec::with_capacity(span.len());
    let mut buffer = vec![0u8; CHUNK_BYTES.min(span.len() * size)];
    while out.len() < span.len() {
        let bytes = ((span.len() - out.len()) * size).min(buffer.len());
        let bytes = &mut buffer[..bytes];
        let from = out.len();
        file.read_at(start + ((span.start + from) * size) as u64, bytes)?;
        match dtype {
            Dtype::F16 => out.extend(
                bytes
                    .as_chunks::<2>()
                    .0
                    .iter()
                    .map(|b| half::f16::from_le_bytes(*b).to_f32()),
            ),
            // A bf16 is the upper half of an f32.
            Dtype::BF16 => out.extend(
                bytes
                    .as_chunks()
                    .0
                    .iter()
                    .map(|&b| f32::from_bits(u32::from(u16::from_le_bytes(b)) << 16)),
            ),
            _ => out.extend(
                bytes
                    .as_chunks::<4>()
                    .0
                    .iter()
                    .map(|b| f32::from_le_bytes(*b)),
            ),
        }
        check_finite(name, span.start + from, &out[from..])?;
    }
    Ok(out)
}

/// Checks that `values`, which begin at index `first` of the tensor, are finite.
fn check_finite(name: &str, first: usize, values: &[f32]) -> Result<(), ImportError> {
    // A loop without an early exit vectorises; the position is only searched for if there is one.
    let all_finite = values.iter().fold(true, |finite, v| finite & v.is_finite());
    if !all_finite && let Some(i) = values.iter().position(|v| !v.is_finite()) {
        return Err(ImportError::NotFinite {
            name: name.to_owned(),
            index: first + i,
            value: values[i],
        });
    }
    Ok(())
}
