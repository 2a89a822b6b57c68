//! Fuzzes the records and steps of a run file.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    obelysk_fuzz::run_file(data);
});
