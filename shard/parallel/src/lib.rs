//! Rayon's parallel iterators under their own names, with one scheduler for all of them.
//!
//! Rayon compiles its recursion, jobs and joins anew for every loop, some kilobytes of machine code each time. Here a
//! loop brings only its body: `pieces` hands it to rayon behind a trait object. Threads and pools are rayon's. Results are
//! put together in the order of the items, however the loop was cut.

mod meter;
mod pieces;
mod sources;
mod tasks;
#[cfg(test)]
mod tests;

pub use meter::WorkMeter;
pub use rayon::iter::IndexedParallelIterator as Indexed;
pub use tasks::Tasks;

/// What begins a parallel loop. Takes the place of rayon's prelude.
pub mod prelude {
    pub use crate::sources::{IntoTasks, SliceTasks};
}
