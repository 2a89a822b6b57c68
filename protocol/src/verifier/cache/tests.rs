//! Compares cached circuits and verdicts with those of a verifier that has no cache.

use super::*;
use crate::circuit::segment::PublicColumn;
use crate::circuit::{PublicInput, Sequence};
use crate::verifier::registered::Registered;
use crate::verifier::{Rejection, VerifyOptions, verify};

struct Golden {
    registration: &'static [u8],
    proof: &'static [u8],
}

macro_rules! golden {
    ($folder:literal, $proof:literal) => {
        Golden {
            registration: include_bytes!(concat!(
                "../../../../tests/golden/",
                $folder,
                "/registered.obr"
            )),
            proof: include_bytes!(concat!("../../../../tests/golden/", $folder, "/", $proof)),
        }
    };
}

const GOLDEN: [Golden; 5] = [
    golden!("groups-1/proofs", "features-2.obk"),
    golden!("features-2/proofs", "features-2.obk"),
    golden!("features-3/proofs", "features-2.obk"),
    golden!("passes-1/proofs", "passes-2.obk"),
    golden!("hidden-groups-1", "proof.obk"),
];

/// Returns the circuits of the layers, for sequences with these numbers of rows.
fn layer_circuits(
    model: &Registered,
    rows: &[u32],
    cache: Option<&VerifierCache>,
) -> Vec<Arc<SpanCircuit>> {
    let input = PublicInput {
        ids: vec![rows[0] % 8; rows.iter().map(|&rows| rows as usize + 1).sum()],
        sequences: rows.iter().map(|&rows| Sequence::greedy(rows, 1)).collect(),
        output: Vec::new(),
    };
    let spans: Vec<_> = model.layout(input.tokens()).spans().collect();
    let statement = LazyStatement::for_registered_suite(model, input, model.default_mode() as u8);
    let statement = statement.unwrap().with_cache(cache);
    let layers = spans[1..spans.len() - 1].iter();
    layers
        .map(|span| statement.cached_span(model, span).unwrap())
        .collect()
}

/// A prover may choose the earlier statements, and so try to leave a circuit that suits a false one.
#[test]
fn no_earlier_statement_changes_a_circuit() {
    let cache = VerifierCache::default();
    let two_blocks = |last| [vec![7; 9], vec![last]].concat();
    for golden in GOLDEN {
        let model = Registered::read(golden.registration).unwrap();
        for rows in [
            vec![5],
            vec![7],
            vec![3, 4],
            vec![4, 3],
            vec![4],
            two_blocks(6),
            two_blocks(2),
            two_blocks(3),
        ] {
            let [cached, fresh] = [Some(&cache), None]
                .map(|cache| format!("{:?}", layer_circuits(&model, &rows, cache)));
            assert!(cached == fresh, "{rows:?}");
        }
    }
}

#[test]
fn a_circuit_of_whole_blocks_does_not_serve_a_short_block() {
    let model = Registered::read(GOLDEN[0].registration).unwrap();
    let cache = VerifierCache::default();
    for rows in [100, 70, 72, 69, 100] {
        let [cached, fresh] = [Some(&cache), None]
            .map(|cache| format!("{:?}", layer_circuits(&model, &[rows], cache)));
        assert!(cached == fresh, "{rows}");
    }
}

#[test]
fn a_short_block_is_reused_for_another_length() {
    let model = Registered::read(GOLDEN[0].registration).unwrap();
    let cache = VerifierCache::default();
    layer_circuits(&model, &[70], Some(&cache));
    for cached in &mut cache.lock().spans {
        Arc::make_mut(&mut cached.circuit).circuit.name.clear();
    }
    let circuits = layer_circuits(&model, &[72], Some(&cache));
    assert!(circuits.iter().all(|span| span.circuit.name.is_empty()));
}

#[test]
fn the_public_tables_of_a_short_block_count_towards_the_limit() {
    let model = Registered::read(GOLDEN[0].registration).unwrap();
    let mut circuit = layer_circuits(&model, &[96], None)[0].circuit.clone();
    let with_table = circuit.estimated_bytes();
    let Some(PublicColumn::Table { values, .. }) = circuit.public.pop() else {
        panic!("the block's copies come last");
    };
    assert_eq!(with_table - circuit.estimated_bytes(), 4 * values.len());
}

#[test]
fn a_text_of_another_length_reuses_the_circuits_that_fit_the_limit() {
    let model = Registered::read(GOLDEN[0].registration).unwrap();
    let whole = VerifierCache::default();
    let spans = layer_circuits(&model, &[5], Some(&whole)).len();
    for (limit, expected) in [
        (whole.bytes(), spans),
        (whole.bytes() - 1, spans - 1),
        (0, 0),
    ] {
        let cache = VerifierCache::new(limit);
        layer_circuits(&model, &[2], Some(&cache));
        layer_circuits(&model, &[5], Some(&cache));
        for cached in &mut cache.lock().spans {
            Arc::make_mut(&mut cached.circuit).circuit.name.clear();
        }
        let circuits = layer_circuits(&model, &[7], Some(&cache));
        assert_eq!(
            circuits
                .iter()
                .filter(|span| span.circuit.name.is_empty())
                .count(),
            expected
        );
        assert!(cache.bytes() <= limit);
    }
}

#[test]
fn a_valid_proof_in_the_cache_does_not_help_a_false_one() {
    let plain = VerifyOptions::any_statement().hidden_text(true);
    let cached = plain.clone().cache(&VerifierCache::default());
    for golden in GOLDEN {
        let mut model = Registered::read(golden.registration).unwrap();
        let verdict = |model: &Registered, proof: &[u8]| {
            let verdict = verify(model, proof, &cached);
            assert_eq!(verdict, verify(model, proof, &plain));
            verdict
        };
        let first = verdict(&model, golden.proof);
        // Toy parameters are reported only once all equations hold.
        assert!(
            matches!(
                first,
                Ok(_) | Err(Rejection::Proof(VerifyError::Security { .. }))
            ),
            "{first:?}"
        );
        // The first bytes hold the format, the suite and the mode.
        for position in (4..12).chain([golden.proof.len() / 4]) {
            let mut forged = golden.proof.to_vec();
            forged[position] ^= 2;
            assert_ne!(verdict(&model, &forged), first);
        }
        assert_eq!(verdict(&model, golden.proof), first);
        model.manifest[0] ^= 1;
        assert_ne!(verdict(&model, golden.proof), first);
    }
}

#[test]
fn the_passes_of_a_long_text_are_reused_for_another_length() {
    let model = Registered::read(GOLDEN[3].registration).unwrap();
    let longest = (model.descriptor.positions() - 1).min(1024);
    let rows = |last| {
        [
            vec![longest; 4096_u32.div_ceil(longest) as usize],
            vec![last],
        ]
        .concat()
    };
    let cache = VerifierCache::default();
    let spans = layer_circuits(&model, &rows(2), Some(&cache)).len();
    assert!(spans > model.descriptor.layer_count());
    let [cached, fresh] =
        [Some(&cache), None].map(|cache| format!("{:?}", layer_circuits(&model, &rows(7), cache)));
    assert!(cached == fresh);
    assert_eq!(cache.lock().spans.len(), spans);
}
