//! Handles Ctrl-C and SIGTERM before and after a command waits for them. Tokio installs a handler
//! only when it is first awaited, and never removes it.

use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::flag::{register_conditional_default, register_conditional_shutdown};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};
use std::task::{Context, Waker};

/// Shells report a process that a signal ended by this number plus the signal's.
const SIGNAL_EXIT_BASE: i32 = 128;

/// Set before the first job by a command that exits by itself after Ctrl-C.
pub(crate) static COMMAND_HANDLES_CTRL_C: AtomicBool = AtomicBool::new(false);

/// Whether a signal ends the process. One flag suffices, because a command waits for one job at a time.
static EXIT_ON_SIGNAL: LazyLock<Arc<AtomicBool>> = LazyLock::new(|| {
    let flag = Arc::<AtomicBool>::default();
    let ctrl_c = (!COMMAND_HANDLES_CTRL_C.load(Ordering::SeqCst)).then_some(SIGINT);
    for signal in ctrl_c.into_iter().chain([SIGTERM]) {
        // A shell leaves its loop only if the command dies of the signal, but the first process of
        // a container cannot.
        let registered = if std::process::id() == 1 {
            register_conditional_shutdown(signal, SIGNAL_EXIT_BASE + signal, flag.clone())
        } else {
            register_conditional_default(signal, flag.clone())
        };
        if let Err(error) = registered {
            tracing::warn!(%error, "cannot listen for a stop signal; the process can only be killed");
        }
    }
    flag
});

/// Makes signals end the process when it is dropped.
struct RunningJob;

impl Drop for RunningJob {
    fn drop(&mut self) {
        EXIT_ON_SIGNAL.store(true, Ordering::SeqCst);
    }
}

/// Starts listening for `signal` now, instead of when it is awaited. A service must do so before it
/// prints its address, because a script may stop it straight away.
pub(crate) fn listen_now(signal: impl Future<Output = ()>) -> impl Future<Output = ()> {
    let mut signal = Box::pin(signal);
    let first_poll = signal
        .as_mut()
        .poll(&mut Context::from_waker(Waker::noop()));
    async move {
        if first_poll.is_pending() {
            signal.await;
        }
    }
}

/// Completes when the user cancels a cluster job. If it is dropped first, later signals end the process.
pub(crate) async fn cancellation() {
    EXIT_ON_SIGNAL.store(false, Ordering::SeqCst);
    let job = RunningJob;
    obelysk_node::worker::stop_signal().await;
    // The command now cancels its job and fails. A second signal, such as `timeout` sends, must not
    // end it before the coordinator knows.
    std::mem::forget(job);
}
