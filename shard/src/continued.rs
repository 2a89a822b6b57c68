//! Proves continued proofs in one process (`docs/specification/continued.md`).
//!
//! A link takes the steps of any proof with layer groups. Its layers also read the parent's keys and
//! values, and each group commits to its own in a third tree.

use crate::group::state::commit_layers;
use crate::group::{Phases, ProverDevice};
use crate::job::{Backend, JobError, LinkRun, LoadedModel};
use crate::local::{Progress, prove_link};
use crate::prover::group_tree::GroupTree;
use obelysk_model::infer::int16::{self, LayerState};
use obelysk_protocol::circuit::continued::{Answer, Text, layers_with_state, prompt_link};
use obelysk_protocol::transcript::{Digest, HashSuite};
use obelysk_protocol::verifier::continued::check_model;
use obelysk_protocol::verifier::statement::check_text;
use obelysk_protocol::verifier::{Checkpoint, VerifyError};
use std::ops::Range;

/// A forward pass that restores a state takes this many rows at a time, which bounds its traces.
const RESTORED_ROWS: usize = 1024;

/// What a prover needs in order to continue a checkpoint: the keys and values, and their trees.
/// It depends only on the model and the ids.
pub struct TextState {
    pub(crate) checkpoint: Checkpoint,
    /// One for each layer. It is empty for a layer without attention.
    pub(crate) layers: Vec<LayerState>,
    /// One for each group that has attention.
    pub(crate) trees: Vec<Option<GroupTree>>,
    tree_bytes: usize,
}

impl TextState {
    pub(crate) fn new<S: HashSuite, B: Backend>(
        model: &LoadedModel<S, B>,
        ids: &[u32],
        layers: Vec<LayerState>,
        trees: Vec<Option<GroupTree>>,
    ) -> Self {
        let root = |tree: &Option<GroupTree>| tree.as_ref().map(GroupTree::root);
        let roots: Vec<Digest> = trees
            .iter()
            .map(|it| root(it).unwrap_or_default())
            .collect();
        let tree_bytes = GroupTree::bytes(model.registered.opening().log_n()) as usize;
        Self {
            checkpoint: Checkpoint::claimed(model.id, ids, &roots),
            tree_bytes: tree_bytes * trees.iter().flatten().count(),
            layers,
            trees,
        }
    }

    /// Computes the state of a checkpoint again, with one forward pass on the CPU.
    ///
    /// # Errors
    /// [`JobError`] if the weights cannot be read, or the model does not give this checkpoint.
    pub fn restore<S: HashSuite, B: Backend>(
        backend: &B,
        model: &LoadedModel<S, B>,
        checkpoint: &Checkpoint,
    ) -> Result<Self, JobError> {
        if *checkpoint.model_id() != model.id {
            return Err(invalid("the earlier proof belongs to another model"));
        }
        let state = Self::compute(backend, model, checkpoint.ids())?;
        if state.checkpoint.id() != checkpoint.id() {
            return Err(invalid(
                "the earlier proof does not commit to this model's keys and values: verify it, or \
                 prove its text again",
            ));
        }
        Ok(state)
    }

    /// Computes the state that a proof of these rows has, without proving anything.
    ///
    /// # Errors
    /// [`JobError`] if the weights cannot be read, or the ids are invalid for the model.
    pub fn compute<S: HashSuite, B: Backend>(
        backend: &B,
        model: &LoadedModel<S, B>,
        ids: &[u32],
    ) -> Result<Self, JobError> {
        let _span = tracing::info_span!("forward").entered();
        let registration = model.registration();
        let decoder = check_model(&registration)?;
        if ids.is_empty() {
            return Err(invalid("the checkpoint has no tokens"));
        }
        let starts = (0..ids.len()).step_by(RESTORED_ROWS);
        let parts =
            starts.map(|start| prompt_link(ids, start..ids.len().min(start + RESTORED_ROWS)));
        let parts: Vec<_> = parts.collect();
        let texts = parts.iter().map(|(input, prefix)| Text {
            input,
            prefix: Some(prefix),
        });
        let mut streams = Vec::new();
        {
            let weights = model.model.segment(0)?;
            for text in texts.clone() {
                check_text(registration.descriptor(), text)?;
                streams.push(int16::embed_text(decoder, &weights, text)?.x);
            }
        }
        // All parts pass through a layer before the next, so that each layer's weights are read once.
        let mut layers = vec![LayerState::default(); decoder.layers.len()];
        for (layer, state) in layers.iter_mut().enumerate() {
            let weights = model.model.segment(layer + 1)?;
            for (text, stream) in texts.clone().zip(&mut streams) {
                let cache = model.model.products();
                let (trace, features) =
                    int16::layer_of_link(decoder, layer, &weights, stream, text, state, cache)?;
                *stream = trace.output_state();
                *state = features.state.map(|it| it.state).unwrap_or_default();
            }
        }
        let tree = |segments: Range<usize>| {
            let own = layers_with_state(decoder, segments).into_iter();
            let own: Vec<_> = own.map(|layer| &layers[layer]).collect();
            commit_layers::<S, B>(backend, registration.descriptor(), &own)
        };
        let groups = registration.groups().iter();
        let trees = groups.map(|group| tree(group.segments())).collect();
        Ok(Self::new(model, ids, layers, trees))
    }

    /// Returns the checkpoint that a verifier gets from the proof of this text.
    #[must_use]
    pub const fn checkpoint(&self) -> &Checkpoint {
        &self.checkpoint
    }

    /// Returns the keys and values of each layer.
    #[must_use]
    pub fn layers(&self) -> &[LayerState] {
        &self.layers
    }

    /// Returns the memory in use, including the pages that other states share.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.tree_bytes + self.layers.iter().map(LayerState::bytes).sum::<usize>()
    }
}

fn invalid(reason: &str) -> JobError {
    VerifyError::Input(reason.to_owned()).into()
}

/// A continued proof, and the state from which the next one can start.
#[non_exhaustive]
pub struct ProvedChain {
    /// The bytes of all links.
    pub proof: Vec<u8>,
    /// The state of the whole text.
    pub state: TextState,
    /// The times of all links.
    pub phases: Phases,
}

/// Proves an answer in links with these rows, which follow each other up to its last row. The rows
/// before them are inherited from `parent`. Progress counts the segments of each link in turn.
///
/// # Errors
/// [`JobError`] if the model cannot continue proofs, the links do not fit the answer and the parent,
/// the model does not generate the claimed tokens, or its weights cannot be loaded.
pub fn prove_chain<S: HashSuite, B: Backend>(
    devices: &[ProverDevice<'_, S, B>],
    answer: &Answer,
    parent: Option<&TextState>,
    links: &[Range<usize>],
    progress: &Progress<'_>,
) -> Result<ProvedChain, JobError> {
    let model = devices.first().ok_or(JobError::Place)?.model;
    let registration = model.registration();
    let layers = check_model(&registration)?.layers.len();
    let inherited = links.first().map_or(0, |rows| rows.start);
    let parent = parent.filter(|_| inherited > 0);
    if parent.is_some_and(|parent| *parent.checkpoint.model_id() != model.id) {
        return Err(invalid("the earlier proof belongs to another model"));
    }
    let inheritable = parent.map_or(0, |it| answer.inheritable(it.checkpoint.ids()));
    let next_start =
        |end, rows: &Range<usize>| (rows.start == end && end < rows.end).then_some(rows.end);
    if inherited > inheritable
        || links.iter().try_fold(inherited, next_start) != Some(answer.rows())
    {
        return Err(invalid(
            "the links do not cover the rows that the parent lacks",
        ));
    }
    // An invalid statement is reported before any link is proved.
    for rows in links {
        let (input, prefix) = answer.link(rows.clone());
        let text = Text {
            input: &input,
            prefix: Some(&prefix),
        };
        check_text(registration.descriptor(), text)?;
    }
    let mut proof = Vec::new();
    let mut phases = Phases::default();
    let mut state = None;
    for rows in links {
        let (input, prefix) = answer.link(rows.clone());
        let groups = registration.groups().len();
        let link = LinkRun::new(&prefix, state.as_ref().or(parent), layers, groups);
        let (bytes, own_phases) = prove_link(devices, &input, &link, progress)?;
        proof.extend(bytes);
        phases.extend(&own_phases);
        let (layers, trees) = link.into_state();
        state = Some(TextState::new(
            model,
            &answer.ids()[..rows.end],
            layers,
            trees,
        ));
    }
    Ok(ProvedChain {
        proof,
        state: state.ok_or_else(|| invalid("a continued proof needs a link"))?,
        phases,
    })
}
