//! Presents the experts of a GGUF file, which stacks each projection in one tensor, as the
//! checkpoint of their family has them.

use super::Header;
use super::config::Architecture;
use super::tensors::open_tensor;
use crate::import::encoded::{EncodedTensor, FileTensor, Layout};
use crate::import::{ByteRange, ImportError, Region, TensorStore};
use anamnesis::GgufTensorInfo;
use obelysk_protocol::circuit::descriptor::Experts;
use obelysk_protocol::circuit::encode::MAX_LAYERS;
use std::collections::BTreeSet;
use std::ops::Range;

/// Adds the experts of all layers to `store`, and returns the names of their tensors in the file.
pub(super) fn open(
    header: &Header,
    store: &mut TensorStore,
) -> Result<BTreeSet<String>, ImportError> {
    let mut used = BTreeSet::new();
    for layer in 0..MAX_LAYERS {
        let names =
            ["gate", "up", "down"].map(|part| format!("blk.{layer}.ffn_{part}_exps.weight"));
        let [Some(gate), Some(up), Some(down)] = names.each_ref().map(|name| header.tensor(name))
        else {
            break;
        };
        if gate.shape != up.shape {
            let problem = format!("has different shapes in `{}` and `{}`", gate.name, up.name);
            return Err(header.metadata.error(problem));
        }
        used.extend(names);
        let stacks = [
            unstack(header, gate)?,
            unstack(header, up)?,
            unstack(header, down)?,
        ];
        let full_name = |name: &str| format!("model.layers.{layer}.{name}.weight");
        let (block, parts) = match header.architecture {
            Architecture::GraniteMoe => {
                let [gate, up, down] = stacks;
                for (name, stack) in [
                    ("block_sparse_moe.input_linear", vec![gate, up]),
                    ("block_sparse_moe.output_linear", vec![down]),
                ] {
                    store.insert_encoded(full_name(name), FusedExperts::new(stack));
                }
                continue;
            }
            Architecture::Llama => ("block_sparse_moe", ["w1", "w3", "w2"]),
            _ => ("mlp", ["gate_proj", "up_proj", "down_proj"]),
        };
        for (part, stack) in parts.into_iter().zip(stacks) {
            for (e, matrix) in stack.into_iter().enumerate() {
                store.insert_encoded(full_name(&format!("{block}.experts.{e}.{part}")), matrix);
            }
        }
    }
    Ok(used)
}

/// Returns the matrix of each expert. There is at least one.
fn unstack(header: &Header, stack: &GgufTensorInfo) -> Result<Vec<FileTensor>, ImportError> {
    let count = match *stack.shape {
        [_, _, count] if (1..=Experts::MAX_COUNT as usize).contains(&count) => count,
        _ => {
            return Err(header.metadata.error(format!(
                "has a tensor `{}` that is not a stack of at most {} matrices",
                stack.name,
                Experts::MAX_COUNT
            )));
        }
    };
    let mut first = stack.clone();
    first.shape.truncate(2);
    let first = open_tensor(header, &first, Layout::Plain)?;
    Ok((0..count).map(|index| first.nth_in_stack(index)).collect())
}

/// Projections of equal shape, whose rows follow each other within each expert.
#[derive(Debug)]
struct FusedExperts {
    /// Indexed by projection and expert.
    projections: Vec<Vec<FileTensor>>,
    shape: [usize; 3],
}

impl FusedExperts {
    fn new(projections: Vec<Vec<FileTensor>>) -> Self {
        let matrix = projections[0][0].shape();
        let shape = [
            projections[0].len(),
            projections.len() * matrix[0],
            matrix[1],
        ];
        Self { projections, shape }
    }
}

impl EncodedTensor for FusedExperts {
    fn shape(&self) -> &[usize] {
        &self.shape
    }

    fn read_rows(&self, experts: Range<usize>) -> Result<Vec<f32>, ImportError> {
        self.read_matrices(experts)
    }

    fn read_region(&self, region: &Region) -> Result<Vec<f32>, ImportError> {
        let height = self.shape[1] / self.projections.len();
        let mut values = Vec::new();
        for (index, experts) in self.projections.iter().enumerate() {
            let local = |row: usize| row.saturating_sub(index * height).min(height);
            let rows = local(region.rows.start)..local(region.rows.end);
            values.extend(experts[region.matrix].read_rows(rows)?);
        }
        Ok(region.select_columns(values, self.shape[2]))
    }

    fn ranges(&self) -> Vec<ByteRange> {
        self.projections
            .iter()
            .flatten()
            .flat_map(FileTensor::ranges)
            .collect()
    }
}
