//! Stores the hidden states of a sequence in pages, which its forks share.
//!
//! Each step of an agent forks the step before it. For an 8B model, a copy of 8,000 rows at every
//! boundary between layer groups would take a gigabyte.

use std::borrow::Cow;
use std::ops::Range;
use std::sync::Arc;

/// The values in a page: 64 rows of an 8B model. A fork copies at most one page of each boundary.
const PAGE_VALUES: usize = if cfg!(test) { 100 } else { 1 << 18 };

/// A list of values. Clones share their pages until they write to them.
#[derive(Clone, Debug, Default)]
pub(super) struct SavedValues {
    /// All but the last are full.
    pages: Vec<Arc<Vec<i32>>>,
}

impl SavedValues {
    pub(crate) fn len(&self) -> usize {
        let with_full_pages =
            |last: &Arc<Vec<i32>>| (self.pages.len() - 1) * PAGE_VALUES + last.len();
        self.pages.last().map_or(0, with_full_pages)
    }

    /// Returns these values, if all of them exist. They are copied only if they span several pages.
    pub(crate) fn get(&self, range: Range<usize>) -> Option<Cow<'_, [i32]>> {
        if range.start > range.end || range.end > self.len() {
            return None;
        }
        let part = |page: usize| {
            let first = page * PAGE_VALUES;
            &self.pages[page][range.start.saturating_sub(first)..PAGE_VALUES.min(range.end - first)]
        };
        let pages = range.start / PAGE_VALUES..range.end.div_ceil(PAGE_VALUES);
        Some(match pages.len() {
            1 => Cow::Borrowed(part(pages.start)),
            _ => Cow::Owned(pages.map(part).collect::<Vec<_>>().concat()),
        })
    }

    /// Like [`Self::get`], for values that are known to exist.
    pub(crate) fn slice(&self, range: Range<usize>) -> Cow<'_, [i32]> {
        self.get(range).expect("the rows have been saved")
    }

    pub(crate) fn extend_from_slice(&mut self, mut values: &[i32]) {
        while !values.is_empty() {
            if (self.pages.last()).is_none_or(|last| last.len() == PAGE_VALUES) {
                self.pages.push(Arc::default());
            }
            let last = self.pages.len() - 1;
            let page = Arc::make_mut(&mut self.pages[last]);
            let (fitting, rest) = values.split_at(values.len().min(PAGE_VALUES - page.len()));
            page.extend_from_slice(fitting);
            values = rest;
        }
    }

    pub(crate) fn truncate(&mut self, len: usize) {
        self.pages.truncate(len.div_ceil(PAGE_VALUES));
        let in_last_page = len - self.pages.len().saturating_sub(1) * PAGE_VALUES;
        if let Some(last) = self.pages.last_mut().filter(|it| it.len() > in_last_page) {
            Arc::make_mut(last).truncate(in_last_page);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fork_shares_its_full_pages_and_changes_nothing_in_the_original() {
        let values: Vec<i32> = (0..3 * PAGE_VALUES as i32 + 7).collect();
        let mut original = SavedValues::default();
        for part in values.chunks(33) {
            original.extend_from_slice(part);
        }
        for len in 0..values.len() + 2 {
            let mut fork = original.clone();
            let mut expected = values.clone();
            fork.truncate(len);
            expected.truncate(len);
            fork.extend_from_slice(&[-1; 5]);
            expected.extend_from_slice(&[-1; 5]);
            for start in [0, 1, PAGE_VALUES, len] {
                let range = start..expected.len();
                assert_eq!(fork.get(range.clone()).as_deref(), expected.get(range));
            }
            assert_eq!(fork.get(0..expected.len() + 1), None);
            let pairs = fork.pages.iter().zip(&original.pages);
            let shared = pairs.filter(|(a, b)| Arc::ptr_eq(a, b)).count();
            assert_eq!(shared, len / PAGE_VALUES);
        }
        assert_eq!(original.slice(0..values.len()), values);
    }
}
