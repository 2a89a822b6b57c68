//! Reads and writes the header and the steps of a run file, in their order and within their limits.

use super::records::{Kind, RecordReader, RecordWriter, RunError, damaged};
use crate::receipt::{LogKey, ProofStatement};
use crate::received::{MAX_PARSED_BYTES, Received, parsed_size};
use crate::reply::MAX_BODY_BYTES;
use crate::verify::model_files;
use obelysk_protocol::transcript::Digest;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read, Write};

/// The limit on the model's files, on a parent and on a step's proofs. Verifiers download no more.
const MAX_FILES_BYTES: usize = 256 << 20;
/// The proxy accepts no longer stream.
const MAX_RESPONSE_BYTES: usize = 16 << 20;
/// A statement has 246 bytes at most.
const MAX_STATEMENT_BYTES: usize = 256;
/// The limit on the parents, the statements and the proofs in one step. The longest chain of `serve` has
/// a quarter as many.
const MAX_PROOFS: usize = 4096;
/// It ends a file whose author signs ever new steps with a key of its own.
const MAX_STEPS: u64 = 1 << 20;

/// The records before the steps. They are the author's word.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RunHeader {
    /// The model of all steps.
    pub model_id: Digest,
    /// The server's key, if the author knows it.
    pub log_key: Option<LogKey>,
    /// The [`model_files`], by name.
    pub files: BTreeMap<String, Vec<u8>>,
}

/// One request, and all that the server has sent about it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Step {
    /// The statements about its answers.
    pub statements: Vec<ProofStatement>,
    /// The proofs of its answers.
    pub proofs: Vec<Vec<u8>>,
    /// The request's body.
    pub request: Vec<u8>,
    /// The response's body.
    pub response: Vec<u8>,
}

/// The largest part of a file that is in memory at a time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Item {
    /// A proof that a later one continues.
    Parent(Vec<u8>),
    /// The rest of a step.
    Step(Step),
}

/// The place of a step in its file, which follows the server's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    entry: u64,
    /// It separates responses that a server has signed as the same entry.
    hash: Digest,
    has_receipt: bool,
}

impl Position {
    /// Reads the position from a response's receipt, without checking that.
    #[must_use]
    pub fn of(response: &[u8]) -> Self {
        let of_receipt = || {
            let received = Received::parse(response, true).ok()?;
            let receipt = &received.last()["obelysk"]["receipt"];
            Some(Self {
                entry: receipt["answers"][0]["entry"].as_u64()?,
                hash: blake3::hash(receipt["signature"].as_str()?.as_bytes()).into(),
                has_receipt: true,
            })
        };
        of_receipt().unwrap_or_else(|| Self {
            entry: 0,
            hash: blake3::hash(response).into(),
            has_receipt: false,
        })
    }

    /// Whether the response has come as far as its receipt.
    #[must_use]
    pub const fn has_receipt(self) -> bool {
        self.has_receipt
    }
}

/// Reads a file's items, and checks the rules of the format.
pub struct RunReader<R> {
    records: RecordReader<R>,
    steps: u64,
    last: Option<Position>,
    /// The hashes of the parents in the current step.
    parents: BTreeSet<Digest>,
}

fn read_digest(records: &mut RecordReader<impl Read>, kind: Kind) -> Result<Digest, RunError> {
    let payload = records.read(kind, size_of::<Digest>())?;
    (payload.try_into()).map_err(|_| damaged("its model id or its key is too short"))
}

fn read_files(
    records: &mut RecordReader<impl Read>,
) -> Result<BTreeMap<String, Vec<u8>>, RunError> {
    let mut files = BTreeMap::new();
    let mut budget = MAX_FILES_BYTES;
    while records.is_next(Kind::File) {
        let mut payload = records.read(Kind::File, budget)?;
        budget -= payload.len();
        let name = model_files()
            .find(|name| payload.starts_with(format!("{name}\n").as_bytes()))
            .filter(|&name| !files.contains_key(name))
            .ok_or_else(|| damaged("it has an unknown file of the model, or one twice"))?;
        payload.drain(..=name.len());
        files.insert(name.to_owned(), payload);
    }
    Ok(files)
}

impl<R: Read> RunReader<R> {
    /// Reads the header.
    ///
    /// # Errors
    /// The source fails, or breaks a rule of the format.
    pub fn open(source: R) -> Result<(Self, RunHeader), RunError> {
        let mut records = RecordReader::new(source)?;
        let model_id = read_digest(&mut records, Kind::Model)?;
        let key = (records.is_next(Kind::Key)).then(|| read_digest(&mut records, Kind::Key));
        let header = RunHeader {
            model_id,
            log_key: key.transpose()?.map(LogKey::from_bytes),
            files: read_files(&mut records)?,
        };
        let reader = Self {
            records,
            steps: 0,
            last: None,
            parents: BTreeSet::new(),
        };
        Ok((reader, header))
    }

    /// Returns the next item, or `None` at the file's end. Do not call it again after that.
    ///
    /// # Errors
    /// As [`Self::open`].
    pub fn next_item(&mut self) -> Result<Option<Item>, RunError> {
        if self.records.is_next(Kind::End) && self.steps > 0 && self.parents.is_empty() {
            return self.records.read(Kind::End, 0).map(|_| None);
        }
        let number = self.steps + 1;
        if number > MAX_STEPS {
            return Err(damaged(format!("it has more than {MAX_STEPS} steps")));
        }
        if self.records.is_next(Kind::Parent) {
            let parent = self.records.read(Kind::Parent, MAX_FILES_BYTES)?;
            let is_new = self.parents.insert(blake3::hash(&parent).into());
            if !is_new || self.parents.len() > MAX_PROOFS {
                return Err(damaged(format!(
                    "step {number} repeats a parent, or has too many"
                )));
            }
            return Ok(Some(Item::Parent(parent)));
        }
        let step = self.read_step()?;
        let position = Some(Position::of(&step.response));
        if position <= self.last {
            return Err(damaged(format!(
                "step {number} is repeated, or is not in the order of the server's log"
            )));
        }
        self.last = position;
        self.steps = number;
        self.parents.clear();
        Ok(Some(Item::Step(step)))
    }

    fn read_step(&mut self) -> Result<Step, RunError> {
        let records = &mut self.records;
        let mut step = Step::default();
        while records.is_next(Kind::Statement) && step.statements.len() < MAX_PROOFS {
            let text = records.read(Kind::Statement, MAX_STATEMENT_BYTES)?;
            let statement = str::from_utf8(&text).ok().and_then(ProofStatement::read);
            (step.statements).push(statement.ok_or_else(|| damaged("a statement is malformed"))?);
        }
        let mut budget = MAX_FILES_BYTES;
        while records.is_next(Kind::Proof) && step.proofs.len() < MAX_PROOFS {
            let proof = records.read(Kind::Proof, budget)?;
            budget -= proof.len();
            step.proofs.push(proof);
        }
        step.request = records.read(Kind::Request, MAX_BODY_BYTES)?;
        step.response = records.read(Kind::Response, MAX_RESPONSE_BYTES)?;
        if parsed_size(&step.response) > MAX_PARSED_BYTES {
            return Err(damaged("a response has too many values"));
        }
        Ok(step)
    }
}

/// Writes a file. The caller orders the steps by their [`Position`].
pub struct RunWriter<W>(RecordWriter<W>);

impl<W: Write> RunWriter<W> {
    /// Writes the header.
    ///
    /// # Errors
    /// The sink fails.
    pub fn new(sink: W, header: &RunHeader) -> io::Result<Self> {
        let mut records = RecordWriter::new(sink)?;
        records.write(Kind::Model, &header.model_id)?;
        if let Some(key) = header.log_key {
            records.write(Kind::Key, &key.to_bytes())?;
        }
        for (name, bytes) in &header.files {
            records.write(Kind::File, &[name.as_bytes(), b"\n", bytes].concat())?;
        }
        Ok(Self(records))
    }

    /// Writes an item.
    ///
    /// # Errors
    /// The sink fails.
    pub fn add(&mut self, item: &Item) -> io::Result<()> {
        let step = match item {
            Item::Parent(proof) => return self.0.write(Kind::Parent, proof),
            Item::Step(step) => step,
        };
        for statement in &step.statements {
            (self.0).write(Kind::Statement, statement.to_string().as_bytes())?;
        }
        for proof in &step.proofs {
            self.0.write(Kind::Proof, proof)?;
        }
        self.0.write(Kind::Request, &step.request)?;
        self.0.write(Kind::Response, &step.response)
    }

    /// Ends the file, and flushes the sink.
    ///
    /// # Errors
    /// The sink fails.
    pub fn finish(mut self) -> io::Result<()> {
        self.0.write(Kind::End, &[])?;
        self.0.sink.flush()
    }
}
