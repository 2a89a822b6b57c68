//! Runs commands and HTTP requests, and records the shape of their results as the lines of a
//! snapshot. A snapshot is a text file that lists one release's public interface, which later
//! releases must still support.

use crate::nodes::Running;
use crate::toy::{RunOutput, TestHome};
use obelysk_test_models::tiny::{self, Family, MIN_VOCAB, Options, Rope};
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::Path;
use std::time::{Duration, Instant};

/// Longer than any step takes on a loaded machine.
const TIMEOUT: Duration = Duration::from_secs(180);
/// Polls slow down during a long wait, because many of them start a process.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(10);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Whether these keys are null or a number depends on timing, so only their presence is recorded.
const PROGRESS_KEYS: [&str; 2] = ["percent", "left_s"];
/// Password for the wallets and encrypted files of these tests.
const PASSWORD: &str = "correct horse";

/// The public interface of the binary, as a set of lines with one fact each.
#[derive(Default)]
pub struct Surface(BTreeSet<String>);

impl Surface {
    pub fn add(&mut self, line: String) {
        self.0.insert(line);
    }

    /// Adds the path and type of everything in a JSON value.
    pub fn add_json(&mut self, path: &str, value: &Value) {
        let kind = match value {
            Value::Null => "null",
            Value::Bool(_) => "boolean",
            Value::Number(_) => "number",
            Value::String(_) => "string",
            Value::Array(items) => {
                items
                    .iter()
                    .for_each(|item| self.add_json(&format!("{path}[]"), item));
                "array"
            }
            Value::Object(entries) => {
                for (key, entry) in entries {
                    let entry = if PROGRESS_KEYS.contains(&key.as_str()) {
                        &Value::Null
                    } else {
                        entry
                    };
                    self.add_json(&format!("{path}.{key}"), entry);
                }
                "object"
            }
        };
        self.add(format!("{path} is {kind}"));
    }

    /// Adds the values at these JSON pointers, unless they are missing or null.
    pub fn add_values(&mut self, subject: &str, result: &Value, pointers: &[&str]) {
        for pointer in pointers {
            if let Some(value) = result.pointer(pointer).filter(|value| !value.is_null()) {
                self.add(format!("{subject}: {pointer} = {value}"));
            }
        }
    }

    /// Returns whether a snapshot's line is still true. A key that was null may have any type now.
    pub fn satisfies(&self, line: &str) -> bool {
        match line.strip_suffix(" is null") {
            Some(path) => {
                let start = format!("{path} is ");
                let next = self.0.range(start.clone()..).next();
                next.is_some_and(|current| current.starts_with(&start))
            }
            None => self.0.contains(line),
        }
    }

    pub fn text(&self) -> String {
        self.0.iter().map(|line| format!("{line}\n")).collect()
    }
}

/// A home folder, and the interface recorded so far from the commands that ran in it.
pub struct Session {
    pub sandbox: TestHome,
    pub surface: Surface,
}

impl Session {
    pub fn empty() -> Self {
        Self {
            sandbox: TestHome::empty(),
            surface: Surface::default(),
        }
    }

    /// Creates a session with a small encoder registered as `toy`.
    pub fn with_encoder() -> Self {
        let session = Self::empty();
        copy_private(
            &super::repository_path("tests/golden/b880065/home/models/encoder"),
            &session.sandbox.path("home/models/toy"),
        );
        session
    }

    /// Creates a session whose home folder registers layer groups by default. It has the decoder
    /// `grouped` and the classifier `reranker`, with two groups each.
    pub fn with_groups() -> Self {
        let session = Self::empty();
        copy_private(
            &super::repository_path("tests/golden/c9cbc35e/home"),
            &session.sandbox.path("home"),
        );
        session
    }

    /// Adds a small decoder with a tokenizer and a chat template, registered as `tiny`.
    pub fn and_decoder(self) -> Self {
        copy_private(
            &super::repository_path("tests/golden/74861ab/home/models/drawn"),
            &self.sandbox.path("home/models/tiny"),
        );
        self
    }

    /// Adds the checkpoint of a small decoder, in the folder `float`.
    pub fn and_checkpoint(self) -> Self {
        self.and_checkpoint_with_layers(1)
    }

    /// Like [`Self::and_checkpoint`], with this many layers.
    pub fn and_checkpoint_with_layers(self, layers: usize) -> Self {
        let folder = self.sandbox.path("float");
        fs::create_dir(&folder).expect("created");
        let options = Options {
            layers,
            ..smallest(Options::for_family(Family::Llama))
        };
        tiny::write(Family::Llama, &folder, 1, &options).expect("written");
        self.sandbox.write_short_texts("float");
        self
    }

    fn command(&self, line: &str) -> std::process::Command {
        let words: Vec<_> = ["--json"].into_iter().chain(line.split(' ')).collect();
        let mut command = self.sandbox.command(&words);
        command
            .env("NO_PROXY", "127.0.0.1")
            .env("OBELYSK_WALLET_PASSWORD", PASSWORD);
        command
    }

    /// Runs a command with `--json`. Spaces separate its arguments.
    pub fn run(&self, line: &str) -> RunOutput {
        self.command(line).output().expect("runs").into()
    }

    /// Runs a command that must succeed, and returns its JSON result.
    #[track_caller]
    pub fn json(&self, line: &str) -> Value {
        self.run(line).expect(0).json()
    }

    /// Runs `command arguments`, records its exit code and every value that it prints under
    /// `command`, and returns the last value.
    #[track_caller]
    pub fn record_exit(&mut self, code: i32, command: &str, arguments: &str) -> Value {
        let stdout = self
            .run(format!("{command} {arguments}").trim())
            .expect(code)
            .stdout;
        let values = serde_json::Deserializer::from_str(&stdout)
            .into_iter::<Value>()
            .map(|value| value.expect("JSON"));
        let path = if code == 0 {
            format!("{command}: $")
        } else {
            format!("{command} (exit {code}): $")
        };
        values
            .inspect(|value| self.surface.add_json(&path, value))
            .last()
            .expect("a result")
    }

    /// Like [`Self::record_exit`], for a command that must succeed.
    #[track_caller]
    pub fn record(&mut self, command: &str, arguments: &str) -> Value {
        self.record_exit(0, command, arguments)
    }

    /// Starts a server, and returns it with the first value that it prints.
    #[track_caller]
    pub fn start_server(&self, command_line: &str) -> (Running, Value) {
        let log = |name: &str| File::create(self.sandbox.path(name)).expect("a file");
        let name: String = command_line
            .chars()
            .take_while(char::is_ascii_alphabetic)
            .collect();
        let stdout = format!("{name}.stdout");
        let stderr = format!("{name}.stderr");
        let mut server = Running::new(
            self.command(command_line)
                .stdout(log(&stdout))
                .stderr(log(&stderr))
                .spawn()
                .expect("starts"),
        );
        let startup_json = poll_until(command_line, || {
            let printed = String::from_utf8(self.sandbox.read(&stdout)).expect("text");
            assert!(
                server.is_running(),
                "{command_line}: {printed}{}",
                String::from_utf8_lossy(&self.sandbox.read(&stderr))
            );
            printed
                .split_once('\n')
                .map(|(first, _)| serde_json::from_str(first).expect("JSON"))
        });
        (server, startup_json)
    }

    /// Repeats a command until it succeeds with a result that meets the condition.
    #[track_caller]
    pub fn wait_for(&self, line: &str, condition: impl Fn(&Value) -> bool) {
        poll_until(line, || {
            let output = self.run(line);
            (output.code == Some(0) && condition(&output.json())).then_some(())
        });
    }

    /// Waits until a job's log says that it is done. `job` is its id, with any flags.
    #[track_caller]
    pub fn wait_for_job_log(&self, job: &str) {
        poll_until("the job's log", || {
            let log = self.run(&format!("job logs {job}")).stdout;
            log.contains("\"event\":\"done\"").then_some(())
        });
    }

    /// Sends a GET, or a POST if there is a body. Records the status, media type, `x-` headers and
    /// JSON shape under `route`, and returns the body.
    #[track_caller]
    pub fn request(&mut self, route: &str, request: &Request) -> String {
        self.request_with_method(request.usual_method(), route, request)
    }

    /// Like [`Self::request`], with any method.
    #[track_caller]
    pub fn request_with_method(&mut self, method: &str, route: &str, request: &Request) -> String {
        let response = request.send(method);
        let body = response.body();
        let media_type = response
            .headers()
            .get("content-type")
            .and_then(|value| value.to_str().ok()?.split(';').next())
            .unwrap_or("nothing");
        self.surface.add(format!(
            "{route} answers {} with {media_type}",
            request.status
        ));
        for header in response
            .headers()
            .keys()
            .filter(|header| header.as_str().starts_with("x-"))
        {
            self.surface.add(format!("{route} sets {header}"));
        }
        let values: Vec<&str> = match media_type {
            "application/json" => vec![body],
            "text/event-stream" => body
                .lines()
                .filter_map(|line| line.strip_prefix("data: "))
                .filter(|data| *data != "[DONE]")
                .collect(),
            _ => Vec::new(),
        };
        for value in values {
            let value: Value = serde_json::from_str(value).expect("JSON");
            // Each type of event in a stream of the Responses API has its own keys.
            let event = value["type"]
                .as_str()
                .filter(|_| media_type == "text/event-stream");
            let path = match event {
                Some(event) => format!("{route} {event}: $"),
                None => format!("{route}: $"),
            };
            self.surface.add_json(&path, &value);
        }
        response.into_body()
    }
}

/// An HTTP request, and the expected response status.
#[derive(Clone)]
pub struct Request {
    pub url: String,
    /// API key, sent as a bearer token.
    pub key: String,
    pub body: Option<Value>,
    pub status: u16,
}

impl Request {
    pub fn get(url: String, key: &str) -> Self {
        Self {
            url,
            key: key.to_owned(),
            body: None,
            status: 200,
        }
    }

    fn usual_method(&self) -> &'static str {
        if self.body.is_some() { "POST" } else { "GET" }
    }

    #[track_caller]
    fn send(&self, method: &str) -> ureq::http::Response<String> {
        let config = ureq::Agent::config_builder()
            .http_status_as_error(false)
            .proxy(None)
            .timeout_global(Some(TIMEOUT));
        let body = self.body.as_ref().map(Value::to_string).unwrap_or_default();
        let request = ureq::http::Request::builder()
            .method(method)
            .uri(&self.url)
            .header("authorization", format!("Bearer {}", self.key))
            .header("content-type", "application/json")
            .body(&body)
            .expect("a request");
        let response = config
            .build()
            .new_agent()
            .run(request)
            .expect("a response")
            .map(|mut body| {
                String::from_utf8_lossy(&body.read_to_vec().expect("a body")).into_owned()
            });
        assert_eq!(
            response.status(),
            self.status,
            "{method} {} {body}: {}",
            self.url,
            response.body()
        );
        response
    }

    /// Sends the request without recording it, and returns the response's JSON.
    #[track_caller]
    pub fn json(&self) -> Value {
        serde_json::from_str(self.send(self.usual_method()).body()).expect("JSON")
    }
}

/// Shrinks a decoder to one narrow layer.
pub fn smallest(options: Options) -> Options {
    Options {
        vocab: MIN_VOCAB,
        width: 32,
        layers: 1,
        heads: 2,
        kv_heads: 1,
        ffn: 32,
        positions: 128,
        rope: Rope::Plain,
        ..options
    }
}

/// Polls until `attempt` returns a value.
#[track_caller]
pub fn poll_until<T>(subject: &str, mut attempt: impl FnMut() -> Option<T>) -> T {
    let started = Instant::now();
    loop {
        if let Some(value) = attempt() {
            return value;
        }
        assert!(started.elapsed() < TIMEOUT, "timed out: {subject}");
        std::thread::sleep((started.elapsed() / 8).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL));
    }
}

#[track_caller]
pub fn expect_str(value: &Value) -> &str {
    value
        .as_str()
        .unwrap_or_else(|| panic!("{value} is not a string"))
}

/// Copies a file or folder so that only its owner can read it. Git does not preserve these
/// permissions, and the CLI refuses keys that other users can read.
pub fn copy_private(from: &Path, to: &Path) {
    if from.is_dir() {
        for entry in fs::read_dir(from)
            .expect("a folder")
            .map(|entry| entry.expect("an entry"))
        {
            copy_private(&entry.path(), &to.join(entry.file_name()));
        }
    } else {
        fs::DirBuilder::new()
            .mode(0o700)
            .recursive(true)
            .create(to.parent().expect("a folder"))
            .expect("created");
        fs::copy(from, to).expect("copied");
        fs::set_permissions(to, fs::Permissions::from_mode(0o600)).expect("set");
    }
}
