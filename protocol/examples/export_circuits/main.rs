//! Prints the circuits of small int16 decoders as JSON lines, for the SMT check in `tests/smt`,
//! which tests that each circuit has only one witness per input.
//!
//! Each line is a lookup table, a circuit, a slice of a hybrid, or a variant, a link or an indexed
//! layer together with its original. Circuits refer to tables by their order in the output.

mod features;
mod hybrids;
mod indexed;
mod links;
mod models;
mod tables;
mod unroll;
mod variants;

use hybrids::{HybridCase, Purpose};
use indexed::IndexedCase;
use links::LinkCase;
use models::{Case, CircuitVariant};
use obelysk_protocol::circuit::Circuit;
use obelysk_protocol::circuit::segment::Sum;
use obelysk_protocol::circuit::short_block::DroppedVariables;
use std::collections::BTreeMap;
use std::error::Error;
use std::io::{BufWriter, Write};
use tables::TableContents;
use unroll::{Detail, Equations, TokenRows, Variable};
use variants::{Change, Variant};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

fn main() -> Result<()> {
    let mut printer = Printer {
        out: BufWriter::new(std::io::stdout().lock()),
        table_ids: BTreeMap::new(),
    };
    for kind in [CircuitVariant::OneWitness, CircuitVariant::Control] {
        let mut export = |case| printer.print_case(kind, &case);
        models::for_each_case(kind, &mut export)?;
        if kind == CircuitVariant::OneWitness {
            features::for_each_case(&mut export)?;
        }
    }
    variants::for_each_variant(&mut |variant| printer.print_variant(variant))?;
    links::for_each_link(&mut |link| printer.print_link(link))?;
    indexed::for_each_layer(&mut |layer| printer.print_indexed(layer))?;
    hybrids::for_each_slice(&mut |slice| printer.print_hybrid(slice))?;
    Ok(printer.out.flush()?)
}

struct Printer<W> {
    out: W,
    /// The tables that are already printed.
    table_ids: BTreeMap<TableContents, usize>,
}

impl<W: Write> Printer<W> {
    fn print_case(&mut self, kind: CircuitVariant, case: &Case) -> Result<()> {
        let circuit = self.circuit_json(kind, case, Detail::FirstRows)?;
        Ok(writeln!(self.out, r#"{{"circuit":{circuit}}}"#)?)
    }

    fn print_variant(&mut self, variant: Variant) -> Result<()> {
        let mut json = |circuit: Circuit, dropped: &[DroppedVariables]| {
            let case = Case {
                model: variant.model.clone(),
                stated_token: None,
                circuit,
            };
            let rows = variant.rows;
            let detail = Detail::Exact { rows, dropped };
            self.circuit_json(CircuitVariant::OneWitness, &case, detail)
        };
        let none = vec![DroppedVariables::default(); variant.original.columns.len()];
        let original = json(variant.original, &none)?;
        let changed = json(variant.changed, &variant.dropped)?;
        let change = match variant.change {
            Change::Lean { max_keys } => format!(r#""change":"lean","max_keys":{max_keys}"#),
            Change::Short => r#""change":"short""#.to_owned(),
            Change::TooShort => r#""change":"too short""#.to_owned(),
        };
        let dropped: Vec<_> = variant.dropped.iter().map(|set| set.mask()).collect();
        Ok(writeln!(
            self.out,
            r#"{{"variant":{{{change},"dropped":{dropped:?},"original":{original},"changed":{changed}}}}}"#
        )?)
    }

    fn print_link(&mut self, link: LinkCase) -> Result<()> {
        let mut json = |circuit: Circuit| -> Result<String> {
            let block_log = circuit.token_log;
            let detail = Detail::Exact {
                rows: TokenRows {
                    block_log,
                    count: 1 << block_log,
                },
                dropped: &vec![DroppedVariables::default(); circuit.columns.len()],
            };
            let case = Case {
                model: link.model.clone(),
                stated_token: None,
                circuit,
            };
            let circuit = self.circuit_json(CircuitVariant::OneWitness, &case, detail)?;
            Ok(format!(
                r#"{{"block_log":{block_log},"circuit":{circuit}}}"#
            ))
        };
        let original = link.original.map(&mut json).transpose()?;
        let fields = [
            format!(r#""own":{}"#, json(link.own)?),
            format!(r#""original":{}"#, original.as_deref().unwrap_or("null")),
            format!(r#""inherited":{},"end":{}"#, link.rows.start, link.rows.end),
            format!(r#""window":{}"#, link.window),
            format!(r#""heads_log":{}"#, link.heads_log),
            format!(r#""block_logs":{:?}"#, link.block_logs),
            format!(r#""control":{}"#, link.is_control),
        ];
        Ok(writeln!(
            self.out,
            r#"{{"link":{{{}}}}}"#,
            fields.join(",")
        )?)
    }

    fn print_indexed(&mut self, layer: IndexedCase) -> Result<()> {
        let mut json = |circuit: Circuit| {
            let case = Case {
                model: layer.model.clone(),
                stated_token: None,
                circuit,
            };
            self.circuit_json(CircuitVariant::OneWitness, &case, Detail::FirstRows)
        };
        let blocks = layer.scores.trees.iter().flat_map(|tree| &tree.blocks);
        let columns: Vec<_> = blocks.map(|block| block.column).collect();
        let fields = [
            format!(r#""original":{}"#, json(layer.original)?),
            format!(r#""changed":{}"#, json(layer.changed)?),
            format!(r#""columns":{columns:?}"#),
            format!(r#""max_index_log":{}"#, layer.scores.max_index_log),
            format!(r#""entries":{:?}"#, layer.scores.mass.exponentials()),
        ];
        Ok(writeln!(
            self.out,
            r#"{{"indexed":{{{}}}}}"#,
            fields.join(",")
        )?)
    }

    fn print_hybrid(&mut self, slice: HybridCase) -> Result<()> {
        let block_log = slice.circuit.token_log;
        let dropped = vec![DroppedVariables::default(); slice.circuit.columns.len()];
        let detail = match slice.purpose {
            Purpose::Gadgets | Purpose::Control => Detail::FirstRows,
            Purpose::Sums => Detail::Exact {
                rows: TokenRows {
                    block_log,
                    count: 1 << block_log,
                },
                dropped: &dropped,
            },
        };
        let case = Case {
            model: slice.model,
            stated_token: None,
            circuit: slice.circuit,
        };
        let circuit = self.circuit_json(CircuitVariant::OneWitness, &case, detail)?;
        Ok(writeln!(
            self.out,
            r#"{{"hybrid":{{"purpose":"{:?}","has_parent":{},"circuit":{circuit}}}}}"#,
            slice.purpose, slice.has_parent
        )?)
    }

    /// Prints the tables that are new, and returns the id of each of the circuit's tables.
    fn print_tables(&mut self, circuit: &Circuit) -> Result<Vec<usize>> {
        let mut ids = Vec::new();
        for table in &circuit.tables {
            let table = TableContents::from_table(table)?;
            if !self.table_ids.contains_key(&table) {
                writeln!(self.out, r#"{{"table":{}}}"#, table.to_json())?;
            }
            let next_id = self.table_ids.len();
            ids.push(*self.table_ids.entry(table).or_insert(next_id));
        }
        Ok(ids)
    }

    /// Formats one circuit. The `Debug` form of integers, ASCII strings and vectors of them is valid
    /// JSON.
    fn circuit_json(
        &mut self,
        kind: CircuitVariant,
        case: &Case,
        detail: Detail<'_>,
    ) -> Result<String> {
        let circuit = &case.circuit;
        let table_ids = self.print_tables(circuit)?;
        let equations = Equations::from_circuit(circuit, detail)?;
        let sum = |(sum, read_columns): (&Sum, &Vec<u32>)| {
            format!(r#"{{"name":{:?},"reads":{read_columns:?}}}"#, sum.name)
        };
        let lookup = |lookup: &unroll::Lookup| {
            let table = table_ids[lookup.table];
            format!(r#"{{"table":{table},"tuple":{:?}}}"#, lookup.tuple)
        };
        let stated_token = case.stated_token.map(|token| token.to_string());
        let columns: Vec<_> = circuit.columns.iter().map(|column| &column.name).collect();
        let multiplicities: Vec<_> = circuit.tables.iter().map(|t| t.multiplicity).collect();
        let sums = json_list(circuit.sums.iter().zip(&equations.sum_reads).map(sum));
        let variables = json_list(equations.variables.iter().map(variable_json));
        let lookups = json_list(equations.lookups.iter().map(lookup));
        let fields = [
            format!(r#""model":{:?}"#, case.model),
            format!(r#""segment":{:?}"#, circuit.name),
            format!(r#""control":{}"#, kind == CircuitVariant::Control),
            format!(
                r#""stated_token":{}"#,
                stated_token.as_deref().unwrap_or("null")
            ),
            format!(r#""columns":{columns:?}"#),
            format!(r#""inputs":{:?}"#, equations.inputs),
            format!(r#""multiplicities":{multiplicities:?}"#),
            format!(r#""sums":{sums}"#),
            format!(r#""variables":{variables}"#),
            format!(r#""constraints":{:?}"#, equations.constraints),
            format!(r#""lookups":{lookups}"#),
        ];
        Ok(format!("{{{}}}", fields.join(",")))
    }
}

fn variable_json(variable: &Variable) -> String {
    match *variable {
        Variable::Cell { column, row } => format!(r#"{{"column":{column},"row":{row}}}"#),
        Variable::Sum { sum, row } => format!(r#"{{"sum":{sum},"row":{row}}}"#),
        Variable::Weight {
            matrix,
            input,
            output,
        } => format!(r#"{{"name":"matrix {matrix}, output {output}","row":{input}}}"#),
        Variable::Incoming { value, row } => format!(r#"{{"name":"in {value}","row":{row}}}"#),
        Variable::Outgoing { value, row } => format!(r#"{{"name":"out {value}","row":{row}}}"#),
    }
}

fn json_list(items: impl Iterator<Item = String>) -> String {
    format!("[{}]", items.collect::<Vec<_>>().join(","))
}
