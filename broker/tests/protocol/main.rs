//! Pins the protocol between nodes, so that consecutive versions can form one cluster
//! (`FORMATS.md`).
//!
//! A fixture has one fact on each line. The line `cbor MESSAGE HEX` is a sample, which this version must
//! decode without loss. Any other line describes a protobuf definition or the framing, which must not
//! change. The fixture of the previous release is complete, and `unreleased.txt` has the lines that it lacks.

mod evolution;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use prost_reflect::{FieldDescriptor, Kind};
use raftmq_core::remote::sample::Codec;
use raftmq_proto::framed::{self, Purpose};
use raftmq_proto::raftmq as wire;
use serde_value::Value;

const UNRELEASED: &str = "unreleased.txt";
const PACKAGE: &str = "raftmq.v1.";

fn directory() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/protocol/fixtures")
}

/// Returns each line of the released fixtures with the name of its file.
fn released_lines() -> BTreeMap<String, String> {
    let mut lines = BTreeMap::new();
    for file in fs::read_dir(directory()).expect("the fixtures exist") {
        let file = file.expect("the directory is readable");
        let name = file.file_name().to_string_lossy().into_owned();
        if name != UNRELEASED {
            let text = fs::read_to_string(file.path()).expect("the fixture is readable");
            lines.extend(text.lines().map(|line| (line.to_owned(), name.clone())));
        }
    }
    lines
}

fn current_lines() -> BTreeSet<String> {
    let mut lines: BTreeSet<_> = protobuf_lines().into_iter().chain(framing_lines()).collect();
    for (message, codec) in raftmq_broker::requests().codecs() {
        let samples = (codec.samples)().unwrap_or_else(|error| panic!("{message}: {error}"));
        lines.extend(samples.iter().map(|bytes| format!("cbor {message} {}", hex::encode(bytes))));
    }
    lines
}

/// Returns the content that the fixture of the unreleased version must have.
fn unreleased_text() -> String {
    let released = released_lines();
    let added = current_lines().into_iter().filter(|line| !released.contains_key(line));
    added.map(|line| line + "\n").collect()
}

fn protobuf_lines() -> Vec<String> {
    let pool = raftmq_proto::json::descriptors();
    let mut lines = Vec::new();
    for message in pool.all_messages() {
        let Some(name) = message.full_name().strip_prefix(PACKAGE) else { continue };
        for field in message.fields() {
            lines.push(format!(
                "field {name}.{} {} {}",
                field.name(),
                field.number(),
                field_type(&field)
            ));
        }
    }
    for enumeration in pool.all_enums() {
        let Some(name) = enumeration.full_name().strip_prefix(PACKAGE) else { continue };
        for value in enumeration.values() {
            lines.push(format!("value {name}.{} {}", value.name(), value.number()));
        }
    }
    for service in pool.services() {
        let Some(name) = service.full_name().strip_prefix(PACKAGE) else { continue };
        for method in service.methods() {
            let side = |is_stream, message: &str| {
                if is_stream { format!("stream {message}") } else { message.to_owned() }
            };
            let input = side(method.is_client_streaming(), method.input().name());
            let output = side(method.is_server_streaming(), method.output().name());
            lines.push(format!("method {name}.{} {input} -> {output}", method.name()));
        }
    }
    lines
}

fn field_type(field: &FieldDescriptor) -> String {
    let kind = match field.kind() {
        Kind::Message(message) => message.full_name().to_owned(),
        Kind::Enum(enumeration) => enumeration.full_name().to_owned(),
        scalar => format!("{scalar:?}"),
    };
    let kind = kind.trim_start_matches(PACKAGE);
    match field.containing_oneof() {
        Some(_) if field.field_descriptor_proto().proto3_optional() => format!("optional {kind}"),
        Some(oneof) => format!("{kind} in {}", oneof.name()),
        None if field.is_list() => format!("repeated {kind}"),
        None => kind.to_owned(),
    }
}

fn framing_lines() -> Vec<String> {
    let message = wire::ForwardedResponse { part: "a".into(), ..Default::default() };
    let mut lines = vec![format!("frame {}", hex::encode(framed::encode(&message)))];
    for number in 0..=u8::MAX {
        let mut preamble = Purpose::Append.preamble();
        preamble[6..].copy_from_slice(&[number, !number]);
        if let Some(purpose) = Purpose::from_preamble(preamble) {
            lines.push(format!("preamble {purpose:?} {}", hex::encode(preamble)));
        }
    }
    lines
}

/// Checks that `codec` decodes `sample`, and that it encodes everything in it again.
fn check_sample(codec: &Codec, sample: &[u8]) -> Result<(), String> {
    let value = |bytes: &[u8]| minicbor_serde::from_slice::<Value>(bytes).expect("valid CBOR");
    let again = (codec.reencode)(sample).map_err(|status| status.message().to_owned())?;
    check_contains(&value(&again), &value(sample))
}

/// Checks that `new` equals `old`, apart from added fields.
fn check_contains(new: &Value, old: &Value) -> Result<(), String> {
    match (new, old) {
        (Value::Map(new), Value::Map(old)) => old.iter().try_for_each(|(key, old)| {
            let new = new.get(key).ok_or_else(|| format!("the field {key:?} is lost"))?;
            check_contains(new, old)
        }),
        (Value::Seq(new), Value::Seq(old)) if new.len() == old.len() => {
            new.iter().zip(old).try_for_each(|(new, old)| check_contains(new, old))
        }
        _ if new == old => Ok(()),
        _ => Err(format!("{old:?} becomes {new:?}")),
    }
}

#[test]
fn protocol_of_released_versions_is_still_understood() {
    let codecs = raftmq_broker::requests().codecs();
    let current = current_lines();
    let mut failures = BTreeSet::new();
    for (line, file) in released_lines() {
        if let ["cbor", message, sample] = line.split(' ').collect::<Vec<_>>()[..] {
            let result = match codecs.get(message) {
                Some(codec) => check_sample(codec, &hex::decode(sample).unwrap()),
                None => Err("the request type is no longer registered".to_owned()),
            };
            if let Err(cause) = result {
                failures.insert(format!("{file}: {message}: {cause}\n"));
            }
        } else if !current.contains(&line) {
            failures.insert(format!("{file}: `{line}` has changed\n"));
        }
    }
    let failures: String = failures.into_iter().collect();
    assert!(failures.is_empty(), "a rolling upgrade would fail; see FORMATS.md\n{failures}");
}

#[test]
fn every_message_of_this_version_has_a_fixture() {
    let written = fs::read_to_string(directory().join(UNRELEASED)).unwrap_or_default();
    assert!(
        written == unreleased_text(),
        "the protocol between nodes has changed; run `cargo test --workspace --test protocol -- --ignored`"
    );
}

#[test]
#[ignore = "rewrites the fixture of the unreleased version"]
fn write_unreleased_fixture() {
    fs::create_dir_all(directory()).unwrap();
    fs::write(directory().join(UNRELEASED), unreleased_text()).unwrap();
}
