//! Tests the wire format: golden bytes of every frame, validation rules, and seeded fuzzing with
//! corrupted frames.

use super::*;
use obelysk_test_support::SplitMix64;

/// Two arbitrary ids, in ascending order.
const ID_A: [u8; 32] = [0xaa; 32];
const ID_B: [u8; 32] = [0xbb; 32];

fn blob() -> BlobRef {
    BlobRef {
        digest: [0xd1; 32],
        length: 0x0102_0304,
    }
}

fn token_entry() -> TokenEntry {
    let created_unix_s = 1_800_000_000;
    let expires_unix_s = 1_800_003_600;
    TokenEntry {
        token: [0x70; 16],
        created_unix_s,
        expires_unix_s,
        uses: 2,
        uses_left: 1,
        revoked: true,
    }
}

fn node_entry() -> NodeEntry {
    NodeEntry {
        node: ID_A,
        name: "rack-3".to_owned(),
        state: NodeState::Evicted as u8,
        joined_unix_s: 1_800_000_000,
        expires_unix_s: 1_800_086_400,
        reason: "cause; remedy".to_owned(),
    }
}

fn client_entry() -> ClientEntry {
    let created_unix_s = 1_800_000_000;
    let expires_unix_s = 1_807_776_000;
    ClientEntry {
        client: ID_A,
        name: "alice".to_owned(),
        created_unix_s,
        expires_unix_s,
        revoked: true,
    }
}

const fn multi_chunk_blob() -> BlobRef {
    BlobRef {
        digest: [0xd2; 32],
        length: 2 * CHUNK_BYTES + 5,
    }
}

fn status() -> Status {
    Status {
        cluster: [0xc1; 16],
        release: "0.1.0".to_owned(),
        unix_s: 1_800_000_004,
        uptime_ms: 3_600_000,
        nodes: [1, 2, 3, 4, 5],
        cores: 64,
        jobs: [6, 7, 8, 9, 10],
        items: [11, 12, 13, 14, 15],
        events: [16, 17, 18, 19, 20, 21, 22],
        core_us: [23, 24, 25, 26],
        queued_core_us: 27,
        desired_nodes: 28,
        received_bytes: 29,
        sent_bytes: 30,
        store_bytes: [31, 32],
    }
}

fn worker_entry() -> WorkerEntry {
    WorkerEntry {
        node: 3,
        id: ID_A,
        name: "rack-3".to_owned(),
        state: NodeState::Here as u8,
        cores: 64,
        accepted: 12,
        core_us: 1_000_001,
        busy: true,
        epoch: 17,
        job: ID_B,
        kind: WorkKind::Prove.code(),
        group: 5,
        permille: 250,
    }
}

fn job_entry() -> JobEntry {
    JobEntry {
        job: ID_A,
        model: ID_B,
        groups: 12,
        state: JobState::Failed as u8,
        submitted_unix_s: 1_800_000_000,
        ended_unix_s: 1_800_000_060,
        accepted: [12, 11, 3, 1],
        core_us: [4, 3, 2, 1],
        left_ms: u64::MAX,
        proof: blob(),
        reason: "cause; remedy".to_owned(),
    }
}

fn item_entry() -> ItemEntry {
    let kind = WorkKind::Commit.code();
    let phase = ItemPhase::Leased as u8;
    ItemEntry {
        kind,
        group: 5,
        phase,
        node: 3,
        permille: 250,
        disputed: true,
        tries: 2,
    }
}

fn log_entry() -> LogEntry {
    LogEntry {
        number: 9,
        unix_ms: 1_800_000_000_123,
        event: "accepted".to_owned(),
        work: "prove/5".to_owned(),
        epoch: 17,
        node: "rack-3 (node 3)".to_owned(),
        id: ID_A,
        digest: blob(),
        text: "cause; remedy".to_owned(),
    }
}

fn peer_entry() -> PeerEntry {
    PeerEntry {
        key: ID_B,
        peer: "c3.example:7451".to_owned(),
        service: "c3.example:7450".to_owned(),
    }
}

fn peer_state() -> PeerState {
    PeerState {
        id: 0x0102_0304_0506_0708,
        entry: peer_entry(),
        votes: true,
        live: true,
    }
}

/// Returns one sample of each message, with a distinct value in every field.
fn sample_messages() -> Vec<Message> {
    let text = || "cause; remedy".to_owned();
    vec![
        Message::Welcome(Welcome {
            node: 3,
            lease_ms: 60_000,
            max_blob_bytes: 1 << 30,
        }),
        Message::Refused(Refused {
            retry: true,
            reason: text(),
        }),
        Message::Assign(Assign {
            epoch: 17,
            job: ID_A,
            model: ID_B,
            kind: WorkKind::Open.code(),
            group: 5,
            spec: blob(),
            extra: BlobRef::of(&[]),
            inputs: vec![blob(), BlobRef::of(b"abc")],
        }),
        Message::Progress(Progress {
            epoch: 17,
            permille: 250,
        }),
        Message::Done(Done {
            epoch: 17,
            blob: blob(),
            core_us: 1_000_001,
            peak_bytes: 1 << 33,
        }),
        Message::Failed(Failed {
            epoch: 17,
            disagrees: true,
            reason: text(),
        }),
        Message::ResultAck(ResultAck { epoch: 17 }),
        Message::Cancel(Cancel { epoch: 18 }),
        Message::Drain(Drain { reason: text() }),
        Message::Goodbye(Goodbye { reason: text() }),
        Message::BlobGet(BlobGet { blob: blob() }),
        Message::BlobPut(BlobPut {
            epoch: 17,
            blob: blob(),
        }),
        Message::BlobSent(BlobSent { blob: blob() }),
        Message::BlobStored(BlobStored { blob: blob() }),
        Message::ClientHello(ClientHello {
            name: "laptop".to_owned(),
        }),
        Message::JobAccepted(JobAccepted {
            job: ID_A,
            groups: 12,
        }),
        Message::Event(Event {
            job: ID_A,
            phase: "prove".to_owned(),
            done: 2,
            total: 12,
            node: 3,
            text: text(),
        }),
        Message::JobDone(JobDone {
            job: ID_A,
            proof: blob(),
            phases: vec![PhaseTime {
                name: "forward".to_owned(),
                wall_us: 7,
                core_us: 8,
            }],
            peak_bytes: 9,
            nodes: 2,
        }),
        Message::JobFailed(JobFailed {
            job: ID_A,
            reason: text(),
        }),
        Message::Enrol(Enrol {
            cluster: [0xc1; 16],
            token: [0x70; 16],
            unix_s: 1_800_000_000,
            name: "rack-3".to_owned(),
            csr: vec![0x30, 0x01, 0x02],
            signature: vec![0x51; SIGNATURE_BYTES],
        }),
        Message::Enrolled(Enrolled {
            node: ID_A,
            certificate: vec![0x30, 0x03],
            authority: vec![0x30, 0x04],
            life_s: 86_400,
            addresses: vec!["c1.example:7450".to_owned(), "[::1]:7450".to_owned()],
        }),
        Message::Renew(Renew {
            csr: vec![0x30, 0x05],
        }),
        Message::Probe(Probe {
            unix_s: 1_800_000_001,
        }),
        Message::Probed(Probed {
            unix_s: 1_800_000_002,
            cluster: [0xc1; 16],
            release: "0.1.0".to_owned(),
        }),
        Message::TokenNew(TokenNew {
            public_key: ID_B,
            ttl_s: 3600,
            uses: 2,
        }),
        Message::TokenMade(TokenMade {
            token: [0x70; 16],
            cluster: [0xc1; 16],
            expires_unix_s: 1_800_003_600,
            addresses: vec!["c1.example:7450".to_owned()],
        }),
        Message::TokensAfter(TokensAfter { token: [0x70; 16] }),
        Message::Tokens(Tokens {
            tokens: vec![token_entry()],
        }),
        Message::TokenRevoke(TokenRevoke { token: [0x70; 16] }),
        Message::NodesAfter(NodesAfter { node: ID_A }),
        Message::Nodes(Nodes {
            nodes: vec![node_entry()],
        }),
        Message::NodeDrain(NodeDrain { node: ID_A }),
        Message::NodeEvict(NodeEvict {
            node: ID_A,
            reason: text(),
        }),
        Message::AdminDone(AdminDone { text: text() }),
        Message::NodeHello(node_hello()),
        Message::Trial(trial()),
        Message::TrialDone(TrialDone {
            number: 3,
            output: vec![7, 8],
            core_us: 1_000_002,
            peak_bytes: 1 << 20,
        }),
        Message::TrialFailed(TrialFailed {
            number: 3,
            reason: text(),
        }),
        Message::GiveBack(GiveBack {
            epoch: 17,
            reason: text(),
        }),
        Message::Loading(Loading {
            epoch: 17,
            permille: 250,
        }),
        Message::BlobFetch(BlobFetch {
            blob: multi_chunk_blob(),
            from: CHUNK_BYTES,
            outline: true,
        }),
        Message::BlobPart(BlobPart {
            blob: multi_chunk_blob(),
            from: 2 * CHUNK_BYTES,
        }),
        Message::BlobOffer(BlobOffer {
            epoch: 17,
            blob: multi_chunk_blob(),
        }),
        Message::BlobHave(BlobHave {
            blob: multi_chunk_blob(),
            from: multi_chunk_blob().length,
            outline: false,
        }),
        Message::BlobWhere(BlobWhere {
            blob: multi_chunk_blob(),
        }),
        Message::BlobAt(BlobAt {
            blob: multi_chunk_blob(),
            url: "https://store.example/blobs/aa?signature=7".to_owned(),
        }),
        Message::ModelPublish(ModelPublish {
            model: ID_A,
            manifest: blob(),
        }),
        Message::ModelWithdraw(ModelWithdraw { model: ID_A }),
        Message::ModelsAfter(ModelsAfter { model: ID_B }),
        Message::Models(Models {
            models: vec![ModelEntry {
                model: ID_A,
                manifest: blob(),
                bytes: 1 << 34,
            }],
        }),
        Message::StatusGet(StatusGet {
            unix_s: 1_800_000_003,
        }),
        Message::Status(status()),
        Message::WorkersAfter(WorkersAfter { node: 3 }),
        Message::Workers(Workers {
            workers: vec![worker_entry()],
        }),
        Message::JobsAfter(JobsAfter { job: ID_A }),
        Message::Jobs(Jobs {
            jobs: vec![job_entry()],
        }),
        Message::JobItemsGet(JobItemsGet {
            job: ID_A,
            group: 128,
        }),
        Message::JobItems(JobItems {
            items: vec![item_entry()],
        }),
        Message::JobLogAfter(JobLogAfter {
            job: ID_A,
            number: 8,
        }),
        Message::JobLog(JobLog {
            events: vec![log_entry()],
            ended: true,
        }),
        Message::Holding(Holding {
            epoch: 17,
            job: ID_A,
            kind: WorkKind::Prove.code(),
            group: 5,
            extra: blob(),
            inputs: vec![BlobRef::of(b"abc")],
        }),
        Message::Resume(Resume { epoch: 17 }),
        Message::SubmitOnce(SubmitOnce {
            key: [0x5b; 16],
            spec: blob(),
            model: ID_B,
            priority: 7,
        }),
        Message::PeerHello(PeerHello {
            cluster: [0xc1; 16],
            from: 3,
            to: 4,
            members: vec![peer_entry()],
        }),
        Message::PeerMessage(PeerMessage {
            bytes: vec![0x0b, 0xe1],
        }),
        Message::PeerBulk(PeerBulk { blob: blob() }),
        Message::Coordinators(Coordinators {
            leads: false,
            leader: "c3.example:7450".to_owned(),
            all: vec!["c1.example:7450".to_owned(), "c3.example:7450".to_owned()],
        }),
        Message::CoordinatorsGet(CoordinatorsGet {
            unix_s: 1_790_000_001,
        }),
        Message::PeersGet(PeersGet {
            unix_s: 1_790_000_002,
        }),
        Message::Peers(Peers {
            own: 3,
            leader: 4,
            applied: 1 << 33,
            members: vec![peer_state()],
        }),
        Message::PeerAdd(PeerAdd {
            csr: vec![0x30, 0x82],
            peer: "c4.example:7452".to_owned(),
            service: "c4.example:7450".to_owned(),
        }),
        Message::PeerAdded(PeerAdded {
            certificate: vec![0x30, 0x83],
            authority: vec![0x30, 0x84],
            members: vec![peer_entry()],
        }),
        Message::PeerRemove(PeerRemove {
            id: 0x1122_3344_5566_7788,
        }),
        Message::PeerLead(PeerLead {
            id: 0x8877_6655_4433_2211,
        }),
        Message::KeptGet(KeptGet {
            id: 0x1020_3040_5060_7080,
        }),
        Message::Kept(Kept {
            blobs: 40,
            bytes: 1 << 34,
            lacking: 7,
            lacking_bytes: 1 << 33,
        }),
        Message::ClientNew(ClientNew {
            name: "alice".to_owned(),
            csr: vec![0x30, 0x85],
            ttl_s: 7_776_000,
        }),
        Message::ClientsAfter(ClientsAfter { client: ID_A }),
        Message::Clients(Clients {
            clients: vec![client_entry()],
        }),
        Message::ClientRevoke(ClientRevoke { client: ID_B }),
        Message::AdminNew(AdminNew {
            csr: vec![0x30, 0x86],
        }),
        Message::AdminsRevoke(AdminsRevoke { keep: ID_A }),
    ]
}

fn node_hello() -> NodeHello {
    let name = "rack-3".to_owned();
    let release = "0.1.0".to_owned();
    let memory_bytes = 1 << 35;
    let free_bytes = 1 << 34;
    NodeHello {
        name,
        identity: ID_A,
        cores: 64,
        memory_bytes,
        free_bytes,
        release,
        models: vec![ID_A, ID_B],
        held: vec![5, 9],
    }
}

fn trial() -> Trial {
    let spec = vec![1, 2, 3];
    let extra = vec![4];
    let inputs = vec![vec![5], vec![6, 7]];
    Trial {
        number: 3,
        model: ID_B,
        kind: WorkKind::Open.code(),
        group: 1,
        spec,
        extra,
        inputs,
    }
}

/// Returns the expected contents of `golden.hex`: one line per message, with its name and its frame
/// in hex.
fn golden_lines() -> String {
    let chunk = FrameHeader {
        message: MessageId::Chunk,
        length: 3,
    }
    .encode();
    let mut lines: Vec<String> = sample_messages()
        .iter()
        .map(|message| {
            format!(
                "{:?} {}\n",
                message.id(),
                hex::encode(message.encode().expect("encodes"))
            )
        })
        .collect();
    lines.push(format!(
        "Chunk {}\n",
        hex::encode([&chunk[..], b"abc"].concat())
    ));
    lines.concat()
}

/// A failure means that the wire format changed. Such a change needs a new wire version.
#[test]
fn frames_have_their_golden_bytes() {
    let golden = include_str!("golden.hex");
    for (actual, expected) in golden_lines().lines().zip(golden.lines()) {
        assert_eq!(actual, expected);
    }
    assert_eq!(golden_lines(), golden);
}

#[test]
fn every_id_has_a_golden_frame_and_round_trips() {
    let golden = include_str!("golden.hex");
    for id in MessageId::ALL {
        assert_eq!(MessageId::from_code(id.code()), Some(id));
        assert!(
            golden
                .lines()
                .any(|line| line.starts_with(&format!("{id:?} "))),
            "{id:?}"
        );
    }
    assert_eq!(MessageId::from_code(0), None);
}

fn decode(frame: &[u8]) -> Result<Message, WireError> {
    let header = FrameHeader::decode(frame)?;
    Message::decode(header, frame.get(HEADER_BYTES..).unwrap_or_default())
}

#[test]
fn messages_round_trip() {
    for message in sample_messages() {
        assert_eq!(decode(&message.encode().expect("encodes")), Ok(message));
    }
}

/// The expected header is written by hand from the specification, not produced by the code under
/// test.
#[test]
fn header_layout_is_the_specified_one() {
    let header = FrameHeader {
        message: MessageId::Assign,
        length: 0x000a_0b0c,
    };
    let bytes = *b"OBLK\x02\0\x04\0\x0c\x0b\x0a\0\0\0\0\0";
    assert_eq!(header.encode(), bytes);
    assert_eq!(FrameHeader::decode(&bytes), Ok(header));
    for length in 0..HEADER_BYTES {
        assert_eq!(
            FrameHeader::decode(&bytes[..length]),
            Err(WireError::HeaderTruncated { got: length })
        );
    }
}

#[test]
fn version_is_checked_before_other_header_fields() {
    let frame = *b"OBLK\x01\0\xff\xff\xff\xff\xff\xff\x01\0\0\0";
    assert_eq!(
        FrameHeader::decode(&frame),
        Err(WireError::Version { theirs: 1 })
    );
}

#[test]
fn lengths_must_agree_and_stay_in_bounds() {
    let frame = Message::ResultAck(ResultAck { epoch: 1 })
        .encode()
        .expect("encodes");
    let header = FrameHeader::decode(&frame).expect("valid");
    let truncated = Message::decode(header, &frame[HEADER_BYTES..frame.len() - 1]);
    assert!(
        matches!(
            truncated,
            Err(WireError::LengthMismatch {
                announced: 8,
                got: 7,
                ..
            })
        ),
        "{truncated:?}"
    );
    let mut oversized = frame;
    oversized[8..12].copy_from_slice(&(MAX_CONTROL_BYTES + 1).to_le_bytes());
    assert!(matches!(
        FrameHeader::decode(&oversized),
        Err(WireError::TooLong {
            limit: MAX_CONTROL_BYTES,
            ..
        })
    ));
}

#[test]
fn invalid_messages_are_rejected_by_sender_and_receiver() {
    let hello = |modify: &dyn Fn(&mut NodeHello)| {
        let mut message = node_hello();
        modify(&mut message);
        Message::NodeHello(message)
    };
    let assign = |modify: &dyn Fn(&mut Assign)| {
        let spec = blob();
        let extra = blob();
        let mut message = Assign {
            epoch: 1,
            job: ID_A,
            model: ID_B,
            kind: 0,
            group: 0,
            spec,
            extra,
            inputs: vec![],
        };
        modify(&mut message);
        Message::Assign(message)
    };
    let overlong_text = "x".repeat(MAX_TEXT_BYTES + 1);
    let cases = [
        hello(&|message| message.name.clear()),
        hello(&|message| message.name = "x".repeat(MAX_NAME_BYTES + 1)),
        hello(&|message| message.name = "a\u{1b}[2J".to_owned()),
        hello(&|message| message.cores = 0),
        hello(&|message| message.cores = MAX_CORES + 1),
        hello(&|message| message.models = vec![ID_B, ID_A]),
        hello(&|message| message.models = vec![ID_A, ID_A]),
        hello(&|message| message.held = vec![2, 2]),
        hello(&|message| message.held = (0..=MAX_HELD_EPOCHS as u64).collect()),
        assign(&|message| message.kind = 5),
        assign(&|message| message.epoch = 0),
        assign(&|message| message.inputs = vec![blob(); MAX_INPUTS + 1]),
        Message::Welcome(Welcome {
            node: 1,
            lease_ms: 0,
            max_blob_bytes: 1,
        }),
        Message::Progress(Progress {
            epoch: 1,
            permille: 1001,
        }),
        Message::Failed(Failed {
            epoch: 1,
            disagrees: false,
            reason: overlong_text.clone(),
        }),
        Message::JobAccepted(JobAccepted {
            job: ID_A,
            groups: 0,
        }),
        Message::Event(Event {
            job: ID_A,
            phase: String::new(),
            done: 2,
            total: 1,
            node: 0,
            text: String::new(),
        }),
        Message::JobFailed(JobFailed {
            job: ID_A,
            reason: overlong_text.clone(),
        }),
        Message::Renew(Renew { csr: vec![] }),
        Message::AdminNew(AdminNew { csr: vec![] }),
        Message::Renew(Renew {
            csr: vec![0; MAX_CERTIFICATE_BYTES + 1],
        }),
        Message::TokenNew(TokenNew {
            public_key: ID_A,
            ttl_s: 0,
            uses: 1,
        }),
        Message::TokenNew(TokenNew {
            public_key: ID_A,
            ttl_s: 1,
            uses: 0,
        }),
        Message::Tokens(Tokens {
            tokens: vec![TokenEntry {
                uses_left: 3,
                ..token_entry()
            }],
        }),
        Message::Tokens(Tokens {
            tokens: vec![token_entry(); MAX_PAGE + 1],
        }),
        Message::Nodes(Nodes {
            nodes: vec![NodeEntry {
                state: 5,
                ..node_entry()
            }],
        }),
        Message::Nodes(Nodes {
            nodes: vec![NodeEntry {
                reason: overlong_text.clone(),
                ..node_entry()
            }],
        }),
        Message::NodeEvict(NodeEvict {
            node: ID_A,
            reason: overlong_text.clone(),
        }),
        Message::ClientNew(ClientNew {
            name: "alice".to_owned(),
            csr: vec![0x30],
            ttl_s: 0,
        }),
        Message::ClientNew(ClientNew {
            name: String::new(),
            csr: vec![0x30],
            ttl_s: 1,
        }),
        Message::ClientNew(ClientNew {
            name: "alice".to_owned(),
            csr: vec![],
            ttl_s: 1,
        }),
        Message::Clients(Clients {
            clients: vec![ClientEntry {
                name: "a\u{7}".to_owned(),
                ..client_entry()
            }],
        }),
        Message::Clients(Clients {
            clients: vec![client_entry(); MAX_PAGE + 1],
        }),
        Message::SubmitOnce(SubmitOnce {
            key: [1; 16],
            spec: blob(),
            model: ID_B,
            priority: 10,
        }),
        Message::NodeHello(NodeHello {
            cores: 0,
            ..node_hello()
        }),
        Message::NodeHello(NodeHello {
            cores: u32::MAX,
            ..node_hello()
        }),
        Message::NodeHello(NodeHello {
            free_bytes: 1 << 36,
            ..node_hello()
        }),
        Message::NodeHello(NodeHello {
            release: "0.1\n".to_owned(),
            ..node_hello()
        }),
        Message::NodeHello(NodeHello {
            models: vec![ID_A, ID_A],
            ..node_hello()
        }),
        Message::NodeHello(NodeHello {
            held: vec![2, 1],
            ..node_hello()
        }),
        Message::Trial(Trial { kind: 5, ..trial() }),
        Message::Trial(Trial {
            inputs: vec![vec![]; MAX_INPUTS + 1],
            ..trial()
        }),
        Message::TrialFailed(TrialFailed {
            number: 1,
            reason: overlong_text.clone(),
        }),
        Message::GiveBack(GiveBack {
            epoch: 1,
            reason: overlong_text.clone(),
        }),
        Message::Loading(Loading {
            epoch: 1,
            permille: 1001,
        }),
        Message::Status(Status {
            release: String::new(),
            ..status()
        }),
        Message::Workers(Workers {
            workers: vec![WorkerEntry {
                node: 0,
                ..worker_entry()
            }],
        }),
        Message::Workers(Workers {
            workers: vec![WorkerEntry {
                kind: 5,
                ..worker_entry()
            }],
        }),
        Message::Workers(Workers {
            workers: vec![worker_entry(); MAX_PAGE + 1],
        }),
        Message::Jobs(Jobs {
            jobs: vec![JobEntry {
                state: 5,
                ..job_entry()
            }],
        }),
        Message::Jobs(Jobs {
            jobs: vec![JobEntry {
                accepted: [13, 0, 0, 0],
                ..job_entry()
            }],
        }),
        Message::JobItems(JobItems {
            items: vec![ItemEntry {
                phase: 5,
                ..item_entry()
            }],
        }),
        Message::JobItems(JobItems {
            items: vec![ItemEntry {
                permille: 1001,
                ..item_entry()
            }],
        }),
        Message::JobItems(JobItems {
            items: vec![item_entry(); MAX_ITEMS + 1],
        }),
        Message::JobLog(JobLog {
            events: vec![log_entry(), log_entry()],
            ended: false,
        }),
        Message::JobLog(JobLog {
            events: vec![LogEntry {
                number: 0,
                ..log_entry()
            }],
            ended: false,
        }),
        Message::JobLog(JobLog {
            events: vec![LogEntry {
                node: "\u{1b}".to_owned(),
                ..log_entry()
            }],
            ended: false,
        }),
        Message::JobLog(JobLog {
            events: vec![LogEntry {
                text: overlong_text.clone(),
                ..log_entry()
            }],
            ended: false,
        }),
        Message::NodeEvict(NodeEvict {
            node: ID_A,
            reason: overlong_text,
        }),
        Message::BlobFetch(BlobFetch {
            blob: multi_chunk_blob(),
            from: 1,
            outline: true,
        }),
        Message::BlobPart(BlobPart {
            blob: multi_chunk_blob(),
            from: 3 * CHUNK_BYTES,
        }),
        Message::BlobAt(BlobAt {
            blob: blob(),
            url: "file:///etc/passwd".to_owned(),
        }),
        Message::BlobAt(BlobAt {
            blob: blob(),
            url: "https://store.example/\r\nx: y".to_owned(),
        }),
        Message::BlobHave(BlobHave {
            blob: BlobRef {
                digest: ID_A,
                length: u64::MAX,
            },
            from: 0,
            outline: true,
        }),
        Message::Models(Models {
            models: vec![
                ModelEntry {
                    model: ID_A,
                    manifest: blob(),
                    bytes: 1
                };
                MAX_PAGE + 1
            ],
        }),
        Message::PeerHello(PeerHello {
            cluster: ID_A[..16].try_into().expect("16"),
            from: 3,
            to: 3,
            members: vec![],
        }),
        Message::PeerHello(PeerHello {
            cluster: [0; 16],
            from: 3,
            to: 4,
            members: vec![peer_entry(); MAX_PEERS + 1],
        }),
        Message::PeerHello(PeerHello {
            cluster: [0; 16],
            from: 3,
            to: 4,
            members: vec![PeerEntry {
                peer: "a b".to_owned(),
                ..peer_entry()
            }],
        }),
        Message::PeerMessage(PeerMessage { bytes: vec![] }),
        Message::PeerBulk(PeerBulk {
            blob: BlobRef::of(&[]),
        }),
        Message::Coordinators(Coordinators {
            leads: true,
            leader: "c1:1".to_owned(),
            all: vec![],
        }),
        Message::Coordinators(Coordinators {
            leads: true,
            leader: String::new(),
            all: vec!["\u{1b}".to_owned()],
        }),
        Message::Coordinators(Coordinators {
            leads: true,
            leader: String::new(),
            all: vec!["c:1".to_owned(); MAX_ADDRESSES + 1],
        }),
        Message::Peers(Peers {
            own: 3,
            leader: 4,
            applied: 1,
            members: vec![peer_state(); MAX_PEERS + 1],
        }),
        Message::PeerAdd(PeerAdd {
            csr: vec![],
            peer: "c:1".to_owned(),
            service: "c:2".to_owned(),
        }),
        Message::PeerAdd(PeerAdd {
            csr: vec![1],
            peer: String::new(),
            service: "c:2".to_owned(),
        }),
        Message::PeerAdded(PeerAdded {
            certificate: vec![1],
            authority: vec![],
            members: vec![],
        }),
        Message::PeerRemove(PeerRemove { id: 0 }),
        Message::PeerLead(PeerLead { id: 0 }),
        Message::KeptGet(KeptGet { id: 0 }),
        Message::Kept(Kept {
            blobs: 1,
            bytes: 1,
            lacking: 2,
            lacking_bytes: 1,
        }),
        Message::Kept(Kept {
            blobs: 1,
            bytes: 1,
            lacking: 1,
            lacking_bytes: 2,
        }),
    ];
    for message in cases {
        let error = message
            .encode()
            .expect_err("an invalid message must not encode");
        assert!(matches!(error, WireError::Meaning { .. }), "{error}");
        let raw = message.encode_unchecked();
        assert_eq!(decode(&raw), Err(error));
    }
}

impl Message {
    /// Encodes without validation, as a faulty peer would.
    fn encode_unchecked(&self) -> Vec<u8> {
        let payload = self.archive().expect("archives");
        let header = FrameHeader {
            message: self.id(),
            length: u32::try_from(payload.len()).expect("short"),
        };
        [&header.encode()[..], &payload[..]].concat()
    }
}

/// Corrupts valid frames at random. Decoding must return either an error or a message that encodes
/// again, and must never panic.
#[test]
fn corrupted_frames_never_cause_a_panic() {
    let frames: Vec<Vec<u8>> = sample_messages()
        .iter()
        .map(|message| message.encode().expect("encodes"))
        .collect();
    let mut random = SplitMix64::new(0x0b31_75c5);
    let mut accepted = 0_u32;
    let mut rejected = 0_u32;
    for _ in 0..200_000 {
        let mut frame = frames[random.next_u64() as usize % frames.len()].clone();
        for _ in 0..1 + random.next_u64() % 4 {
            let offset = random.next_u64() as usize % frame.len();
            match random.next_u64() % 4 {
                0 => frame[offset] = random.next_u64() as u8,
                1 => frame[offset] ^= 1 << (random.next_u64() % 8),
                2 => frame.truncate(offset.max(1)),
                _ => frame.insert(offset, random.next_u64() as u8),
            }
        }
        // Half of the time, fix the length field so that the corruption reaches the archive
        // validation.
        if random.next_u64().is_multiple_of(2) && frame.len() >= HEADER_BYTES {
            let length = (frame.len() - HEADER_BYTES) as u32;
            frame[8..12].copy_from_slice(&length.to_le_bytes());
        }
        match decode(&frame) {
            Ok(message) => {
                message
                    .encode()
                    .expect("a decoded message must encode again");
                accepted += 1;
            }
            Err(_) => rejected += 1,
        }
    }
    assert!(
        accepted > 1000 && rejected > 1000,
        "{accepted} accepted, {rejected} rejected: the fuzzing must exercise both outcomes"
    );
}

#[test]
#[ignore = "writes golden.hex; run it only for a deliberate change of the wire format"]
fn write_golden() {
    std::fs::write(
        concat!(env!("CARGO_MANIFEST_DIR"), "/src/golden.hex"),
        golden_lines(),
    )
    .expect("writes");
}
