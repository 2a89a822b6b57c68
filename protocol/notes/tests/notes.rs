//! Tests the hashes against test vectors, the tree against a naive implementation, and each way in
//! which a witness can fail its statement.

use obelysk_notes::poseidon2::{FULL_ROUNDS, PARTIAL_ROUNDS, permute};
use obelysk_notes::{
    Context, DEPTH, Deposit, Digest, Domain, Error, Felt, Input, LEAVES, M31, Note, P, Statement,
    Tag, Tree, Witness, commitment, compress, hash, nullifier, owner,
};

const MAX_VALUE: u128 = (1 << 112) - 1;

fn digest(number: u32) -> Digest {
    compress(&Digest([M31::from(number); 8]), &Digest::ZERO)
}

fn domain() -> Domain {
    Domain::new(Felt::ONE, Felt::TWO)
}

fn evaluate_vector(name: &str, arguments: &[Felt]) -> Vec<Felt> {
    let digest = |i: usize| Digest::from_felt(&arguments[i]).expect("a digest");
    let domain = |i: usize| Domain::from_felt(&arguments[i]).expect("a domain");
    let number = |i: usize| u128::try_from(arguments[i]).expect("a number");
    match name {
        "permute" => {
            let first = [digest(0).0, digest(1).0]
                .concat()
                .try_into()
                .expect("a state");
            let last = (0..number(2)).fold(first, |state, _| permute(&state));
            last.as_chunks()
                .0
                .iter()
                .map(|half| Digest(*half).felt())
                .collect()
        }
        "compress" => vec![compress(&digest(0), &digest(1)).felt()],
        "sponge" if number(0) == 2 => {
            vec![nullifier(&domain(2), &digest(3), &digest(4), number(1) as u32).felt()]
        }
        "sponge" => vec![
            hash(
                Tag::Note,
                number(1) as u32,
                &domain(2),
                [&digest(3).0, &digest(4).0],
            )
            .felt(),
        ],
        "commitment" => vec![
            commitment(&domain(0), &digest(1), number(2) as u32, number(3))
                .expect("in range")
                .felt(),
        ],
        "domain" => vec![Domain::new(arguments[0], arguments[1]).felt()],
        _ => panic!("no hash {name}"),
    }
}

#[test]
fn hashes_match_the_test_vectors() {
    let felts = |text: &str| {
        text.split(' ')
            .map(|word| Felt::from_hex(word).expect("hex"))
            .collect::<Vec<_>>()
    };
    let lines: Vec<&str> = include_str!("vectors.txt")
        .lines()
        .filter(|line| !line.starts_with('#'))
        .collect();
    assert_eq!(lines.len(), 15);
    for line in lines {
        let (name, rest) = line.split_once(' ').expect("a name");
        let (arguments, expected) = rest.split_once(" = ").expect("an answer");
        assert_eq!(
            evaluate_vector(name, &felts(arguments)),
            felts(expected),
            "{line}"
        );
    }
}

#[test]
fn digest_packing_is_canonical() {
    let largest = Digest([M31::from(P - 1); 8]);
    assert_eq!(Digest::from_felt(&largest.felt()), Ok(largest));
    for limb in 0..8_u32 {
        assert_eq!(
            Digest::from_felt(&(largest.felt() + Felt::TWO.pow(31 * limb))),
            Err(Error::Packing)
        );
    }
    for felt in [Felt::TWO.pow(248_u32), Felt::TWO.pow(251_u32), Felt::MAX] {
        assert_eq!(Digest::from_felt(&felt), Err(Error::Packing));
    }
    assert_eq!(
        Domain::from_felt(&Felt::TWO.pow(124_u32)),
        Err(Error::Packing)
    );
    let mut words = [P, u32::MAX, 1 << 31 | 1].into_iter().chain(2..);
    assert_eq!(
        Digest::sample(|| words.next().expect("endless"))
            .0
            .map(|m| m.0),
        [1, 2, 3, 4, 5, 6, 7, 8]
    );
}

fn naive_root(leaves: &[Digest]) -> Digest {
    let mut level = leaves.to_vec();
    let mut empty = Digest::ZERO;
    for _ in 0..DEPTH {
        level = level
            .chunks(2)
            .map(|pair| compress(&pair[0], pair.get(1).unwrap_or(&empty)))
            .collect();
        empty = compress(&empty, &empty);
    }
    level.first().copied().unwrap_or(empty)
}

#[test]
#[ignore = "slow"]
fn roots_and_paths_match_a_naive_tree_over_a_thousand_appends() {
    let leaves: Vec<Digest> = (0..2000)
        .map(|i| if i % 14 == 1 { Digest::ZERO } else { digest(i) })
        .collect();
    let mut tree = Tree::new();
    let mut roots = vec![naive_root(&[])];
    assert_eq!(tree.root(), roots[0]);
    for (i, pair) in leaves.as_chunks().0.iter().enumerate() {
        assert_eq!(tree.append(*pair), Ok(2 * i as u32));
        roots.push(naive_root(&leaves[..2 * i + 2]));
        assert_eq!(tree.root(), roots[i + 1]);
    }
    for size in (2..=2000).step_by(2) {
        let index = digest(size).0[0].0 % size;
        let root = roots[size as usize / 2];
        assert_eq!(tree.root_at(size), Ok(root));
        assert_eq!(
            tree.path_at(index, size)
                .expect("a path")
                .root(&leaves[index as usize]),
            root
        );
    }
    assert_eq!(
        [tree.root_at(3), tree.root_at(2002)],
        [Err(Error::Position); 2]
    );
    assert_eq!(
        [tree.path(2000).err(), tree.path_at(4, 4).err()],
        [Some(Error::Position); 2]
    );

    let before_truncation = tree.clone();
    tree.truncate(1022).expect("a size that it had");
    assert_eq!(tree.root(), roots[511]);
    for pair in leaves[1022..].as_chunks().0 {
        tree.append(*pair).expect("room");
    }
    assert_eq!(tree, before_truncation);
}

/// Builds a spend with inputs of 70 and 30 and outputs of 60 and 15, so that 25 leave the pool.
fn example_spend() -> (Statement, Witness) {
    let note_owner = owner(&digest(1), &digest(2));
    let note = |number, value| Note {
        owner: note_owner,
        blinding: digest(number),
        asset: 3,
        value,
    };
    let spent = [note(3, 70), note(4, 30)];
    let mut tree = Tree::new();
    tree.append(spent.map(|note| note.commitment(&domain()).expect("in range")))
        .expect("room");
    let input = |i: usize| Input {
        blinding: spent[i].blinding,
        value: spent[i].value,
        path: tree.path(i as u32).expect("a path"),
    };
    let witness = Witness {
        spend_key: digest(1),
        nullifier_key: digest(2),
        inputs: [input(0), input(1)],
        outputs: [note(5, 60), note(6, 15)],
    };
    (
        witness
            .statement(domain(), tree.root(), false, Felt::THREE)
            .expect("true"),
        witness,
    )
}

#[test]
fn witness_satisfies_only_its_own_statement() {
    type Change = fn(&mut Statement, &mut Witness);
    assert_eq!(example_spend().0.leaving, 25);
    let changes: [(Change, Error); 14] = [
        (
            |_, witness| witness.spend_key = digest(9),
            Error::Nullifier(0),
        ),
        (
            |_, witness| witness.nullifier_key = digest(9),
            Error::Nullifier(0),
        ),
        (
            |_, witness| witness.inputs[1].path.index = 3,
            Error::Nullifier(1),
        ),
        (
            |_, witness| witness.inputs[1].path.index += LEAVES,
            Error::Position,
        ),
        (
            |_, witness| witness.inputs[1].path.siblings[21] = digest(9),
            Error::Root(1),
        ),
        (|_, witness| witness.outputs[1].value += 1, Error::Output(1)),
        (
            |_, witness| witness.outputs[0].value = MAX_VALUE + 1,
            Error::Value,
        ),
        (
            |statement, _| statement.domain = Domain::new(Felt::ONE, Felt::THREE),
            Error::Nullifier(0),
        ),
        (|statement, _| statement.asset = 4, Error::Nullifier(0)),
        (|statement, _| statement.asset += P, Error::Asset),
        (|statement, _| statement.root = digest(9), Error::Root(0)),
        (
            |statement, _| statement.leaving += u128::from(P),
            Error::Balance,
        ),
        (
            |statement, _| statement.leaving += MAX_VALUE + 1,
            Error::Value,
        ),
        (|statement, _| statement.last = true, Error::Last),
    ];
    for (number, (change, error)) in changes.into_iter().enumerate() {
        let (mut statement, mut witness) = example_spend();
        change(&mut statement, &mut witness);
        assert_eq!(witness.check(&statement), Err(error), "change {number}");
    }
}

#[test]
fn witness_that_creates_value_has_no_statement() {
    let leaving = |change: fn(&mut Witness)| {
        let (statement, mut witness) = example_spend();
        change(&mut witness);
        witness
            .statement(statement.domain, statement.root, false, Felt::ZERO)
            .map(|statement| statement.leaving)
    };
    assert_eq!(
        leaving(
            |witness| (witness.inputs[1], witness.outputs[1].value) = (Input::dummy(digest(9)), 0)
        ),
        Ok(10)
    );
    assert_eq!(
        leaving(|witness| witness.inputs[1] = Input {
            value: 30,
            ..Input::dummy(digest(9))
        }),
        Err(Error::Root(1))
    );
    assert_eq!(
        leaving(|witness| witness.inputs[1] = witness.inputs[0].clone()),
        Err(Error::Twice)
    );
    assert_eq!(
        leaving(|witness| witness.outputs[1].asset = 4),
        Err(Error::Output(1))
    );
    assert_eq!(
        leaving(|witness| witness.outputs[1].value = 41),
        Err(Error::Balance)
    );
}

#[test]
fn felt_encodings_round_trip_and_invalid_ones_are_rejected() {
    let memos = [[4, 5, 6, 7], [8, 9, 10, 11]].map(|memo| memo.map(Felt::from));
    let context = Context {
        payee: Felt::ONE,
        fee: 2,
        relayer: Felt::THREE,
        memos,
        last_block: 12,
    };
    assert_eq!(context.felts(), std::array::from_fn(|i| Felt::from(i + 1)));
    let statement = Statement {
        context: context.hash(Felt::ONE, Felt::TWO),
        ..example_spend().0
    };
    let proof = [Felt::MAX; 3];
    let calldata = statement.calldata(&context, &proof);
    assert_eq!(
        Statement::from_calldata(Felt::ONE, Felt::TWO, &calldata),
        Some((statement, context, &proof[..]))
    );
    assert!((0..calldata.len()).all(|length| {
        Statement::from_calldata(Felt::ONE, Felt::TWO, &calldata[..length]).is_none()
    }));
    let power_of_two = |bits: u32| Felt::TWO.pow(bits);
    // The calldata holds the root at 0, a nullifier at 2, the asset at 5, `leaving` at 6, `last` at
    // 7, the fee at 9 and `last_block` at 19. Each gets a value that is out of range.
    for (index, felt) in [
        (0, power_of_two(248)),
        (2, P.into()),
        (5, P.into()),
        (6, power_of_two(112)),
        (7, power_of_two(1)),
        (9, power_of_two(128)),
        (19, power_of_two(64)),
    ] {
        let mut changed = calldata.clone();
        changed[index] = felt;
        assert_eq!(
            Statement::from_calldata(Felt::ONE, Felt::TWO, &changed),
            None,
            "felt {index}"
        );
    }
    let deposit = Deposit {
        id: 1,
        payer: Felt::TWO,
        refund: Felt::THREE,
        asset: 4,
        amount: MAX_VALUE,
        inner: digest(5),
    };
    assert_eq!(Deposit::from_felts(&deposit.felts()), Some(deposit));
}

/// Recomputes the attack costs, in bits, given in docs/specification/pool-proof.md, "The hash's
/// margin".
#[test]
fn published_attacks_cost_more_than_the_birthday_bound() {
    let p = f64::from(P);
    let digest_elements = 8;
    assert_eq!((f64::from(digest_elements) * p.log2() / 2.0).round(), 124.0);

    // ePrint 2026/306, theorem 5.1: the square of the ideal degree. Skipped rounds are counted as
    // free.
    let round_skipping_bits = |skipped_full: usize, skipped_partial: usize| {
        let exponent = digest_elements as usize * (FULL_ROUNDS - skipped_full)
            + (PARTIAL_ROUNDS - skipped_partial);
        (2.0 * exponent as f64 * 5_f64.log2()).floor()
    };
    assert_eq!(
        [
            round_skipping_bits(0, 0),
            round_skipping_bits(2, 0),
            round_skipping_bits(FULL_ROUNDS / 2, PARTIAL_ROUNDS)
        ],
        [362.0, 287.0, 148.0]
    );

    // ePrint 2026/1792: the square of the Macaulay bound, for equations whose degrees have this
    // sum.
    let macaulay_bits = |degrees: f64, variables: u32| {
        (2.0 * (0..variables)
            .map(|i| ((degrees + 1.0 - f64::from(i)) / f64::from(i + 1)).log2())
            .sum::<f64>())
        .floor()
    };
    // Each round multiplies the degree by 5, the exponent of the S-box.
    let degree = |rounds: usize| 5_f64.powi(rounds as i32).min(p - 2.0);
    let half = FULL_ROUNDS / 2;
    let basic = macaulay_bits(8.0 * degree(FULL_ROUNDS + PARTIAL_ROUNDS), digest_elements);
    // The trail covers 17 partial rounds, so all of them together count as one.
    let substituted = macaulay_bits(
        16.0 * degree(half) + 8.0 * degree(half + 1) + 8.0 * degree(1),
        32,
    );
    let direct = macaulay_bits(8.0 * degree(FULL_ROUNDS + 1) + 8.0 * degree(half + 1), 16);
    // emberian/zkml-research, notes/circle-aligned-vfhe.md, gives 513.4 for the first value.
    assert_eq!([basic, substituted, direct], [513.0, 730.0, 676.0]);
}
