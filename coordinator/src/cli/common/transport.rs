//! Selects the transport (UDP or TCP) from the command line, and raises the open file limit that a
//! coordinator needs to serve TCP.

use super::exit::Failure;
use obelysk_net::transport::Transport;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Environment variable with the default of `--transport`.
const TRANSPORT_VARIABLE: &str = "OBELYSK_TRANSPORT";
/// Open file limit that a coordinator requests. Its TCP streams may use half of the limit.
const WANTED_OPEN_FILES: u64 = 8192;

/// Sets this process's default transport from the flag, or else from the environment.
pub(crate) fn select(flag: Option<Transport>) -> Result<(), Failure> {
    let variable = std::env::var_os(TRANSPORT_VARIABLE).filter(|value| !value.is_empty());
    let transport = match (flag, variable) {
        (Some(transport), _) => transport,
        (None, Some(value)) => value
            .to_string_lossy()
            .parse()
            .map_err(|error| Failure::input(format!("{TRANSPORT_VARIABLE}: {error}")))?,
        (None, None) => Transport::Auto,
    };
    transport.set_process_default();
    Ok(())
}

/// Raises the soft limit on open files (often 1,024) as far as needed and allowed. Each TCP peer
/// uses one file descriptor.
pub(crate) fn raise_open_file_limit() {
    let limit = getrlimit(Resource::Nofile);
    let target_limit = limit
        .maximum
        .map_or(WANTED_OPEN_FILES, |maximum| maximum.min(WANTED_OPEN_FILES));
    if limit.current.is_some_and(|current| current < target_limit)
        && let Err(error) = setrlimit(
            Resource::Nofile,
            Rlimit {
                current: Some(target_limit),
                maximum: limit.maximum,
            },
        )
    {
        tracing::warn!(%error, "the limit of open files was not raised, so fewer peers can connect over TCP");
    }
}
