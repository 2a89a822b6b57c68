//! Proves the zero-knowledge opening for models with hidden weights (those registered with an
//! epoch), whose claims are affine forms in pads: one-time masks of the sent values. A segment's
//! last oracle, `fresh`, is committed for this proof alone; it holds the witness, the pads and a
//! random vector. It mirrors the verifier's `opening/masked` and `opening/masked_all` modules step
//! by step.
//!
//! Step 1, which the caller has run, reduces each oracle's claim to a residual: the inner product
//! of a combination of its rows with a public vector, its kernel. ζ, θ and χ are challenges.

use super::commitment::Oracle;
use super::opening::{
    draw_queries, fold_with_tail, grind_and_draw, kernel, open_layers, open_oracle,
};
use crate::kernels::CommitKernels;
use obelysk_protocol::field::{ONE, QM31, RoundPoly, ZERO, eq_vector, inner, mle_eval};
use obelysk_protocol::transcript::{HashSuite, Transcript};
use obelysk_protocol::verifier::opening::{
    BatchedSegment, CombinedProof, MaskedClaims, OpeningError, OpeningParams, draw_segment_weights,
    fresh_coefficients, label, row_vars, vector_weights,
};

/// Proves the claims of one segment, given their oracles in the same order.
///
/// # Errors
/// [`OpeningError`] if the claims do not fit the parameters or the oracles. A false claim is not
/// detected here.
pub(crate) fn prove_masked<S: HashSuite, B: CommitKernels>(
    backend: &B,
    transcript: &mut Transcript<S>,
    params: &OpeningParams,
    oracles: &[&dyn Oracle<B>],
    claims: &MaskedClaims<'_>,
) -> Result<CombinedProof, OpeningError> {
    let (mut proof, positions) = open_masked(backend, transcript, params, oracles, claims)?;
    proof.oracles = oracles
        .iter()
        .map(|oracle| open_oracle(backend, params, *oracle, &positions))
        .collect();
    Ok(proof)
}

/// Like [`prove_masked`], but leaves it to the caller to open the oracles, at the sorted query
/// positions that it returns.
pub(crate) fn open_masked<S: HashSuite, B: CommitKernels>(
    backend: &B,
    transcript: &mut Transcript<S>,
    params: &OpeningParams,
    oracles: &[&dyn Oracle<B>],
    claims: &MaskedClaims<'_>,
) -> Result<(CombinedProof, Vec<usize>), OpeningError> {
    let (segment, part) = MaskedPart::batch(backend, transcript, params, oracles, claims)?;
    let sigma = part.sigma;
    let (mut proof, positions) =
        open_parts(backend, transcript, params, &[segment], vec![part], &[ONE]);
    proof.values.insert(0, sigma);
    Ok((proof, positions))
}

/// Proves the batched claims of all segments in one opening. `transcript` must have absorbed every
/// closing digest.
///
/// Returns the proof and the sorted query positions. The caller must open every oracle there and
/// fill in [`CombinedProof::oracles`].
///
/// # Errors
/// [`OpeningError::Params`] unless there is one part per segment, and their number is supported.
pub(crate) fn prove_masked_all<S: HashSuite, B: CommitKernels>(
    backend: &B,
    transcript: &mut Transcript<S>,
    params: &OpeningParams,
    segments: &[BatchedSegment],
    parts: Vec<MaskedPart<B>>,
) -> Result<(CombinedProof, Vec<usize>), OpeningError> {
    if segments.len() != parts.len() {
        return Err(OpeningError::Params);
    }
    let delta = draw_segment_weights(transcript, params, segments)?;
    let opened = open_parts(backend, transcript, params, segments, parts, &delta);
    Ok(opened)
}

/// A segment's vectors: all that its opening needs of the oracles until the queries. They are
/// secret, and must serve only one opening.
pub(crate) struct MaskedPart<B: CommitKernels> {
    /// The vectors that have a kernel: the combined row of each oracle, then the pad row.
    claimed: Vec<B::Ext>,
    /// The random vector, which only masks the combination.
    random: B::Ext,
    /// The tail of each claimed vector, then that of the random vector.
    tails: Vec<Vec<QM31>>,
    sigma: QM31,
}

impl<B: CommitKernels> MaskedPart<B> {
    /// Combines the rows of a segment's oracles, and batches its claims in its own transcript.
    ///
    /// # Errors
    /// As [`prove_masked`].
    pub(crate) fn batch<S: HashSuite>(
        backend: &B,
        transcript: &mut Transcript<S>,
        params: &OpeningParams,
        oracles: &[&dyn Oracle<B>],
        claims: &MaskedClaims<'_>,
    ) -> Result<(BatchedSegment, Self), OpeningError> {
        let fresh = oracles.last().zip(claims.oracles.last());
        let (&fresh, fresh_claim) = fresh
            .filter(|_| oracles.len() == claims.oracles.len())
            .ok_or(OpeningError::Params)?;
        let mut tails = Vec::new();
        let mut vector = |oracle: &dyn Oracle<B>, coefficients: &[QM31]| {
            tails.push(oracle.tail(backend, coefficients));
            oracle.combine(backend, coefficients)
        };
        let mut claimed: Vec<B::Ext> = oracles
            .iter()
            .zip(claims.oracles)
            .map(|(&oracle, claim)| vector(oracle, &claim.residual.coefficients))
            .collect();
        // The three weights apply to the witness rows, the pad row and the random vector.
        let fresh_rows = |weights| fresh_coefficients(&fresh_claim.residual.coefficients, weights);
        let pads = vector(fresh, &fresh_rows([ZERO, ONE, ZERO]));
        let random = vector(fresh, &fresh_rows([ZERO, ZERO, ONE]));
        let mut sigma = ZERO;
        let segment = BatchedSegment::draw(transcript, params, claims, |point| {
            sigma = mle_eval(&backend.to_host(&pads), point);
            sigma
        })?;
        claimed.push(pads);
        let part = Self {
            claimed,
            random,
            tails,
            sigma,
        };
        Ok((segment, part))
    }

    /// Returns the pad row's value at its random point, which is sent with the proof.
    #[must_use]
    pub(crate) const fn sigma(&self) -> QM31 {
        self.sigma
    }

    /// Returns the sum of the vectors with these weights, and adds the sum's tail to `tail`.
    fn combine(self, backend: &B, weights: &[QM31], tail: &mut [QM31]) -> B::Ext {
        for (vector_tail, &weight) in self.tails.iter().zip(weights) {
            let symbols = tail.iter_mut().zip(vector_tail);
            symbols.for_each(|(sum, &symbol)| *sum += weight * symbol);
        }
        let vectors = self.claimed.iter().chain([&self.random]);
        backend.weighted_sum(&vectors.zip(weights.iter().copied()).collect::<Vec<_>>())
    }
}

/// A segment during the joint sumcheck.
struct PartRounds<'a, B: CommitKernels> {
    part: &'a MaskedPart<B>,
    /// The claimed vectors with the challenges so far bound. Empty before the first challenge.
    bound: Vec<B::Ext>,
    kernels: Vec<B::Ext>,
}

impl<'a, B: CommitKernels> PartRounds<'a, B> {
    fn new(backend: &B, segment: &BatchedSegment, part: &'a MaskedPart<B>) -> Self {
        let batch = segment.batch();
        let weighted = segment.oracles().iter().zip(&batch.weights);
        let kernels = weighted
            .map(|(oracle, &weight)| kernel(backend, &oracle.residual, weight))
            .chain([backend.ext(batch.pad_kernel())])
            .collect();
        Self {
            part,
            bound: Vec::new(),
            kernels,
        }
    }

    fn vectors(&self) -> &[B::Ext] {
        if self.bound.is_empty() {
            &self.part.claimed
        } else {
            &self.bound
        }
    }

    fn bind(&mut self, backend: &B, z: QM31) {
        let vectors: Vec<&B::Ext> = self.vectors().iter().chain(&self.kernels).collect();
        self.bound = backend.bind_all(&vectors, z);
        self.kernels = self.bound.split_off(self.part.claimed.len());
    }

    /// Returns the value of every vector at `zeta`, all of whose coordinates have been bound.
    fn values(&self, backend: &B, zeta: &[QM31]) -> Vec<QM31> {
        let claimed = self.bound.iter().map(|vector| backend.to_host(vector)[0]);
        claimed
            .chain([mle_eval(&backend.to_host(&self.part.random), zeta)])
            .collect()
    }
}

/// Runs steps 2 to 5 on the sum of the segments' claims under the weights `delta`. Returns the
/// proof without the openings of the oracles, and the query positions.
fn open_parts<S: HashSuite, B: CommitKernels>(
    backend: &B,
    transcript: &mut Transcript<S>,
    params: &OpeningParams,
    segments: &[BatchedSegment],
    parts: Vec<MaskedPart<B>>,
    delta: &[QM31],
) -> (CombinedProof, Vec<usize>) {
    // Step 2: the joint sumcheck, which ends at ζ.
    let mut states: Vec<PartRounds<'_, B>> = segments
        .iter()
        .zip(&parts)
        .map(|(segment, part)| PartRounds::new(backend, segment, part))
        .collect();
    let mut joint = Vec::new();
    let mut zeta = Vec::new();
    for _ in 0..params.h {
        let mut evals = [ZERO; 2];
        for (state, &weight) in states.iter().zip(delta) {
            for [at_0, at_2] in backend.product_rounds(state.vectors(), &state.kernels) {
                evals = [evals[0] + weight * at_0, evals[1] + weight * at_2];
            }
        }
        transcript.absorb_felts(label::JOINT_POLY, &evals);
        let z = transcript.draw(label::ZETA);
        states.iter_mut().for_each(|state| state.bind(backend, z));
        joint.push(RoundPoly(evals));
        zeta.push(z);
    }
    let values: Vec<QM31> = states
        .into_iter()
        .flat_map(|state| state.values(backend, &zeta))
        .collect();

    // Step 3: combine all vectors. Only the θ-weighted sum of their values is sent.
    let theta_vars = row_vars(values.len()) as usize;
    let theta_bits = params.theta_grinding(transcript, theta_vars);
    let challenges =
        (0..theta_vars).map(|_| grind_and_draw(backend, transcript, theta_bits, label::THETA));
    let (mut theta_nonces, theta): (Vec<u64>, Vec<QM31>) = challenges.unzip();
    let theta = eq_vector(&theta);
    let at_zeta = inner(&theta, &values);
    transcript.absorb_felts(label::VALUES, &[at_zeta]);
    let (nonce, chi) = grind_and_draw(backend, transcript, params.g_fold, label::CHI);
    theta_nonces.push(nonce);
    let mut tail = vec![ZERO; params.tail as usize];
    let combined = parts
        .into_iter()
        .zip(vector_weights(segments, delta, &zeta, chi, &theta))
        .map(|(part, weights)| part.combine(backend, &weights, &mut tail))
        .reduce(|sum, share| backend.weighted_sum(&[(&sum, ONE), (&share, ONE)]))
        .unwrap_or_else(|| backend.ext(vec![ZERO; 1 << params.h]));

    // Step 4: folds of the combination at ζ.
    let folds = fold_with_tail(backend, transcript, params, &zeta, combined, tail);

    // Step 5: queries.
    let (query_nonce, positions) = draw_queries(backend, transcript, params);
    let layers = open_layers(backend, params, &folds.words, &positions);
    let proof = CombinedProof {
        joint,
        values: vec![at_zeta],
        theta_nonces,
        roots: folds.roots,
        folds: folds.rounds,
        message: folds.message,
        query_nonce,
        oracles: Vec::new(),
        layers,
    };
    (proof, positions)
}
