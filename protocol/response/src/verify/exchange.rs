//! Reads a request and its response, and makes the checks that need no proof.

use super::ResponseOptions;
use super::encoders::is_for_encoder;
use super::error::{Mismatch, ResponseError, malformed, quoted, unusable_request};
use crate::known::ExpectedModel;
use crate::receipt::{LogKey, Origin, ReceiptError, SignedResponse};
use crate::received::{Form, Received};
use crate::reply::{
    Abilities, Api, CHAT_PREFIX, COMPLETION_PREFIX, Dialect, Fields, Kind, MESSAGE_PREFIX,
    RESPONSE_PREFIX, Request, Terms, Translation, has_one_reading, is_only_for_messages, translate,
};
use crate::warnings::{WarningCode, Warnings};
use obelysk_protocol::transcript::Digest;
use serde_json::Value;
use std::collections::BTreeMap;

/// Maximum time between sending a request and its response's `created`. It allows for clock skew,
/// the upload and tokenising.
pub const MAX_SKEW_SECONDS: u64 = 300;

/// A request and its response, which is not verified yet.
pub struct Exchange {
    pub(super) model_id: Digest,
    pub(super) options: ResponseOptions,
    pub(super) kind: Kind,
    pub(super) api: Api,
    /// The request's body, which is that of a chat request if its API is translated.
    pub(super) body: Vec<u8>,
    /// The rest of the request, if its API is translated.
    pub(super) translation: Option<Translation>,
    /// What later requests may refer to, if the response is verified.
    pub(super) stored_items: BTreeMap<String, String>,
    /// The terms that the response names, or all that it may have had if it has no `obelysk`.
    pub(super) terms: Vec<Terms>,
    pub(super) choice_count: usize,
    /// The response, joined from its chunks if it was streamed.
    pub(super) response: Value,
    /// The chunks or events, if the response was streamed.
    pub(super) events: Option<Vec<Value>>,
    /// Whether no client's helper can have added fields to the response.
    pub(super) is_from_server: bool,
    /// The number in the response's id, from which the ids of its proofs follow.
    pub(super) id: u128,
    /// The response's time, in Unix seconds.
    pub(super) created: u64,
    /// The warnings that need no proof.
    pub(super) warnings: Warnings,
}

impl Exchange {
    /// Reads the body of a request, and its response: a JSON object, a JSON list of a stream's
    /// chunks, or the server-sent events themselves. `model_id` is the id that the caller trusts.
    ///
    /// # Errors
    /// The request is invalid, or no proof could make the response acceptable.
    pub fn read(
        request: &[u8],
        response: &[u8],
        model_id: Digest,
        options: ResponseOptions,
    ) -> Result<Self, ResponseError> {
        Self::read_for(request, response, &model_id.into(), None, options)
    }

    /// Like [`Self::read`], for a model that may have several ids. The id of a registration that the
    /// caller has selects among them, and otherwise the response does.
    ///
    /// # Errors
    /// As [`Self::read`].
    pub(crate) fn read_for(
        request: &[u8],
        response: &[u8],
        model: &ExpectedModel,
        registered_id: Option<Digest>,
        options: ResponseOptions,
    ) -> Result<Self, ResponseError> {
        Self::read_after(request, response, model, registered_id, options, &|_| None)
    }

    /// Like `Self::read_for`, for a request that may refer to earlier responses. `lookup` returns
    /// their [stored items](super::VerifiedResponse::stored_items), by id.
    ///
    /// # Errors
    /// As [`Self::read`]. A response that reuses an id which `lookup` knows is rejected.
    ///
    /// # Soundness
    /// The items must come from verdicts, and not from the server.
    pub fn read_after(
        request: &[u8],
        response: &[u8],
        model: &ExpectedModel,
        registered_id: Option<Digest>,
        options: ResponseOptions,
        lookup: &dyn Fn(&str) -> Option<String>,
    ) -> Result<Self, ResponseError> {
        let received = Received::parse(response, options.raw)?;
        let model_id = model.select(registered_id.or_else(|| received.claimed_model()));
        let mut warnings = received.warnings.clone();
        warnings.add_all(WarningCode::EARLIER_REGISTRATION, model.warning(&model_id));
        let mut exchange = Self {
            model_id,
            options,
            kind: Kind::Embedding,
            api: Api::Embeddings,
            body: request.to_vec(),
            translation: None,
            stored_items: BTreeMap::new(),
            terms: Vec::new(),
            choice_count: 0,
            response: Value::Null,
            events: None,
            is_from_server: received.is_from_server(),
            id: 0,
            created: 0,
            warnings,
        };
        let fields = Fields::read_leniently(request).map_err(unusable_request)?;
        let may_be_encoder = options.api.is_none_or(|api| api.kind() == Kind::Embedding);
        if may_be_encoder && is_for_encoder(&fields, &received.json) {
            exchange.read_encoder(&received)?;
        } else {
            check_previous_response(&fields, lookup)?;
            exchange.api = api_of(request, &fields, &received, options.api)?;
            exchange.kind = exchange.api.kind();
            exchange.read_terms(&received.last()["obelysk"])?;
            let form = exchange.read_request(lookup)?;
            received.check_form(form, &mut exchange.warnings)?;
            exchange.join_stream(&received)?;
            // The last chunk of an unfinished stream may lack the claims of an earlier one.
            exchange.read_terms(&exchange.claims().clone())?;
            exchange.check_level()?;
            exchange.read_envelope()?;
            exchange.read_stored_items(lookup)?;
        }
        if let Some(key) = &options.log_key {
            exchange.check_receipt(request, &received, key, lookup)?;
        }
        Ok(exchange)
    }

    fn read_request(
        &mut self,
        lookup: &dyn Fn(&str) -> Option<String>,
    ) -> Result<Form, ResponseError> {
        if self.api.is_translated() {
            let (body, translation) =
                translate(self.api, &self.body, lookup).map_err(unusable_request)?;
            self.body = body;
            self.translation = Some(translation);
        }
        let request = self.request()?;
        self.choice_count = request.answer_prompts().count();
        Ok(Form::from(&request))
    }

    fn read_stored_items(
        &mut self,
        lookup: &dyn Fn(&str) -> Option<String>,
    ) -> Result<(), Mismatch> {
        if let Some(translation) = &self.translation
            && self.response["store"] == true
        {
            self.stored_items = translation.stored_items(&self.response);
        }
        check_new_ids(&self.stored_items, lookup)
    }

    fn read_terms(&mut self, claims: &Value) -> Result<(), Mismatch> {
        let unknown = || malformed("it names an unknown `oldest_verifier` or `default_sampling`");
        self.terms = match claims {
            Value::Null => Terms::possible(self.options.default_sampling),
            _ => vec![Terms::claimed(claims).ok_or_else(unknown)?],
        };
        Ok(())
    }

    /// Reads the request for any model, under the first of the response's terms that allow it.
    pub(super) fn request(&self) -> Result<Request, ResponseError> {
        let read =
            |terms: Terms| terms.read(self.kind, &self.body, Dialect::Current, Abilities::ALL);
        let mut all = self.terms.iter().copied();
        read(all.next().unwrap_or_default())
            .or_else(|error| all.find_map(|other| read(other).ok()).ok_or(error))
            .map_err(unusable_request)
    }

    /// Checks that a response that has its `obelysk` names the level at which its request is read.
    fn check_level(&self) -> Result<(), ResponseError> {
        let request = self.request()?;
        let has_level = |terms: &Terms| terms.level == request.terms().level;
        if self.terms.iter().any(has_level) {
            Ok(())
        } else {
            Err(Mismatch::Level(request.level.as_str()).into())
        }
    }

    fn join_stream(&mut self, received: &Received) -> Result<(), Mismatch> {
        let is_translated = self.api.is_translated();
        let joined = if is_translated {
            received.join_events(self.api)?
        } else {
            received.join_chunks(self.choice_count)?
        };
        self.response = joined.response;
        self.events = joined.events;
        // The helpers add to the events of other APIs, but not to chunks.
        self.is_from_server |= self.events.is_some() && !is_translated;
        let is_finished = |index| !self.choice(index)["finish_reason"].is_null();
        let is_complete = match self.events {
            None => true,
            Some(_) if is_translated => self.response["usage"].is_object(),
            Some(_) if self.options.unfinished => true,
            Some(_) => !joined.has_failed && (0..self.choice_count).all(is_finished),
        };
        if is_complete {
            Ok(())
        } else {
            Err(Mismatch::Unfinished)
        }
    }

    fn check_receipt(
        &self,
        request: &[u8],
        received: &Received,
        key: &LogKey,
        lookup: &dyn Fn(&str) -> Option<String>,
    ) -> Result<(), ResponseError> {
        let body = crate::json::parse_request(request).map_err(unusable_request)?;
        // What clients' helpers add is reported later, as unverified.
        let origin = if self.is_from_server {
            Origin::Server
        } else {
            Origin::Client
        };
        let api = (self.kind != Kind::Embedding).then_some(self.api);
        let signed = SignedResponse::check((request, &body), received, key, origin, api, lookup);
        if signed.map_err(Mismatch::Receipt)?.receipt.model_id != self.model_id {
            return Err(Mismatch::Receipt(ReceiptError::Model).into());
        }
        Ok(())
    }

    fn read_envelope(&mut self) -> Result<(), Mismatch> {
        let id = self.response["id"].as_str().unwrap_or_default();
        self.id = [
            CHAT_PREFIX,
            COMPLETION_PREFIX,
            RESPONSE_PREFIX,
            MESSAGE_PREFIX,
        ]
        .iter()
        .find_map(|prefix| u128::from_str_radix(id.strip_prefix(prefix)?, 16).ok())
        .ok_or_else(|| malformed("its `id` names no proof"))?;
        self.read_time()?;
        self.check_named_model()
    }

    pub(super) fn read_time(&mut self) -> Result<(), Mismatch> {
        // Python's client turns `created_at` into a float.
        let created = self.response[self.time_field()].as_f64();
        self.created = created
            .filter(|time| time.fract() == 0.0 && (0.0..=f64::from(u32::MAX)).contains(time))
            .ok_or_else(|| malformed("it has no valid time"))? as u64;
        let is_recent = |now: &u64| now.abs_diff(self.created) <= MAX_SKEW_SECONDS;
        self.options.sent_at = (self.options.sent_at).or(self.options.now.filter(is_recent));
        let skew = self.options.sent_at.map(|sent| sent.abs_diff(self.created));
        if let Some(skew) = skew.filter(|&skew| skew > MAX_SKEW_SECONDS) {
            return Err(Mismatch::Time(skew));
        }
        Ok(())
    }

    pub(super) fn check_named_model(&self) -> Result<(), Mismatch> {
        let named = &self.claims()["model_id"];
        if !named.is_null() && *named != hex::encode(self.model_id) {
            return Err(Mismatch::Model(quoted(named)));
        }
        Ok(())
    }

    /// Returns the name of the field with the response's time.
    pub(super) const fn time_field(&self) -> &'static str {
        if matches!(self.api, Api::Responses) {
            "created_at"
        } else {
            "created"
        }
    }

    /// Returns the response's field `obelysk`, or null.
    pub(super) fn claims(&self) -> &Value {
        &self.response["obelysk"]
    }

    /// Returns a received choice, or null.
    pub(super) fn choice(&self, index: usize) -> &Value {
        &self.response["choices"][index]
    }

    /// Whether only the beginning of this choice was received, which the caller has allowed.
    pub(super) fn is_unfinished(&self, index: usize) -> bool {
        let has_chunks = self.events.is_some() && !self.api.is_translated();
        self.options.unfinished && has_chunks && self.choice(index)["finish_reason"].is_null()
    }

    pub(crate) fn proof_ids(&self) -> impl Iterator<Item = String> {
        (0..self.choice_count).map(|index| self.proof_id(index))
    }

    pub(super) fn proof_id(&self, index: usize) -> String {
        let consecutive = self.id.wrapping_add(index as u128);
        format!(
            "prf_{:032x}",
            self.listed_proof(index).unwrap_or(consecutive)
        )
    }
}

/// Checks that no id of a response stands for other items already. The server could otherwise choose
/// what a later reference means.
pub(crate) fn check_new_ids(
    stored_items: &BTreeMap<String, String>,
    lookup: &dyn Fn(&str) -> Option<String>,
) -> Result<(), Mismatch> {
    let is_taken = |(id, items): (&String, &String)| lookup(id).is_some_and(|it| it != *items);
    if stored_items.iter().any(is_taken) {
        return Err(malformed("it has the `id` of an earlier response"));
    }
    Ok(())
}

fn check_previous_response(
    fields: &Fields,
    lookup: &dyn Fn(&str) -> Option<String>,
) -> Result<(), ResponseError> {
    let is_known =
        |id: &Value| fields.get("input").is_some() && id.as_str().and_then(lookup).is_some();
    if fields.get("previous_response_id").is_none_or(is_known) {
        return Ok(());
    }
    Err(unusable_request(
        "only the server knows the text of `previous_response_id`: give the stored items of that \
         response's verdict, or repeat the earlier items in `input`",
    ))
}

/// Tells the API from the caller or the request, so that the server cannot choose which prompt
/// counts. The response's form counts only where it leaves no such choice.
fn api_of(
    request: &[u8],
    fields: &Fields,
    received: &Received,
    stated: Option<Api>,
) -> Result<Api, ResponseError> {
    let api = match ["messages", "input", "prompt"].map(|name| fields.get(name).is_some()) {
        [true, false, false] => Api::Chat,
        [false, true, false] => Api::Responses,
        [false, false, true] => Api::Completions,
        _ => {
            let problem = "it needs exactly one of `messages`, `input` and `prompt`";
            return Err(unusable_request(problem));
        }
    };
    match (api, stated) {
        (Api::Chat, Some(Api::Messages)) => Ok(Api::Messages),
        (Api::Chat, None) if received.is_message() && has_one_reading(request) => Ok(Api::Messages),
        (Api::Chat, None) if received.is_message() => Err(unusable_request(
            "it has another prompt in Chat Completions than in the Messages API, whose form the \
             response has: state its `api`",
        )),
        (Api::Chat, None) if is_only_for_messages(request) => Ok(Api::Messages),
        _ if stated.is_none_or(|stated| stated == api) => Ok(api),
        _ => Err(unusable_request(
            "it and its response are not of the stated `api`",
        )),
    }
}
