//! Tests the circuit builder for int8 decoders: every model shape builds with no unconstrained
//! column or claim, a descriptor whose equations could wrap mod p is refused, and no descriptor
//! makes the builder panic.

use obelysk_model::preset;
use obelysk_model::validate::outline;
use obelysk_protocol::circuit::attention::ExpTables;
use obelysk_protocol::circuit::descriptor::{Decoder, DecoderLayer, Descriptor};
use obelysk_protocol::circuit::expr::{Expr, Source};
use obelysk_protocol::circuit::rotary::rotation_bounds;
use obelysk_protocol::circuit::segment::{Circuit, Coord, Factor, Value, log2_ceil};
use obelysk_protocol::circuit::{
    self, BuildError, PublicInput, Sequence, exp_tables, segment_count,
};
use obelysk_protocol::verifier::aggregate::MINIMUM_SECURITY_BITS;
use obelysk_protocol::verifier::mode::Mode;
use obelysk_protocol::verifier::registered::{Registered, SecurityParams};
use obelysk_protocol::verifier::soundness;
use obelysk_test_models::toy::{self, DecoderToy};
use std::collections::BTreeSet;
use std::sync::OnceLock;

fn shared_exp_tables() -> &'static ExpTables {
    static TABLES: OnceLock<ExpTables> = OnceLock::new();
    TABLES.get_or_init(exp_tables)
}

/// Builds an input with arbitrary ids from (prompt length, completion length) pairs.
pub fn input(lengths: &[(u32, u32)]) -> PublicInput {
    let sequences: Vec<Sequence> = lengths
        .iter()
        .map(|&(prompt, completion)| Sequence::greedy(prompt, completion))
        .collect();
    let ids = (0..lengths.iter().map(|c| c.0 + c.1).sum())
        .map(|i| i % 20)
        .collect();
    PublicInput {
        ids,
        sequences,
        output: Vec::new(),
    }
}

pub fn build(d: &Decoder, input: &PublicInput) -> Result<Vec<Circuit>, BuildError> {
    let d = Descriptor::Int8(d.clone());
    (0..segment_count(&d))
        .map(|s| circuit::build(&d, shared_exp_tables(), input, s))
        .collect()
}

pub fn descriptor(toy: &DecoderToy) -> Decoder {
    toy::decoder_of(&toy::decoder(toy)).clone()
}

/// A one-layer toy with every option enabled.
pub const ALL_OPTIONS_TOY: DecoderToy = DecoderToy {
    seed: 3,
    group: 3,
    kv_heads: 2,
    head_dim: 12,
    head_norm: true,
    cap: true,
    window: 2,
    branch_norm: true,
    limbs: 2,
    accumulators: 2,
    layers: 1,
    width: 16,
    ffn: 24,
    vocab: 21,
    positions: 64,
};

/// Returns a one-layer toy with the default options.
pub fn plain_toy() -> DecoderToy {
    DecoderToy {
        layers: 1,
        ..DecoderToy::default()
    }
}

/// Returns the columns that an expression reads.
fn columns_of(e: &Expr) -> BTreeSet<u32> {
    e.sources()
        .into_iter()
        .filter_map(|s| {
            if let Source::Col(c) = s {
                Some(c)
            } else {
                None
            }
        })
        .collect()
}

/// Returns the variables of rho (the random point at which products are evaluated) that a factor
/// depends on.
fn rho_variables(circuit: &Circuit, factor: &Factor) -> BTreeSet<usize> {
    let rho_indices = |coords: &[Coord]| {
        coords
            .iter()
            .filter_map(|k| {
                if let Coord::Rho(k) = k {
                    Some(*k)
                } else {
                    None
                }
            })
            .collect()
    };
    match factor {
        Factor::Claim(i) => {
            rho_indices(&[circuit.claims[*i].lo.clone(), circuit.claims[*i].hi.clone()].concat())
        }
        Factor::Weight(m) => (circuit.token_log
            ..circuit.token_log + log2_ceil(circuit.matrices[*m].outputs))
            .collect(),
        Factor::Eq { coords, .. } => rho_indices(coords),
        Factor::OneHot(_) => (0..circuit.token_log).collect(),
        Factor::RealTokens | Factor::Radix(_) => BTreeSet::new(),
    }
}

/// Asserts that every committed column, claim and product is used by some equation.
fn assert_fully_constrained(circuit: &Circuit, context: &str) {
    let names: BTreeSet<&str> = circuit.columns.iter().map(|c| c.name.as_str()).collect();
    assert_eq!(
        names.len(),
        circuit.columns.len(),
        "{context}: two columns have the same name"
    );
    let mut uses = vec![0usize; circuit.columns.len()];
    let lookups = circuit.lookups.iter().map(|l| {
        l.inputs
            .iter()
            .flat_map(columns_of)
            .collect::<BTreeSet<_>>()
    });
    let constraints = circuit.constraints.iter().map(|e| columns_of(&e.expr));
    let relations = circuit
        .relations
        .iter()
        .map(|r| r.terms.iter().flat_map(|t| t.1.blocks.clone()).collect());
    for set in lookups.chain(constraints).chain(relations) {
        set.into_iter().for_each(|col| uses[col as usize] += 1);
    }
    for (col, &n) in circuit.columns.iter().zip(&uses) {
        // Only the LogUp tree reads a multiplicity. Every other column needs one equation that
        // constrains it and one that uses it.
        let is_multiplicity = col.name.starts_with("mult.");
        assert!(
            is_multiplicity || n >= 2,
            "{context}: column {} is in {n} equations",
            col.name
        );
    }
    for (i, product) in circuit.products.iter().enumerate() {
        // If two factors depended on the same variable of rho, their product would not be the
        // multilinear extension of its values on the hypercube.
        let mut seen = BTreeSet::new();
        let disjoint = product
            .factors
            .iter()
            .flat_map(|f| rho_variables(circuit, f))
            .all(|k| seen.insert(k));
        assert!(
            disjoint,
            "{context}: two factors of product {} depend on the same variable",
            product.name
        );
        let is_in_relation = circuit
            .relations
            .iter()
            .any(|r| r.values.iter().any(|v| v.1 == Value::Accumulator(i)));
        assert!(
            is_in_relation,
            "{context}: product {} is in no relation",
            product.name
        );
    }
    let factors: Vec<&Factor> = circuit.products.iter().flat_map(|p| &p.factors).collect();
    for i in 0..circuit.claims.len() {
        let binding_relations = circuit.relations.iter().filter(|r| {
            r.values == [(1, Value::Claim(i))] && r.terms == [(1, circuit.claims[i].clone())]
        });
        assert_eq!(
            binding_relations.count(),
            1,
            "{context}: claim {i} is not tied to its columns"
        );
        assert!(
            factors
                .iter()
                .any(|f| matches!(f, Factor::Claim(k) if *k == i)),
            "{context}: claim {i} is in no product"
        );
    }
    for i in 0..circuit.matrices.len() {
        assert!(
            factors
                .iter()
                .any(|f| matches!(f, Factor::Weight(k) if *k == i)),
            "{context}: matrix {i} is in no product"
        );
    }
    for i in 0..circuit.selections.len() {
        assert!(
            factors
                .iter()
                .any(|f| matches!(f, Factor::OneHot(k) if *k == i)),
            "{context}: selection {i} is in no product"
        );
    }
}

#[test]
fn every_shape_builds_with_nothing_unconstrained() {
    let lengths: [&[(u32, u32)]; 3] = [&[(1, 1)], &[(3, 2), (1, 1)], &[(2, 1), (1, 3), (2, 2)]];
    let mut toys: Vec<DecoderToy> = Vec::new();
    for group in [1, 2, 3, 5, 7] {
        for (kv_heads, head_dim) in [(1, 2), (2, 6), (3, 8), (6, 10), (4, 12), (5, 18)] {
            toys.push(DecoderToy {
                group,
                kv_heads,
                head_dim,
                ..ALL_OPTIONS_TOY
            });
            toys.push(DecoderToy {
                group,
                kv_heads,
                head_dim,
                ..plain_toy()
            });
        }
    }
    for bits in 0..32u32 {
        let is_bit_set = |i: u32| bits >> i & 1 == 1;
        let limbs = 1 + u8::from(is_bit_set(3));
        let accumulators = 1 + u8::from(is_bit_set(4));
        toys.push(DecoderToy {
            head_norm: is_bit_set(0),
            cap: is_bit_set(1),
            branch_norm: is_bit_set(2),
            limbs,
            accumulators,
            ..ALL_OPTIONS_TOY
        });
    }
    toys.extend([1, 3, 100].map(|window| DecoderToy {
        window,
        layers: 2,
        ..plain_toy()
    }));
    toys.extend([1, 16, 40, 300].map(|vocab| DecoderToy {
        vocab,
        ..plain_toy()
    }));
    for (i, toy) in toys.iter().enumerate() {
        let mut input = input(lengths[i % lengths.len()]);
        input.ids.iter_mut().for_each(|id| *id %= toy.vocab);
        let circuits = build(&descriptor(toy), &input).unwrap_or_else(|e| panic!("{toy:?}: {e}"));
        circuits
            .iter()
            .for_each(|c| assert_fully_constrained(c, &format!("{toy:?} {}", c.name)));
    }
}

#[test]
fn preset_sized_circuits_have_nothing_unconstrained() {
    for preset in preset::all().unwrap() {
        let d = outline(&preset);
        let circuits = build(d.decoder().unwrap(), &input(&[(3, 2), (1, 1)]))
            .unwrap_or_else(|e| panic!("{}: {e}", preset.name));
        circuits
            .iter()
            .for_each(|c| assert_fully_constrained(c, &format!("{} {}", preset.name, c.name)));
        // A norm's products are split only when the model width requires it.
        let has_split_sums = |c: &Circuit| c.columns.iter().any(|c| c.name.ends_with(".row.s00l"));
        assert_eq!(
            circuits.iter().map(has_split_sums).collect::<Vec<_>>(),
            [false, preset.width > 5482, preset.width > 5482],
            "{}",
            preset.name
        );
    }
}

#[test]
fn preset_sized_proofs_reach_the_minimum_security_bits() {
    for preset in preset::all().unwrap() {
        let descriptor = outline(&preset);
        let circuits = build(descriptor.decoder().unwrap(), &input(&[(1, 1024)])).unwrap();
        let security = SecurityParams::standard(descriptor.blowup_log());
        let model = Registered {
            descriptor,
            roots: Vec::new(),
            segment_digests: Vec::new(),
            tables: None,
            security,
            manifest: [0; 32],
            epoch: None,
        };
        let bits = soundness::minimum(&soundness::budget(&model, Mode::Forked, &circuits));
        assert!(
            bits >= MINIMUM_SECURITY_BITS,
            "{}: {bits} bits",
            preset.name
        );
    }
}

type Change = fn(&mut Decoder);

fn first_layer(d: &mut Decoder) -> &mut DecoderLayer {
    &mut d.layers[0]
}

/// Returns the builder's error for a changed descriptor.
fn build_error(toy: &DecoderToy, change: Change) -> BuildError {
    let mut d = descriptor(toy);
    let input = input(&[(3, 2), (1, 1)]);
    assert!(build(&d, &input).is_ok());
    change(&mut d);
    build(&d, &input)
        .map(|_| ())
        .expect_err("the builder must refuse this descriptor")
}

#[test]
fn equations_that_could_wrap_are_refused() {
    let wrapping_changes: [(&str, Change); 6] = [
        // The gated product's equation reaches p, because the largest allowed gate value depends on
        // `e`, the number of bits that rounding drops.
        ("product.0.acc", |d| {
            first_layer(d).activation[7] = 32_767;
            first_layer(d).product.e = 12;
        }),
        ("attn.x.0.sum", |d| {
            first_layer(d).attn_branch.mult[3] = 60_000
        }),
        ("attn.x.0.sum", |d| first_layer(d).attn_branch.shift = 7),
        ("x.0.scale", |d| d.embed.scale[1] = i32::MAX),
        ("gate.0.rem", |d| first_layer(d).gate.b[1] = i32::MIN),
        ("v.0.0.rem", |d| first_layer(d).v.m[1] = 1 << 16),
    ];
    for (equation, change) in wrapping_changes {
        let error = build_error(&plain_toy(), change);
        assert!(
            matches!(&error, BuildError::Wraps { equation: found, .. } if found == equation),
            "{equation}: {error}"
        );
    }
    let error = build_error(&ALL_OPTIONS_TOY, |d| {
        first_layer(d).ffn_branch.norm.as_mut().unwrap().mult[0] = 70_000
    });
    assert!(
        matches!(&error, BuildError::Wraps { equation, .. } if equation == "ffn.y.0.scale"),
        "{error}"
    );
}

#[test]
fn a_rotation_that_can_exceed_its_limit_is_refused() {
    let changes: [Change; 6] = [
        |d| {
            first_layer(d).q.limit = rotation_bounds(&first_layer(d).q)
                .pairs
                .iter()
                .max()
                .copied()
                .unwrap_or(0) as i32
                - 1
        },
        |d| {
            first_layer(d).k.limit = rotation_bounds(&first_layer(d).k)
                .pairs
                .iter()
                .max()
                .copied()
                .unwrap_or(0) as i32
                - 1
        },
        |d| first_layer(d).q.limit = -1,
        |d| first_layer(d).k.rotary.gain[1] += 1 << 13,
        |d| first_layer(d).q.rotary.gain.fill(i32::MIN),
        |d| first_layer(d).k.rotary.shift -= 1,
    ];
    for toy in [plain_toy(), ALL_OPTIONS_TOY] {
        for change in changes {
            let error = build_error(&toy, change);
            assert!(
                matches!(&error, BuildError::Shape { reason, .. } if reason.contains("exceed its limit")),
                "{error}"
            );
        }
    }
    // A limit equal to the exact largest reachable value is accepted.
    let mut d = descriptor(&plain_toy());
    let l = first_layer(&mut d);
    for r in [&mut l.q, &mut l.k] {
        r.limit = rotation_bounds(r).pairs.iter().max().copied().unwrap_or(0) as i32;
    }
    assert!(build(&d, &input(&[(2, 1)])).is_ok());
}

#[test]
fn numbers_outside_their_ranges_are_refused() {
    let out_of_range_changes: [Change; 14] = [
        |d| first_layer(d).o.e = 8,
        |d| first_layer(d).down.e = 17,
        |d| first_layer(d).down.limbs = 3,
        |d| first_layer(d).o.limbs = 0,
        |d| d.head.mult[0] = 0,
        |d| d.head.mult[20] = 256,
        |d| d.head.mult.push(1),
        |d| d.frequencies.push(1),
        |d| d.frequencies.truncate(1),
        |d| first_layer(d).v.hi = 2048,
        |d| first_layer(d).v.lo = -2049,
        |d| first_layer(d).score_shift = 1,
        |d| first_layer(d).score_cap.as_mut().unwrap().table[5] = 1 << 20,
        |d| first_layer(d).score_cap.as_mut().unwrap().e = 14,
    ];
    for change in out_of_range_changes {
        let error = build_error(&ALL_OPTIONS_TOY, change);
        assert!(matches!(&error, BuildError::Shape { .. }), "{error}");
    }
    let plain_changes: [Change; 4] = [
        |d| first_layer(d).score_shift = 0,
        |d| first_layer(d).score_shift = 8,
        |d| first_layer(d).up.e = 14,
        |d| first_layer(d).product.e = 0,
    ];
    for change in plain_changes {
        let error = build_error(&plain_toy(), change);
        assert!(matches!(&error, BuildError::Shape { .. }), "{error}");
    }
    // Queries and keys can produce scores beyond the range that the cap's rounding can represent.
    let error = build_error(&ALL_OPTIONS_TOY, |d| {
        let l = first_layer(d);
        for r in [&mut l.q, &mut l.k] {
            r.rotary.gain.fill(16_600);
            r.rotary.shift = 14;
            r.limit = 32_767;
        }
    });
    assert!(
        matches!(&error, BuildError::Shape { reason, .. } if reason.contains("a score can reach")),
        "{error}"
    );
    // The scores can wrap even though every rotated value fits its own range.
    let error = build_error(&plain_toy(), |d| {
        let l = first_layer(d);
        for r in [&mut l.q, &mut l.k] {
            r.linear.lo = -16_384;
            r.linear.hi = 16_383;
            r.linear.k = 9;
            r.linear.b.fill(1 << 8);
            r.limit = rotation_bounds(r).pairs.iter().max().copied().unwrap_or(0) as i32;
        }
    });
    assert!(
        matches!(&error, BuildError::Wraps { equation, .. } if equation.starts_with("score.0.acc")),
        "{error}"
    );
}
