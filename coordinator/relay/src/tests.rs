//! Tests the storage on a real folder: quotas, expiry, collection, paging and forwarding. The HTTP
//! routes are tested through the binary, in `coordinator/tests/cli/relay.rs`.

use crate::forward::{MAX_FAILURES, forward_due, retry_all};
use crate::index::{PAGE_REPORTS, Usage, replace};
use crate::owners::issue_member_key;
use crate::parts::sha256;
use crate::report::{ForwardingState, NewFile, NewReport, Report};
use crate::storage::Storage;
use crate::{Forwarder, Member, RelayConfig, RequestError};
use obelysk_net::identity::{Id, unix_now};
use redb::{ReadableTable as _, TableDefinition, TableHandle as _};
use std::cell::{Cell, RefCell};
use std::path::Path;
use std::sync::atomic::Ordering;
use tempfile::TempDir;
use tokio::runtime::Runtime;

const SEALED: &[u8] = b"age-encryption.org/v1\none";
const OTHER_SEALED: &[u8] = b"age-encryption.org/v1\ntwo";

struct Fixture {
    folder: TempDir,
    runtime: Runtime,
}

impl Fixture {
    fn new() -> Self {
        Self {
            folder: tempfile::tempdir().unwrap(),
            runtime: Runtime::new().unwrap(),
        }
    }

    fn open(&self, settings: &str) -> Storage {
        let config: RelayConfig = toml::from_str(settings).unwrap();
        Storage::open(
            config,
            self.folder.path(),
            true,
            self.runtime.handle().clone(),
        )
        .unwrap()
    }

    fn blob_files(&self) -> Vec<std::path::PathBuf> {
        let list = |folder: &Path| {
            std::fs::read_dir(folder)
                .into_iter()
                .flatten()
                .map(|entry| entry.unwrap().path())
        };
        let folders = list(&self.folder.path().join("blobs/blobs"));
        folders.flat_map(|folder| list(&folder)).collect()
    }
}

fn announce(name: &str, contents: &[&[u8]]) -> NewReport {
    let file = |(index, bytes): (usize, &&[u8])| NewFile {
        name: format!("proofs/{index}.obk"),
        size: bytes.len() as u64,
        sha256: sha256(bytes),
    };
    NewReport {
        name: name.to_owned(),
        model: None,
        forward_unencrypted: false,
        files: contents.iter().enumerate().map(file).collect(),
    }
}

fn upload(storage: &Storage, owner: &str, announced: NewReport, contents: &[&[u8]]) -> Report {
    let id = storage.begin(owner, announced).unwrap().id;
    for (index, bytes) in contents.iter().enumerate() {
        storage.append(owner, &id, index, 0, bytes).unwrap();
    }
    storage.commit(owner, &id).unwrap()
}

fn store(storage: &Storage, owner: &str, name: &str, contents: &[&[u8]]) -> Report {
    upload(storage, owner, announce(name, contents), contents)
}

/// Lists `count` reports without files on disk. Every `share`-th one belongs to `admin`.
fn fill_index(storage: &Storage, count: u64, share: u64) {
    let fill = storage.index.write(|transaction| {
        for number in 1..=count {
            let owner = match number % share {
                0 => "admin".to_owned(),
                other => format!("admin{other}"),
            };
            let announced = announce(&format!("report {number}"), &[b"report", b"proof"]);
            let mut report = announced.into_report(&owner, number).unwrap();
            report.sequence = Some(number);
            replace(transaction, None, Some(&report), Usage::default())?;
        }
        Ok(())
    });
    fill.unwrap();
}

#[test]
fn a_report_is_listed_only_when_every_file_is_complete_and_correct() {
    let fixture = Fixture::new();
    let storage = fixture.open("");
    let id = storage
        .begin("a", announce("r", &[b"first", b"second", b""]))
        .unwrap()
        .id;
    let listed = || storage.index.page("a", u64::MAX).unwrap().reports.len();
    storage.append("a", &id, 0, 0, b"first").unwrap();
    storage.append("a", &id, 1, 0, b"sec").unwrap();
    assert_eq!(
        storage.commit("a", &id),
        Err(RequestError::Incomplete("proofs/1.obk".into()))
    );
    assert_eq!(
        storage.append("a", &id, 1, 0, b"sec"),
        Err(RequestError::WrongOffset(3))
    );
    assert!(matches!(
        storage.append("a", &id, 1, 3, b"onds"),
        Err(RequestError::TooLarge { limit: 6, .. })
    ));
    storage.append("a", &id, 1, 3, b"OND").unwrap();
    assert_eq!(
        storage.commit("a", &id),
        Err(RequestError::DigestMismatch("proofs/1.obk".into()))
    );
    assert_eq!((listed(), fixture.blob_files().len()), (0, 0));
    storage.append("a", &id, 1, 0, b"second").unwrap();
    assert_eq!(storage.commit("a", &id), storage.commit("a", &id));
    assert_eq!(
        (listed(), storage.index.usage("a").unwrap().reports),
        (1, 1)
    );
}

#[test]
fn abandoned_uploads_use_the_quota_until_they_expire() {
    let fixture = Fixture::new();
    let storage =
        fixture.open("max_owner_bytes = 10000\nmax_owner_reports = 2\nmax_report_bytes = 7000");
    let begin = |owner, name, bytes| storage.begin(owner, announce(name, &[&vec![0; bytes]]));
    assert!(matches!(
        begin("a", "huge", 7001),
        Err(RequestError::TooLarge { limit: 7000, .. })
    ));
    let abandoned = begin("a", "abandoned", 5000).unwrap();
    storage.append("a", &abandoned.id, 0, 0, &[0; 10]).unwrap();
    assert_eq!(
        begin("a", "next", 5001),
        Err(RequestError::QuotaExceeded {
            bytes: 5000,
            reports: 1
        })
    );
    store(&storage, "b", "one", &[b"1"]);
    store(&storage, "b", "two", &[b"2"]);
    assert!(matches!(
        begin("b", "three", 1),
        Err(RequestError::QuotaExceeded { reports: 0, .. })
    ));

    let expiry = abandoned.created_unix_s + storage.config.upload_expiry_s;
    storage.sweep(expiry - 1).unwrap();
    assert_eq!(storage.to_json(&abandoned)["files"][0]["received"], 10);
    storage.sweep(expiry).unwrap();
    assert_eq!(
        storage.report("a", &abandoned.id),
        Err(RequestError::NotFound)
    );
    assert_eq!(storage.to_json(&abandoned)["files"][0]["received"], 0);
    begin("a", "next", 5001).unwrap();
}

#[test]
fn a_blob_is_collected_only_when_no_report_contains_it() {
    let fixture = Fixture::new();
    let storage = fixture.open("");
    let first = store(&storage, "a", "r", &[b"shared", b"own"]);
    let second = store(&storage, "b", "r", &[b"shared"]);
    storage.sweep(u64::MAX).unwrap();
    assert_eq!(fixture.blob_files().len(), 2);
    storage.delete("a", &first.id).unwrap();
    storage.sweep(u64::MAX).unwrap();
    assert_eq!(fixture.blob_files().len(), 1);
    assert_eq!(
        storage
            .read_chunk(second.files[0].blob().unwrap(), 0)
            .unwrap(),
        b"shared"
    );
    assert_eq!(storage.index.usage("a").unwrap().bytes, 0);
}

#[test]
fn blobs_without_their_index_are_not_opened() {
    let fixture = Fixture::new();
    store(&fixture.open(""), "a", "r", &[b"content"]);
    let folder = fixture.folder.path();
    std::fs::remove_file(folder.join("index.redb")).unwrap();
    let opened = Storage::open(
        RelayConfig::default(),
        folder,
        false,
        fixture.runtime.handle().clone(),
    );
    assert!(opened.is_err_and(|error| error.to_string().contains("index.redb is missing")));
    assert_eq!(fixture.blob_files().len(), 1);
}

#[test]
fn a_lost_or_damaged_file_is_reported_and_can_be_uploaded_again() {
    let fixture = Fixture::new();
    let storage = fixture.open("");
    let report = store(&storage, "a", "r", &[b"content"]);
    let blob = report.files[0].blob().unwrap();
    std::fs::write(&fixture.blob_files()[0], b"CONTENT").unwrap();
    drop(storage);
    let storage = fixture.open("");
    assert!(matches!(
        storage.read_chunk(blob, 0),
        Err(RequestError::Storage(_))
    ));
    assert!(matches!(
        storage.confirm(report),
        Err(RequestError::Storage(_))
    ));
    store(&storage, "a", "r", &[b"content"]);
    assert_eq!(storage.read_chunk(blob, 0).unwrap(), b"content");
    assert_eq!(storage.index.usage("a").unwrap().reports, 1);
}

#[test]
fn a_page_reads_only_its_own_rows() {
    let fixture = Fixture::new();
    let storage = fixture.open("");
    fill_index(&storage, 600, 5);
    let mut before = Some(u64::MAX);
    let mut sequences = Vec::new();
    while let Some(cursor) = before {
        let page = storage.index.page("admin", cursor).unwrap();
        assert!(storage.index.rows_listed.swap(0, Ordering::Relaxed) <= PAGE_REPORTS + 1);
        sequences.extend(page.reports.iter().map(|report| report.sequence.unwrap()));
        before = page.next;
    }
    assert_eq!(
        sequences,
        (1..=120).rev().map(|n| n * 5).collect::<Vec<_>>()
    );
}

#[test]
#[ignore = "writes 100,000 reports to the relay folder in RELAY_FOLDER, to time its page by hand"]
fn fill_a_relay() {
    let runtime = Runtime::new().unwrap();
    let folder = std::env::var("RELAY_FOLDER").expect("RELAY_FOLDER");
    let storage = Storage::open(
        RelayConfig::default(),
        Path::new(&folder),
        false,
        runtime.handle().clone(),
    )
    .unwrap();
    fill_index(&storage, 100_000, 10);
    assert_eq!(
        storage.index.page("admin", u64::MAX).unwrap().reports.len(),
        PAGE_REPORTS
    );
}

/// A permanent store that accepts as many files as it has credit for.
#[derive(Default)]
struct PaidStore {
    credit: Cell<u32>,
    files: RefCell<Vec<Vec<u8>>>,
}

impl Forwarder for PaidStore {
    fn label(&self) -> String {
        "paid".to_owned()
    }

    fn forward(&self, file: &Path) -> Result<String, String> {
        self.credit
            .set(self.credit.get().checked_sub(1).ok_or("no credit")?);
        self.files.borrow_mut().push(std::fs::read(file).unwrap());
        Ok(format!("ar://{}", self.files.borrow().len()))
    }
}

#[test]
fn forwarding_resumes_after_a_restart_and_withholds_unencrypted_reports() {
    let fixture = Fixture::new();
    let storage = fixture.open("");
    let paid = PaidStore::default();
    let sealed = store(&storage, "a", "sealed", &[SEALED, OTHER_SEALED]);
    let mixed = store(&storage, "a", "mixed", &[SEALED, b"secret"]);
    let forwarding =
        |storage: &Storage, report: &Report| storage.report("a", &report.id).unwrap().forwarding;
    paid.credit.set(1);
    let mut now = unix_now();
    for failures in 1..=MAX_FAILURES {
        // The second call comes before the retry is due.
        forward_due(&storage, &paid, now).unwrap();
        forward_due(&storage, &paid, now).unwrap();
        assert_eq!(forwarding(&storage, &sealed).failures, failures);
        now = forwarding(&storage, &sealed).retry_unix_s;
    }
    let failed = forwarding(&storage, &sealed);
    assert_eq!(
        (failed.state, failed.error.as_deref()),
        (ForwardingState::Failed, Some("no credit"))
    );

    drop(storage);
    let storage = fixture.open("");
    paid.credit.set(10);
    retry_all(&storage).unwrap();
    forward_due(&storage, &paid, unix_now()).unwrap();
    assert_eq!(forwarding(&storage, &sealed).state, ForwardingState::Done);
    assert_eq!(
        forwarding(&storage, &mixed).state,
        ForwardingState::Withheld
    );
    let public = NewReport {
        forward_unencrypted: true,
        ..announce("public", &[b"public"])
    };
    upload(&storage, "a", public, &[b"public"]);
    forward_due(&storage, &paid, unix_now()).unwrap();
    assert_eq!(*paid.files.borrow(), [SEALED, OTHER_SEALED, b"public"]);
}

#[test]
fn the_index_matches_its_golden_rows() {
    let fixture = Fixture::new();
    let storage = fixture.open("");
    let pending = announce("unfinished", &[b"x"]).into_report("a", 7).unwrap();
    let mut stored = announce("stored", &[SEALED]).into_report("a", 8).unwrap();
    stored.sequence = Some(1);
    stored.files[0].blake3 = Some(Id(blake3::hash(SEALED).into()));
    stored.forwarding.state = ForwardingState::Pending;
    for report in [pending, stored] {
        storage
            .index
            .update("a", &report.id, &|_, _| Ok(Some(report.clone())))
            .unwrap();
    }
    issue_member_key(
        &storage.index,
        &Member::new(Id([1; 32]), false),
        Id([2; 32]),
    )
    .unwrap();
    let rows = storage.index.write(|transaction| {
        let mut rows = String::new();
        for table in transaction.list_tables()?.collect::<Vec<_>>() {
            let name = table.name();
            for row in transaction
                .open_table(TableDefinition::<&str, &str>::new(name))?
                .iter()?
            {
                let (key, value) = row?;
                rows += &format!("{name} {} {}\n", key.value(), value.value());
            }
        }
        Ok(rows)
    });
    assert_eq!(rows.unwrap(), include_str!("index-1.txt"));
}
