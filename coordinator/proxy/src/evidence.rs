//! Keeps each exchange with its proofs and the server's statements, for `obelysk export`.
//!
//! A record names the earlier proofs on which it rests, and never a checkpoint: the party that hands
//! over the evidence could write one from which any answer follows.

use crate::error::{ClientError, StartError};
use crate::exchange::RawExchange;
use crate::model::Model;
use crate::seeds::random;
use crate::state::private_folder;
use obelysk_files::Access;
use obelysk_protocol::transcript::Digest;
use obelysk_response::receipt::{LogKey, ProofClaim, ProofStatement};
use serde_json::Value;
use std::io;
use std::path::{Component, Path, PathBuf};

pub const REQUEST_FILE: &str = "request.json";
pub const RESPONSE_FILE: &str = "response.txt";
pub const VERDICT_FILE: &str = "verdict.json";
pub const KEY_FILE: &str = "log-key.txt";
/// Has a file for each verified checkpoint, which lists the proofs that lead to it, the oldest first.
const ORIGINS_FOLDER: &str = "origins";
/// Has the latest refusal for each answer. They are apart from the records, because a demand is repeated
/// until its proof arrives.
const REFUSALS_FOLDER: &str = "refusals";

pub fn model_folder(evidence: &Path, model_id: &Digest) -> PathBuf {
    evidence.join("models").join(hex::encode(model_id))
}

pub fn refusal_path(evidence: &Path, proof_id: &str) -> PathBuf {
    (evidence.join(REFUSALS_FOLDER)).join(format!("{proof_id}.txt"))
}

pub fn statement_path(record: &Path, proof_id: &str) -> PathBuf {
    record.join(format!("{proof_id}.txt"))
}

fn proof_name(number: usize) -> String {
    format!("proof-{number}.obk")
}

/// Returns the paths of a record's proofs, in the order of their downloads.
pub fn proof_paths(record: &Path) -> Vec<PathBuf> {
    let paths = (1..).map(|number| record.join(proof_name(number)));
    paths.take_while(|path| path.is_file()).collect()
}

fn origin_path(evidence: &Path, checkpoint: &Digest) -> PathBuf {
    evidence.join(ORIGINS_FOLDER).join(hex::encode(checkpoint))
}

/// Returns the paths of the proofs that lead to a checkpoint, or none if the evidence does not have it.
pub fn origin(evidence: &Path, checkpoint: &Digest) -> Vec<PathBuf> {
    let list = std::fs::read_to_string(origin_path(evidence, checkpoint)).unwrap_or_default();
    // The folder may be another person's, whose lists must not lead out of it.
    let is_inside = |path: &&Path| (path.components()).all(|it| matches!(it, Component::Normal(_)));
    let paths = list.lines().filter_map(|line| line.strip_prefix("../"));
    let paths = paths.map(Path::new).filter(is_inside);
    paths.map(|path| evidence.join(path)).collect()
}

pub fn is_evidence(folder: &Path) -> bool {
    let has_record = |entry: std::fs::DirEntry| entry.path().join(REQUEST_FILE).is_file();
    (folder.read_dir()).is_ok_and(|entries| entries.flatten().any(has_record))
}

/// Creates the folder of the evidence, with the model's files.
pub fn open(folder: &Path, model: &Model) -> Result<(), StartError> {
    let folder = private_folder(folder)?;
    private_folder(&folder.join(ORIGINS_FOLDER))?;
    private_folder(&folder.join(REFUSALS_FOLDER))?;
    let saved = model.save(&model_folder(&folder, &model.id));
    saved.map_err(StartError::file(&folder))
}

/// The evidence of one exchange.
pub struct Record {
    evidence: PathBuf,
    /// Its own folder in `evidence`.
    folder: PathBuf,
    log_key: Option<LogKey>,
    /// The paths of its proofs, each after those that it continues.
    proofs: Vec<PathBuf>,
    /// The paths of the proofs in other records that these continue, in the same order.
    earlier_proofs: Vec<PathBuf>,
}

fn unwritable(error: io::Error) -> ClientError {
    ClientError::internal(format!("it cannot write the evidence: {error}"))
}

fn write(path: &Path, bytes: &[u8]) -> Result<(), ClientError> {
    obelysk_files::replace(path, bytes, Access::Private).map_err(unwritable)
}

impl Record {
    pub fn create(
        evidence: &Path,
        number: u64,
        exchange: &RawExchange<'_>,
        log_key: Option<LogKey>,
    ) -> Result<Self, ClientError> {
        // Several proxies can share a folder, and each counts from 1.
        let suffix = hex::encode(random::<4>().map_err(unwritable)?);
        let folder = evidence.join(format!("{}-{number:06}-{suffix}", exchange.sent_at));
        std::fs::create_dir(&folder).map_err(unwritable)?;
        if let Some(key) = log_key {
            write(&folder.join(KEY_FILE), key.to_string().as_bytes())?;
        }
        write(&folder.join(REQUEST_FILE), exchange.request)?;
        write(&folder.join(RESPONSE_FILE), exchange.response)?;
        Ok(Self {
            evidence: evidence.to_owned(),
            folder,
            log_key,
            proofs: Vec::new(),
            earlier_proofs: Vec::new(),
        })
    }

    pub fn add_proof(&mut self, proof: &[u8]) -> Result<(), ClientError> {
        let path = self.folder.join(proof_name(self.proofs.len() + 1));
        write(&path, proof)?;
        self.proofs.push(path);
        Ok(())
    }

    /// Keeps a statement if the server's key has signed it. Any other would make the file look edited.
    pub fn add_statement(&self, statement: &ProofStatement) -> Result<(), ClientError> {
        if !self.log_key.is_some_and(|key| statement.is_signed_by(&key)) {
            return Ok(());
        }
        let path = match statement.claim() {
            ProofClaim::Proof(_) => statement_path(&self.folder, statement.proof_id()),
            ProofClaim::Refusal { .. } => refusal_path(&self.evidence, statement.proof_id()),
        };
        write(&path, statement.to_string().as_bytes())
    }

    /// Adds the proofs that lead to a checkpoint, or returns `None` if the evidence lacks one.
    pub(crate) fn add_earlier_proofs(&mut self, checkpoint: &Digest) -> Option<()> {
        let origin = origin(&self.evidence, checkpoint);
        if origin.is_empty() || !origin.iter().all(|path| path.is_file()) {
            return None;
        }
        for path in origin {
            if !self.earlier_proofs.contains(&path) {
                self.earlier_proofs.push(path);
            }
        }
        Some(())
    }

    /// Lets later records find this one's proofs, which must form one valid chain through `checkpoint`.
    pub(crate) fn save_origin(&self, checkpoint: &Digest) -> io::Result<()> {
        let paths = self.earlier_proofs.iter().chain(&self.proofs);
        let inside = paths.filter_map(|path| path.strip_prefix(&self.evidence).ok());
        let list: Vec<_> = inside.map(|it| format!("../{}", it.display())).collect();
        let path = origin_path(&self.evidence, checkpoint);
        obelysk_files::replace(&path, list.join("\n").as_bytes(), Access::Private)
    }

    /// Removes the record of an attempt that will be repeated. No other record rests on it.
    pub fn discard(self) {
        // A folder that stays has no verdict, and only takes space.
        let _ = std::fs::remove_dir_all(self.folder);
    }

    pub fn finish(self, verdict: &Value) -> Result<(), ClientError> {
        let text = format!("{verdict:#}\n");
        write(&self.folder.join(VERDICT_FILE), text.as_bytes())
    }
}
