//! Encodes Raft's messages, entries and states with rkyv, for both the network and the disk.
//!
//! The `raft` crate's types are generated for protobuf, whose decoder has a known weakness against
//! hostile input, so that codec is never used. This module converts each type field by field, and
//! rejects values that are invalid on their own. `validation.rs` rejects messages that are invalid
//! in the receiver's current state.

use raft::eraftpb::{ConfState, Entry, EntryType, HardState, Message, MessageType, Snapshot};
use rkyv::rancor::Error as RkyvError;
use rkyv::util::AlignedVec;
use rkyv::{Archive, Deserialize, Serialize};

use super::log::metadata;
use super::member::{Change, MAX_MEMBERS, MAX_REMOVED, Member, Members, RemovedIds};
use obelysk_coordinator_consensus::MAX_ENTRY_BYTES;

/// Maximum size of a state machine snapshot. A cluster's documents at their size limits take half
/// of it.
pub const MAX_SNAPSHOT_BYTES: usize = 128 << 20;
/// Maximum size of a message: a snapshot plus its envelope.
pub const MAX_MESSAGE_BYTES: usize = MAX_SNAPSHOT_BYTES + (64 << 10);
/// Maximum number of entries in one message. The `raft` crate fills messages to half a MiB.
pub(crate) const MAX_MESSAGE_ENTRIES: usize = 16 << 10;
/// Upper bound on log indices and terms. At one per microsecond, reaching it takes two thousand
/// years.
pub(crate) const MAX_COUNT: u64 = 1 << 56;
/// Maximum size of a membership change in an entry.
const MAX_CHANGE_BYTES: usize = 4 << 10;
/// Alignment of the buffer in which an archive is validated. No field needs more than 8.
const ALIGNMENT: usize = 16;
/// The context with which the `raft` crate marks a vote request during a leadership transfer. Such
/// votes are granted even while the current leader is alive.
const TRANSFER: &[u8] = b"CampaignTransfer";

/// An error in encoding or decoding a Raft value.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FormError {
    /// The bytes are not an rkyv archive of the expected type.
    #[error("malformed Raft data ({0})")]
    Archive(String),
    /// The archive is well formed, but its contents are invalid.
    #[error("invalid Raft data: {0}")]
    Meaning(&'static str),
}

fn no<T>(cause: &'static str) -> Result<T, FormError> {
    Err(FormError::Meaning(cause))
}

fn rule(holds: bool, broken: &'static str) -> Result<(), FormError> {
    if holds { Ok(()) } else { no(broken) }
}

#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
struct EntryForm {
    kind: u8,
    term: u64,
    index: u64,
    /// The payload that was proposed to the log.
    data: Vec<u8>,
    /// The membership change, if this is a configuration entry.
    change: Vec<u8>,
}

#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
struct HardForm {
    term: u64,
    vote: u64,
    commit: u64,
}

#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
struct SnapshotForm {
    index: u64,
    term: u64,
    voters: Vec<u64>,
    learners: Vec<u64>,
    data: Vec<u8>,
}

#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
struct MessageForm {
    kind: u8,
    to: u64,
    from: u64,
    term: u64,
    log_term: u64,
    index: u64,
    commit: u64,
    commit_term: u64,
    reject: bool,
    reject_hint: u64,
    transfer: bool,
    entries: Vec<EntryForm>,
    snapshot: Option<SnapshotForm>,
}

#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
struct MemberForm {
    key: [u8; 32],
    peer: String,
    service: String,
}

#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
struct ChangeForm {
    kind: u8,
    id: u64,
    member: Option<MemberForm>,
}

#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
struct StateForm {
    members: Vec<MemberForm>,
    gone: Vec<u64>,
    machine: Vec<u8>,
}

macro_rules! archive {
    ($form:ty, $value:expr) => {
        rkyv::to_bytes::<RkyvError>(&$value)
            .map(|bytes| bytes.to_vec())
            .map_err(|e| FormError::Archive(e.to_string()))
    };
}

macro_rules! unarchive {
    ($form:ty, $bytes:expr) => {{
        let mut aligned = AlignedVec::<ALIGNMENT>::with_capacity($bytes.len());
        aligned.extend_from_slice($bytes);
        rkyv::from_bytes::<$form, RkyvError>(&aligned)
            .map_err(|e| FormError::Archive(e.to_string()))
    }};
}

/// The message types that are sent between members, with their wire codes. All other types are
/// local to one member, or unused.
const KINDS: [(MessageType, u8); 10] = [
    (MessageType::MsgAppend, 3),
    (MessageType::MsgAppendResponse, 4),
    (MessageType::MsgRequestVote, 5),
    (MessageType::MsgRequestVoteResponse, 6),
    (MessageType::MsgSnapshot, 7),
    (MessageType::MsgHeartbeat, 8),
    (MessageType::MsgHeartbeatResponse, 9),
    (MessageType::MsgTimeoutNow, 14),
    (MessageType::MsgRequestPreVote, 17),
    (MessageType::MsgRequestPreVoteResponse, 18),
];

/// Encodes a message.
///
/// # Errors
/// [`FormError`] if this message type is never sent between members.
pub fn encode_message(m: &Message) -> Result<Vec<u8>, FormError> {
    let Some((_, kind)) = KINDS.iter().find(|(kind, _)| *kind == m.get_msg_type()) else {
        return no("this message type is local, and cannot be sent");
    };
    rule(
        m.request_snapshot == 0,
        "snapshot requests are not supported",
    )?;
    let snapshot = m.has_snapshot().then(|| snapshot_form(m.get_snapshot()));
    let form = MessageForm {
        kind: *kind,
        to: m.to,
        from: m.from,
        term: m.term,
        log_term: m.log_term,
        index: m.index,
        commit: m.commit,
        commit_term: m.commit_term,
        reject: m.reject,
        reject_hint: m.reject_hint,
        transfer: m.context.as_ref() == TRANSFER,
        entries: m.entries.iter().map(entry_form).collect::<Result<_, _>>()?,
        snapshot,
    };
    archive!(MessageForm, form)
}

/// Decodes a message. No input causes a panic.
///
/// # Errors
/// [`FormError`] if the bytes are malformed, or describe an impossible value.
pub fn decode_message(bytes: &[u8]) -> Result<Message, FormError> {
    rule(bytes.len() <= MAX_MESSAGE_BYTES, "the message is too large")?;
    let form = unarchive!(MessageForm, bytes)?;
    let Some((kind, _)) = KINDS.iter().find(|(_, code)| *code == form.kind) else {
        return no("unknown message type");
    };
    rule(
        form.from != 0 && form.to != 0 && form.from != form.to,
        "sender and receiver must be different, non-zero ids",
    )?;
    rule(
        form.term > 0 && form.term <= MAX_COUNT,
        "the term is out of range",
    )?;
    let counts = [
        form.log_term,
        form.index,
        form.commit,
        form.commit_term,
        form.reject_hint,
    ];
    rule(
        counts.iter().all(|c| *c <= MAX_COUNT),
        "an index or term is out of range",
    )?;
    rule(
        form.entries.is_empty() || *kind == MessageType::MsgAppend,
        "only append messages may have entries",
    )?;
    rule(
        form.snapshot.is_some() == (*kind == MessageType::MsgSnapshot),
        "snapshot messages, and no others, must have a snapshot",
    )?;
    rule(
        !form.transfer || *kind == MessageType::MsgRequestVote,
        "only vote requests may have the transfer flag",
    )?;
    rule(
        form.entries.len() <= MAX_MESSAGE_ENTRIES,
        "too many entries",
    )?;
    let mut previous = (form.index, form.log_term);
    for entry in &form.entries {
        let follows =
            entry.index == previous.0 + 1 && entry.term >= previous.1 && entry.term <= form.term;
        rule(
            follows,
            "the entries have gaps, decreasing terms or future terms",
        )?;
        previous = (entry.index, entry.term);
    }
    let mut m = Message::default();
    m.set_msg_type(*kind);
    m.to = form.to;
    m.from = form.from;
    m.term = form.term;
    m.log_term = form.log_term;
    m.index = form.index;
    m.commit = form.commit;
    m.commit_term = form.commit_term;
    m.reject = form.reject;
    m.reject_hint = form.reject_hint;
    if form.transfer {
        m.context = TRANSFER.into();
    }
    m.set_entries(
        form.entries
            .into_iter()
            .map(entry)
            .collect::<Result<Vec<_>, _>>()?
            .into(),
    );
    if let Some(form) = form.snapshot {
        rule(
            form.term <= m.term,
            "the snapshot's term is later than the message's",
        )?;
        m.set_snapshot(snapshot(form)?);
    }
    Ok(m)
}

fn entry_form(e: &Entry) -> Result<EntryForm, FormError> {
    let kind = match e.get_entry_type() {
        EntryType::EntryNormal => 0,
        EntryType::EntryConfChange => 1,
        EntryType::EntryConfChangeV2 => {
            return no("changing several members at once is not supported");
        }
    };
    Ok(EntryForm {
        kind,
        term: e.term,
        index: e.index,
        data: e.data.to_vec(),
        change: e.context.to_vec(),
    })
}

fn entry(form: EntryForm) -> Result<Entry, FormError> {
    let kind = match form.kind {
        0 => EntryType::EntryNormal,
        1 => EntryType::EntryConfChange,
        _ => return no("unknown entry type"),
    };
    rule(
        form.term > 0 && form.index > 0 && form.term <= MAX_COUNT && form.index <= MAX_COUNT,
        "the entry's term or index is out of range",
    )?;
    rule(form.data.len() <= MAX_ENTRY_BYTES, "the entry is too large")?;
    // The leader runs the `raft` crate's protobuf decoder over the data of configuration entries,
    // so that data must be empty.
    rule(
        kind == EntryType::EntryNormal || form.data.is_empty(),
        "a configuration entry must have no data",
    )?;
    rule(
        kind == EntryType::EntryConfChange || form.change.is_empty(),
        "only configuration entries may have a membership change",
    )?;
    rule(
        form.change.len() <= MAX_CHANGE_BYTES,
        "the membership change is too large",
    )?;
    let mut e = Entry::default();
    e.set_entry_type(kind);
    e.term = form.term;
    e.index = form.index;
    e.data = form.data.into();
    e.context = form.change.into();
    Ok(e)
}

/// Encodes a log entry.
///
/// # Errors
/// [`FormError`] if the entry has a type that is not used.
pub fn encode_entry(e: &Entry) -> Result<Vec<u8>, FormError> {
    archive!(EntryForm, entry_form(e)?)
}

/// Decodes a log entry. No input causes a panic.
///
/// # Errors
/// [`FormError`] if the bytes are malformed, or describe an impossible value.
pub fn decode_entry(bytes: &[u8]) -> Result<Entry, FormError> {
    entry(unarchive!(EntryForm, bytes)?)
}

/// Encodes Raft's hard state: the term, the vote and the commit index.
///
/// # Errors
/// [`FormError`].
pub fn encode_hard(h: &HardState) -> Result<Vec<u8>, FormError> {
    archive!(
        HardForm,
        HardForm {
            term: h.term,
            vote: h.vote,
            commit: h.commit
        }
    )
}

/// Decodes Raft's hard state. No input causes a panic.
///
/// # Errors
/// [`FormError`] if the bytes are malformed, or describe an impossible value.
pub fn decode_hard(bytes: &[u8]) -> Result<HardState, FormError> {
    let form = unarchive!(HardForm, bytes)?;
    rule(
        form.term <= MAX_COUNT && form.commit <= MAX_COUNT,
        "the term or commit index is out of range",
    )?;
    let hard = HardState {
        term: form.term,
        vote: form.vote,
        commit: form.commit,
        ..HardState::default()
    };
    Ok(hard)
}

fn snapshot_form(s: &Snapshot) -> SnapshotForm {
    let meta = s.get_metadata();
    let data = s.data.to_vec();
    let conf = meta.get_conf_state();
    let sorted = |ids: &[u64]| {
        let mut ids = ids.to_vec();
        ids.sort_unstable();
        ids
    };
    SnapshotForm {
        index: meta.index,
        term: meta.term,
        voters: sorted(&conf.voters),
        learners: sorted(&conf.learners),
        data,
    }
}

fn snapshot(form: SnapshotForm) -> Result<Snapshot, FormError> {
    rule(
        form.index > 0 && form.index <= MAX_COUNT,
        "the snapshot's index is out of range",
    )?;
    rule(
        form.term > 0 && form.term <= MAX_COUNT,
        "the snapshot's term is out of range",
    )?;
    let rising = |ids: &[u64]| {
        !ids.contains(&0) && ids.windows(2).all(|pair| matches!(pair, [a, b] if a < b))
    };
    rule(
        !form.voters.is_empty() && rising(&form.voters) && rising(&form.learners),
        "there are no voters, or the member ids are not strictly increasing",
    )?;
    rule(
        form.voters.len() + form.learners.len() <= MAX_MEMBERS,
        "too many members",
    )?;
    rule(
        !form.learners.iter().any(|id| form.voters.contains(id)),
        "a member is both a voter and a learner",
    )?;
    let (members, ..) = decode_state(&form.data)?;
    let named = form
        .voters
        .iter()
        .chain(&form.learners)
        .all(|id| members.contains_key(id));
    rule(
        named && members.len() == form.voters.len() + form.learners.len(),
        "the members do not match the voters and learners",
    )?;
    let conf = ConfState {
        voters: form.voters,
        learners: form.learners,
        ..ConfState::default()
    };
    let mut s = Snapshot::default();
    s.set_metadata(metadata(form.index, form.term, conf));
    s.data = form.data.into();
    Ok(s)
}

/// Encodes a snapshot.
///
/// # Errors
/// [`FormError`].
pub fn encode_snapshot(s: &Snapshot) -> Result<Vec<u8>, FormError> {
    archive!(SnapshotForm, snapshot_form(s))
}

/// Decodes a snapshot. No input causes a panic.
///
/// # Errors
/// [`FormError`] if the bytes are malformed, or describe an impossible value.
pub fn decode_snapshot(bytes: &[u8]) -> Result<Snapshot, FormError> {
    rule(
        bytes.len() <= MAX_MESSAGE_BYTES,
        "the snapshot is too large",
    )?;
    snapshot(unarchive!(SnapshotForm, bytes)?)
}

fn member_form(m: &Member) -> MemberForm {
    MemberForm {
        key: m.key,
        peer: m.peer.clone(),
        service: m.service.clone(),
    }
}

fn member(form: MemberForm) -> Result<Member, FormError> {
    let m = Member {
        key: form.key,
        peer: form.peer,
        service: form.service,
    };
    m.check().map_err(FormError::Meaning)?;
    Ok(m)
}

/// Encodes a membership change.
///
/// # Errors
/// [`FormError`].
pub fn encode_change(change: &Change) -> Result<Vec<u8>, FormError> {
    let form = match change {
        Change::Learn(m) => ChangeForm {
            kind: 0,
            id: m.id(),
            member: Some(member_form(m)),
        },
        Change::Promote(id) => ChangeForm {
            kind: 1,
            id: *id,
            member: None,
        },
        Change::Remove(id) => ChangeForm {
            kind: 2,
            id: *id,
            member: None,
        },
    };
    archive!(ChangeForm, form)
}

/// Decodes a membership change. No input causes a panic.
///
/// # Errors
/// [`FormError`] if the bytes are malformed, or describe an impossible value.
pub fn decode_change(bytes: &[u8]) -> Result<Change, FormError> {
    let form = unarchive!(ChangeForm, bytes)?;
    rule(form.id != 0, "the membership change has member id 0")?;
    match (form.kind, form.member) {
        (0, Some(form)) => Ok(Change::Learn(member(form)?)),
        (1, None) => Ok(Change::Promote(form.id)),
        (2, None) => Ok(Change::Remove(form.id)),
        _ => no("unknown type of membership change"),
    }
}

/// Encodes a snapshot's contents: the members, the ids of removed members, and the state machine.
///
/// # Errors
/// [`FormError`] if the contents exceed [`MAX_SNAPSHOT_BYTES`].
pub fn encode_state(
    members: &Members,
    gone: &RemovedIds,
    machine: Vec<u8>,
) -> Result<Vec<u8>, FormError> {
    rule(
        machine.len() + (32 << 10) <= MAX_SNAPSHOT_BYTES,
        "the state is too large for a snapshot",
    )?;
    let members = members.values().map(member_form).collect();
    archive!(
        StateForm,
        StateForm {
            members,
            gone: gone.iter().copied().collect(),
            machine
        }
    )
}

/// Decodes a snapshot's contents. No input causes a panic.
///
/// # Errors
/// [`FormError`] if the bytes are malformed, or describe an impossible value.
pub fn decode_state(bytes: &[u8]) -> Result<(Members, RemovedIds, Vec<u8>), FormError> {
    rule(
        bytes.len() <= MAX_SNAPSHOT_BYTES,
        "the state is too large for a snapshot",
    )?;
    let form = unarchive!(StateForm, bytes)?;
    rule(form.members.len() <= MAX_MEMBERS, "too many members")?;
    let count = form.members.len();
    let members: Members = form
        .members
        .into_iter()
        .map(|form| member(form).map(|m| (m.id(), m)))
        .collect::<Result<_, FormError>>()?;
    rule(members.len() == count, "a member is listed twice")?;
    let gone: RemovedIds = form.gone.iter().copied().collect();
    let apart = gone.len() == form.gone.len() && !members.keys().any(|id| gone.contains(id));
    rule(
        apart && gone.len() <= MAX_REMOVED,
        "the removed members have duplicates, include a current member, or are too many",
    )?;
    Ok((members, gone, form.machine))
}

#[cfg(test)]
#[path = "wire_tests.rs"]
mod tests;
