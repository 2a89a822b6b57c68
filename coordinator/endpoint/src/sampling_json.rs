//! Serialises sampling parameters as JSON: the temperature as a decimal number, and a seed small
//! enough for every JSON parser to read exactly.

use obelysk_protocol::circuit::Sampling;
use obelysk_protocol::circuit::sampling::TEMPERATURE_PARTS;
use serde::{Deserialize, Serialize};

/// The JSON form of [`Sampling`], used in the log, in responses and in CLI output.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Fields", into = "Fields")]
pub struct SamplingJson(pub Sampling);

#[derive(Serialize, Deserialize)]
struct Fields {
    temperature: f64,
    seed: u64,
}

impl From<SamplingJson> for Fields {
    fn from(SamplingJson(sampling): SamplingJson) -> Self {
        Self {
            // `Sampling` stores the temperature in thousandths.
            temperature: f64::from(sampling.temperature) / f64::from(TEMPERATURE_PARTS),
            seed: sampling.seed,
        }
    }
}

impl From<Fields> for SamplingJson {
    fn from(fields: Fields) -> Self {
        // An out-of-range value saturates to 0 or `u32::MAX`, which no model accepts.
        let temperature = (fields.temperature * f64::from(TEMPERATURE_PARTS)).round() as u32;
        Self(Sampling {
            temperature,
            seed: fields.seed,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use obelysk_protocol::circuit::sampling::SEED_LIMIT;

    #[test]
    fn every_temperature_round_trips_through_json() {
        for temperature in 1..=2000 {
            let sampling = SamplingJson(Sampling {
                temperature,
                seed: SEED_LIMIT - 1,
            });
            let text = serde_json::to_string(&sampling).unwrap();
            assert_eq!(
                serde_json::from_str::<SamplingJson>(&text).unwrap(),
                sampling,
                "{text}"
            );
        }
        assert_eq!(
            serde_json::to_string(&SamplingJson(Sampling {
                temperature: 700,
                seed: 5
            }))
            .unwrap(),
            r#"{"temperature":0.7,"seed":5}"#
        );
    }
}
