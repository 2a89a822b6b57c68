//! Tests large tiles (blocks of a weight matrix that are processed at once): the tile values cached
//! by the product sumcheck give the same opening as the weights themselves, on every backend.

use super::fixture::TOY_SECURITY;
use obelysk_model::WeightSource;
use obelysk_model::infer::decoder::generate;
use obelysk_model::random_model::{RandomModel, Shape};
use obelysk_protocol::circuit::segment::MatrixShape;
use obelysk_protocol::circuit::{PublicInput, Sequence};
use obelysk_protocol::field::{QM31, eq_vector};
use obelysk_protocol::transcript::Blake2s;
use obelysk_protocol::verifier::aggregate::{Statement, verify_reduced};
use obelysk_protocol::verifier::mode::MODE_FORKED;
use obelysk_shard::job::{self, LoadedModel};
use obelysk_shard::kernels::CommitKernels;
use obelysk_shard::kernels::proof::ProofKernels;
use obelysk_shard::kernels::reference::Reference;
use obelysk_shard::kernels::simd::Simd;
use obelysk_shard::local;
use obelysk_shard::registration::{Codewords, register_with_codewords};
use std::str::FromStr as _;

/// Builds a model with tiles of 2^7 by 2^8, and more than one tile along every axis.
fn model() -> RandomModel {
    let model = RandomModel::new(
        &Shape {
            vocab: 300,
            // The fields are `width,heads,kv_heads,head_dim,ffn`.
            ..Shape::from_str("256,4,4,128,768").unwrap()
        },
        11,
    );
    let descriptor = model.descriptor().decoder().unwrap();
    assert!(
        descriptor.tile_k_log >= 7 && descriptor.tile_n_log >= 7,
        "tiles of 2^{} x 2^{} are not large",
        descriptor.tile_k_log,
        descriptor.tile_n_log
    );
    model
}

fn input(model: &RandomModel) -> PublicInput {
    let mut ids = vec![3, 200, 17];
    let completion = generate(
        model.descriptor().decoder().unwrap(),
        model as &dyn WeightSource,
        &ids,
        2,
        &[],
    )
    .unwrap();
    ids.extend(&completion);
    PublicInput {
        ids,
        sequences: vec![Sequence::greedy(3, 2)],
        output: Vec::new(),
    }
}

#[test]
#[ignore = "slow"]
fn an_opening_is_the_same_with_and_without_cached_tile_values() {
    let backend = Simd::default();
    let model = model();
    let input = input(&model);
    let dir = tempfile::tempdir().unwrap();
    let registered = register_with_codewords::<Blake2s, _>(
        &backend,
        &model,
        TOY_SECURITY,
        [7; 32],
        dir.path(),
        Codewords::Recomputed,
        &|_| (),
    )
    .unwrap();
    let loaded = LoadedModel::<Blake2s, Simd>::with_tile_limit(
        registered.clone(),
        model,
        dir.path().to_path_buf(),
        0,
    );
    let (proof, _) = local::prove(&backend, &loaded, &input).unwrap();
    verify_reduced::<Blake2s>(&registered, &proof.write()).unwrap();
    let statement = Statement::new::<Blake2s>(&registered, input, MODE_FORKED).unwrap();
    let (seed, _) =
        local::draw_seed::<Blake2s, Simd>(&backend, &registered, &statement, &proof.header.roots);
    let embedded = job::commit(&backend, &loaded, &statement.input, 0, &[]).unwrap();
    let hidden_state = embedded.hidden().unwrap();
    let [proved, unproved] =
        [0, 1].map(|_| job::commit(&backend, &loaded, &statement.input, 1, &hidden_state).unwrap());
    let claims = job::prove(&backend, &loaded, &statement, &seed, 1, &proved).unwrap();
    let [cached, recomputed] = [proved, unproved].map(|committed| {
        job::open_claims(&backend, &loaded, &statement, &seed, 1, &committed, &claims).unwrap()
    });
    assert!(cached == recomputed && cached == proof.segments[1].opening);
}

#[test]
fn folding_by_tiles_equals_folding_the_whole_matrix() {
    let inputs = 384;
    let outputs = 256;
    let tile_inputs_log = 7;
    let tile_outputs_log = 6;
    let shape = MatrixShape { inputs, outputs };
    let data: Vec<i8> = (0..inputs * outputs)
        .map(|i| ((i * 7919) % 255) as i32 - 127)
        .map(|v| v as i8)
        .collect();
    let point: Vec<QM31> = (0..15)
        .map(|i| QM31::from_u32_unchecked(i + 2, 5 * i, 9, 1 << i))
        .collect();
    let eq_low = eq_vector(&point[..tile_outputs_log]);
    let eq_high = eq_vector(&point[tile_outputs_log..8]);
    let eq_all = eq_vector(&point[..8]);
    let reference = Reference;
    let backend = Simd::default();
    let reference_fold = reference.fold_tiles(shape, &data, &eq_low);
    let simd_fold = backend.fold_tiles(shape, &data, &eq_low);
    // The 384 inputs are padded to `2^9`.
    let full_fold = reference.fold_matrix(shape, &data, &eq_all, 9);
    assert_eq!(
        reference.sum_tiles(shape, &reference_fold, &eq_high, 9),
        full_fold
    );
    let sum = backend.sum_tiles(shape, &simd_fold, &eq_high, 9);
    assert_eq!(CommitKernels::to_host(&backend, &sum), full_fold);
    let values = reference.tile_values(&reference_fold, &point[8..8 + tile_inputs_log]);
    assert_eq!(
        backend.tile_values(&simd_fold, &point[8..8 + tile_inputs_log]),
        values
    );
    // Compute a tile's value from its definition.
    let output_tile = 3;
    let input_tile = 2;
    let mut expected = QM31::default();
    for (n, &x) in eq_low.iter().enumerate() {
        for (i, &y) in eq_vector(&point[8..8 + tile_inputs_log]).iter().enumerate() {
            let w = data[((output_tile << tile_outputs_log) + n) * inputs
                + (input_tile << tile_inputs_log)
                + i];
            expected += x * y * QM31::from(obelysk_protocol::field::signed(i64::from(w)));
        }
    }
    assert_eq!(
        values[output_tile * (inputs >> tile_inputs_log) + input_tile],
        expected
    );
}
