//! Defines the parameters that a registration fixes for all its proofs.

/// The security parameters of a model's proofs, and the variants of the protocol that they use. The
/// model id covers them, so nothing at run time can change them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ProofParams {
    /// Number of query positions per opening.
    pub queries: u16,
    /// Grinding bits before the seed. With stretching, they are added to log2 of the leaves of the
    /// largest lookup tree.
    pub g_seed: u8,
    /// Grinding bits before each row and fold challenge.
    pub g_fold: u8,
    /// Grinding bits before the query positions.
    pub g_query: u8,
    /// Whether transcripts [stretch](super::stretching) their challenges.
    pub is_stretched: bool,
    /// Whether the segments of a group share [joint trees](super::joint). Only format 2 has none.
    pub has_joint_trees: bool,
}

impl ProofParams {
    /// The largest valid [`Self::g_seed`]. Nobody can grind that many bits.
    pub const MAX_G_SEED: u8 = 63;
}
