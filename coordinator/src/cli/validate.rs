//! `obelysk model validate`: is a model whole, can it be proved, and what does that take. Nothing is written.

use super::args::SourceArgs;
use super::exit::{Code, Failure};
use super::home::Home;
use super::output::{Out, size};
use super::register;
use obelysk_model::fetch::{Source, space};
use obelysk_model::preset::Preset;
use obelysk_model::validate::{self, Cost, Costs, DEFAULT_RATE, Needs, Outcome, Question, Validation};
use obelysk_node::model_folder::REGISTERED_FILE;
use serde_json::json;
use std::path::Path;

/// Bytes per parameter of the published float models.
const FLOAT_BYTES: u64 = 2;

/// Checks a source; a failed check is a rejection.
pub fn run(out: &Out, home: &Home, from: &SourceArgs, tokens: usize, rate: Option<f64>) -> Result<(), Failure> {
    let (source, preset) = register::source(from)?;
    let question = Question { tokens, rate: rate.map_or(DEFAULT_RATE, |millions| millions * 1e6) };
    let folder = match &source {
        Source::Folder(folder) => folder.clone(),
        _ => register::cached(home, &source),
    };
    let mut v = match (&preset, folder.is_dir()) {
        (preset, true) => {
            let spinner = out.spinner(format!("reading {}", folder.display()));
            let v = validate::folder(&folder, preset.as_ref(), question);
            spinner.finish_and_clear();
            v
        }
        (Some(preset), false) => by_shape(preset, question),
        (None, false) => {
            let text = format!("{} is not here yet; run `obelysk model fetch {}` first", source.label(), source.label());
            return Err(Failure::input(text));
        }
    };
    let mut costs = v.needs.as_ref().and_then(|needs| match &preset {
        Some(preset) if !folder.is_dir() => Some(Costs::of_shape(&validate::preset_config(preset), needs)),
        _ => Costs::of_folder(&folder, needs),
    });
    if let Some((needs, costs)) = v.needs.as_mut().zip(costs.as_mut()) {
        agree_on_proving_time(needs, costs, rate.is_some());
    }
    // What is registered takes no more.
    if let Some(costs) = costs.as_ref().filter(|_| !folder.join(REGISTERED_FILE).is_file()) {
        let download = preset.as_ref().filter(|_| !folder.is_dir()).map_or(0, |p| p.parameters.saturating_mul(FLOAT_BYTES));
        v.add("free disk", disk(home, costs.register.disk_bytes.saturating_add(download)));
    }
    print(out, &source, &folder, &v, costs.as_ref());
    if v.passed() {
        return Ok(());
    }
    let error = anyhow::anyhow!("{} does not pass", source.label());
    Err(Failure { code: Code::Rejected, error })
}

/// Gives both estimates one proving time: that of a rate which the user measured, else the one that follows from the circuits' sizes.
fn agree_on_proving_time(needs: &mut Needs, costs: &mut Costs, rate_given: bool) {
    if rate_given {
        costs.prove.core_seconds = needs.core_seconds;
    } else {
        needs.core_seconds = costs.prove.core_seconds;
        needs.rate = needs.parameters as f64 * needs.tokens as f64 / needs.core_seconds;
    }
}

/// What can be said of a preset that is not here.
fn by_shape(preset: &Preset, question: Question) -> Validation {
    let mut v = validate::preset(preset, question);
    let download = size(preset.parameters.saturating_mul(FLOAT_BYTES));
    let gated = if preset.gated { ", with an access token in HF_TOKEN," } else { "" };
    let name = &preset.name;
    v.skip("files", &format!("not here yet: `obelysk model fetch --preset {name}`{gated} downloads about {download}"));
    v
}

/// Whether so many bytes fit below the home folder.
fn disk(home: &Home, bytes: u64) -> Result<String, String> {
    let place = home.root().ancestors().find(|p| p.is_dir()).unwrap_or(Path::new("/"));
    let free = space::free(place).map_err(|e| format!("cannot ask {} for its free space: {e}", place.display()))?;
    // An interrupted registration may be this model's. Registering checks again, when it knows.
    let saved = home.unfinished_names().iter().map(|name| register::folder_bytes(&home.unfinished(name))).max().unwrap_or(0);
    let needed = bytes.saturating_sub(saved).saturating_add(space::RESERVE_BYTES);
    let found = format!("{} free at {}, about {} needed to register", size(free), place.display(), size(needed));
    if needed <= free { Ok(found) } else { Err(format!("{found}; free some, or pass --home on another disk")) }
}

fn print(out: &Out, source: &Source, folder: &Path, v: &Validation, costs: Option<&Costs>) {
    out.json(&json!({
        "source": source.label(), "folder": folder, "passed": v.passed(), "checks": v.checks, "estimates": v.needs,
        "costs": costs,
    }));
    out.heading(&format!("{}: {}", source.label(), if v.passed() { "passes" } else { "does not pass" }));
    for check in &v.checks {
        let mark = match check.outcome {
            Outcome::Passed => console::style("passed ").green(),
            Outcome::Failed => console::style("FAILED ").red().bold(),
            Outcome::Skipped => console::style("skipped").dim(),
        };
        out.line(format_args!("  {mark}  {:<20} {}", check.name, check.detail));
    }
    if let Some(needs) = &v.needs {
        estimates(out, needs, costs);
    }
}

fn cost_line(out: &Out, task: &str, cost: &Cost, remark: &str) {
    let time = match cost.core_seconds {
        ..10.0 => format!("{:.1} core-seconds", cost.core_seconds),
        ..3600.0 => format!("{:.0} core-seconds", cost.core_seconds),
        _ => format!("{:.1} core-hours", cost.core_seconds / 3600.0),
    };
    out.field(task, format_args!("{time}, {} of memory{remark}, {} of disk", size(cost.memory_bytes), size(cost.disk_bytes)));
}

fn estimates(out: &Out, n: &Needs, costs: Option<&Costs>) {
    out.heading(&format!("Estimated, not measured, for {} tokens", n.tokens));
    out.field("weights", format_args!("{:.1} M int{}", n.parameters as f64 / 1e6, n.weight_bits));
    if let Some(costs) = costs {
        cost_line(out, "register", &costs.register, "");
        costs.generate.iter().for_each(|cost| cost_line(out, "generate", cost, " over all machines"));
        cost_line(out, "prove", &costs.prove, " a node");
    }
    let largest = format!("{} for the largest segment, `{}`", size(n.memory_bytes), n.largest);
    out.field("memory per node", format_args!("{largest}; one process with all segments takes more"));
    let weights = format!("{} int{} weights", size(n.weight_bytes), n.weight_bits);
    out.field("disk", format_args!("{weights}, {} encoded weights", size(n.codeword_bytes)));
    let rate = format!("{:.0} M weights x tokens per second and core", n.rate / 1e6);
    out.field("proving rate", format_args!("{rate} (--rate takes what `bench` measures)"));
    for s in &n.segments {
        let text = format!(
            "{:>3} x {:>11} memory, {:>11} weights, {:>11} encoded, 2^{} leaves",
            s.count,
            size(s.memory_bytes),
            size(s.weight_bytes),
            size(s.codeword_bytes),
            s.leaves.trailing_zeros()
        );
        out.field(&s.name, text);
    }
}
