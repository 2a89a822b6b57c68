//! Builds the parts of the head that token lists add: the offsets that bring the gaps of listed
//! tokens to 0, the masks of constrained answers, the bounds of bounded rows, and the sums from which
//! log-probabilities follow.

use super::super::builder::Builder;
use super::super::expr::{Expr, Source};
use super::super::lists::{
    HeadRow, ListedToken, LogitBounds, MASS_GAP_LOGS, MASS_LIMB_LOG, MaskStorage, MassTable,
};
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

/// Returns the tokens of a row that have an offset. In a bounded row, a candidate's bound already
/// brings its gap to 0.
fn offset_tokens(row: &HeadRow) -> &[ListedToken] {
    match row.bounded {
        Some(_) => &[],
        None => &row.list.others,
    }
}

impl ListOffsets {
    pub(crate) fn new(rows: &[HeadRow], row_log: usize, logits: Blocks) -> Self {
        let layer = |k: usize| {
            let mut offsets = vec![None; 1 << row_log];
            let mut has_token = vec![false; logits.count];
            for (offset, row) in offsets.iter_mut().zip(rows) {
                if let Some(token) = offset_tokens(row).get(k) {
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
            .map(|row| offset_tokens(row).len())
            .max()
            .unwrap_or(0);
        Self {
            layers: (0..count).map(layer).collect(),
            logits,
        }
    }

    /// Returns whether no row lists more than its anchor.
    pub(crate) fn is_empty(&self) -> bool {
        self.layers.is_empty()
    }

    /// Adds the offsets of a block of logits to `gaps`.
    pub(crate) fn add_to(&self, builder: &mut Builder, block: usize, gaps: Expr) -> Expr {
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

/// Returns a reference to each selected row of the block with this index, if the statement stores
/// what the circuit needs to know about them.
fn row_references(
    rows: &[HeadRow],
    index: usize,
    row_log: usize,
    storage: MaskStorage,
    is_selected: fn(&HeadRow) -> bool,
) -> Option<Arc<Vec<Option<Noise>>>> {
    let reference = |row: usize| {
        let number = ((index << row_log) + row) as u32;
        is_selected(rows.get(row)?).then_some(Noise::mask_of_row(number))
    };
    (storage == MaskStorage::Statement)
        .then(|| Arc::new((0..1 << row_log).map(reference).collect()))
}

/// Returns the column of these rows' references, for a block of logits.
fn reference_column(rows: Arc<Vec<Option<Noise>>>, block: usize, logits: Blocks) -> PublicColumn {
    PublicColumn::Noise(LogitNoise {
        rows,
        first: (block << logits.log) as u32,
        count: 1 << logits.log,
        log_channels: logits.log,
    })
}

/// The bounds of one block of rows, of which at least one is bounded.
pub(super) struct BlockBounds<'a> {
    rows: &'a [HeadRow],
    row_log: usize,
    bounds: &'a LogitBounds,
    /// The references to the bounded rows, if the statement stores their bounds.
    references: Option<Arc<Vec<Option<Noise>>>>,
}

impl<'a> BlockBounds<'a> {
    /// Returns the bounds of the block of rows with this index, if it has any.
    pub(crate) fn new(
        rows: &'a [HeadRow],
        index: usize,
        row_log: usize,
        storage: MaskStorage,
        bounds: &'a LogitBounds,
    ) -> Option<Self> {
        let is_bounded = |row: &HeadRow| row.bounded.is_some();
        rows.iter().any(is_bounded).then(|| Self {
            rows,
            row_log,
            bounds,
            references: row_references(rows, index, row_log, storage, is_bounded),
        })
    }

    /// Returns the vector over the rows that is 1 in bounded rows, and 0 elsewhere.
    pub(crate) fn indicator(&self, builder: &mut Builder) -> Expr {
        let is_bounded = self.rows.iter().map(|row| row.bounded.is_some().into());
        row_vector(builder, is_bounded.collect())
    }

    /// Returns the column of the bounds on a block of logits, which is 0 in other rows.
    pub(crate) fn column(&self, builder: &mut Builder, block: usize, logits: Blocks) -> Expr {
        if let Some(rows) = self.references.clone() {
            return Expr::public(builder.public(reference_column(rows, block, logits)));
        }
        let first = (block << logits.log) as u32;
        let mut values = vec![0; 1 << (self.row_log + logits.log)];
        for (index, row) in self.rows.iter().enumerate() {
            let Some(token) = row.bounded else {
                continue;
            };
            let Some(bounds) = self.bounds.of_tokens(token, first, 1 << logits.log) else {
                builder.fail_shape("a bounded row has no bounds".to_owned());
                continue;
            };
            for (cells, bound) in values.chunks_exact_mut(1 << self.row_log).zip(bounds) {
                cells[index] = bound;
            }
        }
        Expr::public(builder.public(PublicColumn::Table {
            values: Arc::new(values),
            skip: 0,
            log_channels: logits.log,
        }))
    }
}

/// Returns a public vector with one value for each row of a block, and 0 for its padding rows.
fn row_vector(builder: &mut Builder, mut values: Vec<i32>) -> Expr {
    values.resize(1 << builder.circuit().token_log, 0);
    Expr::public(builder.public(PublicColumn::Table {
        values: Arc::new(values),
        skip: 0,
        log_channels: 0,
    }))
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
    pub(crate) fn new(
        rows: &'a [HeadRow],
        index: usize,
        row_log: usize,
        storage: MaskStorage,
    ) -> Option<Self> {
        let is_masked = |row: &HeadRow| row.mask.is_some();
        rows.iter().any(is_masked).then(|| Self {
            rows,
            row_log,
            references: row_references(rows, index, row_log, storage, is_masked),
        })
    }

    /// Returns the column that is 0 for the forbidden tokens in a block of logits, and 1 elsewhere.
    pub(crate) fn allowed_tokens(
        &self,
        builder: &mut Builder,
        block: usize,
        logits: Blocks,
    ) -> Source {
        let first = (block << logits.log) as u32;
        if let Some(rows) = self.references.clone() {
            return Source::Public(builder.public(reference_column(rows, block, logits)));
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
    /// Adds the columns. Where `allowed` is 0 they are free. A scored row has no such cell, and the
    /// sums of other rows are compared with nothing.
    pub(crate) fn new(
        builder: &mut Builder,
        table: usize,
        name: &str,
        log_size: usize,
        allowed: Option<Source>,
    ) -> Self {
        let columns = [1, 2, 3].map(|k| builder.column(&format!("{name}.{k}"), log_size));
        builder.lookup_where(table, columns.map(Expr::col).into(), log_size, allowed);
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
        row_vector(builder, values.collect())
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
