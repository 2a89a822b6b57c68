//! Detects that the machine is about to be preempted, by polling a shell command (the hook) or the
//! metadata service of the cloud that the settings name.

mod cloud;

use std::process::Stdio;
use std::time::Duration;

use tokio::process::Command;

use crate::config::NodeSettings;
pub(crate) use cloud::Cloud;
use cloud::MetadataService;

/// Pause between two runs of the hook. The shortest preemption notice of the large cloud providers
/// is 30 s.
pub const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Time limit for one run of the hook. After that, its process is killed and the run counts as no
/// notice.
pub(crate) const HOOK_TIMEOUT: Duration = Duration::from_secs(4);

/// The places in which a node looks for a notice.
pub(crate) struct Notices {
    hook: String,
    service: Option<MetadataService>,
    /// Whether the service's last failure was logged.
    has_warned: bool,
}

impl Notices {
    pub(crate) fn new(config: &NodeSettings) -> Self {
        let open = |cloud| {
            MetadataService::new(cloud, &config.preempt_notice_url)
                .inspect_err(|error| tracing::warn!(%error, "cannot read preemption notices"))
                .ok()
        };
        Self {
            hook: config.preempt_hook.clone(),
            service: config.preempt_notice.parse().ok().and_then(open),
            has_warned: false,
        }
    }

    /// Completes when there is a notice, and so never if no setting asks for any.
    pub(crate) async fn wait(&mut self) {
        while !self.check().await {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Looks once.
    pub(crate) async fn check(&mut self) -> bool {
        if !self.hook.is_empty() && run_hook(&self.hook, HOOK_TIMEOUT).await {
            return true;
        }
        let Some(service) = &self.service else {
            return false;
        };
        let error = match tokio::time::timeout(HOOK_TIMEOUT, service.has_notice()).await {
            Ok(Ok(has_notice)) => {
                self.has_warned = false;
                return has_notice;
            }
            Ok(Err(error)) => error.to_string(),
            Err(_) => "no answer".to_owned(),
        };
        if !std::mem::replace(&mut self.has_warned, true) {
            tracing::warn!(
                error,
                "cannot read preemption notices; check that `preempt_notice` names this machine's cloud"
            );
        }
        false
    }
}

/// Runs the hook once, and returns whether it signals a preemption.
pub(crate) async fn run_hook(hook: &str, timeout: Duration) -> bool {
    let mut command = Command::new("/bin/sh");
    command
        .arg("-c")
        .arg(hook)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .kill_on_drop(true);
    let mut child = match command.spawn() {
        Ok(child) => child,
        Err(error) => {
            tracing::warn!(%error, "the preemption hook cannot be started; retrying later");
            return false;
        }
    };
    match tokio::time::timeout(timeout, child.wait()).await {
        Ok(Ok(status)) => status.success(),
        Ok(Err(error)) => {
            tracing::warn!(%error, "waiting for the preemption hook failed; retrying later");
            false
        }
        Err(_) => {
            tracing::warn!(
                limit_s = timeout.as_secs(),
                "the preemption hook timed out; retrying later"
            );
            false
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_success_is_a_notice() {
        assert!(run_hook("true", HOOK_TIMEOUT).await);
        assert!(!run_hook("false", HOOK_TIMEOUT).await);
        assert!(!run_hook("exit 7", HOOK_TIMEOUT).await);
        let started = std::time::Instant::now();
        assert!(!run_hook("sleep 60", Duration::from_millis(100)).await);
        assert!(started.elapsed() < Duration::from_secs(30));
    }
}
