//! Implements `obelysk coordinator backup|restore|recover`.

use super::daemon::{open_blob_store, read_settings, select_store};
use crate::cli::args::AdminArgs;
use crate::cli::cluster::admin_client::{admin_file, load_admin_credential};
use crate::cli::cluster::local_cluster::runtime;
use crate::cli::common::exit::{Code, Failure};
use crate::cli::common::home::Home;
use crate::cli::common::output::{Out, format_size};
use clap::Args;
use obelysk_coordinator::CoordinatorConfig;
use obelysk_coordinator::server::recovery::{self, Keep, RecoveryError, Summary};
use obelysk_net::identity::FolderLock;
use obelysk_net::service::Dialer;
use serde_json::json;
use std::path::PathBuf;

/// Arguments of `coordinator backup`.
#[derive(Debug, Args)]
pub(crate) struct BackupArgs {
    /// Folder to create or update. Keep it secret: it gives control of the cluster.
    pub folder: PathBuf,
    /// The admin credential.
    #[command(flatten)]
    pub admin: AdminArgs,
}

/// Arguments of `coordinator restore`.
#[derive(Debug, Args)]
pub(crate) struct RestoreArgs {
    /// Folder that `coordinator backup` wrote.
    pub backup: PathBuf,
    /// The coordinator's settings file, from which its blob store is read.
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Blob store, as for `coordinator serve` [default: inside the state folder].
    #[arg(long, value_name = "LOCATION")]
    pub store: Option<String>,
    /// The same options as for `coordinator recover`.
    #[command(flatten)]
    pub target: RecoverArgs,
}

/// Arguments of `coordinator recover`.
#[derive(Debug, Args)]
pub(crate) struct RecoverArgs {
    /// The coordinator's state folder [default: `coordinator` in the home folder].
    #[arg(long, value_name = "DIR")]
    pub state: Option<PathBuf>,
    /// Keep the clients' credentials valid, including any whose revocation was lost.
    #[arg(long)]
    pub keep_clients: bool,
    /// Keep the nodes as members, including any whose eviction was lost.
    #[arg(long)]
    pub keep_nodes: bool,
}

impl RecoverArgs {
    fn lock_folder(&self, home: &Home) -> Result<FolderLock, Failure> {
        let default = home.root().join("coordinator");
        Ok(FolderLock::take(self.state.as_ref().unwrap_or(&default))?)
    }

    fn keep(&self) -> Keep {
        let mut keep = Keep::default();
        keep.clients = self.keep_clients;
        keep.nodes = self.keep_nodes;
        keep
    }

    fn print_next_steps(&self, out: &Out, summary: &Summary) {
        for credential in &summary.kept {
            out.field("still valid", credential);
        }
        if !summary.kept.is_empty() {
            out.note("recent revocations and evictions may be lost; check who is still valid");
        }
        out.field(
            "to start",
            "obelysk coordinator serve, which writes the only valid admin.toml",
        );
        if !self.keep_clients {
            out.field(
                "clients",
                "need new files: obelysk cluster client create NAME",
            );
        }
        if !self.keep_nodes {
            out.field("nodes", "need new tokens: obelysk cluster token create");
        }
    }
}

/// Runs `coordinator backup`.
pub(crate) fn backup(out: &Out, home: &Home, args: &BackupArgs) -> Result<(), Failure> {
    let admin = load_admin_credential(home, &args.admin)?;
    let default = admin_file(&home.root().join("coordinator"));
    let key_file = args
        .admin
        .admin
        .as_ref()
        .unwrap_or(&default)
        .with_file_name(recovery::KEY_FILE);
    let mut dialer = Dialer::new(
        admin.coordinator_addresses()?,
        Some(admin.client_identity()),
    );
    let summary = runtime()?
        .block_on(recovery::backup(&mut dialer, &key_file, &args.folder))
        .map_err(failure)?;
    // A scheduled backup must not look successful while the cluster is losing data.
    if summary.missing_blobs > 0 {
        let error = anyhow::anyhow!(
            "the backup was written without {} blobs that the leader could not read; repeat the \
             command, and if they are still missing, push the models again",
            summary.missing_blobs
        );
        return Err(Failure {
            code: Code::Cluster,
            error,
        });
    }
    out.json(&json!({
        "cluster": summary.cluster, "unix_s": summary.unix_s,
        "bytes": summary.bytes, "copied_bytes": summary.copied_bytes,
    }));
    print_contents(out, &summary);
    Ok(())
}

/// Runs `coordinator restore`.
pub(crate) fn restore(out: &Out, home: &Home, args: &RestoreArgs) -> Result<(), Failure> {
    let mut config: CoordinatorConfig = args
        .config
        .as_deref()
        .map(read_settings)
        .transpose()?
        .unwrap_or_default();
    let lock = args.target.lock_folder(home)?;
    select_store(&mut config, args.store.as_deref(), lock.folder())?;
    let summary = runtime()?.block_on(async {
        let store = open_blob_store(&config).await?;
        recovery::restore(&args.backup, &lock, &store, args.target.keep())
            .await
            .map_err(failure)
    })?;
    out.json(&json!({
        "cluster": summary.cluster, "unix_s": summary.unix_s,
        "missing_blobs": summary.missing_blobs, "kept": summary.kept,
    }));
    print_contents(out, &summary);
    if summary.missing_blobs > 0 {
        out.note(&format!(
            "{} blobs are missing or damaged in the backup; push the models again",
            summary.missing_blobs
        ));
    }
    args.target.print_next_steps(out, &summary);
    Ok(())
}

/// Runs `coordinator recover`.
pub(crate) fn recover(out: &Out, home: &Home, args: &RecoverArgs) -> Result<(), Failure> {
    let lock = args.lock_folder(home)?;
    let summary = runtime()?
        .block_on(recovery::recover(&lock, args.keep()))
        .map_err(failure)?;
    out.json(&json!({ "cluster": summary.cluster, "kept": summary.kept }));
    out.field("cluster", summary.cluster);
    args.print_next_steps(out, &summary);
    out.note("delete the other coordinators' folders: together they could elect a second leader");
    Ok(())
}

fn print_contents(out: &Out, summary: &Summary) {
    out.field("cluster", summary.cluster);
    if let Some(time) = chrono::DateTime::from_timestamp(summary.unix_s as i64, 0) {
        out.field("as of", time);
    }
    let [all, copied] = [summary.bytes, summary.copied_bytes].map(format_size);
    out.field(
        "blobs",
        format_args!("{all}, of which {copied} were copied"),
    );
}

fn failure(error: RecoveryError) -> Failure {
    let code = match &error {
        RecoveryError::Service(_) => Code::Cluster,
        RecoveryError::Blobs(error) if !error.is_setting() => Code::Cluster,
        _ => Code::Input,
    };
    Failure {
        code,
        error: error.into(),
    }
}
