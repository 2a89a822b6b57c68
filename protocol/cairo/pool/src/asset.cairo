//! The pool's books: for each asset its token, its limits, and what it owes to notes and to deposits that wait. It refuses to let either
//! sum fall below zero, so a false proof can take neither deposits that wait nor another asset.

use core::poseidon::poseidon_hash_span;
use starknet::ContractAddress;
use crate::store;

/// 2^112: four limbs of 28 bits. As caps are below it, so is every sum of notes.
const AMOUNTS: u128 = 0x10000000000000000000000000000;
/// Ids are elements of M31.
const IDS: u32 = 0x7fffffff;

// Fields of an asset, after its token.
pub const CAP: felt252 = 1;
pub const LEAST: felt252 = 2;
pub const HELD: felt252 = 3;
pub const WAITING: felt252 = 4;

fn slot(id: u32, field: felt252) -> felt252 {
    store::ASSETS + 8 * id.into() + field
}

fn slot_of_token(token: ContractAddress) -> felt252 {
    let hash: u256 = poseidon_hash_span([token.into()].span()).into();
    store::TOKENS + hash.low.into()
}

/// Refuses an amount that no note can hold.
pub fn check(amount: u128) {
    assert(amount < AMOUNTS, 'pool: amount too large');
}

/// Gives a token the next id, from 1 on. A token gets no second one, which would divide those who hide among each other.
pub fn register(token: ContractAddress) -> u32 {
    assert(store::read(slot_of_token(token)) == 0, 'pool: token is registered');
    let id: u32 = (store::read(store::ASSET_COUNT) + 1).try_into().unwrap();
    assert(id < IDS, 'pool: too many assets');
    store::write(store::ASSET_COUNT, id.into());
    store::write(slot_of_token(token), id.into());
    store::write(slot(id, 0), token.into());
    id
}

/// A token's id, 0 if it has none.
pub fn id(token: ContractAddress) -> u32 {
    let id = store::read(slot_of_token(token)).try_into().unwrap();
    if store::read(slot(id, 0)) == token.into() {
        id
    } else {
        0
    }
}

/// An asset's token; refuses an id that was never given.
pub fn token(id: u32) -> ContractAddress {
    let token = store::read(slot(id, 0));
    assert(token != 0, 'pool: unknown asset');
    token.try_into().unwrap()
}

pub fn get(id: u32, field: felt252) -> u128 {
    store::read(slot(id, field)).try_into().unwrap()
}

pub fn set(id: u32, field: felt252, amount: u128) {
    check(amount);
    store::write(slot(id, field), amount.into());
}

pub fn raise(id: u32, field: felt252, amount: u128) {
    set(id, field, get(id, field) + amount);
}

pub fn lower(id: u32, field: felt252, amount: u128) {
    let before = get(id, field);
    assert(amount <= before, 'pool: more than is held');
    set(id, field, before - amount);
}
