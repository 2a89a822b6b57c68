//! Connects a state folder with the bucket in which several servers share their state.

use super::stores::bucket::open_bucket;
use crate::cli::common::exit::Failure;
use crate::cli::common::output::Out;
use obelysk_coordinator::blobs::{BlobError, FileBucket};
use obelysk_endpoint::keys::KeyFile;
use obelysk_endpoint::shared::{ListedObject, Location, ObjectStore, SharedState, VersionedObject};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::runtime::{Builder, Runtime};

/// The S3 client's hints name coordinator settings. Each pair is such a phrase and its replacement.
const HINT_REPLACEMENTS: [(&str, &str); 4] = [
    (
        "`store_region` or `store_endpoint`",
        "AWS_REGION or AWS_ENDPOINT_URL",
    ),
    ("the setting `store`", "--shared"),
    ("blob store ", ""),
    ("; the operation will be retried", ""),
];

/// A bucket with a runtime of its own, so that any thread can wait for it.
struct Bucket {
    client: Arc<FileBucket>,
    runtime: Option<Runtime>,
}

impl Bucket {
    fn run<T: Send + 'static, F: Future<Output = Result<T, BlobError>> + Send + 'static>(
        &self,
        name: &str,
        request: impl FnOnce(Arc<FileBucket>, String) -> F,
    ) -> io::Result<T> {
        let (sender, outcome) = std::sync::mpsc::channel();
        let request = request(self.client.clone(), name.to_owned());
        if let Some(runtime) = &self.runtime {
            runtime.spawn(async move { sender.send(request.await).is_ok() });
        }
        outcome.recv().map_err(io::Error::other)?.map_err(|error| {
            let adapt = |text: String, (old, new): &(&str, &str)| text.replace(old, new);
            io::Error::other(HINT_REPLACEMENTS.iter().fold(error.to_string(), adapt))
        })
    }
}

impl Drop for Bucket {
    fn drop(&mut self) {
        // Waiting for it is not allowed in an async task.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

impl ObjectStore for Bucket {
    fn get(&self, name: &str) -> io::Result<Option<Vec<u8>>> {
        self.run(name, async |client, name| client.get(&name).await)
    }

    fn get_versioned(&self, name: &str) -> io::Result<Option<VersionedObject>> {
        self.run(name, async |client, name| client.get_versioned(&name).await)
    }

    fn put(&self, name: &str, bytes: Vec<u8>) -> io::Result<()> {
        self.run(name, async |client, name| client.put(&name, bytes).await)
    }

    fn put_if(&self, name: &str, bytes: Vec<u8>, version: Option<&str>) -> io::Result<bool> {
        let version = version.map(str::to_owned);
        self.run(name, async |client, name| {
            client.put_if(&name, bytes, version).await
        })
    }

    fn delete(&self, name: &str) -> io::Result<()> {
        self.run(name, async |client, name| client.delete(&name).await)
    }

    fn list(&self, folder: &str) -> io::Result<Vec<ListedObject>> {
        self.run(folder, async |client, folder| client.list(&folder).await)
    }
}

fn connect(url: &str) -> Result<Arc<dyn ObjectStore>, Failure> {
    let (client, _) = open_bucket("--shared", url).map_err(|failure| {
        Failure::input(
            failure
                .error
                .to_string()
                .replace("setting `store`", "--shared"),
        )
    })?;
    // With two threads, uploading a proof does not delay an answer.
    let runtime = Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()?;
    Ok(Arc::new(Bucket {
        client: Arc::new(client),
        runtime: Some(runtime),
    }))
}

/// Returns the location that the flags or settings of `serve` give, if they give one.
pub(super) fn location(
    url: Option<String>,
    key_file: Option<PathBuf>,
) -> Result<Option<Location>, Failure> {
    match (url, key_file) {
        (None, None) => Ok(None),
        (Some(url), _) if !url.starts_with("s3://") => {
            Err(Failure::input("--shared must be s3://BUCKET/PREFIX"))
        }
        (Some(url), Some(key_file)) => Ok(Some(Location {
            url: url.trim_end_matches('/').to_owned(),
            key_file: std::path::absolute(key_file)?,
        })),
        _ => Err(Failure::input(
            "--shared and --shared-key belong together: give the bucket, and a file with the key that \
             encrypts it, as from `(umask 077; openssl rand -hex 32 > shared.key)`",
        )),
    }
}

/// Makes a server's folder a replica of the state at this location, or moves its own state there.
pub(super) fn join(out: &Out, state: &Path, location: &Location) -> Result<SharedState, Failure> {
    let spinner = out.spinner(format!("joining {}", location.url));
    let shared = SharedState::join(state, location, &connect(&location.url)?);
    spinner.finish_and_clear();
    Ok(shared?)
}

/// Opens the state of which a folder is a replica, if it is one.
pub(super) fn open(state: &Path) -> Result<Option<SharedState>, Failure> {
    let Some(location) = Location::of_folder(state)? else {
        return Ok(None);
    };
    Ok(Some(SharedState::open(
        state,
        &location,
        &connect(&location.url)?,
    )?))
}

/// Returns the API keys of a folder's server, which are in the bucket if it shares them.
pub(super) fn key_file(state: &Path) -> Result<KeyFile, Failure> {
    Ok(open(state)?.map_or_else(|| KeyFile::in_folder(state), |shared| shared.keys()))
}

/// Brings a replica up to date before it is read.
pub(super) fn update_folder(state: &Path) -> Result<(), Failure> {
    open(state)?.map_or(Ok(()), |shared| Ok(shared.update_folder()?))
}

/// Like [`update_folder`], for commands that say how much of the log they cover, and so work on a copy too.
pub(super) fn try_to_update_folder(out: &Out, state: &Path) {
    if let Err(failure) = update_folder(state) {
        out.note(&format!(
            "{} may lack the latest answers of the other servers: {}",
            state.display(),
            failure.error
        ));
    }
}
