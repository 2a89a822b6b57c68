//! Registers a model on a cluster. Its nodes do the work, the leader assigns it, and this process plans
//! each stage from the results of the last.
//!
//! This process downloads the small files and tensor headers of the checkpoint (the published float
//! model), but never a weight matrix. It needs no state: the coordinator stores every result under
//! the digest of its task, so the same command can resume from any machine.

mod detached;
pub(crate) mod driver;
mod groups;
mod pipeline;
mod request;
mod result_cache;
mod source;

pub(crate) use pipeline::invalid_output;

use super::{
    Basis, Format, Precision, Recipe, RegisterOptions, Security, Suite, TestText, Trees, Weights,
    limits, purpose,
};
use crate::cluster::blocking::Runtime;
use crate::cluster::copies;
use crate::cluster::credentials::admin_credential;
use crate::cluster::task_job::Session;
use crate::error::{ClusterError, Error, RegistrationError};
use crate::extension::Extension;
use crate::host::Host;
use crate::models::adapters;
use crate::models::generation_notes::GenerationNotes;
use crate::models::home::HomeFolder;
use crate::models::local_source::is_model_file;
pub use detached::{detach, run_detached};
use driver::Driver;
use obelysk_model::import::generation::GenerationSettings;
use obelysk_model::import::read_config;
use obelysk_net::CoordinatorAddress;
use obelysk_net::identity::Id;
use obelysk_net::service::task_jobs::{self, Registration};
use obelysk_net::service::tasks::Request;
use obelysk_net::service::{Dialer, catalog};
use obelysk_protocol::transcript::{Blake2s, HashSuite as _, Poseidon252};
use obelysk_wire::BlobRef;
use pipeline::Pipeline;
pub(crate) use request::DEFAULT_TIMEOUT;
pub use request::{ClusterRegisterOptions, PublishedModel};
use result_cache::CachedResult;

/// Advice for models that a cluster cannot register.
const REGISTER_LOCALLY_HINT: &str =
    "register it without --coordinator, and run `obelysk model push`";

/// The options that a cluster obeys, with the home folder's defaults filled in.
#[derive(Clone, Copy, Debug)]
struct Options<'a> {
    source: &'a str,
    #[expect(dead_code, reason = "part of the key of a cached result")]
    name: &'a str,
    replace: bool,
    suite: Suite,
    weights: Option<Weights>,
    hidden: bool,
    accept_low_fidelity: bool,
    test_text: Option<TestText>,
    basis: Option<Basis>,
    precision: Option<Precision>,
    slice_weights: Option<u64>,
    format: Format,
    recipe: Recipe,
    security: Security,
    trees: Option<Trees>,
    #[expect(dead_code, reason = "part of the key of a cached result")]
    groups: Option<usize>,
}

impl<'a> Options<'a> {
    fn new(
        home: &HomeFolder,
        source: &'a str,
        name: &'a str,
        chosen: &RegisterOptions,
    ) -> Result<Self, Error> {
        if chosen.row_log.is_some() {
            let reason = "a cluster does not support --row-log";
            return Err(RegistrationError::NotOnCluster(format!(
                "{reason}: {REGISTER_LOCALLY_HINT}"
            ))
            .into());
        }
        let recipe = home.defaults().recipe;
        Ok(Self {
            source,
            name,
            replace: chosen.replace,
            suite: chosen.suite,
            weights: chosen.weights,
            hidden: chosen.hidden,
            accept_low_fidelity: chosen.accept_low_fidelity,
            test_text: chosen.test_text.or(recipe.test_text),
            basis: chosen.basis.or(recipe.basis),
            precision: chosen.precision.or(recipe.precision),
            slice_weights: chosen.slice_weights,
            format: chosen.format.unwrap_or(recipe.format),
            recipe,
            security: chosen.security,
            trees: chosen.trees,
            groups: chosen.group_count(),
        })
    }

    /// Returns the id of the hash suite. Fails unless a cluster can produce the same model as a
    /// single machine would with these options.
    fn supported_suite(&self) -> Result<u8, Error> {
        let refuse = |reason: &str| {
            Err(
                RegistrationError::NotOnCluster(format!("{reason}: {REGISTER_LOCALLY_HINT}"))
                    .into(),
            )
        };
        match (self.suite, self.weights) {
            _ if is_model_file(self.source) => refuse("nodes cannot read a GGUF or ONNX file"),
            _ if adapters::is_local(self.source) => refuse("nodes cannot merge an adapter"),
            _ if self.hidden => refuse(
                "hidden weights are not registered by a cluster, because every node would read \
                 the whole checkpoint and would need the secret that masks the commitments",
            ),
            (_, Some(Weights::Int8)) => refuse(
                "a cluster registers int16 weights only, because int8 is not quantised layer by \
                 layer",
            ),
            (Suite::Poseidon252, _) => Ok(Poseidon252::ID),
            (Suite::Blake2s, _) => Ok(Blake2s::ID),
        }
    }
}

/// Registers a model on a cluster, and publishes it there.
pub fn register_on_cluster(
    host: &dyn Host,
    home: &HomeFolder,
    extension: Option<&dyn Extension>,
    source: &str,
    name: &str,
    requested: &RegisterOptions,
    cluster: &ClusterRegisterOptions,
) -> Result<PublishedModel, Error> {
    let switches = purpose::choose_switches(host, home, source, name, requested, None)?;
    let is_for_starknet = switches.is_for(purpose::Purpose::Starknet);
    let options_of = |chosen: RegisterOptions| {
        let weights = chosen.weights.or(is_for_starknet.then_some(Weights::Int16));
        Options::new(home, source, name, &chosen.weights(weights))
    };
    let options = options_of(switches)?;
    // This only validates the name.
    home.model(name)?;
    let suite = options.supported_suite()?;
    options.security.check_suite(suite)?;
    let runtime = Runtime::new()?;
    let new_dialer = || admin_dialer(home, &cluster.address, cluster.credential.as_deref());
    let mut dialer = new_dialer()?;
    let published = runtime
        .block_on(catalog::find(&mut dialer, name))
        .map_err(ClusterError::from)?;
    let folder = tempfile::tempdir()?;
    let source = source::pin(
        host,
        extension,
        source,
        cluster.share_hub_token,
        folder.path(),
    )?;
    // The configuration of a model on a web server or in a bucket is known only now.
    let config = || read_config(folder.path()).ok();
    let chosen = purpose::fit_contract(host, home, extension, config, requested, switches, None)?;
    let options = options_of(chosen)?;
    options.supported_suite()?;
    // This many different nodes must agree on each result.
    let replicas = if cluster.trust_nodes { 1 } else { 2 };
    let cache_for =
        |options| CachedResult::new(home, &source, folder.path(), options, &switches, replicas);
    let cached = cache_for(options)?;
    if let Ok(model) = published
        && !options.replace
    {
        // A published name keeps its joint trees, even where a new one would get groups.
        let before_forecast = cache_for(options_of(switches)?)?;
        if let Some(mut result) = cached.read(&model).or_else(|| before_forecast.read(&model)) {
            result["results"] = 0.into();
            host.note("this checkpoint is published with these options already");
            return Ok(PublishedModel {
                id: model,
                is_new: false,
                limits: None,
                report: result,
            });
        }
        return Err(name_is_taken(name, &model));
    }
    let pipeline = Pipeline::new(source, folder.path(), suite, &options, &chosen)?;
    let label = pipeline.source().label();

    let sizes = pipeline.sizes();
    let opening = task_jobs::Request::Register(Registration {
        name: name.to_owned(),
        source: label.to_owned(),
        replicas,
        needs: sizes.largest_task(),
        timeout_ms: u64::try_from(cluster.timeout.as_millis()).unwrap_or(u64::MAX),
        runner: cluster.runner,
        ..Registration::default()
    });
    let (session, accepted) =
        Session::open(host, &runtime, dialer, opening, Vec::new(), cluster.timeout)?;
    host.note(&format!("job {} accepted", accepted.job));
    match accepted.earlier_source.as_deref() {
        Some(earlier) if earlier == label => {
            host.note(&format!("resuming the registration of `{name}`"))
        }
        Some(earlier) => host.note(&format!(
            "an unfinished registration of `{name}` read {earlier}, and this one reads {label}; \
             if their files differ, all layers are recomputed. To finish the earlier one, stop \
             this command and give {earlier} as the source"
        )),
        None => {}
    }
    // Results for a different source are not reused, but still take up space in the store.
    let is_resumed = accepted.earlier_source.as_deref() == Some(label);
    let reused_bytes = accepted.stored_bytes * u64::from(is_resumed);
    if cluster.trust_nodes {
        host.note(
            "--trust-nodes: each result comes from one node, and nothing checks that it matches \
             the checkpoint",
        );
    }
    let mut driver = Driver::new(host, session, pipeline.source());
    let mut build = || {
        let new_bytes = sizes.store_bytes().saturating_sub(reused_bytes);
        driver.send(Request::CheckSpace(new_bytes), &[])?;
        let assembled = pipeline.run(host, &mut driver, options.accept_low_fidelity)?;
        // This manifest lists the model's files and their blobs in the coordinator's store.
        let manifest_bytes = assembled.manifest.encode();
        for bytes in assembled.small_files.iter().chain([&manifest_bytes]) {
            driver.send(Request::Put, bytes)?;
        }
        let manifest = BlobRef::of(&manifest_bytes).into();
        driver.send(
            Request::Publish(Id(assembled.manifest.model), manifest),
            &[],
        )?;
        Ok(assembled)
    };
    let assembled = build().inspect_err(|error| driver.fail(error))?;
    runtime.block_on(copies::wait_for_majority(host, new_dialer()?));
    let settings = GenerationSettings::read(folder.path()).unwrap_or_default();
    for (_, note) in GenerationNotes::new(&settings, &assembled.registered.descriptor).lines() {
        host.note(&note);
    }
    let model_id = hex::encode(assembled.manifest.model);
    let mut result = serde_json::json!({
        "job": accepted.job, "name": name, "model_id": model_id, "source": label, "bytes": assembled.manifest.bytes(), "replicas": replicas,
        "results": driver.totals.results, "wrong_nodes": driver.totals.outvoted, "fidelity": assembled.report,
        "tasks": driver.totals.tasks, "single_machine_tasks": driver.totals.single_machine_tasks,
    });
    let limits = chosen
        .has_purpose()
        .then(|| limits::estimate(host, extension, &assembled.registered))
        .transpose()?;
    if let Some(limits) = &limits {
        limits.add_json(&mut result);
    }
    cached.write(&result);
    Ok(PublishedModel {
        id: assembled.manifest.model,
        is_new: true,
        limits,
        report: result,
    })
}

fn name_is_taken(name: &str, model: &[u8; 32]) -> Error {
    let message = format!(
        "`{name}` is published in this cluster already (id {}); pass --replace, or choose another name",
        hex::encode(model)
    );
    RegistrationError::NotOnCluster(message).into()
}

/// Returns a dialer of the cluster at `address`, with the admin credential in this file or the home folder.
pub(crate) fn admin_dialer(
    home: &HomeFolder,
    address: &str,
    credential: Option<&std::path::Path>,
) -> Result<Dialer, Error> {
    let address: CoordinatorAddress = address.parse()?;
    let credential = admin_credential(home, credential)?;
    // The pin is the fingerprint of the cluster's certificate authority.
    if credential.pin != address.fingerprint {
        return Err(Error::AdminOfOtherCluster);
    }
    let addresses = [address]
        .into_iter()
        .chain(credential.coordinator_addresses()?);
    Ok(Dialer::new(addresses, Some(credential.client_identity())))
}
