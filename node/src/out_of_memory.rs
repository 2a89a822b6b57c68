//! Lets a node say that it ran out of memory, before the failed allocation aborts its process.

use std::io::ErrorKind;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use obelysk_model::store::StoreError;
use obelysk_shard::job::JobError;
use obelysk_shard::registration::RegisterError;
use quinn::Connection;
use tokio::sync::Notify;

use obelysk_net::transport::CLOSE_DONE;
use obelysk_runtime::machine::memory;

/// Time for which the failing thread waits, so that the reason reaches the coordinator.
const REPORT_TIME: Duration = Duration::from_secs(1);

/// Whether this process has connected to a cluster as a node.
static IS_NODE: AtomicBool = AtomicBool::new(false);
static FAILED_BYTES: AtomicUsize = AtomicUsize::new(0);
static FAILURE: Notify = Notify::const_new();

/// Reports that the allocator could not provide `bytes`. It does nothing outside a node.
pub fn report(bytes: usize) {
    if IS_NODE.load(Ordering::Relaxed) {
        // Only the first failure wakes the sessions, because waking them may allocate.
        if FAILED_BYTES.swap(bytes, Ordering::SeqCst) == 0 {
            FAILURE.notify_waiters();
        }
        std::thread::sleep(REPORT_TIME);
    }
}

/// Runs `work`, and returns `None` if the prover gives up on a large allocation.
pub(crate) fn catch<T>(work: impl FnOnce() -> T) -> Option<T> {
    let panic = match catch_unwind(AssertUnwindSafe(work)) {
        Ok(result) => return Some(result),
        Err(panic) => panic,
    };
    match panic.downcast_ref::<String>() {
        Some(message) if message.starts_with(obelysk_shard::OUT_OF_MEMORY) => None,
        _ => resume_unwind(panic),
    }
}

/// Returns whether weights could not be read for lack of memory, so that their file is not at fault.
pub(crate) fn is_cause_of(error: &JobError) -> bool {
    let (JobError::Store(error) | JobError::Register(RegisterError::Store(error))) = error else {
        return false;
    };
    matches!(error, StoreError::File { source, .. } if source.kind() == ErrorKind::OutOfMemory)
}

/// Waits for a failed allocation, and then closes the connection with that as the reason.
pub(crate) async fn close_on_failure(connection: Connection) {
    let limit_mib = memory().total >> 20;
    let failure = FAILURE.notified();
    FAILED_BYTES.store(0, Ordering::SeqCst);
    IS_NODE.store(true, Ordering::Relaxed);
    failure.await;
    let reason = format!(
        "the node ran out of memory: {} more bytes do not fit its {limit_mib} MiB; give it more \
         memory, or prove fewer tokens at once",
        FAILED_BYTES.load(Ordering::SeqCst)
    );
    connection.close(CLOSE_DONE, reason.as_bytes());
    tracing::error!("{reason}");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn weights_that_do_not_fit_are_told_from_missing_ones() {
        let unreadable = |source| StoreError::File {
            path: "segment".into(),
            source,
        };
        let too_large = || unreadable(Vec::<u8>::new().try_reserve(usize::MAX).unwrap_err().into());
        assert!(is_cause_of(&too_large().into()));
        assert!(is_cause_of(&JobError::Register(too_large().into())));
        assert!(!is_cause_of(&unreadable(ErrorKind::NotFound.into()).into()));
    }

    #[test]
    fn only_a_failed_allocation_is_caught() {
        let fail = |message: &str| catch::<()>(|| resume_unwind(Box::new(message.to_owned())));
        assert_eq!(catch(|| 7), Some(7));
        assert_eq!(fail(obelysk_shard::OUT_OF_MEMORY), None);
        assert!(catch_unwind(|| fail("a bug")).is_err());
    }
}
