//! Starts a program on the stand-in, and reads what the stand-in has counted.

use crate::FAULT_PREFIX;
use crate::counts::Counts;
use crate::folder::FOLDER_VARIABLE;
use crate::scenario::Setting;
use std::env::consts::{DLL_PREFIX, DLL_SUFFIX};
use std::ffi::OsString;
use std::path::PathBuf;
use std::process::{Command, Output};

/// The program's timeouts for a GPU and for NCCL. It counts them in polls, and the stand-in's
/// healthy work is done after a few polls, so a short timeout is safe on a busy machine too. A poll
/// that lacks only another rank's thread waits for it: see [`Setting::PeerWaitMs`].
const SHORT_TIMEOUTS: [(&str, &str); 2] = [
    ("OBELYSK_GPU_TIMEOUT_MS", "50"),
    ("OBELYSK_NCCL_TIMEOUT_MS", "50"),
];

/// The program's variable with the only folders in which it looks for NVIDIA's libraries.
const ONLY_FOLDERS_VARIABLE: &str = "OBELYSK_CUDA_PATH";

/// A pretended machine on which programs can run. By default it has one healthy GPU.
#[derive(Clone, Debug, Default)]
pub struct StandIn {
    settings: Vec<(Setting, String)>,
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
        (output, Counts::read(folder.path()))
    }

    /// Sets a command's environment for this machine. The returned folder has the libraries and
    /// the counts, and must be kept until the command has ended.
    ///
    /// # Panics
    /// If the folder cannot be written.
    #[must_use]
    pub fn prepare(&self, command: &mut Command) -> tempfile::TempDir {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let mut names = vec!["libcuda.so.1", "libnccl.so.2"];
        for (setting, value) in &self.settings {
            command.env(setting.variable(), value);
        }
        let plays_nvrtc = self
            .settings
            .iter()
            .any(|(setting, _)| *setting == Setting::Nvrtc);
        names.extend(plays_nvrtc.then_some("libnvrtc.so"));
        for name in names {
            std::os::unix::fs::symlink(library(), folder.path().join(name)).expect("a link");
        }
        let folder_before = |variable| {
            let mut list = OsString::from(folder.path());
            if let Some(rest) = std::env::var_os(variable).filter(|rest| !rest.is_empty()) {
                list.extend([OsString::from(":"), rest]);
            }
            list
        };
        if plays_nvrtc {
            // The program would otherwise prefer a real NVRTC that suits the driver better.
            command.env(ONLY_FOLDERS_VARIABLE, folder.path());
        } else if std::env::var_os(ONLY_FOLDERS_VARIABLE).is_some_and(|list| !list.is_empty()) {
            command.env(ONLY_FOLDERS_VARIABLE, folder_before(ONLY_FOLDERS_VARIABLE));
        }
        command
            .env("LD_LIBRARY_PATH", folder_before("LD_LIBRARY_PATH"))
            .env(FOLDER_VARIABLE, folder.path())
            .envs(SHORT_TIMEOUTS);
        folder
    }
}

/// Returns the path of this crate's shared library.
///
/// # Panics
/// If it is missing.
#[must_use]
pub fn library() -> PathBuf {
    let program = std::env::current_exe().expect("the test program's path");
    // Cargo writes the program and the library to `build/PACKAGE/HASH/out`, with a hash for each set
    // of options. It has just brought this test's library up to date, so the newest is not stale.
    let packages = program.ancestors().nth(4).expect("cargo's build folder");
    let builds = std::fs::read_dir(packages.join(env!("CARGO_PKG_NAME")));
    let name = format!("{DLL_PREFIX}{}{DLL_SUFFIX}", env!("CARGO_CRATE_NAME"));
    let libraries = builds.into_iter().flatten().filter_map(|build| {
        let library = build.ok()?.path().join("out").join(&name);
        Some((library.metadata().ok()?.modified().ok()?, library))
    });
    let (_, newest) = libraries.max().expect("the stand-in's shared library");
    newest
}
