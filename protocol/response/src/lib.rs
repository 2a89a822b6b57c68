//! Connects an API request and its response with the token ids of a proof.
//!
//! The server and every verifier run this code, so they cannot disagree. It opens no file or
//! connection and reads no clock, and therefore also runs in browsers.
//!
//! This crate is internal to Obelysk. Applications should use `obelysk-sdk`.

pub mod grammar;
pub mod json;
pub mod known;
mod loaded_tokenizer;
pub mod receipt;
pub mod received;
pub mod reply;
pub mod run_file;
pub mod sample;
pub mod schema;
pub mod seed;
pub mod texts;
pub mod verify;
pub mod warnings;

// This is not beside the type, because a module without Serde compiles that file too.
impl serde::Serialize for warnings::WarningCode {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.as_str())
    }
}
