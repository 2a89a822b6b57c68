//! The admin client, which sends requests to a running coordinator using the admin credential file.
//! Also implements `obelysk cluster token …` (join tokens), `obelysk node drain|evict` and
//! `obelysk model withdraw`. Of several coordinators, only the Raft leader accepts changes.

use super::local_cluster::runtime;
use crate::cli::args::{AdminArgs, TokenArgs, TokenCommand};
use crate::cli::common::exit::{Code, ExitCodeExt as _, Failure};
use crate::cli::common::home::Home;
use crate::cli::common::output::Out;
use obelysk_coordinator::identity::UNLIMITED_USES;
use obelysk_net::CoordinatorAddress;
use obelysk_net::error::TransportError;
use obelysk_net::identity::{
    Credential, Id, Token, TokenSeed, coordinators, new_admin, new_client, send_request_within,
    unix_now,
};
use obelysk_net::service::Dialer;
use obelysk_net::service::jobs::{self, JobStatus};
use obelysk_net::transport::quinn::{Connection, Endpoint};
use obelysk_net::transport::{CLOSE_DONE, connect};
use obelysk_runtime::cluster::{admin, credentials};
use obelysk_wire::{
    ClientEntry, ClientsAfter, MAX_CONTROL_BYTES, Message, ModelWithdraw, NodeDrain, NodeEntry,
    NodeEvict, NodesAfter, TokenEntry, TokenNew, TokenRevoke, TokensAfter,
};
use std::path::PathBuf;

/// Timeout for connecting to one particular coordinator, as health probes do.
const PROBE_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(3);

/// Loads the admin credential from `--admin`, or by default from the home folder.
pub(crate) fn load_admin_credential(home: &Home, args: &AdminArgs) -> Result<Credential, Failure> {
    Ok(credentials::admin_credential(home, args.admin.as_deref())?)
}

/// An authenticated connection to a coordinator for admin requests.
pub(crate) struct AdminClient {
    credential: Credential,
    connection: Connection,
    _endpoint: Endpoint,
}

impl AdminClient {
    /// Connects to the leader with the admin credential.
    pub(crate) async fn open(home: &Home, args: &AdminArgs) -> Result<Self, Failure> {
        Self::connect(home, args, true).await
    }

    /// Like [`AdminClient::open`], but falls back to any coordinator that responds if there is no
    /// leader.
    pub(crate) async fn open_any(home: &Home, args: &AdminArgs) -> Result<Self, Failure> {
        Self::connect(home, args, false).await
    }

    /// Connects only to the coordinator at `address`, and also returns whether it is the leader.
    pub(crate) async fn open_at(
        home: &Home,
        args: &AdminArgs,
        address: &str,
    ) -> Result<(Self, bool), Failure> {
        let credential = load_admin_credential(home, args)?;
        // The pin is the fingerprint of the cluster's certificate authority.
        let coordinator =
            CoordinatorAddress::from_host_port(address, credential.pin).code(Code::Input)?;
        let attempt = async {
            let (endpoint, connection) =
                connect(&coordinator, Some(&credential.client_identity())).await?;
            let cluster_view = coordinators(&connection).await?;
            Ok::<_, TransportError>((endpoint, connection, cluster_view.leads))
        };
        let attempt = tokio::time::timeout(PROBE_TIMEOUT, attempt).await;
        let attempt = attempt.unwrap_or(Err(TransportError::Timeout(PROBE_TIMEOUT.as_secs())));
        let (endpoint, connection, is_leader) = attempt.code(Code::Cluster)?;
        Ok((
            Self {
                credential,
                connection,
                _endpoint: endpoint,
            },
            is_leader,
        ))
    }

    async fn connect(home: &Home, args: &AdminArgs, require_leader: bool) -> Result<Self, Failure> {
        let credential = load_admin_credential(home, args)?;
        let contact = admin::connect(&credential, require_leader).await?;
        Ok(Self {
            credential,
            connection: contact.connection,
            _endpoint: contact.endpoint,
        })
    }

    /// Returns the credential that this client authenticates with.
    pub(crate) const fn credential(&self) -> &Credential {
        &self.credential
    }

    /// Returns the status of a job, unless the coordinator has no jobs service or has forgotten the job.
    pub(crate) async fn job_status(&self, job: [u8; 32]) -> Option<JobStatus> {
        let mut dialer = self.dialer().ok()?;
        jobs::status(&mut dialer, &Id(job).to_string()).await.ok()
    }

    /// Returns a dialer that opens services with this admin credential, each on its own connection.
    pub(crate) fn dialer(&self) -> Result<Dialer, Failure> {
        Ok(admin::dialer(&self.credential)?)
    }

    /// Sends one request and waits for the response.
    pub(crate) async fn request(&self, request: Message) -> Result<Message, Failure> {
        send_request_within(&self.connection, &request, MAX_CONTROL_BYTES)
            .await
            .code(Code::Cluster)
    }

    async fn list_tokens(&self) -> Result<Vec<TokenEntry>, Failure> {
        let mut entries: Vec<TokenEntry> = Vec::new();
        loop {
            let token = entries.last().map_or([0; 16], |entry| entry.token);
            match self
                .request(Message::TokensAfter(TokensAfter { token }))
                .await?
            {
                Message::Tokens(page) if page.tokens.is_empty() => return Ok(entries),
                Message::Tokens(page) => entries.extend(page.tokens),
                other => return Err(unexpected_response(&other)),
            }
        }
    }

    /// Lists all member nodes.
    pub(crate) async fn list_nodes(&self) -> Result<Vec<NodeEntry>, Failure> {
        let mut entries: Vec<NodeEntry> = Vec::new();
        loop {
            let node = entries.last().map_or([0; 32], |entry| entry.node);
            match self
                .request(Message::NodesAfter(NodesAfter { node }))
                .await?
            {
                Message::Nodes(page) if page.nodes.is_empty() => return Ok(entries),
                Message::Nodes(page) => entries.extend(page.nodes),
                other => return Err(unexpected_response(&other)),
            }
        }
    }

    /// Lists all clients, including expired and revoked ones.
    pub(crate) async fn list_clients(&self) -> Result<Vec<ClientEntry>, Failure> {
        let mut entries: Vec<ClientEntry> = Vec::new();
        loop {
            let client = entries.last().map_or([0; 32], |entry| entry.client);
            match self
                .request(Message::ClientsAfter(ClientsAfter { client }))
                .await?
            {
                Message::Clients(page) if page.clients.is_empty() => return Ok(entries),
                Message::Clients(page) => entries.extend(page.clients),
                other => return Err(unexpected_response(&other)),
            }
        }
    }

    /// Creates a client credential that can submit jobs for `ttl_s` seconds.
    pub(crate) async fn create_client(
        &self,
        name: &str,
        ttl_s: u64,
    ) -> Result<Credential, Failure> {
        new_client(&self.connection, &self.credential, name, ttl_s)
            .await
            .code(Code::Cluster)
    }

    /// Creates a join token. Without `addresses`, it has those that the coordinators advertise.
    pub(crate) async fn create_token(
        &self,
        ttl_s: u64,
        uses: u32,
        addresses: Vec<String>,
    ) -> Result<Token, Failure> {
        // The token's secret is generated here, and is never sent to the coordinator.
        let seed = TokenSeed::generate().code(Code::Internal)?;
        let request = TokenNew {
            public_key: seed.public_key().code(Code::Internal)?,
            ttl_s,
            uses,
        };
        let created = match self.request(Message::TokenNew(request)).await? {
            Message::TokenMade(created) => created,
            other => return Err(unexpected_response(&other)),
        };
        let addresses = if addresses.is_empty() {
            created.addresses
        } else {
            addresses
        };
        Ok(seed.build_token(
            Id(created.cluster),
            self.credential.pin,
            Id(created.token),
            created.expires_unix_s,
            addresses,
        ))
    }

    /// Creates a new admin credential.
    pub(crate) async fn create_admin(&self) -> Result<Credential, Failure> {
        new_admin(&self.connection, &self.credential)
            .await
            .code(Code::Cluster)
    }

    /// Returns the id of the only node whose id starts with `prefix`.
    async fn find_node(&self, prefix: &str) -> Result<[u8; 32], Failure> {
        let nodes = self.list_nodes().await?;
        let ids = nodes
            .iter()
            .map(|entry| (entry.node, Id(entry.node).to_string()));
        find_by_prefix("node", prefix, ids)
    }

    /// Sends a request and prints the coordinator's confirmation.
    pub(crate) async fn execute(&self, out: &Out, request: Message) -> Result<(), Failure> {
        match self.request(request).await? {
            Message::AdminDone(done) => {
                out.json(&serde_json::json!({ "done": done.text }));
                out.line(done.text);
                Ok(())
            }
            other => Err(unexpected_response(&other)),
        }
    }

    /// Closes the connection cleanly.
    pub(crate) fn close(self) {
        self.connection.close(CLOSE_DONE, b"done");
    }
}

/// Reads an admin or client credential file. Returns `None` if the file does not exist.
pub(crate) fn read_credential(path: &std::path::Path) -> Result<Option<Credential>, Failure> {
    Ok(credentials::read_credential(path)?)
}

/// Returns the error for a response that does not match the request.
pub(crate) fn unexpected_response(message: &Message) -> Failure {
    obelysk_sdk::Error::from(admin::unexpected_response(message)).into()
}

/// Returns the only id that starts with `prefix`. Fails if there is no match or more than one.
pub(crate) fn find_by_prefix<T: Copy>(
    kind: &str,
    prefix: &str,
    ids: impl Iterator<Item = (T, String)>,
) -> Result<T, Failure> {
    let prefix = prefix.to_ascii_lowercase();
    let found: Vec<(T, String)> = ids
        .filter(|(_, text)| !prefix.is_empty() && text.starts_with(&prefix))
        .collect();
    match found.as_slice() {
        [(id, _)] => Ok(*id),
        [] => Err(Failure::input(format!(
            "no {kind} has an id that begins with `{prefix}`{}",
            list_hint(kind)
        ))),
        several => Err(Failure::input(format!(
            "{} {kind}s have ids that begin with `{prefix}`; give a longer prefix",
            several.len()
        ))),
    }
}

/// Returns a hint that names the command for listing items of this kind.
fn list_hint(kind: &str) -> String {
    match kind {
        "token" | "client" | "job" => format!("; see `obelysk cluster {kind} list`"),
        "node" => "; see `obelysk node list`".to_owned(),
        "coordinator" => "; see `obelysk coordinator members`".to_owned(),
        _ => String::new(),
    }
}

/// Runs `token …`.
pub(crate) fn run_token(out: &Out, home: &Home, command: TokenCommand) -> Result<(), Failure> {
    runtime()?.block_on(async {
        match command {
            TokenCommand::Create(args) => create_token(out, home, args).await,
            TokenCommand::Check(args) => super::node::doctor::token::run(out, &args).await,
            TokenCommand::List { admin } => list_tokens(out, home, &admin).await,
            TokenCommand::Revoke { id, admin } => {
                let admin_client = AdminClient::open(home, &admin).await?;
                let tokens = admin_client.list_tokens().await?;
                let token = find_by_prefix(
                    "token",
                    &id,
                    tokens
                        .iter()
                        .map(|entry| (entry.token, Id(entry.token).to_string())),
                )?;
                admin_client
                    .execute(out, Message::TokenRevoke(TokenRevoke { token }))
                    .await?;
                admin_client.close();
                Ok(())
            }
        }
    })
}

async fn create_token(out: &Out, home: &Home, args: TokenArgs) -> Result<(), Failure> {
    let admin_client = AdminClient::open(home, &args.admin).await?;
    let pin = admin_client.credential.pin;
    for address in &args.address {
        CoordinatorAddress::from_host_port(address, pin)?;
    }
    if args.address.len() > obelysk_wire::MAX_ADDRESSES {
        return Err(Failure::input("a token takes up to 8 addresses"));
    }
    let token = admin_client
        .create_token(args.ttl, args.uses, args.address)
        .await?;
    admin_client.close();
    if let Some(address) = token
        .addresses
        .iter()
        .find(|a| a.starts_with("0.0.0.0:") || a.starts_with("[::]:"))
    {
        out.note(&format!(
            "{address} is not reachable from other machines: pass --address HOST:PORT, or set \
             `advertise`"
        ));
    }
    let line = token.to_line();
    out.json(&serde_json::json!({
        "token": line.as_str(), "id": token.id, "expires_unix_s": token.expires_unix_s, "uses": args.uses,
        "unlimited": args.uses == UNLIMITED_USES, "addresses": token.addresses, "command": format!("obelysk node join {}", line.as_str()),
    }));
    // The command is printed on its own line, so that it can be copied or piped.
    out.line(format_args!("obelysk node join {}", line.as_str()));
    Ok(())
}

async fn list_tokens(out: &Out, home: &Home, admin: &AdminArgs) -> Result<(), Failure> {
    let admin_client = AdminClient::open(home, admin).await?;
    let tokens = admin_client.list_tokens().await?;
    admin_client.close();
    let now = unix_now();
    let state = |entry: &TokenEntry| match entry {
        entry if entry.revoked => "revoked",
        entry if entry.expires_unix_s <= now => "expired",
        entry if entry.uses_left == 0 => "spent",
        _ => "open",
    };
    let to_json = |entry: &TokenEntry| {
        serde_json::json!({
            "id": Id(entry.token), "state": state(entry), "uses": entry.uses, "uses_left": entry.uses_left,
            "unlimited": entry.uses == UNLIMITED_USES, "created_unix_s": entry.created_unix_s, "expires_unix_s": entry.expires_unix_s,
        })
    };
    out.json(&tokens.iter().map(to_json).collect::<Vec<_>>());
    for entry in &tokens {
        let seconds_left = entry.expires_unix_s.saturating_sub(now);
        let uses = match entry.uses {
            UNLIMITED_USES => "unlimited uses".to_owned(),
            uses => format!("{} of {uses} uses left", entry.uses_left),
        };
        out.row(format_args!(
            "{}  {:8} {uses}, {seconds_left} s",
            Id(entry.token),
            state(entry)
        ));
    }
    Ok(())
}

/// Runs `node evict` if a reason is given, and `node drain` otherwise.
pub(crate) fn drain_or_evict(
    out: &Out,
    home: &Home,
    id: &str,
    reason: Option<String>,
    admin: &AdminArgs,
) -> Result<(), Failure> {
    runtime()?.block_on(async {
        let admin_client = AdminClient::open(home, admin).await?;
        let node = admin_client.find_node(id).await?;
        let request = match reason {
            Some(reason) => Message::NodeEvict(NodeEvict { node, reason }),
            None => Message::NodeDrain(NodeDrain { node }),
        };
        admin_client.execute(out, request).await?;
        admin_client.close();
        Ok(())
    })
}

/// Runs `model withdraw`.
pub(crate) fn withdraw(out: &Out, home: &Home, id: &str, admin: &AdminArgs) -> Result<(), Failure> {
    runtime()?.block_on(async {
        let admin_client = AdminClient::open(home, admin).await?;
        let models = admin::list_models(&admin_client.connection)
            .await
            .code(Code::Cluster)?;
        let model = find_by_prefix(
            "published model",
            id,
            models
                .iter()
                .map(|entry| (entry.model, Id(entry.model).to_string())),
        )?;
        admin_client
            .execute(out, Message::ModelWithdraw(ModelWithdraw { model }))
            .await?;
        admin_client.close();
        Ok(())
    })
}

/// Returns the path of the admin credential file in a coordinator's state folder.
pub(crate) fn admin_file(state: &std::path::Path) -> PathBuf {
    state.join(credentials::ADMIN_FILE)
}
