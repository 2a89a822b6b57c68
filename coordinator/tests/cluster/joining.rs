//! Tests node admission under attack: reused, expired, revoked and foreign join tokens, replayed
//! signatures, altered requests, a man in the middle, clock skew, malformed data and connection
//! floods.

use std::time::Duration;

use obelysk_coordinator::Handle;
use obelysk_coordinator::identity::Authority;
use obelysk_net::CoordinatorAddress;
use obelysk_net::error::{NodeError, TransportError};
use obelysk_net::identity::{
    Credential, JoinStatement, NodeKey, Token, enrol, probe, send_request, unix_now,
};
use obelysk_net::transport::quinn::{Connection, Endpoint};
use obelysk_net::transport::{connect_alpn, connect_any, connect_over};
use obelysk_wire::{ALPN_JOIN, Enrol, Enrolled, MAX_ENROL_BYTES, Message, NodesAfter, Probe};

use crate::loopback::{TIMEOUT, start};
use crate::toy::toy;

/// Creates a single-use join token.
pub fn token(handle: &Handle) -> Token {
    handle.invite(TIMEOUT, 1).expect("created")
}

pub fn coordinator_address(handle: &Handle) -> CoordinatorAddress {
    handle.address().parse().expect("valid address")
}

async fn connect_to_join(handle: &Handle) -> (Endpoint, Connection) {
    connect_alpn(&coordinator_address(handle), None, &[ALPN_JOIN])
        .await
        .expect("connects")
}

/// Builds a complete join request, signed with `token` and bound to `connection`.
fn join_request(connection: &Connection, token: &Token, key: &NodeKey, unix_s: u64) -> Enrol {
    let csr = key.signing_request().expect("created");
    let statement = JoinStatement::for_token(connection, &csr, token, unix_s, "raw").expect("keys");
    let signature = statement.sign(token).expect("signs");
    Enrol {
        cluster: token.cluster.0,
        token: token.id.0,
        unix_s,
        name: "raw".to_owned(),
        csr,
        signature,
    }
}

/// Sends a join request and returns the coordinator's response.
async fn send_join_request(connection: &Connection, request: Enrol) -> Result<Enrolled, String> {
    match send_request(connection, &Message::Enrol(request)).await {
        Ok(Message::Enrolled(enrolled)) => Ok(enrolled),
        Ok(other) => Err(format!("{other:?}")),
        Err(error) => Err(error.to_string()),
    }
}

pub async fn try_join(handle: &Handle, token: &Token) -> Result<Credential, NodeError> {
    enrol(
        &coordinator_address(handle),
        token,
        &NodeKey::generate().expect("the key is generated"),
        "raw",
    )
    .await
}

#[track_caller]
pub fn assert_refused<T: std::fmt::Debug>(outcome: Result<T, NodeError>, hint: &str) {
    match outcome {
        Err(NodeError::Transport(TransportError::Refused {
            reason,
            retry: false,
        })) => assert!(reason.contains(hint), "{reason}"),
        other => panic!("{hint}: {other:?}"),
    }
}

/// Models a host name that resolves to several addresses, one of which does not respond.
#[tokio::test(flavor = "multi_thread")]
async fn a_host_is_reached_by_whichever_of_its_addresses_answers() {
    let handle = start(toy(), None).await;
    let silent_address = std::net::UdpSocket::bind("127.0.0.1:0")
        .expect("binds")
        .local_addr()
        .expect("has one");
    // The pin is the fingerprint by which peers authenticate the coordinator.
    let pin = coordinator_address(&handle).fingerprint;
    for addresses in [
        vec![silent_address, handle.local_address()],
        vec![handle.local_address(), silent_address],
        vec![handle.local_address()],
    ] {
        let (_endpoint, connection) = connect_any(&addresses, pin, None, &[ALPN_JOIN])
            .await
            .expect("one answers");
        assert_eq!(connection.remote_address(), handle.local_address());
    }
    let without_addresses = connect_any(&[], pin, None, &[ALPN_JOIN]).await;
    assert!(matches!(without_addresses, Err(TransportError::Lost(_))));
    handle.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_admits_no_more_nodes_than_its_use_count() {
    let handle = start(toy(), None).await;
    let single_use_token = token(&handle);
    let key = NodeKey::generate().expect("the key is generated");
    let first = enrol(
        &coordinator_address(&handle),
        &single_use_token,
        &key,
        "raw",
    )
    .await
    .expect("admitted");
    assert_eq!(first.id(), key.id());
    // Joining again with the same key, as after a lost response, does not consume a use. A second
    // machine exceeds the limit.
    let again = enrol(
        &coordinator_address(&handle),
        &single_use_token,
        &key,
        "raw",
    )
    .await
    .expect("answered again");
    assert_eq!(again.id(), first.id());
    assert_refused(try_join(&handle, &single_use_token).await, "used 1 times");
    // Concurrent joins cannot exceed the token's use count.
    let four_use_token = handle.invite(TIMEOUT, 4).expect("created");
    let mut joiners = tokio::task::JoinSet::new();
    for _ in 0..12 {
        let four_use_token = four_use_token.clone();
        let address = coordinator_address(&handle);
        joiners.spawn(async move {
            enrol(
                &address,
                &four_use_token,
                &NodeKey::generate().expect("the key is generated"),
                "raw",
            )
            .await
        });
    }
    let admitted = joiners
        .join_all()
        .await
        .into_iter()
        .filter(Result::is_ok)
        .count();
    assert_eq!(admitted, 4);
    handle.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn expired_revoked_unknown_and_foreign_tokens_are_refused_by_name() {
    let handle = start(toy(), None).await;
    let other = start(toy(), None).await;
    let short_lived_token = handle.invite(Duration::from_secs(1), 1).expect("created");
    let revoked = token(&handle);
    handle.admissions().revoke_token(revoked.id).expect("known");
    assert_refused(try_join(&handle, &revoked).await, "revoked");
    // A token issued by another cluster, but carrying this cluster's pin.
    let mut forged = token(&other);
    forged.pin = handle.admissions().pin();
    assert_refused(try_join(&handle, &forged).await, "for cluster");
    forged.cluster = handle.admissions().cluster();
    assert_refused(try_join(&handle, &forged).await, "not known here");
    forged.id = token(&handle).id;
    assert_refused(
        try_join(&handle, &forged).await,
        "does not fit this connection",
    );
    tokio::time::sleep(Duration::from_millis(1500)).await;
    assert_refused(try_join(&handle, &short_lived_token).await, "expired");
    handle.shutdown().await;
    other.shutdown().await;
}

/// A man in the middle with its own certificate authority learns nothing that would let it join.
#[tokio::test(flavor = "multi_thread")]
async fn a_man_in_the_middle_is_detected_before_the_join_request_is_sent() {
    let handle = start(toy(), None).await;
    let impostor = start(toy(), None).await;
    let mut redirected_token = token(&handle);
    redirected_token.addresses = impostor.addresses().to_vec();
    let addresses = redirected_token.coordinator_addresses().expect("addresses");
    let error = enrol(
        &addresses[0],
        &redirected_token,
        &NodeKey::generate().expect("the key is generated"),
        "raw",
    )
    .await
    .expect_err("another authority");
    assert!(
        matches!(error, NodeError::Transport(TransportError::WrongKey { .. })),
        "{error}"
    );
    try_join(&handle, &token(&handle))
        .await
        .expect("the real one");
    handle.shutdown().await;
    impostor.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_join_signature_is_bound_to_its_connection_and_request() {
    let handle = start(toy(), None).await;
    let token = token(&handle);
    let key = NodeKey::generate().expect("the key is generated");
    let thief = NodeKey::generate().expect("the key is generated");
    let (_a, first) = connect_to_join(&handle).await;
    let (_b, second) = connect_to_join(&handle).await;
    let replayed = join_request(&first, &token, &key, unix_now());
    let hint = "does not fit this connection";
    assert!(
        send_join_request(&second, replayed.clone())
            .await
            .expect_err("replayed")
            .contains(hint)
    );
    let changes: [&dyn Fn(&mut Enrol); 4] = [
        &|request| request.csr = thief.signing_request().expect("created"),
        &|request| request.name = "other".to_owned(),
        &|request| request.unix_s += 1,
        &|request| request.signature[7] ^= 1,
    ];
    for change in changes {
        let (_endpoint, connection) = connect_to_join(&handle).await;
        let mut altered_request = join_request(&connection, &token, &key, unix_now());
        change(&mut altered_request);
        assert!(
            send_join_request(&connection, altered_request)
                .await
                .expect_err("swapped")
                .contains(hint)
        );
    }
    // A certificate request with an invalid self-signature, correctly signed with the token.
    let (_endpoint, connection) = connect_to_join(&handle).await;
    let mut csr = key.signing_request().expect("created");
    let last_index = csr.len() - 1;
    csr[last_index] ^= 1;
    let statement =
        JoinStatement::for_token(&connection, &csr, &token, unix_now(), "raw").expect("keys");
    let signature = statement.sign(&token).expect("signs");
    let invalid_csr_request = Enrol {
        csr,
        signature,
        ..join_request(&connection, &token, &key, unix_now())
    };
    assert!(
        send_join_request(&connection, invalid_csr_request)
            .await
            .is_err()
    );
    assert_eq!(
        send_join_request(&first, replayed)
            .await
            .expect("valid on the original connection")
            .node,
        key.id().0,
        "the failed attempts must not consume a use"
    );
    handle.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_clock_skew_of_an_hour_is_reported() {
    let handle = start(toy(), None).await;
    let token = token(&handle);
    let key = NodeKey::generate().expect("the key is generated");
    for (unix_s, hint) in [
        (unix_now() - 3600, "behind the coordinator's"),
        (unix_now() + 3600, "ahead of the coordinator's"),
    ] {
        let (_endpoint, connection) = connect_to_join(&handle).await;
        let error = send_join_request(&connection, join_request(&connection, &token, &key, unix_s))
            .await
            .expect_err("the clock skew is too large");
        assert!(error.contains(hint) && error.contains("NTP"), "{error}");
    }
    let (_endpoint, connection) = connect_to_join(&handle).await;
    send_join_request(
        &connection,
        join_request(&connection, &token, &key, unix_now() - 60),
    )
    .await
    .expect("a skew of one minute is tolerated");
    let probe_response = probe(&coordinator_address(&handle)).await.expect("answers");
    assert!(
        probe_response.unix_s.abs_diff(unix_now()) < 30
            && probe_response.cluster == handle.admissions().cluster().0
    );
    handle.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_malformed_join_request_closes_only_its_connection() {
    let handle = start(toy(), None).await;
    let mut oversize = Message::Probe(Probe { unix_s: 1 })
        .encode()
        .expect("encodes");
    // Bytes 8 to 11 of a frame's header hold the payload's length.
    oversize[8..12].copy_from_slice(&(MAX_ENROL_BYTES + 1).to_le_bytes());
    let unexpected = Message::NodesAfter(NodesAfter { node: [0; 32] })
        .encode()
        .expect("encodes");
    let mut cases = vec![
        b"GET / HTTP/1.1\r\n\r\n".to_vec(),
        oversize,
        unexpected,
        Vec::new(),
        vec![0; 16],
    ];
    let mut rng_state = 0x1234_5678_9abc_def0_u64;
    for length in 0..24 {
        rng_state = rng_state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        cases.push(rng_state.to_le_bytes().repeat(length));
    }
    for bytes in cases {
        let (_endpoint, connection) = connect_to_join(&handle).await;
        let (mut send, _recv) = connection.open_bi().await.expect("opens");
        let _ = send.write_all(&bytes).await;
        let _ = send.finish();
        tokio::time::timeout(TIMEOUT, connection.closed())
            .await
            .expect("closed by the coordinator");
    }
    try_join(&handle, &token(&handle))
        .await
        .expect("joining still works");
    handle.shutdown().await;
}

/// A thousand peers connect from several addresses and send nothing, while an honest node joins.
#[tokio::test(flavor = "multi_thread")]
async fn a_thousand_half_open_joins_block_nobody() {
    let handle = start(toy(), None).await;
    let token = token(&handle);
    let mut flood = tokio::task::JoinSet::new();
    for source in 2..12_u8 {
        let endpoint = Endpoint::client(([127, 0, 0, source], 0).into()).expect("binds");
        for n in 0..100_u64 {
            let endpoint = endpoint.clone();
            let address = coordinator_address(&handle);
            flood.spawn(async move {
                // Stagger the connections, so that the flood arrives in waves.
                tokio::time::sleep(Duration::from_millis(10 * n)).await;
                let silent = connect_over(&endpoint, &address, &[ALPN_JOIN]).await;
                tokio::time::sleep(Duration::from_secs(8)).await;
                silent.is_ok()
            });
        }
    }
    tokio::time::sleep(Duration::from_secs(2)).await;
    let honest = tokio::time::timeout(Duration::from_secs(5), try_join(&handle, &token))
        .await
        .expect("in time");
    honest.expect("admitted");
    flood.shutdown().await;
    handle.shutdown().await;
}

#[test]
fn a_damaged_or_foreign_authority_is_refused() {
    let authority = Authority::generate().expect("the key is generated");
    let bytes = authority.to_bytes().expect("writes");
    assert_eq!(
        Authority::from_bytes(&bytes).expect("reads").pin(),
        authority.pin()
    );
    let mut refusal_count = 0;
    for offset in (0..bytes.len()).step_by(11) {
        let mut damaged = bytes.to_vec();
        damaged[offset] ^= 4;
        if let Err(error) = Authority::from_bytes(&damaged) {
            let text = error.to_string();
            assert!(
                text.contains("backup") || text.contains("release"),
                "{text}"
            );
            refusal_count += 1;
        }
        assert!(Authority::from_bytes(&bytes[..offset]).is_err());
    }
    assert!(refusal_count > 10);
}
