//! Commands that a run consists of, each as if somebody had typed it.

use super::answers;
use super::args::Step;
use super::interrupt::{CHILD, end_if_asked};
use super::line::{told_line, words};
use super::steps::{ANSWERS, Run};
use crate::cli::args::Cli;
use crate::cli::demands::demand;
use crate::cli::exit::{Code, Coded as _, Failure};
use crate::cli::home::Home;
use crate::cli::output::Out;
use crate::cli::secrets::given::from_file;
use clap::Parser as _;
use obelysk_endpoint::Drawn;
use serde_json::Value;
use std::ffi::OsString;
use std::process::{Command, Stdio};
use std::sync::atomic::Ordering;
use zeroize::Zeroizing;

/// Names of the hub's access token, which fetching reads from the environment.
const TOKEN: [&str; 2] = ["HF_TOKEN", "HUGGING_FACE_HUB_TOKEN"];
/// Commands that take `--secrets` themselves, when they are repeated by hand.
const WITH_SECRETS: [&str; 3] = ["audit", "chain", "submit"];

impl Run<'_> {
    /// Runs a command.
    ///
    /// # Errors
    /// Those of the command.
    pub fn call(&mut self, step: Step, words: &[OsString]) -> Result<Value, Failure> {
        let inner = self.teller.inner();
        self.call_with(step, words, &inner, true)
    }

    /// The same, printing elsewhere; whether it is told at all.
    ///
    /// # Errors
    /// Those of the command.
    pub fn call_with(&mut self, step: Step, words: &[OsString], out: &Out, told: bool) -> Result<Value, Failure> {
        let line = self.line(words, told);
        let cli = Cli::try_parse_from(&line).code(Code::Input)?;
        self.teller.result();
        let home = self.home;
        self.teller.during(step, || crate::cli::command(out, home, cli.command))?;
        Ok(self.teller.result())
    }

    /// All words of a command, told or not.
    fn line(&mut self, words: &[OsString], told: bool) -> Vec<OsString> {
        let usual = Home::find(None).is_ok_and(|home| home.root() == self.home.root());
        let home = if usual { Vec::new() } else { vec!["--home".into(), self.home.root().into()] };
        let line: Vec<OsString> = std::iter::once("obelysk".into()).chain(home).chain(words.iter().cloned()).collect();
        if told {
            let taken = |word: &OsString| WITH_SECRETS.iter().any(|name| word == name);
            let file = self.args.secrets.iter().filter(|_| words.first().is_some_and(taken));
            let secrets = file.flat_map(|file| ["--secrets".into(), file.into()]);
            let text = told_line(&line.iter().cloned().chain(secrets).collect::<Vec<_>>());
            self.teller.command(&text);
            self.commands.push(text);
        }
        line
    }

    /// Fetches a model. A token that only the encrypted file has goes into the environment of a process that does nothing else.
    ///
    /// # Errors
    /// Those of the command.
    pub fn fetch(&mut self, words: &[OsString]) -> Result<(), Failure> {
        let set = TOKEN.iter().any(|name| std::env::var_os(name).is_some_and(|value| !value.is_empty()));
        match TOKEN.into_iter().find_map(from_file).filter(|_| !set) {
            None => self.call(Step::Model, words).map(drop),
            Some(token) => {
                let line = self.line(words, true);
                self.teller.during(Step::Model, || apart(&line[1..], &token))
            }
        }
    }

    /// Options that say how tokens are drawn: as those before, else as it was asked for.
    pub fn draws(&self, before: Option<Drawn>) -> Vec<OsString> {
        if let Some(Drawn(sampling)) = before {
            return demand(sampling).split_whitespace().map(OsString::from).collect();
        }
        let Some(temperature) = self.state.asked.get("temperature") else { return Vec::new() };
        let mut line = words(&[&"--temperature", &temperature.to_string()]);
        line.extend(self.args.sampling.seed.iter().flat_map(|seed| words(&[&"--seed", &seed.to_string()])));
        line
    }

    /// The same of answers that there are.
    ///
    /// # Errors
    /// Answers that are gone.
    pub fn drawn(&self) -> Result<Vec<OsString>, Failure> {
        let first = answers::read(&self.path(ANSWERS))?.first().and_then(|answer| answer.sampling);
        Ok(first.map(|first| self.draws(Some(first))).unwrap_or_default())
    }
}

/// Runs a command in a process of its own, which alone knows the token.
fn apart(words: &[OsString], token: &Zeroizing<String>) -> Result<(), Failure> {
    let mut command = Command::new(std::env::current_exe()?);
    command.arg("--json").args(words).env(TOKEN[0], token.as_str()).stdin(Stdio::null()).stdout(Stdio::piped());
    let child = command.spawn()?;
    CHILD.store(child.id(), Ordering::Relaxed);
    let output = child.wait_with_output();
    CHILD.store(0, Ordering::Relaxed);
    end_if_asked();
    let output = output?;
    if output.status.success() {
        return Ok(());
    }
    let said: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
    let code = match output.status.code() {
        Some(2) => Code::Input,
        Some(3) => Code::Cluster,
        _ => Code::Internal,
    };
    let reason = said["error"].as_str().unwrap_or("the process that fetches it ended").to_owned();
    Err(Failure { code, error: anyhow::anyhow!(reason) })
}
