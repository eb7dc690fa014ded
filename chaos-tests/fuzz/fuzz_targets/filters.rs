//! Fuzzes consumer filter expressions. The input is an expression, a zero byte, and the message
//! properties to evaluate it against.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| {
    if let Ok(text) = std::str::from_utf8(data) {
        let (expression, properties) = text.split_once('\0').unwrap_or((text, ""));
        raftmq_broker::fuzzing::filter(expression, properties);
    }
});
