//! Generates the random symbols that mask a commitment: a tail (random coefficients) for every row
//! and a salt for every Merkle leaf. They are derived from a key, so they are generated on demand.
//! Only models registered with an epoch (hidden weights) use masks.

use super::{CodeShape, CommitKernels};
use obelysk_parallel::prelude::*;
use obelysk_protocol::field::{M31, QM31};
use obelysk_protocol::masks::{Key, Stream};
use obelysk_protocol::verifier::code::{CodeDomain, double_x};

/// The key and sizes of a commitment's random masks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Masks {
    /// The key, which must be unique to this tree. Two trees with equal tails leak the difference
    /// of their rows.
    pub key: Key,
    /// Number of symbols in a row's tail.
    pub tail: u32,
    /// Number of symbols in a leaf's salt.
    pub salt: u32,
}

impl Masks {
    /// Returns the tail of a row.
    #[must_use]
    pub fn tail(&self, row: usize) -> Vec<M31> {
        self.key
            .symbols(Stream::Tail(row as u32), 0, self.tail as usize)
    }

    /// Returns `sum_row coefficients[row] · tail(row)`, the tail of that linear combination of
    /// rows.
    #[must_use]
    pub fn combined_tail(&self, backend: &impl CommitKernels, coefficients: &[QM31]) -> Vec<QM31> {
        backend.combine_tails(self, coefficients)
    }

    /// Turns unmasked leaves at `positions` into masked leaves by adding the tails' contributions
    /// and appending the salts.
    #[must_use]
    pub(crate) fn mask_leaves(
        &self,
        leaves: &[M31],
        code: CodeShape,
        positions: &[usize],
    ) -> Vec<M31> {
        let domain = CodeDomain::new(code.log_n());
        let rows = leaves.len() / positions.len().max(1);
        let tails: Vec<Vec<M31>> = (0..rows)
            .into_par_iter()
            .map(|row| self.tail(row))
            .collect();
        let leaf = |(leaf, &position): (&[M31], &usize)| {
            let basis = basis(&domain, code.h, self.tail as usize, position);
            let symbol = |(&symbol, tail): (&M31, &Vec<M31>)| {
                tail.iter()
                    .zip(&basis)
                    .fold(symbol, |sum, (&a, &b)| sum + a * b)
            };
            let salts = (0..self.salt).map(|i| self.key.symbol(Stream::Salt(i), position as u64));
            leaf.iter()
                .zip(&tails)
                .map(symbol)
                .chain(salts)
                .collect::<Vec<M31>>()
        };
        leaves
            .par_chunks_exact(rows.max(1))
            .zip(positions)
            .concat_map(leaf)
    }
}

/// Evaluates, at `position`, the basis functions of the `len` coefficients starting at index `2^h`.
/// Bit 0 of an index selects the factor y, and bit k selects `π^(k-1)(x)`.
fn basis(domain: &CodeDomain, h: u32, len: usize, position: usize) -> Vec<M31> {
    let (x, y) = domain.point(position);
    let doubled = |times: u32| (0..times).fold(x, |x, _| double_x(x));
    let mut out = vec![doubled(h - 1)];
    while out.len() < len {
        let factor = match out.len().ilog2() {
            0 => y,
            k => doubled(k - 1),
        };
        let upper: Vec<M31> = out.iter().map(|&v| v * factor).collect();
        out.extend(upper);
    }
    out
}
