//! Cuts a loop into pieces for rayon's threads. Only `Loop` is compiled for each loop.

use crate::meter;
use rayon::iter::plumbing::{Producer, ProducerCallback};
use rayon::prelude::*;
use std::any::Any;

type Outcome = Box<dyn Any + Send>;
type Boxed<'a> = Box<dyn Piece<'a> + 'a>;

/// Consecutive items of a loop, and what is done with them.
trait Piece<'a>: Send {
    /// Keeps the first `at` items and returns the others.
    fn split_off(&mut self, at: usize) -> Option<Boxed<'a>>;
    fn run(&mut self) -> Option<Outcome>;
}

/// What a piece does: a state is begun, takes item after item, and is ended.
pub(crate) struct Body<B, S, E> {
    pub(crate) begin: B,
    pub(crate) step: S,
    pub(crate) end: E,
}

struct Loop<'a, P, B, S, E> {
    /// None once it has run.
    items: Option<P>,
    body: &'a Body<B, S, E>,
}

impl<'a, P, B, S, E, State, R> Piece<'a> for Loop<'a, P, B, S, E>
where
    P: Producer + 'a,
    B: Fn() -> State + Sync,
    S: Fn(State, P::Item) -> State + Sync,
    E: Fn(State) -> R + Sync,
    R: Send + 'static,
{
    fn split_off(&mut self, at: usize) -> Option<Boxed<'a>> {
        let (first, rest) = self.items.take()?.split_at(at);
        self.items = Some(first);
        Some(Box::new(Loop { items: Some(rest), body: self.body }))
    }

    fn run(&mut self) -> Option<Outcome> {
        let mut state = (self.body.begin)();
        for item in self.items.take()?.into_iter() {
            state = (self.body.step)(state, item);
        }
        Some(Box::new((self.body.end)(state)))
    }
}

/// Halves a piece while threads ask for work and halves have `least` items. Outcomes are in the order of the items.
#[inline(never)]
fn schedule(mut whole: Boxed<'_>, len: usize, least: usize) -> Vec<Outcome> {
    let divisible = |len: usize| len / 2 >= least.max(1);
    let meter = meter::current();
    if !divisible(len) {
        return meter::piece(meter.as_ref(), || whole.run()).into_iter().collect();
    }
    let halves =
        rayon::iter::split((whole, len), |(mut piece, len)| match divisible(len).then(|| piece.split_off(len / 2)).flatten() {
            Some(rest) => ((piece, len / 2), Some((rest, len - len / 2))),
            None => ((piece, len), None),
        });
    halves.filter_map(|(mut piece, _)| meter::piece(meter.as_ref(), || piece.run())).collect()
}

struct Start<'a, B, S, E> {
    len: usize,
    body: &'a Body<B, S, E>,
}

impl<T, B, S, E, State, R> ProducerCallback<T> for Start<'_, B, S, E>
where
    B: Fn() -> State + Sync,
    S: Fn(State, T) -> State + Sync,
    E: Fn(State) -> R + Sync,
    R: Send + 'static,
{
    type Output = Vec<Outcome>;

    fn callback<P: Producer<Item = T>>(self, items: P) -> Vec<Outcome> {
        let least = items.min_len();
        schedule(Box::new(Loop { items: Some(items), body: self.body }), self.len, least)
    }
}

/// What the pieces of a loop ended with, in order; there is at least one.
pub(crate) fn run<I: IndexedParallelIterator, State, R: Send + 'static>(
    items: I,
    body: &Body<impl Fn() -> State + Sync, impl Fn(State, I::Item) -> State + Sync, impl Fn(State) -> R + Sync>,
) -> Outcomes<R> {
    let len = items.len();
    Outcomes(items.with_producer(Start { len, body }).into_iter(), std::marker::PhantomData)
}

pub(crate) struct Outcomes<R>(std::vec::IntoIter<Outcome>, std::marker::PhantomData<R>);

impl<R: 'static> Iterator for Outcomes<R> {
    type Item = R;

    fn next(&mut self) -> Option<R> {
        self.0.next().map(|outcome| *outcome.downcast().expect("every piece of a loop ends with the same type"))
    }
}
