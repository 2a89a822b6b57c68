//! Runs network calls from blocking code.

use crate::Error;
use std::pin::Pin;
use std::time::Duration;

/// Time for which a command that has ended waits for its blocking tasks.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);

/// A tokio runtime for one command. It is `None` only while it is dropped.
pub struct Runtime(Option<tokio::runtime::Runtime>);

impl Drop for Runtime {
    /// Bounds the shutdown, or one stuck task would make the process ignore every stop signal.
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
        }
    }
}

impl Runtime {
    /// Creates a multi-threaded runtime.
    pub fn new() -> Result<Self, Error> {
        tokio::runtime::Builder::new_multi_thread()
            .enable_all()
            .build()
            .map(|runtime| Self(Some(runtime)))
            .map_err(Error::Runtime)
    }

    fn inner(&self) -> &tokio::runtime::Runtime {
        self.0.as_ref().expect("the runtime is not being dropped")
    }

    /// Runs `work` to completion. The future is boxed, because tokio's scheduler would otherwise be
    /// monomorphised for each command.
    pub fn block_on<T>(&self, work: impl Future<Output = T>) -> T {
        let work: Pin<Box<dyn Future<Output = T> + '_>> = Box::pin(work);
        self.inner().block_on(work)
    }

    /// Enters the runtime's context, so that this thread can spawn tasks and processes on it.
    pub fn enter(&self) -> tokio::runtime::EnterGuard<'_> {
        self.inner().enter()
    }
}
