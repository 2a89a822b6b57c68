//! Implements `bench`, `secrets`, `completions` and `manual`.

#[cfg(feature = "tools")]
pub(crate) mod bench;
#[cfg(feature = "tools")]
pub(crate) mod manual;
#[cfg(feature = "serve")]
pub(crate) mod secrets;
