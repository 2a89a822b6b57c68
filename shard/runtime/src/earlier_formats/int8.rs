//! Decides whether a decoder gets int8 weights, and quantises it in memory.

use crate::error::{Error, RegistrationError};
use crate::host::Host;
use crate::register::quantising::{InMemoryModel, QuantiseOutput};
use crate::register::{
    Basis, CHAIN_RATE, FeaturePolicy, Format, Precision, QuantiseRequest, Quantiser, Weights,
    check_disk,
};
use obelysk_model::fidelity::{self, stored_report};
use obelysk_model::graph::decoder::FloatDecoder;
use obelysk_model::import::ImportedModel;
use obelysk_model::manifest::Texts;
use obelysk_model::quantise::{QuantiseError, QuantiseOptions, quantise_int8};
use obelysk_model::steps::{Plan, StepError};
use obelysk_model::validate;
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
    match read_plan() {
        plan if needs_int16(request) => Ok(Some(plan?)),
        // The architecture does not support int16 weights.
        Err(StepError::Quantise(QuantiseError::Step { .. })) => Ok(None),
        Ok(plan) if request.features.prefers_int8(&plan, request.format) => Ok(None),
        plan => Ok(Some(plan?)),
    }
}

impl FeaturePolicy {
    /// Returns whether the model gets int8 weights when the user has chosen no precision.
    fn prefers_int8(self, plan: &Plan, format: Format) -> bool {
        plan.first_feature().is_some()
            && (self != Self::Use || format == Format::V2)
            && plan.config().quantisable().is_ok()
    }
}

/// Quantises a model whose proofs a contract will verify.
///
/// Unless a precision was requested, int8 is tried first because its proofs are shorter. Int16
/// weights keep their usual code rate, because [`CHAIN_RATE`] would take four times the hashing to
/// save a tenth of the transactions.
pub(crate) fn quantise_for_contract(
    host: &dyn Host,
    quantiser: &mut Quantiser<'_>,
    request: QuantiseRequest,
    dest: &Path,
) -> Result<QuantiseOutput, Error> {
    if needs_int16(request) {
        return quantiser.quantise(request, dest);
    }
    match quantiser.quantise(
        QuantiseRequest {
            blowup_log: Some(CHAIN_RATE),
            weights: Some(Weights::Int8),
            ..request
        },
        dest,
    ) {
        Err(int8_failure)
            if request.weights.is_none()
                && matches!(
                    int8_failure,
                    Error::Quantise(_) | Error::Registration(RegistrationError::LowFidelity(_))
                ) =>
        {
            host.note("this model cannot use int8 weights: trying 16 bits");
            let int16_result = quantiser.quantise(
                QuantiseRequest {
                    weights: Some(Weights::Int16),
                    ..request
                },
                dest,
            );
            int16_result.map_err(|failure| match failure {
                // The first cause is more useful, because the user can accept low fidelity.
                Error::Quantise(_) => int8_failure,
                _ => failure,
            })
        }
        result => result,
    }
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
