//! Removes the dropped variables from a circuit.
//!
//! Products keep their coordinates of `rho`, so all blocks claim the weights at one point. An
//! equation's rows are numbered without gaps, so it cannot read a product at that point any more. The
//! short block's sums therefore become committed columns, which relations tie to their products.

use super::search::{Found, Point};
use super::{DroppedVariables, Origin, ShortCircuit, ShortTables};
use crate::circuit::expr::{Expr, Source};
use crate::circuit::segment::{
    Circuit, Column, Coord, Eval, Factor, Relation, Selection, Value, log2_ceil,
};
use crate::circuit::shape::rho;
use std::collections::BTreeMap;
use std::mem::take;

type Result<T = ()> = std::result::Result<T, &'static str>;

/// Rewrites a circuit. `tokens` are the dropped variables of the token axis.
pub(super) fn rewrite(
    mut circuit: Circuit,
    found: &Found,
    tokens: DroppedVariables,
    tables: &ShortTables,
) -> Result<ShortCircuit> {
    shorten_products(&mut circuit, found)?;
    for (relation, point) in circuit.relations.iter_mut().zip(&found.relations) {
        for (coefficient, eval) in &mut relation.terms {
            // A sum over keys is their mean times their number.
            let halves = shorten_eval(eval, found, *point)?;
            require(
                *coefficient % (1 << halves) == 0,
                "a relation takes a mean over it",
            )?;
            *coefficient >>= halves;
        }
    }
    let mut rewriter = Rewriter {
        circuit,
        tables,
        origins: Vec::new(),
        sums: Vec::new(),
        copies: BTreeMap::new(),
    };
    rewriter.shorten_witness(found, tokens);
    rewriter.shorten_equations(found)?;
    Ok(ShortCircuit {
        circuit: rewriter.circuit,
        origins: rewriter.origins,
    })
}

fn require(condition: bool, reason: &'static str) -> Result {
    condition.then_some(()).ok_or(reason)
}

/// Removes the dropped coordinates of an evaluation, and returns how many of them were 1/2.
fn shorten_eval(eval: &mut Eval, found: &Found, point: Point<DroppedVariables>) -> Result<usize> {
    let dropped = eval
        .blocks
        .first()
        .map(|&column| found.columns[column as usize]);
    let mut variable = 0;
    let mut halves = 0;
    eval.lo.retain(|&coord| {
        let is_dropped = dropped.map_or_else(|| point.drops(coord), |set| set.contains(variable));
        variable += 1;
        halves += usize::from(is_dropped && coord == Coord::Half);
        !is_dropped
    });
    for coord in eval.lo.iter_mut().chain(&mut eval.hi) {
        require(!point.drops(*coord), "its rows index blocks of channels")?;
        if let Coord::Kappa(k) = coord {
            *k = point.kappa.remaining(*k);
        }
    }
    Ok(halves)
}

impl Point<DroppedVariables> {
    fn drops(self, coord: Coord) -> bool {
        match coord {
            Coord::Rho(k) => self.rho.contains(k),
            Coord::Kappa(k) => self.kappa.contains(k),
            Coord::Half | Coord::BoundaryIn(_) | Coord::BoundaryOut(_) => false,
        }
    }
}

/// Shortens the products, with their claims and selections.
fn shorten_products(circuit: &mut Circuit, found: &Found) -> Result {
    // A claim is renumbered like the relation that ties it to its columns.
    let mut claim_kappas = vec![None; circuit.claims.len()];
    for (relation, point) in circuit.relations.iter().zip(&found.relations) {
        if let [(_, Value::Claim(i))] = relation.values[..] {
            shorten_eval(&mut circuit.claims[i], found, *point)?;
            claim_kappas[i] = Some(point.kappa);
        }
    }
    let token_log = circuit.token_log;
    let mut selections = BTreeMap::new();
    for (product, point) in circuit.products.iter_mut().zip(&found.products) {
        let Point { rho, kappa } = *point;
        product.vars = kappa.remaining(product.vars);
        for factor in &mut product.factors {
            let fits = match factor {
                Factor::Claim(i) => claim_kappas[*i] == Some(kappa),
                Factor::Weight(i) => {
                    let shape = circuit.matrices[*i];
                    let outputs = token_log..token_log + log2_ceil(shape.outputs);
                    kappa.within(0..log2_ceil(shape.inputs)).is_empty()
                        && rho.within(outputs).is_empty()
                }
                Factor::Eq { offset, coords } => {
                    *offset = kappa.remaining(*offset);
                    coords.retain(|&coord| !point.drops(coord));
                    true
                }
                Factor::OneHot(i) => *selections.entry(*i).or_insert((rho, kappa)) == (rho, kappa),
                Factor::RealTokens | Factor::Radix(_) => kappa.is_empty(),
            };
            require(fits, "a factor would lose other variables than its tokens")?;
        }
    }
    selections.into_iter().try_for_each(|(i, (rho, kappa))| {
        shorten_selection(&mut circuit.selections[i], token_log, Point { rho, kappa })
    })
}

fn shorten_selection(
    selection: &mut Selection,
    token_log: usize,
    point: Point<DroppedVariables>,
) -> Result {
    let row_log = point.rho.remaining(token_log);
    let vars = point.kappa.remaining(selection.vars);
    let remains = |&(row, index): &(u32, u32)| row >> row_log == 0 && index >> vars == 0;
    let drops_top =
        point.rho.within(0..row_log).is_empty() && point.kappa.within(0..vars).is_empty();
    require(
        drops_top && selection.entries.iter().all(remains),
        "a selection reads a dropped row",
    )?;
    // Repeating the rows makes the selection independent of the dropped coordinates of `rho`.
    let entries = take(&mut selection.entries);
    for first in (0..1 << token_log).step_by(1 << row_log) {
        selection
            .entries
            .extend(entries.iter().map(|&(row, index)| (first + row, index)));
    }
    selection.vars = vars;
    Ok(())
}

struct Rewriter<'a> {
    circuit: Circuit,
    tables: &'a ShortTables,
    origins: Vec<Origin>,
    /// The replacement for each sum of the whole circuit.
    sums: Vec<Source>,
    /// The shortened copies of public and shared sources.
    copies: BTreeMap<(Source, DroppedVariables), Source>,
}

impl Rewriter<'_> {
    /// Shortens the columns, and adds those for sums and gains before the multiplicities.
    fn shorten_witness(&mut self, found: &Found, tokens: DroppedVariables) {
        for (index, &dropped) in found.columns.iter().enumerate() {
            self.circuit.columns[index].log_size -= dropped.count();
            self.origins.push(Origin { index, dropped });
        }
        let first_multiplicity = found.columns.len() - self.circuit.tables.len();
        let multiplicities = self.circuit.columns.split_off(first_multiplicity);
        let mut later_origins = self.origins.split_off(first_multiplicity);
        for (i, sum) in take(&mut self.circuit.sums).into_iter().enumerate() {
            let origin = Origin {
                index: found.columns.len() + i,
                dropped: found.sums[i],
            };
            let source = if origin.dropped.is_empty() {
                later_origins.push(origin);
                self.circuit.sums.push(sum);
                Source::Sum(self.circuit.sums.len() as u32 - 1)
            } else {
                let (column, relation) = self.add_tied_column(sum.name, sum.log_size, origin);
                relation
                    .values
                    .extend(sum.products.iter().map(|&i| (1, Value::Accumulator(i))));
                column
            };
            self.sums.push(source);
        }
        for &shared in &found.shared {
            let index = shared as usize;
            let Column { name, log_size } = self.circuit.columns[index].clone();
            let origin = Origin {
                index,
                dropped: tokens,
            };
            let (copy, relation) = self.add_tied_column(name + ".short", log_size, origin);
            relation
                .terms
                .push((-1, column_at(shared, rho(0, log_size))));
            self.copies.insert((Source::Col(shared), tokens), copy);
        }
        let added = self.circuit.columns.len() - first_multiplicity;
        for table in &mut self.circuit.tables {
            table.multiplicity += added as u32;
        }
        self.circuit.columns.extend(multiplicities);
        self.origins.extend(later_origins);
    }

    /// Adds a column, and a relation with its value at the remaining coordinates of `rho`.
    fn add_tied_column(
        &mut self,
        name: String,
        whole_log: usize,
        origin: Origin,
    ) -> (Source, &mut Relation) {
        let id = self.circuit.columns.len() as u32;
        let remaining = (0..whole_log).filter(|&k| !origin.dropped.contains(k));
        self.origins.push(origin);
        self.circuit.columns.push(Column {
            name: name.clone(),
            log_size: origin.dropped.remaining(whole_log),
        });
        let index = self.circuit.relations.len();
        self.circuit.relations.push(Relation {
            name,
            terms: vec![(1, column_at(id, remaining.map(Coord::Rho).collect()))],
            constant: None,
            values: Vec::new(),
        });
        (Source::Col(id), &mut self.circuit.relations[index])
    }

    fn shorten_equations(&mut self, found: &Found) -> Result {
        let mut lookups = take(&mut self.circuit.lookups);
        for (lookup, &dropped) in lookups.iter_mut().zip(&found.lookups) {
            lookup.log_size -= dropped.count();
            for input in &mut lookup.inputs {
                self.shorten_expr(input, dropped, &mut lookup.log_size, found)?;
            }
            if let Some(mask) = lookup.masked.as_mut().filter(|_| !dropped.is_empty()) {
                *mask = self.public_copy(*mask, dropped, &mut lookup.log_size)?;
            }
        }
        let mut constraints = take(&mut self.circuit.constraints);
        for (constraint, &dropped) in constraints.iter_mut().zip(&found.constraints) {
            constraint.log_size -= dropped.count();
            self.shorten_expr(
                &mut constraint.expr,
                dropped,
                &mut constraint.log_size,
                found,
            )?;
        }
        self.circuit.lookups = lookups;
        self.circuit.constraints = constraints;
        Ok(())
    }

    fn shorten_expr(
        &mut self,
        expr: &mut Expr,
        dropped: DroppedVariables,
        log_size: &mut usize,
        found: &Found,
    ) -> Result {
        let mut changes = Vec::new();
        for &source in expr.terms().flat_map(|term| term.factors) {
            let new = match source {
                Source::Sum(i) => self.sums[i as usize],
                _ if dropped.is_empty() => continue,
                Source::Col(i) if !found.shared.contains(&i) => continue,
                Source::Col(_) => *self
                    .copies
                    .get(&(source, dropped))
                    .ok_or("a gain is read by key")?,
                _ => self.public_copy(source, dropped, log_size)?,
            };
            changes.push((source, new));
        }
        if !changes.is_empty() {
            let change = |source| changes.iter().find(|(old, _)| *old == source);
            *expr = take(expr).map_sources(|source| change(source).map_or(source, |&(_, new)| new));
        }
        Ok(())
    }

    /// Returns the remaining rows of a public source. Every public column spans the token axis, so
    /// an equation with fewer variables than that axis repeats its rows.
    fn public_copy(
        &mut self,
        source: Source,
        dropped: DroppedVariables,
        log_size: &mut usize,
    ) -> Result<Source> {
        *log_size = self.circuit.token_log.max(*log_size);
        if let Some(&copy) = self.copies.get(&(source, dropped)) {
            return Ok(copy);
        }
        let copy = Source::Public(self.circuit.public.len() as u32);
        let table = self.tables.remaining_rows(&self.circuit, source, dropped);
        let table = table.ok_or("it reads a public column of a head or an int8 model")?;
        self.circuit.public.push(table);
        self.copies.insert((source, dropped), copy);
        Ok(copy)
    }
}

fn column_at(column: u32, point: Vec<Coord>) -> Eval {
    Eval {
        blocks: vec![column],
        lo: point,
        hi: Vec::new(),
    }
}
