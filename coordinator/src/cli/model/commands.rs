//! Implements the `obelysk model` subcommands, which list, fetch, validate, quantise, register,
//! renew and show models. A registration with hidden weights allows a limited number of proofs.
//! Renewing it creates a fresh registration and a *link*, a proof that both commit to the same
//! weights.

use super::{register, validate};
use crate::cli::args::{ModelCommand, SourceArgs};
use crate::cli::cluster::admin_client;
use crate::cli::common::exit::{Code, Failure};
use crate::cli::common::home::{Home, name_of, read_bounded};
use crate::cli::common::output::{Out, format_size, hex};
use crate::cli::common::shell::quote;
use crate::cli::proving::inspect::suite_name;
use crate::cli::proving::verify::MAX_PROOF_BYTES;
use crate::cli::stored;
use obelysk_model::fidelity::by_length::TEST_TEXT_TOKENS;
use obelysk_model::preset;
use obelysk_net::models::RegisteredFolder as _;
use obelysk_protocol::circuit::{encode, segment_count};
use obelysk_protocol::verifier::aggregate::Statement;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_protocol::verifier::{soundness, stretching};
use obelysk_runtime::models::defaults::version_of;
use obelysk_runtime::models::generation_notes::GenerationNotes;
use obelysk_runtime::models::known;
use obelysk_runtime::models::model_files::ModelFiles;
use obelysk_runtime::models::model_folder::ModelFolder;
use obelysk_runtime::models::pocket::POCKET;
use obelysk_runtime::proving::hidden::ProofCounter;
use obelysk_runtime::register::check::span_circuits;
use obelysk_runtime::ungrouped::trees::trees_name;
use obelysk_sdk::{Download, Limits, Model, RegisterOptions};
use obelysk_shard::registration::blank_input;
use serde_json::{Value, json};
use std::ops::Range;
use std::path::Path;

/// Runs a model command.
pub(crate) fn run(out: &Out, home: &Home, command: ModelCommand) -> Result<(), Failure> {
    match command {
        ModelCommand::List => list(out, home),
        ModelCommand::Fetch { from, out: dest } => {
            fetch(out, home, &from.with_preset_name(), dest.as_deref())
        }
        ModelCommand::Validate(args) => validate::run(out, home, args),
        ModelCommand::Quantise {
            source,
            base,
            out: dest,
            weights,
            accept_low_fidelity,
            test_text,
            basis,
            precision,
            try_finer,
            slice_weights,
            name,
        } => {
            if name.is_some() {
                out.note("--name changes nothing: a model gets its name when it is registered");
            }
            let options = RegisterOptions::default()
                .weights(weights)
                .accept_low_fidelity(accept_low_fidelity)
                .test_text(test_text)
                .basis(basis)
                .precision(precision)
                .try_finer(try_finer)
                .slice_weights(slice_weights);
            let report = home
                .sdk(out)
                .quantise(&base.source(&source), &dest, &options)?;
            out.json(&json!({ "folder": dest, "fidelity": report }));
            out.field("folder", dest.display());
            print_fidelity(out, &report);
            Ok(())
        }
        ModelCommand::Push { model, credential } => {
            let admin = credential.for_request(home)?;
            let model = register::open_model(out, home, &model)?;
            let confirmation = home.sdk(out).push(&model, admin.admin.as_deref())?;
            out.json(&json!({ "done": confirmation }));
            out.line(confirmation);
            Ok(())
        }
        ModelCommand::Withdraw { id, credential } => {
            admin_client::withdraw(out, home, &id, &credential.for_request(home)?)
        }
        ModelCommand::Register(args) => register::run(out, home, args),
        ModelCommand::Convert(args) => register::convert(out, home, args),
        ModelCommand::Check(args) => super::check::run(out, home, &args),
        #[cfg(feature = "serve")]
        ModelCommand::Calibrate(args) => crate::cli::serving::calibrate::run(out, home, &args),
        ModelCommand::Renew {
            model,
            out: link,
            encoder,
        } => renew(out, home, &model, &link, &encoder.into_options()?),
        ModelCommand::Same { old, new, link } => verify_same_weights(
            out,
            &home.open_registered(out, &old)?,
            &home.open_registered(out, &new)?,
            &link,
        ),
        ModelCommand::Show {
            model: Some(model),
            tokens,
        } => show(out, &home.open(&model)?, tokens),
        ModelCommand::Show { model: None, .. } => {
            out.json(&list_registered(out, home)?);
            Ok(())
        }
    }
}

fn fetch(
    out: &Out,
    home: &Home,
    source_args: &SourceArgs,
    dest: Option<&Path>,
) -> Result<(), Failure> {
    let text = source_args.source.as_deref();
    if let Some(file) = text.filter(|text| register::is_model_file(text)) {
        return Err(Failure::input(format!(
            "`{file}` is already on this machine: pass it to `obelysk model register`"
        )));
    }
    let (source, preset) = register::parse_source(source_args)?;
    if let Some(preset) = preset.as_ref().filter(|preset| preset.gated) {
        out.note(&format!(
            "{} is gated: its licence ({}) must be accepted on its page",
            preset.repository, preset.licence
        ));
    }
    // With `--preset`, a folder of the same name must not take precedence.
    let source = text.map_or_else(|| source.label(), str::to_owned);
    let Download {
        folder: dest,
        record,
        ..
    } = home.sdk(out).fetch(&source, dest)?;
    out.json(&json!({
        "source": record.source, "revision": record.revision, "folder": dest, "files": record.files,
        "preset": preset.map(|preset| preset.name),
    }));
    out.field("folder", dest.display());
    if let Some(revision) = &record.revision {
        out.field("revision", revision);
    }
    for file in &record.files {
        out.row(format_args!(
            "  {} {:>12}  {}",
            file.sha256,
            format_size(file.size),
            file.name
        ));
    }
    Ok(())
}

/// Prints the limits of a model that was registered for a purpose.
pub(crate) fn print_limits(out: &Out, limits: &Limits) {
    let size = format_size(limits.proof_bytes);
    out.field(
        "proof size",
        format_args!("about {size} for {} tokens", limits.tokens),
    );
    if let Some(cost) = &limits.starknet {
        for line in &cost.lines {
            out.field("on Starknet", line);
        }
        return;
    }
    out.field("longest text", format_args!("{} tokens", limits.max_tokens));
    stored::model::print_cluster_limit(out, limits);
}

/// Prints the result of a successful registration.
pub(crate) fn print_registered(out: &Out, name: &str, model: &Model, limits: Option<&Limits>) {
    let max_proofs = model.registration().max_proofs();
    let mut result = json!({ "name": name, "model_id": hex(&model.id()), "folder": model.path(), "hidden": max_proofs.is_some(), "proofs_left": max_proofs });
    if let Some(limits) = limits {
        limits.add_json(&mut result);
    }
    out.json(&result);
    out.field("registered", name);
    out.field("model id", hex(&model.id()));
    out.field("folder", model.path().display());
    if let Some(limits) = limits {
        print_limits(out, limits);
    }
    if let Some(max_proofs) = max_proofs {
        out.field(
            "weights",
            "hidden: publish only registered.obr, manifest.json, and the tokenizer's and \
             configuration's files",
        );
        out.field(
            "proofs",
            format_args!("{max_proofs}, then `obelysk model renew`"),
        );
    }
}

fn renew(
    out: &Out,
    home: &Home,
    name: &str,
    link_path: &Path,
    options: &RegisterOptions,
) -> Result<(), Failure> {
    let old = home.open_registered(out, name)?;
    let model = home.sdk(out).renew(name, link_path, options)?;
    print_registered(out, name, &model, None);
    out.field("same weights as", hex(&old.id()));
    out.field("link proof", link_path.display());
    out.field(
        "earlier proofs",
        format_args!(
            "obelysk verify PROOF --model {}",
            quote(register::old_registration_path(link_path))
        ),
    );
    Ok(())
}

fn verify_same_weights(
    out: &Out,
    old: &Model,
    new: &Model,
    link_path: &Path,
) -> Result<(), Failure> {
    let bytes = read_bounded(link_path, MAX_PROOF_BYTES)?;
    let outcome = old.verify_link(new, &bytes);
    out.json(&json!({
        "accepted": outcome.is_ok(), "security_bits": outcome.as_ref().ok(), "reason": outcome.as_ref().err().map(ToString::to_string),
        "old": hex(&old.id()), "new": hex(&new.id()),
    }));
    match outcome {
        Ok(bits) => {
            out.verdict(
                true,
                "accepted",
                ": both registrations have the same weights",
            );
            out.field("security", format_args!("{bits:.1} bits"));
            out.field("old", hex(&old.id()));
            out.field("new", hex(&new.id()));
            Ok(())
        }
        Err(reason) => {
            out.verdict(false, "rejected", format_args!(": {reason}"));
            Err(Failure {
                code: Code::Rejected,
                error: reason.into(),
            })
        }
    }
}

/// A model that can be named without registering it first.
#[derive(serde::Serialize)]
struct AvailableModel {
    name: String,
    /// `llm` or `embedding`.
    kind: &'static str,
    parameters: u64,
    /// The Hugging Face repository, or `None` if the model is built in.
    repository: Option<String>,
    /// Whether the download needs an access token.
    gated: bool,
}

fn available_models() -> Result<Vec<AvailableModel>, Failure> {
    let mut models = vec![
        AvailableModel {
            name: POCKET.to_owned(),
            kind: "llm",
            parameters: 3_700_000,
            repository: None,
            gated: false,
        },
        AvailableModel {
            name: "minilm".to_owned(),
            kind: "embedding",
            parameters: 22_700_000,
            repository: Some("sentence-transformers/all-MiniLM-L6-v2".to_owned()),
            gated: false,
        },
    ];
    models.extend(preset::all()?.into_iter().map(|preset| AvailableModel {
        name: preset.name,
        kind: "llm",
        parameters: preset.parameters,
        repository: Some(preset.repository),
        gated: preset.gated,
    }));
    Ok(models)
}

/// Lists the registered models and the presets.
fn list(out: &Out, home: &Home) -> Result<(), Failure> {
    out.heading("Registered models");
    let mut result = list_registered(out, home)?;
    let presets = available_models()?;
    result["presets"] = json!(presets);
    result["known"] = json!(known::all());
    out.json(&result);
    out.line("");
    out.heading("Presets, downloaded and registered on first use");
    for model in &presets {
        let parameters = match model.parameters as f64 {
            count @ 1e9.. => format!("{:.1}B", count / 1e9),
            count => format!("{:.0}M", count / 1e6),
        };
        let source = model.repository.as_deref().unwrap_or("built in");
        let gated = if model.gated { " (needs HF_TOKEN)" } else { "" };
        out.row(format_args!(
            "{:<24} {:<9} {parameters:>6}  {source}{gated}",
            model.name, model.kind
        ));
    }
    out.line("\nName any other model on Hugging Face as hf:OWNER/NAME.\n");
    out.heading("Known ids by release, which verify without weights");
    for known in known::all() {
        out.row(format_args!(
            "{:<14} {:<9} {}",
            known.preset,
            version_of(known.release),
            known.model_id
        ));
    }
    Ok(())
}

/// Prints the registered models as text, and returns them in their `--json` form.
fn list_registered(out: &Out, home: &Home) -> Result<Value, Failure> {
    let models = home
        .names()
        .into_iter()
        .map(|name| Ok((home.open(&name)?, name)))
        .collect::<Result<Vec<_>, Failure>>()?;
    let entry = |(model, name): &(ModelFolder, String)| json!({ "name": name, "model_id": hex(&model.id), "folder": model.path });
    let entries: Vec<Value> = models.iter().map(entry).collect();
    if models.is_empty() {
        out.line(format_args!(
            "no model is registered in {}; try `obelysk demo`",
            home.root().display()
        ));
    }
    for (model, name) in &models {
        out.row(format_args!("{name:<24} {}", hex(&model.id)));
    }
    for name in home.unfinished_names() {
        let folder = home.unfinished_folder(&name);
        let saved = format_size(register::folder_bytes(&folder));
        out.note(&format!(
            "`{name}` is not finished: `model register` resumes from the {saved} in {}",
            folder.display()
        ));
    }
    Ok(json!({ "home": home.root(), "models": entries }))
}

/// Token count for which `model show` computes security bits, unless the context is shorter.
const DEFAULT_SHOWN_TOKENS: usize = 128;

/// The description of a model's openings in `model show`.
pub(crate) struct Openings {
    /// The security of a proof in the model's default mode.
    pub bits: f64,
    /// The security of a proof with aggregated openings, and the heading under which it is printed.
    pub aggregated_bits: f64,
    pub title: &'static str,
    /// The number of segments in each layer group.
    pub group_sizes: Option<Vec<usize>>,
}

impl Openings {
    fn of_groups(model: &Registered, bits: f64) -> Self {
        Self {
            bits,
            aggregated_bits: bits,
            title: "With each group's opening",
            group_sizes: Some(model.groups().ranges().iter().map(Range::len).collect()),
        }
    }
}

/// Prints a model's dimensions, commitment parameters, fidelity, and security bits for a proof of
/// `tokens` tokens.
fn show(out: &Out, model: &ModelFolder, tokens: Option<usize>) -> Result<(), Failure> {
    let registered = &model.registered;
    let descriptor = &model.registered.descriptor;
    let tokens =
        tokens.unwrap_or_else(|| DEFAULT_SHOWN_TOKENS.min(descriptor.positions() as usize));
    let name = name_of(model);
    let proofs_left = ProofCounter::for_model(model).and_then(|counter| counter.remaining().ok());
    // A stored folder may have only the secret, which must not be copied to nodes.
    // Write the per-segment keys that nodes get instead.
    if proofs_left.is_some()
        && let Err(cause) = model.write_keys()
    {
        out.note(&cause);
    }
    // A budget lists the security bits of each challenge, and the weakest determines the result.
    let mode = registered.default_mode();
    let input = blank_input(descriptor, tokens);
    let statement = Statement::for_registered_suite(registered, input, mode as u8)?;
    let circuits = span_circuits(registered, &statement)?;
    let budget = soundness::budget(registered, mode, &circuits);
    let aggregated_budget =
        soundness::opening_budget(registered, registered.segments(&statement.input));
    let span_bits = soundness::minimum(&budget);
    let opening_bits = soundness::minimum(&aggregated_budget);
    let Openings {
        bits,
        aggregated_bits,
        title,
        group_sizes,
    } = stored::model::openings(registered, &circuits, span_bits, opening_bits)
        .unwrap_or_else(|| Openings::of_groups(registered, opening_bits.min(span_bits)));
    let trees = trees_name(registered);
    let seed_grinding = stretching::seed_grinding(registered, &statement)?;
    let fidelity = fidelity_report(out, model);
    let roots: Vec<Option<String>> = registered
        .roots
        .iter()
        .map(|root| root.as_ref().map(|r| hex(r)))
        .collect();
    let table = |budget: &[soundness::Entry]| -> Vec<Value> {
        let row = |entry: &soundness::Entry| json!({ "segment": entry.segment, "challenge": entry.challenge, "bits": entry.bits, "grinding": entry.grinding });
        budget.iter().map(row).collect()
    };
    let parts = descriptor.int16().map_or(&[][..], |model| &model.layers);
    let experts = parts.iter().find_map(|part| part.features.experts);
    let slices = parts.iter().filter_map(|part| part.features.slice).count();
    let delta_rules: Vec<_> = (parts.iter())
        .filter_map(|part| part.features.delta_rule.as_ref())
        .collect();
    // A sliced layer has one slice with attention or the delta rule.
    let layers = descriptor.layer_count() + delta_rules.len()
        - parts.iter().filter(|part| !part.has_attention()).count();
    let generation = GenerationNotes::of(model);
    out.json(&json!({
        "generation": generation,
        "model_id": hex(&model.id), "name": name, "folder": model.path, "manifest": hex(&registered.manifest),
        "vocab": descriptor.vocab(), "positions": descriptor.positions(), "width": descriptor.width(), "heads": descriptor.heads(), "head_dim": descriptor.head_dim(),
        "ffn": descriptor.ffn(), "layers": layers, "slices": slices, "segments": segment_count(descriptor),
        "row_log": descriptor.row_log(), "blowup_log": descriptor.blowup_log(), "tile_logs": [descriptor.tile_k_log(), descriptor.tile_n_log()],
        "queries": registered.security.queries, "grinding": { "seed": seed_grinding, "fold": registered.security.g_fold, "query": registered.security.g_query },
        "suite": registered.suite(), "functions": registered.tables.map(|root| hex(&root)), "roots": roots, "tokens": tokens, "security_bits": bits, "security": table(&budget),
        "hidden": registered.has_hidden_weights(), "proofs_left": proofs_left, "joint_security_bits": aggregated_bits, "joint_security": table(&aggregated_budget), "fidelity": fidelity,
        "format": encode::version(descriptor), "one_answer": registered.fixes_one_answer(), "trees": trees, "groups": group_sizes,
        "delta_rule": delta_rules.first().map(|rule| json!({ "layers": delta_rules.len(), "key_heads": rule.key_heads, "value_heads": rule.heads.len(), "head_dim": rule.head_dim })),
        "experts": experts.map(|experts| json!({ "count": experts.count, "active": experts.active })),
    }));
    out.heading(&format!("{name} ({})", model.path.display()));
    out.field("model id", hex(&model.id));
    out.field("manifest", hex(&registered.manifest));
    out.field("format", stored::format_name(trees));
    out.field("hash suite", suite_name(registered.suite()));
    let condition = if registered.fixes_one_answer() {
        "regardless of who registered the model"
    } else {
        "if the model passes `obelysk model check`"
    };
    out.field("answers", format_args!("one per input, {condition}"));
    out.field(
        "dimensions",
        format_args!(
            "width {}, {} heads of {}, inner width {}, {} layers",
            descriptor.width(),
            descriptor.heads(),
            descriptor.head_dim(),
            descriptor.ffn(),
            layers
        ),
    );
    if slices > 0 {
        out.field("slices", format_args!("{slices} in all layers"));
    }
    if let Some(rule) = delta_rules.first() {
        out.field(
            "delta rule",
            format_args!(
                "in {} layers, with {} key and {} value heads of {}",
                delta_rules.len(),
                rule.key_heads,
                rule.heads.len(),
                rule.head_dim
            ),
        );
    }
    if let Some(experts) = experts {
        out.field(
            "experts",
            format_args!("{} of {} for each token", experts.active, experts.count),
        );
    }
    out.field(
        "input",
        format_args!(
            "vocabulary {}, positions {}",
            descriptor.vocab(),
            descriptor.positions()
        ),
    );
    for (label, text) in generation.lines() {
        out.field(label, text);
    }
    if !generation.length.is_empty() {
        let limits = generation.length.join(", ");
        out.field(
            "answer length",
            format_args!("the model recommends {limits}, but each request has its own limit"),
        );
    }
    // `row_log` is the log2 of a committed row's length, and `blowup_log` the log2 of the code's
    // expansion factor.
    out.field(
        "code",
        format_args!(
            "rows of 2^{}, rate 1/{}, {} queries",
            descriptor.row_log(),
            1u32 << descriptor.blowup_log(),
            registered.security.queries
        ),
    );
    if let Some(sizes) = &group_sizes {
        let count = sizes.len();
        out.field(
            "groups",
            format_args!("{count}, with {sizes:?} segments; one node proves each group"),
        );
    }
    if let Some(max_proofs) = registered.max_proofs() {
        let left = proofs_left.map_or_else(String::new, |left| {
            format!(", {left} of {max_proofs} proofs are left")
        });
        out.field("weights", format_args!("hidden{left}"));
    }
    if out.verbose() {
        let version = encode::version(descriptor);
        out.field("encoding", format_args!("registration version {version}"));
        out.heading("Weight roots");
        for (circuit, root) in statement.circuits.iter().zip(&roots) {
            out.field(&circuit.name, root.as_deref().unwrap_or("no weights"));
        }
    }
    out.heading(&format!("Security at {tokens} tokens: {bits:.1} bits"));
    print_security(out, &budget);
    out.heading(&format!("{title}: {aggregated_bits:.1} bits"));
    print_security(out, &aggregated_budget);
    match &fidelity {
        Some(report) => print_fidelity(out, report),
        None => out.line(
            "No fidelity report: it is invalid, or the model has hidden weights or was registered \
             from integer weights.",
        ),
    }
    Ok(())
}

/// With `--verbose`, prints the weakest challenge of each kind. The others are left out, because
/// segments differ little.
fn print_security(out: &Out, budget: &[soundness::Entry]) {
    if !out.verbose() {
        return;
    }
    let mut weakest_per_kind: Vec<&soundness::Entry> = Vec::new();
    for entry in budget {
        let total = |entry: &soundness::Entry| entry.bits + f64::from(entry.grinding);
        match weakest_per_kind
            .iter_mut()
            .find(|weakest| weakest.challenge == entry.challenge)
        {
            Some(weakest) if total(entry) < total(weakest) => *weakest = entry,
            Some(_) => {}
            None => weakest_per_kind.push(entry),
        }
    }
    for entry in weakest_per_kind {
        out.row(format_args!(
            "  {:>6.1} + {:>2} bits  {} ({})",
            entry.bits, entry.grinding, entry.challenge, entry.segment
        ));
    }
}

/// Returns the model's fidelity report, if it exists and the model id covers it.
pub(crate) fn fidelity_report(out: &Out, model: &ModelFolder) -> Option<Value> {
    let report = ModelFiles::of(model).fidelity();
    report.unwrap_or_else(|error| {
        out.note(&format!("the fidelity report is left out: {error}"));
        None
    })
}

/// Prints a fidelity report. Another release may have written it, so every field is treated as
/// optional.
pub(crate) fn print_fidelity(out: &Out, report: &Value) {
    let number = |path: &str| {
        report
            .pointer(path)
            .and_then(Value::as_f64)
            .unwrap_or(f64::NAN)
    };
    out.heading("Fidelity to the float model");
    if let Some(format) = report["dequantised_from"].as_str() {
        out.field(
            "float model",
            format_args!(
                "the weights dequantised from {}, not the original checkpoint",
                format.escape_debug()
            ),
        );
    }
    if report["omits_vision_tower"] == true {
        out.field("vision tower", "left out: this model reads only text");
    }
    let is_decoder = report.get("top1_agreement").is_some();
    if is_decoder {
        print_decoder_fidelity(out, &number);
    }
    let mean = number("/embedding/mean");
    let worst = number("/embedding/worst");
    if report.get("label_agreement").is_some() {
        let error = 100.0 * number("/relative_logit_error");
        let worst = number("/worst_logit_error");
        out.field(
            "logits",
            format_args!("off by {error:.2} %, and by {worst:.3} at most"),
        );
        let share = 100.0 * number("/label_agreement");
        out.field(
            "label",
            format_args!("the same for {share:.1} % of {} inputs", number("/inputs")),
        );
    } else if !is_decoder {
        out.field(
            "embedding",
            format_args!(
                "cosine {mean:.6} mean, {worst:.6} worst of {} sentences",
                number("/sentences")
            ),
        );
    }
    if !out.verbose() {
        return;
    }
    let layers = report
        .get("layers")
        .and_then(Value::as_array)
        .map(Vec::as_slice)
        .unwrap_or_default();
    for (layer_index, layer) in layers.iter().enumerate() {
        let value = |name: &str| layer.get(name).and_then(Value::as_f64).unwrap_or(f64::NAN);
        // For an encoder, the first entry is the normalisation after the embedding.
        let name = match layer_index.checked_sub(usize::from(!is_decoder)) {
            Some(layer_index) => format!("layer{layer_index}"),
            None => "embed".to_owned(),
        };
        out.field(
            &name,
            format_args!(
                "cosine {:.6} mean, {:.6} worst",
                value("mean"),
                value("worst")
            ),
        );
    }
}

/// Prints the next-token metrics of a decoder's fidelity report.
fn print_decoder_fidelity(out: &Out, number: &dyn Fn(&str) -> f64) {
    let tokens = number("/tokens");
    out.field(
        "next token",
        format_args!(
            "matches the float model's at {:.2} % of {tokens} positions",
            100.0 * number("/top1_agreement")
        ),
    );
    let float = number("/float_perplexity");
    let integer = number("/integer_perplexity");
    let change = 100.0 * (integer / float - 1.0);
    out.field(
        "perplexity",
        format_args!("{integer:.3}, the float model's {float:.3} ({change:+.2} %)"),
    );
    out.field(
        "divergence",
        format_args!("{:.6} nats", number("/divergence")),
    );
    out.field(
        "length",
        format_args!(
            "holds for texts of up to {TEST_TEXT_TOKENS} tokens; `obelysk model check --tokens` \
             measures longer ones"
        ),
    );
    out.field(
        "logits",
        format_args!(
            "cosine {:.6} mean, {:.6} worst",
            number("/logits/mean"),
            number("/logits/worst")
        ),
    );
}
