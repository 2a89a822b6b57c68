//! Quantises an int8 decoder in memory. A model gets int8 weights only on request, or to keep a
//! stored id.

use crate::Error;
use crate::register::quantising::InMemoryModel;
use crate::register::{
    Basis, CHAIN_RATE, Format, Precision, QuantiseRequest, Quantiser, Weights, check_disk,
};
use obelysk_model::fidelity::{self, stored_report};
use obelysk_model::graph::decoder::FloatDecoder;
use obelysk_model::import::{ImportedModel, ModelConfig, read_config};
use obelysk_model::manifest::Texts;
use obelysk_model::quantise::{QuantiseOptions, quantise_int8};
use obelysk_model::steps::{Plan, StepError};
use obelysk_model::validate;
use obelysk_protocol::circuit::descriptor::Descriptor;
use std::path::Path;

/// Number of tokens per chunk of an int8 decoder's calibration or test text.
const CHUNK_TOKENS: usize = 256;
/// Number of chunks on which an int8 decoder is calibrated (4,096 tokens).
const CALIBRATION_CHUNKS: usize = 16;
/// Number of chunks on which an int8 decoder's fidelity is measured (11,264 tokens).
const TEST_CHUNKS: usize = 44;

/// Returns whether the request rules int8 weights out.
fn needs_int16(request: QuantiseRequest) -> bool {
    request.weights == Some(Weights::Int16)
        || request.basis == Some(Basis::Rotated)
        || request.precision == Some(Precision::Extended)
        || request.slice_weights.is_some()
}

/// Returns the plan of an int16 decoder, or `None` if the decoder gets int8 weights.
pub(crate) fn plan_unless_int8(
    request: QuantiseRequest,
    read_plan: impl FnOnce() -> Result<Plan, StepError>,
) -> Result<Option<Plan>, Error> {
    if request.weights == Some(Weights::Int8) {
        return Ok(None);
    }
    let plan = read_plan()?;
    // Format 2 cannot describe layer features, so its stored ids of such models are int8 decoders.
    let is_stored_as_int8 = request.format == Format::V2
        && plan.first_feature().is_some()
        && plan.config().quantisable().is_ok();
    Ok((needs_int16(request) || !is_stored_as_int8).then_some(plan))
}

/// Completes a request with the weights of the name's `existing` model, if those are int8, and with
/// the code rate for a contract.
///
/// Int16 weights keep their usual code rate, because [`CHAIN_RATE`] would take four times the hashing
/// to save a tenth of the transactions.
pub(crate) fn complete_request(
    mut request: QuantiseRequest,
    source: &Path,
    existing: Option<&Descriptor>,
    for_contract: bool,
) -> QuantiseRequest {
    if needs_int16(request) {
        return request;
    }
    if existing.and_then(Weights::of) == Some(Weights::Int8) {
        request.weights = Some(Weights::Int8);
    }
    let is_int8 = request.weights == Some(Weights::Int8)
        || matches!(read_config(source), Ok(ModelConfig::Encoder(_)));
    if for_contract && is_int8 {
        request.blowup_log = Some(CHAIN_RATE);
    }
    request
}

impl Quantiser<'_> {
    /// Quantises an int8 decoder. Calibration and fidelity use the texts in the model's folder if
    /// present, and the built-in texts otherwise.
    pub(crate) fn quantise_int8_decoder(
        &self,
        imported: &ImportedModel,
        options: &QuantiseOptions,
    ) -> Result<InMemoryModel, Error> {
        let graph = FloatDecoder::build(imported)?;
        let disk = self.progress_path.parent().unwrap_or(Path::new("."));
        check_disk(
            self.host,
            disk,
            "integer weights",
            validate::weight_count(&graph.config),
        )?;
        let texts = Texts::from_folder(self.source)?;
        let window = CHUNK_TOKENS.min(graph.config.positions);
        let chunks = |text: &str, max_chunks: usize| {
            imported.tokenizer.encode_chunks(text, window, max_chunks)
        };
        let calibration = chunks(&texts.calibration, CALIBRATION_CHUNKS)?;
        let bar = self
            .host
            .bar(graph.config.layers, "calibrating and rounding weights");
        let quantised = quantise_int8(&graph, &calibration, options, &|done, _| {
            bar.set_position(done as u64)
        });
        bar.finish();
        let quantised = quantised?;
        if let Some(report) = self.shipped_report.clone() {
            self.host
                .note("the built-in model's fidelity report is shipped with it, not measured here");
            return Ok(InMemoryModel {
                model: quantised.model,
                report,
                fidelity_verdict: Ok(()),
                texts,
            });
        }
        let fraction = quantised
            .scales
            .iter()
            .find(|s| s.name == "head")
            .map_or(0, |s| s.fraction);
        let spinner = self.host.spinner("measuring fidelity");
        let report = fidelity::compare_decoder(
            &graph,
            &quantised.model,
            fraction,
            &chunks(&texts.test, TEST_CHUNKS)?,
        );
        spinner.finish();
        let report = report?;
        Ok(InMemoryModel {
            model: quantised.model,
            report: stored_report(&report),
            fidelity_verdict: report.check(),
            texts,
        })
    }
}
