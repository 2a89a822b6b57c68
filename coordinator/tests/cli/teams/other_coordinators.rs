//! Tests that a fetched proof is verified, against a coordinator that returns a wrong one.

use crate::toy::TestHome;
use obelysk_net::identity::{Credential, Id, NodeKey, write_private};
use obelysk_net::service::jobs::{JobState, JobStatus, Request, Response};
use obelysk_net::service::{self, Opening};
use obelysk_net::transport::quinn::{RecvStream, SendStream};
use obelysk_net::transport::{Fingerprint, SERVER_NAME, ServerTls, listen, write_message};
use obelysk_sdk::Model;
use obelysk_wire::{Coordinators, MAX_CONTROL_BYTES, Message};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use rustls::sign::SingleCertAndKey;
use serde_json::json;
use std::sync::Arc;
use tokio::runtime::Runtime;

const JOB: [u8; 32] = [0xab; 32];

/// A finished job, with the bytes that are returned as its proof.
struct FinishedJob {
    status: JobStatus,
    proof: Vec<u8>,
}

/// Starts a coordinator on loopback, and writes its credential `admin.toml`. It stops
/// with the returned runtime.
fn start(home: &TestHome, job: FinishedJob) -> Runtime {
    let authority_key = KeyPair::generate().unwrap();
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.distinguished_name.push(DnType::CommonName, "root");
    let authority = params.self_signed(&authority_key).unwrap().der().clone();
    let issuer = Issuer::new(params, authority_key);
    let key = NodeKey::generate().unwrap();
    let key_pair = KeyPair::try_from(key.to_pkcs8().as_slice()).unwrap();
    let params = CertificateParams::new([SERVER_NAME.to_owned()]).unwrap();
    let certificate = params.signed_by(&key_pair, &issuer).unwrap().der().clone();
    let chain = vec![certificate.clone(), authority.clone()];
    let certified = ServerTls::certified(chain, &key.to_pkcs8()).unwrap();
    let tls = ServerTls {
        certificates: Arc::new(SingleCertAndKey::from(certified)),
        authority: authority.clone(),
    };

    let runtime = Runtime::new().unwrap();
    let endpoint = runtime.block_on(async { listen(([127, 0, 0, 1], 0).into(), &tls, 30_000) });
    let endpoint = endpoint.unwrap();
    let credential = Credential {
        cluster: Id([1; 16]),
        pin: Fingerprint::of_certificate(&authority).unwrap(),
        addresses: vec![endpoint.local_addr().unwrap().to_string()],
        key,
        certificate: certificate.to_vec(),
        authority: authority.to_vec(),
        issued_unix_s: 0,
        expires_unix_s: 1 << 40,
    };
    let text = credential.to_text().unwrap();
    write_private(&home.path("admin.toml"), text.as_bytes()).unwrap();

    let job = Arc::new(job);
    runtime.spawn(async move {
        while let Some(incoming) = endpoint.accept().await {
            let job = job.clone();
            tokio::spawn(async move {
                let Ok(connection) = incoming.await else {
                    return;
                };
                while let Ok((send, recv)) = connection.accept_bi().await {
                    answer(&job, send, recv).await;
                }
            });
        }
    });
    runtime
}

async fn answer(job: &FinishedJob, mut send: SendStream, mut recv: RecvStream) {
    let opening = service::read_opening(&mut recv, MAX_CONTROL_BYTES).await;
    match opening.unwrap() {
        Some(Opening::Message(query)) => {
            write_message(&mut send, &reply_to(query)).await.unwrap();
        }
        _ => {
            service::accept(&mut send).await.unwrap();
            service::receive::<Request>(&mut recv, 0).await.unwrap();
            let status = Response::Job(Box::new(job.status.clone()));
            service::send(&mut send, &status, &job.proof).await.unwrap();
            service::send(&mut send, &Response::Done, &[])
                .await
                .unwrap();
        }
    }
}

/// Answers the query with which a command finds the leader.
fn reply_to(query: Message) -> Message {
    assert!(matches!(query, Message::CoordinatorsGet(_)), "{query:?}");
    Message::Coordinators(Coordinators {
        leads: true,
        leader: String::new(),
        all: Vec::new(),
    })
}

#[test]
fn a_fetched_proof_is_verified_before_it_is_written_and_speaks_for_itself() {
    let home = TestHome::with_toy();
    let model = Model::open(home.path("home/models/toy")).unwrap();
    let valid = home.prove(&["--ids", "3,1,4"], "local.obk");
    let fetch = |proof: Vec<u8>| {
        let mut status = JobStatus::new(Id(JOB), Id(model.id()));
        status.state = JobState::Done;
        status.tokens = 99;
        let _coordinator = start(&home, FinishedJob { status, proof });
        let line = "job fetch ab --admin admin.toml --out p.obk --json";
        home.run(&line.split(' ').collect::<Vec<_>>())
    };
    let mut damaged = valid.clone();
    damaged[valid.len() / 2] ^= 1;
    fetch(damaged).expect(3);
    assert!(!home.path("p.obk").exists());
    let fetched = fetch(valid.clone()).expect(0).json();
    assert_eq!(fetched["ids"], json!([3, 1, 4]));
    assert_eq!(fetched["tokens"], 3);
    assert!(home.read("p.obk") == valid);
}
