//! Tests the Starknet contract calls of a verification session, which verifies one proof over
//! several transactions: they contain every part of the proof exactly once and in order, and each
//! call fits in a transaction. A program is a segment's circuit, encoded as felts.

use crate::programs::SECURITY;
use crate::proofs::{TestProver, decoder, encoder, shared_proof};
use crate::toys::{SEQUENCE_LENGTHS, input, toys};
use obelysk_chain::calldata::{OpenTreesCall, reassemble_trees};
use obelysk_chain::calls::{
    ContractCall, MAX_TRANSACTION, claim, invoke_felts, register, session_calls, split,
};
use obelysk_chain::{Felt, Felts, Session, session};
use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::transcript::Poseidon252;
use obelysk_protocol::verifier::mode::Mode;
use obelysk_test_models::toy;
use obelysk_test_support::quick_or_long;

/// The salt from which, with the opening account, the session id is derived.
const SALT: u64 = 77;

fn read_list<'a>(reader: &mut Felts<'a>) -> &'a [Felt] {
    let n = reader.number().unwrap();
    reader.take(n as usize).unwrap()
}

/// The contents of a session's calls: the programs, the segment data and the head of each opening
/// (its data apart from the Merkle trees, unrelated to the model's head).
#[derive(Default, PartialEq, Debug)]
struct CallContents {
    programs: Vec<Vec<Felt>>,
    segments: Vec<Vec<Felt>>,
    heads: Vec<Vec<Felt>>,
}

/// For each opening, its `open_trees` calls as (number of complete trees, number of positions of
/// the next tree, calldata).
type TreeCalls = Vec<Vec<(usize, usize, Vec<Felt>)>>;

/// Decodes a session's calls. Asserts that they repeat the salt, the statement, and the proof seed
/// and transcript state, wherever the contract expects them.
fn parse_calls(
    calls: &[ContractCall],
    statement: &[Felt],
    seed_and_state: [Felt; 2],
) -> (CallContents, TreeCalls) {
    let mut parts = CallContents::default();
    let mut trees = TreeCalls::new();
    for call in calls {
        let mut reader = Felts::new(&call.calldata);
        assert_eq!(reader.number(), Ok(SALT));
        if call.entry == "open_trees" {
            let _names = reader.take(3).unwrap();
            assert!(!read_list(&mut reader).is_empty());
            let [complete_trees, position_count] =
                [(); 2].map(|()| reader.number().unwrap() as usize);
            trees.last_mut().unwrap().push((
                complete_trees,
                position_count,
                read_list(&mut reader).to_vec(),
            ));
        } else {
            assert_eq!(read_list(&mut reader), statement);
            if call.entry != "open" {
                assert_eq!(reader.take(2).unwrap(), seed_and_state);
            }
        }
        match call.entry {
            "segment" => {
                assert_eq!(reader.number(), Ok(parts.segments.len() as u64));
                let _previous = reader.felt().unwrap();
                parts.programs.push(read_list(&mut reader).to_vec());
                parts.segments.push(read_list(&mut reader).to_vec());
            }
            "join" => {
                let _index = reader.number().unwrap();
                let _ends = read_list(&mut reader);
                for _ in 0..reader.number().unwrap() {
                    assert!(!read_list(&mut reader).is_empty());
                }
                parts.heads.push(read_list(&mut reader).to_vec());
                trees.push(Vec::new());
            }
            "close" => drop((read_list(&mut reader), reader.felt().unwrap())),
            other => assert!(["open", "open_trees"].contains(&other)),
        }
        reader.finish().unwrap();
    }
    (parts, trees)
}

/// Asserts that each opening's trees can be reassembled from its calls, but not without the first
/// call.
fn assert_trees_round_trip(session: &Session, trees: &TreeCalls) {
    assert_eq!(trees.len(), session.openings.len());
    for (opened, calls) in session.openings.iter().zip(trees) {
        let calls: Vec<_> = calls
            .iter()
            .map(|(complete_trees, position_count, data)| {
                (*complete_trees, *position_count, data.as_slice())
            })
            .collect();
        assert!(reassemble_trees(&opened.shape, &calls).as_ref() == Ok(&opened.data.trees));
        assert!(reassemble_trees(&opened.shape, &calls[1..]).is_err());
    }
}

fn expected_parts(session: &Session) -> CallContents {
    CallContents {
        programs: session
            .programs
            .iter()
            .map(|p| p.write().unwrap())
            .collect(),
        segments: session.segments.iter().map(|s| s.data.clone()).collect(),
        heads: session
            .openings
            .iter()
            .map(|o| o.data.head.clone())
            .collect(),
    }
}

#[test]
fn session_calls_contain_the_entire_proof() {
    let (prover, input) = decoder(0, SEQUENCE_LENGTHS[3]);
    for mode in [Mode::Aggregated, Mode::Forked, Mode::Sequential]
        .into_iter()
        .take(quick_or_long(1, 3))
    {
        let (model, proof) = if mode == Mode::Aggregated {
            shared_proof().clone()
        } else {
            prover.prove(&input, mode)
        };
        let proof_session = session(&model, &proof).unwrap();
        let calls = session_calls(&model, &proof, &proof_session, Felt::from(SALT)).unwrap();
        let seed_and_state = [
            Felt::from_bytes_be(&proof_session.opened.1.0),
            Felt::from_bytes_be(&proof_session.opened.0),
        ];
        let (parts, trees) = parse_calls(&calls.calls, &calls.statement, seed_and_state);
        assert_eq!(parts, expected_parts(&proof_session));
        assert_trees_round_trip(&proof_session, &trees);
        assert!(
            split(&calls.calls)
                .unwrap()
                .iter()
                .all(|run| invoke_felts(run) <= MAX_TRANSACTION)
        );
        assert_eq!(calls.calls.first().map(|c| c.entry), Some("open"));
        assert_eq!(calls.calls.last().map(|c| c.entry), Some("close"));
        // A different salt or opening account gives a different session id.
        let session_ids = [(1u8, SALT), (2, SALT), (1, SALT + 1)]
            .map(|(o, salt)| calls.name(Felt::from(o), Felt::from(salt)));
        assert!(session_ids[0] != session_ids[1] && session_ids[0] != session_ids[2]);
        assert_eq!(register(&calls.descriptor).calldata[1..], calls.descriptor);
    }
}

#[test]
fn tree_larger_than_a_transaction_is_split_across_calls() {
    // Rows of 64 entries give leaves with thousands of entries.
    let model = toy::decoder(&toys()[0]);
    let input = input(&model, SEQUENCE_LENGTHS[3], 0);
    let (model, proof) =
        TestProver::<Poseidon252>::new(model, SECURITY).prove(&input, Mode::Aggregated);
    let proof_session = session(&model, &proof).unwrap();
    assert!(
        proof_session.openings[0]
            .data
            .trees
            .iter()
            .any(|tree| tree.len() > MAX_TRANSACTION)
    );
    assert!(crate::forecast::check_forecast(&model, &proof));
    let calls = session_calls(&model, &proof, &proof_session, Felt::from(SALT)).unwrap();
    let seed_and_state = [
        Felt::from_bytes_be(&proof_session.opened.1.0),
        Felt::from_bytes_be(&proof_session.opened.0),
    ];
    let (_, trees) = parse_calls(&calls.calls, &calls.statement, seed_and_state);
    assert_trees_round_trip(&proof_session, &trees);

    // The Rust decoder rejects the same call sequences as the contract: changed felts, and
    // positions that are missing, repeated or from a different tree.
    let shape = &proof_session.openings[0].shape;
    let honest_calls: Vec<_> = trees[0]
        .iter()
        .map(|(complete_trees, position_count, data)| {
            (*complete_trees, *position_count, data.as_slice())
        })
        .collect();
    let first_partial = honest_calls.iter().position(|call| call.1 > 0).unwrap();
    let (complete_trees, position_count, felts) = honest_calls[first_partial];
    let mut tampered = felts.to_vec();
    *tampered.last_mut().unwrap() += Felt::ONE;
    let changed = [
        [
            &honest_calls[..first_partial],
            &honest_calls[first_partial + 1..],
        ]
        .concat(),
        [
            &honest_calls[..=first_partial],
            &honest_calls[first_partial..],
        ]
        .concat(),
        with_call_replaced(
            &honest_calls,
            first_partial,
            honest_calls[first_partial + 1],
        ),
        with_call_replaced(
            &honest_calls,
            first_partial,
            (complete_trees, position_count - 1, felts),
        ),
        with_call_replaced(
            &honest_calls,
            first_partial,
            (complete_trees, position_count + 1, felts),
        ),
        with_call_replaced(&honest_calls, first_partial, (complete_trees + 1, 0, felts)),
        with_call_replaced(
            &honest_calls,
            first_partial,
            (complete_trees, position_count, tampered.as_slice()),
        ),
    ];
    for (i, calls) in changed.iter().enumerate() {
        assert!(reassemble_trees(shape, calls).is_err(), "change {i}");
    }
}

fn with_call_replaced<'a>(
    calls: &[OpenTreesCall<'a>],
    at: usize,
    call: OpenTreesCall<'a>,
) -> Vec<OpenTreesCall<'a>> {
    let mut out = calls.to_vec();
    out[at] = call;
    out
}

#[test]
#[ignore = "long: proves an encoder again under Poseidon, which is slow"]
fn claim_depends_on_ids_and_output_but_not_on_the_nonce() {
    let prover = encoder();
    let prove = |ids: &[u32]| {
        prover
            .prove(&PublicInput::text(ids.to_vec()), Mode::Aggregated)
            .1
            .header
    };
    let first = prove(&[1, 2, 3]);
    let second = prove(&[1, 2, 4]);
    assert!(
        first.output.iter().any(|&v| v < 0),
        "the test needs an output with a negative value"
    );
    assert_ne!(claim(&first), claim(&second));
    let mut other = first.clone();
    other.output[0] = -other.output[0] - 1;
    assert_ne!(claim(&first), claim(&other));
    other.clone_from(&first);
    other.seed_nonce += 1;
    assert_eq!(claim(&first), claim(&other));
}
