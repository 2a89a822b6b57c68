//! Keeps each exchange with its proofs, so that `obelysk verify` can repeat the verdict later.
//!
//! A record names the earlier proofs on which it rests, and never a checkpoint: the party that hands
//! over the evidence could write one from which any answer follows.

use crate::error::{ClientError, StartError};
use crate::model::Model;
use crate::prepare::Prepared;
use crate::seeds::random;
use crate::state::private_folder;
use obelysk_files::Access;
use obelysk_protocol::transcript::Digest;
use serde_json::{Value, json};
use std::io;
use std::path::{Path, PathBuf};

const REQUEST_FILE: &str = "request.json";
const RESPONSE_FILE: &str = "response.txt";
/// Has a file for each verified checkpoint, which lists the proofs that lead to it, the oldest first.
const ORIGINS_FOLDER: &str = "origins";

fn model_folder(model: &Model) -> String {
    format!("models/{}", hex::encode(model.id))
}

/// Creates the folder of the evidence, with the model's files.
pub fn open(folder: &Path, model: &Model) -> Result<(), StartError> {
    let folder = private_folder(folder)?;
    private_folder(&folder.join(ORIGINS_FOLDER))?;
    let saved = model.save(&folder.join(model_folder(model)));
    saved.map_err(StartError::file(&folder))
}

/// The evidence of one exchange.
pub struct Record {
    parent: PathBuf,
    /// The name of its folder in `parent`.
    name: String,
    /// The arguments of `obelysk verify` other than the proofs, with paths relative to the folder.
    options: Vec<String>,
    /// The names of the proofs, each after those that it continues.
    proofs: Vec<String>,
    /// The paths of the proofs in other records that these continue, in the same order.
    earlier_proofs: Vec<String>,
}

fn unwritable(error: io::Error) -> ClientError {
    ClientError::internal(format!("it cannot write the evidence: {error}"))
}

impl Record {
    pub fn create(
        parent: &Path,
        model: &Model,
        number: u64,
        prepared: &Prepared,
        response: &[u8],
    ) -> Result<Self, ClientError> {
        // Several proxies can share a folder, and each counts from 1.
        let suffix = hex::encode(random::<4>().map_err(unwritable)?);
        let name = format!("{}-{number:06}-{suffix}", prepared.sent_at);
        std::fs::create_dir(parent.join(&name)).map_err(unwritable)?;
        let options = format!(
            "--model ../{} --model-id {} --prompt-from {REQUEST_FILE} --response {RESPONSE_FILE} \
             --sent-at {}",
            model_folder(model),
            hex::encode(model.id),
            prepared.sent_at
        );
        let record = Self {
            parent: parent.to_owned(),
            name,
            options: options.split(' ').map(str::to_owned).collect(),
            proofs: Vec::new(),
            earlier_proofs: Vec::new(),
        };
        record.write(REQUEST_FILE, &prepared.body)?;
        record.write(RESPONSE_FILE, response)?;
        Ok(record)
    }

    fn write(&self, name: &str, bytes: &[u8]) -> Result<(), ClientError> {
        let path = self.parent.join(&self.name).join(name);
        obelysk_files::replace(&path, bytes, Access::Private).map_err(unwritable)
    }

    pub fn add_proof(&mut self, proof: &[u8]) -> Result<(), ClientError> {
        let name = format!("proof-{}.obk", self.proofs.len() + 1);
        self.write(&name, proof)?;
        self.proofs.push(name);
        Ok(())
    }

    fn origin_path(&self, checkpoint: &Digest) -> PathBuf {
        (self.parent.join(ORIGINS_FOLDER)).join(hex::encode(checkpoint))
    }

    /// Adds the proofs that lead to a checkpoint, or returns `None` if the evidence lacks one.
    pub(crate) fn add_earlier_proofs(&mut self, checkpoint: &Digest) -> Option<()> {
        let list = std::fs::read_to_string(self.origin_path(checkpoint)).ok()?;
        let origin: Vec<String> = list.lines().map(str::to_owned).collect();
        let folder = self.parent.join(&self.name);
        if !origin.iter().all(|path| folder.join(path).is_file()) {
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
        let own = (self.proofs.iter()).map(|proof| format!("../{}/{proof}", self.name));
        let list: Vec<_> = self.earlier_proofs.iter().cloned().chain(own).collect();
        let path = self.origin_path(checkpoint);
        obelysk_files::replace(&path, list.join("\n").as_bytes(), Access::Private)
    }

    /// Writes the verdict, with the command that repeats it if there is a proof.
    pub fn finish(self, mut verdict: Value) -> Result<(), ClientError> {
        let command = self.proofs.split_last().map(|(last, others)| {
            let others = others.iter().flat_map(|name| ["--extra-proof", name]);
            let options = self.options.iter().map(String::as_str);
            (["obelysk", "verify"].into_iter())
                .chain(self.earlier_proofs.iter().map(String::as_str))
                .chain([last.as_str()])
                .chain(others)
                .chain(options)
                .collect::<Vec<_>>()
                .join(" ")
        });
        verdict["command"] = json!(command);
        self.write("verdict.json", format!("{verdict:#}\n").as_bytes())
    }
}
