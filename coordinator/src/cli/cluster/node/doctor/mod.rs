//! Implements `obelysk node doctor`, which checks everything that a node needs to join a cluster,
//! without changing anything. Each warning or failure comes with a remedy. With `--full`, it also
//! runs every GPU kernel against the CPU, and writes a report.

mod full;
mod gpu;
mod link;
mod machine;
mod membership;
mod network;
mod report;
pub(crate) mod token;

pub(crate) use machine::low_memory_warning;

use super::join::state_folder;
use super::join_token;
use super::settings;
use crate::cli::args::DoctorArgs;
use crate::cli::cluster::local_cluster::runtime;
use crate::cli::common::exit::{Code, Failure};
use crate::cli::common::home::Home;
use crate::cli::common::output::Out;
use obelysk_cuda::gpu::probe;
use obelysk_node::DeviceChoice;
use serde::Serialize;
use std::path::Path;

/// The outcome of a check. A warning does not prevent a node from joining.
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

/// The result of one check.
#[derive(Clone, Debug, Serialize)]
struct Check {
    name: String,
    outcome: Outcome,
    detail: String,
    /// Suggested fix; `None` if the check passed.
    remedy: Option<String>,
    /// The GPU kernels that the check launched.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    kernels: Vec<&'static str>,
    /// The duration of a check of `--full`.
    #[serde(skip_serializing_if = "Option::is_none")]
    seconds: Option<f64>,
}

impl Check {
    fn passed(name: impl Into<String>, detail: impl std::fmt::Display) -> Self {
        Self {
            name: name.into(),
            outcome: Outcome::Passed,
            detail: detail.to_string(),
            remedy: None,
            kernels: Vec::new(),
            seconds: None,
        }
    }

    fn warned(
        name: impl Into<String>,
        detail: impl std::fmt::Display,
        remedy: impl Into<String>,
    ) -> Self {
        Self {
            outcome: Outcome::Warned,
            remedy: Some(remedy.into()),
            ..Self::passed(name, detail)
        }
    }

    fn failed(
        name: impl Into<String>,
        detail: impl std::fmt::Display,
        remedy: impl Into<String>,
    ) -> Self {
        Self {
            outcome: Outcome::Failed,
            remedy: Some(remedy.into()),
            ..Self::passed(name, detail)
        }
    }
}

/// Runs all checks. If any fails, the command exits with the code for a rejection.
pub(crate) fn run(out: &Out, home: &Home, args: &DoctorArgs) -> Result<(), Failure> {
    let mut config = settings::read(args.config.as_deref())?;
    config.name = args.name.clone().unwrap_or(config.name);
    config.state = args.state.clone().unwrap_or(config.state);
    config.device = args.device.clone().unwrap_or(config.device);
    // By default a node needs no GPU, so only `--full` fails for the lack of one.
    let device = match config.device()? {
        None if args.full => DeviceChoice::AllGpus,
        device => device.unwrap_or_default(),
    };
    if args.full && device == DeviceChoice::Cpu {
        return Err(Failure::input(
            "--full checks GPUs: give --device cuda, or remove --full",
        ));
    }
    let mut checks = Vec::new();
    // As in `node join`, the token file may be missing once the node has joined.
    let configured_token_file = Some(config.token_file.as_path())
        .filter(|path| !path.as_os_str().is_empty() && path.exists());
    let token = match join_token::read_token(
        args.token.as_deref(),
        args.token_file.as_deref().or(configured_token_file),
    ) {
        Ok(token) => token,
        Err(failure) => {
            checks.push(Check::failed(
                "token",
                &failure.error,
                "give the whole line that `obelysk cluster token create` printed",
            ));
            None
        }
    };
    let state = state_folder(home, &config.state, &config.name);
    let identity = membership::load_identity(&state, token.as_ref(), &mut checks);
    // As in `node join`, a stored identity takes precedence over the token.
    let active_token = token.as_ref().filter(|token| {
        identity
            .as_ref()
            .is_none_or(|credential| credential.is_superseded_by(token))
    });
    checks.extend(active_token.map(membership::token));
    if let Some(credential) = &identity {
        checks.extend(membership::check_pins(credential, token.as_ref()));
        checks.extend(membership::check_copies(
            home.root(),
            &state,
            credential.id(),
        ));
    }
    checks.extend(membership::check_in_use(&state));
    if token.is_none()
        && identity.is_none()
        && checks.iter().all(|check| check.outcome == Outcome::Passed)
    {
        let detail = format!(
            "no token was given and {} holds no identity",
            state.display()
        );
        checks.push(if args.full {
            Check::passed("membership", format_args!("skipped: {detail}"))
        } else {
            Check::failed(
                "membership",
                detail,
                "run `obelysk cluster token create` on the coordinator's machine, and pass the \
                 token that it prints",
            )
        });
    }
    let (addresses, cluster) = match (&identity, &token) {
        // Choose between token and identity as `node join` does.
        (Some(credential), Some(token)) if credential.is_superseded_by(token) => (
            token.coordinator_addresses().unwrap_or_default(),
            Some(token.cluster),
        ),
        (Some(credential), _) => (
            credential.coordinator_addresses().unwrap_or_default(),
            Some(credential.cluster),
        ),
        (None, Some(token)) => (
            token.coordinator_addresses().unwrap_or_default(),
            Some(token.cluster),
        ),
        (None, None) => (Vec::new(), None),
    };
    checks.extend(runtime()?.block_on(async {
        let mut network_checks = network::check_addresses(&addresses, cluster).await;
        let (mut check, passed) = match (active_token, &identity) {
            (Some(token), _) => network::check_admission(&addresses, token, &config.name).await,
            (None, Some(credential)) if !credential.is_expired() => {
                network::check_membership(&addresses, credential).await
            }
            _ => return network_checks,
        };
        if config.identity_from_token || args.identity_from_token {
            check = network::allow_spent_token(check);
        }
        network_checks.push(check);
        if let Some(passed) = passed {
            network_checks.extend(link::check(&passed).await);
            passed.close().await;
        }
        network_checks
    }));
    checks.push(machine::check_disk_space(home.root()));
    checks.push(machine::check_writable(&state));
    checks.extend(machine::check_memory(home, &args.model));
    if !args.full {
        checks.extend(gpu::check_machine(&device));
        return print_checks(out, &checks, None);
    }
    let path = args
        .report
        .as_deref()
        .unwrap_or(Path::new(report::DEFAULT_PATH));
    let written = full::run(out, home, &device, path, &mut checks);
    // The results are printed even if the report could not be written.
    let verdict = print_checks(out, &checks, written.is_ok().then_some(path));
    written.and(verdict)
}

/// Checks what local proving needs: disk space for models, a writable `folder`, memory for
/// `models`, and the device.
pub(crate) fn check_local_machine(
    out: &Out,
    home: &Home,
    folder: &Path,
    models: &[String],
    device: &str,
) -> Result<(), Failure> {
    let device: DeviceChoice = device.parse().map_err(Failure::input)?;
    let mut checks = vec![
        machine::check_disk_space(home.root()),
        machine::check_writable(folder),
    ];
    if !models.is_empty() {
        checks.extend(machine::check_memory(home, models));
    }
    checks.extend(gpu::check_machine(&device));
    print_checks(out, &checks, None)
}

/// Returns whether this machine has a usable GPU.
pub(crate) fn has_gpu() -> bool {
    let report = probe::report();
    report.driver.is_ok()
        && report.compiler.is_ok()
        && report.gpus.first().is_some_and(Result::is_ok)
}

fn print_checks(out: &Out, checks: &[Check], report: Option<&Path>) -> Result<(), Failure> {
    let all_passed = checks.iter().all(|check| check.outcome != Outcome::Failed);
    let mut result = serde_json::json!({ "passed": all_passed, "checks": checks });
    if let Some(path) = report {
        result["report"] = path.to_string_lossy().into();
    }
    out.json(&result);
    for check in checks {
        out.line(format_args!(
            "{:7} {:24} {}",
            check.outcome.name(),
            check.name,
            check.detail
        ));
        if let Some(remedy) = &check.remedy {
            out.line(format_args!("{:32} -> {remedy}", ""));
        }
    }
    if let Some(path) = report {
        out.field("report", path.display());
    }
    if all_passed {
        Ok(())
    } else {
        Err(Failure {
            code: Code::Rejected,
            error: anyhow::anyhow!("a check failed"),
        })
    }
}
