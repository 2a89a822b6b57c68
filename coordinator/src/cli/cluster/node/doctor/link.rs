//! Measures how fast the leader's bytes arrive, and says how long its models will take.

use super::Check;
use super::network::release_numbers;
use crate::cli::cluster::monitor::observe::{format_duration, strip_control_chars};
use crate::cli::common::output::format_size;
use obelysk_net::identity::PassedCheck;
use obelysk_net::service::link::{self, Measurement, PushedModel};

/// The first release whose coordinators have the link service.
const FIRST_RELEASE: [u64; 3] = [0, 2, 2];
/// A longer download is a warning. It is the default of the autoscaler's `--start-timeout`, and of the
/// time for which a job waits for a node.
const SLOW_S: f64 = 600.0;
/// Maximum number of models that get a line. The largest come first.
const MAX_MODELS: usize = 5;

/// Measures the connection on which the token or the membership has just passed.
pub(crate) async fn check(passed: &PassedCheck) -> Vec<Check> {
    if release_numbers(&passed.release) < FIRST_RELEASE.to_vec() {
        let detail = "not measured: the coordinator's release is too old for that";
        return vec![Check::passed("link", detail)];
    }
    match link::measure(&passed.connection).await {
        Ok(measurement) => describe(measurement),
        Err(error) => vec![Check::warned(
            "link",
            format_args!("not measured: {error}"),
            "run this command again",
        )],
    }
}

fn describe(measurement: Measurement) -> Vec<Check> {
    let Measurement {
        mut downloads,
        bytes_per_s,
    } = measurement;
    let mbit_per_s = bytes_per_s * 8.0 / 1e6;
    let decimals = usize::from(mbit_per_s < 10.0);
    let mut detail = format!("{mbit_per_s:.decimals$} Mbit/s from the coordinator");
    if downloads.has_bucket {
        detail += "; models come from its bucket instead, if this machine reaches that";
    } else if downloads.models.is_empty() {
        let time = format_duration((1e12 / bytes_per_s) as u64);
        detail += &format!("; no model is pushed yet, and each GB will take {time}");
    }
    (downloads.models).sort_by_key(|model| std::cmp::Reverse(model.bytes));
    let arrival = |model: &PushedModel| {
        let seconds = model.bytes as f64 / bytes_per_s;
        let name = format!("model {}", strip_control_chars(&model.name));
        let detail = format!(
            "all its {} arrive in about {}",
            format_size(model.bytes),
            format_duration((seconds * 1e3) as u64)
        );
        if seconds <= SLOW_S || downloads.has_bucket {
            return Check::passed(name, detail);
        }
        let remedy = "a machine downloads only the layers that it works on; for a faster start, rent \
                      closer to the coordinator, use a bucket, or give nodes --share-listen";
        Check::warned(name, detail, remedy)
    };
    let arrivals = downloads.models.iter().take(MAX_MODELS).map(arrival);
    std::iter::once(Check::passed("link", detail))
        .chain(arrivals)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::super::Outcome;
    use super::*;
    use obelysk_net::service::link::Downloads;

    #[test]
    fn a_large_model_on_a_slow_link_is_a_warning_with_its_time() {
        let model = |name: &str, bytes| PushedModel {
            name: name.to_owned(),
            bytes,
        };
        let checks = describe(Measurement {
            downloads: Downloads {
                models: vec![model("small", 250_000_000), model("70b", 141_000_000_000)],
                has_bucket: false,
            },
            bytes_per_s: 12.5e6,
        });
        let lines = Vec::from_iter(checks.iter().map(|it| (it.outcome, it.detail.as_str())));
        let expected = [
            (Outcome::Passed, "100 Mbit/s from the coordinator"),
            (
                Outcome::Warned,
                "all its 131.32 GiB arrive in about 3 h 08 min",
            ),
            (Outcome::Passed, "all its 238.42 MiB arrive in about 20 s"),
        ];
        assert_eq!(lines, expected);
    }
}
