//! Implements `bench`, `secrets`, `completions` and `manual`.

#[cfg(feature = "tools")]
pub mod bench;
#[cfg(feature = "tools")]
pub mod manual;
#[cfg(feature = "serve")]
pub mod secrets;
