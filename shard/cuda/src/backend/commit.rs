//! Implements [`CommitKernels`] on a device: encoding rows, building Merkle trees, answering
//! queries and grinding (the proof of work before a challenge).

use super::CudaBackend;
use super::codewords::{Rows, Words};
use super::encode::EXTENSION;
use super::fold::{EntryType, Matrix};
use super::joint_tree::JointHasher;
use super::launch::{Buffer, Column, EXT_BYTES, Ext, ext_from_words};
use super::multi_gpu::GpuGroup;
use super::tree::{DeviceSuite, LeafHasher, Tree};
use crate::device::{Arg, Device};
use bytemuck::cast_slice;
use obelysk_model::WeightSource;
use obelysk_protocol::field::{M31, QM31, eq_vector, inner};
use obelysk_protocol::masks::{Key, Stream};
use obelysk_protocol::transcript::{Digest, HashSuite};
use obelysk_protocol::verifier::opening::TreeOpening;
use obelysk_shard::kernels::groups::JointTreeKernels;
use obelysk_shard::kernels::simd::Simd;
use obelysk_shard::kernels::{
    BlockQueries, CodeShape, CommitKernels, InFlight, Masks, join_digit_symbols,
};
use std::ops::Range;

/// Largest grinding difficulty, in bits, that is searched on the host. A few hundred CPU hashes
/// save a round its second wait for the device.
pub(super) const MAX_HOST_GRIND_BITS: u32 = 8;
/// Number of thread blocks that evaluate slots, which fills any GPU.
const SLOT_BLOCKS: usize = 2048;
/// log2 of the shortest part of a slot that such a block takes.
const MIN_PART_LOG: usize = 12;

impl<D: Device> CudaBackend<D> {
    /// Splits the rows into slots of `2^point.len()` entries, and evaluates each slot's multilinear
    /// polynomial at `point`. `bytes` is the size of one entry.
    fn slot_values(
        &self,
        kernel: &'static str,
        rows: &Column<D>,
        bytes: usize,
        point: &[QM31],
    ) -> Vec<QM31> {
        // A thread block evaluates one slot. If they are few, it takes a part, and the CPU joins those.
        let slots = (rows.len >> point.len()).max(1);
        let part_vars = (SLOT_BLOCKS / slots).checked_ilog2().unwrap_or(0) as usize;
        let low_vars = point.len().saturating_sub(part_vars).max(MIN_PART_LOG);
        let (low, high) = point.split_at(low_vars.min(point.len()));
        let on_one_gpu = |gpu: &Self, rows: &Column<D>, _| {
            gpu.inner_products(kernel, &[(&rows.data, rows.len)], &gpu.local_eq(low))
        };
        let on_group = |gpus: &GpuGroup<D>| {
            gpus.map_rows(self, rows, 1 << low.len(), bytes, on_one_gpu)
                .concat()
        };
        let parts = self
            .group_if_sharded(&rows.data)
            .map_or_else(|| on_one_gpu(self, rows, 0), on_group);
        let eq = eq_vector(high);
        let slots = parts.chunks_exact(eq.len());
        slots.map(|slot| inner(slot, &eq)).collect()
    }

    /// Downloads the 32-bit words of several buffers on this GPU, with one wait.
    fn download_all(&self, buffers: &[Buffer<D>]) -> Vec<Vec<u32>> {
        if buffers.is_empty() {
            return Vec::new();
        }
        let all = self.concatenate_local(buffers);
        let mut words = all.read_words(0, all.len() / 4).into_iter();
        let own = |buffer: &Buffer<D>| words.by_ref().take(buffer.len() / 4).collect();
        buffers.iter().map(own).collect()
    }
}

impl<D: Device> CommitKernels for CudaBackend<D> {
    type Base = Column<D>;
    type Int8 = Column<D>;
    type Words = Words<D>;
    type Ext = Ext<D>;
    type ExtWord = Ext<D>;
    type Tree = Tree<D>;

    fn own_memory(&self) -> Option<usize> {
        self.devices()
            .map(|device| device.facts().budget.saturating_mul(self.gpus().len()))
            .min()
    }

    fn free_memory(&self) -> Option<usize> {
        let gpus = self.gpus();
        // The bound lets callers add sizes to that of an unlimited device.
        let fewest = gpus.iter().map(Self::available_bytes).min()?;
        Some(fewest.saturating_mul(gpus.len()).min(usize::MAX / 2))
    }

    // The GPUs of a group wait for each other's columns.
    fn sharing_memory(&self, threads: usize, reserved_bytes: usize) -> Option<Self> {
        self.group.is_none().then(|| Self {
            share_bytes: self.free_bytes().saturating_sub(reserved_bytes) / threads,
            ..self.clone()
        })
    }

    fn run_in_flight(&self, tasks: InFlight<'_>) {
        self.device.run_in_flight(tasks);
    }

    fn joint_tree_kernels<S: HashSuite>(
        &self,
    ) -> Option<Box<dyn JointTreeKernels<Column<D>> + '_>> {
        let suite = DeviceSuite::from_id(S::ID)?;
        Some(Box::new(JointHasher {
            backend: self,
            suite,
        }))
    }

    fn base(&self, values: Vec<M31>) -> Column<D> {
        Column {
            data: self.upload_sharded(cast_slice(&values)),
            len: values.len(),
        }
    }

    fn padded_base(&self, values: &[M31], len: usize) -> Column<D> {
        let data = self.sharded(size_of::<M31>() * len, |gpu, range| {
            let shard = gpu.zeros(range.len() / size_of::<M31>());
            let bytes: &[u8] = cast_slice(values);
            if range.start < bytes.len() {
                shard.write(0, &bytes[range.start..range.end.min(bytes.len())]);
            }
            shard
        });
        Column { data, len }
    }

    fn int8(&self, values: Vec<i8>) -> Column<D> {
        Column {
            data: self.upload_weights(cast_slice(&values)),
            len: values.len(),
        }
    }

    fn overlaps_uploads(&self) -> bool {
        self.device.has_copy_stream()
    }

    fn reserving_int8(&self, len: usize) -> Option<Self> {
        self.with_reserved_weights(len)
    }

    fn gathered_weights(
        &self,
        id: &Digest,
        model: &dyn WeightSource,
        segments: Range<usize>,
    ) -> Option<Column<D>> {
        self.gather_weights(id, model.descriptor(), segments)
    }

    fn ext(&self, values: Vec<QM31>) -> Ext<D> {
        Ext {
            data: self.upload(cast_slice(&super::launch::ext_to_words(&values))),
            len: values.len(),
        }
    }

    fn ext_len(&self, values: &Ext<D>) -> usize {
        values.len
    }

    fn to_host(&self, values: &Ext<D>) -> Vec<QM31> {
        values.to_host()
    }

    fn fetched(&self, _from: &Self, values: &Ext<D>) -> Ext<D> {
        self.fetch_direct(&values.data).map_or_else(
            || self.ext(values.to_host()),
            |data| Ext {
                data,
                len: values.len,
            },
        )
    }

    fn encode_base(&self, rows: &Column<D>, code: CodeShape) -> Words<D> {
        self.codewords(rows, code)
    }

    fn random(&self, key: &Key, stream: Stream, count: usize) -> Vec<M31> {
        self.key_symbols(key, stream, 0, count)
    }

    fn combine_tails(&self, masks: &Masks, coefficients: &[QM31]) -> Vec<QM31> {
        self.combined_tail(masks, coefficients)
    }

    fn encode_masked(&self, rows: &Column<D>, code: CodeShape, masks: &Masks) -> Words<D> {
        self.masked_codewords(rows, code, masks)
    }

    fn words_tree<S: HashSuite>(&self, words: &Words<D>, code: CodeShape) -> Tree<D> {
        let n = 1usize << code.log_n();
        let count = words.codeword_count(code);
        let Some(suite) = DeviceSuite::from_id(S::ID) else {
            let positions: Vec<usize> = (0..n).collect();
            return Self::host_tree::<S>(&self.words_at(words, code, &positions), count);
        };
        let mut hasher = LeafHasher::new(suite, code.log_n(), count);
        self.absorb_all(words, code, &mut hasher);
        // A tree stays resident until its segment is opened, so it goes to the GPU with the most
        // free memory.
        let emptiest = self
            .group_if_sharded(words.data())
            .and_then(|group| group.gpus.iter().max_by_key(|gpu| gpu.free_bytes()));
        hasher.finish(emptiest.unwrap_or(self))
    }

    fn words_at(&self, words: &Words<D>, code: CodeShape, positions: &[usize]) -> Vec<M31> {
        self.leaves_at(words, code, positions)
    }

    fn symbols_base(&self, rows: &Column<D>, code: CodeShape, positions: &[usize]) -> Vec<M31> {
        if rows.data.is_sharded() {
            return self.leaves_at(&self.codewords(rows, code), code, positions);
        }
        self.local_symbols(&Rows::Base(rows), code, positions)
    }

    fn masked_symbols(
        &self,
        rows: &Column<D>,
        code: CodeShape,
        masks: &Masks,
        positions: &[usize],
    ) -> Vec<M31> {
        let symbols = self.symbols_base(rows, code, positions);
        self.mask_leaves(symbols, code, masks, positions)
    }

    fn encode_int8<S: HashSuite>(
        &self,
        rows: &Column<D>,
        digits: usize,
        code: CodeShape,
        leaves: Option<&mut [u8]>,
    ) -> Tree<D> {
        self.resident_weight_tree::<S>(rows, digits, code, leaves)
    }

    fn symbols_int8(&self, rows: &Column<D>, code: CodeShape, positions: &[usize]) -> Vec<M31> {
        if let Some(gpus) = self.group_if_sharded(&rows.data) {
            return gpus.symbols_int8(self, rows, code, positions);
        }
        self.local_symbols(&Rows::Int8(rows, 1), code, positions)
    }

    fn symbols_digits(
        &self,
        rows: &Column<D>,
        digits: usize,
        code: CodeShape,
        positions: &[usize],
    ) -> Vec<M31> {
        if rows.data.is_sharded() {
            let symbols = self.symbols_int8(rows, code, positions);
            return join_digit_symbols(&symbols, digits, positions.len());
        }
        self.local_symbols(&Rows::Int8(rows, digits), code, positions)
    }

    fn masked_digits(
        &self,
        rows: &Column<D>,
        digits: usize,
        code: CodeShape,
        masks: &Masks,
        positions: &[usize],
    ) -> Vec<M31> {
        let symbols = self.symbols_digits(rows, digits, code, positions);
        self.mask_leaves(symbols, code, masks, positions)
    }

    fn nodes(&self, tree: &Tree<D>, indices: &[(u32, usize)]) -> Vec<Digest> {
        self.read_nodes(tree, indices)
    }

    fn all_nodes(&self, tree: &Tree<D>) -> Vec<Digest> {
        self.read_all_nodes(tree)
    }

    fn root(&self, tree: &Tree<D>) -> Digest {
        self.read_root(tree)
    }

    fn combine_base(&self, rows: &Column<D>, row_log: u32, coefficients: &[QM31]) -> Ext<D> {
        if let Some(gpus) = self.group_if_sharded(&rows.data) {
            return gpus.combine_rows(self, rows, row_log, 4, coefficients);
        }
        let count = (rows.len >> row_log).min(coefficients.len()) as u64;
        let matrix = Matrix {
            entry_type: EntryType::Base,
            data: rows.data.arg(),
            rows: count,
            columns: 1 << row_log,
        };
        self.combine_rows(matrix, coefficients, 1 << row_log)
    }

    fn combine_int8(&self, rows: &Column<D>, row_log: u32, coefficients: &[QM31]) -> Ext<D> {
        if let Some(gpus) = self.group_if_sharded(&rows.data) {
            return gpus.combine_rows(self, rows, row_log, 1, coefficients);
        }
        let count = (rows.len >> row_log).min(coefficients.len()) as u64;
        let matrix = Matrix {
            entry_type: EntryType::Int8,
            data: rows.data.arg(),
            rows: count,
            columns: 1 << row_log,
        };
        self.combine_rows(matrix, coefficients, 1 << row_log)
    }

    fn partials_base(&self, rows: &Column<D>, point: &[QM31]) -> Vec<QM31> {
        self.slot_values("dots_base", rows, 4, point)
    }

    fn partials_int8(&self, rows: &Column<D>, point: &[QM31]) -> Vec<QM31> {
        self.slot_values("dots_int8", rows, 1, point)
    }

    fn sum_slots(&self, terms: &[(&Ext<D>, Vec<QM31>)]) -> Vec<Vec<QM31>> {
        let sum = |(v, weights): &(&Ext<D>, Vec<QM31>)| {
            let len = v.len / weights.len();
            let matrix = Matrix {
                entry_type: EntryType::Ext,
                data: v.data.arg(),
                rows: weights.len() as u64,
                columns: len as u64,
            };
            self.combine_rows(matrix, weights, len).data
        };
        let sums: Vec<_> = terms.iter().map(sum).collect();
        let words = self.download_all(&sums);
        words.iter().map(|words| ext_from_words(words)).collect()
    }

    fn evaluate_slots(&self, vectors: &[Ext<D>], point: &[QM31]) -> Vec<Vec<QM31>> {
        let inputs: Vec<_> = vectors.iter().map(|v| (&v.data, v.len)).collect();
        let mut values = self
            .inner_products("dots_ext", &inputs, &self.local_eq(point))
            .into_iter();
        let own = |v: &Ext<D>| values.by_ref().take(v.len >> point.len()).collect();
        vectors.iter().map(own).collect()
    }

    fn outer(&self, low: &[QM31], high: &[QM31]) -> Ext<D> {
        self.outer_product(low, high)
    }

    fn weighted_sum(&self, terms: &[(&Ext<D>, QM31)]) -> Ext<D> {
        let out = self.empty_ext(terms.first().map_or(0, |(v, _)| v.len));
        let vectors = self.upload_u64(
            &terms
                .iter()
                .map(|(v, _)| v.data.address())
                .collect::<Vec<_>>(),
        );
        let weights = self.upload_ext(&terms.iter().map(|t| t.1).collect::<Vec<_>>());
        let count = Arg::U32(terms.len() as u32);
        let n = out.len as u64;
        self.launch_over(
            "weighted_ext",
            n,
            &[
                vectors.arg(),
                weights.arg(),
                count,
                Arg::U64(n),
                out.data.arg(),
            ],
        );
        out
    }

    fn product_round(&self, f: &Ext<D>, k: &Ext<D>) -> [QM31; 2] {
        let [s0, _, s2] = self.product_round_full(f, k);
        [s0, s2]
    }

    fn product_round_full(&self, f: &Ext<D>, k: &Ext<D>) -> [QM31; 3] {
        self.launch_and_read(|out| self.launch_product_round(f, k, out))
    }

    fn product_rounds(&self, f: &[Ext<D>], k: &[Ext<D>]) -> Vec<[QM31; 2]> {
        self.product_rounds_full(f, k)
            .into_iter()
            .map(|[s0, _, s2]| [s0, s2])
            .collect()
    }

    fn product_rounds_full(&self, f: &[Ext<D>], k: &[Ext<D>]) -> Vec<[QM31; 3]> {
        self.launch_batch_and_read(f.iter().zip(k), |(f, k), out| {
            self.launch_product_round(f, k, out)
        })
    }

    fn bind(&self, v: &Ext<D>, r: QM31) -> Ext<D> {
        self.local_bind(v, r)
    }

    fn bind_all(&self, vectors: &[&Ext<D>], r: QM31) -> Vec<Ext<D>> {
        self.bind_vectors(vectors, &[r])
    }

    fn encode_ext(&self, message: &Ext<D>, code: CodeShape) -> Ext<D> {
        let word = self.empty_ext(1 << code.log_n());
        self.encode(EXTENSION, &[message.data.arg()], 1, code, &word.data);
        word
    }

    fn encode_tailed(&self, message: &Ext<D>, tail: &[QM31], code: CodeShape) -> Ext<D> {
        let word = self.empty_ext(1 << code.log_n());
        // A tail is secret, so it stays out of the cache of constants.
        let tails = self.upload(cast_slice(&super::launch::ext_to_words(tail)));

        let (message, code) = self.append_tails(
            message.data.arg(),
            tails.arg(),
            4 * message.len,
            4 * tail.len(),
            1,
            code,
        );
        self.encode(EXTENSION, &[message.arg()], 1, code, &word.data);
        word
    }

    fn fold_word(&self, word: &Ext<D>, code: CodeShape, round: u32, alpha: QM31) -> Ext<D> {
        self.fold_codeword(word, code, round, alpha)
    }

    fn blocks_tree<S: HashSuite>(&self, word: &Ext<D>, step: u32) -> Tree<D> {
        let leaves = word.len >> step;
        // A leaf holds a block of `2^step` extension-field symbols, each of four base-field
        // coordinates.
        let per_leaf = 4usize << step;
        let Some(suite) = DeviceSuite::from_id(S::ID) else {
            let symbols: Vec<M31> = word
                .data
                .read_words(0, 4 * word.len)
                .into_iter()
                .map(M31::from_u32_unchecked)
                .collect();
            return Self::host_tree::<S>(&symbols, per_leaf);
        };
        self.tree_of_blocks(suite, &word.data, per_leaf, leaves.trailing_zeros())
    }

    fn blocks_at(&self, word: &Ext<D>, step: u32, blocks: &[usize]) -> Vec<QM31> {
        let out = self.gather_blocks(&word.data, EXT_BYTES << step, blocks.iter().copied());
        ext_from_words(&out.read_words(0, out.len() / 4))
    }

    fn open_blocks(&self, queries: &[BlockQueries<'_, Self>], step: u32) -> Vec<TreeOpening<QM31>> {
        let symbols = |query: &BlockQueries<'_, Self>| {
            let blocks = query.blocks.iter().copied();
            self.gather_blocks(&query.word.data, EXT_BYTES << step, blocks)
        };
        let mut buffers: Vec<_> = queries.iter().map(symbols).collect();
        buffers.extend(
            queries
                .iter()
                .filter_map(|it| self.gather_nodes(it.tree, &it.nodes)),
        );
        let mut words = self.download_all(&buffers);
        let mut nodes = words.split_off(queries.len()).into_iter();
        let opening = |(query, symbols): (&BlockQueries<'_, Self>, Vec<u32>)| TreeOpening {
            symbols: ext_from_words(&symbols),
            // The trees of a suite without kernels are on the host.
            nodes: nodes.next().map_or_else(
                || self.read_nodes(query.tree, &query.nodes),
                |words| cast_slice(&words).to_vec(),
            ),
        };
        queries.iter().zip(words).map(opening).collect()
    }

    fn grind<S: HashSuite>(&self, prefix: &Digest, bits: u32) -> u64 {
        match DeviceSuite::from_id(S::ID) {
            Some(suite) if bits > MAX_HOST_GRIND_BITS => self.search_nonce(suite, prefix, bits),
            _ => Simd::default().grind::<S>(prefix, bits),
        }
    }
}
