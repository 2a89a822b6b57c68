//! Stops a member whose log thread hangs, for example on a dead disk or on a lock.
//!
//! That thread publishes the member's role, so without a watchdog a hung leader would keep its
//! nodes and clients for ever.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::thread::JoinHandle;
use std::time::Duration;

use obelysk_net::watch::WatchExt as _;
use tokio::sync::{oneshot, watch};

use super::Role;

/// Number of checks into which the timeout is divided. Counting checks instead of reading a clock
/// means that a pause of the whole process, such as a suspended machine, is not taken for a hang.
const CHECKS_PER_TIMEOUT: u32 = 100;
/// Interval between checks of whether the log thread has ended.
const JOIN_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Watches the steps of a log thread. If one takes too long, the role becomes [`Role::Stopped`].
#[derive(Debug, Clone)]
pub struct Watchdog(Arc<Progress>);

#[derive(Debug, Default)]
struct Progress {
    /// Incremented when a step starts and when it ends, so it is odd during a step.
    counter: AtomicU64,
    has_fired: AtomicBool,
}

impl Watchdog {
    /// Starts the watchdog's thread, which ends after the last clone is dropped.
    ///
    /// # Errors
    /// The thread cannot be created.
    pub fn start(role: watch::Sender<Role>, timeout: Duration) -> std::io::Result<Self> {
        let progress = Arc::new(Progress::default());
        let watched = Arc::downgrade(&progress);
        std::thread::Builder::new()
            .name("log watchdog".to_owned())
            .spawn(move || run(&watched, &role, timeout))?;
        Ok(Self(progress))
    }

    /// Runs one step of the log thread. Returns `None` if the watchdog has stopped the member, in
    /// which case the thread must end.
    pub fn step<T>(&self, work: impl FnOnce() -> T) -> Option<T> {
        self.0.counter.fetch_add(1, Ordering::SeqCst);
        let result = work();
        self.0.counter.fetch_add(1, Ordering::SeqCst);
        (!self.has_fired()).then_some(result)
    }

    /// Waits for the log thread to end, unless it hangs.
    pub fn join(&self, thread: JoinHandle<()>) {
        while !thread.is_finished() {
            if self.has_fired() {
                return;
            }
            std::thread::sleep(JOIN_POLL_INTERVAL);
        }
        let _ = thread.join();
    }

    fn has_fired(&self) -> bool {
        self.0.has_fired.load(Ordering::SeqCst)
    }
}

fn run(progress: &Weak<Progress>, role: &watch::Sender<Role>, timeout: Duration) {
    let mut last_counter = 0;
    let mut stalled_checks = 0;
    while let Some(progress) = progress.upgrade() {
        let counter = progress.counter.load(Ordering::SeqCst);
        let is_same_step = counter == last_counter && counter % 2 == 1;
        stalled_checks = if is_same_step { stalled_checks + 1 } else { 0 };
        last_counter = counter;
        if stalled_checks == CHECKS_PER_TIMEOUT {
            progress.has_fired.store(true, Ordering::SeqCst);
            let reason = format!(
                "writing or applying a log entry took more than {timeout:?}; check the disk of the \
                 state folder, and restart the coordinator"
            );
            return publish_role(role, Role::Stopped { reason });
        }
        std::thread::sleep(timeout / CHECKS_PER_TIMEOUT);
    }
}

/// Publishes a member's role. A stopped member stays stopped, and keeps the first reason.
pub fn publish_role(sender: &watch::Sender<Role>, role: Role) {
    sender.send_if_modified(|current| {
        let changes = *current != role && !matches!(current, Role::Stopped { .. });
        if changes {
            *current = role;
        }
        changes
    });
}

/// Waits for the log thread's reply to a request.
///
/// # Errors
/// The reason why the member stopped before it replied.
pub async fn wait_for_reply<T>(
    reply: oneshot::Receiver<T>,
    mut role: watch::Receiver<Role>,
) -> Result<T, String> {
    let reply = tokio::select! {
        biased;
        reply = reply => reply.ok(),
        _ = role.wait_until(|role| matches!(role, Role::Stopped { .. })) => None,
    };
    reply.ok_or_else(|| match role.get() {
        Role::Stopped { reason } => reason,
        _ => "the coordinator stopped".to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_hung_step_stops_the_member_for_good_but_an_idle_log_does_not() {
        let leader = Role::Leader { term: 1 };
        let (sender, role) = watch::channel(leader.clone());
        let timeout = Duration::from_millis(50);
        let watchdog = Watchdog::start(sender.clone(), timeout).unwrap();
        tokio::time::sleep(4 * timeout).await;
        assert_eq!(role.get(), leader);

        let (release, released) = std::sync::mpsc::channel::<()>();
        let thread = std::thread::spawn(move || watchdog.step(|| released.recv()));
        let (_reply, response) = oneshot::channel::<()>();
        let reason = wait_for_reply(response, role.clone()).await.unwrap_err();
        assert!(reason.contains("more than 50ms"), "{reason}");

        drop(release);
        assert_eq!(thread.join().unwrap(), None);
        publish_role(&sender, leader);
        assert_eq!(role.get(), Role::Stopped { reason });
    }
}
