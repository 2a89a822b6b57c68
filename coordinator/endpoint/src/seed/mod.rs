//! Derives sampling seeds that neither server nor client can choose. [`obelysk_response::seed`] has
//! the derivation, and this module the server's stored key and policy.

mod signer;

pub(crate) use obelysk_response::reply::SeedSource;
pub use obelysk_response::seed::{Derivation, Nonce, SeedError, SeedKey, SeedSignature};
pub use signer::HiddenSampling;
pub(crate) use signer::SeedSigner;

#[cfg(test)]
mod tests;
pub(crate) use signer::KEY_FILE as SEED_KEY_FILE;
