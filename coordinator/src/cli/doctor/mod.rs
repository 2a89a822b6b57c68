//! `obelysk node doctor`: everything that joining needs, looked at without changing anything. Each finding says what to do.

mod card;
mod machine;
mod membership;
mod path;

pub use machine::too_small;

use super::args::DoctorArgs;
use super::cluster::runtime;
use super::exit::{Code, Failure};
use super::home::Home;
use super::join::state_folder;
use super::output::Out;
use super::secret;
use super::serve::settings;
use obelysk_cuda::card::probe;
use obelysk_node::{DeviceChoice, NodeConfig};
use serde::Serialize;
use std::path::Path;

/// How a check ended. A warning does not keep a node from joining.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum Outcome {
    Passed,
    Warned,
    Failed,
}

impl Outcome {
    const fn name(self) -> &'static str {
        match self {
            Self::Passed => "passed",
            Self::Warned => "warned",
            Self::Failed => "failed",
        }
    }
}

/// One finding.
#[derive(Debug, Serialize)]
struct Check {
    name: String,
    outcome: Outcome,
    detail: String,
    /// What to do; `None` when nothing is.
    remedy: Option<String>,
}

impl Check {
    fn passed(name: impl Into<String>, detail: impl std::fmt::Display) -> Self {
        Self { name: name.into(), outcome: Outcome::Passed, detail: detail.to_string(), remedy: None }
    }

    fn warned(name: impl Into<String>, detail: impl std::fmt::Display, remedy: impl Into<String>) -> Self {
        Self { name: name.into(), outcome: Outcome::Warned, detail: detail.to_string(), remedy: Some(remedy.into()) }
    }

    fn failed(name: impl Into<String>, detail: impl std::fmt::Display, remedy: impl Into<String>) -> Self {
        Self { name: name.into(), outcome: Outcome::Failed, detail: detail.to_string(), remedy: Some(remedy.into()) }
    }
}

/// Runs the checks; fails with the code of a rejected validation when one does.
pub fn run(out: &Out, home: &Home, args: &DoctorArgs) -> Result<(), Failure> {
    let mut config: NodeConfig = match &args.config {
        Some(path) => settings(path)?,
        None => NodeConfig::new("node"),
    };
    config.name = args.name.clone().unwrap_or(config.name);
    config.state = args.state.clone().unwrap_or(config.state);
    config.device = args.device.clone().unwrap_or(config.device);
    let device: DeviceChoice = config.device.parse().map_err(Failure::input)?;
    let mut checks = Vec::new();
    // As when it joins: a member's file may be gone.
    let set = Some(config.token_file.as_path()).filter(|path| !path.as_os_str().is_empty() && path.exists());
    let token = match secret::token(args.token.as_deref(), args.token_file.as_deref().or(set)) {
        Ok(token) => token,
        Err(failure) => {
            checks.push(Check::failed("token", &failure.error, "give the whole line that `obelysk token create` printed"));
            None
        }
    };
    let state = state_folder(home, &config.state, &config.name);
    let identity = membership::identity(&state, token.as_ref(), &mut checks);
    // As when it joins: a member's identity goes before the token.
    let used = token.as_ref().filter(|token| identity.as_ref().is_none_or(|c| c.gives_way_to(token)));
    checks.extend(used.map(membership::token));
    if let Some(credential) = &identity {
        checks.extend(membership::pins(credential, token.as_ref()));
        checks.extend(membership::copies(home.root(), &state, credential.id()));
    }
    checks.extend(membership::in_use(&state));
    if token.is_none() && identity.is_none() && checks.iter().all(|c| c.outcome == Outcome::Passed) {
        let detail = format!("no token was given and {} holds no identity", state.display());
        checks.push(Check::failed(
            "membership",
            detail,
            "run `obelysk token create` where the coordinator is, and pass its line",
        ));
    }
    let (places, cluster) = match (&identity, &token) {
        // As when it joins.
        (Some(c), Some(t)) if c.gives_way_to(t) => (t.places().unwrap_or_default(), Some(t.cluster)),
        (Some(c), _) => (c.places().unwrap_or_default(), Some(c.cluster)),
        (None, Some(t)) => (t.places().unwrap_or_default(), Some(t.cluster)),
        (None, None) => (Vec::new(), None),
    };
    checks.extend(runtime()?.block_on(async {
        let mut found = path::all(&places, cluster).await;
        match (used, &identity) {
            (Some(token), _) => found.push(path::admission(&places, token, &config.name).await),
            (None, Some(credential)) if !credential.is_expired() => found.push(path::membership(&places, credential).await),
            _ => {}
        }
        found
    }));
    checks.push(machine::space(home.root()));
    checks.push(machine::writable(&state));
    checks.extend(machine::memory(home, &args.model));
    checks.extend(card::here(&device));
    tell(out, &checks)
}

/// Looks at what proving takes of this machine: a place for models and for `folder`, memory for `models`, the device.
pub fn here(out: &Out, (home, folder): (&Home, &Path), models: &[String], device: &str) -> Result<(), Failure> {
    let device: DeviceChoice = device.parse().map_err(Failure::input)?;
    let mut checks = vec![machine::space(home.root()), machine::writable(folder)];
    if !models.is_empty() {
        checks.extend(machine::memory(home, models));
    }
    checks.extend(card::here(&device));
    tell(out, &checks)
}

/// Whether there is a card that this program could compute on.
pub fn has_card() -> bool {
    let report = probe::report();
    report.driver.is_ok() && report.compiler.is_ok() && report.cards.first().is_some_and(Result::is_ok)
}

fn tell(out: &Out, checks: &[Check]) -> Result<(), Failure> {
    let good = checks.iter().all(|c| c.outcome != Outcome::Failed);
    out.json(&serde_json::json!({ "passed": good, "checks": checks }));
    for c in checks {
        out.line(format_args!("{:7} {:24} {}", c.outcome.name(), c.name, c.detail));
        if let Some(remedy) = &c.remedy {
            out.line(format_args!("{:32} -> {remedy}", ""));
        }
    }
    if good { Ok(()) } else { Err(Failure { code: Code::Rejected, error: anyhow::anyhow!("a check failed") }) }
}
