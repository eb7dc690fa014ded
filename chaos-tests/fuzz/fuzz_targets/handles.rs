//! Fuzzes the parsing of the receipt handles and recall handles that clients send.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| {
    if let Ok(text) = std::str::from_utf8(data) {
        raftmq_broker::fuzzing::handle(text);
    }
});
