//! OpenAI's Responses API, as a translation to and from Chat Completions. The prompt, the log entry
//! and the proof are those of the equivalent chat request.

mod input;
mod output;
mod store;

pub use input::to_chat_request;
pub use output::ResponseWriter;
pub use store::ResponseStore;

#[cfg(test)]
mod tests;
