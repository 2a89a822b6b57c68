//! Starts the proxy, and is a client that notices whether a body was complete.

use crate::server::MODEL_ID;
use obelysk_test_support::http::MockServer;
use serde_json::{Value, json};
use std::fs::File;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use tempfile::TempDir;

pub const KEY: &str = "secret-key";
pub const CHAT: &str = "/v1/chat/completions";
pub const JSON_HEADERS: &str = "host: localhost\r\ncontent-type: application/json\r\n";

/// Returns the request that the recorded stream answers.
pub fn chat(stream: bool) -> Value {
    json!({
        "model": "any", "stream": stream, "messages": [{ "role": "user", "content": "Hi" }],
        "tools": [{ "type": "function", "function": { "name": "pay" } }],
    })
}

/// Returns a request whose text streams before its proof. No recorded stream answers it.
pub fn chat_without_tools() -> Value {
    json!({ "model": "any", "stream": true, "messages": [{ "role": "user", "content": "Hi" }] })
}

/// Returns the request of [`chat`] with its route, in each API.
pub fn in_all_apis(stream: bool) -> [(&'static str, Value); 3] {
    let responses = json!({
        "model": "any", "stream": stream, "input": "Hi",
        "tools": [{ "type": "function", "name": "pay" }],
    });
    let mut messages = chat(stream);
    messages["max_tokens"] = json!(32_000);
    messages["tools"] = json!([{ "name": "pay", "input_schema": { "type": "object" } }]);
    [
        (CHAT, chat(stream)),
        ("/v1/responses", responses),
        ("/v1/messages", messages),
    ]
}

pub fn command(server: &MockServer, state: &Path) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_obelysk-proxy"));
    command.arg(server.url()).arg("--state").arg(state);
    command.env("OBELYSK_API_KEY", KEY);
    command
}

pub struct Proxy {
    process: Child,
    address: String,
    folder: TempDir,
}

impl Proxy {
    pub fn start(server: &MockServer, options: &str) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let (process, address) = Self::spawn(server, folder.path(), options);
        Self {
            process,
            address,
            folder,
        }
    }

    fn spawn(server: &MockServer, folder: &Path, options: &str) -> (Child, String) {
        let mut process = command(server, &folder.join("state"))
            .args(["--json", "--model", MODEL_ID])
            .args((!options.contains("--listen")).then_some("--listen=127.0.0.1:0"))
            .args(options.split_whitespace())
            .current_dir(folder)
            .stdout(Stdio::piped())
            .stderr(File::create(folder.join("log")).unwrap())
            .spawn()
            .unwrap();
        let mut lines = BufReader::new(process.stdout.take().unwrap()).lines();
        let line = lines.next().expect("the proxy starts").unwrap();
        let summary: Value = line.parse().unwrap();
        let address = summary["address"].as_str().unwrap();
        let address = address
            .trim_start_matches("http://")
            .trim_end_matches("/v1");
        (process, address.replace("0.0.0.0", "127.0.0.1"))
    }

    pub fn restart(&mut self, server: &MockServer, options: &str) {
        self.stop();
        (self.process, self.address) = Self::spawn(server, self.folder.path(), options);
    }

    pub fn stop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }

    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    pub fn log(&self) -> String {
        std::fs::read_to_string(self.folder().join("log")).unwrap()
    }

    /// Sends a request whose first line begins with `start`.
    pub fn open(&self, start: &str, headers: &str, body: &str) -> Connection {
        let mut stream = TcpStream::connect(&self.address).unwrap();
        stream
            .set_read_timeout(Some(Duration::from_secs(120)))
            .unwrap();
        let length = body.len();
        let head = format!("{start} HTTP/1.1\r\n{headers}content-length: {length}\r\n");
        let request = format!("{head}connection: close\r\n\r\n{body}");
        stream.write_all(request.as_bytes()).unwrap();
        Connection {
            stream,
            received: Vec::new(),
        }
    }

    pub fn begin(&self, path: &str, body: &impl ToString) -> Connection {
        self.open(&format!("POST {path}"), JSON_HEADERS, &body.to_string())
    }

    pub fn get(&self, path: &str) -> Reply {
        self.open(&format!("GET {path}"), JSON_HEADERS, "").finish()
    }

    pub fn post(&self, path: &str, body: &impl ToString) -> Reply {
        self.begin(path, body).finish()
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.stop();
    }
}

pub struct Connection {
    stream: TcpStream,
    received: Vec<u8>,
}

impl Connection {
    /// Reads until a text has arrived `count` times, and returns all that has.
    pub fn read_until(&mut self, text: &str, count: usize) -> String {
        loop {
            let received = String::from_utf8_lossy(&self.received);
            if received.matches(text).count() >= count {
                return received.into_owned();
            }
            let mut block = [0; 4096];
            let length = self.stream.read(&mut block).unwrap();
            assert!(length > 0, "no {text:?} in {received}");
            self.received.extend(&block[..length]);
        }
    }

    pub fn finish(mut self) -> Reply {
        self.stream.read_to_end(&mut self.received).unwrap();
        let received = String::from_utf8(self.received).unwrap();
        let (head, mut rest) = received.split_once("\r\n\r\n").unwrap();
        let mut reply = Reply {
            status: head[9..12].parse().unwrap(),
            head: head.to_owned(),
            body: String::new(),
            is_complete: !head.contains("transfer-encoding: chunked"),
        };
        if reply.is_complete {
            rest.clone_into(&mut reply.body);
        }
        while !reply.is_complete
            && let Some((length, after)) = rest.split_once("\r\n")
        {
            let length = usize::from_str_radix(length, 16).unwrap();
            reply.body += &after[..length];
            reply.is_complete = length == 0;
            rest = &after[length + 2..];
        }
        reply
    }
}

#[derive(Debug)]
pub struct Reply {
    pub status: u16,
    pub head: String,
    pub body: String,
    /// Whether the body has its end, and was not cut off.
    pub is_complete: bool,
}

impl Reply {
    pub fn json(&self) -> Value {
        self.body.parse().unwrap_or_else(|_| panic!("{self:?}"))
    }

    pub fn events(&self) -> Vec<Value> {
        let data = self
            .body
            .lines()
            .filter_map(|line| line.strip_prefix("data: "));
        data.filter_map(|data| data.parse().ok()).collect()
    }

    /// Joins one text of a chat stream.
    pub fn streamed(&self, field: &str) -> String {
        let events = self.events();
        let pieces = events.iter().map(|it| &it["choices"][0]["delta"][field]);
        pieces.filter_map(Value::as_str).collect()
    }

    #[track_caller]
    pub fn assert_error(&self, status: u16, code: &str, may_retry: bool) {
        assert_eq!(self.status, status, "{self:?}");
        assert_eq!(self.json()["error"]["code"], code, "{self:?}");
        let header = format!("x-should-retry: {may_retry}");
        assert!(self.head.contains(&header), "{self:?}");
    }

    #[track_caller]
    pub fn assert_verified(&self) {
        let is_verified = self.is_complete && self.body.contains(r#""verified":true"#);
        assert!(is_verified, "{self:?}");
    }
}
