//! Defines a proof and the options for making one.

use crate::{
    Checkpoint, Classification, DeviceChoice, Error, HiddenParts, JobId, Model, Parent, PhaseTime,
    TextOpening,
};
use obelysk_net::identity::Id;
use obelysk_protocol::circuit::padded::unpadded;
use obelysk_protocol::verifier::bytes::Reader;
use obelysk_protocol::verifier::proof::Header;
use obelysk_runtime::models::home::write_private;
use obelysk_runtime::proving::executor::ProvedJob;
use obelysk_runtime::proving::job::Job;
use obelysk_runtime::text::hidden_text;
use obelysk_runtime::ungrouped::modes::JobMode;
use std::path::{Path, PathBuf};
use std::time::Duration;

const DEFAULT_PRIORITY: u8 = 5;
const MAX_PRIORITY: u8 = 9;

/// Options for proving. The defaults are those of `obelysk prove`.
///
/// ```no_run
/// use obelysk_sdk::{DeviceChoice, Home, ProveOptions, Request};
///
/// let model = Home::find()?.open("smollm2")?;
/// let answer = model.generate(&Request::new("Once upon a time"))?;
/// let on_first_gpu = ProveOptions::default().device(DeviceChoice::Cuda(vec![0]));
/// let proof = model.prove_with(&answer, &on_first_gpu)?;
/// # Ok::<(), obelysk_sdk::Error>(())
/// ```
#[derive(Clone, Debug)]
pub struct ProveOptions {
    /// The proof mode, or `None` for the default of the registration.
    pub(crate) mode: Option<JobMode>,
    /// The parts of the text that the proof hides, if any.
    pub(crate) hide: Option<HiddenParts>,
    pub(crate) device: DeviceChoice,
    pub(crate) priority: u8,
    continuable: bool,
    pub(crate) padded: bool,
    pub(crate) parent: Option<Parent>,
    pub(crate) link_tokens: Option<usize>,
}

impl Default for ProveOptions {
    fn default() -> Self {
        Self {
            mode: None,
            hide: None,
            device: DeviceChoice::Cpu,
            priority: DEFAULT_PRIORITY,
            continuable: false,
            padded: false,
            parent: None,
            link_tokens: None,
        }
    }
}

impl ProveOptions {
    /// Hides the prompt, the completion or both; [`Proof::opening`] reveals them. Requires hidden
    /// weights.
    #[must_use]
    pub fn hide(mut self, parts: HiddenParts) -> Self {
        self.hide = Some(parts).filter(|parts| parts.prompt || parts.completion);
        self
    }

    /// Selects the GPUs for a proof in this process. If one fails while proving, the CPU takes
    /// over. A cluster and a [`Prover`](crate::Prover) use their own devices instead.
    #[must_use]
    pub fn device(mut self, device: DeviceChoice) -> Self {
        self.device = device;
        self
    }

    /// Sets the job's priority on a cluster, from 0 to 9. The default is 5, and larger values count
    /// as 9.
    #[must_use]
    pub fn priority(mut self, priority: u8) -> Self {
        self.priority = priority.min(MAX_PRIORITY);
        self
    }

    /// Makes a *continued proof*: one that a later proof can continue, and that is cut into *links* to
    /// fit the memory. It needs one answer of an int16 decoder with public weights and layer groups.
    /// On a cluster, each link is a job.
    ///
    /// ```no_run
    /// use obelysk_sdk::{DeviceChoice, Home, ProveOptions, Request};
    ///
    /// let home = Home::find()?;
    /// let model = home.open("smollm2")?;
    /// let mut prover = home.prover(DeviceChoice::Cpu)?;
    /// let mut options = ProveOptions::default().continuable(true);
    /// let mut text = String::new();
    /// for line in ["Q: One and one?\nA:", "\nQ: Two and two?\nA:"] {
    ///     text += line;
    ///     let answer = prover.generate(&model, &Request::new(text.as_str()))?;
    ///     let proof = prover.prove(&model, &answer, &options)?;
    ///     text += answer.completion();
    ///     options = proof.checkpoint().into_iter().fold(options, ProveOptions::parent);
    /// }
    /// # Ok::<(), obelysk_sdk::Error>(())
    /// ```
    #[must_use]
    pub fn continuable(mut self, continuable: bool) -> Self {
        self.continuable = continuable;
        self
    }

    /// Makes a [continued proof](Self::continuable) that inherits the tokens which its prompt shares
    /// with the beginning of the parent's text, and proves only the rest. Its verifier needs the
    /// parent's checkpoint.
    #[must_use]
    pub fn parent(mut self, parent: impl Into<Parent>) -> Self {
        self.parent = Some(parent.into());
        self
    }

    /// Limits the new tokens in each link of a continued proof. The default is as many as fit the
    /// memory, up to 4,096. The cuts change neither the verdict nor the checkpoint.
    #[must_use]
    pub fn link_tokens(mut self, max_tokens: usize) -> Self {
        self.link_tokens = Some(max_tokens);
        self
    }

    /// Pads the proof to one of a few sizes, so that the model's [key list](crate::Model::key_list) covers it once it is
    /// [compressed](crate::Model::compress). It needs one greedy answer, with at most
    /// [choices](crate::Constraint::choices).
    #[must_use]
    pub fn padded(mut self, padded: bool) -> Self {
        self.padded = padded;
        self
    }

    pub(crate) const fn is_continued(&self) -> bool {
        self.continuable || self.parent.is_some()
    }

    pub(super) fn parent_checkpoint(&self, model: &Model) -> Option<&Checkpoint> {
        let descriptor = &model.folder.registered.descriptor;
        Some(self.parent.as_ref()?.checkpoint(descriptor))
    }
}

/// A proof that has passed verification.
///
/// ```no_run
/// use obelysk_sdk::{Home, Request};
///
/// let model = Home::find()?.open("smollm2")?;
/// let proof = model.prove(&model.generate(&Request::new("Once upon a time"))?)?;
/// println!("{} bytes in {:?}", proof.bytes().len(), proof.proving_time());
/// // `obelysk verify proof.obk --model smollm2` accepts this file.
/// proof.save("proof.obk")?;
/// # Ok::<(), obelysk_sdk::Error>(())
/// ```
#[derive(Clone)]
pub struct Proof {
    /// The proof's bytes and the cost of making it.
    proved: ProvedJob,
    opening: Option<TextOpening>,
    pub(super) mode: JobMode,
    token_ids: Vec<u32>,
    classification: Option<Classification>,
    pub(super) times_multiplied: Option<Vec<f64>>,
}

impl std::fmt::Debug for Proof {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Proof")
            .field("bytes", &self.bytes().len())
            .finish_non_exhaustive()
    }
}

impl Proof {
    pub(super) fn new(model: &Model, job: &Job, proved: ProvedJob) -> Self {
        let spec = job.spec();
        // The proof has been verified, wherever it was made.
        let read = || Header::read(&mut Reader::new(&proved.proof)).ok();
        let header = (!model.is_decoder()).then(read).flatten();
        Self {
            classification: header.and_then(|header| model.text_decoder().classify(&header.output)),
            proved,
            mode: job.mode(),
            token_ids: unpadded(&spec.input())
                .map(|it| it.ids.clone())
                .unwrap_or_default(),
            opening: spec.text().cloned(),
            times_multiplied: None,
        }
    }

    /// Returns the id of the job, if a running cluster made the proof.
    #[must_use]
    pub fn job(&self) -> Option<JobId> {
        self.proved.id.map(Id)
    }

    /// Returns the bytes of the proof, as `obelysk prove` writes them.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        &self.proved.proof
    }

    /// Returns the hidden text, if the proof hides any. Anyone who has it can read that text.
    #[must_use]
    pub fn opening(&self) -> Option<&TextOpening> {
        self.opening.as_ref()
    }

    /// Returns the wall-clock time of proving, without loading the weights.
    #[must_use]
    pub fn proving_time(&self) -> Duration {
        duration(self.proved.cost.seconds)
    }

    /// Returns the CPU time of this process and all nodes.
    #[must_use]
    pub fn cpu_time(&self) -> Duration {
        duration(self.proved.cost.core_seconds)
    }

    /// Returns the largest resident memory of any one process.
    #[must_use]
    pub fn peak_memory_bytes(&self) -> u64 {
        self.proved.cost.peak_memory_bytes
    }

    /// Returns how often this machine's CPU multiplied each layer, and then the head. It is 1 unless
    /// cached products were lost, and 0 on a GPU. Only an int16 decoder has it, and not on a cluster.
    #[must_use]
    pub fn times_multiplied(&self) -> Option<&[f64]> {
        self.times_multiplied.as_deref()
    }

    /// Returns the number of nodes that contributed, or 0 for a proof made in this process.
    #[must_use]
    pub fn nodes(&self) -> usize {
        self.proved.cost.nodes
    }

    /// Returns the time of each phase. Their names are for display, and may change.
    #[must_use]
    pub fn phases(&self) -> &[PhaseTime] {
        &self.proved.cost.phases
    }

    /// Returns the token ids that the proof states. A hidden token is
    /// [`HIDDEN_ID`](obelysk_protocol::circuit::input::HIDDEN_ID).
    #[must_use]
    pub fn token_ids(&self) -> &[u32] {
        &self.token_ids
    }

    /// Returns the checkpoint of a continued proof, which can be the next one's
    /// [parent](ProveOptions::parent).
    #[must_use]
    pub fn checkpoint(&self) -> Option<&Checkpoint> {
        self.proved.chain.as_ref().map(|chain| &chain.checkpoint)
    }

    /// Returns the number of the prompt's tokens that the proof inherits from its parent.
    #[must_use]
    pub fn inherited_tokens(&self) -> usize {
        self.proved
            .chain
            .as_ref()
            .map_or(0, |chain| chain.inherited_tokens)
    }

    /// Returns the number of tokens that a continued proof proves itself. The answer's last token does
    /// not count, because it never passes through the model.
    #[must_use]
    pub fn new_tokens(&self) -> Option<usize> {
        self.proved.chain.as_ref().map(|chain| chain.new_tokens)
    }

    /// Returns the number of links of a continued proof.
    #[must_use]
    pub fn links(&self) -> Option<usize> {
        self.proved.chain.as_ref().map(|chain| chain.links)
    }

    /// Returns the reason why a continued proof inherits nothing, for display.
    #[must_use]
    pub fn why_not_inherited(&self) -> Option<&str> {
        self.proved.chain.as_ref()?.why_not_inherited
    }

    /// Returns the label and scores of a classifier or a reranker.
    #[must_use]
    pub fn classification(&self) -> Option<&Classification> {
        self.classification.as_ref()
    }

    /// Returns the file in which [`Self::save`] to `path` puts the opening, if there is one.
    #[must_use]
    pub fn opening_path(&self, path: impl AsRef<Path>) -> Option<PathBuf> {
        self.opening
            .is_some()
            .then(|| hidden_text::path(path.as_ref()))
    }

    /// Writes the proof atomically, to a file that only its owner can read. If it hides text, the
    /// opening goes to such a file next to it, with `.opening` appended to the name.
    ///
    /// # Errors
    /// Fails if a file cannot be written, or if that would replace another proof's opening.
    pub fn save(&self, path: impl AsRef<Path>) -> Result<(), Error> {
        if let Some(opening) = &self.opening {
            hidden_text::write(path.as_ref(), opening)?;
        }
        write_private(path.as_ref(), self.bytes())
    }
}

impl AsRef<[u8]> for Proof {
    fn as_ref(&self) -> &[u8] {
        self.bytes()
    }
}

/// Converts seconds that a cluster may have reported, and that can therefore be any number.
fn duration(seconds: f64) -> Duration {
    Duration::try_from_secs_f64(seconds).unwrap_or_default()
}
