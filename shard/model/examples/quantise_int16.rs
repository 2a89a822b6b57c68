//! Quantises a decoder's folder to int16 step by step, and prints each layer's shifts and the
//! fidelity to the float model. Usage: `quantise_int16 FOLDER OUT [rotated|original]
//! [standard|extended] [full] [slice=WEIGHTS]`. The defaults are those of registration.

use obelysk_model::import::import_model;
use obelysk_model::manifest::write_generation_files;
use obelysk_model::quantise::QuantiseOptions;
use obelysk_model::steps::{Plan, Steps};
use obelysk_model::store;
use obelysk_protocol::circuit::descriptor::Sections;
use std::path::Path;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [folder, out, flags @ ..] = &args[..] else {
        return Err("usage: quantise_int16 FOLDER OUT [BASIS] [PRECISION] [full] [slice=N]".into());
    };
    let [folder, out] = [folder, out].map(Path::new);
    let mut plan = Plan::read(folder, &QuantiseOptions::default())?
        .with_sections(&Sections::default().with_one_witness())?;
    let has = |name: &str| flags.iter().any(|flag| flag == name);
    if let Some(weights) = flags.iter().find_map(|flag| flag.strip_prefix("slice=")) {
        plan = plan.with_slice_weights(weights.parse()?)?;
    }
    if has("rotated") || plan.is_rotated_by_default() && !has("original") {
        plan = plan.with_rotated_basis()?;
    }
    if has("extended") || plan.is_extended_by_default() && !has("standard") {
        plan = plan.with_extended_precision();
    }
    let plan = if has("full") {
        plan.with_full_test_text()?
    } else {
        plan.sample().unwrap_or(plan)
    };
    let steps = Steps::new(plan.clone(), &import_model(folder)?.tensors)?;
    let mut inputs = vec![Vec::new()];
    let mut summaries = Vec::new();
    for segment in 0..plan.segments() - 1 {
        let scanned = steps.scan(segment, &inputs[segment])?;
        inputs.push(scanned.stream);
        summaries.push(scanned.summary);
    }
    std::fs::create_dir_all(out)?;
    let mut descriptions = Vec::new();
    let mut statistics = Vec::new();
    let mut streams = Vec::new();
    for (segment, settings) in plan.choose(&summaries)?.iter().enumerate() {
        let part = steps.quantise(segment, settings, &inputs[segment])?;
        let measured = steps.measure(segment, &part.description, &part.weights, &streams)?;
        store::write_segment(out, segment, &part.weights)?;
        descriptions.push(part.description);
        statistics.push(measured.statistics);
        streams = measured.streams;
    }
    let assembled = plan.assemble(&descriptions, &statistics)?;
    store::write_descriptor(out, &assembled.descriptor)?;
    write_generation_files(folder, out, plan.tokenizer())?;
    std::fs::write(out.join("fidelity.json"), &assembled.report)?;
    let model = assembled.descriptor.int16().ok_or("not an int16 decoder")?;
    let report = &assembled.fidelity;
    for (layer, cosine) in model.layers.iter().zip(&report.layers) {
        println!(
            "eps {} stream {} scores {} mix {} o {}+{} product {:?} down {}+{} error {:.1e}",
            layer.ffn_norm.eps,
            layer.features.stream_shift,
            layer.score_shift,
            layer.features.mix_fraction,
            layer.o.low,
            layer.o.shift,
            layer.gated,
            layer.down.low,
            layer.down.shift,
            1.0 - cosine.mean
        );
    }
    println!(
        "{} stream bits, {} tokens: {:.2} % agree, {:.6} nats, perplexity {:.3} -> {:.3}",
        model.stream_log,
        report.tokens,
        100.0 * report.top1_agreement,
        report.divergence,
        report.float_perplexity,
        report.integer_perplexity
    );
    Ok(())
}
