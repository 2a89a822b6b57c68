//! Defines the circuit of one segment as plain data: columns, lookups, constraints, products and
//! relations. The prover and the verifier interpret the same [`Circuit`].
//!
//! A segment's proof uses two random points. The LogUp tree, the constraints and the accumulators
//! are claimed at `rho`, and the product sumcheck ends at `kappa`. The point of every other claim
//! is given in terms of their coordinates ([`Coord`]).
//!
//! A tensor's channels are split into power-of-two *blocks*, one column each. A *tile* is the block
//! of a weight matrix that is committed as a unit, and a *function column* is a lookup table column
//! that is given by its entries instead of a closed form.

use super::expr::{Expr, Source};
use super::functions::{FunctionLayout, claimed_functions};
use super::input::TextLayout;
use super::sampling::LogitNoise;
use super::table::Table;
use std::sync::Arc;

/// A committed column of `2^log_size` field elements.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Column {
    /// Human-readable name, unique within the segment.
    pub name: String,
    /// Number of variables.
    pub log_size: usize,
}

/// A registered per-channel parameter of one block: `2^log_size` integers, indexed by the variables
/// above the token axis.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Param {
    /// Values, one per channel of the block.
    pub values: Vec<i32>,
    /// log2 of the number of channels in the block.
    pub log_size: usize,
}

/// A lookup: the tuple of `inputs` at every row must be a row of `table`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lookup {
    /// Index into [`Circuit::tables`].
    pub table: usize,
    /// One expression per table column.
    pub inputs: Vec<Expr>,
    /// log2 of the number of rows.
    pub log_size: usize,
    /// Optional public 0/1 mask, used as the LogUp numerator instead of 1. Rows where it is 0 are
    /// not looked up. A gate circuit may name a committed column instead, whose negative values add
    /// their rows to the table. The builder refuses that in a model's circuit.
    pub masked: Option<Source>,
}

/// A virtual (uncommitted) column. Its value in a row is the sum of some products, evaluated with
/// the coordinates of `rho` set to the row's index bits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sum {
    /// Human-readable name, distinct from all column names.
    pub name: String,
    /// Indices into [`Circuit::products`] of the products to add up.
    pub products: Vec<usize>,
    /// log2 of the number of rows.
    pub log_size: usize,
}

/// An expression that must vanish at every row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Constraint {
    /// Human-readable name.
    pub name: String,
    /// The expression.
    pub expr: Expr,
    /// log2 of the number of rows.
    pub log_size: usize,
}

/// One coordinate of a claim's point.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Coord {
    /// `rho[k]`.
    Rho(usize),
    /// `kappa[k]`.
    Kappa(usize),
    /// The constant 1/2. For a multilinear `f`, `2 f(.., 1/2, ..)` is the sum of `f` over that
    /// variable.
    Half,
    /// Coordinate `k` of the boundary point on the input side.
    BoundaryIn(usize),
    /// Coordinate `k` of the boundary point on the output side.
    BoundaryOut(usize),
}

/// An evaluation of a logical column (a tensor that is committed as one column per block `b`) at a
/// point: `sum_b eq(b, hi) block_b(lo)`. Missing blocks count as zero.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Eval {
    /// Column id of each block. All blocks have the same size.
    pub blocks: Vec<u32>,
    /// Point inside a block, low variable first.
    pub lo: Vec<Coord>,
    /// Point over the block index.
    pub hi: Vec<Coord>,
}

/// A value that a relation refers to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Value {
    /// Claimed value of a product (an accumulator at rho).
    Accumulator(usize),
    /// Claimed value of a product's input ([`Circuit::claims`]).
    Claim(usize),
    /// The value of one limb of the boundary with the previous segment.
    BoundaryIn(usize),
    /// The value of one limb of the boundary with the next segment.
    BoundaryOut(usize),
}

/// A linear equation between column evaluations and claimed values: `sum coef * Eval + constant *
/// sum_b eq(b, hi) = sum coef * Value`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Relation {
    /// Human-readable name.
    pub name: String,
    /// Left side.
    pub terms: Vec<(i64, Eval)>,
    /// A constant term that applies only to the existing blocks, as
    /// `(value, number of blocks, hi)`. When blocks are missing, its multilinear extension is not a
    /// constant polynomial.
    pub constant: Option<(i64, usize, Vec<Coord>)>,
    /// Right side.
    pub values: Vec<(i64, Value)>,
}

/// A factor of a product: a function of the summed variables `y`, which the sumcheck binds to
/// `kappa`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Factor {
    /// A committed input, by index into [`Circuit::claims`].
    Claim(usize),
    /// Weight matrix `m`, with its input axis evaluated at `y` and its output axis at `rho[n_t..]`,
    /// where `n_t` is the number of token variables.
    Weight(usize),
    /// `eq(y[offset..offset+len], coords)`.
    Eq {
        /// Index of the first summed variable.
        offset: usize,
        /// The point that those variables are compared with.
        coords: Vec<Coord>,
    },
    /// A public selection, by index into [`Circuit::selections`]. Its entries `(t, k)` are
    /// evaluated with `t` at `rho[..n_t]` and `k` at the summed variables.
    OneHot(usize),
    /// Public indicator of non-padding tokens, over `y[..n_t]`.
    RealTokens,
    /// Equals 1 where `y[0]` is 0 and the given radix where `y[0]` is 1. It combines two adjacent
    /// digits into one number.
    Radix(u32),
}

/// A sum of products over `2^vars` points: `accumulator = sum_y prod factors(y)`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Product {
    /// Human-readable name.
    pub name: String,
    /// Number of summed variables.
    pub vars: usize,
    /// The factors. At most three of them depend on any one variable.
    pub factors: Vec<Factor>,
}

/// Shape of a registered matrix.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MatrixShape {
    /// Number of inputs `K`, a multiple of the tile's input side.
    pub inputs: usize,
    /// Number of outputs `N`, a multiple of the tile's output side.
    pub outputs: usize,
}

/// The circuit of one segment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Circuit {
    /// Human-readable name.
    pub name: String,
    /// log2 of the padded token count.
    pub token_log: usize,
    /// Number of non-padding tokens, `T`.
    pub tokens: usize,
    /// Committed columns in order of creation; multiplicity columns last.
    pub columns: Vec<Column>,
    /// Registered parameters.
    pub params: Vec<Param>,
    /// Tables used by the segment.
    pub tables: Vec<Table>,
    /// Lookups.
    pub lookups: Vec<Lookup>,
    /// Constraints.
    pub constraints: Vec<Constraint>,
    /// Matrix products and other sums.
    pub products: Vec<Product>,
    /// Virtual columns: sums of products that lookups and constraints read row by row.
    pub sums: Vec<Sum>,
    /// Inputs of products, claimed at the end point of the product sumcheck.
    pub claims: Vec<Eval>,
    /// Linear relations.
    pub relations: Vec<Relation>,
    /// Registered matrices.
    pub matrices: Vec<MatrixShape>,
    /// log2 of the number of inputs in a weight tile.
    pub tile_k_log: usize,
    /// log2 of the number of outputs in a weight tile.
    pub tile_n_log: usize,
    /// log2 of the number of heads in a block, which locates the head bits in a score's row index.
    pub block_heads_log: usize,
    /// Public selections.
    pub selections: Vec<Selection>,
    /// The attention mask: for each query row, including padding rows, the keys `[first, end)` that
    /// it may attend to.
    pub visible: Vec<(u32, u32)>,
    /// Public columns.
    pub public: Vec<PublicColumn>,
    /// Index of the product that must equal the claimed pooled output at `rho[token_log..]`.
    pub pooled: Option<usize>,
    /// Layout of the committed function tables, if they are opened. If `None`, the verifier
    /// evaluates them itself.
    pub functions: Option<Arc<FunctionLayout>>,
    /// Positions of the hidden tokens. Set only in the segments that commit to them.
    pub text: Option<Arc<TextLayout>>,
}

/// A public sparse 0/1 matrix. Its multilinear extension is `sum eq(rho_t, t) eq(y, k)` over its
/// entries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Selection {
    /// Non-zero entries `(t, k)`: `t` is a token row and `k` a point of the summed variables.
    pub entries: Vec<(u32, u32)>,
    /// Number of summed variables.
    pub vars: usize,
}

/// A column that both prover and verifier can compute. Its value depends only on the token bits of
/// the row index and on some channel bits above them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PublicColumn {
    /// The value `values[t + (c << token_log)]`, where `c` is the `log_channels` bits that start
    /// `skip` bits above the token bits.
    Table {
        /// One value per (token, channel), token fastest.
        values: Arc<Vec<i32>>,
        /// Number of bits between the token bits and the channel bits.
        skip: usize,
        /// log2 of the number of channels.
        log_channels: usize,
    },
    /// The attention mask `[first_i <= j < end_i]` over (query `i`, head, key `j`). Queries and
    /// keys each come from one block of tokens.
    Keys {
        /// The keys `[first, end)` that each query row may attend to. There are as many entries as
        /// keys, so with a longer block of keys the last ones belong to no query.
        visible: Arc<Vec<(u32, u32)>>,
        /// Number of head bits between the query bits and the key bits.
        heads_log: usize,
    },
    /// The indicator `[c < threshold_t]`, where `c` is the `log_channels` bits that follow the
    /// token bits.
    Below {
        /// One threshold per row of the token axis.
        thresholds: Arc<Vec<u32>>,
        /// log2 of the number of channels.
        log_channels: usize,
    },
    /// Sampling noise on the logits.
    Noise(LogitNoise),
}

impl PublicColumn {
    /// Returns whether both columns read the same allocation in the same way. Equal tables in
    /// separate allocations count as different.
    #[must_use]
    pub(crate) fn is_same_as(&self, other: &Self) -> bool {
        match (self, other) {
            (
                Self::Table {
                    values: a,
                    skip: s,
                    log_channels: c,
                },
                Self::Table {
                    values: b,
                    skip: other_s,
                    log_channels: other_c,
                },
            ) => Arc::ptr_eq(a, b) && (s, c) == (other_s, other_c),
            (
                Self::Below {
                    thresholds: a,
                    log_channels: c,
                },
                Self::Below {
                    thresholds: b,
                    log_channels: other_c,
                },
            ) => Arc::ptr_eq(a, b) && c == other_c,
            (
                Self::Keys {
                    visible: a,
                    heads_log: h,
                },
                Self::Keys {
                    visible: b,
                    heads_log: other_h,
                },
            ) => Arc::ptr_eq(a, b) && h == other_h,
            (Self::Noise(a), Self::Noise(b)) => Arc::ptr_eq(&a.rows, &b.rows) && a.first == b.first,
            _ => false,
        }
    }

    /// Returns the number of variables above the token axis, up to the last one that affects the
    /// value.
    #[must_use]
    pub fn upper_log(&self) -> usize {
        match self {
            Self::Keys { visible, heads_log } => heads_log + log2_ceil(visible.len()),
            Self::Table {
                skip, log_channels, ..
            } => skip + log_channels,
            Self::Below { log_channels, .. } => *log_channels,
            Self::Noise(noise) => noise.log_channels,
        }
    }

    /// Returns the value in row `index` of a lookup or constraint.
    #[must_use]
    pub fn value(&self, index: usize, token_log: usize) -> i64 {
        let t = index & ((1 << token_log) - 1);
        let upper = index >> token_log;
        match self {
            Self::Table {
                values,
                skip,
                log_channels,
            } => {
                let c = (upper >> skip) & ((1 << log_channels) - 1);
                values
                    .get(t + (c << token_log))
                    .map_or(0, |&v| i64::from(v))
            }
            Self::Keys { visible, heads_log } => {
                let j = (upper >> heads_log) & (visible.len() - 1);
                i64::from(
                    visible
                        .get(t)
                        .is_some_and(|&(first, end)| (first as usize..end as usize).contains(&j)),
                )
            }
            Self::Below {
                thresholds,
                log_channels,
            } => {
                let c = upper & ((1 << log_channels) - 1);
                i64::from(thresholds.get(t).is_some_and(|&limit| c < limit as usize))
            }
            Self::Noise(noise) => noise
                .value(t, upper & ((1 << noise.log_channels) - 1))
                .into(),
        }
    }

    /// Returns the smallest and largest value.
    #[must_use]
    pub fn window(&self) -> (i64, i64) {
        match self {
            Self::Table { values, .. } => {
                let first = values.first().copied().unwrap_or(0);
                let (low, high) = values
                    .iter()
                    .fold((first, first), |(low, high), &v| (low.min(v), high.max(v)));
                (i64::from(low), i64::from(high))
            }
            Self::Below { .. } | Self::Keys { .. } => (0, 1),
            Self::Noise(noise) => noise.window(),
        }
    }
}

impl Circuit {
    /// Returns the claims that no relation ties to a column. Only indexed scores have any.
    pub(crate) fn untied_claims(&self) -> Vec<usize> {
        let mut is_tied = vec![false; self.claims.len()];
        for (_, value) in self.relations.iter().flat_map(|it| &it.values) {
            if let Value::Claim(claim) = *value
                && let Some(is_tied) = is_tied.get_mut(claim)
            {
                *is_tied = true;
            }
        }
        (0..is_tied.len()).filter(|&it| !is_tied[it]).collect()
    }

    /// Returns the number of tiles along a matrix's input and output axes.
    #[must_use]
    pub(crate) const fn tile_grid(&self, m: &MatrixShape) -> (usize, usize) {
        (m.inputs >> self.tile_k_log, m.outputs >> self.tile_n_log)
    }

    /// Returns the index at which the prover stores the rows of `source`: columns come first, then
    /// sums. Returns `None` for public sources, which the circuit determines.
    #[must_use]
    pub fn witness_index(&self, source: Source) -> Option<usize> {
        match source {
            Source::Col(id) => Some(id as usize),
            Source::Sum(id) => Some(self.columns.len() + id as usize),
            Source::Param(_) | Source::Public(_) | Source::Mask => None,
        }
    }

    /// Returns the largest number of variables of any column.
    #[must_use]
    pub fn max_log(&self) -> usize {
        self.columns.iter().map(|c| c.log_size).max().unwrap_or(0)
    }

    /// Returns the leaf blocks of the LogUp tree in order. The largest come first, so every block
    /// is aligned to its size.
    #[must_use]
    pub fn leaves(&self) -> Vec<Leaf> {
        let lookups = self
            .lookups
            .iter()
            .enumerate()
            .map(|(i, l)| (LeafKind::Lookup(i), l.log_size));
        let tables = self
            .tables
            .iter()
            .enumerate()
            .map(|(i, t)| (LeafKind::Table(i), t.log_size));
        let mut leaf_blocks: Vec<(LeafKind, usize)> = lookups.chain(tables).collect();
        leaf_blocks.sort_by_key(|l| std::cmp::Reverse(l.1));
        let (offsets, _) = consecutive_offsets(leaf_blocks.iter().map(|l| l.1));
        leaf_blocks
            .into_iter()
            .zip(offsets)
            .map(|((kind, log_size), offset)| Leaf {
                kind,
                log_size,
                offset,
            })
            .collect()
    }

    /// Returns the number of claims on function columns: one per column if the function tables are
    /// opened, otherwise 0.
    #[must_use]
    pub(crate) fn function_claims(&self) -> usize {
        self.functions
            .as_ref()
            .map_or(0, |_| claimed_functions(self).count())
    }

    /// Returns the number of variables of the LogUp tree, or 0 if there are no lookups.
    #[must_use]
    pub fn tree_log(&self) -> usize {
        let lookups = self.lookups.iter().map(|lookup| lookup.log_size);
        let logs = lookups.chain(self.tables.iter().map(|table| table.log_size));
        let total: u64 = logs.map(|log| 1u64 << log).sum();
        if total == 0 {
            0
        } else {
            total.next_power_of_two().trailing_zeros() as usize
        }
    }

    /// Returns the layout of the columns in the value oracle, the committed matrix that holds them
    /// end to end, largest first: the offset of each column by id, and the total number of cells.
    #[must_use]
    pub fn placement(&self) -> (Vec<u64>, u64) {
        // Each entry is first the number of cells in columns of one size, and then their offset.
        let mut next = vec![0u64; self.max_log() + 1];
        for column in &self.columns {
            next[column.log_size] += 1 << column.log_size;
        }
        let mut total = 0;
        for cells in next.iter_mut().rev() {
            total += std::mem::replace(cells, total);
        }
        let place = |column: &Column| {
            let offset = next[column.log_size];
            next[column.log_size] += 1 << column.log_size;
            offset
        };
        (self.columns.iter().map(place).collect(), total)
    }

    /// Like [`Self::placement`], but in `usize`, for provers, which hold all cells in memory.
    #[must_use]
    pub fn stack(&self) -> (Vec<usize>, usize) {
        let (offsets, total) = self.placement();
        (
            offsets.into_iter().map(|offset| offset as usize).collect(),
            total as usize,
        )
    }

    /// Returns, for the input boundary and the output boundary, the number of coordinates and of
    /// limbs that the relations refer to.
    #[must_use]
    pub fn boundaries(&self) -> [(usize, usize); 2] {
        let mut sides = [(0, 0); 2];
        for relation in &self.relations {
            let evals = relation
                .terms
                .iter()
                .flat_map(|(_, e)| e.lo.iter().chain(&e.hi));
            for coord in evals.chain(relation.constant.iter().flat_map(|c| &c.2)) {
                match coord {
                    Coord::BoundaryIn(k) => sides[0].0 = sides[0].0.max(k + 1),
                    Coord::BoundaryOut(k) => sides[1].0 = sides[1].0.max(k + 1),
                    _ => {}
                }
            }
            for (_, value) in &relation.values {
                match value {
                    Value::BoundaryIn(i) => sides[0].1 = sides[0].1.max(i + 1),
                    Value::BoundaryOut(i) => sides[1].1 = sides[1].1.max(i + 1),
                    _ => {}
                }
            }
        }
        sides
    }

    /// Returns the largest tuple length of any table or lookup.
    #[must_use]
    pub fn tuple_len(&self) -> usize {
        let tables = self.tables.iter().map(|t| t.columns.len());
        tables
            .chain(self.lookups.iter().map(|l| l.inputs.len()))
            .max()
            .unwrap_or(0)
    }

    /// Returns the number of rounds of the product sumcheck.
    #[must_use]
    pub fn product_vars(&self) -> usize {
        self.products.iter().map(|p| p.vars).max().unwrap_or(0)
    }

    /// Returns the number of coordinates of `rho` that the circuit needs.
    #[must_use]
    pub fn rho_len(&self) -> usize {
        let evals = self.claims.iter().chain(
            self.relations
                .iter()
                .flat_map(|r| r.terms.iter().map(|t| &t.1)),
        );
        let constants = self.relations.iter().flat_map(|r| &r.constant);
        let factors = self.products.iter().flat_map(|p| &p.factors);
        let eq_points = factors.filter_map(|factor| match factor {
            Factor::Eq { coords, .. } => Some(coords),
            _ => None,
        });
        let points = evals
            .flat_map(|e| [&e.lo, &e.hi])
            .chain(constants.map(|c| &c.2))
            .chain(eq_points);
        let claim_vars = points.flatten().fold(0, |len, coord| match coord {
            Coord::Rho(k) => len.max(k + 1),
            _ => len,
        });
        let matrix_vars = self
            .matrices
            .iter()
            .map(|m| self.token_log + log2_ceil(m.outputs))
            .max()
            .unwrap_or(0);
        let constraint_vars = self
            .constraints
            .iter()
            .map(|c| c.log_size)
            .max()
            .unwrap_or(0);
        claim_vars
            .max(matrix_vars)
            .max(self.tree_log())
            .max(constraint_vars)
    }
}

/// The owner of a block of leaves in the LogUp tree.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeafKind {
    /// A lookup by index.
    Lookup(usize),
    /// A table by index.
    Table(usize),
}

/// A contiguous block of leaves in the LogUp tree.
#[derive(Clone, Copy, Debug)]
pub struct Leaf {
    /// The lookup or table that the block belongs to.
    pub kind: LeafKind,
    /// log2 of the number of leaves.
    pub log_size: usize,
    /// Index of the first leaf.
    pub offset: u64,
}

/// Returns the offsets of consecutive blocks and their total size. Both are 64-bit on every
/// machine, so a verifier with a smaller address space counts the same cells as the prover.
fn consecutive_offsets(logs: impl Iterator<Item = usize>) -> (Vec<u64>, u64) {
    let mut end = 0;
    let next = |log: usize| {
        end += 1 << log;
        end - (1 << log)
    };
    let offsets = logs.map(next).collect();
    (offsets, end)
}

/// Returns the number of LogUp fractions with the tag of table `t`: all lookups into the table plus
/// its own rows.
#[must_use]
pub fn tag_leaves(circuit: &Circuit, t: usize) -> u64 {
    let lookups = circuit
        .lookups
        .iter()
        .filter(|l| l.table == t)
        .map(|l| 1u64 << l.log_size)
        .sum::<u64>();
    lookups + circuit.tables.get(t).map_or(0, |t| 1 << t.log_size)
}

/// Returns `ceil(log2(n))`, the log2 of the next power of two.
#[must_use]
pub fn log2_ceil(n: usize) -> usize {
    n.checked_next_power_of_two()
        .map_or(usize::BITS, usize::trailing_zeros) as usize
}
