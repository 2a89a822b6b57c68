//! Records the wall-clock time of each proving phase.

use std::time::{Duration, Instant};

/// The wall-clock time of each phase. If several devices work in parallel, it is the time of the
/// slowest device.
#[derive(Clone, Debug, Default)]
pub struct Phases(pub Vec<(&'static str, Duration)>);

impl Phases {
    /// Runs `f` and adds its running time to the phase `name`.
    pub(crate) fn time<T>(&mut self, name: &'static str, f: impl FnOnce() -> T) -> T {
        let start = Instant::now();
        let out = f();
        self.add(name, start.elapsed());
        out
    }

    pub(crate) fn add(&mut self, name: &'static str, duration: Duration) {
        match self.0.iter_mut().find(|p| p.0 == name) {
            Some(p) => p.1 += duration,
            None => self.0.push((name, duration)),
        }
    }

    /// Adds the phases of work that followed.
    pub(crate) fn extend(&mut self, later: &Self) {
        later
            .0
            .iter()
            .for_each(|&(name, duration)| self.add(name, duration));
    }

    pub(crate) fn duration(&self, name: &str) -> Duration {
        self.0
            .iter()
            .find(|p| p.0 == name)
            .map(|p| p.1)
            .unwrap_or_default()
    }

    /// Adds each phase that is not recorded yet, with its maximum time over all devices.
    pub(crate) fn merge_slowest<'a>(&mut self, devices: impl Iterator<Item = &'a Self> + Clone) {
        for &(name, _) in devices.clone().flat_map(|p| &p.0) {
            if !self.0.iter().any(|p| p.0 == name) {
                self.0.push((
                    name,
                    devices
                        .clone()
                        .map(|p| p.duration(name))
                        .max()
                        .unwrap_or_default(),
                ));
            }
        }
    }
}
