//! Finds the turns in an evidence folder and in a sample, each once, in the order of a run file.

use super::read;
use crate::error::StartError;
use crate::evidence::{self, KEY_FILE, REQUEST_FILE, RESPONSE_FILE, VERDICT_FILE};
use crate::exchange::ReceiptLine;
use crate::sample::{self, EVIDENCE_FOLDER, SAMPLES_FOLDER};
use obelysk_protocol::transcript::Digest;
use obelysk_response::receipt::{LogKey, ProofStatement};
use obelysk_response::run_file::{Position, Step, proof_ids};
use serde::Deserialize;
use serde_json::Value;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

/// The last that the proxy knew of a turn. Of two copies of a turn, the one with the later state is exported.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum State {
    Signed,
    /// Its proof was asked for, and has not arrived.
    Owed,
    Verified,
    Rejected,
}

enum Location {
    /// A folder of the evidence.
    Record(PathBuf),
    /// A line in a file of receipts.
    Line {
        path: PathBuf,
        offset: u64,
        bytes: usize,
    },
}

/// A turn, without its contents.
pub(super) struct Turn {
    pub sent_at: u64,
    pub model_id: Digest,
    pub log_key: Option<LogKey>,
    state: State,
    location: Location,
}

fn step_of(line: &ReceiptLine<'_>) -> Step {
    let exchange = line.exchange();
    Step {
        request: exchange.request.to_vec(),
        response: exchange.response.to_vec(),
        ..Step::default()
    }
}

/// Returns the model id that the proxy has put into a request.
fn requested_model(request: &[u8]) -> io::Result<Digest> {
    #[derive(Deserialize)]
    struct Request {
        model: String,
    }
    let request: Request = serde_json::from_slice(request)?;
    let id = (request.model.strip_prefix("obk:")).and_then(|digits| hex::decode(digits).ok());
    let id = id.and_then(|bytes| bytes.try_into().ok());
    id.ok_or_else(|| io::Error::other("a request is not the proxy's"))
}

impl Turn {
    pub fn is_disputed(&self) -> bool {
        matches!(self.state, State::Owed | State::Rejected)
    }

    /// Reads its request and its response.
    pub fn read(&self) -> io::Result<Step> {
        match &self.location {
            Location::Record(folder) => Ok(Step {
                request: read(&folder.join(REQUEST_FILE))?,
                response: read(&folder.join(RESPONSE_FILE))?,
                ..Step::default()
            }),
            Location::Line {
                path,
                offset,
                bytes,
            } => {
                let mut line = vec![0; *bytes];
                File::open(path)?.read_exact_at(&mut line, *offset)?;
                Ok(step_of(&serde_json::from_slice(&line)?))
            }
        }
    }

    /// Returns its folder in the evidence, if it has one.
    pub fn record(&self) -> Option<&Path> {
        match &self.location {
            Location::Record(folder) => Some(folder),
            Location::Line { .. } => None,
        }
    }

    /// Returns the server's statement about one of its answers.
    pub fn statement(&self, evidence: &Path, proof_id: &str) -> Option<ProofStatement> {
        let read = |path| ProofStatement::read(&std::fs::read_to_string(path).ok()?);
        let of_proof = self
            .record()
            .map(|it| evidence::statement_path(it, proof_id));
        (of_proof.and_then(read)).or_else(|| read(evidence::refusal_path(evidence, proof_id)))
    }
}

/// The folders that have the turns.
pub(super) struct Sources {
    pub evidence: PathBuf,
    /// The one folder of the evidence that is wanted, if not all are.
    record: Option<PathBuf>,
    sample: Option<PathBuf>,
}

fn list(folder: &Path) -> Result<Vec<PathBuf>, StartError> {
    let paths = (folder.read_dir()).and_then(|entries| entries.map(|it| Ok(it?.path())).collect());
    let mut paths: Vec<PathBuf> = paths.map_err(StartError::file(folder))?;
    paths.sort();
    Ok(paths)
}

#[derive(Default)]
struct Turns(BTreeMap<Position, Turn>);

impl Turns {
    fn add(&mut self, position: Position, turn: Turn) {
        if (self.0.get(&position)).is_none_or(|other| other.state < turn.state) {
            self.0.insert(position, turn);
        }
    }

    fn add_record(&mut self, folder: &Path, evidence: &Path) -> io::Result<()> {
        let text = |name| std::fs::read_to_string(folder.join(name)).unwrap_or_default();
        let verdict: Value = text(VERDICT_FILE).parse().unwrap_or_default();
        let name = folder.file_name().unwrap_or_default().to_string_lossy();
        let sent_at = name.split('-').next().and_then(|it| it.parse().ok());
        let request = read(&folder.join(REQUEST_FILE))?;
        let response = read(&folder.join(RESPONSE_FILE))?;
        let position = Position::of(&response);
        let mut turn = Turn {
            sent_at: sent_at.unwrap_or_default(),
            model_id: requested_model(&request)?,
            log_key: text(KEY_FILE).parse().ok(),
            state: match verdict["outcome"].as_str() {
                Some("signed") => State::Signed,
                Some("verified") => State::Verified,
                Some("rejected") => State::Rejected,
                // The stream broke off, so there is no answer.
                _ if !position.has_receipt() => return Ok(()),
                _ => State::Owed,
            },
            location: Location::Record(folder.to_owned()),
        };
        if turn.state == State::Signed {
            let ids = proof_ids(&turn.read()?, turn.model_id);
            if (ids.iter()).any(|id| evidence::refusal_path(evidence, id).exists()) {
                turn.state = State::Owed;
            }
        }
        self.add(position, turn);
        Ok(())
    }

    fn add_lines(&mut self, path: &Path, state: State, log_key: LogKey) -> io::Result<()> {
        let mut file = match File::open(path) {
            // The user may move the receipts away, and a running proxy removes a demand that is proved.
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            file => BufReader::new(file?),
        };
        let mut offset = 0;
        loop {
            let mut text = Vec::new();
            let bytes = file.read_until(b'\n', &mut text)?;
            // A running proxy may be writing the last line.
            if !text.ends_with(b"\n") {
                return Ok(());
            }
            let line: ReceiptLine<'_> = serde_json::from_slice(&text)?;
            let exchange = line.exchange();
            let path = path.to_owned();
            let position = Position::of(exchange.response);
            match self.0.get_mut(&position) {
                // The line in the receipts outlasts that of a demand.
                Some(known) => known.state = known.state.max(state),
                None => {
                    let turn = Turn {
                        sent_at: exchange.sent_at,
                        model_id: requested_model(exchange.request)?,
                        log_key: Some(log_key),
                        state,
                        location: Location::Line {
                            path,
                            offset,
                            bytes,
                        },
                    };
                    self.add(position, turn);
                }
            }
            offset += bytes as u64;
        }
    }
}

impl Sources {
    /// Tells from a folder's files what it is.
    pub fn find(folder: &Path) -> Result<Self, StartError> {
        let folder = folder.canonicalize().map_err(StartError::file(folder))?;
        let samples = folder.join(SAMPLES_FOLDER);
        let mut sources = Self {
            evidence: folder.clone(),
            record: None,
            sample: None,
        };
        if folder.join(REQUEST_FILE).is_file() {
            sources.evidence.pop();
            sources.record = Some(folder);
        } else if sample::is_sample(&folder) {
            sources.evidence.push(EVIDENCE_FOLDER);
            sources.sample = Some(folder);
        } else if !evidence::is_evidence(&folder) {
            return match &list(&samples).unwrap_or_default()[..] {
                [sample] if sample::is_sample(sample) => Self::find(sample),
                [_, _, ..] => Err(StartError::Input(format!(
                    "{} has several samples: give one of them",
                    samples.display()
                ))),
                _ => Err(StartError::Input(format!(
                    "{} has neither evidence nor a sample: start the proxy with --evidence or --sample",
                    folder.display()
                ))),
            };
        }
        Ok(sources)
    }

    /// Returns the turns, in the order of their positions.
    pub fn turns(&self) -> Result<Vec<Turn>, StartError> {
        let mut turns = Turns::default();
        let records = match &self.record {
            Some(record) => vec![record.clone()],
            None if self.evidence.exists() => list(&self.evidence)?,
            None => Vec::new(),
        };
        for record in records.iter().filter(|it| it.join(RESPONSE_FILE).exists()) {
            let outcome = turns.add_record(record, &self.evidence);
            outcome.map_err(StartError::file(record))?;
        }
        if let Some(folder) = &self.sample {
            let files = sample::Files::of(folder)?;
            let demands = files.demands.iter().map(|path| (path, State::Owed));
            for (path, state) in [(&files.receipts, State::Signed)]
                .into_iter()
                .chain(demands)
            {
                let outcome = turns.add_lines(path, state, files.log_key);
                outcome.map_err(StartError::file(path))?;
            }
        }
        Ok(turns.0.into_values().collect())
    }

    /// Returns the folder with a model's public files: the evidence's, or that of a sample's `--state`.
    pub fn model_folder(&self, model_id: &Digest) -> Result<PathBuf, StartError> {
        let state = self.sample.as_ref().map(|sample| sample.join("../.."));
        let parents = [self.evidence.clone()].into_iter().chain(state);
        let mut folders = parents.map(|parent| evidence::model_folder(&parent, model_id));
        folders.find(|folder| folder.is_dir()).ok_or_else(|| {
            let folder = evidence::model_folder(&self.evidence, model_id);
            StartError::Input(format!("{} is missing", folder.display()))
        })
    }
}
