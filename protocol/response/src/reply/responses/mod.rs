//! OpenAI's Responses API, as a translation to and from Chat Completions. The prompt, the log entry
//! and the proof are those of the equivalent chat request.

mod input;
mod output;
mod tools;

pub(crate) use input::restate_parameters;
pub use input::{ResponseContext, to_chat_request};
pub use output::{ResponseWriter, stored_items};
pub(crate) use tools::ToolNames;
