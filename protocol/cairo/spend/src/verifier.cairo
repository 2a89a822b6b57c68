//! Verifies a spend proof, following section 4 of `docs/specification/pool-proof.md` step by step.
//! Panics on anything but a valid proof of exactly this statement.

use obelysk_bounded::{Counting, range};
use obelysk_verifier::field::{QM31, mul_add, zero};
use obelysk_verifier::merkle;
use obelysk_verifier::mle::{eq_vector, inner};
use obelysk_verifier::opening::packed::{felts_of, take, take_felts, take_u64, unpack_many};
use obelysk_verifier::transcript::{Transcript, TranscriptTrait};
use crate::kernels::{applied, round_weights, symbol_weights};
use crate::shape::{
    CELLS, COMBINING_LOG, DEGREE, GRINDING, LEAF_FELTS, QUERIES, READINGS, ROUNDS, ROWS, STEP_LOG, SYMBOLS, VALUES, WORD_LOG,
};
use crate::{circuit, code, statement};

pub fn verify(felts: Span<felt252>, mut proof: Span<felt252>) {
    let statement = statement::read(felts);
    let mut t = TranscriptTrait::new('obelysk spend 1');
    for felt in felts {
        t.absorb_digest('statement', *felt);
    }
    // Step 1: the commitment, and the challenges that batch the constraints and the steps.
    let root = take(ref proof);
    t.absorb_digest('root', root);
    let alpha = t.draw('alpha');
    let mut rho = t.draw_many('rho', STEP_LOG);
    rho.append(zero());
    // Step 2: the sumcheck rounds.
    let (mut rounds, mut point) = (array![], array![]);
    let mut turns = range(0, ROUNDS);
    while let Some(_) = turns.step() {
        rounds.append_span(hear(ref t, 'round', ref proof, DEGREE));
        point.append(t.draw('point'));
    }
    // Step 3: the claimed values, and the weights that combine the rows.
    let values = hear(ref t, 'values', ref proof, VALUES);
    let weights = symbol_weights(t.draw_many('theta', COMBINING_LOG).span());
    // Step 4: the message, which is the combination of the rows.
    let message = hear(ref t, 'message', ref proof, CELLS);
    // Step 5: grinding and the query positions.
    t.accept_pow(GRINDING, take_u64(ref proof));
    let mut positions = array![];
    sort(t.draw_positions('positions', WORD_LOG, QUERIES).span(), ref positions);

    // Check A: the message agrees with the claimed values and the constraints.
    let (point, positions) = (point.span(), positions.span());
    let (eq, of_rounds) = (eq_vector(point.slice(0, STEP_LOG)).span(), round_weights(rho.span(), point));
    let pads = circuit::joined(@statement, alpha, values, eq) - inner(rounds.span(), of_rounds);
    check_values(applied(message, eq, *point.at(STEP_LOG), of_rounds), values, pads, weights);
    // Check B: the message's encoding agrees with the opened leaves.
    let digests = check_symbols(message, weights, positions, ref proof);
    // Check C: the leaves are under the committed root.
    merkle::verify(root, WORD_LOG, positions, digests, ref proof);
    assert(proof.is_empty(), 'calldata too long');
}

/// Takes n canonical elements from the proof, and absorbs them.
#[inline(never)]
fn hear(ref t: Transcript, label: felt252, ref proof: Span<felt252>, n: u32) -> Span<QM31> {
    let packed = take_felts(ref proof, felts_of(n));
    let values = unpack_many(packed, n);
    t.absorb_packed(label, n, packed);
    values.span()
}

/// Appends the positions to `sorted` in increasing order, without duplicates.
fn sort(mut positions: Span<u32>, ref sorted: Array<u32>) {
    if positions.is_empty() {
        return;
    }
    let (pivot, mut below, mut above) = (*positions.pop_front().unwrap(), array![], array![]);
    for position in positions {
        if *position < pivot {
            below.append(*position);
        } else if *position != pivot {
            above.append(*position);
        }
    }
    sort(below.span(), ref sorted);
    sorted.append(pivot);
    sort(above.span(), ref sorted);
}

/// Checks that, under each kernel (a public weighted sum of a row's cells), the message equals the
/// linear combination of the claimed values. The last kernel reads the random masks of the sumcheck
/// rounds: under it, the first row's value is `pads` and the other rows' values are 0.
#[inline(never)]
fn check_values(applied: Span<QM31>, values: Span<QM31>, pads: QM31, weights: Span<QM31>) {
    let mut each_kernel = range(0, READINGS + 1);
    while let Some(kernel) = each_kernel.step() {
        let rows = if kernel == READINGS {
            pads * *weights.at(0)
        } else {
            inner(values.slice(kernel * ROWS, ROWS), weights.slice(0, ROWS))
        };
        assert(*applied.at(kernel) == mul_add(*weights.at(ROWS), *values.at(READINGS * ROWS + kernel), rows), 'kernel');
    }
}

/// Checks that, at each position, the message's encoding equals the linear combination of the leaf.
/// Returns the digests of the leaves.
#[inline(never)]
fn check_symbols(message: Span<QM31>, weights: Span<QM31>, positions: Span<u32>, ref proof: Span<felt252>) -> Span<felt252> {
    let (message, weights, domain, mut digests) = (code::widened(message), code::widened(weights), code::domain(), array![]);
    for position in positions {
        let leaf = take_felts(ref proof, LEAF_FELTS);
        assert(code::combined(weights, leaf) == code::encode_at(domain, *position, message), 'symbol');
        digests.append(merkle::leaf(SYMBOLS, leaf));
    }
    digests.span()
}
