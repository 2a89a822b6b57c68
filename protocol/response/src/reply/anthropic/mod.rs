//! Anthropic's Messages API, as a translation to and from Chat Completions. The prompt, the log
//! entry and the proof are those of the equivalent chat request.

pub mod arguments;
mod history;
mod input;
mod output;

pub use input::{OWN_PARAMETERS, to_chat_request};
pub use output::{MESSAGE_PREFIX, MessageWriter, error_body, print_message};
