//! Provides a JSON-RPC proxy that sits in front of a Starknet node or a relayer, records all
//! requests and injects faults. It serves one request per connection.

use serde_json::{Value, json};
use std::sync::{Arc, Mutex};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;

/// A fault to inject into a request.
#[derive(Clone, Copy)]
pub enum Fault {
    /// Delays the request until it is released.
    Hold,
    /// Delays the request until it is released, then rejects it without forwarding it.
    Refuse,
    /// Forwards the request, but never sends the response to the client.
    DropResponse,
    /// Modifies the response to this request and to all later requests of the same method.
    Edit(fn(&mut Value)),
    /// Modifies only the response to this request.
    EditOnce(fn(&mut Value)),
}

#[derive(Default)]
struct State {
    /// The method to intercept, the number of its requests to let through first, and the fault to
    /// inject.
    fault: Option<(&'static str, usize, Fault)>,
    requests: Vec<Value>,
}

/// A recording, fault-injecting proxy. It stops when the test's runtime shuts down.
#[derive(Clone)]
pub struct FaultProxy {
    state: Arc<Mutex<State>>,
    intercepted: Arc<Notify>,
    released: Arc<Notify>,
    pub url: String,
}

fn host(url: &str) -> String {
    url.trim_start_matches("http://")
        .trim_end_matches("/rpc")
        .to_owned()
}

/// Sends raw bytes to a test server and returns its complete response.
pub async fn send_raw(url: &str, request: &[u8]) -> String {
    let mut server = TcpStream::connect(host(url)).await.expect("listens");
    // The server may respond and close the connection before it has read the whole request.
    let _ = server.write_all(request).await;
    let mut response = Vec::new();
    let _ = server.read_to_end(&mut response).await;
    String::from_utf8_lossy(&response).into_owned()
}

/// Posts JSON to a test server and returns its JSON response.
pub async fn post(url: &str, body: &Value) -> Value {
    let body = body.to_string();
    let head = "POST /rpc HTTP/1.0\r\ncontent-type: application/json";
    let response = send_raw(
        url,
        format!("{head}\r\ncontent-length: {}\r\n\r\n{body}", body.len()).as_bytes(),
    )
    .await;
    serde_json::from_str(response.split_once("\r\n\r\n").expect("a head").1).expect("JSON")
}

impl FaultProxy {
    pub async fn new(target: &str) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("binds");
        let url = format!("http://{}", listener.local_addr().expect("bound"));
        let proxy = Self {
            state: Arc::default(),
            intercepted: Arc::default(),
            released: Arc::default(),
            url,
        };
        let shared = proxy.clone();
        let target = target.to_owned();
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(shared.clone().serve(client, target.clone()));
            }
        });
        proxy
    }

    /// Injects a fault into a request of `method`, after letting `skip` such requests through.
    pub fn inject(&self, method: &'static str, skip: usize, fault: Fault) {
        self.state.lock().expect("lock").fault = Some((method, skip, fault));
    }

    /// Returns whether the injected fault has been triggered and is no longer active.
    pub fn has_triggered(&self) -> bool {
        self.state.lock().expect("lock").fault.is_none()
    }

    /// Runs a command until its request is intercepted, then drops the command to simulate a crash.
    pub async fn crash<T: std::fmt::Debug>(&self, command: impl Future<Output = T>) {
        tokio::select! {
            () = self.wait_for_intercept() => {}
            result = command => panic!("the command finished before the simulated crash: {result:?}"),
        }
    }

    /// Runs a command to completion, and runs `action` while the command's request is being held.
    pub async fn while_held<T>(
        &self,
        command: impl Future<Output = T>,
        action: impl Future<Output = ()>,
    ) -> T {
        let run_action = async {
            self.wait_for_intercept().await;
            action.await;
            self.release();
            std::future::pending().await
        };
        tokio::select! {
            result = command => result,
            never = run_action => never,
        }
    }

    pub async fn wait_for_intercept(&self) {
        self.intercepted.notified().await;
    }

    pub fn release(&self) {
        self.released.notify_one();
    }

    /// Returns the parameters of all recorded requests whose method name contains `method`.
    pub fn requests(&self, method: &str) -> Vec<Value> {
        let state = self.state.lock().expect("lock");
        state
            .requests
            .iter()
            .filter(|request| {
                request["method"]
                    .as_str()
                    .is_some_and(|name| name.contains(method))
            })
            .map(|request| request["params"].clone())
            .collect()
    }

    /// Records a request and returns the fault to apply to it, if any.
    fn record_request(&self, request: &Value) -> Option<Fault> {
        let mut state = self.state.lock().expect("lock");
        state.requests.push(request.clone());
        let (method, skip, fault) = state
            .fault
            .filter(|(method, ..)| request["method"] == *method)?;
        let persists = matches!(fault, Fault::Edit(_)).then_some(0);
        state.fault = skip
            .checked_sub(1)
            .or(persists)
            .map(|remaining| (method, remaining, fault));
        (skip == 0).then_some(fault)
    }

    async fn serve(self, mut client: TcpStream, target: String) -> Option<()> {
        let mut bytes = Vec::new();
        let request: Value = loop {
            client
                .read_buf(&mut bytes)
                .await
                .ok()
                .filter(|read| *read > 0)?;
            if let Some(Ok(request)) = std::str::from_utf8(&bytes)
                .ok()?
                .split_once("\r\n\r\n")
                .map(|(_, body)| serde_json::from_str(body))
            {
                break request;
            }
        };
        let fault = self.record_request(&request);
        if let Some(Fault::Hold | Fault::Refuse) = fault {
            self.intercepted.notify_one();
            self.released.notified().await;
        }
        let mut response = match fault {
            Some(Fault::Refuse) => {
                json!({ "jsonrpc": "2.0", "id": request["id"], "error": { "code": 55, "message": "not today" } })
            }
            _ => post(&target, &request).await,
        };
        match fault {
            Some(Fault::Edit(edit) | Fault::EditOnce(edit)) => edit(&mut response),
            Some(Fault::DropResponse) => {
                self.intercepted.notify_one();
                return client.read_u8().await.ok().map(drop);
            }
            _ => {}
        }
        let body = response.to_string();
        client
            .write_all(
                format!(
                    "HTTP/1.1 200 OK\r\ncontent-length: {}\r\nconnection: close\r\n\r\n{body}",
                    body.len()
                )
                .as_bytes(),
            )
            .await
            .ok()
    }
}
