//! A whole proof in one transaction: what the three `verify_model_gkr` entry points do, with the functions of the session.
//!
//! Nothing the caller says is trusted: the model must be registered under the given id, mode and binding data must agree, depth,
//! layers, dimensions and shifts must be the registered ones, and every felt must be used exactly once.

use core::poseidon::poseidon_hash_span;
use obelysk_bounded::{Counting, range};
use crate::aggregate::{chained, open_statement};
use crate::opening::combined;
use crate::opening::packed::{take_felts, take_u64};
use crate::opening::shape::Reduced;
use crate::registry::{Descriptor, registered, segment_count};
use crate::statement::{AGGREGATED, Statement, opens_each, take_commitments, take_input, take_u32};
use crate::transcript::{Transcript, TranscriptTrait};
use crate::verdict::{Accepted, accept, advance, digest_of, finished, joined, opening_params, verify_segment};

/// Segments of a model besides its layers: embedding and head.
const ENDS: u32 = 2;

/// What the entry points take.
#[derive(Copy, Drop)]
pub struct Submission {
    /// Key of the registered model.
    pub model_id: felt252,
    /// Number of ids, number of output channels, packed ids, packed output: as in a statement.
    pub raw_io_data: Span<felt252>,
    /// Segments.
    pub circuit_depth: u32,
    /// Layers of the model.
    pub num_layers: u32,
    /// Rows and columns of every matrix, in order.
    pub matmul_dims: Span<u32>,
    /// Shift of every requantisation, in order.
    pub dequantize_bits: Span<u64>,
    /// Seed nonce, length of the descriptor, descriptor, value roots, boundary values; then per segment the length of its
    /// program, the program, and its part: claims, rows and, in modes 0 and 1, opening.
    pub proof_data: Span<felt252>,
    /// 0, 1 or 2.
    pub weight_binding_mode: u32,
    /// Mode 2: the opening of all segments. Else empty.
    pub weight_binding_data: Span<felt252>,
}

/// Verifies a submission.
#[inline(never)]
pub fn verify(x: Box<Submission>) -> Box<Accepted> {
    let mode = x.weight_binding_mode;
    assert(mode <= AGGREGATED, 'entry: mode');
    assert((mode == AGGREGATED) == !x.weight_binding_data.is_empty(), 'entry: binding data');
    let mut data = x.proof_data;
    let nonce = take_u64(ref data);
    let length = take_u32(ref data);
    let model = registered(take_felts(ref data, length));
    let mut io = x.raw_io_data;
    assert(take_u32(ref io) == model.ids, 'entry: number of ids');
    let n_output = take_u32(ref io);
    let input = take_input(model, n_output, ref io);
    assert(io.is_empty(), 'entry: surplus');
    let s = take_commitments(model, mode, nonce, input, ref data);
    check_dimensions(model, x);

    // Statement and seed.
    let (main, seed) = open_statement(s);

    // Segments in order, each in its fork.
    let mut oracles: Array<Reduced> = array![];
    let mut closings: Array<felt252> = array![];
    let mut previous = 0;
    let mut each_index = range(0, s.roots.len());
    while let Some(index) = each_index.step() {
        let start = if chained(s, index) {
            previous
        } else {
            seed
        };
        let length = take_u32(ref data);
        let program = take_felts(ref data, length);
        let (t, reduced) = verify_segment(s, seed, start, index, program, ref data);
        previous = if opens_each(mode) {
            opening(t, s, reduced.span(), ref data)
        } else {
            oracles.append_span(reduced.span());
            t.digest()
        };
        closings.append(previous);
    }
    assert(data.is_empty(), 'entry: surplus');

    // Mode 2: the opening of all, after every closing digest.
    let digest = if opens_each(mode) {
        digest_of(main, s, closings.span())
    } else {
        let t = joined(main, s, closings.span(), oracles.len());
        let mut data = x.weight_binding_data;
        let digest = opening(t, s, oracles.span(), ref data);
        assert(data.is_empty(), 'entry: surplus');
        digest
    };
    accept(s, digest)
}

/// A whole opening from the front of `data`; the digest of its transcript.
fn opening(t: Transcript, s: Box<Statement>, reduced: Span<Reduced>, ref data: Span<felt252>) -> felt252 {
    let mut t = t;
    let mut o = combined::join(ref t, @opening_params(s.model.security), reduced, ref data);
    while !finished(@o) {
        advance(ref o, ref data);
    }
    t.digest()
}

/// Compares what the caller says of the model with what is registered.
fn check_dimensions(model: Box<Descriptor>, x: Box<Submission>) {
    assert(model.key == x.model_id, 'entry: model id');
    assert(x.circuit_depth == segment_count(model), 'entry: circuit depth');
    assert(x.num_layers + ENDS == x.circuit_depth, 'entry: layers');
    assert(dimensions(x.matmul_dims, x.dequantize_bits) == model.dimensions, 'entry: dimensions');
}

/// Hash of dimensions and shifts as descriptors carry it.
pub fn dimensions(matmul: Span<u32>, shifts: Span<u64>) -> felt252 {
    let mut felts: Array<felt252> = array!['obelysk dimensions', matmul.len().into(), shifts.len().into()];
    for v in matmul {
        felts.append((*v).into());
    }
    for v in shifts {
        felts.append((*v).into());
    }
    poseidon_hash_span(felts.span())
}
