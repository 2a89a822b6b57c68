//! Tests the kernels that read int16 weights from their matrices. The tiles of the toy models are too
//! small for them.

use crate::common::at_half_rate;
use crate::decoder::fixture::TOY_SECURITY;
use crate::groups::{grouped, proof};
use crate::int16::toys::input;
use obelysk_model::random_model::{RandomModel, Shape};
use obelysk_model::{IntegerModel, WeightSource};
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::circuit::segment::MatrixShape;
use obelysk_protocol::field::{M31, ONE, P, QM31};
use obelysk_protocol::transcript::Blake2s;
use obelysk_shard::kernels::proof::{ProofKernels, join_all_digits};
use obelysk_shard::kernels::reference::Reference;
use obelysk_shard::kernels::simd::Simd;

#[test]
fn folds_equal_the_reference_at_extreme_weights_and_coefficients() {
    let scramble = |i: usize| (i.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 33) as u32 % P;
    let element = |words: [u32; 4]| QM31::from_m31_array(words.map(M31::from_u32_unchecked));
    // The first two have the largest and the smallest limbs.
    let extreme = element([1024 * 2049, (1 << 22) - 1023 * 2049, P - 1, 0]);
    for (inputs, rows) in [(16, 1), (48, 64), (272, 131)] {
        let shape = MatrixShape {
            inputs,
            outputs: 2 * rows,
        };
        let planes = [3, 5].map(|seed| {
            let digit = |i: usize| [i8::MIN, i8::MAX, 0, scramble(seed * i) as i8][i % 4];
            (0..inputs * shape.outputs).map(digit).collect::<Vec<_>>()
        });
        let random = (0..rows).map(|row| element([1, 2, 3, 4].map(|i| scramble(4 * row + i))));
        for low in [vec![extreme; rows], random.collect()] {
            let high = [vec![extreme, ONE]];
            let folded = Simd::default()
                .fold_all_int16(&[shape], &[[&planes[0], &planes[1]]], &low, &high)
                .unwrap();
            let tiles = join_all_digits(&Reference, 2, |d| {
                Reference.fold_tiles(shape, &planes[d], &low)
            });
            assert!(folded.tiles[0].to_host() == tiles, "{rows} rows");
            let vars = inputs.next_power_of_two().ilog2() as usize;
            assert!(
                folded.vectors[0].to_host() == Reference.sum_tiles(shape, &tiles, &high[0], vars)
            );
        }
    }
}

#[test]
fn proofs_verify_with_small_and_large_tiles() {
    for (tile_k_log, tile_n_log, row_log) in [(4, 2, 11), (6, 5, 15)] {
        let shape = Shape {
            layers: 2,
            vocab: 128,
            .."64,1,1,64,192".parse().unwrap()
        };
        let random = RandomModel::int16(&shape, 1);
        let mut model = IntegerModel {
            descriptor: random.descriptor().clone(),
            weights: random.all().unwrap(),
        };
        let Descriptor::Int16(descriptor) = &mut model.descriptor else {
            panic!("not an int16 decoder")
        };
        descriptor.tile_k_log = tile_k_log;
        descriptor.tile_n_log = tile_n_log;
        let model = grouped::<Blake2s>(at_half_rate(model, row_log), &[3, 1], TOY_SECURITY);
        // This verifies the openings against the tiled rows that registration has committed.
        proof::<Blake2s>(&model, &input(&model.model, &[(3, 2)], 0));
    }
}
