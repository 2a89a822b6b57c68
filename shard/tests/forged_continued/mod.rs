//! Provers that cheat in a continued proof. Each writes the bytes of whole links, and each test
//! names the step of the verifier that rejects them.

mod chains;
mod fixture;
mod forger;
mod scores;
mod slots;
mod states;
