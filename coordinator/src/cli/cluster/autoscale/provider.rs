//! Runs the provider: the operator's command that lists, starts and stops machines.

use crate::cli::cluster::node::join_token::TOKEN_VARIABLE;
use anyhow::{Result, anyhow, bail};
use rustix::process::{Pid, Signal, kill_process_group};
use std::collections::BTreeSet;
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::process::Stdio;
use std::time::Duration;

/// Timeout of `list`, during which no decision is made.
const LIST_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout of `stop`. Clouds take minutes to delete a machine.
const STOP_TIMEOUT: Duration = Duration::from_secs(600);
/// Maximum output that is read: enough for a hundred thousand names.
const MAX_OUTPUT_BYTES: u64 = 4 << 20;
/// Length of the end of a failed command's error output that is quoted.
const MAX_QUOTED_BYTES: usize = 1000;

/// A provider's shell command.
#[derive(Clone)]
pub(crate) struct Provider(pub String);

impl Provider {
    /// Returns the names of the machines that exist.
    pub(crate) async fn list(&self) -> Result<BTreeSet<String>> {
        let output = self.run("list", "", LIST_TIMEOUT).await?;
        if output.metadata()?.len() > MAX_OUTPUT_BYTES {
            bail!(
                "`{} list` printed more than {MAX_OUTPUT_BYTES} bytes; print only names",
                self.0
            );
        }
        Ok(read_end(&output)?
            .split_whitespace()
            .map(str::to_owned)
            .collect())
    }

    /// Starts a machine that joins with `token`.
    pub(crate) async fn start(&self, name: &str, token: &str, timeout: Duration) -> Result<()> {
        self.run(&format!("start {name}"), token, timeout)
            .await
            .map(drop)
    }

    /// Stops a machine.
    pub(crate) async fn stop(&self, name: &str) -> Result<()> {
        self.run(&format!("stop {name}"), "", STOP_TIMEOUT)
            .await
            .map(drop)
    }

    /// Runs the command and returns its output. Names need no quoting, because the autoscaler acts
    /// only on those that consist of its prefix and digits.
    async fn run(&self, arguments: &str, token: &str, timeout: Duration) -> Result<File> {
        let line = format!("{} {arguments}", self.0.trim_end());
        // With pipes, a command would die with the autoscaler, halfway through renting a machine.
        let no_file = |error| anyhow!("cannot create a temporary file for `{line}`: {error}");
        let stdout = tempfile::tempfile().map_err(no_file)?;
        let stderr = tempfile::tempfile().map_err(no_file)?;
        let mut child = tokio::process::Command::new("/bin/sh")
            .args(["-c", &line])
            .env(TOKEN_VARIABLE, token)
            .stdin(Stdio::null())
            .stdout(stdout.try_clone()?)
            .stderr(stderr.try_clone()?)
            .process_group(0)
            .spawn()
            .map_err(|error| anyhow!("cannot run `{line}`: {error}"))?;
        let Ok(status) = tokio::time::timeout(timeout, child.wait()).await else {
            if let Some(group) = child.id().and_then(|id| Pid::from_raw(id.try_into().ok()?)) {
                let _ = kill_process_group(group, Signal::KILL);
            }
            bail!("`{line}` did not end within {} s", timeout.as_secs());
        };
        let status = status?;
        if status.success() {
            return Ok(stdout);
        }
        let mut errors = read_end(&stderr)?;
        if !token.is_empty() {
            errors = errors.replace(token, "TOKEN");
        }
        let start = errors.floor_char_boundary(errors.len().saturating_sub(MAX_QUOTED_BYTES));
        bail!("`{line}` failed ({status}): {}", errors[start..].trim())
    }
}

/// Reads up to [`MAX_OUTPUT_BYTES`] from the end of a file.
fn read_end(file: &File) -> Result<String> {
    let length = file.metadata()?.len();
    let start = length.saturating_sub(MAX_OUTPUT_BYTES);
    let mut bytes = vec![0; (length - start) as usize];
    file.read_exact_at(&mut bytes, start)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}
