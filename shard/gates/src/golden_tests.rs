//! Notices quickly if compressing or wrapping breaks. Proving a tree's last step or a wrap takes too long, so
//! these tests compare their columns with the values that the stored proofs open.

use super::*;
use obelysk_gates::circuit::Shape;
use obelysk_gates::compressed::{CompressedProof, Tree, WRAP_KEY};
use obelysk_gates::verifier::reduce;
use obelysk_protocol::field::mle::mle_eval_ints;
use obelysk_protocol::transcript::{Blake2s, Poseidon252};
use obelysk_protocol::verifier::opening::Claim;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_shard::kernels::simd::Simd;

fn golden(path: &str) -> Vec<u8> {
    std::fs::read(format!("../../tests/golden/{path}")).unwrap()
}

/// Asserts that proving this recording would commit to the columns of `proof`, by their values at its point.
fn assert_has_columns_of<S: HashSuite>(recording: &Recording, key: &Key, proof: &[u8]) {
    assert_eq!(recording.failed_gate(), None);
    assert_eq!(recording.shape(), key.shape());
    let reduction = reduce::<S>(key, recording.output(), proof).unwrap();
    // The witness is the larger stack, so its point has that of the other as a prefix.
    let Claim::Point { r, .. } = &reduction.oracles[0].claim else {
        panic!("a stack is opened at one point");
    };
    let value_of = |column: Vec<M31>| {
        let point = &r[..column.len().ilog2() as usize];
        let cells: Vec<i32> = column.into_iter().map(|it| it.0.cast_signed()).collect();
        mle_eval_ints(&cells, point)
    };
    let stacks = [columns::witness, columns::fixed].into_iter();
    let values = stacks.flat_map(|stack| stack(recording)).map(value_of);
    assert!(values.eq(reduction.claims.last.columns));
}

#[test]
#[ignore = "slow"]
fn compressing_proves_the_groups_and_gives_the_last_step_its_stored_columns() {
    let registered = Registered::read(&golden("classifier-1/registered.obr")).unwrap();
    let model = &registered;
    let (tree, groups) = Tree::of_proof(model, &golden("classifier-1/proof.obk")).unwrap();
    let stored = golden("compressed-1/classifier.obk");
    // The file ends with its gate proof, and its root follows three words.
    let key = Key::new(Shape::STANDARD, stored[12..44].try_into().unwrap());
    let gates = &stored[CompressedProof::new(tree.statement(), &key, Vec::new())
        .write()
        .len()..];

    let (compressed, keys) = tree::compress(&tree, &groups, &|_| (), |index, record| {
        if tree.steps()[index].children.is_empty() {
            return prove::<Blake2s, _>(&Simd::default(), record()?);
        }
        // Its hints are the proofs of the groups, so these must have the same bytes as well.
        assert_has_columns_of::<Blake2s>(&record()?, &key, gates);
        let bytes = gates.to_vec();
        Ok(GateProof { key, bytes })
    })
    .unwrap();
    assert_eq!(keys.len(), 3);
    assert!(compressed.write() == stored);
}

#[test]
#[ignore = "slow"]
fn a_wrap_has_its_stored_columns() {
    let proof = CompressedProof::read(&golden("compressed-1/classifier.obk")).unwrap();
    let wrap = golden("compressed-1/classifier.wrap");
    assert_has_columns_of::<Poseidon252>(&proof.record_wrap().unwrap(), &WRAP_KEY, &wrap);
}
