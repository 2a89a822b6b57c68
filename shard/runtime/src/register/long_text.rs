//! Measures a registered model's fidelity on a text of a given length.

use super::check::open_source;
use super::is_integer_model;
use crate::error::{Error, RegistrationError};
use crate::host::Host;
use crate::models::home::HomeFolder;
use crate::models::model_files::ModelFiles;
use crate::models::model_folder::ModelFolder;
use obelysk_model::StoredModel;
use obelysk_model::fidelity::by_length::{self, LengthFidelity};
use obelysk_model::graph::decoder::FloatDecoder;
use obelysk_model::import::import_model;
use obelysk_protocol::circuit::continued::MAX_CONTINUED_TOKENS;

/// The text that is measured, and the model that it is compared with.
#[derive(Clone, Copy, Debug)]
pub struct LongText<'a> {
    /// The text, of which the start is used.
    pub text: &'a str,
    /// Its length in tokens.
    pub tokens: usize,
    /// The float model. Without one, standard attention is compared with fine attention.
    pub source: Option<&'a str>,
}

/// Returns the fidelity at the text's end, and at each half of that length.
///
/// # Errors
/// The model is no int16 decoder with weights, or the text is too short or too long.
pub fn measure(
    host: &dyn Host,
    home: &HomeFolder,
    model: &ModelFolder,
    request: LongText<'_>,
) -> Result<Vec<LengthFidelity>, Error> {
    let refuse = |reason: String| Err(RegistrationError::Uncheckable(reason).into());
    let descriptor = &model.registered.descriptor;
    let tokens = request.tokens;
    let max = MAX_CONTINUED_TOKENS.min(descriptor.positions() as usize);
    if descriptor.int16().is_none() || descriptor.logit_fraction().is_none() {
        return refuse("only an int16 decoder that can sample is measured by length".to_owned());
    }
    if !(2..=max).contains(&tokens) {
        return refuse(format!(
            "this model is measured on 2 to {max} tokens: change --tokens"
        ));
    }
    let tokenizer = ModelFiles::of(model).tokenizer()?;
    let ids = tokenizer.encode_chunks(request.text, tokens, 1)?.concat();
    if ids.len() < tokens {
        let found = ids.len();
        return refuse(format!(
            "the text has only {found} tokens: use a longer one, or lower --tokens"
        ));
    }
    let weights = StoredModel::open(&model.path, 0)?;
    let source = (request.source.map(|source| open_source(host, home, source))).transpose()?;
    if source
        .as_ref()
        .is_some_and(|it| is_integer_model(it.folder()))
    {
        return refuse(
            "fidelity is measured against a float model: change or remove --source".to_owned(),
        );
    }
    let imported = (source.as_ref().map(|it| import_model(it.folder()))).transpose()?;
    let float = imported.as_ref().map(FloatDecoder::build).transpose()?;
    let bar = host.bar(
        by_length::steps(&weights, float.as_ref()),
        "measuring fidelity",
    );
    let progress = |done: usize| bar.set_position(done as u64);
    let measured = by_length::measure(&weights, float.as_ref(), &ids, &progress);
    bar.finish();
    measured.or_else(|error| refuse(error.to_string()))
}
