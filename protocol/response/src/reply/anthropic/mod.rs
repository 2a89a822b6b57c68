//! Anthropic's Messages API, as a translation to and from Chat Completions. The prompt, the log
//! entry and the proof are those of the equivalent chat request.

pub mod arguments;
mod history;
mod input;
mod output;

pub(crate) use input::OWN_PARAMETERS;
pub use input::to_chat_request;
pub use output::{MESSAGE_PREFIX, error_body};
pub(crate) use output::{MessageWriter, print_message};
