//! Writes the columns of the tokens that a statement hides, which
//! `obelysk_shard::witness::int16` defines. Columns with one value per row come from the host.
//! Those with a value for every token of the vocabulary are generated on the GPU.

use super::ForwardPass;
use super::column_store::block_names;
use super::gather::NO_INDEX;
use crate::device::{Arg, Device};
use bytemuck::cast_slice;
use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::circuit::descriptor::Int16Model;
use obelysk_protocol::circuit::input::TokenRow;
use obelysk_protocol::circuit::int16::vocabulary_blocks;

/// The positions that a row marks with a 1.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Marks {
    /// Only the row's own position.
    Equal,
    /// All smaller positions.
    Below,
}

impl<D: Device> ForwardPass<'_, D> {
    /// Writes the list of hidden tokens, if there are any.
    pub(super) fn write_hidden_tokens(&mut self, input: &PublicInput) -> Option<()> {
        let Some(layout) = self.circuit.text.as_deref() else {
            return Some(());
        };
        let id = |&index: &u32| input.ids.get(index as usize).map(|&id| i64::from(id));
        let mut ids: Vec<i64> = layout.places.iter().map(id).collect::<Option<_>>()?;
        ids.resize(ids.len().max(2).next_power_of_two(), 0);
        self.write_host_columns(&["text".to_owned()], &ids, ids.len())
    }

    /// Writes the one-hot columns with which hidden tokens select their embeddings.
    pub(super) fn write_hidden_selection(
        &mut self,
        model: &Int16Model,
        rows: &[TokenRow],
    ) -> Option<()> {
        let Some(layout) = self.circuit.text.as_deref() else {
            return Some(());
        };
        let block_rows = 1 << self.token_log();
        let vocabulary = vocabulary_blocks(model);
        let hidden_id =
            |(hidden, row): (&Option<u32>, &TokenRow)| hidden.map_or(NO_INDEX, |_| row.id);
        let mut ids: Vec<u32> = layout.read.iter().zip(rows).map(hidden_id).collect();
        ids.resize(ids.len().next_multiple_of(block_rows), NO_INDEX);
        for (block, ids) in ids.chunks(block_rows).enumerate() {
            if ids.iter().all(|&id| id == NO_INDEX) {
                continue;
            }
            let name = format!("token.{block}");
            let text = ids
                .iter()
                .map(|&id| if id == NO_INDEX { 0 } else { i64::from(id) });
            let counts = ids.iter().map(|&id| i64::from(id != NO_INDEX));
            let values: Vec<i64> = text.clone().chain(text).chain(counts).collect();
            let names = ["text", "id", "sum"].map(|column| format!("{name}.{column}"));
            self.write_host_columns(&names, &values, block_rows)?;
            let names = block_names(&format!("{name}.hot"), vocabulary.count);
            self.write_marks(&names, vocabulary.log, ids, Marks::Equal)?;
        }
        Some(())
    }

    /// Writes the columns that locate each row's target among the logits, for the blocks of rows
    /// with a hidden target. `targets` includes the padding rows.
    pub(super) fn write_hidden_targets(
        &mut self,
        model: &Int16Model,
        targets: &[u32],
    ) -> Option<()> {
        let Some(layout) = self.circuit.text.as_deref() else {
            return Some(());
        };
        let block_rows = 1 << self.token_log();
        let log = model.logit_log();
        let logit_blocks = model.head_outputs() >> log;
        let blocks = targets
            .chunks(block_rows)
            .zip(layout.predicted.chunks(block_rows));
        for (block, (ids, hidden)) in blocks.enumerate() {
            if hidden.iter().all(Option::is_none) {
                continue;
            }
            let name = format!("token.{block}");
            let offsets: Vec<u32> = ids.iter().map(|id| id & ((1 << log) - 1)).collect();
            let text = |(row, &id): (usize, &u32)| {
                hidden
                    .get(row)
                    .copied()
                    .flatten()
                    .map_or(0, |_| i64::from(id))
            };
            let mut names = ["text", "id", "sum"]
                .map(|column| format!("{name}.{column}"))
                .to_vec();
            let mut values: Vec<i64> = ids.iter().enumerate().map(text).collect();
            values.extend(offsets.iter().map(|&offset| i64::from(offset)));
            values.extend(ids.iter().map(|_| 1));
            names.extend(block_names(&format!("{name}.block"), logit_blocks));
            for i in 0..logit_blocks {
                values.extend(ids.iter().map(|&id| i64::from(id as usize >> log == i)));
            }
            self.write_host_columns(&names, &values, block_rows)?;
            self.write_marks(&[format!("{name}.hot.0")], log, &offsets, Marks::Equal)?;
            self.write_marks(&[format!("{name}.below")], log, &offsets, Marks::Below)?;
        }
        Some(())
    }

    /// Writes columns of `2^log` positions each, in which every row marks its entry of `positions`.
    fn write_marks(
        &mut self,
        names: &[String],
        log: usize,
        positions: &[u32],
        marks: Marks,
    ) -> Option<()> {
        let cells = (names.len() << log) * positions.len();
        let targets = self.store.take_targets(names, 1, cells)?;
        let [addresses, block_log] = targets.args();
        // The positions are secret, so they stay out of the cache of constants.
        let positions = self.backend.upload(cast_slice(positions));
        let args = [
            positions.arg(),
            self.token_arg(),
            Arg::U32((marks == Marks::Below).into()),
            addresses,
            block_log,
            Arg::U64(cells as u64),
        ];
        self.backend
            .launch_over("position_columns", cells as u64, &args);
        Some(())
    }
}
