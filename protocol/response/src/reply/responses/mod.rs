//! OpenAI's Responses API, as a translation to and from Chat Completions. The prompt, the log entry
//! and the proof are those of the equivalent chat request.

mod input;
mod output;
mod tools;

pub use input::{ResponseContext, restate_parameters, to_chat_request};
pub use output::{ResponseWriter, stored_items};
pub use tools::ToolNames;
