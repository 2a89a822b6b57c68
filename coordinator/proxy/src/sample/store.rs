//! Stores a sample: its totals, the receipts of all its turns, and a file for each open demand.

use super::totals::{FORMAT, Totals};
use crate::error::StartError;
use crate::state::private_folder;
use obelysk_files::{Access, FileLock};
use obelysk_response::receipt::LogKey;
use std::collections::BTreeSet;
use std::fs::{File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

const DEMANDS_FOLDER: &str = "demands";
/// Has the turns whose proofs were downloaded, unless the proxy has `--evidence`.
pub(crate) const EVIDENCE_FOLDER: &str = "evidence";
const TOTALS_FILE: &str = "totals.json";
const RECEIPTS_FILE: &str = "receipts.jsonl";
/// The end of the last whole line is searched in blocks of this size.
const BLOCK_BYTES: u64 = 64 << 10;

/// The folder of one sample, which only this process uses.
pub(super) struct SampleStore {
    pub folder: PathBuf,
    /// Keeps the lines of concurrent turns apart.
    appending: Mutex<()>,
    _lock: FileLock,
}

/// Removes the part of a line that a crash or a full disk left, because it makes the file unreadable.
fn truncate_to_last_line(file: &File) -> io::Result<()> {
    let mut end = file.metadata()?.len();
    while end > 0 {
        let start = end.saturating_sub(BLOCK_BYTES);
        let mut block = vec![0; (end - start) as usize];
        file.read_exact_at(&mut block, start)?;
        if let Some(offset) = block.iter().rposition(|&byte| byte == b'\n') {
            return file.set_len(start + offset as u64 + 1);
        }
        end = start;
    }
    file.set_len(0)
}

fn demand_names(folder: &Path) -> Result<BTreeSet<String>, StartError> {
    let mut names = BTreeSet::new();
    for entry in folder.read_dir().map_err(StartError::file(folder))? {
        let name = entry.map_err(StartError::file(folder))?.file_name();
        // A crash can leave a temporary file, whose turn was never released.
        names.extend(name.into_string().ok().filter(|it| it.ends_with(".jsonl")));
    }
    Ok(names)
}

pub(crate) fn is_sample(folder: &Path) -> bool {
    folder.join(TOTALS_FILE).is_file()
}

/// The files with the turns of a sample, which a running proxy may be using.
pub(crate) struct Files {
    pub log_key: LogKey,
    pub receipts: PathBuf,
    pub demands: Vec<PathBuf>,
}

impl Files {
    pub fn of(folder: &Path) -> Result<Self, StartError> {
        let path = folder.join(TOTALS_FILE);
        let bytes = std::fs::read(&path).map_err(StartError::file(&path))?;
        let totals = serde_json::from_slice::<Totals>(&bytes).ok();
        let totals = totals.filter(|totals| totals.format == FORMAT);
        let key = totals.and_then(|it| hex::decode(it.log_key).ok()?.try_into().ok());
        let damaged = || {
            let path = path.display();
            StartError::Input(format!("{path} is damaged, or from a later release"))
        };
        let demands = folder.join(DEMANDS_FOLDER);
        let names = demand_names(&demands)?;
        Ok(Self {
            log_key: LogKey::from_bytes(key.ok_or_else(damaged)?),
            receipts: folder.join(RECEIPTS_FILE),
            demands: names.iter().map(|name| demands.join(name)).collect(),
        })
    }
}

impl SampleStore {
    pub fn open(folder: &Path) -> Result<Self, StartError> {
        let folder = private_folder(folder)?;
        let lock = FileLock::try_acquire(&folder.join("lock"), Access::Private);
        let lock = lock.map_err(StartError::file(&folder))?.ok_or_else(|| {
            StartError::Input(format!(
                "another proxy is sampling this server in {}: give this one its own --state",
                folder.display()
            ))
        })?;
        private_folder(&folder.join(DEMANDS_FOLDER))?;
        let store = Self {
            folder,
            appending: Mutex::default(),
            _lock: lock,
        };
        let repaired = (store.open_receipts()).and_then(|file| truncate_to_last_line(&file));
        repaired.map_err(StartError::file(&store.receipts_path()))?;
        Ok(store)
    }

    pub fn read_totals(&self) -> Result<Option<Totals>, StartError> {
        let path = self.folder.join(TOTALS_FILE);
        let bytes = match std::fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            outcome => outcome.map_err(StartError::file(&path))?,
        };
        match serde_json::from_slice::<Totals>(&bytes) {
            Ok(totals) if totals.format == FORMAT => Ok(Some(totals)),
            _ => Err(self.unusable("its totals are damaged, or from a later release")),
        }
    }

    /// Returns the error for a sample that cannot go on.
    pub fn unusable(&self, reason: &str) -> StartError {
        StartError::Input(format!(
            "the sample in {} cannot go on, because {reason}. To begin a new one, move that folder away",
            self.folder.display()
        ))
    }

    pub fn write_totals(&self, totals: &Totals) -> io::Result<()> {
        let path = self.folder.join(TOTALS_FILE);
        obelysk_files::replace(&path, &serde_json::to_vec(totals)?, Access::Private)
    }

    pub fn receipts_path(&self) -> PathBuf {
        self.folder.join(RECEIPTS_FILE)
    }

    /// The file is opened for each line, so that its user can move it away at any time.
    fn open_receipts(&self) -> io::Result<File> {
        let mut options = OpenOptions::new();
        options.read(true).append(true).create(true).mode(0o600);
        options.open(self.receipts_path())
    }

    /// Appends a line. It does not wait for the disk.
    pub fn add_receipt(&self, line: &[u8]) -> io::Result<()> {
        let _appending = self
            .appending
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let mut file = self.open_receipts()?;
        let length = file.metadata()?.len();
        file.write_all(line)
            .or_else(|error| file.set_len(length).and(Err(error)))
    }

    pub fn demand_path(&self, name: &str) -> PathBuf {
        self.folder.join(DEMANDS_FOLDER).join(name)
    }

    /// Returns the names of the demands' files.
    pub fn demands(&self) -> Result<BTreeSet<String>, StartError> {
        demand_names(&self.folder.join(DEMANDS_FOLDER))
    }

    pub fn add_demand(&self, name: &str, line: &[u8]) -> io::Result<()> {
        obelysk_files::replace(&self.demand_path(name), line, Access::Private)
    }
}
