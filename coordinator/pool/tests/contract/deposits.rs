//! Tests the pool owner's permissions and the life cycle of a deposit. A deposit is either admitted
//! as a note (by the screener, the account that vets deposits, if the pool has one) or reclaimed by
//! its refund address, but never both.

use super::fixture::{
    Fixture, INITIAL_BALANCE, MAX_AMOUNT, MEMO, MIN_DEPOSIT, Script, event, felts,
};
use super::note_owner::{SeededRng, invalid_encodings};
use crate::support::call;
use obelysk_notes::{Deposit, Digest, Tree};
use obelysk_starknet::Felt;
use obelysk_starknet::deploy::{self, Deployment};
use obelysk_starknet::session::Options;

pub async fn deployment_requires_an_owner_and_a_verifier(fixture: &Fixture) {
    let network = &fixture.network;
    for (owner, verifier, expected) in [
        (Felt::ZERO, fixture.stub_verifier, "pool: no owner"),
        (Felt::ONE, Felt::ONE, "not declared"),
    ] {
        // The constructor takes the owner, screener, relayer, verifier class and salt.
        let deployment = Deployment {
            class: fixture.pool_class,
            salt: Felt::ZERO,
            arguments: felts![owner, 0, 0, verifier, 0],
        };
        let journal = network
            .folder
            .path()
            .join(format!("refused-{owner}.journal"));
        let result = deploy::run(
            network.chain(),
            &network.accounts[0],
            &deployment,
            Options::default(),
            &journal,
        )
        .await;
        let reason = result.expect_err(expected).to_string();
        assert!(reason.contains(expected), "{reason}");
    }
}

pub async fn only_the_owner_changes_settings(fixture: &Fixture) {
    let [owner, screener, other, _] = fixture.actors;
    let first_block = fixture.network.chain().block().await.expect("a block") + 1;
    let pool = fixture.deploy_pool(screener, fixture.stub_verifier).await;
    let root = Tree::new().root().felt();
    // The `info` view returns the format version, owner, screener, relayer, verifier class, domain
    // (a hash that identifies the pool), first block, pause flag, numbers of assets and deposits,
    // and the tree's size and root.
    let info = |screener: Felt, relayer: Felt, paused: bool| {
        felts![
            1,
            owner,
            screener,
            relayer,
            fixture.stub_verifier,
            pool.domain.felt(),
            first_block,
            paused,
            1,
            0,
            0,
            root
        ]
    };
    let mut script = Script::default();
    script.expect_view(pool.call("info", vec![]), info(screener, Felt::ZERO, false));
    script.expect_view(pool.call("known", vec![root]), felts![true]);
    script.expect_view(pool.call("known", felts![0]), felts![false]);
    script.expect_view(pool.call("asset_id", vec![pool.token]), felts![1]);
    script.expect_view(pool.call("asset_id", vec![other]), felts![0]);

    let strk = crate::support::STRK;
    // `register_asset` takes the token, its cap and its minimum ("least") deposit.
    script.expect_revert(
        other,
        pool.call("register_asset", felts![strk, 1, 1]),
        "pool: not the owner",
    );
    script.expect_revert(
        owner,
        pool.call("register_asset", felts![pool.token, 1, 1]),
        "pool: token is registered",
    );
    script.expect_revert(
        owner,
        pool.call("register_asset", felts![strk, MAX_AMOUNT + 1, 1]),
        "pool: amount too large",
    );
    script.expect_revert(
        owner,
        pool.call("register_asset", felts![strk, 1, 0]),
        "pool: least deposit is zero",
    );
    script.expect_revert(
        owner,
        pool.call("register_asset", felts![pool.address, 1, 1]),
        "ENTRYPOINT_NOT_FOUND",
    );
    script.expect_revert(
        owner,
        pool.call("set_cap", felts![1, MAX_AMOUNT + 1]),
        "pool: amount too large",
    );
    for id in [0, 2] {
        script.expect_revert(
            owner,
            pool.call("set_cap", felts![id, 1]),
            "pool: unknown asset",
        );
        script.expect_revert(other, pool.call("asset", felts![id]), "pool: unknown asset");
    }
    for (name, data) in [
        ("set_cap", felts![1, 5]),
        ("pause_deposits", felts![1]),
        ("set_screener", felts![0]),
        ("set_relayer", felts![other]),
    ] {
        script.expect_revert(
            screener,
            pool.call(name, data.clone()),
            "pool: not the owner",
        );
        script.expect_ok(owner, pool.call(name, data));
    }
    script.expect_view(pool.call("info", vec![]), info(Felt::ZERO, other, true));
    let settings = |screener: Felt, relayer: Felt| event("Settings", &felts![1, screener, relayer]);
    let cap = event("Asset", &felts![1, pool.token, 5, MIN_DEPOSIT]);
    let expected_events = [
        cap,
        settings(screener, Felt::ZERO),
        settings(Felt::ZERO, Felt::ZERO),
        settings(Felt::ZERO, other),
    ];
    assert_eq!(
        fixture.run_script(pool.address, script).await,
        expected_events
    );
}

pub async fn deposits_respect_the_limits(fixture: &Fixture) {
    let [owner, _, payer, _] = fixture.actors;
    let pool = fixture.deploy_unscreened_pool().await;
    let valid_deposit = fixture.deposit(0, 100, SeededRng::new(1).digest());
    let mut script = Script::default();
    // `P` is the M31 prime, so `1 + P` equals the valid asset id 1 only modulo `P`.
    for (invalid_deposit, reason) in [
        (
            Deposit {
                asset: 0,
                ..valid_deposit
            },
            "pool: unknown asset",
        ),
        (
            Deposit {
                asset: 1 + obelysk_notes::P,
                ..valid_deposit
            },
            "pool: unknown asset",
        ),
        (
            Deposit {
                amount: MIN_DEPOSIT - 1,
                ..valid_deposit
            },
            "pool: below least deposit",
        ),
        (
            Deposit {
                amount: MAX_AMOUNT + 1,
                ..valid_deposit
            },
            "pool: amount too large",
        ),
        (
            Deposit {
                amount: u128::MAX,
                ..valid_deposit
            },
            "pool: amount too large",
        ),
        (
            Deposit {
                refund: Felt::ZERO,
                ..valid_deposit
            },
            "pool: nobody to pay",
        ),
        (
            Deposit {
                refund: pool.address,
                ..valid_deposit
            },
            "pool: nobody to pay",
        ),
    ] {
        script.expect_revert(payer, pool.deposit(&invalid_deposit), reason);
    }
    // `inner`, the call's third argument, is the hash that hides the future note's owner.
    for alias in invalid_encodings(valid_deposit.inner) {
        let mut invalid_call = pool.deposit(&valid_deposit);
        invalid_call.data[2] = alias;
        script.expect_revert(payer, invalid_call, "pool: not a digest");
    }
    // Copying another user's pending deposit gains nothing: tokens are taken from the caller,
    // regardless of what other accounts have approved.
    script.expect(
        owner,
        call(pool.token, "approve", felts![pool.address, 0, 0]),
        Ok(felts![true]),
    );
    script.expect_revert(
        owner,
        pool.deposit(&valid_deposit),
        "token: allowance too low",
    );
    script.expect_ok(owner, pool.call("pause_deposits", felts![1]));
    script.expect_revert(
        payer,
        pool.deposit(&valid_deposit),
        "pool: deposits are paused",
    );
    script.expect_ok(owner, pool.call("pause_deposits", felts![0]));

    script.expect_deposit(&pool, &valid_deposit);
    script.expect_revert(
        payer,
        pool.deposit(&Deposit {
            amount: MAX_AMOUNT - 99,
            ..valid_deposit
        }),
        "pool: above the cap",
    );
    let remainder = Deposit {
        id: 1,
        amount: MAX_AMOUNT - 100,
        ..valid_deposit
    };
    script.expect_deposit(&pool, &remainder);
    script.expect_revert(
        valid_deposit.refund,
        pool.reclaim(&valid_deposit),
        "pool: deposit is settled",
    );
    script.expect_ok(payer, pool.admit(&[valid_deposit]));
    script.expect_accounting(&pool, MAX_AMOUNT, 0);

    let mut tree = Tree::new();
    let expected_events = [valid_deposit, remainder].map(|deposit| {
        let leaf = deposit.commitment(&pool.domain).expect("in range");
        let index = tree.append([leaf, Digest::ZERO]).expect("room");
        [
            event("Deposited", &[&deposit.felts()[..], &MEMO].concat()),
            event("Admitted", &felts![deposit.id, index, leaf.felt()]),
            event("Grown", &felts![tree.size(), tree.root().felt()]),
        ]
    });
    assert_eq!(
        fixture.run_script(pool.address, script).await[2..],
        expected_events.concat()
    );
}

pub async fn deposits_are_admitted_or_reclaimed_once(fixture: &Fixture) {
    let [owner, screener, payer, refund] = fixture.actors;
    let pool = fixture.deploy_pool(screener, fixture.stub_verifier).await;
    let mut rng = SeededRng::new(2);
    // The amounts are 100, 200, 400, 800 and 1,600, which add up to 3,100.
    let [a, b, c, d, e] = [0, 1, 2, 3, 4].map(|id| fixture.deposit(id, 100 << id, rng.digest()));
    let mut script = Script::default();
    for deposit in [a, b, c, d, e] {
        script.expect_deposit(&pool, &deposit);
    }
    script.expect_accounting(&pool, 0, 3100);
    script.expect_revert(
        payer,
        pool.deposit(&Deposit {
            amount: MAX_AMOUNT - 3099,
            ..a
        }),
        "pool: above the cap",
    );
    script.expect_revert(owner, pool.admit(&[a]), "pool: not the screener");
    script.expect_revert(screener, pool.admit(&[]), "pool: 1 to 64 deposits");
    script.expect_revert(screener, pool.admit(&[a; 65]), "pool: 1 to 64 deposits");
    for caller in [owner, screener, payer] {
        script.expect_revert(caller, pool.reclaim(&a), "pool: not the refund address");
    }
    for altered_deposit in [
        Deposit { id: 1, ..a },
        Deposit { id: 5, ..a },
        Deposit { payer: owner, ..a },
        Deposit { refund: owner, ..a },
        Deposit { asset: 2, ..a },
        Deposit { amount: 101, ..a },
        Deposit {
            inner: b.inner,
            ..a
        },
    ] {
        script.expect_revert(
            screener,
            pool.admit(&[altered_deposit]),
            "pool: unknown deposit",
        );
        script.expect_revert(
            altered_deposit.refund,
            pool.reclaim(&altered_deposit),
            "pool: unknown deposit",
        );
    }

    // A deposit that has just been reclaimed, or that is listed twice, is skipped and does not
    // block the others.
    script.expect_ok(refund, pool.reclaim(&b));
    script.expect_ok(screener, pool.admit(&[a, b, c, a]));
    script.expect_ok(screener, pool.admit(&[a, b]));
    for settled in [a, b] {
        script.expect_revert(refund, pool.reclaim(&settled), "pool: deposit is settled");
    }
    for (id, is_waiting) in [(0, false), (1, false), (3, true), (5, false)] {
        script.expect_view(pool.call("waiting", felts![id]), felts![is_waiting]);
    }
    script.expect_ok(owner, pool.call("pause_deposits", felts![1]));
    script.expect_revert(screener, pool.admit(&[d]), "pool: deposits are paused");
    script.expect_ok(refund, pool.reclaim(&d));
    script.expect_ok(owner, pool.call("pause_deposits", felts![0]));
    script.expect_ok(owner, pool.call("set_screener", felts![0]));
    script.expect_ok(payer, pool.admit(&[e]));

    let mut tree = Tree::new();
    let leaf = |deposit: Deposit| deposit.commitment(&pool.domain).expect("in range");
    tree.append([leaf(a), leaf(c)])
        .and_then(|_| tree.append([leaf(e), Digest::ZERO]))
        .expect("room");
    script.expect_view(pool.call("root", vec![]), vec![tree.root().felt()]);
    script.expect_view(pool.call("size", vec![]), felts![4]);
    script.expect_accounting(&pool, 2100, 0);
    script.expect_balance(pool.token, refund, INITIAL_BALANCE + 1000);
    fixture.run_script(pool.address, script).await;
}
