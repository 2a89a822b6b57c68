//! Fills the columns of attention's scores, and counts their lookups in the same pass.
//!
//! There are columns for each block of queries, block of keys and block of heads. Their cells are
//! indexed by `[key][head][query]`. A few keys at a time are multiplied by the queries, and every
//! cell and table row is derived from those scores while they are in the cache.

use super::super::ColumnBuilder;
use super::features::fill_soft_cap;
use super::row_blocks::{TraceRows, element};
use super::softmax::{ScoreRun, SoftmaxCounts, SoftmaxTables, fill_normaliser};
use bytemuck::cast_slice_mut;
use obelysk_model::infer::int16::{AttentionScores, FeatureTrace, Int16LayerTrace};
use obelysk_model::wide;
use obelysk_parallel::prelude::*;
use obelysk_protocol::circuit::TokenBlocks;
use obelysk_protocol::circuit::continued::PAGE_LOG;
use obelysk_protocol::circuit::descriptor::{Int16Layer, Int16Model};
use obelysk_protocol::circuit::int16::{Mass, ScoreCapTable};
use obelysk_protocol::circuit::passes::VisibleKeys;
use obelysk_protocol::field::M31;
use std::ops::Range;

/// Number of keys that share one pass over the queries.
const KEYS_PER_TILE: usize = 16;

/// Fills the columns of all scores, sinks and normalisers of a layer.
pub(super) fn fill(
    builder: &mut ColumnBuilder<'_>,
    model: &Int16Model,
    spec: &Int16Layer,
    keys: &VisibleKeys,
    rows: TraceRows,
    trace: &Int16LayerTrace,
    feature_trace: &FeatureTrace,
) {
    let cap = spec.features.score_cap.map(ScoreCapTable::new);
    let own = KeySet {
        products: (trace.scores.is_empty())
            .then(|| AttentionScores::new(model, rows.log, trace, feature_trace)),
        visible: &keys.ranges,
        rows: TraceRows {
            count: keys.blocks.len(),
            ..rows
        },
    };
    let inherited = feature_trace.state.as_ref().map(|state| KeySet {
        products: AttentionScores::of_inherited(model, rows.log, trace, feature_trace),
        visible: &state.visible,
        rows: TraceRows::whole(TokenBlocks {
            log: PAGE_LOG,
            count: state.inherited.pages().len(),
        }),
    });
    let key_blocks = own.rows.count + inherited.as_ref().map_or(0, |pages| pages.rows.count);
    let inputs = ScoreInputs {
        trace,
        own,
        inherited,
        rows,
        heads: 1 << model.order().low_log(),
        sinks: &spec.features.sinks,
        shift: spec.score_shift,
        tables: SoftmaxTables::new(
            Mass::of_attention(&spec.features),
            builder.has_column("mass.0.far"),
        ),
        cap,
    };
    let groups = model.heads as usize / inputs.heads;
    let mut pairs = Vec::new();
    for block in 0..rows.count {
        for group in 0..groups {
            let all = (0..key_blocks).map(|keys| BlockPair::new(block, group, keys));
            pairs.extend(all.filter(|pair| builder.has_column(&pair.column_name("index"))));
        }
    }
    for pair in &mut pairs {
        let sum = builder.column_indices.get(pair.column_name("sum").as_str());
        pair.needs_scores = sum.is_some_and(|&sum| builder.needs(sum));
        pair.is_indexed = !builder.has_column(&pair.column_name("p"));
    }
    let (mut indexed, mut others): (Vec<_>, Vec<_>) =
        pairs.iter_mut().partition(|it| it.is_indexed);
    inputs.fill_pairs(builder, inputs.tables, &mut others);
    inputs.fill_pairs(builder, inputs.tables.indexed(), &mut indexed);
    for pairs in pairs.chunk_by_mut(|a, b| a.block == b.block && a.group == b.group) {
        let number = pairs[0].block * groups + pairs[0].group;
        inputs.finish_queries(builder, number, pairs);
    }
}

/// A block of queries and a block of keys, in one block of heads.
#[derive(Default)]
struct BlockPair {
    name: String,
    block: usize,
    group: usize,
    /// The inherited pages are numbered after the token blocks.
    key_block: usize,
    /// The columns [`SoftmaxTables::COLUMNS`]. Those that the circuit lacks are empty.
    cells: [Vec<M31>; 4],
    is_indexed: bool,
    /// The scores, unless they are not needed.
    scores: Vec<M31>,
    needs_scores: bool,
    /// The sums of `p` and of `before` over the keys, indexed by `[head][query]`.
    sums: [Vec<u32>; 2],
}

impl BlockPair {
    fn new(block: usize, group: usize, key_block: usize) -> Self {
        Self {
            name: format!("score.{block}.{key_block}.{group}"),
            block,
            group,
            key_block,
            ..Self::default()
        }
    }

    fn column_name(&self, column: &str) -> String {
        format!("{}.{column}", self.name)
    }
}

/// The keys of a proof's own token blocks, or those of the pages that a link inherits.
struct KeySet<'a> {
    /// The source of the scores, unless the trace has them.
    products: Option<AttentionScores>,
    /// The range of these keys that each query may attend to.
    visible: &'a [(u32, u32)],
    rows: TraceRows,
}

/// The inputs from which the score columns of all heads are computed.
struct ScoreInputs<'a> {
    trace: &'a Int16LayerTrace,
    own: KeySet<'a>,
    inherited: Option<KeySet<'a>>,
    rows: TraceRows,
    /// Number of heads in a block of heads.
    heads: usize,
    sinks: &'a [i32],
    shift: u8,
    tables: SoftmaxTables,
    cap: Option<ScoreCapTable>,
}

impl ScoreInputs<'_> {
    /// Returns the set that has a pair's keys, and their rows in it.
    fn keys_of(&self, pair: &BlockPair) -> (&KeySet<'_>, Range<usize>) {
        let page = pair.key_block.checked_sub(self.own.rows.count);
        let (set, block) =
            (self.inherited.as_ref().zip(page)).unwrap_or((&self.own, pair.key_block));
        (set, set.rows.rows_of(block))
    }

    /// Computes the cells of all pairs in parallel, and reports their lookups to the builder.
    fn fill_pairs(
        &self,
        builder: &mut ColumnBuilder<'_>,
        tables: SoftmaxTables,
        pairs: &mut [&mut BlockPair],
    ) {
        // A lookup that is shorter than a token block repeats its rows, and is counted later. Only
        // a short block's pair with itself can be that small.
        let is_counted = |pair: &BlockPair| {
            let keys = self.keys_of(pair).1.len();
            (self.heads * keys) << self.rows.log_of(pair.block) >= 1 << self.rows.log
        };
        let counted = pairs.iter().filter(|pair| is_counted(pair));
        let lookups = builder.lookups_to_count(counted.map(|pair| pair.column_name("index")));
        // Each pair has one lookup of its exponentials, unless it is indexed, and then one of its
        // remainders.
        let circuit = builder.circuit;
        let mut lookup_tables = lookups.iter().map(|&lookup| circuit.lookups[lookup].table);
        let exp = (!tables.is_indexed())
            .then(|| lookup_tables.next())
            .flatten();
        let Some(overflow) = lookup_tables.next() else {
            return (pairs.par_iter_mut()).for_each(|pair| self.fill_pair(tables, pair, None));
        };
        let overflow_log = circuit.tables[overflow].log_size;
        // Each task counts into its own tables, so it should have more scores than those have rows.
        let longest = pairs.iter().map(|pair| self.keys_of(pair).1.len()).max();
        let scores_per_pair = (self.heads * longest.unwrap_or(1)) << self.rows.log;
        let min_pairs = ((2 << overflow_log) / scores_per_pair)
            .max(pairs.len() / (4 * rayon::current_num_threads()));
        let new_counts = || SoftmaxCounts::new(overflow_log);
        let fill_pair = |mut counts: SoftmaxCounts, pair: &mut &mut BlockPair| {
            let counts_of_pair = is_counted(pair).then_some(&mut counts);
            self.fill_pair(tables, pair, counts_of_pair);
            counts
        };
        let tasks = pairs.par_iter_mut().with_min_len(min_pairs);
        let counts = tasks.fold(new_counts, fill_pair).reduce(SoftmaxCounts::add);
        // Otherwise the lookups stay uncounted, and counting them later names the false one.
        if let Some(counts) = counts.filter(|counts| counts.are_valid(self.shift)) {
            builder.counted.lookups.extend(lookups);
            builder
                .counted
                .hits
                .extend(exp.map(|exp| (exp, counts.exp)));
            builder.counted.hits.insert(overflow, counts.overflow);
        }
    }

    /// Computes the cells of a pair. Where a query does not see a key, only the score is not constant.
    fn fill_pair(
        &self,
        tables: SoftmaxTables,
        pair: &mut BlockPair,
        mut counts: Option<&mut SoftmaxCounts>,
    ) {
        let queries = self.rows.rows_of(pair.block);
        let (key_set, keys) = self.keys_of(pair);
        let width = self.heads * queries.len();
        let new_column = || crate::unfilled::vec(width * keys.len());
        pair.cells = SoftmaxTables::COLUMNS
            .map(|name| tables.has_column(name).then(new_column).unwrap_or_default());
        pair.scores = pair.needs_scores.then(new_column).unwrap_or_default();
        pair.sums = [vec![0; width], vec![0; width]];
        let lambda = self.normalisers(pair);
        let visible_keys = &key_set.visible[queries.clone()];
        let mut tile = vec![0; KEYS_PER_TILE.min(keys.len()) * width];
        let mut scratch = vec![0; 2 * queries.len()];
        for first_key in keys.clone().step_by(KEYS_PER_TILE) {
            let tile_keys = first_key..keys.end.min(first_key + KEYS_PER_TILE);
            self.write_scores(pair, tile_keys.clone(), &mut tile);
            let first_cell = (first_key - keys.start) * width;
            let cells = pair.scores.get_mut(first_cell..).unwrap_or_default();
            wide!(for (cell, &score) in cells.iter_mut().zip(&tile) {
                *cell = element(score);
            });
            if let Some(cap) = &self.cap {
                tile.iter_mut().for_each(|score| *score = cap.apply(*score));
            }
            for (key, scores) in tile_keys.zip(tile.chunks_exact(width)) {
                // Neither end of a query's range is below that of the query before it.
                let first = visible_keys.partition_point(|range| range.1 as usize <= key);
                let end = visible_keys.partition_point(|range| range.0 as usize <= key);
                for start in (0..width).step_by(queries.len()) {
                    let seeing = start + first..start + end.max(first);
                    let cells = pair.cells.each_mut().map(|column| {
                        let column: &mut [u32] = cast_slice_mut(column);
                        let at = (key - keys.start) * width + start;
                        match column.get_mut(at..at + queries.len()) {
                            Some(cells) => {
                                fill_outside(cells, first..end.max(first), tables.masked_cell())
                            }
                            None => &mut [],
                        }
                    });
                    let sums = pair.sums.each_mut().map(|sums| &mut sums[seeing.clone()]);
                    let run = ScoreRun {
                        scores: &scores[seeing.clone()],
                        lambda: &lambda[seeing],
                        shift: self.shift,
                        cells,
                        sums,
                    };
                    tables.fill_run(run, &mut scratch, counts.as_deref_mut());
                }
            }
        }
    }

    /// Writes a pair's scores for some keys, in the layout of its columns.
    fn write_scores(&self, pair: &BlockPair, keys: Range<usize>, out: &mut [i32]) {
        let queries = self.rows.rows_of(pair.block);
        let width = self.heads * queries.len();
        out.fill(0);
        for (i, head) in self.heads_of(pair).enumerate() {
            let out = &mut out[i * queries.len()..];
            if let Some(products) = &self.keys_of(pair).0.products {
                products.add(head, pair.block, keys.clone(), out, width);
                continue;
            }
            for (key, out) in keys.clone().zip(out.chunks_mut(width)) {
                let start = (head * self.own.rows.rows() + key) * self.own.visible.len();
                out[..queries.len()].copy_from_slice(&self.trace.scores[start..][queries.clone()]);
            }
        }
    }

    fn heads_of(&self, pair: &BlockPair) -> Range<usize> {
        pair.group * self.heads..(pair.group + 1) * self.heads
    }

    /// Returns the normalisers of a pair, indexed by `[head][query]`.
    fn normalisers(&self, pair: &BlockPair) -> Vec<i32> {
        let of_head = |head: usize| {
            &self.trace.lambda[head * self.own.visible.len()..][self.rows.rows_of(pair.block)]
        };
        self.heads_of(pair)
            .map(of_head)
            .collect::<Vec<_>>()
            .concat()
    }

    /// Sets the columns of all pairs that have the same queries, and those of softmax `number`, to
    /// which they belong.
    fn finish_queries(
        &self,
        builder: &mut ColumnBuilder<'_>,
        number: usize,
        pairs: &mut [BlockPair],
    ) {
        let lambda = self.normalisers(&pairs[0]);
        let mut sums = vec![[0i64; 2]; lambda.len()];
        for pair in pairs.iter_mut() {
            let [p, before] = &pair.sums;
            for (sum, (&p, &before)) in sums.iter_mut().zip(p.iter().zip(before)) {
                *sum = [sum[0] + i64::from(p), sum[1] + i64::from(before)];
            }
            let cells = std::mem::take(&mut pair.cells);
            for (name, column) in SoftmaxTables::COLUMNS.into_iter().zip(cells) {
                builder.set_elements(&pair.column_name(name), column);
            }
            builder.set_elements(&pair.column_name("sum"), std::mem::take(&mut pair.scores));
            if let Some(cap) = &self.cap {
                fill_soft_cap(builder, &pair.name, cap);
            }
        }
        if !self.sinks.is_empty() {
            let sinks = &self.sinks[self.heads_of(&pairs[0])];
            let distance = |row: usize| lambda[row] - sinks[row * self.heads / lambda.len()];
            let name = format!("sink.{number}");
            self.tables.fill_sink(builder, &name, &distance, &mut sums);
        }
        let [name, slack_name] = ["lambda", "mass"].map(|name| format!("{name}.{number}"));
        fill_normaliser(builder, self.tables, &name, &slack_name, &lambda, &sums);
    }
}

/// Sets the cells outside `range` to `value`, and returns those inside it.
#[inline]
fn fill_outside(cells: &mut [u32], range: Range<usize>, value: u32) -> &mut [u32] {
    if range.len() < cells.len() {
        cells.fill(value);
    }
    &mut cells[range]
}
