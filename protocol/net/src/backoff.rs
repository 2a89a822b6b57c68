//! Exponential backoff for retries that have no last attempt. `backon` computes the delays. Callers
//! decide what to retry and do the waiting, so the type needs no clock.

use std::time::Duration;

use backon::{BackoffBuilder, ExponentialBuilder};

/// A sequence of delays that doubles from a first delay up to a maximum.
#[derive(Debug)]
pub struct Backoff {
    builder: ExponentialBuilder,
    /// `None` until the first delay is taken, so that a backoff can be a constant.
    delays: Option<<ExponentialBuilder as BackoffBuilder>::Backoff>,
}

impl Backoff {
    /// Starts a sequence whose delays begin at `first` and never exceed `max`.
    #[must_use]
    pub const fn new(first: Duration, max: Duration) -> Self {
        Self {
            builder: ExponentialBuilder::new()
                .with_min_delay(first)
                .with_max_delay(max)
                .without_max_times(),
            delays: None,
        }
    }

    /// Returns the delay before the next attempt.
    pub fn next_delay(&mut self) -> Duration {
        let delays = self.delays.get_or_insert_with(|| self.builder.build());
        delays.next().expect("the number of attempts has no limit")
    }

    /// Returns to the first delay. Call this after a success.
    pub fn reset(&mut self) {
        self.delays = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_double_up_to_the_maximum_and_restart_after_a_reset() {
        let mut backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(5));
        assert_eq!(
            [(); 5].map(|()| backoff.next_delay().as_secs()),
            [1, 2, 4, 5, 5]
        );
        backoff.reset();
        assert_eq!(backoff.next_delay(), Duration::from_secs(1));
    }
}
