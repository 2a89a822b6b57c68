//! Appends products to files, within the disk budget. A file is never rewritten, and closes with its
//! last product.

use super::{Product, Sums};
use crate::machine::{DiskBudget, DiskClaim};
use std::io;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

/// The bytes that a file adds to each record, to authenticate it.
pub const TAG_BYTES: usize = 16;
/// Disk space is claimed in steps of this size, because a claim scans a folder.
const CLAIM_BYTES: u64 = 4 << 20;
/// A file is full at this size, or at that of all files divided by [`FILE_DIVISOR`]. An eviction
/// then loses little, and few files are open.
const MIN_FILE_BYTES: u64 = 16 << 20;
const FILE_DIVISOR: u64 = 16;
/// Maximum number of open files, which suffices for a terabyte.
const MAX_FILES: usize = 192;
/// A disk that failed, or had no room even without products, is left alone for this long.
const RETRY_PAUSE: Duration = Duration::from_secs(10);

/// Creates the files for spilled products.
pub trait SpillDisk: Send + Sync {
    /// Creates an empty file, which must leave nothing readable behind when it is dropped or the
    /// process ends.
    ///
    /// # Errors
    /// Fails if the disk does.
    fn create(&self) -> io::Result<Box<dyn SpillFile>>;
}

/// A file of authenticated records, each of which takes [`TAG_BYTES`] more than its content.
pub trait SpillFile: Send + Sync {
    /// Writes consecutive records. No offset of a file is written twice, even after a failure.
    ///
    /// # Errors
    /// Fails if the disk does.
    fn write(&self, offset: u64, records: &[&[u8]]) -> io::Result<()>;

    /// Reads the record that takes `buffer.len()` bytes at `offset`, and leaves its content at the
    /// start of `buffer`.
    ///
    /// # Errors
    /// Must fail unless that is exactly what was written there.
    fn read(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()>;
}

/// A file and the space that it has claimed.
pub(super) struct OpenFile {
    pub number: u64,
    file: Box<dyn SpillFile>,
    space: Mutex<FileSpace>,
}

#[derive(Default)]
struct FileSpace {
    used_bytes: u64,
    claimed_bytes: u64,
    claims: Vec<DiskClaim>,
}

impl OpenFile {
    fn bytes(&self) -> u64 {
        super::lock(&self.space).used_bytes
    }
}

/// The location of a product on disk.
#[derive(Clone)]
pub(super) struct Spilled {
    pub file: Arc<OpenFile>,
    offset: u64,
    outputs: usize,
}

impl Spilled {
    pub(crate) fn read(&self) -> io::Result<Sums> {
        let mut sums = vec![[0; 4]; self.outputs + TAG_BYTES / 4];
        self.file.file.read(self.offset, sums.as_flattened_mut())?;
        sums.truncate(self.outputs);
        Ok(Arc::new(sums))
    }
}

/// The reasons why products were not written.
pub(super) enum SpillError {
    /// Evicting a file may make room.
    Full,
    /// The disk is [paused](Spill::pause).
    Failed,
}

/// The files of one store.
pub(super) struct Spill {
    disk: Box<dyn SpillDisk>,
    budget: DiskBudget,
    /// The products own their files. The last one is being filled, unless it is sealed.
    files: Vec<Weak<OpenFile>>,
    is_last_sealed: bool,
    file_count: u64,
    paused_at: Option<Instant>,
    is_pause_total: bool,
    has_warned: bool,
}

impl Spill {
    pub(crate) fn new(disk: Box<dyn SpillDisk>, budget: DiskBudget) -> Self {
        Self {
            disk,
            budget,
            files: Vec::new(),
            is_last_sealed: false,
            file_count: 0,
            paused_at: None,
            is_pause_total: false,
            has_warned: false,
        }
    }

    /// Puts later files on another disk.
    pub(crate) fn move_to(&mut self, disk: Box<dyn SpillDisk>, budget: DiskBudget) {
        self.disk = disk;
        self.budget = budget;
    }

    pub(crate) fn bytes(&self) -> u64 {
        let files = self.files.iter().filter_map(Weak::upgrade);
        files.map(|file| file.bytes()).sum()
    }

    /// Stops writes for a while: all, or only those that evict no codewords.
    pub(crate) fn pause(&mut self, is_total: bool) {
        self.paused_at = Some(Instant::now());
        self.is_pause_total = is_total;
    }

    pub(crate) fn is_paused(&self, evicts_codewords: bool) -> bool {
        (self.is_pause_total || !evicts_codewords)
            && self.paused_at.is_some_and(|at| at.elapsed() < RETRY_PAUSE)
    }

    /// Writes products, and returns their locations.
    pub(crate) fn append(
        &mut self,
        products: &[Product],
        evicts_codewords: bool,
    ) -> Result<Vec<Spilled>, SpillError> {
        let record_bytes = |product: &Product| (size_of_val(&product.sums[..]) + TAG_BYTES) as u64;
        let bytes: u64 = products.iter().map(record_bytes).sum();
        let current = self.current_file();
        let spare_bytes = current.as_ref().map_or(0, |file| {
            let space = super::lock(&file.space);
            space.claimed_bytes - space.used_bytes
        });
        let missing_bytes = bytes.saturating_sub(spare_bytes);
        let step_bytes = missing_bytes.next_multiple_of(CLAIM_BYTES);
        let claim = if evicts_codewords {
            DiskBudget::claim
        } else {
            DiskBudget::claim_unused
        };
        let claim = (missing_bytes > 0)
            .then(|| claim(&self.budget, step_bytes).ok_or(SpillError::Full))
            .transpose()?;
        let file = current.map_or_else(|| self.create_file(), Ok)?;
        let mut space = super::lock(&file.space);
        let mut offset = space.used_bytes;
        space.used_bytes += bytes;
        space.claimed_bytes += step_bytes;
        space.claims.extend(claim);
        drop(space);
        let records: Vec<&[u8]> = products
            .iter()
            .map(|product| product.sums.as_flattened())
            .collect();
        if let Err(error) = file.file.write(offset, &records) {
            return Err(self.fail(&error));
        }
        let locate = |product: &Product| {
            let start = offset;
            offset += record_bytes(product);
            Spilled {
                file: file.clone(),
                offset: start,
                outputs: product.sums.len(),
            }
        };
        Ok(products.iter().map(locate).collect())
    }

    fn fail(&mut self, error: &io::Error) -> SpillError {
        // A read-only folder fails again after every pause.
        if !std::mem::replace(&mut self.has_warned, true) {
            tracing::warn!(%error, "matrix products cannot be spilled, so proofs may take longer");
        }
        self.is_last_sealed = true;
        self.pause(true);
        SpillError::Failed
    }

    /// Returns the file that takes more products, if there is one.
    fn current_file(&self) -> Option<Arc<OpenFile>> {
        let file = self.files.last()?.upgrade()?;
        let is_full = file.bytes() >= MIN_FILE_BYTES && file.bytes() >= self.bytes() / FILE_DIVISOR;
        (!is_full && !self.is_last_sealed).then_some(file)
    }

    fn create_file(&mut self) -> Result<Arc<OpenFile>, SpillError> {
        self.is_last_sealed = true;
        self.files.retain(|file| file.strong_count() > 0);
        if self.files.len() >= MAX_FILES {
            return Err(SpillError::Full);
        }
        self.file_count += 1;
        let file = Arc::new(OpenFile {
            number: self.file_count,
            file: self.disk.create().map_err(|error| self.fail(&error))?,
            space: Mutex::default(),
        });
        self.files.push(Arc::downgrade(&file));
        self.is_last_sealed = false;
        Ok(file)
    }
}
