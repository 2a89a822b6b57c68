//! Reads the leaves of the LogUp tree from a segment's columns, one chunk at a time.
//!
//! A leaf's denominator is `beta - tag - sum_j alpha^(j + 1) entry_j`, where `alpha` and `beta` are
//! challenges, the tag identifies the table, and `entry_j` is entry `j` of the looked-up tuple.
//! Leaves are never stored. A chunk holds their tuples, and borrows those that are plain columns.

use super::affine::AffineChunk;
use super::chip::repeat_column;
use super::monomials::Monomials;
use super::proof::Column;
use super::shared::{SharedPacks, StackedRows};
use crate::kernels::rows::{derived_rows, table_column};
use crate::packed::{N_LANES, PackedM31, PackedQM31, Registers};
use bytemuck::{cast_slice, cast_slice_mut};
use obelysk_parallel::prelude::*;
use obelysk_protocol::circuit::expr::{Expr, Source, Term};
use obelysk_protocol::circuit::segment::{Circuit, Leaf, LeafKind, Lookup};
use obelysk_protocol::field::{M31, ONE, QM31, signed, signed_ext};
use obelysk_protocol::verifier::product::powers;
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// log2 of the number of leaves in a tile. Blocks that are shorter are read together.
const TILE_LOG: usize = 11;
const TILE_PACKS: usize = (1 << TILE_LOG) / N_LANES;
/// The fewest columns in an entry for which it is stored. A proof reads the leaves five times.
const MIN_STORED_FACTORS: usize = 3;

/// Leaves that are computed on demand. Their blocks are contiguous and sorted largest first, so
/// each block starts at a multiple of its size.
pub(super) struct Leaves {
    registers: Registers,
    /// The blocks that fill whole packs.
    blocks: Vec<Block>,
    /// The numerators and denominators of all blocks shorter than a pack, followed by 0/1 leaves up
    /// to a whole pack.
    small_blocks: (Vec<PackedM31>, Vec<PackedQM31>),
    /// Number of packs before the implicit 0/1 padding.
    pack_count: usize,
    /// log2 of the number of leaves, including the padding.
    log_len: usize,
    /// In a weighted tree, the factor of the odd numerators in each layer, from the leaves up.
    pub(super) odd_weights: Vec<QM31>,
}

/// The leaves of a lookup or a table.
struct Block {
    /// The index one past the block's last pack.
    end: usize,
    /// Number of packs in the block.
    pack_count: usize,
    /// The mask of a masked lookup, or a table's negated multiplicities. Otherwise the numerators
    /// are all 1.
    numerators: Option<Rows>,
    /// The constant term of the denominators. `tuple` holds each tuple entry with its coefficient.
    constant: QM31,
    tuple: Vec<(QM31, Entry)>,
}

/// One entry of a lookup tuple, for every row.
enum Entry {
    Rows(Rows),
    /// A sum of products with coefficients.
    Sum(Vec<(M31, Vec<Rows>)>),
}

/// The rows of a source, which repeat with a period of a power of two of packs. The period is at
/// least one tile, or else the length of the block.
#[derive(Clone)]
struct Rows(SharedPacks);

impl Rows {
    /// Returns at most a period of packs. This never wraps around, because ranges start at
    /// multiples of their length.
    fn slice(&self, offset: usize, len: usize) -> &[PackedM31] {
        &self.0[offset & (self.0.len() - 1)..][..len]
    }

    /// Like [`Self::slice`], for any number of packs.
    fn read(&self, offset: usize, len: usize) -> Cow<'_, [PackedM31]> {
        if len > self.0.len() {
            return Cow::Owned(self.0.repeat(len / self.0.len()));
        }
        Cow::Borrowed(self.slice(offset, len))
    }
}

impl Entry {
    fn read(&self, registers: Registers, offset: usize, len: usize) -> Cow<'_, [PackedM31]> {
        let terms = match self {
            Self::Rows(rows) => return rows.read(offset, len),
            Self::Sum(terms) => terms,
        };
        let mut out: Vec<PackedM31> = crate::unfilled::vec(len);
        let periods = terms
            .iter()
            .flat_map(|term| &term.1)
            .map(|rows| rows.0.len());
        let step = periods.fold(len, usize::min);
        for (i, out) in out.chunks_mut(step).enumerate() {
            let mut sum = Monomials::default();
            for (coefficient, factors) in terms {
                sum.push(
                    *coefficient,
                    factors
                        .iter()
                        .map(|rows| cast_slice(rows.slice(offset + i * step, step))),
                );
            }
            sum.write(registers, cast_slice_mut(out));
        }
        Cow::Owned(out)
    }

    fn factor_count(&self) -> usize {
        match self {
            Self::Rows(_) => 1,
            Self::Sum(terms) => terms.iter().map(|term| term.1.len()).sum(),
        }
    }
}

/// Resolves sources (the witness columns, parameters and public columns that expressions read) to
/// their rows.
struct Sources<'a> {
    circuit: &'a Circuit,
    columns: &'a [Column],
    /// The rows of the sources that the circuit alone determines, keyed by source and by the log
    /// size of the block that reads them.
    derived: BTreeMap<(Source, usize), Rows>,
}

impl<'a> Sources<'a> {
    fn new(circuit: &'a Circuit, columns: &'a [Column]) -> Self {
        let sources_of = |lookup: &'a Lookup| {
            lookup
                .inputs
                .iter()
                .flat_map(Expr::sources)
                .chain(lookup.masked)
                .map(|source| (source, lookup.log_size))
        };
        let derived = circuit
            .lookups
            .iter()
            .flat_map(sources_of)
            .filter(|(source, _)| circuit.witness_index(*source).is_none());
        let derived: BTreeSet<(Source, usize)> = derived.collect();
        let rows = |(source, log_size)| {
            (
                (source, log_size),
                Rows(Column::from_vec(derived_rows(circuit, source, log_size)).packs),
            )
        };
        Self {
            circuit,
            columns,
            derived: Vec::from_iter(derived).into_par_iter().map(rows).collect(),
        }
    }

    fn rows(&self, source: Source, log_size: usize) -> Rows {
        let Some(index) = self.circuit.witness_index(source) else {
            return self.derived[&(source, log_size)].clone();
        };
        let column = &self.columns[index];
        let tile_log = log_size.min(TILE_LOG);
        if column.len >= 1 << tile_log {
            Rows(column.packs.clone())
        } else {
            Rows(repeat_column(&column.packs, column.len, tile_log).into())
        }
    }

    /// Adds `weight · expr` to a block's denominators. The expression's constant term, and its
    /// coefficient if it is a single source, go into the block's own constant and weights.
    fn add_entry(&self, block: &mut Block, weight: QM31, expr: &Expr, log_size: usize) {
        let (constants, terms): (Vec<Term<'_>>, Vec<Term<'_>>) =
            expr.terms().partition(|term| term.factors.is_empty());
        for term in constants {
            block.constant += weight * signed(term.coef);
        }
        let factors = |term: &Term<'_>| {
            let rows = term.factors.iter().map(|&s| self.rows(s, log_size));
            (signed(term.coef), rows.collect())
        };
        block.tuple.extend(match terms.as_slice() {
            [] => None,
            [term] if term.factors.len() == 1 => {
                let rows = self.rows(term.factors[0], log_size);
                Some((weight * signed(term.coef), Entry::Rows(rows)))
            }
            _ => Some((weight, Entry::Sum(terms.iter().map(factors).collect()))),
        });
    }

    fn block(&self, leaf: &Leaf, alphas: &[QM31], beta: QM31) -> Block {
        let circuit = self.circuit;
        let log_size = leaf.log_size;
        let weights = alphas[1..].iter().map(|&alpha| -alpha);
        let empty = |tag: u32, numerators| Block {
            end: leaf.offset as usize / N_LANES + block_packs(leaf),
            pack_count: block_packs(leaf),
            numerators,
            constant: beta - signed_ext(i64::from(tag)),
            tuple: Vec::new(),
        };
        match leaf.kind {
            LeafKind::Lookup(i) => {
                let lookup = &circuit.lookups[i];
                let numerators = lookup.masked.map(|mask| self.rows(mask, log_size));
                let mut block = empty(circuit.tables[lookup.table].tag, numerators);
                for (weight, expr) in weights.zip(&lookup.inputs) {
                    self.add_entry(&mut block, weight, expr, log_size);
                }
                block
            }
            LeafKind::Table(i) => {
                let table = &circuit.tables[i];
                let multiplicities = self.columns[table.multiplicity as usize].values();
                let negated = StackedRows::from_writer(multiplicities.len(), |out| {
                    let mut sum = Monomials::default();
                    sum.push(signed(-1), [multiplicities]);
                    sum.write(Registers::best(), out);
                });
                let entries = table.columns.iter().map(|column| {
                    Entry::Rows(Rows(
                        Column::from_vec(table_column(column, table.log_size)).packs,
                    ))
                });
                Block {
                    tuple: weights.zip(entries).collect(),
                    ..empty(table.tag, Some(Rows(negated.view_all())))
                }
            }
        }
    }
}

/// Returns the number of packs in a leaf block.
fn block_packs(leaf: &Leaf) -> usize {
    (1usize << leaf.log_size).div_ceil(N_LANES)
}

impl Leaves {
    pub(super) fn new(
        registers: Registers,
        circuit: &Circuit,
        columns: &[Column],
        alpha: QM31,
        beta: QM31,
    ) -> Self {
        let sources = Sources::new(circuit, columns);
        let alphas = powers(alpha, 1 + circuit.tuple_len());
        let (full_blocks, small): (Vec<Leaf>, Vec<Leaf>) = circuit
            .leaves()
            .into_iter()
            .partition(|l| block_packs(l) * N_LANES == 1 << l.log_size);
        let blocks: Vec<Block> = full_blocks
            .par_iter()
            .map(|leaf| sources.block(leaf, &alphas, beta))
            .collect();
        let end = blocks.last().map_or(0, |block| block.end);
        let mut nums = Vec::new();
        let mut dens = Vec::new();
        for leaf in &small {
            let block = sources.block(leaf, &alphas, beta);
            let leaves = block.read(registers, 0, 1);
            nums.extend(&leaves.numerators()[0].to_array()[..1 << leaf.log_size]);
            dens.extend(&leaves.denominators()[0].to_array()[..1 << leaf.log_size]);
        }
        dens.resize(dens.len().next_multiple_of(N_LANES), ONE);
        Self {
            registers,
            blocks,
            small_blocks: (
                Column::new(&nums).packs.to_vec(),
                super::SimdExt::from_host(&dens).packs,
            ),
            pack_count: end + dens.len() / N_LANES,
            log_len: circuit.tree_log(),
            odd_weights: Vec::new(),
        }
    }

    /// Creates the leaves `1 / (beta - index)` of a weighted tree. The columns have one length.
    pub(super) fn of_indices(
        registers: Registers,
        columns: &[&Column],
        beta: QM31,
        odd_weights: &[QM31],
    ) -> Self {
        let block = |(i, column): (usize, &&Column)| Block {
            end: (i + 1) * column.packs.len(),
            pack_count: column.packs.len(),
            numerators: None,
            constant: beta,
            tuple: vec![(-ONE, Entry::Rows(Rows(column.packs.clone())))],
        };
        let blocks: Vec<Block> = columns.iter().enumerate().map(block).collect();
        Self {
            registers,
            pack_count: blocks.last().map_or(0, |block| block.end),
            blocks,
            small_blocks: Default::default(),
            log_len: odd_weights.len(),
            odd_weights: odd_weights.to_vec(),
        }
    }

    /// Returns the factor of the odd numerators in this layer, if the tree is weighted.
    pub(super) fn odd_weight(&self, level: usize) -> Option<QM31> {
        self.odd_weights.get(level).copied()
    }

    /// Returns log2 of the number of leaves, including the padding.
    pub(super) fn log_len(&self) -> usize {
        self.log_len
    }

    /// Returns the number of packs before the implicit 0/1 padding.
    pub(super) fn pack_count(&self) -> usize {
        self.pack_count
    }

    /// Evaluates the entries that read the most columns, and stores up to `max_bytes` of them.
    /// Returns their size in bytes.
    pub(super) fn store_entries(&mut self, max_bytes: usize) -> usize {
        let mut entries = Vec::new();
        for block in &mut self.blocks {
            entries.extend(
                block
                    .tuple
                    .iter_mut()
                    .map(|(_, entry)| (entry, block.pack_count)),
            );
        }
        entries.retain(|(entry, _)| entry.factor_count() >= MIN_STORED_FACTORS);
        entries.sort_by_key(|(entry, _)| std::cmp::Reverse(entry.factor_count()));
        let mut bytes = 0;
        entries.retain(|(_, packs)| {
            let total = bytes + packs * size_of::<PackedM31>();
            if total <= max_bytes {
                bytes = total;
            }
            total <= max_bytes
        });
        entries.into_par_iter().for_each(|(entry, packs)| {
            *entry = Entry::Rows(Rows(
                entry.read(self.registers, 0, packs).into_owned().into(),
            ));
        });
        bytes
    }

    /// Returns the block that has all these packs. Like every range here, they must start at a
    /// multiple of their number.
    fn block(&self, packs: &Range<usize>) -> Option<&Block> {
        self.blocks_from(packs.start)
            .first()
            .filter(|block| packs.end <= block.end)
    }

    /// Returns whether [`Self::chunk`] can read these packs.
    pub(super) fn is_uniform(&self, packs: &Range<usize>) -> bool {
        packs.len() <= TILE_PACKS || self.block(packs).is_some()
    }

    /// Returns the number of base elements that describe a leaf, if the packs are in one block.
    pub(super) fn input_count(&self, packs: &Range<usize>) -> Option<usize> {
        self.block(packs)
            .map(|block| block.tuple.len() + usize::from(block.numerators.is_some()))
    }

    /// Returns whether these packs lie within an unmasked lookup, whose numerators are all 1.
    pub(super) fn are_unmasked(&self, packs: &Range<usize>) -> bool {
        self.block(packs)
            .is_some_and(|block| block.numerators.is_none())
    }

    /// Returns whether these packs lie within an unmasked lookup of one entry. Weights would break
    /// the symmetry that the layers above such leaves rely on.
    pub(super) fn are_range_checks(&self, packs: &Range<usize>) -> bool {
        self.odd_weights.is_empty()
            && self.are_unmasked(packs)
            && self.input_count(packs) == Some(1)
    }

    /// Reads packs that [are uniform](Self::is_uniform). They may be padding.
    pub(super) fn chunk(&self, packs: Range<usize>) -> AffineChunk<'_> {
        let mut chunk = match self.block(&packs) {
            Some(block) => block.read(
                self.registers,
                packs.start + block.pack_count - block.end,
                packs.len(),
            ),
            None => self.mixed_chunk(self.blocks_from(packs.start), packs.start, packs.len()),
        };
        chunk.odd_weight = self.odd_weight(0);
        chunk
    }

    /// Returns the block that has this pack, and all later ones.
    fn blocks_from(&self, pack: usize) -> &[Block] {
        &self.blocks[self.blocks.partition_point(|block| block.end <= pack)..]
    }

    /// Returns a chunk that consists of several whole blocks or of padding. Their tuples differ, so
    /// the four coordinates of the denominators serve as the entries.
    fn mixed_chunk(&self, blocks: &[Block], offset: usize, packs: usize) -> AffineChunk<'_> {
        let mut num = Vec::with_capacity(packs);
        let mut den = Vec::with_capacity(packs);
        for block in blocks
            .iter()
            .take_while(|block| block.end <= offset + packs)
        {
            let leaves = block.read(self.registers, 0, block.pack_count);
            den.extend(leaves.denominators());
            num.extend_from_slice(&leaves.numerators());
        }
        if num.len() < packs {
            let from = offset + num.len() - self.blocks.last().map_or(0, |block| block.end);
            let missing = packs - num.len();
            num.extend(self.small_blocks.0.iter().skip(from).take(missing));
            den.extend(self.small_blocks.1.iter().skip(from).take(missing));
            num.resize(packs, PackedM31::broadcast(signed(0)));
            den.resize(packs, PackedQM31::broadcast(ONE));
        }
        let columns = (0..4).map(|k| den.iter().map(|d| d.into_packed_m31s()[k]).collect());
        // The constant term is zero, and the coefficients are the basis of the extension field.
        let coefficient =
            |k| QM31::from_m31_array(std::array::from_fn(|i| signed((i + 1 == k).into())));
        let are_ones = cast_slice::<_, u32>(&num).iter().all(|&n| n == 1);
        AffineChunk::leaves(
            self.registers,
            packs,
            columns.collect(),
            (0..=4).map(coefficient).collect(),
            (!are_ones).then_some(Cow::Owned(num)),
        )
    }
}

impl Block {
    /// Returns the block's leaves from its pack `offset` on.
    fn read(&self, registers: Registers, offset: usize, packs: usize) -> AffineChunk<'_> {
        let columns = self
            .tuple
            .iter()
            .map(|(_, entry)| entry.read(registers, offset, packs));
        let weights = self.tuple.iter().map(|&(weight, _)| weight);
        let den = std::iter::once(self.constant).chain(weights);
        let numerators = self
            .numerators
            .as_ref()
            .map(|rows| rows.read(offset, packs));
        AffineChunk::leaves(
            registers,
            packs,
            columns.collect(),
            den.collect(),
            numerators,
        )
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::kernels::proof::ProofKernels as _;
    use crate::kernels::reference::Reference;
    use crate::kernels::simd::Simd;
    use crate::prover::logup;
    use crate::prover::tests::Rng;
    use obelysk_protocol::circuit::segment::{Param, PublicColumn};
    use obelysk_protocol::circuit::table::{RowIndex, Table, TableColumn};
    use obelysk_protocol::transcript::{Blake2s, Transcript};
    use std::sync::Arc;

    /// Builds a circuit with lookups that are longer and shorter than a chunk and a pack, and that
    /// read every kind of source.
    pub(in super::super) fn test_circuit(rng: &mut Rng) -> (Circuit, Vec<Vec<M31>>) {
        let logs = [13, 13, 11, 9, 5, 3, 2, 10, 3];
        let columns: Vec<Vec<M31>> = logs.iter().map(|&log| rng.rows(1, log)).collect();
        let column = |log: u32| obelysk_protocol::circuit::segment::Column {
            name: String::new(),
            log_size: log as usize,
        };
        let values = Arc::new((0..64).map(|i| i * i - 50).collect());
        let thresholds = Arc::new(vec![3, 0, 7, 1]);
        let col = Expr::col;
        let mixed = col(0) * col(3) * Expr::public(0)
            + (col(1) - Expr::param(0) * col(4)).scale(-7)
            + Expr::constant(11)
            + col(5);
        let lookup = |table, inputs, log_size, masked| Lookup {
            table,
            inputs,
            log_size,
            masked,
        };
        let lookups = vec![
            lookup(0, vec![col(0), mixed.clone()], 13, Some(Source::Public(1))),
            lookup(0, vec![col(1), col(6)], 13, None),
            lookup(1, vec![mixed], 11, Some(Source::Col(2))),
            lookup(1, vec![col(3) - col(4)], 9, None),
            lookup(
                1,
                vec![Expr::public(0) * col(4)],
                5,
                Some(Source::Public(1)),
            ),
            lookup(0, vec![col(5), Expr::constant(2)], 3, None),
            lookup(1, vec![col(6).scale(3)], 2, None),
        ];
        let table = |tag, log_size, columns, multiplicity| Table {
            name: String::new(),
            tag,
            log_size,
            columns,
            multiplicity,
            index: RowIndex::First { offset: 0 },
        };
        let identity = || TableColumn::Identity { offset: 1 };
        let circuit = Circuit {
            token_log: 2,
            columns: logs.into_iter().map(column).collect(),
            params: vec![Param {
                values: (0..8).collect(),
                log_size: 3,
            }],
            public: vec![
                PublicColumn::Table {
                    values,
                    skip: 1,
                    log_channels: 4,
                },
                PublicColumn::Below {
                    thresholds,
                    log_channels: 3,
                },
            ],
            tables: vec![
                table(5, 10, vec![identity(), TableColumn::LowBits], 7),
                table(9, 3, vec![identity()], 8),
            ],
            lookups,
            ..Circuit::default()
        };
        (circuit, columns)
    }

    /// The tree is large enough that every pass has many tasks, and the last task is incomplete.
    #[test]
    fn recomputing_a_large_tree_in_tiles_gives_the_same_proof() {
        let mut rng = Rng::new(23);
        let (mut circuit, mut columns) = test_circuit(&mut rng);
        circuit.columns[1].log_size = 18;
        columns[1] = rng.rows(1, 18);
        let lookup = |log_size| Lookup {
            table: 1,
            inputs: vec![Expr::col(1)],
            log_size,
            masked: None,
        };
        circuit.lookups[1] = lookup(18);
        circuit.lookups.extend([lookup(18), lookup(19)]);
        let challenges = (rng.felt(), rng.felt());
        let proof = |registers, max_stored_packs| {
            let simd = Simd {
                registers,
                max_stored_packs,
                ..Simd::default()
            };
            let simd_columns: Vec<Column> =
                columns.iter().map(|column| simd.column(column)).collect();
            logup::prove(
                &mut Transcript::<Blake2s>::new("test"),
                &simd,
                &circuit,
                &simd_columns,
                challenges,
            )
        };
        let with_all_layers_stored = proof(Registers::best(), Some(1 << 20));
        assert!(proof(Registers::best(), Some(3000)) == with_all_layers_stored);
        for registers in Registers::all() {
            assert!(proof(registers, None) == with_all_layers_stored);
        }
    }

    #[test]
    fn recomputed_layers_give_the_same_proof() {
        let mut rng = Rng::new(19);
        let (circuit, columns) = test_circuit(&mut rng);
        let challenges = (rng.felt(), rng.felt());
        let transcript = || Transcript::<Blake2s>::new("test");
        let expected = logup::prove(
            &mut transcript(),
            &Reference,
            &circuit,
            &columns,
            challenges,
        );
        for simd in Simd::all() {
            for max_stored_packs in [None, Some(0), Some(40), Some(300), Some(1000)] {
                let simd = Simd {
                    max_stored_packs,
                    registers: simd.registers,
                    ..Simd::default()
                };
                let simd_columns: Vec<Column> =
                    columns.iter().map(|column| simd.column(column)).collect();
                assert_eq!(
                    simd.computes(&simd.leaves(
                        &circuit,
                        &simd_columns,
                        challenges.0,
                        challenges.1
                    )),
                    max_stored_packs.is_some()
                );
                assert!(
                    logup::prove(
                        &mut transcript(),
                        &simd,
                        &circuit,
                        &simd_columns,
                        challenges
                    ) == expected,
                    "{simd:?} {max_stored_packs:?}"
                );
            }
        }
    }
}
