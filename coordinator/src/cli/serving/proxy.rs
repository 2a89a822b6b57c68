//! `obelysk proxy`: verifies a server's responses for clients that only take a URL.

use crate::cli::common::exit::{Code, ExitCodeExt as _, Failure};
use crate::cli::common::home::Home;
use crate::cli::common::output::{Out, heartbeat, hex};
use obelysk_proxy::{ProxyArgs, Severity, StartError, TrustedModel};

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
    if let Some(path) = listening.receipts() {
        out.field("receipts", path.display());
    }
    listening.serve();
    Ok(())
}

fn trusted_model(home: &Home, name: &str) -> Result<TrustedModel, Failure> {
    let Some(model) = home.local_model(name)? else {
        return Ok(TrustedModel::named(name)?);
    };
    let weights = home.are_weights_checked(&model);
    let source = home.is_source_checked(&model);
    Ok(TrustedModel::named(&hex(&model.id))?.checked(weights, source))
}

fn log(severity: Severity, text: &str) {
    match severity {
        Severity::Progress => tracing::info!("{text}"),
        Severity::Warning => tracing::warn!("{text}"),
        Severity::Error => tracing::error!("{text}"),
    }
}
