//! Verifies a whole proof in one transaction. This implements the three `verify_model_gkr` entry
//! points, using the same steps as a session. A model with joint trees needs a session.
//!
//! No argument is trusted. The model must be registered under the given id, the mode must agree
//! with the binding data, the depth, layer count, dimensions and shifts must be the registered
//! ones, and every felt must be consumed exactly once.

use core::poseidon::poseidon_hash_span;
use obelysk_bounded::{Counting, range};
use crate::aggregate::{absorb_closings, chained, open_statement};
use crate::libraries::openings::IOpeningsDispatcherTrait;
use crate::libraries::segments::ISegmentsDispatcherTrait;
use crate::libraries::{openings_library, segments_library};
use crate::opening::packed::{take_felts, take_u64};
use crate::registry::{Descriptor, registered, segment_count};
use crate::statement::{AGGREGATED, Statement, opens_each, take_commitments, take_input, take_u32};
use crate::transcript::{Transcript, TranscriptTrait};
use crate::verdict::{Accepted, accept, digest_of};

/// Number of segments that are not layers: the embedding and the head.
const ENDS: u32 = 2;

/// The arguments of the entry points.
#[derive(Copy, Drop)]
pub struct Submission {
    /// Key of the registered model.
    pub model_id: felt252,
    /// The number of token ids, the number of output channels, the packed ids and the packed
    /// output, encoded as in a statement.
    pub raw_io_data: Span<felt252>,
    /// Number of segments.
    pub circuit_depth: u32,
    /// Number of layers in the model.
    pub num_layers: u32,
    /// Rows and columns of every matrix, in order.
    pub matmul_dims: Span<u32>,
    /// Shift of every requantisation, in order.
    pub dequantize_bits: Span<u64>,
    /// The seed nonce, the descriptor's length, the descriptor, the value roots and the boundary
    /// values. Then, for each segment: the program's length, the program (its encoded circuit), the
    /// claims, the row sumchecks and, in modes 0 and 1, the opening.
    pub proof_data: Span<felt252>,
    /// 0, 1 or 2.
    pub weight_binding_mode: u32,
    /// In mode 2, the combined opening of all segments. Empty in other modes.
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
    let descriptor = take_felts(ref data, length);
    let model = registered(descriptor);
    assert(!model.joint, 'entry: joint trees');
    let mut io = x.raw_io_data;
    assert(take_u32(ref io) == model.ids, 'entry: number of ids');
    let n_output = take_u32(ref io);
    let mut statement = array![mode.into(), nonce.into(), n_output.into(), length.into()];
    statement.append_span(descriptor);
    statement.append_span(io);
    let input = take_input(model, n_output, ref io);
    assert(io.is_empty(), 'entry: surplus');
    let commitments = data;
    let s = take_commitments(model, mode, nonce, input, ref data);
    statement.append_span(commitments.slice(0, commitments.len() - data.len()));
    let statement = statement.span();
    check_dimensions(model, x);

    // Absorb the statement and derive the seed.
    let (main, seed) = open_statement(s);

    // Verify the segments in order, each in its own transcript fork.
    let mut reduced: Array<Span<felt252>> = array![];
    let mut closings: Array<felt252> = array![];
    let mut previous = 0;
    let mut each_index = range(0, segment_count(model));
    while let Some(index) = each_index.step() {
        let start = if chained(s, index) {
            previous
        } else {
            seed
        };
        let length = take_u32(ref data);
        let program = take_felts(ref data, length);
        let result = segments_library().verify(statement, seed, start, index, program, data);
        data = last(data, result.unread);
        previous = if opens_each(s) {
            opening(result.state, s, [result.reduced].span(), ref data)
        } else {
            reduced.append(result.reduced);
            Transcript { state: result.state }.digest()
        };
        closings.append(previous);
    }
    assert(data.is_empty(), 'entry: surplus');

    // In mode 2, the combined opening follows once every closing digest has been absorbed.
    let digest = if opens_each(s) {
        digest_of(main, s, closings.span())
    } else {
        let mut t = main;
        absorb_closings(ref t, s, closings.span());
        let mut data = x.weight_binding_data;
        let digest = opening(t.state, s, reduced.span(), ref data);
        assert(data.is_empty(), 'entry: surplus');
        digest
    };
    accept(s, digest)
}

/// Verifies a whole opening from the front of `data`, and returns the digest of its transcript.
#[inline(never)]
fn opening(transcript: felt252, s: Box<Statement>, reduced: Span<Span<felt252>>, ref data: Span<felt252>) -> felt252 {
    let (started, unread) = openings_library().start(transcript, !opens_each(s), s.model.security, reduced, data);
    data = last(data, openings_library().finish(started.state, last(data, unread)));
    started.digest
}

/// Returns the last `count` felts.
#[inline(never)]
fn last(felts: Span<felt252>, count: u32) -> Span<felt252> {
    felts.slice(felts.len() - count, count)
}

/// Checks that the caller's description of the model matches the registered descriptor.
fn check_dimensions(model: Box<Descriptor>, x: Box<Submission>) {
    assert(model.key == x.model_id, 'entry: model id');
    assert(x.circuit_depth == segment_count(model), 'entry: circuit depth');
    assert(x.num_layers + ENDS == x.circuit_depth, 'entry: layers');
    assert(dimensions(x.matmul_dims, x.dequantize_bits) == model.dimensions, 'entry: dimensions');
}

/// Returns the hash of the matrix dimensions and shifts, as stored in a descriptor.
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
