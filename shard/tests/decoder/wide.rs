//! Tests RMS norms of very wide int8 decoders. A norm computes its sum of squares from sums of limb
//! products, joined by a carry chain; in a wide model these sums could wrap mod p, so each is split
//! into a low and a high part. Covers complete proofs, and provers that forge the split or the
//! carries.
//!
//! In column names, `sIJl` and `sIJh` are the parts of the sum for limbs I and J, `cN` is a carry
//! and `gN` is a base-4 digit of the sum of squares.

use super::fixture::ModelFixture;
use super::forger::Forger;
use super::segments::assert_segments_verify;
use super::toys::{SEQUENCE_LENGTHS, input, wide_decoders};
use crate::common::{segment_input_at, violated_equations};
use crate::equations;
use obelysk_model::IntegerModel;
use obelysk_model::check::check;
use obelysk_protocol::circuit::norm::NormShape;
use obelysk_protocol::transcript::Blake2s;
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::parsed::verify;
use obelysk_shard::kernels::simd::Simd;
use obelysk_shard::witness::centred;

/// The row of the head that the forgeries modify.
const ROW: usize = 1;
/// The verifier's error for a violated constraint or relation.
const EQUATION_ERROR: VerifyError = VerifyError::FinalClaim("constraints, lookups and relations");

#[test]
#[ignore = "long: proves int8 decoders"]
fn a_wide_decoder_passes_the_check_and_its_segments_verify() {
    for (model, lengths) in wide_decoders()
        .into_iter()
        .zip([SEQUENCE_LENGTHS[3], SEQUENCE_LENGTHS[2]])
    {
        let width = model.descriptor.width();
        assert!(
            NormShape::of(1 << 23, width as usize, 3, 1 << 14)
                .part_bits
                .is_some()
        );
        check(&model.descriptor, &model.weights).unwrap();
        assert_segments_verify(
            &model,
            &input(&model, lengths, 4),
            &format!("width {width}"),
        );
    }
}

#[test]
#[ignore = "long: proves int8 decoders"]
fn a_proof_of_a_wide_decoder_verifies() {
    let backend = Simd::default();
    for (model, lengths) in wide_decoders()
        .into_iter()
        .zip([SEQUENCE_LENGTHS[2], SEQUENCE_LENGTHS[1]])
    {
        let input = input(&model, lengths, 5);
        ModelFixture::<Blake2s, _>::new(&backend, model).prove_and_verify(&backend, &input);
    }
}

/// Registers a wide decoder whose head the tests forge.
fn wide_fixture() -> ModelFixture<Blake2s, Simd> {
    let [model, _]: [IntegerModel; 2] = wide_decoders();
    ModelFixture::new(&Simd::default(), model)
}

/// Builds a true witness for the model's own completion.
fn honest_forger(fixture: &ModelFixture<Blake2s, Simd>) -> Forger<'_> {
    let input = input(&fixture.model, SEQUENCE_LENGTHS[2], 6);
    Forger::new(fixture, &input, input.clone())
}

/// Returns the value at `ROW` of a column of the head's norm.
fn norm_cell(forger: &Forger<'_>, column: &str) -> i64 {
    let circuit = &forger.statement.circuits[forger.head()];
    centred(
        forger.columns[forger.head()]
            [equations::column_index(circuit, &format!("norm.row.{column}"))][ROW],
    )
}

fn add_to_norm_cell(forger: &mut Forger<'_>, column: &str, delta: i64) {
    let value = norm_cell(forger, column) + delta;
    forger.edit(&format!("norm.row.{column}"), ROW, value);
}

/// Adds `changes` to the columns of the head's norm. Asserts that exactly the `expected` equations
/// are violated and that the head is rejected for `reason`, then restores the true witness. A
/// violation `in rN` is a failed range check of `N` bits.
#[track_caller]
fn assert_rejected(
    forger: &mut Forger<'_>,
    changes: &[(&str, i64)],
    expected: &[&str],
    reason: VerifyError,
) {
    let head_segment = forger.head();
    let fixture = forger.fixture;
    changes
        .iter()
        .for_each(|&(column, delta)| add_to_norm_cell(forger, column, delta));
    let segment_input = segment_input_at(
        &fixture.model,
        &forger.statement.circuits[head_segment],
        head_segment,
        &forger.statement.input,
        |l| forger.trace.segment_input(l + 1),
    );
    assert_eq!(
        violated_equations(
            &fixture.model,
            &segment_input,
            &forger.columns[head_segment],
            head_segment
        ),
        expected,
        "{changes:?}"
    );
    let verdict = verify::<Blake2s>(&fixture.registered, &forger.prove()).map(|_| ());
    assert_eq!(
        verdict,
        Err(VerifyError::Segment {
            index: head_segment,
            source: Box::new(reason)
        }),
        "{changes:?}"
    );
    changes
        .iter()
        .for_each(|&(column, delta)| add_to_norm_cell(forger, column, -delta));
}

#[test]
#[ignore = "long: proves int8 decoders"]
fn a_wrong_split_of_a_sum_of_products_is_rejected() {
    let fixture = wide_fixture();
    let forger = &mut honest_forger(&fixture);
    // Move one unit between the parts, with matching carries: every equation holds, but the low
    // part is out of range.
    assert_rejected(
        forger,
        &[("s00l", 1 << 16), ("s00h", -1), ("c0", 1)],
        &["in r16"],
        VerifyError::Lookups,
    );
    assert_rejected(
        forger,
        &[("s00l", -(1 << 16)), ("s00h", 1), ("c0", -1)],
        &["in r16"],
        VerifyError::Lookups,
    );
    assert_rejected(
        forger,
        &[("s02l", 1 << 16), ("s02h", -1), ("c1", 2)],
        &["in r16"],
        VerifyError::Lookups,
    );
    assert_rejected(
        forger,
        &[("s22l", 1 << 16), ("s22h", -1)],
        &["in r16"],
        VerifyError::Lookups,
    );
    // The sum minus p is the same sum mod p, but its high part is out of range, both for a square
    // and for a product that may be negative.
    let expected_violations = ["in r13", "norm.square0", "norm.square1"];
    assert_rejected(
        forger,
        &[("s00l", 1), ("s00h", -(1 << 15))],
        &expected_violations,
        VerifyError::Lookups,
    );
    let expected_violations = ["in r14", "norm.square0", "norm.square1"];
    assert_rejected(
        forger,
        &[("s01l", 1), ("s01h", -(1 << 15))],
        &expected_violations,
        VerifyError::Lookups,
    );
}

#[test]
#[ignore = "long: proves int8 decoders"]
fn a_wrong_sum_of_products_is_rejected() {
    let fixture = wide_fixture();
    let forger = &mut honest_forger(&fixture);
    // sigma is large enough that only the carry chain reads the lowest digits.
    assert!(norm_cell(forger, "sigma") > 9);
    verify::<Blake2s>(&fixture.registered, &forger.prove()).unwrap();
    let delta = if norm_cell(forger, "g0") < 3 && norm_cell(forger, "s00l") < 65_535 {
        1
    } else {
        -1
    };
    assert_rejected(
        forger,
        &[("s00l", delta), ("g0", delta)],
        &["norm.part00"],
        EQUATION_ERROR,
    );
    assert_rejected(
        forger,
        &[("s00l", delta)],
        &["norm.square0", "norm.part00"],
        EQUATION_ERROR,
    );
}

#[test]
#[ignore = "long: proves int8 decoders"]
fn a_carry_moved_between_positions_is_rejected() {
    let fixture = wide_fixture();
    let forger = &mut honest_forger(&fixture);
    assert_rejected(
        forger,
        &[("c0", 1)],
        &["norm.square0", "norm.square1"],
        EQUATION_ERROR,
    );
    assert_rejected(
        forger,
        &[("c1", -1)],
        &["norm.square1", "norm.square2"],
        EQUATION_ERROR,
    );
    // Also adjust the digits on both sides of the carry: the total is unchanged, but one digit is
    // out of range.
    assert_rejected(
        forger,
        &[("c0", 1), ("g7", -4), ("g8", 1)],
        &["in r2"],
        VerifyError::Lookups,
    );
}
