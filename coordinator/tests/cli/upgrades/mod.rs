//! Pins the results of earlier releases that stored files rely on: model ids, verdicts, and the
//! answers to requests and batches. Never edit an expected result.

mod batches;
mod external;
mod folders;
mod int8_cluster;
mod recipes;
mod requests;
mod submission;

use crate::registering::{format_2, write_checkpoint};
use crate::toy::{RunOutput, TestHome, with_trees};
use obelysk_sdk::{Basis, Precision, RegisterOptions, TestText, Trees, Weights};
use obelysk_test_models::tiny::{Family, Options};
use serde_json::Value;
use std::process::Command;

/// The releases with other recipes than the current one.
const OLD: &str = "4107a5c";
const NEW: &str = "7ca264fa";

/// Returns the options that give a release's ids.
fn recipe(release: &str) -> RegisterOptions {
    match release {
        OLD => format_2()
            .basis(Basis::Original)
            .precision(Precision::Standard)
            .test_text(TestText::Full),
        _ => with_trees(Trees::Joint),
    }
}

/// The results of the releases. `tests/golden/README.md` says where they come from.
fn released() -> Value {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/golden/upgrades.json");
    serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap()
}

/// Builds a command that prints JSON and has no spaces in its arguments.
fn command(home: &TestHome, line: &str) -> Command {
    let mut command = home.command(&line.split_whitespace().collect::<Vec<_>>());
    command.arg("--json");
    command
}

fn run(home: &TestHome, line: &str) -> RunOutput {
    command(home, line).output().expect("runs").into()
}

/// Returns whether one of the `warnings` of a command's result contains `text`.
fn warns(output: &RunOutput, text: &str) -> bool {
    let result = output.json();
    let warnings = result["warnings"].as_array().expect("warnings");
    warnings
        .iter()
        .any(|warning| warning.as_str().unwrap().contains(text))
}

/// Creates a home folder with a decoder `tiny`, with joint trees and these weights.
fn decoder_home(weights: Weights) -> TestHome {
    let home = TestHome::empty();
    let shape = Options {
        layers: 1,
        positions: 128,
        ..Options::for_family(Family::Llama)
    };
    write_checkpoint(&home, Family::Llama, &shape);
    home.register_with_sdk("float", "tiny", recipe(NEW).weights(weights))
        .expect(0);
    home
}
