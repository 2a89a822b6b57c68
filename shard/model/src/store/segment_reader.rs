//! Decodes a segment's file while it is read and hashed, so that its weights are in memory once and
//! pass through the cache once.

use super::{DIGEST_BYTES, MAGIC, MAX_MATRICES, MAX_NAME_BYTES, VERSIONS};
use crate::weights::{Matrix, SegmentWeights};
use std::io::{self, Read};

/// Bytes that are read and hashed at a time. They stay in the L2 cache, and BLAKE3 is fastest on
/// aligned pieces whose length is a power of two.
const PIECE_BYTES: u64 = 128 << 10;

const TRUNCATED: &str = "the file is truncated";

pub(super) enum ReadError {
    Io(io::Error),
    Invalid(&'static str),
}

/// Decodes a file of `len` bytes, and returns its weights and its verified digest.
pub(super) fn decode(
    source: &mut dyn Read,
    len: u64,
) -> Result<(SegmentWeights, [u8; DIGEST_BYTES]), ReadError> {
    let mut reader = SegmentReader {
        source,
        unread: len
            .checked_sub(DIGEST_BYTES as u64)
            .ok_or(ReadError::Invalid(TRUNCATED))?,
        piece: Vec::new(),
        position: 0,
        hasher: blake3::Hasher::new(),
    };
    if reader.array()? != MAGIC {
        return Err(ReadError::Invalid("the file is not a weight segment"));
    }
    let version = u16::from_le_bytes(reader.array()?);
    if !VERSIONS.contains(&version) {
        return Err(ReadError::Invalid(
            "the file has an unsupported format version",
        ));
    }
    let matrices = match reader.matrices(version == VERSIONS[1]) {
        Err(error @ ReadError::Io(_)) => return Err(error),
        other => other,
    };
    // Damage is reported before anything that it may have caused.
    let digest = reader.finish()?;
    Ok((
        SegmentWeights {
            matrices: matrices?,
        },
        digest,
    ))
}

struct SegmentReader<'a> {
    source: &'a mut dyn Read,
    /// Bytes between `piece` and the digest.
    unread: u64,
    piece: Vec<u8>,
    /// Bytes of `piece` that have been decoded.
    position: usize,
    hasher: blake3::Hasher,
}

impl SegmentReader<'_> {
    fn matrices(&mut self, is_int16: bool) -> Result<Vec<Matrix>, ReadError> {
        let count = u16::from_le_bytes(self.array()?);
        if count > MAX_MATRICES {
            return Err(ReadError::Invalid("too many matrices"));
        }
        let matrices = (0..count)
            .map(|_| self.matrix(is_int16))
            .collect::<Result<_, _>>()?;
        if self.remaining() > 0 {
            return Err(ReadError::Invalid("bytes follow the last matrix"));
        }
        Ok(matrices)
    }

    fn matrix(&mut self, is_int16: bool) -> Result<Matrix, ReadError> {
        let [length] = self.array()?.map(usize::from);
        if length > MAX_NAME_BYTES {
            return Err(ReadError::Invalid("a matrix name is too long"));
        }
        let name = String::from_utf8(self.take(length, u8::from)?)
            .map_err(|_| ReadError::Invalid("a matrix name is not UTF-8"))?;
        let inputs = u32::from_le_bytes(self.array()?) as usize;
        let outputs = u32::from_le_bytes(self.array()?) as usize;
        let count = inputs.saturating_mul(outputs);
        Ok(Matrix {
            name,
            inputs,
            outputs,
            data: self.take(count, u8::cast_signed)?,
            high: self.take(if is_int16 { count } else { 0 }, u8::cast_signed)?,
        })
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], ReadError> {
        self.take(N, u8::from)?
            .try_into()
            .map_err(|_| ReadError::Invalid(TRUNCATED))
    }

    /// Decodes `count` bytes. It never allocates more than the file has left.
    fn take<T>(&mut self, count: usize, convert: impl Fn(u8) -> T) -> Result<Vec<T>, ReadError> {
        if count as u64 > self.remaining() {
            return Err(ReadError::Invalid(TRUNCATED));
        }
        let mut out = Vec::new();
        out.try_reserve_exact(count)
            .map_err(|error| ReadError::Io(error.into()))?;
        while out.len() < count {
            if self.position == self.piece.len() {
                self.read_piece()?;
            }
            let end = self.piece.len().min(self.position + count - out.len());
            out.extend(
                self.piece[self.position..end]
                    .iter()
                    .map(|&byte| convert(byte)),
            );
            self.position = end;
        }
        Ok(out)
    }

    fn remaining(&self) -> u64 {
        self.unread + (self.piece.len() - self.position) as u64
    }

    fn read_piece(&mut self) -> Result<(), ReadError> {
        let len = self.unread.min(PIECE_BYTES);
        self.piece.resize(len as usize, 0);
        self.source
            .read_exact(&mut self.piece)
            .map_err(ReadError::Io)?;
        self.hasher.update(&self.piece);
        self.unread -= len;
        self.position = 0;
        Ok(())
    }

    /// Hashes whatever has not been decoded, and compares the digest.
    fn finish(mut self) -> Result<[u8; DIGEST_BYTES], ReadError> {
        while self.unread > 0 {
            self.read_piece()?;
        }
        let mut digest = [0; DIGEST_BYTES];
        self.source.read_exact(&mut digest).map_err(ReadError::Io)?;
        if self.hasher.finalize() != digest {
            return Err(ReadError::Invalid("the BLAKE3 digest does not match"));
        }
        Ok(digest)
    }
}
