//! Reads the settings file of `serve`. Programs build an [`EndpointConfig`] field by field, so it
//! cannot grow, and later settings stand beside it here.

use crate::config::EndpointConfig;
use obelysk_response::reply::{DefaultSampling, DefaultSamplingError, VerifierLevel};
use serde::de::value::MapAccessDeserializer;
use serde::de::{DeserializeSeed, IntoDeserializer as _, MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use std::fmt;
use std::str::FromStr;

/// All settings in the file of `serve`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct EndpointSettings {
    /// The basic settings, which are in the same table of the file as the others.
    pub config: EndpointConfig,
    /// The models whose weights the operator declares public.
    pub public_models: Vec<String>,
    /// The sampling of requests without a temperature.
    pub default_sampling: SamplingSetting,
    /// The expected wait for a proof beyond which requests are refused, in seconds; 0 for no limit.
    pub max_proof_delay_s: u64,
    /// The limit on the size of the stored proofs; 0 for none.
    pub max_proof_bytes: u64,
    /// Whether clients can demand compressed proofs.
    pub compress: bool,
    /// The address of the port for monitoring; empty for none.
    pub metrics_listen: String,
    /// The bucket in which several servers share their state; empty for none.
    pub shared: String,
    /// The file with the key of that state.
    pub shared_key: std::path::PathBuf,
}

/// The operator's choice of a default sampling.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
#[non_exhaustive]
pub enum SamplingSetting {
    /// Requests without a temperature are greedy.
    #[default]
    Greedy,
    /// Each model gets what its `generation_config.json` recommends.
    Model,
    /// All models get this.
    Given(DefaultSampling),
}

impl FromStr for SamplingSetting {
    type Err = DefaultSamplingError;

    fn from_str(text: &str) -> Result<Self, DefaultSamplingError> {
        match text {
            "greedy" => Ok(Self::Greedy),
            "model" => Ok(Self::Model),
            _ => text.parse().map(Self::Given),
        }
    }
}

impl TryFrom<String> for SamplingSetting {
    type Error = DefaultSamplingError;

    fn try_from(text: String) -> Result<Self, DefaultSamplingError> {
        text.parse()
    }
}

/// Passes the keys of a file on to [`EndpointConfig`], except for those that it reads itself. Unlike
/// `#[serde(flatten)]`, this keeps the errors for unknown keys, and the line of an invalid value.
struct ConfigKeys<'a, A> {
    file: A,
    settings: &'a mut EndpointSettings,
}

impl<'de, A: MapAccess<'de>> MapAccess<'de> for ConfigKeys<'_, A> {
    type Error = A::Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(
        &mut self,
        seed: K,
    ) -> Result<Option<K::Value>, A::Error> {
        while let Some(key) = self.file.next_key::<String>()? {
            match key.as_str() {
                "public_models" => self.settings.public_models = self.file.next_value()?,
                "oldest_verifier" => {
                    let level: VerifierLevel = self.file.next_value()?;
                    level.check_served().map_err(serde::de::Error::custom)?;
                }
                "default_sampling" => self.settings.default_sampling = self.file.next_value()?,
                "max_proof_delay_s" => self.settings.max_proof_delay_s = self.file.next_value()?,
                "max_proof_bytes" => self.settings.max_proof_bytes = self.file.next_value()?,
                "compress" => self.settings.compress = self.file.next_value()?,
                "metrics_listen" => self.settings.metrics_listen = self.file.next_value()?,
                "shared" => self.settings.shared = self.file.next_value()?,
                "shared_key" => self.settings.shared_key = self.file.next_value()?,
                _ => return seed.deserialize(key.into_deserializer()).map(Some),
            }
        }
        Ok(None)
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, A::Error> {
        self.file.next_value_seed(seed)
    }
}

struct SettingsVisitor;

impl<'de> Visitor<'de> for SettingsVisitor {
    type Value = EndpointSettings;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a table of settings")
    }

    fn visit_map<A: MapAccess<'de>>(self, file: A) -> Result<EndpointSettings, A::Error> {
        let mut settings = EndpointSettings::default();
        let keys = ConfigKeys {
            file,
            settings: &mut settings,
        };
        let config = EndpointConfig::deserialize(MapAccessDeserializer::new(keys))?;
        Ok(EndpointSettings { config, ..settings })
    }
}

impl<'de> Deserialize<'de> for EndpointSettings {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(SettingsVisitor)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shipped_file_is_the_default() {
        let shipped: EndpointSettings =
            toml::from_str(include_str!("../../../configs/serve.toml")).unwrap();
        assert_eq!(shipped, EndpointSettings::default());
        shipped.config.validate(false).unwrap();
    }

    #[test]
    fn later_settings_stand_among_the_released_ones() {
        let parse = toml::from_str::<EndpointSettings>;
        let text = "oldest_verifier = '0.2.2'\nmode = 1\ndefault_sampling = 'model'";
        let settings = parse(text).unwrap();
        assert_eq!(settings.config.mode, 1);
        assert_eq!(settings.default_sampling, SamplingSetting::Model);
        for (text, expected) in [
            ("oldest_verifer = '0.2.0'", "`oldest_verifer`"),
            ("oldest_verifier = '0.2.1'", "cannot be 0.2.1"),
            ("default_sampling = 'top_p=0.9'", "needs a `temperature`"),
            ("\nmax_tokens = 'many'", "line 2"),
        ] {
            let error = parse(text).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
