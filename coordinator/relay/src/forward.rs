//! Copies stored reports to permanent storage, one file at a time. The index records each file's
//! address as soon as it is confirmed, so a restart continues with the next file.

use crate::error::RequestError;
use crate::report::{Forwarding, ForwardingState, Report, ReportFile};
use crate::storage::Storage;
use std::io::Write as _;
use std::path::Path;

/// Number of consecutive failures after which a report waits for a restart of the relay. With the
/// delays below, they span about a day and a half.
pub const MAX_FAILURES: u32 = 12;
/// Delay after the first failure. It doubles with each further one.
const FIRST_RETRY_S: u64 = 60;
/// Maximum length of the error that a report's owner sees.
const MAX_ERROR_CHARS: usize = 500;
/// The file in the state folder that holds the copy being forwarded.
const OUTBOX: &str = "outbox";

/// A permanent store that the operator pays for, such as Arweave or Irys.
pub trait Forwarder: Send {
    /// Returns the store's name, which owners see.
    fn label(&self) -> String;

    /// Uploads a file, and returns its address once the store has confirmed it.
    /// After a crash, it may be called again for the same file.
    ///
    /// # Errors
    /// The reason, which the report's owner sees, so it must not contain a credential.
    fn forward(&self, file: &Path) -> Result<String, String>;
}

/// Makes every waiting or failed report due now. An operator restarts after funding the key.
pub(crate) fn retry_all(storage: &Storage) -> Result<(), RequestError> {
    for entry in storage.index.forwards()? {
        if entry.unix_s > 0
            && let Some(report) = storage.index.report(&entry.id)?
        {
            record(storage, &report, &|report| {
                report.forwarding.state = ForwardingState::Pending;
                report.forwarding.failures = 0;
                report.forwarding.retry_unix_s = 0;
            })?;
        }
    }
    Ok(())
}

/// Makes one attempt for each report that is due.
pub(crate) fn forward_due(
    storage: &Storage,
    forwarder: &dyn Forwarder,
    now_unix_s: u64,
) -> Result<(), RequestError> {
    for entry in storage.index.forwards()? {
        if entry.unix_s <= now_unix_s
            && let Some(report) = storage.index.report(&entry.id)?
            && report.forwarding.state == ForwardingState::Pending
        {
            forward_report(storage, forwarder, &report, now_unix_s)?;
        }
    }
    Ok(())
}

fn forward_report(
    storage: &Storage,
    forwarder: &dyn Forwarder,
    report: &Report,
    now_unix_s: u64,
) -> Result<(), RequestError> {
    let files = report.files.iter().enumerate();
    for (index, file) in files.filter(|(_, file)| file.forwarded_to.is_none()) {
        let address = match forward_file(storage, forwarder, file) {
            Ok(address) => address,
            Err(error) => {
                tracing::warn!(report = report.id, error, "cannot forward a report");
                let fail = |report: &mut Report| report.forwarding.fail(&error, now_unix_s);
                return record(storage, report, &fail).map(drop);
            }
        };
        let still_exists = record(storage, report, &|report| {
            report.files[index].forwarded_to = Some(address.clone());
            let is_done = report.files.iter().all(|file| file.forwarded_to.is_some());
            report.forwarding = Forwarding {
                state: if is_done {
                    ForwardingState::Done
                } else {
                    ForwardingState::Pending
                },
                ..Forwarding::default()
            };
        })?;
        if !still_exists {
            break;
        }
    }
    Ok(())
}

fn forward_file(
    storage: &Storage,
    forwarder: &dyn Forwarder,
    file: &ReportFile,
) -> Result<String, String> {
    let path = storage.folder.join(OUTBOX);
    let result = match export(storage, file, &path) {
        Ok(()) => forwarder.forward(&path),
        Err(error) => {
            tracing::error!(%error, "cannot copy a file for forwarding");
            Err("the relay cannot copy the file, and its log says why".to_owned())
        }
    };
    // A leftover copy is harmless, because the next one overwrites it.
    let _ = std::fs::remove_file(path);
    result
}

/// Writes a verified copy of a stored file, so that damaged bytes are never published.
fn export(storage: &Storage, file: &ReportFile, path: &Path) -> Result<(), RequestError> {
    let blob = file.blob().ok_or(RequestError::NotFound)?;
    storage.check_space(blob.length)?;
    let mut copy = std::fs::File::create(path)?;
    for chunk in 0..blob.chunks() {
        copy.write_all(&storage.read_chunk(blob, chunk)?)?;
    }
    Ok(())
}

/// Changes a report's record. Returns `false` if its owner has deleted it in the meantime.
fn record(
    storage: &Storage,
    report: &Report,
    change: &dyn Fn(&mut Report),
) -> Result<bool, RequestError> {
    let is_same = |current: &Report| current.sequence == report.sequence;
    let updated = storage
        .index
        .update(&report.owner, &report.id, &|mut current, _| {
            if let Some(current) = current.as_mut().filter(|current| is_same(current)) {
                change(current);
            }
            Ok(current)
        })?;
    Ok(updated.as_ref().is_some_and(is_same))
}

impl Forwarding {
    fn fail(&mut self, error: &str, now_unix_s: u64) {
        self.retry_unix_s = now_unix_s + (FIRST_RETRY_S << self.failures.min(MAX_FAILURES));
        self.failures += 1;
        self.error = Some(error.chars().take(MAX_ERROR_CHARS).collect());
        if self.failures >= MAX_FAILURES {
            self.state = ForwardingState::Failed;
        }
    }
}
