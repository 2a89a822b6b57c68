//! Packs small numbers into felts (elements of Starknet's field), and unpacks them.
//!
//! Unpacking rejects a number that is out of range and any bit set above the last number, so every
//! list has exactly one packing.

use super::error::ReadError;
use obelysk_protocol::field::{M31, P, QM31};
use starknet_types_core::felt::Felt;

/// A layout of several fixed-width numbers in one felt, with the first number in the lowest bits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Packing {
    bits: usize,
    per_felt: usize,
    /// Exclusive upper bound on each number.
    bound: u64,
}

/// Packing of M31 elements (symbols), which must be below the modulus `p = 2^31 - 1`: 8 per felt.
pub const SYMBOLS: Packing = Packing {
    bits: 31,
    per_felt: 8,
    bound: P as u64,
};
/// Packing of a program's 16-bit words: 15 per felt.
pub(crate) const WORDS: Packing = Packing {
    bits: 16,
    per_felt: 15,
    bound: 1 << 16,
};
/// Packing of 32-bit numbers: 7 per felt.
pub const HALVES: Packing = Packing {
    bits: 32,
    per_felt: 7,
    bound: 1 << 32,
};
/// Packing of 64-bit nonces: 3 per felt.
pub const NONCES: Packing = Packing {
    bits: 64,
    per_felt: 3,
    bound: u64::MAX,
};

impl Packing {
    /// Returns the number of felts that `n` numbers occupy.
    #[must_use]
    pub fn felts(self, n: usize) -> usize {
        n.div_ceil(self.per_felt)
    }

    /// Returns the number of values packed in one felt.
    #[must_use]
    pub(crate) fn per_felt(self) -> usize {
        self.per_felt
    }

    /// Appends numbers, starting in a new felt. The numbers must be in range.
    pub fn put(self, numbers: &[u64], out: &mut Vec<Felt>) {
        out.extend(numbers.chunks(self.per_felt).map(|chunk| self.pack(chunk)));
    }

    fn pack(self, numbers: &[u64]) -> Felt {
        let mut limbs = [0u64; 4];
        for (i, &n) in numbers.iter().enumerate() {
            let limb = i * self.bits / 64;
            let shift = i * self.bits % 64;
            limbs[limb] |= n << shift;
            if shift + self.bits > 64 {
                limbs[limb + 1] |= n >> (64 - shift);
            }
        }
        let mut bytes = [0u8; 32];
        for (chunk, limb) in bytes.as_chunks_mut::<8>().0.iter_mut().zip(limbs) {
            chunk.copy_from_slice(&limb.to_le_bytes());
        }
        Felt::from_bytes_le(&bytes)
    }

    /// Unpacks the first `n` numbers of a felt. Returns `None` unless they are in range and pack to
    /// exactly this felt.
    fn unpack(self, felt: &Felt, n: usize) -> Option<Vec<u64>> {
        let limbs = felt.to_le_digits();
        let mask = if self.bits == 64 {
            u64::MAX
        } else {
            (1 << self.bits) - 1
        };
        let number = |i: usize| {
            let limb = i * self.bits / 64;
            let shift = i * self.bits % 64;
            let low = limbs[limb] >> shift;
            let high = if shift + self.bits > 64 {
                limbs[limb + 1] << (64 - shift)
            } else {
                0
            };
            (low | high) & mask
        };
        let numbers: Vec<u64> = (0..n).map(number).collect();
        let fits = self.bits == 64 || numbers.iter().all(|&n| n < self.bound);
        (fits && self.pack(&numbers) == *felt).then_some(numbers)
    }
}

/// Appends extension-field elements as one stream, two per felt, starting in a new felt.
pub fn put_extension(values: &[QM31], out: &mut Vec<Felt>) {
    let coordinates: Vec<u64> = values
        .iter()
        .flat_map(|v| v.to_m31_array().map(|c| c.0.into()))
        .collect();
    SYMBOLS.put(&coordinates, out);
}

/// Returns the number of felts in a stream of this many extension-field elements.
pub(super) fn extension_felts(elements: usize) -> usize {
    SYMBOLS.felts(4 * elements)
}

/// A cursor over untrusted felts.
#[derive(Clone, Debug)]
pub struct Felts<'a> {
    data: &'a [Felt],
    position: usize,
}

impl<'a> Felts<'a> {
    /// Starts at the first felt.
    #[must_use]
    pub fn new(data: &'a [Felt]) -> Self {
        Self { data, position: 0 }
    }

    /// Reads the next `n` felts.
    ///
    /// # Errors
    /// [`ReadError::Truncated`] if fewer are left.
    pub fn take(&mut self, n: usize) -> Result<&'a [Felt], ReadError> {
        let remaining = self.data.len() - self.position;
        let end = self.position.saturating_add(n);
        let out = self
            .data
            .get(self.position..end)
            .ok_or(ReadError::Truncated {
                missing: n.saturating_sub(remaining),
            })?;
        self.position = end;
        Ok(out)
    }

    /// Reads the next felt.
    ///
    /// # Errors
    /// As [`Self::take`].
    pub fn felt(&mut self) -> Result<Felt, ReadError> {
        Ok(self.take(1)?.first().copied().unwrap_or_default())
    }

    /// Returns the number of felts read so far.
    #[must_use]
    pub fn position(&self) -> usize {
        self.position
    }

    /// Checks that all felts have been read.
    ///
    /// # Errors
    /// [`ReadError::Surplus`] if any felt is left.
    pub fn finish(&self) -> Result<(), ReadError> {
        match self.data.len() - self.position {
            0 => Ok(()),
            left => Err(ReadError::Surplus { left }),
        }
    }

    /// Reads `n` packed numbers.
    ///
    /// # Errors
    /// [`ReadError::NotCanonical`], or as [`Self::take`]. Memory is allocated only after the felts
    /// are known to be present.
    pub(crate) fn numbers(&mut self, packing: Packing, n: usize) -> Result<Vec<u64>, ReadError> {
        let first = self.position;
        let felts = self.take(packing.felts(n))?;
        let mut out = Vec::with_capacity(n);
        for (i, felt) in felts.iter().enumerate() {
            let count = packing.per_felt.min(n - out.len());
            out.extend(
                packing
                    .unpack(felt, count)
                    .ok_or(ReadError::NotCanonical { at: first + i })?,
            );
        }
        Ok(out)
    }

    /// Reads `n` packed base-field elements.
    ///
    /// # Errors
    /// As [`Self::numbers`].
    pub(crate) fn symbols(&mut self, n: usize) -> Result<Vec<M31>, ReadError> {
        Ok(self
            .numbers(SYMBOLS, n)?
            .into_iter()
            .map(|v| M31::from_u32_unchecked(v as u32))
            .collect())
    }

    /// Reads a stream of `n` extension-field elements.
    ///
    /// # Errors
    /// As [`Self::numbers`].
    pub(crate) fn extension(&mut self, n: usize) -> Result<Vec<QM31>, ReadError> {
        let coordinates = self.symbols(n.saturating_mul(4))?;
        Ok(coordinates
            .as_chunks::<4>()
            .0
            .iter()
            .map(|c| QM31::from_m31_array(*c))
            .collect())
    }

    /// Reads one number below 2^64 that has a felt to itself.
    ///
    /// # Errors
    /// [`ReadError::NotCanonical`], or as [`Self::take`].
    pub fn number(&mut self) -> Result<u64, ReadError> {
        Ok(self
            .numbers(NONCES, 1)?
            .first()
            .copied()
            .unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packing_round_trips_and_is_canonical() {
        for (packing, max_value) in [
            (SYMBOLS, u64::from(P) - 1),
            (WORDS, 65_535),
            (NONCES, u64::MAX),
        ] {
            for n in [0, 1, 2, 3, 4, 8, 9, 15, 16, 31] {
                let numbers: Vec<u64> = (0..n as u64)
                    .map(|i| if i % 3 == 0 { max_value - i } else { i * 77 })
                    .collect();
                let mut felts = Vec::new();
                packing.put(&numbers, &mut felts);
                assert_eq!(felts.len(), packing.felts(n));
                let mut reader = Felts::new(&felts);
                assert_eq!(
                    (reader.numbers(packing, n), reader.finish()),
                    (Ok(numbers), Ok(()))
                );
                assert!(n == 0 || Felts::new(&felts[1..]).numbers(packing, n).is_err());
                // Setting any single bit above the packed numbers must be rejected.
                let count = n.min(packing.per_felt);
                for bit in (count * packing.bits..251).take(if n == 0 { 0 } else { 251 }) {
                    let mut bad = felts.clone();
                    bad[0] += Felt::TWO.pow(bit as u64);
                    assert_eq!(
                        Felts::new(&bad).numbers(packing, n.min(packing.per_felt)),
                        Err(ReadError::NotCanonical { at: 0 })
                    );
                }
            }
        }
    }

    #[test]
    fn unreduced_symbol_is_rejected() {
        let mut felts = Vec::new();
        put_extension(&[QM31::from_u32_unchecked(1, 2, 3, 4); 3], &mut felts);
        assert_eq!(felts.len(), 2);
        felts[1] += Felt::from(P) * Felt::TWO.pow(93u32) - Felt::from(4u8) * Felt::TWO.pow(93u32);
        assert_eq!(
            Felts::new(&felts).extension(3),
            Err(ReadError::NotCanonical { at: 1 })
        );
    }
}
