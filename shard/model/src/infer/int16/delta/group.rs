//! Runs a *group* of a delta slice: one query head, one key head, and the value heads that read them.
//! Groups are independent, so they are the parallel tasks. Their heads and channels are in that order.

use super::super::decode::normalise_row;
use super::super::features::coarsen;
use super::head::{HeadChunk, HeadRow, HeadStart, MAX_DIM, UNIT_LOG, wrap};
use super::trace::{HeadTrace, Value};
use crate::vector::dot_products;
use crate::wide;
use obelysk_protocol::circuit::descriptor::DeltaRule;
use obelysk_protocol::circuit::int16::delta::{GateTables, SiluTable, row};
use std::sync::Arc;

const CHUNK: usize = DeltaRule::CHUNK;
/// Number of earlier rows that the convolution reads.
pub(super) const HISTORY: usize = DeltaRule::TAPS - 1;
/// Number of a group's heads before its value heads.
pub(super) const KEY_HEADS: usize = 2;

/// The constants of one group.
pub(super) struct Group<'a> {
    pub rule: &'a DeltaRule,
    /// The index of each head among all those of queries, keys and values.
    pub heads: Vec<usize>,
    /// The index of each channel in the projection.
    pub channels: Vec<usize>,
    /// Indexed by `[tap][channel]`.
    taps: Vec<i32>,
}

impl<'a> Group<'a> {
    /// Returns the groups of a layer whose `taps` are indexed by `[block][tap][channel]`.
    pub(crate) fn all(rule: &'a DeltaRule, taps: &[i32]) -> Vec<Self> {
        let key_heads = rule.key_heads as usize;
        let block_log = rule.projected_blocks().log;
        let group = |key_head: usize| {
            let all_heads = KEY_HEADS * key_heads + rule.heads.len();
            let heads: Vec<usize> = (key_head..all_heads).step_by(key_heads).collect();
            let of_head =
                |&head: &usize| (0..rule.head_dim as usize).map(move |c| rule.channel(head, c));
            let channels: Vec<usize> = heads.iter().flat_map(of_head).collect();
            let of_tap = |tap: usize| {
                channels.iter().map(move |&channel| {
                    let block = channel >> block_log;
                    taps[channel + ((HISTORY * block + tap) << block_log)]
                })
            };
            Self {
                rule,
                taps: (0..DeltaRule::TAPS).flat_map(of_tap).collect(),
                heads,
                channels,
            }
        };
        (0..key_heads).map(group).collect()
    }

    pub(crate) const fn dim(&self) -> usize {
        self.rule.head_dim as usize
    }

    /// Returns the index of each value head among the value heads.
    pub(crate) fn value_heads(&self) -> impl ExactSizeIterator<Item = usize> {
        let before = KEY_HEADS * self.rule.key_heads as usize;
        self.heads[KEY_HEADS..]
            .iter()
            .map(move |head| head - before)
    }

    /// Returns the index of each value channel among the value channels.
    pub(crate) fn output_channels(&self) -> Vec<usize> {
        let before = KEY_HEADS * self.rule.key_heads as usize * self.dim();
        let values = &self.channels[KEY_HEADS * self.dim()..];
        values.iter().map(|channel| channel - before).collect()
    }

    /// Returns the start of a sequence.
    pub(crate) fn first_start(&self) -> GroupStart {
        GroupStart {
            history: vec![0; HISTORY * self.channels.len()],
            heads: vec![HeadStart::default(); self.value_heads().len()],
        }
    }
}

/// A group at the start of a chunk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct GroupStart {
    /// The projection in the rows before, indexed by `[row][channel]`.
    pub history: Vec<i16>,
    pub heads: Vec<HeadStart>,
}

/// The projections of a batch, indexed by `[channel][row]`.
#[derive(Clone, Copy)]
pub(super) struct Inputs<'a> {
    pub rows: usize,
    pub projected: &'a [i16],
    /// The channels are all decays, and then all strengths.
    pub gates: &'a [i16],
}

/// The open chunk of a group.
#[derive(Clone, Debug)]
pub(super) struct GroupChunk {
    pub start: Arc<GroupStart>,
    rows: usize,
    /// The start's history, followed by the projection in the chunk's rows.
    inputs: Vec<i16>,
    /// Indexed by `[row][channel]`.
    queries: Vec<i16>,
    keys: Vec<i16>,
    heads: Vec<HeadChunk>,
}

impl GroupChunk {
    pub(crate) fn new(start: Arc<GroupStart>) -> Self {
        Self {
            rows: 0,
            inputs: start.history.clone(),
            queries: Vec::new(),
            keys: Vec::new(),
            heads: vec![HeadChunk::default(); start.heads.len()],
            start,
        }
    }

    pub(crate) const fn is_full(&self) -> bool {
        self.rows == CHUNK
    }

    pub(crate) fn truncate(&mut self, rows: usize) {
        let channels = self.start.history.len() / HISTORY;
        let dim = channels / (KEY_HEADS + self.heads.len());
        self.rows = rows;
        self.inputs.truncate((HISTORY + rows) * channels);
        self.queries.truncate(rows * dim);
        self.keys.truncate(rows * dim);
        self.heads.iter_mut().for_each(|head| head.truncate(rows));
    }

    /// Appends a row of the `inputs`, or a filler, and writes the normalised output of each value head.
    /// `traces` has one for each head, or none. Returns whether a value wrapped around.
    pub(crate) fn push(
        &mut self,
        group: &Group<'_>,
        inputs: Inputs<'_>,
        source: Option<usize>,
        out: &mut [i16],
        traces: &mut [HeadTrace],
    ) -> bool {
        let rule = group.rule;
        let dim = group.dim();
        let t = self.rows;
        let read = |values: &[i16], channel: usize| {
            source.map_or(0, |row| values[channel * inputs.rows + row])
        };
        (self.inputs).extend(
            group
                .channels
                .iter()
                .map(|&channel| read(inputs.projected, channel)),
        );
        self.rows += 1;

        let silu = &mut [0; MAX_DIM][..dim];
        let mut has_wrapped = false;
        let normed = &mut [0; KEY_HEADS * MAX_DIM][..KEY_HEADS * dim];
        // The key comes first, like its products below.
        for (head, out) in [1, 0].into_iter().zip(normed.chunks_exact_mut(dim)) {
            has_wrapped |= self.convolve(group, head, silu, traces.get_mut(head));
            silu.iter_mut().for_each(|value| *value <<= 8);
            normalise_row(rule.eps[head], silu, out);
            if let Some(trace) = traces.get_mut(head) {
                trace.set_row(Value::Normed, t, out);
            }
        }
        let (key, query) = normed.split_at(dim);
        self.keys.extend_from_slice(key);
        self.queries.extend_from_slice(query);
        let products = &mut [[0; 2]; CHUNK][..=t];
        dot_products(&self.keys, normed, dim, products.as_flattened_mut(), 2);
        (products.as_flattened_mut().iter_mut()).for_each(|sum| *sum = coarsen(*sum, UNIT_LOG));

        let tables = GateTables::of(rule.gates.fraction);
        for (member, (head, out)) in group
            .value_heads()
            .zip(out.chunks_exact_mut(dim))
            .enumerate()
        {
            let index = KEY_HEADS + member;
            has_wrapped |= self.convolve(group, index, silu, traces.get_mut(index));
            let row = HeadRow {
                spec: &rule.heads[head],
                tables,
                gates: [head, rule.heads.len() + head].map(|gate| read(inputs.gates, gate)),
                query,
                key,
                value: silu,
                products,
            };
            let start = &self.start.heads[member];
            has_wrapped |= self.heads[member].push(start, &row, out, traces.get_mut(index));
        }
        has_wrapped
    }

    /// Writes the SiLU of one head's convolution in the last row. Returns whether that wrapped around.
    fn convolve(
        &self,
        group: &Group<'_>,
        head: usize,
        out: &mut [i32],
        trace: Option<&mut HeadTrace>,
    ) -> bool {
        let dim = out.len();
        let channels = group.channels.len();
        let scale = group.rule.convolutions[head.min(KEY_HEADS)];
        let last = HISTORY + self.rows - 1;
        let y = &mut [0i32; MAX_DIM][..dim];
        let changed = wide!({
            for back in 0..DeltaRule::TAPS {
                let x = &self.inputs[(last - back) * channels + head * dim..][..dim];
                let taps = &group.taps[back * channels + head * dim..][..dim];
                for ((y, &x), &tap) in y.iter_mut().zip(x).zip(taps) {
                    *y = y.wrapping_add(tap.wrapping_mul(x.into()));
                }
            }
            let mut changed = 0;
            for y in y.iter_mut() {
                let exact = coarsen(*y, scale.shift);
                *y = wrap(exact, 16);
                changed |= exact ^ *y;
            }
            changed
        });
        let table = SiluTable::of(scale.fraction).values();
        for (out, &y) in out.iter_mut().zip(&*y) {
            *out = table[row(y as i16)];
        }
        if let Some(trace) = trace {
            trace.set_row(Value::Convolved, self.rows - 1, y);
            trace.set_row(Value::Silu, self.rows - 1, out);
        }
        changed != 0
    }

    /// Records the values that a traced chunk has once all its rows are known.
    pub(crate) fn finish(&self, group: &Group<'_>, traces: &mut [HeadTrace]) {
        let (key_traces, value_traces) = traces.split_at_mut(KEY_HEADS);
        let mut products = vec![0; self.rows * self.rows];
        for (vectors, trace) in [&self.queries, &self.keys].into_iter().zip(key_traces) {
            dot_products(&self.keys, vectors, group.dim(), &mut products, self.rows);
            trace.set(Value::Products, &products);
        }
        for ((head, start), trace) in self.heads.iter().zip(&self.start.heads).zip(value_traces) {
            head.finish(start, trace);
        }
    }

    /// Opens the chunk after this full one. Returns whether a value wrapped around.
    pub(crate) fn advance(&mut self, traces: &mut [HeadTrace]) -> bool {
        let mut has_wrapped = false;
        let advance = |(member, (head, start)): (usize, (&HeadChunk, &HeadStart))| {
            let (next, wrapped) =
                head.next_start(start, &self.keys, traces.get_mut(KEY_HEADS + member));
            has_wrapped |= wrapped;
            next
        };
        let heads = self
            .heads
            .iter()
            .zip(&self.start.heads)
            .enumerate()
            .map(advance)
            .collect();
        self.inputs
            .drain(..self.inputs.len() - self.start.history.len());
        self.start = Arc::new(GroupStart {
            history: self.inputs.clone(),
            heads,
        });
        self.truncate(0);
        has_wrapped
    }
}
