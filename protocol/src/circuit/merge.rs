//! Merges the circuits of consecutive layers into one (`docs/specification/layer-groups.md`,
//! "Spans").
//!
//! The layers then share one LogUp tree, one product sumcheck, one final sumcheck and their equal
//! tables. Every column and equation of a layer remains, under a new index.

use super::builder::BuildError;
use super::expr::Source;
use super::segment::{
    Circuit, Column, Coord, Eval, Factor, MatrixShape, Relation, Value, tag_leaves,
};
use super::table::{Table, TableColumn};
use super::wiring;
use crate::field::P;
use std::collections::BTreeMap;

/// The circuit of several layers, and the positions of their witnesses in it.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct MergedCircuit {
    /// The circuit, whose boundaries are the first layer's input and the last layer's output.
    pub circuit: Circuit,
    /// For each layer and each of its [witness indices](Circuit::witness_index), the index in the
    /// merged circuit. Layers share an index only for the multiplicities of a common table, which
    /// add up.
    pub witness_indices: Vec<Vec<usize>>,
}

/// Merges the circuits of consecutive int16 layers, whose weights are in rows of `2^row_log`.
///
/// # Errors
/// [`BuildError`] if the circuits are not such layers, or a table gets p or more lookups.
pub fn merge(layers: Vec<Circuit>, row_log: usize) -> Result<MergedCircuit, BuildError> {
    let mut merger = Merger::new(&layers)?;
    let numberings = layers.into_iter().map(|layer| merger.push(layer, row_log));
    let numberings = numberings.collect::<Result<Vec<_>, _>>()?;
    let circuit = merger.finish()?;
    let witness_indices = |numbering: &Numbering| {
        let columns = numbering.columns.iter().map(|&column| column as usize);
        let sums = numbering
            .sums
            .clone()
            .map(|sum| circuit.columns.len() + sum);
        columns.chain(sums).collect()
    };
    Ok(MergedCircuit {
        witness_indices: numberings.iter().map(witness_indices).collect(),
        circuit,
    })
}

/// The indices of one layer's items in the merged circuit.
struct Numbering {
    columns: Vec<u32>,
    tables: Vec<usize>,
    public: Vec<u32>,
    sums: std::ops::Range<usize>,
    first_param: u32,
    first_product: usize,
    first_claim: usize,
    first_matrix: usize,
    first_selection: usize,
}

impl Numbering {
    fn source(&self, source: Source) -> Source {
        match source {
            Source::Col(i) => Source::Col(self.columns[i as usize]),
            Source::Param(i) => Source::Param(self.first_param + i),
            Source::Public(i) => Source::Public(self.public[i as usize]),
            Source::Sum(i) => Source::Sum(self.sums.start as u32 + i),
            Source::Mask => Source::Mask,
        }
    }

    fn renumber_eval(&self, eval: &mut Eval) {
        for column in &mut eval.blocks {
            *column = self.columns[*column as usize];
        }
    }

    /// Rewrites every reference within a layer.
    fn renumber(&self, layer: &mut Circuit) {
        for lookup in &mut layer.lookups {
            lookup.table = self.tables[lookup.table];
            lookup.masked = lookup.masked.map(|mask| self.source(mask));
        }
        let inputs = layer.lookups.iter_mut().flat_map(|l| &mut l.inputs);
        for expr in inputs.chain(layer.constraints.iter_mut().map(|c| &mut c.expr)) {
            *expr = std::mem::take(expr).map_sources(|source| self.source(source));
        }
        for factor in layer.products.iter_mut().flat_map(|p| &mut p.factors) {
            match factor {
                Factor::Claim(i) => *i += self.first_claim,
                Factor::Weight(i) => *i += self.first_matrix,
                Factor::OneHot(i) => *i += self.first_selection,
                Factor::Eq { .. } | Factor::RealTokens | Factor::Radix(_) => {}
            }
        }
        for product in layer.sums.iter_mut().flat_map(|sum| &mut sum.products) {
            *product += self.first_product;
        }
        for claim in &mut layer.claims {
            self.renumber_eval(claim);
        }
        for relation in &mut layer.relations {
            for (_, eval) in &mut relation.terms {
                self.renumber_eval(eval);
            }
            for (_, value) in &mut relation.values {
                match value {
                    Value::Accumulator(i) => *i += self.first_product,
                    Value::Claim(i) => *i += self.first_claim,
                    Value::BoundaryIn(_) | Value::BoundaryOut(_) => {}
                }
            }
        }
    }
}

/// A merged circuit under construction.
struct Merger {
    circuit: Circuit,
    /// The id of the first multiplicity column. They follow the other columns of all layers.
    first_multiplicity: usize,
    /// The relations that send the last layer's output, by boundary value. `None` before any layer.
    outgoing: Option<BTreeMap<usize, Relation>>,
}

impl Merger {
    fn new(layers: &[Circuit]) -> Result<Self, BuildError> {
        let (Some(first), Some(last)) = (layers.first(), layers.last()) else {
            return Err(unmergeable("", "there is no layer"));
        };
        let shape = |c: &Circuit| [c.token_log, c.tokens, c.tile_k_log, c.tile_n_log];
        let boundaries = first.boundaries();
        // A circuit has only one of each of these, so no layer may rely on its own.
        let is_mergeable = |c: &Circuit| {
            shape(c) == shape(first)
                && c.boundaries() == boundaries
                && c.visible.is_empty()
                && c.pooled.is_none()
                && c.functions.is_none()
                && c.text.is_none()
        };
        if let Some(layer) = layers.iter().find(|layer| !is_mergeable(layer)) {
            return Err(unmergeable(
                &layer.name,
                "it is not an int16 layer of the same text",
            ));
        }
        let total = |len: fn(&Circuit) -> usize| layers.iter().map(len).sum::<usize>();
        Ok(Self {
            circuit: Circuit {
                name: format!("{} to {}", first.name, last.name),
                token_log: first.token_log,
                tokens: first.tokens,
                tile_k_log: first.tile_k_log,
                tile_n_log: first.tile_n_log,
                columns: Vec::with_capacity(total(|c| c.columns.len())),
                lookups: Vec::with_capacity(total(|c| c.lookups.len())),
                constraints: Vec::with_capacity(total(|c| c.constraints.len())),
                relations: Vec::with_capacity(total(|c| c.relations.len())),
                ..Circuit::default()
            },
            first_multiplicity: total(|c| c.columns.len() - c.tables.len()),
            outgoing: None,
        })
    }

    fn push(&mut self, mut layer: Circuit, row_log: usize) -> Result<Numbering, BuildError> {
        self.pad_weights(row_log);
        let numbering = self.add_columns_and_tables(&mut layer);
        numbering.renumber(&mut layer);
        let merged = &mut self.circuit;
        merged.params.extend(layer.params);
        merged.lookups.extend(layer.lookups);
        merged.constraints.extend(layer.constraints);
        merged.products.extend(layer.products);
        merged.sums.extend(layer.sums);
        merged.claims.extend(layer.claims);
        merged.matrices.extend(layer.matrices);
        merged.selections.extend(layer.selections);
        self.add_relations(layer.relations).ok_or_else(|| {
            unmergeable(
                &layer.name,
                "its input does not match the previous layer's output",
            )
        })?;
        Ok(numbering)
    }

    /// Each layer's weights start a new row. A matrix that no product reads covers the tiles up to
    /// there.
    fn pad_weights(&mut self, row_log: usize) {
        let merged = &mut self.circuit;
        let grids = merged.matrices.iter().map(|m| merged.tile_grid(m));
        let tiles: usize = grids.map(|(inputs, outputs)| inputs * outputs).sum();
        let tiles_per_row = 1 << (row_log - merged.tile_k_log - merged.tile_n_log);
        let padding = tiles.next_multiple_of(tiles_per_row) - tiles;
        if padding > 0 {
            merged.matrices.push(MatrixShape {
                inputs: 1 << merged.tile_k_log,
                outputs: padding << merged.tile_n_log,
            });
        }
    }

    /// Moves a layer's columns, tables and public columns, and numbers all its items.
    fn add_columns_and_tables(&mut self, layer: &mut Circuit) -> Numbering {
        let merged = &mut self.circuit;
        let mut multiplicities = BTreeMap::new();
        let mut tables = Vec::new();
        for mut table in layer.tables.drain(..) {
            let multiplicity = table.multiplicity as usize;
            // Names and tags are unique only within a layer: every layer has its own `activation`.
            // So tables are shared only if their rows are equal, and each gets a new tag.
            let known = merged
                .tables
                .iter()
                .position(|t| has_same_samples(t, &table) && t.has_same_rows(&table));
            let index = known.unwrap_or(merged.tables.len());
            if known.is_none() {
                table.name = format!("{}.{}", layer.name, table.name);
                table.tag = index as u32 + 1;
                table.multiplicity = (self.first_multiplicity + index) as u32;
                merged.tables.push(table);
            }
            multiplicities.insert(multiplicity, merged.tables[index].multiplicity);
            tables.push(index);
        }
        let mut columns = Vec::new();
        for (id, mut column) in layer.columns.drain(..).enumerate() {
            columns.push(multiplicities.get(&id).copied().unwrap_or_else(|| {
                column.name = [&layer.name, ".", &column.name].concat();
                merged.columns.push(column);
                merged.columns.len() as u32 - 1
            }));
        }
        let mut public = Vec::new();
        for column in layer.public.drain(..) {
            let known = merged.public.iter().position(|c| c.is_same_as(&column));
            public.push(known.unwrap_or(merged.public.len()) as u32);
            merged.public.extend(known.is_none().then_some(column));
        }
        Numbering {
            columns,
            tables,
            public,
            sums: merged.sums.len()..merged.sums.len() + layer.sums.len(),
            first_param: merged.params.len() as u32,
            first_product: merged.products.len(),
            first_claim: merged.claims.len(),
            first_matrix: merged.matrices.len(),
            first_selection: merged.selections.len(),
        }
    }

    /// Adds a layer's relations. Returns `None` unless each value that the previous layer sends is
    /// received exactly once.
    fn add_relations(&mut self, relations: Vec<Relation>) -> Option<()> {
        let is_boundary = |(_, value): &(i64, Value)| {
            matches!(value, Value::BoundaryIn(_) | Value::BoundaryOut(_))
        };
        let mut outgoing = BTreeMap::new();
        for mut relation in relations {
            match (&relation.values[..], &relation.constant) {
                (&[(1, Value::BoundaryOut(i))], None) if !outgoing.contains_key(&i) => {
                    outgoing.insert(i, relation);
                    continue;
                }
                (&[(1, Value::BoundaryIn(i))], None) => {
                    if let Some(sent) = &mut self.outgoing {
                        relation = link(sent.remove(&i)?, relation);
                    }
                }
                (values, _) if values.iter().any(is_boundary) => return None,
                _ => {}
            }
            self.circuit.relations.push(relation);
        }
        let unreceived = self.outgoing.replace(outgoing).unwrap_or_default();
        unreceived.is_empty().then_some(())
    }

    fn finish(self) -> Result<Circuit, BuildError> {
        let mut circuit = self.circuit;
        circuit
            .relations
            .extend(self.outgoing.unwrap_or_default().into_values());
        circuit
            .columns
            .extend(circuit.tables.iter().map(|table| Column {
                name: format!("mult.{}", table.name),
                log_size: table.log_size,
            }));
        // p lookups of a tuple that is in no table would cancel mod p.
        if (0..circuit.tables.len()).any(|table| tag_leaves(&circuit, table) >= u64::from(P)) {
            return Err(unmergeable(
                &circuit.name,
                "p or more lookups would share a table",
            ));
        }
        wiring::check(&circuit)?;
        Ok(circuit)
    }
}

/// Compares a few rows, which tells most tables apart quickly. The activations of different layers
/// start with thousands of equal rows.
fn has_same_samples(a: &Table, b: &Table) -> bool {
    /// Leaves out entry 0, which may be in no row.
    fn samples(column: &TableColumn) -> impl Iterator<Item = &i32> {
        const STEP: usize = 1000;
        let inner = match column {
            TableColumn::Later(inner) => inner,
            other => other,
        };
        let entries = match inner {
            TableColumn::Function(entries) => entries.as_slice(),
            _ => &[],
        };
        entries.iter().skip(1).step_by(STEP)
    }
    a.columns
        .iter()
        .zip(&b.columns)
        .all(|(f, g)| samples(f).eq(samples(g)))
}

/// Replaces `output(z) = v` and `copy(z) = v` by `copy(z) - output(z) = 0`. The point z is that of
/// the merged circuit's incoming boundary, which is drawn after all columns are committed.
fn link(sent: Relation, mut received: Relation) -> Relation {
    for (coefficient, mut eval) in sent.terms {
        for coord in eval.lo.iter_mut().chain(&mut eval.hi) {
            if let Coord::BoundaryOut(k) = *coord {
                *coord = Coord::BoundaryIn(k);
            }
        }
        received.terms.push((-coefficient, eval));
    }
    received.values.clear();
    received
}

fn unmergeable(segment: &str, reason: &str) -> BuildError {
    BuildError::Shape {
        segment: segment.to_owned(),
        reason: format!("the circuit cannot be merged, because {reason}"),
    }
}
