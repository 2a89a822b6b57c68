//! Reads a node's join token from an argument, a file, the environment or standard input. The token
//! is never printed or logged.

use crate::cli::common::exit::Failure;
use obelysk_net::identity::{MAX_TOKEN_BYTES, Token, read_private_text};
use std::io::{BufRead as _, Read as _};
use std::path::Path;
use zeroize::Zeroizing;

/// Environment variable that contains a join token.
pub(crate) const TOKEN_VARIABLE: &str = obelysk_coordinator::local_cluster::TOKEN_VARIABLE;

/// Enough for the longest token in UTF-16, with the command before it and a line end.
const MAX_INPUT_BYTES: u64 = 2 * (MAX_TOKEN_BYTES as u64 + 32);

/// Returns the join token, if one was given. The argument takes precedence (`-` reads one line from
/// standard input), then the file, then the environment.
pub(crate) fn read_token(
    argument: Option<&str>,
    file: Option<&Path>,
) -> Result<Option<Token>, Failure> {
    let text = match (argument, file) {
        (Some("-"), _) => {
            let _pause = crate::cli::common::output::heartbeat::pause();
            let mut line = Zeroizing::new(Vec::new());
            std::io::stdin()
                .lock()
                .take(MAX_INPUT_BYTES)
                .read_until(b'\n', &mut line)?;
            let text = obelysk_files::decode_text(&line)
                .map_err(|_| Failure::input("the token on standard input is not UTF-8"))?;
            Zeroizing::new(text.into_owned())
        }
        (Some(text), _) => Zeroizing::new(text.to_owned()),
        (None, Some(path)) => read_private_text(path, MAX_INPUT_BYTES)?
            .ok_or_else(|| Failure::input(format!("there is no token file {}", path.display())))?,
        (None, None) => match std::env::var(TOKEN_VARIABLE) {
            Ok(text) if !text.trim().is_empty() => Zeroizing::new(text),
            _ => return Ok(None),
        },
    };
    Ok(Some(text.parse()?))
}
