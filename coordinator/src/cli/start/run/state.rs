//! Reads and writes `run.json`, which records each finished step with its inputs and outputs. A
//! step stays valid while its inputs are the same and its output files are unchanged.
//!
//! Files written by newer releases are rejected. The file is replaced atomically, so a crash never
//! leaves a partial file.

use super::args::Step;
use crate::cli::common::exit::Failure;
use crate::cli::common::home::read_bounded;
use obelysk_net::identity::{unix_now, write_private};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::UNIX_EPOCH;

/// Name of the state file in a run's folder.
pub(crate) const STATE_FILE: &str = "run.json";
const FORMAT: &str = "obelysk.run/1";
/// Maximum size of the state file, far more than the token ids of a full proof need.
const MAX_BYTES: u64 = 64 << 20;
/// Larger files are identified by size and modification time instead of a hash, so that resuming a
/// run does not read all the weights.
const MAX_HASHED_BYTES: u64 = 64 << 20;
/// Held while `run.json` is being written. The interrupt handler takes this lock before it exits
/// the process.
pub(crate) static WRITE_LOCK: Mutex<()> = Mutex::new(());

/// The fingerprint of a file, used to detect changes after a step wrote it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FileFingerprint {
    /// The file's size in bytes.
    pub bytes: u64,
    /// The file's BLAKE3 digest, unless the file is large.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub blake3: Option<String>,
    /// The modification time, recorded only for large files.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub modified_unix_ms: Option<u64>,
}

impl FileFingerprint {
    /// Computes the fingerprint of a file.
    ///
    /// # Errors
    /// Fails if the file cannot be read.
    pub(crate) fn of(path: &Path) -> Result<Self, Failure> {
        let read_error =
            |e: std::io::Error| Failure::input(format!("cannot read {}: {e}", path.display()));
        let metadata = std::fs::metadata(path).map_err(read_error)?;
        let bytes = metadata.len();
        if bytes <= MAX_HASHED_BYTES {
            let digest = blake3::hash(&std::fs::read(path).map_err(read_error)?)
                .to_hex()
                .to_string();
            return Ok(Self {
                bytes,
                blake3: Some(digest),
                modified_unix_ms: None,
            });
        }
        let modified = metadata
            .modified()
            .map_err(read_error)?
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default();
        Ok(Self {
            bytes,
            blake3: None,
            modified_unix_ms: Some(modified.as_millis() as u64),
        })
    }

    /// Returns the string that identifies this file in the inputs of a later step.
    pub(crate) fn digest(&self) -> String {
        self.blake3.clone().unwrap_or_else(|| {
            format!(
                "{} bytes of {}",
                self.bytes,
                self.modified_unix_ms.unwrap_or_default()
            )
        })
    }
}

/// The named inputs of a step. Each is a file digest or a plain value.
pub(crate) type Inputs = BTreeMap<String, String>;

/// The record of a finished step.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct StepRecord {
    /// The step.
    pub step: Step,
    /// The command lines that the step ran.
    pub commands: Vec<String>,
    /// The step's inputs.
    pub inputs: Inputs,
    /// The files that the step wrote. Files in the run's folder have paths relative to it.
    pub outputs: BTreeMap<PathBuf, FileFingerprint>,
    /// The step's duration in seconds.
    pub seconds: f64,
    /// The time when the step ended.
    pub ended_unix_s: u64,
    /// The `--json` result of the step's last command.
    pub result: Value,
}

impl StepRecord {
    /// Returns whether all of the step's output files are unchanged.
    fn outputs_unchanged(&self, folder: &Path) -> bool {
        self.outputs.iter().all(|(path, output)| {
            FileFingerprint::of(&folder.join(path)).is_ok_and(|found| found == *output)
        })
    }
}

/// The content of `run.json`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct RunState {
    format: String,
    /// Name of the run.
    pub id: String,
    /// The time when the run was started.
    pub created_unix_s: u64,
    /// The model and request that identify the run. A command with the same values resumes this
    /// run.
    pub asked: Value,
    /// The finished steps, in execution order.
    pub steps: Vec<StepRecord>,
}

impl RunState {
    /// Creates the state of a new run.
    pub(crate) fn new(id: String, identity: Value) -> Self {
        Self {
            format: FORMAT.to_owned(),
            id,
            created_unix_s: unix_now(),
            asked: identity,
            steps: Vec::new(),
        }
    }

    /// Reads the state file in `folder`, or returns `None` if there is none.
    ///
    /// # Errors
    /// Fails if the file is from a newer release or is not a run's state file.
    pub(crate) fn read(folder: &Path) -> Result<Option<Self>, Failure> {
        let path = folder.join(STATE_FILE);
        if matches!(std::fs::metadata(&path), Err(error) if error.kind() == ErrorKind::NotFound) {
            return Ok(None);
        }
        let state: Option<Self> = serde_json::from_slice(&read_bounded(&path, MAX_BYTES)?).ok();
        let supported = state.filter(|state| state.format == FORMAT);
        let unsupported = || {
            Failure::input(format!(
                "{} is not a run that this release can resume: give another folder with --out",
                path.display()
            ))
        };
        supported.map(Some).ok_or_else(unsupported)
    }

    /// Writes the state file atomically.
    ///
    /// # Errors
    /// Fails if the folder is not writable.
    pub(crate) fn write(&self, folder: &Path) -> Result<(), Failure> {
        let text = serde_json::to_vec_pretty(self)?;
        let _guard = WRITE_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
        Ok(write_private(&folder.join(STATE_FILE), &text)?)
    }

    /// Returns the record of a step, if the step is finished.
    pub(crate) fn finished_step(&self, step: Step) -> Option<&StepRecord> {
        self.steps.iter().find(|record| record.step == step)
    }

    /// Returns whether a step was finished with these inputs and all its output files are
    /// unchanged.
    pub(crate) fn is_up_to_date(&self, step: Step, inputs: &Inputs, folder: &Path) -> bool {
        self.finished_step(step)
            .is_some_and(|record| record.inputs == *inputs && record.outputs_unchanged(folder))
    }

    /// Discards the records of a step and of all later steps.
    pub(crate) fn invalidate_from(&mut self, step: Step) {
        self.steps.retain(|record| record.step < step);
    }

    /// Returns the JSON result of a step's last command, or null if the step is not finished.
    pub(crate) fn step_result(&self, step: Step) -> &Value {
        self.finished_step(step)
            .map_or(&Value::Null, |record| &record.result)
    }

    /// Returns the digest of a file that a step wrote.
    pub(crate) fn digest(&self, step: Step, file: &str) -> Option<String> {
        self.finished_step(step)?
            .outputs
            .get(Path::new(file))
            .map(FileFingerprint::digest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn step_record(folder: &Path, step: Step) -> StepRecord {
        let file = format!("{}.out", step.name());
        std::fs::write(folder.join(&file), step.name()).unwrap();
        let outputs = BTreeMap::from([(
            PathBuf::from(&file),
            FileFingerprint::of(&folder.join(&file)).unwrap(),
        )]);
        let inputs = Inputs::from([("model".to_owned(), "a".to_owned())]);
        StepRecord {
            step,
            commands: Vec::new(),
            inputs,
            outputs,
            seconds: 0.5,
            ended_unix_s: 7,
            result: Value::Null,
        }
    }

    #[test]
    fn step_is_up_to_date_while_inputs_and_outputs_are_unchanged() {
        let folder = tempfile::tempdir().unwrap();
        let folder = folder.path();
        let mut state = RunState::new("a".to_owned(), Value::Null);
        state.steps = vec![
            step_record(folder, Step::Prove),
            step_record(folder, Step::Verify),
        ];
        state.write(folder).unwrap();
        let mut state = RunState::read(folder).unwrap().unwrap();
        let inputs = state.finished_step(Step::Prove).unwrap().inputs.clone();
        assert!(
            state.is_up_to_date(Step::Prove, &inputs, folder)
                && !state.is_up_to_date(Step::Audit, &inputs, folder)
        );
        assert!(!state.is_up_to_date(Step::Prove, &Inputs::new(), folder));
        std::fs::write(folder.join("prove.out"), "prov3").unwrap();
        assert!(
            !state.is_up_to_date(Step::Prove, &inputs, folder)
                && state.is_up_to_date(Step::Verify, &inputs, folder)
        );
        std::fs::remove_file(folder.join("verify.out")).unwrap();
        assert!(!state.is_up_to_date(Step::Verify, &inputs, folder));
        state.invalidate_from(Step::Verify);
        assert_eq!(
            state
                .steps
                .iter()
                .map(|record| record.step)
                .collect::<Vec<_>>(),
            [Step::Prove]
        );
    }

    #[test]
    fn newer_or_malformed_state_files_are_rejected() {
        let folder = tempfile::tempdir().unwrap();
        assert_eq!(RunState::read(folder.path()).unwrap(), None);
        let newer = RunState {
            format: "obelysk.run/2".to_owned(),
            ..RunState::new("a".to_owned(), Value::Null)
        };
        for text in [
            serde_json::to_string(&newer).unwrap(),
            "{}".to_owned(),
            "{\"format\": \"obelysk.run/1\"".to_owned(),
        ] {
            std::fs::write(folder.path().join(STATE_FILE), text).unwrap();
            assert!(
                RunState::read(folder.path())
                    .unwrap_err()
                    .error
                    .to_string()
                    .contains("--out")
            );
        }
    }
}
