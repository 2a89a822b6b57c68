//! The checkpoint that a cluster is to register: where it is, and what the nodes get in order to read it.

use super::super::args::SourceArgs;
use super::super::cluster::runtime;
use super::super::exit::{Code, Failure};
use super::super::output::Out;
use super::super::register;
use obelysk_coordinator_blobs::BucketLinks;
use obelysk_model::fetch::remote::{Origin, Pinned, RemoteError};
use obelysk_model::fetch::{FetchError, Hub, Source};
use std::path::Path;
use std::time::Duration;

/// How long a presigned link is valid: longer than the slowest task.
const LINK_LIFE: Duration = Duration::from_secs(6 * 3600);

/// An error of the source, with the exit code of the network or of the input.
pub fn source_failure(error: RemoteError) -> Failure {
    let code = match error {
        RemoteError::Unreachable { .. } | RemoteError::Fetch(FetchError::Network { .. } | FetchError::Interrupted { .. }) => {
            Code::Cluster
        }
        _ => Code::Input,
    };
    Failure { code, error: error.into() }
}

/// Fixes the version of the checkpoint that `text` names, and downloads its small files into `folder`.
pub fn pin(out: &Out, text: &str, share_token: bool, folder: &Path) -> Result<Pinned, Failure> {
    let origin = origin(text, share_token)?;
    let spinner = out.spinner("reading the checkpoint's headers");
    let pinned = origin.pin(folder);
    spinner.finish_and_clear();
    let pinned = pinned.map_err(source_failure)?;
    if pinned.shares_token() {
        out.note("the coordinator and the nodes get your hub access token, and can read all that it can; revoke it afterwards");
    } else if pinned.shares_signed_links() {
        out.note("the coordinator and the nodes get links to the weights that the hub signs; your access token stays here");
    } else if text.starts_with("s3://") {
        let hours = LINK_LIFE.as_secs() / 3600;
        out.note(&format!(
            "the coordinator and the nodes get links to the weights that last {hours} hours; the secret key stays here"
        ));
    }
    Ok(pinned)
}

fn origin(text: &str, share_token: bool) -> Result<Origin, Failure> {
    let hub = Hub::from_env();
    if text.starts_with("https://") || text.starts_with("http://") {
        return Origin::web(hub, text).map_err(source_failure);
    }
    if text.starts_with("s3://") {
        let bucket = BucketLinks::from_env(text).map_err(Failure::input)?;
        let runtime = runtime()?;
        let sign = move |name: &str| runtime.block_on(bucket.link(name, LINK_LIFE)).map_err(|error| error.to_string());
        return Ok(Origin::signed(hub, text.to_owned(), sign));
    }
    let source = match register::shipped(text) {
        Some(_) => Some(register::source(&SourceArgs { source: None, preset: Some(text.to_owned()) })?.0),
        None => Source::parse(text).ok(),
    };
    match source {
        Some(Source::Hub { repository, revision }) => Ok(Origin::hub(hub, &repository, revision.as_deref(), share_token)),
        _ => Err(Failure::input(format!(
            "nodes cannot download `{text}`: give a preset, hf:ORG/NAME, s3://BUCKET/FOLDER or https://HOST/FOLDER, or register \
             it without --coordinator and run `obelysk model push`"
        ))),
    }
}
