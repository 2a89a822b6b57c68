//! Serves administrators' requests, such as managing join tokens, nodes, clients and models. Only
//! keys that the registry lists as administrators may send them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use obelysk_coordinator_identity::{
    ADMIN_CERT_LIFETIME_S, AdmissionError, ClientRecord, Member, TokenRecord, TokenRequest,
};
use obelysk_net::error::TransportError;
use obelysk_net::identity::{Id, NodeKeyId};
use obelysk_net::transport::quinn::Connection;
use obelysk_net::transport::{read_message, write_message};
use obelysk_wire::{
    AdminDone, ClientEntry, ClientNew, Clients, Enrolled, MAX_PAGE, MAX_TEXT_BYTES, Message,
    Models, NodeEntry, NodeState, Nodes, Refused, TokenEntry, TokenMade, Tokens,
};

use crate::admin_queries::stopped_error;
use crate::commands::Command;
use crate::limits::HANDSHAKE_TIMEOUT;
use crate::models::PublishError;
use crate::replies::{clip, refuse, send_coordinators};
use crate::shared::Shared;
use crate::{admin_queries, admission, bulk, raft_membership, team_models};

/// Idle timeout between an administrator's requests. It is long because a large file may be
/// uploading, or being read before it is offered.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(3600);

/// Returns whether a message requires administrator rights.
pub(super) const fn is_admin_request(message: &Message) -> bool {
    matches!(
        message,
        Message::TokenNew(_)
            | Message::TokensAfter(_)
            | Message::TokenRevoke(_)
            | Message::NodesAfter(_)
            | Message::NodeDrain(_)
            | Message::NodeEvict(_)
            | Message::ClientNew(_)
            | Message::ClientsAfter(_)
            | Message::ClientRevoke(_)
            | Message::AdminNew(_)
            | Message::AdminsRevoke(_)
            | Message::ModelPublish(_)
            | Message::ModelWithdraw(_)
            | Message::ModelsAfter(_)
    ) || admin_queries::is_query(message)
        || raft_membership::is_membership_request(message)
}

/// Serves the requests after the first, each on its own stream, until the administrator disconnects
/// or times out.
pub(super) async fn serve_further_requests(
    shared: &Arc<Shared>,
    connection: &Connection,
    admin_key: NodeKeyId,
) -> Result<(), TransportError> {
    while let Ok(Ok((mut send, mut recv))) =
        tokio::time::timeout(IDLE_TIMEOUT, connection.accept_bi()).await
    {
        let request = tokio::time::timeout(HANDSHAKE_TIMEOUT, read_message(&mut recv)).await;
        if !is_admin(shared, admin_key) {
            // The administrator was revoked after connecting.
            return refuse(&mut send, false, &AdmissionError::NotAdmin.to_string()).await;
        }
        match request.unwrap_or(Err(TransportError::Timeout(HANDSHAKE_TIMEOUT.as_secs())))? {
            // Uploads run in their own task, because they are slow and a failed upload must not end
            // other requests.
            Some(Message::BlobOffer(offer)) => {
                let shared = shared.clone();
                shared.clone().spawn(async move {
                    if let Err(error) =
                        bulk::receive_model_file(&shared, None, offer.blob, send, recv).await
                    {
                        tracing::warn!(%error, "the upload of a model file failed");
                    }
                });
                continue;
            }
            Some(Message::CoordinatorsGet(_)) => {
                send_coordinators(&mut send, shared.answer_leader_query().await).await?
            }
            Some(request) => {
                let redirect = if raft_membership::is_served_by_followers(&request) {
                    None
                } else {
                    shared.redirect().await
                };
                let response = match redirect {
                    Some(coordinators) => Message::Coordinators(coordinators),
                    None => handle_request(shared, admin_key, request).await,
                };
                write_message(&mut send, &response).await?;
            }
            None => return Ok(()),
        }
        let _ = send.finish();
    }
    Ok(())
}

/// Returns whether `key` currently belongs to an administrator.
pub(super) fn is_admin(shared: &Shared, key: NodeKeyId) -> bool {
    // A follower reloads the registry, because the leader may have added or revoked an
    // administrator. The leader's copy is always current.
    if shared.raft.is_some() && !shared.coordinators().leads {
        let _ = shared.admissions.reload();
    }
    shared.admissions.is_admin(key)
}

/// Executes an administrator's request and returns the response.
pub(super) async fn handle_request(
    shared: &Arc<Shared>,
    admin_key: NodeKeyId,
    request: Message,
) -> Message {
    execute(shared, admin_key, request)
        .await
        .unwrap_or_else(|error| {
            let reason = clip(error.to_string(), MAX_TEXT_BYTES);
            Message::Refused(Refused {
                retry: error.is_transient(),
                reason,
            })
        })
}

async fn execute(
    shared: &Arc<Shared>,
    admin_key: NodeKeyId,
    request: Message,
) -> Result<Message, AdmissionError> {
    match request {
        Message::TokenNew(new) => {
            let token_request = TokenRequest {
                public_key: new.public_key,
                ttl_s: new.ttl_s,
                uses: new.uses,
            };
            let token = run_blocking(shared, move |shared| {
                shared.admissions.add_token(token_request)
            })
            .await?;
            tracing::info!(token = %token.id, uses = token.uses, expires_unix_s = token.expires_unix_s, "token created");
            Ok(Message::TokenMade(TokenMade {
                token: token.id.0,
                cluster: shared.admissions.cluster().0,
                expires_unix_s: token.expires_unix_s,
                addresses: shared.dial_addresses(),
            }))
        }
        Message::TokensAfter(page) => {
            let tokens = shared.admissions.tokens_after(Id(page.token), MAX_PAGE);
            Ok(Message::Tokens(Tokens {
                tokens: tokens.iter().map(token_entry).collect(),
            }))
        }
        Message::TokenRevoke(request) => {
            let id = Id(request.token);
            run_blocking(shared, move |shared| shared.admissions.revoke_token(id)).await?;
            tracing::info!(token = %id, "token revoked");
            Ok(done_message(format!(
                "token {id} is revoked and admits no more nodes"
            )))
        }
        Message::NodesAfter(page) => {
            let members = shared.admissions.members_after(Id(page.node), MAX_PAGE);
            let states = shared.ask(|reply| Command::GetNodeStates { reply });
            let states = states.await.ok_or_else(stopped_error)?;
            Ok(Message::Nodes(Nodes {
                nodes: members
                    .iter()
                    .map(|member| node_entry(member, &states))
                    .collect(),
            }))
        }
        Message::NodeDrain(request) => {
            let node = Id(request.node);
            shared.admissions.member(node)?;
            let is_connected = shared.ask(|reply| Command::Drain { key: node, reply });
            if !is_connected.await.ok_or_else(stopped_error)? {
                return Err(AdmissionError::NoSuch(format!("connected node {node}")));
            }
            Ok(done_message(format!(
                "node {node} will finish its current work and leave"
            )))
        }
        Message::NodeEvict(request) => {
            let node = Id(request.node);
            let reason = request.reason;
            let stored_reason = reason.clone();
            run_blocking(shared, move |shared| {
                shared.admissions.evict(node, &stored_reason)
            })
            .await?;
            tracing::warn!(%node, reason, "evicted");
            shared
                .send_command(Command::Evict { key: node, reason })
                .await
                .map_err(|()| stopped_error())?;
            // The send fails only if there is no receiver, which means that the node is not
            // connected.
            let _ = shared.evictions.send(node);
            Ok(done_message(format!(
                "node {node} is evicted; its certificate is no longer accepted"
            )))
        }
        Message::ClientNew(new) => create_client(shared, new).await,
        Message::ClientsAfter(page) => {
            let clients = shared.admissions.clients_after(Id(page.client), MAX_PAGE);
            Ok(Message::Clients(Clients {
                clients: clients.into_iter().map(client_entry).collect(),
            }))
        }
        Message::ClientRevoke(request) => {
            let id = Id(request.client);
            run_blocking(shared, move |shared| shared.admissions.revoke_client(id)).await?;
            tracing::info!(client = %id, "client revoked");
            Ok(done_message(format!(
                "client {id} is revoked and can submit no more jobs; its submitted jobs continue"
            )))
        }
        Message::AdminNew(new) => {
            let (admin, certificate) = run_blocking(shared, move |shared| {
                shared.admissions.enrol_admin(admin_key, &new.csr)
            })
            .await?;
            tracing::warn!(%admin, "administrator certified");
            Ok(Message::Enrolled(Enrolled {
                life_s: ADMIN_CERT_LIFETIME_S,
                ..admission::enrolled_response(shared, admin.0, certificate.to_vec())
            }))
        }
        Message::AdminsRevoke(request) => {
            let keep = Id(request.keep);
            run_blocking(shared, move |shared| {
                shared.admissions.revoke_other_admins(keep)
            })
            .await?;
            tracing::warn!(%keep, "all other administrators revoked");
            Ok(done_message(format!(
                "administrator {keep} is now the only administrator"
            )))
        }
        Message::ModelsAfter(page) => Ok(Message::Models(Models {
            models: shared.models.page_after(page.model).await,
        })),
        Message::ModelPublish(request) => {
            let published = team_models::publish_as_admin(shared, request.model, request.manifest);
            Ok(match published.await {
                Ok(bytes) => {
                    tracing::info!(model = %Id(request.model), bytes, "model published");
                    let remark = match shared.accounts.model_owners(request.model).is_empty() {
                        true => "",
                        false => {
                            "; it stays the own model of the team that pushed it, unless you withdraw it first"
                        }
                    };
                    published_message(request.model, bytes, remark)
                }
                Err(error) => refusal_message(&error),
            })
        }
        Message::ModelWithdraw(request) => match shared.models.withdraw(request.model).await {
            Ok(was_published) => withdrawn_message(request.model, was_published),
            Err(error) => Ok(refusal_message(&error)),
        },
        request if raft_membership::is_membership_request(&request) => {
            raft_membership::handle_request(shared, request).await
        }
        query => admin_queries::answer(shared, query).await,
    }
}

async fn create_client(
    shared: &Arc<Shared>,
    ClientNew { name, csr, ttl_s }: ClientNew,
) -> Result<Message, AdmissionError> {
    let lifetime = Duration::from_secs(ttl_s);
    let client_name = name.clone();
    let (client, certificate) = run_blocking(shared, move |shared| {
        shared.admissions.new_client(&client_name, &csr, lifetime)
    })
    .await?;
    tracing::info!(%client, name, ttl_s, "client certified");
    Ok(Message::Enrolled(Enrolled {
        life_s: ttl_s,
        ..admission::enrolled_response(shared, client.0, certificate.to_vec())
    }))
}

async fn run_blocking<T: Send + 'static>(
    shared: &Arc<Shared>,
    work: impl FnOnce(&Shared) -> Result<T, AdmissionError> + Send + 'static,
) -> Result<T, AdmissionError> {
    let shared = shared.clone();
    tokio::task::spawn_blocking(move || work(&shared))
        .await
        .unwrap_or_else(|_| Err(stopped_error()))
}

pub(super) fn published_message(model: [u8; 32], bytes: u64, remark: &str) -> Message {
    // Scripts read the model id as the fifth word of this text.
    done_message(format!(
        "nodes can now download {} ({bytes} bytes){remark}",
        Id(model)
    ))
}

pub(super) fn withdrawn_message(
    model: [u8; 32],
    was_published: bool,
) -> Result<Message, AdmissionError> {
    let model = Id(model);
    if !was_published {
        return Err(AdmissionError::NoSuch(format!("published model {model}")));
    }
    Ok(done_message(format!(
        "model {model} is withdrawn; nodes that already have it keep their copy"
    )))
}

fn refusal_message(error: &PublishError) -> Message {
    Message::Refused(Refused {
        retry: true,
        reason: clip(error.to_string(), MAX_TEXT_BYTES),
    })
}

const fn done_message(text: String) -> Message {
    Message::AdminDone(AdminDone { text })
}

fn client_entry(client: ClientRecord) -> ClientEntry {
    let ClientRecord {
        id,
        name,
        created_unix_s,
        expires_unix_s,
        revoked,
    } = client;
    ClientEntry {
        client: id.0,
        name,
        created_unix_s,
        expires_unix_s,
        revoked,
    }
}

fn token_entry(token: &TokenRecord) -> TokenEntry {
    let created_unix_s = token.created_unix_s;
    let expires_unix_s = token.expires_unix_s;
    let uses = token.uses;
    let uses_left = token.uses_left();
    let revoked = token.revoked;
    TokenEntry {
        token: token.id.0,
        created_unix_s,
        expires_unix_s,
        uses,
        uses_left,
        revoked,
    }
}

fn node_entry(member: &Member, states: &BTreeMap<NodeKeyId, (NodeState, String)>) -> NodeEntry {
    let live_state = states
        .get(&member.id)
        .cloned()
        .unwrap_or((NodeState::Away, String::new()));
    let (state, reason) = member
        .evicted
        .clone()
        .map_or(live_state, |reason| (NodeState::Evicted, reason));
    NodeEntry {
        node: member.id.0,
        name: member.name.clone(),
        state: state as u8,
        joined_unix_s: member.joined_unix_s,
        expires_unix_s: member.expires_unix_s,
        reason: clip(reason, MAX_TEXT_BYTES),
    }
}
