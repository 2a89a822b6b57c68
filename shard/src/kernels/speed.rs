//! Benchmarks the kernels on the local machine. Run with `cargo test --release -p obelysk-shard --
//! --ignored --nocapture speed`.

use super::simd::Simd;
use super::{CodeShape, CommitKernels};
use crate::prover::commitment::{CommittedValues, Oracle, RegisteredOracle};
use crate::prover::opening::{OpeningInput, prove};
use crate::prover::tests::{ClaimKind, Rng, true_claim};
use obelysk_protocol::field::signed;
use obelysk_protocol::transcript::{Blake2s, Transcript};
use obelysk_protocol::verifier::opening::{OpeningParams, OracleClaim};
use obelysk_protocol::verifier::ungrouped::verify_own_opening;
use std::time::Instant;

/// Runs `f` three times and returns the best time in seconds, with the last result.
fn best_time<T>(mut f: impl FnMut() -> T) -> (f64, T) {
    let mut best = f64::INFINITY;
    let mut out = None;
    for _ in 0..3 {
        let start = Instant::now();
        let value = f();
        best = best.min(start.elapsed().as_secs_f64());
        out = Some(value);
    }
    (best, out.unwrap())
}

fn report(name: &str, items: usize, unit: &str, seconds: f64) {
    println!(
        "{name:<34} {:>9.2} ms  {:>8.1} M {unit}/s",
        seconds * 1e3,
        items as f64 / seconds / 1e6
    );
}

#[test]
#[ignore = "benchmark"]
fn speed_of_kernels() {
    let pool = rayon::ThreadPoolBuilder::new()
        .num_threads(1)
        .build()
        .unwrap();
    pool.install(|| {
        let simd = Simd::default();
        let code = CodeShape {
            h: 16,
            blowup_log: 2,
        };
        let row_len = 1usize << 16;
        let cells = 1usize << 18;
        let mut rng = Rng::new(1);
        let rows = 64;
        let all_values = rng.rows(rows, 16);
        let first_rows = |rows: usize| simd.base(all_values[..rows * row_len].to_vec());
        let values = first_rows(rows);
        let bytes: Vec<i8> = (0..rows * row_len).map(|_| rng.next() as i8).collect();
        simd.encode_base(&first_rows(1), code);
        let (elapsed, codewords) = best_time(|| simd.encode_base(&values, code));
        report("encode (code cells)", rows * cells, "cells", elapsed);
        let (elapsed, _) = best_time(|| simd.encode_base(&first_rows(4), code));
        report("encode, 4 rows in warm memory", 4 * cells, "cells", elapsed);
        let (elapsed, _) = best_time(|| simd.words_tree::<Blake2s>(&codewords, code));
        report("tree, 64 rows (code cells)", rows * cells, "cells", elapsed);
        let few_codewords = simd.encode_base(&first_rows(16), code);
        let (elapsed, _) = best_time(|| simd.words_tree::<Blake2s>(&few_codewords, code));
        report("tree, 16 rows (code cells)", 16 * cells, "cells", elapsed);
        let mut leaves = vec![0u8; 4 * rows * cells];
        let (elapsed, _) =
            best_time(|| simd.encode_int8::<Blake2s>(&bytes, 1, code, Some(&mut leaves)));
        report("register int8 (code cells)", rows * cells, "cells", elapsed);
        let (elapsed, _) = best_time(|| simd.encode_int8::<Blake2s>(&bytes, 1, code, None));
        report("register int8, tree only", rows * cells, "cells", elapsed);
        let positions: Vec<usize> = (0..120).map(|i| i * 2161).collect();
        let (elapsed, _) = best_time(|| simd.symbols_int8(&bytes, code, &positions));
        report(
            "120 leaves of int8 rows",
            rows * row_len,
            "weights",
            elapsed,
        );
        let coefficients = rng.felts(rows);
        let (elapsed, combined) = best_time(|| simd.combine_base(&values, 16, &coefficients));
        report("combine base rows", rows * row_len, "cells", elapsed);
        let (elapsed, _) = best_time(|| simd.combine_int8(&bytes, 16, &coefficients));
        report("combine int8 rows", rows * row_len, "weights", elapsed);
        // Rows of `2^16` split into `2^s` slots of `2^14`, so `s = 2` in the reports.
        let point = rng.felts(14);
        let (elapsed, _) = best_time(|| simd.partials_int8(&bytes, &point));
        report("partials int8, s = 2", rows * row_len, "weights", elapsed);
        let (elapsed, _) = best_time(|| simd.partials_base(&values, &point));
        report("partials base, s = 2", rows * row_len, "cells", elapsed);
        let (elapsed, _) = best_time(|| simd.product_round(&combined, &combined));
        report("sumcheck round", row_len, "pairs of felts", elapsed);
        let (elapsed, _) = best_time(|| simd.bind(&combined, coefficients[0]));
        report("bind", row_len, "felts", elapsed);
        let (elapsed, codeword) = best_time(|| simd.encode_ext(&combined, code));
        report("encode extension (code felts)", cells, "felts", elapsed);
        let (elapsed, _) = best_time(|| simd.fold_word(&codeword, code, 0, coefficients[0]));
        report("fold codeword", cells, "felts", elapsed);
        let (elapsed, _) = best_time(|| simd.blocks_tree::<Blake2s>(&codeword, 3));
        report("tree over blocks of 8", cells, "felts", elapsed);
        let (elapsed, nonce) = best_time(|| simd.grind::<Blake2s>(&[5; 32], 20));
        report("grind", nonce as usize + 1, "hashes", elapsed);
    });
}

#[test]
#[ignore = "benchmark"]
fn speed_of_an_opening() {
    // `h` is log2 of the row length. `g_fold` and `g_query` are the bits of grinding before the
    // folding challenges and before the queries.
    let params = OpeningParams {
        h: 16,
        blowup_log: 2,
        tail: 0,
        salt: 0,
        queries: 120,
        g_fold: 8,
        g_query: 20,
    };
    let code = CodeShape {
        h: 16,
        blowup_log: 2,
    };
    let simd = Simd::default();
    let mut rng = Rng::new(2);
    let weights: Vec<i8> = (0..110 << 16).map(|_| rng.next() as i8).collect();
    let as_base: Vec<_> = weights.iter().map(|&w| signed(i64::from(w))).collect();
    let values = rng.rows(100, 16);
    let path = std::env::temp_dir().join(format!("obelysk-speed-{}.obk", std::process::id()));
    let start = Instant::now();
    let registered =
        RegisteredOracle::register::<Blake2s>(&simd, code, weights, &path, true).unwrap();
    println!(
        "register 110 rows                  {:>9.2} ms",
        start.elapsed().as_secs_f64() * 1e3
    );
    let (elapsed, witness) =
        best_time(|| CommittedValues::commit::<Blake2s>(&simd, code, values.clone()));
    println!(
        "commit 100 rows                    {:>9.2} ms",
        elapsed * 1e3
    );
    let oracles: [(&dyn Oracle<Simd>, _, _); 2] = [
        (&registered, &as_base, ClaimKind::Tiles(2)),
        (&witness, &values, ClaimKind::Point),
    ];
    let claims = oracles.map(|(oracle, v, kind)| true_claim(&simd, &mut rng, oracle, v, 16, kind));
    let (elapsed, proof) = best_time(|| {
        let inputs: Vec<_> = oracles
            .iter()
            .zip(&claims)
            .map(|((oracle, _, _), claim)| OpeningInput {
                oracle: *oracle,
                claim: claim.clone(),
                partials: None,
            })
            .collect();
        prove(
            &simd,
            &mut Transcript::<Blake2s>::new("speed"),
            &params,
            &inputs,
        )
        .unwrap()
    });
    println!(
        "open                               {:>9.2} ms",
        elapsed * 1e3
    );
    let statement: Vec<OracleClaim> = oracles
        .iter()
        .zip(&claims)
        .map(|((oracle, _, _), claim)| OracleClaim {
            root: oracle.root(),
            rows: oracle.rows(),
            claim: claim.clone(),
        })
        .collect();
    let (elapsed, verdict) = best_time(|| {
        verify_own_opening(
            &mut Transcript::<Blake2s>::new("speed"),
            &params,
            &statement,
            &proof,
        )
    });
    let mut bytes = Vec::new();
    proof.write(&mut bytes);
    println!(
        "verify                             {:>9.2} ms, proof {} bytes",
        elapsed * 1e3,
        bytes.len()
    );
    std::fs::remove_file(path).unwrap();
    assert_eq!(verdict, Ok(()));
}
