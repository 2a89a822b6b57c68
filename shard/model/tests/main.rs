//! From published files to the integer model: fetching, importing, the float run beside other implementations, real weights.

mod decoder_float;
mod decoder_import;
mod encoder;
mod fetch_hub;
mod float_oracle;
mod hub;
mod import_errors;
mod layouts;
mod minilm;
mod plain;
mod published;
mod real;
mod sentence;
