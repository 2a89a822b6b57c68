//! `obelysk proxy` as a program of its own, which builds without the prover.

use clap::Parser;
use obelysk_proxy::{ProxyArgs, Severity, StartError, TrustedModel};
use std::io::Write as _;
use std::path::PathBuf;
use std::process::ExitCode;

/// The exit codes of `obelysk`.
const INPUT_ERROR: u8 = 2;
const NETWORK_ERROR: u8 = 3;

/// Verify a server's responses for any client, and hold back tool calls until they are proved.
#[derive(Parser)]
#[command(name = "obelysk-proxy", version)]
struct Cli {
    /// Print the address as JSON on stdout.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    args: ProxyArgs,
}

fn default_state() -> Option<PathBuf> {
    let folder = |name| std::env::var_os(name).filter(|value| !value.is_empty());
    let cache = folder("XDG_CACHE_HOME").map(PathBuf::from);
    let cache = cache.or_else(|| Some(PathBuf::from(folder("HOME")?).join(".cache")))?;
    Some(cache.join("obelysk/proxy"))
}

fn report(severity: Severity, text: &str) {
    let label = match severity {
        Severity::Progress => "",
        Severity::Warning => "warning: ",
        Severity::Error => "error: ",
    };
    // A closed terminal must not stop the proxy.
    let _ = writeln!(std::io::stderr(), "{label}{text}");
}

fn run(cli: Cli) -> Result<(), StartError> {
    let model = TrustedModel::named(&cli.args.model)?;
    let listening = obelysk_proxy::start(cli.args, &model, default_state(), report)?;
    let line = match cli.json {
        true => listening.summary().to_string(),
        false => format!("listening on {}", listening.address()),
    };
    let _ = writeln!(std::io::stdout(), "{line}");
    listening.serve();
    Ok(())
}

fn main() -> ExitCode {
    match run(Cli::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            report(Severity::Error, &error.to_string());
            ExitCode::from(match error {
                StartError::Server(_) => NETWORK_ERROR,
                _ => INPUT_ERROR,
            })
        }
    }
}
