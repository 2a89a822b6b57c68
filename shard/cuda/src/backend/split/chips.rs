//! Chips in shares: the same monomials, and so the same evaluator, on every card, over its rows.

use super::super::CudaBackend;
use super::super::chip::Chip;
use super::super::run::{Column, EXT};
use super::super::sources::Rows;
use super::Cards;
use crate::device::Device;
use obelysk_protocol::circuit::expr::Source;
use obelysk_protocol::circuit::segment::Circuit;
use obelysk_protocol::field::QM31;

impl<D: Device> Cards<D> {
    /// One card after the other: an evaluator that the first has compiled is found by the others.
    pub(in super::super) fn chip(
        &self,
        c: &Circuit,
        log: usize,
        terms: &[(QM31, Vec<Source>)],
        columns: &[Column<D>],
    ) -> Chip<D> {
        let rows = |i| Rows { own: self.range(i, 1 << log), all: 1 << log };
        Chip::of_shares(self.each(|i, card| card.chip_of(c, rows(i), terms, columns)))
    }

    pub(in super::super) fn bind_chip(&self, chip: &mut Chip<D>, r: QM31) {
        self.with(chip.shares.iter_mut().collect(), |_, card, share| card.bind_chip(share, r));
        if chip.shares[0].rows.all < self.least() {
            let bound = self.at_once(|i, _| chip.shares[i].cut_values());
            *chip = self.all[0].rejoined(chip.shares.swap_remove(0), &bound);
        }
    }
}

impl<D: Device> CudaBackend<D> {
    /// This card's share as the whole chip. `bound` has, by card and by source, what is left of the sources that were cut.
    fn rejoined(&self, mut chip: Chip<D>, bound: &[Vec<Vec<u8>>]) -> Chip<D> {
        let cut = std::mem::take(&mut chip.cut);
        let bytes: Vec<u8> = (0..cut.len()).flat_map(|s| bound.iter().flat_map(move |of_card| &of_card[s])).copied().collect();
        let all = self.upload(&bytes);
        for (k, source) in cut.into_iter().enumerate() {
            chip.sources[source].data = all.address() + (k * EXT * chip.rows.all) as u64;
        }
        chip.rows.own = 0..chip.rows.all;
        chip.keep(all);
        chip
    }
}
