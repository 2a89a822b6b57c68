//! Tampers with every field of every proof struct, and checks that the proof is rejected both as a
//! value and as bytes. The fields are read from the verifier's source code, so a new field without
//! an entry here fails the tests.

use crate::harness::{honest_proof, toy, verdict};
use obelysk_protocol::circuit::{Sampling, Sequence};
use obelysk_protocol::field::{M31, ONE, QM31};
use obelysk_protocol::transcript::Blake2s;
use obelysk_protocol::verifier::aggregate::verify_reduced;
use obelysk_protocol::verifier::hiding::PadsProof;
use obelysk_protocol::verifier::line::LineProof;
use obelysk_protocol::verifier::opening::CombinedProof;
use obelysk_protocol::verifier::parsed::verify;
use obelysk_protocol::verifier::proof::Proof;

/// The source files that declare the proof structs.
const SOURCES: &[(&str, &str)] = &[
    (
        "proof.rs",
        include_str!("../../protocol/src/verifier/proof.rs"),
    ),
    (
        "circuit/input.rs",
        include_str!("../../protocol/src/circuit/input.rs"),
    ),
    (
        "segment.rs",
        include_str!("../../protocol/src/verifier/segment.rs"),
    ),
    (
        "product.rs",
        include_str!("../../protocol/src/verifier/product.rs"),
    ),
    (
        "logup.rs",
        include_str!("../../protocol/src/verifier/logup.rs"),
    ),
    (
        "final_sumcheck.rs",
        include_str!("../../protocol/src/verifier/final_sumcheck.rs"),
    ),
    (
        "opening/proof.rs",
        include_str!("../../protocol/src/verifier/opening/proof.rs"),
    ),
];

/// The structs whose fields are serialised into a proof.
const PROOF_STRUCTS: &[&str] = &[
    "Header",
    "Sequence",
    "SegmentProof",
    "Proof",
    "ClaimsProof",
    "GkrLayer",
    "ProductProof",
    "FinalProof",
    "OpeningProof",
    "CombinedProof",
    "GrindingRound",
    "TreeOpening",
];

type Tamper = fn(&mut Proof);
type ListAccessor = fn(&mut Proof) -> &mut Vec<QM31>;

fn add_one(v: &mut QM31) {
    *v += ONE;
}

/// Returns the combined opening of segment 1.
fn combined_opening(proof: &mut Proof) -> &mut CombinedProof {
    proof.segments[1].opening.combined.as_mut().unwrap()
}

/// Entries are `(struct, field, tamper)`. Segment 1 is a layer, so it contains every part of a
/// segment proof.
const TAMPER_CASES: &[(&str, &str, Tamper)] = &[
    ("Header", "version", |proof| proof.header.version ^= 1),
    ("Header", "suite", |proof| proof.header.suite ^= 3),
    ("Header", "mode", |proof| proof.header.mode = 0),
    ("Header", "model_id", |proof| proof.header.model_id[31] ^= 1),
    ("Header", "ids", |proof| proof.header.ids[0] += 1),
    ("Header", "sequences", |proof| {
        proof.header.sequences.push(Sequence::greedy(1, 1))
    }),
    ("Sequence", "prompt", |proof| {
        proof.header.sequences.push(Sequence::greedy(2, 1))
    }),
    ("Sequence", "completion", |proof| {
        proof.header.sequences.push(Sequence::greedy(1, 2))
    }),
    ("Sequence", "sampling", |proof| {
        let sampling = Some(Sampling {
            temperature: 700,
            seed: 1,
        });
        proof.header.sequences.push(Sequence {
            sampling,
            ..Sequence::greedy(1, 1)
        });
    }),
    ("Header", "output", |proof| proof.header.output[0] += 1),
    ("Header", "roots", |proof| proof.header.roots[3][0] ^= 1),
    ("Header", "seed_nonce", |proof| {
        proof.header.seed_nonce ^= 1 << 40
    }),
    ("Header", "boundaries", |proof| {
        add_one(&mut proof.header.boundaries[2])
    }),
    ("Proof", "header", |proof| proof.header.ids.swap(0, 1)),
    ("Proof", "segments", |proof| proof.segments.swap(1, 2)),
    ("SegmentProof", "claims", |proof| {
        proof.segments[1].claims = proof.segments[2].claims.clone()
    }),
    ("SegmentProof", "pads", |proof| {
        proof.segments[1].pads = Some(PadsProof {
            inverse: ONE,
            line: LineProof {
                lower: [ONE; 3],
                masked: vec![],
            },
        })
    }),
    ("SegmentProof", "opening", |proof| {
        proof.segments[1].opening = proof.segments[2].opening.clone()
    }),
    ("ClaimsProof", "logup", |proof| {
        proof.segments[1].claims.logup[0].mask.swap(0, 1)
    }),
    ("ClaimsProof", "tables", |proof| {
        proof.segments[1].claims.tables.push(ONE)
    }),
    ("ClaimsProof", "product", |proof| {
        proof.segments[1].claims.product = proof.segments[2].claims.product.clone()
    }),
    ("ClaimsProof", "last", |proof| {
        proof.segments[1].claims.last = proof.segments[2].claims.last.clone()
    }),
    ("GkrLayer", "rounds", |proof| {
        add_one(&mut proof.segments[1].claims.logup[5].rounds[4].0[2])
    }),
    ("GkrLayer", "mask", |proof| {
        proof.segments[1]
            .claims
            .logup
            .last_mut()
            .into_iter()
            .for_each(|l| add_one(&mut l.mask[3]))
    }),
    ("ProductProof", "accumulators", |proof| {
        add_one(&mut proof.segments[1].claims.product.accumulators[0])
    }),
    ("ProductProof", "rounds", |proof| {
        add_one(&mut proof.segments[1].claims.product.rounds[0].0[0])
    }),
    ("ProductProof", "claims", |proof| {
        add_one(&mut proof.segments[1].claims.product.claims[1])
    }),
    ("ProductProof", "weights", |proof| {
        add_one(&mut proof.segments[1].claims.product.weights[5])
    }),
    ("FinalProof", "rounds", |proof| {
        proof.segments[1]
            .claims
            .last
            .rounds
            .last_mut()
            .into_iter()
            .for_each(|r| add_one(&mut r.0[3]))
    }),
    ("FinalProof", "columns", |proof| {
        add_one(&mut proof.segments[1].claims.last.columns[0])
    }),
    ("FinalProof", "nonces", |proof| {
        proof.segments[1].claims.last.nonces[0] ^= 1 << 50
    }),
    ("Proof", "opening", |proof| {
        proof.opening = proof.segments[1].opening.combined.clone()
    }),
    ("OpeningProof", "combined", |proof| {
        proof.segments[1].opening.combined = proof.segments[2].opening.combined.clone()
    }),
    ("OpeningProof", "rows", |proof| {
        add_one(&mut proof.segments[1].opening.rows[0][0].poly.0[0])
    }),
    ("CombinedProof", "joint", |proof| {
        add_one(&mut combined_opening(proof).joint[0].0[1])
    }),
    ("CombinedProof", "values", |proof| {
        add_one(&mut combined_opening(proof).values[1])
    }),
    ("CombinedProof", "theta_nonces", |proof| {
        combined_opening(proof).theta_nonces[0] ^= 1 << 33
    }),
    ("CombinedProof", "roots", |proof| {
        combined_opening(proof).roots[0][5] ^= 1
    }),
    ("CombinedProof", "folds", |proof| {
        combined_opening(proof).folds.swap(0, 1)
    }),
    ("CombinedProof", "message", |proof| {
        add_one(&mut combined_opening(proof).message[0])
    }),
    ("CombinedProof", "query_nonce", |proof| {
        combined_opening(proof).query_nonce ^= 1 << 33
    }),
    ("CombinedProof", "oracles", |proof| {
        combined_opening(proof).oracles[0].symbols.reverse()
    }),
    ("CombinedProof", "layers", |proof| {
        add_one(&mut combined_opening(proof).layers[0].symbols[0])
    }),
    ("GrindingRound", "poly", |proof| {
        add_one(&mut combined_opening(proof).folds[2].poly.0[1])
    }),
    ("GrindingRound", "nonce", |proof| {
        combined_opening(proof).folds[0].nonce ^= 1 << 20
    }),
    ("TreeOpening", "symbols", |proof| {
        combined_opening(proof).oracles[1].symbols[0] += M31::from_u32_unchecked(1)
    }),
    ("TreeOpening", "nodes", |proof| {
        combined_opening(proof).oracles[1].nodes[0][0] ^= 1
    }),
];

/// Returns `(struct, field)` for every field of every proof struct, by parsing the `pub struct`
/// blocks.
fn declared_fields() -> Vec<(String, String)> {
    let mut out = Vec::new();
    for (_, source) in SOURCES {
        let mut current = None;
        for line in source.lines() {
            let name = line
                .strip_prefix("pub struct ")
                .map(|l| l.split(['<', ' ', '(']).next().unwrap_or(""));
            if let Some(name) = name {
                current = PROOF_STRUCTS.contains(&name).then(|| name.to_owned());
            } else if line == "}" {
                current = None;
            } else if let (Some(struct_name), Some(field)) =
                (&current, line.trim().strip_prefix("pub "))
                && let Some((field, _)) = field.split_once(':')
            {
                out.push((struct_name.clone(), field.to_owned()));
            }
        }
    }
    out
}

#[test]
fn every_field_of_a_proof_is_tampered_with() {
    let declared = declared_fields();
    for struct_name in PROOF_STRUCTS {
        assert!(
            declared
                .iter()
                .any(|declaration| declaration.0 == *struct_name),
            "struct {struct_name} was not found: if it moved, add its file to SOURCES"
        );
    }
    for (struct_name, field_name) in &declared {
        assert!(
            TAMPER_CASES
                .iter()
                .any(|case| case.0 == struct_name && case.1 == field_name),
            "{struct_name}.{field_name} has no entry in TAMPER_CASES"
        );
    }
    for (struct_name, field_name, _) in TAMPER_CASES {
        assert!(
            declared.contains(&((*struct_name).to_owned(), (*field_name).to_owned())),
            "{struct_name}.{field_name} does not exist any more"
        );
    }
}

#[test]
fn every_struct_inside_a_proof_is_known() {
    // Every struct that is reachable from a proof's fields must be in `PROOF_STRUCTS`. Such structs
    // are recognised by their names.
    let is_known = |type_name: &str| {
        PROOF_STRUCTS.contains(&type_name)
            || !type_name.ends_with("Proof")
                && !type_name.ends_with("Layer")
                && !type_name.ends_with("Opening")
    };
    for (_, source) in SOURCES {
        for line in source.lines() {
            if let Some(name) = line
                .strip_prefix("pub struct ")
                .and_then(|l| l.split(['<', ' ', '(']).next())
            {
                assert!(
                    is_known(name),
                    "{name} looks like a part of a proof: add it to PROOF_STRUCTS"
                );
            }
        }
    }
}

#[test]
fn tampered_proofs_are_rejected() {
    let registered = &toy().registered;
    for (struct_name, field_name, tamper) in TAMPER_CASES {
        let mut proof = honest_proof().clone();
        tamper(&mut proof);
        assert_ne!(
            &proof,
            honest_proof(),
            "{struct_name}.{field_name} was not changed"
        );
        assert!(
            verify::<Blake2s>(registered, &proof).is_err(),
            "{struct_name}.{field_name} accepted as a value"
        );
        assert!(
            verify_reduced::<Blake2s>(registered, &proof.write()).is_err(),
            "{struct_name}.{field_name} accepted as bytes"
        );
    }
}

#[test]
fn every_column_and_every_claim_is_checked() {
    // Changes one value at a time across a whole layer, to show that the proof contains no value
    // that the verifier ignores.
    let lists: [(&str, ListAccessor); 4] = [
        ("accumulators", |proof| {
            &mut proof.segments[1].claims.product.accumulators
        }),
        ("claims", |proof| {
            &mut proof.segments[1].claims.product.claims
        }),
        ("weights", |proof| {
            &mut proof.segments[1].claims.product.weights
        }),
        ("values", |proof| &mut combined_opening(proof).values),
    ];
    for (name, list) in lists {
        for i in 0..list(&mut honest_proof().clone()).len() {
            let mut proof = honest_proof().clone();
            add_one(&mut list(&mut proof)[i]);
            assert!(verdict(&proof).is_err(), "{name} {i}");
        }
    }
}
