//! `obelysk proxy`: verifies a server's responses for clients that only take a URL.

use crate::cli::common::exit::{Code, ExitCodeExt as _, Failure};
use crate::cli::common::home::Home;
use crate::cli::common::output::{Out, heartbeat, hex};
use obelysk_proxy::{ProxyArgs, Severity, StartError, TrustedModel};
use obelysk_runtime::models::model_folder::ModelFolder;
use std::path::Path;

/// Runs the proxy until it is stopped.
pub(crate) fn run(out: &Out, home: &Home, args: ProxyArgs) -> Result<(), Failure> {
    let model = trusted_model(home, &args.model)?;
    let listening = match obelysk_proxy::start(args, &model, Some(home.root().join("proxy")), log) {
        Ok(listening) => listening,
        Err(error @ StartError::Server(_)) => return Err(error).code(Code::Cluster),
        Err(error) => return Err(error.into()),
    };
    let _idle = heartbeat::pause();
    out.json(&listening.summary());
    out.field("API base URL", listening.address());
    out.field("model id", hex(&listening.model_id()));
    listening.serve();
    Ok(())
}

/// Finds the model as `verify` does. An id comes first, because a prover could give a folder that name.
fn trusted_model(home: &Home, name: &str) -> Result<TrustedModel, Failure> {
    let with_checks = |model: ModelFolder| -> Result<TrustedModel, Failure> {
        let (weights, source) = (
            home.are_weights_checked(&model),
            home.is_source_checked(&model),
        );
        Ok(TrustedModel::named(&hex(&model.id))?.checked(weights, source))
    };
    let names = home.names();
    if name.len() == 64 && name.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        let mut registered = names.iter().filter_map(|name| home.open(name).ok());
        let found = registered.find(|model| hex(&model.id).eq_ignore_ascii_case(name));
        return found.map_or_else(|| Ok(TrustedModel::named(name)?), with_checks);
    }
    let is_local = names.iter().any(|it| it == name) || Path::new(name).exists();
    match TrustedModel::named(name) {
        Ok(known) if !is_local => Ok(known),
        _ => with_checks(home.open(name)?),
    }
}

fn log(severity: Severity, text: &str) {
    match severity {
        Severity::Progress => tracing::info!("{text}"),
        Severity::Warning => tracing::warn!("{text}"),
        Severity::Error => tracing::error!("{text}"),
    }
}
