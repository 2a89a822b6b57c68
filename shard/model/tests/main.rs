//! Tests the path from published files to the integer model: fetching, importing, comparing the
//! float executor with other implementations, and running real weights.

mod chat;
mod classifiers;
mod costs;
mod decoder_float;
mod decoder_import;
mod encoder;
mod families;
mod fetch_hub;
mod float_oracle;
mod fp8;
mod gguf;
mod import_errors;
mod large_models;
mod layouts;
mod minilm;
mod mock_hub;
mod mxfp4;
mod onnx;
mod presets;
mod published;
mod quantise_int16;
mod real_weights;
mod reference;
mod sentence;
mod slices;
mod steps;
mod tokenizer;
mod unpacked;
mod validate;
