//! Applies a soft cap to attention scores or to logits.

use super::{Cells, Int16Pass};
use crate::backend::launch::Buffer;
use crate::device::Device;
use obelysk_protocol::circuit::descriptor::SoftCap;
use obelysk_protocol::circuit::table::TableColumn;

// `features.cu` repeats this constant.
const _: () = assert!(SoftCap::STEP_LOG == 13);

/// Column suffixes, in the order in which the `cap_cells` kernel writes them.
const CAP_COLUMNS: [&str; 4] = [".cap.point", ".cap.offset", ".cap.value", ".cap.slope"];

/// The table of a soft cap on the device.
pub(super) struct CapTable<D: Device> {
    values: Buffer<D>,
    slopes: Buffer<D>,
}

impl<D: Device> Int16Pass<'_, '_, D> {
    /// Uploads the table of the segment's soft cap, if it has one.
    pub(super) fn cap_table(&self) -> Option<CapTable<D>> {
        let table = self
            .pass
            .circuit
            .tables
            .iter()
            .find(|table| table.name == "soft_cap")?;
        let [
            _,
            TableColumn::Function(values),
            TableColumn::Function(slopes),
        ] = &table.columns[..]
        else {
            return None;
        };
        Some(CapTable {
            values: self.pass.upload_integers(values),
            slopes: self.pass.upload_integers(slopes),
        })
    }

    /// Returns the capped values of `x`, and writes the cap's columns in `blocks`.
    pub(super) fn soft_cap(
        &mut self,
        table: &CapTable<D>,
        blocks: &[String],
        x: &Cells<D>,
    ) -> Option<Cells<D>> {
        let targets = self.take_targets(blocks, &CAP_COLUMNS, x.len)?;
        let [addresses, log] = targets.args();
        let args = [
            x.arg(),
            table.values.arg(),
            table.slopes.arg(),
            self.rows_arg(),
            self.token_arg(),
            addresses,
            log,
        ];
        Some(self.compute_cells("cap_cells", x.len, &args))
    }
}
