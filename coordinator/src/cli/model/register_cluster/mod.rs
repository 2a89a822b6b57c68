//! Implements `obelysk model register --coordinator`. The cluster's nodes do the work of
//! registering a model, and this process only directs them.
//!
//! This process downloads the small files and tensor headers of the checkpoint (the published float
//! model), but never a weight matrix. It needs no state: the coordinator stores every result under
//! the digest of its task, so the same command can resume from any machine.

mod args;
mod driver;
mod groups;
mod joint_tree;
mod pipeline;
mod result_cache;
mod schedule;
mod session;
mod source;

use super::purpose::{Limits, Purpose};
use super::register::{Basis, Format, Precision, Recipe, Security, TestText, Trees, is_model_file};
use crate::cli::args::{AdminArgs, Suite, Weights};
use crate::cli::cluster::admin_client::load_admin_credential;
use crate::cli::cluster::coordinator::copies;
use crate::cli::cluster::local_cluster::runtime;
use crate::cli::common::exit::{Code, ExitCodeExt as _, Failure};
use crate::cli::common::home::Home;
use crate::cli::common::output::{Out, format_size, hex};
pub use args::ClusterArgs;
use driver::Driver;
use obelysk_node::CoordinatorAddress;
use obelysk_node::identity::Id;
use obelysk_node::service::tasks::Request;
use obelysk_node::service::{Dialer, catalog};
use obelysk_protocol::transcript::{Blake2s, HashSuite as _, Poseidon252};
use obelysk_protocol::wire::BlobRef;
use pipeline::Pipeline;
use result_cache::CachedResult;
use schedule::Scheduler;
use session::Session;
use std::time::Duration;

/// Advice for models that a cluster cannot register.
const REGISTER_LOCALLY_HINT: &str =
    "register it without --coordinator, and run `obelysk model push`";

/// The options passed to `model register`.
#[derive(Clone, Copy, Debug)]
pub struct Options<'a> {
    pub source: &'a str,
    pub name: &'a str,
    pub replace: bool,
    pub suite: Suite,
    pub weights: Option<Weights>,
    pub hidden: bool,
    pub accept_low_fidelity: bool,
    pub test_text: Option<TestText>,
    pub basis: Option<Basis>,
    pub precision: Option<Precision>,
    pub slice_weights: Option<u64>,
    pub format: Format,
    pub recipe: Recipe,
    pub security: Security,
    pub trees: Option<Trees>,
    pub groups: Option<usize>,
}

impl Options<'_> {
    /// Returns the id of the hash suite. Fails unless a cluster can produce the same model as a
    /// single machine would with these options.
    fn supported_suite(&self) -> Result<u8, Failure> {
        let refuse =
            |reason: &str| Err(Failure::input(format!("{reason}: {REGISTER_LOCALLY_HINT}")));
        match (self.suite, self.weights) {
            _ if is_model_file(self.source) => refuse("nodes cannot read a GGUF or ONNX file"),
            _ if self.hidden => refuse(
                "hidden weights are not registered by a cluster, because every node would read \
                 the whole checkpoint and would need the secret that masks the commitments",
            ),
            (_, Some(Weights::Int8)) => refuse(
                "a cluster registers int16 weights only, because int8 is not quantised layer by \
                 layer",
            ),
            (Suite::Poseidon252, None) => refuse(
                "for a contract, int8 weights are tried first, but a cluster produces only int16. \
                 Pass --weights int16, or else",
            ),
            (Suite::Poseidon252, Some(Weights::Int16)) => Ok(Poseidon252::ID),
            (Suite::Blake2s, _) => Ok(Blake2s::ID),
            _ => refuse("a cluster does not support this suite and precision"),
        }
    }
}

/// Registers a model on the cluster at `address`, and publishes it there.
pub fn run(
    out: &Out,
    home: &Home,
    address: &str,
    args: &ClusterArgs,
    options: Options<'_>,
    purposes: &[Purpose],
) -> Result<(), Failure> {
    let name = options.name;
    // This only validates the name.
    home.model(name)?;
    let suite = options.supported_suite()?;
    options.security.check_suite(suite)?;
    let runtime = runtime()?;
    let mut dialer = dialer(home, address, args)?;
    let published = runtime
        .block_on(catalog::find(&mut dialer, name))
        .code(Code::Cluster)?;
    let folder = tempfile::tempdir()?;
    let source = source::pin(out, options.source, args.share_hub_token, folder.path())?;
    // This many different nodes must agree on each result.
    let replicas = if args.trust_nodes { 1 } else { 2 };
    let cached = CachedResult::new(home, &source, folder.path(), options, replicas)?;
    if let Ok(model) = published
        && !options.replace
    {
        if let Some(mut result) = cached.read(&model) {
            result["results"] = 0.into();
            out.json(&result);
            out.note("this checkpoint is published with these options already");
            out.field("registered", name);
            out.field("model id", hex(&model));
            return Ok(());
        }
        let message = format!(
            "`{name}` is published in this cluster already (id {}); pass --replace, or choose \
             another name",
            hex(&model)
        );
        return Err(Failure::input(message));
    }
    let pipeline = Pipeline::new(source, folder.path(), suite, &options)?;
    let label = pipeline.source().label();

    let timeout = Duration::from_secs(args.wait);
    let open_request = Request::Open {
        name: name.to_owned(),
        source: label.to_owned(),
    };
    let mut session = Session::open(out, &runtime, dialer, open_request, timeout)?;
    match session.earlier_source.as_deref() {
        Some(earlier) if earlier == label => {
            out.note(&format!("resuming the registration of `{name}`"))
        }
        Some(earlier) => out.note(&format!(
            "an unfinished registration of `{name}` read {earlier}, and this one reads {label}; \
             if their files differ, all layers are recomputed. To finish the earlier one, stop \
             this command and give {earlier} as the source"
        )),
        None => {}
    }
    // Results for a different source are not reused, but still take up space in the store.
    let reused_bytes = if session.earlier_source.as_deref() == Some(label) {
        session.stored_bytes()
    } else {
        0
    };
    session.call(
        &Request::CheckSpace(pipeline.store_bytes().saturating_sub(reused_bytes)),
        &[],
    )?;
    if args.trust_nodes {
        out.note(
            "--trust-nodes: each result comes from one node, and nothing checks that it matches \
             the checkpoint",
        );
    }
    let mut driver = Driver::new(
        out,
        session,
        Scheduler::new(replicas, pipeline.requirements()),
        pipeline.source(),
        timeout,
    );
    let assembled = pipeline.run(out, &mut driver, options.accept_low_fidelity)?;

    // This manifest lists the model's files and their blobs in the coordinator's store.
    let manifest_bytes = assembled.manifest.encode();
    for bytes in assembled.small_files.iter().chain([&manifest_bytes]) {
        driver.send(&Request::Put, bytes)?;
    }
    driver.send(
        &Request::Publish(
            Id(assembled.manifest.model),
            BlobRef::of(&manifest_bytes).into(),
        ),
        &[],
    )?;
    let dialer = self::dialer(home, address, args)?;
    runtime.block_on(copies::wait_for_majority(out, dialer));
    let model_id = hex(&assembled.manifest.model);
    let mut result = serde_json::json!({
        "name": name, "model_id": model_id, "source": label, "bytes": assembled.manifest.bytes(), "replicas": replicas,
        "results": driver.totals.results, "wrong_nodes": driver.totals.outvoted, "fidelity": assembled.report,
    });
    let limits = Limits::of(out, &assembled.registered, purposes)?;
    if let Some(limits) = &limits {
        limits.add_json(&mut result);
    }
    cached.write(&result);
    out.json(&result);
    out.field("registered", name);
    out.field("model id", model_id);
    out.field("source", label);
    out.field("published", format_size(assembled.manifest.bytes()));
    if let Some(limits) = &limits {
        limits.print(out);
    }
    driver
        .totals
        .outvoted
        .iter()
        .for_each(|node| out.field("outvoted node", node));
    Ok(())
}

fn dialer(home: &Home, address: &str, args: &ClusterArgs) -> Result<Dialer, Failure> {
    let address: CoordinatorAddress = address.parse()?;
    let credential = load_admin_credential(
        home,
        &AdminArgs {
            admin: args.admin.clone(),
        },
    )?;
    // The pin is the fingerprint of the cluster's certificate authority.
    if credential.pin != address.fingerprint {
        return Err(Failure::input(
            "the administrator's file belongs to another cluster; pass this cluster's file with \
             --admin FILE",
        ));
    }
    let addresses = [address]
        .into_iter()
        .chain(credential.coordinator_addresses()?);
    Ok(Dialer::new(addresses, Some(credential.client_identity())))
}
