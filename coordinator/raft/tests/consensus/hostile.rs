//! Tests that malicious or broken peers are rejected without a panic and without affecting the log.

use std::time::Duration;

use crate::host::{Cluster, TIMEOUT, TestHost, commit_numbers, wait_for_leader};
use obelysk_coordinator_raft::Bootstrap;
use obelysk_coordinator_raft::core::RaftTuning;
use obelysk_coordinator_raft::member::{Member, id_of};
use obelysk_coordinator_raft::wire::encode_message;
use obelysk_net::identity::{NodeKey, unix_now};
use obelysk_net::transport::quinn::{Connection, Endpoint};
use obelysk_net::transport::{ClientIdentity, connect_peer};
use obelysk_wire::{
    BlobRef, FrameHeader, Message as Frame, MessageId, PeerBulk, PeerHello, PeerMessage,
};
use raft::eraftpb::{Entry, EntryType, Message, MessageType, Snapshot};

/// A single-voter cluster with one learner, whose key the test uses to send invalid messages.
struct Victim {
    cluster: Cluster,
    hosts: Vec<TestHost>,
    /// The key of a configured member, which the attacker controls.
    key: NodeKey,
}

impl Victim {
    async fn new() -> Self {
        let cluster = Cluster::new(RaftTuning::default(), 0);
        let hosts = vec![cluster.start_host(Bootstrap::First(0))];
        commit_numbers(&hosts, 0..5).await;
        let key = cluster.identity().1;
        let member = Member {
            key: key.id().0,
            peer: "127.0.0.1:9".to_owned(),
            service: "127.0.0.1:9".to_owned(),
        };
        hosts[0].raft().add_learner(member).await.expect("added");
        Self {
            cluster,
            hosts,
            key,
        }
    }

    fn attacker_id(&self) -> u64 {
        id_of(&self.key.id().0)
    }

    fn leader_id(&self) -> u64 {
        self.hosts[0].me().id()
    }

    async fn connect(&self, identity: ClientIdentity) -> (Endpoint, Connection) {
        let endpoint = Endpoint::client(([127, 0, 0, 1], 0).into()).expect("socket");
        let address = self.hosts[0].address.to_string();
        let connection = connect_peer(&endpoint, &address, self.cluster.authority.pin(), &identity)
            .await
            .expect("connects");
        (endpoint, connection)
    }

    fn as_member(&self) -> ClientIdentity {
        let request = self
            .key
            .signing_request()
            .expect("the certificate request is created");
        let certificate = self
            .cluster
            .authority
            .certify_coordinator(&request, unix_now())
            .expect("certified")
            .to_vec();
        ClientIdentity {
            certificate,
            key: self.key.to_pkcs8(),
        }
    }

    /// Sends bytes on a stream as a member, and returns the reason for which the connection is
    /// closed.
    async fn close_reason(&self, bytes: &[u8]) -> String {
        let (_endpoint, connection) = self.connect(self.as_member()).await;
        let mut stream = connection.open_uni().await.expect("opens");
        let _ = stream.write_all(bytes).await;
        let _ = stream.finish();
        let closed = tokio::time::timeout(TIMEOUT, connection.closed()).await;
        closed.map_or_else(
            |_| panic!("the connection was not closed"),
            |reason| reason.to_string(),
        )
    }

    /// Asserts that the leader and term are unchanged and that entries still commit.
    async fn assert_healthy(&self, term: u64, next_number: u64) {
        assert_eq!(wait_for_leader(&self.hosts).await, (0, term));
        commit_numbers(&self.hosts, next_number..next_number + 1).await;
        assert_eq!(
            self.cluster.history.lock().expect("no panic").violation,
            None
        );
    }
}

fn framed(bytes: Vec<u8>) -> Vec<u8> {
    Frame::PeerMessage(PeerMessage { bytes })
        .encode()
        .expect("encodes")
}

#[tokio::test(flavor = "multi_thread")]
async fn only_configured_coordinators_can_connect() {
    let victim = Victim::new().await;
    let (_, term) = wait_for_leader(&victim.hosts).await;
    let node = NodeKey::generate().expect("random");
    let request = node
        .signing_request()
        .expect("the certificate request is created");
    let lifetime = Duration::from_secs(3600);
    let authority = &victim.cluster.authority;
    let certificates = [
        (
            "a node",
            authority.certify_node(&request, unix_now(), lifetime),
        ),
        (
            "a coordinator that was never added",
            authority.certify_coordinator(&request, unix_now()),
        ),
    ];
    for (peer, certificate) in certificates {
        let identity = ClientIdentity {
            certificate: certificate.expect("certified").to_vec(),
            key: node.to_pkcs8(),
        };
        let (_endpoint, connection) = victim.connect(identity).await;
        let reason = tokio::time::timeout(TIMEOUT, connection.closed())
            .await
            .expect("refused")
            .to_string();
        assert!(
            reason.contains("not a coordinator of this cluster"),
            "{peer}: {reason}"
        );
    }
    victim.assert_healthy(term, 100).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn broken_frames_and_impossible_messages_end_the_connection() {
    let victim = Victim::new().await;
    let (_, term) = wait_for_leader(&victim.hosts).await;
    let from = victim.attacker_id();
    let to = victim.leader_id();
    let message = |kind, change: &dyn Fn(&mut Message)| {
        let mut m = Message::default();
        m.set_msg_type(kind);
        m.from = from;
        m.to = to;
        m.term = term;
        change(&mut m);
        framed(encode_message(&m).expect("encodes"))
    };
    let entry = |index, term| Entry {
        index,
        term,
        data: vec![1].into(),
        ..Entry::default()
    };
    let make_conf_change = |e: &mut Entry| e.set_entry_type(EntryType::EntryConfChange);
    let oversize = FrameHeader {
        message: MessageId::PeerMessage,
        length: u32::MAX,
    }
    .encode();
    let hello = PeerHello {
        cluster: [7; 16],
        from,
        to,
        members: vec![],
    };
    let bulk = |blob| {
        Frame::PeerBulk(PeerBulk { blob })
            .encode()
            .expect("encodes")
    };
    use MessageType::{
        MsgAppend, MsgAppendResponse, MsgHeartbeat, MsgHeartbeatResponse, MsgSnapshot,
        MsgTimeoutNow,
    };
    let cases: Vec<(&str, Vec<u8>)> = vec![
        ("garbage", vec![0x5a; 4000]),
        ("an oversized frame", oversize.to_vec()),
        ("a truncated frame", framed(vec![1; 900])[..500].to_vec()),
        ("a message of garbage", framed(vec![0xee; 900])),
        (
            "another cluster's greeting",
            Frame::PeerHello(hello).encode().expect("encodes"),
        ),
        (
            "an oversized blob",
            bulk(BlobRef {
                digest: [1; 32],
                length: 1 << 40,
            }),
        ),
        (
            "a wrong sender",
            message(MsgHeartbeat, &|m| m.from = to ^ 2),
        ),
        (
            "a wrong recipient",
            message(MsgHeartbeat, &|m| m.to = to ^ 2),
        ),
        ("no term", message(MsgHeartbeat, &|m| m.term = 0)),
        (
            "a term too far ahead",
            message(MsgHeartbeat, &|m| m.term = term + (1 << 40)),
        ),
        (
            "the largest possible term",
            message(MsgHeartbeat, &|m| m.term = u64::MAX),
        ),
        ("a second leader", message(MsgHeartbeat, &|_| {})),
        (
            "a second leader's entries",
            message(MsgAppend, &|m| m.set_entries(vec![entry(1, 1)].into())),
        ),
        (
            "a commit index beyond the log",
            message(MsgHeartbeat, &|m| (m.term, m.commit) = (term + 1, 1 << 30)),
        ),
        (
            "an acknowledgement of unsent entries",
            message(MsgAppendResponse, &|m| m.index = 1 << 30),
        ),
        (
            "a response that commits unsent entries",
            message(MsgHeartbeatResponse, &|m| m.commit = 1 << 30),
        ),
        (
            "the largest possible index",
            message(MsgAppendResponse, &|m| m.index = u64::MAX),
        ),
        (
            "a leadership transfer from a non-leader",
            message(MsgTimeoutNow, &|_| {}),
        ),
        (
            "entries with a gap",
            message(MsgAppend, &|m| {
                m.set_entries(vec![entry(5, 1), entry(7, 1)].into())
            }),
        ),
        (
            "entries from a future term",
            message(MsgAppend, &|m| {
                m.set_entries(vec![entry(1, term + 9)].into())
            }),
        ),
        (
            "a membership change with a data payload",
            message(MsgAppend, &|m| {
                let mut e = entry(1, 1);
                make_conf_change(&mut e);
                m.set_entries(vec![e].into());
            }),
        ),
        (
            "an empty snapshot",
            message(MsgSnapshot, &|m| m.set_snapshot(Snapshot::default())),
        ),
        (
            "entries that conflict with committed entries",
            message(MsgAppend, &|m| {
                m.term = term + 1;
                m.set_entries(vec![entry(1, 1), entry(2, term + 1), entry(3, term + 1)].into());
            }),
        ),
    ];
    for (n, (case, bytes)) in cases.iter().enumerate() {
        let reason = victim.close_reason(bytes).await;
        println!("{case}: {reason}");
        assert!(reason.contains("closed by peer"), "{case}: {reason}");
        victim.assert_healthy(term, 200 + n as u64).await;
    }
}
