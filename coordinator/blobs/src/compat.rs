//! Former names of renamed public items, so that programs written against earlier releases keep
//! compiling. Do not use them in new code.

pub(crate) mod root {
    pub use crate::CollectionStats as Collected;
    pub use crate::FileBucket as Shelf;
    pub use crate::PeerFuture as OthersLater;
    pub use crate::PeerStores as Others;
    pub use crate::StoredBlobSource as Stored;
}

impl crate::Blobs {
    #[doc(hidden)]
    pub fn taken_in(&self) -> Option<u64> {
        Self::takeover_term(self)
    }

    #[doc(hidden)]
    pub async fn address(
        &self,
        blob: obelysk_protocol::wire::BlobRef,
    ) -> Result<Option<String>, crate::BlobError> {
        Self::presigned_url(self, blob).await
    }

    #[doc(hidden)]
    pub fn fits(&self, bytes: u64) -> Result<(), crate::BlobError> {
        Self::check_space(self, bytes)
    }

    #[doc(hidden)]
    pub async fn get_here(
        &self,
        blob: obelysk_protocol::wire::BlobRef,
    ) -> Result<std::sync::Arc<Vec<u8>>, crate::BlobError> {
        Self::get_local(self, blob).await
    }

    #[doc(hidden)]
    pub fn place(&self) -> &str {
        Self::location(self)
    }

    #[doc(hidden)]
    pub fn among(&self, peers: std::sync::Arc<dyn crate::PeerStores>) {
        Self::set_peers(self, peers)
    }

    #[doc(hidden)]
    pub async fn put_here(
        &self,
        blob: obelysk_protocol::wire::BlobRef,
        bytes: std::sync::Arc<Vec<u8>>,
    ) -> Result<(), crate::BlobError> {
        Self::put_local(self, blob, bytes).await
    }

    #[doc(hidden)]
    pub async fn source_here(
        &self,
        blob: obelysk_protocol::wire::BlobRef,
    ) -> Result<Box<dyn obelysk_net::transport::BlobSource>, crate::BlobError> {
        Self::source_local(self, blob).await
    }
}

impl crate::BucketLinks {
    #[doc(hidden)]
    pub fn from_env(url: &str) -> Result<Self, String> {
        Self::with_env_credentials(url).map_err(|error| error.to_string())
    }
}
