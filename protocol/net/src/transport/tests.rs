//! Tests the listener and the dialer together on loopback, over UDP and TCP. Every port that is
//! dialled belongs to the test.

use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use obelysk_wire::ALPN;
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use rustls::sign::SingleCertAndKey;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::*;

const TEST_TIMEOUT: Duration = Duration::from_secs(60);

fn any_port() -> SocketAddr {
    ([127, 0, 0, 1], 0).into()
}

/// Creates the certificates of a new cluster, and returns them with its fingerprint.
fn cluster_certificates() -> (ServerTls, Fingerprint) {
    let authority_key = KeyPair::generate().expect("a key");
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params
        .distinguished_name
        .push(rcgen::DnType::CommonName, "authority");
    let authority = params
        .self_signed(&authority_key)
        .expect("signed")
        .der()
        .clone();
    let key = KeyPair::generate().expect("a key");
    let server = CertificateParams::new(vec![SERVER_NAME.to_owned()]).expect("a name");
    let server = server
        .signed_by(&key, &Issuer::new(params, authority_key))
        .expect("signed")
        .der()
        .clone();
    let certified = ServerTls::certified(vec![server, authority.clone()], &key.serialize_der())
        .expect("they match");
    let pin = Fingerprint::of_certificate(&authority).expect("a certificate");
    (
        ServerTls {
            certificates: Arc::new(SingleCertAndKey::from(certified)),
            authority,
        },
        pin,
    )
}

/// The server's side of a connection.
struct ServerConnection {
    connection: quinn::Connection,
    over_tcp: bool,
}

/// A listener that echoes every stream.
struct EchoServer {
    listener: Listener,
    pin: Fingerprint,
    connections: mpsc::Receiver<ServerConnection>,
    /// Holds the UDP port of a TCP-only listener, and never answers.
    _silent_udp_socket: Option<UdpSocket>,
}

impl EchoServer {
    async fn start(transport: Transport) -> Self {
        let (tls, pin) = cluster_certificates();
        let (listener, silent) = loop {
            let listener = Listener::bind(any_port(), &tls, IDLE_TIMEOUT_MS, transport)
                .await
                .expect("binds");
            let silent = (transport == Transport::Tcp)
                .then(|| UdpSocket::bind(listener.local_addr()))
                .transpose();
            if let Ok(silent) = silent {
                break (listener, silent);
            }
        };
        let (sender, connections) = mpsc::channel(16);
        let accepting = listener.clone();
        tokio::spawn(async move {
            while let Some(accepted) = accepting.accept().await {
                tokio::spawn(echo(accepted, sender.clone()));
            }
        });
        Self {
            listener,
            pin,
            connections,
            _silent_udp_socket: silent,
        }
    }

    fn dialer(&self) -> AddressDialer {
        AddressDialer::new(self.listener.local_addr(), self.pin, None, &[ALPN])
    }

    async fn next_connection(&mut self) -> ServerConnection {
        timeout(TEST_TIMEOUT, self.connections.recv())
            .await
            .expect("in time")
            .expect("a connection")
    }
}

async fn echo(Accepted { incoming, tcp }: Accepted, connections: mpsc::Sender<ServerConnection>) {
    let Ok(connection) = incoming.await else {
        return;
    };
    let _windows = raise_limits_for_member(&connection);
    tcp.iter().for_each(TcpPeer::mark_authenticated);
    let _ = connections
        .send(ServerConnection {
            connection: connection.clone(),
            over_tcp: tcp.is_some(),
        })
        .await;
    while let Ok((mut send, mut recv)) = connection.accept_bi().await {
        let _ = tokio::io::copy(&mut recv, &mut send).await;
        let _ = send.finish();
    }
}

async fn assert_echoes(connection: &quinn::Connection, length: usize) {
    let bytes: Vec<u8> = (0..length).map(|i| (i % 251) as u8).collect();
    let (mut send, mut recv) = connection.open_bi().await.expect("a stream");
    let write = async {
        send.write_all(&bytes).await.expect("written");
        send.finish().expect("finished");
    };
    let ((), echoed) = timeout(TEST_TIMEOUT, async {
        tokio::join!(write, recv.read_to_end(length))
    })
    .await
    .expect("in time");
    assert!(echoed.expect("read") == bytes);
}

/// Returns a UDP socket that never answers, and a TCP socket on the same port that refuses
/// connections until it starts listening.
fn dead_ports() -> (UdpSocket, TcpSocket, SocketAddr) {
    loop {
        let udp = UdpSocket::bind(any_port()).expect("binds");
        let address = udp.local_addr().expect("bound");
        let tcp = TcpSocket::new_v4().expect("a socket");
        if tcp.bind(address).is_ok() {
            return (udp, tcp, address);
        }
    }
}

async fn assert_closed_by_server(stream: &mut TcpStream) {
    // A reset is as good as an orderly end.
    let _ = timeout(TEST_TIMEOUT, stream.read_to_end(&mut Vec::new()))
        .await
        .expect("closed in time");
}

#[tokio::test]
async fn udp_is_used_where_it_works_and_tcp_can_be_forced() {
    let mut server = EchoServer::start(Transport::Auto).await;
    for (transport, over_tcp) in [
        (Transport::Tcp, true),
        (Transport::Auto, false),
        (Transport::Udp, false),
    ] {
        let (endpoint, connection) = server.dialer().connect(transport).await.expect("connects");
        let server_side = server.next_connection().await;
        assert_eq!(server_side.over_tcp, over_tcp, "{transport}");
        assert_eq!(
            server_side.connection.remote_address().port(),
            endpoint.local_addr().expect("bound").port()
        );
        assert_echoes(&connection, 1000).await;
    }
}

#[tokio::test]
async fn silent_udp_falls_back_to_tcp_which_loses_no_packet() {
    let mut server = EchoServer::start(Transport::Tcp).await;
    let (_endpoint, connection) = server
        .dialer()
        .connect(Transport::Auto)
        .await
        .expect("connects");
    assert!(server.next_connection().await.over_tcp);
    assert_echoes(&connection, 12 << 20).await;
    assert_eq!(connection.stats().path.lost_packets, 0);
    assert_eq!(
        dial::udp_head_start(server.pin),
        Duration::ZERO,
        "the next connection does not wait for UDP"
    );
    assert_ne!(
        dial::udp_head_start(cluster_certificates().1),
        Duration::ZERO,
        "a connection to another cluster still waits for UDP"
    );
}

#[tokio::test]
async fn a_machine_without_udp_sockets_uses_tcp_until_it_has_them() {
    let mut server = EchoServer::start(Transport::Auto).await;
    let mut dialer = server.dialer();
    dialer.bind_udp = |_| Err(TransportError::Setup("Operation not permitted".to_owned()));
    let _first = dialer.connect(Transport::Auto).await.expect("connects");
    assert!(server.next_connection().await.over_tcp);
    let _second = server
        .dialer()
        .connect(Transport::Auto)
        .await
        .expect("connects");
    assert!(!server.next_connection().await.over_tcp);
    assert_ne!(dial::udp_head_start(server.pin), Duration::ZERO);
}

#[tokio::test]
async fn tcp_checks_the_pin_and_the_version_like_udp() {
    let server = EchoServer::start(Transport::Tcp).await;
    let remote = server.listener.local_addr();
    let wrong_pin = AddressDialer::new(remote, cluster_certificates().1, None, &[ALPN])
        .connect(Transport::Auto)
        .await;
    assert!(
        matches!(wrong_pin, Err(TransportError::WrongKey { .. })),
        "{wrong_pin:?}"
    );
    let wrong_alpn = AddressDialer::new(remote, server.pin, None, &[b"obelysk/999"])
        .connect(Transport::Tcp)
        .await;
    assert!(
        matches!(wrong_alpn, Err(TransportError::NoCommonVersion)),
        "{wrong_alpn:?}"
    );
}

#[tokio::test]
async fn failure_of_both_transports_names_both_and_is_retryable() {
    let (_udp, _tcp, address) = dead_ports();
    let error = AddressDialer::new(address, cluster_certificates().1, None, &[ALPN])
        .connect(Transport::Auto)
        .await
        .expect_err("no server is listening");
    let text = error.to_string();
    assert!(
        text.contains("UDP (no answer within 5 s)") && text.contains("TCP (Connection refused"),
        "{text}"
    );
    assert!(!error.is_permanent());
}

#[tokio::test]
async fn another_program_or_framing_version_on_the_tcp_port_is_named() {
    let port = TcpListener::bind(any_port()).await.expect("binds");
    let dialer = AddressDialer::new(
        port.local_addr().expect("bound"),
        cluster_certificates().1,
        None,
        &[ALPN],
    );
    for (answer, hint) in [
        (b"HTTP/1.1", "another program"),
        (b"OBLKTCP\x02", "version 2"),
    ] {
        let serve = async {
            let (mut stream, _) = port.accept().await.expect("accepts");
            stream.write_all(answer).await.expect("written");
            stream
        };
        let (result, _stream) = tokio::join!(dialer.connect(Transport::Tcp), serve);
        let text = result.expect_err("no coordinator").to_string();
        assert!(text.contains(hint), "{text}");
    }
}

#[tokio::test]
async fn occupied_tcp_port_is_an_error_only_when_tcp_is_required() {
    let (udp, tcp, address) = dead_ports();
    let _taken = tcp.listen(1).expect("listens");
    drop(udp);
    let (tls, _) = cluster_certificates();
    let listener = Listener::bind(address, &tls, IDLE_TIMEOUT_MS, Transport::Auto)
        .await
        .expect("UDP suffices");
    assert_eq!(
        (listener.local_addr(), listener.tcp_addresses()),
        (address, Vec::new())
    );
    let text = listener
        .bind_fallback(address)
        .await
        .expect_err("taken")
        .to_string();
    assert!(text.contains(&format!("TCP {address}")), "{text}");
    assert!(
        Listener::bind(address, &tls, IDLE_TIMEOUT_MS, Transport::Tcp)
            .await
            .is_err()
    );
}

#[tokio::test]
async fn silent_and_malformed_streams_are_closed_without_affecting_other_peers() {
    let server = EchoServer::start(Transport::Tcp).await;
    let remote = server.listener.local_addr();
    let (_endpoint, member) = server
        .dialer()
        .connect(Transport::Tcp)
        .await
        .expect("connects");
    assert_echoes(&member, 1).await;
    let mut streams = Vec::new();
    // Open more streams than the per-address limit, so that both eviction and the timeout are
    // exercised.
    let inputs: [&[u8]; 4] = [
        b"",
        b"OBLKTCP\x01",
        b"OBLKTCP\x01\x00\x03abc",
        b"OBLKTCP\x01\x10\x00cut off",
    ];
    for input in inputs
        .repeat(40)
        .into_iter()
        .chain([&b"GET / HTTP/1.1\r\n"[..], b"OBLKTCP\x01\xff\xff"])
    {
        let mut stream = TcpStream::connect(remote).await.expect("connects");
        stream.write_all(input).await.expect("written");
        streams.push(stream);
    }
    let (_endpoint, newcomer) = server
        .dialer()
        .connect(Transport::Tcp)
        .await
        .expect("connects");
    for stream in &mut streams {
        assert_closed_by_server(stream).await;
    }
    assert_echoes(&member, 1000).await;
    assert_echoes(&newcomer, 1000).await;
}

#[tokio::test]
async fn closing_the_listener_tells_tcp_peers_why_and_frees_the_port() {
    let mut server = EchoServer::start(Transport::Tcp).await;
    let (_endpoint, connection) = server
        .dialer()
        .connect(Transport::Tcp)
        .await
        .expect("connects");
    server.next_connection().await;
    server.listener.close(CLOSE_DONE, b"coordinator stopped");
    let reason = connection_error(
        &timeout(TEST_TIMEOUT, connection.closed())
            .await
            .expect("in time"),
    );
    assert!(
        reason.to_string().contains("coordinator stopped"),
        "{reason}"
    );
    timeout(TEST_TIMEOUT, server.listener.wait_idle())
        .await
        .expect("in time");
    TcpListener::bind(server.listener.local_addr())
        .await
        .expect("free again");
}

#[tokio::test]
async fn a_broken_stream_ends_the_connection_on_both_sides_before_the_idle_timeout() {
    let mut server = EchoServer::start(Transport::Tcp).await;
    let remote = server.listener.local_addr();
    let proxy = TcpListener::bind(any_port()).await.expect("binds");
    let dialer = AddressDialer::new(
        proxy.local_addr().expect("bound"),
        server.pin,
        None,
        &[ALPN],
    );
    let forward = tokio::spawn(async move {
        let (mut client, _) = proxy.accept().await.expect("accepts");
        let mut upstream = TcpStream::connect(remote).await.expect("connects");
        tokio::io::copy_bidirectional(&mut client, &mut upstream).await
    });
    let (_endpoint, connection) = dialer.connect(Transport::Tcp).await.expect("connects");
    let server_side = server.next_connection().await;
    forward.abort();
    assert_eq!(connection.closed().await, ConnectionError::LocallyClosed);
    assert_eq!(
        server_side.connection.closed().await,
        ConnectionError::LocallyClosed
    );
}
