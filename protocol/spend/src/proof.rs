//! Encodes a spend proof as felts, and decodes it. Every length follows from the proof's shape and
//! the query positions, and every proof has exactly one encoding.

use crate::Error;
use crate::shape::{CELLS, DEGREE, QUERIES, ROUNDS, SYMBOLS, VALUES, WORD_LOG};
use obelysk_notes::{Digest as PackedSymbols, Felt};
use obelysk_protocol::field::{M31, QM31, ZERO};
use obelysk_protocol::transcript::Digest;

/// Number of symbols packed into one felt.
const SYMBOLS_PER_FELT: usize = 8;
/// Number of felts in a leaf.
pub const LEAF_FELTS: usize = SYMBOLS / SYMBOLS_PER_FELT;
/// Number of felts before the leaves: root, rounds, values, message and nonce. One felt holds two
/// extension-field elements.
pub const HEAD_FELTS: usize = 1 + ROUNDS * DEGREE.div_ceil(2) + VALUES.div_ceil(2) + CELLS / 2 + 1;
/// Maximum number of felts in a proof. The Merkle paths are longest when they merge as late as
/// possible, in the lowest level that has fewer nodes than there are paths.
pub const MAX_FELTS: usize = {
    // Below the merge level, every path needs one sibling per level. At that level, each node that
    // lies on no path is sent, and nothing is needed above it.
    let merge_level_width = QUERIES.next_power_of_two();
    HEAD_FELTS
        + QUERIES * (LEAF_FELTS + (WORD_LOG - merge_level_width.ilog2()) as usize)
        + merge_level_width
        - QUERIES
};

/// The prover's messages before the query positions are drawn.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Head {
    /// Root of the Merkle tree over all codewords.
    pub root: Digest,
    /// For each sumcheck round, the coefficients of X, X² and X³, each minus its pad (a one-time
    /// mask).
    pub rounds: [[QM31; DEGREE]; ROUNDS],
    /// The [`VALUES`] claimed values under the kernels (weighted sums of a row's cells).
    pub values: Vec<QM31>,
    /// The linear combination of all committed rows and the mask (a random row that hides them),
    /// with [`CELLS`] cells.
    pub message: Vec<QM31>,
    /// The proof-of-work nonce, ground before the positions are drawn.
    pub nonce: u64,
}

/// The opening of the Merkle tree at the query positions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Opening {
    /// The opened leaves, ordered by position.
    pub leaves: Vec<[M31; SYMBOLS]>,
    /// The authentication nodes, in the order of
    /// [`obelysk_protocol::verifier::merkle::proof_nodes`].
    pub nodes: Vec<Digest>,
}

impl Head {
    /// Encodes the head as [`HEAD_FELTS`] felts.
    #[must_use]
    pub fn felts(&self) -> Vec<Felt> {
        let lists = self
            .rounds
            .iter()
            .map(|round| &round[..])
            .chain([&self.values[..], &self.message[..]]);
        let packed = lists.flat_map(|list| {
            pack(
                &list
                    .iter()
                    .flat_map(|value| value.to_m31_array())
                    .collect::<Vec<_>>(),
            )
        });
        [Felt::from_bytes_be(&self.root)]
            .into_iter()
            .chain(packed)
            .chain([self.nonce.into()])
            .collect()
    }

    /// Decodes a head from the front of `felts`, and advances the slice.
    ///
    /// # Errors
    /// [`Error::Length`] if too few felts remain; [`Error::Encoding`] if one is not canonical.
    pub fn read(felts: &mut &[Felt]) -> Result<Self, Error> {
        let root = take(felts, 1)?[0].to_bytes_be();
        let mut rounds = [[ZERO; DEGREE]; ROUNDS];
        for round in &mut rounds {
            round.copy_from_slice(&read_elements(felts, DEGREE)?);
        }
        let values = read_elements(felts, VALUES)?;
        let message = read_elements(felts, CELLS)?;
        let nonce = u64::try_from(take(felts, 1)?[0]).map_err(|_| Error::Encoding)?;
        Ok(Self {
            root,
            rounds,
            values,
            message,
            nonce,
        })
    }
}

impl Opening {
    /// Encodes the leaves, followed by the nodes.
    #[must_use]
    pub fn felts(&self) -> Vec<Felt> {
        pack(self.leaves.as_flattened())
            .into_iter()
            .chain(self.nodes.iter().map(Felt::from_bytes_be))
            .collect()
    }

    /// Decodes the given number of leaves, and treats all remaining felts as nodes.
    ///
    /// # Errors
    /// [`Error::Length`] if too few felts remain; [`Error::Encoding`] if one is not canonical.
    pub fn read(mut felts: &[Felt], leaf_count: usize) -> Result<Self, Error> {
        let leaves = read_symbols(&mut felts, leaf_count * SYMBOLS)?
            .as_chunks()
            .0
            .to_vec();
        Ok(Self {
            leaves,
            nodes: felts.iter().map(Felt::to_bytes_be).collect(),
        })
    }
}

fn pack(symbols: &[M31]) -> Vec<Felt> {
    let felt = |chunk: &[M31]| {
        PackedSymbols(std::array::from_fn(|i| {
            chunk.get(i).copied().unwrap_or_default()
        }))
        .felt()
    };
    symbols.chunks(SYMBOLS_PER_FELT).map(felt).collect()
}

fn take<'a>(felts: &mut &'a [Felt], count: usize) -> Result<&'a [Felt], Error> {
    felts.split_off(..count).ok_or(Error::Length)
}

fn read_symbols(felts: &mut &[Felt], count: usize) -> Result<Vec<M31>, Error> {
    let mut symbols = Vec::with_capacity(count + SYMBOLS_PER_FELT);
    for felt in take(felts, count.div_ceil(SYMBOLS_PER_FELT))? {
        symbols.extend(
            PackedSymbols::from_felt(felt)
                .map_err(|_| Error::Encoding)?
                .0,
        );
    }
    let unused = symbols.split_off(count);
    if unused.iter().all(|symbol| symbol.0 == 0) {
        Ok(symbols)
    } else {
        Err(Error::Encoding)
    }
}

fn read_elements(felts: &mut &[Felt], count: usize) -> Result<Vec<QM31>, Error> {
    Ok(read_symbols(felts, 4 * count)?
        .as_chunks()
        .0
        .iter()
        .copied()
        .map(QM31::from_m31_array)
        .collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use obelysk_protocol::verifier::merkle::proof_nodes;

    #[test]
    fn the_longest_proof_has_positions_that_are_spread_evenly() {
        let length = |positions: &[usize]| {
            HEAD_FELTS + positions.len() * LEAF_FELTS + proof_nodes(WORD_LOG, positions).len()
        };
        let spread: Vec<usize> = (0..QUERIES).map(|i| (i << WORD_LOG) / QUERIES).collect();
        assert_eq!((length(&spread), MAX_FELTS), (2_131, 2_131));
        assert!((1..=81).all(|stride| length(
            &(0..QUERIES).map(|i| i * stride).collect::<Vec<_>>()
        ) <= MAX_FELTS));
    }
}
