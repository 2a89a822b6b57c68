//! Tests keys and symbols against an independent Blake2s implementation, and checks that keys
//! depend on all their inputs.

use super::*;
use crate::circuit::{PublicInput, Sequence};
use crate::transcript::Blake2s;
use crate::verifier::registered::Registered;
use crate::verifier::seed::input_digest;
use crate::verifier::statement::LazyStatement;

fn hex(key: &Key) -> String {
    hex::encode(key.0)
}

fn root_key() -> Key {
    Key::new(std::array::from_fn(|i| i as u8))
}

/// The expected values come from Python's `hashlib.blake2s` with `key` and `person`.
#[test]
fn keys_and_symbols_match_reference_vectors() {
    let job = root_key().job(3, &[5; 32]);
    assert_eq!(
        hex(&job),
        "28137d602cbd43e315e334917838e13e822ac51eacf099d4e8330aa286414bb4"
    );
    assert_eq!(
        hex(&job.segment(2)),
        "e004f307390ba5f11d37ea95111d6d7a711b4661c05f240d7d7001eac03eb470"
    );
    assert_eq!(
        hex(&job.boundary(2)),
        "85e8e0e6a5171b519d0d9c7347f0570820b31ec3f8ccc5862a59c9889fdb6f08"
    );
    let registered = root_key().registered(&[5; 32], b"sixteen letters.", 2);
    assert_eq!(
        hex(&registered),
        "fb969d5fac4866388ce1fafef99a785131a9d040c1cb7bcf503320738c1e6af3"
    );
    let tail = [
        (0, 327_829_994),
        (1, 1_003_795_265),
        (2, 611_171_919),
        (7, 263_346_017),
        (8, 1_049_563_515),
        (9, 1_467_026_710),
    ];
    for (i, symbol) in tail.into_iter().chain([((1 << 36) + 5, 1_970_819_660)]) {
        assert_eq!(root_key().symbol(Stream::Tail(4), i).0, symbol, "{i}");
    }
    let salt = root_key().symbols(Stream::Salt(4), 0, 3);
    assert_eq!(
        salt,
        [888_803_673, 1_636_333_981, 370_524_574].map(M31::from_u32_unchecked)
    );
    let cells = root_key().symbols(Stream::Cells(4), 0, 3);
    assert_eq!(
        cells,
        [372_493_663, 538_702_500, 947_338_061].map(M31::from_u32_unchecked)
    );
}

#[test]
fn batched_symbols_match_single_symbols() {
    for count in [0, 1, 8, 9, 40] {
        for block in [0, 3] {
            let single_symbols: Vec<M31> = (0..count as u64)
                .map(|i| root_key().symbol(Stream::Salt(1), 8 * block + i))
                .collect();
            assert_eq!(
                root_key().symbols(Stream::Salt(1), block, count),
                single_symbols
            );
        }
    }
}

/// Word 4 of this block equals p, so it must be drawn again. The block was found by searching 2^30
/// words.
#[test]
fn word_equal_to_p_is_resampled() {
    let key = Key::new([7; 32]);
    let block = 181_892_088;
    assert_eq!(key.hash_block(Stream::Salt(0), block, 0)[4], P);
    assert_eq!(key.symbol(Stream::Salt(0), 8 * block + 4).0, 1_361_741_398);
    assert_eq!(key.symbols(Stream::Salt(0), block, 8)[4].0, 1_361_741_398);
}

#[test]
fn derived_keys_are_distinct_and_redacted() {
    let key = root_key();
    let digest = [1; 32];
    let other = [2; 32];
    let mut all = vec![
        key.clone(),
        key.job(0, &digest),
        key.job(1, &digest),
        key.job(0, &other),
    ];
    all.extend((0..3).flat_map(|l| {
        [
            key.segment(l),
            key.boundary(l),
            key.registered(&digest, &[0; 16], l),
        ]
    }));
    all.extend([
        key.registered(&other, &[0; 16], 0),
        key.registered(&digest, &[1; 16], 0),
        Key::new([9; 32]).segment(0),
    ]);
    for (i, key) in all.iter().enumerate() {
        assert!(!all[..i].contains(key), "{i}");
        assert_eq!(format!("{key:?}"), "Key");
    }
    let streams = [
        Stream::Tail(0),
        Stream::Tail(1),
        Stream::Salt(0),
        Stream::Salt(1),
    ]
    .map(|s| key.symbols(s, 0, 8));
    for (i, stream) in streams.iter().enumerate() {
        assert!(!streams[..i].contains(stream), "{i}");
    }
}

/// Different statements never share masks. Only the claimed output is left out of the key, because
/// all runs of a statement share it.
#[test]
fn keys_differ_for_every_change_of_a_statement() {
    let model = Registered::read(include_bytes!(
        "../../../tests/golden/b880065/home/models/decoder/registered.obr"
    ))
    .unwrap();
    let job_key =
        |model: &Registered, ids: &[u32], lengths: &[(u32, u32)], mode: u8, output: &[i64]| {
            let sequences = lengths
                .iter()
                .map(|&(prompt, completion)| Sequence::greedy(prompt, completion))
                .collect();
            let input = PublicInput {
                ids: ids.to_vec(),
                sequences,
                output: Vec::new(),
            };
            let mut statement = LazyStatement::new::<Blake2s>(model, input, mode).unwrap();
            statement.input.output = output.to_vec();
            root_key().job(0, &input_digest::<Blake2s>(model, &statement))
        };
    let baseline = job_key(&model, &[1, 2, 3, 4], &[(2, 2)], 1, &[]);
    assert_eq!(job_key(&model, &[1, 2, 3, 4], &[(2, 2)], 1, &[7]), baseline);
    let mut other = model.clone();
    other.manifest[0] ^= 1;
    let all = [
        baseline,
        job_key(&model, &[1, 2, 3, 5], &[(2, 2)], 1, &[]),
        job_key(&model, &[1, 2, 3], &[(2, 1)], 1, &[]),
        job_key(&model, &[1, 2, 3, 4], &[(1, 3)], 1, &[]),
        job_key(&model, &[1, 2, 3, 4], &[(1, 1), (1, 1)], 1, &[]),
        job_key(&model, &[1, 2, 3, 4], &[(2, 2)], 0, &[]),
        job_key(&model, &[1, 2, 3, 4], &[(2, 2)], 2, &[]),
        job_key(&other, &[1, 2, 3, 4], &[(2, 2)], 1, &[]),
    ];
    for (i, key) in all.iter().enumerate() {
        assert!(!all[..i].contains(key), "{i}");
    }
}
