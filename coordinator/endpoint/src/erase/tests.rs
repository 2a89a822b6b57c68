//! Tests of erasing answers, including recovery from an interrupted erasure.

use super::*;
use crate::audit::{Finding, Gap, check, folder_reader, sample_log};
use crate::id::ProofId;
use crate::log::{Answer, Log, bodies, excerpt};
use crate::proofs::{Batching, Proofs, QueueSettings};
use std::time::Duration;

const SECRET: &str = "a word that nobody should read";

/// Creates a state folder with `count` answers. The first two share a proof, and the next two are
/// waiting for theirs.
async fn state_folder(count: u8) -> tempfile::TempDir {
    let folder = tempfile::tempdir().unwrap();
    let (log, _) = Log::open(&folder.path().join(LOG_FOLDER)).unwrap();
    for i in 0..count {
        log.append(Answer {
            prove: i < 4,
            asked: SECRET.into(),
            ..Answer::numbered(i)
        })
        .await
        .unwrap();
    }
    let proof_digest = "ab".repeat(32);
    let proofs = folder.path().join("proofs");
    std::fs::create_dir(&proofs).unwrap();
    std::fs::write(proofs.join(format!("{proof_digest}.obk")), SECRET).unwrap();
    let line = format!(
        "{{\"v\":1,\"t\":1,\"entries\":[[0,0],[1,1]],\"event\":\"proved\",\"file\":\"\
         {proof_digest}\",\"bytes\":30}}\n"
    );
    std::fs::write(folder.path().join("proofs.jsonl"), line).unwrap();
    folder
}

/// Counts the occurrences of `SECRET` in all files under a folder.
fn count_secret(folder: &Path) -> usize {
    let count = |path: std::path::PathBuf| {
        if path.is_dir() {
            count_secret(&path)
        } else {
            String::from_utf8_lossy(&std::fs::read(path).unwrap())
                .matches(SECRET)
                .count()
        }
    };
    std::fs::read_dir(folder)
        .unwrap()
        .map(|entry| count(entry.unwrap().path()))
        .sum()
}

/// Returns the state of an answer's proof.
fn proof_state(folder: &Path, number: u8) -> String {
    let (_log, lines) = Log::open(&folder.join(LOG_FOLDER)).unwrap();
    let batching = Batching {
        wait: Duration::ZERO,
        rows: 8,
    };
    let settings = QueueSettings {
        models: vec![[1; 32]],
        refusals: [].into(),
        batching,
        data_key: None,
    };
    let proofs = Proofs::restore(folder, &lines, settings).unwrap();
    proofs.state(ProofId([number; 16]), "").unwrap()["state"]
        .as_str()
        .unwrap()
        .to_owned()
}

#[tokio::test]
async fn erasing_removes_every_copy_and_keeps_the_chain_valid() {
    let folder = state_folder(6).await;
    let dir = folder.path();
    let log = folder.path().join(LOG_FOLDER);
    assert_eq!(count_secret(dir), 7);
    let before = log::check(&log).unwrap();
    assert!(matches!(
        erase(dir, &[6].into()),
        Err(LogError::Short { size: 7, found: 6 })
    ));
    // Erase one proved answer, one queued answer and one without a proof. One other answer shared
    // the deleted proof.
    assert_eq!(erase(dir, &[0, 2, 5].into()).unwrap(), 1);
    assert_eq!(count_secret(dir), 3);
    assert_eq!(log::check(&log).unwrap(), before);
    assert_eq!(
        [
            "expired",
            "expired",
            "failed",
            "queued",
            "not_asked",
            "not_asked"
        ],
        [0, 1, 2, 3, 4, 5]
            .map(|n| proof_state(dir, n))
            .each_ref()
            .map(|s| &s[..])
    );
    assert_eq!(erase(dir, &[0].into()).unwrap(), 0);

    // An audit reports them as erased, so a changed text cannot pass as valid by being marked
    // erased.
    let golden = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../../tests/golden/b880065/home/models/encoder/registered.obr");
    let model =
        obelysk_protocol::verifier::registered::Registered::read(&std::fs::read(golden).unwrap())
            .unwrap();
    let report = sample_log(&log, None, None, b"a coin", 6, None).unwrap();
    let findings: Vec<Finding> = check(&report, &folder_reader(dir), &[&model])
        .unwrap()
        .into_iter()
        .map(|(_, finding)| finding)
        .collect();
    let count_findings = |wanted| {
        findings
            .iter()
            .filter(|finding| **finding == wanted)
            .count()
    };
    assert_eq!(
        (
            count_findings(Finding::Erased),
            count_findings(Finding::Logged(Gap::Model("01".repeat(32))))
        ),
        (3, 3)
    );
    assert!(
        crate::audit::page(
            &report,
            &check(&report, &folder_reader(dir), &[&model]).unwrap(),
            &|_, _| None
        )
        .contains("erased: its text")
    );

    // The log can be reopened for appending, and the other bodies are intact.
    let (reopened, lines) = Log::open(&log).unwrap();
    assert_eq!(
        bodies(
            &log,
            lines
                .iter()
                .map(|(line, _)| line)
                .filter(|line| line.n == 1)
        )
        .unwrap()[&1]
            .text,
        "answer 1"
    );
    drop(reopened);
}

#[tokio::test]
async fn an_interrupted_erasure_leaves_a_valid_log_and_resumes() {
    let folder = state_folder(5).await;
    let dir = folder.path();
    let log = folder.path().join(LOG_FOLDER);
    log::mark_for_erasure(&log, &[0, 2].into()).unwrap();
    assert_eq!((count_secret(dir), log::check(&log).unwrap().len()), (6, 5));
    // Simulate a crash: one text is half overwritten, and the erasure list ends in a partial line.
    let bodies = log.join("bodies/000000.jsonl");
    let text = std::fs::read_to_string(&bodies).unwrap();
    std::fs::write(&bodies, format!("{}{}", " ".repeat(40), &text[40..])).unwrap();
    let erased_path = log.join("erased.jsonl");
    let erased_list = std::fs::read_to_string(&erased_path).unwrap();
    std::fs::write(&erased_path, format!("{erased_list}{{\"v\":1,")).unwrap();
    assert_eq!(log::check(&log).unwrap().len(), 5);
    finish(dir).unwrap();
    assert_eq!((count_secret(dir), log::check(&log).unwrap().len()), (3, 5));
    assert_eq!(erase(dir, &[3].into()).unwrap(), 0);
    assert_eq!(count_secret(dir), 2);
}

#[tokio::test]
async fn an_excerpt_verifies_standalone_and_only_unmodified() {
    let folder = state_folder(6).await;
    let log = folder.path().join(LOG_FOLDER);
    erase(folder.path(), &[3].into()).unwrap();
    let mut archive = Vec::new();
    assert!(matches!(
        excerpt::export_range(&log, None, 2..=6, &mut archive),
        Err(LogError::Short { size: 7, found: 6 })
    ));
    assert!(
        excerpt::export_range(
            &log,
            None,
            std::ops::RangeInclusive::new(4, 3),
            &mut archive
        )
        .is_err()
    );
    for range in [(2, 4), (0, 5), (5, 5)] {
        let mut archive = Vec::new();
        let exported = excerpt::export_range(&log, None, range.0..=range.1, &mut archive).unwrap();
        let unpacked = tempfile::tempdir().unwrap();
        tar::Archive::new(&archive[..])
            .unpack(unpacked.path())
            .unwrap();
        let dir = unpacked.path().join(LOG_FOLDER);
        let (excerpt, lines) = excerpt::check(&dir).unwrap().unwrap();
        assert_eq!(
            (excerpt, lines.len() as u64, lines[0].0.n),
            (exported, range.1 - range.0 + 1, range.0)
        );
        // The excerpt contains no other answers, and cannot be opened for appending.
        assert_eq!(
            count_secret(unpacked.path()) as u64,
            lines.len() as u64 - u64::from((range.0..=range.1).contains(&3))
        );
        assert!(matches!(Log::open(&dir), Err(LogError::Format(_))));
        for name in [
            "log.jsonl",
            "meta.json",
            "bodies/000000.jsonl",
            "checkpoint",
        ] {
            let Ok(text) = std::fs::read_to_string(dir.join(name)) else {
                continue;
            };
            for (old, new) in [
                ("stop", "stoq"),
                ("answer", "Answer"),
                ("\"size\":6", "\"size\":7"),
                ("\n6\n", "\n7\n"),
            ] {
                if text.contains(old) {
                    std::fs::write(dir.join(name), text.replace(old, new)).unwrap();
                    assert!(excerpt::check(&dir).is_err(), "{name}: {old}");
                }
            }
            std::fs::write(dir.join(name), text).unwrap();
        }
        assert!(excerpt::check(&dir).is_ok());
    }
    assert!(excerpt::check(&log).unwrap().is_none());
}

#[tokio::test]
async fn erasing_deletes_the_proofs_that_a_crash_left_unrecorded() {
    let folder = state_folder(3).await;
    let dir = folder.path();
    std::fs::create_dir_all(dir.join("proofs-2/subfolder")).unwrap();
    let name = "cd".repeat(32);
    for file in [
        format!("proofs/{name}.obk"),
        format!("proofs-2/{name}.obk"),
        format!("proofs-2/{name}.tmp"),
    ] {
        std::fs::write(dir.join(file), SECRET).unwrap();
    }
    assert_eq!(erase(dir, &[2].into()).unwrap(), 0);
    // The two other answers and their proof remain.
    assert_eq!(count_secret(dir), 3);
}
