//! Tests the sessions of proofs with joint trees: they agree with the verifier in every mode, their
//! calldata round-trips, and their plan is exact and keeps within the limits of a transaction.

use crate::forecast::check_forecast;
use crate::proofs::TestProver;
use crate::wide_toys::input;
use obelysk_chain::calls::{Limits, MAX_CARRIED, invoke_felts, session_calls_for, shape_of};
use obelysk_chain::joint::{JointLayout, Plan, Work};
use obelysk_chain::lists::evaluations;
use obelysk_chain::{Felt, parse, session};
use obelysk_model::toy::{Int16Toy, int16};
use obelysk_protocol::circuit::descriptor::{Descriptor, Sections};
use obelysk_protocol::transcript::Poseidon252;
use obelysk_protocol::verifier::aggregate::verify_registered;
use obelysk_protocol::verifier::joint::MAX_PACKED_ROWS;
use obelysk_protocol::verifier::mode::Mode;
use obelysk_protocol::verifier::registered::{Registered, SecurityParams};
use obelysk_starknet::abi::Abi;
use obelysk_starknet::submit::ChainModel;
use std::path::{Path, PathBuf};

/// The golden proofs, by mode.
const PROOFS: [(Mode, &str); 2] = [
    (Mode::Aggregated, "proof.obk"),
    (Mode::Sequential, "proof-mode-0.obk"),
];

fn golden_path(file: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("chain/joint")
        .join(file)
}

/// Returns the golden registration and the bytes of one of its proofs.
pub fn golden(file: &str) -> (Registered, Vec<u8>) {
    crate::golden::stored("joint", file)
}

#[test]
#[ignore = "writes golden files, which must never be regenerated"]
fn write_joint_proofs() {
    let mut model = int16(&Int16Toy {
        seed: 9,
        positions: 64,
        ..Int16Toy::default()
    });
    let Descriptor::Int16(descriptor) = &mut model.descriptor else {
        panic!("expected an int16 decoder")
    };
    descriptor.row_log = 14;
    let sections = Sections::default().with_one_witness();
    model.descriptor.set_sections(&sections).unwrap();
    // The inputs differ, so that the proofs are of different claims.
    let inputs = [9, 10].map(|seed| input(&model, &[(30, 10)], seed));
    let prover = TestProver::<Poseidon252>::new(model, SecurityParams::standard(2).joint());
    std::fs::create_dir(golden_path("")).unwrap();
    for ((mode, file), input) in PROOFS.into_iter().zip(&inputs) {
        let (model, proof) = prover.prove(input, mode);
        std::fs::write(golden_path("registered.obr"), model.write()).unwrap();
        std::fs::write(golden_path(file), proof.write()).unwrap();
    }
}

#[test]
fn sessions_agree_with_the_verifier() {
    for (mode, file) in PROOFS {
        let (model, bytes) = golden(file);
        let proof = parse(&model, &bytes).unwrap();
        assert_eq!(proof.header.mode, mode as u8);
        let trace = session(&model, &proof).unwrap();
        assert_eq!(
            trace.digest,
            verify_registered(&model, &bytes).unwrap().digest
        );
        let opening = &trace.openings[0];
        let layout = JointLayout::new(model.opening(), &trace.programs);
        let decoded = layout.read_opening(&opening.shape.positions, &opening.data);
        assert!(decoded.ok() == proof.opening);
        // The proofs have parts that are packed and parts that are hashed.
        let h = model.opening().h as usize;
        let value_rows = || trace.programs.iter().map(|p| p.oracle_rows(h).2);
        assert!(value_rows().any(|rows| rows > MAX_PACKED_ROWS));
        assert!(value_rows().any(|rows| rows <= MAX_PACKED_ROWS));
        assert!(check_forecast(&model, &proof), "a tree is split");
    }
}

#[test]
fn plans_cover_everything_once_within_any_limits() {
    let (model, bytes) = golden("proof.obk");
    let proof = parse(&model, &bytes).unwrap();
    let trace = session(&model, &proof).unwrap();
    let lists = evaluations(&trace.programs);
    assert!(!lists.is_empty());
    let opening = &trace.openings[0];
    let shape = shape_of(&proof.header);
    let narrow = [1_900, 2_700, MAX_CARRIED].map(Limits::any_account);
    for limits in narrow
        .into_iter()
        .chain([Limits::PAYMASTER_BY_STEPS, Limits::FULL])
    {
        let positions = &opening.shape.positions;
        let plan = Plan::new(&model, &shape, &trace.programs, positions, limits).unwrap();
        let calls = session_calls_for(&model, &proof, &trace, Felt::ONE, limits).unwrap();
        let mut evaluated = Vec::new();
        let mut verified = Vec::new();
        let mut trees = 0;
        for (planned, call) in plan.calls.iter().zip(&calls.calls) {
            assert_eq!(planned.felts, call.calldata.len(), "{}", call.label);
            match &planned.work {
                Work::Evaluate(list) => {
                    let mut readers = lists[*list].places.iter();
                    assert!(readers.all(|site| !verified.contains(&site.segment)));
                    evaluated.push(*list);
                }
                Work::Segments(indices) => verified.extend(indices.iter().copied()),
                Work::Trees { steps, .. } => trees += steps,
                _ => {}
            }
        }
        evaluated.sort_unstable();
        verified.sort_unstable();
        assert!(evaluated.into_iter().eq(0..lists.len()));
        assert!(verified.into_iter().eq(0..trace.programs.len()));
        assert_eq!(trees, opening.data.trees.len());
        let mut gas = calls.gas.iter();
        for transaction in calls.transactions_within(limits).unwrap() {
            assert!(invoke_felts(transaction) <= limits.felts());
            assert!(gas.by_ref().take(transaction.len()).sum::<u64>() <= limits.gas());
        }
    }
}

#[test]
fn earlier_contract_class_is_refused_only_for_what_it_lacks() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let class = std::fs::read(root.join("../protocol/cairo/artifacts/obelysk.sierra.json"));
    let class: serde_json::Value = serde_json::from_slice(&class.unwrap()).unwrap();
    let text = class["abi"].to_string();
    let current = Abi::parse(&text).unwrap();
    let earlier = Abi::parse(&text.replace("\"joint_", "\"other_")).unwrap();
    let [joint, separate] = [golden("proof.obk"), crate::int16::golden()]
        .map(|(model, proof)| ChainModel::new(&model, &proof).unwrap());
    joint.check_supported_by(&current, Felt::ONE).unwrap();
    separate.check_supported_by(&earlier, Felt::ONE).unwrap();
    let error = joint.check_supported_by(&earlier, Felt::ONE).unwrap_err();
    let message = error.to_string();
    assert!(message.contains("chain publish") && message.contains("--suite poseidon252"));

    let previous = Abi::parse(&text.replace("\"group_", "\"other_")).unwrap();
    let (model, proof) = crate::groups::golden(crate::groups::SHORT);
    let grouped = ChainModel::new(&model, &proof).unwrap();
    joint.check_supported_by(&previous, Felt::ONE).unwrap();
    grouped.check_supported_by(&current, Felt::ONE).unwrap();
    let error = grouped
        .check_supported_by(&previous, Felt::ONE)
        .unwrap_err();
    assert!(error.to_string().contains("layer groups"));
}
