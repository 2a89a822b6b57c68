//! Integration tests of the Starknet client against a real local node, covering sessions, crashes
//! and rejections. If `starknet-devnet` is not installed, they print a notice and are skipped.

mod account;
mod commands;
mod compressed;
mod crashes;
mod fixture;
mod groups;
mod int16;
mod joint;
mod origin;
mod parts;
mod paymaster;
mod prices;
mod providers;
mod proxy;
mod recompile;
mod rejections;
mod sessions;
mod split_trees;
mod submit;
mod verdicts;
