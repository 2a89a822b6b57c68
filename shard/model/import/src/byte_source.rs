//! Defines a source of checkpoint bytes other than the local disk.

/// Serves byte ranges of a checkpoint's files, for example from a hub, a bucket or a cache of
/// downloaded tensors.
pub trait ByteSource: Send + Sync {
    /// Fills `out` with the bytes of `file` from `offset` on.
    ///
    /// # Errors
    /// Fails if the source cannot serve all of the requested bytes.
    fn read_at(&self, file: &str, offset: u64, out: &mut [u8]) -> std::io::Result<()>;
}
