//! Caches the codewords of a model's weights on disk, so that an opening reads its positions instead
//! of computing them from all weights.
//!
//! Each layer group has one file. The group's rows are cut into *stripes*, which are encoded one at a
//! time. A stripe is stored by *node*, the run of positions below a lowest node of the group's tree,
//! so a query reads once from each stripe. The symbols are indexed by `[stripe][node][row][position]`.
//!
//! A file has no header and is never synced, because all that is read from it is checked against the
//! registered root.

use crate::job::weight_rows;
use crate::kernels::simd::Simd;
use crate::kernels::{CodeShape, CommitKernels};
use crate::prover::group_tree::{GroupTree, QueryPositions, pruned_levels};
use crate::registration::{code_shape, weight_stack};
use bytemuck::{cast_slice, cast_slice_mut};
use obelysk_files::{Access, FileLock};
use obelysk_model::WeightSource;
use obelysk_model::machine::{CODEWORD_FOLDER, CODEWORD_PREFIX, DiskBudget};
use obelysk_protocol::field::{M31, P, signed};
use obelysk_protocol::transcript::Blake2s;
use obelysk_protocol::verifier::joint;
use obelysk_protocol::verifier::registered::Registered;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufWriter, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

/// The number of the files' format. It ends their names, so a release never reads another format.
const FORMAT: u32 = 1;
/// Rows in a stripe. More rows mean fewer reads, but more memory while the file is written.
const STRIPE_ROWS: usize = 16;
/// Size of each write, which stays in the L2 cache.
const WRITE_BYTES: usize = 256 << 10;

/// The cached codewords of one model.
pub struct CodewordCache<'a> {
    registration: &'a Registered,
    code: CodeShape,
    folder: PathBuf,
}

/// The symbols of a group's weights at the wide positions of one opening.
pub(crate) struct WeightSymbols {
    positions: usize,
    /// The symbols of each segment that has weights, indexed by `[position][row]`.
    segments: BTreeMap<usize, Vec<M31>>,
}

impl WeightSymbols {
    /// Returns the symbols of these segments' oracle, or `None` if they have no weights.
    pub(crate) fn of_span(&self, segments: Range<usize>) -> Option<Vec<M31>> {
        let mut out = Vec::new();
        for position in 0..self.positions {
            for (_, symbols) in self.segments.range(segments.clone()) {
                let rows = symbols.len() / self.positions;
                out.extend_from_slice(&symbols[position * rows..][..rows]);
            }
        }
        (!out.is_empty()).then_some(out)
    }
}

impl<'a> CodewordCache<'a> {
    /// Returns the cache of the model in `dir`, which may be empty. A model has none without layer
    /// groups, with hidden weights, or with Poseidon, which is too slow for checking the symbols.
    #[must_use]
    pub fn new(registered: &'a Registered, dir: &Path) -> Option<Self> {
        registered.has_default_commitments().then(|| Self {
            registration: registered,
            code: code_shape(&registered.descriptor),
            folder: dir.join(CODEWORD_FOLDER),
        })
    }

    /// Returns the cache's folder, which may be deleted at any time.
    #[must_use]
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// Returns the size of the full cache.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        let groups = 0..self.registration.groups().count();
        groups.map(|group| self.file_bytes(group)).sum()
    }

    /// Returns the number of bytes that [`Self::fill`] would write.
    #[must_use]
    pub fn missing_bytes(&self) -> u64 {
        self.missing_groups()
            .map(|group| self.file_bytes(group))
            .sum()
    }

    /// Returns the groups that have no complete file.
    pub fn missing_groups(&self) -> impl Iterator<Item = usize> {
        (0..self.registration.groups().count()).filter(|&group| self.is_missing(group))
    }

    /// Makes room for as many of these groups as the budget allows, and returns those.
    pub fn make_room(
        &self,
        groups: impl Iterator<Item = usize>,
        budget: &DiskBudget,
    ) -> Vec<usize> {
        let mut bytes = 0;
        let fits = |group: &usize| {
            let fits = budget.make_room_for_codewords(bytes + self.file_bytes(*group));
            bytes += u64::from(fits) * self.file_bytes(*group);
            fits
        };
        groups.filter(fits).collect()
    }

    /// Writes the missing files, unless another process is writing them.
    ///
    /// # Errors
    /// Fails if the weights cannot be read or a file cannot be written.
    pub fn fill(&self, model: &dyn WeightSource) -> io::Result<()> {
        self.fill_groups(model, &self.missing_groups().collect::<Vec<_>>())
    }

    /// Like [`Self::fill`], for some of the model's groups. It reads only their weights.
    ///
    /// # Errors
    /// As [`Self::fill`].
    pub fn fill_groups(&self, model: &dyn WeightSource, groups: &[usize]) -> io::Result<()> {
        fs::create_dir_all(&self.folder)?;
        let Some(_lock) = FileLock::try_acquire(&self.folder.join("lock"), Access::Umask)? else {
            return Ok(());
        };
        // With a fixed name, the next writer replaces what an interrupted one has left.
        let partial = self.folder.join("partial");
        let cpu = Simd::default();
        for &group in groups.iter().filter(|&&group| self.is_missing(group)) {
            self.write_group(&cpu, model, group, &partial)
                .and_then(|()| fs::rename(&partial, self.path(group)))
                .inspect_err(|_| drop(fs::remove_file(&partial)))?;
        }
        Ok(())
    }

    /// Returns a group's symbols if they are cached and match its tree. A damaged file is removed.
    pub(crate) fn read(
        &self,
        group: usize,
        tree: &GroupTree,
        positions: &QueryPositions,
    ) -> Option<WeightSymbols> {
        let path = self.path(group);
        let file = File::open(&path).ok()?;
        let _span = tracing::info_span!("open.cached").entered();
        let symbols = (self.read_symbols(&file, group, positions.wide()).ok())
            .filter(|symbols| self.are_committed(symbols, tree, positions));
        if symbols.is_none() {
            tracing::warn!(path = %path.display(), "removing damaged cached codewords");
            let _ = fs::remove_file(&path);
        }
        // The disk budget evicts by this time.
        let _ = file.set_modified(SystemTime::now());
        symbols
    }

    /// Returns the path of a group's file.
    #[must_use]
    pub fn path(&self, group: usize) -> PathBuf {
        self.folder
            .join(format!("{CODEWORD_PREFIX}{group:03}.v{FORMAT}"))
    }

    fn segments(&self, group: usize) -> Range<usize> {
        self.registration.group_segments(group)
    }

    fn rows(&self, segments: Range<usize>) -> usize {
        weight_rows(&self.registration.descriptor, segments)
            .iter()
            .sum()
    }

    fn node_len(&self) -> usize {
        1 << pruned_levels(self.code.log_n())
    }

    /// Returns the size of a group's file.
    ///
    /// # Panics
    /// If the model has no such group.
    #[must_use]
    pub fn file_bytes(&self, group: usize) -> u64 {
        ((size_of::<M31>() * self.rows(self.segments(group))) as u64) << self.code.log_n()
    }

    fn is_missing(&self, group: usize) -> bool {
        !fs::metadata(self.path(group)).is_ok_and(|file| file.len() == self.file_bytes(group))
    }

    fn write_group(
        &self,
        cpu: &Simd,
        model: &dyn WeightSource,
        group: usize,
        path: &Path,
    ) -> io::Result<()> {
        let mut file = BufWriter::with_capacity(WRITE_BYTES, File::create(path)?);
        let mut rows_left = self.rows(self.segments(group));
        let row_len = 1 << self.code.h;
        let mut stripe = Vec::new();
        for segment in self.segments(group) {
            let weights = model.segment(segment).map_err(io::Error::other)?;
            let stack = weight_stack(&self.registration.descriptor, &weights.matrices);
            let rows = self.rows(segment..segment + 1);
            if stack.bytes.len() != stack.digits * rows * row_len {
                return Err(io::Error::other("the weights are not the registered ones"));
            }
            for row in 0..rows {
                let mut values = vec![0i32; row_len];
                for plane in stack.bytes.chunks_exact(rows * row_len).rev() {
                    for (value, &digit) in values.iter_mut().zip(&plane[row * row_len..]) {
                        *value = 256 * *value + i32::from(digit);
                    }
                }
                stripe.reserve_exact(STRIPE_ROWS * row_len - stripe.len());
                stripe.extend(values.into_iter().map(|value| signed(value.into())));
                rows_left -= 1;
                if stripe.len() == STRIPE_ROWS * row_len || rows_left == 0 {
                    self.write_stripe(cpu, std::mem::take(&mut stripe), &mut file)?;
                }
            }
        }
        file.flush()
    }

    fn write_stripe(&self, cpu: &Simd, rows: Vec<M31>, file: &mut impl Write) -> io::Result<()> {
        let codewords = cpu.encode_base(&cpu.base(rows), self.code);
        let len = 1 << self.code.log_n();
        for first in (0..len).step_by(self.node_len()) {
            for codeword in codewords.symbols().chunks_exact(len) {
                file.write_all(cast_slice(&codeword[first..][..self.node_len()]))?;
            }
        }
        Ok(())
    }

    /// Reads the symbols at `positions`, which consist of whole nodes.
    fn read_symbols(
        &self,
        file: &File,
        group: usize,
        positions: &[usize],
    ) -> io::Result<WeightSymbols> {
        let rows = self.rows(self.segments(group));
        let node_len = self.node_len();
        // Indexed by `[node][row][position]`.
        let mut stored = vec![signed(0); positions.len() * rows];
        let mut reads = Vec::new();
        let nodes = stored.chunks_exact_mut(rows * node_len);
        for (node, first) in nodes.zip(positions.iter().step_by(node_len)) {
            for (stripe, out) in node.chunks_mut(STRIPE_ROWS * node_len).enumerate() {
                let stripe_start = (stripe * STRIPE_ROWS) << self.code.log_n();
                let offset =
                    (size_of::<M31>() * (stripe_start + first / node_len * out.len())) as u64;
                read_ahead(file, offset, size_of_val(out));
                reads.push((offset, out));
            }
        }
        for (offset, out) in reads {
            file.read_exact_at(cast_slice_mut(out), offset)?;
        }
        if stored.iter().any(|symbol| symbol.0 >= P) {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let mut segments = BTreeMap::new();
        let mut own_rows = 0..0;
        for segment in self.segments(group) {
            own_rows = own_rows.end..own_rows.end + self.rows(segment..segment + 1);
            let mut symbols = Vec::with_capacity(positions.len() * own_rows.len());
            for node in stored.chunks_exact(rows * node_len) {
                for position in 0..node_len {
                    symbols.extend(own_rows.clone().map(|row| node[row * node_len + position]));
                }
            }
            if !symbols.is_empty() {
                segments.insert(segment, symbols);
            }
        }
        Ok(WeightSymbols {
            positions: positions.len(),
            segments,
        })
    }

    /// Checks the symbols' Merkle paths, as a verifier would.
    fn are_committed(
        &self,
        symbols: &WeightSymbols,
        tree: &GroupTree,
        positions: &QueryPositions,
    ) -> bool {
        let params = self.registration.opening();
        let parts: Vec<_> = (symbols.segments.values())
            .map(|own| joint::parts::<Blake2s>(&params, own.len() / symbols.positions, own))
            .collect();
        let paths = tree.wide_paths(params.log_n(), positions);
        joint::verify_tree::<Blake2s>(&params, &tree.root(), positions.wide(), &parts, &paths)
            .is_ok()
    }
}

/// Starts a read without waiting for it, so that the disk serves all reads of an opening together.
fn read_ahead(file: &File, offset: u64, bytes: usize) {
    let len = std::num::NonZeroU64::new(bytes as u64);
    #[cfg(target_os = "linux")]
    let _ = rustix::fs::fadvise(file, offset, len, rustix::fs::Advice::WillNeed);
    let _ = (file, offset, len);
}
