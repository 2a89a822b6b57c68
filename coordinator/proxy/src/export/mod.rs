//! Writes the turns of an evidence folder or of a sample as one run file
//! (`docs/specification/run-files.md`). It judges nothing, and has one turn in memory at a time.

mod stored;
mod turns;

use crate::error::StartError;
use crate::evidence;
use clap::Args;
use obelysk_files::Access;
use obelysk_protocol::transcript::Digest;
use obelysk_protocol::verifier::needed_checkpoint;
use obelysk_response::receipt::{LogKey, ProofClaim};
use obelysk_response::run_file::{Item, RunHeader, RunWriter, proof_ids};
use obelysk_response::verify::model_files;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};
use stored::StoredOrigins;
use turns::{Sources, Turn};

/// Arguments of `export`.
#[derive(Debug, Args)]
#[non_exhaustive]
pub struct ExportArgs {
    /// The proxy's folder of --evidence, one turn's folder in it, a sample's folder, or the folder of
    /// --state if that has one sample.
    pub folder: PathBuf,
    /// Run file to write.
    #[arg(long, value_name = "FILE", default_value = "run.obx")]
    pub out: PathBuf,
    /// Export only the turns that the proxy rejected, or whose proof the server owes.
    #[arg(long)]
    pub rejected: bool,
    /// Export only the turns that were sent at this Unix time or later.
    #[arg(long, value_name = "SECONDS")]
    pub since: Option<u64>,
    /// Export only the turns that were sent before this Unix time.
    #[arg(long, value_name = "SECONDS")]
    pub until: Option<u64>,
}

/// The contents of a file that [`export`] has written.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Exported {
    /// The model of its steps.
    pub model_id: Digest,
    /// The server's key, unless the evidence is older than release 0.3.0.
    pub log_key: Option<LogKey>,
    /// The number of its steps.
    pub steps: usize,
    /// The number of its different proofs.
    pub proofs: usize,
}

/// Writes a run file.
///
/// # Errors
/// The folder is not the proxy's, no turn is selected, or the turns have several models or servers.
pub fn export(args: &ExportArgs) -> Result<Exported, StartError> {
    let sources = Sources::find(&args.folder)?;
    let mut turns = sources.turns()?;
    turns.retain(|turn| {
        (turn.is_disputed() || !args.rejected)
            && args.since.is_none_or(|since| turn.sent_at >= since)
            && args.until.is_none_or(|until| turn.sent_at < until)
    });
    let header = read_header(&sources, &turns)?;
    let write = |file: &mut std::fs::File| {
        let mut exporter = Exporter {
            writer: RunWriter::new(BufWriter::new(file), &header)?,
            evidence: &sources.evidence,
            model_id: header.model_id,
            stored: StoredOrigins::new(&sources.evidence),
            written: BTreeSet::new(),
            read_parents: BTreeSet::new(),
        };
        turns.iter().try_for_each(|turn| exporter.add(turn))?;
        exporter.writer.finish()?;
        Ok::<_, io::Error>(exporter.written.len())
    };
    let proofs = obelysk_files::replace_with(&args.out, Access::Private, write);
    Ok(Exported {
        model_id: header.model_id,
        log_key: header.log_key,
        steps: turns.len(),
        proofs: proofs.map_err(StartError::file(&args.out))?,
    })
}

fn read_header(sources: &Sources, turns: &[Turn]) -> Result<RunHeader, StartError> {
    let none = || StartError::Input("the folder has no such turn".to_owned());
    let model_id = turns.first().ok_or_else(none)?.model_id;
    let log_key = turns.iter().find_map(|turn| turn.log_key);
    let is_of_other = |turn: &Turn| {
        turn.model_id != model_id || (turn.log_key.is_some() && turn.log_key != log_key)
    };
    if let Some(other) = turns.iter().find(|turn| is_of_other(turn)) {
        return Err(StartError::Input(format!(
            "a file has one model of one server, and the turn at Unix time {} has another than the \
             first: select some with --since and --until",
            other.sent_at
        )));
    }
    let folder = sources.model_folder(&model_id)?;
    let read = |name: &str| Some((name.to_owned(), std::fs::read(folder.join(name)).ok()?));
    let files: BTreeMap<_, _> = model_files().filter_map(read).collect();
    Ok(RunHeader {
        model_id,
        log_key,
        files,
    })
}

struct Exporter<'a, W> {
    writer: RunWriter<W>,
    evidence: &'a Path,
    model_id: Digest,
    stored: StoredOrigins,
    /// The hashes of the proofs that are in the file.
    written: BTreeSet<Digest>,
    /// The paths of those that need not be read again.
    read_parents: BTreeSet<PathBuf>,
}

impl<W: Write> Exporter<'_, W> {
    fn add(&mut self, turn: &Turn) -> io::Result<()> {
        let mut step = turn.read()?;
        let ids = proof_ids(&step, self.model_id);
        let statement = |id: &String| turn.statement(self.evidence, id);
        step.statements = ids.iter().filter_map(statement).collect();
        let claims: Vec<_> = step.statements.iter().map(|it| it.claim()).collect();
        let names_proofs = claims.iter().any(|it| matches!(it, ProofClaim::Proof(_)));
        let paths = turn.record().map_or(Vec::new(), evidence::proof_paths);
        if let Some(record) = turn.record() {
            let earlier = self.stored.earlier_proofs(record);
            self.add_parents(earlier)?;
        }
        // The proxy downloads a turn's own proofs after their parents, and at most one for each answer.
        let first_own = paths.len().saturating_sub(ids.len().max(1));
        let mut hashes = Vec::new();
        for (index, path) in paths.iter().enumerate() {
            let proof = read(path)?;
            if let Some(id) = needed_checkpoint(&proof) {
                let mut earlier = evidence::origin(self.evidence, &id);
                earlier.retain(|path| !paths.contains(path));
                self.add_parents(earlier)?;
            }
            let hash = blake3::hash(&proof).into();
            let is_own = match names_proofs {
                true => claims.contains(&ProofClaim::Proof(hash)),
                false => index >= first_own,
            };
            if !is_own {
                self.add_parent(proof)?;
            } else if !hashes.contains(&hash) {
                hashes.push(hash);
                step.proofs.push(proof);
            }
        }
        self.written.extend(hashes);
        self.writer.add(&Item::Step(step))
    }

    fn add_parents(&mut self, paths: Vec<PathBuf>) -> io::Result<()> {
        for path in paths {
            // The user may have removed an old turn, and those that continue it are then unproved.
            if self.read_parents.insert(path.clone())
                && let Ok(proof) = std::fs::read(path)
            {
                self.add_parent(proof)?;
            }
        }
        Ok(())
    }

    fn add_parent(&mut self, proof: Vec<u8>) -> io::Result<()> {
        match self.written.insert(blake3::hash(&proof).into()) {
            true => self.writer.add(&Item::Parent(proof)),
            false => Ok(()),
        }
    }
}

/// Reads a file, and names it in an error.
fn read(path: &Path) -> io::Result<Vec<u8>> {
    let name = |error| io::Error::other(format!("cannot read {}: {error}", path.display()));
    std::fs::read(path).map_err(name)
}
