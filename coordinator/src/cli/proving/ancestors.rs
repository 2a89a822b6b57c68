//! Obtains the checkpoints from which `verify` lets a continued proof start: from stored files, and by
//! verifying the proofs that precede it on the command line.

use super::expectations::explain_rejection;
use super::verify::MAX_PROOF_BYTES;
use crate::cli::args::VerifyArgs;
use crate::cli::common::exit::Failure;
use crate::cli::common::home::{read_bounded, write_private};
use crate::cli::common::output::{Out, hex, plural};
use clap::Args;
use obelysk_protocol::transcript::Digest;
use obelysk_protocol::verifier::needed_checkpoint;
use obelysk_sdk::{Checkpoint, Error, Model, Verifier};
use serde_json::{Value, json};
use std::path::{Path, PathBuf};

/// The options of `verify` that concern checkpoints.
#[derive(Debug, Args)]
pub(crate) struct CheckpointArgs {
    /// Let a continued proof start from this checkpoint, which `--save-checkpoint` stored. Never take it
    /// from the prover: a false one makes any answer pass. Can be repeated.
    #[arg(long, value_name = "FILE", conflicts_with = "batch")]
    pub checkpoint: Vec<PathBuf>,
    /// Require each `--checkpoint` to have one of these ids, so that its file need not be trusted. Can
    /// be repeated.
    #[arg(long, value_name = "HEX", requires = "checkpoint", value_parser = parse_checkpoint_id)]
    pub checkpoint_id: Vec<Digest>,
    /// Store the checkpoint of the last proof, if that is accepted. The file contains the text's tokens.
    #[arg(long, value_name = "FILE", conflicts_with = "batch")]
    pub save_checkpoint: Option<PathBuf>,
}

fn parse_checkpoint_id(text: &str) -> Result<Digest, &'static str> {
    hex::FromHex::from_hex(text).map_err(|_| "a checkpoint's id has 64 hexadecimal digits")
}

struct Ancestor<'a> {
    checkpoint: Checkpoint,
    path: &'a Path,
    is_stored: bool,
    /// The index of the stored checkpoint on which this one rests. A stored one rests on itself.
    trusted: Option<usize>,
}

/// The checkpoints that one command has, with their origins.
pub(crate) struct Ancestors<'a> {
    args: &'a VerifyArgs,
    known: Vec<Ancestor<'a>>,
    /// The checkpoints that the proofs of the verdict name as their parents.
    needed: Vec<Digest>,
    /// The reason why an earlier proof was rejected, which rejects the last one too.
    rejection: Option<String>,
}

impl<'a> Ancestors<'a> {
    /// Reads the stored checkpoints.
    pub(crate) fn read(args: &'a VerifyArgs) -> Result<Self, Failure> {
        let mut known = Vec::new();
        for (index, path) in args.checkpoints.checkpoint.iter().enumerate() {
            let checkpoint = Checkpoint::read(&read_bounded(path, MAX_PROOF_BYTES)?)
                .map_err(|error| Failure::input(format!("{}: {error}", path.display())))?;
            let ids = &args.checkpoints.checkpoint_id;
            if !ids.is_empty() && !ids.contains(checkpoint.id()) {
                let (path, id) = (path.display(), hex(checkpoint.id()));
                return Err(Failure::input(format!(
                    "{path} has the id {id}, which no --checkpoint-id names"
                )));
            }
            known.push(Ancestor {
                checkpoint,
                path,
                is_stored: true,
                trusted: Some(index),
            });
        }
        Ok(Self {
            args,
            known,
            needed: Vec::new(),
            rejection: None,
        })
    }

    /// Verifies the proofs before the last one, one at a time, and stops at the first that is rejected.
    pub(crate) fn verify_earlier(&mut self, model: &Model) -> Result<(), Failure> {
        for path in self.args.earlier_proofs() {
            let proof = read_bounded(path, MAX_PROOF_BYTES)?;
            let needed = needed_checkpoint(&proof);
            let verifier = self.offer_to(Verifier::new(model).cache_limit(0));
            match verifier.verify_parent(&proof) {
                Ok(checkpoint) => self.known.push(Ancestor {
                    checkpoint,
                    path,
                    is_stored: false,
                    trusted: needed.and_then(|id| self.find(&id)?.trusted),
                }),
                Err(Error::Rejected(reason)) => {
                    let reason = explain_rejection(reason);
                    self.rejection = Some(format!("{}: {reason}", path.display()));
                    self.needed.extend(needed);
                    break;
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// Fails if an earlier proof was rejected.
    pub(crate) fn check(&self) -> anyhow::Result<()> {
        (self.rejection.as_ref()).map_or(Ok(()), |reason| Err(anyhow::anyhow!("{reason}")))
    }

    /// Records that the verdict will rest on this proof.
    pub(crate) fn add_proof(&mut self, proof: &[u8]) {
        if self.rejection.is_none() {
            self.needed.extend(needed_checkpoint(proof));
        }
    }

    /// Returns the checkpoints, in the order in which a verifier searches them.
    pub(crate) fn checkpoints(&self) -> impl Iterator<Item = &Checkpoint> {
        self.known.iter().map(|known| &known.checkpoint)
    }

    /// Gives the verifier all checkpoints.
    pub(crate) fn offer_to<'m>(&self, verifier: Verifier<'m>) -> Verifier<'m> {
        self.checkpoints().fold(verifier, Verifier::checkpoint)
    }

    fn find(&self, id: &Digest) -> Option<&Ancestor<'a>> {
        self.known.iter().find(|known| known.checkpoint.id() == id)
    }

    /// Returns the stored checkpoints on which the verdict rests, directly or through earlier proofs.
    fn trusted(&self) -> impl Iterator<Item = &Ancestor<'a>> {
        let is_used = |index: &usize| {
            let mut parents = self.needed.iter().filter_map(|id| self.find(id));
            parents.any(|parent| parent.trusted == Some(*index))
        };
        (0..self.known.len())
            .filter(is_used)
            .map(|index| &self.known[index])
    }

    /// Returns the JSON key `trusted_checkpoints` of an accepted proof.
    pub(crate) fn trusted_json(&self) -> Value {
        let ids: Vec<String> = self.trusted().map(|it| hex(it.checkpoint.id())).collect();
        json!(ids)
    }

    /// Returns the id of a checkpoint that a proof needs, and that neither a file nor a proof gave.
    pub(crate) fn missing(&self) -> Option<String> {
        let missing = self.needed.iter().find(|id| self.find(id).is_none());
        missing.map(|id| hex(id))
    }

    /// Stores an accepted proof's checkpoint, if the caller asked for that.
    pub(crate) fn save(&self, checkpoint: Option<&Checkpoint>) -> Result<(), Failure> {
        let Some(path) = &self.args.checkpoints.save_checkpoint else {
            return Ok(());
        };
        let checkpoint = checkpoint.ok_or_else(|| {
            Failure::input(
                "the proof is not a continued one, so it has no checkpoint: remove \
                 --save-checkpoint, or prove with --continuable",
            )
        })?;
        write_private(path, &checkpoint.write())
    }

    /// Prints what an accepted proof rests on, and its own checkpoint.
    pub(crate) fn print(
        &self,
        out: &Out,
        checkpoint: Option<&Checkpoint>,
        inherited_tokens: usize,
    ) {
        if checkpoint.is_some() {
            out.field("inherited", plural(inherited_tokens, "token"));
        }
        for earlier in self.known.iter().filter(|known| !known.is_stored) {
            let path = earlier.path.display();
            out.field(
                "earlier proof",
                format_args!("{path}: valid as a parent; its answer was not checked"),
            );
        }
        for stored in self.trusted() {
            let id = hex(stored.checkpoint.id());
            let path = stored.path.display();
            out.field(
                "rests on",
                format_args!("checkpoint {id}, which you gave as {path}"),
            );
        }
        if let Some(checkpoint) = checkpoint {
            let target = self.args.checkpoints.save_checkpoint.as_ref();
            let saved = target.map(|path| format!(", saved as {}", path.display()));
            out.field(
                "checkpoint",
                hex(checkpoint.id()) + &saved.unwrap_or_default(),
            );
        }
    }
}
