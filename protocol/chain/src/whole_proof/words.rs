//! Writes and reads the 16-bit words of a program (a segment's circuit as the verifier contract
//! reads it), and manages its pool of coefficients.
//!
//! Writing a value that does not fit in a word is an error, and so is reading past the end.

use crate::error::{ProgramError, ReadError};
use obelysk_protocol::circuit::expr::Source;
use obelysk_protocol::circuit::segment::Coord;
use obelysk_protocol::field::M31;
use std::collections::BTreeMap;

/// Exclusive bound on the index of a coordinate or claimed value (12 bits).
pub(crate) const INDEX_BOUND: u64 = 1 << 12;
/// Exclusive bound on the index of a column or other source (13 bits).
pub(crate) const SOURCE_BOUND: u64 = 1 << 13;
/// Exclusive bound on a number of variables: nothing in a circuit has `2^32` rows.
pub(crate) const LOG_BOUND: u64 = 32;
/// Flag that is added to the length of a detached list, one whose values are sent apart from the
/// program.
pub(crate) const DETACHED_FLAG: u64 = 1 << 31;
/// Exclusive bound on the index of a coefficient (14 bits).
pub(crate) const COEFFICIENT_BOUND: u64 = 1 << 14;

/// Collects a program's words and its pool of distinct coefficients.
#[derive(Debug, Default)]
pub(crate) struct WordWriter {
    pub words: Vec<u64>,
    pub coefficients: Vec<u64>,
    pool_index: BTreeMap<u32, usize>,
}

impl WordWriter {
    /// Writes one word. `what` names the value in the error.
    pub fn write_word(&mut self, what: &'static str, value: u64) -> Result<(), ProgramError> {
        self.write_bounded(what, value, 1 << 16)
    }

    /// Writes one word, which must be below `bound`.
    pub(crate) fn write_bounded(
        &mut self,
        what: &'static str,
        value: u64,
        bound: u64,
    ) -> Result<(), ProgramError> {
        check_bound(what, value, bound)?;
        self.words.push(value);
        Ok(())
    }

    /// Writes a 32-bit number as two words, low word first.
    pub(crate) fn write_u32(&mut self, what: &'static str, value: u64) -> Result<(), ProgramError> {
        check_bound(what, value, 1 << 32)?;
        self.words.extend([value & 0xffff, value >> 16]);
        Ok(())
    }

    /// Writes a number of variables.
    pub fn write_log(&mut self, what: &'static str, value: usize) -> Result<(), ProgramError> {
        self.write_bounded(what, value as u64, LOG_BOUND)
    }

    /// Writes `kind * bound + index` as one word; `index` must be below `bound`.
    pub(crate) fn write_tagged(
        &mut self,
        what: &'static str,
        kind: u64,
        index: u64,
        bound: u64,
    ) -> Result<(), ProgramError> {
        check_bound(what, index, bound)?;
        self.write_word(what, kind * bound + index)
    }

    /// Returns a coefficient's index in the pool, adding the coefficient on first use.
    pub(crate) fn intern(&mut self, value: M31) -> Result<u64, ProgramError> {
        let next = self.coefficients.len();
        let index = *self.pool_index.entry(value.0).or_insert(next) as u64;
        check_bound("coefficients", index, COEFFICIENT_BOUND)?;
        if index == next as u64 {
            self.coefficients.push(value.0.into());
        }
        Ok(index)
    }

    /// Writes a coefficient as its index in the pool.
    pub(crate) fn write_coefficient(&mut self, value: M31) -> Result<(), ProgramError> {
        let index = self.intern(value)?;
        self.words.push(index);
        Ok(())
    }

    /// Writes a length-prefixed list of coordinates.
    pub(crate) fn write_coords(&mut self, coords: &[Coord]) -> Result<(), ProgramError> {
        self.write_word("coordinates", coords.len() as u64)?;
        for coord in coords {
            let (kind, index) = match *coord {
                Coord::Rho(k) => (0, k),
                Coord::Kappa(k) => (1, k),
                Coord::Half => (2, 0),
                Coord::BoundaryIn(k) => (3, k),
                Coord::BoundaryOut(k) => (4, k),
            };
            self.write_tagged("coordinates of a point", kind, index as u64, INDEX_BOUND)?;
        }
        Ok(())
    }

    /// Writes a length-prefixed list of column ids.
    pub fn write_columns(&mut self, what: &'static str, ids: &[u32]) -> Result<(), ProgramError> {
        self.write_word(what, ids.len() as u64)?;
        ids.iter()
            .try_for_each(|&id| self.write_bounded("columns", id.into(), SOURCE_BOUND))
    }

    /// Writes a source as its kind and index.
    pub(crate) fn write_source(&mut self, source: Source) -> Result<(), ProgramError> {
        let (kind, index) = match source {
            Source::Col(i) => (0, i),
            Source::Param(i) => (1, i),
            Source::Public(i) => (2, i),
            Source::Mask => (3, 0),
            Source::Sum(i) => (4, i),
        };
        self.write_tagged(
            "columns, parameters or public columns",
            kind,
            index.into(),
            SOURCE_BOUND,
        )
    }
}

fn check_bound(what: &'static str, found: u64, bound: u64) -> Result<(), ProgramError> {
    if found < bound {
        Ok(())
    } else {
        Err(ProgramError::Limit {
            what,
            found,
            bound: bound - 1,
        })
    }
}

/// A cursor over untrusted words.
#[derive(Debug)]
pub(crate) struct WordReader<'a> {
    words: &'a [u64],
    coefficients: &'a [M31],
    position: usize,
}

impl<'a> WordReader<'a> {
    pub fn new(words: &'a [u64], coefficients: &'a [M31]) -> Self {
        Self {
            words,
            coefficients,
            position: 0,
        }
    }

    /// Returns an error that points to the word just read.
    pub fn error(&self, what: &'static str) -> ReadError {
        ReadError::Program {
            at: self.position.saturating_sub(1),
            what,
        }
    }

    pub fn read_word(&mut self) -> Result<usize, ReadError> {
        let word = self
            .words
            .get(self.position)
            .copied()
            .ok_or(ReadError::Program {
                at: self.position,
                what: "the program ends too early",
            })?;
        self.position += 1;
        Ok(word as usize)
    }

    /// Reads a number of variables.
    pub fn read_log(&mut self) -> Result<usize, ReadError> {
        let log = self.read_word()?;
        if (log as u64) < LOG_BOUND {
            Ok(log)
        } else {
            Err(self.error("a number of variables is too large"))
        }
    }

    /// Reads a 32-bit number from two words, low word first.
    pub(crate) fn read_u32(&mut self) -> Result<usize, ReadError> {
        Ok(self.read_word()? | self.read_word()? << 16)
    }

    /// Reads a word that holds `kind * bound + index`, and returns the kind and the index.
    pub(crate) fn read_tagged(&mut self, bound: u64) -> Result<(usize, usize), ReadError> {
        let word = self.read_word()?;
        Ok((word / bound as usize, word % bound as usize))
    }

    pub(crate) fn coefficient_at(&self, index: usize) -> Result<M31, ReadError> {
        self.coefficients
            .get(index)
            .copied()
            .ok_or_else(|| self.error("a coefficient index is out of range"))
    }

    pub(crate) fn read_coefficient(&mut self) -> Result<M31, ReadError> {
        let index = self.read_word()?;
        self.coefficient_at(index)
    }

    /// Reads `n` items. Nothing is allocated in advance, because `n` is untrusted.
    pub(crate) fn read_items<T>(
        &mut self,
        n: usize,
        item: impl Fn(&mut Self) -> Result<T, ReadError>,
    ) -> Result<Vec<T>, ReadError> {
        (0..n).map(|_| item(self)).collect()
    }

    /// Reads a length-prefixed list.
    pub fn read_list<T>(
        &mut self,
        item: impl Fn(&mut Self) -> Result<T, ReadError>,
    ) -> Result<Vec<T>, ReadError> {
        let n = self.read_word()?;
        self.read_items(n, item)
    }

    pub(crate) fn read_coords(&mut self) -> Result<Vec<Coord>, ReadError> {
        self.read_list(|reader| match reader.read_tagged(INDEX_BOUND)? {
            (0, k) => Ok(Coord::Rho(k)),
            (1, k) => Ok(Coord::Kappa(k)),
            (2, 0) => Ok(Coord::Half),
            (3, k) => Ok(Coord::BoundaryIn(k)),
            (4, k) => Ok(Coord::BoundaryOut(k)),
            _ => Err(reader.error("an unknown coordinate")),
        })
    }

    pub fn read_column(&mut self) -> Result<u32, ReadError> {
        Ok(self.read_word()? as u32)
    }

    pub(crate) fn read_source(&mut self) -> Result<Source, ReadError> {
        match self.read_tagged(SOURCE_BOUND)? {
            (0, i) => Ok(Source::Col(i as u32)),
            (1, i) => Ok(Source::Param(i as u32)),
            (2, i) => Ok(Source::Public(i as u32)),
            (3, 0) => Ok(Source::Mask),
            (4, i) => Ok(Source::Sum(i as u32)),
            _ => Err(self.error("an unknown source")),
        }
    }

    /// Checks that all words have been read.
    ///
    /// # Errors
    /// [`ReadError::Program`] if any word remains other than the zero padding of the last felt.
    pub fn finish(&self, per_felt: usize) -> Result<(), ReadError> {
        let unread_words = self.words.get(self.position..).unwrap_or(&[]);
        let is_only_padding = unread_words.len() < per_felt && unread_words.iter().all(|&w| w == 0);
        if is_only_padding {
            Ok(())
        } else {
            Err(ReadError::Program {
                at: self.position,
                what: "words follow the last relation",
            })
        }
    }
}
