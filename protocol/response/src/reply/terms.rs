//! Describes the server's choices about a request, and reads a request as a server with those
//! choices did. Verifiers, receipts and audits all do so here.

use super::abilities::Abilities;
use super::default_sampling::DefaultSampling;
use super::error::RequestError;
use super::fields::Kind;
use super::level::{OLDEST_VERIFIER, VerifierLevel};
use super::request::{Request, RequestRules, read_request};
use super::stored::Dialect;
use super::token_limits::TOKEN_LIMITS;
use crate::warnings::{WarningCode, Warnings};
use obelysk_protocol::circuit::decoding::DecodingOption;
use serde::Deserialize as _;
use serde_json::Value;

/// The field of a response's `obelysk` with the default sampling that was applied.
const DEFAULT_SAMPLING: &str = "default_sampling";

/// What a server chose about a request that does not say it. A response names this in its field
/// `obelysk`, and a receipt signs it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Terms {
    /// The response's level, if that [is announced](VerifierLevel::is_announced).
    pub level: Option<VerifierLevel>,
    /// The default sampling that was applied.
    pub default_sampling: Option<DefaultSampling>,
    /// Whether the server is taken for one before release 0.3.0, which ignores the limits on tokens.
    pub(crate) ignores_token_limits: bool,
}

/// A request as its server read it.
pub(crate) struct ServedRequest {
    pub request: Request,
    /// The parameters that even a server that declines nothing would ignore.
    pub unobeyable: Vec<String>,
}

impl Terms {
    /// Returns the fields that name these terms in `obelysk`. Those that are left out are null.
    #[must_use]
    pub fn fields(&self) -> [(&'static str, Value); 2] {
        let sampling = self.default_sampling.map(|sampling| sampling.to_json());
        [
            (OLDEST_VERIFIER, self.level.into()),
            (DEFAULT_SAMPLING, sampling.into()),
        ]
    }

    /// Reads a response's field `obelysk`. Returns `None` if it names unknown terms.
    pub(crate) fn claimed(claims: &Value) -> Option<Self> {
        let sampling = Some(&claims[DEFAULT_SAMPLING]).filter(|json| !json.is_null());
        Some(Self {
            level: Option::deserialize(&claims[OLDEST_VERIFIER]).ok()?,
            default_sampling: sampling.map(DefaultSampling::from_json).transpose().ok()?,
            ignores_token_limits: false,
        })
    }

    /// Returns the terms that a response may have had if the client did not keep its `obelysk`. The
    /// newest come first, since an earlier level that fits too may give a warning.
    pub(crate) fn possible(expected_sampling: Option<DefaultSampling>) -> Vec<Self> {
        let announced = VerifierLevel::ALL.into_iter();
        let mut all = Vec::new();
        for level in announced.filter(|level| level.is_announced()).map(Some) {
            let samplings = [None].into_iter().chain(expected_sampling.map(Some));
            all.extend(samplings.map(|default_sampling| Self {
                level,
                default_sampling,
                ignores_token_limits: false,
            }));
        }
        let earlier = all.iter().map(|&terms| Self {
            ignores_token_limits: true,
            ..terms
        });
        all.extend(earlier.collect::<Vec<_>>());
        all.push(Self::default());
        all
    }

    /// Returns the warning about a default sampling that the caller does not expect.
    #[must_use]
    pub fn warnings(&self, expected_sampling: Option<DefaultSampling>) -> Warnings {
        let mut warnings = Warnings::default();
        if let Some(sampling) = self.default_sampling
            && self.default_sampling != expected_sampling
        {
            let text = format!(
                "the request has no temperature, and the server chose to sample with {sampling}: \
                 send a temperature, or expect this default sampling"
            );
            warnings.add(WarningCode::DEFAULT_SAMPLING, text);
        }
        warnings
    }

    /// Reads a request as a server with these terms does.
    pub(crate) fn read(
        &self,
        kind: Kind,
        body: &[u8],
        dialect: Dialect,
        abilities: Abilities,
    ) -> Result<Request, RequestError> {
        let rules = RequestRules {
            dialect,
            level: self.level.unwrap_or_default(),
            ..RequestRules::default()
        };
        let abilities = Abilities {
            default_sampling: self.default_sampling,
            ..abilities
        };
        read_request(kind, body, rules, |_| abilities)
    }

    /// Like [`Self::read`], for a server that declares some parameters ignored. It may decline to
    /// sample, or to apply options. The request then lists those as ignored, which gives a warning.
    pub(crate) fn read_as_served(
        &self,
        kind: Kind,
        body: &[u8],
        dialect: Dialect,
        mut abilities: Abilities,
        declares_ignored: impl Fn(&str) -> bool,
    ) -> Result<ServedRequest, RequestError> {
        let mut request = self.read(kind, body, dialect, abilities)?;
        let unobeyable = request.ignored.clone();
        let options = |is_released: bool| {
            let all = DecodingOption::ALL.iter();
            let selected = all.filter(|option| option.is_released() == is_released);
            selected.map(|option| option.name()).collect()
        };
        // Without one ability, a server may ignore the parameters of a later one too.
        type Waive = fn(&mut Abilities);
        let waivers: [(Vec<&str>, Waive); 4] = [
            (vec!["temperature"], |it| it.logit_fraction = None),
            (options(true), |it| it.can_truncate = false),
            (options(false), |it| it.can_compose = false),
            (TOKEN_LIMITS.to_vec(), |it| it.can_limit_tokens = false),
        ];
        let declares_ignored = |name: &str| {
            declares_ignored(name) || (self.ignores_token_limits && TOKEN_LIMITS.contains(&name))
        };
        for (names, waive) in waivers {
            let is_waived = |name: &&str| declares_ignored(name) && !request.ignores(name);
            if names.iter().any(is_waived) {
                waive(&mut abilities);
                request = self.read(kind, body, dialect, abilities)?;
            }
        }
        Ok(ServedRequest {
            request,
            unobeyable,
        })
    }
}
