//! Tests the path from published files to the integer model: fetching, importing, comparing the
//! float executor with other implementations, and running real weights.

mod chat;
mod classifiers;
mod costs;
#[cfg(feature = "heavy-tests")]
mod decoder_float;
mod decoder_import;
mod encoder;
mod families;
mod fetch_hub;
#[cfg(feature = "heavy-tests")]
mod float_oracle;
mod fp8;
mod generation_settings;
#[cfg(feature = "heavy-tests")]
mod gguf;
mod hybrid;
mod import_errors;
mod large_models;
mod layouts;
mod long_texts;
mod minilm;
mod mock_hub;
mod mxfp4;
mod onnx;
mod presets;
mod published;
mod quantise_int16;
mod quantised;
mod real_weights;
#[cfg(feature = "heavy-tests")]
mod reference;
mod sentence;
mod served_models;
mod slices;
mod steps;
mod tokenizer;
mod unpacked;
mod validate;

#[cfg(not(feature = "heavy-tests"))]
#[test]
fn comparisons_with_candle() {
    println!("SKIPPED: the tests that use candle need `--features heavy-tests`");
}
