//! Starts the opening of a proof with joint trees: one Merkle tree of all segments' weights, the
//! tree of the function tables, and one tree of all segments' values.

use crate::field::QM31;
use crate::transcript::{Transcript, pack};
use super::combined::{HeadTrait, verify_head};
use super::joint_tree::JOINT;
use super::packed::pack_words;
use super::shape::{OpeningParams, absorb_all};
use super::state::Opening;
use super::summary::{Oracle, TABLES, VALUES, WEIGHTS, read_summary};

/// The roots of the three trees.
#[derive(Copy, Drop, Serde)]
pub struct Roots {
    pub weights: felt252,
    pub tables: felt252,
    pub values: felt252,
}

/// Verifies steps 2 to 4 for the oracles of all summaries, and draws the query positions. `head`
/// must be consumed exactly. Returns the opening's state and zeta.
///
/// # Soundness
/// The transcript must have absorbed the summaries' closing digests. The caller must also check
/// that each summary is the one that its segment yields at the returned zeta.
pub fn start(
    ref t: Transcript, params: @OpeningParams, roots: Roots, summaries: Span<Span<felt252>>, mut head: Span<felt252>,
) -> (Opening, Span<QM31>) {
    assert(roots.values != roots.weights && roots.values != roots.tables, 'opening: equal roots');
    let mut oracles = array![];
    for summary in summaries {
        read_summary(*summary, ref oracles);
    }
    let oracles = oracles.span();
    let (mut claims, mut kernels) = (array![], array![]);
    for o in oracles {
        claims.append(*o.value);
        kernels.append(*o.kernel);
    }
    absorb_all(ref t, params, oracles.len());
    let verified = verify_head(ref t, params, claims.span(), ref head);
    assert(head.is_empty(), 'join: surplus');
    let mut trees = array![];
    let n_trees = append_tree(ref trees, roots.weights, WEIGHTS, oracles, verified.theta)
        + append_tree(ref trees, roots.tables, TABLES, oracles, verified.theta)
        + append_tree(ref trees, roots.values, VALUES, oracles, verified.theta);
    (verified.queries(kernels.span(), n_trees, trees.span()), verified.zeta)
}

/// Appends the tree of all oracles of one kind, encoded as in an opening's state. Returns the number
/// of trees appended, which is 0 if there is no such oracle.
#[inline(never)]
fn append_tree(ref out: Array<felt252>, root: felt252, kind: u32, oracles: Span<Oracle>, mut theta: Span<QM31>) -> u32 {
    let (mut rows, mut shares): (Array<u32>, Array<QM31>) = (array![], array![]);
    for o in oracles {
        let weight = *theta.pop_front().unwrap();
        if *o.kind == kind {
            rows.append(*o.rows);
            shares.append(weight);
            shares.append_span(*o.beta);
        }
    }
    let rows = rows.span();
    if rows.is_empty() {
        return 0;
    }
    out.append(root);
    if kind == TABLES {
        // All segments open the same table oracle.
        for other in rows {
            assert(other == rows.at(0), 'one root, other rows');
        }
        pack_words(ref out, [*rows.at(0), rows.len(), 0].span());
    } else {
        pack_words(ref out, [JOINT, rows.len(), 0].span());
        pack_words(ref out, rows);
    }
    out.append_span(pack(shares.span()).span());
    1
}
