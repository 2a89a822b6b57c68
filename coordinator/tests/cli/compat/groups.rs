//! Checks backward compatibility of the JSON keys and the defaults for models with layer groups.

use super::cluster::record_job_commands;
use super::session::{Session, copy_private, expect_str};
use super::{assert_superset, repository_path};
use crate::nodes::{node, token};

const PROMPT: &str = "--model grouped --prompt Hi --max-tokens 1";

fn record_registration(session: &mut Session) {
    session.record("model validate", "float --tokens 8 --rate 1");
    session.record("model register", "float --name new");
    let model = session.record("model show", "new");
    let defaults = [
        "/blowup_log",
        "/format",
        "/grinding",
        "/groups",
        "/model_id",
        "/queries",
        "/row_log",
        "/trees",
    ];
    session
        .surface
        .add_values("model register by default", &model, &defaults);
}

fn record_cluster_proof(session: &mut Session) {
    let (_coordinator, ready) =
        session.start_server("coordinator serve --listen 127.0.0.1:0 --metrics-listen none");
    session.json("model push grouped");
    let _node = node(&session.sandbox, &token(&session.sandbox), &[]);
    record_job_commands(session, expect_str(&ready["address"]), PROMPT);
    let verdict = session.record("verify", "proof.obk --model grouped");
    session
        .surface
        .add_values("prove by default", &verdict, &["/mode"]);
    session.record("inspect", "proof.obk --model grouped");
}

/// Compressing takes too long, so this reads a stored proof and its cached key.
fn record_compressed_proof(session: &mut Session) {
    for (stored, copy) in [("grouped.obk", "small.obk"), ("keys", "home/cache/keys")] {
        copy_private(
            &repository_path("tests/golden/compressed-1").join(stored),
            &session.sandbox.path(copy),
        );
    }
    let names = session.record("chain key small.obk", "--model grouped");
    session
        .surface
        .add_values("chain key small.obk", &names, &["/claim", "/key"]);
    let key = expect_str(&names["key"]);
    session.record("verify small.obk", &format!("--model grouped --key {key}"));
    session.record("inspect small.obk", "--model grouped");
}

#[test]
fn json_keys_and_defaults_of_layer_groups_are_backward_compatible() {
    let mut session = Session::with_groups().and_checkpoint_with_layers(2);
    record_registration(&mut session);
    record_cluster_proof(&mut session);
    record_compressed_proof(&mut session);
    let pair = "b --text a --model reranker";
    session.record("prove --text-pair", &format!("{pair} --out pair.obk"));
    session.record("verify --text-pair", &format!("{pair} pair.obk"));
    assert_superset("groups.txt", &session.surface);
}
