//! Where parallel loops begin: slices, vectors and ranges.

use crate::{Indexed, Tasks};
use rayon::prelude::{IntoParallelIterator, ParallelSlice, ParallelSliceMut};
use rayon::slice;

/// What a parallel loop can go over.
pub trait IntoTasks {
    /// Rayon's iterator.
    type Items: Indexed;

    /// A loop over all of it.
    fn into_par_iter(self) -> Tasks<Self::Items>;
}

impl<T: IntoParallelIterator<Iter: Indexed>> IntoTasks for T {
    type Items = T::Iter;

    fn into_par_iter(self) -> Tasks<T::Iter> {
        Tasks(IntoParallelIterator::into_par_iter(self))
    }
}

/// Parallel twins of a slice's iterators.
pub trait SliceTasks<T: Send + Sync> {
    /// As `iter`.
    fn par_iter(&self) -> Tasks<slice::Iter<'_, T>>;
    /// As `iter_mut`.
    fn par_iter_mut(&mut self) -> Tasks<slice::IterMut<'_, T>>;
    /// As `chunks`.
    fn par_chunks(&self, size: usize) -> Tasks<slice::Chunks<'_, T>>;
    /// As `chunks_mut`.
    fn par_chunks_mut(&mut self, size: usize) -> Tasks<slice::ChunksMut<'_, T>>;
    /// As `chunks_exact`.
    fn par_chunks_exact(&self, size: usize) -> Tasks<slice::ChunksExact<'_, T>>;
    /// As `chunks_exact_mut`.
    fn par_chunks_exact_mut(&mut self, size: usize) -> Tasks<slice::ChunksExactMut<'_, T>>;
}

impl<T: Send + Sync> SliceTasks<T> for [T] {
    fn par_iter(&self) -> Tasks<slice::Iter<'_, T>> {
        IntoTasks::into_par_iter(self)
    }

    fn par_iter_mut(&mut self) -> Tasks<slice::IterMut<'_, T>> {
        IntoTasks::into_par_iter(self)
    }

    fn par_chunks(&self, size: usize) -> Tasks<slice::Chunks<'_, T>> {
        Tasks(ParallelSlice::par_chunks(self, size))
    }

    fn par_chunks_mut(&mut self, size: usize) -> Tasks<slice::ChunksMut<'_, T>> {
        Tasks(ParallelSliceMut::par_chunks_mut(self, size))
    }

    fn par_chunks_exact(&self, size: usize) -> Tasks<slice::ChunksExact<'_, T>> {
        Tasks(ParallelSlice::par_chunks_exact(self, size))
    }

    fn par_chunks_exact_mut(&mut self, size: usize) -> Tasks<slice::ChunksExactMut<'_, T>> {
        Tasks(ParallelSliceMut::par_chunks_exact_mut(self, size))
    }
}
