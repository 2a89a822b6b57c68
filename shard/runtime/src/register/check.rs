//! Registers a published model again, and compares the result with an existing registration, part
//! by part.
//!
//! Model ids are not compared, because they also cover the fidelity report, which can be measured
//! on different amounts of text.

use super::corrections::{Corrections, UNCORRECTED};
use super::{
    BasisGuess, RecomputedRegistration, TestTextGuess, has_hidden_weights, is_integer_model,
    recompute,
};
use crate::error::{Error, RegistrationError};
use crate::host::Host;
use crate::models::home::HomeFolder;
use crate::models::local_source::LocalSource;
use crate::models::manifest::{self, FIDELITY_FILE, Listing, MANIFEST_FILE};
use crate::models::model_files::{
    CLASSIFIER_FILE, GENERATION_FILES, ModelFileError, ModelFiles, SENTENCE_FILE, TOKENIZER_FILE,
};
use crate::models::model_folder::ModelFolder;
use crate::models::sources::default_name;
use obelysk_model::import::TextTokenizer;
use obelysk_protocol::circuit::Circuit;
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::verifier::aggregate::MINIMUM_SECURITY_BITS;
use obelysk_protocol::verifier::groups::span_circuit;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_protocol::verifier::statement::Statement;
use obelysk_protocol::verifier::{VerifyError, soundness};
use obelysk_shard::registration::{Codewords, Committer, RegisterError, blank_input};
use serde::Serialize;
use std::borrow::Cow;
use std::path::{Path, PathBuf};

/// The check result for a tokenizer file that equals the published file, although the source's
/// other tokenizer files should have modified it.
const INCOMPLETE_TOKENIZER: &str = "NOT confirmed: it lacks the additions from the source's other \
                                    tokenizer files; texts may get other token ids than in \
                                    transformers";

/// The outcome for one part of a registration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Outcome {
    /// The part was confirmed.
    Passed,
    /// The part is invalid, or differs from the source.
    Failed,
    /// The part was not confirmed, but the check can pass without it.
    Skipped,
}

/// The result for one part of a registration.
#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct Check {
    /// The part, such as `weights`.
    pub name: &'static str,
    /// Whether it was confirmed.
    pub outcome: Outcome,
    /// The finding, for display.
    pub detail: String,
}

impl Check {
    fn new(name: &'static str, outcome: Outcome, detail: impl Into<String>) -> Self {
        Self {
            name,
            outcome,
            detail: detail.into(),
        }
    }

    fn equal(name: &'static str, equal: bool, passed_detail: &str, failed_detail: &str) -> Self {
        if equal {
            Self::new(name, Outcome::Passed, passed_detail)
        } else {
            Self::new(name, Outcome::Failed, failed_detail)
        }
    }
}

/// The kind of model that a registration is compared with.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum SourceKind {
    /// A float model.
    Float,
    /// An integer model.
    Integer,
    /// The integer model in the registration's own folder, which proves nothing about the model's
    /// origin.
    OwnFolder,
}

impl SourceKind {
    fn classify(folder: &Path, model: &ModelFolder) -> Self {
        if !is_integer_model(folder) {
            Self::Float
        } else if folder.canonicalize().ok() == model.path.canonicalize().ok() {
            Self::OwnFolder
        } else {
            Self::Integer
        }
    }
}

/// Checks that circuits can be built for the registration, and that its proofs can reach the
/// minimum security level.
fn check_parameters(registered: &Registered) -> Check {
    const NAME: &str = "parameters";
    if registered.has_hidden_weights() {
        return Check::new(
            NAME,
            Outcome::Failed,
            "it has the epoch of hidden weights, but its weights are not hidden",
        );
    }
    let input = blank_input(&registered.descriptor, 1);
    let mode = registered.default_mode();
    let statement = Statement::for_registered_suite(registered, input, mode as u8);
    match statement.and_then(|statement| span_circuits(registered, &statement)) {
        Ok(circuits) => {
            let budget = soundness::budget(registered, mode, &circuits);
            let bits = soundness::minimum(&budget);
            let outcome = if soundness::is_sufficient(bits) {
                Outcome::Passed
            } else {
                Outcome::Failed
            };
            Check::new(
                NAME,
                outcome,
                format!(
                    "proofs have up to {bits:.1} bits of security, and need \
                     {MINIMUM_SECURITY_BITS}"
                ),
            )
        }
        Err(error) => Check::new(
            NAME,
            Outcome::Failed,
            format!("no proof can be made: {error}"),
        ),
    }
}

/// Returns the circuits that a proof of this statement has, and that determine its security.
pub fn span_circuits(
    model: &Registered,
    statement: &Statement,
) -> Result<Vec<Circuit>, VerifyError> {
    model
        .layout(statement.input.tokens())
        .spans()
        .map(|span| span_circuit(model, statement, span).map(Cow::into_owned))
        .collect()
}

fn all_passed(checks: &[Check]) -> bool {
    checks.iter().all(|check| check.outcome != Outcome::Failed)
}

/// The result of checking a registration.
#[derive(Debug)]
#[non_exhaustive]
#[must_use]
pub struct CheckReport {
    /// The source's folder or file on this machine.
    pub source_path: Option<PathBuf>,
    /// The contents of the source.
    pub source_kind: Option<SourceKind>,
    /// The parts, up to the first group of them that failed.
    pub checks: Vec<Check>,
}

impl CheckReport {
    /// Returns whether no part failed. Skipped parts remain unconfirmed.
    #[must_use]
    pub fn passed(&self) -> bool {
        all_passed(&self.checks)
    }
}

/// Checks a registration, and records a success in the home folder.
pub fn check_registration(
    host: &dyn Host,
    home: &HomeFolder,
    model: &ModelFolder,
    source: Option<&str>,
) -> Result<CheckReport, Error> {
    if has_hidden_weights(&model.registered.descriptor) {
        return Err(RegistrationError::Uncheckable(
            "this registration has hidden weights. Its roots are salted with a secret, so they \
             cannot be compared with a source; it guarantees one answer per prompt without a check"
                .to_owned(),
        )
        .into());
    }
    let source = source
        .map(|source| open_source(host, home, source))
        .transpose()?;
    let folder = source.as_ref().map(LocalSource::folder);
    let source_path = source.as_ref().map(LocalSource::path);
    let mut checks = vec![check_parameters(&model.registered)];
    if all_passed(&checks) {
        checks.extend(match &folder {
            Some(folder) => check_against_source(host, home, model, folder)?,
            None => check_without_source(host, home, &model.registered)?,
        });
    }
    let kind = folder
        .as_ref()
        .map(|folder| SourceKind::classify(folder, model));
    let passed = all_passed(&checks);
    match kind {
        _ if !passed => {}
        Some(SourceKind::Float | SourceKind::Integer) => home.record_checked(model)?,
        Some(SourceKind::OwnFolder) | None => home.record_checked_without_source(model)?,
    }
    Ok(CheckReport {
        source_path: source_path.map(Path::to_owned),
        source_kind: kind,
        checks,
    })
}

pub(super) fn open_source(
    host: &dyn Host,
    home: &HomeFolder,
    source: &str,
) -> Result<LocalSource, Error> {
    // A folder supplied by the registrar must not shadow the published model of the same name.
    let is_shadowed = |source: &&str| {
        Path::new(source).exists() && (source.starts_with("hf:") || default_name(source).is_some())
    };
    let (own, base) = crate::models::adapters::split(source);
    if let Some(source) = std::iter::once(own).chain(base).find(is_shadowed) {
        return Err(RegistrationError::Uncheckable(format!(
            "`{source}` names both a published model and a folder here: write ./{source} for the \
             folder, or run this in another folder"
        ))
        .into());
    }
    let source = LocalSource::open(host, home, source)?;
    let folder = source.folder();
    let is_float_file = |entry: std::fs::DirEntry| {
        entry
            .path()
            .extension()
            .is_some_and(|extension| extension == "safetensors")
    };
    if is_integer_model(folder) && std::fs::read_dir(folder)?.flatten().any(is_float_file) {
        return Err(RegistrationError::Uncheckable(format!(
            "{} holds both a float and an integer model, and only one can be compared: remove \
             descriptor.bin or the safetensors files",
            folder.display()
        ))
        .into());
    }
    if ["config.json", "descriptor.bin"]
        .iter()
        .any(|name| folder.join(name).is_file())
    {
        return Ok(source);
    }
    Err(RegistrationError::Uncheckable(format!(
        "{} holds no model: it has neither config.json nor descriptor.bin",
        folder.display()
    ))
    .into())
}

/// Runs the checks that need no source. Format 3 circuits have a unique witness, and assume nothing
/// about the weights. Circuits for a Starknet contract do rely on the committed function tables
/// (lookup tables of non-linear functions), which can be recomputed from the descriptor.
fn check_without_source(
    host: &dyn Host,
    home: &HomeFolder,
    registered: &Registered,
) -> Result<Vec<Check>, Error> {
    if !registered.descriptor.sections().one_witness() {
        return Err(RegistrationError::Uncheckable(
            "this registration has format 2, so checking it requires its weights: add --source"
                .to_owned(),
        )
        .into());
    }
    let mut checks = vec![Check::new(
        "circuits",
        Outcome::Passed,
        "they have a unique witness for any weights",
    )];
    if registered.tables.is_some() {
        std::fs::create_dir_all(home.cache())?;
        let staging = tempfile::Builder::new()
            .prefix(".check-")
            .tempdir_in(home.cache())?;
        let roots: Vec<_> = registered
            .roots
            .iter()
            .map(|root| root.unwrap_or_default())
            .collect();
        let spinner = host.spinner("committing function tables");
        let committer = Committer::new(registered.suite(), staging.path(), Codewords::Recomputed);
        let recomputed =
            committer.finish(registered.descriptor.clone(), &roots, registered.manifest);
        spinner.finish();
        checks.push(function_tables_check(
            recomputed?.tables == registered.tables,
        ));
    }
    checks.push(Check::new(
        "weights",
        Outcome::Skipped,
        "add --source to compare weights, tokenizer and chat template",
    ));
    Ok(checks)
}

/// Compares the registration with a source. Cheap comparisons run first, and the first group that
/// fails ends the check.
fn check_against_source(
    host: &dyn Host,
    home: &HomeFolder,
    model: &ModelFolder,
    source: &Path,
) -> Result<Vec<Check>, Error> {
    let manifest = match ModelFiles::of(model).listing() {
        Err(ModelFileError::Missing { .. } | ModelFileError::DigestMismatch(_)) => None,
        listing => Some(listing?),
    };
    let mut tokenizer = TextTokenizer::published(source).ok();
    let mut checks = Vec::new();
    if Corrections::of(source).is_some_and(|corrections| corrections.are_missing_from(model)) {
        tokenizer = tokenizer.map(|it| it.uncorrected().unwrap_or(it));
        let detail = format!("NOT confirmed: {UNCORRECTED}");
        checks.push(Check::new("generation settings", Outcome::Skipped, detail));
    }
    let tokenizer = tokenizer.as_ref();
    if let Some(manifest) = &manifest {
        checks.extend(check_text_files(manifest, source, tokenizer)?);
    }
    if let Some(manifest) = manifest
        .as_ref()
        .filter(|manifest| !manifest.lists_all_files())
    {
        refuse_unlisted_files(&mut checks, manifest, model, source)?;
    }
    if !all_passed(&checks) {
        return Ok(checks);
    }
    let test_text = TestTextGuess::new(model, source);
    let BasisGuess {
        likely: mut basis,
        other: other_basis,
    } = BasisGuess::new(model, source);
    let mut recomputed = recompute(host, home, source, model, test_text.likely, basis);
    if let Some(other) = other_basis
        && !recomputed.as_ref().is_ok_and(|found| {
            all_passed(&check_integer_model(&model.registered, &found.registered))
        })
    {
        host.note("no manifest names the basis, and the default does not match: trying the other");
        // If neither matches, the differences from the default are reported.
        if let Ok(found) = recompute(host, home, source, model, test_text.likely, other)
            && all_passed(&check_integer_model(&model.registered, &found.registered))
        {
            basis = other;
            recomputed = Ok(found);
        }
    }
    let mut recomputed = match recomputed {
        Err(error @ Error::Commit(RegisterError::Check(_))) => {
            checks.push(Check::new("bounds", Outcome::Failed, error.to_string()));
            return Ok(checks);
        }
        recomputed => recomputed?,
    };
    checks.extend(check_integer_model(
        &model.registered,
        &recomputed.registered,
    ));
    if !all_passed(&checks) {
        return Ok(checks);
    }
    checks.push(Check::new(
        "bounds",
        Outcome::Passed,
        "no input can overflow the model's arithmetic",
    ));
    if let Some(manifest) = &manifest {
        checks.extend(check_derived_files(manifest, &recomputed.listing, source));
        return Ok(checks);
    }
    // Only the manifest's digest is known, so the whole manifest must be reproduced, including the
    // fidelity report as the registrar measured it.
    if recomputed.registered.manifest != model.registered.manifest
        && let Some(other) = test_text.other
    {
        host.note(
            "the weights match. Measuring fidelity again on another amount of test text, to \
             reproduce the manifest",
        );
        recomputed = recompute(host, home, source, model, other, basis)?;
    }
    checks.extend(check_reproduced_manifest(
        &model.registered,
        &recomputed,
        source,
        tokenizer,
    )?);
    Ok(checks)
}

/// Compares the tokenizer, chat template, end-of-sequence tokens and settings with those of the
/// source, whose `tokenizer` has the files that registration rewrites.
fn check_text_files(
    manifest: &Listing,
    source: &Path,
    tokenizer: Option<&TextTokenizer>,
) -> Result<Vec<Check>, Error> {
    let mut checks = Vec::new();
    for name in std::iter::once(TOKENIZER_FILE).chain(GENERATION_FILES) {
        let published = source
            .join(name)
            .is_file()
            .then(|| manifest::hash_file(source, name))
            .transpose()?;
        let rewritten = tokenizer
            .into_iter()
            .flat_map(TextTokenizer::rewritten_files)
            .find(|(file, _)| *file == name);
        let check = check_file(
            name,
            manifest,
            published.as_ref().map(|entry| entry.blake3.as_str()),
        );
        checks.extend(match rewritten {
            Some((_, bytes))
                if manifest.digest(name) == Some(blake3::hash(bytes).to_hex().as_str()) =>
            {
                Some(Check::new(
                    name,
                    Outcome::Passed,
                    "the model id covers the file derived from the source's tokenizer files",
                ))
            }
            Some(_)
                if check
                    .as_ref()
                    .is_none_or(|check| check.outcome == Outcome::Passed) =>
            {
                Some(Check::new(name, Outcome::Skipped, INCOMPLETE_TOKENIZER))
            }
            _ => check,
        });
    }
    Ok(checks)
}

/// Fails the checks of suspicious files that the manifest does not list.
///
/// The oldest manifest format does not list every file, and a malicious registrar can still write
/// that format. An unlisted file therefore fails unless the registration could really be that old
/// and the copy in its folder, which `verify` would use, equals the source's.
fn refuse_unlisted_files(
    checks: &mut Vec<Check>,
    manifest: &Listing,
    model: &ModelFolder,
    source: &Path,
) -> Result<(), Error> {
    let digest = |folder: &Path, name| {
        folder
            .join(name)
            .is_file()
            .then(|| manifest::hash_file(folder, name).map(|entry| entry.blake3))
            .transpose()
    };
    // Sections are the optional parts of a descriptor. A registration that has one cannot be that
    // old.
    let descriptor = &model.registered.descriptor;
    let can_be_old = descriptor.sections().is_empty() && !descriptor.is_classifier();
    for name in std::iter::once(TOKENIZER_FILE)
        .chain(GENERATION_FILES)
        .filter(|name| manifest.digest(name).is_none())
    {
        let published = digest(source, name)?;
        let detail = match digest(&model.path, name)? {
            Some(local) if Some(&local) != published.as_ref() => {
                "the model id does not cover this file, and it is not the source's"
            }
            _ if published.is_some() && (name == TOKENIZER_FILE || !can_be_old) => {
                "the source has this file, and the registration omits it"
            }
            _ => continue,
        };
        checks.retain(|check| check.name != name);
        checks.push(Check::new(name, Outcome::Failed, detail));
    }
    Ok(())
}

/// Compares the digest that the manifest lists for a file with the source's. There is nothing to
/// compare if neither has the file.
fn check_file(name: &'static str, manifest: &Listing, published: Option<&str>) -> Option<Check> {
    let (outcome, detail) = match (manifest.digest(name), published) {
        (None, None) => return None,
        (Some(listed), Some(published)) if listed == published => {
            (Outcome::Passed, "the model id covers the source's file")
        }
        (Some(_), Some(_)) => (
            Outcome::Failed,
            "the model id covers a different file than the source's",
        ),
        (Some(_), None) => (
            Outcome::Failed,
            "the model id covers this file, and the source has none",
        ),
        (None, Some(_)) if manifest.lists_all_files() => (
            Outcome::Failed,
            "the source has this file, and the registration omits it",
        ),
        (None, Some(_)) => (
            Outcome::Skipped,
            "the id of a registration this old does not cover this file",
        ),
    };
    Some(Check::new(name, outcome, detail))
}

/// Compares the files that registration generates: an encoder's own, and the fidelity report.
fn check_derived_files(manifest: &Listing, recomputed: &Listing, source: &Path) -> Vec<Check> {
    let fidelity =
        manifest
            .digest(FIDELITY_FILE)
            .map(|listed| match recomputed.digest(FIDELITY_FILE) {
                _ if is_integer_model(source) => Check::new(
                    FIDELITY_FILE,
                    Outcome::Skipped,
                    "NOT confirmed: measuring fidelity requires the float model",
                ),
                Some(found) if found == listed => Check::new(
                    FIDELITY_FILE,
                    Outcome::Passed,
                    "the source gives the same report",
                ),
                _ => Check::new(
                    FIDELITY_FILE,
                    Outcome::Skipped,
                    "NOT confirmed: the report is false, or was measured on other text",
                ),
            });
    [SENTENCE_FILE, CLASSIFIER_FILE]
        .into_iter()
        .filter_map(|name| check_file(name, manifest, recomputed.digest(name)))
        .chain(fidelity)
        .collect()
}

/// Checks all files of a registration that came without its manifest, using the recomputed
/// manifest.
fn check_reproduced_manifest(
    claimed: &Registered,
    recomputed: &RecomputedRegistration,
    source: &Path,
    tokenizer: Option<&TextTokenizer>,
) -> Result<Vec<Check>, Error> {
    if claimed.manifest != recomputed.registered.manifest {
        let detail = "the source gives a different manifest, so the tokenizer and chat template \
                      are not confirmed. Put the registration's manifest.json next to it to \
                      compare the files one by one";
        return Ok(vec![Check::new(MANIFEST_FILE, Outcome::Failed, detail)]);
    }
    let mut checks = check_text_files(&recomputed.listing, source, tokenizer)?;
    checks.extend(check_derived_files(
        &recomputed.listing,
        &recomputed.listing,
        source,
    ));
    Ok(checks)
}

/// Compares everything that determines the model's function.
fn check_integer_model(claimed: &Registered, recomputed: &Registered) -> Vec<Check> {
    let descriptor = Check::equal(
        "descriptor",
        same_function(&claimed.descriptor, recomputed.descriptor.clone()),
        "dimensions, scales, biases and tables are those of the source",
        "dimensions, scales, biases or tables differ: this is another model, or it was calibrated \
         on other text (calibration.txt)",
    );
    let segments = claimed.roots.len();
    // With joint trees, one wrong segment changes the root of all, but only its own digest.
    let commitment = |model: &Registered, segment| {
        let root = model.roots.get(segment).copied().flatten();
        model.segment_digest(segment).or(root)
    };
    let differing = (0..segments)
        .filter(|&segment| commitment(claimed, segment) != commitment(recomputed, segment))
        .count();
    let weights = Check::equal(
        "weights",
        claimed.roots == recomputed.roots && claimed.segment_digests == recomputed.segment_digests,
        &format!("the source gives the registered roots of all {segments} segments"),
        &format!("the source gives different roots for {differing} of {segments} segments"),
    );
    let functions = claimed
        .tables
        .map(|_| function_tables_check(claimed.tables == recomputed.tables));
    [descriptor, weights].into_iter().chain(functions).collect()
}

fn function_tables_check(equal: bool) -> Check {
    Check::equal(
        "function tables",
        equal,
        "their root was recomputed",
        "the registered root commits to different tables",
    )
}

/// Returns whether two descriptors are equal, ignoring two fields that stored registrations have
/// differently: the name, which no circuit reads, and a missing logit scale, which only rules out
/// sampling.
fn same_function(claimed: &Descriptor, mut recomputed: Descriptor) -> bool {
    let name = claimed.name().to_owned();
    match &mut recomputed {
        Descriptor::Encoder(encoder) => encoder.name = name,
        Descriptor::Int8(decoder) => decoder.name = name,
        Descriptor::Int16(decoder) => {
            decoder.name = name;
            decoder.head.fraction = decoder.head.fraction.filter(|_| {
                claimed
                    .int16()
                    .is_some_and(|claimed_decoder| claimed_decoder.head.fraction.is_some())
            });
        }
    }
    *claimed == recomputed
}
