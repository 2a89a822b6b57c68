//! Verifies steps 2 to 4 of an opening (the joint sumcheck, the combination and the folds), for
//! oracles whose rows have already been combined: either those of one segment or those of all
//! segments. It ends by drawing the positions at which step 5 queries the Merkle trees.
//!
//! `F_o` is the combined row of oracle `o`, with `2^h` entries, and the claim about it is its inner
//! product with a public vector `K_o`. The challenges `delta` batch these claims, the joint
//! sumcheck ends at the point `zeta`, and the challenges `theta` combine the rows into one. The
//! message is the result of folding that row, and is sent in the clear.

use obelysk_bounded::{Counting, range};
use crate::field::{QM31, zero};
use crate::mle::{eq_eval, eq_vector, inner};
use crate::stream::StreamTrait;
use crate::transcript::{Transcript, TranscriptTrait, pack};
use super::packed::{felts_of, pack_words, take_felts, take_u64, take_values, unpack_many};
use super::rows::rounds;
use super::shape::{MAX_ORACLES, OpeningParams, OpeningParamsTrait, Reduced, ReducedTrait, STEP, label, row_vars};
use super::state::Opening;

/// The result of steps 2 to 4 and of drawing the positions. The joint sumcheck's last equation is
/// still to be checked.
#[derive(Copy, Drop)]
pub struct Head {
    /// The point at which the joint sumcheck ends.
    pub zeta: Span<QM31>,
    /// The weight of each oracle in the combination.
    pub theta: Span<QM31>,
    /// The weight of each oracle in the joint sumcheck.
    delta: Span<QM31>,
    /// The claimed value of each combined row at zeta.
    values: Span<QM31>,
    /// The joint sumcheck's claim after its last round.
    end: QM31,
    /// The state for step 5, without the oracles' trees.
    opening: Opening,
}

#[generate_trait]
pub impl HeadImpl of HeadTrait {
    /// Checks the joint sumcheck's last equation, given each oracle's kernel at zeta. Returns the
    /// state for step 5 with these encoded trees.
    #[inline(never)]
    fn queries(self: Box<Head>, kernels: Span<QM31>, n_trees: u32, trees: Span<felt252>) -> Opening {
        let (mut ends, mut values) = (array![], self.values);
        for kernel in kernels {
            ends.append(*kernel * *values.pop_front().unwrap());
        }
        assert(values.is_empty() && inner(ends.span(), self.delta) == self.end, 'joint sumcheck');
        Opening { n_trees, trees, ..self.opening }
    }
}

/// Verifies the joint sumcheck, the combination and the folds for reduced claims on separate trees,
/// and draws the query positions. Consumes from `data` what [`verify_head`] does.
///
/// # Soundness
/// `reduced`, including every oracle and its claim, must be determined by what the transcript has
/// absorbed. Nothing is proven until the returned state has passed through every `tree` and `layer`
/// call and `finish` has accepted it.
#[inline(never)]
pub fn join(ref t: Transcript, params: @OpeningParams, reduced: Span<Reduced>, ref data: Span<felt252>) -> Opening {
    let mut claims = array![];
    for o in reduced {
        assert(o.fits(*params.h), 'reduced claim');
        claims.append(*o.value);
    }
    let head = verify_head(ref t, params, claims.span(), ref data);
    let mut kernels = array![];
    for o in reduced {
        kernels.append(o.kernel_at(head.zeta));
    }
    let (n_trees, trees) = trees(reduced, head.theta);
    head.queries(kernels.span(), n_trees, trees)
}

/// Runs steps 2 to 4 for oracles with these claimed inner products, and draws the query positions.
///
/// Consumes from `data` the joint polynomials, the values, the nonces for theta, the roots of the
/// fold layers (the codewords committed during BaseFold), the fold rounds (one felt for the
/// polynomial and one for the nonce), the message, and the nonce for the positions.
#[inline(never)]
pub fn verify_head(ref t: Transcript, params: @OpeningParams, claims: Span<QM31>, ref data: Span<felt252>) -> Box<Head> {
    params.validate();
    let oracles = claims.len();
    assert(oracles != 0 && oracles <= MAX_ORACLES, 'opening oracles');

    // Step 2: joint sumcheck of sum_o eq(delta, o) <F_o, K_o>, ending at zeta.
    let delta = eq_vector(t.draw_many(label::DELTA, row_vars(oracles)).span()).span();
    let mut zeta = array![];
    let end = rounds(ref t, inner(claims, delta), *params.h, None, label::JOINT_POLY, label::ZETA, ref data, ref zeta);
    let zeta = zeta.span();
    let values = absorb_next(ref t, label::VALUES, oracles, ref data);

    // Step 3: combination G = sum_o eq(theta, o) F_o.
    let theta = theta_phase(ref t, *params.g_fold, row_vars(oracles), ref data);
    // The number of weights is rounded up to a power of two. The extra weights have no matching
    // value and are ignored.
    let claim = inner(values, theta);

    // Step 4: folds of G at zeta.
    let roots = take_felts(ref data, params.layers());
    let (alphas, message) = fold_phase(ref t, params, zeta, claim, roots, ref data);

    // Step 5: queries.
    let (log_n, positions) = query_phase(ref t, params, ref data);
    let symbols = zeros(positions);
    let opening = Opening { log_n, layer: 0, positions, symbols, roots, alphas, message, n_trees: 0, trees: array![].span() };
    BoxTrait::new(Head { zeta, theta, delta, values, end, opening })
}

/// Runs step 3. Returns the `2^vars` weights of the combination.
fn theta_phase(ref t: Transcript, bits: u32, vars: u32, ref data: Span<felt252>) -> Span<QM31> {
    // Three nonces per felt.
    let mut nonces = StreamTrait::new(take_felts(ref data, (vars + 2) / 3));
    let mut theta = array![];
    let mut turns = range(0, vars);
    while let Some(_) = turns.step() {
        t.accept_pow(bits, nonces.u64());
        theta.append(t.draw(label::THETA));
    }
    nonces.close();
    eq_vector(theta.span()).span()
}

/// Runs step 4. Returns the fold challenges and the message.
fn fold_phase(
    ref t: Transcript, params: @OpeningParams, zeta: Span<QM31>, claim: QM31, roots: Span<felt252>, ref data: Span<felt252>,
) -> (Span<QM31>, Span<QM31>) {
    let mut claim = claim;
    let mut alphas = array![];
    let bits = Some(*params.g_fold);
    for root in roots {
        t.absorb_digest(label::ROOT, *root);
        claim = rounds(ref t, claim, STEP, bits, label::FOLD_POLY, label::ALPHA, ref data, ref alphas);
    }
    let alphas = alphas.span();
    let message = absorb_next(ref t, label::MESSAGE, params.clear_len(), ref data);
    let mut free = zeta;
    let bound = take_values(ref free, alphas.len());
    assert(inner(message, eq_vector(free).span()) * eq_eval(bound, alphas) == claim, 'fold sumcheck');
    (alphas, message)
}

/// Takes and absorbs the next `n` values.
#[inline(never)]
fn absorb_next(ref t: Transcript, label: felt252, n: u32, ref data: Span<felt252>) -> Span<QM31> {
    let packed = take_felts(ref data, felts_of(n));
    t.absorb_packed(label, n, packed);
    unpack_many(packed, n).span()
}

/// Draws the query positions for step 5. Returns log2 of the codeword length, and the positions.
fn query_phase(ref t: Transcript, params: @OpeningParams, ref data: Span<felt252>) -> (u32, Span<u32>) {
    t.accept_pow(*params.g_query, take_u64(ref data));
    let log_n = params.log_n();
    let drawn = t.draw_positions(label::QUERY, log_n, *params.queries);
    (log_n, sorted(drawn.span()).span())
}

/// Returns one zero for each position.
fn zeros(positions: Span<u32>) -> Span<QM31> {
    let mut symbols = array![];
    for _ in positions {
        symbols.append(zero());
    }
    symbols.span()
}

/// Returns the distinct positions in increasing order.
fn sorted(drawn: Span<u32>) -> Array<u32> {
    let n = drawn.len();
    if n == 1 {
        return array![*drawn.at(0)];
    }
    let half = n / 2;
    let low = sorted(drawn.slice(0, half));
    merged(low.span(), sorted(drawn.slice(half, n - half)).span())
}

/// Merges two strictly increasing lists into their strictly increasing union.
fn merged(mut a: Span<u32>, mut b: Span<u32>) -> Array<u32> {
    let mut out = array![];
    while let Some(x) = a.pop_front() {
        // Emit the elements of b that are below x, and skip a duplicate of x.
        while let Some(y) = b.get(0) {
            let y = *y.unbox();
            if y > *x {
                break;
            }
            if y != *x {
                out.append(y);
            }
            b.pop_front().unwrap();
        }
        out.append(*x);
    }
    out.append_span(b);
    out
}

/// Lists the Merkle trees to be opened: one per distinct root, in order of first use, each with all
/// the oracles that share it. Returns their number and their encoding for the opening's state.
fn trees(reduced: Span<Reduced>, theta: Span<QM31>) -> (u32, Span<felt252>) {
    let (mut count, mut out) = (0, array![]);
    let mut each_i = range(0, reduced.len());
    while let Some(i) = each_i.step() {
        let Reduced { root, rows, .. } = *reduced.at(i);
        let (mut shares, mut n_shares, mut first) = (array![], 0, true);
        let mut each_j = range(0, reduced.len());
        while let Some(j) = each_j.step() {
            let o = reduced.at(j);
            if *o.root == root {
                first = first && j >= i;
                // Oracles that share a tree must agree on the number of symbols in a leaf.
                assert(*o.rows == rows, 'one root, other rows');
                shares.append(*theta.at(j));
                shares.append_span(*o.beta);
                n_shares += 1;
            }
        }
        if first {
            count += 1;
            out.append(root);
            pack_words(ref out, [rows, n_shares, 0].span());
            out.append_span(pack(shares.span()).span());
        }
    }
    (count, out.span())
}
