//! Holds the flags that a segment's kernels set when they meet a bad value. They are downloaded
//! together, so that the host waits only once.

use super::super::CudaBackend;
use super::super::launch::Buffer;
use crate::device::{Arg, Device};
use crate::generation::overflow;
use obelysk_model::infer::int16::accelerator::{Overflow, RangeMonitor};
use obelysk_shard::kernels::layer::NoWitness;

/// A word for each kind of overflow, and one for a tuple that is missing from its lookup table.
pub(super) struct Findings<D: Device>(Buffer<D>);

impl<D: Device> Findings<D> {
    pub(super) fn new(backend: &CudaBackend<D>) -> Self {
        Self(backend.zeros(Overflow::ALL.len() + 1))
    }

    pub(super) fn overflow_flag(&self, kind: Overflow) -> Arg {
        self.0.arg_at(overflow::offset(kind, 1))
    }

    pub(super) fn missing_tuple_flag(&self) -> Arg {
        self.0.arg_at(Overflow::ALL.len() * size_of::<u32>())
    }

    /// Fails if a tuple was missing. Otherwise warns of overflows, if the segment has a `monitor`.
    pub(super) fn report(self, monitor: Option<RangeMonitor<'_>>) -> Result<(), NoWitness> {
        let flags = self.0.read_words(0, Overflow::ALL.len() + 1);
        if flags[Overflow::ALL.len()] != 0 {
            return Err(NoWitness::Impossible);
        }
        for (kind, flag) in Overflow::ALL.into_iter().zip(flags) {
            if let Some(monitor) = monitor.filter(|_| flag != 0) {
                monitor.warn(kind);
            }
        }
        Ok(())
    }
}
