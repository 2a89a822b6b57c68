//! Tests the sessions of proofs with layer groups and divided segments: they agree with the
//! verifier, and their plans are exact and keep within the limits of a transaction.

use crate::programs::{greedy_shape, weightless_registration};
use crate::proofs::TestProver;
use crate::wide_toys::input;
use obelysk_chain::calls::{
    Limits, MAX_CARRIED, descriptor, has_fourth_encoding, session_calls_for, shape_of,
};
use obelysk_chain::cost::SHARED_GAS;
use obelysk_chain::joint::{Plan, Work};
use obelysk_chain::lists::evaluations;
use obelysk_chain::{Division, Felt, Program, parse, programs, session, session_with};
use obelysk_model::import::ModelConfig;
use obelysk_model::preset;
use obelysk_model::toy::{self, Int16Toy, int16};
use obelysk_model::validate::{default_outline, preset_config};
use obelysk_protocol::circuit::descriptor::{Descriptor, Sections};
use obelysk_protocol::circuit::{PublicInput, Sequence};
use obelysk_protocol::field::ONE;
use obelysk_protocol::transcript::Poseidon252;
use obelysk_protocol::verifier::aggregate::verify_registered;
use obelysk_protocol::verifier::groups::Groups;
use obelysk_protocol::verifier::mode::Mode;
use obelysk_protocol::verifier::parsed::verify;
use obelysk_protocol::verifier::proof::Proof;
use obelysk_protocol::verifier::registered::{Registered, SecurityParams};
use obelysk_starknet::model_cost::{JobCost, ModelCost};
use std::path::{Path, PathBuf};

/// A proof in mode 0 whose segments are whole.
pub const SHORT: &str = "proof.obk";
/// A proof in mode 2 whose layer is too large for a transaction.
pub const LONG: &str = "proof-long.obk";

fn golden_path(file: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("chain/groups")
        .join(file)
}

/// Returns the golden registration and the bytes of one of its proofs.
pub fn golden(file: &str) -> (Registered, Vec<u8>) {
    crate::golden::stored("groups", file)
}

#[test]
#[ignore = "writes golden files, which must never be regenerated"]
fn write_group_proofs() {
    let mut model = int16(&Int16Toy {
        seed: 9,
        group: 3,
        kv_heads: 3,
        biases: true,
        layers: 1,
        positions: 1_024,
        ..Int16Toy::default()
    });
    let Descriptor::Int16(descriptor) = &mut model.descriptor else {
        panic!("expected an int16 decoder")
    };
    descriptor.row_log = 15;
    let sections = Sections::default().with_one_witness();
    model.descriptor.set_sections(&sections).unwrap();
    let proofs = [
        (SHORT, Mode::Sequential, input(&model, &[(5, 3)], 9)),
        (LONG, Mode::Aggregated, input(&model, &[(450, 4)], 9)),
    ];
    let groups = Groups::from_sizes([1, 2]).unwrap();
    let prover =
        TestProver::<Poseidon252>::with_groups(model, SecurityParams::standard(2), &groups);
    std::fs::create_dir(golden_path("")).unwrap();
    for (file, mode, input) in proofs {
        let (model, proof) = prover.prove(&input, mode);
        std::fs::write(golden_path("registered.obr"), model.write()).unwrap();
        std::fs::write(golden_path(file), proof.write()).unwrap();
    }
}

/// The embedding's weights fill several rows, and the last segment has an output but no weights.
#[test]
#[ignore = "writes golden files, which must never be regenerated"]
fn write_encoder_proof() {
    let shape = toy::Shape {
        layers: 1,
        vocab: 1_600,
        row_log: 14,
        ..toy::SMALL
    };
    let model = toy::model_with_shape(5, shape);
    let prover = TestProver::<Poseidon252>::new(model, SecurityParams::standard(2).joint());
    let (model, proof) = prover.prove(&PublicInput::text(vec![3, 1_415, 9]), Mode::Aggregated);
    let folder = golden_path("../encoder");
    std::fs::create_dir(&folder).unwrap();
    std::fs::write(folder.join("registered.obr"), model.write()).unwrap();
    std::fs::write(folder.join("proof.obk"), proof.write()).unwrap();
}

#[test]
fn sessions_agree_with_the_verifier_on_honest_and_forged_groups() {
    let (model, bytes) = golden(SHORT);
    let proof = parse(&model, &bytes).unwrap();
    let trace = session(&model, &proof).unwrap();
    assert_eq!(
        trace.digest,
        verify_registered(&model, &bytes).unwrap().digest
    );
    let forgeries: [fn(&mut Proof); 6] = [
        |proof| proof.header.roots.swap(0, 1),
        |proof| proof.header.boundaries[0] += ONE,
        |proof| proof.segments.truncate(1),
        |proof| proof.segments[0].opening.combined = None,
        |proof| proof.opening = proof.segments[2].opening.combined.take(),
        |proof| proof.segments[1].opening.combined = proof.segments[2].opening.combined.clone(),
    ];
    for forge in forgeries {
        let mut forged = proof.clone();
        forge(&mut forged);
        assert!(verify::<Poseidon252>(&model, &forged).is_err());
        assert!(session_with(&model, &forged, trace.programs.clone()).is_err());
    }
}

#[test]
fn plans_have_exact_sizes_and_send_parts_in_order() {
    let (model, bytes) = golden(LONG);
    let proof = parse(&model, &bytes).unwrap();
    let trace = session(&model, &proof).unwrap();
    let shape = shape_of(&proof.header);
    let division = Division::new(&model, &shape, &trace.programs).unwrap();
    let positions: Vec<_> = trace
        .openings
        .iter()
        .map(|o| &o.shape.positions[..])
        .collect();
    for limits in [
        Limits::any_account(MAX_CARRIED),
        Limits::PAYMASTER_BY_STEPS,
        Limits::PATCHED,
    ] {
        let plan = Plan::for_groups(
            &model,
            &shape,
            &trace.programs,
            &division,
            &positions,
            limits,
        );
        let calls = session_calls_for(&model, &proof, &trace, Felt::ONE, limits).unwrap();
        let mut lists_left = evaluations(&trace.programs).len();
        let mut trees_left: Vec<_> = trace.openings.iter().map(|o| o.data.trees.len()).collect();
        let mut next_part = 0;
        for (planned, call) in plan.unwrap().calls.iter().zip(&calls.calls) {
            assert_eq!(planned.felts, call.calldata.len(), "{}", call.label);
            // The key fixes the segments and their parts, so one alone may exceed a paymaster's lower limit.
            let floor = match &planned.work {
                Work::Parts { parts, .. } if parts.len() == 1 => SHARED_GAS,
                Work::Segments(segments) if segments.len() == 1 => SHARED_GAS,
                _ => 0,
            };
            assert!(planned.gas <= limits.gas().max(floor), "{}", call.label);
            match &planned.work {
                Work::Evaluate(_) => lists_left -= 1,
                Work::Trees { steps, .. } => trees_left[planned.group] -= steps,
                Work::Parts { segment, parts } => {
                    assert_eq!((*segment, parts.start, lists_left), (1, next_part, 0));
                    next_part = parts.end;
                }
                _ => {}
            }
        }
        assert!(next_part > 4, "the items need several parts");
        assert_eq!(trees_left, [0, 0]);
    }
}

/// Earlier verifiers reject encoding 4, so a shape that they can verify must not get it.
#[test]
fn one_group_takes_encoding_4_only_for_long_texts() {
    let model = golden(SHORT).0.with_joint_root([1; 32]);
    for (prompt, is_divided) in [(60, false), (450, true)] {
        let shape = greedy_shape(&[(prompt, 4)]);
        let felts = descriptor(&model, &shape, &programs(&model, &shape).unwrap()).unwrap();
        assert_eq!(has_fourth_encoding(&felts), is_divided);
    }
}

#[test]
fn the_longest_text_fills_the_context() {
    let cost = ModelCost::new(&golden(SHORT).0).unwrap();
    assert_eq!(cost.longest.tokens, 1_024);
    assert!(cost.longest.transactions > cost.typical.transactions);
}

#[test]
fn the_quick_estimate_of_a_model_is_close_to_that_of_a_job() {
    let (model, _) = crate::joint::golden("proof.obk");
    let input = PublicInput {
        ids: vec![0; 64],
        sequences: vec![Sequence::greedy(32, 32)],
        output: Vec::new(),
    };
    let job = JobCost::new(&model, &input, Mode::Aggregated).unwrap();
    let quick = ModelCost::new(&model).unwrap().typical;
    assert!(quick.l2_gas.abs_diff(job.l2_gas) < job.l2_gas / 50);
}

#[test]
fn equal_layers_share_their_program() {
    let (model, bytes) = crate::joint::golden("proof.obk");
    let proof = parse(&model, &bytes).unwrap();
    let mut trace = session(&model, &proof).unwrap();
    trace.programs[2] = trace.programs[1].clone();
    trace.segments[2].data = trace.segments[1].data.clone();
    let shape = shape_of(&proof.header);
    let positions = &trace.openings[0].shape.positions;
    let [whole, patched] = [Limits::FULL, Limits::PATCHED]
        .map(|limits| Plan::new(&model, &shape, &trace.programs, positions, limits).unwrap());
    let saved = trace.programs[1].write().unwrap().len() - 3;
    assert_eq!(patched.program_felts + saved, whole.program_felts);
    let calls = session_calls_for(&model, &proof, &trace, Felt::ONE, Limits::PATCHED).unwrap();
    for (planned, call) in patched.calls.iter().zip(&calls.calls) {
        assert_eq!(planned.felts, call.calldata.len(), "{}", call.label);
    }
    // Journals identify sessions by their calldata, so it must not change.
    let felts: Vec<Felt> = calls
        .calls
        .into_iter()
        .flat_map(|call| call.calldata)
        .collect();
    assert_eq!(
        format!("{:#x}", Program::hash(&felts)),
        "0x496686fc2595def0f3005e492bd4ce1bf02ee18a56b0a5f52d5a6ce3d057cd2"
    );
}

#[test]
#[ignore = "long: builds the circuits of a wide layer for 1,024 tokens"]
fn more_columns_than_a_program_can_index_and_many_tiles_are_divided() {
    let mut config = preset_config(&preset::named("qwen3-14b").unwrap());
    config.heads = 56;
    let Ok(Descriptor::Int16(mut outline)) = default_outline(&ModelConfig::Decoder(config)) else {
        panic!("expected an int16 decoder")
    };
    outline.tile_k_log = 6;
    outline.tile_n_log = 6;
    let model = Registered {
        tables: Some([1; 32]),
        security: SecurityParams::standard(2).joint(),
        ..weightless_registration(Descriptor::Int16(outline))
    };
    let layer = &programs(&model, &greedy_shape(&[(1_020, 4)])).unwrap()[1];
    assert!(layer.write().is_err());
    assert!(layer.matrices.iter().map(|(k, n)| k * n).sum::<usize>() > 80_000);
    let input = PublicInput {
        ids: vec![0; 1_024],
        sequences: vec![Sequence::greedy(1_020, 4)],
        output: Vec::new(),
    };
    JobCost::new(&model, &input, Mode::Aggregated).unwrap();
}
