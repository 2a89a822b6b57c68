//! Opens a session with the coordinator: enrols the machine if necessary, connects, sends the
//! hello, and answers calibration trials (small jobs that test this machine's correctness and
//! speed) until the welcome arrives.

use std::sync::Arc;
use std::time::Duration;

use obelysk_net::leader::LeaderWatch;
use obelysk_net::service::gpu;
use obelysk_wire::{Message, NodeHello, Welcome};
use quinn::{Connection, Endpoint, RecvStream, SendStream};

use super::NodeState;
use super::trial::answer_trial;
use obelysk_net::address::CoordinatorAddress;
use obelysk_net::error::{NodeError, TransportError};
use obelysk_net::identity::{Identity, enrol};
use obelysk_net::transport::{
    connect, connection_error, read_message, with_close_reason, write_message,
};
use obelysk_runtime::machine::memory;

/// Timeout for the coordinator's next message after a hello or a trial result. It is long because
/// the coordinator may be calibrating a whole fleet.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(60);

/// A connection on which the coordinator has welcomed this node.
pub(super) struct OpenSession {
    pub(super) endpoint: Endpoint,
    pub(super) connection: Connection,
    /// The sending half of the control stream.
    pub(super) control: SendStream,
    /// The receiving half of the control stream.
    pub(super) incoming: RecvStream,
    pub(super) welcome: Welcome,
}

/// Enrols this machine with its join token if necessary, then opens a session as a member.
pub(super) async fn open(
    node: &mut NodeState,
    address: &CoordinatorAddress,
) -> Result<OpenSession, NodeError> {
    if let Identity::New { token, key } = &node.identity {
        let credential = enrol(address, token, key, &node.config.name).await?;
        node.store.save(&credential)?;
        tracing::info!(node = %credential.id(), coordinator = %address, "admitted to the cluster");
        node.identity = Identity::Member(credential);
    }
    let client = match &node.identity {
        Identity::Member(credential) => {
            if let Some(tasks) = &node.tasks {
                tasks.set_identity(credential.id());
            }
            credential.client_identity()
        }
        Identity::New { .. } => {
            return Err(TransportError::Lost("not admitted to the cluster".to_owned()).into());
        }
    };
    let (endpoint, connection) = connect(address, Some(&client)).await?;
    let addresses = node.coordinator_addresses()?;
    let watch = LeaderWatch::start(&connection, addresses, Some(Arc::new(client)));
    let add_close_reason = |error| with_close_reason(&connection, error);
    let (mut control, mut incoming) = connection
        .open_bi()
        .await
        .map_err(|error| add_close_reason(connection_error(&error)))?;
    let welcome = greet(node, &mut control, &mut incoming)
        .await
        .map_err(add_close_reason)?;
    node.leader_watch = Some(watch);
    node.reported_gpu = node.engine.gpu_report();
    if let Some(report) = node.reported_gpu
        && let Err(error) = gpu::report(&connection, &report).await
    {
        tracing::debug!(%error, "the GPU's speed was not reported");
    }
    Ok(OpenSession {
        endpoint,
        connection,
        control,
        incoming,
        welcome,
    })
}

/// Sends the hello, and runs calibration trials until the coordinator welcomes or refuses this
/// node.
async fn greet(
    node: &mut NodeState,
    send: &mut SendStream,
    recv: &mut RecvStream,
) -> Result<Welcome, TransportError> {
    let memory = memory();
    // The nodes that run on this machine each advertise an equal share of its memory.
    let sharers = u64::from(node.config.sharers);
    let hello = NodeHello {
        name: node.config.name.clone(),
        identity: node.instance_id,
        cores: node.config.cores(),
        memory_bytes: memory.total / sharers,
        free_bytes: memory.free / sharers,
        release: env!("CARGO_PKG_VERSION").to_owned(),
        models: node.models(),
        held: node.held_epochs(),
    };
    write_message(send, &Message::NodeHello(hello)).await?;
    loop {
        let answer = tokio::time::timeout(HANDSHAKE_TIMEOUT, read_message(recv));
        match answer
            .await
            .map_err(|_| TransportError::Timeout(HANDSHAKE_TIMEOUT.as_secs()))??
        {
            Some(Message::Welcome(welcome)) => return Ok(welcome),
            Some(Message::Trial(trial)) => {
                let answer = answer_trial(node, trial).await?;
                write_message(send, &answer).await?;
            }
            Some(Message::Refused(refusal)) => {
                return Err(TransportError::Refused {
                    reason: refusal.reason,
                    retry: refusal.retry,
                });
            }
            Some(Message::Coordinators(coordinators)) => {
                return Err(TransportError::Elsewhere {
                    leader: coordinators.leader,
                    all: coordinators.all,
                });
            }
            Some(other) => {
                return Err(TransportError::Unexpected {
                    expected: "a welcome",
                    got: other.id(),
                });
            }
            None => return Err(TransportError::Truncated("before a welcome")),
        }
    }
}
