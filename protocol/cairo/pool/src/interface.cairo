//! What the pool is told and what it answers. Amounts are base units below 2^112; digests are packed into a felt.

use starknet::{ClassHash, ContractAddress};

/// A note's opening, encrypted to its owner. The pool only passes it on.
pub type Memo = (felt252, felt252, felt252, felt252);

/// Tokens that wait to become a note. The pool keeps only the hash of this.
#[derive(Copy, Drop, Serde)]
pub struct Deposit {
    pub id: u64,
    pub payer: ContractAddress,
    pub refund: ContractAddress,
    pub asset: u32,
    pub amount: u128,
    pub inner: felt252,
}

/// A statement without domain and context, which the pool takes from nobody.
#[derive(Copy, Drop, Serde)]
pub struct Spend {
    pub root: felt252,
    pub nullifiers: (felt252, felt252),
    pub commitments: (felt252, felt252),
    pub asset: u32,
    /// Payment and fee.
    pub leaving: u128,
    /// 1 if nothing is appended, else 0. Not a `bool`, which would be read from any felt.
    pub last: u8,
}

/// Where that goes which leaves, and until when. Its hash with chain and pool is part of the statement.
#[derive(Copy, Drop, Serde)]
pub struct Context {
    pub payee: ContractAddress,
    pub fee: u128,
    pub relayer: ContractAddress,
    pub memos: (Memo, Memo),
    pub last_block: u64,
}

#[derive(Copy, Drop, Serde)]
pub struct Books {
    pub token: ContractAddress,
    /// Deposits end where `held + waiting` would pass it.
    pub cap: u128,
    /// The least deposit.
    pub least: u128,
    /// In notes.
    pub held: u128,
    /// In deposits that are neither admitted nor reclaimed.
    pub waiting: u128,
}

#[derive(Copy, Drop, Serde)]
pub struct Info {
    /// The number of this interface, of the hashes and of the events.
    pub format: felt252,
    pub owner: felt252,
    pub screener: felt252,
    pub relayer: felt252,
    pub verifier: ClassHash,
    pub domain: felt252,
    pub first_block: felt252,
    pub paused: felt252,
    pub assets: felt252,
    pub deposits: felt252,
    pub size: felt252,
    pub root: felt252,
}

#[starknet::interface]
pub trait IPool<T> {
    /// The owner gives a token the next id.
    fn register_asset(ref self: T, token: ContractAddress, cap: u128, least: u128) -> u32;
    /// The owner changes where deposits of an asset end.
    fn set_cap(ref self: T, asset: u32, cap: u128);
    /// The owner stops `deposit` and `admit`, or lets them go on.
    fn pause_deposits(ref self: T, paused: bool);
    /// The owner names who admits deposits; 0 for nobody to ask.
    fn set_screener(ref self: T, screener: ContractAddress);
    /// The owner names the relayer that wallets ask first. It has no rights here.
    fn set_relayer(ref self: T, relayer: ContractAddress);

    /// Takes the caller's tokens and gives the deposit's id. Without a screener it is admitted at once.
    fn deposit(ref self: T, asset: u32, amount: u128, inner: felt252, refund: ContractAddress, memo: Memo) -> u64;
    /// The screener, or anybody if there is none, makes notes of those deposits that still wait.
    fn admit(ref self: T, deposits: Span<Deposit>);
    /// The refund address takes back a deposit that waits.
    fn reclaim(ref self: T, deposit: Deposit);
    /// Anybody spends two notes by a proof.
    fn spend(ref self: T, spend: Spend, context: Context, proof: Span<felt252>);

    fn root(self: @T) -> felt252;
    fn size(self: @T) -> u32;
    /// Whether a spend may name this root.
    fn known(self: @T, root: felt252) -> bool;
    fn spent(self: @T, nullifier: felt252) -> bool;
    /// Whether a deposit was made and is neither admitted nor reclaimed.
    fn waiting(self: @T, deposit: u64) -> bool;
    fn asset(self: @T, asset: u32) -> Books;
    /// 0 for a token that is not registered.
    fn asset_id(self: @T, token: ContractAddress) -> u32;
    fn info(self: @T) -> Info;
    /// The constructor's arguments: owner, screener, relayer, verifier, salt. Another class can write any storage and then turn into this
    /// one, so a pool is to be trusted only if its address follows from its class and these.
    fn origin(self: @T) -> (felt252, felt252, felt252, felt252, felt252);
}
