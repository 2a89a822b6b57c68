//! Quantises a Hugging Face model folder and prints the chosen scales and the fidelity to the float
//! model. Usage: `quantise FOLDER [OUT]`.
//!
//! Environment variables: `HR` sets the headroom (a safety factor on the calibrated ranges), `RW`
//! the right shift of an encoder's residual sums, and `PIECES` the maximum number of chunks on
//! which a decoder is evaluated.

use obelysk_model::calibrate::{self, calibrate};
use obelysk_model::fidelity;
use obelysk_model::graph::Graph;
use obelysk_model::graph::decoder::FloatDecoder;
use obelysk_model::import::{ImportedModel, ModelConfig, import_model};
use obelysk_model::quantise::{QuantiseOptions, quantise, quantise_int8};
use std::path::Path;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut args = std::env::args().skip(1);
    let folder = args.next().ok_or("usage: quantise FOLDER [OUT]")?;
    let imported = import_model(Path::new(&folder))?;
    if matches!(imported.config, ModelConfig::Decoder(_)) {
        return run_decoder(Path::new(&folder), &imported, args.next());
    }
    let graph = Graph::from_imported(&imported)?;
    let positions = imported.config.positions();
    let ranges = calibrate(
        &graph,
        &imported.tokenizer,
        positions,
        calibrate::builtin_sentences(),
    )?;
    let quantised = quantise(
        &graph,
        &ranges,
        &QuantiseOptions {
            headroom: std::env::var("HR").map_or(1.3, |v| v.parse().unwrap()),
            residual_shift: std::env::var("RW").map_or(5, |v| v.parse().unwrap()),
            ..QuantiseOptions::default()
        },
    )?;
    for scale in &quantised.scales {
        println!("{}", serde_json::to_string(scale)?);
    }
    if let Some(out) = args.next() {
        quantised
            .model
            .save(Path::new(&out), Some(&imported.tokenizer))?;
    }
    let report = fidelity::measure(
        &graph,
        &imported.tokenizer,
        &quantised.model,
        fidelity::builtin_sentences(),
    )?;
    println!("{}", serde_json::to_string_pretty(&report)?);
    Ok(())
}

/// Quantises a decoder. Calibrates on the folder's `calibration.txt` and measures fidelity on its
/// `eval.txt`, in chunks of 256 tokens.
fn run_decoder(
    folder: &Path,
    imported: &ImportedModel,
    out: Option<String>,
) -> Result<(), Box<dyn std::error::Error>> {
    let graph = FloatDecoder::build(imported)?;
    let chunks =
        |name: &str, max_chunks: usize| -> Result<Vec<Vec<u32>>, Box<dyn std::error::Error>> {
            Ok(imported.tokenizer.encode_chunks(
                &std::fs::read_to_string(folder.join(name))?,
                256,
                max_chunks,
            )?)
        };
    let options = QuantiseOptions {
        headroom: std::env::var("HR").map_or(1.3, |v| v.parse().unwrap()),
        ..QuantiseOptions::default()
    };
    let started = std::time::Instant::now();
    let quantised = quantise_int8(
        &graph,
        &chunks("calibration.txt", 16)?,
        &options,
        &|l, n| eprintln!("layer {l} of {n}"),
    )?;
    println!("quantised in {:.1} s", started.elapsed().as_secs_f64());
    for scale in &quantised.scales {
        println!("{}", serde_json::to_string(scale)?);
    }
    if let Some(out) = out {
        quantised
            .model
            .save(Path::new(&out), Some(&imported.tokenizer))?;
    }
    let fraction = quantised
        .scales
        .iter()
        .find(|s| s.name == "head")
        .map_or(0, |s| s.fraction);
    let max_chunks = std::env::var("PIECES").map_or(40, |v| v.parse().unwrap());
    let report = obelysk_model::fidelity::compare_decoder(
        &graph,
        &quantised.model,
        fraction,
        &chunks("eval.txt", max_chunks)?,
    )?;
    println!(
        "{} in {:.1} s",
        serde_json::to_string_pretty(&report)?,
        started.elapsed().as_secs_f64()
    );
    Ok(())
}
