//! Tests the pool contract, the spend verifier and wallets against a real local node. Tests that
//! need the node are skipped with a notice if `starknet-devnet` is not installed.

mod contract;
mod support;
mod verifier;
mod wallet;
