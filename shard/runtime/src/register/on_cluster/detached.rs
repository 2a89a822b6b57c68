//! Hands a registration to a cluster's leader, which then runs it in place of the command.

use super::{
    ClusterRegisterOptions, Options, admin_dialer, name_is_taken, register_on_cluster, source,
};
use crate::cluster::blocking::Runtime;
use crate::cluster::task_job::{Session, cluster_failure};
use crate::error::{ClusterError, Error};
use crate::extension::Extension;
use crate::host::Host;
use crate::models::home::HomeFolder;
use crate::register::{RegisterOptions, Weights, options::StoredOptions};
use obelysk_net::identity::Id;
use obelysk_net::service::catalog;
use obelysk_net::service::task_jobs::{Accepted, Request};
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use std::time::Duration;

const VERSION: u8 = 1;

/// All that decides a detached registration's result. It has no secret, because the coordinators store it.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Spec {
    v: u8,
    source: String,
    name: String,
    #[serde(with = "StoredOptions")]
    options: RegisterOptions,
    /// A stored job may name the recipe of a home folder. It goes on with today's.
    #[serde(default, rename = "defaults", skip_serializing)]
    _recipe: IgnoredAny,
    trust_nodes: bool,
    share_hub_token: bool,
    timeout: Duration,
}

/// Like [`register_on_cluster`], but returns once the job is durable. The leader reads the checkpoint's
/// headers and signs its links, with the tokens and keys of its own environment.
///
/// # Errors
/// The options or the source are not for a cluster, the name is taken, or the coordinator refuses.
pub fn detach(
    host: &dyn Host,
    home: &HomeFolder,
    source: &str,
    name: &str,
    requested: &RegisterOptions,
    cluster: &ClusterRegisterOptions,
) -> Result<Accepted, Error> {
    home.model(name)?;
    source::check_detached(source)?;
    // A purpose chooses its weights once the leader has read the model's configuration.
    let weights = (requested.weights).or(requested.has_purpose().then_some(Weights::Int16));
    Options::new(home, source, name, &requested.weights(weights))?.supported_suite()?;
    let runtime = Runtime::new()?;
    let mut dialer = admin_dialer(home, &cluster.address, cluster.credential.as_deref())?;
    let published = runtime.block_on(catalog::find(&mut dialer, name));
    if let Ok(model) = published.map_err(ClusterError::from)?
        && !requested.replace
    {
        return Err(name_is_taken(name, &model));
    }
    let spec = serde_json::to_vec(&Spec {
        v: VERSION,
        source: source.to_owned(),
        name: name.to_owned(),
        options: *requested,
        _recipe: IgnoredAny,
        trust_nodes: cluster.trust_nodes,
        share_hub_token: cluster.share_hub_token,
        timeout: cluster.timeout,
    })?;
    let opening = Request::Detach(name.to_owned());
    Ok(Session::open(host, &runtime, dialer, opening, spec, cluster.timeout)?.1)
}

/// Runs a detached registration on the leader that `leader` names. This blocks.
///
/// # Errors
/// As [`register_on_cluster`], or the specification cannot be read.
pub fn run_detached(
    host: &dyn Host,
    home: &HomeFolder,
    extension: &dyn Extension,
    spec: &[u8],
    runner: Id<16>,
    leader: ClusterRegisterOptions,
) -> Result<(), Error> {
    let unknown = || cluster_failure("the leader is older than the command; upgrade it");
    let spec = serde_json::from_slice(spec).ok();
    let spec: Spec = spec
        .filter(|it: &Spec| it.v == VERSION)
        .ok_or_else(unknown)?;
    let cluster = ClusterRegisterOptions {
        trust_nodes: spec.trust_nodes,
        share_hub_token: spec.share_hub_token,
        timeout: spec.timeout,
        runner: Some(runner),
        ..leader
    };
    // The name was free, or to be replaced, and an earlier leader may have published it since.
    let options = spec.options.replace(true);
    register_on_cluster(
        host,
        home,
        Some(extension),
        &spec.source,
        &spec.name,
        &options,
        &cluster,
    )
    .map(drop)
}
