//! Tests the way from a request to its prompt, and from a completion to its reply.

mod billing_lines;
mod calls;
mod constraints;
mod exact_schemas;
mod fields;
mod levels;
mod model;
mod plain_texts;
mod prompts;
mod published;
mod reasoning;
mod requests;
mod responses;
mod stored;
mod stray_calls;
mod streamed_calls;
mod text;
mod token_choices;
mod translations;
mod vllm;
mod whole_requests;
mod written_json;
