//! The serving process of `transfer`. Like a coordinator, it serves blob downloads and
//! accepts uploads. It also serves plain TCP copies.

use super::{ServerAddresses, TransferArgs, payload, wait_for_parent_exit};
use anyhow::{Result, anyhow};
use obelysk_coordinator::Admissions;
use obelysk_net::identity::unix_now;
use obelysk_net::transport::quinn::{Connection, RecvStream, SendStream};
use obelysk_net::transport::rustls::sign::SingleCertAndKey;
use obelysk_net::transport::{
    Accepted, Fingerprint, Listener, MemorySource, PartialBlobs, ServerTls, Transport,
    answer_fetch, answer_offer, raise_limits_for_member, read_message, write_message,
};
use obelysk_wire::{BlobRef, BlobStored, Message};
use std::io::Write as _;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

/// Idle timeout, the same as for nodes and coordinators.
const IDLE_MS: u32 = 30_000;
/// First byte of a TCP copy in which the client downloads.
pub(super) const GET: u8 = 1;
/// First byte of a TCP copy in which the client uploads.
pub(super) const PUT: u8 = 2;

/// Serves until the parent process exits.
pub(super) async fn serve(args: &TransferArgs) -> Result<()> {
    let bytes = Arc::new(payload(args.mib));
    let source = MemorySource {
        blob: BlobRef::of(&bytes),
        bytes,
    };
    let host: SocketAddr = format!("{}:0", args.host).parse()?;
    let admissions = Admissions::in_memory()?;
    let authority = admissions.authority();
    let (certificate, key) = authority.certify_server(unix_now())?;
    let certified = ServerTls::certified(vec![certificate, authority.certificate().clone()], &key)?;
    let tls = ServerTls {
        certificates: Arc::new(SingleCertAndKey::from(certified)),
        authority: authority.certificate().clone(),
    };
    let endpoint = Listener::bind(host, &tls, IDLE_MS, Transport::process_default()).await?;
    let tcp_listener = TcpListener::bind(host).await?;
    let pin = Fingerprint::of_certificate(authority.certificate())?;
    let addresses = ServerAddresses {
        address: format!("{}#{pin}", endpoint.local_addr()),
        tcp: tcp_listener.local_addr()?,
    };
    writeln!(std::io::stdout(), "{}", serde_json::to_string(&addresses)?)?;
    let tcp_payload = source.bytes.clone();
    let blob_loop = async {
        while let Some(accepted) = endpoint.accept().await {
            tokio::spawn(handle_connection(accepted, source.clone()));
        }
    };
    let tcp_loop = async {
        while let Ok((stream, _)) = tcp_listener.accept().await {
            tokio::spawn(handle_tcp_copy(stream, tcp_payload.clone()));
        }
    };
    tokio::select! {
        () = blob_loop => Err(anyhow!("the endpoint ended")),
        () = tcp_loop => Err(anyhow!("the listener ended")),
        () = wait_for_parent_exit() => Ok(()),
    }
}

async fn handle_connection(accepted: Accepted, source: MemorySource) -> Result<()> {
    let connection: Connection = accepted.incoming.accept()?.await?;
    let _windows = raise_limits_for_member(&connection);
    let partial_blobs = Arc::new(PartialBlobs::in_memory());
    while let Ok((send, recv)) = connection.accept_bi().await {
        let source = source.clone();
        let partial_blobs = partial_blobs.clone();
        tokio::spawn(async move { handle_transfer(send, recv, &source, &partial_blobs).await });
    }
    Ok(())
}

async fn handle_transfer(
    mut send: SendStream,
    mut recv: RecvStream,
    source: &MemorySource,
    partial_blobs: &Arc<PartialBlobs>,
) -> Result<()> {
    match read_message(&mut recv).await? {
        Some(Message::BlobFetch(fetch)) => answer_fetch(&mut send, source, &fetch).await?,
        Some(Message::BlobOffer(offer)) => {
            drop(answer_offer(&mut send, &mut recv, partial_blobs, offer.blob, |_| Ok(())).await?);
            write_message(
                &mut send,
                &Message::BlobStored(BlobStored { blob: offer.blob }),
            )
            .await?;
        }
        _ => {
            return Err(anyhow!(
                "the benchmark's peer sent a message that is neither a blob fetch nor a blob offer",
            ));
        }
    }
    let _ = send.finish();
    Ok(())
}

async fn handle_tcp_copy(mut stream: TcpStream, bytes: Arc<Vec<u8>>) -> std::io::Result<()> {
    match stream.read_u8().await? {
        PUT => {
            receive(&mut stream, bytes.len()).await?;
            stream.write_u8(PUT).await
        }
        _ => stream.write_all(&bytes).await,
    }
}

/// Reads `length` bytes into memory.
pub(super) async fn receive(stream: &mut TcpStream, length: usize) -> std::io::Result<Vec<u8>> {
    let mut bytes = Vec::with_capacity(length);
    while bytes.len() < length {
        if stream.read_buf(&mut bytes).await? == 0 {
            return Err(std::io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(bytes)
}
