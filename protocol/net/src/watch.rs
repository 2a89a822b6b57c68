//! Reads tokio's `watch` channels without holding their lock.
//!
//! A `watch::Ref` blocks the channel's sender, and as a temporary it lives through a whole `match`
//! or `select!` arm. Waiting there for the sender's thread, as a log proposal does, is a deadlock.
//! `clippy.toml` therefore forbids every method that returns one outside this file.
#![expect(
    clippy::disallowed_methods,
    reason = "each borrow ends before the function returns"
)]

use tokio::sync::watch::Receiver;
use tokio::sync::watch::error::RecvError;

/// Methods of a `watch` receiver that return owned values.
pub trait WatchExt<T> {
    /// Returns the current value.
    fn get(&self) -> T;

    /// Returns the current value, and marks it as seen.
    fn get_and_update(&mut self) -> T;

    /// Waits for a value that meets the condition, which must not block.
    ///
    /// # Errors
    /// The sender was dropped first.
    fn wait_until(
        &mut self,
        condition: impl FnMut(&T) -> bool + Send,
    ) -> impl Future<Output = Result<T, RecvError>> + Send;
}

impl<T: Clone + Send + Sync> WatchExt<T> for Receiver<T> {
    fn get(&self) -> T {
        self.borrow().clone()
    }

    fn get_and_update(&mut self) -> T {
        self.borrow_and_update().clone()
    }

    async fn wait_until(
        &mut self,
        condition: impl FnMut(&T) -> bool + Send,
    ) -> Result<T, RecvError> {
        self.wait_for(condition).await.map(|value| value.clone())
    }
}
