//! Tests the journal on a bucket in memory, whose races and lost responses a real one shows too rarely.

use super::*;
use crate::id::ProofId;
use crate::log::{self, Answer, Log};
use obelysk_net::identity::write_private;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::SystemTime;
use tempfile::TempDir;

#[derive(Default)]
struct MemoryBucket {
    objects: Mutex<BTreeMap<String, Vec<u8>>>,
    conditional_writes: AtomicU64,
    /// Whether some conditional writes succeed, but report a failure or a conflict.
    loses_responses: AtomicBool,
    ignores_conditions: AtomicBool,
}

fn version_of(bytes: &[u8]) -> String {
    blake3::hash(bytes).to_string()
}

impl ObjectStore for MemoryBucket {
    fn get(&self, name: &str) -> io::Result<Option<Vec<u8>>> {
        Ok(self.objects.lock().unwrap().get(name).cloned())
    }

    fn get_versioned(&self, name: &str) -> io::Result<Option<VersionedObject>> {
        Ok(self.get(name)?.map(|it| (it.clone(), version_of(&it))))
    }

    fn put(&self, name: &str, bytes: Vec<u8>) -> io::Result<()> {
        self.objects.lock().unwrap().insert(name.to_owned(), bytes);
        Ok(())
    }

    fn put_if(&self, name: &str, bytes: Vec<u8>, version: Option<&str>) -> io::Result<bool> {
        std::thread::yield_now();
        let mut objects = self.objects.lock().unwrap();
        if objects.get(name).map(|it| version_of(it)).as_deref() != version
            && !self.ignores_conditions.load(Ordering::SeqCst)
        {
            return Ok(false);
        }
        objects.insert(name.to_owned(), bytes);
        match self.conditional_writes.fetch_add(1, Ordering::SeqCst) % 4 {
            _ if !self.loses_responses.load(Ordering::SeqCst) => Ok(true),
            0 => Err(io::Error::other("timed out")),
            1 => Ok(false),
            _ => Ok(true),
        }
    }

    fn delete(&self, name: &str) -> io::Result<()> {
        self.objects.lock().unwrap().remove(name);
        Ok(())
    }

    fn list(&self, folder: &str) -> io::Result<Vec<ListedObject>> {
        let objects = self.objects.lock().unwrap();
        let names = objects.keys().filter(|name| name.starts_with(folder));
        Ok(names.map(|it| (it.clone(), SystemTime::now())).collect())
    }
}

struct Site {
    root: TempDir,
    bucket: Arc<MemoryBucket>,
}

impl Site {
    fn new() -> Self {
        let site = Self {
            root: tempfile::tempdir().unwrap(),
            bucket: Arc::default(),
        };
        site.write_key("5a".repeat(32).as_bytes());
        site
    }

    fn path(&self, name: &str) -> PathBuf {
        self.root.path().join(name)
    }

    fn write_key(&self, text: &[u8]) {
        write_private(&self.path("shared.key"), text).unwrap();
    }

    fn join(&self, folder: &str) -> Result<SharedState, SharedError> {
        let location = Location {
            url: "s3://bucket/prefix".to_owned(),
            key_file: self.path("shared.key"),
        };
        let bucket: Arc<dyn ObjectStore> = self.bucket.clone();
        SharedState::join(&self.path(folder), &location, &bucket)
    }

    fn open(&self, folder: &str) -> OpenLog {
        self.join(folder).unwrap().open_log(None).unwrap()
    }

    #[track_caller]
    fn assert_refused(&self, folder: &str, cause: &str) {
        let outcome = self.join(folder).and_then(|state| state.open_log(None));
        let error = outcome.map(drop).unwrap_err().to_string();
        assert!(error.contains(cause), "{error}");
    }

    fn last_commit(&self) -> String {
        let objects = self.bucket.objects.lock().unwrap();
        let mut names = objects.keys().filter(|name| name.contains("/journal/"));
        names.next_back().unwrap().clone()
    }

    /// Gives a folder a log of its own with this many answers.
    async fn single_log(&self, folder: &str, answers: u8) {
        let (log, _) = Log::open(&self.path(folder).join("log")).unwrap();
        for number in 0..answers {
            log.append(Answer::numbered(number)).await.unwrap();
        }
    }
}

fn texts(folder: &Path) -> Vec<String> {
    let folder = folder.join("log");
    let (lines, erased) = (log::check(&folder).unwrap(), log::erased(&folder).unwrap());
    let lines = lines.iter().map(|(line, _)| line);
    let bodies = log::bodies(&folder, lines.filter(|line| !erased.contains(&line.n)));
    bodies.unwrap().into_values().map(|it| it.text).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn racing_servers_log_each_answer_once_and_agree_on_every_root() {
    // The answers span two files of bodies.
    const EACH: u16 = 350;
    let site = Site::new();
    let servers = std::thread::scope(|scope| {
        let site = &site;
        ["a", "b", "c"]
            .map(|name| scope.spawn(move || site.open(name)))
            .map(|it| it.join().unwrap())
    });
    let states = site.bucket.list("state").unwrap().into_iter();
    let states: BTreeSet<_> = states.map(|(name, _)| name[..38].to_owned()).collect();
    assert_eq!(states.len(), 1, "the losers' imports remain");
    site.bucket.loses_responses.store(true, Ordering::SeqCst);

    let mut clients = tokio::task::JoinSet::new();
    for client in 0..30 {
        let log = servers[client % 3].log.clone();
        clients.spawn(async move {
            let mut receipts = Vec::new();
            for number in 0..EACH / 10 {
                let id = ProofId((u128::from(number) << 8 | client as u128).to_be_bytes());
                let answer = Answer {
                    id,
                    ..Answer::numbered(0)
                };
                let entry = log.append(answer).await.unwrap();
                receipts.push((id, entry, log.root_after(entry.number).unwrap()));
            }
            receipts
        });
    }
    let receipts = clients.join_all().await.concat();
    let late = site.open("late");
    assert_eq!(late.lines.len(), 3 * usize::from(EACH));
    for server in servers.iter().chain([&late]) {
        let replica = server.replica.as_ref().unwrap();
        replica.catch_up().unwrap();
        assert_eq!(log::check(&replica.folder.join("log")).unwrap(), late.lines);
        assert_eq!(server.log.signer().key(), late.log.signer().key());
        for (id, entry, root) in &receipts {
            assert_eq!(late.lines[entry.number as usize].0.id, id.to_string());
            assert_eq!(server.log.root_after(entry.number), Some(*root));
        }
    }
}

#[test]
fn a_prover_that_was_replaced_while_it_was_paused_records_nothing() {
    let site = Site::new();
    let [old, new] = ["old", "new"].map(|name| site.open(name).replica.unwrap());
    assert!(old.replace_prover(None, Some(old.process)).unwrap());
    assert!(!new.replace_prover(None, Some(new.process)).unwrap());
    assert!(old.commit_as_prover(|| Some(Vec::new())).unwrap());
    assert!(
        new.replace_prover(Some(old.process), Some(new.process))
            .unwrap()
    );
    assert_eq!(old.tip().prover, Some(old.process));
    assert!(!old.commit_as_prover(|| Some(Vec::new())).unwrap());
    assert!(new.commit_as_prover(|| Some(Vec::new())).unwrap());
}

#[tokio::test]
async fn whatever_could_give_one_size_two_roots_is_refused() {
    let site = Site::new();
    site.single_log("first", 2).await;
    site.bucket.ignores_conditions.store(true, Ordering::SeqCst);
    site.assert_refused("first", "ignores If-None-Match");
    assert_eq!(site.bucket.list("").unwrap().len(), 0);
    site.bucket
        .ignores_conditions
        .store(false, Ordering::SeqCst);

    // This copy of the first folder goes on alone.
    let copy = std::process::Command::new("cp")
        .arg("-a")
        .args([site.path("first"), site.path("copy")])
        .status();
    assert!(copy.unwrap().success());
    let first = site.open("first");
    site.single_log("copy", 1).await;
    site.assert_refused("copy", "cannot be merged");
    first.log.append(Answer::numbered(7)).await.unwrap();
    site.assert_refused("copy", "cannot be merged");
    site.single_log("copy", 1).await;
    site.single_log("other", 1).await;
    site.assert_refused("other", "cannot be merged");
    assert_eq!(texts(&site.path("other")), ["answer 0"]);
    let alone = Log::open(&site.path("first/log")).map(drop).unwrap_err();
    assert!(alone.to_string().contains("--shared"), "{alone}");
    assert!(!site.path("first/log/signing.key").exists());

    first.replica.unwrap().save_position().unwrap();
    let last = site.last_commit();
    let mut bytes = site.bucket.get(&last).unwrap().unwrap();
    bytes[20] ^= 1;
    site.bucket.put(&last, bytes).unwrap();
    site.assert_refused("new", "was changed");
    site.bucket.delete(&last).unwrap();
    site.assert_refused("first", "is missing");
    site.bucket.delete("identity").unwrap();
    site.assert_refused("first", "does not have");

    // A new server founds another state, but leaves the one that was in use.
    let heartbeat = last.replace(&last[last.find("journal").unwrap()..], "prover");
    site.bucket.put(&heartbeat, Vec::new()).unwrap();
    let before = site.bucket.list("state").unwrap().len();
    site.open("later");
    assert!(site.bucket.list("state").unwrap().len() > before);
}

#[test]
fn the_key_is_read_as_people_save_it() {
    let site = Site::new();
    site.open("a");
    let digits = "5A".repeat(32);
    let utf16 = format!("\u{feff}{digits}\r\n");
    let utf16: Vec<u8> = utf16.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for text in [format!("\u{feff}{digits}\r\n\n").into_bytes(), utf16] {
        site.write_key(&text);
        site.open("a");
    }
    for (text, cause) in [
        ("5b".repeat(32), "is not the key"),
        ("00".repeat(32), "64 random hexadecimal digits"),
        ("my password".to_owned(), "64 random hexadecimal digits"),
    ] {
        site.write_key(text.as_bytes());
        site.assert_refused("a", cause);
    }
}

#[tokio::test]
async fn an_erased_text_leaves_every_replica_and_the_bucket() {
    let site = Site::new();
    site.single_log("a", 3).await;
    crate::erase::erase(&site.path("a"), &[0].into()).unwrap();
    let eraser = site.join("a").unwrap();
    let running = site.open("b");
    for number in 3..6 {
        running.log.append(Answer::numbered(number)).await.unwrap();
    }
    assert_eq!(eraser.erase(&[2, 4].into()).unwrap(), 0);
    let replica = running.replica.unwrap();
    replica.catch_up().unwrap();
    assert_eq!(replica.tip().prover, None);
    site.open("new");
    let remaining = ["answer 1", "answer 3", "answer 5"];
    let commits = eraser.store.read_from(0, 32).unwrap();
    let mut places = vec![serde_json::to_string(&commits).unwrap()];
    for name in ["a", "b", "new"] {
        assert_eq!(texts(&site.path(name)), remaining);
        let bodies = site.path(name).join("log/bodies/000000.jsonl");
        places.push(std::fs::read_to_string(bodies).unwrap());
    }
    for place in places {
        assert_eq!(place.matches("answer ").count(), remaining.len());
    }
}

#[test]
fn keys_that_are_changed_on_several_machines_at_once_all_count() {
    let site = Site::new();
    let states = ["a", "b", "c"].map(|name| site.join(name).unwrap());
    std::thread::scope(|scope| {
        for (machine, state) in states.iter().enumerate() {
            scope.spawn(move || {
                for number in 0..8 {
                    let name = format!("{machine}-{number}");
                    let key = crate::keys::NewKey {
                        name,
                        ..Default::default()
                    };
                    state.keys().create(key).unwrap();
                }
            });
        }
    });
    states[0].update_folder().unwrap();
    let local = crate::keys::KeyFile::in_folder(&site.path("a"));
    assert_eq!(local.read().unwrap().len(), 24);
}
