//! Runs network calls from blocking code.

use crate::Error;
use std::pin::Pin;
use std::time::Duration;
use tokio::runtime::Builder;

/// Time for which a command that has ended waits for its blocking tasks.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);
/// Time after which a service's idle blocking thread ends. These threads take turns, so with tokio's
/// 10 s a light load keeps all that a burst has started, each with megabytes of freed memory.
const SERVICE_THREAD_KEEP_ALIVE: Duration = Duration::from_millis(50);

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
        Self::build(&mut Builder::new_multi_thread())
    }

    /// Like [`Self::new`], for a service whose memory should shrink again after a burst of work.
    pub fn for_service() -> Result<Self, Error> {
        Self::build(Builder::new_multi_thread().thread_keep_alive(SERVICE_THREAD_KEEP_ALIVE))
    }

    fn build(builder: &mut Builder) -> Result<Self, Error> {
        builder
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
