//! Tests that int16 decoder circuits build for the shapes of published models, and that their cost
//! scales with the number of tokens.

mod features;

use super::super::descriptor::{
    Descriptor, HeadOrder, Int16Head, Int16Layer, Int16Model, NormSpec, ResidualProjection,
};
use super::super::segment::{Column, Lookup, PublicColumn};
use super::super::{BuildError, Circuit, PublicInput, Sampling, Sequence, build, exp_tables};
use crate::verifier::final_sumcheck::{point_len, value_rows};

/// The dimensions of a model.
#[derive(Clone, Copy, Debug)]
struct Dimensions {
    vocab: u32,
    width: u32,
    heads: u32,
    kv_heads: u32,
    head_dim: u32,
    ffn: u32,
}

const GPT2: Dimensions = Dimensions {
    vocab: 50_257,
    width: 768,
    heads: 12,
    kv_heads: 12,
    head_dim: 64,
    ffn: 3072,
};
const SMOLLM2: Dimensions = Dimensions {
    vocab: 49_152,
    width: 576,
    heads: 9,
    kv_heads: 3,
    head_dim: 64,
    ffn: 1536,
};

/// Returns a one-layer model with these dimensions: with biases and learned positions like GPT-2,
/// or else with RoPE and a gated feed-forward block.
fn model_with_shape(shape: Dimensions, is_gpt2: bool) -> Int16Model {
    let Dimensions {
        vocab,
        width,
        heads,
        kv_heads,
        head_dim,
        ffn,
    } = shape;
    let order = HeadOrder {
        heads,
        kv_heads,
        head_dim,
    };
    let pairs = order.part_log() - usize::from(!is_gpt2);
    let log = |n: u32| n.trailing_zeros() as u8;
    let tile = log(width)
        .min(log(ffn))
        .min((order.low_log() + pairs) as u8)
        .min(7);
    let norm = NormSpec { eps: 1 << 20 };
    let bias = |n: u32| {
        if is_gpt2 {
            vec![-7; n as usize]
        } else {
            Vec::new()
        }
    };
    let residual = |low| ResidualProjection {
        low,
        shift: 1,
        bias: bias(width),
    };
    let layer = Int16Layer {
        attn_norm: norm.clone(),
        q_bias: bias(heads * head_dim),
        k_bias: Vec::new(),
        score_shift: 7,
        window: 0,
        o: residual(8),
        ffn_norm: norm.clone(),
        gate_bias: bias(ffn),
        activation: (0..1 << 16).map(|y| (y - (1 << 15)).max(0)).collect(),
        gated: (!is_gpt2).then_some(6),
        down: residual(9),
        features: Default::default(),
    };
    Int16Model {
        hidden_weights: false,
        hidden_biases: 0,
        one_witness: false,
        name: String::new(),
        vocab,
        positions: 1024,
        width,
        heads,
        kv_heads,
        head_dim,
        ffn,
        tile_k_log: tile,
        tile_n_log: tile,
        row_log: 17,
        blowup_log: 2,
        stream_log: 27,
        learned_positions: is_gpt2,
        frequencies: if is_gpt2 {
            Vec::new()
        } else {
            (1..=u64::from(head_dim) / 2)
                .map(|j| (1 << 60) / j)
                .collect()
        },
        layers: vec![layer],
        head: Int16Head {
            norm,
            bias: bias(vocab),
            fraction: Some(16),
        },
    }
}

fn build_all_segments(d: &Descriptor, prompt: u32, completion: u32) -> Vec<Circuit> {
    let ids = vec![1; (prompt + completion) as usize];
    let input = PublicInput {
        ids,
        sequences: vec![Sequence::greedy(prompt, completion)],
        output: Vec::new(),
    };
    (0..)
        .take(d.int16().unwrap().layers.len() + 2)
        .map(|s| {
            build(d, &exp_tables(), &input, s)
                .unwrap_or_else(|e| panic!("segment {s} of {prompt} + {completion}: {e}"))
        })
        .collect()
}

/// Returns the number of committed cells, excluding table multiplicities, and the number of
/// looked-up rows.
fn cost(circuit: &Circuit) -> [u64; 2] {
    let multiplicities: u64 = circuit.tables.iter().map(|t| 1 << t.log_size).sum();
    [
        circuit.placement().1 - multiplicities,
        circuit.lookups.iter().map(|l| 1 << l.log_size).sum(),
    ]
}

/// Every block of 64 tokens costs the same, and only attention adds a cost per pair of blocks. The
/// token count is not padded to a power of two.
#[test]
fn published_shapes_build_and_cost_scales_with_token_count() {
    for (shape, is_gpt2) in [(GPT2, true), (SMOLLM2, false)] {
        let model = model_with_shape(shape, is_gpt2);
        // Each attention score needs four committed values and two lookups.
        let attention = [4, 2].map(|per_score| per_score * 64 * 64 * u64::from(model.heads));
        let d = Descriptor::Int16(model);
        let costs = |prompt, completion| {
            build_all_segments(&d, prompt, completion)
                .iter()
                .map(cost)
                .collect::<Vec<_>>()
        };
        let one_block = costs(1, 64);
        for blocks in [2, 3, 5] {
            let mut expected: Vec<_> = one_block
                .iter()
                .map(|cost| cost.map(|count| blocks * count))
                .collect();
            let earlier_pairs = blocks * (blocks - 1) / 2;
            expected[1] = [0, 1].map(|k| expected[1][k] + earlier_pairs * attention[k]);
            assert_eq!(
                costs(1, 64 * blocks as u32),
                expected,
                "{shape:?}, {blocks} blocks"
            );
        }
        // The head looks up only the rows that predict a token.
        assert_eq!(costs(449, 64)[2][1], one_block[2][1], "{shape:?}");
        for (prompt, completion) in [(1, 1), (33, 32), (512, 512), (100, 30)] {
            build_all_segments(&d, prompt, completion);
        }
    }
}

/// The logits of 4,096 tokens over a vocabulary of 2^18 must be counted correctly even by a
/// verifier with a 32-bit `usize`.
#[test]
fn cells_and_lookups_are_counted_beyond_32_bits() {
    let column = |log_size| Column {
        name: String::new(),
        log_size,
    };
    let lookup = |_| Lookup {
        table: 0,
        inputs: Vec::new(),
        log_size: 30,
        masked: None,
    };
    let mut columns = vec![column(4)];
    columns.extend((0..5).map(|_| column(30)));
    let circuit = Circuit {
        columns,
        lookups: (0..5).map(lookup).collect(),
        ..Circuit::default()
    };
    let (offsets, cells) = circuit.placement();
    assert_eq!(
        (offsets, cells),
        (
            vec![5 << 30, 0, 1 << 30, 2 << 30, 3 << 30, 4 << 30],
            (5 << 30) + 16
        )
    );
    assert_eq!(
        circuit.leaves().last().map(|leaf| leaf.offset),
        Some(4 << 30)
    );
    assert_eq!(
        (
            circuit.tree_log(),
            value_rows(&circuit, 20),
            point_len(&circuit, 20)
        ),
        (33, 5 * 1024 + 1, 33)
    );
}

/// Sampling costs one public column per block of logits and no other column. A model whose logits
/// leave no headroom for the noise must reject sampled statements.
#[test]
fn sampling_adds_no_committed_column() {
    let mut model = model_with_shape(SMOLLM2, false);
    let sampling = Some(Sampling {
        temperature: 700,
        seed: 3,
    });
    let input = |sampling| PublicInput {
        ids: vec![1; 9],
        sequences: vec![
            Sequence::greedy(2, 3),
            Sequence {
                sampling,
                ..Sequence::greedy(1, 3)
            },
        ],
        output: Vec::new(),
    };
    let head = |d: &Int16Model, input: &PublicInput| {
        build(&Descriptor::Int16(d.clone()), &exp_tables(), input, 2)
    };
    let greedy = head(&model, &input(None)).unwrap();
    let sampled = head(&model, &input(sampling)).unwrap();
    assert_eq!(
        (greedy.columns.len(), greedy.lookups.len()),
        (sampled.columns.len(), sampled.lookups.len())
    );
    let noise = sampled
        .public
        .iter()
        .filter(|p| matches!(p, PublicColumn::Noise(_)))
        .count();
    assert_eq!(
        (noise, greedy.public.len() + noise),
        (12, sampled.public.len())
    );
    model.head.fraction = None;
    assert!(matches!(
        head(&model, &input(sampling)),
        Err(BuildError::Shape { .. })
    ));
    model.head.fraction = Some(26);
    assert!(matches!(
        head(&model, &input(sampling)),
        Err(BuildError::Shape { .. })
    ));
}
