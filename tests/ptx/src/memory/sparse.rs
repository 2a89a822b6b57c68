//! Memory of any size that stores only the pages that the host has written. The rest reads as zero.

use std::collections::BTreeMap;
use std::ops::Range;

const PAGE_BYTES: usize = 1024;

#[derive(Default)]
pub(crate) struct Pages(BTreeMap<usize, Box<[u8; PAGE_BYTES]>>);

/// Returns the numbers of the pages that overlap a range of bytes.
fn pages_of(range: &Range<usize>) -> Range<usize> {
    range.start / PAGE_BYTES..range.end.div_ceil(PAGE_BYTES)
}

/// Returns the part of `range` that lies in a page, relative to `origin`.
fn overlap(page: usize, range: &Range<usize>, origin: usize) -> Range<usize> {
    range.start.max(page * PAGE_BYTES) - origin..range.end.min((page + 1) * PAGE_BYTES) - origin
}

impl Pages {
    pub(crate) fn has_data(&self, range: Range<usize>) -> bool {
        self.0.range(pages_of(&range)).next().is_some()
    }

    pub(crate) fn write(&mut self, offset: usize, bytes: &[u8]) {
        let range = offset..offset + bytes.len();
        for number in pages_of(&range) {
            let page = self
                .0
                .entry(number)
                .or_insert_with(|| Box::new([0; PAGE_BYTES]));
            page[overlap(number, &range, number * PAGE_BYTES)]
                .copy_from_slice(&bytes[overlap(number, &range, offset)]);
        }
    }

    pub(crate) fn read(&self, offset: usize, out: &mut [u8]) {
        let range = offset..offset + out.len();
        out.fill(0);
        for (&number, page) in self.0.range(pages_of(&range)) {
            out[overlap(number, &range, offset)]
                .copy_from_slice(&page[overlap(number, &range, number * PAGE_BYTES)]);
        }
    }

    pub(crate) fn clear(&mut self, range: Range<usize>) {
        let numbers: Vec<usize> = self
            .0
            .range(pages_of(&range))
            .map(|(&number, _)| number)
            .collect();
        for number in numbers {
            let part = overlap(number, &range, number * PAGE_BYTES);
            if part.len() == PAGE_BYTES {
                self.0.remove(&number);
            } else if let Some(page) = self.0.get_mut(&number) {
                page[part].fill(0);
            }
        }
    }
}
