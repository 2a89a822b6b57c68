//! Implements the commands that verify on Starknet, and those of private payments.

pub mod chain;
pub mod coordinator_args;
pub mod old_spellings;
