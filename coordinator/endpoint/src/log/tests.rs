//! Tests of the log under tampering, truncation and crashes.

use super::*;
use crate::id::ProofId;
use serde_json::json;

fn answer(i: u32) -> Answer {
    Answer {
        id: ProofId([i as u8; 16]),
        key: String::new(),
        user: String::new(),
        model: [7; 32],
        kind: Kind::Completion,
        ids: vec![1, 2, i],
        prompt_tokens: 2,
        sums: Vec::new(),
        sampling: None,
        finish: "stop",
        prove: true,
        asked: json!("a question"),
        text: format!("answer {i}\n\"quoted\""),
    }
}

async fn append_answers(folder: &Path, numbers: std::ops::Range<u32>) -> Vec<Entry> {
    let (log, _) = Log::open(folder).unwrap();
    let mut entries = Vec::new();
    for i in numbers {
        entries.push(log.append(answer(i)).await.unwrap());
    }
    entries
}

fn open_error(folder: &Path) -> String {
    Log::open(folder)
        .err()
        .expect("opening the log should fail")
        .to_string()
}

#[tokio::test]
async fn a_reopened_log_continues_and_its_bodies_are_readable() {
    let folder = tempfile::tempdir().unwrap();
    let mut entries = append_answers(folder.path(), 0..3).await;
    entries.extend(append_answers(folder.path(), 3..5).await);
    let (_log, lines) = Log::open(folder.path()).unwrap();
    let stored: Vec<Entry> = lines
        .iter()
        .map(|(line, hash)| Entry {
            number: line.n,
            hash: *hash,
        })
        .collect();
    assert_eq!(stored, entries);
    let bodies = bodies(folder.path(), lines.iter().map(|(line, _)| line).skip(3)).unwrap();
    assert_eq!(bodies.keys().copied().collect::<Vec<_>>(), [3, 4]);
    assert_eq!(
        (&bodies[&4].ids[..], &bodies[&4].text[..]),
        (&[1, 2, 4][..], "answer 4\n\"quoted\"")
    );
}

#[tokio::test]
async fn concurrent_appends_span_body_files_without_loss() {
    let folder = tempfile::tempdir().unwrap();
    let (log, _) = Log::open(folder.path()).unwrap();
    let tasks: Vec<_> = (0..BODIES_PER_FILE as u32 + 9)
        .map(|i| {
            tokio::spawn({
                let log = log.clone();
                async move { log.append(answer(i)).await }
            })
        })
        .collect();
    for task in tasks {
        task.await.unwrap().unwrap();
    }
    drop(log);
    let (_log, lines) = Log::open(folder.path()).unwrap();
    assert_eq!(lines.len() as u64, BODIES_PER_FILE + 9);
    assert_eq!(
        bodies(folder.path(), lines.iter().map(|(line, _)| line))
            .unwrap()
            .len(),
        lines.len()
    );
}

#[tokio::test]
async fn partial_writes_from_a_crash_are_truncated() {
    let folder = tempfile::tempdir().unwrap();
    append_answers(folder.path(), 0..2).await;
    let lines = std::fs::read(folder.path().join(CHAIN_FILE)).unwrap();
    let bodies_path = body_file(folder.path(), 0);
    let text = std::fs::read(&bodies_path).unwrap();
    // Simulate a crash after the body and part of its line were written.
    std::fs::write(
        folder.path().join(CHAIN_FILE),
        [&lines[..], &lines[..40]].concat(),
    )
    .unwrap();
    std::fs::write(&bodies_path, [&text[..], b"{\"n\":2}\n"].concat()).unwrap();
    assert_eq!(append_answers(folder.path(), 2..3).await[0].number, 2);
    let (_log, stored) = Log::open(folder.path()).unwrap();
    assert_eq!(
        bodies(folder.path(), stored.iter().map(|(line, _)| line)).unwrap()[&2].ids,
        [1, 2, 2]
    );
}

#[tokio::test]
async fn a_changed_swapped_or_missing_line_is_reported_by_number() {
    let folder = tempfile::tempdir().unwrap();
    append_answers(folder.path(), 0..4).await;
    let path = folder.path().join(CHAIN_FILE);
    let original = std::fs::read_to_string(&path).unwrap();
    let lines: Vec<&str> = original.lines().collect();
    let write_lines = |lines: &[&str]| std::fs::write(&path, lines.join("\n") + "\n").unwrap();
    let changed_line = lines[1].replace("\"finish\":\"stop\"", "\"finish\":\"length\"");
    for (changed, number) in [
        (vec![lines[0], &changed_line, lines[2], lines[3]], 2),
        (vec![lines[0], lines[2], lines[1], lines[3]], 1),
        (vec![lines[0], lines[1], lines[3]], 2),
        (vec![lines[1], lines[2], lines[3]], 0),
        (vec![lines[0], "", lines[1], lines[2], lines[3]], 1),
    ] {
        write_lines(&changed);
        let text = open_error(folder.path());
        assert!(text.contains(&format!("line {number} (from 0)")), "{text}");
    }
    write_lines(&lines);
    let bodies_text = std::fs::read_to_string(body_file(folder.path(), 0)).unwrap();
    assert_eq!(check(folder.path()).unwrap().len(), 4);
    std::fs::write(
        body_file(folder.path(), 0),
        bodies_text.replace("[1,2,3]", "[1,2,9]"),
    )
    .unwrap();
    assert!(matches!(
        check(folder.path()),
        Err(LogError::Changed { number: 3 })
    ));
    let (_log, stored) = Log::open(folder.path()).unwrap();
    assert!(matches!(
        bodies(folder.path(), stored.iter().map(|(line, _)| line)),
        Err(LogError::Body { number: 3 })
    ));
    std::fs::write(
        folder.path().join(META_FILE),
        r#"{"format":"obelysk.log/2"}"#,
    )
    .unwrap();
    assert!(open_error(folder.path()).contains("is not a log that this release can read"));
}

#[tokio::test]
async fn opening_signs_a_checkpoint_and_refuses_a_log_that_contradicts_it() {
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path();
    append_answers(dir, 0..3).await;
    assert!(checkpoint(dir).unwrap().is_none());
    // Opening the log signs the existing entries. Later entries are signed after enough answers or
    // time.
    let entries = append_answers(dir, 3..5).await;
    let lines = check(dir).unwrap();
    let latest = signed(dir, &lines).unwrap().unwrap().1;
    assert_eq!((latest.size, entries[1].number), (3, 4));
    let earlier_checkpoint = std::fs::read(dir.join("checkpoint")).unwrap();
    drop(Log::open(dir).unwrap());
    let latest = signed(dir, &lines).unwrap().unwrap().1;
    let tree = crate::tree::Tree::new(lines.iter().map(|(_, hash)| *hash).collect());
    assert_eq!((latest.size, Some(latest.root)), (5, tree.root()));

    // A running server logs and signs further answers while a reader has only the first lines.
    assert_eq!(signed(dir, &lines[..4]).unwrap().unwrap().1, latest);

    // After truncation the chain is still valid, but the checkpoint no longer matches.
    let text = std::fs::read_to_string(dir.join(CHAIN_FILE)).unwrap();
    let truncated: String = text.split_inclusive('\n').take(4).collect();
    std::fs::write(dir.join(CHAIN_FILE), truncated).unwrap();
    assert!(open_error(dir).contains("signed that it had 5 answers"));
    assert!(matches!(
        signed(dir, &check(dir).unwrap()),
        Err(LogError::Signed { signed: 5, .. })
    ));
    std::fs::write(dir.join(CHAIN_FILE), &text).unwrap();
    // An earlier checkpoint is accepted. A changed one is rejected, as is one whose key is missing.
    std::fs::write(dir.join("checkpoint"), &earlier_checkpoint).unwrap();
    drop(Log::open(dir).unwrap());
    std::fs::write(
        dir.join("checkpoint"),
        String::from_utf8(earlier_checkpoint)
            .unwrap()
            .replace("\n3\n", "\n2\n"),
    )
    .unwrap();
    assert!(open_error(dir).contains("its signature is invalid"));
    std::fs::remove_file(dir.join("signing.key")).unwrap();
    assert!(open_error(dir).contains("signing.key is gone"));
}

#[tokio::test]
async fn enough_answers_trigger_a_checkpoint_before_the_timer() {
    let folder = tempfile::tempdir().unwrap();
    let (log, _) = Log::open(folder.path()).unwrap();
    for i in 0..300 {
        log.append(answer(i)).await.unwrap();
    }
    // Appends are acknowledged before the checkpoint is signed, so its exact size may vary.
    let latest = checkpoint(folder.path()).unwrap().expect("signed").1;
    assert!((256..=300).contains(&latest.size), "{}", latest.size);
}

#[tokio::test]
async fn inclusion_paths_match_the_checkpoint_while_the_log_grows() {
    let dir = tempfile::tempdir().unwrap();
    let folder = dir.path().join("log");
    let entries = append_answers(&folder, 0..5).await;
    let (log, _) = Log::open(&folder).unwrap();
    for i in 5..8 {
        log.append(answer(i)).await.unwrap();
    }
    for entry in entries {
        let Inclusion { checkpoint, path } = log.inclusion(entry.number).unwrap();
        let signed = key(&folder).unwrap().unwrap().read(&checkpoint).unwrap();
        let position = crate::tree::LeafPosition {
            index: entry.number,
            size: 5,
        };
        let root = crate::tree::root_from_path(entry.hash, position, &path);
        assert_eq!((signed.size, root), (5, Some(signed.root)));
    }
    assert_eq!(log.inclusion(5), None);
}
