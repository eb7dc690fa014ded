//! Tests `raftmq message export` and `raftmq message import`.

use std::fs;

use serde_json::{Value, json};

use crate::cluster::Cluster;
use crate::definitions::{assert_prints, run};

/// Returns the messages of a topic without the fields that the broker sets.
fn exported(cluster: &Cluster, topic: &str) -> Vec<Value> {
    let lines = assert_prints(&run(cluster, &format!("message export {topic}")), 0, "");
    let parse = |line| {
        let mut message: Value = serde_json::from_str(line).unwrap();
        for field in ["topic", "stored_ms", "queue_id", "offset", "broker_group"] {
            message.as_object_mut().unwrap().remove(field);
        }
        message
    };
    lines.lines().map(parse).collect()
}

#[test]
fn every_field_survives_an_import_and_an_export() {
    let cluster = Cluster::start(1);
    let messages: Vec<_> = (0..2500)
        .map(|number| {
            json!({
                "message_id": format!("id-{number}"), "message_type": "fifo", "message_group": "g",
                "body_hex": "ff00", "tag": "一", "keys": ["a", "b"], "born_ms": 7, "born_host": "h",
                "properties": { "n": number.to_string() }, "property_types": { "n": "int" }, "flag": 3,
            })
        })
        .collect();
    let lines: Vec<_> = messages.iter().map(Value::to_string).collect();
    // An editor on Windows saves the file like this.
    fs::write(cluster.dir.path().join("in"), format!("\u{feff}{}\r\n\r\n", lines.join("\r\n")))
        .unwrap();
    for topic in ["first", "second"] {
        cluster.ok(&format!("topic create {topic} --type fifo --queues 2"));
    }
    assert_prints(&run(&cluster, "message import in --topic first --keep-ids"), 0, "2500 messages");
    assert_prints(&run(&cluster, "message export first --file out"), 0, "2500 messages");
    assert_prints(&run(&cluster, "message export first --file out"), 1, "exists");
    assert_prints(
        &run(&cluster, "message import out --topic second --keep-ids"),
        0,
        "2500 messages",
    );
    assert_eq!(exported(&cluster, "second"), messages);
}

#[test]
fn import_names_the_line_of_an_error() {
    let cluster = Cluster::start(1);
    let import = |third_line: &str, options: &str| {
        let valid = r#"{"topic":"t","body":"x"}"#;
        fs::write(cluster.dir.path().join("in"), [valid, valid, third_line, valid].join("\n"))
            .unwrap();
        run(&cluster, &format!("message import in {options}"))
    };
    for invalid in [r#"{"topic":"t","body":"x""#, r#"{"topic":"t","bdoy":"x"}"#, r#"{"topic":"t"}"#]
    {
        assert_prints(&import(invalid, ""), 2, "in, line 3: ");
    }
    assert_eq!(exported(&cluster, "t").len(), 0);

    // Only the broker knows the maximum delay.
    let late = r#"{"topic":"t","body":"x","deliver_at_ms":253402300799999}"#;
    let rejected = import(late, "");
    assert!(!rejected.status.success());
    assert_prints(&rejected, rejected.status.code().unwrap(), "line 3");
    assert_eq!(exported(&cluster, "t").len(), 2);
    assert_prints(&import(late, "--from-line 4"), 0, "1 message");
    assert_eq!(exported(&cluster, "t").len(), 3);
}
