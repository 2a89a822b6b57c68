//! Fuzzes the coordinator's checker of node results with the messages of the aggregated opening
//! (mode 2): the record sent for each step, and the part that each segment's node returns.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    obelysk_fuzz::aggregated(data);
});
