//! Tests that each descriptor has exactly one encoding, and that no other bytes decode.

use super::*;
use crate::circuit::descriptor::Sections;
use crate::circuit::descriptor::{
    Accumulated, Branch, BranchNorm, Decoder, DecoderLayer, Descriptor, EmbedSpec, Encoder, Head,
    HeadNorm, Int16Head, Int16Layer, Int16Model, LayerSpec, NormSpec, OutputSpec, Requant,
    Residual, ResidualProjection, Rotary, Rotated, ScoreCap, Stop, TokenEmbed,
};
use crate::circuit::{PublicInput, build, exp_tables};

fn encoder_fixture() -> Descriptor {
    let norm = NormSpec { eps: 1 << 14 };
    let requant = Requant {
        e: 8,
        k: 12,
        m: vec![1, 255],
        b: vec![-5, 1 << 20],
        lo: -4071,
        hi: 4071,
    };
    let residual = Residual {
        shift: 5,
        gain: vec![-1, 2],
        bias: vec![3, -4],
        mult: vec![5, 6],
        norm: norm.clone(),
    };
    let layer = LayerSpec {
        q: requant.clone(),
        k: requant.clone(),
        v: requant.clone(),
        score_shift: 7,
        o: Stop { e: 4 },
        attn_residual: residual.clone(),
        up: requant,
        activation: vec![-1, 0, 1],
        down: Stop { e: 9 },
        ffn_residual: residual,
    };
    Descriptor::Encoder(Encoder {
        name: "sample".into(),
        vocab: 10,
        positions: 8,
        types: 1,
        width: 2,
        heads: 1,
        head_dim: 2,
        ffn: 2,
        tile_k_log: 1,
        tile_n_log: 1,
        row_log: 6,
        blowup_log: 2,
        embed: EmbedSpec {
            scale: vec![7, 8],
            shift: 5,
            norm,
        },
        layers: vec![layer.clone(), layer],
        output: OutputSpec {
            gain_bits: vec![1, 2],
            bias_bits: vec![3, 4],
        },
    })
}

fn int8_fixture() -> Descriptor {
    let norm = NormSpec { eps: 1 << 15 };
    let requant = Requant {
        e: 8,
        k: 12,
        m: vec![1, 255],
        b: vec![-5, 1 << 20],
        lo: -4071,
        hi: 4071,
    };
    let rotary = Rotary {
        gain: vec![1 << 14, -7],
        shift: 14,
    };
    let q = Rotated {
        linear: requant.clone(),
        norm: None,
        rotary,
        limit: 2035,
    };
    let k = Rotated {
        norm: Some(HeadNorm { norm: norm.clone() }),
        ..q.clone()
    };
    let unnormed_branch = Branch {
        norm: None,
        shift: 5,
        mult: vec![9, 8],
    };
    let normed_branch = Branch {
        norm: Some(BranchNorm {
            shift: 3,
            mult: vec![1, 2],
            norm: norm.clone(),
        }),
        ..unnormed_branch.clone()
    };
    let layer = DecoderLayer {
        attn_norm: norm.clone(),
        q,
        k,
        v: requant.clone(),
        score_shift: 7,
        score_cap: Some(ScoreCap {
            e: 3,
            table: vec![4, -4],
        }),
        window: 4096,
        o: Accumulated { e: 4, limbs: 1 },
        attn_branch: unnormed_branch,
        ffn_norm: norm.clone(),
        gate: requant,
        activation: vec![-1, 0, 1],
        up: Stop { e: 9 },
        product: Stop { e: 10 },
        down: Accumulated { e: 11, limbs: 2 },
        ffn_branch: normed_branch,
    };
    Descriptor::Int8(Decoder {
        name: "decoder".into(),
        vocab: 10,
        positions: 8,
        width: 2,
        heads: 2,
        kv_heads: 1,
        head_dim: 2,
        ffn: 2,
        tile_k_log: 1,
        tile_n_log: 1,
        row_log: 6,
        blowup_log: 2,
        embed: TokenEmbed {
            limbs: 2,
            scale: vec![7, 8],
            shift: 5,
        },
        frequencies: vec![u64::MAX],
        layers: vec![
            layer.clone(),
            DecoderLayer {
                score_cap: None,
                ..layer
            },
        ],
        head: Head {
            norm,
            linear: Stop { e: 7 },
            mult: vec![1; 10],
        },
    })
}

fn int16_fixture() -> Descriptor {
    let norm = NormSpec { eps: 1 << 16 };
    let gated = Int16Layer {
        attn_norm: norm.clone(),
        q_bias: vec![-9, 1 << 29, 0, 3],
        k_bias: vec![7, -7],
        score_shift: 7,
        window: 4096,
        o: ResidualProjection {
            low: 8,
            shift: 1,
            bias: vec![5, -6],
        },
        ffn_norm: norm.clone(),
        gate_bias: vec![-1, 1],
        activation: vec![-300, -301, -174, -302].into(),
        gated: Some(12),
        down: ResidualProjection {
            low: 10,
            shift: 2,
            bias: Vec::new(),
        },
        features: Default::default(),
    };
    let ungated = Int16Layer {
        q_bias: Vec::new(),
        activation: vec![1 << 19].into(),
        gated: None,
        window: 0,
        ..gated.clone()
    };
    Descriptor::Int16(Int16Model {
        name: "language".into(),
        vocab: 3,
        positions: 8,
        width: 2,
        heads: 2,
        kv_heads: 1,
        head_dim: 2,
        ffn: 2,
        tile_k_log: 1,
        tile_n_log: 1,
        row_log: 6,
        blowup_log: 2,
        stream_log: 25,
        hidden_weights: false,
        hidden_biases: 0,
        one_witness: false,
        learned_positions: true,
        frequencies: vec![u64::MAX],
        layers: vec![gated, ungated],
        head: Int16Head {
            norm,
            bias: vec![i32::MIN, 0, i32::MAX],
            fraction: None,
        },
    })
}

/// Returns the int16 decoder fixture with support for sampling.
fn sampling_fixture() -> Descriptor {
    let Descriptor::Int16(mut d) = int16_fixture() else {
        unreachable!("the fixture is an int16 decoder")
    };
    d.head.fraction = Some(21);
    Descriptor::Int16(d)
}

/// Marks an int16 decoder's weights as hidden.
fn with_hidden_weights(sample: Descriptor) -> Descriptor {
    let Descriptor::Int16(mut d) = sample else {
        unreachable!("the fixture is an int16 decoder")
    };
    d.hidden_weights = true;
    Descriptor::Int16(d)
}

fn with_hidden_biases(d: Descriptor) -> Descriptor {
    let Descriptor::Int16(d) = with_hidden_weights(d) else {
        unreachable!("the fixture is an int16 decoder")
    };
    Descriptor::Int16(Int16Model {
        hidden_biases: 0b10_0101,
        ..d
    })
}

fn with_one_witness_section(mut d: Descriptor) -> Descriptor {
    d.set_sections(&Sections::default().with_one_witness())
        .expect("a 16-bit decoder");
    d
}

fn all_fixtures() -> [Descriptor; 10] {
    let [greedy, sampling] = [int16_fixture(), sampling_fixture()];
    let [greedy_hidden_biases, sampling_hidden_biases] = [
        with_hidden_biases(greedy.clone()),
        with_hidden_biases(sampling.clone()),
    ];
    let [greedy_one_witness, sampling_one_witness] = [
        with_one_witness_section(greedy.clone()),
        with_one_witness_section(sampling.clone()),
    ];
    [
        encoder_fixture(),
        int8_fixture(),
        with_hidden_weights(greedy.clone()),
        greedy,
        with_hidden_weights(sampling.clone()),
        sampling,
        greedy_hidden_biases,
        sampling_hidden_biases,
        greedy_one_witness,
        sampling_one_witness,
    ]
}

/// Builds a version 3 encoding from raw section bytes and the fields of `d`, which must have no
/// sections.
fn with_section_bytes(sections: &[u8], d: &Descriptor) -> Vec<u8> {
    // The first six bytes, the magic and the version, are replaced.
    [&b"OBKD\x03\x00"[..], sections, &encode(d)[6..]].concat()
}

#[test]
fn sections_have_one_encoding_and_unknown_tags_are_rejected() {
    let without_sections = sampling_fixture();
    // The bytes are the section count, the tag and the four-byte payload length.
    let one_witness = [1, 1, 0, 0, 0, 0];
    assert_eq!(
        encode(&with_one_witness_section(without_sections.clone())),
        with_section_bytes(&one_witness, &without_sections)
    );
    let unknown = DecodeError::Flag("section.tag", 200);
    assert!(
        unknown
            .to_string()
            .contains("section 200, which this build does not know"),
        "{unknown}"
    );
    let rejected: [(&[u8], DecodeError); 6] = [
        (&[0], DecodeError::Flag("section.count", 0)),
        (
            &[2, 1, 0, 0, 0, 0, 1, 0, 0, 0, 0],
            DecodeError::Flag("section.order", 1),
        ),
        (
            &[2, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0],
            DecodeError::Flag("section.order", 0),
        ),
        (&[2, 1, 0, 0, 0, 0, 200, 0, 0, 0, 0], unknown),
        (&[1, 0, 0, 0, 0, 0], DecodeError::Flag("section.tag", 0)),
        (
            &[1, 1, 1, 0, 0, 0, 9],
            DecodeError::Length {
                field: "section.one_witness",
                length: 1,
                max: 0,
            },
        ),
    ];
    for (sections, error) in rejected {
        assert_eq!(
            decode(&with_section_bytes(sections, &without_sections)),
            Err(error),
            "{sections:?}"
        );
    }
    for (other, kind) in [
        (encoder_fixture(), 0),
        (int8_fixture(), 1),
        (with_hidden_weights(without_sections.clone()), 5),
    ] {
        assert_eq!(
            decode(&with_section_bytes(&one_witness, &other)),
            Err(DecodeError::Flag("kind", kind))
        );
    }
    let mut removed = with_one_witness_section(without_sections.clone());
    removed
        .set_sections(&Sections::default())
        .expect("removing all sections is always allowed");
    assert_eq!(removed, without_sections);
}

#[test]
fn every_kind_of_descriptor_round_trips() {
    for d in all_fixtures() {
        assert_eq!(decode(&encode(&d)), Ok(d));
    }
}

#[test]
fn truncated_or_extended_bytes_are_rejected() {
    for d in all_fixtures() {
        let mut bytes = encode(&d);
        for n in 0..bytes.len() {
            assert!(
                matches!(decode(&bytes[..n]), Err(DecodeError::Truncated(_))),
                "prefix {n}"
            );
        }
        bytes.push(0);
        assert_eq!(decode(&bytes), Err(DecodeError::Trailing(1)));
    }
}

#[test]
fn accepted_bytes_are_canonical() {
    // Corrupt each byte in turn. Any input that still decodes must encode to the same bytes.
    for d in all_fixtures() {
        let bytes = encode(&d);
        for n in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[n] ^= 0x81;
            if let Ok(d) = decode(&changed) {
                assert_eq!(encode(&d), changed, "byte {n}");
            }
        }
    }
}

/// The memory used to build circuits must be bounded by the descriptor's file size, not by the
/// dimensions that it declares.
#[test]
fn small_descriptor_cannot_cause_large_allocations() {
    let build_error = |change: &dyn Fn(&mut Encoder)| {
        let mut d = encoder_fixture();
        change(d.encoder_mut().expect("an encoder"));
        let input = PublicInput::text(vec![1]);
        (0..2)
            .find_map(|segment| build(&d, &exp_tables(), &input, segment).err())
            .expect("the descriptor should be rejected")
            .to_string()
    };
    let shrink_tiles = |e: &mut Encoder| (e.tile_k_log, e.tile_n_log) = (0, 0);
    let reason = build_error(&|e| (shrink_tiles(e), e.vocab = 1 << 28, e.layers.clear()).0);
    assert!(reason.contains("too small tiles"), "{reason}");
    let reason = build_error(&|e| e.ffn = 1 << 13);
    assert!(reason.contains("wrong length"), "{reason}");
}

#[test]
fn forged_lengths_are_bounded() {
    let mut bytes = encode(&encoder_fixture());
    // Bytes 7 to 10 are the length of the name.
    bytes[7..11].copy_from_slice(&u32::MAX.to_le_bytes());
    assert!(matches!(
        decode(&bytes),
        Err(DecodeError::Length { field: "name", .. })
    ));
}
