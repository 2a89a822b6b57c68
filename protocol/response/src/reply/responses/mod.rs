//! OpenAI's Responses API, as a translation to and from Chat Completions. The prompt, the log entry
//! and the proof are those of the equivalent chat request.

mod input;
mod output;

pub use input::{ResponseContext, to_chat_request};
pub use output::ResponseWriter;
