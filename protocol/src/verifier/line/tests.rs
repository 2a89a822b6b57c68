//! Tests the line proof, which checks products of values that are sent minus one-time masks (pads),
//! against a reference prover that knows all pads. Also replays stored proofs with pads added to
//! their values.

use super::*;
use crate::field::{self, FieldExpOps as _, ONE, RoundPoly, ZERO};
use crate::transcript::{Blake2s, Poseidon252};
use crate::verifier::affine::padded;
use crate::verifier::aggregate::{SegmentBoundaries, segment_fork};
use crate::verifier::boundary::input_for_segment;
use crate::verifier::bytes::Reader;
use crate::verifier::logup::{self, GkrLayer};
use crate::verifier::opening::{
    GrindingRound, OpeningParams, OracleClaim, Residual, absorb_statement, reduce_rows,
};
use crate::verifier::proof::{Header, SegmentProof, write_claims};
use crate::verifier::registered::Registered;
use crate::verifier::seed::open_statement;
use crate::verifier::segment::{
    self, Boundary, ClaimsProof, OpeningClaims, SegmentInput, TileClaim,
};
use crate::verifier::span::oracle_claims;
use crate::verifier::statement::StatementView as _;
use crate::verifier::ungrouped::read_segment;
use crate::verifier::value::{Checks, Clear, Sum, Value};
use std::borrow::Cow;

/// A seeded generator of field elements.
struct Random(u64);

impl Random {
    fn next_m31(&mut self) -> u32 {
        self.0 = self
            .0
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) as u32 % field::P
    }

    fn next_qm31(&mut self) -> QM31 {
        QM31::from_u32_unchecked(
            self.next_m31(),
            self.next_m31(),
            self.next_m31(),
            self.next_m31(),
        )
    }

    fn next_qm31s(&mut self, n: usize) -> Vec<QM31> {
        (0..n).map(|_| self.next_qm31()).collect()
    }
}

/// Evaluates an affine form at the given pads.
fn eval_form(form: &Affine, pads: &[QM31]) -> QM31 {
    form.pads.iter().fold(form.constant, |sum, (&pad, &c)| {
        sum + c * pads[pad as usize]
    })
}

/// Recovers a value by adding its pad to the part that was sent.
fn unpadded_value(v: &Padded, pads: &[QM31]) -> QM31 {
    v.sent + pads[v.pad as usize]
}

fn is_satisfied(equation: &Cubic, pads: &[QM31]) -> bool {
    let products = equation.products.iter().map(|(w, factors)| {
        factors
            .iter()
            .fold(*w, |product, v| product * unpadded_value(v, pads))
    });
    products.fold(eval_form(&equation.linear, pads), |sum, product| {
        sum + product
    }) == ZERO
}

/// All the randomness that a prover commits to: the pads of values, the masks of multiplied values,
/// and the pads of the coefficients.
struct Secrets<'a> {
    pads: &'a [QM31],
    /// Index of the first mask in `pads`.
    first_mask: u32,
}

impl Secrets<'_> {
    /// Returns the coefficients `A_0` to `A_3` of the sum of all products, as a polynomial in the
    /// challenge Δ, when each value `x` is replaced by the line `m + Δx` through its mask `m`.
    fn coefficients(&self, joined: &Cubic, values: &BTreeMap<u32, Padded>) -> [QM31; 4] {
        let masks: BTreeMap<u32, QM31> = values
            .keys()
            .copied()
            .zip(self.pads[self.first_mask as usize..].iter().copied())
            .collect();
        let mut out = [ZERO; 4];
        for (weight, factors) in &joined.products {
            // A product of d values starts at Δ^(3 - d).
            let mut product = [ZERO; 4];
            product[MAX_FACTORS - factors.len()] = *weight;
            for factor in factors {
                let mask = masks[&factor.pad];
                let x = unpadded_value(factor, self.pads);
                product = std::array::from_fn(|k| {
                    product[k] * mask + if k > 0 { product[k - 1] * x } else { ZERO }
                });
            }
            out = std::array::from_fn(|k| out[k] + product[k]);
        }
        out
    }

    /// Returns `A_0` to `A_2`, each minus its pad.
    fn lower_coefficients(&self, joined: &Cubic, values: &BTreeMap<u32, Padded>) -> [QM31; 3] {
        let all = self.coefficients(joined, values);
        let first = self.first_mask as usize + values.len();
        std::array::from_fn(|k| all[k] - self.pads[first + k])
    }

    /// Returns the point `m + Δx` of every multiplied value.
    fn line_points(&self, values: &BTreeMap<u32, Padded>, delta: QM31) -> Vec<QM31> {
        let masks = &self.pads[self.first_mask as usize..];
        values
            .values()
            .zip(masks)
            .map(|(v, &mask)| mask + delta * unpadded_value(v, self.pads))
            .collect()
    }

    fn prove<S: HashSuite>(
        &self,
        transcript: &mut Transcript<S>,
        equations: &Equations,
    ) -> LineProof {
        let values = multiplied(equations).unwrap();
        let joined = join(equations, draw_eta(transcript, equations));
        let lower = self.lower_coefficients(&joined, &values);
        let masked = self.line_points(&values, absorb_lower(transcript, &lower));
        transcript.absorb_felts("line.masked", &masked);
        LineProof { lower, masked }
    }

    /// Returns whether the verifier accepts this prover's proof of the equations.
    fn is_accepted(&self, equations: &Equations) -> bool {
        let proof = self.prove(&mut new_transcript(), equations);
        count_nonzero_forms(equations, self, &proof) == 0
    }
}

fn new_transcript() -> Transcript<Blake2s> {
    Transcript::new("line")
}

/// Returns the number of forms that are non-zero at the committed pads. If there is one, a caller
/// that proves all forms to be 0 rejects the proof.
fn count_nonzero_forms(equations: &Equations, secrets: &Secrets<'_>, proof: &LineProof) -> usize {
    let forms = verify(&mut new_transcript(), equations, secrets.first_mask, proof).unwrap();
    forms
        .iter()
        .filter(|form| eval_form(form, secrets.pads) != ZERO)
        .count()
}

/// Returns the equations `x0·x1 = x2`, `x0·x1·x2 - 5·x0·x1 + 3·x3 = 7` and `x4·x3 = 1`, with the
/// values under these pads.
fn example_equations(x: &[QM31; 5], pads: &[QM31]) -> Equations {
    let v = |i: usize| Padded {
        sent: x[i] - pads[i],
        pad: i as u32,
    };
    let number = |n: u32| QM31::from_u32_unchecked(n, 0, 0, 0);
    let mut equations = Equations::new(v(4));
    let mut product = Cubic::default();
    product.add(ONE, &[v(0), v(1)]);
    equations
        .equal(v(2).into(), product, VerifyError::Lookups)
        .unwrap();
    let mut cubic = Cubic::default();
    cubic.add(ONE, &[v(0), v(1), v(2)]);
    cubic.add(-number(5), &[v(0), v(1)]);
    cubic.add(number(3), &[v(3)]);
    cubic.linear.constant -= number(7);
    equations
        .equal(ZERO.into(), cubic, VerifyError::Lookups)
        .unwrap();
    // x4 is the inverse of x3.
    let mut inverse = Cubic::default();
    inverse.add(ONE, &[v(3), v(4)]);
    equations
        .equal(ONE.into(), inverse, VerifyError::Lookups)
        .unwrap();
    equations
}

/// Returns random values that satisfy [`example_equations`].
fn random_witness(random: &mut Random) -> [QM31; 5] {
    let a = random.next_qm31();
    let b = random.next_qm31();
    let number = |n: u32| QM31::from_u32_unchecked(n, 0, 0, 0);
    let product = a * b;
    let x3 = (number(7) - product * product + number(5) * product) * number(3).inverse();
    [a, b, product, x3, x3.inverse()]
}

/// Number of pads for [`example_equations`]: five for values, five masks and three for
/// coefficients.
const PADS: usize = 13;

#[test]
fn only_true_equations_are_accepted() {
    let mut random = Random(1);
    for _ in 0..20 {
        let pads = random.next_qm31s(PADS);
        let x = random_witness(&mut random);
        let secrets = Secrets {
            pads: &pads,
            first_mask: 5,
        };
        let equations = example_equations(&x, &pads);
        assert!(
            equations.all.iter().all(|e| is_satisfied(e, &pads)) && secrets.is_accepted(&equations)
        );
        for i in 0..5 {
            let mut other = x;
            other[i] += ONE;
            assert!(
                !secrets.is_accepted(&example_equations(&other, &pads)),
                "value {i}"
            );
        }
        // The proof is bound to the pads: changing any element makes it fail.
        let proof = secrets.prove(&mut new_transcript(), &equations);
        for k in 0..3 {
            let mut lower = proof.lower;
            lower[k] += ONE;
            assert_ne!(
                count_nonzero_forms(
                    &equations,
                    &secrets,
                    &LineProof {
                        lower,
                        ..proof.clone()
                    }
                ),
                0
            );
        }
        for k in 0..5 {
            let mut masked = proof.masked.clone();
            masked[k] += ONE;
            assert_ne!(
                count_nonzero_forms(
                    &equations,
                    &secrets,
                    &LineProof {
                        masked,
                        ..proof.clone()
                    }
                ),
                0
            );
        }
        for n in [0, 4, 6] {
            let masked = vec![ZERO; n];
            let rejection = VerifyError::Count {
                step: "points of lines",
                found: n,
                expected: 5,
            };
            let proof = LineProof {
                masked,
                ..proof.clone()
            };
            assert_eq!(
                verify(&mut new_transcript(), &equations, 5, &proof),
                Err(rejection)
            );
        }
    }
}

/// For any other witness, some pads make the same bytes an honest proof, so the proof reveals
/// nothing about the witness.
#[test]
fn every_witness_could_have_given_the_same_proof() {
    let mut random = Random(2);
    let pads = random.next_qm31s(PADS);
    let x = random_witness(&mut random);
    let other = random_witness(&mut random);
    let equations = example_equations(&x, &pads);
    let mut transcript = new_transcript();
    let joined = join(&equations, draw_eta(&mut transcript, &equations));
    let proof = Secrets {
        pads: &pads,
        first_mask: 5,
    }
    .prove(&mut new_transcript(), &equations);
    let delta = absorb_lower(&mut transcript, &proof.lower);
    let mut other_pads: Vec<QM31> = (0..5).map(|i| other[i] - (x[i] - pads[i])).collect();
    other_pads.extend((0..5).map(|i| proof.masked[i] - delta * other[i]));
    other_pads.extend([ZERO; 3]);
    let needed = Secrets {
        pads: &other_pads,
        first_mask: 5,
    }
    .lower_coefficients(&joined, &multiplied(&equations).unwrap());
    (0..3).for_each(|k| other_pads[10 + k] = needed[k] - proof.lower[k]);
    assert_eq!(example_equations(&other, &other_pads), equations);
    assert_eq!(
        Secrets {
            pads: &other_pads,
            first_mask: 5
        }
        .prove(&mut new_transcript(), &equations),
        proof
    );
}

/// A mask may be used in only one transcript: two transcripts reveal every multiplied value.
#[test]
fn mask_reused_under_two_challenges_leaks_its_value() {
    let mut random = Random(3);
    let pads = random.next_qm31s(PADS);
    let x = random_witness(&mut random);
    let equations = example_equations(&x, &pads);
    let secrets = Secrets {
        pads: &pads,
        first_mask: 5,
    };
    let [first, second] = ["one", "two"].map(|name| {
        let mut transcript = Transcript::<Blake2s>::new(name);
        let proof = secrets.prove(&mut transcript.clone(), &equations);
        draw_eta(&mut transcript, &equations);
        (absorb_lower(&mut transcript, &proof.lower), proof.masked)
    });
    for (i, &x) in x.iter().enumerate() {
        assert_eq!(
            (first.1[i] - second.1[i]) * (first.0 - second.0).inverse(),
            x
        );
    }
}

/// A prover that could choose a message after the challenge that follows it could prove anything.
/// The transcript prevents this.
#[test]
fn soundness_depends_on_the_order_of_challenges() {
    let mut random = Random(4);
    let pads = random.next_qm31s(PADS);
    let mut x = random_witness(&mut random);
    x[2] += ONE;
    let equations = example_equations(&x, &pads);
    let secrets = Secrets {
        pads: &pads,
        first_mask: 5,
    };
    let values = multiplied(&equations).unwrap();
    let residuals = |forms: &[Affine]| {
        forms
            .iter()
            .map(|form| eval_form(form, &pads))
            .collect::<Vec<_>>()
    };

    // Forgery 1: choose the lower coefficients after Δ.
    let mut transcript = new_transcript();
    let joined = join(&equations, draw_eta(&mut transcript, &equations));
    let lower = secrets.lower_coefficients(&joined, &values);
    let delta = absorb_lower(&mut transcript, &lower);
    let mut proof = LineProof {
        lower,
        masked: secrets.line_points(&values, delta),
    };
    let errors = residuals(&zero_forms(&joined, &values, 5, delta, &proof).unwrap());
    assert!(errors[..5].iter().all(|&v| v == ZERO) && errors[5] != ZERO);
    proof.lower[0] += errors[5];
    assert!(
        residuals(&zero_forms(&joined, &values, 5, delta, &proof).unwrap())
            .iter()
            .all(|&v| v == ZERO)
    );
    assert_ne!(count_nonzero_forms(&equations, &secrets, &proof), 0);

    // Forgery 2: choose the line points after the weights that batch all forms. Value 3 occurs in
    // one product, with value 4.
    let proof = secrets.prove(&mut new_transcript(), &equations);
    let total = |proof: &LineProof, tau: QM31| {
        let forms = zero_forms(&joined, &values, 5, delta, proof).unwrap();
        residuals(&forms)
            .iter()
            .zip(powers(tau, forms.len()))
            .fold(ZERO, |sum, (&v, power)| sum + v * power)
    };
    let shift_point = |by: QM31| {
        let mut shifted_proof = proof.clone();
        shifted_proof.masked[3] += by;
        shifted_proof
    };
    let tau = random.next_qm31();
    let fresh_tau = random.next_qm31();
    let initial = total(&proof, tau);
    let slope = total(&shift_point(ONE), tau) - total(&proof, tau);
    let forged_proof = shift_point(-initial * slope.inverse());
    assert!(
        initial != ZERO
            && total(&forged_proof, tau) == ZERO
            && total(&forged_proof, fresh_tau) != ZERO
    );
}

/// Products of three values contribute to `A_2`. A prover that omits it is rejected, even though
/// all its claims are true.
#[test]
fn line_without_its_quadratic_coefficient_is_rejected() {
    let mut random = Random(7);
    let pads = random.next_qm31s(PADS);
    let x = random_witness(&mut random);
    let equations = example_equations(&x, &pads);
    let secrets = Secrets {
        pads: &pads,
        first_mask: 5,
    };
    for (left_out, nonzero) in [(false, 0), (true, 1)] {
        let mut transcript = new_transcript();
        let values = multiplied(&equations).unwrap();
        let mut lower = secrets.lower_coefficients(
            &join(&equations, draw_eta(&mut transcript, &equations)),
            &values,
        );
        if left_out {
            lower[2] = -pads[PADS - 1];
        }
        let masked = secrets.line_points(&values, absorb_lower(&mut transcript, &lower));
        assert_eq!(
            count_nonzero_forms(&equations, &secrets, &LineProof { lower, masked }),
            nonzero
        );
    }
}

#[test]
fn product_of_four_values_is_rejected() {
    let v = |pad| Padded { sent: ONE, pad };
    let mut sum = Cubic::default();
    sum.add(ONE, &[v(0), v(1), v(2), v(3)]);
    let rejection = VerifyError::Count {
        step: "factors of a product",
        found: 4,
        expected: 3,
    };
    assert_eq!(
        Equations::new(v(4)).equal(ZERO.into(), sum, VerifyError::Lookups),
        Err(rejection)
    );
}

/// Lookups whose fractions add up to 0/0 have no inverse to send.
#[test]
fn logup_root_with_zero_denominator_is_rejected() {
    let mut random = Random(5);
    let a = random.next_qm31();
    let b = random.next_qm31();
    // Five pads of values, five masks and three pads of coefficients. The values are two
    // numerators, two denominators and the inverse of the denominators' product.
    let pads = random.next_qm31s(5 + 5 + 3);
    let is_accepted_under_pads = |x: [QM31; 5]| {
        let sent: Vec<Padded> = (0..5)
            .map(|i| Padded {
                sent: x[i] - pads[i],
                pad: i as u32,
            })
            .collect();
        let mut equations = Equations::new(sent[4]);
        let layer = GkrLayer {
            rounds: Vec::new(),
            mask: [sent[0], sent[1], sent[2], sent[3]],
        };
        logup::verify(&mut new_transcript(), &[layer], &mut equations).unwrap();
        Secrets {
            pads: &pads,
            first_mask: 5,
        }
        .is_accepted(&equations)
    };
    let is_accepted_in_clear = |mask| {
        let layer = GkrLayer {
            rounds: Vec::new(),
            mask,
        };
        logup::verify(&mut new_transcript(), &[layer], &mut Clear).is_ok()
    };
    assert!(
        is_accepted_in_clear([a, -a, b, b])
            && is_accepted_under_pads([a, -a, b, b, (b * b).inverse()])
    );
    assert!(
        !is_accepted_under_pads([a, -a, b, b, b.inverse()])
            && !is_accepted_under_pads([a, -a, b, b, ZERO])
    );
    for mask in [
        [a, ZERO, b, ZERO],
        [ZERO, ZERO, ZERO, ZERO],
        [a, b, ZERO, ZERO],
    ] {
        let [n0, n1, d0, d1] = mask;
        assert!(!is_accepted_in_clear(mask));
        assert!(
            [ZERO, ONE, b]
                .into_iter()
                .all(|inverse| !is_accepted_under_pads([n0, n1, d0, d1, inverse]))
        );
    }
}

/// A value from a stored proof, under a pad that does not affect the transcript.
#[derive(Clone, Copy, Debug)]
struct ReplayedValue {
    value: QM31,
    padded: Padded,
}

impl Value for ReplayedValue {
    type Form = Affine;
    type Sum = Cubic;

    fn sent(values: &[Self]) -> Cow<'_, [QM31]> {
        values.iter().map(|stored| stored.value).collect()
    }
}

impl From<ReplayedValue> for Affine {
    fn from(stored: ReplayedValue) -> Self {
        stored.padded.into()
    }
}

impl Sum<ReplayedValue> for Cubic {
    fn add(&mut self, weight: QM31, factors: &[ReplayedValue]) {
        self.add(
            weight,
            &factors
                .iter()
                .map(|stored| stored.padded)
                .collect::<Vec<_>>(),
        );
    }
}

/// Forwards all checks to [`Equations`], and records the denominator of the LogUp root.
struct RecordingChecks {
    equations: Equations,
    denominator: QM31,
}

impl Checks<ReplayedValue> for RecordingChecks {
    fn equal(
        &mut self,
        claim: Affine,
        sum: Cubic,
        otherwise: VerifyError,
    ) -> Result<(), VerifyError> {
        self.equations.equal(claim, sum, otherwise)
    }

    fn invertible(
        &mut self,
        factors: [ReplayedValue; 2],
        otherwise: VerifyError,
    ) -> Result<(), VerifyError> {
        self.denominator = factors[0].value * factors[1].value;
        self.equations
            .invertible(factors.map(|stored| stored.padded), otherwise)
    }
}

/// Puts each claimed value under its own pad, numbered from 1. Also returns the values and the
/// pads, each preceded by a dummy entry for index 0.
fn add_pads(
    claims: &ClaimsProof,
    random: &mut Random,
) -> (ClaimsProof<ReplayedValue>, Vec<QM31>, Vec<QM31>) {
    let mut bytes = Vec::new();
    write_claims(claims, &mut bytes);
    let mut values = vec![ZERO];
    let mut pads = vec![ZERO];
    let stored = padded(claims, 1).map(|v| {
        // Pads are numbered in the order of the bytes.
        assert_eq!(v.pad as usize, values.len());
        assert_eq!(
            field::to_bytes(v.sent),
            bytes[16 * (values.len() - 1)..][..16]
        );
        values.push(v.sent);
        pads.push(random.next_qm31());
        ReplayedValue {
            value: v.sent,
            padded: Padded {
                sent: v.sent - pads[v.pad as usize],
                ..v
            },
        }
    });
    (stored, values, pads)
}

/// Evaluates the verifier's output at the given pads: whether each equation holds, and the
/// resulting opening claims.
fn evaluate_at_pads(
    equations: &Equations,
    claims: &OpeningClaims<Affine>,
    pads: &[QM31],
) -> (Vec<bool>, OpeningClaims) {
    let tiles = |claim: &TileClaim<Affine>| {
        let weights = claim.weights.clone();
        let point = claim.point.clone();
        TileClaim {
            weights,
            point,
            value: eval_form(&claim.value, pads),
        }
    };
    let values = (claims.values.0.clone(), eval_form(&claims.values.1, pads));
    let claims = OpeningClaims {
        values,
        weights: claims.weights.as_ref().map(tiles),
        tables: claims.tables.as_ref().map(tiles),
    };
    (
        equations
            .all
            .iter()
            .map(|equation| is_satisfied(equation, pads))
            .collect(),
        claims,
    )
}

/// Runs the verifier's steps on the first `count` segments of a stored proof. Checks that the
/// results under pads equal those in the clear, and that every value is constrained.
fn check_segments<S: HashSuite>(registration: &[u8], proof: &[u8], count: usize) {
    let model = Registered::read(registration).unwrap();
    let mut reader = Reader::new(proof);
    let header = Header::read(&mut reader).unwrap();
    let (statement, _, seed) = open_statement::<S>(&model, &header).unwrap();
    let limbs = model.descriptor.boundary_columns(statement.input.tokens());
    let mut random = Random(6);
    for index in 0..count {
        let circuit = statement.circuit(&model, index).unwrap();
        let SegmentProof {
            claims, opening, ..
        } = read_segment(&mut reader, &circuit, &model.opening(), statement.mode).unwrap();
        let input = input_for_segment::<S>(
            &model,
            &statement,
            &seed,
            index,
            &circuit,
            SegmentBoundaries::select(&header.boundaries, limbs, index),
        );
        let fork = || segment_fork::<S>(&seed, &statement, index);
        let mut transcript = fork();
        let mut padded_transcript = fork();
        let clear_claims = segment::verify(&mut transcript, &input, &claims).unwrap();

        let (stored, values, mut pads) = add_pads(&claims, &mut random);
        // Pad 0 is the one that both neighbours add to the values of a boundary.
        let boundary = |b: &Boundary| {
            let form = |&constant: &QM31| Affine {
                constant,
                ..Affine::pad(0)
            };
            Boundary {
                point: b.point.clone(),
                values: b.values.iter().map(form).collect(),
            }
        };
        let boundary_in = boundary(&input.boundary_in);
        let boundary_out = boundary(&input.boundary_out);
        let output = input.output;
        let shape = input.shape;
        let input = SegmentInput {
            circuit: &circuit,
            boundary_in,
            boundary_out,
            output,
            shape,
        };
        let inverse = Padded {
            sent: ZERO,
            pad: values.len() as u32,
        };
        let mut checks = RecordingChecks {
            equations: Equations::new(inverse),
            denominator: ONE,
        };
        let forms = segment::reduce(&mut padded_transcript, &input, &stored, &mut checks).unwrap();
        assert_eq!(padded_transcript.digest(), transcript.digest());
        pads.push(checks.denominator.inverse());
        let equations = checks.equations;
        let (satisfied, opened) = evaluate_at_pads(&equations, &forms, &pads);
        assert!(
            satisfied.iter().all(|&satisfied| satisfied) && opened == clear_claims,
            "segment {index}"
        );

        // Without lookups there is no denominator.
        for i in 0..values.len() + usize::from(circuit.tree_log() > 0) {
            pads[i] += ONE;
            let (satisfied, opened) = evaluate_at_pads(&equations, &forms, &pads);
            assert!(
                satisfied.contains(&false) || opened != clear_claims,
                "segment {index}: value {i} of {} is unconstrained",
                values.len()
            );
            pads[i] -= ONE;
        }
        let first_mask = inverse.pad + 1;
        pads.extend(random.next_qm31s(multiplied(&equations).unwrap().len() + 3));
        assert!(
            Secrets {
                pads: &pads,
                first_mask
            }
            .is_accepted(&equations),
            "segment {index}"
        );

        let oracles = oracle_claims(&model, &circuit, index, header.roots[index], clear_claims);
        absorb_statement(&mut transcript, &model.opening(), &oracles);
        let forms = oracle_claims(&model, &circuit, index, header.roots[index], forms);
        check_rows(
            &transcript,
            &model.opening(),
            &oracles,
            &forms,
            &opening.rows,
            &mut pads,
            &mut random,
        );
    }
}

/// Checks that the row step of an opening gives the same result in the clear and under pads.
fn check_rows<S: HashSuite>(
    transcript: &Transcript<S>,
    params: &OpeningParams,
    oracles: &[OracleClaim],
    forms: &[OracleClaim<Affine>],
    rows: &[Vec<GrindingRound>],
    pads: &mut Vec<QM31>,
    random: &mut Random,
) {
    let mut under_pad = |value| {
        let pad = random.next_qm31();
        pads.push(pad);
        ReplayedValue {
            value,
            padded: Padded {
                sent: value - pad,
                pad: pads.len() as u32 - 1,
            },
        }
    };
    let mut round = |r: &GrindingRound| GrindingRound {
        poly: RoundPoly(r.poly.0.map(&mut under_pad)),
        nonce: r.nonce,
    };
    let stored: Vec<Vec<GrindingRound<ReplayedValue>>> = rows
        .iter()
        .map(|rows| rows.iter().map(&mut round).collect())
        .collect();
    let clear = reduce_rows(&mut transcript.clone(), params, oracles, rows).unwrap();
    let padded = reduce_rows(&mut transcript.clone(), params, forms, &stored).unwrap();
    assert_eq!(clear.len(), padded.len());
    for (clear, padded) in clear.iter().zip(padded) {
        let Residual {
            coefficients,
            slots,
            point,
            value,
        } = padded.residual;
        assert_eq!(
            clear.residual,
            Residual {
                coefficients,
                slots,
                point,
                value: eval_form(&value, pads)
            }
        );
    }
}

/// Includes a file written by an earlier release from `tests/golden`, whose folders are named after
/// commits.
macro_rules! golden {
    ($path:literal) => {
        include_bytes!(concat!("../../../../tests/golden/", $path))
    };
}

#[test]
fn encoder_segments_give_the_same_claims_under_pads() {
    check_segments::<Blake2s>(
        golden!("b880065/home/models/encoder/registered.obr"),
        golden!("b880065/proofs/encoder-1.obk"),
        4,
    );
}

#[test]
fn decoder_segments_give_the_same_claims_under_pads() {
    check_segments::<Blake2s>(
        golden!("f0d951a/home/models/decoder/registered.obr"),
        golden!("f0d951a/proofs/decoder-1.obk"),
        3,
    );
}

#[test]
fn opened_function_tables_give_the_same_claims_under_pads() {
    check_segments::<Poseidon252>(
        golden!("b880065/home/models/contract/registered.obr"),
        golden!("b880065/proofs/contract-2.obk"),
        2,
    );
}

#[test]
fn two_values_sharing_a_pad_are_rejected() {
    let [x, other] = [3, 4].map(|sent| Padded {
        sent: QM31::from_u32_unchecked(sent, 0, 0, 0),
        pad: 0,
    });
    let product = |factors: Vec<Padded>| Cubic {
        products: vec![(ONE, factors.into())],
        ..Cubic::default()
    };
    let equations = |all| Equations {
        all,
        inverse: Padded { sent: ONE, pad: 1 },
    };
    assert_eq!(
        multiplied(&equations(vec![product(vec![x, x]), product(vec![x])]))
            .unwrap()
            .len(),
        1
    );
    let rejection = multiplied(&equations(vec![product(vec![x]), product(vec![other])]));
    assert!(
        matches!(rejection, Err(VerifyError::Dangling { index: 0, .. })),
        "{rejection:?}"
    );
}
