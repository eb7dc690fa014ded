//! Fuzzes offline inspection of the commit log: a segment with its footer, and the metadata file
//! that stores the vote.
#![no_main]

use libfuzzer_sys::fuzz_target;
use raftmq_raft_store::commit_log::inspect;

fuzz_target!(|data: &[u8]| {
    let directory = tempfile::tempdir().unwrap();
    for name in ["meta", "00000000000000000000.log"] {
        std::fs::write(directory.path().join(name), data).unwrap();
    }
    if let Err(error) = inspect::inspect(directory.path(), |_| ()) {
        assert_eq!(error.kind(), std::io::ErrorKind::Unsupported, "{error}");
    }
});
