//! Implements the steps that sessions and the single-transaction entry points share: verifying a
//! segment up to the row step of its opening, preparing the transcript for an opening, and
//! accepting a proof. Mirrors `verify_segment` and `verify_with` in `verifier/aggregate.rs`.
//!
//! Each segment is verified in its fork: its own Fiat-Shamir transcript, whose final digest is the
//! segment's closing digest.
//!
//! The row step combines each oracle's rows into one, which leaves its reduced claim. A program is
//! a segment's encoded circuit.

use core::poseidon::poseidon_hash_span;
use crate::aggregate::{absorb_closings, boundary_points, segment_fork, start_grinding};
use crate::opening::joint_tree::{is_joint, joint_tree};
use crate::opening::rows::verify_rows;
use crate::opening::shape::{Claim, OpeningParams, OracleClaim, PointClaim, Reduced, TilesClaim};
use crate::opening::trees;
use crate::opening::state::{Opening, layers_left, trees_left};
use crate::registry::{model_id, segment_of};
use crate::segment::{Boundary, OpeningClaims, SegmentInput, TileClaim, verify_claims};
use crate::soundness::{Security, check_lookups};
use crate::statement::{Statement, claim, neighbours, row_ids, targets, value_root};
use crate::store;
use crate::transcript::{Transcript, TranscriptTrait};

/// Maximum number of felts of token ids and output in an event. An event can hold 300 felts in
/// total.
const MAX_EVENT_FELTS: u32 = 256;

/// The public result of an accepted proof.
#[derive(Copy, Drop)]
pub struct Accepted {
    /// Hash of the model's descriptor.
    pub key: felt252,
    /// The id by which proofs refer to the model's registration.
    pub model_id: felt252,
    /// Hash of the input and the output.
    pub claim: felt252,
    /// Weight-binding mode.
    pub mode: u32,
    /// The main transcript's final digest, which identifies this proof.
    pub digest: felt252,
    /// Hash of the packed token ids.
    pub ids_hash: felt252,
    /// The token ids, packed 7 per felt. Empty if the ids and the output are too long for an event.
    pub ids: Span<felt252>,
    /// The 32-bit halves of the output values, packed 7 per felt. Empty in the same case as `ids`.
    pub output: Span<felt252>,
}

/// Returns the parameters that all openings of a model use.
pub fn opening_params(s: Security) -> OpeningParams {
    OpeningParams {
        h: s.h, blowup_log: s.blowup_log, queries: s.queries, g_fold: s.g_fold, g_query: s.g_query,
    }
}

/// Verifies one segment in its fork, up to and including the row step of its opening. `start` is
/// the seed, or the previous segment's closing digest if `aggregate::chained` is true. The claims
/// and row sumchecks are consumed from the front of `data`.
///
/// The segment is valid only once the returned reduced claims are opened, either in the returned
/// transcript or in a transcript that has absorbed its digest.
#[inline(never)]
pub fn verify_segment(
    s: Box<Statement>, seed: felt252, start: felt252, index: u32, program: Span<felt252>, ref data: Span<felt252>,
) -> (Transcript, Array<Reduced>) {
    let (_, program_hash) = segment_of(s.model, index);
    assert(poseidon_hash_span(program) == program_hash, 'segment: program');
    check_lookups(tree_log(program), start_grinding(s));
    let mut t = segment_fork(s, start, index);
    let claims = verify_claims(ref t, program, segment_input(s, seed, index), ref data);
    let oracles = oracle_claims(s, index, weight_root(s, index, claims.weights.is_some()), claims);
    let reduced = verify_rows(ref t, @opening_params(s.model.security), oracles.span(), ref data);
    (t, reduced)
}

/// Returns the public data of a segment.
#[inline(never)]
pub fn segment_input(s: Box<Statement>, seed: felt252, index: u32) -> Box<SegmentInput> {
    let (point_in, point_out) = boundary_points(s, seed, index);
    let (values_in, values_out) = neighbours(s, index);
    let security = s.model.security;
    let input = SegmentInput {
        h: security.h,
        g_fold: security.g_fold,
        ids: row_ids(s).span(),
        targets: targets(s).span(),
        boundary_in: Boundary { point: point_in, values: values_in },
        boundary_out: Boundary { point: point_out, values: values_out },
        output: s.input.output,
    };
    BoxTrait::new(input)
}

/// Returns the root of a segment's weights, which must exist exactly if the segment claims matrices.
#[inline(never)]
pub fn weight_root(s: Box<Statement>, index: u32, is_claimed: bool) -> felt252 {
    let (root, _) = segment_of(s.model, index);
    if is_claimed {
        assert(root != 0, 'segment: no weight root');
    } else {
        // If no claim were checked against the registered root, the proof would be about a model
        // with different weights.
        assert(root == 0, 'segment: weights not claimed');
    }
    root
}

/// Returns the oracles of a segment's opening with their claims, in the order weights, tables,
/// values. `root` is that of the weights.
#[inline(never)]
pub fn oracle_claims(s: Box<Statement>, index: u32, root: felt252, claims: Box<OpeningClaims>) -> Array<OracleClaim> {
    let claims = claims.unbox();
    let mut out: Array<OracleClaim> = array![];
    if let Option::Some(tiles) = claims.weights {
        out.append(tiles_claim(root, tiles));
    }
    if let Option::Some(tiles) = claims.tables {
        out.append(tiles_claim(s.model.tables, tiles));
    }
    let claim = Claim::Point(PointClaim { r: claims.r, value: claims.value });
    out.append(OracleClaim { root: value_root(s, index), rows: claims.value_rows, claim });
    out
}

fn tiles_claim(root: felt252, tiles: TileClaim) -> OracleClaim {
    let claim = Claim::Tiles(TilesClaim { weights: tiles.weights, point: tiles.point, value: tiles.value });
    OracleClaim { root, rows: tiles.rows, claim }
}

/// Returns log2 of the number of leaves in a segment's LogUp tree. This is the program's 16-bit
/// word 4; the words start after three felts of lengths.
fn tree_log(program: Span<felt252>) -> u32 {
    assert(program.len() >= 4, 'segment: program');
    let words: u256 = (*program.at(3)).into();
    ((words.low / 0x10000000000000000) % 0x10000).try_into().expect('segment: program')
}

/// Returns the main transcript's final digest in modes 0 and 1.
pub fn digest_of(main: Transcript, s: Box<Statement>, closings: Span<felt252>) -> felt252 {
    let mut t = main;
    absorb_closings(ref t, s, closings);
    t.digest()
}

/// Verifies the rest of an opening's next oracle tree, or its next fold layer if no tree remains.
pub fn advance(ref o: Opening, ref data: Span<felt252>) {
    if trees_left(@o) != 0 {
        next_tree(ref o, 0, ref data);
    } else {
        trees::layer(ref o, ref data);
    }
}

/// Opens the next oracle tree at its next `run` positions, or at all remaining ones if `run` is 0.
#[inline(never)]
pub fn next_tree(ref o: Opening, run: u32, ref data: Span<felt252>) {
    assert(trees_left(@o) != 0, 'no tree left');
    if is_joint(@o) {
        joint_tree(ref o, run, ref data);
    } else {
        trees::tree(ref o, run, ref data);
    }
}

/// Returns whether all oracle trees and fold layers have been verified. If so, it also checks the
/// clear message, and panics if that is invalid.
pub fn finished(o: @Opening) -> bool {
    if trees_left(o) != 0 || layers_left(o) != 0 {
        return false;
    }
    trees::finish(o);
    true
}

/// Records that a statement is proven. It must be called only after the whole proof has been
/// verified.
pub fn accept(s: Box<Statement>, digest: felt252) -> Box<Accepted> {
    let input = s.input;
    let claim = claim(input);
    let slot = poseidon_hash_span([s.model.key, claim].span());
    if store::read(store::VERIFIED, slot) == 0 {
        store::write(store::VERIFIED, slot, digest);
    }
    let (ids, output) = if input.packed_ids.len() + input.packed_output.len() <= MAX_EVENT_FELTS {
        (input.packed_ids, input.packed_output)
    } else {
        (array![].span(), array![].span())
    };
    BoxTrait::new(
        Accepted {
            key: s.model.key,
            model_id: model_id(s.model.registration),
            claim,
            mode: s.mode,
            digest,
            ids_hash: poseidon_hash_span(input.packed_ids),
            ids,
            output,
        },
    )
}

/// Returns the digest of the first accepted proof of a claim about a model, or zero if there is
/// none.
pub fn verified(key: felt252, claim: felt252) -> felt252 {
    store::read(store::VERIFIED, poseidon_hash_span([key, claim].span()))
}

