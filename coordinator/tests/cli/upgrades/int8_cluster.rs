//! Tests models with int8 weights on a cluster, whose clients generate with them. The built-in
//! model was one, and its ids must keep working.

use super::{NEW, OLD, command, decoder_home, recipe, run};
use crate::endpoint::Server;
use crate::nodes::{Running, coordinator_with, node, token};
use crate::toy::TestHome;
use obelysk_sdk::Weights;
use serde_json::json;

const PROMPT: &str = "--ids 5,6 --max-tokens 2";

/// A coordinator and one node, to which a model has been pushed.
struct Cluster {
    /// The options with which a client names the model and the cluster.
    options: String,
    _processes: [Running; 2],
    _home: TestHome,
}

impl Cluster {
    fn start(owner: &TestHome, model: &str) -> Self {
        let home = TestHome::empty();
        let (coordinator, address) = coordinator_with(&home, &["--metrics-listen", "none"]);
        let admin = home.path("home/coordinator/admin.toml");
        let push = format!("model push {model} --admin {}", admin.display());
        let pushed = run(owner, &push).expect(0);
        assert!(
            pushed.stderr.contains("do not generate"),
            "{}",
            pushed.stderr
        );
        run(&home, "client create laptop --out client.toml").expect(0);
        let client = home.path("client.toml");
        Self {
            options: format!(
                "--model {model} --coordinator {address} --client {}",
                client.display()
            ),
            _processes: [node(&home, &token(&home), &[]), coordinator],
            _home: home,
        }
    }

    /// Asserts that `client` gets the tokens and the proof that `owner` gets alone.
    fn assert_answers(&self, client: &TestHome, owner: &TestHome, model: &str) {
        let options = &self.options;
        let alone = format!("prove --model {model} {PROMPT} --out alone.obk");
        let alone = run(owner, &alone).expect(0).json();
        let ids = alone["ids"].as_array().unwrap();
        let generated = run(client, &format!("generate {options} {PROMPT}")).expect(0);
        assert!(generated.stderr.contains("this machine generates"));
        assert_eq!(generated.json()["ids"], alone["ids"]);
        run(client, &format!("prove {options} {PROMPT} --out p.obk")).expect(0);
        assert!(client.read("p.obk") == owner.read("alone.obk"));

        let serve = format!("serve {options} --listen 127.0.0.1:0 --batch-wait 1s");
        let server = Server::spawn(&mut command(client, &serve));
        let request =
            json!({ "model": model, "prompt": [5, 6], "max_tokens": 2, "return_token_ids": true });
        let answer = server.post("/v1/completions", &[], &request).json();
        assert_eq!(answer["choices"][0]["token_ids"], json!(ids[2..]));
        assert_eq!(
            server.wait_for_proof(answer["id"].as_str().unwrap())["state"],
            "proved"
        );
    }
}

#[test]
#[ignore = "long: proves int8 decoders"]
fn a_client_generates_with_int8_weights_or_is_refused_at_the_start() {
    let owner = decoder_home(Weights::Int8);
    let cluster = Cluster::start(&owner, "tiny");
    cluster.assert_answers(&owner, &owner, "tiny");
    let stranger = TestHome::empty();
    for line in [
        "generate --ids 5",
        "prove --ids 5 --out p.obk",
        "serve --listen 127.0.0.1:0",
    ] {
        let refused = run(&stranger, &format!("{line} {}", cluster.options)).expect(2);
        assert!(
            refused.stderr.contains("--weights int16"),
            "{}",
            refused.stderr
        );
    }
}

#[test]
#[ignore = "long: registers the built-in model four times"]
fn pocket_of_either_release_answers_a_client_with_an_empty_home() {
    for release in [OLD, NEW] {
        let owner = TestHome::empty();
        let options = recipe(release).weights(Weights::Int8);
        owner
            .register_with_sdk("pocket", "pocket", options)
            .expect(0);
        Cluster::start(&owner, "pocket").assert_answers(&TestHome::empty(), &owner, "pocket");
    }
}
