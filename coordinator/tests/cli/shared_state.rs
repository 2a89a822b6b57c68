//! Tests several `serve` processes that share their state through a real S3 server.

use crate::endpoint::{Server, download};
use crate::journeys::cluster::wait_until;
use crate::receipts::{auditor_check, exchange, save};
use crate::seeds::{copy_private_folder, golden_path};
use crate::served_chains::{
    COMPLETIONS, CONTINUED, Client, PATIENT, complete, first_prompt, grouped_home, id, next_prompt,
    state, text,
};
use crate::toy::{RunOutput, TestHome};
use obelysk_net::identity::write_private;
use obelysk_test_support::bucket::{BUCKET, BucketServer, KEY_ID, SECRET};
use serde_json::{Value, json};
use std::path::Path;
use std::process::Command;

const KEY: &str = "8d2f0c6b1e5a49377c0d9be41f6a28530b7e94c1d65f3a80e29c47b1f08d6a35";

/// A bucket, and a machine with the folders of all servers.
pub struct Site {
    pub home: TestHome,
    bucket: Option<BucketServer>,
    endpoint: String,
    runtime: tokio::runtime::Runtime,
}

impl Site {
    pub fn new(home: TestHome) -> Option<Self> {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let bucket = runtime.block_on(BucketServer::start(&home.path("buckets"), None))?;
        write_private(&home.path("shared.key"), KEY.as_bytes()).unwrap();
        Some(Self {
            home,
            endpoint: bucket.endpoint(),
            bucket: Some(bucket),
            runtime,
        })
    }

    fn command(&self, line: &str) -> Command {
        let args: Vec<&str> = line.split_whitespace().chain(["--json"]).collect();
        let mut command = self.home.command(&args);
        command
            .env("AWS_ENDPOINT_URL_S3", &self.endpoint)
            .env("AWS_ACCESS_KEY_ID", KEY_ID)
            .env("AWS_SECRET_ACCESS_KEY", SECRET)
            .env_remove("AWS_SESSION_TOKEN");
        command
    }

    fn run(&self, line: &str) -> RunOutput {
        self.command(line).output().unwrap().into()
    }

    fn serve_line(folder: &str, flags: &str) -> String {
        format!(
            "serve --model tiny --public-model tiny --port 0 --state {folder} --shared s3://{BUCKET}/serve \
             --shared-key shared.key {flags}"
        )
    }

    pub fn serve(&self, folder: &str, flags: &str) -> Server {
        let log = self.home.path(&format!("{}.log", folder.replace('/', "-")));
        Server::spawn_with_log(&mut self.command(&Self::serve_line(folder, flags)), &log)
    }

    /// Kills a server, and deletes its folder.
    fn lose(&self, server: Server, folder: &str) {
        drop(server);
        std::fs::remove_dir_all(self.home.path(folder)).unwrap();
    }

    fn proofs_in_bucket(&self) -> usize {
        let objects = files_below(&self.home.path(&format!("buckets/{BUCKET}")));
        let paths = objects.iter().map(|(path, _)| path);
        paths.filter(|path| path.contains("/proofs/")).count()
    }
}

fn files_below(folder: &Path) -> Vec<(String, Vec<u8>)> {
    let paths = folder.read_dir().unwrap().map(|it| it.unwrap().path());
    let files = paths.flat_map(|path| match path.is_dir() {
        true => files_below(&path),
        false => vec![(
            path.display().to_string(),
            std::fs::read(&path).unwrap_or_default(),
        )],
    });
    files.collect()
}

fn is_proving(server: &Server) -> bool {
    let metrics = server.get("/metrics", &[]).body;
    metrics
        .lines()
        .any(|line| line == "obelysk_serve_proving 1")
}

#[test]
#[ignore = "slow"]
fn an_agents_chain_crosses_servers_and_outlives_each_of_them_with_its_disk() {
    let Some(site) = Site::new(grouped_home()) else {
        return;
    };
    let patient = PATIENT.join(" ");
    let (a, b) = (site.serve("a", &patient), site.serve("b", &patient));
    assert_eq!([&a, &b].map(is_proving), [true, false]);
    let keys = |server: &Server| {
        let model = server.get("/v1/models/tiny", &[]).json();
        ["log_key", "seed_key"].map(|name| model["obelysk"][name].clone())
    };
    let pinned = keys(&a);
    assert!(pinned == keys(&b) && pinned.iter().all(Value::is_string));

    let mut client = Client::new(&site.home);
    let mut turns: Vec<Value> = Vec::new();
    let answer = |server: &Server, turns: &[Value]| {
        let prompt = turns.last().map_or_else(first_prompt, next_prompt);
        complete(
            server,
            &prompt,
            json!({ "temperature": 0.7, "user": "a secret name" }),
        )
    };
    let mut verify = |server: &Server, turn: Value, turns: &mut Vec<Value>| {
        let inherited = turns.last().map_or(0, |last| text(last).len() - 1);
        assert_eq!(client.verify(server, &turn)["inherited_tokens"], inherited);
        turns.push(turn);
    };
    // This client waits at the server that does not prove.
    verify(&b, answer(&a, &turns), &mut turns);
    verify(&a, answer(&b, &turns), &mut turns);

    let unproved = complete(&a, &[5, 6, 7], json!({ "continued_proofs": false }));
    let promised = answer(&a, &turns);
    site.lose(a, "a");
    verify(&b, promised, &mut turns);
    assert_eq!(b.wait_for_proof(id(&unproved))["state"], "proved");
    let promised = answer(&b, &turns);
    site.lose(b, "b");
    let new = site.serve("home/serve", &patient);
    assert_eq!(keys(&new), pinned);
    verify(&new, promised, &mut turns);
    Client::new(&site.home).verify(&new, &turns[3]);

    let objects = files_below(&site.home.path("buckets"));
    let signing_key = pinned[0].as_str().unwrap().as_bytes();
    let proof = site.home.read("link.obk");
    for secret in [&b"a secret name"[..], b"prf_", signing_key, &proof[..32]] {
        let has = |bytes: &[u8]| bytes.windows(secret.len()).any(|part| part == secret);
        assert!(!objects.iter().any(|(_, bytes)| has(bytes)));
    }
    drop(new);
    turns.push(unproved);
    save(&site.home, &turns);
    let usage = site.run("key usage").expect(0).json();
    assert_eq!(usage[0]["answers"], turns.len());
    let root = site.run("log check").expect(0).json()["root"].take();
    let audit = format!(
        "audit --model tiny --root {} --randomness {KEY} --evaluate --prove --sample 1 \
         --allow-seeds any --receipts receipts.jsonl --out audit",
        root.as_str().unwrap()
    );
    site.run(&audit).expect(0);
    auditor_check(
        &site.home,
        &[
            "--receipts",
            "receipts.jsonl",
            "--sample",
            "1",
            "--allow-seeds",
            "any",
        ],
    )
    .expect(0);
}

#[test]
#[ignore = "slow"]
fn a_single_servers_folder_moves_into_the_bucket_and_is_erased_there_without_an_outage() {
    let Some(site) = Site::new(grouped_home()) else {
        return;
    };
    let single = Server::start(&site.home, &["--encrypt-log", "--batch-wait", "1h"]);
    let first = complete(&single, &first_prompt(), json!({}));
    let mut client = Client::new(&site.home);
    client.verify(&single, &first);
    let stored = site.home.read("link.obk");
    let second = complete(&single, &next_prompt(&first), json!({}));
    drop(single);

    let founder = site.serve("home/serve", "");
    let other = site.serve("other", "");
    Client::new(&site.home).verify(&other, &first);
    assert!(site.home.read("link.obk") == stored);
    assert_eq!(client.verify(&other, &second)["parent"]["id"], id(&first));
    assert_eq!(site.proofs_in_bucket(), 2);
    drop(founder);
    let alone = site.run("serve --model tiny --port 0").expect(2).stderr;
    assert!(alone.contains("--shared"), "{alone}");
    site.run("log erase 0 --state other").expect(2);

    let erased = site.run("log erase 0").expect(0).json();
    assert_eq!(
        (&erased["proofs_lost"], site.proofs_in_bucket()),
        (&json!(1), 0)
    );
    let demand = |turn: &Value| {
        assert_eq!(state(&other, id(turn), &[])["state"], "expired");
        let path = format!("/v1/proofs/{}?{CONTINUED}", id(turn));
        other.post(&path, &[], &json!({}));
    };
    demand(&first);
    assert_eq!(
        state(&other, id(&first), &[])["reason"],
        "its text was erased"
    );
    demand(&second);
    assert_eq!(client.verify(&other, &second)["inherited_tokens"], 0);
    assert_eq!(
        site.run("log check --state other").expect(0).json()["erased"],
        1
    );
}

#[test]
#[ignore = "slow"]
fn servers_share_keys_quotas_demands_and_stored_responses_and_refuse_without_the_bucket() {
    let Some(mut site) = Site::new(crate::agents::scripted_home()) else {
        return;
    };
    let flags = "--prove requested --batch-wait 1s";
    let (a, b) = (site.serve("a", flags), site.serve("b", flags));
    let request = json!({ "model": "tiny", "input": "G", "max_output_tokens": 16 });
    let stored = a.post("/v1/responses", &[], &request).json();
    let mut next = request;
    next["previous_response_id"] = stored["id"].clone();
    let next = b.post("/v1/responses", &[], &next).json();
    let input_tokens = |response: &Value| response["usage"]["input_tokens"].as_u64().unwrap();
    assert!(input_tokens(&next) > input_tokens(&stored), "{next}");

    let plain = json!({ "model": "tiny", "prompt": [5, 6], "max_tokens": 2 });
    let unasked = exchange(&a, COMPLETIONS, &plain);
    let path = format!("/v1/proofs/{}", id(&unasked));
    assert_eq!(b.get(&path, &[]).json()["state"], "not_asked");
    assert_eq!(b.post(&path, &[], &json!({})).json()["state"], "queued");
    assert_eq!(b.wait_for_proof(id(&unasked))["state"], "proved");
    // A load balancer sends a client's next request to the other server.
    let other = exchange(
        &b,
        COMPLETIONS,
        &json!({ "model": "tiny", "prompt": [7], "max_tokens": 1 }),
    );
    a.post(&format!("/v1/proofs/{}", id(&other)), &[], &json!({}));
    assert_ne!(state(&b, id(&other), &[])["state"], "not_asked");
    assert_eq!(b.wait_for_proof(id(&other))["state"], "proved");
    assert_eq!(a.get(&path, &[]).json(), b.get(&path, &[]).json());
    download(&b, &format!("{path}/proof.obk"), &site.home.path("p.obk"));
    crate::structured::verify(&site.home, &plain, &unasked["response"]).expect(0);
    let unknown = b.get(&format!("/v1/proofs/prf_{}", "0".repeat(32)), &[]);
    assert_eq!(unknown.error_code(), (404, "proof_not_found".to_owned()));

    let key = site.run("key create alice --monthly-tokens 3 --state b");
    let key = key.expect(0).json()["key"].take();
    let bearer = format!("Authorization: Bearer {}", key.as_str().unwrap());
    let wait_for_status = |servers: [&Server; 2], path: &str, headers: &[&str], status: u16| {
        for server in servers {
            wait_until(path, || {
                (server.get(path, headers).status == status).then_some(())
            });
        }
    };
    wait_for_status([&a, &b], "/v1/models", &[], 401);
    let tokens = a.post(COMPLETIONS, &[&bearer], &plain).json()["usage"]["total_tokens"].take();
    assert_eq!(b.get("/v1/usage", &[&bearer]).json()["tokens"], tokens);
    let refusal = b.post(COMPLETIONS, &[&bearer], &plain);
    assert_eq!(refusal.error_code().1, "insufficient_quota");
    site.run("key update alice --monthly-tokens none --state a")
        .expect(0);
    wait_until("the quota is gone", || {
        (b.post(COMPLETIONS, &[&bearer], &plain).status == 200).then_some(())
    });

    let address = site.bucket.take().unwrap().address();
    // The bucket's connections close a moment after it is dropped.
    let refusal = wait_until("the bucket is gone", || {
        Some(b.post(COMPLETIONS, &[&bearer], &plain)).filter(|reply| reply.status != 200)
    });
    assert_eq!(refusal.error_code(), (503, "log_unavailable".to_owned()));
    wait_for_status([&a, &b], "/health", &[], 503);
    let folder = site.home.path("buckets");
    site.bucket = (site.runtime).block_on(BucketServer::start(&folder, Some(address)));
    wait_for_status([&a, &b], "/ready", &[], 200);
    assert_eq!(b.post(COMPLETIONS, &[&bearer], &plain).status, 200);
    site.run("key revoke alice --state a").expect(0);
    wait_for_status([&a, &b], "/v1/models", &[&bearer], 401);
}

#[test]
fn mistakes_are_refused_at_the_start() {
    let Some(site) = Site::new(grouped_home()) else {
        return;
    };
    let line = Site::serve_line("a", "");
    let hidden = site.home.path("home/models/secret");
    copy_private_folder(&golden_path("hidden-groups-1"), &hidden);
    for (line, cause) in [
        (line.replace("tiny", "secret"), "remove --shared"),
        (
            line.replace("--shared-key shared.key", ""),
            "belong together",
        ),
        (line.replace("shared.key", "none.key"), "openssl rand"),
        (line.replace("s3://", "/mnt/"), "s3://BUCKET/PREFIX"),
        (line.replace(BUCKET, "No_Bucket"), "no valid bucket name"),
        (
            line.replace("/serve", "/ignores/if-match"),
            "conditional writes",
        ),
    ] {
        let output = site.run(&line).expect(2);
        assert!(output.stderr.contains(cause), "{line}: {}", output.stderr);
    }
    drop(site.serve("a", ""));
    let output = site.run(&Site::serve_line("b", "--encrypt-log")).expect(2);
    assert!(
        output.stderr.contains("cannot be encrypted"),
        "{}",
        output.stderr
    );
}

#[test]
fn a_stored_state_opens() {
    let Some(site) = Site::new(grouped_home()) else {
        return;
    };
    let golden = golden_path("shared-1");
    copy_private_folder(
        &golden.join("bucket"),
        &site.home.path(&format!("buckets/{BUCKET}/serve")),
    );
    let expected: Value =
        serde_json::from_slice(&std::fs::read(golden.join("expected.json")).unwrap()).unwrap();
    site.home.write("serve.toml", b"keep_proofs_days = 0\n");
    let server = site.serve("home/serve", "--prove requested --config serve.toml");
    let bearer = format!(
        "Authorization: Bearer {}",
        expected["api_key"].as_str().unwrap()
    );
    let mut proofs = server.get("/v1/proofs", &[&bearer]).json();
    for state in proofs["data"].as_array_mut().unwrap() {
        // The stored states have neither `usage` nor `statement`.
        let is_proved = state["state"] == "proved";
        let fields = state.as_object_mut().unwrap();
        let usage = fields.remove("usage").unwrap();
        assert_eq!(usage["proved_tokens"].as_u64() > Some(0), is_proved);
        assert_eq!(fields.remove("statement").unwrap().is_string(), is_proved);
    }
    assert_eq!(proofs["data"], expected["proofs"]);
    let checked = site.run("log check").expect(0).json();
    for key in ["root", "key", "erased"] {
        assert_eq!(checked[key], expected["log"][key], "{key}");
    }
}
