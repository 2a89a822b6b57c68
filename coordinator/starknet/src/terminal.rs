//! Lets a running command interact with the user, to announce fees and prompt for passwords.
//! Without an attached terminal, messages go to the log and prompts return `None`.

use crate::command::CommandFuture;
use zeroize::Zeroizing;

/// Callbacks through which a running command interacts with the user.
#[derive(Clone, Copy, Debug)]
pub struct Terminal {
    /// Shows a message.
    pub note: fn(&str),
    /// Prompts for input without echoing it. Returns `None` if no prompt is possible.
    pub secret: fn(&str) -> Option<String>,
}

tokio::task_local! {
    static TERMINAL: Terminal;
}

impl Terminal {
    /// Attaches this terminal to a command while it runs.
    pub fn attach(self, command: CommandFuture<'_>) -> CommandFuture<'_> {
        Box::pin(self.scope(command))
    }

    /// Attaches this terminal to any future while it runs.
    pub fn scope<F: Future>(self, work: F) -> impl Future<Output = F::Output> {
        TERMINAL.scope(self, work)
    }
}

/// Shows a message on the attached terminal, or logs it if there is none.
pub fn note(text: &str) {
    if TERMINAL.try_with(|terminal| (terminal.note)(text)).is_err() {
        tracing::debug!("{text}");
    }
}

/// Prompts on the attached terminal without echoing the input. Returns `None` if no prompt is
/// possible.
pub fn secret(prompt: &str) -> Option<Zeroizing<String>> {
    TERMINAL
        .try_with(|terminal| (terminal.secret)(prompt))
        .ok()
        .flatten()
        .map(Zeroizing::new)
}
