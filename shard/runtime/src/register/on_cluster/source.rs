//! Locates the checkpoint (the published float model) that a cluster will register, and prepares
//! the links or credentials that the nodes need to read it.

use crate::error::{Error, RegistrationError};
use crate::extension::Extension;
use crate::host::Host;
use crate::models::sources::{find_preset, preset_source};
use obelysk_model::fetch::remote::{Origin, PinnedCheckpoint};
use obelysk_model::fetch::{Hub, Source};
use std::path::Path;
use std::time::Duration;

/// Lifetime of a presigned link, which must exceed the duration of the slowest task.
const LINK_LIFETIME: Duration = Duration::from_secs(6 * 3600);

/// Pins the version of the checkpoint named by `source_arg`, and downloads its small files into
/// `folder`.
pub fn pin(
    host: &dyn Host,
    extension: Option<&dyn Extension>,
    source_arg: &str,
    share_token: bool,
    folder: &Path,
) -> Result<PinnedCheckpoint, Error> {
    let origin = parse_origin(extension, source_arg, share_token)?;
    let spinner = host.spinner("reading the checkpoint's headers");
    let pinned = origin.pin(folder);
    spinner.finish();
    let pinned = pinned?;
    if pinned.shares_token() {
        host.note(
            "the coordinator and the nodes get your hub access token, and can read everything it \
             grants access to; revoke it afterwards",
        );
    } else if pinned.shares_signed_links() {
        host.note(
            "the coordinator and the nodes get links to the weights that the hub signs; your \
             access token stays here",
        );
    } else if source_arg.starts_with("s3://") {
        let hours = LINK_LIFETIME.as_secs() / 3600;
        host.note(&format!(
            "the coordinator and the nodes get links to the weights that last up to {hours} hours; \
             the secret key stays here"
        ));
    }
    Ok(pinned)
}

/// Checks that a leader could read this source, without asking its server.
pub(crate) fn check_detached(source_arg: &str) -> Result<(), Error> {
    match source_arg.starts_with("s3://") {
        true => Ok(()),
        false => parse_origin(None, source_arg, false).map(drop),
    }
}

fn parse_origin(
    extension: Option<&dyn Extension>,
    source_arg: &str,
    share_token: bool,
) -> Result<Origin, Error> {
    let hub = Hub::from_env();
    if source_arg.starts_with("https://") || source_arg.starts_with("http://") {
        return Ok(Origin::web(hub, source_arg)?);
    }
    if source_arg.starts_with("s3://") {
        let extension = extension.ok_or(Error::NeedsExtension("reading a bucket"))?;
        let sign = extension.link_signer(source_arg, LINK_LIFETIME)?;
        return Ok(Origin::signed(hub, source_arg.to_owned(), sign));
    }
    let source = match find_preset(source_arg) {
        Some(preset) => Some(preset_source(&preset)),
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
        _ => Err(RegistrationError::NotOnCluster(format!(
            "nodes cannot download `{source_arg}`: give a preset, hf:OWNER/NAME, s3://BUCKET/FOLDER or https://HOST/FOLDER, or register \
             it without --coordinator and run `obelysk model push`"
        )).into()),
    }
}
