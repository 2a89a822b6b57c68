//! Tests the aggregated opening (the single opening of all segments in mode 2): contributions
//! joined in any order give the same bytes as a single process, and every false contribution is
//! rejected with the index of its segment.

use super::{Case, ClaimKind, params};
use crate::kernels::CommitKernels;
use crate::kernels::reference::Reference;
use crate::kernels::simd::Simd;
use crate::prover::aggregate::join::{AggregateError, AggregatorRounds};
use crate::prover::aggregate::part::{FoldedPart, PartRounds, RoundPart, SegmentPart, answer};
use crate::prover::aggregate::{Segment, open_all};
use crate::prover::commitment::Oracle;
use crate::prover::opening::prove_rows;
use obelysk_protocol::field::{M31, ONE, QM31};
use obelysk_protocol::transcript::{Blake2s, Digest, Transcript};
use obelysk_protocol::verifier::merkle::MerkleError;
use obelysk_protocol::verifier::opening::{
    CombinedProof, OpeningError, OpeningParams, OpeningProof, ReducedOracle, TreeOpening,
    absorb_all, verify_combined, verify_rows,
};

/// The oracles of three segments, as (number of rows, kind of claim). The second segment has no
/// weights.
const SEGMENTS: [&[(usize, ClaimKind)]; 3] = [
    &[(3, ClaimKind::Tiles(1)), (2, ClaimKind::Point)],
    &[(1, ClaimKind::Point)],
    &[(2, ClaimKind::Tiles(0)), (5, ClaimKind::Point)],
];

/// Segments whose own transcripts (forks) are finished, ready for the aggregated opening.
struct Fixture<B: CommitKernels> {
    params: OpeningParams,
    cases: Vec<Case<B>>,
    reduced: Vec<Vec<ReducedOracle>>,
    main: Transcript<Blake2s>,
}

fn main_transcript(closings: &[Digest]) -> Transcript<Blake2s> {
    let mut main = Transcript::new("main");
    closings
        .iter()
        .for_each(|d| main.absorb_digest("closing", d));
    main
}

/// Builds the fixture and each segment's part, for rows of `2^h` values. Asserts that the
/// verifier's reduction matches the prover's.
fn fixture<B: CommitKernels>(backend: &B, h: u32) -> (Fixture<B>, Vec<SegmentPart<B>>) {
    let params = params(h, 2);
    let case = |(segment, spec): (usize, &&[(usize, ClaimKind)])| {
        Case::new::<Blake2s>(backend, 50 + segment as u64, params, spec)
    };
    let cases: Vec<Case<B>> = SEGMENTS.iter().enumerate().map(case).collect();
    let mut reduced = Vec::new();
    let mut parts = Vec::new();
    let mut closings = Vec::new();
    for case in &cases {
        let mut prover_fork = Transcript::<Blake2s>::new("fork");
        let mut verifier_fork = Transcript::<Blake2s>::new("fork");
        let (rows, residuals) =
            prove_rows(backend, &mut prover_fork, &params, &case.inputs()).unwrap();
        parts.push(SegmentPart::new(backend, &case.inputs(), residuals));
        let proof = OpeningProof {
            rows,
            combined: None,
        };
        reduced.push(
            verify_rows(
                &mut verifier_fork,
                &params,
                &case.statement(),
                &proof,
                false,
            )
            .unwrap(),
        );
        assert_eq!(prover_fork.digest(), verifier_fork.digest());
        closings.push(prover_fork.digest());
    }
    (
        Fixture {
            params,
            cases,
            reduced,
            main: main_transcript(&closings),
        },
        parts,
    )
}

impl<B: CommitKernels> Fixture<B> {
    fn answers(&self, backend: &B, segment: usize, positions: &[usize]) -> Vec<TreeOpening<M31>> {
        let oracles: Vec<&dyn Oracle<B>> = self.cases[segment]
            .oracles
            .iter()
            .map(|o| o as &dyn Oracle<B>)
            .collect();
        answer(backend, &self.params, &oracles, positions)
    }

    fn verify(&self, proof: &CombinedProof) -> Result<(), OpeningError> {
        let mut transcript = self.main.clone();
        let reduced = self.reduced.concat();
        absorb_all(&mut transcript, &self.params, reduced.len());
        verify_combined(&mut transcript, &self.params, &reduced, proof)
    }

    fn open_in_one_process(&self, backend: &B, parts: Vec<SegmentPart<B>>) -> CombinedProof {
        let segments = self
            .reduced
            .iter()
            .cloned()
            .zip(parts)
            .map(|(reduced, part)| (backend, Segment { reduced, part }))
            .collect();
        let answers = |positions: &[usize]| {
            Ok::<_, AggregateError>(
                (0..self.cases.len())
                    .map(|segment| self.answers(backend, segment, positions))
                    .collect(),
            )
        };
        open_all(self.main.clone(), &self.params, segments, answers).unwrap()
    }
}

/// Hooks that let a dishonest segment modify what it sends.
trait Tamper {
    fn round(&self, _segment: usize, _round: usize, _part: &mut RoundPart) {}
    fn values(&self, _segment: usize, _values: &mut Vec<QM31>) {}
    fn share(&self, _segment: usize, _share: &mut Vec<QM31>) {}
    fn trees(&self, _segment: usize, _trees: &mut Vec<TreeOpening<M31>>) {}
}

struct NoTampering;

impl Tamper for NoTampering {}

/// Joins contributions that arrive in the given order. Like the real aggregator, it retains the
/// shares (each segment's summand of the combined row), so that it can identify faulty segments.
/// Rows have `2^6` values, so the joint sumcheck has six rounds.
fn join_in_order(
    order: [usize; 3],
    tamper: &dyn Tamper,
) -> (Result<CombinedProof, AggregateError>, Vec<usize>) {
    let backend = &Reference;
    let (setup, parts) = fixture(backend, 6);
    let mut faulty = Vec::new();
    let run = || {
        let mut joint =
            AggregatorRounds::new(setup.main.clone(), setup.params, setup.reduced.clone())?;
        let mut parts: Vec<PartRounds<Reference>> = parts
            .into_iter()
            .enumerate()
            .map(|(segment, p)| p.start(backend, joint.delta(segment)))
            .collect();
        let mut challenge = None;
        for round in 0..6 {
            let mut shares = [[QM31::default(); 3]; 3];
            for segment in order {
                shares[segment] = parts[segment].round(backend, challenge);
                tamper.round(segment, round, &mut shares[segment]);
            }
            challenge = Some(joint.round(&shares)?);
        }
        let (mut values, folded): (Vec<_>, Vec<FoldedPart<Reference>>) = parts
            .into_iter()
            .map(|p| p.finish(backend, challenge.unwrap()))
            .unzip();
        values
            .iter_mut()
            .enumerate()
            .for_each(|(segment, v)| tamper.values(segment, v));
        let mut joint = joint.values(backend, &values)?;
        let mut sent: Vec<Vec<QM31>> = folded
            .into_iter()
            .enumerate()
            .map(|(segment, f)| f.fold(backend, joint.theta(segment)))
            .collect();
        for segment in order {
            tamper.share(segment, &mut sent[segment]);
            joint.share(backend, segment, &sent[segment])?;
        }
        let mut joint = joint.fold(backend)?;
        for segment in order {
            let mut trees = setup.answers(backend, segment, joint.positions());
            tamper.trees(segment, &mut trees);
            joint.answer::<Blake2s>(segment, trees)?;
        }
        let outcome = joint.finish(backend);
        if let Err(AggregateError::Word { position }) = outcome {
            faulty = joint.faulty_segments(position, |segment| sent[segment].clone());
        }
        outcome
    };
    let outcome = run();
    if let Ok(proof) = &outcome {
        assert_eq!(setup.verify(proof), Ok(()));
    }
    (outcome, faulty)
}

#[test]
fn parts_joined_in_any_order_give_the_proof_of_one_process() {
    for h in [2, 3, 4, 6, 9] {
        let (setup, parts) = fixture(&Reference, h);
        let proof = setup.open_in_one_process(&Reference, parts);
        assert_eq!(setup.verify(&proof), Ok(()), "{h}");
        let simd = Simd::default();
        let (setup, parts) = fixture(&simd, h);
        assert_eq!(setup.open_in_one_process(&simd, parts), proof, "{h}");
        if h == 6 {
            for order in [[0, 1, 2], [2, 1, 0], [1, 2, 0]] {
                assert_eq!(join_in_order(order, &NoTampering).0.as_ref(), Ok(&proof));
            }
        }
    }
}

/// The step at which segment 2 sends false data.
enum TamperAt {
    Round(usize),
    RoundWithCorrectSum(usize),
    Values,
    Share,
    Trees,
    MissingTree,
}

impl Tamper for TamperAt {
    fn round(&self, segment: usize, round: usize, part: &mut RoundPart) {
        match self {
            Self::Round(at) if (segment, round) == (2, *at) => part[0] += ONE,
            // Leaves the values at 0 and 1 alone, so that they still sum to the claim.
            Self::RoundWithCorrectSum(at) if (segment, round) == (2, *at) => part[2] += ONE,
            _ => {}
        }
    }

    fn values(&self, segment: usize, values: &mut Vec<QM31>) {
        if matches!(self, Self::Values) && segment == 2 {
            values[1] += ONE;
        }
    }

    fn share(&self, segment: usize, share: &mut Vec<QM31>) {
        if matches!(self, Self::Share) && segment == 2 {
            share[5] += ONE;
        }
    }

    fn trees(&self, segment: usize, trees: &mut Vec<TreeOpening<M31>>) {
        match self {
            Self::Trees if segment == 2 => trees[1].symbols[0] += M31::from_u32_unchecked(1),
            Self::MissingTree if segment == 2 => drop(trees.pop()),
            _ => {}
        }
    }
}

#[test]
fn a_false_contribution_is_attributed_to_its_segment() {
    let segment = 2;
    let rejection = |tamper: TamperAt| join_in_order([0, 1, 2], &tamper).0.unwrap_err();
    assert_eq!(
        rejection(TamperAt::Round(0)),
        AggregateError::Round { segment, round: 0 }
    );
    assert_eq!(
        rejection(TamperAt::Round(4)),
        AggregateError::Round { segment, round: 4 }
    );
    // A false polynomial with the correct sum leads to a false claim in the next round.
    assert_eq!(
        rejection(TamperAt::RoundWithCorrectSum(1)),
        AggregateError::Round { segment, round: 2 }
    );
    assert_eq!(
        rejection(TamperAt::RoundWithCorrectSum(5)),
        AggregateError::Values { segment }
    );
    assert_eq!(
        rejection(TamperAt::Values),
        AggregateError::Values { segment }
    );
    assert_eq!(
        rejection(TamperAt::Share),
        AggregateError::Share { segment }
    );
    let tree = |source| AggregateError::Answer {
        segment,
        oracle: 1,
        source,
    };
    assert_eq!(rejection(TamperAt::Trees), tree(MerkleError::Root));
    assert_eq!(
        rejection(TamperAt::MissingTree),
        AggregateError::Lengths {
            segment,
            step: "opened trees"
        }
    );
}

/// Sends a share of different data that still has the expected value at the joint point.
struct SameValueShare(std::cell::Cell<QM31>);

impl Tamper for SameValueShare {
    fn share(&self, segment: usize, share: &mut Vec<QM31>) {
        if segment == 1 {
            // Change two entries so that the value at the joint point, w_0 x_0 + w_1 x_1, stays the
            // same. This needs only the ratio w_1 / w_0.
            share[0] += self.0.get();
            share[1] -= ONE;
        }
    }
}

#[test]
fn a_share_of_different_data_is_detected_by_the_opened_leaves() {
    // Let ζ be the final point of the joint sumcheck. The ratio of the first two weights of
    // `eq(ζ, ·)` is `ζ_0 / (1 - ζ_0)`. Recover `ζ_0` from the proof of an honest run.
    let (proof, _) = join_in_order([0, 1, 2], &NoTampering);
    let joint = proof.unwrap().joint;
    let (setup, _) = fixture(&Reference, 6);
    let mut transcript = setup.main.clone();
    let count = setup.reduced.concat().len();
    absorb_all(&mut transcript, &setup.params, count);
    transcript.draw_many(obelysk_protocol::verifier::opening::label::DELTA, 3);
    transcript.absorb_felts(
        obelysk_protocol::verifier::opening::label::JOINT_POLY,
        &joint[0].0,
    );
    let challenge = transcript.draw(obelysk_protocol::verifier::opening::label::ZETA);
    let ratio = challenge * obelysk_protocol::field::FieldExpOps::inverse(&(ONE - challenge));
    let (outcome, faulty) = join_in_order([0, 1, 2], &SameValueShare(std::cell::Cell::new(ratio)));
    assert!(
        matches!(outcome, Err(AggregateError::Word { .. })),
        "{outcome:?}"
    );
    assert_eq!(faulty, [1]);
}

#[test]
fn duplicate_or_missing_contributions_are_rejected() {
    let backend = &Reference;
    let (setup, parts) = fixture(backend, 6);
    let start =
        || AggregatorRounds::new(setup.main.clone(), setup.params, setup.reduced.clone()).unwrap();
    assert_eq!(
        start().round(&[[QM31::default(); 3]; 2]).err(),
        Some(AggregateError::Lengths {
            segment: 2,
            step: "shares of a joint round"
        })
    );
    let early_error = start().values(backend, &[vec![], vec![], vec![]]).err();
    assert_eq!(
        early_error,
        Some(AggregateError::Lengths {
            segment: 0,
            step: "joint rounds"
        })
    );
    let mut joint = start();
    let mut parts: Vec<_> = parts
        .into_iter()
        .enumerate()
        .map(|(segment, p)| p.start(backend, joint.delta(segment)))
        .collect();
    let mut challenge = None;
    for _ in 0..6 {
        let shares: Vec<_> = parts
            .iter_mut()
            .map(|p| p.round(backend, challenge))
            .collect();
        challenge = Some(joint.round(&shares).unwrap());
    }
    let (values, folded): (Vec<_>, Vec<_>) = parts
        .into_iter()
        .map(|p| p.finish(backend, challenge.unwrap()))
        .unzip();
    let mut joint = joint.values(backend, &values).unwrap();
    let shares: Vec<_> = folded
        .into_iter()
        .enumerate()
        .map(|(segment, f)| f.fold(backend, joint.theta(segment)))
        .collect();
    assert_eq!(
        joint.share(backend, 3, &shares[0]),
        Err(AggregateError::Lengths {
            segment: 3,
            step: "shares of the row"
        })
    );
    let short_share = shares[0][..32].to_vec();
    assert_eq!(
        joint.share(backend, 0, &short_share),
        Err(AggregateError::Lengths {
            segment: 0,
            step: "shares of the row"
        })
    );
    for segment in [0, 1, 1] {
        joint.share(backend, segment, &shares[segment]).unwrap();
    }
    let step = "share of the combined row";
    assert_eq!(
        joint.fold(backend).err(),
        Some(AggregateError::Delivery {
            segment: 1,
            step,
            times: 2
        })
    );
    let no_segments_error =
        AggregatorRounds::<Blake2s>::new(setup.main.clone(), setup.params, Vec::new()).err();
    assert_eq!(
        no_segments_error,
        Some(AggregateError::Opening(OpeningError::Params))
    );
}
