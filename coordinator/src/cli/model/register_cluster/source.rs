//! Locates the checkpoint (the published float model) that a cluster will register, and prepares
//! the links or credentials that the nodes need to read it.

use crate::cli::args::SourceArgs;
use crate::cli::cluster::local_cluster::runtime;
use crate::cli::common::exit::{Code, Failure};
use crate::cli::common::output::Out;
use crate::cli::model::register;
use obelysk_coordinator_blobs::BucketLinks;
use obelysk_model::fetch::remote::{Origin, PinnedCheckpoint, RemoteError};
use obelysk_model::fetch::{FetchError, Hub, Source};
use std::path::Path;
use std::time::Duration;

/// Lifetime of a presigned link, which must exceed the duration of the slowest task.
const LINK_LIFETIME: Duration = Duration::from_secs(6 * 3600);

/// Converts a source error into a [`Failure`], with the network exit code for network errors and
/// the input exit code otherwise.
pub fn source_failure(error: RemoteError) -> Failure {
    let code = match error {
        RemoteError::Unreachable { .. }
        | RemoteError::Fetch(FetchError::Network { .. } | FetchError::Interrupted { .. }) => {
            Code::Cluster
        }
        _ => Code::Input,
    };
    Failure {
        code,
        error: error.into(),
    }
}

/// Pins the version of the checkpoint named by `source_arg`, and downloads its small files into
/// `folder`.
pub fn pin(
    out: &Out,
    source_arg: &str,
    share_token: bool,
    folder: &Path,
) -> Result<PinnedCheckpoint, Failure> {
    let origin = parse_origin(source_arg, share_token)?;
    let spinner = out.spinner("reading the checkpoint's headers");
    let pinned = origin.pin(folder);
    spinner.finish_and_clear();
    let pinned = pinned.map_err(source_failure)?;
    if pinned.shares_token() {
        out.note(
            "the coordinator and the nodes get your hub access token, and can read everything it \
             grants access to; revoke it afterwards",
        );
    } else if pinned.shares_signed_links() {
        out.note(
            "the coordinator and the nodes get links to the weights that the hub signs; your \
             access token stays here",
        );
    } else if source_arg.starts_with("s3://") {
        let hours = LINK_LIFETIME.as_secs() / 3600;
        out.note(&format!(
            "the coordinator and the nodes get links to the weights that last {hours} hours; the \
             secret key stays here"
        ));
    }
    Ok(pinned)
}

fn parse_origin(source_arg: &str, share_token: bool) -> Result<Origin, Failure> {
    let hub = Hub::from_env();
    if source_arg.starts_with("https://") || source_arg.starts_with("http://") {
        return Origin::web(hub, source_arg).map_err(source_failure);
    }
    if source_arg.starts_with("s3://") {
        let bucket = BucketLinks::with_env_credentials(source_arg).map_err(Failure::input)?;
        let runtime = runtime()?;
        let sign = move |name: &str| {
            runtime
                .block_on(bucket.link(name, LINK_LIFETIME))
                .map_err(|error| error.to_string())
        };
        return Ok(Origin::signed(hub, source_arg.to_owned(), sign));
    }
    let source = match register::find_preset(source_arg) {
        Some(_) => Some(
            register::parse_source(&SourceArgs {
                source: None,
                preset: Some(source_arg.to_owned()),
            })?
            .0,
        ),
        None => Source::parse(source_arg).ok(),
    };
    match source {
        Some(Source::Hub {
            repository,
            revision,
        }) => Ok(Origin::hub(
            hub,
            &repository,
            revision.as_deref(),
            share_token,
        )),
        _ => Err(Failure::input(format!(
            "nodes cannot download `{source_arg}`: give a preset, hf:OWNER/NAME, s3://BUCKET/FOLDER or https://HOST/FOLDER, or register \
             it without --coordinator and run `obelysk model push`"
        ))),
    }
}
