//! Frames the records of a run file, each with a hash of all bytes before it.

use std::io::{self, Read, Write};

const MAGIC: &[u8] = b"obelysk.run/1\n";
/// The number of leading bytes that all formats of the file share.
pub const SIGNATURE_BYTES: usize = "obelysk.run/".len();

/// The reason why a file has no verdict.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// Reading fails for another reason than the file's end.
    #[error(transparent)]
    Io(io::Error),
    /// The file has another format number.
    #[error("it is no run file of format 1: use a newer release")]
    Format,
    /// The file breaks a rule of its format.
    #[error("the file is damaged or was edited: {0}")]
    Damaged(String),
    /// The file names this model id.
    #[error("the file is about the model {0}, not about the one that you gave")]
    Model(String),
    /// The file names this key.
    #[error("the file is about the server with the key {0}, not about the one that you gave")]
    Key(String),
}

impl From<io::Error> for RunError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::UnexpectedEof => damaged("it ends too early"),
            _ => Self::Io(error),
        }
    }
}

pub(super) fn damaged(problem: impl Into<String>) -> RunError {
    RunError::Damaged(problem.into())
}

/// Whether a file that begins with these bytes is a run file of any format.
#[must_use]
pub fn is_run_file(start: &[u8]) -> bool {
    start.starts_with(&MAGIC[..SIGNATURE_BYTES])
}

/// The kind of a record, with its number in the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    End = 0,
    Model = 1,
    Key = 2,
    File = 3,
    Parent = 4,
    Statement = 5,
    Proof = 6,
    Request = 7,
    Response = 8,
}

/// Reads records. It knows the kind and the length of the next one, so no payload is read unasked.
pub(super) struct RecordReader<R> {
    source: R,
    hasher: blake3::Hasher,
    next_kind: u8,
    next_bytes: u32,
    /// The number of the next record, from 1.
    number: u64,
}

impl<R: Read> RecordReader<R> {
    pub fn new(source: R) -> Result<Self, RunError> {
        let mut reader = Self {
            source,
            hasher: blake3::Hasher::new(),
            next_kind: 0,
            next_bytes: 0,
            number: 0,
        };
        if reader.read_array::<{ MAGIC.len() }>()? != MAGIC {
            return Err(RunError::Format);
        }
        reader.read_head()?;
        Ok(reader)
    }

    fn read_array<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        let mut bytes = [0; N];
        self.source.read_exact(&mut bytes)?;
        self.hasher.update(&bytes);
        Ok(bytes)
    }

    fn read_head(&mut self) -> io::Result<()> {
        let [kind, length @ ..] = self.read_array::<5>()?;
        self.next_kind = kind;
        self.next_bytes = u32::from_le_bytes(length);
        self.number += 1;
        Ok(())
    }

    pub const fn is_next(&self, kind: Kind) -> bool {
        self.next_kind == kind as u8
    }

    /// Returns the payload of the next record, which must have this kind.
    pub fn read(&mut self, kind: Kind, max_bytes: usize) -> Result<Vec<u8>, RunError> {
        let number = self.number;
        if !self.is_next(kind) {
            return Err(damaged(format!("record {number} is out of place")));
        }
        if self.next_bytes as usize > max_bytes {
            return Err(damaged(format!("record {number} is too large")));
        }
        // The memory grows with the bytes that arrive, and not with the stated length.
        let mut payload = Vec::new();
        (self.source.by_ref().take(self.next_bytes.into())).read_to_end(&mut payload)?;
        let hash = self.hasher.update(&payload).finalize();
        if hash != self.read_array::<32>()? {
            return Err(damaged(format!("record {number} has the wrong hash")));
        }
        if kind != Kind::End {
            self.read_head()?;
        } else if self.source.by_ref().take(1).read_to_end(&mut Vec::new())? > 0 {
            return Err(damaged("it goes on after its end"));
        }
        Ok(payload)
    }
}

pub(super) struct RecordWriter<W> {
    pub sink: W,
    hasher: blake3::Hasher,
}

impl<W: Write> RecordWriter<W> {
    pub fn new(sink: W) -> io::Result<Self> {
        let mut writer = Self {
            sink,
            hasher: blake3::Hasher::new(),
        };
        writer.put(MAGIC)?;
        Ok(writer)
    }

    fn put(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.hasher.update(bytes);
        self.sink.write_all(bytes)
    }

    pub fn write(&mut self, kind: Kind, payload: &[u8]) -> io::Result<()> {
        let length = u32::try_from(payload.len()).map_err(io::Error::other)?;
        self.put(&[kind as u8])?;
        self.put(&length.to_le_bytes())?;
        self.put(payload)?;
        self.put(self.hasher.finalize().as_bytes())
    }
}
