//! Keeps each exchange with its proofs, so that `obelysk verify` can repeat the verdict later.

use crate::error::{ClientError, StartError};
use crate::model::Model;
use crate::prepare::Prepared;
use crate::seeds::random;
use crate::state::private_folder;
use obelysk_files::Access;
use obelysk_protocol::verifier::Checkpoint;
use serde_json::{Value, json};
use std::io;
use std::path::{Path, PathBuf};

const REQUEST_FILE: &str = "request.json";
const RESPONSE_FILE: &str = "response.txt";

fn model_folder(model: &Model) -> String {
    format!("models/{}", hex::encode(model.id))
}

/// Creates the folder of the evidence, with the model's files, and returns its path.
pub fn open(folder: &Path, model: &Model) -> Result<PathBuf, StartError> {
    let folder = private_folder(folder)?;
    let saved = model.save(&folder.join(model_folder(model)));
    saved.map_err(StartError::file(&folder))?;
    Ok(folder)
}

/// The evidence of one exchange.
pub struct Record {
    folder: PathBuf,
    /// The arguments of `obelysk verify` other than the proofs, with paths relative to the folder.
    options: Vec<String>,
    /// The names of the proofs, each after those that it continues.
    proofs: Vec<String>,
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
        let folder = parent.join(format!("{}-{number:06}-{suffix}", prepared.sent_at));
        std::fs::create_dir(&folder).map_err(unwritable)?;
        let options = format!(
            "--model ../{} --model-id {} --prompt-from {REQUEST_FILE} --response {RESPONSE_FILE} \
             --sent-at {}",
            model_folder(model),
            hex::encode(model.id),
            prepared.sent_at
        );
        let record = Self {
            folder,
            options: options.split(' ').map(str::to_owned).collect(),
            proofs: Vec::new(),
        };
        record.write(REQUEST_FILE, &prepared.body)?;
        record.write(RESPONSE_FILE, response)?;
        Ok(record)
    }

    fn write(&self, name: &str, bytes: &[u8]) -> Result<(), ClientError> {
        obelysk_files::replace(&self.folder.join(name), bytes, Access::Private).map_err(unwritable)
    }

    pub fn add_proof(&mut self, proof: &[u8]) -> Result<(), ClientError> {
        let name = format!("proof-{}.obk", self.proofs.len() + 1);
        self.write(&name, proof)?;
        self.proofs.push(name);
        Ok(())
    }

    /// Adds a checkpoint whose proof is in an earlier record.
    pub fn add_checkpoint(&mut self, checkpoint: &Checkpoint) -> Result<(), ClientError> {
        let name = format!("{}.obc", hex::encode(checkpoint.id()));
        self.write(&name, &checkpoint.write())?;
        self.options.extend(["--checkpoint".to_owned(), name]);
        Ok(())
    }

    /// Writes the verdict, with the command that repeats it if there is a proof.
    pub fn finish(self, mut verdict: Value) -> Result<(), ClientError> {
        let command = self.proofs.split_last().map(|(last, others)| {
            let others = others.iter().flat_map(|name| ["--extra-proof", name]);
            let options = self.options.iter().map(String::as_str);
            let start = ["obelysk", "verify", last].into_iter();
            start
                .chain(others)
                .chain(options)
                .collect::<Vec<_>>()
                .join(" ")
        });
        verdict["command"] = json!(command);
        self.write("verdict.json", format!("{verdict:#}\n").as_bytes())
    }
}
