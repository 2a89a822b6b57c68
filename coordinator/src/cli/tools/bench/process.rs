//! Manages the child processes of `bench scale` and `bench machine`. Each runs this binary with its
//! own home folder and memory cap.

use crate::cli::common::exit::{Code, ExitCodeExt as _, Failure};
use anyhow::anyhow;
use obelysk_net::usage;
use obelysk_runtime::models::model_folder::{ModelFolder, REGISTERED_FILE};
use serde::Serialize;
use serde_json::Value;
use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};

/// The resources that a process used.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct Usage {
    pub name: String,
    pub core_seconds: f64,
    pub peak_memory_bytes: u64,
}

/// A child that is killed when this value is dropped.
pub(crate) struct Process {
    child: Child,
    usage: Usage,
}

/// Builds a command that runs this binary with `home` as its home folder. Allocations beyond
/// `memory_cap` bytes fail.
pub(crate) fn command(home: &Path, memory_cap: Option<u64>) -> Result<Command, Failure> {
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
        .stdin(Stdio::null())
        .stdout(Stdio::piped());
    if memory_cap.is_some() {
        // The cap counts reserved memory, and glibc would reserve a heap for each thread.
        command.env("MALLOC_ARENA_MAX", "1");
    }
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

/// Returns the command of a coordinator on loopback. It knows the model in `registration`, if any.
pub(crate) fn coordinator_command(
    home: &Path,
    memory_cap: Option<u64>,
    registration: Option<&Path>,
) -> Result<Command, Failure> {
    let mut serve = command(home, memory_cap)?;
    serve.args(["coordinator", "serve", "--listen", "127.0.0.1:0"]);
    serve.args(["--metrics-listen", "none"]);
    if let Some(folder) = registration {
        serve.arg("--model").arg(folder);
    }
    Ok(serve)
}

/// Copies a model's registration, without its weights and trees, into a new folder.
pub(crate) fn copy_registration(model: &ModelFolder, folder: &Path) -> Result<(), Failure> {
    std::fs::create_dir(folder)?;
    std::fs::copy(
        model.path.join(REGISTERED_FILE),
        folder.join(REGISTERED_FILE),
    )?;
    Ok(())
}

/// Creates a join token with the coordinator that runs in `home`.
pub(crate) fn create_token(home: &Path, uses: u32) -> Result<String, Failure> {
    let mut create = command(home, None)?;
    create.args(["cluster", "token", "create", "--uses", &uses.to_string()]);
    Process::start("administrator", &mut create)?.read_text("token")
}

impl Process {
    pub(crate) fn start(name: &str, command: &mut Command) -> Result<Self, Failure> {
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
    pub(crate) fn read_result(&mut self) -> Result<Value, Failure> {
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

    /// Like [`Self::read_result`], for one string of the result.
    pub(crate) fn read_text(&mut self, key: &str) -> Result<String, Failure> {
        let result = self.read_result()?;
        Ok(result[key].as_str().unwrap_or_default().to_owned())
    }

    /// Records the process's resource usage so far, which cannot be read after it exits. Returns
    /// whether it is still running.
    pub(crate) fn sample_usage(&mut self) -> bool {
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
    pub(crate) fn written_bytes(&self) -> Option<u64> {
        let counters = std::fs::read_to_string(format!("/proc/{}/io", self.child.id())).ok()?;
        counters
            .lines()
            .find_map(|line| line.strip_prefix("wchar:")?.trim().parse().ok())
    }

    pub(crate) fn usage(&self) -> Usage {
        self.usage.clone()
    }

    /// Kills the process without letting it clean up.
    pub(crate) fn kill(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}
