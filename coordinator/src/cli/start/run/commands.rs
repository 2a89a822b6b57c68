//! Executes the `obelysk` subcommands that make up a run, exactly as if the user had typed them.

use super::answers;
use super::args::Step;
use super::command_line::{format_command, to_args};
use super::interrupt::{CHILD_PID, exit_if_interrupted};
use super::steps::{ANSWERS_FILE, Run};
use crate::cli::args::Cli;
use crate::cli::common::exit::{Code, ExitCodeExt as _, Failure};
use crate::cli::common::home::Home;
use crate::cli::common::output::Out;
use crate::cli::proving::expectations::sampling_flags;
use crate::cli::tools::secrets::loaded::from_file;
use clap::Parser as _;
use obelysk_endpoint::SamplingJson;
use serde_json::Value;
use std::ffi::OsString;
use std::process::{Command, Stdio};
use std::sync::atomic::Ordering;
use zeroize::Zeroizing;

/// Environment variables from which `model fetch` reads the hub access token.
const HUB_TOKEN_VARIABLES: [&str; 2] = ["HF_TOKEN", "HUGGING_FACE_HUB_TOKEN"];
/// Commands that accept `--secrets`. The flag is added to their displayed command line, so that
/// they can be repeated by hand.
const COMMANDS_WITH_SECRETS: [&str; 3] = ["audit", "chain", "submit"];

impl Run<'_> {
    /// Runs a command and returns its JSON result. With `--verbose`, it prints the command line and
    /// the output.
    ///
    /// # Errors
    /// Returns the command's error.
    pub(crate) fn run_subcommand(
        &mut self,
        step: Step,
        argv: &[OsString],
    ) -> Result<Value, Failure> {
        let step_out = self.reporter.step_out();
        self.run_subcommand_with(step, argv, &step_out, true)
    }

    /// Runs a command like [`Self::run_subcommand`], but prints its output even without
    /// `--verbose`.
    ///
    /// # Errors
    /// Returns the command's error.
    pub(crate) fn run_subcommand_visibly(
        &mut self,
        step: Step,
        argv: &[OsString],
    ) -> Result<Value, Failure> {
        let out = self.reporter.visible_out();
        self.run_subcommand_with(step, argv, &out, true)
    }

    /// Runs a command like [`Self::run_subcommand`], but prints through `out`. The command line is
    /// displayed and recorded only if `echo` is set.
    ///
    /// # Errors
    /// Returns the command's error.
    pub(crate) fn run_subcommand_with(
        &mut self,
        step: Step,
        argv: &[OsString],
        out: &Out,
        echo: bool,
    ) -> Result<Value, Failure> {
        let line = self.build_command_line(argv, echo);
        let cli = Cli::try_parse_from(&line).code(Code::Input)?;
        self.reporter.take_result();
        let home = self.home;
        self.reporter
            .with_progress(step, || crate::cli::run_command(out, home, cli.command))?;
        Ok(self.reporter.take_result())
    }

    /// Builds the full command line. If `echo` is set, it also displays and records the line.
    fn build_command_line(&mut self, argv: &[OsString], echo: bool) -> Vec<OsString> {
        let is_default_home = Home::find(None).is_ok_and(|home| home.root() == self.home.root());
        let home = if is_default_home {
            Vec::new()
        } else {
            vec!["--home".into(), self.home.root().into()]
        };
        let line: Vec<OsString> = std::iter::once("obelysk".into())
            .chain(home)
            .chain(argv.iter().cloned())
            .collect();
        if echo {
            let accepts_secrets =
                |word: &OsString| COMMANDS_WITH_SECRETS.iter().any(|name| word == name);
            let file = self
                .args
                .secrets
                .iter()
                .filter(|_| argv.first().is_some_and(accepts_secrets));
            let secrets = file.flat_map(|file| ["--secrets".into(), file.into()]);
            let text = format_command(&line.iter().cloned().chain(secrets).collect::<Vec<_>>());
            self.reporter.report_command(&text);
            self.commands.push(text);
        }
        line
    }

    /// Fetches a model. If the hub token comes only from the encrypted secrets file, the fetch runs
    /// in a separate process, so that only that process has the token in its environment.
    ///
    /// # Errors
    /// Returns the command's error.
    pub(crate) fn fetch(&mut self, argv: &[OsString]) -> Result<(), Failure> {
        let is_in_environment = HUB_TOKEN_VARIABLES
            .iter()
            .any(|name| std::env::var_os(name).is_some_and(|value| !value.is_empty()));
        match HUB_TOKEN_VARIABLES
            .into_iter()
            .find_map(from_file)
            .filter(|_| !is_in_environment)
        {
            None => self.run_subcommand(Step::Model, argv).map(drop),
            Some(token) => {
                let line = self.build_command_line(argv, true);
                self.reporter
                    .with_progress(Step::Model, || run_in_child_process(&line[1..], &token))
            }
        }
    }

    /// Returns the sampling flags: those that reproduce `previous` if it is given, and otherwise
    /// those that the user requested.
    pub(crate) fn sampling_flags(&self, previous: Option<SamplingJson>) -> Vec<OsString> {
        if let Some(SamplingJson(sampling)) = previous {
            return sampling_flags(sampling)
                .split_whitespace()
                .map(OsString::from)
                .collect();
        }
        let Some(temperature) = self.state.asked.get("temperature") else {
            return Vec::new();
        };
        let mut line = to_args(&[&"--temperature", &temperature.to_string()]);
        line.extend(
            self.args
                .sampling
                .seed
                .iter()
                .flat_map(|seed| to_args(&[&"--seed", &seed.to_string()])),
        );
        line
    }

    /// Returns the sampling flags that reproduce the saved answers.
    ///
    /// # Errors
    /// Fails if the saved answers cannot be read.
    pub(crate) fn saved_sampling_flags(&self) -> Result<Vec<OsString>, Failure> {
        let first = answers::read(&self.path(ANSWERS_FILE))?
            .first()
            .and_then(|answer| answer.sampling);
        Ok(first
            .map(|first| self.sampling_flags(Some(first)))
            .unwrap_or_default())
    }
}

/// Runs a command in a child process, whose environment is the only one that contains the token.
fn run_in_child_process(argv: &[OsString], token: &Zeroizing<String>) -> Result<(), Failure> {
    let mut command = Command::new(std::env::current_exe()?);
    command
        .arg("--json")
        .args(argv)
        .env(HUB_TOKEN_VARIABLES[0], token.as_str())
        .stdin(Stdio::null())
        .stdout(Stdio::piped());
    let child = command.spawn()?;
    CHILD_PID.store(child.id(), Ordering::Relaxed);
    let output = child.wait_with_output();
    CHILD_PID.store(0, Ordering::Relaxed);
    exit_if_interrupted();
    let output = output?;
    if output.status.success() {
        return Ok(());
    }
    let result: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
    let code = match output.status.code() {
        Some(2) => Code::Input,
        Some(3) => Code::Cluster,
        _ => Code::Internal,
    };
    let reason = result["error"]
        .as_str()
        .unwrap_or("the download process exited unexpectedly")
        .to_owned();
    Err(Failure {
        code,
        error: anyhow::anyhow!(reason),
    })
}
