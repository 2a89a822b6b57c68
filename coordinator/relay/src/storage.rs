//! Takes a report from its announcement, through its parts, into the blob store, and out again.
//!
//! The methods block, and run on threads of their own. A client that disconnects therefore cannot
//! cancel one halfway. The index is written last, so a crash leaves at most unused parts and blobs,
//! which [`Storage::sweep`] removes.

use crate::config::RelayConfig;
use crate::error::RequestError;
use crate::index::{Index, Usage};
use crate::parts::Parts;
use crate::report::{ForwardingState, NewReport, Report, ReportFile};
use obelysk_coordinator_blobs::Blobs;
use obelysk_net::identity::unix_now;
use obelysk_wire::{BlobRef, CHUNK_BYTES};
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError, RwLock};
use std::time::Duration;
use tokio::runtime::Handle;

/// Disk space that uploads leave free, so that the index and a coordinator's ledger can still grow.
const RESERVED_BYTES: u64 = 64 << 20;
/// Number of locks that reports are spread over. Two uploads rarely share one.
const LOCKS: usize = 256;

/// The room that is left in an owner's quota.
pub struct Remaining {
    pub bytes: u64,
    pub reports: u64,
}

pub struct Storage {
    pub config: RelayConfig,
    pub folder: PathBuf,
    pub index: Index,
    parts: Parts,
    blobs: Blobs,
    runtime: Handle,
    is_forwarding: bool,
    /// Serialises the changes to one report.
    locks: [Mutex<()>; LOCKS],
    /// Held for reading from the first blob of a report until the index lists it, and for writing
    /// during garbage collection. Collection therefore needs no grace period.
    collection: RwLock<()>,
    may_have_garbage: AtomicBool,
}

impl Storage {
    pub fn open(
        config: RelayConfig,
        folder: &Path,
        is_forwarding: bool,
        runtime: Handle,
    ) -> Result<Self, RequestError> {
        let index_file = folder.join("index.redb");
        let blobs_folder = folder.join("blobs");
        // A new index would list no reports, and garbage collection would then delete every blob.
        let has_index = index_file.metadata().is_ok_and(|file| file.len() > 0);
        if !has_index && blobs_folder.exists() {
            return Err(RequestError::storage(
                "index.redb is missing or empty: restore it from a backup, or use another folder",
            ));
        }
        Ok(Self {
            config,
            folder: folder.to_owned(),
            index: Index::open(&index_file)?,
            parts: Parts::open(folder.join("parts"))?,
            // Reports are rarely read twice, so there is no read cache.
            blobs: Blobs::local(&blobs_folder, 0)?,
            runtime,
            is_forwarding,
            locks: [const { Mutex::new(()) }; LOCKS],
            collection: RwLock::new(()),
            may_have_garbage: AtomicBool::new(true),
        })
    }

    pub const fn remaining(&self, usage: Usage) -> Remaining {
        Remaining {
            bytes: self.config.max_owner_bytes.saturating_sub(usage.bytes),
            reports: self.config.max_owner_reports.saturating_sub(usage.reports),
        }
    }

    /// Returns a report of `owner`. Another owner's report is indistinguishable from a missing one.
    pub fn report(&self, owner: &str, id: &str) -> Result<Report, RequestError> {
        let report = self.index.report(id)?;
        report
            .filter(|report| report.owner == owner)
            .ok_or(RequestError::NotFound)
    }

    pub fn to_json(&self, report: &Report) -> Value {
        report.to_json(|index| self.parts.received(&report.id, index))
    }

    /// Starts an upload and charges it to the quota, or returns the existing report.
    pub fn begin(&self, owner: &str, announced: NewReport) -> Result<Report, RequestError> {
        let report = announced.into_report(owner, unix_now())?;
        let _lock = self.lock(&report.id);
        if let Some(existing) = self.index.report(&report.id)? {
            if self.has_blobs(&existing)? {
                return Ok(existing);
            }
            // The disk lost a file, and the owner is offering it again.
            self.remove(&existing)?;
        }
        if report.size() > self.config.max_report_bytes {
            return Err(RequestError::TooLarge {
                what: "the report",
                limit: self.config.max_report_bytes,
            });
        }
        // The parts and the blobs briefly exist together.
        self.check_space(report.size().saturating_mul(2))?;
        self.index.update(owner, &report.id, &|_, usage| {
            let Remaining { bytes, reports } = self.remaining(usage);
            if reports == 0 || report.charged_bytes() > bytes {
                return Err(RequestError::QuotaExceeded { bytes, reports });
            }
            Ok(Some(report.clone()))
        })?;
        Ok(report)
    }

    /// Appends bytes to a file that has `offset` bytes so far, and returns its new length.
    pub fn append(
        &self,
        owner: &str,
        id: &str,
        index: usize,
        offset: u64,
        bytes: &[u8],
    ) -> Result<u64, RequestError> {
        let _lock = self.lock(id);
        let report = self.report(owner, id)?;
        let file = report.files.get(index).ok_or(RequestError::NotFound)?;
        if report.is_stored() {
            return Err(RequestError::WrongOffset(file.size));
        }
        let received = self.parts.received(id, index);
        if offset != received {
            return Err(RequestError::WrongOffset(received));
        }
        let length = received + bytes.len() as u64;
        if length > file.size {
            return Err(RequestError::TooLarge {
                what: "the file",
                limit: file.size,
            });
        }
        self.check_space(bytes.len() as u64)?;
        self.parts.append(id, index, bytes)?;
        Ok(length)
    }

    /// Verifies an upload, moves it into the blob store and lists it.
    pub fn commit(&self, owner: &str, id: &str) -> Result<Report, RequestError> {
        let _lock = self.lock(id);
        let mut report = self.report(owner, id)?;
        if report.is_stored() {
            return self.confirm(report);
        }
        self.verify_parts(&mut report)?;
        report.forwarding.state = match self.is_forwarding {
            false => ForwardingState::Off,
            true if report.encrypted || report.forward_unencrypted => ForwardingState::Pending,
            true => ForwardingState::Withheld,
        };
        let stored = self
            .store(&report)
            .inspect_err(|_| self.request_collection())?;
        if let Err(error) = self.parts.remove(id) {
            tracing::warn!(%error, "cannot remove the parts of a stored report");
        }
        Ok(stored)
    }

    /// Checks every file's length and digest, and records what reading it shows.
    fn verify_parts(&self, report: &mut Report) -> Result<(), RequestError> {
        let mut files = report.files.iter().enumerate();
        if let Some((_, file)) =
            files.find(|(index, file)| self.parts.received(&report.id, *index) < file.size)
        {
            return Err(RequestError::Incomplete(file.name.clone()));
        }
        report.encrypted = true;
        for (index, file) in report.files.iter_mut().enumerate() {
            let summary = self.parts.summarise(&report.id, index)?;
            if summary.sha256 != file.sha256 {
                std::fs::remove_file(self.parts.path(&report.id, index))?;
                return Err(RequestError::DigestMismatch(file.name.clone()));
            }
            file.blake3 = Some(summary.blake3);
            report.encrypted &= summary.is_encrypted;
        }
        Ok(())
    }

    fn store(&self, report: &Report) -> Result<Report, RequestError> {
        self.check_space(report.size())?;
        let _no_collection = self
            .collection
            .read()
            .unwrap_or_else(PoisonError::into_inner);
        for (index, file) in report.files.iter().enumerate() {
            if let Some(blob) = file.blob().filter(|blob| blob.length > 0) {
                let path = self.parts.path(&report.id, index);
                self.runtime.block_on(self.blobs.put_file(blob, &path))?;
            }
        }
        let stored = self.index.update(&report.owner, &report.id, &|_, usage| {
            Ok(Some(Report {
                sequence: Some(usage.last_sequence + 1),
                ..report.clone()
            }))
        })?;
        stored.ok_or(RequestError::NotFound)
    }

    /// Returns the report, unless the blob store has lost one of its files.
    pub fn confirm(&self, report: Report) -> Result<Report, RequestError> {
        if self.has_blobs(&report)? {
            return Ok(report);
        }
        Err(RequestError::Storage(format!(
            "a file of report {} is lost",
            report.id
        )))
    }

    fn has_blobs(&self, report: &Report) -> Result<bool, RequestError> {
        for blob in report.files.iter().filter_map(ReportFile::blob) {
            if !self.runtime.block_on(self.blobs.has(blob))? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Reads and verifies one chunk of a blob. The first read of a blob verifies all of it.
    pub fn read_chunk(&self, blob: BlobRef, chunk: u64) -> Result<Vec<u8>, RequestError> {
        let outline = self.runtime.block_on(self.blobs.outline(blob))?;
        let start = chunk * CHUNK_BYTES;
        let range = start..start + blob.chunk_length(chunk);
        let bytes = self.runtime.block_on(self.blobs.get_range(blob, range))?;
        if !outline.verify_chunk(chunk, &bytes) {
            let digest = hex::encode(blob.digest);
            return Err(RequestError::Storage(format!(
                "the blob {digest} is damaged: check the disk"
            )));
        }
        Ok(bytes)
    }

    /// Deletes a report or an unfinished upload, and returns its size to the quota.
    pub fn delete(&self, owner: &str, id: &str) -> Result<(), RequestError> {
        let _lock = self.lock(id);
        self.remove(&self.report(owner, id)?)
    }

    fn remove(&self, report: &Report) -> Result<(), RequestError> {
        // The parts go first, so that deleting an upload also works on a full disk.
        self.parts.remove(&report.id)?;
        self.index
            .update(&report.owner, &report.id, &|_, _| Ok(None))?;
        if report.is_stored() {
            self.request_collection();
        }
        Ok(())
    }

    /// Makes the next sweep look for unused blobs.
    pub(crate) fn request_collection(&self) {
        self.may_have_garbage.store(true, Ordering::SeqCst);
    }

    /// Removes expired uploads, the parts that a crash left behind, and unused blobs.
    pub fn sweep(&self, now_unix_s: u64) -> Result<(), RequestError> {
        let is_expired =
            |start: u64| now_unix_s.saturating_sub(start) >= self.config.upload_expiry_s;
        let uploads = self.index.uploads()?.into_iter();
        let expired = uploads.filter(|upload| is_expired(upload.unix_s));
        for id in expired.map(|upload| upload.id).chain(self.parts.ids()?) {
            let _lock = self.lock(&id);
            match self.index.report(&id)?.filter(|report| !report.is_stored()) {
                Some(upload) if is_expired(upload.created_unix_s) => self.remove(&upload)?,
                Some(_) => {}
                None => self.parts.remove(&id)?,
            }
        }
        if self.may_have_garbage.swap(false, Ordering::SeqCst) {
            let _no_commits = self
                .collection
                .write()
                .unwrap_or_else(PoisonError::into_inner);
            // If the index cannot be read, the blob is kept.
            let is_live = |blob: &BlobRef| self.index.uses_blob(&blob.digest).unwrap_or(true);
            self.runtime
                .block_on(self.blobs.collect(is_live, Duration::ZERO))?;
        }
        Ok(())
    }

    pub fn check_space(&self, bytes: u64) -> Result<(), RequestError> {
        Ok(self
            .blobs
            .check_space(bytes.saturating_add(RESERVED_BYTES))?)
    }

    fn lock(&self, id: &str) -> MutexGuard<'_, ()> {
        let slot = usize::from(blake3::hash(id.as_bytes()).as_bytes()[0]) % LOCKS;
        self.locks[slot]
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}
