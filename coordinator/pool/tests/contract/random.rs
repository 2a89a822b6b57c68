//! Runs random valid and invalid calls, by four actors on two assets, against both the contract and
//! the reference model.
//!
//! Every result, revert reason, event and balance must agree, and the pool's token balance must
//! equal its notes plus waiting deposits plus donations. Spend statements are valid and are checked
//! by the stub verifier.

use super::fixture::{
    Fixture, INITIAL_BALANCE, MAX_AMOUNT, MIN_DEPOSIT, Outcome, Pool, Script, event, felts,
};
use super::model::{Asset, PoolModel};
use super::note_owner::{NoteOwner, context};
use super::tokens::{BEHAVIOURS, set_behaviour};
use crate::support::call;
use obelysk_notes::{Context, Deposit, Digest, Note, Statement, Tree};
use obelysk_starknet::Felt;
use obelysk_starknet::transaction::Call;
use std::collections::{BTreeMap, BTreeSet};

/// Environment variable that sets the number of calls, which also serves as the seed.
const CALLS_VAR: &str = "OBELYSK_POOL_CALLS";
/// Number of calls between two full comparisons of accounting and balances.
const CALLS_PER_ROUND: usize = 60;

struct Simulation<'a> {
    fixture: &'a Fixture,
    pool: Pool,
    model: PoolModel,
    note_owner: NoteOwner,
    script: Script,
    deposits: Vec<Deposit>,
    /// Openings of all notes that were submitted to the pool, by commitment.
    openings: BTreeMap<Digest, Note>,
    unspent_notes: Vec<(Note, u32)>,
    spent_notes: Vec<(Note, u32)>,
    /// Tokens of each asset that the pool received outside deposits.
    donations: [u128; 2],
    /// Number of calls, by entry point and outcome.
    tally: BTreeMap<(&'static str, &'static str), usize>,
}

impl Simulation<'_> {
    /// Adds a call to the script with the outcome that the model predicts. Returns whether the call
    /// succeeds.
    fn add_call(
        &mut self,
        name: &'static str,
        sender: Felt,
        call: Call,
        effect: impl FnOnce(&mut PoolModel) -> Outcome,
    ) -> bool {
        let mut next_model = self.model.clone();
        let outcome = effect(&mut next_model);
        *self
            .tally
            .entry((name, outcome.as_ref().err().copied().unwrap_or("done")))
            .or_default() += 1;
        let succeeded = outcome.is_ok();
        self.script.expect(sender, call, outcome);
        if succeeded {
            let new_leaves = next_model
                .tree
                .leaves()
                .iter()
                .zip(0..)
                .skip(self.model.tree.leaves().len());
            self.unspent_notes.extend(
                new_leaves.filter_map(|(leaf, index)| Some((*self.openings.get(leaf)?, index))),
            );
            self.model = next_model;
        }
        succeeded
    }

    fn record_opening(&mut self, note: Note) {
        self.openings
            .insert(note.commitment(&self.pool.domain).expect("in range"), note);
    }

    /// Returns the authorised caller most of the time, and otherwise a random actor.
    fn pick_caller(&mut self, authorised: Felt) -> Felt {
        if self.note_owner.rng.one_in(8) {
            self.note_owner.rng.pick(&self.fixture.actors)
        } else {
            authorised
        }
    }

    fn deposit(&mut self, asset: u32) {
        let rng = &mut self.note_owner.rng;
        let payer = rng.pick(&self.fixture.actors);
        let refund = rng.pick(&self.fixture.actors);
        // `MAX_AMOUNT` has 112 bits, so the shift gives amounts of every magnitude.
        let bits = rng.below(113);
        let amount = rng.up_to(MAX_AMOUNT >> bits);
        let note = self.note_owner.note(asset, amount);
        self.record_opening(note);
        let deposit = Deposit {
            id: self.model.deposit_count,
            payer,
            refund,
            asset,
            amount,
            inner: note.inner(),
        };
        if self.add_call("deposit", payer, self.pool.deposit(&deposit), |model| {
            model.deposit(&deposit)
        }) {
            self.deposits.push(deposit);
        }
    }

    /// Picks a deposit, usually one that is waiting and unmodified.
    fn pick_deposit(&mut self) -> Deposit {
        let rng = &mut self.note_owner.rng;
        let waiting = self
            .model
            .waiting_deposits
            .values()
            .copied()
            .collect::<Vec<_>>();
        let from = if waiting.is_empty() || rng.one_in(5) {
            &self.deposits
        } else {
            &waiting
        };
        let deposit = rng.pick(from);
        Deposit {
            amount: deposit.amount + u128::from(rng.one_in(15)),
            ..deposit
        }
    }

    fn admit(&mut self) {
        let deposits: Vec<_> = (0..=self.note_owner.rng.below(5))
            .map(|_| self.pick_deposit())
            .collect();
        let sender = self.pick_caller(self.fixture.actors[1]);
        self.add_call("admit", sender, self.pool.admit(&deposits), |model| {
            model.admit(sender, &deposits)
        });
    }

    fn reclaim(&mut self) {
        let deposit = self.pick_deposit();
        let sender = self.pick_caller(deposit.refund);
        self.add_call("reclaim", sender, self.pool.reclaim(&deposit), |model| {
            model.reclaim(sender, &deposit)
        });
    }

    fn spend(&mut self, asset: u32) {
        let rng = &mut self.note_owner.rng;
        let mut inputs = Vec::new();
        for _ in 0..=rng.below(2) {
            let from = if rng.one_in(12) {
                &self.spent_notes
            } else {
                &self.unspent_notes
            };
            let candidates: Vec<_> = from
                .iter()
                .filter(|entry| entry.0.asset == asset && !inputs.contains(*entry))
                .copied()
                .collect();
            inputs.extend((!candidates.is_empty()).then(|| rng.pick(&candidates)));
        }
        // Split the inputs' total into two outputs and a payout that leaves the pool. The payout
        // and the fee are often zero. Occasionally the fee, the last block or the root is made
        // invalid.
        let total = inputs.iter().map(|(note, _)| note.value).sum::<u128>();
        let withdraws_everything = total <= MAX_AMOUNT && rng.one_in(6);
        let target_payout = if withdraws_everything {
            total
        } else {
            rng.up_to(total / 2) * rng.below(2) as u128
        };
        let outputs = rng.up_to((total - target_payout) / 2);
        let outputs = [outputs, (total - target_payout - outputs).min(MAX_AMOUNT)];
        let payout = total - outputs[0] - outputs[1];
        let fee = if rng.one_in(25) {
            payout + 1
        } else {
            rng.up_to(payout) * rng.below(2) as u128
        };
        let [sender, payee, relayer] = [(); 3].map(|()| rng.pick(&self.fixture.actors));
        let context = Context {
            payee,
            relayer,
            last_block: if rng.one_in(25) { 0 } else { u64::MAX },
            ..context(fee)
        };
        let root = rng.one_in(25).then(|| rng.digest());

        self.note_owner.tree = self.model.tree.clone();
        let witness = self.note_owner.witness(asset, &inputs, outputs);
        witness
            .outputs
            .into_iter()
            .for_each(|note| self.record_opening(note));
        let statement = self
            .note_owner
            .statement(&witness, withdraws_everything, &context);
        let statement = Statement {
            root: root.unwrap_or(statement.root),
            ..statement
        };
        if self.add_call(
            "spend",
            sender,
            self.pool.spend(&statement, &context),
            |model| model.spend(&statement, &context),
        ) {
            self.unspent_notes.retain(|entry| !inputs.contains(entry));
            self.spent_notes.extend(inputs);
        }
    }

    fn change_setting(&mut self, id: u32) {
        let [owner, screener, ..] = self.fixture.actors;
        let sender = self.pick_caller(self.fixture.actors[0]);
        let rng = &mut self.note_owner.rng;
        let paused = rng.one_in(6);
        let screener = rng.pick(&[Felt::ZERO, screener, screener]);
        let cap = rng.pick(&[MAX_AMOUNT, MAX_AMOUNT, MAX_AMOUNT >> 4]);
        let (name, data) = [
            ("pause_deposits", felts![paused]),
            ("set_screener", felts![screener]),
            ("set_cap", felts![id, cap]),
        ][rng.below(3)]
        .clone();
        self.add_call("set", sender, self.pool.call(name, data), |model| {
            match name {
                _ if sender != owner => return Err("pool: not the owner"),
                "pause_deposits" => model.paused = paused,
                "set_screener" => model.screener = screener,
                _ => model.asset(id).cap = cap,
            }
            let emitted = match name {
                "set_cap" => event(
                    "Asset",
                    &felts![id, model.asset(id).token, cap, MIN_DEPOSIT],
                ),
                _ => event("Settings", &felts![model.paused, model.screener, 0]),
            };
            model.events.push(emitted);
            Ok(Vec::new())
        });
    }

    /// Changes the token's behaviour at random and donates a few tokens to the pool.
    fn perturb_token(&mut self, id: u32) {
        let rng = &mut self.note_owner.rng;
        let asset = self.model.asset(id);
        let donation = rng.below(3) as u128;
        asset.behaviour = if rng.one_in(4) {
            rng.below(BEHAVIOURS.len())
        } else {
            0
        };
        *asset.balances.entry(self.pool.address).or_default() += donation;
        self.donations[id as usize - 1] += donation;
        self.script.expect_ok(
            Felt::ZERO,
            set_behaviour(asset.token, BEHAVIOURS[asset.behaviour].0),
        );
        self.script.expect_ok(
            Felt::ZERO,
            call(asset.token, "mint", felts![self.pool.address, donation, 0]),
        );
    }

    /// Adds one random pool call to the script.
    fn step(&mut self) {
        let asset = self.note_owner.rng.pick(&[1, 2]);
        if self.note_owner.rng.one_in(12) {
            self.perturb_token(asset);
        }
        match self.note_owner.rng.below(20) {
            0..3 if !self.deposits.is_empty() => self.admit(),
            3..5 if !self.deposits.is_empty() => self.reclaim(),
            5..11 => self.spend(asset),
            11..13 => self.change_setting(asset),
            _ => self.deposit(asset),
        }
    }

    async fn compare_with_contract(&mut self) {
        for (asset, (id, donations)) in self.model.assets.iter().zip((1_u32..).zip(self.donations))
        {
            let notes = self
                .unspent_notes
                .iter()
                .filter(|(note, _)| note.asset == id)
                .map(|(note, _)| note.value)
                .sum::<u128>();
            let waiting = self
                .model
                .waiting_deposits
                .values()
                .filter(|deposit| deposit.asset == id)
                .map(|deposit| deposit.amount)
                .sum::<u128>();
            self.script.expect_view(
                self.pool.call("asset", felts![id]),
                felts![asset.token, asset.cap, MIN_DEPOSIT, notes, waiting],
            );
            self.script
                .expect_balance(asset.token, self.pool.address, notes + waiting + donations);
            for actor in self.fixture.actors {
                self.script
                    .expect_balance(asset.token, actor, asset.balances[&actor]);
            }
            assert_eq!(
                asset.balances.values().sum::<u128>() + asset.burnt_fees,
                4 * INITIAL_BALANCE + donations
            );
        }
        let events = self
            .fixture
            .run_script(self.pool.address, std::mem::take(&mut self.script))
            .await;
        assert_eq!(events, std::mem::take(&mut self.model.events));
    }
}

pub async fn calls_agree_with_the_model(fixture: &Fixture) {
    let calls = std::env::var(CALLS_VAR).map_or(300, |text| {
        text.parse::<usize>().expect("a number of calls")
    });
    let pool = fixture
        .deploy_pool(fixture.actors[1], fixture.stub_verifier)
        .await;
    let model = PoolModel {
        pool: pool.address,
        domain: pool.domain,
        screener: fixture.actors[1],
        paused: false,
        assets: [pool.token, fixture.register_asset(pool.address, 2).await]
            .map(|token| Asset::new(token, fixture.actors))
            .into(),
        waiting_deposits: BTreeMap::new(),
        deposit_count: 0,
        tree: Tree::new(),
        roots: [Tree::new().root()].into(),
        nullifiers: BTreeSet::new(),
        events: Vec::new(),
    };
    let mut simulation = Simulation {
        fixture,
        pool,
        model,
        note_owner: NoteOwner::new(&pool, calls as u64),
        script: Script::default(),
        deposits: Vec::new(),
        openings: BTreeMap::new(),
        unspent_notes: Vec::new(),
        spent_notes: Vec::new(),
        donations: [0; 2],
        tally: BTreeMap::new(),
    };
    for count in 1..=calls {
        simulation.step();
        if count % CALLS_PER_ROUND == 0 || count == calls {
            simulation.compare_with_contract().await;
        }
    }
    println!(
        "{calls} calls, {} leaves under {} roots",
        simulation.model.tree.size(),
        simulation.model.roots.len()
    );
    simulation
        .tally
        .iter()
        .for_each(|((name, outcome), count)| println!("{count:6} {name}: {outcome}"));
    for name in ["deposit", "admit", "reclaim", "spend", "set"] {
        assert!(
            simulation.tally.contains_key(&(name, "done")),
            "no {name} call succeeded: increase the number of calls"
        );
    }
}
