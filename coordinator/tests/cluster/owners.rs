//! Tests a cluster that several credentials share: who gets the nodes and the connections, whose
//! jobs a client can reach, and when a job outlives its clients.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use obelysk_coordinator::{Coordinator, CoordinatorConfig, Handle};
use obelysk_net::engine::WorkRequest;
use obelysk_net::identity::{Credential, new_client, send_request};
use obelysk_net::service::jobs::{self, JobState, Submission};
use obelysk_net::service::{Dialer, ServiceError, accounts};
use obelysk_net::transport::{CLOSE_DONE, connect, read_message, store, write_message};
use obelysk_wire::{BlobRef, ClientHello, Message, StatusGet, SubmitOnce};

use crate::joining::coordinator_address;
use crate::loopback::{FaultyEngine, Outcome, TIMEOUT, admissions, config, node};
use crate::toy::{MODEL, expected_proof, spec, toy};

struct Cluster {
    handle: Handle,
    admin: Credential,
}

impl Cluster {
    async fn start() -> Self {
        let config = CoordinatorConfig {
            idle_timeout_ms: 60_000,
            wait_deadline_ms: 600_000,
            ..config()
        };
        let handle = Coordinator::start(config, admissions(), toy(), None);
        let handle = handle.await.unwrap();
        let admin = handle.admissions().new_admin(handle.addresses().to_vec());
        let admin = admin.unwrap();
        Self { handle, admin }
    }

    async fn client(&self, name: &str) -> Credential {
        let contact = self.dialer(Some(&self.admin)).connect().await.unwrap();
        let client = new_client(&contact.connection, &self.admin, name, 600);
        client.await.unwrap()
    }

    fn dialer(&self, credential: Option<&Credential>) -> Dialer {
        let address = coordinator_address(&self.handle);
        Dialer::new([address], credential.map(Credential::client_identity))
    }

    /// Submits a job as `prove` does, and returns the coordinator's first answer. Awaiting the
    /// future is that client's Ctrl-C.
    async fn attach(
        &self,
        client: &Credential,
        spec: &[u8],
        key: [u8; 16],
    ) -> (Message, impl Future<Output = ()> + use<>) {
        let address = coordinator_address(&self.handle);
        let connected = connect(&address, Some(&client.client_identity())).await;
        let (endpoint, connection) = connected.unwrap();
        let (mut send, mut recv) = connection.open_bi().await.unwrap();
        let name = "prove".to_owned();
        let hello = Message::ClientHello(ClientHello { name });
        write_message(&mut send, &hello).await.unwrap();
        let blob = BlobRef::of(spec);
        store(&connection, 0, blob, spec).await.unwrap();
        let submit = Message::SubmitOnce(SubmitOnce {
            key,
            spec: blob,
            model: MODEL,
            priority: 5,
        });
        write_message(&mut send, &submit).await.unwrap();
        let answer = read_message(&mut recv).await.unwrap().unwrap();
        (answer, async move {
            connection.close(CLOSE_DONE, b"interrupted");
            endpoint.wait_idle().await;
            drop((send, recv));
        })
    }
}

/// Submits a detached job, and returns its id.
async fn detach(dialer: &mut Dialer, spec: &[u8], priority: u8) -> Result<String, ServiceError> {
    let submission = Submission::new(MODEL, [9; 16], priority, "");
    let status = jobs::submit_detached(dialer, submission, spec, |_| ()).await?;
    Ok(status.id.to_string())
}

async fn final_state(dialer: &mut Dialer, job: &str) -> JobState {
    let status = tokio::time::timeout(TIMEOUT, jobs::wait(dialer, job, |_| ())).await;
    status.unwrap().unwrap().state
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_small_job_overtakes_a_flood_at_the_highest_priority() {
    const FLOOD: u64 = 64;
    let cluster = Cluster::start().await;
    let mut bulk = cluster.dialer(Some(&cluster.client("bulk").await));
    let mut small = cluster.dialer(Some(&cluster.client("small").await));
    for seed in 0..FLOOD {
        detach(&mut bulk, &spec(2, seed), 9).await.unwrap();
    }
    let refusal = detach(&mut bulk, &spec(2, FLOOD), 9).await.unwrap_err();
    assert!(refusal.to_string().contains("--max-jobs"), "{refusal}");
    let small_spec = spec(2, 1000);
    let job = detach(&mut small, &small_spec, 5).await.unwrap();
    let order = Arc::new(Mutex::new(Vec::new()));
    let engine = {
        let order = order.clone();
        FaultyEngine(move |request: &WorkRequest, outcome: Outcome| {
            order.lock().unwrap().push(request.spec == small_spec);
            // Otherwise the whole flood could run while one check waits for a core.
            std::thread::sleep(Duration::from_millis(30));
            outcome
        })
    };
    let _node = node(&cluster.handle, "only", Arc::new(engine));
    assert_eq!(final_state(&mut small, &job).await, JobState::Done);
    // The flood has 512 items. It gets the node only while the small job's results are checked,
    // where equal turns among jobs would give it nearly all of them first.
    let last_item = order.lock().unwrap().iter().rposition(|is_small| *is_small);
    assert!(last_item.unwrap() < 128, "{last_item:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn another_credentials_job_cannot_be_reached_even_with_its_id_or_key() {
    let cluster = Cluster::start().await;
    let (alice, bob) = (cluster.client("alice").await, cluster.client("bob").await);
    let mut owner = cluster.dialer(Some(&alice));
    let spec = spec(2, 1);
    let job = detach(&mut owner, &spec, 5).await.unwrap();
    let (answer, _) = cluster.attach(&bob, &spec, [9; 16]).await;
    assert!(matches!(answer, Message::Refused(_)), "{answer:?}");
    let mut _node = None;
    for has_ended in [false, true] {
        if has_ended {
            _node = Some(node(&cluster.handle, "only", toy()));
            assert_eq!(final_state(&mut owner, &job).await, JobState::Done);
        }
        for stranger in [Some(&bob), None] {
            let stranger = &mut cluster.dialer(stranger);
            let errors = [
                jobs::status(stranger, &job).await.err(),
                jobs::fetch(stranger, &job).await.err(),
                jobs::cancel(stranger, &job).await.err(),
            ];
            for error in errors {
                assert!(
                    matches!(error, Some(ServiceError::NotFound(_))),
                    "{error:?}"
                );
            }
            let key = jobs::find_unclaimed(stranger, MODEL, &spec).await;
            assert_eq!(key.unwrap(), None);
            assert_eq!(jobs::list(stranger).await.unwrap_or_default(), []);
            assert_eq!(accounts::usage(stranger, "0", "9").await.unwrap(), []);
            let limits = accounts::set_limits(stranger, bob.id(), Default::default());
            assert!(limits.await.is_err());
        }
    }
    // An administrator's download leaves the proof for its owner to claim.
    let mut admin = cluster.dialer(Some(&cluster.admin));
    for (reader, key) in [(&mut admin, Some([9; 16])), (&mut owner, None)] {
        let (status, proof) = jobs::fetch(reader, &job[..8]).await.unwrap();
        assert!(proof == expected_proof(&spec, 64) && status.owner_name == "alice");
        // The coordinator learns of the download only when the reader has hung up.
        tokio::time::sleep(Duration::from_secs(1)).await;
        let mut owner = cluster.dialer(Some(&alice));
        let found = jobs::find_unclaimed(&mut owner, MODEL, &spec).await;
        assert_eq!(found.unwrap(), key);
    }
    let usage = accounts::usage(&mut admin, "0", "9").await.unwrap();
    let billed = usage.iter().map(|day| (day.owner, day.usage.proved_jobs));
    assert_eq!(billed.max(), Some((Some(alice.id()), 1)));
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_last_client_of_an_attached_job_cancels_it_by_hanging_up() {
    let cluster = Cluster::start().await;
    let client = cluster.client("alice").await;
    let dialer = &mut cluster.dialer(Some(&client));
    let detached = detach(dialer, &spec(1, 1), 5).await.unwrap();
    cluster.attach(&client, &spec(1, 1), [9; 16]).await.1.await;
    let (_, first) = cluster.attach(&client, &spec(1, 2), [2; 16]).await;
    let (_, second) = cluster.attach(&client, &spec(1, 2), [2; 16]).await;
    first.await;
    tokio::time::sleep(Duration::from_millis(300)).await;
    let listed = jobs::list(dialer).await.unwrap();
    assert_eq!(listed.len(), 2);
    assert!(listed.iter().all(|job| !job.state.has_ended()));
    second.await;
    let attached = listed[1].id.to_string();
    assert_eq!(final_state(dialer, &attached).await, JobState::Cancelled);
    let status = jobs::status(dialer, &detached).await.unwrap();
    assert!(!status.state.has_ended());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_with_all_its_connections_open_locks_nobody_out() {
    let cluster = Cluster::start().await;
    let mut greedy = cluster.dialer(Some(&cluster.client("greedy").await));
    let mut streams = Vec::new();
    let refusal = loop {
        match greedy.open(jobs::SERVICE).await {
            Ok(stream) if streams.len() < 1000 => streams.push(stream),
            other => break other.err().unwrap(),
        }
    };
    assert!(refusal.to_string().contains("as many clients"), "{refusal}");
    assert!(streams.len() >= 128, "release 0.2.0 allowed that many");
    let mut other = cluster.dialer(Some(&cluster.client("other").await));
    detach(&mut other, &spec(1, 1), 5).await.unwrap();
    let mut admin = cluster.dialer(Some(&cluster.admin));
    let contact = admin.connect().await.unwrap();
    let status = send_request(
        &contact.connection,
        &Message::StatusGet(StatusGet { unix_s: 0 }),
    )
    .await;
    assert!(matches!(status, Ok(Message::Status(_))), "{status:?}");
}
