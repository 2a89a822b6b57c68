//! Holds the recurrent state of a sequence during generation, and runs a delta slice on a batch of new
//! rows.

use super::super::super::sequences::InputToken;
use super::group::{Group, GroupChunk, GroupStart, Inputs};
use super::retention::Retention;
use obelysk_parallel::prelude::*;
use obelysk_protocol::circuit::descriptor::DeltaRule;
use std::collections::BTreeMap;
use std::sync::Arc;

/// One group of one sequence.
#[derive(Clone, Debug)]
struct GroupCache {
    open: GroupChunk,
    /// The starts of earlier chunks, by position. Forks share them.
    starts: BTreeMap<usize, Arc<GroupStart>>,
}

/// One layer of one sequence. It stays empty unless the layer is a delta slice that the CPU runs.
#[derive(Clone, Debug, Default)]
pub(crate) struct RecurrentCache {
    retention: Retention,
    groups: Vec<GroupCache>,
}

impl RecurrentCache {
    /// Returns the most of the first `rows` rows after which all these layers can resume.
    pub(crate) fn resumable<'a>(layers: impl IntoIterator<Item = &'a Self>, rows: usize) -> usize {
        let layers = layers.into_iter().filter(|layer| !layer.groups.is_empty());
        layers.fold(rows, |rows, layer| layer.retention.resumable(rows))
    }

    /// Cuts the sequence back to the resumable of its first `rows` rows.
    pub(crate) fn truncate(&mut self, rows: usize) {
        let mut retention = self.retention.clone();
        retention.truncate(rows);
        self.cut_to(retention);
    }

    /// Returns the cache of a sequence that shares the first `rows` rows. It has the resumable ones.
    pub(crate) fn forked(&self, rows: usize) -> Self {
        let mut copy = self.clone();
        copy.cut_to(self.retention.forked(rows));
        copy
    }

    fn cut_to(&mut self, retention: Retention) {
        let open = retention.open();
        if retention.rows() == 0 {
            self.groups.clear();
        }
        for group in &mut self.groups {
            match group.starts.get(&open) {
                Some(start) => group.open = GroupChunk::new(start.clone()),
                None => group.open.truncate(retention.rows() - open),
            }
            group
                .starts
                .retain(|&position, _| retention.retains(position));
        }
        self.retention = retention;
    }
}

/// The new rows of one group of one sequence.
struct Task<'a> {
    group: &'a Group<'a>,
    cache: &'a mut GroupCache,
    /// The first position of the open chunk.
    open: usize,
    retention: &'a Retention,
    rows: &'a [usize],
}

impl Task<'_> {
    /// Returns the outputs, indexed by `[row][head][channel]`, and the rows in which a value wrapped.
    fn run(&mut self, inputs: Inputs<'_>) -> (Vec<i16>, Vec<usize>) {
        let width = self.group.value_heads().len() * self.group.dim();
        let mut outputs = vec![0; self.rows.len() * width];
        let mut wrapped = Vec::new();
        let GroupCache { open, starts } = self.cache;
        for (&row, out) in self.rows.iter().zip(outputs.chunks_exact_mut(width)) {
            let mut has_wrapped = false;
            if open.is_full() {
                if self.retention.retains(self.open) {
                    starts.insert(self.open, open.start.clone());
                }
                self.open += DeltaRule::CHUNK;
                has_wrapped = open.advance(&mut []);
            }
            has_wrapped |= open.push(self.group, inputs, Some(row), out, &mut []);
            wrapped.extend(has_wrapped.then_some(row));
        }
        starts.retain(|&position, _| self.retention.retains(position));
        (outputs, wrapped)
    }
}

/// Appends the rows of `tokens` to the `caches` of their sequences. Returns the normalised outputs,
/// indexed by `[row][channel]`, and the rows in which a value wrapped around.
pub(super) fn run(
    groups: &[Group<'_>],
    inputs: Inputs<'_>,
    tokens: &[InputToken],
    caches: &mut [RecurrentCache],
) -> (Vec<i16>, Vec<usize>) {
    let mut rows = vec![Vec::new(); caches.len()];
    for (row, token) in tokens.iter().enumerate() {
        rows[token.sequence].push(row);
    }
    let mut tasks = Vec::new();
    for (cache, rows) in caches
        .iter_mut()
        .zip(&rows)
        .filter(|(_, rows)| !rows.is_empty())
    {
        let new_cache = |group: &Group<'_>| GroupCache {
            open: GroupChunk::new(Arc::new(group.first_start())),
            starts: BTreeMap::new(),
        };
        if cache.groups.is_empty() {
            cache.groups = groups.iter().map(new_cache).collect();
        }
        let open = cache.retention.open();
        cache.retention.append(rows.len());
        let retention = &cache.retention;
        tasks.extend(
            groups
                .iter()
                .zip(&mut cache.groups)
                .map(|(group, cache)| Task {
                    group,
                    cache,
                    open,
                    retention,
                    rows,
                }),
        );
    }
    let results: Vec<_> = tasks.par_iter_mut().map(|task| task.run(inputs)).collect();
    let width: usize = groups
        .iter()
        .map(|group| group.value_heads().len() * group.dim())
        .sum();
    let mut outputs = vec![0; tokens.len() * width];
    let mut all_wrapped = Vec::new();
    for (task, (own, wrapped)) in tasks.iter().zip(results) {
        let channels = task.group.output_channels();
        for (&row, own) in task.rows.iter().zip(own.chunks_exact(channels.len())) {
            for (&channel, &value) in channels.iter().zip(own) {
                outputs[row * width + channel] = value;
            }
        }
        all_wrapped.extend(wrapped);
    }
    (outputs, all_wrapped)
}
