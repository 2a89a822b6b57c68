//! Registers a source (a folder with a float or an integer model) in a temporary folder, with the
//! options of an existing registration. The caller compares the two.

use super::corrections::Corrections;
use super::encoder::Encoder;
use super::layout::has_chosen_rate;
use super::{
    Basis, CommitOptions, Format, LayoutRequest, Precision, QuantiseGoal, QuantiseRequest,
    Quantiser, Security, TestText, Weights, check_disk_for_copy, commit_integer_model,
    copy_integer_model, is_integer_model, slices, write_registration,
};
use crate::Error;
use crate::host::Host;
use crate::models::home::HomeFolder;
use crate::models::manifest::Listing;
use crate::models::model_files::ModelFiles;
use crate::models::model_folder::ModelFolder;
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::verifier::registered::Registered;
use std::path::Path;

/// The registration recomputed from a source. Its weights have passed the bounds check.
pub struct RecomputedRegistration {
    /// The registration that the source gives.
    pub registered: Registered,
    /// The recomputed manifest.
    pub listing: Listing,
}

/// Registers `source` with the format, precision, code rate, trees and hash suite of `claimed`. For
/// an int16 decoder, an interrupted run resumes.
pub fn recompute(
    host: &dyn Host,
    home: &HomeFolder,
    source: &Path,
    claimed: &ModelFolder,
    test_text: TestText,
    basis: Basis,
) -> Result<RecomputedRegistration, Error> {
    let descriptor = &claimed.registered.descriptor;
    let commit_options = CommitOptions {
        suite: claimed.registered.suite(),
        // The level changes neither the descriptor nor the roots, which the caller compares.
        security: Security::default(),
        hidden: false,
    };
    let layout = LayoutRequest::like(&claimed.registered);
    let quantised_rate = (!has_chosen_rate(&claimed.registered)).then_some(descriptor.blowup_log());
    std::fs::create_dir_all(home.cache())?;
    let staging = tempfile::Builder::new()
        .prefix(".check-")
        .tempdir_in(home.cache())?;
    let dest = staging.path();
    let cpu = Encoder::default();
    if is_integer_model(source) {
        check_disk_for_copy(host, source, dest)?;
        copy_integer_model(source, dest, quantised_rate)?;
        commit_integer_model(host, &cpu, commit_options, &layout, dest, None)?;
    } else {
        let request = QuantiseRequest {
            blowup_log: quantised_rate,
            weights: matches!(descriptor, Descriptor::Int8(_)).then_some(Weights::Int8),
            commit_options: commit_options.while_quantising(layout.trees()),
            trees: layout.trees(),
            test_text: Some(test_text),
            basis: Some(basis),
            precision: Some(Precision::of(descriptor)),
            slice_weights: slices::weights_limit(claimed, source),
            goal: QuantiseGoal::Check,
            format: Format::of(descriptor),
            ..QuantiseRequest::default()
        };
        let mut quantiser = Quantiser::new(
            host,
            source,
            home.cache()
                .join(format!("check-{}", hex::encode(claimed.id))),
        )
        .uncorrected(Corrections::of(source).is_some_and(|it| it.are_missing_from(claimed)));
        let written = quantiser.quantise(request, dest).and_then(|quantised| {
            write_registration(host, &cpu, quantised, commit_options, &layout, dest)
        });
        quantiser.finish(written.is_ok());
        written?;
    }
    let model = ModelFolder::open_any(dest)?;
    Ok(RecomputedRegistration {
        listing: ModelFiles::of(&model).listing()?,
        registered: model.registered,
    })
}
