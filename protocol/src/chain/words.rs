//! 16-bit words of a program, and the pool of its coefficients.
//!
//! The writer refuses what does not fit a word; the reader refuses to read past the end.

use super::error::{ProgramError, ReadError};
use crate::circuit::expr::Source;
use crate::circuit::segment::Coord;
use crate::field::M31;
use std::collections::BTreeMap;

/// Coordinates and values have 12 bits of index.
pub(super) const INDEX: u64 = 1 << 12;
/// Sources have 13 bits of index.
pub(super) const COLUMNS: u64 = 1 << 13;
/// Numbers of variables are below it: no circuit has `2^32` rows of anything.
pub(super) const LOGS: u64 = 32;
/// Added to the number of values of a list that is apart.
pub(super) const APART: u64 = 1 << 31;
/// Coefficients have 14 bits.
pub(super) const COEFFICIENTS: u64 = 1 << 14;

/// Words under construction.
#[derive(Debug, Default)]
pub(super) struct WordWriter {
    pub words: Vec<u64>,
    pub coefficients: Vec<u64>,
    known: BTreeMap<u32, usize>,
}

impl WordWriter {
    /// One word.
    pub fn word(&mut self, what: &'static str, v: u64) -> Result<(), ProgramError> {
        self.below(what, v, 1 << 16)
    }

    /// One word that is below `bound`.
    pub fn below(&mut self, what: &'static str, v: u64, bound: u64) -> Result<(), ProgramError> {
        limit(what, v, bound)?;
        self.words.push(v);
        Ok(())
    }

    /// A 32-bit number: two words, low first.
    pub fn long(&mut self, what: &'static str, v: u64) -> Result<(), ProgramError> {
        limit(what, v, 1 << 32)?;
        self.words.extend([v & 0xffff, v >> 16]);
        Ok(())
    }

    /// A number of variables.
    pub fn log(&mut self, what: &'static str, v: usize) -> Result<(), ProgramError> {
        self.below(what, v as u64, LOGS)
    }

    /// `kind` above `index < bound`.
    pub fn tagged(&mut self, what: &'static str, kind: u64, index: u64, bound: u64) -> Result<(), ProgramError> {
        limit(what, index, bound)?;
        self.word(what, kind * bound + index)
    }

    /// The index of a coefficient, which joins the pool at its first use.
    pub fn pooled(&mut self, v: M31) -> Result<u64, ProgramError> {
        let next = self.coefficients.len();
        let index = *self.known.entry(v.0).or_insert(next) as u64;
        limit("coefficients", index, COEFFICIENTS)?;
        if index == next as u64 {
            self.coefficients.push(v.0.into());
        }
        Ok(index)
    }

    /// A coefficient's index.
    pub fn coefficient(&mut self, v: M31) -> Result<(), ProgramError> {
        let index = self.pooled(v)?;
        self.words.push(index);
        Ok(())
    }

    /// A list's length and its coordinates.
    pub fn coords(&mut self, coords: &[Coord]) -> Result<(), ProgramError> {
        self.word("coordinates", coords.len() as u64)?;
        for c in coords {
            let (kind, index) = match *c {
                Coord::Rho(k) => (0, k),
                Coord::Kappa(k) => (1, k),
                Coord::Half => (2, 0),
                Coord::BoundaryIn(k) => (3, k),
                Coord::BoundaryOut(k) => (4, k),
            };
            self.tagged("coordinates of a point", kind, index as u64, INDEX)?;
        }
        Ok(())
    }

    /// A list's length and its column ids.
    pub fn columns(&mut self, what: &'static str, ids: &[u32]) -> Result<(), ProgramError> {
        self.word(what, ids.len() as u64)?;
        ids.iter().try_for_each(|&id| self.below("columns", id.into(), COLUMNS))
    }

    /// A source.
    pub fn source(&mut self, s: Source) -> Result<(), ProgramError> {
        let (kind, index) = match s {
            Source::Col(i) => (0, i),
            Source::Param(i) => (1, i),
            Source::Public(i) => (2, i),
            Source::Mask => (3, 0),
            Source::Sum(i) => (4, i),
        };
        self.tagged("columns, parameters or public columns", kind, index.into(), COLUMNS)
    }
}

fn limit(what: &'static str, found: u64, bound: u64) -> Result<(), ProgramError> {
    if found < bound { Ok(()) } else { Err(ProgramError::Limit { what, found, bound: bound - 1 }) }
}

/// Words that somebody else wrote.
#[derive(Debug)]
pub(super) struct WordReader<'a> {
    words: &'a [u64],
    coefficients: &'a [M31],
    at: usize,
}

impl<'a> WordReader<'a> {
    pub fn new(words: &'a [u64], coefficients: &'a [M31]) -> Self {
        Self { words, coefficients, at: 0 }
    }

    /// An error at the word before.
    pub fn refuse(&self, what: &'static str) -> ReadError {
        ReadError::Program { at: self.at.saturating_sub(1), what }
    }

    pub fn word(&mut self) -> Result<usize, ReadError> {
        let word = self.words.get(self.at).copied().ok_or(ReadError::Program { at: self.at, what: "it ends too early" })?;
        self.at += 1;
        Ok(word as usize)
    }

    pub fn log(&mut self) -> Result<usize, ReadError> {
        let log = self.word()?;
        if (log as u64) < LOGS { Ok(log) } else { Err(self.refuse("a size that no circuit has")) }
    }

    pub fn long(&mut self) -> Result<usize, ReadError> {
        Ok(self.word()? | self.word()? << 16)
    }

    pub fn tagged(&mut self, bound: u64) -> Result<(usize, usize), ReadError> {
        let word = self.word()?;
        Ok((word / bound as usize, word % bound as usize))
    }

    pub fn pooled(&self, index: usize) -> Result<M31, ReadError> {
        self.coefficients.get(index).copied().ok_or_else(|| self.refuse("a coefficient that is not there"))
    }

    pub fn coefficient(&mut self) -> Result<M31, ReadError> {
        let index = self.word()?;
        self.pooled(index)
    }

    /// `n` items; nothing is reserved before the words are there.
    pub fn many<T>(&mut self, n: usize, item: impl Fn(&mut Self) -> Result<T, ReadError>) -> Result<Vec<T>, ReadError> {
        (0..n).map(|_| item(self)).collect()
    }

    /// A length and as many items.
    pub fn list<T>(&mut self, item: impl Fn(&mut Self) -> Result<T, ReadError>) -> Result<Vec<T>, ReadError> {
        let n = self.word()?;
        self.many(n, item)
    }

    pub fn coords(&mut self) -> Result<Vec<Coord>, ReadError> {
        self.list(|r| match r.tagged(INDEX)? {
            (0, k) => Ok(Coord::Rho(k)),
            (1, k) => Ok(Coord::Kappa(k)),
            (2, 0) => Ok(Coord::Half),
            (3, k) => Ok(Coord::BoundaryIn(k)),
            (4, k) => Ok(Coord::BoundaryOut(k)),
            _ => Err(r.refuse("an unknown coordinate")),
        })
    }

    pub fn column(&mut self) -> Result<u32, ReadError> {
        Ok(self.word()? as u32)
    }

    pub fn source(&mut self) -> Result<Source, ReadError> {
        match self.tagged(COLUMNS)? {
            (0, i) => Ok(Source::Col(i as u32)),
            (1, i) => Ok(Source::Param(i as u32)),
            (2, i) => Ok(Source::Public(i as u32)),
            (3, 0) => Ok(Source::Mask),
            (4, i) => Ok(Source::Sum(i as u32)),
            _ => Err(self.refuse("an unknown source")),
        }
    }

    /// # Errors
    /// If a word is left that is not padding of the last felt.
    pub fn finish(&self, per_felt: usize) -> Result<(), ReadError> {
        let rest = self.words.get(self.at..).unwrap_or(&[]);
        let ended = rest.len() < per_felt && rest.iter().all(|&w| w == 0);
        if ended { Ok(()) } else { Err(ReadError::Program { at: self.at, what: "words follow the last relation" }) }
    }
}
