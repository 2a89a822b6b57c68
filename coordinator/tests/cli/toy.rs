//! Shared fixtures for the CLI tests: a temporary home folder, registered toy models, and helpers
//! that run the binary.

use obelysk_model::{IntegerModel, toy};
use obelysk_protocol::verifier::groups::Groups;
use obelysk_protocol::verifier::registered::SecurityParams;
use obelysk_runtime::{NodeBackend, NodeSuite};
use obelysk_sdk::{Event, Home, RegisterOptions, Trees};
use obelysk_shard::registration::{register, register_groups};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::{Arc, Mutex};
use tempfile::TempDir;

/// An arbitrary stand-in for the digest of a toy's manifest.
const MANIFEST_DIGEST: [u8; 32] = [7; 32];

/// A temporary working directory that contains the CLI's home folder (`home`). It is deleted after
/// the test.
pub struct TestHome(TempDir);

/// Exit code and output of one run of the binary.
pub struct RunOutput {
    pub code: Option<i32>,
    pub stdout: String,
    pub stderr: String,
}

impl RunOutput {
    /// Parses stdout as a single JSON value.
    #[track_caller]
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.stdout)
            .unwrap_or_else(|error| panic!("{error}: {}{}", self.stdout, self.stderr))
    }

    /// Asserts that the run ended with this exit code.
    #[track_caller]
    pub fn expect(self, code: i32) -> Self {
        assert_eq!(
            self.code,
            Some(code),
            "stdout: {}\nstderr: {}",
            self.stdout,
            self.stderr
        );
        self
    }
}

impl From<Output> for RunOutput {
    fn from(output: Output) -> Self {
        let text = |bytes: Vec<u8>| String::from_utf8(bytes).expect("UTF-8");
        Self {
            code: output.status.code(),
            stdout: text(output.stdout),
            // Whether a command runs long enough for progress lines depends on the machine's load.
            stderr: text(output.stderr)
                .split_inclusive('\n')
                .filter(|line| !line.starts_with("progress: "))
                .collect(),
        }
    }
}

/// The commands that judge warnings.
const VERIFYING_COMMANDS: [&[&str]; 6] = [
    &["verify"],
    &["audit"],
    &["log", "receipts"],
    &["chain", "key"],
    &["chain", "template"],
    &["chain", "wait"],
];

/// Returns the option with which a verdict lists its warnings instead of failing on them, unless the
/// arguments choose a policy. Most toy models are unchecked or lack a tokenizer, and would otherwise be
/// rejected. A test of the default policy passes `--strict`, which changes nothing in the program.
fn allow_all(args: &[&str]) -> Option<String> {
    let words = &args[args.iter().take_while(|it| it.starts_with('-')).count()..];
    let verifies = VERIFYING_COMMANDS.iter().any(|it| words.starts_with(it));
    let has_policy = args
        .iter()
        .any(|it| *it == "--strict" || it.starts_with("--allow=") || *it == "--allow");
    let codes: Vec<_> = obelysk_sdk::WarningCode::ALL
        .iter()
        .map(|code| code.as_str())
        .collect();
    (verifies && !has_policy).then(|| format!("--allow={}", codes.join(",")))
}

/// Adds the word `cluster` before one of its commands. Tests may leave it out, to stay short.
fn with_group<'a>(args: &[&'a str]) -> Vec<&'a str> {
    const GLOBAL_OPTIONS_WITH_VALUES: [&str; 3] = ["--home", "--log-format", "--transport"];
    const CLUSTER_COMMANDS: [&str; 7] = [
        "admin",
        "autoscale",
        "client",
        "job",
        "status",
        "token",
        "top",
    ];
    let mut position = 0;
    while let Some(option) = args.get(position).filter(|it| it.starts_with('-')) {
        position += 1 + usize::from(GLOBAL_OPTIONS_WITH_VALUES.contains(option));
    }
    let mut words = args.to_vec();
    if args
        .get(position)
        .is_some_and(|it| CLUSTER_COMMANDS.contains(it))
    {
        words.insert(position, "cluster");
    }
    words
}

impl TestHome {
    /// Creates a home folder with a toy model registered as `toy`.
    pub fn with_toy() -> Self {
        let home = Self::empty();
        home.register_toy("toy", 5);
        home
    }

    pub fn empty() -> Self {
        Self(tempfile::tempdir().expect("temporary folder"))
    }

    /// Registers the toy model generated from `seed` as `name`, and returns its folder. It has two
    /// layer groups.
    pub fn register_toy(&self, name: &str, seed: u64) -> PathBuf {
        // The argument is log2 of the code's blow-up factor.
        self.register_toy_with_security(name, seed, SecurityParams::standard(2))
    }

    /// Like `register_toy`, but with the given security parameters.
    pub fn register_toy_with_security(
        &self,
        name: &str,
        seed: u64,
        security: SecurityParams,
    ) -> PathBuf {
        self.register_with_groups(name, &toy::model(seed), security)
    }

    /// Registers a toy model with `layers` layers and as many groups, so that a proof takes long
    /// enough to inject a fault.
    pub fn register_layered_toy(&self, name: &str, seed: u64, layers: usize) {
        self.register_shaped_toy(
            name,
            seed,
            toy::Shape {
                layers,
                ..toy::SMALL
            },
        );
    }

    /// Registers a toy model of the given shape, with one group for each layer and at least two.
    pub fn register_shaped_toy(&self, name: &str, seed: u64, shape: toy::Shape) {
        let model = toy::model_with_shape(seed, shape);
        self.register_with_groups(name, &model, SecurityParams::standard(2));
    }

    fn register_with_groups(
        &self,
        name: &str,
        model: &IntegerModel,
        security: SecurityParams,
    ) -> PathBuf {
        // The head has no weights, so it joins the last layer. The embedding joins the first, unless
        // that would leave one group.
        let sizes = match model.descriptor.layer_count() {
            1 => vec![1, 2],
            layers => [vec![2], vec![1; layers - 2], vec![2]].concat(),
        };
        let groups = Groups::from_sizes(sizes).expect("groups");
        let folder = self.path(&format!("home/models/{name}"));
        model.save(&folder, None).expect("saved");
        let registered = register_groups::<NodeSuite, _>(
            &NodeBackend::default(),
            model,
            &groups,
            security,
            MANIFEST_DIGEST,
            &folder,
            &|_| (),
        );
        let bytes = registered.expect("registers").write();
        std::fs::write(folder.join("registered.obr"), bytes).expect("written");
        folder
    }

    /// Registers the toy model in format 2, which has separate trees and no layer groups. Only for
    /// tests of that format.
    pub fn register_format_2_toy(&self, name: &str, seed: u64) {
        let folder = self.path(&format!("home/models/{name}"));
        let model = self.save_integer_toy(&format!("home/models/{name}"), seed);
        let registered = register::<NodeSuite, _>(
            &NodeBackend::default(),
            &model,
            SecurityParams::standard(2),
            MANIFEST_DIGEST,
            &folder,
            &|_| (),
        );
        let bytes = registered.expect("registers").write();
        std::fs::write(folder.join("registered.obr"), bytes).expect("written");
    }

    /// Registers a folder of this test, or else a built-in model, through the SDK. That can make
    /// formats that the command no longer offers. The result looks like that of `model register --json`.
    pub fn register_with_sdk(
        &self,
        source: &str,
        name: &str,
        options: RegisterOptions,
    ) -> RunOutput {
        let notes = Arc::new(Mutex::new(String::new()));
        let shared = Arc::clone(&notes);
        let home = Home::at(self.path("home")).expect("a home folder");
        let home = home.on_event(move |event| {
            if let Event::Note(note) = event {
                *shared.lock().expect("not poisoned") += &format!("{note}\n");
            }
        });
        let folder = self.path(source);
        let source = folder
            .to_str()
            .filter(|_| folder.exists())
            .unwrap_or(source);
        let (code, stdout, error) = match home.register(source, name, &options) {
            Ok(model) => {
                let result = json!({ "model_id": hex::encode(model.id()) });
                (0, result.to_string(), String::new())
            }
            Err(error) => (2, String::new(), error.to_string()),
        };
        let stderr = format!("{}{error}", notes.lock().expect("not poisoned"));
        RunOutput {
            code: Some(code),
            stdout,
            stderr,
        }
    }

    /// Saves the integer toy model generated from `seed` in `folder`, without registering it.
    pub fn save_integer_toy(&self, folder: &str, seed: u64) -> IntegerModel {
        let model = toy::model(seed);
        model.save(&self.path(folder), None).expect("saved");
        model
    }

    /// Writes short calibration and test texts into a checkpoint's folder. They make its
    /// registration several times faster than the built-in texts do.
    pub fn write_short_texts(&self, folder: &str) {
        self.write(
            &format!("{folder}/calibration.txt"),
            b"Once upon a time there was a small model, which told a story.",
        );
        self.write(
            &format!("{folder}/eval.txt"),
            b"The story was short, and it was about a small model.",
        );
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    pub fn command(&self, args: &[&str]) -> Command {
        // `OBELYSK_TEST_PROGRAM` selects another binary, because snapshots and golden files are
        // written by a released version.
        let program = std::env::var_os("OBELYSK_TEST_PROGRAM")
            .unwrap_or_else(|| env!("CARGO_BIN_EXE_obelysk").into());
        let mut command = Command::new(program);
        command
            .current_dir(self.0.path())
            .arg("--home")
            .arg(self.path("home"))
            .args(with_group(args))
            .args(allow_all(args))
            .stdin(Stdio::null());
        let has_any = |words: [&str; 2]| words.iter().any(|word| args.contains(word));
        if has_any(["serve", "join"]) && !has_any(["--device", "--gpu-only"]) {
            // These commands would otherwise take the real GPUs of the machine that runs the tests.
            command.env("CUDA_VISIBLE_DEVICES", "");
        }
        command
    }

    pub fn run(&self, args: &[&str]) -> RunOutput {
        self.command(args).output().expect("runs").into()
    }

    /// Proves with the model `toy`, writes the proof to `out` and returns its bytes.
    #[track_caller]
    pub fn prove(&self, args: &[&str], out: &str) -> Vec<u8> {
        let full_args = [&["prove", "--model", "toy", "--out", out], args].concat();
        self.run(&full_args).expect(0);
        self.read(out)
    }

    pub fn read(&self, name: &str) -> Vec<u8> {
        std::fs::read(self.path(name)).expect("file")
    }

    pub fn write(&self, name: &str, bytes: &[u8]) {
        std::fs::write(self.path(name), bytes).expect("written");
    }
}

/// Returns the default options of a registration, but with these trees.
pub fn with_trees(trees: Trees) -> RegisterOptions {
    RegisterOptions::default().trees(trees)
}

/// The files of a test home, held in memory, from which further homes are made without repeating
/// a registration.
pub struct Snapshot(BTreeMap<PathBuf, Vec<u8>>);

impl Snapshot {
    pub fn of(home: &TestHome) -> Self {
        let mut files = BTreeMap::new();
        let mut folders = vec![PathBuf::new()];
        while let Some(folder) = folders.pop() {
            for entry in std::fs::read_dir(home.0.path().join(&folder)).expect("folder") {
                let entry = entry.expect("entry");
                let path = folder.join(entry.file_name());
                if entry.path().is_dir() {
                    folders.push(path);
                } else {
                    files.insert(path, std::fs::read(entry.path()).expect("file"));
                }
            }
        }
        Self(files)
    }

    /// Creates a home with these files.
    pub fn restore(&self) -> TestHome {
        let home = TestHome::empty();
        for (path, bytes) in &self.0 {
            let path = home.0.path().join(path);
            std::fs::create_dir_all(path.parent().expect("a folder")).expect("created");
            std::fs::write(path, bytes).expect("written");
        }
        home
    }
}

/// Returns the name and bytes of each file in a folder, sorted by name.
pub fn folder_contents(folder: &Path) -> Vec<(String, Vec<u8>)> {
    let entries = std::fs::read_dir(folder)
        .expect("folder")
        .map(|entry| entry.expect("entry"));
    let mut files: Vec<_> = entries
        .map(|entry| {
            (
                entry.file_name().into_string().expect("UTF-8"),
                std::fs::read(entry.path()).expect("file"),
            )
        })
        .collect();
    files.sort();
    files
}

#[track_caller]
pub fn assert_has_keys(value: &Value, keys: &[&str]) {
    for key in keys {
        assert!(value.get(key).is_some(), "`{key}` is missing in {value}");
    }
}
