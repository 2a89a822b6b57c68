//! Parses the location of an S3 bucket.
//!
//! `url` is not used for `s3://`, because it would resolve a `..` in the prefix instead of refusing it.

use super::BlobError;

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

#[cfg(test)]
mod tests {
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
}
