//! Tests the opening prover: honest round trips, agreement between backends, and forging provers.

mod aggregate;
mod cheating;
mod forging;
mod masked;
mod masked_all;
mod registered;
mod round_trip;
mod rounds;
mod sparse_product;
mod view;

use crate::kernels::{CodeShape, CommitKernels, Masks};
use crate::prover::commitment::{CommittedValues, Oracle};
use crate::prover::opening::{OpeningInput, prove, tiles_value};
use obelysk_protocol::field::{M31, QM31, mle_eval_base};
use obelysk_protocol::masks::Key;
use obelysk_protocol::transcript::{HashSuite, Transcript};
use obelysk_protocol::verifier::opening::{
    Claim, OpeningError, OpeningParams, OpeningProof, OracleClaim, row_vars,
};
use obelysk_protocol::verifier::ungrouped::verify_own_opening;
use obelysk_test_support::SplitMix64;

/// Generates deterministic field elements: tests need variety, not secrecy.
pub(crate) struct Rng(SplitMix64);

impl Rng {
    pub(crate) fn new(seed: u64) -> Self {
        Self(SplitMix64::new(seed))
    }

    pub(crate) fn next(&mut self) -> u64 {
        self.0.next_u64()
    }

    pub(crate) fn base(&mut self) -> M31 {
        M31::from_u32_unchecked((self.next() % u64::from(obelysk_protocol::field::P)) as u32)
    }

    pub(crate) fn felt(&mut self) -> QM31 {
        QM31::from_m31_array([self.base(), self.base(), self.base(), self.base()])
    }

    pub(crate) fn felts(&mut self, n: usize) -> Vec<QM31> {
        (0..n).map(|_| self.felt()).collect()
    }

    pub(crate) fn rows(&mut self, rows: usize, row_log: u32) -> Vec<M31> {
        (0..rows << row_log).map(|_| self.base()).collect()
    }
}

/// The kind of claim that a test oracle gets.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ClaimKind {
    /// One evaluation of the whole stack of rows.
    Point,
    /// A weighted sum of evaluations of tiles (equal parts of a row), with log2 of the tiles per
    /// row.
    Tiles(u32),
}

/// Builds a true claim of the given kind about stacked rows.
pub(crate) fn true_claim<B: CommitKernels>(
    backend: &B,
    rng: &mut Rng,
    oracle: &dyn Oracle<B>,
    values: &[M31],
    row_log: u32,
    kind: ClaimKind,
) -> Claim {
    let rows = oracle.rows();
    match kind {
        ClaimKind::Point => {
            let r = rng.felts((row_log + row_vars(rows)) as usize);
            let mut stack = values.to_vec();
            stack.resize(1 << r.len(), M31::from_u32_unchecked(0));
            let value = mle_eval_base(&stack, &r);
            Claim::Point { r, value }
        }
        ClaimKind::Tiles(slot_log) => {
            let weights = rng.felts(rows << slot_log);
            let point = rng.felts((row_log - slot_log) as usize);
            let value = tiles_value(&weights, &oracle.partials(backend, &point));
            Claim::Tiles {
                weights,
                point,
                value,
            }
        }
    }
}

pub(crate) fn params(row_log: u32, blowup_log: u32) -> OpeningParams {
    OpeningParams {
        h: row_log,
        blowup_log,
        tail: 0,
        salt: 0,
        queries: 40,
        g_fold: 2,
        g_query: 3,
    }
}

/// Oracles with true claims, ready to be proved.
pub(crate) struct Case<B: CommitKernels> {
    pub params: OpeningParams,
    pub oracles: Vec<CommittedValues<B>>,
    pub claims: Vec<Claim>,
}

impl<B: CommitKernels> Case<B> {
    /// Builds one random oracle for each (number of rows, kind of claim) in `spec`.
    pub(crate) fn new<S: HashSuite>(
        backend: &B,
        seed: u64,
        params: OpeningParams,
        spec: &[(usize, ClaimKind)],
    ) -> Self {
        let mut rng = Rng::new(seed);
        let code = CodeShape {
            h: params.h,
            blowup_log: params.blowup_log,
        };
        let mut oracles = Vec::new();
        let mut claims = Vec::new();
        for &(rows, kind) in spec {
            let values = rng.rows(rows, params.h);
            let key = Key::new([oracles.len() as u8; 32]);
            let tail = params.tail;
            let salt = params.salt;
            let masks = (tail + salt > 0).then_some(Masks { key, tail, salt });
            let oracle = CommittedValues::with_masks::<S>(
                backend,
                code,
                backend.base(values.clone()),
                rows,
                masks,
            );
            claims.push(true_claim(
                backend, &mut rng, &oracle, &values, params.h, kind,
            ));
            oracles.push(oracle);
        }
        Self {
            params,
            oracles,
            claims,
        }
    }

    pub(crate) fn inputs(&self) -> Vec<OpeningInput<'_, B>> {
        let pairs = self.oracles.iter().zip(&self.claims);
        pairs
            .map(|(oracle, claim)| OpeningInput {
                oracle,
                claim: claim.clone(),
                partials: None,
            })
            .collect()
    }

    pub(crate) fn statement(&self) -> Vec<OracleClaim> {
        let pairs = self.oracles.iter().zip(&self.claims);
        pairs
            .map(|(oracle, claim)| OracleClaim {
                root: oracle.root(),
                rows: Oracle::<B>::rows(oracle),
                claim: claim.clone(),
            })
            .collect()
    }

    pub(crate) fn prove<S: HashSuite>(&self, backend: &B) -> OpeningProof {
        prove(
            backend,
            &mut Transcript::<S>::new("test"),
            &self.params,
            &self.inputs(),
        )
        .unwrap()
    }

    pub(crate) fn verify<S: HashSuite>(&self, proof: &OpeningProof) -> Result<(), OpeningError> {
        verify_own_opening(
            &mut Transcript::<S>::new("test"),
            &self.params,
            &self.statement(),
            proof,
        )
    }
}
