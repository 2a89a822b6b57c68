//! Sets each field of an int16 decoder's descriptor in turn to extreme values. The circuit builder
//! must either reject the descriptor or build a circuit in which no equation can wrap mod p. It
//! must never panic.

use obelysk_model::toy::{self, Int16Toy};
use obelysk_protocol::circuit::descriptor::{Descriptor, Int16Model};
use obelysk_protocol::circuit::{PublicInput, Sequence, build, exp_tables, segment_count};
use std::sync::Arc;

const EXTREME_I32: [i32; 7] = [i32::MIN, -40_000, -1, 0, 1, 40_000, i32::MAX];
const EXTREME_U8: [u8; 10] = [0, 1, 2, 9, 13, 17, 26, 28, 64, 255];
const EXTREME_U32: [u32; 8] = [0, 1, 2, 3, 4096, 1 << 20, (1 << 20) + 1, u32::MAX];
const EXTREME_U64: [u64; 5] = [0, 1, 1 << 40, 1 << 62, u64::MAX];

fn u8_fields(descriptor: &mut Int16Model) -> Vec<&mut u8> {
    let layer = &mut descriptor.layers[0];
    let mut out = vec![
        &mut descriptor.tile_k_log,
        &mut descriptor.tile_n_log,
        &mut descriptor.row_log,
        &mut descriptor.blowup_log,
        &mut descriptor.stream_log,
    ];
    out.extend([
        &mut layer.score_shift,
        &mut layer.o.low,
        &mut layer.o.shift,
        &mut layer.down.low,
        &mut layer.down.shift,
    ]);
    out.extend(&mut layer.gated);
    out
}

fn u32_fields(descriptor: &mut Int16Model) -> Vec<&mut u32> {
    let window = &mut descriptor.layers[0].window;
    vec![
        &mut descriptor.vocab,
        &mut descriptor.positions,
        &mut descriptor.width,
        &mut descriptor.heads,
        &mut descriptor.kv_heads,
        &mut descriptor.head_dim,
        &mut descriptor.ffn,
        window,
    ]
}

fn u64_fields(descriptor: &mut Int16Model) -> Vec<&mut u64> {
    let layer = &mut descriptor.layers[0];
    let mut out = vec![
        &mut descriptor.head.norm.eps,
        &mut layer.attn_norm.eps,
        &mut layer.ffn_norm.eps,
    ];
    out.extend(&mut descriptor.frequencies);
    out
}

fn vector_fields(descriptor: &mut Int16Model) -> Vec<&mut Vec<i32>> {
    let layer = &mut descriptor.layers[0];
    vec![
        &mut descriptor.head.bias,
        &mut layer.q_bias,
        &mut layer.k_bias,
        &mut layer.gate_bias,
        &mut layer.o.bias,
        &mut layer.down.bias,
    ]
}

/// Applies each change to each field, one at a time, and builds every segment. Returns the numbers
/// of descriptors that were rejected and that were built.
fn count_outcomes<T>(
    fields: fn(&mut Int16Model) -> Vec<&mut T>,
    changes: &[impl Fn(&mut T)],
) -> [usize; 2] {
    let mut counts = [0, 0];
    let tables = exp_tables();
    let sequences = vec![Sequence::greedy(2, 2), Sequence::greedy(1, 1)];
    let input = PublicInput {
        ids: vec![0; 6],
        sequences,
        output: Vec::new(),
    };
    let default_toy = Int16Toy {
        layers: 1,
        ..Int16Toy::default()
    };
    let ungated_toy = Int16Toy {
        rotates: false,
        positions_learned: true,
        gated: false,
        biases: true,
        ..default_toy
    };
    for toy in [default_toy, ungated_toy] {
        let valid_descriptor = toy::int16_of(&toy::int16(&toy)).clone();
        for i in 0..fields(&mut valid_descriptor.clone()).len() {
            for change in changes {
                let mut descriptor = valid_descriptor.clone();
                change(fields(&mut descriptor).swap_remove(i));
                let descriptor = Descriptor::Int16(descriptor);
                let is_built = (0..segment_count(&descriptor))
                    .all(|segment| build(&descriptor, &tables, &input, segment).is_ok());
                counts[usize::from(is_built)] += 1;
            }
        }
    }
    counts
}

#[test]
fn extreme_numbers_are_rejected_or_harmless() {
    let [rejected, built] =
        count_outcomes(u8_fields, &EXTREME_U8.map(|v| move |x: &mut u8| *x = v));
    assert!(rejected > 100 && built > 20, "{rejected} {built}");
    let [rejected, built] =
        count_outcomes(u32_fields, &EXTREME_U32.map(|v| move |x: &mut u32| *x = v));
    assert!(rejected > 60 && built > 10, "{rejected} {built}");
    // No epsilon or frequency can make an equation wrap: sums of squares are represented with all
    // their digits, and rotations have two factors.
    let [rejected, built] =
        count_outcomes(u64_fields, &EXTREME_U64.map(|v| move |x: &mut u64| *x = v));
    assert!(rejected == 0 && built > 30, "{rejected} {built}");
}

#[test]
fn extreme_vectors_are_rejected_or_harmless() {
    type Change = Box<dyn Fn(&mut Vec<i32>)>;
    let mut changes: Vec<Change> = vec![
        Box::new(Vec::clear),
        Box::new(|x| x.push(1)),
        Box::new(|x| x.truncate(x.len() / 2)),
    ];
    changes.extend(EXTREME_I32.map(|v| Box::new(move |x: &mut Vec<i32>| x.fill(v)) as Change));
    changes.extend(EXTREME_I32.map(|v| {
        Box::new(move |x: &mut Vec<i32>| x.iter_mut().take(1).for_each(|x| *x = v)) as Change
    }));
    let [rejected, built] = count_outcomes(vector_fields, &changes);
    assert!(rejected > 20 && built > 60, "{rejected} {built}");

    fn tables(model: &mut Int16Model) -> Vec<&mut Arc<[i32]>> {
        vec![&mut model.layers[0].activation]
    }
    let of_table = |change: Change| {
        move |table: &mut Arc<[i32]>| {
            let mut entries = table.to_vec();
            change(&mut entries);
            *table = entries.into();
        }
    };
    let changes: Vec<_> = changes.into_iter().map(of_table).collect();
    let [rejected, built] = count_outcomes(tables, &changes);
    assert!(rejected > 6 && built > 0, "{rejected} {built}");
}
