//! Builds the parts of the head that token lists add: the offsets that bring the gaps of listed
//! tokens to 0, the masks of constrained answers, and the sums from which log-probabilities follow.

use super::super::builder::Builder;
use super::super::expr::{Expr, Source};
use super::super::lists::{HeadRow, MASS_GAP_LOGS, MASS_LIMB_LOG, MaskStorage, MassTable};
use super::super::sampling::{LogitNoise, Noise};
use super::super::segment::{Coord, Eval, PublicColumn, Relation};
use super::super::shape::{Blocks, join, rho};
use super::super::table::{RowIndex, TableColumn};
use super::head::GAP_LOGS;
use std::sync::Arc;

/// Tag that separates the lookups of probabilities from those of other tables.
const TAG_MASS: u32 = 442;

/// The public offsets on the listed logits of one block of rows. They are sparse, so they are
/// stored in *layers*: layer k has the k-th listed token of every row.
pub(super) struct ListOffsets {
    layers: Vec<OffsetLayer>,
    logits: Blocks,
}

struct OffsetLayer {
    rows: Arc<Vec<Option<Noise>>>,
    /// For each block of logits, whether a row has its token there.
    has_token: Vec<bool>,
}

impl ListOffsets {
    pub fn new(rows: &[HeadRow], row_log: usize, logits: Blocks) -> Self {
        let layer = |k: usize| {
            let mut offsets = vec![None; 1 << row_log];
            let mut has_token = vec![false; logits.count];
            for (offset, row) in offsets.iter_mut().zip(rows) {
                if let Some(token) = row.list.others.get(k) {
                    *offset = Some(Noise::on_token(token.id, token.gap_offset(row.list.anchor)));
                    has_token[token.id as usize >> logits.log] = true;
                }
            }
            OffsetLayer {
                rows: Arc::new(offsets),
                has_token,
            }
        };
        let count = rows
            .iter()
            .map(|row| row.list.others.len())
            .max()
            .unwrap_or(0);
        Self {
            layers: (0..count).map(layer).collect(),
            logits,
        }
    }

    /// Returns whether no row lists more than its anchor.
    pub fn is_empty(&self) -> bool {
        self.layers.is_empty()
    }

    /// Adds the offsets of a block of logits to `gaps`.
    pub fn add_to(&self, builder: &mut Builder, block: usize, gaps: Expr) -> Expr {
        let layers = self.layers.iter().filter(|layer| layer.has_token[block]);
        layers.fold(gaps, |sum, layer| {
            sum + Expr::public(builder.public(PublicColumn::Noise(LogitNoise {
                rows: layer.rows.clone(),
                first: (block << self.logits.log) as u32,
                count: 1 << self.logits.log,
                log_channels: self.logits.log,
            })))
        })
    }
}

/// The masks of one block of rows, of which at least one has a mask.
pub(super) struct BlockMasks<'a> {
    rows: &'a [HeadRow],
    row_log: usize,
    /// The references to the masks, if the statement stores them.
    references: Option<Arc<Vec<Option<Noise>>>>,
}

impl<'a> BlockMasks<'a> {
    /// Returns the masks of the block of rows with this index, if it has any.
    pub fn new(
        rows: &'a [HeadRow],
        index: usize,
        row_log: usize,
        storage: MaskStorage,
    ) -> Option<Self> {
        rows.iter().find(|row| row.mask.is_some())?;
        let reference = |row: usize| {
            rows.get(row)?.mask.as_ref()?;
            Some(Noise::mask_of_row(((index << row_log) + row) as u32))
        };
        let references = || Arc::new((0..1 << row_log).map(reference).collect());
        Some(Self {
            rows,
            row_log,
            references: (storage == MaskStorage::Statement).then(references),
        })
    }

    /// Returns the column that is 0 for the forbidden tokens in a block of logits, and 1 elsewhere.
    pub fn allowed_tokens(&self, builder: &mut Builder, block: usize, logits: Blocks) -> Source {
        let first = (block << logits.log) as u32;
        if let Some(rows) = self.references.clone() {
            return Source::Public(builder.public(PublicColumn::Noise(LogitNoise {
                rows,
                first,
                count: 1 << logits.log,
                log_channels: logits.log,
            })));
        }
        let mut values = vec![1; 1 << (self.row_log + logits.log)];
        for (cells, id) in values.chunks_mut(1 << self.row_log).zip(first..) {
            for (cell, row) in cells.iter_mut().zip(self.rows) {
                *cell = i32::from(row.mask.as_ref().is_none_or(|mask| mask.allows(id)));
            }
        }
        Source::Public(builder.public(PublicColumn::Table {
            values: Arc::new(values),
            skip: 0,
            log_channels: logits.log,
        }))
    }
}

/// Adds the lookup table of `(high part of a gap, low limb, high limb)`.
pub(super) fn mass_table(builder: &mut Builder, table: &MassTable) -> usize {
    let rows = 1i32 << MASS_GAP_LOGS[1];
    // The one-witness circuits exclude the same largest gaps as without this table.
    let excluded = if builder.hidden_weights {
        1 << (GAP_LOGS[0] - MASS_GAP_LOGS[0])
    } else {
        0
    };
    let highs = || (0..rows).map(|row| row.min(rows - 1 - excluded));
    let limb = |k: usize| {
        let value = |high: i32| table.limbs(i64::from(high) << MASS_GAP_LOGS[0])[k].cast_signed();
        highs().map(value).collect()
    };
    let columns = || {
        let functions = [highs().collect(), limb(0), limb(1)];
        functions
            .map(|values| TableColumn::Function(Arc::new(values)))
            .into()
    };
    builder.table(
        "mass",
        TAG_MASS,
        MASS_GAP_LOGS[1],
        RowIndex::First { offset: 0 },
        columns,
    )
}

/// The columns of one block of logits that one lookup in the table of probabilities fixes.
pub(super) struct MassColumns {
    /// The high part of the gap.
    pub high: u32,
    /// The limbs of the relative probability.
    pub limbs: [u32; 2],
}

impl MassColumns {
    pub fn new(builder: &mut Builder, table: usize, name: &str, log_size: usize) -> Self {
        let columns = [1, 2, 3].map(|k| builder.column(&format!("{name}.{k}"), log_size));
        builder.lookup(table, columns.map(Expr::col).into(), log_size, false);
        let [high, limbs @ ..] = columns;
        Self { high, limbs }
    }
}

/// Proves that the limbs of each scored row add up to the sums that the statement claims. The sums
/// of all rows are committed, because those of padding rows and noisy rows are not public.
pub(super) fn constrain_mass(
    builder: &mut Builder,
    block_index: usize,
    rows: &[HeadRow],
    limbs: &[[u32; 2]],
    logits: Blocks,
) {
    let row_log = builder.circuit().token_log;
    let per_row = |builder: &mut Builder, value: &dyn Fn([u32; 2]) -> u32| {
        let values = rows
            .iter()
            .map(|row| row.mass.map_or(0, value).cast_signed());
        let mut values: Vec<i32> = values.collect();
        values.resize(1 << row_log, 0);
        let column = PublicColumn::Table {
            values: Arc::new(values),
            skip: 0,
            log_channels: 0,
        };
        Expr::public(builder.public(column))
    };
    let is_scored = per_row(builder, &|_| 1);
    for k in 0..2 {
        let name = format!("mass.{block_index}.{k}");
        let sum = builder.column(&name, row_log);
        // The relation below makes this column a sum of limbs, which their lookup bounds.
        let max_sum = ((1 << MASS_LIMB_LOG) - 1) * ((logits.count as i64) << logits.log);
        builder.assume_window(sum, (0, max_sum));
        // A column evaluated with its token variables at 1/2 gives its mean over the tokens.
        let mean = Eval {
            blocks: limbs.iter().map(|columns| columns[k]).collect(),
            lo: join(&[rho(0, row_log), vec![Coord::Half; logits.log]]),
            hi: vec![Coord::Half; logits.hi()],
        };
        let committed = Eval {
            blocks: vec![sum],
            lo: rho(0, row_log),
            hi: Vec::new(),
        };
        let relation = Relation {
            name: format!("{name}.sum"),
            terms: vec![(1 << (logits.log + logits.hi()), mean), (-1, committed)],
            constant: None,
            values: Vec::new(),
        };
        builder.relate(relation, 0);
        let claimed = per_row(builder, &|mass| mass[k]);
        let difference = is_scored.clone() * Expr::col(sum) - claimed;
        builder.constrain(&format!("{name}.claimed"), difference, row_log, &[]);
    }
}
