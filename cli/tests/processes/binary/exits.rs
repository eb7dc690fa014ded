//! Tests of signals and closed pipes.

use super::*;

/// Returns a pipe whose reader is closed, like the pipe to `head` after `head` has exited.
fn closed_pipe() -> Stdio {
    let (_, writer) = std::io::pipe().unwrap();
    writer.into()
}

#[test]
fn closed_stderr_does_not_change_the_exit_code() {
    let mut unreachable_list = command(&["topic", "list", "--admin", "127.0.0.1:1"]);
    assert_eq!(unreachable_list.stderr(closed_pipe()).status().unwrap().code(), Some(4));
}

#[tokio::test]
async fn send_ignores_closed_stdout_and_receive_acks_only_after_printing() {
    let fake = FakeServer::start().await;
    fake.set_route(&[("a-1", &fake.address())]);
    let address = fake.address();
    let run = |line: &str, out: Stdio| {
        command(&words(line)).args(["--endpoint", &address]).stdout(out).output().unwrap()
    };
    let sent = run("message send demo x --count 3", closed_pipe());
    assert_eq!((sent.code(), fake.sent_ids().len()), (0, 3), "{}", sent.err());
    assert_eq!(fake.terminations(), 1);

    let full = File::options().write(true).open("/dev/full").unwrap();
    let received = run("message receive demo --group g", full.into());
    assert_eq!(received.code(), 1);
    assert!(received.err().contains("failed to write to standard output"), "{}", received.err());
    assert!(fake.acked_handles().is_empty(), "an unprinted message must not be acknowledged");
    assert_eq!(fake.terminations(), 2, "a failed client must still notify its termination");
    let received = run("message receive demo --group g", Stdio::piped());
    assert_eq!((received.code(), fake.acked_handles().len()), (0, 1), "{}", received.err());
}

/// RocksDB's destructors would crash the threads that still use it.
#[test]
fn second_signal_exits_without_running_destructors() {
    // The graceful shutdown can finish before the broker handles the second signal.
    let log = cluster::eventually("the second signal forces the exit", || {
        let mut cluster = Cluster::new(1);
        // glibc's loader then logs each call of a library's constructors and destructors.
        cluster.node_env.push(("LD_DEBUG", "files".to_owned()));
        cluster.run(0);
        cluster.leader();
        let node = &mut cluster.nodes[0];
        for signal in ["STOP", "TERM", "INT", "CONT"] {
            node.signal(signal);
        }
        (node.wait_for_exit() == Some(130)).then(|| node.log())
    });
    assert_no_destructor_ran(&log);
}

/// `raftmq dev` prints its banner while its brokers use RocksDB.
#[test]
fn closed_stdout_exits_without_running_destructors() {
    let mut version = command(&["version"]);
    let output = version.env("LD_DEBUG", "files").stdout(closed_pipe()).output().unwrap();
    let log = output.err();
    assert_eq!(output.code(), 0, "{log}");
    assert_no_destructor_ran(&log);
}

/// Checks the output of glibc's loader with `LD_DEBUG=files`.
fn assert_no_destructor_ran(log: &str) {
    assert!(log.contains("calling init"), "{log}");
    assert!(!log.contains("calling fini"), "{log}");
}
