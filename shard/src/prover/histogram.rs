//! Proves a layer's claims on attention weights from its indexed scores. It mirrors the verifier's
//! `continued::histogram` module.

use super::final_sumcheck::Grinder;
use super::logup::{TreeShape, prove_trees};
use crate::kernels::indices::{IndexKernels, WeightedColumns};
use crate::kernels::proof::ProofKernels;
use obelysk_protocol::circuit::int16::{EXP_LOG, IndexedScores, ScoreTree};
use obelysk_protocol::field::{QM31, ZERO, signed};
use obelysk_protocol::transcript::{Digest, HashSuite, Transcript};
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::continued::histogram::{
    HistogramChallenges, HistogramOracle, HistogramProof, TreeWeights,
};
use obelysk_protocol::verifier::logup::LeafClaim;
use obelysk_protocol::verifier::plan::ColumnClaims;
use obelysk_protocol::verifier::points::Points;

/// The steps that a span with indexed scores adds to its proof.
pub struct HistogramProver<'a, K: ProofKernels> {
    kernels: &'a dyn IndexKernels<K>,
    scores: &'a IndexedScores,
    grinding_bits: u32,
    commit: &'a mut dyn FnMut(&[QM31]) -> Digest,
    result: Option<(HistogramProof, LeafClaim)>,
}

impl<'a, K: ProofKernels> HistogramProver<'a, K> {
    /// Prepares the steps. `commit` receives the histogram, and returns its root.
    pub fn new(
        kernels: &'a dyn IndexKernels<K>,
        scores: &'a IndexedScores,
        grinding_bits: u32,
        commit: &'a mut dyn FnMut(&[QM31]) -> Digest,
    ) -> Self {
        Self {
            kernels,
            scores,
            grinding_bits,
            commit,
            result: None,
        }
    }

    /// Returns the messages and the claim on the histogram, once the span is proved.
    #[must_use]
    pub fn finish(self) -> Option<(HistogramProof, LeafClaim)> {
        self.result
    }

    /// Returns the product sumcheck's vector of each claim on attention weights, with its index.
    pub(super) fn claim_vectors(
        &self,
        columns: &[K::Base],
        points: &Points,
    ) -> Result<Vec<(usize, K::Ext)>, VerifyError> {
        let mut all = Vec::new();
        for tree in &self.scores.trees {
            let indices = index_columns(tree, columns);
            let mass = self.scores.mass;
            let vectors = (self.kernels).entry_vectors(&indices, mass, &tree.point, points)?;
            let claims = tree.blocks.iter().flat_map(|block| block.claims);
            all.extend(claims.zip(vectors.into_iter().flatten()));
        }
        Ok(all)
    }

    /// Proves those claims, which the transcript has absorbed. Returns the claims on the indices.
    pub(super) fn prove<S: HashSuite>(
        &mut self,
        transcript: &mut Transcript<S>,
        backend: &K,
        columns: &[K::Base],
        points: &Points,
        grinder: &dyn Grinder<S>,
    ) -> Result<ColumnClaims, VerifyError> {
        let scores = self.scores;
        let weights = TreeWeights::draw(transcript, scores, points)?;
        let histogram =
            tracing::info_span!("histogram").in_scope(|| self.add_up(columns, &weights));
        let oracle = HistogramOracle::new(histogram.len().ilog2() as u8, (self.commit)(&histogram));
        oracle.absorb(transcript);
        let nonce = grinder.grind(transcript, self.grinding_bits);
        let challenges = HistogramChallenges::draw(transcript);
        let beta = challenges.beta;

        let _span = tracing::info_span!("histogram.trees").entered();
        let index_log = usize::from(oracle.index_log);
        let score_tree = |(tree, weights): (&ScoreTree, &TreeWeights)| {
            let indices = index_columns(tree, columns);
            (self.kernels).weighted_tree(&indices, beta, &weights.odd_weights)
        };
        // The denominators take a millisecond, in which a GPU proves the earlier trees.
        let mut status = Ok(());
        let histogram_tree = || {
            let mut denominators = challenges
                .denominators(scores.mass)
                .unwrap_or_else(|error| {
                    status = Err(error);
                    vec![ZERO; 1 << EXP_LOG]
                });
            denominators.extend((1 << EXP_LOG..histogram.len()).map(|x| beta - signed(x as i64)));
            let mut layers = vec![self.kernels.fractions(&histogram, &denominators)];
            for below in 0..index_log - 1 {
                layers.push(backend.next_layer(&layers[below]));
            }
            layers
        };
        // One tree at a time is in memory.
        let mut layers = (scores.trees.iter().zip(&weights).map(score_tree))
            .chain(std::iter::once_with(histogram_tree))
            .flat_map(|layers| layers.into_iter().rev());
        let mut shapes: Vec<_> = (weights.iter())
            .map(|TreeWeights { odd_weights, .. }| TreeShape {
                depth: odd_weights.len(),
                odd_weights,
            })
            .collect();
        shapes.push(TreeShape {
            depth: index_log,
            odd_weights: &[],
        });
        let proofs = prove_trees(transcript, backend, &shapes, &mut layers);
        drop(layers);
        status?;
        let (trees, mut leaves): (Vec<_>, Vec<_>) = proofs.into_iter().unzip();
        let leaf = leaves.swap_remove(weights.len());
        self.result = Some((HistogramProof::new(oracle, nonce, trees), leaf));
        Ok(challenges.index_claims(transcript, scores, &leaves))
    }

    /// Returns the shortest histogram that has a row for every index.
    fn add_up(&self, columns: &[K::Base], weights: &[TreeWeights]) -> Vec<QM31> {
        let trees = self.scores.trees.iter().zip(weights);
        let trees: Vec<_> = trees
            .map(|(tree, weights)| WeightedColumns {
                columns: index_columns(tree, columns),
                point: &weights.point,
                factor: weights.factor,
            })
            .collect();
        let all: Vec<_> = trees.iter().flat_map(|it| &it.columns).copied().collect();
        let largest = self.kernels.largest_index(&all);
        tracing::debug!(largest, scores = self.scores.count(), "indexed scores");
        // The registration's check bounds the scores, so an honest index never exceeds the limit.
        let needed = (u32::BITS - largest.leading_zeros()) as usize;
        let mut histogram = vec![ZERO; 1 << needed.clamp(EXP_LOG, self.scores.max_index_log)];
        self.kernels.add_to_histogram(&trees, &mut histogram);
        histogram
    }
}

fn index_columns<'a, C>(tree: &ScoreTree, columns: &'a [C]) -> Vec<&'a C> {
    let blocks = tree.blocks.iter();
    blocks.map(|it| &columns[it.column as usize]).collect()
}
