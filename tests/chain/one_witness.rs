//! Tests on-chain verification of models whose descriptor has the one-witness section (format 3's
//! rule that each input has one witness). That rule uses tables that omit their first row. They are
//! registered as function columns, which are committed at registration and opened in proofs, so the
//! contract's programs need no new column kind.

use crate::forecast::check_forecast;
use crate::proofs::{TestProver, checked_session};
use crate::wide_toys::input;
use obelysk_chain::parse;
use obelysk_model::toy::{Int16Toy, int16};
use obelysk_protocol::circuit::descriptor::{Descriptor, Sections};
use obelysk_protocol::circuit::table::TableColumn;
use obelysk_protocol::circuit::{build, exp_tables};
use obelysk_protocol::transcript::Poseidon252;
use obelysk_protocol::verifier::aggregate::Statement;
use obelysk_protocol::verifier::mode::Mode;
use obelysk_protocol::verifier::registered::{Registered, SecurityParams};
use std::path::{Path, PathBuf};

fn golden_path(file: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("chain/one-witness")
        .join(file)
}

#[test]
#[ignore = "writes golden files, which must never be regenerated"]
fn write_one_witness_proof() {
    let mut model = int16(&Int16Toy {
        seed: 9,
        layers: 1,
        biases: true,
        positions: 64,
        ..Int16Toy::default()
    });
    let Descriptor::Int16(descriptor) = &mut model.descriptor else {
        panic!("expected an int16 decoder")
    };
    descriptor.row_log = 13;
    model
        .descriptor
        .set_sections(&Sections::default().with_one_witness())
        .unwrap();
    let input = input(&model, &[(3, 2)], 9);
    let (model, proof) = TestProver::<Poseidon252>::new(model, SecurityParams::standard(2))
        .prove(&input, Mode::Aggregated);
    std::fs::create_dir(golden_path("")).unwrap();
    std::fs::write(golden_path("registered.obr"), model.write()).unwrap();
    std::fs::write(golden_path("proof.obk"), proof.write()).unwrap();
}

#[test]
fn programs_read_the_one_witness_tables_as_functions() {
    let model = Registered::read(&std::fs::read(golden_path("registered.obr")).unwrap()).unwrap();
    let proof = parse(&model, &std::fs::read(golden_path("proof.obk")).unwrap()).unwrap();
    checked_session(&model, &proof);
    check_forecast(&model, &proof);
    let input = obelysk_shard::registration::blank_input(&model.descriptor, 2);
    let statement =
        Statement::for_registered_suite(&model, input.clone(), Mode::Aggregated as u8).unwrap();
    let mut replaced_tables = Vec::new();
    for (segment, registered_circuit) in statement.circuits.iter().enumerate() {
        let plain_circuit = build(&model.descriptor, &exp_tables(), &input, segment).unwrap();
        for (table, expected) in registered_circuit.tables.iter().zip(&plain_circuit.tables) {
            // A `Later` column is one that omits its first row.
            if matches!(expected.columns[0], TableColumn::Later(_)) {
                assert!(
                    table
                        .columns
                        .iter()
                        .all(|column| matches!(column, TableColumn::Function(_))),
                    "{}",
                    table.name
                );
                assert!(
                    table.materialise() == expected.materialise(),
                    "{}",
                    table.name
                );
                replaced_tables.push(table.name.as_str());
            }
        }
    }
    replaced_tables.sort_unstable();
    assert_eq!(
        replaced_tables,
        [
            "carry.10",
            "carry.8",
            "gap",
            "signed",
            "wrap.1.24",
            "wrap.2.24"
        ]
    );
}
