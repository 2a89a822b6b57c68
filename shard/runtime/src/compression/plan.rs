//! Encodes the specification of a job that compresses or wraps, and plans its steps on the coordinator.
//!
//! The client has planned the tree and derived its keys, which takes seconds and gigabytes. The coordinator
//! takes both on trust: if they are false, no node returns a result, and only that job fails.

use super::keys;
use super::tasks::CompressionTask;
use obelysk_gates::Key;
use obelysk_gates::compressed::{
    CompressedProof, DERIVATION, Statement, Tree, TreeStep, WRAP_KEY, WrappedProof,
};
use obelysk_net::service::task_jobs::{CompressionPlan, Input, OutputCheck, Step, TaskNeeds};
use obelysk_protocol::transcript::{Blake2s, Digest};
use obelysk_protocol::verifier::bytes::{Reader, put_count};
use obelysk_protocol::verifier::proof::Header;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_wire::BlobRef;
use std::sync::Arc;

/// The size of the largest gate proof, with a margin.
const MAX_OUTPUT_BYTES: u64 = 4 << 20;
/// A step's peak memory for each cell of its circuit, as measured for the standard shape.
const BYTES_PER_CELL: u64 = 24;
/// The memory for each cell of a group while it is recorded whole, as the prover of a section must do first.
const TAPE_BYTES_PER_CELL: u64 = 3;
/// The disk space for a task's inputs, of which the registration is the largest.
const DISK_BYTES: u64 = 512 << 20;

/// The first part of a specification. The others are the divisions, the registration, the header, the keys and
/// each group's bytes.
const COMPRESS: &[u8] = b"compress/1";
/// The other part is the compressed proof.
const WRAP: &[u8] = b"wrap/1";
/// Maximum number of parts, far above any model's groups.
const MAX_PARTS: usize = 4096;
const MALFORMED: &str = "the job cannot be read; install the same release on both machines";

/// Writes the version of the derivation, and each part behind its length.
fn encode(parts: &[&[u8]]) -> Vec<u8> {
    let mut spec = DERIVATION.to_le_bytes().to_vec();
    for part in parts {
        put_count(&mut spec, part.len());
        spec.extend(*part);
    }
    spec
}

fn decode(spec: &[u8]) -> Option<Vec<&[u8]>> {
    let mut reader = Reader::new(spec);
    let mut parts = (reader.u32().ok()? == DERIVATION).then(Vec::new)?;
    while reader.remaining() > 0 && parts.len() < MAX_PARTS {
        let length = reader.count(spec.len()).ok()?;
        parts.push(reader.take(length).ok()?);
    }
    (reader.remaining() == 0).then_some(parts)
}

/// Returns the specification of a job that proves the steps with these keys.
pub(super) fn compress_spec(
    model: &Registered,
    tree: &Tree<'_>,
    groups: &[Vec<u8>],
    keys: &[Key],
) -> Vec<u8> {
    let mut header = Vec::new();
    tree.header().write(&mut header);
    let shared = [tree.divisions(), model.write(), header, keys::encode(keys)];
    let parts = shared.iter().chain(groups).map(Vec::as_slice);
    encode(&std::iter::once(COMPRESS).chain(parts).collect::<Vec<_>>())
}

pub(super) fn wrap_spec(compressed: &CompressedProof) -> Vec<u8> {
    encode(&[WRAP, &compressed.write()])
}

/// Plans a job. This blocks.
///
/// # Errors
/// The reason why the specification is refused.
pub fn plan(spec: &[u8]) -> Result<CompressionPlan, String> {
    match decode(spec).as_deref() {
        Some([COMPRESS, parts @ ..]) => plan_tree(parts),
        Some([WRAP, compressed]) => plan_wrap(compressed),
        _ => Err(MALFORMED.to_owned()),
    }
}

fn step(label: String, task: CompressionTask, inputs: Vec<Input>) -> Step {
    Step {
        label,
        spec: serde_json::json!(task).to_string(),
        inputs,
        output_count: 1,
        max_output_bytes: MAX_OUTPUT_BYTES,
        segment: None,
    }
}

fn input(bytes: &&[u8]) -> Input {
    Input::Blob(BlobRef::of(bytes).into())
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

fn plan_tree(parts: &[&[u8]]) -> Result<CompressionPlan, String> {
    let [divisions, model, header, keys, groups @ ..] = parts else {
        return Err(MALFORMED.to_owned());
    };
    let model = Registered::read(model).map_err(|error| error.to_string())?;
    let header = Header::read(&mut Reader::new(header)).map_err(|error| error.to_string())?;
    let tree = Tree::of_header(&model, header, divisions).map_err(|it| it.to_string())?;
    let keys = keys::decode(keys).filter(|keys| tree.is_complete(keys));
    let keys = keys.ok_or(MALFORMED)?;
    let tree_steps = &tree.steps()[..keys.len()];

    if tree_steps.iter().map(|step| step.groups.end).max() != Some(groups.len()) {
        return Err(MALFORMED.to_owned());
    }
    let is_divided = !divisions.is_empty();
    let shared: Vec<Input> = parts[usize::from(!is_divided)..4]
        .iter()
        .map(input)
        .collect();
    let groups: Vec<Input> = groups.iter().map(input).collect();
    let mut steps = Vec::new();
    for (index, tree_step) in tree_steps.iter().enumerate() {
        let mut inputs = shared.clone();
        let children = tree_step.children.iter();
        inputs.extend(children.map(|&step| Input::Output { step, index: 0 }));
        if tree_step.children.is_empty() {
            inputs.push(*groups.get(tree_step.groups.start).ok_or(MALFORMED)?);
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
        steps.push(step(tree_step.to_string(), task, inputs));
    }
    Ok(CompressionPlan {
        model: model.id(),
        tokens: tree.header().ids.len() as u64,
        is_wrap: false,
        steps,
        needs: TaskNeeds {
            memory_bytes: memory_bytes(tree_steps, &keys),
            disk_bytes: DISK_BYTES,
        },
        inputs: parts.iter().map(|part| part.to_vec()).collect(),
        check: Arc::new(TreeCheck {
            statement: tree.statement(),
            outputs: tree_steps.iter().map(|step| tree.output(step)).collect(),
            keys,
        }),
    })
}

fn plan_wrap(bytes: &[u8]) -> Result<CompressionPlan, String> {
    let compressed = CompressedProof::read(bytes).map_err(|error| error.to_string())?;
    // No node could wrap an invalid proof, and none must be blamed for that.
    compressed.check().map_err(|error| error.to_string())?;
    let header = compressed.statement().header();
    let label = "wrapping the proof".to_owned();
    Ok(CompressionPlan {
        model: header.model_id,
        tokens: header.ids.len() as u64,
        is_wrap: true,
        steps: vec![step(label, CompressionTask::Wrap, vec![input(&bytes)])],
        needs: TaskNeeds {
            memory_bytes: WRAP_KEY.shape().cells() * BYTES_PER_CELL,
            disk_bytes: DISK_BYTES,
        },
        inputs: vec![bytes.to_vec()],
        check: Arc::new(WrapCheck(compressed)),
    })
}

/// The key and the output of each step. There is at least one.
struct TreeCheck {
    statement: Statement,
    keys: Vec<Key>,
    outputs: Vec<Digest>,
}

impl OutputCheck for TreeCheck {
    fn is_valid(&self, step: usize, proof: &[u8]) -> bool {
        obelysk_gates::verify::<Blake2s>(&self.keys[step], &self.outputs[step], proof).is_ok()
    }

    fn result(&self, gates: Vec<u8>) -> Vec<u8> {
        CompressedProof::new(
            self.statement.clone(),
            &self.keys[self.keys.len() - 1],
            gates,
        )
        .write()
    }
}

struct WrapCheck(CompressedProof);

impl OutputCheck for WrapCheck {
    fn is_valid(&self, _step: usize, proof: &[u8]) -> bool {
        WrappedProof::new(self.0.clone(), proof.to_vec()).is_ok()
    }

    fn result(&self, gates: Vec<u8>) -> Vec<u8> {
        gates
    }
}
