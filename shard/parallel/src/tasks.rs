//! A parallel loop: its adaptors, which are rayon's, and the ways to run it.

use crate::Indexed;
use crate::pieces::{self, Body};
use rayon::iter::{self, IntoParallelIterator};
use std::convert::identity;

/// Items that may be worked on in parallel.
#[must_use = "a loop does nothing until it is run"]
pub struct Tasks<I>(pub(crate) I);

impl<I: Indexed> IntoParallelIterator for Tasks<I> {
    type Iter = I;
    type Item = I::Item;

    fn into_par_iter(self) -> I {
        self.0
    }
}

impl<I: Indexed> Tasks<I> {
    /// Pairs, as many as the shorter has.
    pub fn zip<J: IntoParallelIterator<Iter: Indexed>>(self, other: J) -> Tasks<iter::Zip<I, J::Iter>> {
        Tasks(self.0.zip(other))
    }

    /// Each item after its index.
    pub fn enumerate(self) -> Tasks<iter::Enumerate<I>> {
        Tasks(self.0.enumerate())
    }

    /// The first `count` items.
    pub fn take(self, count: usize) -> Tasks<iter::Take<I>> {
        Tasks(self.0.take(count))
    }

    /// Cuts no piece shorter than `least` items.
    pub fn with_min_len(self, least: usize) -> Tasks<iter::MinLen<I>> {
        Tasks(self.0.with_min_len(least))
    }

    /// What `f` makes of each item.
    pub fn map<R: Send, F: Fn(I::Item) -> R + Send + Sync>(self, f: F) -> Tasks<iter::Map<I, F>> {
        Tasks(self.0.map(f))
    }

    /// As `map`, with scratch space that each piece makes once.
    pub fn map_init<S, R: Send, M, F>(self, scratch: M, f: F) -> Tasks<iter::MapInit<I, M, F>>
    where
        M: Fn() -> S + Send + Sync,
        F: Fn(&mut S, I::Item) -> R + Send + Sync,
    {
        Tasks(self.0.map_init(scratch, f))
    }

    /// Folds each piece from `begin`, and gives the pieces' results in order. How many there are depends on the threads, so
    /// the caller combines them by something associative.
    pub fn fold<R: Send + 'static, B, S>(self, begin: B, step: S) -> impl Iterator<Item = R> + use<I, R, B, S>
    where
        B: Fn() -> R + Sync,
        S: Fn(R, I::Item) -> R + Sync,
    {
        pieces::run(self.0, &Body { begin, step, end: identity })
    }

    /// Calls `f` for each item.
    pub fn for_each(self, f: impl Fn(I::Item) + Sync) {
        pieces::run(self.0, &Body { begin: || (), step: |(), item| f(item), end: identity });
    }

    /// As `for_each`, with scratch space that each piece makes once.
    pub fn for_each_init<S>(self, scratch: impl Fn() -> S + Sync, f: impl Fn(&mut S, I::Item) + Sync) {
        let step = |mut scratch, item| {
            f(&mut scratch, item);
            scratch
        };
        pieces::run(self.0, &Body { begin: scratch, step, end: drop });
    }

    /// All items combined by an associative `op`, of which `zero` is the neutral element.
    pub fn reduce(self, zero: impl Fn() -> I::Item + Sync, op: impl Fn(I::Item, I::Item) -> I::Item + Sync) -> I::Item
    where
        I::Item: 'static,
    {
        self.fold(&zero, &op).reduce(&op).unwrap_or_else(&zero)
    }

    /// What `f` finds for the earliest item for which it finds anything. Later pieces run all the same.
    pub fn find_map_first<R: Send + 'static>(self, f: impl Fn(I::Item) -> Option<R> + Sync) -> Option<R> {
        self.fold(|| None, |found: Option<R>, item| found.or_else(|| f(item))).flatten().next()
    }

    /// Calls `f` for each item.
    ///
    /// # Errors
    /// That of the earliest item that has one.
    pub fn try_for_each<E: Send + 'static>(self, f: impl Fn(I::Item) -> Result<(), E> + Sync) -> Result<(), E> {
        self.find_map_first(|item| f(item).err()).map_or(Ok(()), Err)
    }

    /// All that `f` makes of the items, in order.
    pub fn concat_map<J: IntoIterator<Item: Send + 'static>>(self, f: impl Fn(I::Item) -> J + Sync) -> Vec<J::Item> {
        let extended = |mut part: Vec<J::Item>, item| {
            part.extend(f(item));
            part
        };
        let parts: Vec<Vec<J::Item>> = self.fold(Vec::new, extended).collect();
        let mut all = Vec::with_capacity(parts.iter().map(Vec::len).sum());
        for mut part in parts {
            all.append(&mut part);
        }
        all
    }

    /// As `Iterator::collect`; a vector is not copied.
    #[must_use]
    pub fn collect<C: FromIterator<I::Item>>(self) -> C {
        self.into_vec().into_iter().collect()
    }

    /// The items in order, each written to its place by the thread that made it.
    #[must_use]
    pub fn into_vec(self) -> Vec<I::Item> {
        let len = self.0.len();
        let mut all = Vec::with_capacity(len);
        let placed = self.zip(&mut all.spare_capacity_mut()[..len]).fold(
            || 0usize,
            |written, (item, place)| {
                place.write(item);
                written + 1
            },
        );
        assert_eq!(placed.sum::<usize>(), len, "a loop has as many items as it says");
        // SAFETY: each of the `len` places is lent out once, and as many were written.
        unsafe { all.set_len(len) };
        all
    }
}
