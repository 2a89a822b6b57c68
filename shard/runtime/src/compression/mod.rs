//! Compresses proofs and wraps them for the contract, in this process or on a cluster's nodes, with the
//! same bytes on both (`docs/specification/compressed.md`).

mod cluster;
mod device;
mod keys;
pub mod plan;
pub mod tasks;
mod wraps;

pub use device::{GateTask, GpuOutcome};
pub use keys::derive_key_list;
pub use keys::{cached_key, key, key_list};
pub use wraps::is_wrapped;
pub use wraps::wrap;

use crate::NodeBackend;
use crate::cluster::task_job::cluster_failure;
use crate::error::Error;
use crate::host::Host;
use crate::models::home::HomeFolder;
use crate::register::encoder::Encoder;
use crate::register::open_gpu;
use obelysk_gates::compressed::{CompressedProof, Tree, TreeStep, is_compressed};
use obelysk_gates::{GateError, Key};
use obelysk_net::identity::Id;
use obelysk_net::service::task_jobs::Accepted;
use obelysk_protocol::transcript::Blake2s;
use obelysk_protocol::verifier::continued::is_continued;
use obelysk_protocol::verifier::registered::Registered;
use std::path::PathBuf;

/// Says where a proof is compressed. The default is on this machine's CPU.
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct CompressOptions {
    coordinator: Option<String>,
    credential: Credential,
    on_behalf_of: Option<Id<32>>,
    gpu: Option<usize>,
}

/// The file of the credential that owns a cluster's job, unless it is in the home folder.
#[derive(Clone, Debug)]
enum Credential {
    Admin(Option<PathBuf>),
    Client(Option<PathBuf>),
}

impl Default for Credential {
    fn default() -> Self {
        Self::Admin(None)
    }
}

impl CompressOptions {
    /// Uses the nodes of the cluster whose coordinator printed this address on startup. They need neither
    /// the model nor trust, because each of their results is verified.
    pub fn coordinator(mut self, address: Option<String>) -> Self {
        self.coordinator = address;
        self
    }

    /// Sets that cluster's admin credential file. The default is `coordinator/admin.toml` in the home folder,
    /// or without one `client.toml`.
    pub fn admin(mut self, file: Option<PathBuf>) -> Self {
        self.credential = Credential::Admin(file);
        self
    }

    /// Makes the job a team's, whose model must be published on the cluster. The default file is that of a proof:
    /// `client.toml` in the home folder, or else the administrator's.
    pub fn client(mut self, file: Option<PathBuf>) -> Self {
        self.credential = Credential::Client(file);
        self
    }

    /// Bills the job to the owner of another. Only an administrator may.
    pub const fn on_behalf_of(mut self, job: Option<Id<32>>) -> Self {
        self.on_behalf_of = job;
        self
    }

    /// Proves on this machine's GPU with this index, and on the CPU if that fails. A cluster's nodes use their
    /// own devices instead.
    pub const fn gpu(mut self, index: Option<usize>) -> Self {
        self.gpu = index;
        self
    }

    fn open_devices<'a>(
        &self,
        host: &'a dyn Host,
        home: Option<&HomeFolder>,
    ) -> Result<Encoder<'a>, Error> {
        match self.gpu.filter(|_| self.coordinator.is_none()) {
            None => Ok(Encoder::default()),
            gpu => open_gpu(host, home.ok_or(Error::NoHome)?, gpu, false),
        }
    }
}

/// Refuses a continued proof, whose key would depend on all its cuts.
///
/// # Errors
/// [`Error::NotCompressible`].
pub fn refuse_continued(proof: &[u8]) -> Result<(), Error> {
    if !is_continued(proof) {
        return Ok(());
    }
    Err(Error::NotCompressible(
        "a continued proof can be neither compressed nor verified by a contract: prove the whole \
         text without --continue and --continuable"
            .to_owned(),
    ))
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
    require_original(proof)?;
    let devices = options.open_devices(host, home)?;
    let (tree, groups) = while_planning(host, || Tree::of_proof(model, proof))?;
    if let Some(cluster) = cluster::Cluster::of(host, home, options)? {
        let keys = trusted_keys(host, home, &tree)?;
        let bytes = cluster.run(
            "compressing",
            plan::compress_spec(model, &tree, &groups, &keys),
        )?;
        let key = keys
            .last()
            .map(|last| tree.statement().key(last.fixed_root()));
        let is_expected = |it: &CompressedProof| {
            *it.statement() == tree.statement() && Some(it.named_key()) == key && it.check().is_ok()
        };
        return (CompressedProof::read(&bytes).ok().filter(is_expected)).ok_or_else(false_result);
    }
    let gpu_keys = devices
        .has_gpu()
        .then(|| trusted_keys(host, home, &tree))
        .transpose()?
        .unwrap_or_default();
    let (compressed, keys) =
        with_progress(host, "proving", &tree, |progress| {
            obelysk_gates_prover::tree::compress(&tree, &groups, progress, |step, record| {
                match gpu_keys.get(step) {
                    Some(key) => GateTask::new(key, record).prove(&devices),
                    None => obelysk_gates_prover::prove::<Blake2s, _>(
                        &NodeBackend::default(),
                        record()?,
                    ),
                }
            })
        })?;
    compressed.check().map_err(faulty)?;
    keys::store(home, &tree.name(), &keys);
    Ok(compressed)
}

/// Like [`compress`] on a cluster, but returns as soon as the job is durable.
///
/// # Errors
/// As [`compress`], or the options name no cluster.
pub fn detach(
    host: &dyn Host,
    home: &HomeFolder,
    model: &Registered,
    proof: &[u8],
    options: &CompressOptions,
) -> Result<Accepted, Error> {
    require_original(proof)?;
    let cluster = cluster::Cluster::of(host, Some(home), options)?;
    let cluster = cluster.ok_or_else(|| cluster_failure("only a cluster's job can be detached"))?;
    let (tree, groups) = while_planning(host, || Tree::of_proof(model, proof))?;
    let keys = trusted_keys(host, Some(home), &tree)?;
    cluster.detach(plan::compress_spec(model, &tree, &groups, &keys))
}

/// Refuses the kinds of proof that have no tree.
fn require_original(proof: &[u8]) -> Result<(), Error> {
    if is_compressed(proof) {
        return Err(Error::NotCompressible(
            "the proof is compressed already".to_owned(),
        ));
    }
    refuse_continued(proof)
}

/// Returns the keys against which the results of nodes and GPUs are checked. They come from this CPU.
fn trusted_keys(
    host: &dyn Host,
    home: Option<&HomeFolder>,
    tree: &Tree<'_>,
) -> Result<Vec<Key>, GateError> {
    match keys::load(home, &tree.name()).filter(|keys| tree.is_complete(keys)) {
        Some(keys) => Ok(keys),
        None => keys::derive(host, home, tree, Vec::new(), Vec::new()),
    }
}

fn false_result() -> Error {
    cluster_failure("the coordinator returned a result that does not verify; tell its operator")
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
