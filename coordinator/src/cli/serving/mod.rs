//! Implements the commands that serve and audit answers: `serve`, `proxy`, `key`, `log`, `audit`
//! and `relay`.

pub mod args;
pub mod audit;
pub mod audit_check;
mod backlog;
pub mod calibrate;
mod compressing;
mod gpus;
pub mod home_key;
mod key_usage;
pub mod keys;
pub mod log;
pub mod log_key;
mod memory;
mod nodes;
mod progress;
mod prover;
pub mod proxy;
pub mod randomness;
pub mod receipts;
pub mod relay;
pub mod serve;
mod shared;
pub mod stores;
pub mod upstream;
mod weights_privacy;
