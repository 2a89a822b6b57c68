//! Waits until a published model would survive the loss of a coordinator. Its files are uploaded
//! only to the leader, and the others fetch them once the log names them.

use std::time::{Duration, Instant};

use obelysk_net::error::TransportError;
use obelysk_net::identity::{send_request_within, unix_now};
use obelysk_net::service::Dialer;
use obelysk_net::transport::CLOSE_DONE;
use obelysk_net::transport::quinn::Connection;
use obelysk_wire::{Kept, KeptGet, MAX_CONTROL_BYTES, Message, PeersGet};

use crate::host::Host;

/// The reason why the wait ended early. It is only shown.
type Cause = Box<dyn std::error::Error>;

const UNEXPECTED_RESPONSE: &str = "the coordinator sent an unexpected response";
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The wait ends if no coordinator gains a file for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);

/// Waits until a majority of the voters has every published file. The model is usable in any case,
/// so a failure is only reported.
pub(crate) async fn wait_for_majority(host: &dyn Host, mut dialer: Dialer) {
    let spinner = host.spinner("copying the model to the other coordinators");
    let outcome = async {
        let contact = dialer.connect().await?;
        let outcome = poll(&contact.connection).await;
        contact.connection.close(CLOSE_DONE, b"done");
        outcome
    }
    .await;
    spinner.finish();
    if let Err(error) = outcome {
        host.note(&format!(
            "the model is published, but may be on only one coordinator so far ({error}); if that \
             one is lost, publish it again"
        ));
    }
}

async fn poll(leader: &Connection) -> Result<(), Cause> {
    let mut most_bytes = 0;
    let mut advanced_at = Instant::now();
    loop {
        let request = Message::PeersGet(PeersGet { unix_s: unix_now() });
        let peers = match send_request_within(leader, &request, MAX_CONTROL_BYTES).await {
            Ok(Message::Peers(peers)) => peers,
            // A lone coordinator has no members.
            Err(TransportError::Refused { retry: false, .. }) => return Ok(()),
            Err(error) => return Err(error.into()),
            Ok(_) => return Err(UNEXPECTED_RESPONSE.into()),
        };
        // A follower that has not read the manifest yet lacks nothing, but knows fewer files.
        let expected = stored(leader, peers.own).await?.blobs;
        let voters = peers.members.iter().filter(|member| member.votes);
        let mut needed = voters.clone().count() / 2 + 1;
        let mut bytes = 0_u64;
        for member in voters.filter(|member| member.live || member.id == peers.own) {
            if let Ok(status) = stored(leader, member.id).await {
                needed -= usize::from(status.lacking == 0 && status.blobs >= expected);
                bytes = bytes.saturating_add(status.bytes.saturating_sub(status.lacking_bytes));
            }
            if needed == 0 {
                return Ok(());
            }
        }
        if bytes > most_bytes {
            (most_bytes, advanced_at) = (bytes, Instant::now());
        }
        if advanced_at.elapsed() >= STALL_TIMEOUT {
            return Err("the others have stopped fetching it".into());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns how many of the files that the log names are on a member's disk.
async fn stored(leader: &Connection, id: u64) -> Result<Kept, Cause> {
    let request = Message::KeptGet(KeptGet { id });
    match send_request_within(leader, &request, MAX_CONTROL_BYTES).await? {
        Message::Kept(status) => Ok(status),
        _ => Err(UNEXPECTED_RESPONSE.into()),
    }
}
