//! `obelysk model validate`: checks that a model is complete and can be proved, and estimates the
//! resources that this needs. It never downloads a preset or an `hf:` model.

pub(crate) mod layout;
mod sample;
pub(crate) mod steps;
mod timing;

use super::register::{self, LocalSource};
use crate::cli::args::{SourceArgs, parse_token_count};
use crate::cli::common::exit::{Code, Failure};
use crate::cli::common::home::Home;
use crate::cli::common::output::{Out, format_size};
use crate::cli::starknet::model_cost::ModelCost;
use clap::Args;
use layout::LayoutSummary;
use obelysk_coordinator::SdkExtension;
use obelysk_model::fetch::{Source, space};
use obelysk_model::import::{ModelConfig, read_config};
use obelysk_model::preset::Preset;
use obelysk_model::validate::internal::ProofSize;
use obelysk_model::validate::{
    self, Cost, Costs, DEFAULT_RATE, Outcome, ResourceEstimate, Validation,
};
use obelysk_protocol::circuit::Sequence;
use obelysk_runtime::extension::Extension as _;
use obelysk_runtime::models::model_folder::REGISTERED_FILE;
use obelysk_runtime::register::contract;
use obelysk_sdk::RegisterOptions;
use serde_json::json;
use std::path::Path;
use steps::{RunReport, StepArgs};
use timing::Timing;

/// Bytes per parameter of the published float models.
const BYTES_PER_FLOAT_PARAMETER: u64 = 2;

/// Arguments of `model validate`.
#[derive(Debug, Args)]
#[command(mut_arg("base", |base| base.conflicts_with("preset")))]
pub(crate) struct ValidateArgs {
    /// The model to check.
    #[command(flatten)]
    from: SourceArgs,
    #[command(flatten)]
    base: register::BaseArgs,
    /// Number of tokens per proof to assume in the estimate.
    #[arg(long, default_value_t = 128, value_parser = parse_token_count)]
    tokens: usize,
    /// Number of those tokens that are prompts, which cost less than generated ones. It is raised
    /// if more than 4,096 would be generated.
    #[arg(long, value_name = "TOKENS", default_value_t = 0)]
    prompt_tokens: u32,
    #[command(flatten)]
    steps: StepArgs,
    /// Proving speed to assume, as reported by `bench`: millions of (weights × tokens) per
    /// second on one core.
    #[arg(long, value_parser = parse_rate, conflicts_with = "StepArgs")]
    rate: Option<f64>,
    /// Time a small proof, which takes a few seconds, and scale the estimates to this machine.
    #[arg(long, conflicts_with = "rate")]
    measure: bool,
    /// Also check that a contract could verify this float model, and estimate the fees.
    #[arg(long = "for", value_name = "PURPOSE", value_parser = ["starknet"])]
    purpose: Option<String>,
}

fn parse_rate(text: &str) -> Result<f64, String> {
    text.parse()
        .ok()
        .filter(|r: &f64| r.is_finite() && *r > 0.0)
        .ok_or_else(|| "give a positive number".to_owned())
}

/// Runs `model validate`. A failed check gives the exit code for a rejection.
pub(crate) fn run(out: &Out, home: &Home, args: ValidateArgs) -> Result<(), Failure> {
    let ValidateArgs {
        from: source_args,
        base,
        tokens,
        prompt_tokens,
        steps,
        rate,
        measure,
        purpose,
    } = args;
    // By default, a continued proof generates all the tokens that it does not inherit.
    let prompt_tokens = match (prompt_tokens, steps.inherited_tokens) {
        (0, Some(inherited)) => inherited.saturating_add(1),
        _ => prompt_tokens,
    };
    let size = ProofSize::with_prompt(tokens, prompt_tokens as usize);
    let answer = size.checked_rows() as u32;
    let run = steps.run(Sequence::greedy(tokens as u32 + 1 - answer, answer))?;
    let file = match &source_args.source {
        Some(source) => LocalSource::open_if_unpacked(out, home, &base.source(source))?,
        None => None,
    };
    let (source, preset) = match &file {
        Some(file) => (Source::Folder(file.folder().to_owned()), None),
        None => resolve(out, home, source_args)?,
    };
    let assumed_rate = rate.map_or(DEFAULT_RATE, |millions| millions * 1e6);
    let folder = match &source {
        Source::Folder(folder) => folder.clone(),
        _ => register::cache_folder(home, &source),
    };
    let mut validation = match (&preset, folder.is_dir()) {
        (preset, true) => {
            let spinner = out.spinner(format!("reading {}", folder.display()));
            let validation =
                validate::folder_for_size(&folder, preset.as_ref(), size, assumed_rate);
            spinner.finish_and_clear();
            validation
        }
        (Some(preset), false) => validate_by_shape(preset, size, assumed_rate),
        (None, false) => {
            let text = format!(
                "{} has not been downloaded; run `obelysk model fetch {}` first",
                source.label(),
                source.label()
            );
            return Err(Failure::input(text));
        }
    };
    // `needs` is the estimate of the resources for proving. `costs` gives the time, memory and disk
    // space for each of registering, generating and proving.
    let mut costs = validation
        .needs
        .as_ref()
        .and_then(|estimate| match &preset {
            Some(preset) if !folder.is_dir() => {
                let config = validate::preset_config(preset);
                Some(Costs::for_shape_and_size(&config, estimate, size))
            }
            _ => Costs::for_folder_and_size(&folder, estimate, size),
        });
    let sample = measure.then(|| sample::measure_core_seconds(out));
    let mut timing = Timing::new(sample.transpose()?);
    let mut layout = None;
    let mut run_report = None;
    if let Some((estimate, costs)) = validation.needs.as_mut().zip(costs.as_mut()) {
        let recipe = home.defaults().recipe;
        let longest = run.as_ref().map_or(tokens, |run| run.last().tokens());
        let model = layout::registration(&folder, preset.as_ref(), longest, recipe);
        if let Ok(model) = &model {
            timing.count(model, &folder, size);
            run_report = run.map(|run| timing.price_run(model, &folder, &run));
        }
        timing.apply(estimate, costs, rate.is_some());
        match model.and_then(|model| layout::apply(&model, size, estimate, costs)) {
            Ok(summary) => {
                layout = Some(summary);
                // That check sized the largest segment before the layout was known.
                for check in validation
                    .checks
                    .iter_mut()
                    .filter(|check| check.name == "circuits")
                {
                    check.detail = "built successfully".to_owned();
                }
            }
            Err(failure) => validation.add("layout", Err(failure.error)),
        }
    }
    if let Some(report) = &run_report {
        let detail = report.as_ref().map(|_| "built successfully".to_owned());
        validation.add("continued proofs", detail);
    }
    if purpose.is_some() {
        let cost = starknet_cost(home, &folder, preset.as_ref());
        validation.add("on Starknet", cost.map_err(|failure| failure.error));
    }
    // A model that is already registered needs no more disk space.
    if let Some(costs) = costs
        .as_ref()
        .filter(|_| !folder.join(REGISTERED_FILE).is_file())
    {
        let download_bytes = preset
            .as_ref()
            .filter(|_| !folder.is_dir())
            .map_or(0, |preset| {
                preset.parameters.saturating_mul(BYTES_PER_FLOAT_PARAMETER)
            });
        validation.add(
            "free disk",
            check_disk_space(
                home,
                costs.register.disk_bytes.saturating_add(download_bytes),
            ),
        );
    }
    let path = file.as_ref().map_or(&*folder, LocalSource::path);
    let label = match &file {
        Some(adapter) if adapter.base_path().is_some() => {
            format!("adapter {}", path.file_name().unwrap_or_default().display())
        }
        Some(_) => format!("file {}", path.file_name().unwrap_or_default().display()),
        None => source.label(),
    };
    let estimates = Estimates {
        costs,
        layout,
        timing,
        run: run_report.and_then(Result::ok),
    };
    print_report(out, &label, path, &validation, &estimates);
    if validation.passed() {
        return Ok(());
    }
    let error = anyhow::anyhow!("{label} failed validation");
    Err(Failure {
        code: Code::Rejected,
        error,
    })
}

/// Describes the fees that the model's shape would have after `model register --for starknet`.
fn starknet_cost(home: &Home, folder: &Path, preset: Option<&Preset>) -> Result<String, Failure> {
    let config = match preset {
        Some(preset) if !folder.is_dir() => ModelConfig::Decoder(validate::preset_config(preset)),
        _ => read_config(folder)?,
    };
    let forecast = contract::forecast(
        &config,
        &RegisterOptions::default(),
        home.defaults().recipe,
        &|model, input| SdkExtension::default().check_contract(model, input),
    )?;
    let cost = ModelCost::new(&forecast).map_err(Failure::input)?;
    Ok(cost.lines().join("; "))
}

/// Resolves the model to validate. A preset that is not registered is not looked up, because that
/// would download it, and its estimate is most useful before the download.
fn resolve(out: &Out, home: &Home, args: SourceArgs) -> Result<(Source, Option<Preset>), Failure> {
    let is_model_name = |name: &&str| {
        let is_preset = register::find_preset(name).is_some()
            && !home.names().iter().any(|known| known == name);
        home.model(name).is_ok() && !Path::new(name).exists() && !is_preset
    };
    match args.source.as_deref().filter(is_model_name) {
        Some(name) => Ok((Source::Folder(register::open(out, home, name)?.path), None)),
        None => register::parse_source(&args.with_preset_name()),
    }
}

/// Validates a preset that has not been downloaded, using only its shape.
fn validate_by_shape(preset: &Preset, size: ProofSize, rate: f64) -> Validation {
    let mut validation = validate::preset_for_size(preset, size, rate);
    let download_size = format_size(preset.parameters.saturating_mul(BYTES_PER_FLOAT_PARAMETER));
    let token_hint = if preset.gated {
        ", with an access token in HF_TOKEN,"
    } else {
        ""
    };
    let name = &preset.name;
    validation.skip(
        "files",
        &format!(
            "not downloaded yet: `obelysk model fetch --preset {name}`{token_hint} downloads \
             about {download_size}"
        ),
    );
    validation
}

/// Checks that the disk of the home folder has `bytes` of free space. Either way, it returns the
/// detail for the check's line in the report.
fn check_disk_space(home: &Home, bytes: u64) -> Result<String, String> {
    let path = home
        .root()
        .ancestors()
        .find(|ancestor| ancestor.is_dir())
        .unwrap_or(Path::new("/"));
    let free_bytes = space::free(path)
        .map_err(|e| format!("cannot read the free space of {}: {e}", path.display()))?;
    // An interrupted registration may belong to this model, so its files are counted as already
    // written. Registration checks again once it knows whether they can be reused.
    let reusable_bytes = home
        .unfinished_names()
        .iter()
        .map(|name| register::folder_bytes(&home.unfinished_folder(name)))
        .max()
        .unwrap_or(0);
    let needed_bytes = bytes
        .saturating_sub(reusable_bytes)
        .saturating_add(space::RESERVE_BYTES);
    let detail = format!(
        "{} free at {}, about {} needed to register",
        format_size(free_bytes),
        path.display(),
        format_size(needed_bytes)
    );
    if needed_bytes <= free_bytes {
        Ok(detail)
    } else {
        Err(format!(
            "{detail}; free some, or pass --home on another disk"
        ))
    }
}

/// The estimates that the command adds to those of the library's validation.
struct Estimates {
    costs: Option<Costs>,
    layout: Option<LayoutSummary>,
    timing: Timing,
    /// Its times are in core-seconds.
    run: Option<RunReport<f64>>,
}

fn print_report(
    out: &Out,
    label: &str,
    folder: &Path,
    validation: &Validation,
    estimates: &Estimates,
) {
    let Estimates {
        costs,
        layout,
        timing,
        run,
    } = estimates;
    out.json(&json!({
        "source": label, "folder": folder, "passed": validation.passed(), "checks": validation.checks, "estimates": validation.needs,
        "costs": costs, "layout": layout, "timing": timing, "run": run,
    }));
    out.heading(&format!(
        "{label}: {}",
        if validation.passed() {
            "passed"
        } else {
            "failed"
        }
    ));
    for check in &validation.checks {
        let style = console::Style::new();
        let (mark, style) = match check.outcome {
            Outcome::Passed => ("  passed ", style.green()),
            Outcome::Failed => ("  FAILED ", style.red().bold()),
            Outcome::Skipped => ("  skipped", style.dim()),
        };
        out.styled(
            &style,
            mark,
            format_args!("  {:<20} {}", check.name, check.detail),
        );
    }
    if let Some(estimate) = &validation.needs {
        print_estimates(out, estimate, costs.as_ref(), timing);
    }
    if let Some(layout) = layout {
        let trees = layout.groups.map_or_else(
            || layout.trees.to_owned(),
            |count| format!("{count} groups, so one proof uses at most {count} nodes"),
        );
        out.field(
            "trees",
            format_args!(
                "{trees}; rows of 2^{}, rate 1/{}",
                layout.row_log,
                1u32 << layout.blowup_log
            ),
        );
    }
    if let Some(run) = run {
        out.heading("Estimated time of proving each step");
        run.print(out, format_core_seconds);
    }
}

fn format_core_seconds(seconds: f64) -> String {
    match seconds {
        ..10.0 => format!("{seconds:.1} core-seconds"),
        ..3600.0 => format!("{seconds:.0} core-seconds"),
        _ => format!("{:.1} core-hours", seconds / 3600.0),
    }
}

fn print_cost(out: &Out, task: &str, cost: &Cost, memory_scope: &str) {
    let time = format_core_seconds(cost.core_seconds);
    out.field(
        task,
        format_args!(
            "{time}, {} of memory{memory_scope}, {} of disk",
            format_size(cost.memory_bytes),
            format_size(cost.disk_bytes)
        ),
    );
}

fn print_estimates(out: &Out, estimate: &ResourceEstimate, costs: Option<&Costs>, timing: &Timing) {
    out.heading(&format!(
        "Estimated, not measured, for {} tokens",
        estimate.tokens
    ));
    out.field(
        "weights",
        format_args!(
            "{:.1} M int{}",
            estimate.parameters as f64 / 1e6,
            estimate.weight_bits
        ),
    );
    if let Some(costs) = costs {
        print_cost(out, "register", &costs.register, "");
        costs
            .generate
            .iter()
            .for_each(|cost| print_cost(out, "generate", cost, " over all machines"));
        print_cost(out, "prove", &costs.prove, " per node");
        let hint = if timing.is_measured() {
            ""
        } else {
            "; --measure scales them to this machine"
        };
        out.field("times for", format_args!("{}{hint}", timing.cpu));
    }
    out.field(
        "largest segment",
        format_args!(
            "`{}`, {} of memory",
            estimate.largest,
            format_size(estimate.memory_bytes)
        ),
    );
    let weights = format!(
        "{} int{} weights",
        format_size(estimate.weight_bytes),
        estimate.weight_bits
    );
    out.field(
        "disk",
        format_args!(
            "{weights}, {} encoded weights",
            format_size(estimate.codeword_bytes)
        ),
    );
    let rate = format!(
        "{:.0} M weights x tokens per second and core",
        estimate.rate / 1e6
    );
    out.field(
        "proving rate",
        format_args!("{rate} (pass the rate that `bench` measures with --rate)"),
    );

    for segment in estimate.segments.iter().filter(|_| out.verbose()) {
        let text = format!(
            "{:>3} x {:>11} memory, {:>11} weights, {:>11} encoded, 2^{} leaves",
            segment.count,
            format_size(segment.memory_bytes),
            format_size(segment.weight_bytes),
            format_size(segment.codeword_bytes),
            // This is the log2 of the number of leaves in the segment's LogUp tree, including
            // padding.
            segment.leaves.trailing_zeros()
        );
        out.field(&segment.name, text);
    }
}
