//! Constrains a softmax, for attention and for the router of a mixture of experts.
//!
//! It needs no division: each row has a *normaliser* Lambda, a key's index is Lambda minus its
//! shifted score, and Lambda is the least integer for which the weights `E(index)` sum to at most
//! 2^15. For each (row, key) four values are committed: the index into the exponential table, a
//! flag that the index is beyond the table, and the table's values `E(index)` and `E(index - 1)`.
//! The [`lean`] form does without the flag, and an [`indexed`] block has only the index. With
//! [`Mass::Fine`], the weights sum to at most 2^20.

use super::super::attention::ExpTables;
use super::super::builder::Builder;
use super::super::descriptor::LayerFeatures;
use super::super::exp::{exp_tables, fine_exp_columns};
use super::super::expr::{Expr, Source};
use super::super::segment::{Coord, Eval, Factor, Relation, Value};
use super::super::shape::{join, kappa, rho};
use super::super::table::{Field, RowIndex, TableColumn};
use super::indexed::{self, MASKED_INDEX};
use super::lean::{self, FAR_COUNT_BITS, FAR_MARK_LOG, LayerForm};
use std::sync::Arc;

/// log2 of the total to which a row of attention weights is normalised.
pub const MASS_LOG: usize = 15;
/// Number of further bits in the weights of fine attention.
pub const FINE_BITS: usize = 5;
/// log2 of the number of rows of the exponential table, `E(i) = round(2^15 e^(-i / 1024))`. E
/// reaches zero well before the last row.
pub const EXP_LOG: usize = 14;
/// log2 of the number of rows of the overflow table, which holds a score's dropped low bits and the
/// index's bits beyond the exponential table.
pub const OVER_LOG: usize = 15;
/// The most bits that can be dropped from a score.
pub(super) const MAX_SCORE_SHIFT: u8 = 12;
/// Tag that separates the exponential table's lookups from those of other tables.
const TAG_EXP: u32 = 322;
/// Tag of the exponential table of fine attention.
const TAG_FINE_EXP: u32 = 455;
/// Base tag of the overflow tables; the score shift g is added to it.
const TAG_OVERFLOW: u32 = 400;

/// The total to which a softmax normalises the weights of a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mass {
    /// 2^15, which routers have too.
    Standard,
    /// 2^20.
    Fine,
}

impl Mass {
    /// Returns the mass of a layer's attention.
    #[must_use]
    pub const fn of_attention(features: &LayerFeatures) -> Self {
        if features.fine_attention {
            Self::Fine
        } else {
            Self::Standard
        }
    }

    /// Returns log2 of the total.
    #[must_use]
    pub const fn log(self) -> usize {
        match self {
            Self::Standard => MASS_LOG,
            Self::Fine => MASS_LOG + FINE_BITS,
        }
    }

    /// Returns the tables `E(i)` and `E(i - 1)`, where `E(0)` is the total.
    #[must_use]
    pub fn exponentials(self) -> [Arc<Vec<i32>>; 2] {
        match self {
            Self::Standard => exp_tables().language,
            Self::Fine => fine_exp_columns(),
        }
    }
}

/// The tables and columns with which a softmax is proved.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SoftmaxForm {
    Plain,
    Lean,
    /// The plain columns, with [`Mass::Fine`]. It has no lean form, because marks would hide the
    /// steps of the table, which [`Softmax::finish`] relies on.
    Fine,
}

impl SoftmaxForm {
    pub(crate) const fn of_attention(features: &LayerFeatures, form: LayerForm) -> Self {
        match (Mass::of_attention(features), form) {
            (Mass::Fine, _) => Self::Fine,
            (Mass::Standard, LayerForm::Plain | LayerForm::Indexed) => Self::Plain,
            (Mass::Standard, LayerForm::Lean) => Self::Lean,
        }
    }

    const fn mass(self) -> Mass {
        match self {
            Self::Plain | Self::Lean => Mass::Standard,
            Self::Fine => Mass::Fine,
        }
    }
}

/// The softmax of a column of rows, over keys that are added in blocks.
pub(super) struct Softmax {
    form: SoftmaxForm,
    exp_table: usize,
    overflow_table: usize,
    shift: u8,
    row_log: usize,
    /// log2 of the number of keys in a block.
    key_log: usize,
    lambda: Expr,
    /// The row sums of `E(index)` in each block.
    weights: Vec<(i64, Eval)>,
    /// The row sums of `E(index - 1)`: the weights that the normaliser Lambda - 1 would give.
    previous_weights: Vec<(i64, Eval)>,
    /// The products that give both row sums of each indexed block.
    indexed_sums: Vec<[usize; 2]>,
    /// The number of keys in those blocks.
    indexed_keys: i64,
}

impl Softmax {
    /// Adds the normaliser's columns. `shift` bits are dropped from every score.
    pub(crate) fn new(
        builder: &mut Builder,
        tables: &ExpTables,
        form: SoftmaxForm,
        name: &str,
        shift: u8,
        row_log: usize,
        key_log: usize,
    ) -> Self {
        let (exp_table, overflow_table) = match form {
            SoftmaxForm::Plain => (exp_table(builder, tables), overflow_table(builder, shift)),
            SoftmaxForm::Fine => (fine_exp_table(builder), overflow_table(builder, shift)),
            SoftmaxForm::Lean => (
                lean::exp_table(builder, tables),
                lean::overflow_table(builder, shift),
            ),
        };
        let low = builder.bound_column(&format!("{name}.0"), row_log, (0, 65_535));
        let limit = 1i64 << (13 - shift.min(13));
        let high = builder.bound_column(&format!("{name}.1"), row_log, (-limit, limit - 1));
        Self {
            form,
            exp_table,
            overflow_table,
            shift,
            row_log,
            key_log,
            lambda: Expr::weighted([(low, 1), (high, 1 << 16)]),
            weights: Vec::new(),
            previous_weights: Vec::new(),
            indexed_sums: Vec::new(),
            indexed_keys: 0,
        }
    }

    /// Adds a block of keys with the scores that `add_scores` builds, and returns the column of
    /// their weights. Where `mask` is 0, the weight is 0.
    pub(crate) fn add_keys(
        &mut self,
        builder: &mut Builder,
        name: &str,
        mask: Option<Source>,
        add_scores: impl FnOnce(&mut Builder) -> Expr,
    ) -> u32 {
        self.add_block(builder, name, self.key_log, mask, add_scores)
    }

    /// Adds a *sink*: one more key in each row, whose weight is dropped. `logit` is its shifted
    /// score.
    pub(crate) fn add_sink(&mut self, builder: &mut Builder, name: &str, logit: Expr) {
        let score = logit.scale(1 << self.shift);
        self.add_block(builder, name, 0, None, |_| score);
    }

    /// Like [`Self::add_keys`], for a block of `2^key_log` keys.
    pub(crate) fn add_block(
        &mut self,
        builder: &mut Builder,
        name: &str,
        key_log: usize,
        mask: Option<Source>,
        add_scores: impl FnOnce(&mut Builder) -> Expr,
    ) -> u32 {
        let n = self.row_log + key_log;
        let mut column = |suffix| builder.column(&format!("{name}.{suffix}"), n);
        let index = column("index");
        let beyond = (self.form != SoftmaxForm::Lean).then(|| column("beyond"));
        let p = column("p");
        let before = column("before");
        let row = [index].into_iter().chain(beyond).chain([p, before]);
        builder.lookup_where(self.exp_table, row.map(Expr::col).collect(), n, mask);
        // The overflow table admits high bits of the distance only if this says that the key is far.
        let flag = beyond.map_or_else(|| Expr::col(before) - Expr::col(p), Expr::col);
        let remainder =
            (self.lambda.clone() - Expr::col(index)).scale(1 << self.shift) - add_scores(builder);
        builder.lookup_over_integers(
            &format!("{name}.rest"),
            self.overflow_table,
            vec![remainder, flag],
            n,
            mask,
            &[],
        );
        if let Some(mask) = mask {
            for (suffix, column) in [("masked", p), ("masked_before", before)] {
                let is_masked = Expr::constant(1) - Expr::source(mask);
                builder.force_zero(
                    &format!("{name}.{suffix}"),
                    is_masked * Expr::col(column),
                    n,
                );
            }
        }
        self.weights.push(row_sum(p, self.row_log, key_log));
        self.previous_weights
            .push(row_sum(before, self.row_log, key_log));
        p
    }

    /// Like [`Self::add_block`], with the whole index as the only column. Returns the claim on the
    /// weights, at the queries of rho and at the heads and keys of kappa.
    pub(crate) fn add_indexed_block(
        &mut self,
        builder: &mut Builder,
        name: &str,
        key_log: usize,
        mask: Option<Source>,
        add_scores: impl FnOnce(&mut Builder) -> Expr,
    ) -> Factor {
        let n = self.row_log + key_log;
        let index = builder.column(&format!("{name}.index"), n);
        // Every index, masked or not, is a row of the histogram, which has at most so many.
        builder.assume_window(index, (0, (1 << indexed::max_index_log(self.shift)) - 1));
        // The index is `Lambda - floor(score / 2^g)` exactly if this lies in `[0, 2^g)`.
        let unit = 1 << self.shift;
        let remainder = (self.lambda.clone() - Expr::col(index)).scale(unit)
            + Expr::constant(unit - 1)
            - add_scores(builder);
        let range = builder.range_table(self.shift.into());
        let rest = format!("{name}.rest");
        builder.lookup_over_integers(&rest, range, vec![remainder], n, mask, &[]);
        if let Some(mask) = mask {
            let is_masked = Expr::constant(1) - Expr::source(mask);
            let excess = Expr::col(index) - Expr::constant(MASKED_INDEX.into());
            builder.force_zero(&format!("{name}.masked"), is_masked * excess, n);
        }
        let query_log = builder.circuit().token_log;
        let vars = n - query_log;
        let claims = builder.claim_entries(&Eval {
            blocks: vec![index],
            lo: join(&[rho(0, query_log), kappa(0, vars)]),
            hi: Vec::new(),
        });
        // The row sums are products too, so that all claims on a block have one point.
        let [weights, previous] = claims;
        let sums = [("p", weights.clone()), ("before", previous)].map(|(suffix, claim)| {
            let head = Factor::Eq {
                offset: 0,
                coords: rho(query_log, self.row_log - query_log),
            };
            builder.product(&format!("{name}.{suffix}"), vars, vec![head, claim])
        });
        self.indexed_sums.push(sums);
        self.indexed_keys += 1 << key_log;
        weights
    }

    /// Proves that Lambda is minimal: the sum at Lambda is at most the mass (the relation "below"),
    /// and the sum at Lambda - 1 is larger ("above").
    ///
    /// # Soundness
    /// Either sum of fine weights could exceed p alone, but not when both relations hold. Their
    /// difference is the sum D of the steps `E(i - 1) - E(i)`, each at most 1,025. For fewer than
    /// 2^19 keys that cannot wrap, so `D = below + above + 1 < 2^17`. And `E(i)` is at most 1,024
    /// times one more than its step, so the weights sum to less than `2^10 (2^17 + 2^19) < 2^30`.
    pub(crate) fn finish(mut self, builder: &mut Builder, name: &str) {
        if self.form == SoftmaxForm::Lean {
            // Take the marks of far keys out of the sum. A false count changes it by more than the
            // slack can make up.
            let window = (0, (1 << FAR_COUNT_BITS) - 1);
            let count = builder.bound_column(&format!("{name}.far"), self.row_log, window);
            let (_, count) = row_sum(count, self.row_log, 0);
            self.previous_weights.push((-(1 << FAR_MARK_LOG), count));
        }
        let mass = 1i64 << self.form.mass().log();
        // The largest entry of the table is `E(-1)`.
        let indexed_bound = self.indexed_keys * i64::from(self.form.mass().exponentials()[1][0]);
        for (side, entry, sign, constant, sums) in [
            ("below", 0, 1, -mass, self.weights),
            ("above", 1, -1, -mass - 1, self.previous_weights),
        ] {
            let indexed_sum = |products: &[usize; 2]| (-1, Value::Accumulator(products[entry]));
            let name = format!("{name}.{side}");
            let slack = Eval {
                blocks: vec![builder.bound_column(&name, self.row_log, (0, 65_535))],
                lo: rho(0, self.row_log),
                hi: Vec::new(),
            };
            let relation = Relation {
                name,
                terms: sums.into_iter().chain([(sign, slack)]).collect(),
                constant: Some((constant, 1, Vec::new())),
                values: self.indexed_sums.iter().map(indexed_sum).collect(),
            };
            match self.form {
                SoftmaxForm::Plain | SoftmaxForm::Lean => builder.relate(relation, indexed_bound),
                SoftmaxForm::Fine => builder.relate_by_argument(relation),
            }
        }
    }
}

/// Returns a relation's term for the sum of a column over the keys of each row. Evaluating the key
/// variables at 1/2 gives the mean.
pub(super) fn row_sum(column: u32, row_log: usize, key_log: usize) -> (i64, Eval) {
    let mean = Eval {
        blocks: vec![column],
        lo: join(&[rho(0, row_log), vec![Coord::Half; key_log]]),
        hi: Vec::new(),
    };
    (1 << key_log, mean)
}

/// Returns the table of `E(i)` and `E(i - 1)` for i in `[0, 2^14)`. Both are zero in the rows whose
/// "beyond" flag is set.
pub(super) fn exp_table(builder: &mut Builder, tables: &ExpTables) -> usize {
    flagged_table(builder, "language.exp", TAG_EXP, tables.language.clone())
}

/// Like [`exp_table`], for [`Mass::Fine`].
fn fine_exp_table(builder: &mut Builder) -> usize {
    flagged_table(builder, "fine.exp", TAG_FINE_EXP, fine_exp_columns())
}

fn flagged_table(
    builder: &mut Builder,
    name: &str,
    tag: u32,
    [at, before]: [Arc<Vec<i32>>; 2],
) -> usize {
    builder.table(
        name,
        tag,
        EXP_LOG + 1,
        RowIndex::Split { low: EXP_LOG as u8 },
        || {
            vec![
                TableColumn::LowBits,
                TableColumn::TopBit,
                TableColumn::HalfFunction(at),
                TableColumn::HalfFunction(before),
            ]
        },
    )
}

/// Returns the overflow table for the score shift g. Its rows are (w, z) with `w = 2^(14+g) hi - r`
/// and `z = [hi != 0]`, where r in `[0, 2^g)` holds the score's dropped bits and `hi` the index's
/// bits beyond the exponential table.
pub(super) fn overflow_table(builder: &mut Builder, shift: u8) -> usize {
    let high = EXP_LOG as u8 + shift;
    builder.table(
        &format!("language.over.{shift}"),
        TAG_OVERFLOW + u32::from(shift),
        OVER_LOG,
        RowIndex::Over { high, low: shift },
        || {
            let remainder = Field {
                from: 0,
                len: shift,
                scale: -1,
            };
            let units = Field {
                from: shift,
                len: OVER_LOG as u8 - shift,
                scale: 1 << high,
            };
            let beyond = (0..1 << OVER_LOG)
                .map(|row| i32::from(row >> shift != 0))
                .collect();
            vec![
                TableColumn::Fields {
                    offset: 0,
                    fields: vec![remainder, units],
                },
                TableColumn::Function(Arc::new(beyond)),
            ]
        },
    )
}
