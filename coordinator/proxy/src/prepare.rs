//! Turns a client's request into one that leaves the server no choice, and whose honest response
//! passes strict verification. It reads the request as the verifier will, before anything is sent.

use crate::body::RawObject;
use crate::error::ClientError;
use crate::exchange::RawExchange;
use crate::proxy::Proxy;
use crate::unproved::Mark;
use obelysk_protocol::circuit::sampling::SEED_LIMIT;
use obelysk_protocol::transcript::Digest;
use obelysk_protocol::verifier::verdict::scale_warning;
use obelysk_response::json::repair_surrogates;
use obelysk_response::reply::{
    Api, EncodedPrompt, Kind, OLDEST_VERIFIER, Request, RequestError, RequestRules, STRICT,
    SeedSource, read_request,
};
use obelysk_response::verify::printable;
use obelysk_response::warnings::WarningCode;
use serde_json::json;
use std::time::{SystemTime, UNIX_EPOCH};

/// The length of a nonce.
const NONCE_BYTES: usize = 16;
/// Removing a parameter can make another one useless, but no such chain is longer.
const MAX_REMOVAL_ROUNDS: usize = 4;

/// The warnings about choices that the proxy takes from the server in its own way: it requires its
/// own date, and it writes the ids of an older server's calls itself.
pub(crate) const PREVENTED_WARNINGS: &[WarningCode] =
    &[WarningCode::SERVER_TIME, WarningCode::SERVER_CALL_ID];

/// A request that is ready to be sent.
pub struct Prepared {
    /// The body for the server, which always asks for a stream.
    pub body: Vec<u8>,
    /// The request without its seed, and with the form of response that the client wants.
    pub request: Request,
    pub prompts: Vec<EncodedPrompt>,
    /// The limit on each answer's tokens.
    pub max_tokens: usize,
    /// The Unix time at which it is sent, which fixes the date in its prompt.
    pub sent_at: u64,
    /// The digest of the prompts, if the proxy chose their seed.
    pub seeded_prompt: Option<Digest>,
    /// Only a request that has one gets text before the proof.
    pub mark: Option<Mark>,
}

impl Prepared {
    pub fn choice_count(&self) -> usize {
        self.prompts.len() * self.request.choices_per_prompt
    }

    pub fn exchange<'a>(&'a self, response: &'a [u8]) -> RawExchange<'a> {
        RawExchange {
            api: match self.request.kind {
                Kind::Chat => Api::Chat,
                _ => Api::Completions,
            },
            sent_at: self.sent_at,
            request: &self.body,
            response,
        }
    }

    pub fn prompt_tokens(&self) -> usize {
        self.prompts.iter().map(|prompt| prompt.ids.len()).sum()
    }
}

pub fn unix_now() -> u64 {
    let elapsed = SystemTime::now().duration_since(UNIX_EPOCH);
    elapsed.unwrap_or_default().as_secs()
}

/// Returns the refusal of a request whose response would have this warning.
pub(crate) fn unverifiable(code: WarningCode, problem: &str) -> ClientError {
    let text = format!("{problem}. To accept that, start the proxy with --allow {code}");
    ClientError::refusal(code.as_str(), text)
}

impl Proxy {
    /// Prepares a chat or completion request. This tokenises, and so can block.
    pub fn prepare(&self, kind: Kind, body: &[u8]) -> Result<Prepared, ClientError> {
        let mut body = RawObject::parse(&repair_surrogates(body))?;
        self.set_terms(&mut body);
        self.remove_hosted_tools(&mut body);
        let sent_at = unix_now();
        let (mut request, mut prompts) = self.read(kind, &body, sent_at)?;
        if !self.args.allows(WarningCode::IGNORED_PARAMETER) {
            request.check_obeyed(false)?;
        }
        for _ in 0..MAX_REMOVAL_ROUNDS {
            // Beside a stop sequence, strict tools are listed although they are obeyed.
            let is_unused =
                |name: &&String| *name != STRICT || request.disobeyed().any(|it| it == STRICT);
            let ignored: Vec<String> = request.ignored.iter().filter(is_unused).cloned().collect();
            if ignored.is_empty() {
                break;
            }
            self.remove_ignored(&mut body, &ignored);
            (request, prompts) = self.read(kind, &body, sent_at)?;
        }
        self.check_verifiable(&request, sent_at)?;
        if !self.args.allows(WarningCode::UNFINISHED_STREAM) {
            self.unproved.check(&body)?;
        }
        let may_stream = kind == Kind::Chat && request.stream && !self.args.hold_text;
        let mark = Mark::of_request(&body)?.filter(|_| may_stream);
        let seeded_prompt = self.set_seed(&mut body, &request, &prompts);
        // Without a limit in the request, the server would choose one.
        let own_limit = self.args.max_tokens.map(|tokens| tokens as usize);
        let limits = [request.max_tokens, own_limit].into_iter().flatten();
        let max_tokens = limits.fold(self.model.registered.descriptor.max_tokens(), usize::min);
        body.set("max_completion_tokens", max_tokens);
        // A stream shows that the server is working, however long the answer is.
        body.set("stream", true);
        body.set("stream_options", json!({ "include_usage": true }));
        Ok(Prepared {
            body: body.to_bytes(),
            request,
            prompts,
            max_tokens,
            sent_at,
            seeded_prompt,
            mark,
        })
    }

    pub(crate) fn notice_removal(&self, name: &str) {
        self.notice(format!(
            "removed `{}` from a request, because the server cannot obey it",
            printable(name)
        ));
    }

    /// Sets the fields that are the proxy's to decide, and those for which a server has a default.
    fn set_terms(&self, body: &mut RawObject) {
        let offer = &self.model.offer;
        body.set("model", format!("obk:{}", hex::encode(self.model.id)));
        // The verifier demands each proof itself.
        for name in [OLDEST_VERIFIER, "continued_proofs", "prove"] {
            body.remove(name);
        }
        // The server would otherwise make ordinary proofs that nobody downloads.
        if self.args.compressed || self.sample.is_some() {
            body.set("prove", false);
        }
        if let Some(level) = offer.level {
            body.set(OLDEST_VERIFIER, level);
            // Others may have the same API key. Servers without levels do not know this field.
            if body.get("cache_salt").is_null() {
                body.set("cache_salt", self.seeds.salt());
            }
        }
        if offer.continued_proofs {
            body.set("continued_proofs", true);
        }
        if body.get("temperature").is_null() {
            let sampling = self.args.default_sampling.map(|it| it.to_json());
            let defaults = sampling.unwrap_or_else(|| json!({ "temperature": 0 }));
            for (name, value) in defaults.as_object().into_iter().flatten() {
                if body.get(name).is_null() {
                    body.set(name, value.clone());
                }
            }
        }
    }

    /// Removes the tools that the server would have to run itself.
    fn remove_hosted_tools(&self, body: &mut RawObject) {
        if body.remove("web_search_options") {
            self.notice_removal("web_search_options");
        }
        body.retain_objects("tools", |_, tool| {
            let kind = tool.get("type");
            let hosted = kind.as_str().filter(|kind| *kind != "function");
            hosted.inspect(|kind| self.notice_removal(kind)).is_none()
        });
    }

    fn read(
        &self,
        kind: Kind,
        body: &RawObject,
        unix_s: u64,
    ) -> Result<(Request, Vec<EncodedPrompt>), RequestError> {
        let model = &self.model;
        let rules = RequestRules {
            strict_parameters: !self.args.allows(WarningCode::IGNORED_PARAMETER),
            ..RequestRules::default()
        };
        let mut request = read_request(kind, &body.to_bytes(), rules, |_| model.abilities())?;
        let mut prompts = model.encode(&request, unix_s)?;
        // Only this shows which strict tools can be obeyed.
        if request.may_be_constrained()
            && let Some(vocabulary) = model.vocabulary()
        {
            request.constrain_at_level(&mut prompts, vocabulary)?;
        }
        Ok((request, prompts))
    }

    fn remove_ignored(&self, body: &mut RawObject, ignored: &[String]) {
        for name in ignored {
            if body.remove(name) {
                self.notice_removal(name);
            }
        }
        // The server would decode greedily, but without a temperature it may sample as it likes.
        if body.get("temperature").is_null() {
            body.set("temperature", 0);
        }
        let names_tool = |name: &String| name.starts_with("tools[");
        let are_all_ignored =
            ignored.iter().any(|name| name == STRICT) && !ignored.iter().any(names_tool);
        body.retain_objects("tools", |position, tool| {
            if are_all_ignored || ignored.contains(&format!("tools[{position}].strict")) {
                tool.edit_object("function", |function| {
                    if function.remove("strict") {
                        self.notice_removal(STRICT);
                    }
                });
            }
            true
        });
    }

    /// Refuses a request whose response would be rejected through no fault of the server.
    fn check_verifiable(&self, request: &Request, unix_s: u64) -> Result<(), ClientError> {
        let model = &self.model;
        let require_allowed = |code, problem: &str| match self.args.allows(code) {
            true => Ok(()),
            false => Err(unverifiable(code, problem)),
        };
        let warnings = model.prompt_warnings(request, unix_s);
        for (&code, text) in warnings.codes().iter().zip(warnings.texts()) {
            if !PREVENTED_WARNINGS.contains(&code) {
                require_allowed(code, text)?;
            }
        }
        let is_sampled = request.sampling().is_some();
        if is_sampled && model.offer.seed_key.is_none() {
            let problem = "the server does not sample from this model, so it would answer as if \
                           `temperature` were 0";
            require_allowed(WarningCode::WAIVED_PARAMETER, problem)?;
        }
        if request.decoding.parameters.top_logprobs().is_some()
            && let Some(warning) = scale_warning(&model.registered, model.source_checked)
        {
            require_allowed(WarningCode::UNCHECKED_SCALE, &warning.to_string())?;
        }
        Ok(())
    }

    /// Sets a seed if the server would choose one, and then returns the digest that it depends on.
    fn set_seed(
        &self,
        body: &mut RawObject,
        request: &Request,
        prompts: &[EncodedPrompt],
    ) -> Option<Digest> {
        let sampling = request.sampling()?;
        // With hidden weights a server replaces a seed, so it gets a nonce instead.
        let hides_weights = self.model.registered.has_hidden_weights();
        let key = self.model.offer.seed_key.filter(|_| hides_weights);
        let key = key.map(|key| key.to_string());
        // A server that knows a nonce could choose a key for it, so a new key gets new nonces.
        let ids: Vec<_> = prompts.iter().map(|prompt| &prompt.ids).collect();
        let digest = blake3::hash(json!([key, ids]).to_string().as_bytes()).into();
        let random = match request.seed_source {
            SeedSource::Server => self.seeds.next(&digest),
            SeedSource::Client if key.is_some() => self.seeds.derive(&digest, sampling.seed),
            SeedSource::Client | SeedSource::Nonce { .. } => return None,
        };
        if let Some(key) = key {
            body.remove("seed");
            body.set("seed_key", key);
            body.set("seed_nonce", hex::encode(&random[..NONCE_BYTES]));
        } else {
            body.set(
                "seed",
                u64::from_le_bytes(*random.first_chunk()?) % SEED_LIMIT,
            );
        }
        Some(digest)
    }
}
