//! Handles Ctrl-C during a run: exits in a state from which the run can resume, with the shell's
//! conventional exit code for an interrupt.

use super::state::WRITE_LOCK;
use crate::cli::common::signals::COMMAND_HANDLES_CTRL_C;
use std::io::Write as _;
use std::process::exit;
use std::sync::PoisonError;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

/// Exit code after Ctrl-C: 128 plus the signal number of SIGINT.
const INTERRUPTED_EXIT_CODE: i32 = 130;
/// Time that the running command gets to cancel its work at a coordinator.
const GRACE_PERIOD: Duration = Duration::from_millis(600);

static INTERRUPT_RECEIVED: AtomicBool = AtomicBool::new(false);
/// The id of a child process that must be terminated with this process, or 0 if there is none.
pub(crate) static CHILD_PID: AtomicU32 = AtomicU32::new(0);

/// Spawns a thread that exits the process shortly after Ctrl-C. Any step can be interrupted safely
/// at any time, but a write of `run.json` is allowed to finish.
pub(crate) fn install_handler() {
    COMMAND_HANDLES_CTRL_C.store(true, Ordering::SeqCst);
    std::thread::spawn(|| {
        let Ok(runtime) = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
        else {
            return;
        };
        if runtime.block_on(tokio::signal::ctrl_c()).is_ok() {
            INTERRUPT_RECEIVED.store(true, Ordering::Relaxed);
            std::thread::sleep(GRACE_PERIOD);
            exit_interrupted();
        }
    });
}

/// Exits the process if Ctrl-C was pressed, so that a step that failed because of the interrupt is
/// not reported as an error.
pub(crate) fn exit_if_interrupted() {
    if INTERRUPT_RECEIVED.load(Ordering::Relaxed) {
        exit_interrupted();
    }
}

fn exit_interrupted() -> ! {
    let child = i32::try_from(CHILD_PID.load(Ordering::Relaxed))
        .ok()
        .and_then(rustix::process::Pid::from_raw);
    // The child may have exited already, so errors are ignored.
    child.into_iter().for_each(|child| {
        let _ = rustix::process::kill_process(child, rustix::process::Signal::TERM);
    });
    let _guard = WRITE_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
    let _ = writeln!(
        std::io::stderr(),
        "\ninterrupted: run the same command again to resume"
    );
    exit(INTERRUPTED_EXIT_CODE)
}
