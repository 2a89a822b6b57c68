//! Reads the attention of MiMo's FP8 checkpoints, which was quantised in shards.
//!
//! A shard is one matrix of some queries, keys and values, with its own blocks of scales. V2.5 stores
//! the shards one after another in `qkv_proj`. V2-Flash cuts them into the usual three tensors, so
//! if a shard's keys end within a block, its first values have their scale among the keys'.

use super::array::{Array, Number, Order, as_stack};
use super::tensor::block_side;
use crate::import::ImportError;
use crate::import::byte_source::ByteRange;
use crate::import::encoded::EncodedTensor;
use crate::import::error::unsupported_file;
use crate::import::tensors::{Region, StoredTensor, TensorStore};
use obelysk_import::quantised::AttentionShards;
use safetensors::Dtype;
use std::ops::Range;

/// An FP8 matrix whose rows and scales are divided equally among the shards.
#[derive(Clone, Debug)]
struct Projection {
    codes: Array,
    scales: Array,
    /// Rows of codes in a shard.
    rows: usize,
    /// Rows of scales in a shard.
    blocks: usize,
}

impl Projection {
    fn find(store: &TensorStore, weight: &str, shards: usize) -> Option<Self> {
        let codes = store
            .stored(weight)
            .filter(|codes| codes.dtype == Dtype::F8_E4M3)?;
        let codes = Array::packed(codes, Number::E4M3, Order::AlongRows)?;
        let scales = store.stored(&format!("{weight}_scale_inv"))?;
        let number = Number::of_scales(scales.dtype)?;
        let scale_shape = as_stack(&scales.shape)?;
        let share = |[matrices, rows, _]: [usize; 3]| {
            (matrices == 1 && rows.is_multiple_of(shards)).then_some(rows / shards)
        };
        Some(Self {
            rows: share(codes.shape)?,
            blocks: share(scale_shape)?,
            codes,
            scales: Array::plain(scales, number, scale_shape),
        })
    }

    fn remove_from(&self, store: &mut TensorStore) {
        store.split_off(&self.codes.stored.name);
        store.split_off(&self.scales.stored.name);
    }
}

/// The queries, the keys or the values of all shards.
#[derive(Debug)]
struct ShardedMatrix {
    shape: [usize; 2],
    /// The tensors that form a shard, in order.
    parts: Vec<Projection>,
    /// This matrix's rows in a shard. They lie within the last part.
    rows: Range<usize>,
    /// The numbers of rows and columns that share a scale.
    block: [usize; 2],
}

impl ShardedMatrix {
    /// Returns `None` unless the parts have the same columns, and a scale for each block of a shard.
    fn new(parts: &[Projection], rows: Range<usize>, heads: AttentionShards) -> Option<Self> {
        let columns = |part: &Projection| [part.codes.shape[2], part.scales.shape[2]];
        let [width, column_blocks] = columns(parts.first()?);
        let shard_rows: usize = parts.iter().map(|part| part.rows).sum();
        let blocks: usize = parts.iter().map(|part| part.blocks).sum();
        let is_regular = parts
            .iter()
            .all(|part| columns(part) == [width, column_blocks]);
        if !is_regular || blocks != shard_rows.div_ceil(heads.block_rows) || rows.is_empty() {
            return None;
        }
        Some(Self {
            shape: [rows.len() * heads.count, width],
            parts: parts.to_vec(),
            rows,
            block: [heads.block_rows, block_side(width, column_blocks)?],
        })
    }

    /// Returns the part that has a shard's row or block `index`, and the index within that part.
    fn locate(&self, mut index: usize, count: fn(&Projection) -> usize) -> (&Projection, usize) {
        let mut part = 0;
        while index >= count(&self.parts[part]) {
            index -= count(&self.parts[part]);
            part += 1;
        }
        (&self.parts[part], index)
    }
}

impl EncodedTensor for ShardedMatrix {
    fn shape(&self) -> &[usize] {
        &self.shape
    }

    fn read_rows(&self, rows: Range<usize>) -> Result<Vec<f32>, ImportError> {
        let read = |array: &Array, first: usize, count: usize| {
            array.read(&Region {
                matrix: 0,
                rows: first..first + count,
                columns: 0..array.shape[2],
            })
        };
        let [block_rows, block_columns] = self.block;
        let width = self.shape[1];
        let mut values = Vec::with_capacity(rows.len() * width);
        let mut row = rows.start;
        // Each step reads rows of one block of one shard.
        while row < rows.end {
            let shard = row / self.rows.len();
            let position = self.rows.start + row % self.rows.len();
            let block_end = (position + 1).next_multiple_of(block_rows);
            let count = (block_end.min(self.rows.end) - position).min(rows.end - row);
            let (part, first) = self.locate(position, |part| part.rows);
            let codes = read(&part.codes, shard * part.rows + first, count)?;
            let (part, block) = self.locate(position / block_rows, |part| part.blocks);
            let scales = read(&part.scales, shard * part.blocks + block, 1)?;
            for codes in codes.chunks_exact(width) {
                for (codes, scale) in codes.chunks(block_columns).zip(&scales) {
                    values.extend(codes.iter().map(|code| code * scale));
                }
            }
            row += count;
        }
        Ok(values)
    }

    fn ranges(&self) -> Vec<ByteRange> {
        let arrays = self
            .parts
            .iter()
            .flat_map(|part| [&part.codes, &part.scales]);
        arrays.map(|array| array.stored.range()).collect()
    }
}

/// Replaces each layer's sharded attention by `q_proj`, `k_proj` and `v_proj`.
pub(super) fn split_attention(
    store: &mut TensorStore,
    heads: AttentionShards,
) -> Result<(), ImportError> {
    let projections = store.names().filter_map(|name| {
        let module = name.strip_suffix("qkv_proj.weight");
        module.or(name.strip_suffix("k_proj.weight"))
    });
    let modules: Vec<String> = projections
        .filter(|module| module.starts_with("model.layers.") && module.ends_with(".self_attn."))
        .map(str::to_owned)
        .collect();
    for module in modules {
        split_fused(store, &module, heads)?;
        join_keys_and_values(store, &module, heads)?;
    }
    Ok(())
}

fn split_fused(
    store: &mut TensorStore,
    module: &str,
    heads: AttentionShards,
) -> Result<(), ImportError> {
    let name = format!("{module}qkv_proj.weight");
    let Some(stored) = store.stored(&name) else {
        return Ok(());
    };
    let split = |fused: Projection| {
        let queries = heads.heads / heads.count * heads.key_dim;
        let kv_heads = fused.rows.checked_sub(queries)? / (heads.key_dim + heads.value_dim);
        let keys_end = queries + kv_heads * heads.key_dim;
        let matrix = |rows| ShardedMatrix::new(std::slice::from_ref(&fused), rows, heads);
        let matrices = [
            matrix(0..queries)?,
            matrix(queries..keys_end)?,
            matrix(keys_end..fused.rows)?,
        ];
        Some((fused, matrices))
    };
    // Converted checkpoints have the same name and shape, with or without shards.
    let found = Projection::find(store, &name, heads.count).and_then(split);
    let (fused, matrices) = found.ok_or_else(|| not_sharded(&stored, heads))?;
    fused.remove_from(store);
    for (letter, matrix) in ["q", "k", "v"].into_iter().zip(matrices) {
        store.insert_encoded(format!("{module}{letter}_proj.weight"), matrix);
    }
    Ok(())
}

fn join_keys_and_values(
    store: &mut TensorStore,
    module: &str,
    heads: AttentionShards,
) -> Result<(), ImportError> {
    let names = ["k", "v"].map(|letter| format!("{module}{letter}_proj.weight"));
    let find = |name: &str| Projection::find(store, name, heads.count);
    // Keys with no more scales than blocks were quantised by themselves, or fill their blocks.
    let is_padded = |keys: &Projection| {
        keys.blocks == keys.rows.div_ceil(heads.block_rows)
            && keys.scales.shape[1] > keys.codes.shape[1].div_ceil(heads.block_rows)
    };
    let Some(keys) = find(&names[0]).filter(is_padded) else {
        return Ok(());
    };
    let error = || not_sharded(&keys.codes.stored, heads);
    let parts = [keys.clone(), find(&names[1]).ok_or_else(error)?];
    let matrices = [
        ShardedMatrix::new(&parts[..1], 0..keys.rows, heads),
        ShardedMatrix::new(&parts, keys.rows..keys.rows + parts[1].rows, heads),
    ];
    for ((name, part), matrix) in names.into_iter().zip(&parts).zip(matrices) {
        part.remove_from(store);
        store.insert_encoded(name, matrix.ok_or_else(error)?);
    }
    Ok(())
}

fn not_sharded(stored: &StoredTensor, heads: AttentionShards) -> ImportError {
    let problem = format!(
        "has `{}`, but not in FP8 with the scales of {} shards, so the order of its rows is unknown; \
         use the publisher's FP8 checkpoint, or one with separate q_proj, k_proj and v_proj",
        stored.name, heads.count
    );
    unsupported_file(stored.file.path(), problem)
}
