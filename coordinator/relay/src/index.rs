//! The index of reports, quotas and members' keys, in one redb file.
//!
//! Every change of a report goes through [`Index::update`], which derives all other tables from the
//! old and the new record in the same transaction. They therefore cannot disagree after a crash.

use crate::error::RequestError;
use crate::report::{ForwardingState, Report};
use redb::{
    Database, ReadTransaction, ReadableDatabase as _, ReadableTable, TableDefinition,
    WriteTransaction,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};
use std::sync::{PoisonError, RwLock};

/// The format of the tables and their JSON values.
const FORMAT: &str = "obelysk.relay-index/1";
/// Size of redb's page cache. Its default of 1 GiB would dominate the relay's memory.
const CACHE_BYTES: usize = 8 << 20;
/// Maximum number of reports on a page.
pub(crate) const PAGE_REPORTS: usize = 50;
/// A page ends early once it has this many files, which bounds the size of a response.
const PAGE_FILES: usize = 4096;

/// All tables map text to text, so redb's generic code is compiled only once.
type Table = TableDefinition<'static, &'static str, &'static str>;
/// `format` → [`FORMAT`].
const META: Table = Table::new("meta");
/// Report id → [`Report`].
const REPORTS: Table = Table::new("reports");
/// [`listing_key`] → id of a stored report.
const LISTING: Table = Table::new("listing");
/// Owner → [`Usage`].
const USAGE: Table = Table::new("usage");
/// Id of an unfinished upload → its start time.
const UPLOADS: Table = Table::new("uploads");
/// Id of a report that is still to be forwarded → the time of the next attempt.
const FORWARDS: Table = Table::new("forwards");
/// `DIGEST/REPORT` → nothing, for each blob of each stored report.
const BLOB_USES: Table = Table::new("blob_uses");
/// Hash of a member's key → [`Member`](crate::Member).
const MEMBERS: Table = Table::new("members");
/// Member id → the hash of its one key.
const MEMBER_KEYS: Table = Table::new("member_keys");

/// The part of its quota that an owner uses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    pub bytes: u64,
    pub reports: u64,
    /// The highest position that the owner's list has had.
    pub last_sequence: u64,
}

/// Some of an owner's reports, newest first.
pub struct Page {
    pub reports: Vec<Report>,
    /// The cursor of the next page, if there is one.
    pub next: Option<u64>,
}

/// A report's id, with the time at which it entered a queue or is due in it.
pub struct QueueEntry {
    pub id: String,
    pub unix_s: u64,
}

pub struct Index {
    path: PathBuf,
    /// `None` after a failure. redb refuses all work after an I/O error, such as a full disk, until
    /// it is opened again.
    database: RwLock<Option<Database>>,
    #[cfg(test)]
    pub rows_listed: std::sync::atomic::AtomicUsize,
}

impl Index {
    pub fn open(path: &Path) -> Result<Self, RequestError> {
        let index = Self {
            path: path.to_owned(),
            database: RwLock::new(None),
            #[cfg(test)]
            rows_listed: 0.into(),
        };
        let format = index.write(|transaction| {
            let stored: Option<String> = get(&transaction.open_table(META)?, "format")?;
            if let Some(format) = stored {
                return Ok(format);
            }
            for table in [
                REPORTS,
                LISTING,
                USAGE,
                UPLOADS,
                FORWARDS,
                BLOB_USES,
                MEMBERS,
                MEMBER_KEYS,
            ] {
                transaction.open_table(table)?;
            }
            set(transaction, META, "format", Some(&FORMAT))?;
            Ok(FORMAT.to_owned())
        })?;
        if format != FORMAT {
            return Err(RequestError::Storage(format!(
                "the index has the format {format}; run the release that wrote it"
            )));
        }
        Ok(index)
    }

    pub fn report(&self, id: &str) -> Result<Option<Report>, RequestError> {
        self.read(|transaction| get(&transaction.open_table(REPORTS)?, id))
    }

    pub fn usage(&self, owner: &str) -> Result<Usage, RequestError> {
        self.read(|transaction| get(&transaction.open_table(USAGE)?, owner))
            .map(Option::unwrap_or_default)
    }

    /// Returns the owner's stored reports whose position is below `before`. It reads only those.
    pub fn page(&self, owner: &str, before: u64) -> Result<Page, RequestError> {
        self.read(|transaction| {
            let records = transaction.open_table(REPORTS)?;
            let listing = transaction.open_table(LISTING)?;
            let first = listing_key(owner, 0);
            let end = listing_key(owner, before);
            let mut reports: Vec<Report> = Vec::new();
            let mut files = 0;
            for row in listing.range(first.as_str()..end.as_str())?.rev() {
                #[cfg(test)]
                self.rows_listed
                    .fetch_add(1, std::sync::atomic::Ordering::Relaxed);
                if reports.len() == PAGE_REPORTS || files >= PAGE_FILES {
                    let next = reports.last().and_then(|report| report.sequence);
                    return Ok(Page { reports, next });
                }
                let id: String = decode(row?.1.value())?;
                if let Some(report) = get::<Report>(&records, &id)? {
                    files += report.files.len();
                    reports.push(report);
                }
            }
            Ok(Page {
                reports,
                next: None,
            })
        })
    }

    /// Returns the unfinished uploads with their start times.
    pub fn uploads(&self) -> Result<Vec<QueueEntry>, RequestError> {
        self.queue(UPLOADS)
    }

    /// Returns the reports that are still to be forwarded, with the times of their next attempts.
    pub fn forwards(&self) -> Result<Vec<QueueEntry>, RequestError> {
        self.queue(FORWARDS)
    }

    fn queue(&self, table: Table) -> Result<Vec<QueueEntry>, RequestError> {
        self.read(|transaction| {
            let mut entries = Vec::new();
            for row in transaction.open_table(table)?.iter()? {
                let (id, time) = row?;
                entries.push(QueueEntry {
                    id: id.value().to_owned(),
                    unix_s: decode(time.value())?,
                });
            }
            Ok(entries)
        })
    }

    /// Whether a stored report contains the blob with this digest.
    pub fn uses_blob(&self, digest: &[u8; 32]) -> Result<bool, RequestError> {
        let prefix = format!("{}/", hex::encode(digest));
        self.read(|transaction| {
            let uses = transaction.open_table(BLOB_USES)?;
            let first = uses.range(prefix.as_str()..)?.next().transpose()?;
            Ok(first.is_some_and(|(key, _)| key.value().starts_with(&prefix)))
        })
    }

    /// Replaces the report `id` of `owner`, atomically and durably. `change` receives the current
    /// record and the owner's usage, and returns the new record, or `None` to delete it.
    pub fn update(
        &self,
        owner: &str,
        id: &str,
        change: &dyn Fn(Option<Report>, Usage) -> Result<Option<Report>, RequestError>,
    ) -> Result<Option<Report>, RequestError> {
        self.write(|transaction| {
            let old: Option<Report> = get(&transaction.open_table(REPORTS)?, id)?;
            let usage = get(&transaction.open_table(USAGE)?, owner)?.unwrap_or_default();
            let new = change(old.clone(), usage);
            if let Ok(new) = &new {
                replace(transaction, old.as_ref(), new.as_ref(), usage)?;
            }
            Ok(new)
        })?
    }

    pub fn member(&self, key_hash: &str) -> Result<Option<crate::Member>, RequestError> {
        self.read(|transaction| get(&transaction.open_table(MEMBERS)?, key_hash))
    }

    /// Records a member's key, and forgets any other key of that member.
    pub(crate) fn set_member_key(
        &self,
        member: &crate::Member,
        key_hash: &str,
    ) -> Result<(), RequestError> {
        let id = member.id().to_string();
        self.write(|transaction| {
            let previous: Option<String> = get(&transaction.open_table(MEMBER_KEYS)?, &id)?;
            if let Some(previous) = previous {
                set(transaction, MEMBERS, &previous, None::<&()>)?;
            }
            set(transaction, MEMBER_KEYS, &id, Some(&key_hash))?;
            set(transaction, MEMBERS, key_hash, Some(member))
        })
    }

    fn read<T>(
        &self,
        work: impl FnOnce(&ReadTransaction) -> Result<T, redb::Error>,
    ) -> Result<T, RequestError> {
        self.with_database(|database| work(&database.begin_read()?))
    }

    pub(crate) fn write<T>(
        &self,
        work: impl FnOnce(&WriteTransaction) -> Result<T, redb::Error>,
    ) -> Result<T, RequestError> {
        self.with_database(|database| {
            let transaction = database.begin_write()?;
            let result = work(&transaction)?;
            transaction.commit()?;
            Ok(result)
        })
    }

    fn with_database<T>(
        &self,
        work: impl FnOnce(&Database) -> Result<T, redb::Error>,
    ) -> Result<T, RequestError> {
        let shared = || self.database.read().unwrap_or_else(PoisonError::into_inner);
        let exclusive = || {
            self.database
                .write()
                .unwrap_or_else(PoisonError::into_inner)
        };
        if shared().is_none() {
            let mut database = exclusive();
            if database.is_none() {
                let opened = Database::builder()
                    .set_cache_size(CACHE_BYTES)
                    .create(&self.path);
                *database = Some(opened.map_err(redb::Error::from)?);
            }
        }
        let result = work(shared().as_ref().ok_or(RequestError::Busy)?);
        if matches!(result, Err(redb::Error::Io(_) | redb::Error::PreviousIo)) {
            *exclusive() = None;
        }
        Ok(result?)
    }
}

/// Replaces a report's rows in every table. `usage` is its owner's usage before the change.
pub fn replace(
    transaction: &WriteTransaction,
    old: Option<&Report>,
    new: Option<&Report>,
    mut usage: Usage,
) -> Result<(), redb::Error> {
    let Some(Report { id, owner, .. }) = new.or(old) else {
        return Ok(());
    };
    let sequence = |report: Option<&Report>| report.and_then(|report| report.sequence);
    // A stored report keeps its position and its files, so progress in forwarding skips these rows.
    if sequence(old) != sequence(new) {
        for (report, is_listed) in [(old, false), (new, true)] {
            let Some((report, position)) = report.zip(sequence(report)) else {
                continue;
            };
            set(
                transaction,
                LISTING,
                &listing_key(owner, position),
                is_listed.then_some(id),
            )?;
            for digest in report.files.iter().filter_map(|file| file.blake3) {
                let key = format!("{}/{id}", hex::encode(digest.0));
                set(transaction, BLOB_USES, &key, is_listed.then_some(&()))?;
            }
        }
    }
    if let Some(old) = old {
        usage.bytes = usage.bytes.saturating_sub(old.charged_bytes());
        usage.reports = usage.reports.saturating_sub(1);
    }
    if let Some(new) = new {
        usage.bytes = usage.bytes.saturating_add(new.charged_bytes());
        usage.reports += 1;
        usage.last_sequence = usage.last_sequence.max(new.sequence.unwrap_or(0));
    }
    let upload = new.filter(|report| !report.is_stored());
    let next_attempt = new.and_then(|report| match report.forwarding.state {
        ForwardingState::Pending => Some(report.forwarding.retry_unix_s),
        ForwardingState::Failed => Some(u64::MAX),
        ForwardingState::Off | ForwardingState::Withheld | ForwardingState::Done => None,
    });
    set(transaction, USAGE, owner, Some(&usage))?;
    set(
        transaction,
        UPLOADS,
        id,
        upload.map(|report| &report.created_unix_s),
    )?;
    set(transaction, FORWARDS, id, next_attempt.as_ref())?;
    set(transaction, REPORTS, id, new)
}

/// Returns a key that sorts by owner, then by position. The length keeps one owner's range from
/// containing another's, whatever their names are.
fn listing_key(owner: &str, sequence: u64) -> String {
    format!("{}/{owner}/{sequence:020}", owner.len())
}

fn get<T: DeserializeOwned>(
    table: &impl ReadableTable<&'static str, &'static str>,
    key: &str,
) -> Result<Option<T>, redb::Error> {
    table
        .get(key)?
        .map(|value| decode(value.value()))
        .transpose()
}

/// Stores a value as JSON, or removes the key if the value is `None`.
fn set(
    transaction: &WriteTransaction,
    table: Table,
    key: &str,
    value: Option<&impl Serialize>,
) -> Result<(), redb::Error> {
    let mut table = transaction.open_table(table)?;
    match value {
        Some(value) => table.insert(
            key,
            serde_json::to_string(value).map_err(corrupted)?.as_str(),
        )?,
        None => table.remove(key)?,
    };
    Ok(())
}

fn decode<T: DeserializeOwned>(text: &str) -> Result<T, redb::Error> {
    serde_json::from_str(text).map_err(corrupted)
}

fn corrupted(error: serde_json::Error) -> redb::Error {
    redb::Error::Corrupted(error.to_string())
}
