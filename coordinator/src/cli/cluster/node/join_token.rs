//! Reads a node's join token from an argument, a file, the environment or standard input. The token
//! is never printed or logged.

use crate::cli::common::exit::Failure;
use obelysk_node::Token;
use obelysk_node::identity::{MAX_TOKEN_BYTES, read_private};
use std::io::{BufRead as _, Read as _};
use std::path::Path;
use zeroize::Zeroizing;

/// Environment variable that contains a join token.
pub const TOKEN_VARIABLE: &str = obelysk_coordinator::local_cluster::TOKEN_VARIABLE;

/// Returns the join token, if one was given. The argument takes precedence (`-` reads one line from
/// standard input), then the file, then the environment.
pub fn read_token(argument: Option<&str>, file: Option<&Path>) -> Result<Option<Token>, Failure> {
    // Reads allow two bytes beyond the token limit for a CRLF line ending.
    let text = match (argument, file) {
        (Some("-"), _) => {
            let _pause = crate::cli::common::output::heartbeat::pause();
            let mut line = Zeroizing::new(String::new());
            std::io::stdin()
                .lock()
                .take(MAX_TOKEN_BYTES as u64 + 2)
                .read_line(&mut line)?;
            line
        }
        (Some(text), _) => Zeroizing::new(text.to_owned()),
        (None, Some(path)) => {
            let bytes = read_private(path, MAX_TOKEN_BYTES as u64 + 2)?;
            let bytes = bytes.ok_or_else(|| {
                Failure::input(format!("there is no token file {}", path.display()))
            })?;
            let text = std::str::from_utf8(&bytes)
                .map_err(|_| Failure::input(format!("{} holds no token", path.display())))?;
            Zeroizing::new(text.to_owned())
        }
        (None, None) => match std::env::var(TOKEN_VARIABLE) {
            Ok(text) if !text.trim().is_empty() => Zeroizing::new(text),
            _ => return Ok(None),
        },
    };
    Ok(Some(text.parse()?))
}
