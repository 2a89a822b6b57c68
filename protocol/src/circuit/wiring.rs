//! Checks, as the last step of building a circuit, that every reference resolves and has the size
//! it is read with (`docs/specification/circuits.md`, "Wiring").
//!
//! The prover and the verifier interpret a circuit in the same way. Both would substitute the same
//! default for a dangling reference, or truncate a tuple that is longer than its table. No proof
//! would fail, but an equation would prove something other than intended.

use super::builder::BuildError;
use super::expr::Source;
use super::segment::{
    Circuit, Coord, Eval, Factor, Lookup, Product, PublicColumn, Relation, Selection, Value,
    log2_ceil,
};
use super::table::{MAX_TUPLE, Table, TableColumn};
use smallvec::SmallVec;
use std::collections::BTreeSet;

/// The result of a check. The error describes the invalid reference.
type WiringResult = Result<(), &'static str>;

/// Checks every reference.
///
/// # Errors
/// Returns [`BuildError::Arity`] or [`BuildError::Dangling`] for the first check that fails.
pub(super) fn check(circuit: &Circuit) -> Result<(), BuildError> {
    check_with(circuit, &[])
}

/// Like [`check`], for a circuit in which another step than a relation proves these claims.
pub(super) fn check_with(circuit: &Circuit, untied_claims: &[usize]) -> Result<(), BuildError> {
    check_arities(circuit)?;
    let dangling = |location: &str, reason| BuildError::Dangling {
        segment: circuit.name.clone(),
        place: location.to_owned(),
        what: reason,
    };
    for t in &circuit.tables {
        check_table(circuit, t).map_err(|reason| dangling(&t.name, reason))?;
    }
    let kappa_len = circuit.product_vars();
    for r in &circuit.relations {
        check_relation(circuit, r, kappa_len).map_err(|reason| dangling(&r.name, reason))?;
    }
    for p in &circuit.products {
        check_product(circuit, p).map_err(|reason| dangling(&p.name, reason))?;
    }
    for s in &circuit.sums {
        s.products
            .iter()
            .try_for_each(|&product| check_sum(circuit, product, s.log_size))
            .map_err(|reason| dangling(&s.name, reason))?;
    }
    check_sizes(circuit, untied_claims).map_err(|reason| dangling("sizes", reason))?;
    check_public_data(circuit).map_err(|reason| dangling("public data", reason))
}

/// Checks that every tuple has its table's length, and that this is within the limit that the
/// soundness budget assumes.
fn check_arities(circuit: &Circuit) -> Result<(), BuildError> {
    let arity = |table: &Table, found: usize| {
        let columns = table.columns.len();
        let fits = found == columns && (1..=MAX_TUPLE).contains(&columns);
        let error = || BuildError::Arity {
            segment: circuit.name.clone(),
            table: table.name.clone(),
            columns,
            found,
        };
        if fits { Ok(()) } else { Err(error()) }
    };
    for l in &circuit.lookups {
        let missing = || BuildError::Dangling {
            segment: circuit.name.clone(),
            place: "a lookup".into(),
            what: "a table that does not exist",
        };
        arity(
            circuit.tables.get(l.table).ok_or_else(missing)?,
            l.inputs.len(),
        )?;
    }
    circuit
        .tables
        .iter()
        .try_for_each(|t| arity(t, t.columns.len()))
}

fn require(condition: bool, reason: &'static str) -> WiringResult {
    if condition { Ok(()) } else { Err(reason) }
}

/// Returns `2^log`, or `None` on overflow.
fn checked_pow2(log: usize) -> Option<usize> {
    1usize.checked_shl(u32::try_from(log).ok()?)
}

fn check_table(circuit: &Circuit, table: &Table) -> WiringResult {
    let multiplicity = circuit
        .columns
        .get(table.multiplicity as usize)
        .is_some_and(|m| m.log_size == table.log_size);
    require(
        multiplicity,
        "a multiplicity column whose size differs from the table's",
    )?;
    require(
        table
            .columns
            .iter()
            .all(|column| has_rows(column, table.log_size)),
        "a table column whose size differs from the table's",
    )
}

/// Returns whether a column fits a table of `2^log_size` rows. Missing entries of a function count
/// as zero.
fn has_rows(column: &TableColumn, log_size: usize) -> bool {
    match column {
        TableColumn::Identity { .. } => true,
        TableColumn::R1Value { e } | TableColumn::R1Saturated { e } | TableColumn::R1Clip { e } => {
            *e <= 14 && log_size == 15
        }
        TableColumn::Fields { fields, .. } => fields
            .iter()
            .all(|f| usize::from(f.from) + usize::from(f.len) <= log_size),
        TableColumn::LowBits | TableColumn::TopBit => log_size >= 1,
        TableColumn::HalfFunction(f) => {
            log_size >= 1 && checked_pow2(log_size - 1).is_some_and(|rows| f.len() <= rows)
        }
        TableColumn::Function(f) => checked_pow2(log_size).is_some_and(|rows| f.len() <= rows),
        TableColumn::Later(column) => log_size >= 1 && has_rows(column, log_size),
    }
}

fn check_relation(circuit: &Circuit, relation: &Relation, kappa_len: usize) -> WiringResult {
    relation
        .terms
        .iter()
        .try_for_each(|(_, e)| check_eval(circuit, e, kappa_len))?;
    if let Some((_, blocks, hi)) = &relation.constant {
        require(
            checked_pow2(hi.len()).is_some_and(|max_blocks| *blocks <= max_blocks),
            "more blocks than its coordinates can index",
        )?;
        check_coordinates(hi, kappa_len)?;
    }
    relation
        .values
        .iter()
        .try_for_each(|(_, value)| match value {
            Value::Accumulator(i) => require(
                *i < circuit.products.len(),
                "an accumulator that does not exist",
            ),
            Value::Claim(i) => require(
                *i < circuit.claims.len(),
                "an input claim that does not exist",
            ),
            // `Circuit::boundaries` counts these, and the verifier compares the counts with the
            // statement's.
            Value::BoundaryIn(_) | Value::BoundaryOut(_) => Ok(()),
        })
}

fn check_eval(circuit: &Circuit, evaluation: &Eval, kappa_len: usize) -> WiringResult {
    let fits = |&b: &u32| {
        circuit
            .columns
            .get(b as usize)
            .is_some_and(|col| col.log_size == evaluation.lo.len())
    };
    require(
        evaluation.blocks.iter().all(fits),
        "a column that is missing or does not match the length of its point",
    )?;
    require(
        checked_pow2(evaluation.hi.len())
            .is_some_and(|max_blocks| evaluation.blocks.len() <= max_blocks),
        "more blocks than its coordinates can index",
    )?;
    check_coordinates(&evaluation.lo, kappa_len)?;
    check_coordinates(&evaluation.hi, kappa_len)
}

/// Checks that all coordinates exist. Only `kappa`, the product sumcheck's point, is limited here,
/// by the number of summed variables: LogUp's point `rho` is extended to cover every reference, and
/// boundary coordinates are checked against the statement.
fn check_coordinates(coords: &[Coord], kappa_len: usize) -> WiringResult {
    let fits = |coord: &Coord| match coord {
        Coord::Kappa(k) => *k < kappa_len,
        Coord::Rho(_) | Coord::BoundaryIn(_) | Coord::BoundaryOut(_) | Coord::Half => true,
    };
    require(
        coords.iter().all(fits),
        "a coordinate of kappa that is never drawn",
    )
}

fn check_product(circuit: &Circuit, product: &Product) -> WiringResult {
    product.factors.iter().try_for_each(|f| match f {
        Factor::Claim(i) => {
            let e = circuit
                .claims
                .get(*i)
                .ok_or("an input claim that does not exist")?;
            check_eval(circuit, e, product.vars)
        }
        Factor::Weight(m) => {
            let m = circuit
                .matrices
                .get(*m)
                .ok_or("a matrix that does not exist")?;
            require(
                log2_ceil(m.inputs) <= product.vars,
                "a matrix with more inputs than the product sums over",
            )
        }
        Factor::Eq { offset, coords } => {
            require(
                offset.saturating_add(coords.len()) <= product.vars,
                "variables that are not summed",
            )?;
            check_coordinates(coords, 0)
        }
        Factor::OneHot(i) => check_selection(
            circuit,
            circuit
                .selections
                .get(*i)
                .ok_or("a selection that does not exist")?,
            product.vars,
        ),
        Factor::RealTokens => require(
            circuit.token_log <= product.vars,
            "more tokens than the product sums over",
        ),
        Factor::Radix(_) => require(product.vars > 0, "variables that are not summed"),
    })
}

/// Checks that a product can be read as a virtual column. Its value at `rho` is the multilinear
/// extension of its rows only if no coordinate of `rho` occurs in two factors, and every coordinate
/// is a row variable.
fn check_sum(circuit: &Circuit, product: usize, log_size: usize) -> WiringResult {
    let product = circuit
        .products
        .get(product)
        .ok_or("a product that does not exist")?;
    let mut used: SmallVec<bool, 32> = SmallVec::from_elem(false, log_size);
    let mut mark = |coord: Coord| match coord {
        Coord::Kappa(_) => Ok(()),
        Coord::Rho(k) => {
            let seen = used
                .get_mut(k)
                .ok_or("a coordinate beyond its row variables")?;
            require(
                !std::mem::replace(seen, true),
                "a coordinate in two of its factors",
            )
        }
        _ => Err("a coordinate that is not a row variable"),
    };
    let token_log = circuit.token_log;
    for factor in &product.factors {
        match factor {
            Factor::Claim(i) => circuit.claims.get(*i).map_or(Ok(()), |e| {
                e.lo.iter().chain(&e.hi).try_for_each(|&coord| mark(coord))
            }),
            Factor::Weight(m) => {
                let outputs = circuit.matrices.get(*m).map_or(0, |m| log2_ceil(m.outputs));
                (token_log..token_log + outputs).try_for_each(|k| mark(Coord::Rho(k)))
            }
            Factor::Eq { coords, .. } => coords.iter().try_for_each(|&coord| mark(coord)),
            Factor::OneHot(_) => (0..token_log).try_for_each(|k| mark(Coord::Rho(k))),
            Factor::RealTokens | Factor::Radix(_) => Ok(()),
        }?;
    }
    Ok(())
}

fn check_selection(circuit: &Circuit, selection: &Selection, vars: usize) -> WiringResult {
    require(selection.vars <= vars, "variables that are not summed")?;
    let rows = checked_pow2(circuit.token_log).unwrap_or(0);
    let entries = checked_pow2(selection.vars).unwrap_or(0);
    let fits = |&(t, k): &(u32, u32)| (t as usize) < rows && (k as usize) < entries;
    require(
        selection.entries.iter().all(fits),
        "an entry outside its selection",
    )
}

/// Checks the sizes and references that concern the circuit as a whole.
fn check_sizes(circuit: &Circuit, untied_claims: &[usize]) -> WiringResult {
    let widest = circuit.max_log();
    let rows = circuit
        .constraints
        .iter()
        .map(|e| e.log_size)
        .chain(circuit.lookups.iter().map(|l| l.log_size));
    require(
        rows.into_iter().all(|n| n <= widest),
        "a constraint or lookup with more rows than any column",
    )?;
    require(
        circuit.selections.is_empty() || circuit.token_log <= circuit.rho_len(),
        "token variables that are not drawn",
    )?;
    let values = circuit.relations.iter().flat_map(|r| &r.values);
    let tied: BTreeSet<usize> = values
        .filter_map(|(_, value)| match value {
            Value::Claim(i) => Some(*i),
            _ => None,
        })
        .chain(untied_claims.iter().copied())
        .collect();
    require(
        (0..circuit.claims.len()).all(|i| tied.contains(&i)),
        "an input claim that no relation ties to columns",
    )?;
    let is_whole_tiles = |n: usize, log: usize| {
        n > 0 && checked_pow2(log).is_some_and(|side| n.is_multiple_of(side))
    };
    let tiled = circuit.matrices.iter().all(|m| {
        is_whole_tiles(m.inputs, circuit.tile_k_log)
            && is_whole_tiles(m.outputs, circuit.tile_n_log)
    });
    require(tiled, "a matrix whose sides are not whole tiles")?;
    require(
        circuit.pooled.is_none_or(|i| i < circuit.products.len()),
        "an accumulator that does not exist",
    )
}

/// Checks that public data has an entry for every index at which it is read.
fn check_public_data(circuit: &Circuit) -> WiringResult {
    let rows = checked_pow2(circuit.token_log);
    let is_public = |s: &Source| s.is_public() && !matches!(s, Source::Param(_));
    require(
        circuit
            .lookups
            .iter()
            .all(|l| l.masked.is_none_or(|s| is_public(&s))),
        "a numerator that is not public",
    )?;
    let uses_mask = circuit
        .lookups
        .iter()
        .any(|l| l.masked == Some(Source::Mask))
        || reads_mask(circuit);
    if uses_mask {
        let keys = |&(first, end): &(u32, u32)| {
            first <= end && rows.is_some_and(|rows| end as usize <= rows)
        };
        require(
            Some(circuit.visible.len()) == rows && circuit.visible.iter().all(keys),
            "a mask that does not match the token rows",
        )?;
        let score_vars = 2 * circuit.token_log + circuit.block_heads_log;
        let fits = |l: &Lookup| l.masked != Some(Source::Mask) || l.log_size == score_vars;
        require(
            circuit.lookups.iter().all(fits),
            "a mask on rows that are not attention scores",
        )?;
    }
    circuit.public.iter().try_for_each(|column| {
        let fits = match column {
            PublicColumn::Table {
                values,
                log_channels,
                ..
            } => checked_pow2(circuit.token_log + log_channels) == Some(values.len()),
            PublicColumn::Below { thresholds, .. } => Some(thresholds.len()) == rows,
            PublicColumn::Noise(noise) => {
                Some(noise.rows.len()) == rows
                    && checked_pow2(noise.log_channels)
                        .is_some_and(|size| noise.count as usize <= size)
            }
            PublicColumn::Keys { visible, .. } => {
                let keys =
                    |&(first, end): &(u32, u32)| first <= end && end as usize <= visible.len();
                let has_all_queries = rows.is_some_and(|rows| rows <= visible.len());
                has_all_queries && visible.len().is_power_of_two() && visible.iter().all(keys)
            }
        };
        require(fits, "a public column that does not match the token rows")
    })
}

fn reads_mask(circuit: &Circuit) -> bool {
    let inputs = circuit.lookups.iter().flat_map(|l| &l.inputs);
    inputs
        .chain(circuit.constraints.iter().map(|e| &e.expr))
        .flat_map(|e| e.terms().flat_map(|term| term.factors))
        .any(|source| matches!(source, Source::Mask))
}

#[cfg(test)]
mod tests {
    use super::super::builder::Builder;
    use super::super::expr::Expr;
    use super::super::shape::{join, kappa, rho};
    use super::super::table::RowIndex;
    use super::*;
    use std::sync::Arc;

    /// Returns a valid circuit of three tokens and four channels, with a matrix product, a
    /// selection, a boundary, a mask and two kinds of public column.
    fn valid_builder() -> Builder {
        let mut b = Builder::new("s", 3, 2);
        b.circuit().tile_k_log = 1;
        b.circuit().tile_n_log = 1;
        b.circuit().visible = vec![(0, 3), (0, 3), (0, 3), (3, 4)];
        let x = b.bound_column("x", 4, (0, 3));
        let y = b.bound_column("y", 4, (0, 255));
        let range = b.range_table(2);
        b.lookup(range, vec![Expr::col(x)], 4, true);
        let at = |col: u32, lo: Vec<Coord>| Eval {
            blocks: vec![col],
            lo,
            hi: Vec::new(),
        };
        let claim = b.claim("x", at(x, join(&[rho(0, 2), kappa(0, 2)])));
        let m = b.matrix(4, 4);
        let acc = b.product("p", 2, vec![claim, Factor::Weight(m)]);
        let selection = b.selection(2, vec![(0, 3), (1, 1), (2, 0)]);
        let eq = Factor::Eq {
            offset: 1,
            coords: rho(3, 1),
        };
        b.product("one", 2, vec![selection, eq, Factor::RealTokens]);
        let relation = |name: &str, terms, values| Relation {
            name: name.into(),
            terms,
            constant: Some((0, 1, Vec::new())),
            values,
        };
        b.relate(
            relation(
                "acc",
                vec![(1, at(y, rho(0, 4)))],
                vec![(1, Value::Accumulator(acc))],
            ),
            255,
        );
        let boundary = at(y, (0..4).map(Coord::BoundaryOut).collect());
        b.circuit().relations.push(relation(
            "out",
            vec![(1, boundary)],
            vec![(1, Value::BoundaryOut(0))],
        ));
        b.public(PublicColumn::Table {
            values: Arc::new(vec![5; 16]),
            skip: 0,
            log_channels: 2,
        });
        b.public(PublicColumn::Below {
            thresholds: Arc::new(vec![1; 4]),
            log_channels: 2,
        });
        b.circuit().pooled = Some(acc);
        b
    }

    #[test]
    fn valid_wiring_is_accepted() {
        let c = valid_builder().finish().expect("the circuit is valid");
        assert_eq!(c.boundaries(), [(0, 0), (4, 1)]);
    }

    #[test]
    fn a_prover_cannot_choose_a_numerator_to_skip_lookups() {
        let mut builder = valid_builder();
        builder.circuit().lookups[0].masked = Some(Source::Col(0));
        let error = builder.finish().expect_err("the numerator is committed");
        assert!(error.to_string().contains("not public"), "{error}");
    }

    #[test]
    fn dangling_references_are_rejected() {
        type Change = fn(&mut Circuit);
        let changes: [(&str, Change); 27] = [
            ("a coordinate of kappa beyond the products", |c| {
                c.relations[0].terms[0].1.lo[3] = Coord::Kappa(2)
            }),
            ("a coordinate of kappa beyond the claim's product", |c| {
                c.products[1].vars = 3;
                c.claims[0].lo[3] = Coord::Kappa(2);
            }),
            ("a column too short for its point", |c| {
                c.relations[1].terms[0].1.lo.truncate(3)
            }),
            ("a missing column", |c| {
                c.relations[1].terms[0].1.blocks[0] = 99
            }),
            ("a block without a coordinate", |c| {
                c.relations[1].terms[0].1.blocks.push(1)
            }),
            ("a constant over too many blocks", |c| {
                c.relations[1].constant = Some((1, 2, Vec::new()))
            }),
            ("a missing accumulator", |c| {
                c.relations[1].values[0].1 = Value::Accumulator(2)
            }),
            ("a missing claim", |c| {
                c.relations[1].values[0].1 = Value::Claim(1)
            }),
            ("a claim without a relation", |c| {
                c.relations[0].values.clear()
            }),
            ("a factor's claim", |c| {
                c.products[0].factors[0] = Factor::Claim(1)
            }),
            ("a factor's matrix", |c| {
                c.products[0].factors[1] = Factor::Weight(1)
            }),
            ("a matrix with too many inputs", |c| {
                c.matrices[0].inputs = 8
            }),
            ("a matrix with partial tiles", |c| c.matrices[0].outputs = 3),
            ("eq beyond the sum", |c| {
                c.products[1].factors[1] = Factor::Eq {
                    offset: 2,
                    coords: rho(3, 1),
                }
            }),
            ("eq of summed variables", |c| {
                c.products[1].factors[1] = Factor::Eq {
                    offset: 1,
                    coords: kappa(0, 1),
                }
            }),
            ("a missing selection", |c| {
                c.products[1].factors[0] = Factor::OneHot(1)
            }),
            ("a selected row", |c| c.selections[0].entries[0].0 = 4),
            ("a selected entry", |c| c.selections[0].entries[0].1 = 4),
            ("tokens beyond the sum", |c| c.products[1].vars = 1),
            ("rows of the mask", |c| c.visible.truncate(3)),
            ("a visible key", |c| c.visible[0].1 = 5),
            ("heads of the mask", |c| c.block_heads_log = 1),
            ("values of a public column", |c| {
                c.public[0] = PublicColumn::Table {
                    values: Arc::default(),
                    skip: 0,
                    log_channels: 2,
                }
            }),
            ("thresholds", |c| {
                c.public[1] = PublicColumn::Below {
                    thresholds: Arc::new(vec![1; 3]),
                    log_channels: 2,
                }
            }),
            ("multiplicities", |c| c.tables[0].multiplicity = 0),
            ("a function with too many rows", |c| {
                c.tables[0].columns[0] = TableColumn::Function(Arc::new(vec![0; 5]))
            }),
            ("the pooled product", |c| c.pooled = Some(2)),
        ];
        for (name, change) in changes {
            let mut c = valid_builder().finish().expect("the circuit is valid");
            change(&mut c);
            assert!(
                matches!(check(&c), Err(BuildError::Dangling { .. })),
                "{name}: {:?}",
                check(&c)
            );
        }
    }

    #[test]
    fn builder_checks_direct_edits_of_its_circuit() {
        let mut b = valid_builder();
        b.circuit().visible.pop();
        assert!(
            matches!(b.finish(), Err(BuildError::Dangling { what: reason, .. }) if reason.contains("mask"))
        );
    }

    #[test]
    fn tuples_with_the_wrong_arity_are_rejected() {
        for n in [0, 2] {
            let mut b = valid_builder();
            let range = b.range_table(2);
            b.lookup(range, vec![Expr::constant(0); n], 2, false);
            assert!(
                matches!(b.finish(), Err(BuildError::Arity { columns: 1, found, .. }) if found == n)
            );
        }
        let mut c = valid_builder().finish().expect("the circuit is valid");
        c.lookups.push(Lookup {
            table: 9,
            inputs: vec![Expr::constant(0)],
            log_size: 2,
            masked: None,
        });
        assert!(matches!(check(&c), Err(BuildError::Dangling { .. })));
    }

    #[test]
    fn tuples_longer_than_the_maximum_are_rejected() {
        let build = |n: usize| {
            let mut b = valid_builder();
            let columns = || vec![TableColumn::Identity { offset: 0 }; n];
            let wide = b.table("wide", 1000, 2, RowIndex::First { offset: 0 }, columns);
            b.lookup(wide, vec![Expr::constant(0); n], 2, false);
            b.finish().map(|c| c.tuple_len())
        };
        assert_eq!(build(MAX_TUPLE), Ok(MAX_TUPLE));
        assert!(matches!(
            build(MAX_TUPLE + 1),
            Err(BuildError::Arity { .. })
        ));
        assert!(matches!(build(0), Err(BuildError::Arity { .. })));
    }
}
