//! RocketMQ-compatible request signatures: HMAC-SHA1 keyed with the user's secret key.
//!
//! A gRPC client signs the value of the `x-mq-date-time` header. A remoting client signs the
//! values of the header fields, sorted by field name, followed by the body
//! (`AclUtils.combineRequestContent` in RocketMQ). The content of a gRPC signature must be a date
//! and that of a remoting signature must not, so neither is valid for the other protocol.
//!
//! User management and authorization are implemented in the broker.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::time::{Duration, SystemTime};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hmac::{Hmac, KeyInit, Mac};
use prost_types::Timestamp;
use sha1::Sha1;
use tonic::codegen::http::HeaderMap;
use tonic::metadata::MetadataMap;

use crate::names;
use crate::raftmq::Secret;
use crate::remoting::{Fields, Frame};

const AUTHORIZATION: &str = "authorization";
const DATE_TIME: &str = "x-mq-date-time";

/// The remoting header field that identifies the signing user (`SessionCredentials.ACCESS_KEY` in
/// RocketMQ).
pub const ACCESS_KEY: &str = "AccessKey";
const SIGNATURE: &str = "Signature";
/// The field for the security token of an Alibaba Cloud user. RaftMQ does not evaluate it.
const SECURITY_TOKEN: &str = "SecurityToken";
/// The fields that the signature does not cover. Java clients add the zone fields after signing.
const UNSIGNED_FIELDS: [&str; 3] = [SIGNATURE, "__ZONE_NAME", "__ZONE_MODE"];
/// A field that Java clients before 4.9.4 add after signing.
const LEGACY_UNSIGNED_FIELD: &str = "_UNIQUE_KEY_QUERY";
/// The first `MQVersion` ordinal whose signature covers `LEGACY_UNSIGNED_FIELD`.
const SIGNS_ALL_VERSION: i32 = 400;
/// The maximum length of a date: RFC 3339 with nanoseconds and an offset.
const DATE_BYTES_MAX: usize = 35;
/// The tolerated difference between the clocks of a client and a broker.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(15 * 60);
/// The largest offset of a time zone east of UTC.
const ZONE_OFFSET_MAX: Duration = Duration::from_secs(14 * 3600);

/// The reason why the date of a gRPC signature is rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DateError {
    /// The header does not contain a date.
    #[error("{} must be a date such as 20260131T235959Z", DATE_TIME)]
    Malformed,
    /// The date is too far from the time of the broker.
    #[error(
        "the signature's date {date} is {distance_s} s in the {direction}, but at most {limit_s} s \
         are allowed; check the clocks of the client and the broker, or signature_age_max"
    )]
    OutOfRange {
        /// The date as the client wrote it.
        date: String,
        /// The difference to the time of the broker, in seconds.
        distance_s: u64,
        /// The word `past` or `future`.
        direction: &'static str,
        /// The largest accepted difference, in seconds.
        limit_s: u64,
    },
}

/// The error of parsing [`Credentials`]. It omits the text, which may contain a secret key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid credentials: expected ACCESS_KEY:SECRET_KEY")]
pub struct ParseCredentialsError;

/// The access key, signature and signed content of a request. The signature has not been verified
/// yet.
pub struct SignedRequest<'a> {
    /// The name of the user who claims to have signed the request.
    pub access_key: &'a str,
    signature: Vec<u8>,
    content: Vec<&'a [u8]>,
    /// The signed date of a gRPC request.
    date: Option<&'a str>,
}

impl<'a> SignedRequest<'a> {
    /// Extracts the signature from the headers of a gRPC request. Returns `None` if it is missing
    /// or malformed.
    pub fn from_headers(headers: &'a HeaderMap) -> Option<Self> {
        let header = |name: &str| headers.get(name)?.to_str().ok();
        let (_, items) = header(AUTHORIZATION)?.split_once(' ')?;
        let item = |name: &str| {
            items.split(',').find_map(|item| item.trim().strip_prefix(name)?.strip_prefix('='))
        };
        // Some clients add a region and a service to the access key.
        let access_key = item("Credential")?.split('/').next()?;
        let signature = hex::decode(item("Signature")?).ok()?;
        let date = header(DATE_TIME)?;
        Some(Self { date: Some(date), ..Self::new(access_key, signature, vec![date.as_bytes()])? })
    }

    /// Extracts the signature from a remoting request. Returns `None` if the access key is missing
    /// or invalid, the signature is not Base64, or it could be a gRPC signature.
    pub fn from_frame(frame: &'a Frame) -> Option<Self> {
        let signature = STANDARD.decode(frame.field(SIGNATURE)).ok()?;
        let signed = Self::new(frame.field(ACCESS_KEY), signature, signed_content(frame))?;
        let is_date = signed.content_bytes() <= DATE_BYTES_MAX
            && str::from_utf8(&signed.content.concat()).ok().and_then(parse_date).is_some();
        (!is_date).then_some(signed)
    }

    /// Returns a request that proves the knowledge of `credentials`, for HTTP basic authentication.
    /// Returns `None` if the access key is invalid.
    pub fn from_credentials(credentials: &'a Credentials) -> Option<Self> {
        let signature = mac(&credentials.secret_key, &[]).finalize().into_bytes();
        Self::new(&credentials.access_key, signature.to_vec(), Vec::new())
    }

    fn new(access_key: &'a str, signature: Vec<u8>, content: Vec<&'a [u8]>) -> Option<Self> {
        names::validate_user(access_key).ok()?;
        Some(Self { access_key, signature, content, date: None })
    }

    /// Returns the number of bytes that [`Self::verify`] hashes.
    pub fn content_bytes(&self) -> usize {
        self.content.iter().map(|part| part.len()).sum()
    }

    /// Checks the date of a gRPC signature against `now_ms`, which is Unix time in milliseconds.
    /// Other requests have no date, and pass.
    ///
    /// The Java, Go, Python and C# clients write their local time followed by `Z`. Such a date may
    /// therefore be up to `age_max` in the past, and up to 14 hours in the future. An RFC 3339 date
    /// states its offset, and must be within 15 minutes. An `age_max` of zero accepts any date.
    ///
    /// # Errors
    /// Fails if the date is invalid or outside these limits.
    pub fn check_date(&self, now_ms: u64, age_max: Duration) -> Result<(), DateError> {
        let Some(text) = self.date else { return Ok(()) };
        let Some(SignedDate { seconds, has_zone }) = parse_date(text) else {
            return Err(DateError::Malformed);
        };
        let now = (now_ms / 1000) as i64;
        let (limit, direction) = match (seconds <= now, has_zone) {
            (true, true) => (age_max.min(CLOCK_SKEW_MAX), "past"),
            (true, false) => (age_max, "past"),
            (false, true) => (CLOCK_SKEW_MAX, "future"),
            (false, false) => (ZONE_OFFSET_MAX + CLOCK_SKEW_MAX, "future"),
        };
        let distance_s = seconds.abs_diff(now);
        let limit_s = limit.as_secs();
        if age_max.is_zero() || distance_s <= limit_s {
            return Ok(());
        }
        Err(DateError::OutOfRange { date: text.to_owned(), distance_s, direction, limit_s })
    }

    /// Returns whether the signature was made with `secret_key`. The comparison takes constant
    /// time.
    pub fn verify(&self, secret_key: &str) -> bool {
        mac(secret_key, &self.content).verify_slice(&self.signature).is_ok()
    }
}

struct SignedDate {
    /// The date as Unix time in seconds, taken as UTC if it has no zone.
    seconds: i64,
    has_zone: bool,
}

/// Parses `yyyyMMddTHHmmssZ`, which has no reliable zone, or an RFC 3339 date.
fn parse_date(text: &str) -> Option<SignedDate> {
    if text.len() > DATE_BYTES_MAX || !text.is_ascii() {
        return None;
    }
    let has_zone = text.len() != "yyyyMMddTHHmmssZ".len();
    let timestamp: Result<Timestamp, _> = if has_zone {
        text.parse()
    } else {
        let year = &text[..4];
        let month = &text[4..6];
        let day_and_hour = &text[6..11];
        format!("{year}-{month}-{day_and_hour}:{}:{}", &text[11..13], &text[13..]).parse()
    };
    Some(SignedDate { seconds: timestamp.ok()?.seconds, has_zone })
}

/// Returns a request's header fields without the credentials, so that the broker can log them or
/// forward the request to a client other than its sender.
///
/// The signature does not cover the request code, so anyone who obtained the signature could replay
/// the same fields as a different request.
pub fn without_credentials(fields: &Fields) -> BTreeMap<String, String> {
    let is_signature = |name: &str| [ACCESS_KEY, SIGNATURE, SECURITY_TOKEN].contains(&name);
    let others = fields.sorted().into_iter().filter(|(name, _)| !is_signature(name));
    others.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

/// Returns the byte strings that a remoting client signs, in order.
fn signed_content(frame: &Frame) -> Vec<&[u8]> {
    let is_signed = |name: &str| {
        !UNSIGNED_FIELDS.contains(&name)
            && (name != LEGACY_UNSIGNED_FIELD || frame.version >= SIGNS_ALL_VERSION)
    };
    let signed = frame.fields.sorted().into_iter().filter(|(name, _)| is_signed(name));
    signed.map(|(_, value)| value.as_bytes()).chain([&frame.body[..]]).collect()
}

fn mac(secret_key: &str, content: &[&[u8]]) -> Hmac<Sha1> {
    let mac = Hmac::<Sha1>::new_from_slice(secret_key.as_bytes());
    let mut mac = mac.expect("HMAC accepts keys of any length");
    content.iter().for_each(|part| mac.update(part));
    mac
}

/// Returns the signature with which a node vouches for `content`, in hexadecimal.
pub fn seal(secret_key: &str, content: &[&[u8]]) -> String {
    hex::encode(mac(secret_key, content).finalize().into_bytes())
}

/// The credentials with which a user signs requests.
#[derive(Clone, PartialEq, Eq)]
pub struct Credentials {
    /// The name of the user.
    pub access_key: String,
    /// The HMAC key, shared between the user and the brokers.
    pub secret_key: String,
}

impl Credentials {
    /// Signs a gRPC request.
    pub fn sign(&self, metadata: &mut MetadataMap) {
        let date_time = Timestamp::from(SystemTime::now()).to_string();
        let signature = mac(&self.secret_key, &[date_time.as_bytes()]).finalize().into_bytes();
        let authorization = format!(
            "MQv2-HMAC-SHA1 Credential={}, SignedHeaders={DATE_TIME}, Signature={}",
            self.access_key,
            hex::encode(signature)
        );
        for (name, value) in [(AUTHORIZATION, authorization), (DATE_TIME, date_time)] {
            // An access key that is not a valid header value is not a valid user name either. The
            // header is omitted, and the broker reports the error.
            if let Ok(value) = value.parse() {
                metadata.insert(name, value);
            }
        }
    }

    /// Adds the access key and the signature to a remoting request.
    pub fn sign_frame(&self, frame: Frame) -> Frame {
        let frame = frame.with(ACCESS_KEY, &self.access_key);
        let signature = mac(&self.secret_key, &signed_content(&frame)).finalize().into_bytes();
        frame.with(SIGNATURE, STANDARD.encode(signature))
    }
}

/// Parses `ACCESS_KEY:SECRET_KEY`.
impl FromStr for Credentials {
    type Err = ParseCredentialsError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (access_key, secret_key) = text.split_once(':').ok_or(ParseCredentialsError)?;
        Ok(Self { access_key: access_key.to_owned(), secret_key: secret_key.to_owned() })
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:…", self.access_key)
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("…")
    }
}

/// A shared secret that its holder presents as it is. Only its digest is kept, so that neither a log nor the
/// duration of a comparison reveals it.
#[derive(Clone, PartialEq, Eq)]
pub struct Token([u8; 20]);

impl Token {
    /// Creates the token with this text.
    pub fn new(text: &str) -> Self {
        Self(<Sha1 as sha1::Digest>::digest(text).into())
    }
}

impl std::fmt::Debug for Token {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("…")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECRET: &str = "12345678";

    fn headers(authorization: &str) -> HeaderMap {
        let mut headers = HeaderMap::new();
        headers.insert(AUTHORIZATION, authorization.parse().unwrap());
        headers.insert(DATE_TIME, "20260301T120000Z".parse().unwrap());
        headers
    }

    #[test]
    fn grpc_client_signatures_are_verified() {
        let signature = "af22adad012663b25751df3a27679eebf5b9e2da";
        for (credential, signature) in [
            ("RocketMQ", signature.to_owned()),
            // The Java client uses upper-case hex digits.
            ("RocketMQ", signature.to_uppercase()),
            // The Go client appends a region and a service.
            ("RocketMQ//Rocketmq", signature.to_owned()),
        ] {
            let headers = headers(&format!(
                "MQv2-HMAC-SHA1 Credential={credential}, SignedHeaders=x-mq-date-time, Signature={signature}"
            ));
            let signed = SignedRequest::from_headers(&headers).unwrap();
            assert_eq!(signed.access_key, "RocketMQ");
            assert!(signed.verify(SECRET) && !signed.verify("87654321") && !signed.verify(""));
        }
        // The first header comes from a Python client without credentials. The others are
        // malformed.
        for unsigned in ["MQv2-HMAC-SHA1 Credential=, Signature=00", "", "a b", "a Credential=b"] {
            assert!(SignedRequest::from_headers(&headers(unsigned)).is_none(), "{unsigned}");
        }
    }

    #[test]
    fn grpc_signature_needs_a_recent_date() {
        // The broker's time is 2026-03-01T12:00:00Z.
        let is_valid = |date: &str, age_max_s| {
            let mut headers = headers("MQv2-HMAC-SHA1 Credential=app, Signature=00");
            headers.insert(DATE_TIME, date.parse().unwrap());
            let signed = SignedRequest::from_headers(&headers).unwrap();
            signed.check_date(1_772_366_400_000, Duration::from_secs(age_max_s)).is_ok()
        };
        let age_max_s = 13 * 3600;
        for date in ["20260301T000000Z", "20260302T020000Z", "2026-03-01T20:05:00.123456789+08:00"]
        {
            assert!(is_valid(date, age_max_s), "{date}");
        }
        for date in ["20260228T220000Z", "20260302T030000Z", "2026-03-01T11:00:00Z"] {
            assert!(!is_valid(date, age_max_s) && is_valid(date, 0), "{date}");
        }
        assert!(!is_valid("20260301T115000Z", 300));
        for text in ["", "appTBW102", "20261301T120000Z", "20260301T120000Zapp"] {
            assert!(!is_valid(text, 0), "{text}");
        }
    }

    #[test]
    fn grpc_signature_is_invalid_in_a_remoting_request() {
        // The values of the fields add up to a date, in which the user is named `T`.
        let credentials: Credentials = "T:secret".parse().unwrap();
        let frame =
            credentials.sign_frame(Frame::request(10).with("A", "20260301").with("b", "120000Z"));
        assert!(SignedRequest::from_frame(&frame).is_none());
    }

    #[test]
    fn remoting_client_signatures_are_verified() {
        let request = |version| {
            let mut request = Frame::request(310);
            request.version = version;
            request
        };
        let fields = |frame: Frame| {
            let frame = frame.with("b", "orders").with("e", 0).with("bname", "broker-a.0");
            frame.with(ACCESS_KEY, "RocketMQ").with(SIGNATURE, "YD4AJjfz8SFXj5FgSB/tmQTtPUI=")
        };
        let new = fields(request(473)).with_body("hello");
        assert!(SignedRequest::from_frame(&new).unwrap().verify(SECRET));
        assert!(
            SignedRequest::from_frame(&new.clone().with("__ZONE_NAME", "a"))
                .unwrap()
                .verify(SECRET)
        );
        let flag = |frame: Frame| frame.with(LEGACY_UNSIGNED_FIELD, true).with_body("hello");
        assert!(SignedRequest::from_frame(&flag(fields(request(399)))).unwrap().verify(SECRET));
        assert!(!SignedRequest::from_frame(&flag(fields(request(400)))).unwrap().verify(SECRET));
        assert!(!SignedRequest::from_frame(&new.with_body("other")).unwrap().verify(SECRET));
        assert!(SignedRequest::from_frame(&request(473)).is_none());
    }

    #[test]
    fn signatures_round_trip_and_debug_output_redacts_the_key() {
        let credentials: Credentials = "app:secret:key".parse().unwrap();
        let mut metadata = MetadataMap::new();
        credentials.sign(&mut metadata);
        assert!(SignedRequest::from_headers(metadata.as_ref()).unwrap().verify("secret:key"));
        let frame = credentials.sign_frame(Frame::request(10).with("topic", "t").with_body("x"));
        assert!(SignedRequest::from_frame(&frame).unwrap().verify("secret:key"));
        assert_eq!(without_credentials(&frame.fields), [("topic".into(), "t".into())].into());
        let secret = Secret { key: credentials.secret_key.clone() };
        assert!(!format!("{credentials:?} {secret:?}").contains("key"));
    }
}
