//! Holds a layer's keys and values for continued proofs, in the pages that those commit to
//! (`docs/specification/continued.md`, "The state").

use obelysk_protocol::circuit::continued::PAGE_TOKENS;
use std::ops::Range;
use std::sync::Arc;

/// The keys and values of one layer, for all rows of a text. A text shares its whole inherited
/// pages with its parent, and clones share all pages.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LayerState {
    /// Each is indexed by `[keys or values][channel][token]`. Tokens beyond the text are 0.
    /// A delta slice has its two slots in their place.
    pages: Vec<Arc<[i16]>>,
    /// The position of each slot.
    slot_positions: Vec<usize>,
}

impl LayerState {
    /// Wraps pages as [`Self::pages`] returns them.
    #[must_use]
    pub const fn new(pages: Vec<Arc<[i16]>>) -> Self {
        Self {
            pages,
            slot_positions: Vec::new(),
        }
    }

    /// Returns the state of a delta slice: the position and the cells of each of its slots.
    #[must_use]
    pub fn of_slots(slots: [(usize, Arc<[i16]>); 2]) -> Self {
        let (slot_positions, pages) = slots.into_iter().unzip();
        Self {
            pages,
            slot_positions,
        }
    }

    /// Returns the cells of a delta slice's slot at this position, if it has one.
    #[must_use]
    pub fn slot_at(&self, position: usize) -> Option<&Arc<[i16]>> {
        let slot = self
            .slot_positions
            .iter()
            .position(|&own| own == position)?;
        self.pages.get(slot)
    }

    /// Returns the pages, whose cells are in the committed order.
    #[must_use]
    pub fn pages(&self) -> &[Arc<[i16]>] {
        &self.pages
    }

    /// Returns the memory of all pages, shared or not.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.pages.iter().map(|page| size_of_val(&**page)).sum()
    }

    /// Returns the keys (`half` 0) or the values (1) of some tokens, followed by the rows of `own`.
    /// That and the result have `channels` channels, and are indexed by `[channel][row]`.
    pub(super) fn followed_by(
        &self,
        half: usize,
        channels: usize,
        tokens: &Range<usize>,
        own: &[i16],
    ) -> Vec<i16> {
        let own_rows = own.len() / channels;
        let mut out = Vec::with_capacity(channels * tokens.len() + own.len());
        for channel in 0..channels {
            let line = (half * channels + channel) * PAGE_TOKENS;
            for (page, part) in page_parts(tokens) {
                out.extend_from_slice(&self.pages[page][line..][part]);
            }
            out.extend_from_slice(&own[channel * own_rows..][..own_rows]);
        }
        out
    }

    /// Returns the state that has this one's rows before `new`, and then the first of the `rows`
    /// rows of these keys and values.
    pub(super) fn continued(&self, new: &Range<usize>, own: [&[i16]; 2], rows: usize) -> Self {
        let mut pages = self.pages[..new.start / PAGE_TOKENS].to_vec();
        let lines = || own.iter().flat_map(|half| half.chunks_exact(rows));
        let mut done = 0;
        for (page, part) in page_parts(new) {
            let mut cells = vec![0; lines().count() * PAGE_TOKENS];
            let outputs = cells.as_chunks_mut::<PAGE_TOKENS>().0.iter_mut();
            for (index, (out, line)) in outputs.zip(lines()).enumerate() {
                // Only the first new page has inherited rows. The parent's later ones are dropped.
                if part.start > 0 {
                    let inherited = &self.pages[page][index * PAGE_TOKENS..];
                    out[..part.start].copy_from_slice(&inherited[..part.start]);
                }
                out[part.clone()].copy_from_slice(&line[done..][..part.len()]);
            }
            done += part.len();
            pages.push(cells.into());
        }
        Self::new(pages)
    }
}

/// Returns each page that has some of these tokens, with their range within it.
fn page_parts(tokens: &Range<usize>) -> impl Iterator<Item = (usize, Range<usize>)> {
    let pages = tokens.start / PAGE_TOKENS..tokens.end.div_ceil(PAGE_TOKENS);
    pages.map(|page| {
        let first = page * PAGE_TOKENS;
        let part = tokens.start.saturating_sub(first)..PAGE_TOKENS.min(tokens.end - first);
        (page, part)
    })
}

/// The keys and values of a layer in a link of a continued proof.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct StateTrace {
    /// The link's own rows, counted in the whole text.
    pub rows: Range<usize>,
    /// The parent's pages that hold inherited rows.
    pub inherited: LayerState,
    /// For each own row, the inherited keys `[first, end)` that it sees.
    pub visible: Vec<(u32, u32)>,
    /// The state of the whole text.
    pub state: LayerState,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_state_depends_only_on_its_rows_and_not_on_cuts_or_a_longer_parent() {
        const ROWS: usize = 1100;
        // Three channels of keys and of values, of which each link gets some rows and two of padding.
        let rows_of = |rows: &Range<usize>, salt: usize| {
            [0, 3].map(|first| -> Vec<i16> {
                let cell = |channel: usize, row: usize| (7 * row + channel + salt) as i16;
                let line = |channel| (rows.start..rows.end + 2).map(move |row| cell(channel, row));
                (first..first + 3).flat_map(line).collect()
            })
        };
        let extend = |parent: &LayerState, rows: Range<usize>, salt| {
            let [keys, values] = rows_of(&rows, salt);
            parent.continued(&rows, [&keys, &values], rows.len() + 2)
        };
        let whole = extend(&LayerState::default(), 0..ROWS, 0);
        for cut in [1, 511, 512, 513, 1024, 1099] {
            let other_branch = extend(&whole, cut..ROWS + 600, 5);
            assert_ne!(other_branch, whole);
            assert_eq!(extend(&other_branch, cut..ROWS, 0), whole, "{cut}");
        }
        let values = whole.followed_by(1, 3, &(500..ROWS - 2), &rows_of(&(ROWS - 2..ROWS), 0)[1]);
        assert_eq!(values, rows_of(&(500..ROWS), 0)[1]);
    }
}
