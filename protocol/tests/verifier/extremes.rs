//! Tests that extreme sizes, parameters and statements are rejected without an integer overflow.
//!
//! Tests are compiled with overflow checks, so an overflow is a panic here. In a build without them
//! it would wrap, and could change a verdict. `tests/soundness` does the same for each field of a
//! layer.

use crate::{ENCODER, Golden, HIDDEN_WEIGHTS, INT8, SAMPLED};
use obelysk_protocol::circuit::{
    PublicInput, Sampling, Sequence, build, exp_tables, segment_count,
};
use obelysk_protocol::verifier::bytes::Reader;
use obelysk_protocol::verifier::mode::Mode;
use obelysk_protocol::verifier::proof::Header;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_protocol::verifier::ungrouped::read_segment;
use obelysk_protocol::verifier::{SamplingPolicy, VerifyOptions, soundness, verify};
use obelysk_test_support::{quick_or_long, sample};
use std::hint::black_box;
use std::panic::{AssertUnwindSafe, catch_unwind};

const GOLDEN_PROOFS: [Golden; 4] = [ENCODER, INT8, SAMPLED, HIDDEN_WEIGHTS];
/// Extreme values for a registration's 32-bit dimensions.
const EXTREME_DIMENSIONS: [u32; 7] = [0, 1, 3, 1 << 12, 1 << 20, 1 << 31, u32::MAX];
/// Extreme values for a registration's one-byte fields: log2 sizes and grinding bits.
const EXTREME_LOGARITHMS: [u32; 7] = [0, 1, 2, 24, 32, 64, 255];
/// Offset of the security parameters in a registration: two bytes of queries, then three of
/// grinding.
const SECURITY_OFFSET: usize = 8;
/// Offset of the length prefix of the model's name. Seven dimensions and four logarithms follow the
/// name.
const NAME_OFFSET: usize = 56;

/// A little-endian value to write into a registration at a byte offset.
#[derive(Clone, Copy, Debug)]
struct Patch {
    offset: usize,
    byte_len: usize,
    value: u32,
}

/// Returns a patch for each extreme value of every dimension and logarithm in a registration.
fn extreme_sizes(golden: Golden) -> Vec<Patch> {
    let dimensions_offset = NAME_OFFSET + 4 + golden.model().descriptor.name().len();
    let dimensions = (0..7).flat_map(|i| {
        EXTREME_DIMENSIONS.map(|value| Patch {
            offset: dimensions_offset + 4 * i,
            byte_len: 4,
            value,
        })
    });
    let logarithms = (0..4).flat_map(|i| {
        EXTREME_LOGARITHMS.map(|value| Patch {
            offset: dimensions_offset + 28 + i,
            byte_len: 1,
            value,
        })
    });
    dimensions.chain(logarithms).collect()
}

fn patched_model(golden: Golden, patches: &[Patch]) -> Registered {
    let mut bytes = golden.registration.to_vec();
    for patch in patches {
        bytes[patch.offset..][..patch.byte_len]
            .copy_from_slice(&patch.value.to_le_bytes()[..patch.byte_len]);
    }
    Registered::read(&bytes).unwrap()
}

/// Splits a golden proof into its header and the bytes of its segments.
fn split_proof(golden: Golden) -> (Header, &'static [u8]) {
    let mut reader = Reader::new(golden.proof);
    let header = Header::read(&mut reader).unwrap();
    (header, reader.take(reader.remaining()).unwrap())
}

/// Verifies the golden segments under a modified registration and header. Seed grinding is disabled
/// and the model id is updated, so that verification gets past the early checks.
fn is_accepted(golden: Golden, mut model: Registered, mut header: Header) -> bool {
    model.security.g_seed = 0;
    header.model_id = model.id();
    let mut proof = Vec::new();
    header.write(&mut proof);
    proof.extend_from_slice(split_proof(golden).1);
    verify(
        &model,
        &proof,
        &VerifyOptions::default()
            .sampling(SamplingPolicy::Any)
            .hidden_text(true),
    )
    .is_ok()
}

/// Builds and sizes each segment independently, as a node does; the verifier would stop at the
/// first failure. Returns whether all circuits could be built.
fn all_circuits_build(golden: Golden, model: &Registered) -> bool {
    let (header, segments) = split_proof(golden);
    let input = PublicInput {
        ids: vec![0; header.ids.len()],
        sequences: header.sequences,
        output: header.output,
    };
    let tables = exp_tables();
    let expected_circuits = segment_count(&model.descriptor);
    let circuits: Vec<_> = (0..expected_circuits)
        .filter_map(|index| build(&model.descriptor, &tables, &input, index).ok())
        .collect();
    black_box(soundness::budget(model, Mode::Forked, &circuits));
    for circuit in &circuits {
        black_box(
            read_segment(
                &mut Reader::new(&segments[..4096]),
                circuit,
                &model.opening(),
                Mode::Forked,
            )
            .is_ok(),
        );
    }
    circuits.len() == expected_circuits
}

/// Runs `run`, and names `case` in the failure message if it panics.
#[track_caller]
fn without_panic<T>(case: impl std::fmt::Debug, run: impl FnOnce() -> T) -> T {
    catch_unwind(AssertUnwindSafe(run))
        .unwrap_or_else(|_| panic!("the verifier panics on {case:?}"))
}

#[test]
fn overflow_checks_are_enabled() {
    assert!(
        catch_unwind(|| black_box(u32::MAX) + 1).is_err(),
        "compile the tests with overflow checks"
    );
}

#[test]
fn no_pair_of_extreme_sizes_overflows() {
    for golden in GOLDEN_PROOFS {
        let sizes = extreme_sizes(golden);
        let mut built = 0;
        let mut rejected = 0;
        for &first in &sizes {
            for &second in sample(
                2,
                sizes.iter().filter(|second| second.offset > first.offset),
            ) {
                let model = patched_model(golden, &[first, second]);
                let counter =
                    if without_panic([first, second], || all_circuits_build(golden, &model)) {
                        &mut built
                    } else {
                        &mut rejected
                    };
                *counter += 1;
            }
        }
        assert!(
            built >= quick_or_long(0, 11) && rejected > quick_or_long(10, 1000),
            "{built} built, {rejected} rejected"
        );
    }
}

#[test]
fn a_proof_is_rejected_under_extreme_sizes_and_security_parameters() {
    let queries = [0, 1, 1025, 65_535].map(|value| Patch {
        offset: SECURITY_OFFSET,
        byte_len: 2,
        value,
    });
    // Bytes 3 and 4 are the grinding bits of folds and queries. Byte 2, those of the seed, is
    // overwritten by `is_accepted`.
    let grinding = (3..5).flat_map(|i| {
        EXTREME_LOGARITHMS.map(|value| Patch {
            offset: SECURITY_OFFSET + i,
            byte_len: 1,
            value,
        })
    });
    let security: Vec<Patch> = grinding.chain(queries).collect();
    for golden in GOLDEN_PROOFS {
        for &patch in extreme_sizes(golden).iter().chain(&security) {
            let model = patched_model(golden, &[patch]);
            without_panic(patch, || black_box(model.max_proofs()));
            assert!(
                !without_panic(patch, || is_accepted(golden, model, split_proof(golden).0)),
                "{patch:?}"
            );
        }
    }
}

#[test]
fn extreme_statements_are_rejected() {
    let lengths = [0, 1, 2, (1 << 31) - 1, u32::MAX];
    let samplings = [
        None,
        Some(Sampling {
            temperature: 0,
            seed: 0,
        }),
        Some(Sampling {
            temperature: u32::MAX,
            seed: u64::MAX,
        }),
    ];
    for golden in GOLDEN_PROOFS {
        let honest_header = split_proof(golden).0;
        let mut headers = vec![Header {
            ids: Vec::new(),
            ..honest_header.clone()
        }];
        headers.extend([1 << 31, u32::MAX].map(|id| Header {
            ids: vec![id; honest_header.ids.len()],
            ..honest_header.clone()
        }));
        headers.extend([i64::MIN, i64::MAX].map(|sum| Header {
            output: vec![sum; honest_header.output.len()],
            ..honest_header.clone()
        }));
        for prompt in lengths {
            for completion in &lengths[..4] {
                for sampling in samplings {
                    // Two extra sequences of 2^31 tokens each would wrap a 32-bit sum back to the
                    // honest number of ids.
                    let extreme_sequences = vec![
                        Sequence {
                            prompt,
                            completion: *completion,
                            sampling
                        };
                        2
                    ];
                    headers.push(Header {
                        sequences: [honest_header.sequences.clone(), extreme_sequences].concat(),
                        ..honest_header.clone()
                    });
                }
            }
        }
        for header in headers {
            assert!(
                !without_panic(&header, || is_accepted(
                    golden,
                    golden.model(),
                    header.clone()
                )),
                "{header:?}"
            );
        }
    }
}
