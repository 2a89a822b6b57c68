//! Generates a complete proof in one process, by running the steps of [`crate::group`] for every
//! group. The proof is byte-identical to a cluster's and does not depend on the number of devices.

pub use crate::group::{Phases, ProverDevice};
pub use crate::ungrouped::modes::prove_with_mode;

use crate::group::{
    CommittedGroup, GroupProver, HiddenState, MaskedSteps, Masking, ProofSeed, RelayChannels,
    interleave, relay_channels, run_in_parallel,
};
use crate::job::{Backend, JobError, JobInput, LinkRun, LoadedModel};
use obelysk_model::machine::CacheMemory;
use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::transcript::{Digest, HashSuite, Seed};
use obelysk_protocol::verifier::aggregate::{LazyStatement, StatementView};
use obelysk_protocol::verifier::continued::LinkHeader;
use obelysk_protocol::verifier::groups::{Group, GroupProof};
use obelysk_protocol::verifier::mode::Mode;
use obelysk_protocol::verifier::parsed::assemble;
use obelysk_protocol::verifier::proof::{Header, Proof};
use obelysk_protocol::verifier::registered::Registered;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

/// A progress callback. It receives the phase name, the number of completed segments and the total
/// number of segments.
pub type Progress<'a> = dyn Fn(&'static str, usize, usize) + Sync + 'a;

/// Proves inference on a public input, one span at a time. The input's `output` field is ignored,
/// unless it has an int16 decoder's token lists.
///
/// # Errors
/// [`JobError`] if the input is invalid for the model, the model does not generate the claimed
/// tokens, or its weights cannot be loaded.
pub fn prove<S: HashSuite, B: Backend>(
    backend: &B,
    model: &LoadedModel<S, B>,
    input: &PublicInput,
) -> Result<(Proof, Phases), JobError> {
    let mode = model.registered.default_mode();
    prove_across_devices(
        &[ProverDevice { backend, model }],
        input,
        mode,
        &|_, _, _| (),
    )
}

/// Like [`prove`], on several devices in parallel and with progress reports. `mode` should be the
/// registration's [default](Registered::default_mode).
///
/// The devices take the groups in turn, or share them if there are more devices than groups. A device
/// starts as soon as its input hidden state is available. The first runs on the calling thread.
///
/// # Errors
/// Returns a [`JobError`], which is [`JobError::Place`] if `devices` is empty.
pub fn prove_across_devices<S: HashSuite, B: Backend>(
    devices: &[ProverDevice<'_, S, B>],
    input: &PublicInput,
    mode: Mode,
    progress: &Progress<'_>,
) -> Result<(Proof, Phases), JobError> {
    let provers = Provers::on_devices(devices, None)?;
    prove_groups(&provers, input, mode as u8, progress).map(ProvedGroups::assemble)
}

/// Like [`prove_across_devices`], for the own rows of a link of a continued proof. Returns its bytes.
pub(crate) fn prove_link<S: HashSuite, B: Backend>(
    devices: &[ProverDevice<'_, S, B>],
    input: &PublicInput,
    link: &LinkRun,
    progress: &Progress<'_>,
) -> Result<(Vec<u8>, Phases), JobError> {
    let provers = Provers::on_devices(devices, Some(link))?;
    let mode = provers.registered.default_mode() as u8;
    let proved = prove_groups(&provers, input, mode, progress)?;
    let header = LinkHeader::new(proved.header, &link.statement(), &proved.groups);
    Ok((header.write_link(&proved.groups), proved.phases))
}

/// Like [`prove`], for hidden weights. The masking must have the keys of all segments.
///
/// # Errors
/// As [`prove`].
pub fn prove_with_masking<S: HashSuite, B: Backend>(
    masking: &Masking<'_, B>,
    input: &PublicInput,
    mode: u8,
    progress: &Progress<'_>,
) -> Result<(Proof, Phases), JobError> {
    // A segment's errors are redacted, so faults of the public statement are reported first.
    masking.check_model()?;
    LazyStatement::new::<S>(masking.registered, input.clone(), mode)?;
    let provers = Provers::<S, B> {
        backend: masking.backend,
        registered: masking.registered,
        devices: &[],
        masking: Some(masking),
        text_root: masking.text_root(),
        link: None,
    };
    prove_groups(&provers, input, mode, progress).map(ProvedGroups::assemble)
}

/// The provers of the groups: either devices with public weights, or a masking.
struct Provers<'a, S: HashSuite, B: Backend> {
    /// The backend that grinds for the seed.
    backend: &'a B,
    registered: &'a Registered,
    devices: &'a [ProverDevice<'a, S, B>],
    masking: Option<&'a dyn MaskedSteps<S, B>>,
    /// The commitment to any hidden tokens, which follows the groups' roots.
    text_root: Option<Digest>,
    link: Option<&'a LinkRun>,
}

impl<'a, S: HashSuite, B: Backend> Provers<'a, S, B> {
    fn on_devices(
        devices: &'a [ProverDevice<'a, S, B>],
        link: Option<&'a LinkRun>,
    ) -> Result<Self, JobError> {
        let first_device = devices.first().ok_or(JobError::Place)?;
        Ok(Self {
            backend: first_device.backend,
            registered: &first_device.model.registered,
            devices,
            masking: None,
            text_root: None,
            link,
        })
    }
}

/// A proof before it is assembled.
struct ProvedGroups {
    header: Header,
    groups: Vec<GroupProof>,
    phases: Phases,
}

impl ProvedGroups {
    fn assemble(self) -> (Proof, Phases) {
        (assemble(self.header, self.groups), self.phases)
    }
}

/// Commits the groups, draws the seed and proves the groups.
fn prove_groups<S: HashSuite, B: Backend>(
    provers: &Provers<'_, S, B>,
    input: &PublicInput,
    mode: u8,
    progress: &Progress<'_>,
) -> Result<ProvedGroups, JobError> {
    let link = provers.link;
    let registered = provers.registered;
    let segments = registered.segments(input).count();
    let layout = registered.layout_of(JobInput { input, link }.text());
    let groups = layout.groups();
    let mut workers = Worker::divide(provers, registered, groups);

    let states = relay_channels(workers.len(), groups.len());
    let committing = counting("commit", segments, progress);
    let roots = run_in_parallel(&mut workers, states, |worker, states| {
        worker.commit(input, states, &committing)
    })?;

    let started = Instant::now();
    let mut committed = workers.iter().flat_map(|worker| &worker.committed);
    let output = committed
        .find_map(CommittedGroup::output)
        .unwrap_or(&input.output);
    let input = PublicInput {
        output: output.to_vec(),
        ..input.clone()
    };
    let statement = match link {
        None => LazyStatement::new::<S>(registered, input, mode)?,
        Some(link) => LazyStatement::for_link(registered, input, link.statement())?,
    };
    let mut roots = interleave(roots).concat();
    roots.extend(provers.text_root);
    let seed = ProofSeed::<S>::draw(provers.backend, registered, &statement, &roots);
    let mut phases = Phases::default();
    phases.add("statement", started.elapsed());

    let no_args = vec![(); workers.len()];
    let proving = counting("prove", segments, progress);
    let proofs = run_in_parallel(&mut workers, no_args, |worker, ()| {
        worker.prove(&statement, &seed, &proving)
    })?;
    phases.merge_slowest(workers.iter().map(|worker| &worker.phases));
    let proofs = interleave(proofs);
    // Masked groups have verified their own pieces, which leaves the boundaries between them.
    let mut neighbours = proofs.iter().zip(proofs.iter().cycle().skip(1));
    if provers.masking.is_some()
        && neighbours.any(|(group, next)| group.boundaries.last() != next.boundaries.first())
    {
        return Err(JobError::Redacted(
            "two groups disagree about their boundary",
        ));
    }
    Ok(ProvedGroups {
        header: seed.header(registered, &statement),
        groups: proofs,
        phases,
    })
}

/// Returns a callback that adds up finished segments, and reports each of them.
fn counting(
    phase: &'static str,
    segments: usize,
    progress: &Progress<'_>,
) -> impl Fn(usize) + Sync {
    let done = AtomicUsize::new(0);
    move |finished| {
        for _ in 0..finished {
            progress(phase, done.fetch_add(1, Ordering::Relaxed) + 1, segments);
        }
    }
}

/// Some devices, and the groups that they prove together.
struct Worker<'a, S: HashSuite, B: Backend> {
    /// The backend of the first device, or of the masking.
    backend: &'a B,
    devices: &'a [ProverDevice<'a, S, B>],
    masking: Option<&'a dyn MaskedSteps<S, B>>,
    link: Option<&'a LinkRun>,
    registration: &'a Registered,
    groups: Vec<&'a Group>,
    /// The groups that are committed and not yet proved.
    committed: VecDeque<CommittedGroup<B>>,
    phases: Phases,
}

impl<'a, S: HashSuite, B: Backend> Worker<'a, S, B> {
    fn divide(
        provers: &Provers<'a, S, B>,
        registration: &'a Registered,
        groups: &'a [Group],
    ) -> Vec<Self> {
        let devices = provers.devices;
        let count = devices.len().clamp(1, groups.len());
        let first_device = |worker: usize| worker * devices.len() / count;
        let worker = |index: usize| Self {
            backend: (devices.get(first_device(index)))
                .map_or(provers.backend, |first| first.backend),
            devices: &devices[first_device(index)..first_device(index + 1)],
            masking: provers.masking,
            link: provers.link,
            registration,
            groups: groups.iter().skip(index).step_by(count).collect(),
            committed: VecDeque::new(),
            phases: Phases::default(),
        };
        (0..count).map(worker).collect()
    }

    fn prover<'b>(
        &'b self,
        group: &'b Group,
        progress: &'b (dyn Fn(usize) + Sync),
    ) -> GroupProver<'b, S, B> {
        let waiting = self
            .committed
            .iter()
            .map(CommittedGroup::witness_bytes)
            .sum();
        GroupProver::from_parts(self.devices, self.masking, self.registration, group)
            .with_link(self.link)
            .with_reserved_bytes(waiting)
            .with_next_group(
                self.groups
                    .iter()
                    .copied()
                    .find(|next| next.index() > group.index()),
            )
            .with_progress(progress)
    }

    fn fit_waiting(&mut self, will_commit: bool) {
        let memory = CacheMemory::of_process();
        CommittedGroup::fit_waiting(&mut self.committed, self.backend, &memory, will_commit);
    }

    fn release_products(&self, input: &PublicInput, group: &Group) {
        let device = self.devices.first();
        if let Some(products) = device.and_then(|device| device.model.model.products()) {
            products.release_proved(input, group.registered());
        }
    }

    /// Commits the groups and returns their roots. It stops early if another worker has failed.
    fn commit(
        &mut self,
        input: &PublicInput,
        states: Vec<RelayChannels<HiddenState<B>>>,
        progress: &(dyn Fn(usize) + Sync),
    ) -> Result<Vec<Vec<Digest>>, JobError> {
        let mut roots = Vec::new();
        for (group, (previous, next)) in self.groups.clone().into_iter().zip(states) {
            self.fit_waiting(true);
            let state = match self
                .prover(group, progress)
                .wait_for_input(input, &previous)
            {
                Ok(state) => state,
                Err(_) if group.index() == 0 => HiddenState::new(Vec::new()),
                Err(_) => break,
            };
            // The last group has no receiver.
            let send = |output| drop(next.send(output));
            let committed = self.prover(group, progress).commit(input, state, &send)?;
            roots.push(committed.roots().to_vec());
            // Only an evicted witness needs its products again. The next group can take their
            // memory, instead of new pages that the kernel must clear.
            if committed.has_ample_memory(&CacheMemory::of_process(), self.groups.len()) {
                self.release_products(input, group);
            }
            self.committed.push_back(committed);
        }
        Ok(roots)
    }

    fn prove(
        &mut self,
        statement: &LazyStatement,
        seed: &ProofSeed<S>,
        progress: &(dyn Fn(usize) + Sync),
    ) -> Result<Vec<GroupProof>, JobError> {
        let mut proofs = Vec::new();
        self.fit_waiting(false);
        while let Some(committed) = self.committed.pop_front() {
            let group = self.groups[proofs.len()];
            let (proof, phases) = self
                .prover(group, progress)
                .prove(statement, seed, committed)?;
            self.release_products(&statement.input, group);
            self.phases.extend(&phases);
            proofs.push(proof);
            self.fit_waiting(false);
        }
        Ok(proofs)
    }
}

/// Absorbs all roots, grinds the proof of work, and returns the proof seed and its nonce.
pub fn draw_seed<S: HashSuite, B: Backend>(
    backend: &B,
    model: &Registered,
    statement: &impl StatementView,
    roots: &[Digest],
) -> (Seed, u64) {
    let drawn = ProofSeed::<S>::draw(backend, model, statement, roots);
    (drawn.seed, drawn.nonce)
}
