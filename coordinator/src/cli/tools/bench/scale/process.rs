//! Manages the child processes of `bench scale`. Each runs this binary with its own home folder and
//! memory cap.

use crate::cli::common::exit::{Code, ExitCodeExt as _, Failure};
use anyhow::anyhow;
use obelysk_node::usage;
use serde::Serialize;
use serde_json::Value;
use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};

/// The resources that a process used.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Usage {
    pub name: String,
    pub core_seconds: f64,
    pub peak_memory_bytes: u64,
}

/// A child that is killed when this value is dropped.
pub struct Process {
    child: Child,
    usage: Usage,
}

/// Builds a command that runs this binary with `home` as its home folder. Allocations beyond
/// `memory_cap` bytes fail.
pub fn command(home: &Path, memory_cap: Option<u64>) -> Result<Command, Failure> {
    let limit = memory_cap
        .map(|bytes| format!("ulimit -d {} && ", bytes / 1024))
        .unwrap_or_default();
    let mut command = Command::new("sh");
    command
        .arg("-c")
        .arg(format!("{limit}exec \"$@\""))
        .arg("sh")
        .arg(std::env::current_exe()?);
    command
        .arg("--home")
        .arg(home)
        .arg("--json")
        // The cap counts reserved memory, and glibc would reserve a heap for each thread.
        .env("MALLOC_ARENA_MAX", "1")
        .stdin(Stdio::null())
        .stdout(Stdio::piped());
    if std::env::var_os(crate::cli::LOG_VARIABLE).is_none() {
        command.env(crate::cli::LOG_VARIABLE, "warn");
    }
    #[cfg(target_os = "linux")]
    end_with_this_thread(&mut command);
    Ok(command)
}

/// Has the kernel kill the child if the benchmark is killed. A coordinator would run for ever.
#[cfg(target_os = "linux")]
#[expect(unsafe_code, reason = "a child's settings have no safe interface")]
fn end_with_this_thread(command: &mut Command) {
    use rustix::process::{Signal, set_parent_process_death_signal};
    use std::os::unix::process::CommandExt as _;
    // SAFETY: the closure makes one system call, and neither allocates nor locks.
    unsafe { command.pre_exec(|| Ok(set_parent_process_death_signal(Some(Signal::KILL))?)) };
}

impl Process {
    pub fn start(name: &str, command: &mut Command) -> Result<Self, Failure> {
        Ok(Self {
            child: command.spawn()?,
            usage: Usage {
                name: name.to_owned(),
                ..Usage::default()
            },
        })
    }

    /// Waits for the line of JSON that the process prints. Fails if the process reports an error or
    /// exits without one.
    pub fn read_result(&mut self) -> Result<Value, Failure> {
        let mut line = String::new();
        if let Some(stdout) = &mut self.child.stdout {
            BufReader::new(stdout).read_line(&mut line)?;
        }
        let value = serde_json::from_str::<Value>(&line)
            .ok()
            .filter(|value| value.get("error").is_none());
        value
            .ok_or_else(|| anyhow!("the {} failed: {}", self.usage.name, line.trim()))
            .code(Code::Cluster)
    }

    /// Records the process's resource usage so far, which cannot be read after it exits. Returns
    /// whether it is still running.
    pub fn sample_usage(&mut self) -> bool {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.child.id()))
            .unwrap_or_default();
        let peak_kib = status.lines().find_map(|line| {
            line.strip_prefix("VmHWM:")?
                .trim()
                .strip_suffix(" kB")?
                .parse::<u64>()
                .ok()
        });
        if let Some(peak_kib) = peak_kib {
            self.usage.peak_memory_bytes = peak_kib * 1024;
            self.usage.core_seconds = usage::cpu_time_of(self.child.id()).as_secs_f64();
        }
        matches!(self.child.try_wait(), Ok(None))
    }

    /// Returns the bytes that the running process has written to files, if the system counts them.
    pub fn written_bytes(&self) -> Option<u64> {
        let counters = std::fs::read_to_string(format!("/proc/{}/io", self.child.id())).ok()?;
        counters
            .lines()
            .find_map(|line| line.strip_prefix("wchar:")?.trim().parse().ok())
    }

    pub fn usage(&self) -> Usage {
        self.usage.clone()
    }

    /// Kills the process without letting it clean up.
    pub fn kill(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}
