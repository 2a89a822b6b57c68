//! A mock model hub and web server on loopback. It serves one checkpoint with byte ranges, and
//! tests can make it misbehave.
//!
//! It also accepts `CONNECT` requests and then serves the tunnelled request itself. A node that has
//! it as its proxy therefore sees its own copy of the checkpoint, and nothing is forwarded
//! anywhere.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// The Git commit that the hub initially reports.
pub const COMMIT: &str = "0123456789abcdef0123456789abcdef01234567";

/// The server's behaviour, which can be changed while it runs.
#[derive(Default)]
pub struct Behaviour {
    pub files: BTreeMap<String, Vec<u8>>,
    /// The only commit that exists.
    pub commit: String,
    pub etag: String,
    pub ignores_ranges: bool,
    /// Response bodies are truncated after this many bytes.
    pub truncate_at: Option<usize>,
    /// The access token required to download files.
    pub token: Option<String>,
    /// Requests for files are redirected to this server.
    pub storage: Option<SocketAddr>,
    /// Downloads without a token get status 429, as after an address has used up its quota.
    pub limits_anonymous: bool,
    /// Requests for weights without a bounded range get status 400, as for the hub's largest files.
    pub needs_bounded_ranges: bool,
    /// The signature that redirects add to a link, and that a server without `storage` requires.
    pub signature: Option<String>,
    /// Requests for a single tensor stall after this many more have been served.
    pub stall_after: Option<usize>,
    /// The number of stalled requests.
    pub stalled_requests: usize,
    /// Bytes of weights files that were sent.
    pub weight_bytes_sent: usize,
    /// Requests that had an `Authorization` header.
    pub authorised_requests: usize,
    stopped: bool,
}

/// A running server.
pub struct CheckpointServer {
    pub address: SocketAddr,
    behaviour: Arc<Mutex<Behaviour>>,
}

impl CheckpointServer {
    /// Serves the files of a folder.
    pub fn start(folder: &Path) -> Self {
        Self::start_at(folder, "127.0.0.1:0")
    }

    /// Like [`Self::start`], at this address.
    pub fn start_at(folder: &Path, address: &str) -> Self {
        let file = |entry: std::fs::DirEntry| {
            (
                entry.file_name().into_string().unwrap(),
                std::fs::read(entry.path()).unwrap(),
            )
        };
        let files = std::fs::read_dir(folder)
            .unwrap()
            .flatten()
            .map(file)
            .collect();
        let behaviour = Behaviour {
            files,
            commit: COMMIT.to_owned(),
            etag: "first".to_owned(),
            ..Behaviour::default()
        };
        let behaviour = Arc::new(Mutex::new(behaviour));
        let listener = TcpListener::bind(address).unwrap();
        let address = listener.local_addr().unwrap();
        let shared = behaviour.clone();
        std::thread::spawn(move || {
            for stream in listener
                .incoming()
                .flatten()
                .take_while(|_| !shared.lock().unwrap().stopped)
            {
                let shared = shared.clone();
                // Errors are ignored, because some tests disconnect early on purpose.
                std::thread::spawn(move || drop(serve(&stream, &shared)));
            }
        });
        Self { address, behaviour }
    }

    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    pub fn behaviour(&self) -> MutexGuard<'_, Behaviour> {
        self.behaviour.lock().unwrap()
    }

    /// Blocks until a request stalls because of [`Behaviour::stall_after`].
    #[track_caller]
    pub fn wait_until_stalled(&self) {
        let started = Instant::now();
        while self.behaviour().stalled_requests == 0 {
            assert!(
                started.elapsed() < Duration::from_secs(120),
                "no request for a tensor came"
            );
            std::thread::sleep(Duration::from_millis(20));
        }
    }
}

impl Drop for CheckpointServer {
    fn drop(&mut self) {
        if let Ok(mut behaviour) = self.behaviour.lock() {
            behaviour.stopped = true;
        }
        drop(TcpStream::connect(self.address));
    }
}

fn respond(
    mut stream: &TcpStream,
    status: &str,
    headers: &str,
    body: &[u8],
    truncate_at: Option<usize>,
) -> std::io::Result<()> {
    let head = format!(
        "HTTP/1.1 {status}\r\n{headers}content-length: {}\r\nconnection: close\r\n\r\n",
        body.len()
    );
    stream.write_all(
        &[
            head.as_bytes(),
            &body[..body.len().min(truncate_at.unwrap_or(usize::MAX))],
        ]
        .concat(),
    )
}

fn serve(mut stream: &TcpStream, shared: &Mutex<Behaviour>) -> std::io::Result<()> {
    let lines = BufReader::new(stream).lines().map_while(Result::ok);
    let lines: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
    let Some(request) = lines.first() else {
        return Ok(());
    };
    if request.starts_with("CONNECT ") {
        stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n")?;
        return serve(stream, shared);
    }
    let path = request.split(' ').nth(1).unwrap_or_default();
    let (path, query) = path.split_once('?').unwrap_or((path, ""));
    let header = |name: &str| {
        lines.iter().find_map(|line| {
            line.to_ascii_lowercase()
                .strip_prefix(name)
                .map(str::to_owned)
        })
    };
    let range = header("range: bytes=").and_then(|range| {
        let (first, last) = range.split_once('-')?;
        Some(
            first.parse::<usize>().ok()?..last.parse::<usize>().map_or(usize::MAX, |last| last + 1),
        )
    });
    // A safetensors header is read at offsets 0 and 8, so any later offset is a tensor.
    if range.as_ref().is_some_and(|range| range.start > 8) {
        stall(shared);
    }
    let mut state = shared.lock().unwrap();
    let token = header("authorization: bearer ");
    state.authorised_requests += usize::from(token.is_some());
    if path.starts_with("/api/models/") {
        let sibling = |(name, bytes): (&String, &Vec<u8>)| serde_json::json!({ "rfilename": name, "size": bytes.len() });
        let list = serde_json::json!({ "sha": state.commit, "siblings": state.files.iter().map(sibling).collect::<Vec<_>>() });
        return respond(stream, "200 OK", "", list.to_string().as_bytes(), None);
    }
    if state.token.is_some() && token != state.token {
        return respond(
            stream,
            "401 Unauthorized",
            "x-error-code: GatedRepo\r\n",
            &[],
            None,
        );
    }
    if state.limits_anonymous && token.is_none() {
        let headers = "ratelimit: \"resolvers\";r=0;t=1\r\n";
        return respond(stream, "429 Too Many Requests", headers, &[], None);
    }
    let name = path
        .split_once(&format!("/resolve/{}/", state.commit))
        .map(|(_repository, name)| name)
        .or_else(|| path.strip_prefix("/folder/"));
    let Some((name, bytes)) = name.and_then(|name| Some((name, state.files.get(name)?.clone())))
    else {
        return respond(stream, "404 Not Found", "", &[], None);
    };
    if let Some(storage) = state.storage {
        let query = state.signature.as_ref().map(|text| format!("?{text}"));
        let query = query.unwrap_or_default();
        return respond(
            stream,
            "302 Found",
            &format!("location: http://{storage}/folder/{name}{query}\r\n"),
            &[],
            None,
        );
    }
    if state.signature.as_ref().is_some_and(|valid| valid != query) {
        return respond(stream, "403 Forbidden", "", &[], None);
    }
    let is_bounded = range.as_ref().is_some_and(|range| range.end < usize::MAX);
    if state.needs_bounded_ranges && name.ends_with(".safetensors") && !is_bounded {
        return respond(stream, "400 Bad Request", "", &[], None);
    }
    let mut headers = format!("etag: \"{}\"\r\n", state.etag);
    let (status, body) = match range.filter(|_| !state.ignores_ranges) {
        Some(range) => {
            let end = range.end.min(bytes.len());
            headers += &format!(
                "content-range: bytes {}-{}/{}\r\n",
                range.start,
                end - 1,
                bytes.len()
            );
            ("206 Partial Content", &bytes[range.start..end])
        }
        None => ("200 OK", &bytes[..]),
    };
    state.weight_bytes_sent += if name.ends_with(".safetensors") {
        body.len()
    } else {
        0
    };
    let truncate_at = state.truncate_at;
    drop(state);
    respond(stream, status, &headers, body, truncate_at)
}

/// Counts a tensor request against `stall_after`, and blocks it while that count is zero.
fn stall(shared: &Mutex<Behaviour>) {
    let mut state = shared.lock().unwrap();
    if state.stall_after != Some(0) {
        state.stall_after = state.stall_after.map(|left| left - 1);
        return;
    }
    state.stalled_requests += 1;
    while state.stall_after == Some(0) && !state.stopped {
        drop(state);
        std::thread::sleep(Duration::from_millis(20));
        state = shared.lock().unwrap();
    }
    state.stalled_requests -= 1;
}
