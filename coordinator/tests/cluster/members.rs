//! Tests cluster membership: who may run work or send admin commands, certificate renewal,
//! eviction, draining, rejoining after a restart, and two machines that share an identity.

use std::sync::Arc;
use std::time::Duration;

use obelysk_coordinator::identity::{FileStorage, Storage};
use obelysk_coordinator::{
    Admissions, Coordinator, CoordinatorConfig, Handle, Submitter, submit_remote_as,
};
use obelysk_net::error::TransportError;
use obelysk_net::identity::{
    Credential, IdentityStore, NodeKey, enrol, new_admin, new_client, renew, send_request, unix_now,
};
use obelysk_net::transport::quinn::{Connection, Endpoint, RecvStream, SendStream};
use obelysk_net::transport::{
    connect, connection_error, read_message, with_close_reason, write_message,
};
use obelysk_node::{ExitReason, Node, NodeSettings};
use obelysk_wire::{
    AdminsRevoke, ClientRevoke, ClientsAfter, Message, NodeDrain, NodeEvict, NodeHello, NodeState,
    NodesAfter, Refused, Renew, TokenNew, TokenRevoke,
};

use crate::joining::{assert_refused, coordinator_address, token, try_join};
use crate::loopback::{
    TIMEOUT, admissions, config, new_membership, node, prove, start, wait_for_nodes,
};
use crate::toy::{MODEL, expected_proof, spec, toy};

/// Admits a new machine and returns its credential, without starting a node on it.
async fn admit_member(handle: &Handle) -> Credential {
    let token = handle.invite(TIMEOUT, 1).expect("created");
    let key = NodeKey::generate().expect("the key is generated");
    let addresses = token.coordinator_addresses().expect("addresses");
    enrol(&addresses[0], &token, &key, "raw")
        .await
        .expect("admitted")
}

/// A session opened the way a node opens it. Its streams close when it is dropped.
#[derive(Debug)]
struct RawSession {
    answer: Message,
    connection: Connection,
    _streams: (SendStream, RecvStream),
    _endpoint: Endpoint,
}

/// Sends `Hello` with the given certificate, and returns the session with the response, or the
/// transport error. `instance` distinguishes processes that share a certificate.
async fn open_session(
    handle: &Handle,
    credential: &Credential,
    instance: u8,
) -> Result<RawSession, TransportError> {
    open_session_with_leases(handle, credential, instance, vec![]).await
}

/// Like `open_session`, but claims to hold the leases whose epochs are in `held`.
async fn open_session_with_leases(
    handle: &Handle,
    credential: &Credential,
    instance: u8,
    held: Vec<u64>,
) -> Result<RawSession, TransportError> {
    let (endpoint, connection) = connect(
        &coordinator_address(handle),
        Some(&credential.client_identity()),
    )
    .await?;
    let handshake = async {
        let (mut send, mut recv) = connection
            .open_bi()
            .await
            .map_err(|error| connection_error(&error))?;
        let hello = NodeHello {
            name: "raw".to_owned(),
            identity: [instance; 32],
            cores: 1,
            memory_bytes: 0,
            free_bytes: 0,
            release: env!("CARGO_PKG_VERSION").to_owned(),
            models: vec![MODEL],
            held,
        };
        write_message(&mut send, &Message::NodeHello(hello)).await?;
        let answer = read_message(&mut recv)
            .await?
            .ok_or(TransportError::Truncated("before a welcome"))?;
        Ok((answer, (send, recv)))
    };
    let (answer, streams) = handshake
        .await
        .map_err(|error| with_close_reason(&connection, error))?;
    Ok(RawSession {
        answer,
        connection,
        _streams: streams,
        _endpoint: endpoint,
    })
}

/// A node that reconnects with its certificate keeps its number, and a node gains nothing by
/// claiming other nodes' leases.
#[tokio::test(flavor = "multi_thread")]
async fn identity_survives_a_reconnect() {
    let handle = start(toy(), None).await;
    let mut numbers = Vec::new();
    let [first, second] = [admit_member(&handle).await, admit_member(&handle).await];
    for (credential, held) in [(&first, vec![]), (&second, vec![77]), (&first, vec![])] {
        match open_session_with_leases(&handle, credential, 1, held)
            .await
            .expect("answers")
            .answer
        {
            Message::Welcome(welcome) => numbers.push(welcome.node),
            other => panic!("no welcome: {other:?}"),
        }
    }
    assert_eq!(numbers, [1, 2, 1]);
    handle.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_members_work_and_only_administrators_send_commands() {
    let handle = start(toy(), None).await;
    let other = start(toy(), None).await;
    let node = admit_member(&handle).await;
    let RawSession { answer, .. } = open_session(&handle, &node, 1).await.expect("answers");
    assert!(matches!(answer, Message::Welcome(_)), "{answer:?}");
    // No certificate.
    let (_endpoint, anonymous_connection) = connect(&coordinator_address(&handle), None)
        .await
        .expect("connects");
    let hello_message = NodeHello {
        name: "raw".to_owned(),
        identity: [1; 32],
        cores: 1,
        memory_bytes: 0,
        free_bytes: 0,
        release: env!("CARGO_PKG_VERSION").to_owned(),
        models: vec![MODEL],
        held: vec![],
    };
    let error = send_request(&anonymous_connection, &Message::NodeHello(hello_message))
        .await
        .expect_err("no certificate")
        .to_string();
    assert!(error.contains("needs a certificate"), "{error}");
    // A certificate from another cluster.
    let error = open_session(&handle, &admit_member(&other).await, 2)
        .await
        .expect_err("foreign");
    assert!(
        matches!(error, TransportError::CertificateRefused(_)),
        "{error}"
    );
    // An expired certificate.
    let key = NodeKey::generate().expect("the key is generated");
    let past = unix_now() - 90_000;
    let day = Duration::from_secs(86_400);
    let expired_certificate = handle
        .admissions()
        .authority()
        .certify_node(&key.signing_request().expect("created"), past, day)
        .expect("issued");
    let expired_credential = Credential {
        key,
        certificate: expired_certificate.to_vec(),
        ..node.duplicate().expect("copied")
    };
    let error = open_session(&handle, &expired_credential, 3)
        .await
        .expect_err("expired");
    assert!(error.to_string().contains("expired"), "{error}");
    // A certificate issued by the authority for a node that was never admitted.
    let key = NodeKey::generate().expect("the key is generated");
    let valid_certificate = handle
        .admissions()
        .authority()
        .certify_node(&key.signing_request().expect("created"), unix_now(), day)
        .expect("issued");
    let non_member_credential = Credential {
        key,
        certificate: valid_certificate.to_vec(),
        ..node.duplicate().expect("copied")
    };
    let RawSession { answer, .. } = open_session(&handle, &non_member_credential, 4)
        .await
        .expect("answers");
    assert!(
        matches!(&answer, Message::Refused(Refused { reason, retry: false }) if reason.contains("not a member")),
        "{answer:?}"
    );
    // Admin commands from an anonymous peer and from a node.
    let command = || {
        Message::TokenNew(TokenNew {
            public_key: [1; 32],
            ttl_s: 60,
            uses: 1,
        })
    };
    for identity in [None, Some(node.client_identity())] {
        let (_endpoint, connection) = connect(&coordinator_address(&handle), identity.as_ref())
            .await
            .expect("connects");
        let error = send_request(&connection, &command())
            .await
            .expect_err("no administrator")
            .to_string();
        assert!(error.contains("for administrators"), "{error}");
    }
    handle.shutdown().await;
    other.shutdown().await;
}

/// Anonymous peers, nodes and revoked clients cannot submit jobs. A certified client can, but
/// cannot send admin commands.
#[tokio::test(flavor = "multi_thread")]
async fn only_known_clients_and_administrators_submit_jobs() {
    let closed_config = CoordinatorConfig {
        open_to_clients: false,
        ..config()
    };
    let handle = Coordinator::start(closed_config, admissions(), toy(), None)
        .await
        .expect("starts");
    let _node = node(&handle, "only", toy());
    wait_for_nodes(&handle, 1).await;
    let admin = handle
        .admissions()
        .new_admin(handle.addresses().to_vec())
        .expect("created");
    let (_endpoint, admin_connection) = connect(
        &coordinator_address(&handle),
        Some(&admin.client_identity()),
    )
    .await
    .expect("connects");
    let alice = new_client(&admin_connection, &admin, "alice", 60)
        .await
        .expect("certified");
    let spec = spec(2, 12);
    let submit = async |credential: Option<&Credential>| {
        let address = coordinator_address(&handle);
        let identity = credential.map(Credential::client_identity);
        let submitter = Submitter {
            name: "laptop",
            identity: identity.as_ref(),
            others: &[],
            priority: 5,
        };
        let job = submit_remote_as(submitter, &address, &spec, MODEL, |_| ());
        tokio::time::timeout(TIMEOUT, job)
            .await
            .expect("an answer")
            .map(|done| done.proof)
            .map_err(|error| error.to_string())
    };
    let anonymous_error = submit(None).await.expect_err("no certificate");
    assert!(
        anonymous_error.contains("obelysk cluster client create"),
        "{anonymous_error}"
    );
    let node_error = submit(Some(&admit_member(&handle).await))
        .await
        .expect_err("a node");
    assert!(node_error.contains("known clients only"), "{node_error}");
    for credential in [&alice, &admin] {
        assert!(submit(Some(credential)).await.expect("proved") == expected_proof(&spec, 64));
    }
    let (_endpoint, connection) = connect(
        &coordinator_address(&handle),
        Some(&alice.client_identity()),
    )
    .await
    .expect("connects");
    let error = send_request(
        &connection,
        &Message::ClientsAfter(ClientsAfter { client: [0; 32] }),
    )
    .await
    .expect_err("no administrator");
    assert!(error.to_string().contains("for administrators"), "{error}");
    let error = open_session(&handle, &alice, 1)
        .await
        .map(|open| open.answer);
    assert!(
        matches!(&error, Ok(Message::Refused(refusal)) if refusal.reason.contains("not a member")),
        "{error:?}"
    );
    let Message::Clients(page) = admin_command(
        &handle,
        &admin,
        Message::ClientsAfter(ClientsAfter { client: [0; 32] }),
    )
    .await
    else {
        panic!()
    };
    assert!(
        matches!(page.clients.as_slice(), [client] if client.client == alice.id().0 && client.name == "alice"),
        "{page:?}"
    );
    admin_command(
        &handle,
        &admin,
        Message::ClientRevoke(ClientRevoke {
            client: alice.id().0,
        }),
    )
    .await;
    let revoked = submit(Some(&alice)).await.expect_err("revoked");
    assert!(revoked.contains("was revoked"), "{revoked}");
    handle.shutdown().await;
}

/// An administrator whose credential was stolen and revoked can no longer send commands, even on an
/// open connection. The holder of the new credential can.
#[tokio::test(flavor = "multi_thread")]
async fn a_new_administrator_can_revoke_all_others() {
    let handle = start(toy(), None).await;
    let old_admin = handle
        .admissions()
        .new_admin(handle.addresses().to_vec())
        .expect("created");
    let (_endpoint, admin_connection) = connect(
        &coordinator_address(&handle),
        Some(&old_admin.client_identity()),
    )
    .await
    .expect("connects");
    let successor_admin = new_admin(&admin_connection, &old_admin)
        .await
        .expect("certified");
    let list_nodes = Message::NodesAfter(NodesAfter { node: [0; 32] });
    assert!(matches!(
        send_request(&admin_connection, &list_nodes).await,
        Ok(Message::Nodes(_))
    ));
    let error = send_request(
        &admin_connection,
        &Message::AdminsRevoke(AdminsRevoke { keep: [7; 32] }),
    )
    .await
    .expect_err("no administrator would remain");
    assert!(
        error.to_string().contains("there is no administrator"),
        "{error}"
    );
    admin_command(
        &handle,
        &successor_admin,
        Message::AdminsRevoke(AdminsRevoke {
            keep: successor_admin.id().0,
        }),
    )
    .await;
    let refused = send_request(&admin_connection, &list_nodes)
        .await
        .expect_err("revoked while connected");
    assert!(
        refused.to_string().contains("for administrators"),
        "{refused}"
    );
    let (_endpoint, new_connection) = connect(
        &coordinator_address(&handle),
        Some(&old_admin.client_identity()),
    )
    .await
    .expect("connects");
    assert!(
        send_request(&new_connection, &list_nodes)
            .await
            .expect_err("revoked")
            .to_string()
            .contains("for administrators")
    );
    assert!(matches!(
        admin_command(&handle, &successor_admin, list_nodes).await,
        Message::Nodes(_)
    ));
    handle.shutdown().await;
}

async fn admin_command(handle: &Handle, admin: &Credential, message: Message) -> Message {
    let (_endpoint, connection) =
        connect(&coordinator_address(handle), Some(&admin.client_identity()))
            .await
            .expect("connects");
    send_request(&connection, &message)
        .await
        .expect("carried out")
}

async fn node_state(handle: &Handle, admin: &Credential, node: &Credential) -> NodeState {
    let Message::Nodes(page) = admin_command(
        handle,
        admin,
        Message::NodesAfter(NodesAfter { node: [0; 32] }),
    )
    .await
    else {
        panic!()
    };
    let entry = page
        .nodes
        .iter()
        .find(|entry| entry.node == node.id().0)
        .expect("listed");
    NodeState::from_code(entry.state).expect("known")
}

#[tokio::test(flavor = "multi_thread")]
async fn an_evicted_node_is_removed_immediately_and_permanently() {
    let handle = start(toy(), None).await;
    let admin = handle
        .admissions()
        .new_admin(handle.addresses().to_vec())
        .expect("created");
    let node = admit_member(&handle).await;
    assert_eq!(node_state(&handle, &admin, &node).await, NodeState::Away);
    let live_session = open_session(&handle, &node, 1).await.expect("answers");
    assert!(
        matches!(live_session.answer, Message::Welcome(_)),
        "{live_session:?}"
    );
    assert_eq!(node_state(&handle, &admin, &node).await, NodeState::Here);
    admin_command(
        &handle,
        &admin,
        Message::NodeEvict(NodeEvict {
            node: node.id().0,
            reason: "stolen".to_owned(),
        }),
    )
    .await;
    let closed = tokio::time::timeout(Duration::from_secs(5), live_session.connection.closed())
        .await
        .expect("the live connection ends");
    assert!(closed.to_string().contains("stolen"), "{closed}");
    let RawSession { answer, .. } = open_session(&handle, &node, 1).await.expect("answers");
    assert!(
        matches!(&answer, Message::Refused(Refused { reason, retry: false }) if reason.contains("stolen")),
        "{answer:?}"
    );
    assert_eq!(node_state(&handle, &admin, &node).await, NodeState::Evicted);
    // A new token does not readmit the same key.
    assert_refused(
        enrol(
            &coordinator_address(&handle),
            &token(&handle),
            &node.key,
            "raw",
        )
        .await,
        "evicted",
    );
    handle.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_banned_machine_needs_another_token_once_its_certificate_has_expired() {
    let handle = start(toy(), None).await;
    let dir = tempfile::tempdir().unwrap();
    let store = || IdentityStore::folder(&dir.path().join("n")).unwrap();
    let run = |token| {
        let config = NodeSettings::new("n");
        Node::run_until(config, (store(), token), toy(), std::future::pending())
    };
    let mut banned = admit_member(&handle).await;
    store().save(&banned).unwrap();
    handle.admissions().evict(banned.id(), "faulty").unwrap();
    let lasting_token = Some(handle.invite(TIMEOUT, 10).unwrap());
    for _ in 0..2 {
        let outcome = tokio::time::timeout(TIMEOUT, run(lasting_token.clone())).await;
        let error = outcome.unwrap().unwrap_err().to_string();
        assert!(error.contains("evicted"), "{error}");
        banned.expires_unix_s = 1;
        store().save(&banned).unwrap();
    }
    let _node = tokio::spawn(run(Some(handle.invite(TIMEOUT, 1).unwrap())));
    wait_for_nodes(&handle, 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drained_node_exits_cleanly() {
    let handle = start(toy(), None).await;
    let admin = handle
        .admissions()
        .new_admin(handle.addresses().to_vec())
        .expect("created");
    let running = tokio::spawn(Node::run_until(
        NodeSettings::new("n"),
        new_membership(&handle),
        toy(),
        std::future::pending(),
    ));
    wait_for_nodes(&handle, 1).await;
    let Message::Nodes(page) = admin_command(
        &handle,
        &admin,
        Message::NodesAfter(NodesAfter { node: [0; 32] }),
    )
    .await
    else {
        panic!()
    };
    admin_command(
        &handle,
        &admin,
        Message::NodeDrain(NodeDrain {
            node: page.nodes[0].node,
        }),
    )
    .await;
    let exit = tokio::time::timeout(TIMEOUT, running)
        .await
        .expect("ends")
        .expect("no panic")
        .expect("the node exits cleanly");
    assert_eq!(exit, ExitReason::Drained);
    let revoked_token = token(&handle);
    admin_command(
        &handle,
        &admin,
        Message::TokenRevoke(TokenRevoke {
            token: revoked_token.id.0,
        }),
    )
    .await;
    assert_refused(try_join(&handle, &revoked_token).await, "revoked");
    handle.shutdown().await;
}

/// With certificates that are valid for four seconds, a node that keeps running must have renewed,
/// and a peer that does not renew is disconnected.
#[tokio::test(flavor = "multi_thread")]
async fn certificates_are_renewed_at_half_life_and_end_connections_when_they_are_not() {
    let short_lived_admissions = Admissions::in_memory()
        .expect("created")
        .with_cert_lifetime(Duration::from_secs(4));
    let handle = Coordinator::start(config(), Arc::new(short_lived_admissions), toy(), None)
        .await
        .expect("starts");
    let node = tokio::spawn(Node::run_until(
        NodeSettings::new("n"),
        new_membership(&handle),
        toy(),
        std::future::pending(),
    ));
    wait_for_nodes(&handle, 1).await;
    let non_renewing_member = admit_member(&handle).await;
    let live_session = open_session(&handle, &non_renewing_member, 1)
        .await
        .expect("answers");
    let closed = tokio::time::timeout(Duration::from_secs(10), live_session.connection.closed())
        .await
        .expect("cut off");
    assert!(closed.to_string().contains("not renewed"), "{closed}");
    let error = open_session(&handle, &non_renewing_member, 1)
        .await
        .expect_err("expired");
    assert!(
        matches!(error, TransportError::CertificateRefused(_)),
        "{error}"
    );
    tokio::time::sleep(Duration::from_secs(4)).await;
    assert!(!node.is_finished());
    prove(&handle, spec(2, 11))
        .await
        .0
        .expect("the node that renewed still works");
    handle.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_renewal_is_for_the_same_key() {
    let handle = start(toy(), None).await;
    let node = admit_member(&handle).await;
    let live_session = open_session(&handle, &node, 1).await.expect("answers");
    let renewed_credential = renew(&live_session.connection, &node)
        .await
        .expect("renewed");
    assert!(
        renewed_credential.id() == node.id() && renewed_credential.certificate != node.certificate
    );
    let csr = NodeKey::generate()
        .expect("the key is generated")
        .signing_request()
        .expect("created");
    let error = send_request(&live_session.connection, &Message::Renew(Renew { csr }))
        .await
        .expect_err("another key")
        .to_string();
    assert!(error.contains("another key"), "{error}");
    handle.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn two_machines_with_one_identity_are_detected() {
    let handle = start(toy(), None).await;
    let node = admit_member(&handle).await;
    // A new process may take over an identity, but the process that it replaced may not return.
    for (instance, is_welcomed) in [(1, true), (1, true), (2, true), (1, false), (2, true)] {
        let RawSession { answer, .. } = open_session(&handle, &node, instance)
            .await
            .expect("answers");
        assert_eq!(
            matches!(answer, Message::Welcome(_)),
            is_welcomed,
            "{instance}: {answer:?}"
        );
        if let Message::Refused(refusal) = answer {
            assert!(
                refusal.reason.contains("same identity") && !refusal.retry,
                "{}",
                refusal.reason
            );
        }
    }
    handle.shutdown().await;
}

/// Starts a coordinator on a folder and address, retrying while the previous coordinator is still
/// releasing them.
async fn start_on_folder(folder: &std::path::Path, listen: std::net::SocketAddr) -> Handle {
    let started = std::time::Instant::now();
    loop {
        let attempt = async {
            let storage: Arc<dyn Storage> =
                Arc::new(FileStorage::open(folder).map_err(|error| error.to_string())?);
            let admissions =
                Arc::new(Admissions::open(storage).map_err(|error| error.to_string())?);
            let config = CoordinatorConfig { listen, ..config() };
            Coordinator::start(config, admissions, toy(), None)
                .await
                .map_err(|error| error.to_string())
        };
        match attempt.await {
            Ok(handle) => return handle,
            Err(error) if started.elapsed() > TIMEOUT => panic!("{error}"),
            Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
        }
    }
}

/// The certificate authority, tokens, members and evictions survive a restart, and a node rejoins
/// without an unused token.
#[tokio::test(flavor = "multi_thread")]
async fn membership_survives_a_coordinator_restart() {
    let dir = tempfile::tempdir().expect("folder");
    let folder = dir.path().join("c");
    let first = start_on_folder(&folder, config().listen).await;
    let pin = first.admissions().pin();
    let listen = first.local_address();
    let store = || IdentityStore::folder(&dir.path().join("n")).expect("available");
    let used_token = first.invite(TIMEOUT, 1).expect("created");
    let node = Node::run_until(
        NodeSettings::new("n"),
        (store(), Some(used_token.clone())),
        toy(),
        std::future::pending(),
    );
    let node = tokio::spawn(node);
    wait_for_nodes(&first, 1).await;
    let evicted = admit_member(&first).await;
    first
        .admissions()
        .evict(evicted.id(), "lost")
        .expect("known");
    let unused_token = first.invite(TIMEOUT, 1).expect("created");
    first.shutdown().await;
    tokio::time::timeout(TIMEOUT, node)
        .await
        .expect("dismissed")
        .expect("no panic")
        .expect("the node exits cleanly");
    let restarted = start_on_folder(&folder, listen).await;
    assert_eq!(restarted.admissions().pin(), pin);
    let node = tokio::spawn(Node::run_until(
        NodeSettings::new("n"),
        (store(), Some(used_token.clone())),
        toy(),
        std::future::pending(),
    ));
    wait_for_nodes(&restarted, 1).await;
    assert_refused(try_join(&restarted, &used_token).await, "used 1 times");
    try_join(&restarted, &unused_token)
        .await
        .expect("a token outlives the process");
    let RawSession { answer, .. } = open_session(&restarted, &evicted, 1)
        .await
        .expect("answers");
    assert!(
        matches!(&answer, Message::Refused(refusal) if refusal.reason.contains("lost")),
        "{answer:?}"
    );
    restarted.shutdown().await;
    let _ = node.await;
}
