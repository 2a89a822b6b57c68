//! Tracks the published models and decides which of their files a node may download. The set of
//! models is a document in the ledger, the coordinators' replicated state. Each model's manifest
//! (its list of files) and the files themselves are blobs, which that document protects from
//! garbage collection.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use obelysk_coordinator_blobs::{BlobError, Blobs};
use obelysk_coordinator_core::JobId;
use obelysk_coordinator_core::ledger::{Run, SharedLedger};
use obelysk_coordinator_identity::{Document, LedgerStorage, Storage as _, StorageError};
use obelysk_net::engine::Checker;
use obelysk_net::identity::Id;
use obelysk_net::models::{MAX_MANIFEST_BYTES, ModelFile, ModelManifest, REGISTERED_FILE};
use obelysk_net::service::catalog::{MAX_NAME_BYTES, is_valid_name};
use obelysk_wire::{BlobRef, MAX_PAGE, Message, ModelEntry};
use tokio::sync::watch;

/// Maximum number of published models. A cluster serves only a few.
const MAX_PUBLISHED: usize = 256;

/// The manifest blob of each model.
type ManifestRefs = BTreeMap<[u8; 32], BlobRef>;

/// Maximum number of names of one model.
const MAX_NAMES: usize = 8;

/// The names of each model, the oldest first.
type Names = BTreeMap<[u8; 32], Vec<String>>;

/// A model and a segment index.
type Segment = ([u8; 32], u32);

/// Number of recent work items whose inputs a node may still fetch. A node has one item at a time,
/// but the next can arrive while the previous result is still in transit.
const MAX_GRANTED_ITEMS: usize = 4;

/// The segments and blobs that one node may fetch, based on the work assigned to it since it
/// connected.
#[derive(Debug, Clone, Default)]
pub(super) struct NodeGrants(Arc<Mutex<Grants>>);

#[derive(Debug, Default)]
struct Grants {
    segments: BTreeSet<Segment>,
    /// The inputs of the most recent work items.
    inputs: VecDeque<(JobId, Vec<BlobRef>)>,
    /// Those items' shares of their job specifications, which are not in any store. A share is the
    /// part of a specification with secrets that one segment needs.
    shares: VecDeque<(BlobRef, Arc<Vec<u8>>)>,
}

impl NodeGrants {
    fn lock(&self) -> MutexGuard<'_, Grants> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Lets the node fetch the inputs of an assignment. Call it before the message is sent.
    pub(super) fn record_assignment(&self, message: &Message) {
        if let Message::Assign(assign) = message {
            let mut grants = self.lock();
            let inputs = [&assign.inputs[..], &[assign.spec, assign.extra]].concat();
            grants.inputs.push_back((JobId(assign.job), inputs));
            let excess = grants.inputs.len().saturating_sub(MAX_GRANTED_ITEMS);
            grants.inputs.drain(..excess);
        }
    }

    /// Lets the node fetch the weights of segments that are placed on it or that its work needs.
    pub(super) fn grant_segments(&self, model: [u8; 32], segments: std::ops::Range<u32>) {
        self.lock()
            .segments
            .extend(segments.map(|segment| (model, segment)));
    }

    /// Stores a work item's share of its job specification, for this node only.
    pub(super) fn store_share(&self, bytes: Vec<u8>) -> BlobRef {
        let blob = BlobRef::of(&bytes);
        let mut grants = self.lock();
        grants.shares.push_back((blob, Arc::new(bytes)));
        let excess = grants.shares.len().saturating_sub(MAX_GRANTED_ITEMS);
        grants.shares.drain(..excess);
        blob
    }

    /// Returns the bytes of a stored share.
    pub(super) fn share(&self, blob: BlobRef) -> Option<Arc<Vec<u8>>> {
        self.lock()
            .shares
            .iter()
            .find(|(stored, _)| *stored == blob)
            .map(|(_, bytes)| bytes.clone())
    }

    fn has_segment(&self, model: [u8; 32], segment: u32) -> bool {
        self.lock().segments.contains(&(model, segment))
    }

    /// Returns whether `blob` is an input of a current or recent work item of the node.
    pub(super) fn has_input(&self, blob: BlobRef) -> bool {
        self.job_of_input(blob).is_some()
    }

    /// Returns the job of the node's latest item that has this input.
    pub(super) fn job_of_input(&self, blob: BlobRef) -> Option<JobId> {
        let grants = self.lock();
        let item = grants
            .inputs
            .iter()
            .rfind(|(_, inputs)| inputs.contains(&blob));
        item.map(|(job, _)| *job)
    }
}

/// The set of published models.
#[derive(Debug)]
pub(super) struct PublishedModels {
    storage: Arc<LedgerStorage>,
    ledger: SharedLedger,
    blobs: Blobs,
    /// Cache of decoded manifests. Any other manifest can be read from the blob store at any time.
    manifest_cache: Mutex<BTreeMap<BlobRef, Arc<ModelManifest>>>,
    /// Serialises updates, because each replaces the whole document.
    update_lock: tokio::sync::Mutex<()>,
    /// Notified each time a model is published.
    changes: watch::Sender<()>,
}

/// Error from publishing or looking up a model.
#[derive(Debug, thiserror::Error)]
pub(super) enum PublishError {
    #[error(
        "{0} models are published already, which is the limit; withdraw one with `obelysk model \
         withdraw`"
    )]
    TooMany(usize),
    #[error("the model's manifest is not usable: {0}; push it again with this release")]
    Manifest(String),
    #[error("{name} of the model was not uploaded; push the model again")]
    Missing { name: String },
    #[error("model {0} is not published; push it with `obelysk model push`")]
    NotPublished(Id<32>),
    #[error("a model's name has up to {MAX_NAME_BYTES} letters, digits, `-`, `_` and `.`")]
    Name,
    #[error("this model has {MAX_NAMES} names, which is the limit; use one of them")]
    TooManyNames,
    #[error(transparent)]
    Blobs(#[from] BlobError),
    #[error(transparent)]
    Log(#[from] StorageError),
    #[error("the coordinator stops")]
    Stopped,
}

/// Encodes one line per model: its id, the digest and length of its manifest, and its names.
fn encode_document(manifest_refs: &ManifestRefs, names: &Names) -> Vec<u8> {
    let line = |(model, manifest_ref): (&[u8; 32], &BlobRef)| {
        let names = names.get(model).into_iter().flatten();
        let name: String = names.flat_map(|name| [" ", name]).collect();
        format!(
            "{} {} {}{name}\n",
            Id(*model),
            Id(manifest_ref.digest),
            manifest_ref.length
        )
    };
    manifest_refs
        .iter()
        .map(line)
        .collect::<String>()
        .into_bytes()
}

/// Decodes the manifest references in the output of [`encode_document`]. Other lines, such as the one that
/// points to the journal, are skipped.
fn decode_manifest_refs(bytes: &[u8]) -> ManifestRefs {
    let entry = |line: &str| {
        let mut fields = line.split(' ');
        let model: Id<32> = fields.next()?.parse().ok()?;
        let digest: Id<32> = fields.next()?.parse().ok()?;
        Some((
            model.0,
            BlobRef {
                digest: digest.0,
                length: fields.next()?.parse().ok()?,
            },
        ))
    };
    std::str::from_utf8(bytes)
        .unwrap_or_default()
        .lines()
        .filter_map(entry)
        .take(MAX_PUBLISHED)
        .collect()
}

/// Decodes the names in the output of [`encode_document`].
fn decode_names(bytes: &[u8]) -> Names {
    let entry = |line: &str| {
        let mut fields = line.split(' ');
        let model: Id<32> = fields.next()?.parse().ok()?;
        let names = fields.skip(2).filter(|name| is_valid_name(name));
        let names: Vec<String> = names.take(MAX_NAMES).map(str::to_owned).collect();
        (!names.is_empty()).then_some((model.0, names))
    };
    std::str::from_utf8(bytes)
        .unwrap_or_default()
        .lines()
        .filter_map(entry)
        .take(MAX_PUBLISHED)
        .collect()
}

/// Prefix of the line that points to a stored journal of tasks, until a leader has read that.
const JOURNAL_LINE_PREFIX: &str = "tasks ";

fn task_journal(ledger: &SharedLedger) -> Option<BlobRef> {
    let document = ledger.lock().document(Document::Models)?;
    let line = std::str::from_utf8(&document)
        .ok()?
        .lines()
        .find_map(|line| line.strip_prefix(JOURNAL_LINE_PREFIX))?;
    let (digest, length) = line.split_once(' ')?;
    Some(BlobRef {
        digest: digest.parse::<Id<32>>().ok()?.0,
        length: length.parse().ok()?,
    })
}

fn read_manifest_refs(ledger: &SharedLedger) -> ManifestRefs {
    ledger
        .lock()
        .document(Document::Models)
        .map(|bytes| decode_manifest_refs(&bytes))
        .unwrap_or_default()
}

/// The blobs that the ledger references.
#[derive(Debug, Default)]
pub(crate) struct ReferencedBlobs {
    /// The references that could be determined.
    pub(crate) blobs: BTreeSet<BlobRef>,
    /// Models whose manifests cannot be read here, so that their files are unknown.
    pub(crate) unreadable_models: BTreeSet<[u8; 32]>,
    /// Set if the task journal cannot be read here, so that the outputs of unfinished registrations
    /// are unknown.
    pub(crate) journal_unreadable: bool,
}

impl ReferencedBlobs {
    /// Returns whether all references are known. No blob may be deleted otherwise.
    pub(crate) fn is_complete(&self) -> bool {
        self.unreadable_models.is_empty() && !self.journal_unreadable
    }
}

/// Returns the blobs that jobs and published models need, as far as local data shows. Does not
/// query other coordinators.
pub(crate) async fn referenced_blobs(ledger: &SharedLedger, blobs: &Blobs) -> ReferencedBlobs {
    let mut referenced = ReferencedBlobs {
        blobs: ledger.lock().blobs().into_values().flatten().collect(),
        ..ReferencedBlobs::default()
    };
    for (model, manifest_ref) in read_manifest_refs(ledger) {
        referenced.blobs.insert(manifest_ref);
        let text = if manifest_ref.length > MAX_MANIFEST_BYTES {
            None
        } else {
            blobs.get_local(manifest_ref).await.ok()
        };
        match text.map(|text| ModelManifest::parse(&text)) {
            Some(Ok(manifest)) => referenced
                .blobs
                .extend(manifest.files.iter().map(|file| file.blob)),
            _ => drop(referenced.unreadable_models.insert(model)),
        }
    }
    (referenced.blobs).extend(ledger.lock().runs().values().flat_map(Run::blobs));
    if let Some(journal) = task_journal(ledger) {
        referenced.blobs.insert(journal);
        match super::tasks::stored::referenced_outputs(blobs, journal).await {
            Ok(outputs) => referenced.blobs.extend(outputs),
            // Nothing is collected until the journal can be read, or a leader has given it up.
            Err(_) => referenced.journal_unreadable = true,
        }
    }
    referenced
}

impl PublishedModels {
    pub(super) fn new(storage: LedgerStorage, ledger: SharedLedger, blobs: Blobs) -> Self {
        Self {
            storage: Arc::new(storage),
            ledger,
            blobs,
            manifest_cache: Mutex::default(),
            update_lock: tokio::sync::Mutex::default(),
            changes: watch::Sender::default(),
        }
    }

    fn manifest_cache(&self) -> MutexGuard<'_, BTreeMap<BlobRef, Arc<ModelManifest>>> {
        self.manifest_cache
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) async fn manifest(
        &self,
        manifest_ref: BlobRef,
    ) -> Result<Arc<ModelManifest>, PublishError> {
        if let Some(cached) = self.manifest_cache().get(&manifest_ref) {
            return Ok(cached.clone());
        }
        if manifest_ref.length > MAX_MANIFEST_BYTES {
            return Err(PublishError::Manifest(format!(
                "it has {} bytes",
                manifest_ref.length
            )));
        }
        let text = self.blobs.get(manifest_ref).await?;
        let manifest = Arc::new(
            ModelManifest::parse(&text)
                .map_err(|error| PublishError::Manifest(error.to_string()))?,
        );
        self.manifest_cache().insert(manifest_ref, manifest.clone());
        Ok(manifest)
    }

    pub(super) fn manifest_ref(&self, model: [u8; 32]) -> Option<BlobRef> {
        read_manifest_refs(&self.ledger).get(&model).copied()
    }

    /// Returns the manifest of a published model.
    pub(super) async fn manifest_of(
        &self,
        model: [u8; 32],
    ) -> Result<Arc<ModelManifest>, PublishError> {
        let manifest_ref = self.manifest_ref(model);
        self.manifest(manifest_ref.ok_or(PublishError::NotPublished(Id(model)))?)
            .await
    }

    /// Returns a receiver that is notified whenever a model is published here.
    pub(super) fn changes(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    /// Returns the ids of the published models.
    pub(super) fn ids(&self) -> Vec<[u8; 32]> {
        read_manifest_refs(&self.ledger).into_keys().collect()
    }

    /// Returns the oldest name of each published model that has any.
    pub(super) fn names(&self) -> BTreeMap<[u8; 32], String> {
        let first = |(model, names): (_, Vec<String>)| Some((model, names.into_iter().next()?));
        self.all_names().into_iter().filter_map(first).collect()
    }

    pub(super) fn all_names(&self) -> Names {
        self.ledger
            .lock()
            .document(Document::Models)
            .map(|bytes| decode_names(&bytes))
            .unwrap_or_default()
    }

    /// Finds the published model with this name or hexadecimal id. If there is none, the error
    /// lists all names.
    pub(super) fn find(&self, name: &str) -> Result<[u8; 32], Vec<String>> {
        let names = self.all_names();
        let by_name = names
            .iter()
            .find(|(_, names)| names.iter().any(|it| it == name))
            .map(|(model, _)| *model);
        let by_id = name
            .parse::<Id<32>>()
            .ok()
            .map(|id| id.0)
            .filter(|model| read_manifest_refs(&self.ledger).contains_key(model));
        by_id
            .or(by_name)
            .ok_or_else(|| names.into_values().flatten().collect())
    }

    /// Gives a published model a name, beside those that it has. Another model that had the name loses it.
    pub(super) async fn set_name(&self, model: [u8; 32], name: &str) -> Result<(), PublishError> {
        let _guard = self.update_lock.lock().await;
        let manifest_refs = read_manifest_refs(&self.ledger);
        if !manifest_refs.contains_key(&model) {
            return Err(PublishError::NotPublished(Id(model)));
        }
        if !is_valid_name(name) {
            return Err(PublishError::Name);
        }
        let mut names = self.all_names();
        for (_, others) in names.iter_mut().filter(|(other, _)| **other != model) {
            others.retain(|existing| existing != name);
        }
        let own = names.entry(model).or_default();
        if own.iter().all(|existing| existing != name) {
            if own.len() >= MAX_NAMES {
                return Err(PublishError::TooManyNames);
            }
            own.push(name.to_owned());
        }
        self.write(&manifest_refs, &names).await
    }

    /// Returns the models whose manifests can be read now.
    async fn readable_models(&self) -> Vec<([u8; 32], BlobRef, Arc<ModelManifest>)> {
        let manifest_refs = read_manifest_refs(&self.ledger);
        self.manifest_cache()
            .retain(|cached, _| manifest_refs.values().any(|published| published == cached));
        let mut readable = Vec::new();
        for (model, manifest_ref) in manifest_refs {
            match self.manifest(manifest_ref).await {
                Ok(manifest) => readable.push((model, manifest_ref, manifest)),
                Err(error) => {
                    tracing::warn!(model = %Id(model), %error, "a published model's manifest cannot be read now")
                }
            }
        }
        readable
    }

    /// Returns whether a node may fetch a blob. It may fetch a published model's manifest, a file
    /// common to all of its segments, and the weights or key of a segment on which it was assigned
    /// work.
    pub(super) async fn may_fetch(&self, blob: BlobRef, grants: &NodeGrants) -> bool {
        // A file's `owner` is the segment that it belongs to, or `None` if it is common to all.
        let permits =
            |(model, manifest_ref, manifest): &([u8; 32], BlobRef, Arc<ModelManifest>)| {
                let files = manifest.files.iter().filter(|file| file.blob == blob);
                *manifest_ref == blob
                    || files.map(ModelFile::owner).any(|segment| {
                        segment.is_none_or(|segment| grants.has_segment(*model, segment))
                    })
            };
        self.readable_models().await.iter().any(permits)
    }

    /// Loads a model's registration into the checker, so that it can check the model's jobs. Does
    /// nothing if the checker already has it, or if the model is not published or not usable.
    ///
    /// # Errors
    /// The registration cannot be read now; a retry may succeed.
    pub(super) async fn load_registration(
        &self,
        checker: &Arc<dyn Checker>,
        model: [u8; 32],
    ) -> Result<(), BlobError> {
        if !checker.lacks(&model) {
            return Ok(());
        }
        let Some(bytes) = self.registration(model).await? else {
            return Ok(());
        };
        let checker = checker.clone();
        if tokio::task::spawn_blocking(move || checker.learn(&model, &bytes))
            .await
            .unwrap_or(false)
        {
            tracing::info!(model = %Id(model), "accepting jobs for this published model");
        } else {
            tracing::error!(model = %Id(model), "the registration published for this model belongs to another model; push it again");
        }
        Ok(())
    }

    /// Returns a model's registration file, or `None` if the model is not published or the file is
    /// lost.
    ///
    /// # Errors
    /// The registration cannot be read now; a retry may succeed.
    pub(super) async fn registration(
        &self,
        model: [u8; 32],
    ) -> Result<Option<Arc<Vec<u8>>>, BlobError> {
        let Some(manifest_ref) = self.manifest_ref(model) else {
            return Ok(None);
        };
        let registration = async {
            let manifest = self.manifest(manifest_ref).await?;
            let file = manifest.common().find(|file| file.name == REGISTERED_FILE);
            let file = file.ok_or_else(|| PublishError::Missing {
                name: REGISTERED_FILE.to_owned(),
            })?;
            Ok(self.blobs.get(file.blob).await?)
        };
        match registration.await {
            Ok(bytes) => Ok(Some(bytes)),
            Err(PublishError::Blobs(error))
                if !matches!(error, BlobError::Missing { .. } | BlobError::Damaged { .. }) =>
            {
                Err(error)
            }
            Err(error) => {
                tracing::error!(model = %Id(model), %error, "a published model's registration is lost; push it again");
                Ok(None)
            }
        }
    }

    /// Returns one page of the models whose ids are greater than `id`, in id order.
    pub(super) async fn page_after(&self, id: [u8; 32]) -> Vec<ModelEntry> {
        let readable = self.readable_models().await;
        let later_models = readable.into_iter().filter(|(model, ..)| *model > id);
        later_models
            .map(|(model, manifest_ref, manifest)| ModelEntry {
                model,
                manifest: manifest_ref,
                bytes: manifest.bytes(),
            })
            .take(MAX_PAGE)
            .collect()
    }

    /// Publishes a model whose manifest and files have already been uploaded. Returns its size once
    /// the change is committed.
    pub(super) async fn publish(
        &self,
        model: [u8; 32],
        manifest_ref: BlobRef,
    ) -> Result<u64, PublishError> {
        let _guard = self.update_lock.lock().await;
        let mut manifest_refs = read_manifest_refs(&self.ledger);
        if manifest_refs.len() >= MAX_PUBLISHED && !manifest_refs.contains_key(&model) {
            return Err(PublishError::TooMany(MAX_PUBLISHED));
        }
        let manifest = self.manifest(manifest_ref).await?;
        if manifest.model != model {
            return Err(PublishError::Manifest(
                "it belongs to another model".to_owned(),
            ));
        }
        self.blobs.touch(manifest_ref).await;
        // The manifest may have come from the cache, so check that its blob still exists.
        if !self.blobs.has(manifest_ref).await? {
            return Err(PublishError::Missing {
                name: "the manifest".to_owned(),
            });
        }
        for file in &manifest.files {
            // Refresh the blob's age before checking that it exists, so that it cannot be collected
            // in between.
            self.blobs.touch(file.blob).await;
            if !self.blobs.has(file.blob).await? {
                return Err(PublishError::Missing {
                    name: file.name.clone(),
                });
            }
        }
        manifest_refs.insert(model, manifest_ref);
        self.write(&manifest_refs, &self.all_names()).await?;
        self.changes.send_replace(());
        Ok(manifest.bytes())
    }

    /// Unpublishes a model; the next garbage collection deletes its files. Returns whether it was
    /// published.
    pub(super) async fn withdraw(&self, model: [u8; 32]) -> Result<bool, PublishError> {
        let _guard = self.update_lock.lock().await;
        let mut manifest_refs = read_manifest_refs(&self.ledger);
        if manifest_refs.remove(&model).is_none() {
            return Ok(false);
        }
        self.write(&manifest_refs, &self.all_names())
            .await
            .map(|()| true)
    }

    /// Returns the stored journal of tasks, unless its results are in the ledger by now.
    pub(super) fn task_journal(&self) -> Option<BlobRef> {
        task_journal(&self.ledger)
    }

    /// Drops the reference to that journal, and returns once the change is committed.
    pub(super) async fn forget_task_journal(&self) -> Result<(), PublishError> {
        let _guard = self.update_lock.lock().await;
        self.write_document(
            encode_document(&read_manifest_refs(&self.ledger), &self.all_names()),
            None,
        )
        .await
    }

    async fn write(&self, manifest_refs: &ManifestRefs, names: &Names) -> Result<(), PublishError> {
        self.write_document(encode_document(manifest_refs, names), self.task_journal())
            .await
    }

    async fn write_document(
        &self,
        mut bytes: Vec<u8>,
        journal: Option<BlobRef>,
    ) -> Result<(), PublishError> {
        if let Some(journal) = journal {
            bytes.extend(
                format!(
                    "{JOURNAL_LINE_PREFIX}{} {}\n",
                    Id(journal.digest),
                    journal.length
                )
                .bytes(),
            );
        }
        let storage = self.storage.clone();
        let written =
            tokio::task::spawn_blocking(move || storage.write(Document::Models, &bytes)).await;
        Ok(written.map_err(|_| PublishError::Stopped)??)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::state::CoordinatorState;
    use crate::store::Store;
    use obelysk_coordinator_core::JobId;

    #[test]
    fn the_model_document_round_trips() {
        let manifest_refs: ManifestRefs = (0..5_u8)
            .map(|i| {
                (
                    [i; 32],
                    BlobRef {
                        digest: [i ^ 7; 32],
                        length: 1 << i,
                    },
                )
            })
            .collect();
        let names = Names::from([([1; 32], vec!["llama3-70b".to_owned(), "large".to_owned()])]);
        assert_eq!(
            decode_manifest_refs(&encode_document(&manifest_refs, &names)),
            manifest_refs
        );
        assert_eq!(
            decode_names(&encode_document(&manifest_refs, &names)),
            names
        );
        assert_eq!(decode_manifest_refs(b""), ManifestRefs::new());
        let with_unknown_lines = [
            &b"nonsense\n"[..],
            &encode_document(&manifest_refs, &names),
            b"00 11 x\n",
        ]
        .concat();
        assert_eq!(decode_manifest_refs(&with_unknown_lines), manifest_refs);
        let many: ManifestRefs = (0..300_u16)
            .map(|i| {
                let mut id = [0; 32];
                id[..2].copy_from_slice(&i.to_be_bytes());
                (
                    id,
                    BlobRef {
                        digest: id,
                        length: 1,
                    },
                )
            })
            .collect();
        assert_eq!(
            decode_manifest_refs(&encode_document(&many, &names)).len(),
            MAX_PUBLISHED
        );
    }

    /// A node can deliver arbitrary bytes under its lease. If they equal a published model's blob,
    /// that blob must outlive the job.
    #[tokio::test(flavor = "multi_thread")]
    async fn releasing_a_job_keeps_blobs_that_a_published_model_shares() {
        let folder = tempfile::tempdir().expect("folder");
        let blobs = Blobs::local(folder.path(), 0).expect("opens");
        let state = CoordinatorState::in_memory();
        let text = vec![5; 100];
        let file = ModelFile {
            name: "weights.bin".to_owned(),
            blob: BlobRef::of(&text),
        };
        let manifest = ModelManifest {
            model: [1; 32],
            files: vec![file],
        }
        .encode();
        let [file, manifest] = [text.clone(), manifest].map(|bytes| (BlobRef::of(&bytes), bytes));
        for (_, bytes) in [&file, &manifest] {
            blobs.put(bytes.clone()).await.expect("put");
        }
        let published =
            encode_document(&ManifestRefs::from([([1; 32], manifest.0)]), &Names::new());
        let storage = state.storage();
        let write = move || storage.write(Document::Models, &published);
        tokio::task::spawn_blocking(write)
            .await
            .expect("no panic")
            .expect("written");
        // Reopen the store, as if another process had published the model long ago.
        let blobs = Blobs::local(folder.path(), 0).expect("opens");
        let store = Store::new(1 << 20, Some(blobs.clone()), state.ledger.clone());
        let release = async |job: u8| {
            let (job, job_bytes) = (JobId([job; 32]), vec![job; 50]);
            for (blob, bytes) in [
                file.clone(),
                manifest.clone(),
                (BlobRef::of(&job_bytes), job_bytes.clone()),
            ] {
                store.save(job, blob, bytes, None).await.expect("kept");
            }
            store.release(job, None);
            tokio::time::sleep(Duration::from_millis(500)).await;
            BlobRef::of(&job_bytes)
        };
        let job_blob = release(7).await;
        assert_eq!(
            (
                blobs.has(job_blob).await,
                blobs.has(file.0).await,
                blobs.has(manifest.0).await
            ),
            (Ok(false), Ok(true), Ok(true))
        );
        // While a manifest is unreadable its files are unknown, so nothing may be deleted.
        let key = hex::encode(manifest.0.digest);
        let manifest_path = folder.path().join("blobs").join(&key[..2]).join(key);
        let manifest_bytes = std::fs::read(&manifest_path).expect("there");
        let store = store.clone();
        let blobs = blobs.clone();
        let job = JobId([8; 32]);
        store
            .save(job, file.0, file.1.clone(), None)
            .await
            .expect("kept");
        std::fs::write(&manifest_path, vec![0_u8; manifest_bytes.len()]).expect("damaged");
        store.release(job, None);
        tokio::time::sleep(Duration::from_millis(500)).await;
        assert_eq!(blobs.has(file.0).await, Ok(true));
        assert_eq!(
            referenced_blobs(&state.ledger, &blobs)
                .await
                .unreadable_models,
            BTreeSet::from([[1; 32]])
        );
    }
}
