//! Checks that the calls for a published encoder (all-MiniLM-L6-v2) fit in the contract's
//! transactions. Proving takes minutes, so this test uses the forecast, which
//! `encoder_programs_agree_with_the_verifier` compares with real sessions.

use crate::programs::weightless_registration;
use obelysk_chain::calls::MAX_CARRIED;
use obelysk_chain::{Shape, programs};
use obelysk_model::calibrate::{builtin_sentences, calibrate};
use obelysk_model::graph::Graph;
use obelysk_model::import::import_model;
use obelysk_model::quantise::{QuantiseOptions, quantise};
use obelysk_protocol::verifier::registered::{Registered, SecurityParams};
use obelysk_starknet::forecast::{Forecast, typical_positions};
use std::path::PathBuf;

const TEXT: &str = "the war was over and they went home";
/// The size of a call hardly depends on the calibration.
const CALIBRATION_SENTENCES: usize = 16;

#[test]
#[ignore = "long: registers MiniLM under Poseidon"]
fn a_published_encoder_fits_a_session() {
    let Some(folder) = std::env::var_os("OBELYSK_MINILM").map(PathBuf::from) else {
        eprintln!("SKIPPED: set OBELYSK_MINILM to a folder with all-MiniLM-L6-v2");
        return;
    };
    let imported = import_model(&folder).unwrap();
    let graph = Graph::from_imported(&imported).unwrap();
    let sentences = builtin_sentences().take(CALIBRATION_SENTENCES);
    let ranges = calibrate(
        &graph,
        &imported.tokenizer,
        imported.config.positions(),
        sentences,
    )
    .unwrap();
    let options = QuantiseOptions::default();
    let descriptor = quantise(&graph, &ranges, &options)
        .unwrap()
        .model
        .descriptor;
    let model = Registered {
        security: SecurityParams::standard(options.blowup_log),
        ..weightless_registration(descriptor)
    };
    let shape = Shape::Text(imported.tokenizer.encode(TEXT).unwrap().len());
    let programs = programs(&model, &shape).unwrap();
    let forecast = Forecast::from_programs(
        &model,
        &shape,
        &programs,
        &typical_positions(&model.opening()),
        MAX_CARRIED,
    )
    .unwrap();
    assert_eq!(
        programs.len(),
        8,
        "the embedding, six layers and the output"
    );
    assert!(
        forecast.oversized().is_empty(),
        "{:?}",
        forecast.oversized()
    );
}
