//! Encodes the data that the contract receives before any proof data: the on-chain descriptor of a
//! model for one input shape, and the statement of a proof. A *program* is a segment's circuit as
//! the contract reads it. The on-chain descriptor is a list of felts, distinct from the model's own
//! `Descriptor`.

use crate::calls::{public_data, short_string};
use crate::felts::put_extension;
use crate::whole_proof::separate;
use crate::{Division, Felt, Program, ProgramError, Shape};
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::transcript::{HashSuite as _, Poseidon252, digest_of_large};
use obelysk_protocol::verifier::aggregate::MINIMUM_SECURITY_BITS;
use obelysk_protocol::verifier::opening::{MAX_POW, combined_bits};
use obelysk_protocol::verifier::proof::Header;
use obelysk_protocol::verifier::registered::Registered;
use starknet_types_core::hash::{Poseidon, StarkHash as _};

/// First felt of a descriptor in encoding 4, for layer groups or divided segments. It names the
/// encoding, the protocol version and the hash suite.
const DESCRIPTOR_TAG_V4: &[u8] = b"obelysk descriptor 4.2.2";

/// Returns whether a descriptor has layer groups or divided segments.
#[must_use]
pub fn has_fourth_encoding(descriptor: &[Felt]) -> bool {
    descriptor.first() == Some(&short_string(DESCRIPTOR_TAG_V4))
}

/// Encodes the descriptor under which a model is registered on chain for one input shape. Its hash
/// is the model's on-chain key.
///
/// # Errors
/// [`ProgramError::Shape`] if the model was registered for another hash suite;
/// [`ProgramError::Contract`] if the contract would not register it; [`ProgramError::Limit`] if a
/// program exceeds the format.
pub fn descriptor(
    model: &Registered,
    shape: &Shape,
    programs: &[Program],
) -> Result<Vec<Felt>, ProgramError> {
    descriptor_with(
        model,
        shape,
        programs,
        &Division::new(model, shape, programs)?,
    )
}

/// Like [`descriptor`], for segments that are already divided.
pub(super) fn descriptor_with(
    model: &Registered,
    shape: &Shape,
    programs: &[Program],
    division: &Division,
) -> Result<Vec<Felt>, ProgramError> {
    let model_descriptor = &model.descriptor;
    let wrong_suite = || {
        ProgramError::Shape(format!(
            "the model's function tables are not committed, which the contract requires: register \
             it for {}",
            Poseidon252::NAME
        ))
    };
    let tables = model.tables.ok_or_else(wrong_suite)?;
    let params = model.opening();
    let security = &model.security;
    check_contract_limits(model, programs.len())?;
    let sequences = if let Shape::Sequences(sequences) = shape {
        sequences.as_slice()
    } else {
        &[]
    };
    let kind = match model_descriptor {
        Descriptor::Encoder(_) => 0u64,
        Descriptor::Int8(_) => 1,
        Descriptor::Int16(_) => 2,
    };
    let tag = separate::descriptor_tag(model, programs, division).unwrap_or(DESCRIPTOR_TAG_V4);
    let mut out = vec![
        short_string(tag),
        Felt::from_bytes_be(&digest_of_large(&model.write())),
    ];
    // `h` is log2 of the committed row length. The `g_` values are the bits of grinding before the
    // seed, before each row and fold challenge, and before the query positions.
    let numbers = [
        params.h.into(),
        params.blowup_log.into(),
        params.queries as u64,
        model.security.g_seed.into(),
        security.g_fold.into(),
        security.g_query.into(),
        model_descriptor.vocab().into(),
        kind,
        model_descriptor.width().into(),
        model_descriptor.positions().into(),
        shape.ids(),
    ];
    out.extend(numbers.map(Felt::from));
    out.extend([
        Felt::from_bytes_be(&tables),
        dimensions_hash(&matmul_dims(programs), &dequantize_bits(model_descriptor)),
    ]);
    out.extend([
        Felt::from(sequences.len() as u64),
        Felt::from(programs.len() as u64),
    ]);
    out.extend(
        sequences
            .iter()
            .flat_map(|sequence| [Felt::from(sequence.prompt), Felt::from(sequence.completion)]),
    );
    for (i, program) in programs.iter().enumerate() {
        let weights = model.roots.get(i).copied().flatten();
        out.push(weights.map_or(Felt::ZERO, |root| Felt::from_bytes_be(&root)));
        out.push(match division.encode(i)?.first() {
            Some(part) => part.hash,
            None => Program::hash(&program.write()?),
        });
    }
    Ok(out)
}

/// Maximum number of segments, and maximum hidden width, that the contract accepts.
const MAX_SEGMENTS: usize = 1_024;
const MAX_WIDTH: u32 = 65_536;
/// Number of oracles that the contract counts for each segment: weights, functions and values.
const ORACLES_PER_SEGMENT: usize = 3;

/// Checks the requirements that the contract places on every model. The number of queries is
/// checked later, with the proof.
///
/// # Errors
/// [`ProgramError::Contract`] if the contract would not register the model.
pub fn check_contract_limits(model: &Registered, segments: usize) -> Result<(), ProgramError> {
    let refuse = |reason: String| Err(ProgramError::Contract(reason));
    if model.descriptor.is_classifier() {
        return refuse("it is a classifier".to_owned());
    }
    let width = model.descriptor.width();
    if segments > MAX_SEGMENTS || width > MAX_WIDTH {
        return refuse(format!(
            "it has {segments} segments and {width} channels; the limits are {MAX_SEGMENTS} and \
             {MAX_WIDTH}"
        ));
    }
    if model.security.is_stretched {
        return refuse("its grinding before the seed depends on the statement".to_owned());
    }
    let seed_grinding = u32::from(model.security.g_seed);
    if seed_grinding > MAX_POW {
        return refuse(format!(
            "it uses {seed_grinding} bits of grinding before the seed; the limit is {MAX_POW}"
        ));
    }
    // Theta is the challenge that combines the oracles.
    let theta = combined_bits(&model.opening(), ORACLES_PER_SEGMENT * segments)
        .into_iter()
        .find(|(name, ..)| name.starts_with("theta"));
    match theta.map(|(_, bits, grinding_bits)| bits + f64::from(grinding_bits)) {
        Some(security_bits) if security_bits < MINIMUM_SECURITY_BITS => refuse(format!(
            "combining the oracles has {security_bits:.1} bits of security, but \
             {MINIMUM_SECURITY_BITS} are required: use more grinding before folds"
        )),
        _ => Ok(()),
    }
}

/// Returns the on-chain key of a descriptor, which is its Poseidon hash.
#[must_use]
pub fn key(descriptor: &[Felt]) -> Felt {
    Poseidon::hash_array(descriptor)
}

/// Returns the input and output dimension of every weight matrix, in order.
#[must_use]
pub fn matmul_dims(programs: &[Program]) -> Vec<u64> {
    let dimensions = |program: &Program| {
        let tile_input_log = program.sizes.tile_k_log;
        let tile_output_log = program.sizes.tile_n_log;
        program
            .matrices
            .iter()
            .flat_map(|&(input_tiles, output_tiles)| {
                [
                    (input_tiles << tile_input_log) as u64,
                    (output_tiles << tile_output_log) as u64,
                ]
            })
            .collect::<Vec<_>>()
    };
    programs.iter().flat_map(dimensions).collect()
}

/// Returns the shift of every requantisation in a model's layers and head, in the order of
/// computation.
#[must_use]
pub fn dequantize_bits(descriptor: &Descriptor) -> Vec<u64> {
    // A projection's `e` is the number of bits dropped from its accumulator. In an int16 decoder,
    // `low` is the width of the input's low limb, and `shift` the number of bits dropped from the
    // sum.
    let shifts: Vec<u8> = match descriptor {
        Descriptor::Encoder(encoder) => encoder
            .layers
            .iter()
            .flat_map(|layer| {
                [
                    layer.q.e,
                    layer.k.e,
                    layer.v.e,
                    layer.o.e,
                    layer.up.e,
                    layer.down.e,
                ]
            })
            .collect(),
        Descriptor::Int8(decoder) => {
            let layer_shifts = |layer: &obelysk_protocol::circuit::descriptor::DecoderLayer| {
                [
                    layer.q.linear.e,
                    layer.k.linear.e,
                    layer.v.e,
                    layer.o.e,
                    layer.gate.e,
                    layer.up.e,
                    layer.product.e,
                    layer.down.e,
                ]
            };
            decoder
                .layers
                .iter()
                .flat_map(layer_shifts)
                .chain([decoder.head.linear.e])
                .collect()
        }
        Descriptor::Int16(decoder) => decoder
            .layers
            .iter()
            .flat_map(|layer| {
                [
                    layer.score_shift,
                    layer.o.low + layer.o.shift,
                    layer.down.low + layer.down.shift,
                ]
            })
            .collect(),
    };
    shifts.into_iter().map(u64::from).collect()
}

/// Hashes the matrix dimensions and requantisation shifts into one felt of the descriptor.
fn dimensions_hash(matmul: &[u64], shifts: &[u64]) -> Felt {
    let mut felts = vec![
        short_string(b"obelysk dimensions"),
        Felt::from(matmul.len() as u64),
        Felt::from(shifts.len() as u64),
    ];
    felts.extend(matmul.iter().chain(shifts).map(|&v| Felt::from(v)));
    Poseidon::hash_array(&felts)
}

/// Appends the roots of the value oracles, then the boundary values.
pub(crate) fn put_commitments(header: &Header, out: &mut Vec<Felt>) {
    out.extend(header.roots.iter().map(Felt::from_bytes_be));
    put_extension(&header.boundaries, out);
}

/// Encodes the statement of a proof: mode, seed nonce, descriptor, public data, value roots and
/// boundary values.
#[must_use]
pub fn statement(header: &Header, descriptor: &[Felt]) -> Vec<Felt> {
    let mut out = vec![
        Felt::from(header.mode),
        Felt::from(header.seed_nonce),
        Felt::from(header.output.len() as u64),
    ];
    out.push(Felt::from(descriptor.len() as u64));
    out.extend(descriptor);
    // Skip the two counts at the start of the public data, which the descriptor and the third felt
    // already give.
    out.extend(public_data(header).into_iter().skip(2));
    put_commitments(header, &mut out);
    out
}
