//! Tests which changes to a request the samples accept.

use raftmq_core::remote::sample::Codec;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::check_sample;

/// A request in which each version of a test has its own `T`, nested like a message of a batch.
#[derive(Serialize, Deserialize)]
enum Request<T> {
    Empty,
    Batch(Vec<T>),
}

#[derive(Serialize, Deserialize)]
struct Old {
    limit: Option<u64>,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    label: String,
}

fn codec<T: Serialize + DeserializeOwned>() -> Codec {
    Codec::of::<Request<T>>()
}

/// Checks the samples of `old` as if they were a released fixture.
fn upgrade(old: Codec, new: Codec) -> Result<(), String> {
    let samples = (old.samples)().expect("the type has samples");
    samples.iter().try_for_each(|sample| check_sample(&new, sample))
}

#[test]
fn optional_fields_can_be_added_in_both_directions() {
    #[derive(Serialize, Deserialize)]
    struct New {
        added_option: Option<Vec<String>>,
        limit: Option<u64>,
        #[serde(default, skip_serializing_if = "String::is_empty")]
        label: String,
        #[serde(default)]
        added_number: u32,
    }
    let (old, new) = (codec::<Old>(), codec::<New>());
    assert_eq!(upgrade(old, new), Ok(()));
    let decoded =
        (new.samples)().unwrap().into_iter().map(|sample| (old.reencode)(&sample).unwrap());
    assert_eq!((old.samples)().unwrap(), decoded.collect());
}

#[test]
fn incompatible_changes_are_detected() {
    #[derive(Serialize, Deserialize)]
    struct RenamedOption {
        maximum: Option<u64>,
        #[serde(default)]
        label: String,
    }
    #[derive(Serialize, Deserialize)]
    struct RenamedDefault {
        limit: Option<u64>,
        #[serde(default)]
        tag: String,
    }
    #[derive(Serialize, Deserialize)]
    struct Required {
        limit: Option<u64>,
        label: String,
    }
    #[derive(Serialize, Deserialize)]
    enum RenamedVariant {
        Empty,
        List(Vec<Old>),
    }
    for (new, cause) in [
        (codec::<RenamedOption>(), "\"limit\") is lost"),
        (codec::<RenamedDefault>(), "\"label\") is lost"),
        (codec::<Required>(), "missing field `label`"),
        (Codec::of::<RenamedVariant>(), "unknown variant `Batch`"),
    ] {
        let error = upgrade(codec::<Old>(), new).unwrap_err();
        assert!(error.contains(cause), "{error}");
    }
    assert!(upgrade(codec::<u64>(), codec::<u32>()).is_err());
    assert!(upgrade(codec::<Option<u64>>(), codec::<u64>()).is_err());
}

#[test]
fn struct_that_rejects_unknown_fields_is_detected() {
    #[derive(Serialize, Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Strict {
        limit: u64,
    }
    let error = (codec::<Strict>().samples)().unwrap_err();
    assert!(error.to_string().contains("unknown field"), "{error}");
}
