//! Writes the wrap's circuit as Cairo constants, and checks that the contract has them. With
//! `WRITE_CONTRACT=1`, the test replaces the contract's file instead. The gates for sampling are
//! exported in the same format, for `tests/smt/frozen_gates.py`.

use super::WRAP_KEY;
use crate::circuit::{GateCircuit, Shape};
use crate::table::{GUMBEL_INTERVALS, gumbel_interval};
use crate::verifier::{BUS_GRINDING_BITS, VERSION};
use obelysk_protocol::circuit::expr::{Expr, Source};
use obelysk_protocol::circuit::segment::{Circuit, LeafKind};
use obelysk_protocol::field::signed;
use obelysk_protocol::verifier::final_sumcheck::{point_len, value_rows};
use std::fmt::Write as _;

const FILE: &str = "../cairo/compressed/src/circuit.cairo";

/// Returns a column's number in the contract, which receives the shortest columns first. Number 0 is the
/// constant 1.
fn number(circuit: &Circuit, id: u32) -> u32 {
    let order = |id: u32| (circuit.columns[id as usize].log_size, id);
    let ids = 0..circuit.columns.len() as u32;
    ids.filter(|&other| order(other) <= order(id)).count() as u32
}

/// Appends the constant, the number of other terms, and the coefficient and two columns of each.
fn put_expression(circuit: &Circuit, expr: &Expr, log_size: usize, out: &mut Vec<u32>) {
    let (constants, terms): (Vec<_>, Vec<_>) =
        expr.terms().partition(|term| term.factors.is_empty());
    out.push(signed(constants.iter().map(|term| term.coef).sum()).0);
    out.push(terms.len() as u32);
    for term in terms {
        assert!(term.factors.len() <= 2);
        out.push(signed(term.coef).0);
        out.extend([0, 1].map(|k| match term.factors.get(k) {
            None => 0,
            Some(&Source::Col(id)) if circuit.columns[id as usize].log_size == log_size => {
                number(circuit, id)
            }
            Some(other) => panic!("the contract cannot read {other:?}"),
        }));
    }
}

fn lookups(circuit: &Circuit) -> Vec<Vec<u32>> {
    let mut leaves = circuit.leaves();
    assert_eq!(leaves.pop().unwrap().kind, LeafKind::Table(0));
    let encode = |kind: LeafKind| {
        let LeafKind::Lookup(index) = kind else {
            panic!("the circuit has a second table");
        };
        let lookup = &circuit.lookups[index];
        let last = lookup
            .inputs
            .iter()
            .rposition(|entry| entry.terms().len() > 0);
        let entries = &lookup.inputs[..=last.unwrap()];
        let numerator = lookup.masked.map_or(Expr::constant(1), Expr::source);
        let mut out = vec![lookup.log_size as u32, entries.len() as u32];
        for expr in [&numerator].into_iter().chain(entries.iter().rev()) {
            put_expression(circuit, expr, lookup.log_size, &mut out);
        }
        out
    };
    leaves.into_iter().map(|leaf| encode(leaf.kind)).collect()
}

fn constraints(circuit: &Circuit) -> Vec<Vec<u32>> {
    let mut rows = Vec::new();
    for constraint in &circuit.constraints {
        let mut out = vec![constraint.log_size as u32];
        put_expression(circuit, &constraint.expr, constraint.log_size, &mut out);
        rows.push(out);
    }
    rows
}

fn put_array(name: &str, comment: &str, rows: &[Vec<u32>], out: &mut String) {
    let length = rows.concat().len();
    writeln!(
        out,
        "\n/// {comment}\npub const {name}: [u32; {length}] = ["
    )
    .unwrap();
    for row in rows {
        let numbers: Vec<String> = row.iter().map(u32::to_string).collect();
        writeln!(out, "    {},", numbers.join(", ")).unwrap();
    }
    out.push_str("];\n");
}

fn source() -> String {
    let gates = GateCircuit::new(WRAP_KEY.shape(), &[0; 32]);
    let (circuit, stacks, params) = (gates.whole(), gates.stacks(), gates.params());
    let row_log = params.h as usize;
    let point_len = point_len(circuit, row_log);
    assert!(circuit.max_log() < point_len && circuit.rho_len() == circuit.tree_log());
    let mut out = format!(
        "//! The wrap's circuit. `protocol/gates/src/compressed/wrap/tests.rs` generates this file,\n\
         //! and `plan.cairo` explains its tables.\n\n\
         pub const VERSION: u64 = {VERSION};\n\
         pub const FIXED_ROOT: felt252 = 0x{};\n",
        hex::encode(WRAP_KEY.fixed_root())
    );
    for (name, value) in [
        ("BUS_GRINDING_BITS", BUS_GRINDING_BITS),
        ("ROW_LOG", params.h),
        ("BLOWUP_LOG", params.blowup_log),
        ("QUERIES", params.queries as u32),
        ("FOLD_GRINDING_BITS", params.g_fold),
        ("QUERY_GRINDING_BITS", params.g_query),
        ("TREE_LOG", circuit.tree_log() as u32),
        ("MAX_LOG", circuit.max_log() as u32),
        ("WITNESS_ROWS", value_rows(&stacks[0], row_log) as u32),
        ("FIXED_ROWS", value_rows(&stacks[1], row_log) as u32),
        (
            "PUBLIC_READERS",
            number(circuit, circuit.tables[0].multiplicity),
        ),
    ] {
        writeln!(out, "pub const {name}: u32 = {value};").unwrap();
    }
    let count =
        |stack: &Circuit, log| stack.columns.iter().filter(|it| it.log_size == log).count() as u32;
    let counts: Vec<_> = (0..point_len)
        .map(|log| stacks.iter().map(|stack| count(stack, log)).collect())
        .collect();
    for (name, comment, rows) in [
        (
            "SHAPE",
            "The number of rows of each gate.",
            vec![WRAP_KEY.shape().rows().to_vec()],
        ),
        (
            "COLUMN_COUNTS",
            "For each coordinate j of r: the numbers of witness and fixed columns with 2^j rows.",
            counts,
        ),
        (
            "LOOKUPS",
            "The blocks of leaves on the bus, in order, without the public wires.",
            lookups(circuit),
        ),
        (
            "CONSTRAINTS",
            "The constraints, in order.",
            constraints(circuit),
        ),
    ] {
        put_array(name, comment, &rows, &mut out);
    }
    out
}

#[test]
fn the_contract_has_the_wraps_circuit() {
    if std::env::var_os("WRITE_CONTRACT").is_some() {
        std::fs::write(FILE, source()).unwrap();
    }
    assert!(
        std::fs::read_to_string(FILE).unwrap() == source(),
        "{FILE} differs"
    );
}

#[test]
fn the_gumbel_table_has_the_ranges_that_the_proof_of_its_gate_assumes() {
    for [start, rise] in (0..=2 * GUMBEL_INTERVALS).map(gumbel_interval) {
        assert!((0..=1 << 25).contains(&start) && rise.abs() <= 1 << 14);
    }
    if let Some(path) = std::env::var_os("EXPORT_SAMPLING_GATES") {
        let shape = Shape::holding([0, 0, 0, 0, 0, 0, 1, 1]).unwrap();
        let gates = GateCircuit::new(shape, &[0; 32]);
        let mut out = String::new();
        for (name, rows) in [
            ("LOOKUPS", lookups(gates.whole())),
            ("CONSTRAINTS", constraints(gates.whole())),
        ] {
            put_array(name, "Those of the gates for sampling.", &rows, &mut out);
        }
        std::fs::write(path, out).unwrap();
    }
}
