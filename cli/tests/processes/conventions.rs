//! Tests of shell completions, man pages, help sections, local times, unknown variables,
//! `message send --lines` and `message receive --follow`.

use std::io::{BufRead, BufReader, Write};
use std::process::Stdio;

use raftmq_test_cluster::process::Process;

use crate::cluster::{Cluster, NodeExt, OutputExt, command, eventually, spawn};
use crate::json::peeked_bodies;

#[test]
fn completions_and_man_pages_cover_subcommands() {
    for shell in ["bash", "zsh", "fish", "powershell", "elvish"] {
        let script = command(&["completions", shell]).output().unwrap().out();
        assert!(script.contains("reset-offset"), "{shell}");
    }
    let dir = tempfile::tempdir().unwrap();
    let pages = dir.path().join("man1");
    command(&["man", "-o", "json", "--dir"]).arg(&pages).output().unwrap().json();
    let page = std::fs::read_to_string(pages.join("raftmq-topic-create.1")).unwrap();
    assert!(page.contains("queues") && page.contains("endpoint"), "{page}");
    assert!(pages.join("raftmq.1").exists());
}

#[test]
fn help_lists_the_commands_in_sections() {
    for flag in ["-h", "--help"] {
        let help = command(&[flag]).output().unwrap().out();
        let (_, rest) = help.split_once("\n\nMessaging:\n  topic ").unwrap();
        let (section, _) = rest.split_once("\n\nSecurity:\n").unwrap();
        assert!(section.contains("\n  client ") && !section.contains("\n  backup "), "{help}");
        assert!(help.lines().all(|line| line.len() <= 100 && !line.contains('\x1b')), "{help}");
    }
}

#[test]
fn send_sends_each_line_and_names_the_line_that_fails() {
    let cluster = Cluster::start(1);
    cluster.ok("topic create lines --queues 1");
    let send = |input: &[u8]| {
        let mut send = command(&["message", "send", "lines", "--lines", "--endpoint"]);
        send.arg(cluster.nodes[0].client()).stdin(Stdio::piped());
        let mut child = spawn(send);
        child.stdin.take().unwrap().write_all(input).unwrap();
        child.wait_with_output().unwrap()
    };
    let sent = send(b"one\n\ntwo words\r\nthree");
    assert_eq!((sent.code(), sent.out().lines().count()), (0, 3), "{sent:?}");
    let failed = send(&[b"four\n", &vec![b'x'; 5 << 20][..], b"\nfive\n"].concat());
    assert!(failed.code() != 0 && failed.err().contains("line 2: "), "{failed:?}");
    let stored = peeked_bodies(&cluster.ok("message peek lines --count 9"));
    assert_eq!(stored, ["one", "two words", "three", "four"]);
}

#[test]
fn unknown_variable_is_reported_with_a_suggestion() {
    let mut broker = command(&["broker", "--print-config"]);
    broker.envs([("RAFTMQ_RETENSION_MS", "1"), ("RAFTMQ_SEGMENT_SIZE", "1MiB")]);
    let log = broker.output().unwrap().err();
    assert!(log.contains("RAFTMQ_RETENSION_MS did_you_mean=RAFTMQ_RETENTION\n"), "{log}");
    assert!(!log.contains("SEGMENT"), "{log}");
}

#[test]
fn reset_reads_a_time_without_a_zone_as_local_and_shows_it() {
    let cluster = Cluster::start(1);
    cluster.ok("topic create orders");
    cluster.ok("group create billing");
    let reset = |time: &str| {
        let mut reset = cluster.text_command("group reset-offset billing --topic orders --execute");
        reset.args(["--to", time]).env("TZ", "CST-8").output().unwrap()
    };
    let done = reset("2026-01-31 10:00");
    assert!(done.out().contains("2026-01-31T10:00:00+08:00"), "{}{}", done.out(), done.err());
    assert_eq!(reset("10m").code(), 0);
    assert!(reset("2026-01-31#10:00:00:000").out().contains("2026-01-31T10:00:00+08:00"));
    cluster.send(0);
    let peeked = cluster.text_command("message peek t").env("TZ", "CST-8").output().unwrap().out();
    assert!(peeked.contains("+08:00"), "{peeked}");
    assert_eq!(
        cluster.ok("group reset-offset billing --topic t --to latest --execute")["skipped_count"],
        1
    );
    for rejected in ["2999-01-01 10:00", "600"] {
        assert_eq!(reset(rejected).code(), 2, "{rejected}");
    }
}

#[test]
fn follow_survives_a_node_failure_and_stops_cleanly() {
    let mut cluster = Cluster::start(3);
    let endpoints: Vec<_> = cluster.nodes.iter().map(|node| node.client()).collect();
    let endpoints = endpoints.join(",");
    let send = |body: &str| {
        let mut send = command(&["message", "send", "t", body, "--endpoint", &endpoints]);
        eventually("a message is sent", || send.output().unwrap().status.success().then_some(()));
    };
    let follow = |group: &str| {
        let mut follow =
            command(&["message", "receive", "t", "--follow", "--invisible-duration", "10s"]);
        follow.args(["--group", group, "--endpoint", &endpoints]).stdout(Stdio::piped());
        let mut process = Process::spawn("follow", &mut follow).unwrap();
        let lines = BufReader::new(process.take_stdout().unwrap()).lines();
        (process, lines.map(Result::unwrap))
    };
    let exit_code = |process: &mut Process| {
        eventually("the command exits", || process.exit_status().unwrap()).code()
    };

    send("before");
    let (mut interrupted, mut lines) = follow("a");
    assert!(lines.any(|line| line == "  before"));
    let leader = cluster.leader();
    cluster.nodes[leader].kill();
    send("after");
    assert!(lines.any(|line| line == "  after"));
    interrupted.signal("INT").unwrap();
    assert_eq!(exit_code(&mut interrupted), Some(0));

    // The command notices the closed pipe although it has nothing more to print.
    let (mut piped, lines) = follow("b");
    let mut unseen = vec!["  before", "  after"];
    for line in lines {
        unseen.retain(|body| *body != line);
        if unseen.is_empty() {
            break;
        }
    }
    assert_eq!((exit_code(&mut piped), unseen.len()), (Some(0), 0));
}
