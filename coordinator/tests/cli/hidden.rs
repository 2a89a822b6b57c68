//! Weights that stay with whoever registered them: what others need to verify, what they cannot learn, and how many proofs there are.

use crate::endpoint::{Server, question};
use crate::faults::until;
use crate::nodes::{Running, coordinator_with, node, token};
use crate::toy::Place;
use obelysk_model::tiny::{self, Family, Options};
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::aggregate::verify_drawn;
use obelysk_protocol::verifier::registered::Registered;
use serde_json::{Value, json};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Stdio;

fn source(place: &Place, name: &str, family: Family) {
    std::fs::create_dir(place.path(name)).unwrap();
    let options = Options { layers: 1, positions: 128, ..Options::of(family) };
    tiny::write(family, &place.path(name), 1, &options).unwrap();
}

fn registered() -> Place {
    let place = Place::empty();
    source(&place, "source", Family::Llama);
    let made = place.run(&["model", "register", "source", "--name", "mine", "--hidden", "--json"]).expect(0).json();
    assert!(made["hidden"] == true && made["proofs_left"].as_u64().unwrap() > 30, "{made}");
    place
}

#[test]
fn hidden_weights_are_proved_here_and_verified_by_whoever_has_the_registration() {
    let place = registered();
    let prove =
        |extra: &[&str]| place.run(&[&["prove", "--model", "mine", "--prompt", "Hi", "--max-tokens", "2"], extra].concat());
    let proofs = place.run(&["model", "show", "mine", "--json"]).expect(0).json()["proofs_left"].as_u64().unwrap();
    let made = prove(&["--out", "p.obk", "--json"]).expect(0).json();
    assert_eq!(made["proofs_left"], proofs - 1);
    // The same answer again is another file, as its random symbols are others.
    prove(&["--out", "q.obk", "--mode", "0"]).expect(0);
    assert_eq!(place.run(&["verify", "q.obk", "--model", "mine", "--json"]).expect(0).json()["mode"], 0);
    prove(&["--out", "q.obk"]).expect(0);
    assert_ne!(std::fs::read(place.path("p.obk")).unwrap(), std::fs::read(place.path("q.obk")).unwrap());

    let other = Place::empty();
    for (from, to) in [("p.obk", "p.obk"), ("home/models/mine/registered.obr", "mine.obr")] {
        std::fs::copy(place.path(from), other.path(to)).unwrap();
    }
    let verdict = other.run(&["verify", "p.obk", "--model", "mine.obr", "--json"]).expect(0).json();
    assert_eq!((&verdict["accepted"], &verdict["hidden"], &verdict["ids"]), (&true.into(), &true.into(), &made["ids"]));
    assert!(verdict["security_bits"].as_f64().unwrap() > 100.0);
    let mut bytes = std::fs::read(other.path("p.obk")).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(other.path("p.obk"), bytes).unwrap();
    other.run(&["verify", "p.obk", "--model", "mine.obr"]).expect(1);

    // Modes without pads would tell weights, and no coordinator gets them unasked.
    let refused = prove(&["--mode", "2", "--out", "r.obk"]).expect(2);
    assert!(refused.stderr.contains("mode 1"), "{}", refused.stderr);
    let refused = place.run(&["coordinator", "serve", "--listen", "127.0.0.1:0"]).expect(2);
    assert!(refused.stderr.contains("no model is registered"), "{}", refused.stderr);

    // All steps of a run, the audit's report included.
    place.run(&["run", "--model", "mine", "--prompt", "Hi", "--max-tokens", "2", "--out", "run"]).expect(0);
    let refused = place.run(&["run", "source", "--name", "mine", "--prompt", "Hi", "--out", "other"]).expect(2);
    assert!(refused.stderr.contains("hidden weights"), "{}", refused.stderr);

    // Used up or not, the model goes on under another id, and whoever has both registrations sees that it is the same.
    let renewed = place.run(&["model", "renew", "mine", "--out", "link.obl", "--json"]).expect(0).json();
    assert!(renewed["model_id"] != made["model_id"] && renewed["proofs_left"] == proofs, "{renewed}");
    std::fs::copy(place.path("home/models/mine/registered.obr"), other.path("new.obr")).unwrap();
    std::fs::copy(place.path("link.obl"), other.path("link.obl")).unwrap();
    // Proofs made before are judged by what is kept of the old registration.
    place.run(&["verify", "p.obk", "--model", "link.old.obr"]).expect(0);
    let same = other.run(&["model", "same", "mine.obr", "new.obr", "link.obl", "--json"]).expect(0).json();
    assert!(same["accepted"] == true && same["security_bits"].as_f64().unwrap() > 100.0, "{same}");
    other.run(&["model", "same", "new.obr", "mine.obr", "link.obl"]).expect(1);
    prove(&["--out", "p.obk"]).expect(0);
    prove(&["--out", "q.obk"]).expect(0);

    // A folder may move. Of a copy nobody knows how many proofs the other one made.
    std::fs::rename(place.path("home/models/mine"), place.path("home/models/moved")).unwrap();
    let left = || place.run(&["model", "show", "moved", "--json"]).expect(0).json()["proofs_left"].clone();
    assert_eq!(left(), proofs - 2);
    let count = place.path("home/models/moved/proofs.count");
    let saved = std::fs::read(&count).unwrap();
    std::fs::remove_file(&count).unwrap();
    std::fs::write(&count, saved).unwrap();
    let refused = place.run(&["prove", "--model", "moved", "--prompt", "Hi", "--out", "r.obk"]).expect(2);
    assert!(refused.stderr.contains("copied") && refused.stderr.contains("--hidden"), "{}", refused.stderr);
    assert!(left().is_null() && !place.path("r.obk").exists());
    // Nor may it show that another registration is the same, which tells some symbols, too.
    let refused = place.run(&["model", "renew", "moved", "--out", "other.obl"]).expect(2);
    assert!(refused.stderr.contains("copied") && !place.path("other.obl").exists(), "{}", refused.stderr);
}

#[test]
fn a_cluster_that_was_given_hidden_weights_proves_what_is_permitted() {
    let place = registered();
    let (_coordinator, address) = coordinator_with(&place, &["--model", "mine"]);
    // As an earlier release left the folder.
    (0..3).for_each(|l| std::fs::remove_file(place.path(&format!("home/models/mine/segment-000{l}.key"))).unwrap());
    let bare = Place::empty();
    std::fs::create_dir(bare.path("copy")).unwrap();
    let files = crate::toy::contents(&place.path("home/models/mine")).into_iter().filter(|(name, _)| name != "weights.secret");
    files.for_each(|(name, bytes)| bare.write(&format!("copy/{name}"), &bytes));
    let refused = bare.run(&["node", "join", &token(&place), "--model", "./copy"]).expect(2);
    assert!(refused.stderr.contains("segment-NNNN.key"), "{}", refused.stderr);
    place.run(&["model", "show", "mine"]).expect(0);
    std::fs::remove_file(place.path("home/models/mine/segment-0001.key")).unwrap();
    place.run(&["model", "push", "mine"]).expect(0);
    let nodes = [Place::empty(), Place::empty()];
    let _running = nodes.each_ref().map(|own| node(own, &token(&place), &["--name", "bare"]));
    let left = || place.run(&["model", "show", "mine", "--json"]).expect(0).json()["proofs_left"].as_u64().unwrap();
    let before = left();
    let prove = ["prove", "--model", "mine", "--prompt", "Hi", "--max-tokens", "2", "--coordinator", &address, "--out", "p.obk"];
    place.run(&prove).expect(0);
    assert_eq!(left(), before - 1);
    place.run(&["verify", "p.obk", "--model", "home/models/mine/registered.obr"]).expect(0);
    let worked = nodes.iter().flat_map(|own| std::fs::read_dir(own.path("home/nodes/bare/models")).unwrap().flatten());
    let fetched: Vec<_> = worked.map(|entry| entry.path()).filter(|path| path.join("registered.obr").exists()).collect();
    let has = |folder: &Path, ending: &str| {
        (0..3).map(|l| folder.join(format!("segment-000{l}.{ending}")).exists()).collect::<Vec<_>>()
    };
    assert!((0..3).all(|l| fetched.iter().any(|folder| has(folder, "key")[l])));
    for folder in fetched {
        assert!(has(&folder, "key") == has(&folder, "bin") && !folder.join("weights.secret").exists(), "{}", folder.display());
        let mode = std::os::unix::fs::PermissionsExt::mode(&std::fs::metadata(&folder).unwrap().permissions());
        assert!(mode & 0o77 == 0 && !folder.join("proofs.count").exists(), "{}", folder.display());
    }
    // What nodes were given is enough to work, and not to ask.
    let copy = nodes[0].path("home/models/mine");
    std::fs::create_dir_all(&copy).unwrap();
    for (name, bytes) in crate::toy::contents(&place.path("home/models/mine")) {
        std::fs::write(copy.join(name), bytes).unwrap();
    }
    let refused = nodes[0].run(&["prove", "--model", "mine", "--prompt", "Hi", "--nodes", "1", "--out", "r.obk"]).expect(2);
    assert!(refused.stderr.contains("copied"), "{}", refused.stderr);
}

const SECRET_PROMPT: &str = "The code is zebra";

#[test]
fn a_hidden_text_is_shown_to_whoever_has_its_opening() {
    let place = registered();
    let prove = |extra: &[&str]| {
        let mut command = place.command(&["prove", "--model", "mine", "--prompt", SECRET_PROMPT, "--max-tokens", "3", "--json"]);
        let output = command.args(extra).env("OBELYSK_LOG", "obelysk=trace").output().unwrap();
        (serde_json::from_slice::<Value>(&output.stdout).unwrap(), String::from_utf8(output.stderr).unwrap())
    };
    let verify = |proof: &str, extra: &[&str]| place.run(&[&["verify", proof, "--model", "mine"], extra].concat());
    let (made, log) = prove(&["--hide", "prompt", "--hide", "Completion", "--nodes", "2", "--out", "p.obk"]);
    let ids = made["ids"].as_array().unwrap_or_else(|| panic!("{made}"));
    let alone = verify("p.obk", &["--json"]).expect(0).json();
    assert_eq!((&alone["ids"], &alone["ends"]), (&json!(vec![-1; ids.len()]), &json!([null])));
    for demand in [&["--prompt", SECRET_PROMPT][..], &["--completion", ""], &["--ended"]] {
        assert!(verify("p.obk", demand).expect(1).stdout.contains("--opening"));
    }
    let opened = verify("p.obk", &["--opening", "p.obk.opening", "--prompt", SECRET_PROMPT, "--json"]).expect(0).json();
    assert_eq!((&opened["ids"], &opened["texts"]), (&made["ids"], &made["texts"]));
    assert_eq!(place.path("p.obk.opening").metadata().unwrap().permissions().mode() & 0o77, 0);
    // Programs that take ids for tokens, audits among them, are given no such statement.
    let registration = Registered::read(&place.read("home/models/mine/registered.obr")).unwrap();
    assert_eq!(verify_drawn(&registration, &place.read("p.obk")), Err(VerifyError::HiddenText));

    let opening = String::from_utf8(place.read("p.obk.opening")).unwrap();
    let salt = serde_json::from_str::<Value>(&opening).unwrap()["salt"].as_str().unwrap().to_owned();
    let secret = String::from_utf8(place.read("home/models/mine/weights.secret")).unwrap();
    let tokens: Vec<String> = ids[1..6].iter().map(Value::to_string).collect();
    assert!(log.contains("accepted"), "{log}");
    for shown in [log, place.run(&["inspect", "p.obk"]).expect(0).stdout, verify("p.obk", &[]).expect(0).stdout] {
        for planted in ["zebra", &salt[..16], &secret[..16], &tokens.join(", "), &tokens.join(",")] {
            assert!(!shown.contains(planted), "{planted} in {shown}");
        }
    }

    prove(&["--hide", "prompt", "--out", "q.obk"]);
    let shown = verify("q.obk", &["--json"]).expect(0).json();
    assert_eq!((&shown["texts"][0]["hidden"], shown["ids"].as_array().unwrap().last()), (&json!([true, false]), ids.last()));
    assert!(verify("q.obk", &["--opening", "p.obk.opening"]).expect(1).stdout.contains("not that of this proof"));
    place.write("mailed", format!("\u{feff}\r\n{}\r\n", opening.replace(&salt, &salt.to_uppercase())).as_bytes());
    verify("p.obk", &["--opening", "mailed"]).expect(0);
    place.write("cut", &opening.as_bytes()[..90]);
    assert!(verify("p.obk", &["--opening", "cut"]).expect(2).stderr.contains("prove --hide"));
    let (refused, _) = prove(&["--hide", "prompt", "--temperature", "1", "--out", "r.obk"]);
    assert!(refused["error"].as_str().unwrap().contains("--temperature"));
    place.toy("toy", 1);
    let open = place.run(&["prove", "--model", "toy", "--ids", "1", "--hide", "prompt", "--out", "r.obk"]).expect(2);
    assert!(open.stderr.contains("--hidden"), "{}", open.stderr);
}

/// Sets the count of proofs as nothing but a machine that is set back does.
fn set_count(place: &Place, proofs: u64) {
    let file = "home/models/mine/proofs.count";
    let text = String::from_utf8(place.read(file)).unwrap();
    place.write(file, format!("{} {proofs}", text.rsplit_once(' ').unwrap().0).as_bytes());
}

#[test]
fn the_last_permit_gives_the_same_bytes_in_a_cluster_that_loses_a_node() {
    let place = registered();
    let last = place.run(&["model", "show", "mine", "--json"]).expect(0).json()["proofs_left"].as_u64().unwrap() - 1;
    let prove = ["prove", "--model", "mine", "--prompt", "Hi", "--max-tokens", "2", "--out"];
    set_count(&place, last);
    place.run(&[&prove[..], &["alone.obk"]].concat()).expect(0);
    let refused = place.run(&[&prove[..], &["more.obk"]].concat()).expect(2);
    assert!(refused.stderr.contains("model renew") && !place.path("more.obk").exists(), "{}", refused.stderr);

    set_count(&place, last);
    place.write("fast.toml", b"idle_timeout_ms = 2000\naway_grace_ms = 2000\n");
    let (_coordinator, address) = coordinator_with(&place, &["--model", "mine", "--config", "fast.toml"]);
    let join = |name| node(&place, &token(&place), &["--model", "mine", "--name", name]);
    let mut first = join("first");
    let mut client = place.command(&[&prove[..], &["cluster.obk", "--coordinator", &address]].concat());
    let mut client = Running::new(client.stdout(Stdio::null()).spawn().unwrap());
    until("a segment is being proved", || place.path("home/models/mine/seeds").read_dir().is_ok_and(|seeds| seeds.count() > 0));
    first.kill();
    let _others = ["second", "third"].map(join);
    assert_eq!(client.exit_code(), Some(0));
    assert!(place.read("cluster.obk") == place.read("alone.obk"));
}

#[test]
fn a_registration_of_hidden_weights_names_no_weights() {
    let place = registered();
    let folder = place.path("home/models/mine");
    let manifest: Value = serde_json::from_slice(&std::fs::read(folder.join("manifest.json")).unwrap()).unwrap();
    let listed: Vec<&str> = manifest["files"].as_array().unwrap().iter().map(|file| file["name"].as_str().unwrap()).collect();
    assert!(listed.contains(&"tokenizer.json") && !listed.iter().any(|name| name.ends_with(".safetensors")), "{listed:?}");
    assert!(manifest["fidelity"].is_null() && manifest["quantisation"].is_null() && !folder.join("fidelity.json").exists());
    // The same weights registered again have other roots: nobody can tell.
    place.run(&["model", "register", "source", "--name", "again", "--hidden"]).expect(0);
    let again = std::fs::read(place.path("home/models/again/registered.obr")).unwrap();
    assert_ne!(std::fs::read(folder.join("registered.obr")).unwrap(), again);
    // What is made for one purpose does not serve the other unnoticed.
    let refused = place.run(&["model", "register", "home/models/mine", "--name", "open"]).expect(2);
    assert!(refused.stderr.contains("--hidden"), "{}", refused.stderr);
}

#[test]
fn models_with_biases_are_hidden_and_answer_as_they_do_in_the_open() {
    let place = Place::empty();
    for (name, family) in [("gpt2", Family::Gpt2), ("qwen2", Family::Qwen2)] {
        source(&place, name, family);
        place.run(&["model", "register", name, "--name", "mine", "--hidden", "--replace"]).expect(0);
        let registered = Registered::read(&place.read("home/models/mine/registered.obr")).unwrap();
        assert!(registered.descriptor.language().is_some_and(|d| d.hidden_biases != 0 && !d.states_biases()), "{name}");
        place.run(&["model", "register", name, "--name", "open", "--replace"]).expect(0);
        let asked = ["--prompt", "Hi", "--max-tokens", "3", "--json"];
        place.run(&[&["prove", "--model", "mine", "--out", "p.obk"], &asked[..]].concat()).expect(0);
        let verdict = place.run(&["verify", "p.obk", "--model", "home/models/mine/registered.obr", "--json"]).expect(0).json();
        let open = place.run(&[&["generate", "--model", "open"], &asked[..]].concat()).expect(0).json();
        assert_eq!((&verdict["hidden"], &verdict["ids"]), (&true.into(), &open["ids"]), "{name}");
    }
}

/// While nobody proves, one permit waits, however often and for whatever answers the cluster is asked; no two batches share one.
#[test]
fn serve_neither_wastes_permits_nor_uses_one_twice() {
    let place = Place::empty();
    source(&place, "source", Family::Llama);
    let all = place.run(&["model", "register", "source", "--name", "tiny", "--hidden", "--json"]).expect(0).json();
    let used = || {
        let left = place.run(&["model", "show", "tiny", "--json"]).expect(0).json()["proofs_left"].as_u64().unwrap();
        all["proofs_left"].as_u64().unwrap() - left
    };
    place.write("impatient.toml", b"wait_deadline_ms = 300\n");
    let (_coordinator, address) = coordinator_with(&place, &["--model", "tiny", "--config", "impatient.toml"]);
    let server = Server::start(&place, &["--state", "serve", "--batch-wait", "1s", "--coordinator", &address]);
    let failed = || {
        std::thread::sleep(std::time::Duration::from_millis(300));
        let jobs = place.run(&["job", "list", "--all", "--json"]).expect(0).json();
        jobs.as_array().unwrap().iter().filter(|job| job["state"] == "failed").count()
    };
    let ask = |(text, tries): (&str, usize)| {
        let said = server.post("/v1/chat/completions", &[], &question(text)).json();
        until("the cluster is asked in vain", || failed() >= tries);
        assert_eq!(used(), 1);
        said["obelysk"]["proofs"][0]["id"].as_str().unwrap_or_else(|| panic!("{said}")).to_owned()
    };
    let answers = [("One", 1), ("Two", 2)].map(ask);
    let _node = node(&place, &token(&place), &["--model", "tiny"]);
    assert!(answers.iter().all(|id| server.proof(id)["state"] == "proved"));
    // The node has noted a seed for each.
    assert_eq!((used(), place.path("home/models/tiny/seeds").read_dir().unwrap().count()), (2, 2));
}
