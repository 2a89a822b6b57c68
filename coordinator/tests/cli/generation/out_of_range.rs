//! Tests that a value outside the calibrated range marks its answer or fails it, wherever that is generated.

use super::{Cluster, SETTINGS, registrar_home};
use crate::endpoint::{Server, download};
use crate::seeds::copy_private_folder;
use crate::toy::TestHome;
use obelysk_model::{StoredModel, WeightSource as _, store, toy};
use obelysk_protocol::circuit::descriptor::{Descriptor, Int16Model};
use serde_json::{Value, json};

const METRIC: &str = r#"obelysk_serve_out_of_range_answers_total{model_name="tiny"}"#;

fn clipping_home() -> TestHome {
    changed_home(|model| {
        let layer = &mut model.layers[0];
        // As in a real table, no negative activation is as large as the limit.
        let limit = 1 - layer.activation.iter().min().unwrap();
        toy::clip_activation(layer, limit);
    })
}

fn wrapping_home() -> TestHome {
    changed_home(|model| {
        // With a bias at the stream's limit, every positive value wraps around.
        let output = &mut model.layers[0].o;
        let limit = (1 << (model.stream_log - 1)) - 1;
        output.bias = vec![limit << output.shift; model.width as usize];
    })
}

/// Registers the shared model again as `tiny`, with a changed first layer.
fn changed_home(change: fn(&mut Int16Model)) -> TestHome {
    let home = registrar_home();
    let source = home.path("changed");
    copy_private_folder(&home.path("home/models/tiny"), &source);
    let model = StoredModel::open(&source, 0).unwrap();
    let Descriptor::Int16(mut descriptor) = model.descriptor().clone() else {
        unreachable!()
    };
    change(&mut descriptor);
    store::write_descriptor(&source, &Descriptor::Int16(descriptor)).unwrap();
    home.run(&[
        "model",
        "register",
        "changed",
        "--name",
        "tiny",
        "--replace",
    ])
    .expect(0);
    home
}

fn request() -> Value {
    json!({ "model": "tiny", "prompt": "Hi", "max_tokens": 2 })
}

fn assert_counts(server: &Server, answers: usize) {
    let metrics = server.get("/metrics", &[]).body;
    assert!(
        metrics.contains(&format!("{METRIC} {answers}\n")),
        "{metrics}"
    );
}

#[test]
#[ignore = "slow"]
fn a_marked_response_verifies_strictly_and_others_have_no_mark() {
    let plain = registrar_home();
    let server = Server::start(&plain, &["--prove", "none"]);
    let response = server.post("/v1/completions", &[], &request()).json();
    assert_eq!(response["obelysk"].get("out_of_range"), None);
    assert_counts(&server, 0);

    let home = clipping_home();
    let server = Server::start(&home, &["--batch-wait", "1s"]);
    let mut streamed = request();
    streamed["stream"] = true.into();
    streamed["prompt"] = json!(["Hi", "Hi"]);
    for request in [request(), streamed] {
        let body = server.post("/v1/completions", &[], &request).body;
        let marked = body
            .lines()
            .rfind(|line| line.contains(r#""out_of_range":true"#));
        let marked: Value =
            serde_json::from_str(marked.expect(&body).trim_start_matches("data: ")).unwrap();
        let id = marked["obelysk"]["proofs"][0]["id"].as_str().unwrap();
        let proof = server.wait_for_proof(id);
        download(
            &server,
            proof["file_url"].as_str().unwrap(),
            &home.path("p.obk"),
        );
        home.write("request.json", request.to_string().as_bytes());
        home.write("body", body.as_bytes());
        let files = ["--prompt-from", "request.json", "--response", "body"];
        home.run(
            &[
                &["verify", "p.obk", "--model", "tiny", "--strict"],
                &files[..],
            ]
            .concat(),
        )
        .expect(0);
    }
    assert_counts(&server, 3);

    let response = server.post("/v1/completions", &[], &request()).json();
    assert_eq!(response["obelysk"]["out_of_range"], true);
}

#[test]
fn a_wraparound_fails_the_answer_in_one_process_and_on_nodes() {
    let home = wrapping_home();
    let generate = ["generate", "--prompt", "Hi", "--max-tokens", "2"];
    let mut cluster = Cluster::start(SETTINGS);
    cluster.push_model(&home);
    cluster.add_node(TestHome::empty());
    cluster.wait_for_placement(1);
    let prove = [
        "prove", "--prompt", "Hi", "--model", "tiny", "--out", "p.obk",
    ];
    for output in [
        home.run(&[&generate[..], &["--model", "tiny"]].concat()),
        home.run(&prove),
        cluster.run(&generate),
    ] {
        assert!(
            output
                .expect(2)
                .stderr
                .contains("wrapped around on prompt 1 of 1")
        );
    }
    assert!(!home.path("p.obk").exists());
    let allowed = cluster.run(&[&generate[..], &["--allow-wraparound"]].concat());
    assert_eq!(allowed.expect(0).json()["out_of_range"], json!([true]));
    for server in [Server::start(&home, &[]), cluster.serve(&[])] {
        let response = server.post("/v1/completions", &[], &request());
        assert_eq!(response.status, 400, "{}", response.body);
        assert_eq!(response.json()["error"]["code"], "out_of_range");
        assert_counts(&server, 1);
    }
}

#[test]
#[ignore = "long: a slow variant of generating on a cluster"]
fn nodes_mark_an_answer_as_one_process_does() {
    let home = clipping_home();
    let generate = ["generate", "--prompt", "Hi", "--max-tokens", "2"];
    let local = home.run(&[&generate[..], &["--model", "tiny", "--json"]].concat());
    let mut cluster = Cluster::start(SETTINGS);
    cluster.push_model(&home);
    cluster.add_node(TestHome::empty());
    cluster.add_node(TestHome::empty());
    cluster.wait_for_placement(2);
    for output in [local, cluster.run(&generate)] {
        let output = output.expect(0);
        assert_eq!(output.json()["out_of_range"], json!([true]));
        assert!(output.stderr.contains("in 1 of 1 answers a value left"));
    }
    let server = cluster.serve(&["--prove", "none"]);
    let response = server.post("/v1/completions", &[], &request()).json();
    assert_eq!(response["obelysk"]["out_of_range"], true);
    assert_counts(&server, 1);
}
