//! Signatures of requests: HMAC-SHA1 with the secret key of a user, as the clients of RocketMQ make them.
//!
//! A gRPC client signs the header `x-mq-date-time`, whatever stands there. A classic client signs the values of the fields
//! in the order of their names, and the body.
//!
//! Not here: who the users are, and what they may do (`broker`).

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::time::SystemTime;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hmac::Hmac;
use hmac::Mac;
use prost_types::Timestamp;
use sha1::Sha1;
use tonic::codegen::http::HeaderMap;
use tonic::metadata::MetadataMap;

use crate::names;
use crate::raftmq::Secret;
use crate::remoting::Fields;
use crate::remoting::Frame;

const AUTHORIZATION: &str = "authorization";
const DATE_TIME: &str = "x-mq-date-time";

/// The field of a frame that names who signed it.
pub const ACCESS_KEY: &str = "AccessKey";
const SIGNATURE: &str = "Signature";
/// Of a user of Alibaba's cloud. Nothing here reads it.
const SECURITY_TOKEN: &str = "SecurityToken";
/// Java clients add the last two after they have signed.
const UNSIGNED: [&str; 3] = [SIGNATURE, "__ZONE_NAME", "__ZONE_MODE"];
/// So do those before 4.9.4 with this one.
const UNSIGNED_ONCE: &str = "_UNIQUE_KEY_QUERY";
const SIGNS_ALL_VERSION: i32 = 400;

/// A request that says who signed it.
pub struct Signed<'a> {
    /// The name of the user.
    pub access_key: &'a str,
    signature: Vec<u8>,
    content: Vec<&'a [u8]>,
}

impl<'a> Signed<'a> {
    /// A gRPC request with these headers. `None`: it is not signed.
    pub fn of_headers(headers: &'a HeaderMap) -> Option<Self> {
        let header = |name: &str| headers.get(name)?.to_str().ok();
        let (_, items) = header(AUTHORIZATION)?.split_once(' ')?;
        let item = |name: &str| {
            items.split(',').find_map(|item| item.trim().strip_prefix(name)?.strip_prefix('='))
        };
        // Some clients add a region and a service to the access key.
        let access_key = item("Credential")?.split('/').next()?;
        let signature = hex::decode(item("Signature")?).ok()?;
        Self::new(access_key, signature, vec![header(DATE_TIME)?.as_bytes()])
    }

    /// A request of a classic client. `None`: it is not signed.
    pub fn of_frame(frame: &'a Frame) -> Option<Self> {
        let signature = STANDARD.decode(frame.text(SIGNATURE)).ok()?;
        Self::new(frame.text(ACCESS_KEY), signature, content(frame))
    }

    fn new(access_key: &'a str, signature: Vec<u8>, content: Vec<&'a [u8]>) -> Option<Self> {
        names::user(access_key).ok()?;
        Some(Self { access_key, signature, content })
    }

    /// Whether this secret key made the signature. A comparison takes as long for a wrong one.
    pub fn is_by(&self, secret_key: &str) -> bool {
        mac(secret_key, &self.content).verify_slice(&self.signature).is_ok()
    }
}

/// The fields of a request without its signature, to pass them on to a client: whoever has that can make other requests
/// with the same fields, since their kind is not signed.
pub fn unsigned(fields: &Fields) -> BTreeMap<String, String> {
    let is_signature = |name: &str| [ACCESS_KEY, SIGNATURE, SECURITY_TOKEN].contains(&name);
    let others = fields.sorted().into_iter().filter(|(name, _)| !is_signature(name));
    others.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

/// What a classic client signs.
fn content(frame: &Frame) -> Vec<&[u8]> {
    let is_signed = |name: &str| {
        !UNSIGNED.contains(&name) && (name != UNSIGNED_ONCE || frame.version >= SIGNS_ALL_VERSION)
    };
    let signed = frame.fields.sorted().into_iter().filter(|(name, _)| is_signed(name));
    signed.map(|(_, value)| value.as_bytes()).chain([&frame.body[..]]).collect()
}

fn mac(secret_key: &str, content: &[&[u8]]) -> Hmac<Sha1> {
    let mac = Hmac::<Sha1>::new_from_slice(secret_key.as_bytes());
    let mut mac = mac.expect("a key may have any length");
    content.iter().for_each(|part| mac.update(part));
    mac
}

/// With which a user signs.
#[derive(Clone, PartialEq, Eq)]
pub struct Credentials {
    /// The name of the user.
    pub access_key: String,
    /// Known to the user and the brokers.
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
            // What is no header is no name of a user either: the broker says so.
            if let Ok(value) = value.parse() {
                metadata.insert(name, value);
            }
        }
    }

    /// Signs a request of the remoting protocol.
    pub fn sign_frame(&self, frame: Frame) -> Frame {
        let frame = frame.with(ACCESS_KEY, &self.access_key);
        let signature = mac(&self.secret_key, &content(&frame)).finalize().into_bytes();
        frame.with(SIGNATURE, STANDARD.encode(signature))
    }
}

/// Written as `ACCESS_KEY:SECRET_KEY`.
impl FromStr for Credentials {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (access_key, secret_key) =
            text.split_once(':').ok_or("write a user as ACCESS_KEY:SECRET_KEY")?;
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
    fn signatures_of_grpc_clients_are_known() {
        let signature = "af22adad012663b25751df3a27679eebf5b9e2da";
        for (credential, signature) in [
            ("RocketMQ", signature.to_owned()),
            // Java.
            ("RocketMQ", signature.to_uppercase()),
            // Go.
            ("RocketMQ//Rocketmq", signature.to_owned()),
        ] {
            let headers = headers(&format!(
                "MQv2-HMAC-SHA1 Credential={credential}, SignedHeaders=x-mq-date-time, Signature={signature}"
            ));
            let signed = Signed::of_headers(&headers).unwrap();
            assert_eq!(signed.access_key, "RocketMQ");
            assert!(signed.is_by(SECRET) && !signed.is_by("87654321") && !signed.is_by(""));
        }
        // Python without credentials, and nonsense.
        for unsigned in ["MQv2-HMAC-SHA1 Credential=, Signature=00", "", "a b", "a Credential=b"] {
            assert!(Signed::of_headers(&headers(unsigned)).is_none(), "{unsigned}");
        }
    }

    #[test]
    fn signatures_of_classic_clients_are_known() {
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
        assert!(Signed::of_frame(&new).unwrap().is_by(SECRET));
        assert!(Signed::of_frame(&new.clone().with("__ZONE_NAME", "a")).unwrap().is_by(SECRET));
        let flag = |frame: Frame| frame.with(UNSIGNED_ONCE, true).with_body("hello");
        assert!(Signed::of_frame(&flag(fields(request(399)))).unwrap().is_by(SECRET));
        assert!(!Signed::of_frame(&flag(fields(request(400)))).unwrap().is_by(SECRET));
        assert!(!Signed::of_frame(&new.with_body("other")).unwrap().is_by(SECRET));
        assert!(Signed::of_frame(&request(473)).is_none());
    }

    #[test]
    fn what_is_signed_here_is_accepted_here_and_shows_no_key() {
        let credentials: Credentials = "app:secret:key".parse().unwrap();
        let mut metadata = MetadataMap::new();
        credentials.sign(&mut metadata);
        assert!(Signed::of_headers(metadata.as_ref()).unwrap().is_by("secret:key"));
        let frame = credentials.sign_frame(Frame::request(10).with("topic", "t").with_body("x"));
        assert!(Signed::of_frame(&frame).unwrap().is_by("secret:key"));
        assert_eq!(unsigned(&frame.fields), [("topic".into(), "t".into())].into());
        let secret = Secret { key: credentials.secret_key.clone() };
        assert!(!format!("{credentials:?} {secret:?}").contains("key"));
    }
}
