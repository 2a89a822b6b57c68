//! Numbers the keys that attention reads, so that each query sees one range of them.

use obelysk_protocol::circuit::TokenBlocks;
use obelysk_protocol::circuit::continued::{PAGE_LOG, PAGE_TOKENS, Text};
use obelysk_protocol::circuit::passes::VisibleKeys;
use std::ops::Range;

/// The keys of a pass: the tokens of the inherited pages that some row sees, and then its own rows.
pub(super) struct Keys {
    /// The pages' numbers in the text.
    pub pages: Range<usize>,
    /// The keys between the last inherited one and the end of its page.
    pub gap: Range<usize>,
    /// The number of own token blocks, and log2 of the rows in each.
    blocks: TokenBlocks,
    /// The first and the end of each query's keys.
    pub visible: Vec<[u32; 2]>,
}

impl Keys {
    pub(crate) fn new(text: Text<'_>, window: u32, own: &VisibleKeys, token_log: usize) -> Self {
        let inherited = text.inherited();
        let inherited_keys = text.inherited_keys(window);
        // No row sees an earlier key than the first row does.
        let pages = match inherited_keys.first() {
            Some(&(first, end)) if first < end => {
                first as usize / PAGE_TOKENS..inherited.div_ceil(PAGE_TOKENS)
            }
            _ => 0..0,
        };
        let skipped = (pages.start * PAGE_TOKENS) as u32;
        let page_keys = pages.len() * PAGE_TOKENS;
        // A row that sees an inherited key sees all own keys up to itself.
        let joined = |(own, inherited): (&(u32, u32), (u32, u32))| match inherited {
            (first, end) if first < end => [first - skipped, page_keys as u32 + own.1],
            _ => [own.0, own.1].map(|key| page_keys as u32 + key),
        };
        Self {
            gap: page_keys.min(inherited - skipped as usize)..page_keys,
            blocks: TokenBlocks {
                log: token_log,
                count: own.blocks.len(),
            },
            visible: own.ranges.iter().zip(inherited_keys).map(joined).collect(),
            pages,
        }
    }

    fn page_keys(&self) -> usize {
        self.gap.end
    }

    /// Returns the number of own rows.
    pub(crate) fn rows(&self) -> usize {
        self.blocks.rows()
    }

    pub(crate) fn len(&self) -> usize {
        self.page_keys() + self.blocks.rows()
    }

    /// Returns the keys of the pages and token blocks that a block of queries meets.
    pub(crate) fn met_by(&self, block: usize) -> Option<Range<usize>> {
        let log = self.blocks.log;
        let ranges = self.visible.chunks(1 << log).nth(block)?;
        let first = ranges.iter().map(|range| range[0]).min()? as usize;
        let first_log = if first < self.page_keys() {
            PAGE_LOG
        } else {
            log
        };
        // The queries belong to the same tokens as the last keys.
        let later_rows = self.visible.len() - ((block + 1) << log);
        Some(first >> first_log << first_log..self.len() - later_rows)
    }

    /// Returns the number that each of those pages and blocks has in the names of columns.
    pub(crate) fn block_numbers(&self, keys: &Range<usize>) -> impl Iterator<Item = usize> + use<> {
        let pages = self.pages.clone().skip(keys.start / PAGE_TOKENS);
        let own = |key: usize| key.saturating_sub(self.page_keys()) >> self.blocks.log;
        let count = self.blocks.count;
        (pages.map(move |page| count + page)).chain(own(keys.start)..own(keys.end))
    }
}
