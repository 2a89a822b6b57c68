//! Maps blobs to object keys, and opens the folder or bucket that the settings name. URLs other
//! than `s3://` are rejected, since they would otherwise create an oddly named folder.

use std::path::Path;
use std::sync::Arc;

use obelysk_wire::BlobRef;

use super::bucket::Bucket;
use super::bucket::credentials::{Credentials, process_variable};
use super::bucket_config::BucketLocation;
use super::folder::{Disk, Folder, RealDisk};
use super::{BlobError, Blobs};

/// Subfolder that contains the blobs.
pub(super) const BLOBS_FOLDER: &str = "blobs";
/// Subfolder that contains quarantined damaged blobs.
pub(super) const QUARANTINE_FOLDER: &str = "damaged";
/// Returns the blob's key, `blobs/ab/abcd…`. The 256 subfolders keep each folder small enough for
/// the file system.
pub(super) fn key_of(blob: BlobRef) -> String {
    let hex = hex::encode(blob.digest);
    format!("{BLOBS_FOLDER}/{}/{hex}", hex.get(..2).unwrap_or_default())
}

/// Parses an object's key and size into a blob reference. Returns `None` if the key is not a blob
/// key.
pub(super) fn parse_key(key: &str, length: u64) -> Option<BlobRef> {
    let mut digest = [0; 32];
    hex::decode_to_slice(key.rsplit('/').next()?, &mut digest).ok()?;
    let blob = BlobRef { digest, length };
    (key_of(blob) == key).then_some(blob)
}

/// Location and access settings of a blob store.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct StoreSettings {
    /// A folder, or `s3://BUCKET/PREFIX`.
    pub place: String,
    /// URL of the bucket's server, such as `https://minio.example:9000`. If empty, Amazon S3 is
    /// used.
    pub endpoint: String,
    /// The bucket's region. If empty, `us-east-1` is used.
    pub region: String,
    /// Path of a file with mode 0600 that contains the bucket's credentials, or `role:instance`,
    /// `role:container` or `role:web-identity`. If empty, the environment decides.
    pub credentials: String,
}

impl Blobs {
    /// Opens the folder or bucket that the settings name, and checks that it is usable.
    /// `cache_bytes` limits the in-memory read cache. Must be called within a Tokio runtime.
    ///
    /// # Errors
    /// [`BlobError`] if the location does not exist or access is denied.
    pub async fn open(settings: &StoreSettings, cache_bytes: u64) -> Result<Self, BlobError> {
        if !settings.place.contains("://") {
            return Self::local(Path::new(&settings.place), cache_bytes);
        }
        let location =
            BucketLocation::parse(&settings.place, &settings.endpoint, &settings.region)?;
        let credentials =
            Credentials::select(&settings.credentials, &location.region, &process_variable)?;
        let checked_bucket = match Bucket::new(location, credentials) {
            Ok(bucket) => bucket.check().await.map(|()| bucket),
            Err(fault) => Err(fault),
        };
        match checked_bucket {
            Ok(bucket) => Ok(Self::with_backend(
                Arc::new(bucket),
                settings.place.clone(),
                cache_bytes,
            )),
            Err(fault) => Err(fault.into_error(&settings.place, 0, 0)),
        }
    }

    /// Opens a store in a local folder, which is created if necessary. Writes are atomic and
    /// durable: write a temporary file, sync, rename, sync the folder. Must be used within a Tokio
    /// runtime.
    ///
    /// # Errors
    /// [`BlobError`] if the folder cannot be created or written.
    pub fn local(folder: &Path, cache_bytes: u64) -> Result<Self, BlobError> {
        Self::on_disk(folder, Arc::new(RealDisk), cache_bytes)
    }

    pub(super) fn on_disk(
        folder: &Path,
        disk: Arc<dyn Disk>,
        cache_bytes: u64,
    ) -> Result<Self, BlobError> {
        let location = folder.display().to_string();
        match Folder::open(folder, disk) {
            Ok(objects) => Ok(Self::with_backend(Arc::new(objects), location, cache_bytes)),
            Err(error) => Err(BlobError::Store {
                place: location,
                cause: error.to_string(),
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn unsupported_urls_are_not_treated_as_folders() {
        for location in ["gs://bucket/prefix", "file:///var/lib"] {
            let settings = StoreSettings {
                place: location.to_owned(),
                ..StoreSettings::default()
            };
            let error = Blobs::open(&settings, 0)
                .await
                .expect_err("unsupported URL");
            assert!(
                error.is_setting() && error.to_string().contains("`store`"),
                "{error}"
            );
        }
    }

    #[test]
    fn only_blob_keys_are_parsed() {
        let blob = BlobRef::of(b"abc");
        assert_eq!(parse_key(&key_of(blob), 3), Some(blob));
        for invalid_key in [
            "",
            "blobs",
            "blobs/ab/x",
            "blobs/ab/é",
            &key_of(blob).to_uppercase(),
            &key_of(blob)[1..],
            &format!("{}0", key_of(blob)),
        ] {
            assert_eq!(parse_key(invalid_key, 3), None, "{invalid_key}");
        }
    }
}
