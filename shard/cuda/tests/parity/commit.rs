//! Compares the commitment kernels with the reference backend. A word is a codeword, and `h` is
//! log2 of the length of a row before encoding.

use crate::rng::Rng;
use obelysk_cuda::{CudaBackend, Device};
use obelysk_protocol::field::QM31;
use obelysk_protocol::masks::Key;
use obelysk_protocol::transcript::{Blake2s, Digest, HashSuite, Poseidon252};
use obelysk_shard::kernels::reference::Reference;
use obelysk_shard::kernels::{CodeShape, CommitKernels, HostTree, Masks};

const fn code(row_log: u32, blowup_log: u32) -> CodeShape {
    CodeShape {
        h: row_log,
        blowup_log,
    }
}

/// Code shapes with row counts. They cover every encoding pass, and hash batches that end at
/// various positions.
const SHAPES: [(CodeShape, usize); 8] = [
    (code(2, 1), 1),
    (code(3, 1), 17),
    (code(5, 3), 2),
    (code(7, 1), 67),
    (code(10, 2), 16),
    (code(11, 1), 3),
    (code(12, 1), 2),
    (code(15, 1), 1),
];

/// The most threads in a launch. One row beyond this makes threads loop, so no outer product needs
/// to be longer.
const MAX_LAUNCH_THREADS: usize = 1 << 22;

fn tree_nodes(tree: &HostTree) -> Vec<Digest> {
    tree.flat().to_vec()
}

pub fn check_codewords<S: HashSuite, D: Device>(
    backend: &CudaBackend<D>,
    shape: CodeShape,
    rows: usize,
) {
    let values = Rng::new(u64::from(shape.h) << 8 | rows as u64).bases(rows << shape.h);
    let reference = Reference.encode_base(&values, shape);
    let words = backend.encode_base(&backend.base(values.clone()), shape);
    let positions: Vec<usize> = (0..1 << shape.log_n()).collect();
    assert!(
        backend.words_at(&words, shape, &positions)
            == Reference.words_at(&reference, shape, &positions),
        "{shape:?} {rows}"
    );
    assert!(backend.words_at(&words, shape, &[]).is_empty());
    let expected = Reference.words_tree::<S>(&reference, shape);
    let tree = backend.words_tree::<S>(&words, shape);
    assert!(
        backend.all_nodes(&tree) == tree_nodes(&expected),
        "{shape:?} {rows}"
    );
    assert_eq!(backend.root(&tree), Reference.root(&expected));
    let requested = [
        (0, 1),
        (shape.log_n(), 0),
        (1, 0),
        (shape.log_n() - 1, 1),
        (0, 0),
    ];
    assert_eq!(
        backend.nodes(&tree, &requested),
        Reference.nodes(&expected, &requested)
    );
    // Without enough memory to retain the codewords, they are encoded again.
    let low_memory = backend.with_memory_limit(0);
    let words = low_memory.encode_base(&low_memory.base(values), shape);
    assert!(
        low_memory.all_nodes(&low_memory.words_tree::<S>(&words, shape)) == tree_nodes(&expected),
        "{shape:?} {rows}"
    );
    let sampled_positions: Vec<usize> = positions.iter().copied().step_by(3).collect();
    assert!(
        low_memory.words_at(&words, shape, &sampled_positions)
            == Reference.words_at(&reference, shape, &sampled_positions),
        "{shape:?} {rows}"
    );
}

/// Checks codewords and Merkle trees for every code shape.
pub fn words_and_trees<D: Device>(backend: &CudaBackend<D>) {
    for (shape, rows) in SHAPES {
        check_codewords::<Blake2s, D>(backend, shape, rows);
    }
}

/// Checks hiding commitments (random coefficients appended to rows, random salts in leaves), both
/// with retained and with re-encoded codewords.
pub fn masked<D: Device>(backend: &CudaBackend<D>) {
    for (shape, rows) in SHAPES.into_iter().filter(|(c, _)| c.h <= 12) {
        let mut rng = Rng::new(u64::from(shape.h) << 8 | rows as u64);
        let values = rng.bases(rows << shape.h);
        for (tail, salt) in [(1 << (shape.h - 1), 5), (0, 5), (2, 0)] {
            let masks = Masks {
                key: Key::new([shape.h as u8; 32]),
                tail,
                salt,
            };
            let expected = Reference.encode_masked(&values, shape, &masks);
            let tree = tree_nodes(&Reference.words_tree::<Blake2s>(&expected, shape));
            let sampled_positions: Vec<usize> = (0..1 << shape.log_n()).step_by(3).collect();
            for backend in [backend.clone(), backend.with_memory_limit(0)] {
                let words = backend.encode_masked(&backend.base(values.clone()), shape, &masks);
                assert!(
                    backend.all_nodes(&backend.words_tree::<Blake2s>(&words, shape)) == tree,
                    "{shape:?} {rows} {tail} {salt}"
                );
                assert!(
                    backend.words_at(&words, shape, &sampled_positions)
                        == Reference.words_at(&expected, shape, &sampled_positions)
                );
            }
            let message = rng.felts(1 << shape.h);
            let tail = rng.felts(tail as usize);
            let word =
                backend.encode_tailed(&CommitKernels::ext(backend, message.clone()), &tail, shape);
            assert!(
                backend.to_host(&word) == Reference.encode_tailed(&message, &tail, shape),
                "{shape:?} {}",
                tail.len()
            );
        }
    }
}

/// Checks each kind of tree, and grinding, once with this suite.
pub fn check_suite<S: HashSuite, D: Device>(backend: &CudaBackend<D>) {
    check_codewords::<S, D>(backend, code(3, 1), 2);
    for digits in [1, 2] {
        check_int8_codewords::<S, D>(backend, code(2, 1), 3, digits);
    }
    let f = Rng::new(4).felts(8);
    let expected = Reference.blocks_tree::<S>(&f, 1);
    assert_eq!(
        backend.all_nodes(&backend.blocks_tree::<S>(&CommitKernels::ext(backend, f), 1)),
        tree_nodes(&expected)
    );
    assert_eq!(
        backend.grind::<S>(&[3; 32], 9),
        Reference.grind::<S>(&[3; 32], 9)
    );
}

pub fn check_int8_codewords<S: HashSuite, D: Device>(
    backend: &CudaBackend<D>,
    shape: CodeShape,
    rows: usize,
    digits: usize,
) {
    let values = Rng::new(77 + rows as u64).bytes((digits * rows) << shape.h);
    let mut leaves = vec![vec![0u8; (4 * rows) << shape.log_n()]; 2];
    let expected =
        tree_nodes(&Reference.encode_int8::<S>(&values, digits, shape, Some(&mut leaves[0])));
    let on_device = backend.int8(values.clone());
    let tree = backend.encode_int8::<S>(&on_device, digits, shape, Some(&mut leaves[1]));
    assert!(
        leaves[0] == leaves[1] && backend.all_nodes(&tree) == expected,
        "{shape:?} {rows} {digits}"
    );
    assert!(
        backend.all_nodes(&backend.encode_int8::<S>(&on_device, digits, shape, None)) == expected
    );
    let positions: Vec<usize> = (0..40)
        .map(|i| (i * 7 + 1) % (1 << shape.log_n()))
        .collect();
    assert_eq!(
        backend.symbols_int8(&on_device, shape, &positions),
        Reference.symbols_int8(&values, shape, &positions)
    );
}

/// Checks the encoding of weights with one and with two base-256 digits.
pub fn int8_words<D: Device>(backend: &CudaBackend<D>) {
    for (shape, rows) in SHAPES.into_iter().filter(|(c, _)| c.h <= 12) {
        for digits in [1, 2] {
            check_int8_codewords::<Blake2s, D>(backend, shape, rows, digits);
        }
    }
}

/// Checks linear combinations and partial evaluations of rows.
pub fn combinations<D: Device>(backend: &CudaBackend<D>) {
    for (shape, rows) in
        SHAPES
            .into_iter()
            .chain([(code(4, 1), 1), (code(3, 1), 600), (code(4, 1), 0)])
    {
        let mut rng = Rng::new(5 + rows as u64);
        let values = rng.bases(rows << shape.h);
        let bytes = rng.bytes(rows << shape.h);
        let coefficients = rng.felts(rows);
        let base = backend.base(values.clone());
        let int8 = backend.int8(bytes.clone());
        assert_eq!(
            backend.to_host(&backend.combine_base(&base, shape.h, &coefficients)),
            Reference.combine_base(&values, shape.h, &coefficients)
        );
        assert_eq!(
            backend.to_host(&backend.combine_int8(&int8, shape.h, &coefficients)),
            Reference.combine_int8(&bytes, shape.h, &coefficients)
        );
        for s in 0..=2 {
            let point = rng.felts((shape.h - s) as usize);
            assert_eq!(
                backend.partials_base(&base, &point),
                Reference.partials_base(&values, &point)
            );
            assert_eq!(
                backend.partials_int8(&int8, &point),
                Reference.partials_int8(&bytes, &point)
            );
        }
    }
}

fn terms<'a, E>(f: &'a E, g: &'a E, r: QM31, s: QM31) -> [(&'a E, QM31); 3] {
    [(f, r), (g, s), (f, s)]
}

/// Checks sumcheck rounds, encoding, codeword folding and trees over extension-field vectors.
pub fn extension_vectors<D: Device>(backend: &CudaBackend<D>) {
    for (h, blowup_log) in [
        (1, 1),
        (2, 1),
        (3, 2),
        (5, 1),
        (6, 3),
        (9, 2),
        (10, 1),
        (13, 1),
    ] {
        let shape = code(h, blowup_log);
        let mut rng = Rng::new(u64::from(h));
        let f = rng.felts(1 << h);
        let g = rng.felts(1 << h);
        let r = rng.felt();
        let device_f = CommitKernels::ext(backend, f.clone());
        let device_g = CommitKernels::ext(backend, g.clone());
        assert_eq!(
            (backend.ext_len(&device_f), backend.to_host(&device_f)),
            (f.len(), f.clone())
        );
        assert_eq!(
            CommitKernels::product_round(backend, &device_f, &device_g),
            CommitKernels::product_round(&Reference, &f, &g)
        );
        assert_eq!(
            backend.product_round_full(&device_f, &device_g),
            Reference.product_round_full(&f, &g)
        );
        assert_eq!(
            backend.to_host(&backend.bind(&device_f, r)),
            Reference.bind(&f, r)
        );
        for cut in [1, 3.min(f.len() - 1), f.len() / 2] {
            let (low, high) = f.split_at(cut);
            let high = &high[..high.len().min(MAX_LAUNCH_THREADS / cut + 1)];
            assert_eq!(
                backend.to_host(&backend.outer(low, high)),
                Reference.outer(low, high)
            );
        }
        let sums = (
            backend.weighted_sum(&terms(&device_f, &device_g, r, g[0])),
            Reference.weighted_sum(&terms(&f, &g, r, g[0])),
        );
        assert_eq!(backend.to_host(&sums.0), sums.1);
        let mut word = Reference.encode_ext(&f, shape);
        let mut device_word = backend.encode_ext(&device_f, shape);
        for round in 0..h {
            assert!(backend.to_host(&device_word) == word, "h {h} round {round}");
            for step in 0..=3.min(h + blowup_log - round) {
                let expected = Reference.blocks_tree::<Blake2s>(&word, step);
                assert!(
                    backend.all_nodes(&backend.blocks_tree::<Blake2s>(&device_word, step))
                        == tree_nodes(&expected)
                );
                let blocks = [word.len() / (1 << step) - 1, 0];
                assert_eq!(
                    backend.blocks_at(&device_word, step, &blocks),
                    Reference.blocks_at(&word, step, &blocks)
                );
            }
            word = Reference.fold_word(&word, shape, round, r);
            device_word = backend.fold_word(&device_word, shape, round, r);
        }
    }
}

/// Checks that the proof-of-work search finds the same nonce as the reference.
pub fn nonces<D: Device>(backend: &CudaBackend<D>) {
    for (seed, bits) in [(1u8, 0), (2, 3), (3, 9), (4, 13), (9, 14)] {
        let prefix: Digest = [seed; 32];
        assert_eq!(
            backend.grind::<Blake2s>(&prefix, bits),
            Reference.grind::<Blake2s>(&prefix, bits),
            "{bits} bits"
        );
    }
    assert_eq!(
        backend.grind::<Poseidon252>(&[3; 32], 3),
        Reference.grind::<Poseidon252>(&[3; 32], 3)
    );
}
