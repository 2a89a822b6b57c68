//! Tests that a registrar who chooses the scale of the logits cannot defeat a tolerance unnoticed.

use crate::endpoint::Server;
use crate::engine_server::Dialect;
use crate::seeds::{copy_private_folder, golden_path};
use crate::toy::{RunOutput, TestHome};
use crate::upstream::{InexactEngine, audit};
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::verifier::registered::Registered;
use serde_json::json;

/// A model that has one answer per prompt whoever registered it, and so no other warning.
const MODEL: &str = "format-3/home/models/sections";

fn run(home: &TestHome, line: &str) -> RunOutput {
    home.run(&line.split(' ').collect::<Vec<_>>())
}

#[track_caller]
fn warns(output: RunOutput) -> bool {
    output.expect(0).stdout.contains("scale of its logits")
}

#[test]
#[ignore = "slow"]
fn a_registrars_scale_passes_a_tolerance_only_with_a_warning() {
    let home = TestHome::empty();
    for folder in ["published", "honest", "scaled"] {
        copy_private_folder(&golden_path(MODEL), &home.path(folder));
    }
    let mut scaled = Registered::read(&home.read("scaled/registered.obr")).unwrap();
    let Descriptor::Int16(decoder) = &mut scaled.descriptor else {
        panic!("an int16 decoder");
    };
    decoder.head.fraction = Some(40);
    home.write("scaled/registered.obr", &scaled.write());
    obelysk_model::store::write_descriptor(&home.path("scaled"), &scaled.descriptor).unwrap();
    let prove = |options: &str| {
        run(
            &home,
            &format!("prove --prompt Hi --out p.obk --model {options}"),
        )
        .expect(0)
    };
    let verify = |options: &str| run(&home, &format!("verify p.obk --model {options}"));

    prove("honest --completion money");
    verify("honest --tolerance 0.25").expect(1);
    prove("scaled --completion money");
    assert!(warns(verify("scaled --tolerance 0.25")));
    // No check of the registrar's own files removes the warning.
    for (source, code) in [("", 0), (" --source scaled", 0), (" --source published", 1)] {
        run(&home, &format!("model check scaled{source}")).expect(code);
        assert!(warns(verify("scaled --tolerance 0.25")), "{source}");
    }

    prove("honest --max-tokens 1");
    assert!(!warns(verify("honest --tolerance 0.25")));
    prove("honest --max-tokens 1 --temperature 1 --seed 5");
    assert!(!warns(verify("honest --temperature 1 --seed 5")));
    prove("honest --max-tokens 1 --logprobs 1");
    for (source, is_unchecked) in [("", true), (" --source published", false), ("", false)] {
        run(&home, &format!("model check honest{source}")).expect(0);
        assert_eq!(warns(verify("honest")), is_unchecked);
    }
}

#[test]
fn an_audit_warns_if_it_relies_on_an_unchecked_scale() {
    let home = TestHome::empty();
    for folder in ["published", "home/models/tiny"] {
        copy_private_folder(&golden_path(MODEL), &home.path(folder));
    }
    let upstream = InexactEngine::start(&home, Dialect::Vllm);
    let url = upstream.engine.url();
    let server = Server::start(&home, &["--upstream", &url, "--prove", "none"]);
    let request = json!({ "model": "tiny", "prompt": "Hi", "max_tokens": 1 });
    let audit_warns = || {
        warns(audit(
            &home,
            "home/serve",
            &["--evaluate", "--tolerance", "10"],
        ))
    };
    for (error, is_inexact) in [(0, false), (5000, true)] {
        upstream.set_error(error);
        assert_eq!(server.post("/v1/completions", &[], &request).status, 200);
        assert_eq!(audit_warns(), is_inexact);
    }
    run(&home, "model check tiny --source published").expect(0);
    assert!(!audit_warns());
}
