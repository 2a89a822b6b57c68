//! A mock S3 server on loopback, backed by a folder. It checks request signatures, and can be
//! killed and restarted at the same address.

#[cfg(feature = "heavy-tests")]
mod listener;

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// The only access key id that the server accepts.
pub const KEY_ID: &str = "a-key-for-tests";
/// The secret access key for [`KEY_ID`].
pub const SECRET: &str = "a-secret-that-nobody-sees";
/// The name of the only bucket.
pub const BUCKET: &str = "blobs-of-tests";

/// A running server. Dropping it closes all its connections, as if it had been killed.
pub struct BucketServer {
    address: SocketAddr,
    /// Whether requests to presigned URLs are refused.
    refuses_presigned: Arc<AtomicBool>,
    #[cfg(feature = "heavy-tests")]
    _listener: listener::Listener,
}

impl BucketServer {
    /// Serves the folder at `address`, or at a free loopback port if none is given.
    #[cfg(feature = "heavy-tests")]
    pub async fn start(folder: &Path, address: Option<SocketAddr>) -> Option<Self> {
        Some(Self::listen(folder, address).await)
    }

    /// Prints a notice and returns `None`, because this build has no S3 server.
    #[cfg(not(feature = "heavy-tests"))]
    pub async fn start(_folder: &Path, _address: Option<SocketAddr>) -> Option<Self> {
        println!("SKIPPED: the S3 server needs `cargo test --workspace --features heavy-tests`");
        None
    }

    /// Sets whether requests to presigned URLs are served.
    pub fn allow_presigned(&self, allow: bool) {
        self.refuses_presigned.store(!allow, Ordering::SeqCst);
    }

    /// Returns the address that the server listens on.
    pub const fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the server's URL, for the `store_endpoint` setting.
    pub fn endpoint(&self) -> String {
        format!("http://{}", self.address)
    }
}

/// Writes a credentials file and returns its path, for the `store_credentials` setting.
pub fn key_file(folder: &Path, id: &str, secret: &str) -> String {
    use std::os::unix::fs::OpenOptionsExt as _;
    let path = folder.join(format!("key-{id}-{}", secret.len()));
    let mut file = std::fs::OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(&path)
        .expect("create the credentials file");
    let text = format!("access_key_id = \"{id}\"\nsecret_access_key = \"{secret}\"\n");
    std::io::Write::write_all(&mut file, text.as_bytes()).expect("written");
    path.to_str().expect("text").to_owned()
}
