//! Handles the options of the legacy shell scripts. Each is either mapped to its current meaning or
//! rejected with an explanation.

use clap::error::ErrorKind;
use clap::{Arg, ArgAction, ArgMatches, Args, Command, Error, FromArgMatches};

/// The GPU selection made with the legacy flags.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum GpuSelection {
    /// None of the flags was given.
    #[default]
    Unspecified,
    /// `--no-gpu`.
    None,
    /// `--gpu`: use one GPU, if there is one.
    One,
    /// `--multi-gpu`: use all GPUs.
    All,
}

/// The legacy options that are still accepted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LegacyArgs {
    /// The GPUs to prove on.
    pub gpus: GpuSelection,
    /// `--skip-inference`: rules out a conversation and a benchmark. An answer is still generated,
    /// because the proof needs it.
    pub skip_inference: bool,
}

/// The accepted legacy flags. None of them takes a value.
const ACCEPTED_FLAGS: [&str; 4] = ["gpu", "multi-gpu", "no-gpu", "skip-inference"];

/// The rejected legacy options: the name, whether the option takes a value, and the explanation.
const REJECTED_OPTIONS: [(&str, bool, &str); 15] = [
    (
        "layers",
        true,
        "a part of a model is another model: remove this option to prove the whole model",
    ),
    (
        "hf-token",
        true,
        "every user of this machine can read command-line arguments: set HF_TOKEN instead",
    ),
    (
        "model-id",
        true,
        "a model's id is derived from its weights: remove this option; `obelysk model show` \
         prints the id",
    ),
    (
        "mode",
        true,
        "there is one kind of proof: remove this option",
    ),
    (
        "gkr-v2",
        false,
        "there is one kind of proof: remove this option",
    ),
    (
        "gkr-v3",
        false,
        "there is one kind of proof: remove this option",
    ),
    (
        "gkr-v4",
        false,
        "there is one kind of proof: remove this option",
    ),
    (
        "gkr-v2-mode",
        true,
        "there is one kind of proof: remove this option",
    ),
    (
        "legacy-gkr-v1",
        false,
        "there is one kind of proof: remove this option",
    ),
    (
        "validate-test-proof",
        false,
        "`run` always verifies the proof: remove this option",
    ),
    (
        "no-paymaster",
        false,
        "no paymaster is used unless you pass --paymaster: remove this option",
    ),
    (
        "branch",
        true,
        "obelysk does not fetch source code: install the release that you want",
    ),
    (
        "cuda-path",
        true,
        "CUDA libraries are found in their usual folders and in pip's: set LD_LIBRARY_PATH if they \
         are elsewhere",
    ),
    (
        "install-drivers",
        false,
        "obelysk installs no drivers: install those of your distribution; `run` reports any that \
         are missing",
    ),
    (
        "skip-drivers",
        false,
        "obelysk installs no drivers: remove this option",
    ),
];

impl Args for LegacyArgs {
    fn augment_args(command: Command) -> Command {
        let hidden = |name: &'static str| Arg::new(name).long(name).hide(true);
        let accepted = ACCEPTED_FLAGS.map(|name| hidden(name).action(ArgAction::SetTrue));
        let rejected = REJECTED_OPTIONS.map(|(name, takes_value, _)| {
            hidden(name).action(if takes_value {
                ArgAction::Set
            } else {
                ArgAction::SetTrue
            })
        });
        command.args(accepted).args(rejected)
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for LegacyArgs {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, Error> {
        let is_given =
            |name: &str| matches.value_source(name) == Some(clap::parser::ValueSource::CommandLine);
        if let Some((name, _, reason)) = REJECTED_OPTIONS.iter().find(|(name, ..)| is_given(name)) {
            return Err(Error::raw(
                ErrorKind::UnknownArgument,
                format!("--{name}: {reason}"),
            ));
        }
        let gpus = match (is_given("no-gpu"), is_given("multi-gpu"), is_given("gpu")) {
            (true, ..) => GpuSelection::None,
            (_, true, _) => GpuSelection::All,
            (.., true) => GpuSelection::One,
            _ => GpuSelection::Unspecified,
        };
        Ok(Self {
            gpus,
            skip_inference: is_given("skip-inference"),
        })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}
