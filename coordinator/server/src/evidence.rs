//! Stores evidence against nodes: each result that was not accepted, with all inputs of its check,
//! so that anyone who has the model's registration can repeat the check.
//!
//! Each case is one folder, written atomically. The coordinator never reads the evidence back; its
//! decisions depend only on its own log.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use obelysk_net::engine::{Checker, GroupWork, Verdict, WorkKind};
use obelysk_wire::BlobRef;
use serde::{Deserialize, Serialize};

/// Maximum number of stored cases, far more than a fleet has dishonest nodes. Further cases are
/// logged and dropped, so that a flood cannot displace the earliest ones.
const MAX_CASES: usize = 1024;
/// Maximum disk space for all cases: enough for a few results of the largest segments, including
/// hidden states.
const MAX_BYTES: u64 = 4 << 30;
/// Maximum size of a case file that is read back. No blob of a job is larger.
const MAX_FILE_BYTES: u64 = 1 << 32;
/// Name of the file that describes a case: its charge and the digests of its other files. This is
/// the case's manifest, and is unrelated to a model's.
const MANIFEST_FILE: &str = "case.json";
/// Free disk space below which no case is stored. It leaves the coordinator's log enough space for
/// a long time.
const RESERVE_BYTES: u64 = 1 << 30;
/// Prefix of a case's folder name while the case is being written.
const STAGING_PREFIX: &str = ".unfinished-";

/// Error from reading a case.
#[derive(Debug, thiserror::Error)]
pub enum EvidenceError {
    /// A file is missing or cannot be read.
    #[error(
        "{path}: {source}; pass the folder of one case, as listed by `obelysk coordinator \
         evidence`"
    )]
    File {
        /// Path of the file.
        path: String,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// A file does not match the case's manifest.
    #[error("{path} is damaged: {cause}; use an undamaged copy of the case")]
    Damaged {
        /// Path of the file.
        path: String,
        /// Description of the damage.
        cause: String,
    },
}

/// The accusation in a case: the node, the work item that it delivered, and the verdict.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Charge {
    /// The node's key, in hexadecimal.
    pub node: String,
    /// The node's name at the time of delivery.
    pub name: String,
    /// The job id.
    pub job: String,
    /// Kind of work item: `forward`, `commit`, `prove`, `open` or `joint`.
    pub kind: String,
    /// Index of the layer group.
    #[serde(rename = "segment")]
    pub group: u32,
    /// Unique number of the lease under which the result was delivered.
    pub epoch: u64,
    /// Time of the check, in seconds since the Unix epoch.
    pub unix_s: u64,
    /// Whether the result is only disputed: it is inconsistent with an accepted result that it was
    /// computed from, so another node may be at fault. Otherwise the result is invalid on its own.
    pub disputed: bool,
    /// The checker's reason for not accepting the result.
    pub reason: String,
}

/// A result and all inputs of its check. All fields are empty for a job with hidden weights.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Exhibits {
    /// Specification of the job.
    pub spec: Vec<u8>,
    /// Additional public input of the work item.
    pub extra: Vec<u8>,
    /// Inputs of the work item, in order.
    pub inputs: Vec<Vec<u8>>,
    /// The result.
    pub output: Vec<u8>,
}

/// The on-disk format of a case's manifest.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct CaseManifest {
    version: u32,
    charge: Charge,
    files: Vec<ManifestFile>,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct ManifestFile {
    name: String,
    blake3: String,
    bytes: u64,
}

/// A case loaded from disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Case {
    /// The accusation.
    pub charge: Charge,
    /// The result and all inputs of its check.
    pub exhibits: Exhibits,
}

/// A folder of cases. Clones refer to the same folder.
#[derive(Debug, Clone)]
pub struct Evidence {
    folder: PathBuf,
    write_lock: Arc<Mutex<()>>,
}

impl Evidence {
    /// Creates a handle for the cases in `folder`, which need not exist yet.
    #[must_use]
    pub fn new(folder: &Path) -> Self {
        Self {
            folder: folder.to_owned(),
            write_lock: Arc::default(),
        }
    }

    /// Creates a handle for the cases of the coordinator whose state folder is `state`.
    #[must_use]
    pub fn of_coordinator(state: &Path) -> Self {
        Self::new(&state.join("evidence"))
    }

    /// Stores a case durably and returns its folder, or `None` if the limit on cases or bytes has
    /// been reached. Blocks on disk I/O.
    ///
    /// # Errors
    /// An I/O error, in which case nothing was stored.
    pub fn store(&self, charge: &Charge, exhibits: &Exhibits) -> io::Result<Option<PathBuf>> {
        let _guard = self
            .write_lock
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        fs::create_dir_all(&self.folder)?;
        let files = exhibit_files(exhibits);
        let new_bytes: u64 = files.iter().map(|(_, blob)| blob.len() as u64).sum();
        let (cases, used_bytes) = self.usage()?;
        if cases >= MAX_CASES || used_bytes.saturating_add(new_bytes) > MAX_BYTES {
            return Ok(None);
        }
        let Charge {
            unix_s,
            kind,
            group,
            epoch,
            ..
        } = charge;
        let name = format!(
            "{unix_s}-{}-{kind}-{group}-{epoch}",
            charge.job.get(..12).unwrap_or(&charge.job)
        );
        let case_dir = self.folder.join(&name);
        let staging = self.folder.join(format!("{STAGING_PREFIX}{name}"));
        if case_dir.exists() {
            return Ok(Some(case_dir));
        }
        // The coordinator's log is probably on the same disk and must not run out of space.
        let available_bytes = free_bytes(&self.folder)?;
        if available_bytes < new_bytes.saturating_add(RESERVE_BYTES) {
            return Err(io::Error::new(
                io::ErrorKind::StorageFull,
                format!(
                    "only {available_bytes} bytes are free, and {RESERVE_BYTES} are reserved for \
                     the coordinator's log"
                ),
            ));
        }
        let written =
            write_case(&staging, charge, &files).and_then(|()| fs::rename(&staging, &case_dir));
        if let Err(e) = written {
            let _ = fs::remove_dir_all(&staging);
            return Err(e);
        }
        obelysk_files::sync_parent(&case_dir)?;
        Ok(Some(case_dir))
    }

    /// Returns the number of cases and their total size, and deletes partial cases left by a crash.
    fn usage(&self) -> io::Result<(usize, u64)> {
        let mut cases = 0;
        let mut bytes = 0;
        for entry in fs::read_dir(&self.folder)? {
            let path = entry?.path();
            if path
                .file_name()
                .is_some_and(|name| name.to_string_lossy().starts_with(STAGING_PREFIX))
            {
                fs::remove_dir_all(&path)?;
                continue;
            }
            if !path.is_dir() {
                continue;
            }
            cases += 1;
            for file in fs::read_dir(&path)? {
                bytes += file?.metadata()?.len();
            }
        }
        Ok((cases, bytes))
    }

    /// Returns the folders of all cases, oldest first.
    ///
    /// # Errors
    /// An I/O error from reading the folder.
    pub fn list(&self) -> io::Result<Vec<PathBuf>> {
        let entries = match fs::read_dir(&self.folder) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries?,
        };
        let mut cases: Vec<PathBuf> = entries
            .map(|entry| entry.map(|e| e.path()))
            .collect::<Result<_, _>>()?;
        cases.retain(|path| {
            path.join(MANIFEST_FILE).is_file()
                && path
                    .file_name()
                    .is_some_and(|n| !n.to_string_lossy().starts_with('.'))
        });
        cases.sort();
        Ok(cases)
    }
}

/// Returns the available bytes on the file system that contains `folder`.
fn free_bytes(folder: &Path) -> io::Result<u64> {
    let stat = rustix::fs::statvfs(folder)?;
    Ok(stat.f_bavail.saturating_mul(stat.f_frsize))
}

fn write_case(staging: &Path, charge: &Charge, files: &[(String, &[u8])]) -> io::Result<()> {
    let _ = fs::remove_dir_all(staging);
    fs::create_dir(staging)?;
    let list = files.iter().map(|(name, blob)| ManifestFile {
        name: name.clone(),
        blake3: hex_digest(blob),
        bytes: blob.len() as u64,
    });
    let text = serde_json::to_vec_pretty(&CaseManifest {
        version: 1,
        charge: charge.clone(),
        files: list.collect(),
    })?;
    for (name, bytes) in files
        .iter()
        .map(|(name, blob)| (name.as_str(), *blob))
        .chain([(MANIFEST_FILE, &text[..])])
    {
        let path = staging.join(name);
        fs::write(&path, bytes)?;
        fs::File::open(path)?.sync_all()?;
    }
    fs::File::open(staging)?.sync_all()
}

/// Reads only the charge of a case, without its exhibits.
///
/// # Errors
/// [`EvidenceError`]: the case's manifest is missing or damaged.
pub fn charge(folder: &Path) -> Result<Charge, EvidenceError> {
    read_manifest(folder).map(|manifest| manifest.charge)
}

impl Case {
    /// Reads a case and checks every file against the manifest.
    ///
    /// # Errors
    /// [`EvidenceError`]: a file is missing, or does not match the manifest.
    pub fn read(folder: &Path) -> Result<Self, EvidenceError> {
        let manifest = read_manifest(folder)?;
        let mut exhibits = Exhibits::default();
        for (number, file) in manifest.files.iter().enumerate() {
            let expected = match number {
                0 => "spec".to_owned(),
                1 => "extra".to_owned(),
                2 => "output".to_owned(),
                n => format!("input-{}", n - 3),
            };
            let path = folder.join(&expected);
            let damaged = |cause: &str| EvidenceError::Damaged {
                path: path.display().to_string(),
                cause: cause.to_owned(),
            };
            if file.name != expected {
                return Err(damaged("`case.json` lists different files"));
            }
            let blob = read_bounded(&path)?;
            if hex_digest(&blob) != file.blake3 || blob.len() as u64 != file.bytes {
                return Err(damaged("its digest does not match `case.json`"));
            }
            match number {
                0 => exhibits.spec = blob,
                1 => exhibits.extra = blob,
                2 => exhibits.output = blob,
                _ => exhibits.inputs.push(blob),
            }
        }
        Ok(Self {
            charge: manifest.charge,
            exhibits,
        })
    }

    /// Returns whether this can be the case of a whole proof, as a model without layer groups has.
    /// A stored case about one of its segments has a challenge, or another kind of work.
    #[must_use]
    pub fn is_of_whole_proof(&self) -> bool {
        self.charge.kind == WorkKind::Prove.name() && self.exhibits.extra.is_empty()
    }

    /// Repeats the check. Returns `None` if the manifest names no item of a group, or the checker
    /// lacks the job's model.
    #[must_use]
    pub fn judge(&self, checker: &dyn Checker) -> Option<Verdict> {
        let kind = WorkKind::OF_GROUP
            .into_iter()
            .find(|kind| kind.name() == self.charge.kind)?;
        let Exhibits {
            spec,
            extra,
            inputs,
            output,
        } = &self.exhibits;
        let inputs: Vec<&[u8]> = inputs.iter().map(Vec::as_slice).collect();
        let job = checker.job(spec).ok()?;
        Some(job.check(
            GroupWork::from_kind(kind)?,
            self.charge.group,
            &inputs,
            extra,
            output,
        ))
    }
}

fn read_manifest(folder: &Path) -> Result<CaseManifest, EvidenceError> {
    let path = folder.join(MANIFEST_FILE);
    let bytes = read_bounded(&path)?;
    serde_json::from_slice(&bytes).map_err(|e| EvidenceError::Damaged {
        path: path.display().to_string(),
        cause: e.to_string(),
    })
}

fn read_bounded(path: &Path) -> Result<Vec<u8>, EvidenceError> {
    let to_file_error = |source| EvidenceError::File {
        path: path.display().to_string(),
        source,
    };
    if fs::metadata(path).map_err(to_file_error)?.len() > MAX_FILE_BYTES {
        return Err(EvidenceError::Damaged {
            path: path.display().to_string(),
            cause: "it is larger than any result can be".to_owned(),
        });
    }
    fs::read(path).map_err(to_file_error)
}

fn exhibit_files(exhibits: &Exhibits) -> Vec<(String, &[u8])> {
    let Exhibits {
        spec,
        extra,
        inputs,
        output,
    } = exhibits;
    let fixed = [("spec", spec), ("extra", extra), ("output", output)]
        .map(|(name, blob)| (name.to_owned(), blob.as_slice()));
    let inputs = inputs
        .iter()
        .enumerate()
        .map(|(i, blob)| (format!("input-{i}"), blob.as_slice()));
    fixed.into_iter().chain(inputs).collect()
}

fn hex_digest(blob: &[u8]) -> String {
    hex::encode(BlobRef::of(blob).digest)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn charge_of(epoch: u64) -> Charge {
        let node = "ab".repeat(32);
        let name = "rack-3".to_owned();
        let job = "cd".repeat(32);
        let kind = "prove".to_owned();
        let reason = "round 3".to_owned();
        Charge {
            node,
            name,
            job,
            kind,
            group: 2,
            epoch,
            unix_s: 1_800_000_000,
            disputed: false,
            reason,
        }
    }

    fn exhibits() -> Exhibits {
        Exhibits {
            spec: vec![1],
            extra: vec![],
            inputs: vec![vec![2; 9], vec![3]],
            output: vec![4; 100],
        }
    }

    #[test]
    fn a_stored_case_round_trips_and_damage_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let evidence = Evidence::new(&dir.path().join("evidence"));
        assert_eq!(evidence.list().unwrap(), Vec::<PathBuf>::new());
        let case_dir = evidence.store(&charge_of(7), &exhibits()).unwrap().unwrap();
        // Storing the same case again, as after a restart, creates no duplicate.
        assert_eq!(
            evidence.store(&charge_of(7), &exhibits()).unwrap(),
            Some(case_dir.clone())
        );
        let other = evidence.store(&charge_of(8), &exhibits()).unwrap().unwrap();
        assert_eq!(evidence.list().unwrap(), vec![case_dir.clone(), other]);
        let case = Case::read(&case_dir).unwrap();
        assert_eq!((case.charge, case.exhibits), (charge_of(7), exhibits()));
        fs::write(case_dir.join("input-1"), [9]).unwrap();
        assert!(matches!(
            Case::read(&case_dir),
            Err(EvidenceError::Damaged { .. })
        ));
        fs::remove_file(case_dir.join("output")).unwrap();
        assert!(matches!(
            Case::read(&case_dir),
            Err(EvidenceError::File { .. })
        ));
        fs::write(case_dir.join(MANIFEST_FILE), "{}").unwrap();
        assert!(matches!(
            charge(&case_dir),
            Err(EvidenceError::Damaged { .. })
        ));
    }

    #[test]
    fn a_partial_case_from_a_crash_is_not_listed_and_is_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let evidence = Evidence::new(dir.path());
        fs::create_dir(dir.path().join(format!("{STAGING_PREFIX}x"))).unwrap();
        assert_eq!(evidence.list().unwrap(), Vec::<PathBuf>::new());
        evidence.store(&charge_of(1), &exhibits()).unwrap().unwrap();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn new_cases_are_dropped_once_the_limit_is_reached() {
        let dir = tempfile::tempdir().unwrap();
        let evidence = Evidence::new(dir.path());
        for i in 0..MAX_CASES {
            fs::create_dir(dir.path().join(format!("{i}"))).unwrap();
        }
        assert_eq!(evidence.store(&charge_of(1), &exhibits()).unwrap(), None);
    }
}
