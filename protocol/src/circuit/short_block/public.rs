//! Tabulates the rows of public columns and parameters that remain in a short block.

use super::DroppedVariables;
use crate::circuit::expr::Source;
use crate::circuit::segment::{Circuit, PublicColumn};
use std::ops::Range;
use std::sync::{Arc, Mutex, PoisonError};

/// The variables on which a public source depends, and those that its reader drops.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Axes {
    pub token_log: usize,
    /// The number of variables between the token and the channel.
    pub skip: usize,
    pub log_channels: usize,
    pub dropped: DroppedVariables,
}

impl Axes {
    /// Returns the channel variables of the shortened source. Its lowest ones may have moved into the
    /// token axis.
    fn remaining_channels(self) -> Range<usize> {
        let first = self.token_log + self.skip;
        let remaining = |count| self.dropped.remaining(count).max(self.token_log);
        remaining(first)..remaining(first + self.log_channels)
    }

    /// Returns the table of `value(token, channel)` over the variables that remain.
    fn tabulate(self, value: impl Fn(usize, usize) -> i32) -> Arc<Vec<i32>> {
        let Self {
            token_log,
            skip,
            log_channels,
            dropped,
        } = self;
        let channels = self.remaining_channels();
        let bits = |row: u64, from: usize, len: usize| (row >> from & ((1 << len) - 1)) as usize;
        let low: Vec<u64> = (0..1 << token_log)
            .map(|k| dropped.whole_index(k))
            .collect();
        let high = (0..1 << channels.len()).map(|k| dropped.whole_index(k << channels.start));
        let rows = high.flat_map(|high| low.iter().map(move |low| low | high));
        let cell = |row| {
            value(
                bits(row, 0, token_log),
                bits(row, token_log + skip, log_channels),
            )
        };
        Arc::new(rows.map(cell).collect())
    }

    fn column(self, values: Arc<Vec<i32>>) -> PublicColumn {
        let channels = self.remaining_channels();
        PublicColumn::Table {
            values,
            skip: channels.start - self.token_log,
            log_channels: channels.len(),
        }
    }
}

#[derive(Debug)]
struct ShortTable {
    whole: Arc<Vec<i32>>,
    axes: Axes,
    short: Arc<Vec<i32>>,
}

/// The shortened rotary tables of one statement, which all its layers share.
#[derive(Clone, Debug, Default)]
pub(crate) struct ShortTables(Arc<Mutex<Vec<ShortTable>>>);

impl ShortTables {
    /// Shortens a table. The same allocation with the same axes gives the same allocation.
    pub(crate) fn get_or_compute(&self, whole: &Arc<Vec<i32>>, axes: Axes) -> Arc<Vec<i32>> {
        // A poisoned lock is harmless, because only complete tables are stored.
        let mut tables = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let matches = |table: &&ShortTable| Arc::ptr_eq(&table.whole, whole) && table.axes == axes;
        if let Some(table) = tables.iter().find(matches) {
            return table.short.clone();
        }
        let short = axes.tabulate(|t, c| whole[t + (c << axes.token_log)]);
        tables.push(ShortTable {
            whole: whole.clone(),
            axes,
            short: short.clone(),
        });
        short
    }

    /// Returns the remaining rows of a public source, unless it is of a kind that no layer has.
    pub(super) fn remaining_rows(
        &self,
        circuit: &Circuit,
        source: Source,
        dropped: DroppedVariables,
    ) -> Option<PublicColumn> {
        let token_log = circuit.token_log;
        let axes = |skip, log_channels| Axes {
            token_log,
            skip,
            log_channels,
            dropped,
        };
        match source {
            Source::Param(i) => {
                let param = &circuit.params[i as usize];
                let axes = axes(0, param.log_size);
                Some(axes.column(axes.tabulate(|_, c| param.values.get(c).copied().unwrap_or(0))))
            }
            Source::Public(i) => match &circuit.public[i as usize] {
                PublicColumn::Table {
                    values,
                    skip,
                    log_channels,
                } => {
                    let axes = axes(*skip, *log_channels);
                    Some(axes.column(self.get_or_compute(values, axes)))
                }
                PublicColumn::Keys { visible, heads_log } => {
                    let axes = axes(*heads_log, token_log);
                    let sees = |t: usize, key| (visible[t].0..visible[t].1).contains(&(key as u32));
                    Some(axes.column(axes.tabulate(|t, key| sees(t, key).into())))
                }
                PublicColumn::Below { .. } | PublicColumn::Noise(_) => None,
            },
            Source::Col(_) | Source::Sum(_) | Source::Mask => None,
        }
    }
}
