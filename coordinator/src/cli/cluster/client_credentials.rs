//! Implements `obelysk client …`, which manages credentials for submitting jobs to a cluster.

use super::admin_client::{AdminClient, find_by_prefix};
use super::local_cluster::runtime;
use crate::cli::args::{AdminArgs, ClientCommand};
use crate::cli::common::exit::Failure;
use crate::cli::common::home::Home;
use crate::cli::common::output::Out;
use obelysk_node::identity::{Id, unix_now, write_private};
use obelysk_protocol::wire::{ClientEntry, ClientRevoke, Message};
use obelysk_runtime::cluster::remote::{ClusterClient, GenerateOn};
use std::path::Path;

/// Runs `client …`.
pub fn run(out: &Out, home: &Home, command: ClientCommand) -> Result<(), Failure> {
    runtime()?.block_on(async {
        match command {
            ClientCommand::Create {
                name,
                ttl,
                out: file,
                admin,
            } => create(out, home, &name, ttl, &file, &admin).await,
            ClientCommand::List { admin } => list(out, home, &admin).await,
            ClientCommand::Revoke { id, admin } => {
                let admin_client = AdminClient::open(home, &admin).await?;
                let clients = admin_client.list_clients().await?;
                let client = find_by_prefix(
                    "client",
                    &id,
                    clients
                        .iter()
                        .map(|entry| (entry.client, Id(entry.client).to_string())),
                )?;
                admin_client
                    .execute(out, Message::ClientRevoke(ClientRevoke { client }))
                    .await?;
                admin_client.close();
                Ok(())
            }
        }
    })
}

async fn create(
    out: &Out,
    home: &Home,
    name: &str,
    ttl: u64,
    file: &Path,
    admin: &AdminArgs,
) -> Result<(), Failure> {
    ensure_absent(file)?;
    let admin_client = AdminClient::open(home, admin).await?;
    let credential = admin_client.create_client(name, ttl).await?;
    admin_client.close();
    write_private(file, credential.to_text()?.as_bytes())?;
    out.json(&serde_json::json!({
        "file": file, "id": credential.id(), "name": name, "expires_unix_s": credential.expires_unix_s, "addresses": credential.addresses,
    }));
    out.field("file", file.display());
    out.field("client", format_args!("{} {name}", credential.id()));
    let address = credential
        .addresses
        .first()
        .map_or("ADDRESS", String::as_str);
    out.field(
        "submit with",
        format_args!(
            "obelysk prove --coordinator {address}#{} --client {} …",
            credential.pin,
            file.display()
        ),
    );
    Ok(())
}

/// Fails if the file exists, so that a new secret cannot overwrite another.
pub fn ensure_absent(file: &Path) -> Result<(), Failure> {
    if file.exists() {
        return Err(Failure::input(format!(
            "{} exists; choose another file, or remove it",
            file.display()
        )));
    }
    Ok(())
}

async fn list(out: &Out, home: &Home, admin: &AdminArgs) -> Result<(), Failure> {
    let admin_client = AdminClient::open(home, admin).await?;
    let clients = admin_client.list_clients().await?;
    admin_client.close();
    let now = unix_now();
    let state = |entry: &ClientEntry| match entry {
        entry if entry.revoked => "revoked",
        entry if entry.expires_unix_s <= now => "expired",
        _ => "open",
    };
    let to_json = |entry: &ClientEntry| {
        serde_json::json!({
            "id": Id(entry.client), "name": entry.name, "state": state(entry), "created_unix_s": entry.created_unix_s, "expires_unix_s": entry.expires_unix_s,
        })
    };
    out.json(&clients.iter().map(to_json).collect::<Vec<_>>());
    for entry in &clients {
        let seconds_left = entry.expires_unix_s.saturating_sub(now);
        out.line(format_args!(
            "{}  {:8} {seconds_left} s  {}",
            Id(entry.client),
            state(entry),
            entry.name
        ));
    }
    Ok(())
}

/// The options of a command that can leave its work to a cluster.
#[derive(Debug, clap::Args)]
pub struct ClusterClientArgs {
    /// Use the cluster whose coordinator printed this address. Its nodes run the model if this
    /// machine lacks the weights, and the model can be one that the cluster publishes.
    #[arg(long, value_name = "ADDRESS")]
    pub coordinator: Option<String>,
    /// Credential file for that cluster [default: `client.toml` or `coordinator/admin.toml` in the
    /// home folder, if it belongs to that cluster].
    #[arg(long, value_name = "FILE", requires = "coordinator")]
    pub client: Option<std::path::PathBuf>,
}

impl ClusterClientArgs {
    /// Returns a handle for the cluster, or `None` without `--coordinator`.
    pub fn open(&self, home: &Home) -> Result<Option<ClusterClient>, Failure> {
        let address = self.coordinator.as_deref();
        Ok(ClusterClient::new(
            home,
            address,
            self.client.as_deref(),
            GenerateOn::Auto,
        )?)
    }
}
