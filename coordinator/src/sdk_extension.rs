//! Gives the SDK what needs a coordinator, the Starknet client or the S3 client.

use crate::blobs::BucketLinks;
use crate::local_cluster::LocalCluster;
use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_runtime::cluster::blocking::Runtime;
use obelysk_runtime::extension::{Extension, LinkSigner};
use obelysk_runtime::host::Host;
use obelysk_runtime::models::home::HomeFolder;
use obelysk_runtime::models::model_folder::ModelFolder;
use obelysk_runtime::proving::nodes::Nodes;
#[cfg(feature = "starknet")]
use obelysk_runtime::register::CHAIN_RATE;
use obelysk_sdk::error::RegistrationError;
use obelysk_sdk::{ContractCost, Error};
#[cfg(feature = "starknet")]
use obelysk_starknet::model_cost::{JobCost, ModelCost};
use std::path::PathBuf;
use std::time::Duration;

// The forecasts of fees must assume the code rate with which models are registered.
#[cfg(feature = "starknet")]
const _: () = assert!(CHAIN_RATE == obelysk_starknet::forecast::CHAIN_RATE);

#[cfg(not(feature = "starknet"))]
const NEEDS_STARKNET: &str = "an estimate of fees needs the Cargo feature `starknet` of the \
                              package `obelysk`, which this build lacks";

/// Lets the SDK start local nodes, register for Starknet and read `s3://` sources. Pass it to
/// [`obelysk_sdk::Home::extension`].
#[derive(Clone, Debug)]
pub struct SdkExtension {
    program: PathBuf,
}

impl Default for SdkExtension {
    fn default() -> Self {
        Self {
            program: "obelysk".into(),
        }
    }
}

impl SdkExtension {
    /// Sets the `obelysk` executable that local nodes run. By default it is found on the `PATH`.
    #[must_use]
    pub fn program(mut self, path: impl Into<PathBuf>) -> Self {
        self.program = path.into();
        self
    }
}

impl Extension for SdkExtension {
    fn start_nodes(
        &self,
        host: &dyn Host,
        home: &HomeFolder,
        model: &ModelFolder,
        count: u32,
    ) -> Result<Box<dyn Nodes>, Error> {
        obelysk_runtime::proving::caches::before_proof(host, model);
        let cluster = LocalCluster::start(host, &self.program, home, model, count, false)?;
        Ok(Box::new(cluster))
    }

    #[cfg(feature = "starknet")]
    fn check_contract(&self, model: &Registered, input: &PublicInput) -> Result<u64, String> {
        JobCost::new(model, input, obelysk_sdk::Mode::Aggregated)
            .map(|cost| cost.l2_gas)
            .map_err(|error| error.to_string())
    }

    #[cfg(feature = "starknet")]
    fn contract_cost(&self, model: &Registered) -> Result<ContractCost, String> {
        let estimate = ModelCost::new(model).map_err(|error| error.to_string())?;
        let mut cost = ContractCost::default();
        cost.report = serde_json::json!(estimate);
        cost.lines = estimate.lines().into();
        Ok(cost)
    }

    #[cfg(not(feature = "starknet"))]
    fn check_contract(&self, _: &Registered, _: &PublicInput) -> Result<u64, String> {
        Err(NEEDS_STARKNET.to_owned())
    }

    #[cfg(not(feature = "starknet"))]
    fn contract_cost(&self, _: &Registered) -> Result<ContractCost, String> {
        Err(NEEDS_STARKNET.to_owned())
    }

    fn link_signer(&self, url: &str, lifetime: Duration) -> Result<LinkSigner, Error> {
        let bucket = BucketLinks::with_env_credentials(url)
            .map_err(|error| RegistrationError::NotOnCluster(error.to_string()))?;
        let runtime = Runtime::new()?;
        Ok(Box::new(move |name| {
            runtime
                .block_on(bucket.link(name, lifetime))
                .map_err(|error| error.to_string())
        }))
    }
}
