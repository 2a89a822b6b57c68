//! Simulates a user at a terminal: runs commands, captures their progress messages, and answers
//! prompts as the test specifies.

use clap::Parser;
use obelysk_pool::PoolError;
use obelysk_pool::command::{self, Confirm, Invocation, Outcome, Report};
use obelysk_starknet::terminal::Terminal;
use std::cell::RefCell;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

pub const PASSWORD: &str = "correct horse";

/// A parser that embeds the pool commands next to other commands, as the real CLI does.
#[derive(Debug, Parser)]
pub enum Cli {
    /// Placeholder for the CLI's other commands.
    Other,
    #[command(flatten)]
    Shielded(Box<Invocation>),
}

type PromptHandler = fn(&str, &str) -> Option<String>;

thread_local! {
    static MESSAGES: RefCell<String> = const { RefCell::new(String::new()) };
    static PROMPT_HANDLER: RefCell<PromptHandler> = RefCell::new(|_, _| None);
}

const TERMINAL: Terminal = Terminal {
    note: |text| MESSAGES.with_borrow_mut(|messages| *messages += &format!("{text}\n")),
    secret: |prompt| {
        MESSAGES
            .with_borrow(|messages| PROMPT_HANDLER.with_borrow(|handler| handler(prompt, messages)))
    },
};

/// Returns the progress messages printed since the last call.
pub fn take_messages() -> String {
    MESSAGES.take()
}

/// Sets the function that answers prompts. It receives the prompt and the messages printed before
/// it.
pub fn set_prompt_handler(handler: PromptHandler) {
    PROMPT_HANDLER.set(handler);
}

/// Parses a command line. `@` expands to the test's folder, which is also the home folder.
fn parse(folder: &Path, line: &str) -> Invocation {
    let words = line
        .split_whitespace()
        .map(|word| word.replace('@', &format!("{}/", folder.display())));
    let parsed = Cli::try_parse_from(["obelysk".to_owned()].into_iter().chain(words));
    let Cli::Shielded(command) = parsed.unwrap_or_else(|e| panic!("{line}: {e}")) else {
        panic!("{line}")
    };
    *command
}

pub async fn run_with(
    folder: &Path,
    line: &str,
    on_start: &(dyn Fn(&Report) + Sync),
) -> Result<Report, PoolError> {
    command::run(parse(folder, line).command(), folder, TERMINAL, on_start).await
}

/// Runs a command without acknowledging its result, that is, without recording that the user saw
/// it. Until then, repeating a payment command finds the existing payment instead of paying again.
pub async fn execute(
    folder: &Path,
    line: &str,
    confirm: Option<Confirm>,
) -> Result<Outcome, PoolError> {
    command::execute(&parse(folder, line), folder, TERMINAL, confirm, &|_| ()).await
}

pub async fn run(folder: &Path, line: &str) -> Result<Report, PoolError> {
    run_with(folder, line, &|_| ()).await
}

/// Asserts that a command failed with a message that contains `expected`.
#[track_caller]
pub fn assert_fails(outcome: Result<Report, PoolError>, expected: &str) -> PoolError {
    let error = outcome.expect_err(expected);
    assert!(
        error.to_string().contains(expected),
        "{expected:?} is not in: {error}"
    );
    error
}

/// Writes a file that only its owner can read.
pub fn write_secret(path: &Path, bytes: impl AsRef<[u8]>) {
    std::fs::write(path, bytes).expect("written");
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600))
        .expect("sets permissions");
}

pub fn utf16(text: &str) -> Vec<u8> {
    format!("\u{feff}{text}")
        .encode_utf16()
        .flat_map(u16::to_le_bytes)
        .collect()
}

/// Returns a recovery phrase derived from `name`, so that each test has its own.
pub fn phrase(name: &str) -> String {
    bip39::Mnemonic::from_entropy(format!("{name:_<32}").as_bytes())
        .expect("32 bytes")
        .to_string()
}
