//! Fuzzes the decoders of AMQP frames and messages.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| raftmq_broker::fuzzing::amqp(data));
