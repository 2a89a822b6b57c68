//! Prints the circuits of small int16 decoders as JSON lines, for the SMT check in `tests/smt`,
//! which tests that each circuit has only one witness per input.
//!
//! Each line is a lookup table or a circuit. Circuits refer to tables by their order in the output.

mod features;
mod models;
mod tables;
mod unroll;

use models::{Case, CircuitVariant};
use std::collections::BTreeMap;
use std::error::Error;
use std::io::{BufWriter, Write};
use unroll::{Equations, Variable};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

fn main() -> Result<()> {
    let mut out = BufWriter::new(std::io::stdout().lock());
    let mut printed_table_ids = BTreeMap::new();
    for kind in [CircuitVariant::OneWitness, CircuitVariant::Control] {
        let mut export = |case: Case| {
            let mut table_ids = Vec::new();
            for table in &case.circuit.tables {
                let table = tables::TableContents::from_table(table)?;
                if !printed_table_ids.contains_key(&table) {
                    writeln!(out, r#"{{"table":{}}}"#, table.to_json())?;
                }
                let next_id = printed_table_ids.len();
                table_ids.push(*printed_table_ids.entry(table).or_insert(next_id));
            }
            Ok(writeln!(
                out,
                r#"{{"circuit":{}}}"#,
                circuit_json(kind, &case, &table_ids)?
            )?)
        };
        models::for_each_case(kind, &mut export)?;
        if kind == CircuitVariant::OneWitness {
            features::for_each_case(&mut export)?;
        }
    }
    Ok(out.flush()?)
}

/// Formats one circuit. The `Debug` form of integers, ASCII strings and vectors of them is valid
/// JSON.
fn circuit_json(kind: CircuitVariant, case: &Case, table_ids: &[usize]) -> Result<String> {
    let equations = Equations::from_circuit(&case.circuit)?;
    // A cell is a row of a committed column. A sum is a value that the circuit proves by sumcheck,
    // such as a matrix product, and is exported as an opaque variable.
    let variable = |variable: &Variable| match *variable {
        Variable::Cell { column, row } => format!(r#"{{"column":{column},"row":{row}}}"#),
        Variable::Sum { sum, row } => format!(r#"{{"sum":{sum},"row":{row}}}"#),
    };
    let sum = |(sum, read_columns): (&obelysk_protocol::circuit::segment::Sum, &Vec<u32>)| {
        format!(r#"{{"name":{:?},"reads":{read_columns:?}}}"#, sum.name)
    };
    let lookup = |lookup: &unroll::Lookup| {
        format!(
            r#"{{"table":{},"tuple":{:?}}}"#,
            table_ids[lookup.table], lookup.tuple
        )
    };
    let fields = [
        format!(r#""model":{:?}"#, case.model),
        format!(r#""segment":{:?}"#, case.circuit.name),
        format!(r#""control":{}"#, kind == CircuitVariant::Control),
        format!(
            r#""stated_token":{}"#,
            case.stated_token
                .map_or("null".to_owned(), |token| token.to_string())
        ),
        format!(
            r#""columns":{:?}"#,
            case.circuit
                .columns
                .iter()
                .map(|column| &column.name)
                .collect::<Vec<_>>()
        ),
        format!(r#""inputs":{:?}"#, equations.inputs),
        format!(
            r#""multiplicities":{:?}"#,
            case.circuit
                .tables
                .iter()
                .map(|table| table.multiplicity)
                .collect::<Vec<_>>()
        ),
        format!(
            r#""sums":{}"#,
            json_list(case.circuit.sums.iter().zip(&equations.sum_reads).map(sum))
        ),
        format!(
            r#""variables":{}"#,
            json_list(equations.variables.iter().map(variable))
        ),
        format!(r#""constraints":{:?}"#, equations.constraints),
        format!(
            r#""lookups":{}"#,
            json_list(equations.lookups.iter().map(lookup))
        ),
    ];
    Ok(format!("{{{}}}", fields.join(",")))
}

fn json_list(items: impl Iterator<Item = String>) -> String {
    format!("[{}]", items.collect::<Vec<_>>().join(","))
}
