//! Tests pools of the real class whose storage is written directly, following the layout in
//! `docs/specification/pool-contract.md`. This makes it possible to test trees with millions of
//! leaves, and counterfeit pools.

use super::fixture::{Fixture, Pool, Script, felts};
use super::note_owner::{NoteOwner, PAYEE, SeededRng, context};
use crate::support::call;
use obelysk_notes::{
    DEPOSIT_LEAVES, DEPTH, Digest, Domain, LEAVES, Path, Statement, compress, empty,
};
use obelysk_starknet::Felt;
use obelysk_starknet::deploy::{self, Deployment};
use obelysk_starknet::session::Options;
use obelysk_starknet::transaction::contract_address;

/// Storage slot of the number of leaves in the tree.
const SIZE_SLOT: u32 = 12;
/// Base slot of the frontier: the latest complete left subtree of each height is stored at this
/// slot plus the height.
const FRONTIER_SLOT: u32 = 0x100;

/// Returns the storage slot and value that mark a root as known.
pub fn known_root_slot(root: &Digest) -> [Felt; 2] {
    [Felt::TWO.pow(249_u32) + root.felt(), Felt::ONE]
}

/// Returns the storage slot and value that set the amount held in notes of asset 1. The caller must
/// mint the matching tokens.
pub fn held_amount_slot(amount: u128) -> [Felt; 2] {
    // An asset's record starts at `2^250 + 8 * id`, and the amount in notes is at offset 3.
    [Felt::TWO.pow(250_u32) + Felt::from(8 + 3), amount.into()]
}

/// Creates a pool without a screener (an account that vets deposits), with a new instance of
/// `verifier` and the given storage slots. Its domain, the hash that identifies a pool, is derived
/// from its address unless `domain` is given.
pub async fn seeded_pool(
    fixture: &Fixture,
    verifier: Felt,
    domain: Option<Domain>,
    slots: &[[Felt; 2]],
) -> Pool {
    let network = &fixture.network;
    let address = network.deploy(fixture.actor_class, Vec::new()).await;
    let verifier = network.deploy(verifier, Vec::new()).await;
    let domain = domain.unwrap_or_else(|| Domain::new(network.chain().id(), address));
    // The actor contract's `turn_into` writes pairs of slot and value, then switches to the given
    // class. Slots 1, 3 and 4 hold the owner, the verifier's instance and the domain.
    let base_arguments = felts![
        fixture.pool_class,
        3 + slots.len(),
        1,
        fixture.actors[0],
        3,
        verifier,
        4,
        domain.felt()
    ];
    network
        .send(
            0,
            vec![call(
                address,
                "turn_into",
                [base_arguments, slots.concat()].concat(),
            )],
        )
        .await
        .expect("replaces its class");
    Pool {
        domain,
        ..Pool::new(network, address, fixture.register_asset(address, 1).await)
    }
}

/// A seeded pool has the class of a genuine pool and responds in the same way, yet can have any
/// verifier and any notes. Only its address reveals that it is counterfeit.
pub async fn counterfeit_pools_are_detected_by_address(fixture: &Fixture) {
    let network = &fixture.network;
    let [owner, screener, relayer, _] = fixture.actors;
    let salt = Felt::from(0x5a17);
    let arguments = felts![owner, screener, relayer, fixture.stub_verifier, salt];
    let deployment = Deployment {
        class: fixture.pool_class,
        salt,
        arguments: arguments.clone(),
    };
    let journal = network.folder.path().join("origin.journal");
    deploy::run(
        network.chain(),
        &network.accounts[0],
        &deployment,
        Options::default(),
        &journal,
    )
    .await
    .expect("deploys");
    // These slots hold what the `origin` view reports: the verifier's class, and the constructor's
    // screener, relayer and salt.
    let slots = [
        (2, fixture.stub_verifier),
        (14, screener),
        (15, relayer),
        (16, salt),
    ]
    .map(|(slot, value)| [Felt::from(slot), value]);
    let counterfeit = seeded_pool(fixture, fixture.actor_class, None, &slots)
        .await
        .address;

    let mut script = Script::default();
    for pool in [deployment.address(), counterfeit] {
        script.expect_ok(owner, call(pool, "set_screener", felts![0]));
        script.expect_ok(owner, call(pool, "set_relayer", felts![0]));
        script.expect_view(call(pool, "origin", vec![]), arguments.clone());
        network
            .chain()
            .expect_class(pool, fixture.pool_class)
            .await
            .expect("has the pool's class");
        assert_eq!(
            contract_address(salt, fixture.pool_class, &arguments) == pool,
            pool != counterfeit
        );
    }
    fixture.run_script(counterfeit, script).await;
}

/// The frontier of a Merkle tree: only the roots of its complete left subtrees, by height.
struct Frontier {
    size: u32,
    nodes: [Digest; DEPTH],
}

impl Frontier {
    fn random(size: u32, rng: &mut SeededRng) -> Self {
        Self {
            size,
            nodes: std::array::from_fn(|_| rng.digest()),
        }
    }

    fn slots(&self) -> Vec<[Felt; 2]> {
        let nodes = (1..DEPTH).map(|height| {
            [
                (FRONTIER_SLOT + height as u32).into(),
                self.nodes[height].felt(),
            ]
        });
        nodes
            .chain([[SIZE_SLOT.into(), self.size.into()]])
            .collect()
    }

    /// Appends two leaves and returns the Merkle path of the first.
    fn append(&mut self, pair: [Digest; 2]) -> Path {
        let sibling = |height: usize| {
            if self.size >> height & 1 == 1 {
                self.nodes[height]
            } else {
                empty()[height]
            }
        };
        let mut path = Path {
            index: self.size,
            siblings: std::array::from_fn(sibling),
        };
        path.siblings[0] = pair[1];
        self.size += 2;
        // The pair completes a subtree of this height, whose root becomes a frontier node.
        let height = self.size.trailing_zeros() as usize;
        if let Some(node) = self.nodes.get_mut(height) {
            *node = path.siblings[1..height]
                .iter()
                .fold(compress(&pair[0], &pair[1]), |right, left| {
                    compress(left, &right)
                });
        }
        path
    }
}

pub async fn trees_grow_at_any_size(fixture: &Fixture) {
    let mut rng = SeededRng::new(3);
    // The first size is just below half the capacity. The other two have alternating bits, so their
    // paths alternate between left and right.
    for size in [LEAVES / 2 - 4, 0x2a_aaaa, 0x15_5554] {
        let mut frontier = Frontier::random(size, &mut rng);
        let mut script = Script::default();
        let pool = seeded_pool(fixture, fixture.stub_verifier, None, &frontier.slots()).await;
        script.expect_ok(
            fixture.actors[0],
            pool.call("set_screener", felts![fixture.actors[1]]),
        );
        let deposits: Vec<_> = (0..8)
            .map(|id| fixture.deposit(id, 100, rng.digest()))
            .collect();
        deposits
            .iter()
            .for_each(|deposit| script.expect_deposit(&pool, deposit));
        for batch in deposits.chunks(6) {
            script.expect_ok(fixture.actors[1], pool.admit(batch));
            let leaves: Vec<_> = batch
                .iter()
                .map(|deposit| deposit.commitment(&pool.domain).expect("in range"))
                .collect();
            let roots: Vec<_> = leaves
                .as_chunks()
                .0
                .iter()
                .map(|pair| frontier.append(*pair).root(&pair[0]))
                .collect();
            script.expect_view(
                pool.call("root", vec![]),
                vec![roots[roots.len() - 1].felt()],
            );
        }
        fixture.run_script(pool.address, script).await;
    }
}

pub async fn a_full_tree_still_allows_withdrawals(fixture: &Fixture) {
    let [owner, screener, payer, refund] = fixture.actors;
    let mut rng = SeededRng::new(4);
    let spend_context = context(0);
    // Deposits may fill only `DEPOSIT_LEAVES` of the tree's `LEAVES` leaves.
    let mut frontier = Frontier::random(DEPOSIT_LEAVES - 2, &mut rng);
    let mut script = Script::default();
    let pool = seeded_pool(fixture, fixture.stub_verifier, None, &frontier.slots()).await;
    let deposits = [0, 1, 2].map(|id| fixture.deposit(id, 100, rng.digest()));
    script.expect_ok(owner, pool.call("set_screener", felts![screener]));
    deposits
        .iter()
        .for_each(|deposit| script.expect_deposit(&pool, deposit));
    script.expect_revert(
        screener,
        pool.admit(&deposits),
        "pool: no room for deposits",
    );
    script.expect_ok(screener, pool.admit(&deposits[..2]));
    script.expect_revert(
        screener,
        pool.admit(&deposits[2..]),
        "pool: no room for deposits",
    );
    script.expect_revert(
        payer,
        pool.deposit(&deposits[0]),
        "pool: no room for deposits",
    );
    script.expect_ok(refund, pool.reclaim(&deposits[2]));
    let pair = [0, 1].map(|i| deposits[i].commitment(&pool.domain).expect("in range"));
    let root = frontier.append(pair).root(&pair[0]);
    script.expect_ok(
        payer,
        pool.spend(
            &Statement {
                root,
                ..NoteOwner::new(&pool, 4).spend(&[], [0, 0], &spend_context)
            },
            &spend_context,
        ),
    );
    fixture.run_script(pool.address, script).await;

    let mut frontier = Frontier::random(LEAVES - 2, &mut rng);
    let mut script = Script::default();
    let pool = seeded_pool(
        fixture,
        fixture.stub_verifier,
        None,
        &[
            frontier.slots(),
            vec![known_root_slot(&empty()[DEPTH]), held_amount_slot(100)],
        ]
        .concat(),
    )
    .await;
    let mut note_owner = NoteOwner::new(&pool, 5);
    script.expect_ok(
        payer,
        call(pool.token, "mint", felts![pool.address, 100, 0]),
    );
    let tree_filling_spend = note_owner.spend(&[], [0, 0], &spend_context);
    let root = frontier
        .append(tree_filling_spend.commitments)
        .root(&tree_filling_spend.commitments[0]);
    script.expect_ok(payer, pool.spend(&tree_filling_spend, &spend_context));
    let withdrawal = Statement {
        root,
        leaving: 100,
        ..note_owner.spend(&[], [0, 0], &spend_context)
    };
    script.expect_revert(
        payer,
        pool.spend(&withdrawal, &spend_context),
        "pool: tree is full",
    );
    // A spend with `last` appends no leaves, so even a full tree accepts it.
    script.expect_ok(
        payer,
        pool.spend(
            &Statement {
                last: true,
                ..withdrawal
            },
            &spend_context,
        ),
    );
    script.expect_view(pool.call("size", vec![]), felts![LEAVES]);
    script.expect_view(pool.call("root", vec![]), vec![root.felt()]);
    script.expect_accounting(&pool, 0, 0);
    script.expect_balance(pool.token, PAYEE, 100);
    fixture.run_script(pool.address, script).await;
}
