//! Selects the cluster and the credential for commands that both clients and administrators use.

use super::admin_client::read_credential;
use super::args::AdminArgs;
use crate::cli::common::exit::Failure;
use crate::cli::common::home::Home;
use crate::cli::common::output::Out;
use obelysk_net::service::Dialer;
use obelysk_runtime::cluster::credentials::{ADMIN_FILE, CLIENT_FILE};
use obelysk_runtime::cluster::submit::JobClient;
use obelysk_sdk::{Cluster, Error};
use std::path::PathBuf;

/// The options that name a client's or an administrator's credential.
#[derive(Debug, clap::Args)]
pub(crate) struct CredentialArgs {
    /// Client credential file. A client acts only on what is its own [default: `client.toml` in
    /// the home folder, unless that has an admin credential].
    #[arg(long, value_name = "FILE", conflicts_with = "admin")]
    client: Option<PathBuf>,
    /// The admin credential.
    #[command(flatten)]
    admin: AdminArgs,
}

impl CredentialArgs {
    /// Returns the options for an administrative request. The coordinator decides whether a client may send it.
    pub(crate) fn for_request(&self, home: &Home) -> Result<AdminArgs, Failure> {
        if let Some(file) = self.client.as_ref().filter(|file| !file.exists()) {
            return Err(Error::CredentialMissing(file.clone()).into());
        }
        let admin = self.client_file(home).or_else(|| self.admin.admin.clone());
        Ok(AdminArgs { admin })
    }

    fn admin_file(&self, home: &Home) -> PathBuf {
        let default = || home.root().join("coordinator").join(ADMIN_FILE);
        self.admin.admin.clone().unwrap_or_else(default)
    }

    /// Returns the client's file if it is given, or if it is the home folder's only credential.
    fn client_file(&self, home: &Home) -> Option<PathBuf> {
        let has_admin = self.admin.admin.is_some() || self.admin_file(home).exists();
        let default = home.root().join(CLIENT_FILE);
        self.client
            .clone()
            .or_else(|| (!has_admin && default.exists()).then_some(default))
    }
}

/// The options that name a cluster and a credential for it.
#[derive(Debug, clap::Args)]
pub(crate) struct AccessArgs {
    #[command(flatten)]
    credential: CredentialArgs,
    /// The address that the coordinator printed on startup. The default credential is then that of
    /// `prove` [default: the addresses in the credential].
    #[arg(long, value_name = "ADDRESS")]
    pub coordinator: Option<String>,
}

/// A coordinator's address, and the credential file for it.
struct Target {
    address: String,
    credential: Option<PathBuf>,
}

impl AccessArgs {
    /// Returns the SDK's handle to the cluster.
    pub(crate) fn cluster(&self, out: &Out, home: &Home) -> Result<Cluster, Failure> {
        let target = self.target(home)?;
        let credential = target.credential.as_deref();
        Ok(home.sdk(out).cluster(&target.address, credential)?)
    }

    /// Returns a dialer for the cluster's services.
    pub(crate) fn dialer(&self, home: &Home) -> Result<Dialer, Failure> {
        let target = self.target(home)?;
        Ok(JobClient::new(home, &target.address, target.credential.as_deref())?.dialer())
    }

    /// Returns the admin options, if the command acts as an administrator through them alone.
    pub(crate) fn as_admin(&self, home: &Home) -> Option<&AdminArgs> {
        let is_admin = self.coordinator.is_none() && self.credential.client_file(home).is_none();
        is_admin.then_some(&self.credential.admin)
    }

    fn target(&self, home: &Home) -> Result<Target, Failure> {
        let given = &self.credential;
        if let Some(address) = &self.coordinator {
            return Ok(Target {
                address: address.clone(),
                credential: given.client.clone().or_else(|| given.admin.admin.clone()),
            });
        }
        let client = given.client_file(home);
        let file = client.clone().unwrap_or_else(|| given.admin_file(home));
        let Some(credential) = read_credential(&file)? else {
            return Err(match client {
                Some(file) => Error::CredentialMissing(file).into(),
                None if given.admin.admin.is_some() => Error::AdminCredentialMissing(file).into(),
                None => Failure::input(format!(
                    "{}; as a client, give --client FILE",
                    Error::AdminCredentialMissing(file)
                )),
            });
        };
        // A valid credential has an address, and its others are tried too.
        let first = credential.addresses.first().map_or("", String::as_str);
        Ok(Target {
            address: format!("{first}#{}", credential.pin),
            credential: Some(file),
        })
    }
}
