//! Implements a reference model of the pool contract and its tokens in plain Rust, which predicts
//! the result, events and state changes of each call. If the pool has a screener, deposits wait
//! until that account admits them as notes.

use super::fixture::{INITIAL_BALANCE, MAX_AMOUNT, MEMO, MIN_DEPOSIT, Outcome, event, felts};
use super::tokens::BEHAVIOURS;
use obelysk_notes::{Context, Deposit, Digest, Domain, Statement, Tree};
use obelysk_starknet::Felt;
use std::collections::{BTreeMap, BTreeSet};

fn ensure(condition: bool, reason: &'static str) -> Result<(), &'static str> {
    if condition { Ok(()) } else { Err(reason) }
}

#[derive(Clone)]
pub struct Asset {
    pub token: Felt,
    pub cap: u128,
    /// Total value of the unspent notes.
    pub held_amount: u128,
    /// Total value of the deposits that are waiting for the screener.
    pub waiting_amount: u128,
    /// Index into `BEHAVIOURS`, whose entries hold the name of a token behaviour and the pool's
    /// revert reasons for an incoming and for an outgoing transfer.
    pub behaviour: usize,
    pub balances: BTreeMap<Felt, u128>,
    /// Total transfer fees that the token has charged.
    pub burnt_fees: u128,
}

impl Asset {
    pub fn new(token: Felt, actors: [Felt; 4]) -> Self {
        Self {
            token,
            cap: MAX_AMOUNT,
            held_amount: 0,
            waiting_amount: 0,
            behaviour: 0,
            balances: actors.map(|actor| (actor, INITIAL_BALANCE)).into(),
            burnt_fees: 0,
        }
    }

    fn transfer(&mut self, from: Felt, to: Felt, amount: u128) -> Result<(), &'static str> {
        let name = BEHAVIOURS[self.behaviour].0;
        let payer_fee = u128::from(name == "charges payer");
        let payee_fee = u128::from(name == "charges payee");
        if name != "refuses" && name != "lies" {
            let balance = self.balances.entry(from).or_default();
            *balance = balance
                .checked_sub(amount + payer_fee)
                .ok_or("token: balance too low")?;
            *self.balances.entry(to).or_default() += amount - payee_fee;
            self.burnt_fees += payer_fee + payee_fee;
        }
        Ok(())
    }

    /// Transfers tokens out of the pool, and fails if the pool would detect the token's
    /// misbehaviour.
    fn pay(&mut self, pool: Felt, payee: Felt, amount: u128) -> Result<(), &'static str> {
        if amount == 0 {
            return Ok(());
        }
        self.transfer(pool, payee, amount)?;
        BEHAVIOURS[self.behaviour].2.map_or(Ok(()), Err)
    }
}

/// State of the reference model. A failed call can leave it in any state, so the caller must keep a
/// copy.
#[derive(Clone)]
pub struct PoolModel {
    pub pool: Felt,
    /// A hash that identifies the pool and its chain.
    pub domain: Domain,
    pub screener: Felt,
    pub paused: bool,
    pub assets: Vec<Asset>,
    /// Deposits that are waiting for the screener, by id.
    pub waiting_deposits: BTreeMap<u64, Deposit>,
    pub deposit_count: u64,
    pub tree: Tree,
    pub roots: BTreeSet<Digest>,
    /// The tags that mark notes as spent.
    pub nullifiers: BTreeSet<Digest>,
    pub events: Vec<Vec<Felt>>,
}

impl PoolModel {
    pub fn asset(&mut self, id: u32) -> &mut Asset {
        &mut self.assets[id as usize - 1]
    }

    fn append_leaves(&mut self, leaves: &[Digest]) {
        for pair in leaves.chunks(2) {
            self.tree
                .append([pair[0], pair.get(1).copied().unwrap_or(Digest::ZERO)])
                .expect("room");
        }
        self.roots.insert(self.tree.root());
        self.events.push(event(
            "Grown",
            &felts![self.tree.size(), self.tree.root().felt()],
        ));
    }

    fn make_notes(&mut self, deposits: &[Deposit]) {
        let leaves: Vec<_> = deposits
            .iter()
            .map(|deposit| deposit.commitment(&self.domain).expect("in range"))
            .collect();
        for ((deposit, leaf), index) in deposits.iter().zip(&leaves).zip(self.tree.size()..) {
            self.asset(deposit.asset).held_amount += deposit.amount;
            self.events
                .push(event("Admitted", &felts![deposit.id, index, leaf.felt()]));
        }
        if !leaves.is_empty() {
            self.append_leaves(&leaves);
        }
    }

    /// Removes a deposit from the waiting list, and returns whether it was waiting.
    fn settle(&mut self, deposit: &Deposit) -> Result<bool, &'static str> {
        let Some(stored) = self.waiting_deposits.remove(&deposit.id) else {
            return Ok(false);
        };
        ensure(stored == *deposit, "pool: unknown deposit")?;
        self.asset(deposit.asset).waiting_amount -= deposit.amount;
        Ok(true)
    }

    pub fn deposit(&mut self, deposit: &Deposit) -> Outcome {
        ensure(!self.paused, "pool: deposits are paused")?;
        ensure(deposit.amount >= MIN_DEPOSIT, "pool: below least deposit")?;
        let pool = self.pool;
        let asset = self.asset(deposit.asset);
        ensure(
            asset.held_amount + asset.waiting_amount + deposit.amount <= asset.cap,
            "pool: above the cap",
        )?;
        asset.transfer(deposit.payer, pool, deposit.amount)?;
        BEHAVIOURS[asset.behaviour].1.map_or(Ok(()), Err)?;
        self.deposit_count += 1;
        self.events
            .push(event("Deposited", &[&deposit.felts()[..], &MEMO].concat()));
        if self.screener == Felt::ZERO {
            self.make_notes(&[*deposit]);
        } else {
            self.waiting_deposits.insert(deposit.id, *deposit);
            self.asset(deposit.asset).waiting_amount += deposit.amount;
        }
        Ok(felts![deposit.id])
    }

    pub fn admit(&mut self, caller: Felt, deposits: &[Deposit]) -> Outcome {
        ensure(
            [Felt::ZERO, caller].contains(&self.screener),
            "pool: not the screener",
        )?;
        let mut admitted = Vec::new();
        for deposit in deposits {
            admitted.extend(self.settle(deposit)?.then_some(*deposit));
        }
        ensure(!self.paused, "pool: deposits are paused")?;
        self.make_notes(&admitted);
        Ok(Vec::new())
    }

    pub fn reclaim(&mut self, caller: Felt, deposit: &Deposit) -> Outcome {
        ensure(caller == deposit.refund, "pool: not the refund address")?;
        ensure(self.settle(deposit)?, "pool: deposit is settled")?;
        self.events.push(event("Reclaimed", &felts![deposit.id]));
        let pool = self.pool;
        self.asset(deposit.asset)
            .pay(pool, deposit.refund, deposit.amount)
            .map(|()| Vec::new())
    }

    /// Applies a spend. The statement must be valid, and the context must either never expire or
    /// have expired already.
    pub fn spend(&mut self, statement: &Statement, context: &Context) -> Outcome {
        // `leaving` is the amount that leaves the pool, including the fee.
        ensure(
            context.fee <= statement.leaving,
            "pool: fee above what leaves",
        )?;
        ensure(context.last_block == u64::MAX, "pool: too late")?;
        ensure(self.roots.contains(&statement.root), "pool: unknown root")?;
        ensure(
            statement
                .nullifiers
                .iter()
                .all(|nullifier| self.nullifiers.insert(*nullifier)),
            "pool: note is spent",
        )?;
        // The event omits the statement's first and last felt: the domain and the context's hash.
        self.events.push(event(
            "Spent",
            &[
                &statement.felts()[1..9],
                &context.felts(),
                &felts![self.tree.size()],
            ]
            .concat(),
        ));
        // A spend with `last` has outputs of value 0 and appends neither.
        if !statement.last {
            self.append_leaves(&statement.commitments);
        }
        let pool = self.pool;
        let asset = self.asset(statement.asset);
        asset.held_amount -= statement.leaving;
        asset.pay(pool, context.payee, statement.leaving - context.fee)?;
        asset
            .pay(pool, context.relayer, context.fee)
            .map(|()| Vec::new())
    }
}
