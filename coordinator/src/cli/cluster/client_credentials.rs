//! Implements `obelysk client …`, which manages credentials for submitting jobs to a cluster.

use super::admin_client::{AdminClient, find_by_prefix};
use super::client_args::{ClientCommand, CreateArgs, GIGABYTE, LimitArgs, ReplaceArgs, RuleArgs};
use super::client_usage;
use super::local_cluster::runtime;
use crate::cli::args::AdminArgs;
use crate::cli::common::exit::{Code, ExitCodeExt as _, Failure};
use crate::cli::common::home::Home;
use crate::cli::common::output::{Out, plural};
use crate::cli::common::shell::quote;
use obelysk_net::identity::{Credential, Id, unix_now, write_private};
use obelysk_net::service::ServiceError;
use obelysk_net::service::accounts::{self, Limits};
use obelysk_net::service::teams::{self, DEFAULT_LIFETIME_S, Request, Rules};
use obelysk_runtime::cluster::remote::{ClusterClient, GenerateOn};
use obelysk_wire::{ClientEntry, ClientRevoke, Message};
use std::path::Path;

/// Runs `client …`.
pub(crate) fn run(out: &Out, home: &Home, command: ClientCommand) -> Result<(), Failure> {
    match command {
        ClientCommand::Create(args) => runtime()?.block_on(create(out, home, &args)),
        ClientCommand::Replace(args) => runtime()?.block_on(replace(out, home, &args)),
        ClientCommand::Update {
            client,
            limits,
            rules,
            admin,
        } => runtime()?.block_on(update(out, home, &client, &limits, &rules, &admin)),
        ClientCommand::List { admin } => runtime()?.block_on(list(out, home, &admin)),
        ClientCommand::Usage(args) => client_usage::run(out, home, &args),
        ClientCommand::Revoke { id, admin } => runtime()?.block_on(revoke(out, home, &id, &admin)),
    }
}

async fn create(out: &Out, home: &Home, args: &CreateArgs) -> Result<(), Failure> {
    let CreateArgs {
        name, out: file, ..
    } = args;
    ensure_absent(file)?;
    let admin_client = AdminClient::open(home, &args.admin).await?;
    let mut dialer = admin_client.dialer()?;
    let credential = admin_client
        .create_client(name, args.ttl.unwrap_or(DEFAULT_LIFETIME_S))
        .await?;
    let limits = args.limits.apply(Limits::default());
    let mut rules = args.rules.apply(Rules::default());
    let id = credential.id();
    let configure = async {
        if limits != Limits::default() {
            accounts::set_limits(&mut dialer, id, limits).await?;
        }
        let is_required = rules != Rules::default();
        // A chosen lifetime is meant to end, even if it equals the default.
        if args.ttl == Some(DEFAULT_LIFETIME_S) {
            rules.renews.get_or_insert(false);
        }
        if rules == Rules::default() {
            return Ok(());
        }
        match teams::change(&mut dialer, &Request::SetRules(id, rules)).await {
            Err(error) if !is_required => {
                out.note(&format!(
                    "this credential may come to renew itself: {error}"
                ));
                Ok(())
            }
            outcome => outcome,
        }
    };
    let outcome = save_once_configured(&admin_client, &credential, configure.await, file).await;
    admin_client.close();
    outcome?;
    out.json(&serde_json::json!({
        "file": file, "id": credential.id(), "name": name, "expires_unix_s": credential.expires_unix_s, "addresses": credential.addresses,
        "limits": limits,
    }));
    out.field("file", file.display());
    out.field("client", format_args!("{} {name}", credential.id()));
    if !args.limits.is_empty() {
        out.field("limits", describe(&limits));
    }
    let address = credential
        .addresses
        .first()
        .map_or("ADDRESS", String::as_str);
    out.field(
        "submit with",
        format_args!(
            "obelysk prove --coordinator {address}#{} --client {} …",
            credential.pin,
            quote(file)
        ),
    );
    Ok(())
}

/// Writes a new credential's file, unless setting its limits or its team has failed.
async fn save_once_configured(
    admin_client: &AdminClient,
    credential: &Credential,
    configured: Result<(), ServiceError>,
    file: &Path,
) -> Result<(), Failure> {
    if let Err(error) = configured {
        // The key is never written, so a failed revocation only leaves an entry in the list.
        let client = credential.id().0;
        let revocation = Message::ClientRevoke(ClientRevoke { client });
        let _ = admin_client.request(revocation).await;
        let error =
            anyhow::anyhow!("no credential was written, as its limits were not set: {error}");
        return Err(error).code(Code::Cluster);
    }
    Ok(write_private(file, credential.to_text()?.as_bytes())?)
}

async fn replace(out: &Out, home: &Home, args: &ReplaceArgs) -> Result<(), Failure> {
    ensure_absent(&args.out)?;
    let admin_client = AdminClient::open(home, &args.admin).await?;
    let clients = admin_client.list_clients().await?;
    let old = find_replaced(&clients, &args.client)?;
    let ttl = args.ttl.unwrap_or_else(|| lifetime_s(old));
    let credential = admin_client.create_client(&old.name, ttl).await?;
    let (client, member) = (credential.id(), Id(old.client));
    let mut dialer = admin_client.dialer()?;
    let joined = teams::change(&mut dialer, &Request::Join { client, member }).await;
    save_once_configured(&admin_client, &credential, joined, &args.out).await?;
    if !args.keep_old {
        let revocation = Message::ClientRevoke(ClientRevoke { client: old.client });
        admin_client.request(revocation).await?;
    }
    admin_client.close();
    out.json(&serde_json::json!({
        "file": args.out, "id": client, "name": old.name, "expires_unix_s": credential.expires_unix_s,
        "replaces": member,
    }));
    out.field("file", args.out.display());
    out.field("client", format_args!("{client} {}", old.name));
    out.field(
        if args.keep_old {
            "still valid"
        } else {
            "revoked"
        },
        member,
    );
    Ok(())
}

/// Like [`find_by_name_or_id`], but a name may also be that of one credential that has ended.
fn find_replaced<'a>(clients: &'a [ClientEntry], text: &str) -> Result<&'a ClientEntry, Failure> {
    let mut named: Vec<&ClientEntry> = clients.iter().filter(|it| it.name == text).collect();
    // A team's earlier credentials have its name too, and are revoked.
    if named.iter().any(|entry| !entry.revoked) {
        named.retain(|entry| !entry.revoked);
    }
    match named[..] {
        [] => find_by_name_or_id(clients, text),
        [entry] => Ok(entry),
        _ => Err(several_named(text)),
    }
}

fn several_named(text: &str) -> Failure {
    Failure::input(format!(
        "several clients are named `{text}`; give an id from `obelysk cluster client list`"
    ))
}

const fn lifetime_s(entry: &ClientEntry) -> u64 {
    entry.expires_unix_s.saturating_sub(entry.created_unix_s)
}

/// Fails if the file exists, so that a new secret cannot overwrite another.
pub(crate) fn ensure_absent(file: &Path) -> Result<(), Failure> {
    if file.exists() {
        return Err(Failure::input(format!(
            "{} exists; choose another file, or remove it",
            file.display()
        )));
    }
    Ok(())
}

async fn update(
    out: &Out,
    home: &Home,
    client: &str,
    changes: &LimitArgs,
    rule_changes: &RuleArgs,
    admin: &AdminArgs,
) -> Result<(), Failure> {
    if changes.is_empty() && rule_changes.is_empty() {
        return Err(Failure::input(
            "give a limit to change, such as --weight or --monthly-tokens",
        ));
    }
    let admin_client = AdminClient::open(home, admin).await?;
    let clients = admin_client.list_clients().await?;
    let mut dialer = admin_client.dialer()?;
    admin_client.close();
    let entry = find_by_name_or_id(&clients, client)?;
    let id = Id(entry.client);
    let current = accounts::limits(&mut dialer).await.code(Code::Cluster)?;
    let limits = changes.apply(current.get(&id).copied().unwrap_or_default());
    accounts::set_limits(&mut dialer, id, limits)
        .await
        .code(Code::Cluster)?;
    let mut rules = teams::rules(&mut dialer)
        .await
        .code(Code::Cluster)?
        .remove(&id);
    if !rule_changes.is_empty() {
        let changed = rules.insert(rule_changes.apply(rules.clone().unwrap_or_default()));
        let request = Request::SetRules(id, changed.clone());
        let outcome = teams::change(&mut dialer, &request).await;
        outcome.code(Code::Cluster)?;
    }
    out.json(&client_json(entry, Some(limits), rules.as_ref()));
    out.field("client", format_args!("{id} {}", entry.name));
    out.field(
        "limits",
        describe(&limits) + &describe_models(rules.as_ref()),
    );
    Ok(())
}

fn find_by_id<'a>(clients: &'a [ClientEntry], prefix: &str) -> Result<&'a ClientEntry, Failure> {
    let ids = clients
        .iter()
        .map(|entry| (entry, Id(entry.client).to_string()));
    find_by_prefix("client", prefix, ids)
}

/// Returns the only valid client with this name, or else the client whose id begins with it.
fn find_by_name_or_id<'a>(
    clients: &'a [ClientEntry],
    text: &str,
) -> Result<&'a ClientEntry, Failure> {
    let has_name = |entry: &&ClientEntry| entry.name == text && state(entry) == "open";
    match clients.iter().filter(has_name).collect::<Vec<_>>()[..] {
        [entry] => Ok(entry),
        [] if text.bytes().all(|byte| byte.is_ascii_hexdigit()) => find_by_id(clients, text),
        [] => Err(Failure::input(format!(
            "no valid client is named `{text}`; see `obelysk cluster client list`"
        ))),
        _ => Err(several_named(text)),
    }
}

async fn revoke(out: &Out, home: &Home, id: &str, admin: &AdminArgs) -> Result<(), Failure> {
    let admin_client = AdminClient::open(home, admin).await?;
    let client = find_by_id(&admin_client.list_clients().await?, id)?.client;
    admin_client
        .execute(out, Message::ClientRevoke(ClientRevoke { client }))
        .await?;
    admin_client.close();
    Ok(())
}

async fn list(out: &Out, home: &Home, admin: &AdminArgs) -> Result<(), Failure> {
    let admin_client = AdminClient::open(home, admin).await?;
    let clients = admin_client.list_clients().await?;
    let mut dialer = admin_client.dialer()?;
    admin_client.close();
    let limits = accounts::limits(&mut dialer).await.code(Code::Cluster)?;
    let limits_of =
        |entry: &ClientEntry| limits.get(&Id(entry.client)).copied().unwrap_or_default();
    let rules = teams::rules(&mut dialer).await.code(Code::Cluster)?;
    let rules_of = |entry: &ClientEntry| rules.get(&Id(entry.client));
    let to_json = |entry| client_json(entry, Some(limits_of(entry)), rules_of(entry));
    out.json(&clients.iter().map(to_json).collect::<Vec<_>>());
    for entry in &clients {
        let seconds_left = entry.expires_unix_s.saturating_sub(unix_now());
        let models = describe_models(rules_of(entry));
        out.row(format_args!(
            "{}  {:8} {seconds_left} s  {}  ({}{models})",
            Id(entry.client),
            state(entry),
            entry.name,
            describe(&limits_of(entry))
        ));
    }
    Ok(())
}

fn state(entry: &ClientEntry) -> &'static str {
    match entry {
        entry if entry.revoked => "revoked",
        entry if entry.expires_unix_s <= unix_now() => "expired",
        _ => "open",
    }
}

fn client_json(
    entry: &ClientEntry,
    limits: Option<Limits>,
    rules: Option<&Rules>,
) -> serde_json::Value {
    serde_json::json!({
        "id": Id(entry.client), "name": entry.name, "state": state(entry), "limits": limits,
        "created_unix_s": entry.created_unix_s, "expires_unix_s": entry.expires_unix_s,
        "models": rules.map(|rules| &rules.models),
        "push_bytes": rules.map_or(0, |rules| rules.push_bytes),
        "renews": rules.is_some_and(|rules| rules.renews(lifetime_s(entry))),
    })
}

/// Continues [`describe`] with the only models that are allowed, and with those that the team may push.
fn describe_models(rules: Option<&Rules>) -> String {
    let mut text = String::new();
    if let Some(rules) = rules.filter(|it| !it.models.is_empty()) {
        text += &format!(", only {}", rules.models.join(" and "));
    }
    if let Some(rules) = rules.filter(|it| it.push_bytes > 0) {
        text += &format!(", pushes {} GB", rules.push_bytes / GIGABYTE);
    }
    text
}

/// Describes limits in one line.
fn describe(limits: &Limits) -> String {
    let mut text = format!(
        "weight {}, priority up to {}, {} at once",
        limits.weight,
        limits.max_priority,
        plural(limits.max_jobs as usize, "job")
    );
    for (quota, unit) in [
        (limits.monthly_tokens, "tokens"),
        (limits.monthly_cpu_seconds, "CPU seconds"),
        (limits.monthly_gpu_seconds, "GPU seconds"),
    ] {
        if let Some(quota) = quota {
            text += &format!(", {quota} {unit} a month");
        }
    }
    text
}

/// The options of a command that can leave its work to a cluster.
#[derive(Debug, clap::Args)]
pub(crate) struct ClusterClientArgs {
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
    pub(crate) fn open(&self, home: &Home) -> Result<Option<ClusterClient>, Failure> {
        let address = self.coordinator.as_deref();
        Ok(ClusterClient::new(
            home,
            address,
            self.client.as_deref(),
            GenerateOn::Auto,
        )?)
    }
}
