//! The aggregator of the aggregated opening, the single opening of all commitments of a group.
//! One machine runs it. It sums the contributions of the group's spans, which are called segments
//! here, and checks each against that span's own claim, so that a faulty device is noticed.
//!
//! Each step of the parent module has a type of its own, and `2^h` is the length of a committed row.
//! The segments of a model without layer groups may be on several machines, so errors speak of senders.
//!
//! An oracle's folded row is a linear combination of its committed rows. The joint sumcheck ends at
//! the joint point ζ (`zeta`). The combined row is a weighted sum of all folded rows, and a share
//! is one segment's term of a sum.

mod ungrouped;

use super::checks::{combine_opened_symbols, matches_claim, value_at, weighted_values};
use super::part::RoundPart;
use crate::kernels::CommitKernels;
use crate::prover::joint_tree::{TreeMismatch, TreePaths, attach_paths};
use crate::prover::opening::{Folds, draw_queries, fold_phase, grind_and_draw, open_layers};
use obelysk_protocol::field::{M31, ONE, QM31, RoundPoly, ZERO, eq_vector, inner};
use obelysk_protocol::transcript::{HashSuite, Transcript};
use obelysk_protocol::verifier::code::CodeDomain;
use obelysk_protocol::verifier::joint::TreeLayout;
use obelysk_protocol::verifier::merkle::MerkleError;
use obelysk_protocol::verifier::opening::{
    CombinedProof, MAX_ORACLES, OpeningError, OpeningParams, ReducedOracle, STEP, TreeOpening,
    absorb_all, label, row_vars,
};

/// The reason why an aggregated opening of all segments failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AggregateError {
    /// There are no segments, or more oracles than an opening supports.
    #[error(transparent)]
    Opening(#[from] OpeningError),
    /// A message's lengths do not match the segment's oracles and the model's row size.
    #[error(
        "segment {segment}: its {step} do not have the lengths that its oracles require: the \
         sender is working on a different job"
    )]
    Lengths {
        /// Index of the segment.
        segment: usize,
        /// The data that has the wrong length.
        step: &'static str,
    },
    /// A segment delivered its data more than once, or not at all.
    #[error("segment {segment}: its {step} arrived {times} times, but must arrive exactly once")]
    Delivery {
        /// Index of the segment.
        segment: usize,
        /// The data that was expected.
        step: &'static str,
        /// Number of deliveries.
        times: u32,
    },
    /// A share of a round polynomial does not sum to the segment's claim.
    #[error(
        "segment {segment}: its share of joint round {round} contradicts its own claim: compute \
         it again elsewhere"
    )]
    Round {
        /// Index of the segment.
        segment: usize,
        /// Round of the joint sumcheck.
        round: usize,
    },
    /// A segment's values at the joint point fail the final check of its own sumcheck.
    #[error(
        "segment {segment}: its values at the joint point contradict its own claim: compute it \
         again elsewhere"
    )]
    Values {
        /// Index of the segment.
        segment: usize,
    },
    /// A segment's share of the combined row does not agree with the values that it sent earlier.
    #[error(
        "segment {segment}: its share of the combined row contradicts its values: compute it \
         again elsewhere"
    )]
    Share {
        /// Index of the segment.
        segment: usize,
    },
    /// A Merkle opening is invalid.
    #[error("segment {segment}, oracle {oracle}: {source}")]
    Answer {
        /// Index of the segment.
        segment: usize,
        /// Index of the oracle within the segment.
        oracle: usize,
        /// The Merkle check that failed.
        source: MerkleError,
    },
    /// The opened leaves do not combine to the committed codeword: some share was computed from
    /// different data.
    #[error(
        "the opened leaves do not combine to the committed codeword at position {position}: some \
         segment's share was wrong"
    )]
    Word {
        /// Queried position.
        position: usize,
    },
}

/// The oracles of all segments, numbered consecutively.
struct Oracles {
    segments: Vec<Vec<ReducedOracle>>,
    /// Index of each segment's first oracle, followed by the total number of oracles.
    starts: Vec<usize>,
}

impl Oracles {
    fn new(segments: Vec<Vec<ReducedOracle>>) -> Self {
        let mut starts = vec![0];
        for s in &segments {
            starts.push(starts[starts.len() - 1] + s.len());
        }
        Self { segments, starts }
    }

    fn count(&self) -> usize {
        self.starts[self.segments.len()]
    }

    /// Returns a segment's slice of a list with one entry per oracle. The slice is empty if the
    /// segment does not exist.
    fn segment_slice<'a>(&self, per_oracle: &'a [QM31], segment: usize) -> &'a [QM31] {
        let end = self.starts.get(segment + 1).copied().unwrap_or(0);
        self.starts
            .get(segment)
            .and_then(|&start| per_oracle.get(start..end))
            .unwrap_or(&[])
    }
}

/// Checks that a list has the expected length, usually one entry per segment.
fn check_count(found: usize, expected: usize, step: &'static str) -> Result<(), AggregateError> {
    if found == expected {
        Ok(())
    } else {
        Err(AggregateError::Lengths {
            segment: found.min(expected),
            step,
        })
    }
}

/// Step 2: the joint sumcheck.
pub(crate) struct AggregatorRounds<S: HashSuite> {
    transcript: Transcript<S>,
    params: OpeningParams,
    oracles: Oracles,
    /// The batching coefficient of each oracle in the joint sumcheck.
    delta: Vec<QM31>,
    /// Running claim of every segment.
    claims: Vec<QM31>,
    polys: Vec<RoundPoly<2>>,
    /// The sumcheck challenges so far, which form the joint point.
    zeta: Vec<QM31>,
}

impl<S: HashSuite> AggregatorRounds<S> {
    /// Draws the batching coefficients of the oracles. `transcript` must have absorbed every
    /// segment's closing digest (the last digest of its own transcript); `segments` are the reduced
    /// claims that those digests bind.
    ///
    /// # Errors
    /// [`AggregateError::Opening`] if `params` is invalid, or there are no oracles or too many.
    pub(crate) fn new(
        mut transcript: Transcript<S>,
        params: OpeningParams,
        segments: Vec<Vec<ReducedOracle>>,
    ) -> Result<Self, AggregateError> {
        params.validate()?;
        let oracles = Oracles::new(segments);
        let count = oracles.count();
        if count == 0 || count > MAX_ORACLES {
            return Err(OpeningError::Params.into());
        }
        absorb_all(&mut transcript, &params, count);
        let delta = eq_vector(&transcript.draw_many(label::DELTA, row_vars(count) as usize));
        let claim = |(segment, reduced): (usize, &Vec<ReducedOracle>)| {
            reduced
                .iter()
                .zip(oracles.segment_slice(&delta, segment))
                .fold(ZERO, |acc, (o, &d)| acc + d * o.residual.value)
        };
        let claims = oracles.segments.iter().enumerate().map(claim).collect();
        Ok(Self {
            transcript,
            params,
            oracles,
            delta,
            claims,
            polys: Vec::new(),
            zeta: Vec::new(),
        })
    }

    /// Returns the batching coefficients of a segment's oracles.
    #[must_use]
    pub(crate) fn delta(&self, segment: usize) -> &[QM31] {
        self.oracles.segment_slice(&self.delta, segment)
    }

    /// Absorbs a round polynomial and draws its challenge.
    fn absorb_round(&mut self, poly: RoundPoly<2>) -> QM31 {
        self.transcript.absorb_felts(label::JOINT_POLY, &poly.0);
        let z = self.transcript.draw(label::ZETA);
        self.polys.push(poly);
        self.zeta.push(z);
        z
    }

    /// Runs one round from the shares of all segments, in segment order, and returns the challenge.
    ///
    /// # Errors
    /// [`AggregateError::Round`] for the first segment whose share contradicts its claim,
    /// [`AggregateError::Lengths`].
    pub(crate) fn round(&mut self, shares: &[RoundPart]) -> Result<QM31, AggregateError> {
        check_count(shares.len(), self.claims.len(), "shares of a joint round")?;
        let round = self.polys.len();
        if let Some(segment) = shares
            .iter()
            .zip(&self.claims)
            .position(|(s, claim)| !matches_claim(s, *claim))
        {
            return Err(AggregateError::Round { segment, round });
        }
        // The proof holds only the values at 0 and 2, because the value at 1 follows from the
        // claim.
        let z = self.absorb_round(RoundPoly(
            shares
                .iter()
                .fold([ZERO; 2], |sum, s| [sum[0] + s[0], sum[1] + s[2]]),
        ));
        for (claim, share) in self.claims.iter_mut().zip(shares) {
            *claim = RoundPoly::<2>::from_values(share).eval(*claim, z);
        }
        Ok(z)
    }

    /// Absorbs the values of every segment's folded rows at the joint point, in segment order. Then
    /// grinds and draws the coefficients of the combined row.
    ///
    /// # Errors
    /// [`AggregateError::Values`] for the first segment whose values contradict its claim,
    /// [`AggregateError::Lengths`].
    pub(crate) fn values<B: CommitKernels>(
        self,
        backend: &B,
        values: &[Vec<QM31>],
    ) -> Result<AggregatorFold<S, B>, AggregateError> {
        self.values_with_nonces(backend, values, None)
    }

    /// Like [`Self::values`], but can reuse the nonces from earlier grinding
    /// ([`AggregatorFold::theta_nonces`]).
    ///
    /// # Errors
    /// As [`Self::values`], and [`AggregateError::Opening`] if the nonces are invalid.
    pub(crate) fn values_with_nonces<B: CommitKernels>(
        mut self,
        backend: &B,
        values: &[Vec<QM31>],
        nonces: Option<&[u64]>,
    ) -> Result<AggregatorFold<S, B>, AggregateError> {
        check_count(values.len(), self.claims.len(), "values")?;
        check_count(self.polys.len(), self.params.h as usize, "joint rounds")?;
        // The verifier checks only the sum over all segments. Checking each segment's values
        // against its own claim names the one that is wrong.
        for (segment, (reduced, values)) in self.oracles.segments.iter().zip(values).enumerate() {
            if reduced.len() != values.len() {
                return Err(AggregateError::Lengths {
                    segment,
                    step: "values",
                });
            }
            if weighted_values(
                reduced,
                self.oracles.segment_slice(&self.delta, segment),
                &self.zeta,
                values,
            ) != self.claims[segment]
            {
                return Err(AggregateError::Values { segment });
            }
        }
        // θ combines the oracles' words, so it must be drawn after their values are absorbed.
        let values = values.concat();
        self.transcript.absorb_felts(label::VALUES, &values);
        let vars = row_vars(values.len());
        let theta_bits = self.params.theta_grinding(&self.transcript, vars as usize);
        let challenges: Result<Vec<(u64, QM31)>, OpeningError> = match nonces {
            None => Ok((0..vars)
                .map(|_| grind_and_draw(backend, &mut self.transcript, theta_bits, label::THETA))
                .collect()),
            Some(nonces) if nonces.len() == vars as usize => nonces
                .iter()
                .map(|&nonce| {
                    let valid = self.transcript.accept_pow(theta_bits, nonce);
                    valid
                        .then(|| (nonce, self.transcript.draw(label::THETA)))
                        .ok_or(OpeningError::Pow { step: label::THETA })
                })
                .collect(),
            Some(_) => Err(OpeningError::Pow { step: label::THETA }),
        };
        let (theta_nonces, theta): (Vec<u64>, Vec<QM31>) = challenges?.into_iter().unzip();
        let Self {
            transcript,
            params,
            oracles,
            polys,
            zeta,
            ..
        } = self;
        let deliveries = vec![0; oracles.segments.len()];
        Ok(AggregatorFold {
            transcript,
            params,
            oracles,
            polys,
            zeta,
            values,
            theta_nonces,
            theta: eq_vector(&theta),
            eq: None,
            deliveries,
            sum: None,
        })
    }
}

/// Steps 3 and 4: the combined row.
pub(crate) struct AggregatorFold<S: HashSuite, B: CommitKernels> {
    transcript: Transcript<S>,
    params: OpeningParams,
    oracles: Oracles,
    polys: Vec<RoundPoly<2>>,
    /// The joint point.
    zeta: Vec<QM31>,
    /// The value of each oracle's folded row at the joint point.
    values: Vec<QM31>,
    theta_nonces: Vec<u64>,
    /// The coefficient of each oracle in the combined row.
    theta: Vec<QM31>,
    /// `eq(ζ, ·)`, once a share has been checked.
    eq: Option<B::Ext>,
    /// Number of shares received from each segment.
    deliveries: Vec<u32>,
    /// The sum of the shares so far.
    sum: Option<B::Ext>,
}

impl<S: HashSuite, B: CommitKernels> AggregatorFold<S, B> {
    /// Returns the coefficients of all oracles in the combined row.
    #[must_use]
    pub(crate) fn thetas(&self) -> &[QM31] {
        &self.theta
    }

    /// Returns the coefficients of a segment's oracles in the combined row.
    #[must_use]
    pub(crate) fn theta(&self, segment: usize) -> &[QM31] {
        self.oracles.segment_slice(&self.theta, segment)
    }

    /// Checks a segment's share of the combined row and adds it to the sum.
    ///
    /// # Errors
    /// [`AggregateError::Share`] if the share's value at the joint point does not agree with the
    /// values sent earlier, or [`AggregateError::Lengths`].
    pub(crate) fn share(
        &mut self,
        backend: &B,
        segment: usize,
        share: &B::Ext,
    ) -> Result<(), AggregateError> {
        let deliveries = self
            .deliveries
            .get_mut(segment)
            .ok_or(AggregateError::Lengths {
                segment,
                step: "shares of the row",
            })?;
        if backend.ext_len(share) != 1 << self.params.h {
            return Err(AggregateError::Lengths {
                segment,
                step: "shares of the row",
            });
        }
        *deliveries += 1;
        // eq(ζ, ·) is the outer product of the vectors of ζ's halves, so only those two are
        // computed here, and the backend expands them.
        let (low, high) = self.zeta.split_at(self.zeta.len() / 2);
        let eq = (self.eq).get_or_insert_with(|| backend.outer(&eq_vector(low), &eq_vector(high)));
        if value_at(backend, share, eq)
            != inner(
                self.oracles.segment_slice(&self.theta, segment),
                self.oracles.segment_slice(&self.values, segment),
            )
        {
            return Err(AggregateError::Share { segment });
        }
        self.sum = Some(match self.sum.take() {
            Some(sum) => backend.weighted_sum(&[(&sum, ONE), (share, ONE)]),
            None => backend.weighted_sum(&[(share, ONE)]),
        });
        Ok(())
    }

    /// Accepts the sum of all segments' shares instead of the individual shares. It must have `2^h`
    /// elements. The queries detect a wrong sum; a caller that needs to know whose share was wrong checks each
    /// with [`share_matches_values`](super::checks::share_matches_values).
    pub(crate) fn summed_shares(&mut self, sum: B::Ext) {
        self.deliveries
            .iter_mut()
            .for_each(|deliveries| *deliveries += 1);
        self.sum = Some(sum);
    }

    /// Encodes and folds the sum, then draws the query positions.
    ///
    /// # Errors
    /// [`AggregateError::Delivery`] if a segment delivered no share, or more than one.
    pub(crate) fn fold(mut self, backend: &B) -> Result<AggregatorQueries<B>, AggregateError> {
        check_delivered_once(&self.deliveries, "share of the combined row")?;
        let sum = self.sum.take().ok_or(OpeningError::Params)?;
        let folds = fold_phase(backend, &mut self.transcript, &self.params, &self.zeta, sum);
        let (query_nonce, positions) = draw_queries(backend, &mut self.transcript, &self.params);
        let Self {
            params,
            oracles,
            polys,
            values,
            theta_nonces,
            theta,
            ..
        } = self;
        let segments = oracles.segments.len();
        let trees = vec![Vec::new(); segments];
        let symbols = vec![Vec::new(); segments];
        let deliveries = vec![0; segments];
        let header = ProofHeader {
            polys,
            values,
            theta_nonces,
            query_nonce,
        };
        Ok(AggregatorQueries {
            params,
            oracles,
            theta,
            header,
            folds,
            positions,
            deliveries,
            trees,
            symbols,
        })
    }
}

/// Checks that every segment delivered exactly once.
fn check_delivered_once(deliveries: &[u32], step: &'static str) -> Result<(), AggregateError> {
    match deliveries
        .iter()
        .enumerate()
        .find(|(_, times)| **times != 1)
    {
        Some((segment, &times)) => Err(AggregateError::Delivery {
            segment,
            step,
            times,
        }),
        None => Ok(()),
    }
}

/// The parts of the proof that come from outside the fold phase: those of the earlier steps, and
/// the query nonce.
struct ProofHeader {
    polys: Vec<RoundPoly<2>>,
    values: Vec<QM31>,
    theta_nonces: Vec<u64>,
    query_nonce: u64,
}

/// Step 5: the queries.
pub(crate) struct AggregatorQueries<B: CommitKernels> {
    params: OpeningParams,
    oracles: Oracles,
    /// The coefficient of each oracle in the combined row.
    theta: Vec<QM31>,
    header: ProofHeader,
    folds: Folds<B>,
    positions: Vec<usize>,
    /// Number of times that each segment's Merkle openings were received.
    deliveries: Vec<u32>,
    trees: Vec<Vec<TreeOpening<M31>>>,
    /// Every segment's weighted symbol at the positions.
    symbols: Vec<Vec<QM31>>,
}

impl<B: CommitKernels> AggregatorQueries<B> {
    /// Returns the number of segments.
    #[must_use]
    pub(crate) fn segments(&self) -> usize {
        self.trees.len()
    }

    /// Returns the query positions, sorted and distinct. They are the same for every tree.
    #[must_use]
    pub(crate) fn positions(&self) -> &[usize] {
        &self.positions
    }

    /// Assembles the proof.
    ///
    /// # Errors
    /// [`AggregateError::Delivery`] if a segment's Merkle openings are missing or arrived twice, or
    /// [`AggregateError::Word`].
    pub(crate) fn finish(&mut self, backend: &B) -> Result<CombinedProof, AggregateError> {
        check_delivered_once(&self.deliveries, "opened trees")?;
        let layers = open_layers(backend, &self.params, &self.folds.words, &self.positions);
        let sum = |index: usize| self.symbols.iter().fold(ZERO, |acc, s| acc + s[index]);
        let codeword = self.codeword_at_positions(&layers);
        if let Some(index) =
            (0..self.positions.len()).find(|&index| codeword.get(index) != Some(&sum(index)))
        {
            return Err(AggregateError::Word {
                position: self.positions[index],
            });
        }
        Ok(CombinedProof {
            layers,
            oracles: std::mem::take(&mut self.trees)
                .into_iter()
                .flatten()
                .collect(),
            ..self.proof_without_openings()
        })
    }

    /// Ends a group's opening. `answers` has the opened symbols of every span, and `trees` the group's
    /// trees of weights and of values.
    ///
    /// # Errors
    /// [`AggregateError::Lengths`], [`AggregateError::Word`], or [`AggregateError::Answer`] if
    /// symbols do not match their tree. For a joint tree, that error names its first oracle.
    pub(crate) fn finish_joint<S: HashSuite>(
        &mut self,
        backend: &B,
        layout: TreeLayout,
        trees: &[&impl TreePaths],
        answers: Vec<Vec<TreeOpening<M31>>>,
    ) -> Result<CombinedProof, AggregateError> {
        check_count(answers.len(), self.segments(), "opened symbols")?;
        for (segment, openings) in answers.into_iter().enumerate() {
            let reduced = &self.oracles.segments[segment];
            let theta = self.oracles.segment_slice(&self.theta, segment);
            self.symbols[segment] =
                combine_opened_symbols(reduced, theta, &self.positions, &openings).ok_or(
                    AggregateError::Lengths {
                        segment,
                        step: "opened symbols",
                    },
                )?;
            self.deliveries[segment] += 1;
            self.trees[segment] = openings;
        }
        let mut proof = self.finish(backend)?;
        let oracles = self.oracles.segments.iter().flatten();
        let roots: Vec<_> = oracles.map(|oracle| oracle.root).collect();
        attach_paths::<S>(
            &self.params,
            layout,
            trees,
            &roots,
            &self.positions,
            &mut proof.oracles,
        )
        .map_err(|TreeMismatch { oracle, source }| {
            let starts = &self.oracles.starts;
            let segment = starts.partition_point(|&start| start <= oracle) - 1;
            AggregateError::Answer {
                segment,
                oracle: oracle - starts[segment],
                source,
            }
        })?;
        Ok(proof)
    }

    fn proof_without_openings(&self) -> CombinedProof {
        CombinedProof {
            joint: self.header.polys.clone(),
            values: self.header.values.clone(),
            theta_nonces: self.header.theta_nonces.clone(),
            roots: self.folds.roots.clone(),
            folds: self.folds.rounds.clone(),
            message: self.folds.message.clone(),
            query_nonce: self.header.query_nonce,
            oracles: Vec::new(),
            layers: Vec::new(),
        }
    }

    /// Returns the committed codeword's symbols at the query positions. If the row is short enough
    /// to be sent in the clear, they are computed by encoding the row.
    fn codeword_at_positions(&self, layers: &[TreeOpening<QM31>]) -> Vec<QM31> {
        let Some(first_layer) = layers.first() else {
            let domain = CodeDomain::new(self.params.log_n());
            return self
                .positions
                .iter()
                .map(|&p| domain.encode_at(0, p, &self.folds.message))
                .collect();
        };
        // The first layer is opened in blocks of `2^STEP` adjacent symbols, each block only once.
        let mut blocks: Vec<usize> = self.positions.iter().map(|p| p >> STEP).collect();
        blocks.dedup();
        let symbol = |p: &usize| {
            let block = blocks.binary_search(&(p >> STEP)).ok()?;
            first_layer
                .symbols
                .get((block << STEP) + (p & ((1 << STEP) - 1)))
                .copied()
        };
        self.positions.iter().filter_map(symbol).collect()
    }
}
