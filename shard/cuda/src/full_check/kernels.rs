//! Compares families of kernels directly with the CPU, on sizes that toy proofs do not reach.

use super::{CheckError, ensure_equal};
use crate::generation::Generator;
use crate::{CudaBackend, Device};
use obelysk_model::toy::{self, Int16Toy, Prng};
use obelysk_protocol::circuit::expr::Source;
use obelysk_protocol::circuit::segment::{Circuit, MatrixShape, PublicColumn};
use obelysk_protocol::field::{M31, P, QM31, ZERO};
use obelysk_protocol::masks::Key;
use obelysk_protocol::transcript::{Blake2s, Digest, HashSuite, Poseidon252};
use obelysk_protocol::verifier::plan::{ChipGroup, Plan};
use obelysk_shard::kernels::layer::LayerKernels as _;
use obelysk_shard::kernels::proof::{FinalSums, ProofKernels};
use obelysk_shard::kernels::reference::Reference;
use obelysk_shard::kernels::simd::Simd;
use obelysk_shard::kernels::{CodeShape, CommitKernels, Masks};
use obelysk_shard::prover::commitment::ByteRows;
use obelysk_shard::prover::group_tree::QueryPositions;
use obelysk_shard::prover::joint_tree::JointTreeBuilder;
use obelysk_shard::registration::{EncodeTask, WeightEncoder as _};
use std::sync::Arc;

/// A code whose rows take several passes to encode.
const LONG_CODE: CodeShape = code(13);
/// A code for checks with many rows.
const SHORT_CODE: CodeShape = code(6);
/// The smallest code, because a Poseidon permutation takes tens of thousands of instructions.
const POSEIDON_CODE: CodeShape = code(2);
/// A number of rows that ends inside the third hash block of a leaf.
const ROWS: usize = 35;
/// Number of base-256 digits of an int16 weight.
const DIGITS: usize = 2;
/// The lowest difficulty of a proof of work that is searched on the device.
const GRIND_BITS: u32 = 9;

const fn code(row_log: u32) -> CodeShape {
    CodeShape {
        h: row_log,
        blowup_log: 1,
    }
}

/// Generates the same inputs for the device and for the CPU.
pub(super) struct Inputs(Prng);

impl Inputs {
    pub(crate) fn new() -> Self {
        Self(Prng::new(1))
    }

    /// Returns a base field element. One in eight is the largest, which is closest to overflowing.
    pub(crate) fn base(&mut self) -> M31 {
        match self.0.next_u64() {
            word if word.is_multiple_of(8) => M31::from_u32_unchecked(P - 1),
            word => M31::reduce(word >> 3),
        }
    }

    pub(crate) fn bases(&mut self, len: usize) -> Vec<M31> {
        (0..len).map(|_| self.base()).collect()
    }

    pub(crate) fn extension(&mut self) -> QM31 {
        QM31::from_m31_array(std::array::from_fn(|_| self.base()))
    }

    pub(crate) fn extensions(&mut self, len: usize) -> Vec<QM31> {
        (0..len).map(|_| self.extension()).collect()
    }

    fn bytes(&mut self, len: usize) -> Vec<i8> {
        (0..len).map(|_| self.0.next_u64() as i8).collect()
    }
}

fn masks() -> Masks {
    Masks {
        key: Key::new([1; 32]),
        tail: 12,
        salt: 5,
    }
}

/// Runs the comparisons of the start-up self-test.
pub(super) fn self_test<D: Device>(gpu: &CudaBackend<D>) -> Result<(), CheckError> {
    gpu.first_mismatch()
        .map_or(Ok(()), |what| Err(CheckError::Differs(what)))
}

/// Checks products, sums, bindings and codewords of extension field vectors.
pub(super) fn vectors<D: Device>(gpu: &CudaBackend<D>) -> Result<(), CheckError> {
    let expected = vector_results(&Simd::default());
    ensure_equal("extension field vectors", vector_results(gpu), expected)
}

fn vector_results<K: CommitKernels>(backend: &K) -> Vec<Vec<QM31>> {
    let mut inputs = Inputs::new();
    let [f, g] = [(); 2].map(|()| backend.ext(inputs.extensions(1 << LONG_CODE.h)));
    let [r, s] = [(); 2].map(|()| inputs.extension());
    let codeword = backend.encode_ext(&f, LONG_CODE);
    let vectors = [
        backend.outer(&inputs.extensions(8), &inputs.extensions(50)),
        backend.outer(&inputs.extensions(3), &inputs.extensions(50)),
        backend.weighted_sum(&[(&f, r), (&g, s)]),
        backend.bind(&f, r),
    ];
    let mut results: Vec<_> = vectors.iter().map(|v| backend.to_host(v)).collect();
    let folded = backend.fold_word(&codeword, LONG_CODE, 0, r);
    // Each half of the folded codeword is one block.
    results.push(backend.blocks_at(&folded, LONG_CODE.log_n() - 2, &[0, 1]));
    results
}

/// Checks the codewords of masked rows and of weights, both stored and recomputed in batches.
pub(super) fn codewords<D: Device>(gpu: &CudaBackend<D>) -> Result<(), CheckError> {
    let expected = codeword_results(&Simd::default());
    ensure_equal("stored codewords", &codeword_results(gpu), &expected)?;
    let recomputed = codeword_results(&gpu.with_memory_limit(0));
    ensure_equal("recomputed codewords", recomputed, expected)
}

#[derive(PartialEq)]
struct CodewordResults {
    roots: [Digest; 2],
    symbols: [Vec<M31>; 2],
    evaluations: [Vec<QM31>; 2],
}

fn codeword_results<K: CommitKernels>(backend: &K) -> CodewordResults {
    let mut inputs = Inputs::new();
    let rows = backend.base(inputs.bases(ROWS << SHORT_CODE.h));
    let weights = backend.int8(inputs.bytes((DIGITS * ROWS) << SHORT_CODE.h));
    let point = inputs.extensions(SHORT_CODE.h as usize - 1);
    let positions: Vec<usize> = (0..1 << SHORT_CODE.log_n()).step_by(9).collect();
    let masked = backend.encode_masked(&rows, SHORT_CODE, &masks());
    CodewordResults {
        roots: [
            backend.root(&backend.words_tree::<Blake2s>(&masked, SHORT_CODE)),
            backend.root(&backend.encode_int8::<Blake2s>(&weights, DIGITS, SHORT_CODE, None)),
        ],
        symbols: [
            backend.words_at(&masked, SHORT_CODE, &positions),
            backend.symbols_digits(&weights, DIGITS, SHORT_CODE, &positions),
        ],
        evaluations: [
            backend.partials_base(&rows, &point),
            backend.partials_int8(&weights, &point),
        ],
    }
}

/// Checks the symbols that an opening computes without encoding whole rows.
pub(super) fn opened_symbols<D: Device>(gpu: &CudaBackend<D>) -> Result<(), CheckError> {
    ensure_equal(
        "symbols",
        sparse_symbols(gpu),
        sparse_symbols(&Simd::default()),
    )
}

fn sparse_symbols<K: CommitKernels>(backend: &K) -> [Vec<M31>; 2] {
    // From this length on, a row has several chunks.
    let code = code(15);
    let mut inputs = Inputs::new();
    let values = backend.base(inputs.bases(1 << code.h));
    let weights = backend.int8(inputs.bytes(DIGITS << code.h));
    let queried: Vec<usize> = (5..1 << code.log_n()).step_by(337).collect();
    let queries = QueryPositions::for_group_trees(code.log_n(), &queried);
    [
        backend.symbols_base(&values, code, queries.wide()),
        backend.symbols_digits(&weights, DIGITS, code, queries.wide()),
    ]
}

/// Checks products and folds of weight matrices, with tiles that do and do not suit tensor cores.
pub(super) fn matrices<D: Device>(gpu: &CudaBackend<D>) -> Result<(), CheckError> {
    for (inputs, outputs, tile_log) in [(128, 160, 5), (6, 10, 1)] {
        let shape = MatrixShape { inputs, outputs };
        let expected = matrix_product(&Reference, shape, tile_log);
        ensure_equal("a product", matrix_product(gpu, shape, tile_log), expected)?;
        let expected = matrix_fold(&Reference, shape, tile_log);
        let folded = matrix_fold(gpu, shape, tile_log);
        ensure_equal("a fold", &gpu.to_host(&folded), &expected)?;
        let point = Inputs::new().extensions(tile_log);
        ensure_equal(
            "values of tiles",
            gpu.tile_values(&folded, &point),
            Reference.tile_values(&expected, &point),
        )?;
    }
    Ok(())
}

fn matrix_product<K>(backend: &K, shape: MatrixShape, tile_log: usize) -> Vec<i32>
where
    K: CommitKernels + ProofKernels<Weights = <K as CommitKernels>::Int8>,
{
    const COLUMNS: usize = 70;
    let mut inputs = Inputs::new();
    let weights = backend.int8(inputs.bytes(shape.inputs * shape.outputs));
    let x: Vec<i16> = (0..shape.inputs * COLUMNS)
        .map(|_| inputs.0.next_u64() as i16)
        .collect();
    backend.multiply_kept(shape, &weights, (0, (tile_log, tile_log)), (&x, COLUMNS))
}

fn matrix_fold<K: ProofKernels>(backend: &K, shape: MatrixShape, tile_log: usize) -> K::Ext {
    let mut inputs = Inputs::new();
    let weights = inputs.bytes(shape.inputs * shape.outputs);
    let tiles = backend.fold_tiles(shape, &weights, &inputs.extensions(1 << tile_log));
    let coefficients = inputs.extensions((shape.outputs >> tile_log).next_power_of_two());
    let vars = shape.inputs.next_power_of_two().ilog2() as usize;
    backend.sum_tiles(shape, &tiles, &coefficients, vars)
}

/// Checks a sumcheck round over threshold columns, which the toys' proofs do not compute.
pub(super) fn thresholds<D: Device>(gpu: &CudaBackend<D>) -> Result<(), CheckError> {
    ensure_equal("a round", threshold_round(gpu), threshold_round(&Reference))
}

fn threshold_round<K: ProofKernels>(backend: &K) -> FinalSums {
    const TOKEN_LOG: usize = 2;
    const CHANNELS_LOG: usize = 7;
    const ROWS_LOG: usize = TOKEN_LOG + CHANNELS_LOG;
    let below = |thresholds| PublicColumn::Below {
        thresholds: Arc::new(thresholds),
        log_channels: CHANNELS_LOG,
    };
    let circuit = Circuit {
        token_log: TOKEN_LOG,
        public: vec![below(vec![0, 1, 77, 128]), below(vec![128, 90, 33, 101])],
        ..Circuit::default()
    };
    let mut inputs = Inputs::new();
    let terms = vec![(
        inputs.extension(),
        vec![Source::Public(0), Source::Public(1)],
    )];
    let chip = ChipGroup {
        log_size: ROWS_LOG,
        point: inputs.extensions(ROWS_LOG),
        terms,
    };
    let plan = Plan {
        claim: ZERO,
        linear: Vec::new(),
        chips: vec![chip],
    };
    backend.final_rounds(&circuit, &plan, &[]).sums(&[])
}

/// Checks the gathering of runs, with which a product skips the zeros of a large vocabulary.
pub(super) fn sparse_runs<D: Device>(gpu: &CudaBackend<D>) -> Result<(), CheckError> {
    const RUN_LOG: usize = 4;
    const LEN: usize = 64;
    let values = Inputs::new().bases(LEN);
    let column = gpu.column(&values);
    let starts = [48, 0, 16];
    let runs = starts.map(|start| (&column, start));
    let mut expected: Vec<QM31> = starts
        .iter()
        .flat_map(|&start| &values[start..start + (1 << RUN_LOG)])
        .map(|&value| value.into())
        .collect();
    expected.resize(LEN, QM31::default());
    let gathered = gpu.to_host(&gpu.gather_runs(&runs, RUN_LOG, LEN));
    ensure_equal("gathered runs", gathered, expected)
}

/// Checks the upload of columns that the CPU has computed, and their division among a group.
pub(super) fn columns<D: Device>(gpu: &CudaBackend<D>) -> Result<(), CheckError> {
    const LEN: usize = 1024;
    let mut inputs = Inputs::new();
    let columns = vec![inputs.bases(LEN), inputs.bases(LEN)];
    // A group that has the same GPU twice reaches the kernels of groups on any machine.
    let group = gpu.with_peers(std::slice::from_ref(gpu));
    let witness = group
        .with_shard_threshold(0)
        .laid(columns.clone(), &[0, LEN], 2 * LEN);
    ensure_equal("rows", witness.rows.to_host(), columns.concat())?;
    let on_device: Vec<_> = witness.columns.iter().map(|c| c.to_host()).collect();
    ensure_equal("columns", on_device, columns)
}

/// Checks the trees of public and of hidden weights, which are streamed in the smallest tiles.
pub(super) fn registration<D: Device>(gpu: &CudaBackend<D>) -> Result<(), CheckError> {
    let public = ByteRows {
        bytes: Inputs::new().bytes((DIGITS * ROWS) << SHORT_CODE.h),
        digits: DIGITS,
        masks: None,
    };
    for rows in [public.clone().masked(masks()), public] {
        let task = EncodeTask::new(rows, SHORT_CODE);
        let nodes = gpu
            .with_memory_limit(0)
            .weight_tree(Blake2s::ID, &task, None)?;
        let expected = Simd::default()
            .encode_weights::<Blake2s>(task, None)
            .map_err(CheckError::stopped)?;
        ensure_equal("a tree of weights", nodes, expected)?;
    }
    Ok(())
}

/// Checks the Poseidon252 module: trees over rows and over blocks, and a proof of work.
pub(super) fn poseidon<D: Device>(gpu: &CudaBackend<D>) -> Result<(), CheckError> {
    let cpu = Simd::default();
    ensure_equal("trees", poseidon_roots(gpu), poseidon_roots(&cpu))?;
    let prefix = [3; 32];
    ensure_equal(
        "a proof of work",
        gpu.grind::<Poseidon252>(&prefix, GRIND_BITS),
        cpu.grind::<Poseidon252>(&prefix, GRIND_BITS),
    )
}

fn poseidon_roots<K: CommitKernels>(backend: &K) -> [Digest; 2] {
    let mut inputs = Inputs::new();
    let rows = backend.base(inputs.bases(ROWS << POSEIDON_CODE.h));
    let codewords = backend.encode_base(&rows, POSEIDON_CODE);
    let vector = backend.ext(inputs.extensions(1 << POSEIDON_CODE.h));
    let codeword = backend.encode_ext(&vector, POSEIDON_CODE);
    [
        backend.root(&backend.words_tree::<Poseidon252>(&codewords, POSEIDON_CODE)),
        backend.root(&backend.blocks_tree::<Poseidon252>(&codeword, 1)),
    ]
}

/// Checks joint trees with packed and hashed parts, in both suites.
pub(super) fn joint_trees<D: Device>(gpu: &CudaBackend<D>) -> Result<(), CheckError> {
    joint_tree::<Blake2s, D>(gpu, SHORT_CODE)?;
    joint_tree::<Poseidon252, D>(gpu, POSEIDON_CODE)
}

fn joint_tree<S: HashSuite, D: Device>(
    gpu: &CudaBackend<D>,
    code: CodeShape,
) -> Result<(), CheckError> {
    let row_counts = [8, 9, 3];
    let kernels = gpu
        .joint_tree_kernels::<S>()
        .ok_or_else(|| CheckError::stopped("the suite has no kernels"))?;
    let cpu = Simd::default();
    let mut inputs = Inputs::new();
    let mut expected = JointTreeBuilder::new::<S>(code.log_n(), row_counts.len());
    let mut states = None;
    for (index, rows) in row_counts.into_iter().enumerate() {
        let values = inputs.bases(rows << code.h);
        expected.push(cpu.base_parts::<S>(&cpu.base(values.clone()), rows, code));
        let parts = kernels.parts(&gpu.base(values), code, None);
        states = Some(kernels.absorb(states, parts, index, row_counts.len()));
    }
    let root = states.map(|states| kernels.nodes_from(states, code.log_n()));
    ensure_equal("a joint tree", root, Some(vec![expected.finish().root()]))
}

/// Checks the generation module. The first generator on a GPU compares it with the CPU.
pub(super) fn generation<D: Device>(gpu: &CudaBackend<D>) -> Result<(), CheckError> {
    let shape = Int16Toy::default();
    let model = toy::int16_with_features(&shape, &[toy::latent_features(&shape)]);
    for model in [model, toy::hybrid(&shape)] {
        Generator::new(&gpu.generation_gpus(), toy::int16_of(&model), 0..1)?;
    }
    Ok(())
}
