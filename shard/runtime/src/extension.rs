//! Defines the work that the SDK leaves to the crates above it, so that an application builds a
//! coordinator, a Starknet client and an S3 client only if it needs them.

use crate::Error;
use crate::host::Host;
use crate::models::home::HomeFolder;
use crate::models::model_folder::ModelFolder;
use crate::proving::nodes::Nodes;
use crate::register::limits::ContractCost;
use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::verifier::registered::Registered;
use std::time::Duration;

/// Returns a link to a file of a bucket's folder, or the reason why there is none.
pub type LinkSigner = Box<dyn Fn(&str) -> Result<String, String> + Send + Sync>;

/// Implemented by `obelysk_coordinator::SdkExtension`.
pub trait Extension: std::fmt::Debug + Send + Sync {
    /// Starts this many node processes for a model. They stop when the result is dropped.
    fn start_nodes(
        &self,
        host: &dyn Host,
        home: &HomeFolder,
        model: &ModelFolder,
        count: u32,
    ) -> Result<Box<dyn Nodes>, Error>;

    /// Estimates the gas of the proof of this input, or fails with the reason why it cannot be sent.
    fn check_contract(&self, model: &Registered, input: &PublicInput) -> Result<u64, String>;

    /// Estimates a model's fees, or fails with the reason why none of its proofs fits the contract.
    fn contract_cost(&self, model: &Registered) -> Result<ContractCost, String>;

    /// Returns a signer for `s3://BUCKET/FOLDER`, with the environment's credentials.
    fn link_signer(&self, url: &str, lifetime: Duration) -> Result<LinkSigner, Error>;
}
