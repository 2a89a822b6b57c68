//! Parses the values of `--store`.

use super::store_url::{StoreUrl, UrlError};

/// The reason why a `--store` value is invalid.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SpecError {
    #[error(
        "give dir:PATH, s3://BUCKET/PREFIX, https://HOST/PATH/, ipfs:ADDRESS, arweave:HOST, irys, \
         marketplace, relay or auto"
    )]
    UnknownKind,
    #[error(transparent)]
    Url(#[from] UrlError),
}

/// A parsed `--store` value.
pub(crate) enum StoreSpec {
    /// Irys, a marketplace and the cluster's relay, as far as they are configured.
    Auto,
    Folder(String),
    Bucket(String),
    Web(StoreUrl),
    Ipfs(StoreUrl),
    Arweave(StoreUrl),
    /// Irys, at the given host or else at the default one.
    Irys(Option<StoreUrl>),
    Marketplace,
    Relay,
}

impl StoreSpec {
    /// Parses one value.
    pub(crate) fn parse(text: &str) -> Result<Self, SpecError> {
        let text = text.trim();
        let (kind, rest) = text.split_once(':').unwrap_or((text, ""));
        match (kind.to_ascii_lowercase().as_str(), rest) {
            ("auto", "") => Ok(Self::Auto),
            ("irys", "") => Ok(Self::Irys(None)),
            ("marketplace", "") => Ok(Self::Marketplace),
            ("relay", "") => Ok(Self::Relay),
            (_, "") => Err(SpecError::UnknownKind),
            ("dir", path) => Ok(Self::Folder(path.to_owned())),
            ("s3", rest) => Ok(Self::Bucket(format!("s3:{rest}"))),
            ("http" | "https", _) => Ok(Self::Web(StoreUrl::parse(text)?)),
            ("ipfs", node) => Ok(Self::Ipfs(StoreUrl::parse(node)?)),
            ("arweave", host) => Ok(Self::Arweave(StoreUrl::parse_host(host)?)),
            ("irys", host) => Ok(Self::Irys(Some(StoreUrl::parse_host(host)?))),
            _ => Err(SpecError::UnknownKind),
        }
    }

    /// Returns whether reports are encrypted unless `--privacy public` is given. This is so where
    /// the command line does not show who receives them.
    pub(crate) const fn is_private_by_default(&self) -> bool {
        matches!(
            self,
            Self::Auto | Self::Irys(_) | Self::Marketplace | Self::Relay
        )
    }
}
