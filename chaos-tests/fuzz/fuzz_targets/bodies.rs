//! Fuzzes the decompression of message bodies.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| raftmq_broker::fuzzing::body(data));
