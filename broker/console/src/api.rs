//! The JSON API, which transcodes each route to a gRPC method.
//!
//! The request message is built from the path, the query and the body, matched by field name.
//! [`raftmq_proto::json`] converts the response.

use std::convert::Infallible;
use std::sync::Arc;

use axum::body::{Body, Bytes};
use axum::extract::rejection::RawPathParamsRejection;
use axum::extract::{RawPathParams, Request, State};
use axum::http::uri::PathAndQuery;
use axum::http::{HeaderValue, header};
use axum::response::Response;
use bytes::{Buf, BufMut, BytesMut};
use futures::StreamExt;
use prost::Message;
use prost_reflect::{DynamicMessage, Kind, MessageDescriptor, MethodDescriptor};
use raftmq_admin::service::AdminGrpcServer;
use raftmq_proto::json;
use raftmq_proto::limits::BODY_BYTES_MAX;
use raftmq_proto::raftmq::console_server::ConsoleServer;
use raftmq_proto::route::{BROKER_GROUP_HEADER, missing_broker_groups, missing_name_servers};
use raftmq_transport::{ConnectionInfo, TRANSFER_TIMEOUT, hold_until_sent};
use serde_json::{Map, Value};
use tonic::Status;
use tonic::client::Grpc;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::{Service, http};

use crate::error::error_response;
use crate::handlers::{ConsoleHandler, client_key};
use crate::routes::{self, BROKER_GROUP_PARAMETER, HttpRoute, has_raw_body, method};
use crate::{Console, access, openapi};
use raftmq_admin::client_error::{client_code, to_status};
use raftmq_admin::handlers::MESSAGE_BYTES_MAX;
use raftmq_admin::replica::Replica;
use raftmq_admin::service::AdminOrigin;
use raftmq_core::admission::memory::{
    MESSAGE_OVERHEAD_BYTES, RequestPermit, ResponsePermit, parsed_json_bytes,
    request_budget_exceeded, response_budget_exceeded,
};
use raftmq_core::request::Operation;

/// The maximum size of a JSON request body. The raw body of a message to send is limited by
/// `BODY_BYTES_MAX` instead.
const JSON_BYTES_MAX: usize = 1 << 20;
/// The maximum size of a protobuf-encoded request or response.
const ENCODED_BYTES_MAX: usize = raftmq_proto::limits::BODY_BYTES_MAX + (4 << 20);
/// The responses that carry messages. They have a higher limit, so that every message fits, and so
/// that received messages are never dropped.
const MESSAGE_RESPONSES: [&str; 3] =
    ["PeekMessagesResponse", "FindMessagesResponse", "ReceiveResponse"];
/// The size up to which a protobuf-encoded response is converted to JSON without a worker.
const INLINE_BYTES_MAX: usize = 16 << 10;

/// Returns the routes of the JSON API, of its description and of browser sessions.
pub(super) fn routes() -> Vec<HttpRoute<Console>> {
    let mut routes = vec![
        HttpRoute::new("GET", "/v1/openapi.json", openapi::describe),
        HttpRoute::new("GET", "/v1/session", access::describe),
        HttpRoute::new("POST", "/v1/session", access::sign_in),
        HttpRoute::new("DELETE", "/v1/session", access::sign_out),
    ];
    for (kind, row) in routes::all() {
        let route = Arc::new(Route::new(kind, row));
        let handler = move |State(console): State<Console>, params: Params, request: Request| {
            handle_request(route, console, params, request)
        };
        routes.push(HttpRoute::new(row.verb, row.path, handler));
    }
    routes
}

pub(super) async fn unknown_path() -> Response {
    error_response(&Status::not_found("unknown path; see /v1/openapi.json for all routes"))
}

pub(super) async fn method_not_allowed() -> Response {
    let text = "method not allowed for this path; see /v1/openapi.json for all routes";
    error_response(&Status::unimplemented(text))
}

/// The parameters in a path, or an error if they are not UTF-8.
type Params = Result<RawPathParams, RawPathParamsRejection>;

struct Route {
    method: MethodDescriptor,
    grpc_path: PathAndQuery,
    operation: &'static Operation,
    kind: routes::Kind,
}

async fn handle_request(
    route: Arc<Route>,
    console: Console,
    params: Params,
    request: Request,
) -> Response {
    let params = match params {
        Ok(params) => params,
        Err(error) => return error_response(&Status::invalid_argument(error.body_text())),
    };
    let started = std::time::Instant::now();
    let result = route.execute(&console, &params, request).await;
    if route.kind == routes::Kind::Messaging {
        let code = result.as_ref().err().map_or("ok", |status| client_code(status).as_str_name());
        console.service.record_request("http", route.operation.name, code, started.elapsed());
    }
    match result {
        Ok((body, response_permit)) => {
            response_permit.resize(body.len());
            let mut response = http::Response::new(tonic::body::Body::new(Body::from(body)));
            let json = HeaderValue::from_static("application/json");
            response.headers_mut().insert(header::CONTENT_TYPE, json);
            response.extensions_mut().insert(response_permit);
            hold_until_sent::<ResponsePermit>(response).map(Body::new)
        }
        Err(status) => error_response(&status),
    }
}

impl Route {
    fn new(kind: routes::Kind, row: raftmq_admin::service::Route) -> Self {
        let grpc_path = PathAndQuery::from_static(row.grpc_path);
        Self { method: method(row.grpc_path), grpc_path, operation: row.operation, kind }
    }

    /// Executes the request and returns the JSON response body with the permit for its memory.
    async fn execute(
        &self,
        console: &Console,
        params: &RawPathParams,
        request: Request,
    ) -> Result<(Vec<u8>, Arc<ResponsePermit>), Status> {
        let service = &console.service;
        let (parts, body) = request.into_parts();
        let mut access = access::authenticate(console, &parts, self.operation).await?;
        service.confirm_users(&mut access).await.map_err(|error| to_status(&error))?;
        let address = parts.extensions.get::<ConnectionInfo>().map(|connection| connection.address);
        let response_permit = service.response_permit(address, &client_key(&access));
        if !response_permit.has_capacity() {
            return Err(to_status(&response_budget_exceeded()));
        }
        let request_permit = service.request_permit_for(&response_permit);
        let body =
            tokio::time::timeout(TRANSFER_TIMEOUT, self.read_body(body, &request_permit)).await;
        let body =
            body.map_err(|_| Status::deadline_exceeded("timed out reading the request"))??;
        let query = parts.uri.query().unwrap_or_default();
        // Keep only the encoded request in memory, because the call may wait long for a leader.
        let message = Bytes::from(self.build_message(params.iter(), query, body)?.encode_to_vec());
        let mut message = tonic::Request::new(message);
        let mut pairs = form_urlencoded::parse(query.as_bytes());
        let broker_group = pairs.find(|(name, _)| name == BROKER_GROUP_PARAMETER);
        let broker_group = broker_group.map(|(_, name)| name.into_owned());
        if let Some(name) = &broker_group {
            let value = if name.is_ascii() && name.len() <= 255 { name.parse().ok() } else { None };
            let invalid = || invalid_request(&"broker_group is not the name of a broker group");
            message.metadata_mut().insert(BROKER_GROUP_HEADER, value.ok_or_else(invalid)?);
        }
        // The admin service charges its response to the tenant of the connection.
        if let Some(connection) = parts.extensions.get::<ConnectionInfo>() {
            message.extensions_mut().insert(connection.clone());
        }

        let path = self.grpc_path.clone();
        let response = match self.kind {
            routes::Kind::Admin => {
                let admin = Replica::new(service).into_admin_service(AdminOrigin::Client(access));
                call(AdminGrpcServer::new(admin.cluster_wide()), path, message).await?
            }
            routes::Kind::Statistics | routes::Kind::Messaging => {
                let is_from_browser = parts.headers.contains_key(header::ORIGIN);
                let handler = ConsoleHandler::new(
                    console.clone(),
                    access,
                    parts.extensions.get::<ConnectionInfo>(),
                    is_from_browser,
                    broker_group,
                );
                let server =
                    ConsoleServer::new(handler).max_decoding_message_size(ENCODED_BYTES_MAX);
                call(server, path, message).await?
            }
        };
        let headers = response.metadata().clone();
        let output = self.method.output();
        let response = response.into_inner();
        let has_messages = MESSAGE_RESPONSES.contains(&output.name());
        let bytes_max = ENCODED_BYTES_MAX + if has_messages { MESSAGE_BYTES_MAX } else { 0 };
        if response.len() > bytes_max {
            let text = format!("response exceeds {bytes_max} bytes; request less data");
            return Err(Status::resource_exhausted(text));
        }
        if response.len() <= INLINE_BYTES_MAX {
            return Ok((to_json(output, response, &headers)?, response_permit));
        }
        response_permit.resize(json::expected_bytes(&response));
        let working_bytes = response.len();
        let convert = move || to_json(output, response, &headers);
        let json = service.encode_on_worker(&response_permit, working_bytes, convert).await;
        let json = json.map_err(|error| to_status(&error))??;
        Ok((json, response_permit))
    }

    async fn read_body(&self, body: Body, permit: &RequestPermit) -> Result<Bytes, Status> {
        let is_message = has_raw_body(&self.method.input());
        let bytes_max = if is_message { BODY_BYTES_MAX } else { JSON_BYTES_MAX };
        if is_message && !permit.add(MESSAGE_OVERHEAD_BYTES) {
            return Err(to_status(&request_budget_exceeded()));
        }
        let mut chunks = body.into_data_stream();
        let mut buffer = BytesMut::new();
        while let Some(chunk) = chunks.next().await {
            let chunk = chunk.map_err(|error| Status::invalid_argument(error.to_string()))?;
            if buffer.len() + chunk.len() > bytes_max {
                let text = format!("request body exceeds {bytes_max} bytes");
                return Err(Status::invalid_argument(text));
            }
            if !permit.add(chunk.len()) {
                return Err(to_status(&request_budget_exceeded()));
            }
            buffer.extend_from_slice(&chunk);
        }
        if !is_message && !permit.add(parsed_json_bytes(&buffer)) {
            return Err(to_status(&request_budget_exceeded()));
        }
        Ok(buffer.freeze())
    }

    fn build_message<'a>(
        &self,
        params: impl IntoIterator<Item = (&'a str, &'a str)>,
        query: &str,
        body: Bytes,
    ) -> Result<DynamicMessage, Status> {
        let input = self.method.input();
        let is_message = has_raw_body(&input);
        let mut fields = if is_message || body.is_empty() {
            Map::new()
        } else {
            serde_json::from_slice(&body).map_err(|error| invalid_request(&error))?
        };
        let pairs = form_urlencoded::parse(query.as_bytes());
        for (name, text) in pairs.filter(|(name, _)| name != BROKER_GROUP_PARAMETER) {
            set_field(&input, &mut fields, &name, text.into_owned());
        }
        for (name, text) in params {
            set_field(&input, &mut fields, name, text.to_owned());
        }
        // Protobuf cannot distinguish an empty list from none, which selects all dead letters.
        if input.name() == "DeadLettersRequest"
            && fields.get("offsets").and_then(Value::as_array).is_some_and(Vec::is_empty)
        {
            return Err(invalid_request(&"offsets is empty; omit it to select all dead letters"));
        }
        let message = DynamicMessage::deserialize(input.clone(), &fields);
        let mut message = message.map_err(|error| {
            find_invalid_field(&input, fields)
                .map_or_else(|| invalid_request(&error), |text| invalid_request(&text))
        })?;
        if is_message {
            message.set_field_by_name("body", prost_reflect::Value::Bytes(body));
        }
        Ok(message)
    }
}

fn invalid_request(error: &dyn std::fmt::Display) -> Status {
    Status::invalid_argument(format!("invalid request: {error}"))
}

/// Returns an error that names the invalid field, which the error for the whole message does not.
/// Returns `None` if each field is valid on its own.
fn find_invalid_field(input: &MessageDescriptor, mut fields: Map<String, Value>) -> Option<String> {
    input.fields().find_map(|field| {
        let name = field.name();
        let value = fields.remove(name).or_else(|| fields.remove(field.json_name()))?;
        let single_field = Map::from_iter([(name.to_owned(), value.clone())]);
        let error = DynamicMessage::deserialize(input.clone(), single_field).err()?;
        let not_within = |max: u64, value: &Value| {
            format!("{name}: {:.40} is not an integer from 0 to {max}", value.to_string())
        };
        let precise = match (field.kind(), value) {
            (Kind::Message(inner), Value::Object(fields)) if !field.is_map() => {
                find_invalid_field(&inner, fields).map(|text| format!("{name}.{text}"))
            }
            _ if field.is_list() => None,
            (Kind::Uint32, value) => Some(not_within(u32::MAX.into(), &value)),
            (Kind::Uint64, value) => Some(not_within(u64::MAX, &value)),
            _ => None,
        };
        Some(precise.unwrap_or_else(|| format!("{name}: {error}")))
    })
}

/// Sets the field `name` from a path or query parameter. `scan.from_ms` sets a nested field.
/// `properties.color` sets a map entry, as does `properties[color]`, which clients generated from
/// the OpenAPI document use. For a repeated field, each value is appended.
fn set_field(
    message: &MessageDescriptor,
    fields: &mut Map<String, Value>,
    name: &str,
    text: String,
) {
    let (name, rest) = match name.split_once(['.', '[']) {
        Some((field, rest)) if name[field.len()..].starts_with('[') => {
            (field, Some(rest.strip_suffix(']').unwrap_or(rest)))
        }
        Some((field, rest)) => (field, Some(rest)),
        None => (name, None),
    };
    // Accept both the protobuf name and the JSON name, as request bodies do.
    let field = message.get_field_by_name(name).or_else(|| message.get_field_by_json_name(name));
    let Some(field) = field else {
        // Keep the unknown field, so that deserialization rejects it by name.
        fields.insert(name.to_owned(), Value::Null);
        return;
    };
    let name = field.name();
    match (field.kind(), rest) {
        (Kind::Message(inner), Some(rest)) => {
            let value = fields.entry(name).or_insert_with(|| Value::Object(Map::new()));
            let Value::Object(entries) = value else { return };
            if field.is_map() {
                drop(entries.insert(rest.to_owned(), Value::String(text)))
            } else {
                set_field(&inner, entries, rest, text)
            }
        }
        (kind, _) => {
            let value = match text.parse() {
                Ok(flag) if kind == Kind::Bool => Value::Bool(flag),
                _ => Value::String(text),
            };
            if !field.is_list() {
                fields.insert(name.to_owned(), value);
            } else if let Value::Array(list) =
                fields.entry(name).or_insert_with(|| Value::Array(Vec::new()))
            {
                list.push(value);
            }
        }
    }
}

/// Converts an encoded response to JSON. `missing` lists the broker groups that the response
/// headers report as missing.
fn to_json(
    output: MessageDescriptor,
    response: Bytes,
    headers: &tonic::metadata::MetadataMap,
) -> Result<Vec<u8>, Status> {
    json::from_response(
        output,
        response,
        &missing_broker_groups(headers),
        &missing_name_servers(headers),
    )
    .map_err(|error| Status::internal(error.to_string()))
}

/// Calls a gRPC service in process.
async fn call<S>(
    service: S,
    path: PathAndQuery,
    request: tonic::Request<Bytes>,
) -> Result<tonic::Response<Bytes>, Status>
where
    S: Service<
            http::Request<tonic::body::Body>,
            Response = http::Response<tonic::body::Body>,
            Error = Infallible,
        >,
{
    let mut service = Grpc::new(service).max_decoding_message_size(usize::MAX);
    let Ok(()) = service.ready().await;
    service.unary(request, path, PassthroughCodec).await
}

/// A codec that passes encoded messages through unchanged.
struct PassthroughCodec;

impl Codec for PassthroughCodec {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for PassthroughCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put(message);
        Ok(())
    }
}

impl Decoder for PassthroughCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}

/// Decodes `query` and `body` as a request for every route, for the fuzzer.
#[cfg(feature = "fuzzing")]
pub fn fuzz(query: &str, body: &Bytes) {
    for (kind, row) in routes::all() {
        let route = Route::new(kind, row);
        let _ = route.build_message([], query, body.clone()).map(|message| message.encode_to_vec());
    }
}

#[cfg(test)]
mod tests {
    use raftmq_proto::raftmq as wire;
    use serde_json::json;

    use super::*;

    fn method(name: &str) -> MethodDescriptor {
        super::method(&format!("/raftmq.v1.{name}"))
    }

    #[test]
    fn every_admin_method_except_backups_and_promotions_has_a_route() {
        // Paginated routes replace the full lists of topics and consumer groups.
        let lists_and_backups = ["ListTopics", "ListGroups", "GetBackupPosition", "RecordBackup"];
        // These steps address one node each, and only `raftmq site` knows their safe order.
        let promotions = ["PromoteStandby", "ListUnshipped", "RejoinSuccessor"];
        // These carry encoded records, which only `raftmq message` turns into lines of a file.
        let transfers = ["ExportMessages", "ImportMessages"];
        let excluded = [&lists_and_backups[..], &promotions, &transfers].concat();
        for admin_method in method("Admin/ListUsers").parent_service().methods() {
            let name = format!("Admin/{}", admin_method.name());
            let is_excluded =
                admin_method.is_server_streaming() || excluded.contains(&admin_method.name());
            assert!(
                is_excluded
                    || routes::all().iter().any(|(_, route)| route.grpc_path.ends_with(&name)),
                "{name} has no route"
            );
        }
        for (_, raftmq_admin::service::Route { path, grpc_path, .. }) in routes::all() {
            let input = super::method(grpc_path).input();
            let mut params = path.split(['{', '}']).skip(1).step_by(2);
            assert!(params.all(|param| input.get_field_by_name(param).is_some()), "{path}");
        }
    }

    #[test]
    fn query_parameters_set_request_fields() {
        let fields = |name: &str, query: &str| {
            let input = method(name).input();
            let mut fields = Map::new();
            for (name, text) in form_urlencoded::parse(query.as_bytes()) {
                set_field(&input, &mut fields, &name, text.into_owned());
            }
            let message = DynamicMessage::deserialize(input.clone(), Value::Object(fields));
            let message = message.map_err(|error| error.to_string())?;
            let json = to_json(input, message.encode_to_vec().into(), &Default::default()).unwrap();
            Ok::<Value, String>(serde_json::from_slice(&json).unwrap())
        };
        let query = "tag=a+b&keys=1&keys=2&properties.color=red&properties%5Ba.b%5D=%5B&delay_ms=5";
        let send = fields("Console/Send", query).unwrap();
        assert_eq!(
            (&send["tag"], &send["keys"], &send["properties"], &send["delay_ms"]),
            (&json!("a b"), &json!(["1", "2"]), &json!({ "color": "red", "a.b": "[" }), &json!(5))
        );
        let find = fields("Admin/FindMessages", "scan.from_ms=7&local=true").unwrap();
        assert_eq!((&find["scan"]["from_ms"], &find["local"]), (&json!(7), &json!(true)));
        assert_eq!(fields("Console/Send", "delayMs=5").unwrap()["delay_ms"], 5);
        let error = fields("Admin/ListUsers", "nonsense=1").unwrap_err();
        assert!(error.contains("nonsense"), "{error}");
    }

    #[test]
    fn response_lists_broker_groups_that_missed_the_change() {
        use raftmq_proto::route::{MISSING_HEADER, PENDING_REASON};
        let json = |names: &str| {
            let mut headers = tonic::metadata::MetadataMap::new();
            headers.insert(MISSING_HEADER, names.parse().unwrap());
            let topic = wire::Topic { name: "orders".to_owned(), ..Default::default() };
            let output = method("Admin/CreateTopic").output();
            let json = to_json(output, topic.encode_to_vec().into(), &headers).unwrap();
            serde_json::from_slice::<Value>(&json).unwrap()
        };
        let response = json("b,c");
        assert_eq!(response["name"], "orders");
        let missing = |name| json!({ "name": name, "reason": PENDING_REASON });
        assert_eq!(response["missing_broker_groups"], json!([missing("b"), missing("c")]));
        assert_eq!(json("").get("missing_broker_groups"), None);
    }
}
