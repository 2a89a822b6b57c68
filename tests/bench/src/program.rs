//! Finds and runs the `obelysk` binary that a benchmark measures.

use anyhow::{Context as _, Result, anyhow, ensure};
use clap::Args;
use obelysk_runtime::models::home::HomeFolder;
use serde::de::DeserializeOwned;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// The option that names the binary.
#[derive(Debug, Args)]
pub struct Program {
    /// Path of the obelysk binary [default: the one beside this program].
    #[arg(long)]
    program: Option<PathBuf>,
}

impl Program {
    pub fn path(&self) -> Result<PathBuf> {
        if let Some(path) = &self.program {
            return Ok(path.clone());
        }
        let path = std::env::current_exe()?.with_file_name("obelysk");
        ensure!(
            path.is_file(),
            "there is no {}: build it, or give --program",
            path.display()
        );
        Ok(path)
    }
}

/// Runs a subcommand of `bench`, and returns its JSON. If it fails, the error includes the program's
/// own message.
pub fn run_benchmark<T: DeserializeOwned>(
    program: &Path,
    home: &HomeFolder,
    name: &str,
    options: &[String],
) -> Result<T> {
    let shown = program.display();
    let output = Command::new(program)
        .args(["bench", name, "--json", "--home"])
        .arg(home.root())
        .args(options)
        .stdin(Stdio::null())
        .output()
        .with_context(|| format!("cannot start {shown}"))?;
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        let reason = stderr
            .lines()
            .find_map(|line| line.strip_prefix("error: "))
            .unwrap_or("it gave no reason");
        return Err(anyhow!(
            "`{shown} bench {name}` failed ({}): {reason}",
            output.status
        ));
    }
    serde_json::from_slice(&output.stdout)
        .with_context(|| format!("{shown} did not print the expected report"))
}
