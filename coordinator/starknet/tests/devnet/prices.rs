//! Measures the gas cost of the verifier's basic operations on a local node, and checks the table
//! in `docs/reference/onchain.md` against the results.
//!
//! The cost of an operation, including its calldata, is derived from two calls that differ only in
//! how often they perform it.

use crate::fixture::test_options;
use obelysk_protocol::field::M31;
use obelysk_protocol::transcript::{HashSuite as _, Poseidon252};
use obelysk_starknet::class::Artifact;
use obelysk_starknet::deploy::{self, Deployment};
use obelysk_starknet::devnet::Devnet;
use obelysk_starknet::session::{Step, estimate};
use obelysk_starknet::transaction::Call;
use obelysk_starknet::{Felt, declare};
use std::path::Path;

const TEST_NAME: &str = "operation_costs_match_the_documentation";
/// The document that contains the table. Its row names are those in [`OPERATIONS`].
const DOCUMENT: &str = include_str!("../../../../docs/reference/onchain.md");

/// An operation to measure: its name, its entry point, a function that builds the arguments for `n`
/// repetitions, and a low and a high repetition count.
type Operation = (
    &'static str,
    &'static str,
    fn(usize) -> Vec<Felt>,
    [usize; 2],
);

/// Builds a length-prefixed list of `n` zero felts.
fn zero_felts(n: usize) -> Vec<Felt> {
    [vec![Felt::from(n as u64)], vec![Felt::ZERO; n]].concat()
}

fn repetition_count(n: usize) -> Vec<Felt> {
    vec![Felt::from(n as u64)]
}

/// Builds the arguments for sumcheck rounds with three field elements each, packed two per felt.
fn sumcheck_elements(rounds: usize) -> Vec<Felt> {
    zero_felts(3 * rounds / 2)
}

/// Builds the Merkle paths of the two outermost leaves of a tree, with `levels` levels in total.
/// Every leaf and sibling node is 1.
fn merkle_paths(levels: usize) -> Vec<Felt> {
    let depth = levels / 2;
    let one = Felt::ONE.to_bytes_be();
    // Hash up to a child of the root. The leftmost path always has its sibling on the right, and
    // the rightmost path on the left.
    let climb = |node: fn(&[u8; 32], &[u8; 32]) -> [u8; 32]| {
        (1..depth).fold(one, |current, _| node(&current, &one))
    };
    let root = Poseidon252::node(
        &climb(Poseidon252::node),
        &climb(|current, sibling| Poseidon252::node(sibling, current)),
    );
    let nodes = vec![Felt::ONE; 2 * (depth - 1)];
    // The arguments are the root, the depth and the length-prefixed list of siblings.
    [
        vec![
            Felt::from_bytes_be(&root),
            Felt::from(depth as u64),
            Felt::from(nodes.len() as u64),
        ],
        nodes,
    ]
    .concat()
}

/// Number of symbols per leaf in [`leaves`], packed eight per felt.
const SYMBOLS_PER_LEAF: usize = 512;

/// Builds a complete tree whose leaves are all zero and take `n` felts in total.
fn leaves(n: usize) -> Vec<Felt> {
    let leaf_count = n * 8 / SYMBOLS_PER_LEAF;
    let leaf = Poseidon252::leaf(&vec![M31::default(); SYMBOLS_PER_LEAF]);
    let root = (0..leaf_count.ilog2()).fold(leaf, |below, _| Poseidon252::node(&below, &below));
    let numbers = [leaf_count.ilog2() as u64, SYMBOLS_PER_LEAF as u64].map(Felt::from);
    [
        vec![Felt::from_bytes_be(&root)],
        numbers.to_vec(),
        zero_felts(n),
    ]
    .concat()
}

const OPERATIONS: [Operation; 12] = [
    ("calldata felt", "nothing", zero_felts, [500, 1_500]),
    (
        "calldata felt, unpacked into two elements",
        "unpack",
        zero_felts,
        [500, 1_500],
    ),
    (
        "calldata felt, hashed in a list",
        "hash",
        zero_felts,
        [500, 1_500],
    ),
    ("QM31 product", "products", repetition_count, [500, 1_500]),
    (
        "transcript: absorb a felt",
        "absorbs",
        repetition_count,
        [500, 1_500],
    ),
    (
        "transcript: draw a challenge",
        "draws",
        repetition_count,
        [500, 1_500],
    ),
    (
        "transcript: judge a nonce",
        "grinds",
        repetition_count,
        [500, 1_500],
    ),
    (
        "sumcheck round of degree 2",
        "rounds_two",
        zero_felts,
        [500, 1_500],
    ),
    (
        "sumcheck round of degree 3",
        "rounds_three",
        sumcheck_elements,
        [500, 1_500],
    ),
    ("Merkle level", "paths", merkle_paths, [20, 60]),
    (
        "felt of an opened leaf: eight symbols hashed and combined",
        "leaves",
        leaves,
        [512, 1_024],
    ),
    (
        "fold of eight neighbours, each unpacked first",
        "folds",
        repetition_count,
        [50, 150],
    ),
];

/// Formats a number with thousands separators, as in the document.
fn with_commas(n: u64) -> String {
    let digits = n.to_string();
    let groups: Vec<&str> = digits
        .as_bytes()
        .rchunks(3)
        .rev()
        .map(|g| std::str::from_utf8(g).unwrap_or_default())
        .collect();
    groups.join(",")
}

#[tokio::test]
async fn operation_costs_match_the_documentation() {
    let Some(node) = Devnet::for_test(TEST_NAME, &[]).await else {
        return;
    };
    let chain = node.chain();
    let account = node.account(0).await.expect("an account");
    let folder = tempfile::tempdir().expect("a folder");
    let compiled = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/artifacts/prices");
    let artifact = Artifact::read(
        &compiled.with_extension("sierra.json"),
        &compiled.with_extension("casm.json"),
    )
    .expect("compiled");
    declare::run(chain, &account, &artifact, &test_options())
        .await
        .expect("declares");
    let deployment = Deployment {
        class: artifact.hash(),
        salt: Felt::ZERO,
        arguments: Vec::new(),
    };
    deploy::run(
        chain,
        &account,
        &deployment,
        test_options(),
        &folder.path().join("deploy"),
    )
    .await
    .expect("deploys");
    let mut missing_rows = Vec::new();
    for (name, entry, arguments, counts) in OPERATIONS {
        let call = |n: usize| Call::new(deployment.address(), entry, arguments(n)).expect("ASCII");
        let steps = counts.map(|n| Step::new(format!("{name}, {n} times"), vec![call(n)]));
        let mut gas = Vec::new();
        for step in &steps {
            gas.push(
                estimate(chain, &account, std::slice::from_ref(step))
                    .await
                    .expect("executes")[0]
                    .l2_gas,
            );
        }
        let price = (gas[1] - gas[0]) / (counts[1] - counts[0]) as u64;
        let row = format!("| {name} | {} |", with_commas(price));
        println!("{row}");
        if !DOCUMENT.contains(&row) {
            missing_rows.push(row);
        }
    }
    assert!(
        missing_rows.is_empty(),
        "docs/reference/onchain.md lacks these rows:\n{}",
        missing_rows.join("\n")
    );
}
