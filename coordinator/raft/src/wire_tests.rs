//! Tests the Raft wire format: golden bytes for every encoding, semantic validation, and seeded
//! fuzzing with corrupted bytes.

use obelysk_test_support::SplitMix64;

use super::*;
use crate::core::genesis;

struct NoopMachine;

impl obelysk_coordinator_consensus::Machine for NoopMachine {
    fn apply(&mut self, _: u64, _: &[u8]) {}
    fn snapshot(&self) -> Vec<u8> {
        vec![0xab, 0xcd]
    }
    fn restore(&mut self, _: &[u8]) -> Result<(), String> {
        Ok(())
    }
}

fn test_member(n: u8) -> Member {
    Member {
        key: [n; 32],
        peer: format!("c{n}.example:7451"),
        service: format!("c{n}.example:7450"),
    }
}

fn normal_entry() -> Entry {
    Entry {
        term: 5,
        index: 8,
        data: vec![1, 2, 3].into(),
        ..Entry::default()
    }
}

fn conf_change_entry() -> Entry {
    let mut e = Entry::default();
    e.set_entry_type(EntryType::EntryConfChange);
    e.term = 6;
    e.index = 9;
    e.context = encode_change(&Change::Learn(test_member(3)))
        .expect("encodes")
        .into();
    e
}

fn test_snapshot() -> Snapshot {
    genesis(&[test_member(1), test_member(2)], 0, &NoopMachine)
        .expect("the members are valid")
        .snapshot()
        .clone()
}

fn message(kind: MessageType) -> Message {
    let mut m = Message::default();
    m.set_msg_type(kind);
    m.from = 11;
    m.to = 12;
    m.term = 7;
    m.log_term = 5;
    m.index = 7;
    m.commit = 6;
    m.commit_term = 4;
    m.reject_hint = 3;
    m
}

fn messages() -> Vec<Message> {
    let mut append = message(MessageType::MsgAppend);
    append.set_entries(vec![normal_entry(), conf_change_entry()].into());
    let mut response = message(MessageType::MsgAppendResponse);
    response.reject = true;
    let mut vote = message(MessageType::MsgRequestVote);
    // `TRANSFER` marks a vote request that is part of a leadership transfer.
    vote.context = TRANSFER.into();
    let mut snapshot = message(MessageType::MsgSnapshot);
    snapshot.set_snapshot(test_snapshot());
    let messages_without_payload = KINDS
        .iter()
        .map(|(kind, _)| *kind)
        .filter(|kind| *kind != MessageType::MsgSnapshot)
        .map(message);
    messages_without_payload
        .chain([append, response, vote, snapshot])
        .collect()
}

fn hard_state() -> HardState {
    HardState {
        term: 7,
        vote: 11,
        commit: 6,
        ..HardState::default()
    }
}

fn golden_lines() -> String {
    let mut encodings: Vec<(String, Vec<u8>)> = messages()
        .iter()
        .map(|m| {
            (
                format!("{:?}", m.get_msg_type()),
                encode_message(m).expect("encodes"),
            )
        })
        .collect();
    let changes = [
        Change::Learn(test_member(3)),
        Change::Promote(3),
        Change::Remove(4),
    ];
    encodings.extend(
        changes
            .iter()
            .map(|change| ("Change".to_owned(), encode_change(change).expect("encodes"))),
    );
    encodings.extend(
        [normal_entry(), conf_change_entry()]
            .iter()
            .map(|e| ("Entry".to_owned(), encode_entry(e).expect("encodes"))),
    );
    encodings.push((
        "Hard".to_owned(),
        encode_hard(&hard_state()).expect("encodes"),
    ));
    encodings.push((
        "Snapshot".to_owned(),
        encode_snapshot(&test_snapshot()).expect("encodes"),
    ));
    encodings
        .iter()
        .map(|(name, bytes)| format!("{name} {}\n", hex::encode(bytes)))
        .collect()
}

/// A difference here is a change of the format on disk and between releases, which would make
/// existing logs unreadable.
#[test]
fn encodings_match_the_golden_bytes() {
    let golden = include_str!("golden.hex");
    for (actual, expected) in golden_lines().lines().zip(golden.lines()) {
        assert_eq!(actual, expected);
    }
    assert_eq!(golden_lines(), golden);
}

#[test]
#[ignore = "writes golden.hex; run it only for a deliberate change of the format"]
fn write_golden() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/src/golden.hex");
    std::fs::write(path, golden_lines()).expect("writes");
}

#[test]
fn encodings_round_trip() {
    for m in messages() {
        assert_eq!(
            decode_message(&encode_message(&m).expect("encodes")).as_ref(),
            Ok(&m)
        );
    }
    for e in [normal_entry(), conf_change_entry()] {
        assert_eq!(decode_entry(&encode_entry(&e).expect("encodes")), Ok(e));
    }
    assert_eq!(
        decode_hard(&encode_hard(&hard_state()).expect("encodes")),
        Ok(hard_state())
    );
    assert_eq!(
        decode_snapshot(&encode_snapshot(&test_snapshot()).expect("encodes")),
        Ok(test_snapshot())
    );
    for change in [
        Change::Learn(test_member(3)),
        Change::Promote(3),
        Change::Remove(4),
    ] {
        assert_eq!(
            decode_change(&encode_change(&change).expect("encodes")),
            Ok(change)
        );
    }
}

#[test]
fn local_raft_messages_cannot_be_encoded() {
    for kind in [
        MessageType::MsgHup,
        MessageType::MsgPropose,
        MessageType::MsgUnreachable,
        MessageType::MsgTransferLeader,
    ] {
        assert!(encode_message(&message(kind)).is_err(), "{kind:?}");
    }
}

#[test]
fn inconsistent_messages_are_rejected() {
    let append = |change: &dyn Fn(&mut Message)| {
        let mut m = message(MessageType::MsgAppend);
        m.set_entries(vec![normal_entry(), conf_change_entry()].into());
        change(&mut m);
        m
    };
    let snapshot = |change: &dyn Fn(&mut Snapshot)| {
        let mut m = message(MessageType::MsgSnapshot);
        let mut s = test_snapshot();
        change(&mut s);
        m.set_snapshot(s);
        m
    };
    let cases = [
        append(&|m| m.from = 0),
        append(&|m| m.to = m.from),
        append(&|m| m.term = 0),
        append(&|m| m.term = MAX_COUNT + 1),
        append(&|m| m.commit = u64::MAX),
        append(&|m| m.index = 6),
        append(&|m| m.log_term = 6),
        append(&|m| m.term = 5),
        append(&|m| m.mut_entries()[0].context = vec![1].into()),
        append(&|m| m.mut_entries()[1].data = vec![1].into()),
        append(&|m| m.mut_entries()[1].index = 10),
        append(&|m| m.mut_entries()[0].term = 0),
        append(&|m| m.mut_entries()[0].data = vec![0; MAX_ENTRY_BYTES + 1].into()),
        append(&|m| m.context = TRANSFER.into()),
        append(&|m| m.set_msg_type(MessageType::MsgHeartbeat)),
        append(&|m| m.set_msg_type(MessageType::MsgSnapshot)),
        snapshot(&|s| s.mut_metadata().index = 0),
        snapshot(&|s| s.mut_metadata().term = 9),
        snapshot(&|s| s.mut_metadata().mut_conf_state().voters.clear()),
        snapshot(&|s| s.mut_metadata().mut_conf_state().voters.push(77)),
        snapshot(&|s| s.mut_metadata().mut_conf_state().voters.truncate(1)),
        snapshot(&|s| {
            let voter = s.get_metadata().get_conf_state().voters[0];
            s.mut_metadata().mut_conf_state().learners.push(voter);
        }),
        snapshot(&|s| s.data = vec![7; 30].into()),
    ];
    for (n, case) in cases.iter().enumerate() {
        let bytes = encode_message(case).expect("a broken peer can encode it");
        assert!(decode_message(&bytes).is_err(), "{n}: {case:?}");
    }
}

/// Corrupted bytes decode to an error or to a message that can be encoded again, and never cause a
/// panic.
#[test]
fn corrupted_bytes_never_cause_a_panic() {
    let encodings: Vec<Vec<u8>> = messages()
        .iter()
        .map(|m| encode_message(m).expect("encodes"))
        .collect();
    let mut generator = SplitMix64::new(0x0b31_75c5);
    let mut random = || generator.next_u64() as usize;
    let mut passed = 0;
    let mut rejected = 0;
    for _ in 0..100_000 {
        let mut bytes = encodings[random() % encodings.len()].clone();
        for _ in 0..1 + random() % 3 {
            let offset = random() % bytes.len();
            match random() % 4 {
                0 => bytes[offset] = random() as u8,
                1 => bytes[offset] ^= 1 << (random() % 8),
                2 => bytes.truncate(offset.max(1)),
                _ => bytes.insert(offset, random() as u8),
            }
        }
        match decode_message(&bytes) {
            Ok(m) => {
                encode_message(&m).expect("a decoded message can be encoded");
                passed += 1;
            }
            Err(_) => rejected += 1,
        }
    }
    assert!(
        passed > 1000 && rejected > 1000,
        "{passed} passed, {rejected} rejected"
    );
}
