//! Implements the commands that verify on Starknet, and those of private payments.

#[cfg(feature = "starknet")]
mod ask;
#[cfg(feature = "starknet")]
pub(crate) mod chain;
#[cfg(feature = "starknet")]
pub(crate) mod chain_command;
#[cfg(feature = "starknet")]
mod compressed;
#[cfg(feature = "starknet")]
pub(crate) mod coordinator_args;
#[cfg(feature = "starknet")]
mod key_list;
#[cfg(not(feature = "starknet"))]
pub(crate) mod model_cost;
#[cfg(feature = "starknet")]
mod model_key;
#[cfg(feature = "starknet")]
mod policy;
#[cfg(feature = "starknet")]
pub(crate) mod pool_command;
#[cfg(feature = "starknet")]
mod template;

#[cfg(feature = "starknet")]
pub(crate) use obelysk_starknet::model_cost;
