//! Checks that the settings files of each release are accepted, and that their values are still
//! the defaults, except for the resource limits that are listed here.

use super::session::{Session, copy_private};
use super::{folders_with, repository_path};
use obelysk_coordinator::{CoordinatorConfig, LocalConfig};
use obelysk_endpoint::EndpointConfig;
use obelysk_node::NodeSettings;
use obelysk_relay::RelayConfig;
use obelysk_runtime::machine::{DiskBudget, MemoryBudget};
use obelysk_runtime::register::needs::tensor_cache_bytes;
use serde::de::DeserializeOwned;
use std::fmt::Debug;

/// The releases whose files state resource limits that now follow the model, the memory and the
/// disk by default. A file that states them keeps its values.
const RELEASES_WITH_FIXED_LIMITS: [&str; 3] = ["4107a5c", "7ca264fa", "c9cbc35e"];

fn assert_is_default<T: DeserializeOwned + PartialEq + Debug>(name: &str, default: &T) {
    assert_is_default_but_for_limits(name, default, default);
}

fn assert_is_default_but_for_limits<T: DeserializeOwned + PartialEq + Debug>(
    name: &str,
    default: &T,
    with_fixed_limits: &T,
) {
    let name = format!("{name}.toml");
    for release in folders_with("tests/golden/settings", &name) {
        let has_fixed_limits = RELEASES_WITH_FIXED_LIMITS
            .iter()
            .any(|commit| release.ends_with(commit));
        let expected = if has_fixed_limits {
            with_fixed_limits
        } else {
            default
        };
        let file = release.join(&name);
        let text = std::fs::read_to_string(&file).expect("settings");
        assert_eq!(
            toml::from_str::<T>(&text).as_ref(),
            Ok(expected),
            "{}",
            file.display()
        );
        // Accepting a key proves that it is recognised only if unknown keys are refused.
        toml::from_str::<T>(&format!("no_such_key = 1\n{text}")).expect_err("an unknown key");
    }
}

#[test]
fn settings_of_every_release_are_the_defaults() {
    assert_is_default("coordinator", &CoordinatorConfig::default());
    assert_is_default("local", &LocalConfig::default());
    assert_is_default("relay", &RelayConfig::default());
    // The default device is now `auto`. A file that says `cpu` keeps the CPU.
    let on_cpu = NodeSettings {
        device: "cpu".to_owned(),
        weight_bytes: Some(obelysk_model::source::WEIGHT_BYTES as u64),
        ..NodeSettings::new("node")
    };
    let released_node = NodeSettings {
        fetch_models_bytes: 64 << 30,
        ..on_cpu.clone()
    };
    assert_is_default_but_for_limits("node", &on_cpu, &released_node);
    let released_serve = EndpointConfig {
        max_tokens: 1024,
        batch_tokens: 1024,
        ..EndpointConfig::default()
    };
    assert_is_default_but_for_limits("serve", &EndpointConfig::default(), &released_serve);
}

/// Lists the limits of caches that release 0.2.0 fixed, and that now follow the machine.
#[test]
fn caches_have_these_new_default_limits() {
    const GIB: u64 = 1 << 30;
    // Witnesses had 2 GiB, or a sixth of a node's memory, and products a twelfth.
    let memory_bytes = MemoryBudget::new(24 * GIB).cache_bytes(0);
    assert_eq!(memory_bytes as u64, 12 * GIB);
    // Codewords had 8 GB a model, and nodes wrote none.
    assert_eq!(DiskBudget::default_codeword_limit(401 * GIB) / GIB, 100);
    // A registration's tensors had 32 GiB, however many nodes a process ran.
    let tensor_bytes = [1, 8].map(|nodes| tensor_cache_bytes(400 * GIB, nodes));
    assert_eq!(tensor_bytes, [32 * GIB, 200 * GIB]);
}

/// One release suffices, because the files of all releases decode to the same values, apart from
/// resource limits.
#[test]
fn servers_start_with_released_settings() {
    let session = Session::empty().and_decoder();
    let settings = repository_path("tests/golden/settings/d9c75eaa");
    copy_private(&settings, &session.sandbox.path(""));
    let servers = [
        (
            "coordinator serve --listen 127.0.0.1:0 --metrics-listen none",
            "coordinator",
        ),
        ("serve --model tiny --listen 127.0.0.1:0", "serve"),
        ("relay serve --listen 127.0.0.1:0", "relay"),
    ];
    let _running = servers
        .map(|(command, name)| session.start_server(&format!("{command} --config {name}.toml")));
    let token = crate::nodes::token(&session.sandbox);
    let _node = crate::nodes::node(&session.sandbox, &token, &["--config", "node.toml"]);
    session.wait_for("status", |status| status["nodes"]["here"] == 1);

    session.sandbox.write("unknown.toml", b"no_such_key = 1\n");
    for command in servers
        .map(|(command, _)| command)
        .into_iter()
        .chain(["node join"])
    {
        let refusal = session
            .run(&format!("{command} --config unknown.toml"))
            .expect(2)
            .stdout;
        assert!(refusal.contains("no_such_key"), "{command}: {refusal}");
    }
}
