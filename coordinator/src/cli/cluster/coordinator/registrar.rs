//! Lets a leader run a detached registration, as the command that it stands in for would.

use obelysk_coordinator::SdkExtension;
use obelysk_coordinator_server::Registrar;
use obelysk_net::identity::Id;
use obelysk_runtime::host::LogHost;
use obelysk_runtime::models::home::HomeFolder;
use obelysk_runtime::register::on_cluster::run_detached;
use obelysk_sdk::ClusterRegisterOptions;
use std::path::PathBuf;

/// Registers as an administrator of this coordinator.
pub(crate) struct OwnRegistrar {
    pub home: PathBuf,
    pub address: String,
    pub admin: PathBuf,
}

impl Registrar for OwnRegistrar {
    fn register(&self, spec: &[u8], runner: Id<16>) -> Result<(), String> {
        let leader =
            ClusterRegisterOptions::new(self.address.clone()).credential(Some(self.admin.clone()));
        let extension = SdkExtension::default();
        HomeFolder::find(Some(self.home.clone()))
            .and_then(|home| run_detached(&LogHost, &home, &extension, spec, runner, leader))
            .map_err(|error| error.to_string())
    }
}
