//! Little-endian encoding and decoding for ledger entries. Every length is bounded before anything
//! is allocated, and truncated or oversized input yields `None`.

use obelysk_protocol::verifier::bytes;
use obelysk_wire::BlobRef;

/// Appends encoded values to a buffer.
#[derive(Default)]
pub(super) struct Writer(pub(super) Vec<u8>);

impl Writer {
    pub(super) fn u8(&mut self, value: u8) {
        self.0.push(value);
    }

    pub(super) fn u32(&mut self, value: u32) {
        self.0.extend_from_slice(&value.to_le_bytes());
    }

    pub(super) fn u64(&mut self, value: u64) {
        self.0.extend_from_slice(&value.to_le_bytes());
    }

    pub(super) fn raw(&mut self, bytes: &[u8]) {
        self.0.extend_from_slice(bytes);
    }

    /// Writes a length prefix followed by the bytes.
    pub(super) fn bytes(&mut self, bytes: &[u8]) {
        self.length_prefix(bytes.len());
        self.raw(bytes);
    }

    pub(super) fn length_prefix(&mut self, count: usize) {
        self.u32(u32::try_from(count).unwrap_or(u32::MAX));
    }

    pub(super) fn blob(&mut self, blob: BlobRef) {
        self.raw(&blob.digest);
        self.u64(blob.length);
    }

    pub(super) fn blobs(&mut self, blobs: &[BlobRef]) {
        self.length_prefix(blobs.len());
        blobs.iter().for_each(|blob| self.blob(*blob));
    }
}

/// Decodes values from the front of a byte slice.
pub(super) struct Reader<'a>(bytes::Reader<'a>);

impl<'a> Reader<'a> {
    pub(super) fn new(bytes: &'a [u8]) -> Self {
        Self(bytes::Reader::new(bytes))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.remaining() == 0
    }

    pub(super) fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.0.array().ok()
    }

    pub(super) fn u8(&mut self) -> Option<u8> {
        self.0.u8().ok()
    }

    pub(super) fn u32(&mut self) -> Option<u32> {
        self.0.u32().ok()
    }

    pub(super) fn u64(&mut self) -> Option<u64> {
        self.0.u64().ok()
    }

    /// Reads a length prefix of at most `max_len`, followed by the bytes.
    pub(super) fn bytes(&mut self, max_len: usize) -> Option<&'a [u8]> {
        let length = self.0.count(max_len).ok()?;
        self.0.take(length).ok()
    }

    pub(super) fn text(&mut self, max_len: usize) -> Option<String> {
        std::str::from_utf8(self.bytes(max_len)?)
            .ok()
            .map(str::to_owned)
    }

    pub(super) fn blob(&mut self) -> Option<BlobRef> {
        Some(BlobRef {
            digest: self.array()?,
            length: self.u64()?,
        })
    }

    /// Reads a list of at most `max_len` elements. It grows only as they are read.
    pub(super) fn list<T>(
        &mut self,
        max_len: usize,
        mut read_item: impl FnMut(&mut Self) -> Option<T>,
    ) -> Option<Vec<T>> {
        let count = self.0.count(max_len).ok()?;
        (0..count).map(|_| read_item(self)).collect()
    }

    pub(super) fn blobs(&mut self, max_len: usize) -> Option<Vec<BlobRef>> {
        self.list(max_len, Self::blob)
    }
}
