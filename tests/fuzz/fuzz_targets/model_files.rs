//! Fuzzes the import of GGUF and ONNX files.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    obelysk_fuzz::model_files(data);
});
