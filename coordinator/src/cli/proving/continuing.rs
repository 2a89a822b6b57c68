//! Reads the options with which `prove` makes a continued proof, and reports what that inherited.

use super::verify::MAX_PROOF_BYTES;
use crate::cli::args::ProveArgs;
use crate::cli::common::exit::Failure;
use crate::cli::common::home::read_bounded;
use crate::cli::common::output::{Out, hex, plural};
use crate::cli::common::shell::quote;
use clap::{ArgGroup, Args};
use obelysk_protocol::circuit::descriptor::MAX_TOKENS;
use obelysk_protocol::verifier::continued::is_continued;
use obelysk_protocol::verifier::needed_checkpoint;
use obelysk_runtime::proving::chain::Conflict;
use obelysk_sdk::{Parent, Proof, ProveOptions};
use std::path::{Path, PathBuf};

/// The options of `prove` that make a continued proof.
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("continued").multiple(true).args(["earlier", "continuable"])))]
pub(crate) struct ContinueArgs {
    /// Make a proof that a later one can continue. A long text is cut into links that fit the memory,
    /// and its answer may exceed 4,096 tokens.
    #[arg(long)]
    pub continuable: bool,
    /// Like `--continuable`, but prove only the tokens after those that the prompt shares with the text
    /// of this continued proof or checkpoint. The verifier then needs that file too.
    #[arg(long = "continue", value_name = "EARLIER")]
    pub earlier: Option<PathBuf>,
    /// The most new tokens in one link of a continued proof [default: as many as fit the memory].
    #[arg(long, value_name = "N", requires = "continued", value_parser = clap::value_parser!(u32).range(1..=MAX_TOKENS as i64))]
    pub link_tokens: Option<u32>,
}

impl ContinueArgs {
    /// Returns whether the proof is to be a continued one.
    pub(crate) const fn is_given(&self) -> bool {
        self.continuable || self.earlier.is_some()
    }
}

/// The file that `--continue` names.
pub(crate) struct Earlier {
    parent: Parent,
    /// The arguments with which `verify` obtains its checkpoint.
    verify_args: String,
}

impl Earlier {
    fn read(path: &Path) -> Result<Self, Failure> {
        let bytes = read_bounded(path, MAX_PROOF_BYTES)?;
        let parent = Parent::read(&bytes)
            .map_err(|error| Failure::input(format!("{}: {error}", path.display())))?;
        let before = match needed_checkpoint(&bytes) {
            _ if !is_continued(&bytes) => "--checkpoint ",
            Some(_) => "EARLIER_PROOFS ",
            None => "",
        };
        Ok(Self {
            parent,
            verify_args: format!("{before}{} ", quote(path)),
        })
    }

    /// Returns the arguments that precede the new proof in its `verify` command.
    pub(crate) fn verify_args(&self, proof: &Proof) -> &str {
        match proof.inherited_tokens() {
            0 => "",
            _ => &self.verify_args,
        }
    }
}

/// Refuses the options that a continued proof cannot have, before a model or a cluster is opened.
/// Returns the file that it continues, if any.
pub(crate) fn read_earlier(args: &ProveArgs) -> Result<Option<Earlier>, Failure> {
    if !args.continuing.is_given() {
        return Ok(None);
    }
    let conflicts = [
        (args.detach, Conflict::Detach),
        (args.batch.is_some(), Conflict::Batch),
        (!args.hide.is_empty(), Conflict::HiddenText),
        (args.verifier.is_some(), Conflict::Contract),
    ];
    if let Some((_, conflict)) = conflicts.iter().find(|(applies, _)| *applies) {
        return Err(Failure::input(conflict));
    }
    let Some(path) = &args.continuing.earlier else {
        return Ok(None);
    };
    Earlier::read(path).map(Some)
}

/// Adds the options of a continued proof to the others.
pub(crate) fn extend_options(
    options: ProveOptions,
    args: &ContinueArgs,
    earlier: Option<&Earlier>,
) -> ProveOptions {
    let mut options = options.continuable(args.continuable);
    if let Some(earlier) = earlier {
        options = options.parent(earlier.parent.clone());
    }
    if let Some(tokens) = args.link_tokens {
        options = options.link_tokens(tokens as usize);
    }
    options
}

/// Prints what a continued proof inherited and proved. Any other proof prints nothing.
pub(crate) fn print(out: &Out, proof: &Proof, earlier: Option<&Earlier>) {
    let (Some(checkpoint), Some(new_tokens), Some(links)) =
        (proof.checkpoint(), proof.new_tokens(), proof.links())
    else {
        return;
    };
    let inherited = match proof.why_not_inherited() {
        Some(reason) => format!("nothing, because {reason}"),
        None => format!(
            "{} of the earlier {}",
            proof.inherited_tokens(),
            plural(earlier.map_or(0, |it| it.parent.ids().len()), "token")
        ),
    };
    out.field("inherited", inherited);
    out.field(
        "new",
        format_args!(
            "{}, in {}",
            plural(new_tokens, "token"),
            plural(links, "link")
        ),
    );
    out.field("checkpoint", hex(checkpoint.id()));
}
