//! Tests on-chain verification of int16 decoders: their programs (circuits encoded as felts) and
//! proofs, constant lists that are sent separately from their programs, and the features that the
//! contract does not support.

use crate::forecast::check_forecast;
use crate::programs::{SECURITY, greedy_shape, weightless_registration};
use crate::proofs::{TestProver, checked_session};
use crate::wide_toys::{SEQUENCE_LENGTHS, input, toys};
use obelysk_chain::calls::{MAX_CARRIED, takes_second_encoding};
use obelysk_chain::lists::{evaluations, lists};
use obelysk_chain::program::{Entries, Public};
use obelysk_chain::{Felt, Program, Shape, parse, programs, session_with};
use obelysk_model::IntegerModel;
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::circuit::{Sampling, Sequence};
use obelysk_protocol::field::ONE;
use obelysk_protocol::transcript::Poseidon252;
use obelysk_protocol::verifier::mode::Mode;
use obelysk_protocol::verifier::parsed::verify;
use obelysk_protocol::verifier::proof::Proof;
use obelysk_protocol::verifier::registered::{Registered, SecurityParams};
use obelysk_starknet::abi::Abi;
use obelysk_starknet::forecast::{Forecast, typical_positions};
use obelysk_starknet::submit::ChainModel;
use obelysk_test_models::toy::{self, DecoderToy, Int16Toy, int16};
use obelysk_test_support::sample;
use std::path::{Path, PathBuf};

/// The length and code rate of committed rows.
#[derive(Clone, Copy)]
struct RowLayout {
    row_log: u8,
    blowup_log: u8,
}

/// Builds a toy model with rows of length `2^row_log` and a code rate of `2^-blowup_log`.
fn model_with_layout(toy: &Int16Toy, layout: RowLayout) -> IntegerModel {
    let RowLayout {
        row_log,
        blowup_log,
    } = layout;
    let mut model = int16(toy);
    let Descriptor::Int16(descriptor) = &mut model.descriptor else {
        panic!("expected an int16 decoder")
    };
    descriptor.row_log = row_log;
    descriptor.blowup_log = blowup_log;
    model
}

fn golden_path(file: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("chain/int16")
        .join(file)
}

/// Returns the golden registration and proof bytes (program encoding 2), written by
/// [`write_int16_proof`].
pub fn golden() -> (Registered, Vec<u8>) {
    crate::golden::stored("int16", "proof.obk")
}

fn parsed_golden() -> (Registered, Proof) {
    let (model, bytes) = golden();
    let proof = parse(&model, &bytes).unwrap();
    (model, proof)
}

/// Writes a proof of two sequences whose rows and checked rows each span two blocks. The model has
/// rotary and learned positions, biases and a sliding window.
#[test]
#[ignore = "writes golden files, which must never be regenerated"]
fn write_int16_proof() {
    let toy = Int16Toy {
        seed: 9,
        positions_learned: true,
        biases: true,
        window: 20,
        positions: 64,
        ..Int16Toy::default()
    };
    let model = model_with_layout(
        &toy,
        RowLayout {
            row_log: 13,
            blowup_log: 4,
        },
    );
    let input = input(&model, &[(3, 40), (2, 30)], 9);
    let (model, proof) = TestProver::<Poseidon252>::new(model, SecurityParams::standard(4))
        .prove(&input, Mode::Aggregated);
    std::fs::create_dir(golden_path("")).unwrap();
    std::fs::write(golden_path("registered.obr"), model.write()).unwrap();
    std::fs::write(golden_path("proof.obk"), proof.write()).unwrap();
}

#[test]
fn int16_decoder_programs_agree_with_the_verifier() {
    let (model, proof) = parsed_golden();
    let session = checked_session(&model, &proof);
    check_forecast(&model, &proof);
    // Both layers share the same rotary tables: the cosines and sines of two blocks.
    let use_counts: Vec<usize> = evaluations(&session.programs)
        .iter()
        .map(|e| e.places.len())
        .collect();
    assert_eq!(use_counts, [2; 4]);
    let model = model_with_layout(
        &toys()[1],
        RowLayout {
            row_log: 12,
            blowup_log: 2,
        },
    );
    let input = input(&model, SEQUENCE_LENGTHS[2], 1);
    let (model, proof) =
        TestProver::<Poseidon252>::new(model, SECURITY).prove(&input, Mode::Forked);
    checked_session(&model, &proof);
}

/// The accumulators are not committed, so a prover can claim any value for them.
#[test]
fn changed_accumulator_is_rejected_by_interpreter_and_verifier() {
    let (model, proof) = parsed_golden();
    let programs = checked_session(&model, &proof).programs;
    for segment in 0..proof.segments.len() {
        for i in sample(
            2,
            (segment..proof.segments[segment].claims.product.accumulators.len()).step_by(23),
        ) {
            let mut tampered = proof.clone();
            tampered.segments[segment].claims.product.accumulators[i] += ONE;
            let rejected = session_with(&model, &tampered, programs.clone()).is_err()
                && verify::<Poseidon252>(&model, &tampered).is_err();
            assert!(rejected, "segment {segment}, sum {i}");
        }
    }
}

#[test]
fn every_toy_has_programs_for_every_number_of_blocks() {
    for toy in toys() {
        let model = weightless_registration(int16(&toy).descriptor);
        for lengths in [
            SEQUENCE_LENGTHS[0],
            SEQUENCE_LENGTHS[3],
            SEQUENCE_LENGTHS[5],
        ] {
            let programs = programs(&model, &greedy_shape(lengths)).unwrap();
            assert!(programs.len() == toy.layers + 2 && takes_second_encoding(&model, &programs));
        }
    }
}

/// Ascending ids are identical in every block if the vocabulary size divides the number of rows in
/// a block.
#[test]
fn every_block_reads_its_own_ids_and_targets() {
    let model = weightless_registration(
        int16(&Int16Toy {
            vocab: 32,
            layers: 1,
            ..Int16Toy::default()
        })
        .descriptor,
    );
    let programs = programs(&model, &greedy_shape(&[(1, 129)])).unwrap();
    let first_rows = |p: &Program, entries: Entries| -> Vec<usize> {
        p.selections
            .iter()
            .filter(|s| s.entries == entries)
            .map(|s| s.rows.first)
            .collect()
    };
    assert_eq!(first_rows(&programs[0], Entries::Ids), [0, 64, 128]);
    assert_eq!(first_rows(&programs[2], Entries::Targets), [0, 64, 128]);
    let below = programs[2].publics.iter().map(|public| match public {
        Public::Below { block, rows, .. } => (rows.first, *block),
        other => panic!("{other:?}"),
    });
    let expected = [0, 64, 128]
        .into_iter()
        .flat_map(|first| (0..8).map(move |block| (first, block)));
    assert_eq!(below.collect::<Vec<_>>(), expected.collect::<Vec<_>>());
}

/// With ascending ids, the prompt and the completion start with the same id if the prompt length
/// equals the vocabulary size.
#[test]
fn a_head_of_one_row_reads_its_target() {
    let model = weightless_registration(
        int16(&Int16Toy {
            vocab: 4,
            layers: 1,
            ..Int16Toy::default()
        })
        .descriptor,
    );
    let head = programs(&model, &greedy_shape(&[(4, 1)]))
        .unwrap()
        .pop()
        .unwrap();
    assert_eq!(
        head.selections.last().map(|s| &s.entries),
        Some(&Entries::Targets)
    );
}

#[test]
fn oversized_head_uses_separate_lists_and_rejects_wrong_lists() {
    let toy = Int16Toy {
        vocab: 50_257,
        biases: true,
        layers: 1,
        ..Int16Toy::default()
    };
    let model = weightless_registration(
        model_with_layout(
            &toy,
            RowLayout {
                row_log: 14,
                blowup_log: 2,
            },
        )
        .descriptor,
    );
    let shape = greedy_shape(&[(2, 2)]);
    let programs = programs(&model, &shape).unwrap();
    let forecast = Forecast::from_programs(
        &model,
        &shape,
        &programs,
        &typical_positions(&model.opening()),
        MAX_CARRIED,
    )
    .unwrap();
    assert!(
        forecast.oversized().is_empty(),
        "{:?}",
        forecast.oversized()
    );
    let head = &programs[2];
    let felts = programs[2].write().unwrap();
    let separate_lists: Vec<Vec<Felt>> = lists(head)
        .filter(|list| list.apart)
        .map(|list| list.felts())
        .collect();
    // Thirteen blocks of biases, plus one list for the logits of the padding tokens.
    assert_eq!(
        (separate_lists.len(), evaluations(&programs).len()),
        (14, 14)
    );
    assert_eq!(
        Program::read_with(&felts, &separate_lists).as_ref(),
        Ok(head)
    );
    let mut changed = separate_lists.clone();
    let mut swapped = separate_lists.clone();
    changed[3][7] += Felt::ONE;
    swapped.swap(0, 1);
    for other in [
        changed,
        swapped,
        separate_lists[1..].to_vec(),
        [&separate_lists[..], &separate_lists[..1]].concat(),
        Vec::new(),
    ] {
        assert!(Program::read_with(&felts, &other).is_err());
    }
}

#[test]
fn hidden_weights_sampling_and_long_inputs_have_no_program() {
    let error_message = |toy: &Int16Toy, shape: Shape| {
        programs(&weightless_registration(int16(toy).descriptor), &shape)
            .unwrap_err()
            .to_string()
    };
    let toy = Int16Toy {
        layers: 1,
        fraction: Some(24),
        ..Int16Toy::default()
    };
    let sampled = Sequence {
        sampling: Some(Sampling {
            temperature: 700,
            seed: 1,
        }),
        ..Sequence::greedy(2, 2)
    };
    for (message, cause) in [
        (
            error_message(
                &Int16Toy {
                    hidden_weights: true,
                    ..toy
                },
                greedy_shape(SEQUENCE_LENGTHS[0]),
            ),
            "without --hidden",
        ),
        (
            error_message(
                &toy,
                Shape::Sequences(vec![Sequence::greedy(1, 1), sampled]),
            ),
            "without --temperature",
        ),
        (
            error_message(&toy, greedy_shape(&[(200, 100); 4])),
            "1196 tokens",
        ),
    ] {
        assert!(message.contains(cause), "{message}");
    }
}

#[test]
fn earlier_contract_class_is_refused_for_int16_decoders_only() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let class =
        std::fs::read(root.join("../protocol/cairo/artifacts/obelysk.sierra.json")).unwrap();
    let current = serde_json::from_slice::<serde_json::Value>(&class).unwrap()["abi"].to_string();
    let [current, earlier] = [
        current.clone(),
        current.replace("\"evaluate\"", "\"other\""),
    ]
    .map(|text| Abi::parse(&text).unwrap());
    let (int16_model, proof) = golden();
    let (int8_model, int8_proof) = crate::golden::int8_golden();
    let int16_model = ChainModel::new(&int16_model, &proof).unwrap();
    let int8_model = ChainModel::new(&int8_model, &int8_proof).unwrap();
    assert!(
        int16_model.check_supported_by(&current, Felt::ONE).is_ok()
            && int8_model.check_supported_by(&earlier, Felt::ONE).is_ok()
    );
    let message = int16_model
        .check_supported_by(&earlier, Felt::ONE)
        .unwrap_err()
        .to_string();
    assert!(
        message.contains("earlier class") && message.contains("chain publish"),
        "{message}"
    );
}

/// Covers both evaluation points: biases are evaluated at rho (the point of the lookup argument),
/// and the multipliers of an int8 head at r (the point of the final sumcheck). Both proofs are
/// saved in folders that can be passed as `OBELYSK_CHAIN_PROOF`.
#[test]
#[ignore = "long: about a minute of hashing"]
fn heads_larger_than_one_call_are_proved_for_a_contract() {
    let int16_model = model_with_layout(
        &Int16Toy {
            vocab: 40_000,
            biases: true,
            layers: 1,
            ..Int16Toy::default()
        },
        RowLayout {
            row_log: 14,
            blowup_log: 2,
        },
    );
    let mut int8_model = toy::decoder(&DecoderToy {
        vocab: 40_000,
        head_dim: 16,
        layers: 1,
        ..DecoderToy::default()
    });
    let descriptor = toy::decoder_mut(&mut int8_model);
    descriptor.row_log = 14;
    descriptor.tile_k_log = 3;
    descriptor.tile_n_log = 3;
    for (name, model) in [("head-int16", int16_model), ("head-int8", int8_model)] {
        let input = input(&model, SEQUENCE_LENGTHS[1], 0);
        let security = SecurityParams::standard(model.descriptor.blowup_log());
        let (model, proof) =
            TestProver::<Poseidon252>::new(model, security).prove(&input, Mode::Aggregated);
        check_forecast(&model, &proof);
        assert!(
            evaluations(&checked_session(&model, &proof).programs).len() >= 10,
            "{name}"
        );
        let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
        std::fs::create_dir_all(&folder).unwrap();
        std::fs::write(folder.join("registered.obr"), model.write()).unwrap();
        std::fs::write(folder.join("proof.obk"), proof.write()).unwrap();
    }
}
