//! Parses the location of an S3 bucket and loads its credentials. Credentials come from the
//! environment or from a file with mode 0600, are zeroised on drop, and are never printed.

use std::fmt;
use std::path::Path;

use obelysk_net::identity::read_private;
use serde::Deserialize;
use zeroize::Zeroizing;

use super::BlobError;

/// Maximum size of a credentials file, which has at most three lines.
const MAX_FILE_BYTES: u64 = 8192;
/// Region used when none is configured.
const DEFAULT_REGION: &str = "us-east-1";
/// Maximum length of a bucket name.
const MAX_BUCKET_NAME_LEN: usize = 63;
/// Maximum length of a prefix. A whole S3 key is limited to 1024 bytes.
const MAX_PREFIX_LEN: usize = 512;

/// A bucket, its server, and the prefix of all keys. The prefix is empty or ends in `/`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct BucketLocation {
    pub(super) bucket: String,
    pub(super) prefix: String,
    /// URL of the server. If empty, Amazon S3's endpoint for the region is used.
    pub(super) endpoint: String,
    pub(super) region: String,
}

impl BucketLocation {
    /// Parses `s3://bucket/prefix`, an endpoint such as `https://minio.example:9000`, and a region.
    /// The endpoint and the region may be empty.
    pub(super) fn parse(url: &str, endpoint: &str, region: &str) -> Result<Self, BlobError> {
        let invalid = |setting: &'static str, cause: &str| BlobError::Setting {
            setting,
            cause: cause.to_owned(),
        };
        let bucket_and_prefix = url.strip_prefix("s3://").ok_or_else(|| {
            invalid(
                "store",
                "must be a folder or s3://BUCKET/PREFIX; other kinds of store are not supported",
            )
        })?;
        let (bucket, prefix) = bucket_and_prefix
            .split_once('/')
            .unwrap_or((bucket_and_prefix, ""));
        let is_allowed =
            |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "-._".contains(c);
        if bucket.len() < 3 || bucket.len() > MAX_BUCKET_NAME_LEN || !bucket.chars().all(is_allowed)
        {
            return Err(invalid(
                "store",
                "has no valid bucket name: use s3://BUCKET/PREFIX, where BUCKET is 3 to 63 \
                 characters from a-z, 0-9, - and .",
            ));
        }
        let prefix = prefix.trim_matches('/');
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-._/".contains(c);
        if prefix.len() > MAX_PREFIX_LEN
            || !prefix.chars().all(is_allowed)
            || prefix.split('/').any(|part| part == "." || part == "..")
        {
            return Err(invalid(
                "store",
                "has an invalid prefix: use only a-z, A-Z, 0-9, -, ., _ and /",
            ));
        }
        if prefix.contains("//") {
            return Err(invalid(
                "store",
                "has a prefix with an empty path component",
            ));
        }
        if !endpoint.is_empty()
            && !endpoint.starts_with("https://")
            && !endpoint.starts_with("http://")
        {
            return Err(invalid(
                "store_endpoint",
                "must begin with https:// (or http://), or be empty to use Amazon S3",
            ));
        }
        if endpoint.contains('@') {
            return Err(invalid(
                "store_endpoint",
                "must not contain credentials; use `store_credentials` instead",
            ));
        }
        Ok(Self {
            bucket: bucket.to_owned(),
            prefix: if prefix.is_empty() {
                String::new()
            } else {
                format!("{prefix}/")
            },
            endpoint: endpoint.trim_end_matches('/').to_owned(),
            region: if region.is_empty() {
                DEFAULT_REGION.to_owned()
            } else {
                region.to_owned()
            },
        })
    }

    /// Returns the server's name for use in messages.
    pub(super) fn server(&self) -> String {
        if self.endpoint.is_empty() {
            format!("S3 in {}", self.region)
        } else {
            self.endpoint.clone()
        }
    }
}

/// S3 access credentials.
pub(super) struct Credentials {
    pub(super) id: Zeroizing<String>,
    pub(super) secret: Zeroizing<String>,
    pub(super) token: Option<Zeroizing<String>>,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Credentials")
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct CredentialsFile {
    access_key_id: Zeroizing<String>,
    secret_access_key: Zeroizing<String>,
    #[serde(default)]
    session_token: Option<Zeroizing<String>>,
}

impl Credentials {
    /// Loads credentials from `file`, which must have mode 0600, or from the environment if `file`
    /// is empty.
    pub(super) fn load(file: &str) -> Result<Self, BlobError> {
        let env_var = |name: &str| std::env::var(name).ok().map(Zeroizing::new);
        if file.is_empty() {
            Self::from_vars(env_var)
        } else {
            Self::read(Path::new(file))
        }
    }

    /// Reads credentials through `get`, using the standard AWS environment variable names.
    pub(super) fn from_vars(
        get: impl Fn(&str) -> Option<Zeroizing<String>>,
    ) -> Result<Self, BlobError> {
        let non_empty = |name: &str| get(name).filter(|value| !value.is_empty());
        match (
            non_empty("AWS_ACCESS_KEY_ID"),
            non_empty("AWS_SECRET_ACCESS_KEY"),
        ) {
            (Some(id), Some(secret)) => Ok(Self {
                id,
                secret,
                token: non_empty("AWS_SESSION_TOKEN"),
            }),
            _ => Err(BlobError::Setting {
                setting: "store",
                cause: "needs credentials: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or \
                        set `store_credentials` to a credentials file"
                    .to_owned(),
            }),
        }
    }

    fn read(path: &Path) -> Result<Self, BlobError> {
        let invalid = |cause: String| BlobError::Setting {
            setting: "store_credentials",
            cause,
        };
        let bytes = read_private(path, MAX_FILE_BYTES)
            .map_err(|e| invalid(format!("cannot be used: {e}")))?;
        let bytes = bytes.ok_or_else(|| {
            invalid(format!(
                "points to a file that does not exist: {}",
                path.display()
            ))
        })?;
        // The parser's own error is dropped because it may quote a line that contains the secret
        // key.
        let format_error = || {
            invalid(format!(
                "cannot be read: {} must hold access_key_id = \"…\" and secret_access_key = \
                 \"…\", and may hold session_token = \"…\"",
                path.display()
            ))
        };
        let text = std::str::from_utf8(&bytes).map_err(|_| format_error())?;
        let CredentialsFile {
            access_key_id: id,
            secret_access_key: secret,
            session_token: token,
        } = toml::from_str(text).map_err(|_| format_error())?;
        Ok(Self { id, secret, token })
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn urls_are_parsed_into_bucket_and_prefix() {
        let location = BucketLocation::parse("s3://models/a/b/", "http://127.0.0.1:9000/", "")
            .expect("valid location");
        assert_eq!(
            (
                location.bucket.as_str(),
                location.prefix.as_str(),
                location.region.as_str()
            ),
            ("models", "a/b/", DEFAULT_REGION)
        );
        assert_eq!(location.server(), "http://127.0.0.1:9000");
        assert_eq!(
            BucketLocation::parse("s3://models", "", "eu-west-1")
                .expect("valid location")
                .prefix,
            ""
        );
        for (url, endpoint, setting) in [
            ("gs://models/a", "", "store"),
            ("s3://", "", "store"),
            ("s3://UPPER/a", "", "store"),
            ("s3://models/a//b", "", "store"),
            ("s3://models/../b", "", "store"),
            ("s3://models/a?b", "", "store"),
            ("s3://models/a", "127.0.0.1:9000", "store_endpoint"),
            ("s3://models/a", "https://id:secret@host", "store_endpoint"),
        ] {
            let error = BucketLocation::parse(url, endpoint, "")
                .expect_err(url)
                .to_string();
            assert!(
                error.contains(&format!("`{setting}`")) && !error.contains("secret"),
                "{error}"
            );
        }
    }

    #[test]
    fn credentials_are_read_from_private_files_and_never_printed() {
        let folder = tempfile::tempdir().expect("folder");
        let file = folder.path().join("key");
        let write = |text: &str, mode: u32| {
            std::fs::write(&file, text).expect("written");
            std::fs::set_permissions(&file, std::fs::Permissions::from_mode(mode)).expect("set");
            Credentials::load(file.to_str().expect("text"))
        };
        let credentials = write(
            "access_key_id = \"id\"\nsecret_access_key = \"hush\"\n",
            0o600,
        )
        .expect("usable");
        assert_eq!(
            (
                credentials.id.as_str(),
                credentials.secret.as_str(),
                credentials.token.is_none()
            ),
            ("id", "hush", true)
        );
        assert!(!format!("{credentials:?}").contains("hush"));
        for (text, mode) in [
            (
                "access_key_id = \"id\"\nsecret_access_key = \"hush\"\n",
                0o644,
            ),
            ("hush", 0o600),
            ("hush = \"hush\"", 0o600),
        ] {
            let error = write(text, mode).expect_err("not usable").to_string();
            assert!(
                error.contains("`store_credentials`") && !error.contains("hush"),
                "{error}"
            );
        }
        std::fs::remove_file(&file).expect("there");
        assert!(Credentials::load(file.to_str().expect("text")).is_err());
        let only_key_id =
            |name: &str| (name == "AWS_ACCESS_KEY_ID").then(|| "id".to_owned().into());
        assert!(
            Credentials::from_vars(only_key_id)
                .expect_err("the secret key is missing")
                .to_string()
                .contains("AWS_SECRET_ACCESS_KEY")
        );
        assert!(Credentials::from_vars(|_| Some("x".to_owned().into())).is_ok());
    }
}
