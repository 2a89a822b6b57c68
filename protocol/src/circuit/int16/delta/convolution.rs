//! Adds the causal convolution and the SiLU that turn a delta slice's projection into its queries,
//! keys and values.

use super::super::super::builder::Builder;
use super::super::super::descriptor::{DeltaRule, WrappedScale};
use super::super::super::expr::Expr;
use super::super::super::segment::{Eval, Relation, Value};
use super::super::super::shape::{join, kappa, rho};
use super::super::features::DeclaredMatrix;
use super::super::projection::WINDOW;
use super::super::scale::NormRows;
use super::super::{Limbs, StreamBits, norm};
use super::gadgets::require_wrapped;
use super::layout::Layout;
use super::moves::{RowMap, RowSource, claim_at, copy};
use super::slots::TAIL_ROWS_LOG;
use super::tables::{silu_bytes_table, silu_table};

/// The size of 256 times a SiLU, which the norms of queries and keys read.
const NORM_INPUT_BITS: StreamBits = StreamBits(27);
const TAIL_ROWS: usize = 1 << TAIL_ROWS_LOG;

/// One projected block.
pub(super) struct Projected {
    /// Its index among the projected blocks.
    pub index: usize,
    /// Its column in each token block.
    pub x: RowSource,
    pub scale: WrappedScale,
    /// The epsilon of its norm. Values have none.
    pub eps: Option<u64>,
}

impl Projected {
    /// Adds the convolution, and returns the query, key or value column of each aligned block.
    pub(crate) fn convolve(
        &mut self,
        builder: &mut Builder,
        layout: &Layout<'_>,
        taps: DeclaredMatrix,
    ) -> Vec<u32> {
        let log_size = layout.channel_vars();
        // Taps need no range check, because the rounding has one witness for any residue.
        let taps: [u32; DeltaRule::TAPS] = std::array::from_fn(|back| {
            let name = format!("delta.tap.{}.{back}", self.index);
            let column = builder.column(&name, log_size);
            let weights = taps.input(
                builder,
                &name,
                2 * (DeltaRule::TAPS * self.index + back),
                WINDOW,
            );
            builder.force_zero(&name, Expr::col(column) - weights, log_size);
            column
        });
        let convolve = |block: usize| {
            let name = format!("delta.conv.{}.{block}", self.index);
            let inputs = self.shifted_inputs(builder, layout, &name, block);
            let terms = taps
                .iter()
                .zip(inputs)
                .map(|(&tap, x)| Expr::col(tap) * Expr::col(x));
            let y = builder.column(&format!("{name}.y"), log_size);
            require_wrapped(builder, terms.sum(), y, self.scale.shift, log_size);
            self.activate(builder, layout, &name, y)
        };
        (0..layout.maps.len()).map(convolve).collect()
    }

    /// Returns the columns of the inputs that are 0 to 3 positions before an aligned block's rows.
    fn shifted_inputs(
        &mut self,
        builder: &mut Builder,
        layout: &Layout<'_>,
        name: &str,
        block: usize,
    ) -> [u32; DeltaRule::TAPS] {
        let inherited = layout.cuts.first().filter(|_| block == 0);
        let mut tail = None;
        std::array::from_fn(|back| {
            if back == 0 && layout.rows.is_in_place() {
                return self.x.column(block);
            }
            let mut products = self.x.pick(builder, &layout.maps[block].back[back]);
            // A link's first rows read the rows before them from the tail that it inherits.
            if let Some(cut) = inherited.filter(|_| back > 0) {
                let tail = tail.get_or_insert_with(|| {
                    let channels = rho(layout.row_log, layout.channel_vars() - layout.row_log);
                    let point = join(&[kappa(0, TAIL_ROWS_LOG), channels]);
                    claim_at(builder, cut.tails[self.index], point)
                });
                let rows = 0..back.min(1 << layout.row_log);
                let entries = rows.map(|row| (row as u32, (TAIL_ROWS + row - back) as u32));
                let selection = builder.selection(TAIL_ROWS_LOG, entries.collect());
                products.push((TAIL_ROWS_LOG, vec![selection, tail.clone()]));
            }
            copy(
                builder,
                &format!("{name}.x{back}"),
                products,
                layout.channel_vars(),
                WINDOW,
            )
        })
    }

    /// Looks up the SiLU of `y`, which also bounds it, and normalises queries and keys.
    fn activate(&self, builder: &mut Builder, layout: &Layout<'_>, name: &str, y: u32) -> u32 {
        let log_size = layout.channel_vars();
        let Some(eps) = self.eps else {
            let value = builder.column(&format!("{name}.silu"), log_size);
            let table = silu_table(builder, self.scale.fraction);
            builder.lookup(table, [y, value].map(Expr::col).into(), log_size, false);
            return value;
        };
        let [low, high] =
            ["low", "high"].map(|limb| builder.column(&format!("{name}.{limb}"), log_size));
        let table = silu_bytes_table(builder, self.scale.fraction);
        builder.lookup(table, [y, low, high].map(Expr::col).into(), log_size, false);
        let x = Limbs {
            limbs: [Vec::new(), vec![low], vec![high]],
            log: log_size,
        };
        let rows = NormRows {
            name: &format!("{name}.norm"),
            log: layout.head_vars(),
        };
        norm::norm_rows(builder, rows, &x, NORM_INPUT_BITS, eps).blocks[0]
    }

    /// Ties this block's tail in each new slot to the three rows before the cut, and for values to the
    /// `clock`'s fraction in the last of them.
    pub(crate) fn write_tails(
        &mut self,
        builder: &mut Builder,
        layout: &Layout<'_>,
        mut clock: Option<&mut RowSource>,
    ) {
        for cut in layout.cuts.iter().skip(1) {
            // The selections repeat every four rows, so they do not depend on rho's other row bits.
            let inputs = RowMap::new(builder, 0, |row| {
                (row % TAIL_ROWS > 0).then(|| cut.row - TAIL_ROWS + row % TAIL_ROWS)
            });
            let mut products = self.x.pick(builder, &inputs);
            if let Some(clock) = &mut clock {
                let last = RowMap::new(builder, 0, |row| {
                    (row % TAIL_ROWS == 0).then(|| cut.row - 1)
                });
                products.extend(clock.pick(builder, &last));
            }
            let name = format!("delta.tail.{}.{}", cut.row, self.index);
            let accumulator =
                |(vars, factors)| (1, Value::Accumulator(builder.product(&name, vars, factors)));
            let values = products.into_iter().map(accumulator).collect();
            let channels = rho(layout.row_log, layout.channel_vars() - layout.row_log);
            let tail = Eval {
                blocks: vec![cut.tails[self.index]],
                lo: join(&[rho(0, TAIL_ROWS_LOG), channels]),
                hi: Vec::new(),
            };
            // Each cell of the tail is a copy of at most one cell, so nothing can wrap.
            builder.relate_by_argument(Relation {
                name,
                terms: vec![(1, tail)],
                constant: None,
                values,
            });
        }
    }
}
