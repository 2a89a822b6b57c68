//! Manages the private state of a registration with hidden weights: the secret from which the
//! random symbols that mask the weight rows are derived, and a counter of proofs. Each proof opens
//! some of these symbols, so it is counted on disk before any part of it is computed.
//!
//! A folder that was copied or restored from a backup is refused, because the number of proofs made
//! with the other copy is unknown. Rolling a whole machine or volume back to an earlier state is
//! not detected.
//!
//! The owner of the weights authorises each counted proof with a permit, whose id is its ticket.
//! The permit holds one grant per segment, which gives a node that segment's keys without the
//! model's secret. The epoch identifies one set of masked commitments, so only registrations with
//! hidden weights have one.

mod counter;
mod group;
mod seeds;
mod share;

pub use counter::ProofCounter;
pub use group::{GroupPermit, GroupShare};
pub use obelysk_net::models::SECRET_FILE;
pub use seeds::bind_seed;
pub use share::Share;

use super::job_bytes::{JobSpec, Permit};
use crate::models::model_folder::{ModelFolder, ModelFolderError};
use crate::ungrouped::modes;
use crate::{NodeBackend, NodeSuite};
use obelysk_model::source::WEIGHT_BYTES;
use obelysk_model::{StoredModel, WeightSource};
use obelysk_net::models::key_file;
use obelysk_protocol::circuit::segment_count;
use obelysk_protocol::masks::Key;
use obelysk_protocol::transcript::Digest;
use obelysk_protocol::verifier::groups::Groups;
use obelysk_protocol::verifier::proof::Proof;
use obelysk_protocol::verifier::registered::{Registered, SecurityParams};
use obelysk_protocol::verifier::text::{HiddenParts, TextOpening};
use obelysk_protocol::verifier::ungrouped::check_supported;
use obelysk_shard::hiding::{
    self, HidingProver, ProofKeys, SegmentKeys, SegmentSecret, SharedKeys,
};
use obelysk_shard::job::{Backend, JobError};
use obelysk_shard::local::{Phases, Progress};
use obelysk_shard::registration::{RegisterError, WeightEncoder};
use ring::rand::{SecureRandom as _, SystemRandom};
use std::fs::{File, OpenOptions};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

/// The proof counter's file. It holds the file's own identity (inode and creation time), followed
/// by the number of proofs.
pub(crate) const PROOFS_FILE: &str = "proofs.count";
/// A marker file, created once a proof that links this registration to a newer one has been
/// started.
pub(crate) const LINKED_FILE: &str = "linked";
const REMEDY: &str =
    "register the model again with --hidden, which masks its weights with fresh randomness";

/// An error that prevents proving with hidden weights on this machine.
#[derive(Debug, thiserror::Error)]
pub enum HiddenError {
    /// A file is missing or cannot be accessed.
    #[error("{}: {source}; proving with hidden weights needs all files of the model's folder", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// Cause.
        source: io::Error,
    },
    /// A file's contents are corrupt.
    #[error("{} is damaged: {REMEDY}", .0.display())]
    Damaged(PathBuf),
    /// The counter file is a copy of the original.
    #[error("{} was copied or restored from a backup, so the number of proofs already made is unknown: {REMEDY}", .0.display())]
    Copied(PathBuf),
    /// The counter file has another hard link, and each link could continue counting independently.
    #[error("{} has a second hard link, for example from a backup, and each would count proofs separately: remove the other link", .0.display())]
    Shared(PathBuf),
    /// The Fiat-Shamir seed differs from the one for which segments were already proved under this
    /// permit, because a Merkle root has changed.
    #[error(
        "this proof was started with another seed, and reusing its one-time pads would leak \
         hidden values: request a new proof"
    )]
    SecondSeed,
    /// The seed of a proof cannot be recorded on disk.
    #[error("{}: {source}; the node records the seeds of proofs with hidden weights there, so make it writable, or use `obelysk model push`", path.display())]
    Seeds {
        /// The folder in which seeds are recorded.
        path: PathBuf,
        /// Cause.
        source: io::Error,
    },
    /// The registration's proof limit, given here, has been reached.
    #[error(
        "all {0} proofs of this registration are used up, and more would leak its weights: run \
         `obelysk model renew` to mask them with fresh randomness"
    )]
    Used(u64),
    /// An earlier renewal used the opening reserved for a link (the proof that the old and new
    /// registrations commit to the same weights), and no proof is left to pay for another.
    #[error(
        "a renewal was interrupted, and this registration has no proofs left for another attempt: \
         {REMEDY}"
    )]
    Linked,
    /// The job's model id is not that of the folder, so its proof would be counted against the
    /// wrong registration.
    #[error("the model was registered again after this process started: restart it")]
    Another,
    /// The new registration cannot replace the previous one, for this reason.
    #[error("the model was not renewed: {0}")]
    Renewed(String),
    /// The job has no valid permit, so its proof was not counted.
    #[error(
        "the owner of the model's hidden weights has not permitted this proof: request it with \
         the folder in which they were registered"
    )]
    Forbidden,
    /// The folder was copied from one that had no segment key files.
    #[error(
        "{} has no files segment-NNNN.key, the keys of its hidden weights: run `obelysk model show` where the model was registered to write them, then copy them here",
        .0.display()
    )]
    NoKeys(PathBuf),
    /// The operating system's random number generator failed.
    #[error("the operating system's random number generator failed")]
    Random,
}

fn random_key() -> Result<Key, HiddenError> {
    let mut bytes = [0; 32];
    SystemRandom::new()
        .fill(&mut bytes)
        .map_err(|_| HiddenError::Random)?;
    Ok(Key::new(bytes))
}

/// Writes a key to a new file that only its owner can read.
fn write_key(secret: &Key, path: &Path) -> io::Result<()> {
    let mut options = OpenOptions::new();
    options.write(true).create_new(true);
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    let mut file = options.open(path)?;
    writeln!(file, "{}", hex::encode(secret.bytes()))?;
    file.sync_all()
}

fn read_key(path: &Path) -> Result<Key, HiddenError> {
    let text = obelysk_files::read_text(path).map_err(|source| HiddenError::File {
        path: path.to_owned(),
        source,
    })?;
    let mut bytes = [0; 32];
    hex::decode_to_slice(text.trim(), &mut bytes)
        .map_err(|_| HiddenError::Damaged(path.to_owned()))?;
    Ok(Key::new(bytes))
}

/// Counts a proof and returns a permit for it, with which nodes that hold the keys of only some
/// segments can prove it. The same job with the same permit gives the same bytes, so resubmitting
/// it does not count as another proof.
///
/// # Errors
/// Fails if the job is for another model, the secret or the counter is unusable, or the proof limit
/// has been reached.
pub fn permit(
    model: &ModelFolder,
    job: &JobSpec,
    text: Option<TextOpening>,
) -> Result<Permit, HiddenError> {
    if job.model != model.id {
        return Err(HiddenError::Another);
    }
    let secret = read_key(&model.path.join(SECRET_FILE))?;
    let counter =
        ProofCounter::for_model(model).ok_or_else(|| HiddenError::Damaged(model.path.clone()))?;
    Ok(make_permit(
        &secret,
        &model.registered,
        counter.increment()?,
        job,
        text,
    ))
}

/// Derives the permit for proof `number` and its grants. The caller must have counted the proof.
fn make_permit(
    secret: &Key,
    registered: &Registered,
    number: u64,
    job: &JobSpec,
    text: Option<TextOpening>,
) -> Permit {
    let shared = SharedKeys {
        key: secret.permit(number, &job_digest(job, text.as_ref())),
        text,
    };
    let permit = Permit {
        number,
        shared,
        grants: Vec::new(),
    };
    Permit {
        grants: share::grants(secret, &weight_keys(secret, registered), job, &permit),
        ..permit
    }
}

/// Removes `parts` from a job's public statement, and returns their opening under a fresh random
/// salt.
///
/// # Errors
/// [`HiddenError::Random`].
pub fn hide(job: &mut JobSpec, parts: HiddenParts) -> Result<TextOpening, HiddenError> {
    let mut input = job.input();
    let text = TextOpening::take(&mut input, parts, random_key()?);
    job.ids = input.ids;
    Ok(text)
}

/// Hashes a job and its hidden text, to derive the permit's key. The salt is included because the
/// job and the text's root appear in the proof: without it, a holder of the model's secret could
/// derive the permit, and with that the hidden text.
fn job_digest(job: &JobSpec, text: Option<&TextOpening>) -> Digest {
    let hidden = text.map_or_else(Vec::new, |text| [text.root(), *text.salt.bytes()].concat());
    blake3::Hasher::new()
        .update(&job.encode_without_permit())
        .update(&hidden)
        .finalize()
        .into()
}

/// Compares two keys in constant time.
fn keys_equal(a: &Key, b: &Key) -> bool {
    blake3::Hash::from(*a.bytes()) == blake3::Hash::from(*b.bytes())
}

/// Checks that the job's permit was issued with this secret, and returns all keys of its proof. An
/// unpermitted job could open more of the model's rows than is safe.
fn permitted_keys(
    secret: &Key,
    registered: &Registered,
    job: &JobSpec,
) -> Result<ProofKeys, HiddenError> {
    let permit = job.permit.as_ref().ok_or(HiddenError::Forbidden)?;
    let within_limit = registered
        .max_proofs()
        .is_some_and(|max_proofs| permit.number < max_proofs);
    if !within_limit
        || !keys_equal(
            &permit.shared.key,
            &secret.permit(permit.number, &job_digest(job, job.text())),
        )
    {
        return Err(HiddenError::Forbidden);
    }
    Ok(ProofKeys::from_permit(secret, permit.shared.clone()))
}

/// The secrets with which a node proves one segment of a permitted job.
pub(crate) struct SegmentPermit {
    /// The key of the segment's weights.
    pub secret: SegmentSecret,
    /// The segment's keys for this proof only.
    pub keys: SegmentKeys,
}

impl SegmentPermit {
    /// Opens a segment's share, the job with only that segment's keys.
    pub(crate) fn new(
        folder: &Path,
        registered: &Registered,
        share: &Share,
        segment: usize,
    ) -> Result<Self, HiddenError> {
        let secret = segment_secret(folder, registered, segment)?;
        Ok(Self {
            keys: share.open(registered, &secret)?,
            secret,
        })
    }
}

/// Returns [`Registered::key`], the key of a segment's weights, for every segment.
fn weight_keys(secret: &Key, registered: &Registered) -> Vec<Key> {
    let without_roots = registered.digest_without_roots();
    let epoch = registered.epoch.unwrap_or_default();
    (0..segment_count(&registered.descriptor) as u32)
        .map(|segment| secret.registered(&without_roots, &epoch, segment))
        .collect()
}

/// Returns the key of a segment's weights: derived from the model's secret if the folder has it,
/// otherwise read from the segment's key file.
fn segment_secret(
    folder: &Path,
    registered: &Registered,
    segment: usize,
) -> Result<SegmentSecret, HiddenError> {
    let secret_path = folder.join(SECRET_FILE);
    let key = match secret_path.exists() {
        true => registered.key(&read_key(&secret_path)?, segment),
        false => read_key(&folder.join(key_file(segment as u32)))?,
    };
    Ok(SegmentSecret { segment, key })
}

/// Writes the missing key files of all segments next to their hidden weights. Nodes receive these
/// keys instead of the model's secret.
pub(crate) fn write_keys(folder: &Path, registered: &Registered) -> Result<(), HiddenError> {
    let paths = || {
        (0..segment_count(&registered.descriptor) as u32)
            .map(|segment| folder.join(key_file(segment)))
    };
    let secret_path = folder.join(SECRET_FILE);
    if !registered.has_hidden_weights()
        || (!secret_path.exists() && paths().all(|path| read_key(&path).is_ok()))
    {
        return Ok(());
    }
    for (key, path) in weight_keys(&read_key(&secret_path)?, registered)
        .iter()
        .zip(paths())
    {
        if !read_key(&path).is_ok_and(|found| found == *key) {
            let _ = std::fs::remove_file(&path);
            write_key(key, &path).map_err(|source| HiddenError::File { path, source })?;
        }
    }
    Ok(())
}

/// Recomputes a segment's committed-weights file on a node, from untrusted weights. The file is
/// created only if they match the registration.
pub fn commit_segment<E: WeightEncoder>(
    encoder: &E,
    folder: &ModelFolder,
    model: &StoredModel,
    segment: usize,
) -> Result<(), E::Error> {
    let backend = &NodeBackend::default();
    let dir = &folder.path;
    let registered = &folder.registered;
    let secret = segment_secret(dir, registered, segment)
        .map_err(|e| RegisterError::Secret(e.to_string()))?;
    HidingProver {
        backend,
        registered,
        model,
        dir,
        secret: &secret,
    }
    .commit_segment_with::<NodeSuite, E>(encoder, segment)
}

/// Rebuilds the file of a layer group's tree from untrusted weights, with the secret or the keys in
/// the folder. The file is created only if they match the registration.
///
/// # Errors
/// As [`hiding::rebuild_group`].
pub fn rebuild_group<E: WeightEncoder>(
    encoder: &E,
    folder: &ModelFolder,
    model: &dyn WeightSource,
    group: usize,
) -> Result<(), E::Error> {
    let registered = &folder.registered;
    let segments = registered.groups().ranges().get(group).cloned();
    let secrets: Vec<SegmentSecret> = segments
        .unwrap_or_default()
        .map(|segment| segment_secret(&folder.path, registered, segment))
        .collect::<Result<_, _>>()
        .map_err(|e| RegisterError::Secret(e.to_string()))?;
    hiding::rebuild_group::<NodeSuite, E>(encoder, model, registered, &secrets, &folder.path, group)
}

/// Checks that a node can prove with this folder: it must hold the secret or the key of some
/// segment, and seeds must be recordable in it.
///
/// # Errors
/// Fails if the secret is unusable, the folder has no keys, or the folder for seeds cannot be
/// created.
pub fn check_folder(folder: &Path, registered: &Registered) -> Result<(), HiddenError> {
    let secret_path = folder.join(SECRET_FILE);
    let mut segments = 0..segment_count(&registered.descriptor) as u32;
    if secret_path.exists() {
        read_key(&secret_path)?;
    } else if !segments.any(|segment| folder.join(key_file(segment)).exists()) {
        return Err(HiddenError::NoKeys(folder.to_owned()));
    }
    let path = folder.join(seeds::FOLDER);
    std::fs::create_dir_all(&path).map_err(|source| HiddenError::Seeds { path, source })
}

/// Registers a model with hidden weights in a new folder, with a fresh secret and proof counter.
///
/// # Errors
/// The outer error means that the secret, counter or key files cannot be created. The inner error
/// means that committing to the weights failed.
pub fn register(
    model: &dyn WeightSource,
    manifest: Digest,
    dir: &Path,
    progress: &dyn Fn(usize),
) -> Result<Result<Registered, RegisterError>, HiddenError> {
    let security = SecurityParams::with_tails(model.descriptor().blowup_log());
    register_with(
        &NodeBackend::default(),
        model,
        None,
        security,
        manifest,
        dir,
        progress,
    )
}

/// Like [`register`], with any encoder, layer groups and security parameters.
///
/// # Errors
/// As [`register`].
pub fn register_with<E: WeightEncoder>(
    encoder: &E,
    model: &dyn WeightSource,
    groups: Option<&Groups>,
    security: SecurityParams,
    manifest: Digest,
    dir: &Path,
    progress: &dyn Fn(usize),
) -> Result<Result<Registered, E::Error>, HiddenError> {
    let secret = random_key()?;
    let path = dir.join(SECRET_FILE);
    // The folder also holds the weights, so only its owner may read it.
    #[cfg(unix)]
    let restricted =
        std::fs::set_permissions(dir, std::os::unix::fs::PermissionsExt::from_mode(0o700));
    #[cfg(not(unix))]
    let restricted = Ok(());
    restricted
        .and_then(|()| write_key(&secret, &path))
        .map_err(|source| HiddenError::File { path, source })?;
    let commit = |registered: Registered| {
        hiding::commit_weights_with::<NodeSuite, E>(
            encoder,
            &registered,
            model,
            &secret,
            dir,
            progress,
        )
    };
    let result = hiding::uncommitted_registration(model, groups, security, manifest, &secret)
        .map_err(E::Error::from)
        .and_then(commit);
    ProofCounter {
        path: dir.join(PROOFS_FILE),
        max_proofs: 0,
    }
    .write(0)?;
    result
        .iter()
        .try_for_each(|registered| write_keys(dir, registered))?;
    Ok(result)
}

/// Registers the weights of `old` again in `dir`, which must already hold them, with a fresh
/// secret, proof counter and model id. Returns the new registration and a link: a proof that both
/// registrations commit to the same weights.
///
/// # Errors
/// [`HiddenError`]; failures of the registration or the link are reported as
/// [`HiddenError::Renewed`].
pub fn renew(
    old: &ModelFolder,
    dir: &Path,
    progress: &dyn Fn(usize),
) -> Result<(Registered, Vec<u8>), HiddenError> {
    renew_with(&NodeBackend::default(), old, dir, progress)
}

/// Like [`renew`], with any encoder. The link is proved on the CPU, because it needs all weights of
/// both registrations in memory at once.
pub(crate) fn renew_with(
    encoder: &impl WeightEncoder<Error: std::fmt::Display>,
    old: &ModelFolder,
    dir: &Path,
    progress: &dyn Fn(usize),
) -> Result<(Registered, Vec<u8>), HiddenError> {
    let to_error = |reason: &dyn std::fmt::Display| HiddenError::Renewed(reason.to_string());
    // The link opens the old weights once more, which is only safe if the old counter is intact.
    let counter =
        ProofCounter::for_model(old).ok_or_else(|| to_error(&"its weights are not hidden"))?;
    counter.remaining()?;
    // This also rebuilds any missing tree of a group, which the link needs.
    let old_model = old
        .open_weights(WEIGHT_BYTES / 2, &|_| ())
        .map_err(|e| to_error(&e))?;
    let new_model = StoredModel::open(dir, WEIGHT_BYTES / 2).map_err(|e| to_error(&e))?;
    let Registered {
        security, manifest, ..
    } = old.registered;
    let groups = old.registered.is_grouped().then(|| old.registered.groups());
    let registered = register_with(
        encoder,
        &new_model,
        groups.as_ref(),
        security,
        manifest,
        dir,
        progress,
    )?
    .map_err(|e| to_error(&e))?;
    let backend = &NodeBackend::default();
    let secrets = [
        read_key(&old.path.join(SECRET_FILE))?,
        read_key(&dir.join(SECRET_FILE))?,
    ];
    let old = HidingProver {
        backend,
        registered: &old.registered,
        model: &old_model,
        dir: &old.path,
        secret: &secrets[0],
    };
    let new = HidingProver {
        backend,
        registered: &registered,
        model: &new_model,
        dir,
        secret: &secrets[1],
    };
    let link = hiding::link::<NodeSuite, _>(&old, &new).map_err(|e| to_error(&e))?;
    // One opening is reserved for a link. If a link was already made and then lost, this one counts
    // as a proof.
    let marker = old.dir.join(LINKED_FILE);
    match File::create_new(&marker)
        .and_then(|file| file.sync_all())
        .and_then(|()| File::open(old.dir)?.sync_all())
    {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            counter.increment().map_err(|e| {
                if let HiddenError::Used(_) = e {
                    HiddenError::Linked
                } else {
                    e
                }
            })?;
        }
        result => result.map_err(|source| HiddenError::File {
            path: marker,
            source,
        })?,
    }
    Ok((registered, link))
}

/// A model with hidden weights, loaded on a backend for proving.
pub(crate) struct HiddenProver<B> {
    backend: B,
    registered: Registered,
    model: StoredModel,
    dir: PathBuf,
    secret: Key,
}

impl<B: Backend> HiddenProver<B> {
    /// Creates a prover for a model that is registered with an epoch. The caller must have checked
    /// its weights.
    pub(crate) fn new(
        backend: B,
        folder: &ModelFolder,
        model: StoredModel,
    ) -> Result<Self, ModelFolderError> {
        let to_error = |e: HiddenError| ModelFolderError::Hidden(e.to_string());
        let secret = read_key(&folder.path.join(SECRET_FILE)).map_err(to_error)?;
        Ok(Self {
            backend,
            registered: folder.registered.clone(),
            model,
            dir: folder.path.clone(),
            secret,
        })
    }
}

impl<B: Backend> super::local_prover::Prover for HiddenProver<B> {
    fn prove(&self, spec: &JobSpec, progress: &Progress<'_>) -> Result<(Proof, Phases), JobError> {
        check_supported(&self.registered, spec.mode)?;
        let keys = permitted_keys(&self.secret, &self.registered, spec)
            .map_err(|e| JobError::Counted(e.to_string()))?;
        let prover = HidingProver {
            backend: &self.backend,
            registered: &self.registered,
            model: &self.model,
            dir: &self.dir,
            secret: &self.secret,
        };
        let mode = modes::of_spec(spec)?;
        prover.prove_with_keys_and_mode::<NodeSuite>(&spec.input(), mode, &keys, progress)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_round_trips_and_only_its_owner_can_read_it() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(SECRET_FILE);
        let secret = random_key().unwrap();
        write_key(&secret, &path).unwrap();
        assert!(read_key(&path).unwrap() == secret && random_key().unwrap() != secret);
        #[cfg(unix)]
        assert_eq!(
            std::os::unix::fs::PermissionsExt::mode(
                &std::fs::metadata(&path).unwrap().permissions()
            ) & 0o777,
            0o600
        );
        // Changes that a text editor may make are tolerated.
        let text = std::fs::read_to_string(&path).unwrap();
        std::fs::write(&path, text.trim().to_uppercase() + "\r\n").unwrap();
        assert!(read_key(&path).unwrap() == secret);
        for damaged in [&text[1..], &text[..60], "", "é"] {
            std::fs::write(&path, damaged).unwrap();
            assert!(
                matches!(read_key(&path), Err(HiddenError::Damaged(_))),
                "{damaged}"
            );
        }
    }
}
