//! Tests that every SIMD kernel returns the same bytes as the reference backend: for all sizes
//! around the lane count, on every instruction set that the CPU supports, and for any thread count.

use super::layer::LayerKernels as _;
use super::reference::{Reference, join_digit_planes};
use super::simd::Simd;
use super::{CodeShape, CommitKernels, Masks};
use crate::prover::tests::Rng;
use obelysk_protocol::field::{M31, QM31};
use obelysk_protocol::masks::{Key, Stream};
use obelysk_protocol::transcript::{Blake2s, Digest, HashSuite, Poseidon252};
use obelysk_protocol::verifier::code::CodeDomain;
use obelysk_test_support::sample;

/// Returns the code shapes to test, each with a number of rows.
fn shapes() -> impl Iterator<Item = (CodeShape, usize)> {
    let code = |h, blowup_log| CodeShape { h, blowup_log };
    let small = (2..=7).flat_map(move |h| (1..=3).map(move |blowup_log| code(h, blowup_log)));
    small
        .flat_map(|c| [1, 2, 5, 16, 17, 33].map(|rows| (c, rows)))
        .chain([(code(10, 2), 35), (code(17, 1), 2), (code(18, 1), 1)])
}

fn with_threads<T: Send>(threads: usize, f: impl FnOnce() -> T + Send) -> T {
    rayon::ThreadPoolBuilder::new()
        .num_threads(threads)
        .build()
        .unwrap()
        .install(f)
}

#[test]
fn encoding_matches_the_verifier() {
    let mut rng = Rng::new(3);
    for (h, blowup_log) in [(2, 1), (4, 1), (5, 2), (6, 1), (7, 2), (8, 3), (11, 1)] {
        let code = CodeShape { h, blowup_log };
        let row = rng.rows(1, h);
        let message: Vec<QM31> = row.iter().copied().map(QM31::from).collect();
        let fast = Simd::all().into_iter().map(|simd| {
            simd.encode_base(&simd.base(row.clone()), code)
                .symbols()
                .to_vec()
        });
        let codewords: Vec<Vec<M31>> = fast.chain([Reference.encode_base(&row, code).0]).collect();
        let domain = CodeDomain::new(h + blowup_log);
        for position in (0..1usize << (h + blowup_log)).step_by(1 << (h / 2)) {
            let expected = domain.encode_at(0, position, &message);
            assert!(
                codewords
                    .iter()
                    .all(|codeword| QM31::from(codeword[position]) == expected),
                "{code:?} {position}"
            );
        }
    }
}

fn check_codewords_and_trees<S: HashSuite>(simd: &Simd, code: CodeShape, rows: usize) {
    let values = Rng::new(u64::from(code.h) << 8 | rows as u64).rows(rows, code.h);
    let reference = Reference.encode_base(&values, code);
    let fast = simd.encode_base(&simd.base(values.clone()), code);
    assert!(fast.symbols() == reference.0, "{code:?} {rows}");
    let positions: Vec<usize> = (0..1 << code.log_n()).step_by(3).collect();
    let symbols = Reference.words_at(&reference, code, &positions);
    assert_eq!(simd.words_at(&fast, code, &positions), symbols);
    let simd_rows = simd.base(values);
    assert_eq!(simd.symbols_base(&simd_rows, code, &positions), symbols);
    let tree = Reference.words_tree::<S>(&reference, code);
    assert!(
        simd.base_tree::<S>(&simd_rows, code) == tree,
        "{code:?} {rows}, streaming tree"
    );
    assert!(simd.words_tree::<S>(&fast, code) == tree, "{code:?} {rows}");
    assert_eq!(Some(&Reference.root(&tree)), simd.all_nodes(&tree).last());
}

#[test]
fn codewords_and_trees_match_the_reference() {
    for simd in Simd::all() {
        for (code, rows) in shapes() {
            check_codewords_and_trees::<Blake2s>(&simd, code, rows);
        }
        check_codewords_and_trees::<Poseidon252>(
            &simd,
            CodeShape {
                h: 4,
                blowup_log: 1,
            },
            3,
        );
    }
}

/// Covers rows with tails (appended random coefficients) and leaves with salts (random symbols),
/// including the streaming tree and symbols at selected positions.
#[test]
fn masked_rows_match_the_reference() {
    for (h, blowup_log, rows, tail, salt) in [
        (3, 1, 2, 2, 1),
        (6, 2, 17, 4, 5),
        (9, 1, 33, 32, 5),
        (14, 2, 3, 1024, 2),
    ] {
        let code = CodeShape { h, blowup_log };
        let mut rng = Rng::new(h.into());
        let masks = Masks {
            key: Key::new([h as u8; 32]),
            tail,
            salt,
        };
        let digits: Vec<i8> = (0..(2 * rows) << h).map(|_| rng.next() as i8).collect();
        let values = join_digit_planes(&digits, 2);
        let codewords = Reference.encode_masked(&values, code, &masks);
        let positions: Vec<usize> = (0..1 << code.log_n()).step_by(7).chain([1, 0, 1]).collect();
        let symbols = Reference.words_at(&codewords, code, &positions);
        let tree = Reference.words_tree::<Blake2s>(&codewords, code);
        assert_eq!(
            Reference.masked_digits(&Reference.int8(digits.clone()), 2, code, &masks, &positions),
            symbols,
            "{code:?}"
        );
        for simd in Simd::all() {
            let base = simd.base(values.clone());
            assert!(
                simd.encode_masked(&base, code, &masks).symbols() == codewords.0,
                "{code:?}"
            );
            assert!(
                simd.masked_tree::<Blake2s>(&base, code, &masks) == tree,
                "{code:?}"
            );
            assert_eq!(
                simd.masked_symbols(&base, code, &masks, &positions),
                symbols,
                "{code:?}"
            );
            assert_eq!(
                simd.masked_digits(&digits, 2, code, &masks, &positions),
                symbols,
                "{code:?}"
            );
            assert_eq!(
                simd.random(&masks.key, Stream::Cells(1), 1_000),
                masks.key.symbols(Stream::Cells(1), 0, 1_000)
            );
        }
    }
}

fn check_int8_codewords<S: HashSuite>(simd: &Simd, code: CodeShape, rows: usize) {
    let mut rng = Rng::new(77 + rows as u64);
    let values: Vec<i8> = (0..rows << code.h).map(|_| rng.next() as i8).collect();
    let mut leaves = vec![vec![0u8; (4 * rows) << code.log_n()]; 2];
    let reference = Reference.encode_int8::<S>(&values, 1, code, Some(&mut leaves[0]));
    let fast = with_threads(2, || {
        simd.encode_int8::<S>(&values, 1, code, Some(&mut leaves[1]))
    });
    assert!(
        leaves[0] == leaves[1] && fast == reference,
        "{code:?} {rows}"
    );
    assert!(
        simd.encode_int8::<S>(&values, 1, code, None) == reference,
        "{code:?} {rows}"
    );
    assert!(
        Reference.encode_int8::<S>(&values, 1, code, None) == reference,
        "{code:?} {rows}"
    );
}

#[test]
fn position_major_int8_codewords_match_the_reference() {
    for simd in Simd::all() {
        for (code, rows) in shapes().filter(|(c, _)| c.h < 17) {
            check_int8_codewords::<Blake2s>(&simd, code, rows);
        }
        check_int8_codewords::<Poseidon252>(
            &simd,
            CodeShape {
                h: 4,
                blowup_log: 1,
            },
            3,
        );
        check_int8_codewords::<Poseidon252>(
            &simd,
            CodeShape {
                h: 2,
                blowup_log: 1,
            },
            17,
        );
    }
}

#[test]
fn selected_symbols_match_fully_encoded_rows() {
    let mut rng = Rng::new(15);
    for (h, blowup_log, rows) in [
        (2, 1, 3),
        (3, 2, 1),
        (4, 1, 5),
        (5, 2, 17),
        (9, 3, 2),
        (11, 2, 20),
        (13, 2, 2),
        (16, 1, 2),
        (17, 2, 3),
    ] {
        let code = CodeShape { h, blowup_log };
        let weights: Vec<i8> = (0..(2 * rows) << h).map(|_| rng.next() as i8).collect();
        let last_position = (1 << code.log_n()) - 1;
        for positions in sample(
            2,
            [
                vec![],
                vec![0],
                vec![0, 1, last_position],
                vec![last_position, 2, 3, 5],
                vec![0, 1, 2, 4, 6, 7],
            ],
        ) {
            let codewords = [1, 2]
                .map(|digits| Reference.encode_base(&join_digit_planes(&weights, digits), code));
            for simd in Simd::all() {
                for (digits, codewords) in [1, 2].into_iter().zip(&codewords) {
                    let expected = Reference.words_at(codewords, code, &positions);
                    assert_eq!(
                        simd.symbols_digits(&weights, digits, code, &positions),
                        expected,
                        "{simd:?} {code:?} {positions:?}"
                    );
                    assert_eq!(
                        Reference.symbols_digits(&weights, digits, code, &positions),
                        expected
                    );
                }
            }
        }
    }
}

#[test]
fn columns_are_stacked_at_their_committed_offsets() {
    use super::proof::ProofKernels as _;
    let lengths = [64usize, 32, 16, 4, 1];
    let mut rng = Rng::new(8);
    let columns: Vec<Vec<M31>> = lengths
        .iter()
        .map(|&n| (0..n).map(|_| rng.base()).collect())
        .collect();
    // The last column belongs to a sum, so it is not committed and has no offset.
    let offsets = [32usize, 0, 96, 112];
    let simd = Simd::default();
    let [simd_rows, reference_rows] = [
        &simd.laid(columns.clone(), &offsets, 128).rows.to_vec(),
        &Reference.laid(columns.clone(), &offsets, 128).rows,
    ];
    assert_eq!(simd_rows, reference_rows);
    let buffers = simd.laid(columns.clone(), &offsets, 128);
    // `beside` counts the bytes outside the stacked rows: here the sum's single four-byte value.
    assert_eq!((buffers.columns.len(), buffers.beside), (5, 4));
    for (values, column) in columns.iter().zip(&buffers.columns) {
        let eq: Vec<QM31> = (0..values.len()).map(|_| rng.felt()).collect();
        let expected = values
            .iter()
            .zip(&eq)
            .fold(QM31::from(M31::from_u32_unchecked(0)), |sum, (&v, &e)| {
                sum + e * v
            });
        assert_eq!(simd.evaluate(column, &simd.vector(&eq)), expected);
    }
}

#[test]
fn combinations_and_partials_match_the_reference() {
    Simd::all().iter().for_each(check_combinations_and_partials);
}

fn check_combinations_and_partials(simd: &Simd) {
    for (code, rows) in shapes().filter(|(c, _)| c.blowup_log == 1) {
        let mut rng = Rng::new(5 + rows as u64);
        let values = rng.rows(rows, code.h);
        let mut bytes: Vec<i8> = (0..rows << code.h).map(|_| rng.next() as i8).collect();
        bytes[..4].copy_from_slice(&[-128, 127, -127, 0]);
        let coefficients = rng.felts(rows);
        let simd_rows = simd.base(values.clone());
        assert_eq!(
            simd.combine_base(&simd_rows, code.h, &coefficients)
                .to_host(),
            Reference.combine_base(&values, code.h, &coefficients)
        );
        assert_eq!(
            simd.combine_int8(&bytes, code.h, &coefficients).to_host(),
            Reference.combine_int8(&bytes, code.h, &coefficients)
        );
        for slot_log in 0..=2 {
            let point = rng.felts((code.h - slot_log) as usize);
            assert_eq!(
                simd.partials_base(&simd_rows, &point),
                Reference.partials_base(&values, &point)
            );
            assert_eq!(
                simd.partials_int8(&bytes, &point),
                Reference.partials_int8(&bytes, &point)
            );
        }
    }
}

#[test]
fn extension_kernels_match_the_reference() {
    Simd::all().iter().for_each(check_extension_kernels);
}

fn check_extension_kernels(simd: &Simd) {
    for (h, blowup_log) in [(2, 1), (3, 2), (4, 1), (5, 1), (6, 3), (9, 2), (13, 1)] {
        let code = CodeShape { h, blowup_log };
        let mut rng = Rng::new(u64::from(h));
        let f = rng.felts(1 << h);
        let kernel = rng.felts(1 << h);
        let r = rng.felt();
        let simd_f = simd.ext(f.clone());
        let simd_kernel = simd.ext(kernel.clone());
        assert_eq!(
            simd.product_round(&simd_f, &simd_kernel),
            Reference.product_round(&f, &kernel)
        );
        assert_eq!(
            simd.product_round_full(&simd_f, &simd_kernel),
            Reference.product_round_full(&f, &kernel)
        );
        assert_eq!(simd.bind(&simd_f, r).to_host(), Reference.bind(&f, r));
        let (low, high) = f.split_at(1 << (h / 2));
        assert_eq!(simd.outer(low, high).to_host(), Reference.outer(low, high));
        assert_eq!(
            simd.weighted_sum(&[(&simd_f, r), (&simd_kernel, f[0])])
                .to_host(),
            Reference.weighted_sum(&[(&f, r), (&kernel, f[0])])
        );
        let mut codeword = Reference.encode_ext(&f, code);
        let mut fast = simd.encode_ext(&simd_f, code);
        for round in 0..h {
            assert_eq!(fast.to_host(), codeword, "h {h} round {round}");
            for step in 0..=3.min(h + blowup_log - round) {
                let tree = Reference.blocks_tree::<Blake2s>(&codeword, step);
                assert_eq!(simd.blocks_tree::<Blake2s>(&fast, step), tree);
                let blocks = [0, codeword.len() / (1 << step) - 1];
                assert_eq!(
                    simd.blocks_at(&fast, step, &blocks),
                    Reference.blocks_at(&codeword, step, &blocks)
                );
            }
            codeword = Reference.fold_word(&codeword, code, round, r);
            fast = simd.fold_word(&fast, code, round, r);
        }
    }
}

#[test]
fn nonces_match_the_reference_for_both_suites() {
    let prefix: Digest = [3; 32];
    let simd = Simd::default();
    assert_eq!(
        simd.grind::<Blake2s>(&prefix, 13),
        Reference.grind::<Blake2s>(&prefix, 13)
    );
    assert_eq!(
        simd.grind::<Poseidon252>(&prefix, 3),
        Reference.grind::<Poseidon252>(&prefix, 3)
    );
}

#[test]
fn results_do_not_depend_on_thread_count() {
    let code = CodeShape {
        h: 12,
        blowup_log: 2,
    };
    let run = |n| {
        with_threads(n, || {
            let simd = Simd::default();
            let mut rng = Rng::new(1);
            let values = simd.base(rng.rows(19, 12));
            let coefficients = rng.felts(19);
            let combined = simd.combine_base(&values, 12, &coefficients);
            let codeword = simd.encode_ext(&combined, code);
            let trees = [
                simd.words_tree::<Blake2s>(&simd.encode_base(&values, code), code),
                simd.blocks_tree::<Blake2s>(&codeword, 3),
            ];
            (
                trees,
                simd.product_round(&combined, &combined),
                simd.grind::<Blake2s>(&[9; 32], 16),
            )
        })
    };
    assert_eq!(run(1), run(2));
}
