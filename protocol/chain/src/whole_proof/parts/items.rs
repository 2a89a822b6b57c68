//! Makes a program of a run of another program's *items*: its products, leaves, constraints and
//! relations, counted in this order. The new program declares only what these items refer to.

use super::super::program::{Group, LeafKind, Program, TableColumn, Term};
use super::stream::ClaimStream;
use crate::ProgramError;
use obelysk_protocol::circuit::expr::Source;
use obelysk_protocol::circuit::segment::{Factor, Value};
use std::ops::Range;

/// A list into which items hold indices.
#[derive(Clone, Copy)]
pub(super) enum List {
    Functions,
    Accumulators,
    Claims,
    Matrices,
    Columns,
    Params,
    Publics,
    Selections,
    Masks,
}

const LIST_COUNT: usize = List::Masks as usize + 1;

/// A run of items, and its position in the whole program.
pub(super) struct ItemRun {
    pub program: Program,
    /// Number of products before the run.
    pub first_product: usize,
    /// Index of the run's first leaf in the LogUp tree, or 0 if it has none.
    pub first_leaf: u64,
    /// Number of constraints and relations before the run.
    pub first_equation: usize,
    references: [Vec<usize>; LIST_COUNT],
}

/// Returns the number of items in a program.
pub(super) fn item_count(program: &Program) -> usize {
    program.products.len()
        + program.leaves.len()
        + program.constraints.len()
        + program.relations.len()
}

/// Returns the share of `range` in the first `count` entries, and makes `range` relative to the rest.
pub(super) fn take_range(range: &mut Range<usize>, count: usize) -> Range<usize> {
    let own = range.start.min(count)..range.end.min(count);
    *range = range.start - own.start..range.end - own.end;
    own
}

impl ItemRun {
    pub fn new(stream: &ClaimStream<'_>, mut items: Range<usize>) -> Result<Self, ProgramError> {
        let whole = stream.program;
        let mut next_range = |count| take_range(&mut items, count);
        let products = next_range(whole.products.len());
        let leaves = next_range(whole.leaves.len());
        let constraints = next_range(whole.constraints.len());
        let relations = next_range(whole.relations.len());
        let leaves_before = if leaves.is_empty() { 0 } else { leaves.start };
        let mut run = Self {
            first_product: products.start,
            first_leaf: whole.leaves[..leaves_before]
                .iter()
                .map(|leaf| 1 << leaf.log)
                .sum(),
            first_equation: constraints.start + relations.start,
            references: Default::default(),
            program: Program {
                sizes: whole.sizes,
                products: whole.products[products].to_vec(),
                leaves: whole.leaves[leaves].to_vec(),
                constraints: whole.constraints[constraints].to_vec(),
                relations: whole.relations[relations].to_vec(),
                ..Program::default()
            },
        };
        run.renumber(&stream.column_positions);
        run.declare(stream).ok_or_else(|| {
            ProgramError::Contract("a program refers to something that it lacks".to_owned())
        })?;
        Ok(run)
    }

    /// Returns, in ascending order, the entries of the whole program's list that the run refers to.
    /// Columns are given by their positions in the stream.
    pub fn references(&self, list: List) -> &[usize] {
        &self.references[list as usize]
    }

    /// Replaces every index by its rank among those that the run has into the same list.
    fn renumber(&mut self, column_positions: &[usize]) {
        let references = &mut self.references;
        map_indices(&mut self.program, &mut |list, index| {
            let index = match list {
                // No column is at position 0, so `declare` refuses an unknown one.
                List::Columns => column_positions.get(index).copied().unwrap_or(0),
                _ => index,
            };
            references[list as usize].push(index);
            index
        });
        for indices in references.iter_mut() {
            indices.sort_unstable();
            indices.dedup();
        }
        map_indices(&mut self.program, &mut |list, index| {
            references[list as usize].partition_point(|&other| other < index)
        });
    }

    /// Copies the declarations that the run refers to.
    fn declare(&mut self, stream: &ClaimStream<'_>) -> Option<()> {
        let whole = stream.program;
        self.program.tables = self.pick(List::Functions, &whole.tables)?;
        self.program.params = self.pick(List::Params, &whole.params)?;
        self.program.publics = self.pick(List::Publics, &whole.publics)?;
        self.program.selections = self.pick(List::Selections, &whole.selections)?;
        self.program.mask = self.pick(List::Masks, whole.mask.as_slice())?.pop();
        for &Group { log, .. } in &whole.stack {
            let positions = stream.columns(log);
            let ids = (0..)
                .zip(self.references(List::Columns))
                .filter(|(_, at)| positions.contains(at));
            let columns: Vec<u32> = ids.map(|(id, _)| id).collect();
            if !columns.is_empty() {
                self.program.stack.push(Group { log, columns });
            }
        }
        // An index beyond one of these lists would read the claims that follow it.
        let is_within = |list, count| self.references(list).iter().all(|&index| index < count);
        (self.program.columns() == self.references(List::Columns).len()
            && is_within(List::Accumulators, whole.products.len())
            && is_within(List::Claims, whole.sizes.claims)
            && is_within(List::Matrices, whole.matrices.len()))
        .then_some(())
    }

    fn pick<T: Clone>(&self, list: List, entries: &[T]) -> Option<Vec<T>> {
        let indices = self.references(list).iter();
        indices.map(|&index| entries.get(index).cloned()).collect()
    }
}

type IndexMap<'a> = dyn FnMut(List, usize) -> usize + 'a;

/// Replaces every index in a program's items.
fn map_indices(program: &mut Program, map: &mut IndexMap<'_>) {
    for factor in program
        .products
        .iter_mut()
        .flat_map(|product| &mut product.factors)
    {
        match factor {
            Factor::Claim(i) => *i = map(List::Claims, *i),
            Factor::Weight(i) => *i = map(List::Matrices, *i),
            Factor::OneHot(i) => *i = map(List::Selections, *i),
            Factor::Eq { .. } | Factor::RealTokens | Factor::Radix(_) => {}
        }
    }
    for leaf in &mut program.leaves {
        match &mut leaf.kind {
            LeafKind::Lookup { masked, inputs } => {
                if let Some(source) = masked {
                    map_source(source, map);
                }
                for terms in inputs {
                    map_terms(terms, map);
                }
            }
            LeafKind::Table {
                multiplicity,
                columns,
            } => {
                map_id(List::Columns, multiplicity, map);
                for column in columns {
                    if let TableColumn::Function(i) | TableColumn::HalfFunction(i) = column {
                        *i = map(List::Functions, *i);
                    }
                }
            }
        }
    }
    for (_, terms) in &mut program.constraints {
        map_terms(terms, map);
    }
    for relation in &mut program.relations {
        for id in relation
            .terms
            .iter_mut()
            .flat_map(|(_, eval)| &mut eval.blocks)
        {
            map_id(List::Columns, id, map);
        }
        for (_, value) in &mut relation.values {
            match value {
                Value::Accumulator(i) => *i = map(List::Accumulators, *i),
                Value::Claim(i) => *i = map(List::Claims, *i),
                Value::BoundaryIn(_) | Value::BoundaryOut(_) => {}
            }
        }
    }
}

fn map_terms(terms: &mut [Term], map: &mut IndexMap<'_>) {
    for source in terms.iter_mut().flat_map(|term| &mut term.factors) {
        map_source(source, map);
    }
}

fn map_source(source: &mut Source, map: &mut IndexMap<'_>) {
    match source {
        Source::Col(id) => map_id(List::Columns, id, map),
        Source::Param(id) => map_id(List::Params, id, map),
        Source::Public(id) => map_id(List::Publics, id, map),
        Source::Sum(id) => map_id(List::Accumulators, id, map),
        Source::Mask => map_id(List::Masks, &mut 0, map),
    }
}

fn map_id(list: List, id: &mut u32, map: &mut IndexMap<'_>) {
    *id = map(list, *id as usize) as u32;
}
