//! Finds the variables that a short block drops. The boundary values say which columns hold the last
//! block, and every equation says which of its variables are the same.

use super::{DroppedVariables, ShortBlock};
use crate::circuit::expr::{Expr, Source};
use crate::circuit::segment::{Circuit, Coord, Eval, Factor, Relation, Value};
use std::collections::BTreeSet;

/// Something with numbered variables, as an index into [`Search::dropped`]. Columns and sums have
/// their witness indices.
type Node = usize;

/// The coordinates of `rho` and of `kappa`, as one product or relation uses them.
#[derive(Clone, Copy)]
pub(super) struct Point<T> {
    pub rho: T,
    pub kappa: T,
}

/// States that `len` consecutive variables of two nodes are the same. Each end has a node and its
/// first variable.
struct Link {
    ends: [(Node, usize); 2],
    len: usize,
}

/// The dropped variables of every item of a circuit.
pub(super) struct Found {
    pub columns: Vec<DroppedVariables>,
    pub sums: Vec<DroppedVariables>,
    pub lookups: Vec<DroppedVariables>,
    pub constraints: Vec<DroppedVariables>,
    pub products: Vec<Point<DroppedVariables>>,
    pub relations: Vec<Point<DroppedVariables>>,
    /// The columns of gains, which all token blocks read.
    pub shared: BTreeSet<u32>,
}

pub(super) struct Search<'a> {
    circuit: &'a Circuit,
    shared: BTreeSet<u32>,
    dropped: Vec<DroppedVariables>,
    links: Vec<Link>,
    /// The last equation that was linked to each column and sum.
    last_reader: Vec<Option<Node>>,
}

impl<'a> Search<'a> {
    pub(crate) fn run(circuit: &'a Circuit, block: ShortBlock) -> Result<Found, &'static str> {
        let witness_len = circuit.columns.len() + circuit.sums.len();
        let mut search = Self {
            circuit,
            shared: shared_columns(circuit),
            dropped: vec![DroppedVariables::default(); witness_len],
            links: Vec::new(),
            last_reader: vec![None; witness_len],
        };
        let lookups = circuit.lookups.iter();
        let lookups: Vec<_> = lookups.map(|l| search.add_equation(&l.inputs)).collect();
        let constraints = circuit
            .constraints
            .iter()
            .map(|c| std::slice::from_ref(&c.expr));
        let constraints: Vec<_> = constraints.map(|expr| search.add_equation(expr)).collect();
        let products = circuit.products.iter();
        let products: Vec<_> = products.map(|p| search.add_product(&p.factors)).collect();
        let relations = circuit.relations.iter();
        let relations: Vec<_> = relations
            .map(|r| search.add_relation(r, &products))
            .collect();
        for (sum, node) in circuit.sums.iter().zip(circuit.columns.len()..) {
            for &product in &sum.products {
                search.link([(node, 0), (products[product].rho, 0)], sum.log_size);
            }
        }

        let boundary = boundary_columns(circuit, block);
        for &(column, dropped) in &boundary {
            search.dropped[column].insert(dropped);
        }
        search.spread();
        let Self {
            dropped, shared, ..
        } = search;
        // Neighbours must compare the same cells, and these must include every real row.
        if boundary
            .iter()
            .any(|&(column, expected)| dropped[column] != expected)
            || shared
                .iter()
                .any(|&column| !dropped[column as usize].is_empty())
        {
            return Err("its rows are not separate from those of other blocks");
        }
        let of_point = |point: Point<Node>| Point {
            rho: dropped[point.rho],
            kappa: dropped[point.kappa],
        };
        Ok(Found {
            columns: dropped[..circuit.columns.len()].to_vec(),
            sums: dropped[circuit.columns.len()..witness_len].to_vec(),
            lookups: lookups.into_iter().map(|node| dropped[node]).collect(),
            constraints: constraints.into_iter().map(|node| dropped[node]).collect(),
            products: products.into_iter().map(of_point).collect(),
            relations: relations.into_iter().map(of_point).collect(),
            shared,
        })
    }

    fn add_node(&mut self) -> Node {
        self.dropped.push(DroppedVariables::default());
        self.dropped.len() - 1
    }

    fn add_point(&mut self) -> Point<Node> {
        Point {
            rho: self.add_node(),
            kappa: self.add_node(),
        }
    }

    /// Adds a link, or extends the last one if this continues it.
    fn link(&mut self, ends: [(Node, usize); 2], len: usize) {
        match self.links.last_mut() {
            Some(last) if last.ends.map(|(node, first)| (node, first + last.len)) == ends => {
                last.len += len;
            }
            _ => self.links.push(Link { ends, len }),
        }
    }

    /// A lookup or constraint reads each column and sum at the low variables of its row.
    fn add_equation(&mut self, expressions: &[Expr]) -> Node {
        let node = self.add_node();
        let Circuit { columns, sums, .. } = self.circuit;
        for source in expressions
            .iter()
            .flat_map(Expr::terms)
            .flat_map(|term| term.factors)
        {
            let (source, len) = match *source {
                Source::Col(i) if !self.shared.contains(&i) => {
                    (i as usize, columns[i as usize].log_size)
                }
                Source::Sum(i) => (columns.len() + i as usize, sums[i as usize].log_size),
                _ => continue,
            };
            // One link is enough, however many monomials have the source.
            if self.last_reader[source].replace(node) != Some(node) {
                self.link([(node, 0), (source, 0)], len);
            }
        }
        node
    }

    fn add_product(&mut self, factors: &[Factor]) -> Point<Node> {
        let point = self.add_point();
        for factor in factors {
            match factor {
                Factor::Claim(i) => self.link_eval(&self.circuit.claims[*i], point),
                Factor::Eq { offset, coords } => {
                    self.link_coords((point.kappa, *offset), coords, point)
                }
                Factor::Weight(_) | Factor::OneHot(_) | Factor::RealTokens | Factor::Radix(_) => {}
            }
        }
        point
    }

    fn add_relation(&mut self, relation: &Relation, products: &[Point<Node>]) -> Point<Node> {
        let point = self.add_point();
        for (_, eval) in &relation.terms {
            self.link_eval(eval, point);
        }
        for (_, value) in &relation.values {
            if let Value::Accumulator(i) = *value {
                self.link([(point.rho, 0), (products[i].rho, 0)], u64::BITS as usize);
            }
        }
        point
    }

    fn link_eval(&mut self, eval: &Eval, point: Point<Node>) {
        let Some((&first, others)) = eval.blocks.split_first() else {
            return;
        };
        self.link_coords((first as usize, 0), &eval.lo, point);
        for &other in others {
            self.link([(first as usize, 0), (other as usize, 0)], eval.lo.len());
        }
    }

    fn link_coords(&mut self, (node, first): (Node, usize), coords: &[Coord], point: Point<Node>) {
        for (coord, variable) in coords.iter().zip(first..) {
            match *coord {
                Coord::Rho(k) => self.link([(node, variable), (point.rho, k)], 1),
                Coord::Kappa(k) => self.link([(node, variable), (point.kappa, k)], 1),
                Coord::Half | Coord::BoundaryIn(_) | Coord::BoundaryOut(_) => {}
            }
        }
    }

    /// Drops every variable that is the same as a dropped one. The number of sweeps depends on the
    /// depth of a layer, and not on its size.
    fn spread(&mut self) {
        let dropped = &mut self.dropped;
        let mut has_changed = true;
        while std::mem::take(&mut has_changed) {
            for &Link { ends: [a, b], len } in &self.links {
                for ((from, first), (to, start)) in [(a, b), (b, a)] {
                    if !dropped[from].is_empty() {
                        let moved = dropped[from].moved(first..first + len, start);
                        has_changed |= dropped[to].insert(moved);
                    }
                }
            }
            self.links.reverse();
        }
    }
}

/// Returns every column at a boundary, with the variables that it must lose.
fn boundary_columns(circuit: &Circuit, block: ShortBlock) -> Vec<(Node, DroppedVariables)> {
    let mut columns = Vec::new();
    for relation in &circuit.relations {
        if let [(_, Value::BoundaryIn(value) | Value::BoundaryOut(value))] = relation.values[..] {
            // Each token block has two values: the stream and its norm.
            let dropped = if value / 2 + 1 == block.blocks.count {
                block.dropped()
            } else {
                DroppedVariables::default()
            };
            let blocks = relation.terms.iter().flat_map(|(_, eval)| &eval.blocks);
            columns.extend(blocks.map(|&column| (column as usize, dropped)));
        }
    }
    columns
}

/// Returns the columns that a constraint equates with a selection of weights. Only gains are such.
fn shared_columns(circuit: &Circuit) -> BTreeSet<u32> {
    let selects_weights = |&product: &usize| {
        matches!(
            circuit.products[product].factors[..],
            [Factor::OneHot(_), Factor::Weight(_)]
        )
    };
    let shared = |expr: &Expr| match expr.sources()[..] {
        [Source::Col(column), Source::Sum(sum)] => {
            let products = &circuit.sums[sum as usize].products;
            products.iter().all(selects_weights).then_some(column)
        }
        _ => None,
    };
    let expressions = circuit
        .constraints
        .iter()
        .map(|constraint| &constraint.expr);
    expressions
        .filter(|expr| expr.terms().len() == 2)
        .filter_map(shared)
        .collect()
}
