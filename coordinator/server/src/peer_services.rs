//! Serves the requests of other coordinators that need this one's checker or settings.

use std::pin::Pin;
use std::sync::{Arc, Weak};

use obelysk_coordinator_raft::PeerServices;
use obelysk_net::service::{self, ServiceError};
use obelysk_net::transport::quinn::{RecvStream, SendStream};
use tokio::sync::Semaphore;

use crate::peer_checks::{self, Answer, Request};
use crate::reachability;
use crate::scheduler::checks::CHECK_MEMORY_FACTOR;
use crate::shared::Shared;

/// The services of a running coordinator. The Raft member holds this, and must not keep the
/// coordinator alive.
struct Services {
    shared: Weak<Shared>,
    /// Limits the number of concurrent checks.
    permits: Arc<Semaphore>,
}

/// Offers the services, if this coordinator is a Raft member.
pub(crate) fn offer(shared: &Arc<Shared>, permits: Arc<Semaphore>) {
    if let Some(raft) = &shared.raft {
        let shared = Arc::downgrade(shared);
        raft.set_services(Arc::new(Services { shared, permits }));
    }
}

impl PeerServices for Services {
    fn serve(
        &self,
        name: String,
        mut send: SendStream,
        mut recv: RecvStream,
    ) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        let shared = self.shared.upgrade();
        let permits = self.permits.clone();
        Box::pin(async move {
            let Some(shared) = shared else { return };
            shared.clone().spawn(async move {
                let served = match name.as_str() {
                    peer_checks::SERVICE => check(&shared, permits, &mut send, &mut recv).await,
                    reachability::SERVICE => {
                        let (raft, pin) = (shared.raft.as_deref(), shared.admissions.pin());
                        reachability::answer_leader(raft, pin, &mut send, &mut recv).await
                    }
                    _ => service::refuse_unknown(&mut send).await,
                };
                if let Err(error) = served {
                    tracing::debug!(service = name, %error, "a coordinator's request ended");
                }
                let _ = send.finish();
            });
        })
    }
}

/// Makes one check for the leader.
async fn check(
    shared: &Shared,
    permits: Arc<Semaphore>,
    send: &mut SendStream,
    recv: &mut RecvStream,
) -> Result<(), ServiceError> {
    service::accept(send).await?;
    let Some((request, payload)) =
        service::receive::<Request>(recv, peer_checks::MAX_INPUT_BYTES).await?
    else {
        return Ok(());
    };
    // Without the registration nothing is confirmed, and the leader makes the check.
    let _ = (shared
        .models
        .load_registration(&shared.checker, request.model.0))
    .await;
    let memory_bytes = CHECK_MEMORY_FACTOR * payload.len() as u64;
    let _memory = shared.store.check_memory.reserve(memory_bytes).await;
    let permit = permits.acquire_owned().await;
    let checker = shared.checker.clone();
    let observer = shared.observer.clone();
    let run = move || {
        let _permit = permit;
        let job = checker.job(request.spec(&payload)?).ok()?;
        observer.time_check_step("for_leader", || request.run(&*job, &payload))
    };
    let answer = tokio::task::spawn_blocking(run).await.ok().flatten();
    let mut answer: Answer = answer.unwrap_or_default();
    answer.threads = shared.config.check_threads();
    service::send(send, &answer, &[]).await
}
