//! Starts a program on the stand-in, and reads what the stand-in has counted.

use crate::FAULT_PREFIX;
use crate::scenario::{COUNTS_VARIABLE, Setting};
use std::collections::BTreeMap;
use std::env::consts::{DLL_PREFIX, DLL_SUFFIX};
use std::ffi::OsString;
use std::path::PathBuf;
use std::process::{Command, Output};

/// The program's timeouts for a GPU and for NCCL. It counts them in polls, and the stand-in's
/// healthy work is done after a few polls, so a short timeout is safe on a busy machine too.
const SHORT_TIMEOUTS: [(&str, &str); 2] = [
    ("OBELYSK_GPU_TIMEOUT_MS", "50"),
    ("OBELYSK_NCCL_TIMEOUT_MS", "50"),
];

/// Returns `true` in a process that [`StandIn`] has started.
#[must_use]
pub fn is_active() -> bool {
    std::env::var_os(COUNTS_VARIABLE).is_some()
}

/// A pretended machine on which programs can run. By default it has one healthy GPU.
#[derive(Clone, Debug, Default)]
pub struct StandIn {
    settings: Vec<(Setting, String)>,
}

/// What the stand-in counted in one process.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Counts(BTreeMap<String, u64>);

impl Counts {
    /// Returns one count, which is 0 for something that never happened. The names are:
    ///
    /// - that of an API function, for its calls;
    /// - `kernel NAME`, for a kernel's launches;
    /// - `launches`, and `calls` for all calls that need a GPU;
    /// - `bytes uploaded beside kernels` and `bytes between GPUs`;
    /// - `interface NAME`, with the value of `NCCL_SOCKET_IFNAME` when NCCL started.
    #[must_use]
    pub fn get(&self, name: &str) -> u64 {
        self.0.get(name).copied().unwrap_or(0)
    }

    fn parse(text: &str) -> Self {
        let count = |line: &str| {
            let (name, count) = line.rsplit_once('\t')?;
            Some((name.to_owned(), count.parse().ok()?))
        };
        Self(text.lines().filter_map(count).collect())
    }
}

impl StandIn {
    /// Returns the same machine with one setting changed.
    #[must_use]
    pub fn with(&self, setting: Setting, value: impl ToString) -> Self {
        let mut changed = self.clone();
        changed.settings.push((setting, value.to_string()));
        changed
    }

    /// Runs a command on this machine until it ends.
    ///
    /// # Panics
    /// If the command cannot be started, or if the stand-in reports a fault of the program.
    #[track_caller]
    pub fn run(&self, command: &mut Command) -> (Output, Counts) {
        let (output, counts) = self.run_unchecked(command);
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(!stderr.contains(FAULT_PREFIX), "{self:?}: {stderr}");
        (output, counts)
    }

    /// Like [`Self::run`], for a program that is meant to have faults.
    ///
    /// # Panics
    /// If the command cannot be started.
    pub fn run_unchecked(&self, command: &mut Command) -> (Output, Counts) {
        let folder = self.prepare(command);
        let output = command.output().expect("the command starts");
        let counts = std::fs::read_to_string(folder.path().join("counts"));
        (output, Counts::parse(&counts.unwrap_or_default()))
    }

    /// Sets a command's environment for this machine. The returned folder has the libraries, and
    /// must be kept until the command has ended.
    ///
    /// # Panics
    /// If the folder cannot be written.
    #[must_use]
    pub fn prepare(&self, command: &mut Command) -> tempfile::TempDir {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let mut names = vec!["libcuda.so", "libnccl.so"];
        for (setting, value) in &self.settings {
            command.env(setting.variable(), value);
            if *setting == Setting::Nvrtc {
                names.push("libnvrtc.so");
            }
        }
        for name in names {
            std::os::unix::fs::symlink(library(), folder.path().join(name)).expect("a link");
        }
        let mut search_path = OsString::from(folder.path());
        if let Some(rest) = std::env::var_os("LD_LIBRARY_PATH") {
            search_path.extend([OsString::from(":"), rest]);
        }
        command
            .env("LD_LIBRARY_PATH", search_path)
            .env(COUNTS_VARIABLE, folder.path().join("counts"))
            .envs(SHORT_TIMEOUTS);
        folder
    }
}

/// Returns the path of this crate's shared library, which cargo puts next to the test programs.
fn library() -> PathBuf {
    let program = std::env::current_exe().expect("the test program's path");
    let name = env!("CARGO_CRATE_NAME");
    let library = program.with_file_name(format!("{DLL_PREFIX}{name}{DLL_SUFFIX}"));
    assert!(library.exists(), "{} is missing", library.display());
    library
}
