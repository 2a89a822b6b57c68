//! Compresses proofs and wraps them for the contract, in this process or on a cluster's nodes, with the
//! same bytes on both (`docs/specification/compressed.md`).

mod cluster;
mod keys;
pub mod tasks;
mod wraps;

pub use keys::key;
pub use wraps::wrap;

use crate::NodeBackend;
use crate::error::Error;
use crate::host::Host;
use crate::models::home::HomeFolder;
use obelysk_gates::GateError;
use obelysk_gates::compressed::{CompressedProof, Tree, TreeStep, is_compressed};
use obelysk_protocol::verifier::Registration;
use obelysk_protocol::verifier::registered::Registered;
use std::path::PathBuf;

/// Says where a proof is compressed. The default is on this machine's CPU.
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct CompressOptions {
    coordinator: Option<String>,
    admin: Option<PathBuf>,
}

impl CompressOptions {
    /// Uses the nodes of the cluster whose coordinator printed this address on startup. They need neither
    /// the model nor trust, because each of their results is verified.
    pub fn coordinator(mut self, address: Option<String>) -> Self {
        self.coordinator = address;
        self
    }

    /// Sets that cluster's admin credential file. The default is `coordinator/admin.toml` in the home folder.
    pub fn admin(mut self, file: Option<PathBuf>) -> Self {
        self.admin = file;
        self
    }
}

/// Verifies a proof and compresses it. The result has passed under its key, which `home` then caches.
///
/// # Errors
/// [`Error::Rejected`] or [`Error::NotCompressible`], or the cluster fails.
pub fn compress(
    host: &dyn Host,
    home: Option<&HomeFolder>,
    model: &Registered,
    proof: &[u8],
    options: &CompressOptions,
) -> Result<CompressedProof, Error> {
    if is_compressed(proof) {
        return Err(Error::NotCompressible(
            "the proof is compressed already".to_owned(),
        ));
    }
    let registration = Registration::from(model);
    let (tree, groups) = while_planning(host, || Tree::of_proof(&registration, proof))?;
    if let Some(address) = &options.coordinator {
        let home = home.ok_or(Error::NoHome)?;
        // The nodes' results are checked against these keys, so they must not come from the nodes.
        let keys =
            match keys::load(Some(home), &tree.statement()).filter(|keys| tree.is_complete(keys)) {
                Some(keys) => keys,
                None => keys::derive(host, Some(home), &tree)?,
            };
        let nodes = cluster::Nodes::new(host, home, address, options.admin.as_deref())?;
        return nodes.compress(model, &tree, groups, &keys);
    }
    let (compressed, keys) = with_progress(host, "proving", &tree, |progress| {
        obelysk_gates_prover::tree::compress(&NodeBackend::default(), &tree, &groups, progress)
    })?;
    compressed.check().map_err(faulty)?;
    keys::store(home, compressed.statement(), &keys);
    Ok(compressed)
}

/// Shows that a tree is being planned, which takes a while if its groups are divided.
fn while_planning<T>(host: &dyn Host, plan: impl FnOnce() -> T) -> T {
    let spinner = host.spinner("planning the steps");
    let tree = plan();
    spinner.finish();
    tree
}

/// Shows the progress of `work`, which reports each step of a tree before it begins.
fn with_progress<T>(
    host: &dyn Host,
    label: &'static str,
    tree: &Tree<'_>,
    work: impl FnOnce(&dyn Fn(&TreeStep)) -> T,
) -> T {
    // Only some trees need their last step.
    let usual_steps = tree.steps().len() - 1;
    let bar = host.bar(usual_steps, label);
    let outcome = work(&|step| {
        host.release_memory();
        let done = tree
            .steps()
            .iter()
            .take_while(|&other| other != step)
            .count();
        bar.set_length(usual_steps.max(done + 1) as u64);
        bar.set_position(done as u64);
        bar.set_message(&format!("{label}: {step}"));
    });
    bar.finish();
    outcome
}

/// Returns the error for a result of this process that does not verify.
fn faulty(error: GateError) -> Error {
    Error::Io(std::io::Error::other(format!(
        "the result does not verify ({error}), which means a bug or faulty hardware: try again, and report this if it repeats"
    )))
}
