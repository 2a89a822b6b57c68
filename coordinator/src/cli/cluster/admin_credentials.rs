//! Implements `obelysk admin …`, which creates and revokes a cluster's admin credentials.

use super::admin_client::AdminClient;
use super::client_credentials::ensure_absent;
use super::local_cluster::runtime;
use crate::cli::args::AdminCommand;
use crate::cli::common::exit::Failure;
use crate::cli::common::home::Home;
use crate::cli::common::output::Out;
use obelysk_net::identity::write_private;
use obelysk_wire::{AdminsRevoke, Message};

/// Runs `admin …`.
pub(crate) fn run(out: &Out, home: &Home, command: &AdminCommand) -> Result<(), Failure> {
    runtime()?.block_on(async {
        match command {
            AdminCommand::Create { out: file, admin } => {
                ensure_absent(file)?;
                let admin_client = AdminClient::open(home, admin).await?;
                let credential = admin_client.create_admin().await?;
                admin_client.close();
                write_private(file, credential.to_text()?.as_bytes())?;
                out.json(&serde_json::json!({ "file": file, "id": credential.id(), "expires_unix_s": credential.expires_unix_s }));
                out.field("file", file.display());
                out.field("use with", format_args!("--admin {}", file.display()));
            }
            AdminCommand::RevokeOthers { admin } => {
                let admin_client = AdminClient::open(home, admin).await?;
                let keep = admin_client.credential().id().0;
                admin_client.execute(out, Message::AdminsRevoke(AdminsRevoke { keep })).await?;
                admin_client.close();
            }
        }
        Ok(())
    })
}
