//! Implements [`ProofKernels`] in the simplest way: on one thread, one element at a time. Its
//! results define the correct output of each kernel.

use super::Reference;
use crate::kernels::chips::{ChipKernels, SingleRounds};
use crate::kernels::indices::IndexKernels;
use crate::kernels::proof::{Evals, FinalRounds, MatrixLocation, ProofKernels};
use crate::kernels::rows::{derived_rows, split_index_bits};
use obelysk_protocol::circuit::expr::{Expr, Source};
use obelysk_protocol::circuit::segment::{Circuit, Coord, Eval, LeafKind, MatrixShape};
use obelysk_protocol::field::{M31, ONE, QM31, ZERO, eq_vector, fold, inner, signed, signed_ext};
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::plan::Plan;
use obelysk_protocol::verifier::points::Points;
use obelysk_protocol::verifier::product::powers;
use std::borrow::Cow;

/// The sumcheck state of a chip group: monomials over full-length extension vectors.
pub struct Chip {
    sources: Vec<Vec<QM31>>,
    /// Each monomial's coefficient and the indices of its factors in `sources`.
    terms: Vec<(QM31, Vec<usize>)>,
}

/// The sumcheck state of one LogUp layer.
pub struct Layer {
    /// The even and odd numerators and denominators: n0, n1, d0 and d1.
    parts: [Vec<QM31>; 4],
    /// The eq weights of the variables that remain to be summed.
    eq_weights: Vec<QM31>,
    /// The challenge that batches the denominator claim with the numerator claim.
    mu: QM31,
}

/// Returns a source's values in all rows. A shorter witness column is repeated.
fn source_rows(
    circuit: &Circuit,
    source: Source,
    log_size: usize,
    columns: &[Vec<M31>],
) -> Vec<M31> {
    match circuit.witness_index(source) {
        Some(index) => {
            let col = &columns[index];
            (0..1usize << log_size)
                .map(|i| col[i % col.len()])
                .collect()
        }
        None => derived_rows(circuit, source, log_size),
    }
}

/// Evaluates an expression in all rows.
fn expr_rows(circuit: &Circuit, expr: &Expr, log_size: usize, columns: &[Vec<M31>]) -> Vec<M31> {
    let mut out = vec![signed(0); 1 << log_size];
    for term in expr.terms() {
        let rows: Vec<Vec<M31>> = term
            .factors
            .iter()
            .map(|&s| source_rows(circuit, s, log_size, columns))
            .collect();
        let coefficient = signed(term.coef);
        for (i, o) in out.iter_mut().enumerate() {
            *o += rows.iter().fold(coefficient, |acc, r| acc * r[i]);
        }
    }
    out
}

/// Evaluates the line through `pair[0]` (at 0) and `pair[1]` (at 1) at `x`.
fn line_at(pair: &[QM31], x: i64) -> QM31 {
    pair[0] + (pair[1] - pair[0]) * signed_ext(x)
}

impl ProofKernels for Reference {
    type Base = Vec<M31>;
    type Ext = Vec<QM31>;
    type Fractions = (Vec<QM31>, Vec<QM31>);
    type Layer = Layer;
    type Weights = Vec<i8>;

    fn column(&self, values: &[M31]) -> Vec<M31> {
        values.to_vec()
    }

    fn vector(&self, values: &[QM31]) -> Vec<QM31> {
        values.to_vec()
    }

    fn len(&self, v: &Vec<QM31>) -> usize {
        v.len()
    }

    fn first(&self, v: &Vec<QM31>) -> QM31 {
        v[0]
    }

    fn eq(&self, point: &[QM31]) -> Vec<QM31> {
        eq_vector(point)
    }

    fn fold(&self, v: &Vec<QM31>, r: QM31) -> Vec<QM31> {
        fold(v, r)
    }

    fn join_digits(&self, low: &Vec<QM31>, high: &Vec<QM31>) -> Vec<QM31> {
        low.iter()
            .zip(high)
            .map(|(&low, &high)| low + high * signed(256))
            .collect()
    }

    fn evaluate(&self, column: &Vec<M31>, eq: &Vec<QM31>) -> QM31 {
        column
            .iter()
            .zip(eq)
            .fold(ZERO, |acc, (&c, &e)| acc + e * c)
    }

    fn product_round(&self, factors: &[&Vec<QM31>]) -> Evals {
        let half = factors.first().map_or(0, |f| f.len() / 2);
        [0, 1, 2, 3].map(|x| {
            (0..half).fold(ZERO, |acc, i| {
                acc + factors
                    .iter()
                    .fold(ONE, |p, f| p * line_at(&f[2 * i..2 * i + 2], x))
            })
        })
    }

    fn leaves(
        &self,
        circuit: &Circuit,
        columns: &[Vec<M31>],
        alpha: QM31,
        beta: QM31,
    ) -> Self::Fractions {
        let size = 1usize << circuit.tree_log();
        let mut num = vec![ZERO; size];
        let mut den = vec![ONE; size];
        let alphas = powers(alpha, 1 + circuit.tuple_len());
        for leaf in circuit.leaves() {
            let n = leaf.log_size;
            let offset = leaf.offset as usize;
            let (tag, rows, numerators) = match leaf.kind {
                LeafKind::Lookup(i) => {
                    let lookup = &circuit.lookups[i];
                    let rows: Vec<Vec<M31>> = lookup
                        .inputs
                        .iter()
                        .map(|e| expr_rows(circuit, e, n, columns))
                        .collect();
                    let ones = lookup.masked.map_or_else(
                        || vec![signed(1); 1 << n],
                        |mask| source_rows(circuit, mask, n, columns),
                    );
                    (circuit.tables[lookup.table].tag, rows, ones)
                }
                LeafKind::Table(i) => {
                    let table = &circuit.tables[i];
                    let negated = columns[table.multiplicity as usize]
                        .iter()
                        .map(|&m| -m)
                        .collect();
                    (table.tag, table.materialise(), negated)
                }
            };
            // Each leaf is the fraction `numerator / (beta - tag - sum_j alpha^(j + 1)
            // entry_j)`, where the tag identifies the table and `entry_j` is entry `j` of the
            // tuple.
            for i in 0..1usize << n {
                let tuple = rows
                    .iter()
                    .zip(&alphas[1..])
                    .fold(signed_ext(i64::from(tag)), |acc, (r, &a)| acc + a * r[i]);
                num[offset + i] = QM31::from(numerators[i]);
                den[offset + i] = beta - tuple;
            }
        }
        (num, den)
    }

    fn next_layer(&self, (n, d): &Self::Fractions) -> Self::Fractions {
        let add = |i: usize| {
            (
                n[2 * i] * d[2 * i + 1] + n[2 * i + 1] * d[2 * i],
                d[2 * i] * d[2 * i + 1],
            )
        };
        (0..n.len() / 2).map(add).unzip()
    }

    fn children(&self, (n, d): &Self::Fractions) -> [QM31; 4] {
        [n[0], n[1], d[0], d[1]]
    }

    fn gkr_start(&self, (n, d): Self::Fractions, point: &[QM31], mu: QM31) -> Layer {
        let part =
            |v: &[QM31], odd: usize| v.iter().skip(odd).step_by(2).copied().collect::<Vec<_>>();
        Layer {
            parts: [part(&n, 0), part(&n, 1), part(&d, 0), part(&d, 1)],
            eq_weights: eq_vector(point),
            mu,
        }
    }

    fn gkr_round(&self, layer: &mut Layer, bind: Option<QM31>) -> [QM31; 2] {
        if let Some(r) = bind {
            layer.parts.iter_mut().for_each(|p| *p = fold(p, r));
        }
        layer.eq_weights = self.drop_low(&layer.eq_weights);
        [0, 2].map(|x| {
            layer
                .eq_weights
                .iter()
                .enumerate()
                .fold(ZERO, |acc, (i, &e)| {
                    let [n0, n1, d0, d1] =
                        [0, 1, 2, 3].map(|k: usize| line_at(&layer.parts[k][2 * i..2 * i + 2], x));
                    acc + e * (n0 * d1 + n1 * d0 + layer.mu * d0 * d1)
                })
        })
    }

    fn gkr_end(&self, layer: Layer, bind: QM31) -> [QM31; 4] {
        layer.parts.map(|p| fold(&p, bind)[0])
    }

    fn read_column<'a>(&self, column: &'a Vec<M31>, len: usize) -> Cow<'a, [M31]> {
        column[..len].into()
    }

    fn index_kernels(&self) -> Option<&dyn IndexKernels<Self>> {
        Some(self)
    }

    fn claim_vector(
        &self,
        eval: &Eval,
        columns: &[Vec<M31>],
        points: &Points,
        vars: usize,
    ) -> Result<Vec<QM31>, VerifyError> {
        let mut out = vec![ZERO; 1 << vars];
        // The claimed column consists of blocks. `eval.lo` is the point within a block, and
        // `eval.hi` is the point over the block index. `Coord::Kappa` coordinates are summed by the
        // sumcheck and stay free in the output. All others are fixed, and contribute eq weights.
        let fixed: Vec<Coord> = eval
            .lo
            .iter()
            .filter(|c| !matches!(c, Coord::Kappa(_)))
            .copied()
            .collect();
        let weights = eq_vector(&points.resolve(&fixed)?);
        let hi_free = eval.hi.iter().all(|c| matches!(c, Coord::Kappa(_)));
        for (b, &col) in eval.blocks.iter().enumerate() {
            let scale = if hi_free {
                ONE
            } else {
                points.block_weight(eval, b)?
            };
            let base = if hi_free {
                split_index_bits(b, &eval.hi).0
            } else {
                0
            };
            for (i, &v) in columns[col as usize].iter().enumerate() {
                let (free, fixed_index) = split_index_bits(i, &eval.lo);
                out[base | free] += weights[fixed_index] * v * scale;
            }
        }
        Ok(out)
    }

    fn fold_matrix(
        &self,
        shape: MatrixShape,
        data: &[i8],
        weight: &[QM31],
        vars: usize,
    ) -> Vec<QM31> {
        let mut out = vec![ZERO; 1 << vars];
        for (row, &w) in data.chunks_exact(shape.inputs).zip(weight) {
            for (o, &v) in out.iter_mut().zip(row) {
                *o += w * signed(i64::from(v));
            }
        }
        out
    }

    fn fold_tiles(&self, shape: MatrixShape, data: &[i8], low: &[QM31]) -> Vec<QM31> {
        let vars = shape.inputs.next_power_of_two().trailing_zeros() as usize;
        let tile = |slab: &[i8]| {
            self.fold_matrix(shape, slab, low, vars)
                .into_iter()
                .take(shape.inputs)
        };
        data.chunks_exact(low.len() * shape.inputs)
            .flat_map(|slab| tile(slab).collect::<Vec<_>>())
            .collect()
    }

    fn fold_kept(
        &self,
        shape: MatrixShape,
        weights: &Vec<i8>,
        (offset, tile_k_log): (usize, usize),
        low: &[QM31],
    ) -> Vec<QM31> {
        let len = shape.inputs * shape.outputs;
        let inputs = 1 << tile_k_log;
        // Consecutive tiles have the same layout as the rows of one narrow matrix.
        self.fold_tiles(
            MatrixShape {
                inputs,
                outputs: len / inputs,
            },
            &weights[offset..offset + len],
            low,
        )
    }

    fn multiply_kept(
        &self,
        shape: MatrixShape,
        weights: &Vec<i8>,
        (offset, (tile_k_log, tile_n_log)): MatrixLocation,
        (x, columns): (&[i16], usize),
    ) -> Vec<i32> {
        // Returns the weight of output `n` and input `k`. A tile has `2^tile_n_log` outputs and
        // `2^tile_k_log` inputs. The tiles, and the weights within each, are in row-major order.
        let weight = |n: usize, k: usize| {
            let tile = (n >> tile_n_log) * (shape.inputs >> tile_k_log) + (k >> tile_k_log);
            i32::from(
                weights[offset
                    + (tile << (tile_k_log + tile_n_log))
                    + ((n % (1 << tile_n_log)) << tile_k_log)
                    + k % (1 << tile_k_log)],
            )
        };
        let sum = |n: usize, t: usize| {
            let products = (0..shape.inputs).map(|k| weight(n, k) * i32::from(x[k * columns + t]));
            products.fold(0i32, i32::wrapping_add)
        };
        (0..shape.outputs * columns)
            .map(|i| sum(i / columns, i % columns))
            .collect()
    }

    fn sum_tiles(
        &self,
        shape: MatrixShape,
        tiles: &Vec<QM31>,
        high: &[QM31],
        vars: usize,
    ) -> Vec<QM31> {
        let mut out = vec![ZERO; 1 << vars];
        for (tile, &w) in tiles.chunks_exact(shape.inputs).zip(high) {
            out.iter_mut().zip(tile).for_each(|(o, &v)| *o += w * v);
        }
        out
    }

    fn tile_values(&self, tiles: &Vec<QM31>, low: &[QM31]) -> Vec<QM31> {
        let eq = eq_vector(low);
        tiles
            .chunks_exact(eq.len())
            .map(|tile| inner(tile, &eq))
            .collect()
    }

    fn final_rounds<'a>(
        &'a self,
        circuit: &'a Circuit,
        plan: &'a Plan,
        columns: &'a [Vec<M31>],
    ) -> Box<dyn FinalRounds + 'a> {
        Box::new(SingleRounds::new(self, circuit, plan, columns))
    }
}

impl ChipKernels for Reference {
    type Chip = Chip;

    fn drop_low(&self, v: &Vec<QM31>) -> Vec<QM31> {
        v.as_chunks::<2>().0.iter().map(|p| p[0] + p[1]).collect()
    }

    fn combine(&self, n: usize, terms: &[(&Vec<M31>, QM31)]) -> Vec<QM31> {
        (0..1usize << n)
            .map(|i| terms.iter().fold(ZERO, |acc, (col, w)| acc + *w * col[i]))
            .collect()
    }

    fn linear_round(&self, rest: &Vec<QM31>, l: &Vec<QM31>) -> [QM31; 2] {
        [0, 1].map(|x| {
            l.as_chunks::<2>()
                .0
                .iter()
                .zip(rest)
                .fold(ZERO, |acc, (p, &e)| acc + e * p[x])
        })
    }

    fn chip(
        &self,
        circuit: &Circuit,
        log_size: usize,
        terms: &[(QM31, Vec<Source>)],
        columns: &[Vec<M31>],
    ) -> Chip {
        let mut unique_sources: Vec<Source> =
            terms.iter().flat_map(|t| t.1.iter().copied()).collect();
        unique_sources.sort_unstable();
        unique_sources.dedup();
        let sources = unique_sources
            .iter()
            .map(|&s| {
                source_rows(circuit, s, log_size, columns)
                    .into_iter()
                    .map(QM31::from)
                    .collect()
            })
            .collect();
        let index = |s: &Source| unique_sources.iter().position(|x| x == s).unwrap_or(0);
        let terms = terms
            .iter()
            .map(|(w, f)| (*w, f.iter().map(index).collect()))
            .collect();
        Chip { sources, terms }
    }

    fn chip_round(&self, chip: &Chip, rest: &Vec<QM31>) -> Evals {
        [0, 1, 2, 3].map(|x| {
            rest.iter().enumerate().fold(ZERO, |acc, (i, &e)| {
                let values: Vec<QM31> = chip
                    .sources
                    .iter()
                    .map(|s| line_at(&s[2 * i..2 * i + 2], x))
                    .collect();
                let sum = chip.terms.iter().fold(ZERO, |a, (w, f)| {
                    a + f.iter().fold(*w, |p, &k| p * values[k])
                });
                acc + e * sum
            })
        })
    }

    fn chip_fold(&self, chip: &mut Chip, r: QM31) {
        for s in &mut chip.sources {
            *s = fold(s, r);
        }
    }

    fn chip_value(&self, chip: &Chip) -> QM31 {
        chip.terms.iter().fold(ZERO, |a, (w, f)| {
            a + f.iter().fold(*w, |p, &k| p * chip.sources[k][0])
        })
    }
}
