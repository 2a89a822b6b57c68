//! Reads and writes the primitives of a serialised proof. The reader never goes past the end of its
//! input and rejects non-canonical field elements.
//!
//! Counts in the input are never trusted: each is first compared with a bound derived from public
//! shapes. Descriptors, join tokens, the cluster's log and a registration's records are read with
//! the same [`Reader`].

use crate::field::{M31, P, QM31, QM31_BYTES, from_bytes, to_bytes};
use crate::transcript::Digest;

/// An error while reading proof bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BytesError {
    /// Fewer bytes left than the next item needs.
    #[error("input ends {missing} bytes too early: the proof is truncated, request it again")]
    Truncated {
        /// Bytes that were missing.
        missing: usize,
    },
    /// A coordinate that is not below the modulus `p = 2^31 - 1`: the same element would have two
    /// encodings.
    #[error("field element at byte {at} is not canonical: the sender must reduce modulo p")]
    NonCanonical {
        /// Offset of the element.
        at: usize,
    },
    /// A count above the bound that public shapes allow.
    #[error(
        "count {found} exceeds the bound {bound}: the proof does not match the registered shape"
    )]
    TooMany {
        /// The count read.
        found: usize,
        /// The largest count allowed.
        bound: usize,
    },
}

/// A bounds-checked cursor over untrusted bytes.
#[derive(Clone, Debug)]
pub struct Reader<'a> {
    data: &'a [u8],
    position: usize,
}

impl<'a> Reader<'a> {
    /// Starts at the first byte.
    #[must_use]
    pub fn new(data: &'a [u8]) -> Self {
        Self { data, position: 0 }
    }

    /// Returns the number of unread bytes. Compare it with 0 to reject trailing data.
    #[must_use]
    pub fn remaining(&self) -> usize {
        self.data.len().saturating_sub(self.position)
    }

    /// Reads the next `n` bytes.
    ///
    /// # Errors
    /// [`BytesError::Truncated`] if fewer bytes are left. The cursor then does not move.
    pub fn take(&mut self, n: usize) -> Result<&'a [u8], BytesError> {
        let missing = n.saturating_sub(self.remaining());
        let end = self.position.saturating_add(n);
        let out = self
            .data
            .get(self.position..end)
            .ok_or(BytesError::Truncated { missing })?;
        self.position = end;
        Ok(out)
    }

    /// Reads all remaining bytes.
    pub fn rest(&mut self) -> &'a [u8] {
        self.take(self.remaining()).unwrap_or_default()
    }

    /// Reads the next `N` bytes.
    ///
    /// # Errors
    /// As [`Self::take`].
    pub fn array<const N: usize>(&mut self) -> Result<[u8; N], BytesError> {
        let mut out = [0u8; N];
        out.copy_from_slice(self.take(N)?);
        Ok(out)
    }

    /// Reads one byte.
    ///
    /// # Errors
    /// As [`Self::take`].
    pub fn u8(&mut self) -> Result<u8, BytesError> {
        Ok(u8::from_le_bytes(self.array()?))
    }

    /// Reads a little-endian `u32`.
    ///
    /// # Errors
    /// As [`Self::take`].
    pub fn u32(&mut self) -> Result<u32, BytesError> {
        Ok(u32::from_le_bytes(self.array()?))
    }

    /// Reads a little-endian `u64`.
    ///
    /// # Errors
    /// As [`Self::take`].
    pub fn u64(&mut self) -> Result<u64, BytesError> {
        Ok(u64::from_le_bytes(self.array()?))
    }

    /// Reads a 32-byte digest.
    ///
    /// # Errors
    /// As [`Self::take`].
    pub fn digest(&mut self) -> Result<Digest, BytesError> {
        self.array()
    }

    /// Reads a `u32` count of at most `bound`.
    ///
    /// # Errors
    /// [`BytesError::TooMany`] above the bound, else as [`Self::take`].
    pub fn count(&mut self, bound: usize) -> Result<usize, BytesError> {
        let found = self.u32()? as usize;
        if found > bound {
            Err(BytesError::TooMany { found, bound })
        } else {
            Ok(found)
        }
    }

    /// Reads a canonical base-field element (4 bytes).
    ///
    /// # Errors
    /// [`BytesError::NonCanonical`] for a value `>= p`, else as [`Self::take`].
    pub fn base(&mut self) -> Result<M31, BytesError> {
        let at = self.position;
        let raw = self.u32()?;
        if raw >= P {
            Err(BytesError::NonCanonical { at })
        } else {
            Ok(M31::from_u32_unchecked(raw))
        }
    }

    /// Reads a canonical extension element (16 bytes).
    ///
    /// # Errors
    /// [`BytesError::NonCanonical`] for a coordinate `>= p`, else as [`Self::take`].
    pub fn felt(&mut self) -> Result<QM31, BytesError> {
        let at = self.position;
        from_bytes(&self.array::<QM31_BYTES>()?).ok_or(BytesError::NonCanonical { at })
    }

    /// Reads `n` items with `item`. No memory is reserved up front, so a large count allocates only
    /// as much as the data supplies.
    ///
    /// # Errors
    /// The first error of `item`.
    pub fn many<T>(
        &mut self,
        n: usize,
        item: impl Fn(&mut Self) -> Result<T, BytesError>,
    ) -> Result<Vec<T>, BytesError> {
        (0..n).map(|_| item(self)).collect()
    }
}

/// Appends a `u32` count.
pub fn put_count(out: &mut Vec<u8>, n: usize) {
    debug_assert!(u32::try_from(n).is_ok());
    out.extend_from_slice(&(n as u32).to_le_bytes());
}

/// Appends extension elements in canonical form.
pub(crate) fn put_felts<'a>(out: &mut Vec<u8>, values: impl IntoIterator<Item = &'a QM31>) {
    for v in values {
        out.extend_from_slice(&to_bytes(*v));
    }
}

/// Appends base-field elements in canonical form.
pub(crate) fn put_base<'a>(out: &mut Vec<u8>, values: impl IntoIterator<Item = &'a M31>) {
    for v in values {
        out.extend_from_slice(&v.0.to_le_bytes());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn never_reads_past_the_end() {
        let mut reader = Reader::new(&[1, 2, 3]);
        assert_eq!(reader.u32(), Err(BytesError::Truncated { missing: 1 }));
        assert_eq!(
            reader.take(usize::MAX),
            Err(BytesError::Truncated {
                missing: usize::MAX - 3
            })
        );
        assert_eq!((reader.u8(), reader.remaining()), (Ok(1), 2));
    }

    #[test]
    fn rejects_p_and_large_counts() {
        let bytes = P.to_le_bytes();
        assert_eq!(
            Reader::new(&bytes).base(),
            Err(BytesError::NonCanonical { at: 0 })
        );
        assert!(matches!(
            Reader::new(&bytes).count(7),
            Err(BytesError::TooMany { bound: 7, .. })
        ));
    }
}
