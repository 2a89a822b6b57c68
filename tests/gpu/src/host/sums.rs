//! Emulates the all-reduce among the devices of one machine.

use super::machine::Machine;
use super::tally::Tally;
use super::{Host, fault_in, lock};
use obelysk_cuda::device::{Collective, Device as _, DeviceError, LinkSpeed};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

pub(super) struct HostSums {
    machine: Arc<Machine>,
    tallies: Vec<Arc<Mutex<Tally>>>,
    /// Whether the devices have memory, which count-only devices do not.
    is_backed: bool,
    speed: LinkSpeed,
    round: Mutex<Round>,
    changed: Condvar,
}

#[derive(Default)]
struct Round {
    /// Number of finished all-reduces.
    number: u64,
    /// The addresses of the words of the ranks that have arrived.
    addresses: Vec<u64>,
    failure: Option<DeviceError>,
}

fn link_error(reason: &str) -> DeviceError {
    DeviceError::Link(reason.to_owned())
}

impl HostSums {
    pub(super) fn connect(devices: &[&Host]) -> Result<Self, DeviceError> {
        for device in devices {
            device.check_not_lost("connecting")?;
        }
        match devices {
            [first, others @ ..] if others.iter().all(|other| first.reaches(other)) => Ok(Self {
                machine: first.machine.clone(),
                tallies: devices.iter().map(|device| device.tally.clone()).collect(),
                is_backed: first.kernels.is_some(),
                speed: first.link_speed,
                round: Mutex::default(),
                changed: Condvar::new(),
            }),
            _ => Err(link_error("the emulated GPUs have no link")),
        }
    }

    fn round(&self) -> MutexGuard<'_, Round> {
        lock(&self.round)
    }

    fn sum(&self, addresses: &[u64], count: usize) -> Result<(), DeviceError> {
        if !self.machine.try_copy() {
            return Err(link_error("the emulated link has failed"));
        }
        for tally in &self.tallies {
            lock(tally).record_send(count * size_of::<u32>());
        }
        if !self.is_backed {
            return Ok(());
        }
        let failed = fault_in("all-reduce");
        let mut memory = self.machine.memory();
        let mut sums = vec![0u32; count];
        let mut words = vec![0u32; count];
        for &address in addresses {
            let bytes = bytemuck::cast_slice_mut(&mut words);
            memory.read(address, bytes).map_err(&failed)?;
            for (sum, word) in sums.iter_mut().zip(&words) {
                *sum = sum.wrapping_add(*word);
            }
        }
        let write = |&address: &u64| memory.write(address, bytemuck::cast_slice(&sums));
        addresses.iter().try_for_each(write).map_err(failed)
    }
}

impl Collective for HostSums {
    unsafe fn all_reduce(
        &self,
        _rank: usize,
        address: u64,
        count: usize,
    ) -> Result<(), DeviceError> {
        let mut round = self.round();
        let number = round.number;
        round.addresses.push(address);
        if round.addresses.len() == self.tallies.len() && round.failure.is_none() {
            match self.sum(&std::mem::take(&mut round.addresses), count) {
                Ok(()) => round.number += 1,
                Err(error) => round.failure = Some(error),
            }
            self.changed.notify_all();
        }
        let is_pending = |round: &mut Round| round.number == number && round.failure.is_none();
        let round = self.changed.wait_while(round, is_pending);
        let round = round.unwrap_or_else(PoisonError::into_inner);
        round.failure.clone().map_or(Ok(()), Err)
    }

    fn cancel(&self) {
        let cancelled = link_error("another GPU has failed");
        self.round().failure.get_or_insert(cancelled);
        self.changed.notify_all();
    }

    fn known_speed(&self) -> Option<LinkSpeed> {
        Some(self.speed)
    }
}
