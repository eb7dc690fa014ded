//! Response body adapters that hold a guard, such as a permit for memory, until the data is sent.
//!
//! The HTTP server buffers large parts of a response long before the client reads them. A guard
//! that accounts for those bytes must therefore be attached to the buffers themselves.

use std::sync::Arc;

use bytes::Bytes;
use http_body_util::BodyExt;
use tonic::body::Body;
use tonic::codegen::http;

struct GuardedBytes<T> {
    data: Bytes,
    _guard: T,
}

impl<T> AsRef<[u8]> for GuardedBytes<T> {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

/// Moves the `Arc<T>` extension of `response`, if present, into its body, and holds it until the
/// last byte has been sent or dropped.
pub fn hold_until_sent<T: Send + Sync + 'static>(
    mut response: http::Response<Body>,
) -> http::Response<Body> {
    let Some(guard) = response.extensions_mut().remove::<Arc<T>>() else { return response };
    response.map(|body| {
        Body::new(body.map_frame(move |frame| {
            frame.map_data(|data| hold_data_until_sent(data, guard.clone()))
        }))
    })
}

/// Attaches `guard` to `data` until the data has been sent or dropped. Prefer this for an in-memory
/// body, because `hold_until_sent` wraps the body and thereby hides its length from the server.
pub fn hold_data_until_sent(data: Bytes, guard: impl Send + 'static) -> Bytes {
    Bytes::from_owner(GuardedBytes { data, _guard: guard })
}
