//! Tests registered oracles (the weights committed at registration): their files, and openings that
//! combine them with witness values, on both backends and with several thread counts. Rows have
//! `2^h` values.

use super::{ClaimKind, Rng, params, true_claim};
use crate::kernels::reference::Reference;
use crate::kernels::simd::Simd;
use crate::kernels::{CodeShape, CommitKernels};
use crate::prover::commitment::{CommittedValues, Oracle, RegisteredOracle, RegistrationError};
use crate::prover::opening::{OpeningInput, prove};
use obelysk_protocol::field::signed;
use obelysk_protocol::transcript::{Blake2s, Poseidon252, Transcript};
use obelysk_protocol::verifier::opening::{OpeningParams, OracleClaim};
use obelysk_protocol::verifier::ungrouped::verify_own_opening;
use std::path::PathBuf;

/// A file that is removed when the test ends.
struct TempFile(PathBuf);

impl TempFile {
    fn new(name: &str) -> Self {
        Self(std::env::temp_dir().join(format!("obelysk-{}-{name}.obk", std::process::id())))
    }
}

impl Drop for TempFile {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.0);
    }
}

fn int8_rows(seed: u64, rows: usize, h: u32) -> Vec<i8> {
    let mut rng = Rng::new(seed);
    (0..rows << h).map(|_| rng.next() as i8).collect()
}

/// Opens a registered oracle and a witness oracle together, and returns the proof's bytes.
fn open_mixed<B: CommitKernels>(
    backend: &B,
    p: &OpeningParams,
    file: &TempFile,
    store_codewords: bool,
) -> Vec<u8> {
    let code = CodeShape {
        h: p.h,
        blowup_log: p.blowup_log,
    };
    let weights = int8_rows(1, 21, p.h);
    let as_base: Vec<_> = weights.iter().map(|&w| signed(i64::from(w))).collect();
    let values = Rng::new(2).rows(18, p.h);
    let registered =
        RegisteredOracle::register::<Blake2s>(backend, code, weights, &file.0, store_codewords)
            .unwrap();
    let witness = CommittedValues::commit::<Blake2s>(backend, code, values.clone());
    let mut rng = Rng::new(3);
    let oracles: [(&dyn Oracle<B>, _, _); 2] = [
        (&registered, &as_base, ClaimKind::Tiles(2)),
        (&witness, &values, ClaimKind::Point),
    ];
    let claims = oracles.map(|(o, v, kind)| true_claim(backend, &mut rng, o, v, p.h, kind));
    let pairs = || {
        oracles
            .iter()
            .zip(&claims)
            .map(|((o, _, _), c)| (*o, c.clone()))
    };
    let inputs: Vec<_> = pairs()
        .map(|(oracle, claim)| OpeningInput {
            oracle,
            claim,
            partials: None,
        })
        .collect();
    let proof = prove(
        backend,
        &mut Transcript::<Blake2s>::new("mixed"),
        p,
        &inputs,
    )
    .unwrap();
    let statement: Vec<_> = pairs()
        .map(|(o, claim)| OracleClaim {
            root: o.root(),
            rows: o.rows(),
            claim,
        })
        .collect();
    assert_eq!(
        verify_own_opening(
            &mut Transcript::<Blake2s>::new("mixed"),
            p,
            &statement,
            &proof
        ),
        Ok(())
    );
    let mut bytes = Vec::new();
    proof.write(&mut bytes);
    bytes
}

#[test]
fn proof_bytes_do_not_depend_on_backend_or_threads() {
    let file = TempFile::new("mixed");
    for h in [3, 4, 7, 10] {
        let p = params(h, 2);
        let reference = open_mixed(&Reference, &p, &file, true);
        assert!(
            open_mixed(&Reference, &p, &file, false) == reference,
            "h {h}"
        );
        for threads in [1, 2] {
            let pool = rayon::ThreadPoolBuilder::new()
                .num_threads(threads)
                .build()
                .unwrap();
            for store_codewords in [true, false] {
                let proof =
                    pool.install(|| open_mixed(&Simd::default(), &p, &file, store_codewords));
                assert!(
                    proof == reference,
                    "h {h}, {threads} threads, codewords stored: {store_codewords}"
                );
            }
        }
    }
}

/// Files written by earlier versions also contain the leaf digests.
#[test]
fn all_file_layouts_give_the_same_openings() {
    let code = CodeShape {
        h: 6,
        blowup_log: 1,
    };
    let weights = int8_rows(4, 5, 6);
    let simd = Simd::default();
    let files = ["words", "tree", "upper"].map(TempFile::new);
    let register = |file: &TempFile, store_codewords| {
        RegisteredOracle::register::<Blake2s>(
            &simd,
            code,
            weights.clone(),
            &file.0,
            store_codewords,
        )
        .unwrap()
    };
    let with_codewords = register(&files[0], true);
    let inner_nodes_only = register(&files[2], false);
    // Build the tree-only layout: drop the codewords after the 64-byte header, and set the layout
    // byte.
    let mut bytes = std::fs::read(&files[0].0).unwrap();
    // The codewords are 5 rows of 128 symbols, of 4 bytes each.
    bytes.drain(64..64 + 4 * 5 * 128);
    bytes[9] = 1;
    std::fs::write(&files[1].0, bytes).unwrap();
    let tree_only = RegisteredOracle::open::<Blake2s>(
        &simd,
        code,
        weights.clone(),
        &files[1].0,
        &with_codewords.root(),
    )
    .unwrap();
    let positions = [3, 8, 126];
    let nodes = [(0, 2), (0, 9), (1, 0), (0, 127), (2, 30), (6, 1)];
    for other in [tree_only, inner_nodes_only] {
        assert_eq!(
            other.opened(&simd, &positions, &nodes),
            with_codewords.opened(&simd, &positions, &nodes)
        );
        assert_eq!(
            other.nodes(&simd, &nodes),
            with_codewords.nodes(&simd, &nodes)
        );
    }
}

#[test]
fn a_registered_file_reopens_only_with_its_own_shape_and_root() {
    for store_codewords in [true, false] {
        check_reopening(store_codewords);
    }
}

fn check_reopening(store_codewords: bool) {
    let file = TempFile::new(if store_codewords {
        "again"
    } else {
        "again-tree"
    });
    let code = CodeShape {
        h: 6,
        blowup_log: 1,
    };
    let weights = int8_rows(4, 5, 6);
    let simd = Simd::default();
    let first = RegisteredOracle::register::<Blake2s>(
        &simd,
        code,
        weights.clone(),
        &file.0,
        store_codewords,
    )
    .unwrap();
    let root = first.root();
    let open = |code, rows: usize, root| {
        RegisteredOracle::open::<Blake2s>(&simd, code, weights[..rows << 6].to_vec(), &file.0, root)
    };
    let reopened = open(code, 5, &root).unwrap();
    let positions = [0, 7, 127];
    assert_eq!(
        reopened.leaves(&simd, &positions),
        first.leaves(&simd, &positions)
    );
    let mut wrong_root = root;
    wrong_root[0] ^= 1;
    assert!(matches!(
        open(code, 5, &wrong_root),
        Err(RegistrationError::Root)
    ));
    assert!(matches!(
        open(code, 4, &root),
        Err(RegistrationError::Shape)
    ));
    assert!(matches!(
        open(
            CodeShape {
                h: 6,
                blowup_log: 2
            },
            5,
            &root
        ),
        Err(RegistrationError::Shape)
    ));
    let wrong_suite =
        RegisteredOracle::open::<Poseidon252>(&simd, code, weights.clone(), &file.0, &root);
    assert!(matches!(wrong_suite, Err(RegistrationError::Shape)));
    let size = std::fs::metadata(&file.0).unwrap().len();
    // After the 64-byte header come either all 255 Merkle nodes and the codewords, or only the 127
    // inner nodes.
    assert_eq!(
        size,
        64 + if store_codewords {
            32 * 255 + 4 * 5 * 128
        } else {
            32 * 127
        }
    );
    drop((first, reopened));
    std::fs::write(&file.0, b"short").unwrap();
    assert!(matches!(
        open(code, 5, &root),
        Err(RegistrationError::Shape)
    ));
}
