//! Lowers a circuit to a [`Program`], the form that the verifier contract interprets, given a
//! description of how its public data depend on the token ids.

use super::program::{
    Entries, Group, Leaf, LeafKind, Product, Program, ProgramSelection, Public, Relation, RowBlock,
    Sizes, TableClaim, TableColumn, Term, Values,
};
use crate::ProgramError;
use obelysk_protocol::circuit::expr::{Expr, Source};
use obelysk_protocol::circuit::functions::{FunctionLayout, function_of};
use obelysk_protocol::circuit::segment::{
    Circuit, LeafKind as CircuitLeafKind, PublicColumn, Selection,
};
use obelysk_protocol::circuit::table::{Field, Table, TableColumn as CircuitTableColumn};
use obelysk_protocol::field::{M31, signed};
use obelysk_protocol::verifier::final_sumcheck::{point_len, value_rows};
use obelysk_protocol::verifier::points::weight_rows;
use std::collections::BTreeSet;

/// A circuit, together with the facts about it that cannot be read from the circuit alone.
pub(crate) struct AnnotatedCircuit<'a> {
    /// For each selection, how its entries depend on the token ids, and the block of rows that it
    /// covers.
    pub selections: Vec<(Entries, RowBlock)>,
    /// For each public column of thresholds, its block of channels and its block of rows; `None`
    /// for other columns. A threshold column marks the logits that precede each row's claimed
    /// token.
    pub blocks: Vec<Option<(usize, RowBlock)>>,
    /// Location of each claimed function in the function oracle.
    pub tables: Vec<TableClaim>,
    /// Layout of all the model's registered functions, the lookup table columns that are given by
    /// their entries.
    pub layout: &'a FunctionLayout,
    /// The circuit.
    pub circuit: &'a Circuit,
}

impl AnnotatedCircuit<'_> {
    /// Fails if programs cannot express a part of the circuit.
    pub fn lower(self) -> Result<Program, ProgramError> {
        let circuit = self.circuit;
        let lower_selection = |(selection, (entries, rows)): (&Selection, _)| ProgramSelection {
            vars: selection.vars,
            entries,
            rows,
        };
        Ok(Program {
            sizes: self.sizes(),
            stack: group_columns(circuit),
            mask: reads_mask(circuit).then(|| circuit.visible.clone()),
            params: circuit
                .params
                .iter()
                .map(|param| Values {
                    log: param.log_size,
                    values: to_field(&param.values),
                    apart: false,
                })
                .collect(),
            publics: self.publics().ok_or_else(|| unsupported("public column"))?,
            matrices: circuit
                .matrices
                .iter()
                .map(|matrix| {
                    (
                        matrix.inputs >> circuit.tile_k_log,
                        matrix.outputs >> circuit.tile_n_log,
                    )
                })
                .collect(),
            products: circuit
                .products
                .iter()
                .map(|product| Product {
                    vars: product.vars,
                    factors: product.factors.clone(),
                })
                .collect(),
            leaves: lower_leaves(circuit).ok_or_else(|| unsupported("lookup table"))?,
            constraints: circuit
                .constraints
                .iter()
                .map(|constraint| {
                    (
                        constraint.log_size,
                        lower_expression(circuit, &constraint.expr),
                    )
                })
                .collect(),
            relations: lower_relations(circuit),
            selections: circuit
                .selections
                .iter()
                .zip(self.selections)
                .map(lower_selection)
                .collect(),
            tables: self.tables,
        })
    }

    fn sizes(&self) -> Sizes {
        let circuit = self.circuit;
        let row_length_log = self.layout.row_log;
        let [boundary_in, boundary_out] = circuit.boundaries();
        Sizes {
            token_log: circuit.token_log,
            tokens: circuit.tokens,
            max_log: circuit.max_log(),
            tree_log: circuit.tree_log(),
            rho_len: circuit.rho_len(),
            product_vars: circuit.product_vars(),
            point_len: point_len(circuit, row_length_log),
            value_rows: value_rows(circuit, row_length_log),
            weight_rows: if circuit.matrices.is_empty() {
                0
            } else {
                weight_rows(circuit, row_length_log)
            },
            table_tiles: if self.tables.is_empty() {
                0
            } else {
                self.layout.tiles
            },
            tile_k_log: circuit.tile_k_log,
            tile_n_log: circuit.tile_n_log,
            table_tile_log: self.layout.tile_log,
            block_heads_log: circuit.block_heads_log,
            boundary_in,
            boundary_out,
            tuple_len: circuit.tuple_len(),
            claims: circuit.claims.len(),
            pooled: circuit.pooled,
        }
    }

    fn publics(&self) -> Option<Vec<Public>> {
        let lower_public = |(column, block): (&PublicColumn, &Option<(usize, RowBlock)>)| {
            Some(match column {
                PublicColumn::Table {
                    values,
                    skip,
                    log_channels,
                } => Public::Table {
                    skip: *skip,
                    log_channels: *log_channels,
                    values: to_field(values),
                    apart: false,
                },
                PublicColumn::Keys { visible, heads_log } => Public::Keys {
                    heads_log: *heads_log,
                    visible: visible.to_vec(),
                },
                PublicColumn::Noise(_) => return None,
                PublicColumn::Below { log_channels, .. } => {
                    let (block, rows) = (*block)?;
                    Public::Below {
                        log_channels: *log_channels,
                        block,
                        rows,
                    }
                }
            })
        };
        self.circuit
            .public
            .iter()
            .zip(&self.blocks)
            .map(lower_public)
            .collect()
    }
}

fn unsupported(what: &str) -> ProgramError {
    ProgramError::Contract(format!(
        "it has a kind of {what} that programs cannot express"
    ))
}

fn to_field(values: &[i32]) -> Vec<M31> {
    values.iter().map(|&v| signed(v.into())).collect()
}

/// Returns whether any lookup numerator or expression reads the attention mask.
fn reads_mask(circuit: &Circuit) -> bool {
    let inputs = circuit.lookups.iter().flat_map(|lookup| &lookup.inputs);
    let mut expressions = inputs.chain(
        circuit
            .constraints
            .iter()
            .map(|constraint| &constraint.expr),
    );
    circuit
        .lookups
        .iter()
        .any(|lookup| lookup.masked == Some(Source::Mask))
        || expressions.any(|e| e.sources().contains(&Source::Mask))
}

/// Groups the committed columns by size, largest first.
fn group_columns(circuit: &Circuit) -> Vec<Group> {
    let logs: BTreeSet<usize> = circuit
        .columns
        .iter()
        .map(|column| column.log_size)
        .collect();
    let columns_of_size = |log: usize| {
        circuit
            .columns
            .iter()
            .zip(0..)
            .filter(move |(column, _)| column.log_size == log)
            .map(|(_, id)| id)
    };
    logs.into_iter()
        .rev()
        .map(|log| Group {
            log,
            columns: columns_of_size(log).collect(),
        })
        .collect()
}

/// Lowers an expression. A [`Source::Sum`] is always alone in its monomial, and becomes one term
/// for the accumulator of each of its products.
fn lower_expression(circuit: &Circuit, expr: &Expr) -> Vec<Term> {
    let mut out = Vec::new();
    for term in expr.terms() {
        let coef = signed(term.coef);
        if let [Source::Sum(i)] = term.factors {
            let products = &circuit.sums[*i as usize].products;
            out.extend(products.iter().map(|&product| Term {
                coef,
                factors: vec![Source::Sum(product as u32)],
            }));
        } else {
            out.push(Term {
                coef,
                factors: term.factors.to_vec(),
            });
        }
    }
    out
}

fn lower_leaves(circuit: &Circuit) -> Option<Vec<Leaf>> {
    let count_functions = |table: &Table| {
        table
            .columns
            .iter()
            .filter(|column| function_of(column, 0).is_some())
            .count()
    };
    // Index of each table's first function claim.
    let starts: Vec<usize> = circuit
        .tables
        .iter()
        .scan(0, |next, table| {
            let first = *next;
            *next += count_functions(table);
            Some(first)
        })
        .collect();
    let lower_leaf = |leaf: obelysk_protocol::circuit::segment::Leaf| match leaf.kind {
        CircuitLeafKind::Lookup(i) => {
            let lookup = circuit.lookups.get(i)?;
            let inputs = lookup
                .inputs
                .iter()
                .map(|e| lower_expression(circuit, e))
                .collect();
            let tag = circuit.tables.get(lookup.table)?.tag;
            Some(Leaf {
                log: leaf.log_size,
                tag,
                kind: LeafKind::Lookup {
                    masked: lookup.masked,
                    inputs,
                },
            })
        }
        CircuitLeafKind::Table(i) => {
            let table = circuit.tables.get(i)?;
            let mut claim = *starts.get(i)?;
            let columns = table
                .columns
                .iter()
                .map(|column| lower_table_column(column, &mut claim))
                .collect::<Option<_>>()?;
            Some(Leaf {
                log: leaf.log_size,
                tag: table.tag,
                kind: LeafKind::Table {
                    multiplicity: table.multiplicity,
                    columns,
                },
            })
        }
    };
    circuit.leaves().into_iter().map(lower_leaf).collect()
}

fn lower_table_column(column: &CircuitTableColumn, next_claim: &mut usize) -> Option<TableColumn> {
    let mut take_claim = || std::mem::replace(next_claim, *next_claim + 1);
    Some(match column {
        CircuitTableColumn::Identity { offset } => TableColumn::Identity(signed(*offset)),
        CircuitTableColumn::R1Value { e } => TableColumn::R1Value(*e),
        CircuitTableColumn::R1Saturated { e } => TableColumn::R1Saturated(*e),
        CircuitTableColumn::R1Clip { e } => TableColumn::R1Clip(*e),
        CircuitTableColumn::Fields { offset, fields } => {
            let field = |f: &Field| (f.from.into(), f.len.into(), signed(f.scale));
            TableColumn::Fields(signed(*offset), fields.iter().map(field).collect())
        }
        // `for_opening` replaces every such column with a registered function.
        CircuitTableColumn::Later(_) => return None,
        CircuitTableColumn::LowBits => TableColumn::LowBits,
        CircuitTableColumn::TopBit => TableColumn::TopBit,
        CircuitTableColumn::HalfFunction(_) => TableColumn::HalfFunction(take_claim()),
        CircuitTableColumn::Function(_) => TableColumn::Function(take_claim()),
    })
}

fn lower_relations(circuit: &Circuit) -> Vec<Relation> {
    let lower_relation = |relation: &obelysk_protocol::circuit::segment::Relation| Relation {
        terms: relation
            .terms
            .iter()
            .map(|(coef, eval)| (signed(*coef), eval.clone()))
            .collect(),
        constant: relation
            .constant
            .as_ref()
            .map(|(v, blocks, hi)| (signed(*v), *blocks, hi.clone())),
        values: relation
            .values
            .iter()
            .map(|(coef, value)| (signed(*coef), *value))
            .collect(),
    };
    circuit.relations.iter().map(lower_relation).collect()
}
