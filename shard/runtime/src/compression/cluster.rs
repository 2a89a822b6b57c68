//! Runs the steps of a tree, and the wrap, as tasks on a cluster's nodes.
//!
//! Each result is verified before a later step uses it, so one node suffices for a task, and a false result
//! names its sender. The coordinator stores the results, so they outlive a leader and this process.

use super::keys;
use super::tasks::CompressionTask;
use crate::cluster::blocking::Runtime;
use crate::error::Error;
use crate::host::Host;
use crate::models::home::HomeFolder;
use crate::register::needs::TaskNeeds;
use crate::register::on_cluster::driver::{Check, Driver, Input, Job};
use crate::register::on_cluster::schedule::Scheduler;
use crate::register::on_cluster::session::Session;
use crate::register::on_cluster::{DEFAULT_TIMEOUT, admin_dialer};
use obelysk_gates::compressed::{
    CompressedProof, DERIVATION, Tree, TreeStep, WRAP_KEY, WrappedProof,
};
use obelysk_gates::{GateError, Key};
use obelysk_net::service::Dialer;
use obelysk_net::service::tasks::{COMPRESSION_RUN, Request};
use obelysk_protocol::transcript::Blake2s;
use obelysk_protocol::verifier::registered::Registered;
use std::path::Path;

/// The size of the largest gate proof, with a margin.
const MAX_OUTPUT_BYTES: u64 = 4 << 20;
/// A step's peak memory for each cell of its circuit, as measured for the standard shape.
const BYTES_PER_CELL: u64 = 24;
/// The memory for each cell of a group while it is recorded whole, as the prover of a section must do first.
const TAPE_BYTES_PER_CELL: u64 = 3;
/// The disk space for a task's inputs, of which the registration is the largest.
const DISK_BYTES: u64 = 512 << 20;

/// A cluster's nodes, as its administrator reaches them.
pub(super) struct Nodes<'a> {
    host: &'a dyn Host,
    dialer: Dialer,
}

fn job(label: String, task: CompressionTask, inputs: Vec<Input>) -> Result<Job, Error> {
    Ok(Job {
        label,
        spec: serde_json::to_string(&task)?,
        inputs,
        output_count: 1,
        max_output_bytes: MAX_OUTPUT_BYTES,
        segment: None,
    })
}

/// Returns the peak memory of the steps with these keys.
fn memory_bytes(steps: &[TreeStep], keys: &[Key]) -> u64 {
    let mut peak = 0;
    let mut tapes = vec![0; steps.len()];
    for (step, key) in steps.iter().zip(keys) {
        let cells = key.shape().cells();
        let tape = &mut tapes[step.groups.start];
        if step.children.is_empty() {
            *tape += cells * TAPE_BYTES_PER_CELL;
        }
        peak = peak.max(*tape).max(cells * BYTES_PER_CELL);
    }
    peak
}

impl<'a> Nodes<'a> {
    pub fn new(
        host: &'a dyn Host,
        home: &HomeFolder,
        address: &str,
        admin: Option<&Path>,
    ) -> Result<Self, Error> {
        let dialer = admin_dialer(home, address, admin)?;
        Ok(Self { host, dialer })
    }

    /// Proves the steps that have these keys.
    pub fn compress(
        self,
        model: &Registered,
        tree: &Tree<'_>,
        groups: Vec<Vec<u8>>,
        keys: &[Key],
    ) -> Result<CompressedProof, Error> {
        let steps = &tree.steps()[..keys.len()];
        let jobs = |driver: &mut Driver<'_>| {
            let mut header = Vec::new();
            tree.header().write(&mut header);
            let divisions = Some(tree.divisions()).filter(|bytes| !bytes.is_empty());
            let is_divided = divisions.is_some();
            let shared = divisions
                .into_iter()
                .chain([model.write(), header, keys::encode(keys)]);
            let shared: Vec<_> = shared.map(|bytes| driver.add_input(bytes)).collect();
            let groups: Vec<_> = groups.into_iter().map(|it| driver.add_input(it)).collect();
            let mut jobs = Vec::new();
            for (index, step) in steps.iter().enumerate() {
                let mut inputs = shared.clone();
                inputs.extend(
                    step.children
                        .iter()
                        .map(|&job| Input::Output { job, index: 0 }),
                );
                if step.children.is_empty() {
                    inputs.push(groups[step.groups.start]);
                }
                let derivation = DERIVATION;
                let task = match is_divided {
                    true => CompressionTask::DividedStep {
                        derivation,
                        step: index,
                    },
                    false => CompressionTask::CompressionStep {
                        derivation,
                        step: index,
                    },
                };
                jobs.push(job(step.to_string(), task, inputs)?);
            }
            Ok(jobs)
        };
        let is_valid = |index: usize, proof: &[u8]| {
            obelysk_gates::verify::<Blake2s>(&keys[index], &tree.output(&steps[index]), proof)
                .is_ok()
        };
        let gates = self.run("compressing", memory_bytes(steps, keys), jobs, &is_valid)?;
        let last_key = keys.last().ok_or(GateError::TooLarge)?;
        Ok(CompressedProof::new(tree.statement(), last_key, gates))
    }

    /// Proves the wrap.
    pub fn wrap(self, compressed: &CompressedProof) -> Result<Vec<u8>, Error> {
        let jobs = |driver: &mut Driver<'_>| {
            let inputs = vec![driver.add_input(compressed.write())];
            Ok(vec![job(
                "wrapping the proof".to_owned(),
                CompressionTask::Wrap,
                inputs,
            )?])
        };
        let is_valid =
            |_, proof: &[u8]| WrappedProof::new(compressed.clone(), proof.to_vec()).is_ok();
        self.run(
            "wrapping the proof for the contract",
            WRAP_KEY.shape().cells() * BYTES_PER_CELL,
            jobs,
            &is_valid,
        )
    }

    /// Runs jobs that each need at most this memory, and returns the output of the last.
    fn run(
        self,
        label: &'static str,
        memory_bytes: u64,
        jobs: impl FnOnce(&mut Driver<'_>) -> Result<Vec<Job>, Error>,
        is_valid: &Check<'_>,
    ) -> Result<Vec<u8>, Error> {
        let runtime = Runtime::new()?;
        let open = Request::Open {
            name: COMPRESSION_RUN.to_owned(),
            source: String::new(),
            knows_machines: true,
        };
        let session = Session::open(self.host, &runtime, self.dialer, open, DEFAULT_TIMEOUT)?;
        let needs = TaskNeeds {
            memory_bytes,
            disk_bytes: DISK_BYTES,
        };
        let mut driver = Driver::new(
            self.host,
            session,
            Scheduler::new(1, needs),
            None,
            DEFAULT_TIMEOUT,
        );
        let jobs = jobs(&mut driver)?;
        let outputs = driver.run_checked(label, &jobs, Some(is_valid))?;
        let last = outputs.into_iter().flatten().next_back();
        driver.download(last.ok_or(GateError::TooLarge)?)
    }
}
