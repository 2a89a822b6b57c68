//! A fault-injecting HTTP proxy between the client and the local Starknet node. It handles one
//! request per connection. A "send" is a request that submits a transaction.

use std::sync::{Arc, Mutex};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;

/// A fault to inject into requests that send a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    None,
    /// The node receives the request, but the client gets no response.
    LoseResponse,
    /// The request never reaches the node.
    LoseRequest,
    /// The node receives the request, and the client is left waiting.
    HangAfter,
    /// The request never reaches the node, and the client is left waiting.
    HangBefore,
    /// No further request is answered, including reads.
    Unreachable,
    /// The node receives the transaction, but the response reports its hash as `0x1`.
    WrongHash,
    /// The node receives the transaction, but every status request reports it as unknown.
    StatusUnknown,
    /// Sends succeed, but the first request for each block's transactions is answered as if the
    /// node did not have the block yet.
    Lagging,
}

type Interceptor = Box<dyn FnMut(&str) -> Option<&'static str> + Send>;

struct State {
    interceptor: Interceptor,
    fault: Fault,
    /// Number of sends that still pass before the fault applies.
    sends_before_fault: usize,
    /// Bodies of all sends.
    sends: Vec<String>,
    /// Requests for blocks that were answered as missing.
    missed_block_requests: Vec<String>,
}

/// A running proxy. It stops with the runtime of its test.
#[derive(Clone)]
pub struct Proxy {
    state: Arc<Mutex<State>>,
    hang_signal: Arc<Notify>,
    pub url: String,
}

impl Proxy {
    /// Starts a proxy in front of the node at `target`, a URL like `http://127.0.0.1:1/rpc`.
    pub async fn new(target: &str) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("binds");
        let url = format!("http://{}/rpc", listener.local_addr().expect("bound"));
        let state = Arc::new(Mutex::new(State {
            interceptor: Box::new(|_| None),
            fault: Fault::None,
            sends_before_fault: 0,
            sends: Vec::new(),
            missed_block_requests: Vec::new(),
        }));
        let proxy = Self {
            state,
            hang_signal: Arc::new(Notify::new()),
            url,
        };
        let host = target
            .trim_start_matches("http://")
            .trim_end_matches("/rpc")
            .to_owned();
        let server = proxy.clone();
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                let server = server.clone();
                let host = host.clone();
                // Connection errors are the faults under test, so they are ignored.
                tokio::spawn(async move { server.serve(client, &host).await.ok() });
            }
        });
        proxy
    }

    /// Lets the next `sends_before_fault` sends through, and then applies `fault`.
    pub fn set_fault(&self, fault: Fault, sends_before_fault: usize) {
        let mut state = self.state.lock().expect("lock");
        state.fault = fault;
        state.sends_before_fault = sends_before_fault;
    }

    /// Installs an interceptor. If it returns an HTTP status (and headers) for a request body, the
    /// proxy responds with an HTML page instead of forwarding the request.
    pub fn intercept(
        &self,
        interceptor: impl FnMut(&str) -> Option<&'static str> + Send + 'static,
    ) {
        self.state.lock().expect("lock").interceptor = Box::new(interceptor);
    }

    /// Waits until a client has been left hanging.
    pub async fn wait_for_hang(&self) {
        self.hang_signal.notified().await;
    }

    /// Returns the bodies of all requests that sent a transaction.
    pub fn sends(&self) -> Vec<String> {
        self.state.lock().expect("lock").sends.clone()
    }

    /// Returns the fault to apply to this request, and records the request if it is a send.
    fn fault_for_request(&self, body: &str) -> Fault {
        let mut state = self.state.lock().expect("lock");
        let is_send = body.contains("\"starknet_addInvokeTransaction\"");
        if is_send {
            state.sends.push(body.to_owned());
        }
        if state.sends_before_fault > 0 {
            state.sends_before_fault -= usize::from(is_send);
            return Fault::None;
        }
        if state.fault == Fault::Lagging {
            let is_block_missing = body.contains("\"starknet_getBlockWithTxs\"")
                && !state
                    .missed_block_requests
                    .iter()
                    .any(|earlier| earlier == body);
            state
                .missed_block_requests
                .extend(is_block_missing.then(|| body.to_owned()));
            return if is_block_missing {
                Fault::Lagging
            } else {
                Fault::None
            };
        }
        let is_status_hidden = state.fault == Fault::StatusUnknown
            && body.contains("\"starknet_getTransactionStatus\"");
        if is_send && state.fault != Fault::StatusUnknown
            || is_status_hidden
            || state.fault == Fault::Unreachable
        {
            state.fault
        } else {
            Fault::None
        }
    }

    async fn serve(&self, mut client: TcpStream, host: &str) -> std::io::Result<()> {
        let request = read_request(&mut client).await?;
        let body = request.split_once("\r\n\r\n").map_or("", |(_, body)| body);
        let status = (self.state.lock().expect("lock").interceptor)(body);
        if let Some(status) = status {
            let page = format!(
                "HTTP/1.1 {status}\r\ncontent-length: 6\r\nconnection: close\r\n\r\n<html>"
            );
            return client.write_all(page.as_bytes()).await;
        }
        let fault = self.fault_for_request(body);
        if matches!(fault, Fault::LoseRequest | Fault::Unreachable) {
            return Ok(());
        }
        if fault != Fault::HangBefore {
            let mut node = TcpStream::connect(host).await?;
            let (head, body) = request.split_once("\r\n\r\n").unwrap_or((&request, ""));
            node.write_all(format!("{head}\r\nconnection: close\r\n\r\n{body}").as_bytes())
                .await?;
            let mut response = Vec::new();
            node.read_to_end(&mut response).await?;
            match fault {
                Fault::None => return client.write_all(&response).await,
                Fault::WrongHash => {
                    return client
                        .write_all(
                            json_rpc_response(r#""result":{"transaction_hash":"0x1"}"#).as_bytes(),
                        )
                        .await;
                }
                Fault::StatusUnknown => {
                    return client
                        .write_all(
                            json_rpc_response(r#""error":{"code":29,"message":"unknown"}"#)
                                .as_bytes(),
                        )
                        .await;
                }
                Fault::Lagging => {
                    return client
                        .write_all(
                            json_rpc_response(r#""error":{"code":24,"message":"Block not found"}"#)
                                .as_bytes(),
                        )
                        .await;
                }
                _ => {}
            }
        }
        if matches!(fault, Fault::HangAfter | Fault::HangBefore) {
            self.hang_signal.notify_one();
            // Wait until the client disconnects.
            let _ = client.read(&mut [0; 1]).await;
        }
        Ok(())
    }
}

/// Builds an HTTP response whose JSON-RPC body has `member`, a `"result":…` or `"error":…` pair.
pub fn json_rpc_response(member: &str) -> String {
    let body = format!(r#"{{"jsonrpc":"2.0","id":1,{member}}}"#);
    format!(
        "HTTP/1.1 200 OK\r\ncontent-length: {}\r\nconnection: close\r\n\r\n{body}",
        body.len()
    )
}

pub async fn read_request(client: &mut TcpStream) -> std::io::Result<String> {
    let mut bytes = Vec::new();
    let mut buffer = vec![0; 64 << 10];
    loop {
        let n = client.read(&mut buffer).await?;
        bytes.extend_from_slice(&buffer[..n]);
        let text = String::from_utf8_lossy(&bytes);
        if let Some((head, body)) = text.split_once("\r\n\r\n") {
            let length = head.lines().find_map(|l| {
                l.to_ascii_lowercase()
                    .strip_prefix("content-length:")?
                    .trim()
                    .parse()
                    .ok()
            });
            if body.len() >= length.unwrap_or(0) {
                return Ok(text.into_owned());
            }
        }
        if n == 0 {
            return Err(std::io::ErrorKind::UnexpectedEof.into());
        }
    }
}
