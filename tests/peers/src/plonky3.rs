//! Measures Plonky3's circle FFT and Merkle tree.

use crate::{CODEWORD_LOG, COLUMNS, MESSAGE_LOG, best_rate, sample};
use p3_circle::{CircleDomain, CircleEvaluations};
use p3_commit::Mmcs;
use p3_keccak::{KeccakF, VECTOR_LEN};
use p3_matrix::dense::RowMajorMatrix;
use p3_merkle_tree::MerkleTreeMmcs;
use p3_mersenne_31::Mersenne31;
use p3_symmetric::{CompressionFunctionFromHasher, PaddingFreeSponge, SerializingHasher};

fn matrix(height_log: usize) -> RowMajorMatrix<Mersenne31> {
    let values = (0..COLUMNS << height_log).map(|i| Mersenne31::new(sample(i)));
    RowMajorMatrix::new(values.collect(), COLUMNS)
}

/// Returns codeword cells per second. Plonky3 computes its twiddles in every call.
pub fn encode() -> f64 {
    let domain = CircleDomain::standard(CODEWORD_LOG);
    best_rate(COLUMNS << CODEWORD_LOG, &matrix(MESSAGE_LOG), |message| {
        CircleEvaluations::evaluate(domain, message)
    })
}

/// Returns hashed cells per second, with a Keccak that hashes several leaves in SIMD lanes.
pub fn merkle() -> f64 {
    let sponge = PaddingFreeSponge::<_, 25, 17, 4>::new(KeccakF {});
    let trees = MerkleTreeMmcs::<[Mersenne31; VECTOR_LEN], [u64; VECTOR_LEN], _, _, 2, 4>::new(
        SerializingHasher::new(sponge),
        CompressionFunctionFromHasher::<_, 2, 4>::new(sponge),
        0,
    );
    best_rate(
        COLUMNS << CODEWORD_LOG,
        &matrix(CODEWORD_LOG),
        |codewords| trees.commit_matrix(codewords),
    )
}
