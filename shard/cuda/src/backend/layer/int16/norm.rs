//! Computes RMSNorms: of the residual stream, of projections, and of a branch's output.

use super::super::column_store::{ColumnTargets, block_names, part_block_names};
use super::{Cells, Int16Pass, NULL, optional_targets, u32_arg, u64_arg};
use crate::device::Device;
use obelysk_model::gains;
use obelysk_protocol::circuit::TokenBlocks;
use obelysk_protocol::circuit::descriptor::{FeatureMatrix, NormShape, NormSpec, PostNorm, QkNorm};
use obelysk_protocol::circuit::int16::{SIGMA, reciprocals};

// `features.cu` repeats these constants.
const _: () = assert!(QkNorm::GAIN_LOG == 14 && PostNorm::LOW_LOG == 12);

/// Target number of threads that write the columns of a norm's rows.
const SCALE_THREADS: usize = 1 << 14;
/// Maximum number of them for one row. Each computes all its columns, and writes a few.
const MAX_SCALE_STRANDS: usize = 12;

/// Returns the suffixes of a norm's per-row columns, in the order in which the `scale_rows` kernel
/// writes them. `g` are the 32 base-4 digits of the row's sum of squares. That sum is divided by
/// `4^sigma` to index a table of reciprocal square roots, and `o` has one flag per possible
/// `sigma`. Next come the table's value and the parts into which it and the row's scale are split.
/// `s` are the sums of products of two limbs, each with its low and high half, and `c` are carries.
fn norm_row_suffixes(has_low_limb: bool) -> Vec<String> {
    let mut suffixes: Vec<String> = (0..32).map(|k| format!(".row.g{k}")).collect();
    suffixes.extend(SIGMA.map(|sigma| format!(".row.o{sigma}")));
    suffixes.extend(
        ["recip", "r1", "r0", "r1.top", "quotient", "rest"].map(|suffix| format!(".row.{suffix}")),
    );
    let pairs = ["00", "01", "02", "11", "12", "22"].into_iter();
    for pair in pairs.filter(|pair| has_low_limb || !pair.starts_with('0')) {
        suffixes.extend([
            format!(".s{pair}"),
            format!(".row.s{pair}l"),
            format!(".row.s{pair}h"),
        ]);
    }
    suffixes.extend((0..3).map(|k| format!(".row.c{k}")));
    suffixes
}

/// The result of a norm.
pub(super) struct Normed<D: Device> {
    pub values: Cells<D>,
    /// The factor by which each row was scaled.
    mantissas: Cells<D>,
}

impl<D: Device> Int16Pass<'_, '_, D> {
    /// Computes a norm and writes its columns.
    pub(in super::super) fn norm(
        &mut self,
        name: &str,
        x: &Cells<D>,
        spec: &NormSpec,
    ) -> Option<Cells<D>> {
        let blocks = block_names(name, self.blocks.count);
        Some(self.write_norm(&blocks, x, &[spec.eps])?.values)
    }

    /// Computes a norm that has no columns in this segment.
    pub(super) fn normalise(&self, x: &Cells<D>, spec: &NormSpec) -> Cells<D> {
        self.compute_norm(x, &[spec.eps], None, None).values
    }

    /// Normalises the queries (`side` 0) or the keys (1), and applies their gains.
    pub(super) fn qk_norm(&mut self, spec: QkNorm, side: usize, y: &Cells<D>) -> Option<Cells<D>> {
        let model = self.input.model;
        let name = ["q", "k"][side];
        let gains = self.gains(gains::QK[side], 0)?;
        let shape = model.qk_norm_shape(side, spec.per_head);
        let scaled = self.projection_norm(name, shape, spec.eps[side], Some(&gains), y)?;
        self.write_column(&scaled, name, ".scaled")?;
        Some(scaled)
    }

    /// Normalises the output `y` of the projection `name`, and applies any gains.
    pub(super) fn projection_norm(
        &mut self,
        name: &str,
        shape: NormShape,
        eps: u64,
        gains: Option<&Cells<D>>,
        y: &Cells<D>,
    ) -> Option<Cells<D>> {
        self.write_limbs(
            y,
            &self.existing_blocks(name, ".low"),
            &[".low", ".high"],
            8,
        )?;
        // Each head is a row of the norm, and heads form `groups` blocks of `2^low_log`.
        let low_log = shape.heads_log;
        let groups = shape.groups;
        let order = [
            u32_arg(low_log),
            u32_arg(shape.blocks.log - low_log),
            u32_arg(groups),
        ];
        let x = self.compute_runs("qk_norm_inputs", y.len, &[&[y.arg()], &order]);
        let blocks = part_block_names(&format!("{name}_norm"), self.blocks.count, groups);
        let rows = TokenBlocks {
            log: self.blocks.log + low_log,
            count: blocks.len(),
        };
        let normed = self.with_blocks(rows).write_norm(&blocks, &x, &[eps])?;
        let gains = gains.map_or(NULL, Cells::arg);
        let inputs = [normed.values.arg(), gains];
        Some(self.compute_runs("qk_norm_outputs", y.len, &[&inputs, &order]))
    }

    /// Normalises a branch's output, and returns its products with the two limbs of the gains.
    pub(super) fn post_norm(
        &mut self,
        name: &str,
        spec: PostNorm,
        gains: FeatureMatrix,
        x: &Cells<D>,
    ) -> Option<Cells<D>> {
        let normed = self.write_norm(&block_names(name, self.blocks.count), x, &[spec.eps])?;
        let low_gains = self.gains(gains, 0)?;
        let high_gains = self.gains(gains, 1)?;
        let fractions = if spec.keeps_fraction {
            let blocks = self.existing_nested_blocks(name, ".fraction");
            Some(self.take_targets(&blocks, &[".fraction"], x.len)?)
        } else {
            None
        };
        let [addresses, log] = optional_targets(fractions.as_ref());
        let acc = self.pass.allocate_cells(2 * x.len);
        let args = [
            x.arg(),
            normed.mantissas.arg(),
            low_gains.arg(),
            high_gains.arg(),
            addresses,
            log,
            acc.arg(),
        ];
        self.launch_runs("post_norm_products", x.len, &[&args]);
        Some(acc)
    }

    /// Returns one limb of a norm's gains for one block of rows, and writes its columns.
    fn gains(&mut self, kind: FeatureMatrix, limb: u32) -> Option<Cells<D>> {
        let channels = self.input.model.blocks_of(kind.projection()?);
        let gains = self
            .pass
            .gather_gains(self.matrix_index(kind)?, channels, limb)?;
        for suffix in [format!(".{limb}"), format!(".{limb}.sum")] {
            self.over(&(0..1))
                .write_column(&gains, kind.name(), &suffix)?;
        }
        Some(gains)
    }

    /// Computes a norm and writes its columns. `blocks` has a name for each block of rows. The epsilons
    /// share the rows equally.
    pub(super) fn write_norm(
        &mut self,
        blocks: &[String],
        x: &Cells<D>,
        eps: &[u64],
    ) -> Option<Normed<D>> {
        // The input of a QK norm has no low limb.
        let has_low_limb = self
            .pass
            .store
            .contains(&format!("{}.s00", blocks.first()?));
        let targets = self.take_targets(blocks, &norm_row_suffixes(has_low_limb), self.rows())?;
        let cells = self.take_targets(&self.existing_blocks_of(blocks, ".u"), &[".u"], x.len)?;
        Some(self.compute_norm(x, eps, Some(&targets), Some(&cells)))
    }

    /// Computes a norm. Writes the columns of its rows to any `targets`, and its output to any `cells`.
    fn compute_norm(
        &self,
        x: &Cells<D>,
        eps: &[u64],
        targets: Option<&ColumnTargets<D>>,
        cells: Option<&ColumnTargets<D>>,
    ) -> Normed<D> {
        let backend = self.pass.backend;
        let rows = self.rows();
        let sums = self.pass.limb_product_sums(x, rows);
        let [addresses, log] = optional_targets(targets);
        let kinds = u32_arg(targets.map_or(0, |targets| targets.kinds));
        let table = self.pass.upload_integers(&reciprocals().1);
        let epsilons = backend.upload_u64(eps);
        let strands = targets.map_or(1, |_| (SCALE_THREADS / rows).clamp(1, MAX_SCALE_STRANDS));
        let mantissas = self.pass.allocate_cells(rows);
        let args = [
            sums.arg(),
            epsilons.arg(),
            u64_arg(rows / eps.len()),
            table.arg(),
            kinds,
            addresses,
            log,
            u32_arg(strands),
            self.rows_arg(),
            mantissas.arg(),
        ];
        backend.launch_over("scale_rows", (rows * strands) as u64, &args);
        let args = [x.arg(), mantissas.arg()];
        let values = self.compute_runs("normed_cells", x.len, &[&args, &optional_targets(cells)]);
        Normed { values, mantissas }
    }
}
