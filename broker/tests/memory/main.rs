//! Checks that the memory budgets count what requests really allocate.
//!
//! Every request type of every protocol is sent to a node in this process, one request at a time.
//! The peak allocation of the process must stay within [`FACTOR`] times the peak of the request and
//! response budgets, plus [`ALLOWANCE_BYTES`]. Memory that stays allocated is exempt as far as the
//! state budget has counted it. Each type gets two kinds of input:
//!
//! - The rows of `rpcs.txt` and `remoting.txt` are the most expensive requests that reach the
//!   handler, with their expected outcome. A type without a row fails the test.
//!   The rows of `listings.txt` run after `population.txt` has created much to list.
//! - Generated inputs, with huge strings, lists and JSON trees, may have any outcome.
//!
//! Run with `--no-capture` to see the measurements of a test that passes.

#![allow(clippy::unwrap_used, reason = "this is a test")]

mod amqp;
#[path = "../amqp_client/mod.rs"]
mod amqp_client;
#[path = "../cluster/mod.rs"]
mod cluster;
mod handles;
mod inputs;
mod streams;
mod wire;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::StreamExt;
use peak_alloc::PeakAlloc;
use prost_reflect::MethodDescriptor;
use raftmq_core::admission::audit::RequestJson;
use serde_json::{Value, json};
use tokio::sync::{Mutex, MutexGuard};

use self::cluster::{Cluster, TEST_TIMEOUT, use_default_remoting_timeout, wait_for_ok};
use self::inputs::Row;
use self::wire::Outcome;

/// The bytes that a request may allocate for each byte that it counts against the budgets.
const FACTOR: usize = 5;
/// The bytes that a request may allocate in addition. They also cover the buffers of its connection
/// on both sides, and the background tasks of the node.
const ALLOWANCE_BYTES: usize = 4 << 20;

/// The outcome of a remoting request that missed its fixed deadline, as it can on a busy machine.
const REMOTING_TIMEOUT: &str = "14 timed out";

/// The time limit of a request, and its gRPC deadline. In a debug build, the largest request takes
/// about 15 s of CPU time, and it shares two cores with seven other tests.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(300);

/// The pause between two readings of a budget, which leaves the CPU to the node.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

const CLIENT_SERVICE: &str = "apache.rocketmq.v2.MessagingService";
const TRANSACTION_SERVICE: &str = "raftmq.v1.TransactionService";
const ADMIN_SERVICE: &str = "raftmq.v1.Admin";

#[global_allocator]
static ALLOCATOR: PeakAlloc = PeakAlloc;
/// Held by each test, because the tests of one process share the allocator.
static EXCLUSIVE: Mutex<()> = Mutex::const_new(());

/// A node with the topics and messages of `setup.txt`, and the results so far.
struct Bench {
    cluster: Cluster,
    reports: Vec<String>,
    failures: Vec<String>,
    _exclusive: MutexGuard<'static, ()>,
}

impl Bench {
    async fn start() -> Self {
        let _exclusive = EXCLUSIVE.lock().await;
        // Background work would count against the request being measured.
        let cluster = Cluster::start_with(1, |config| {
            // The scrubber reads an entry of a closed segment every minute, using up to 17 MiB.
            config.segment_bytes = u64::MAX;
            // Transaction checks rewrite the timers of many half messages at once.
            config.transaction_timeout = Duration::from_secs(3600);
            // A request that times out is an accepted outcome, and must not prolong the test.
            use_default_remoting_timeout(config);
        })
        .await;
        // The first audited request builds the descriptors that all later ones share.
        RequestJson::from_message(&raftmq_proto::raftmq::CreateTopicRequest::default());
        let mut bench = Self { cluster, reports: Vec::new(), failures: Vec::new(), _exclusive };
        let methods = inputs::methods(&[CLIENT_SERVICE, ADMIN_SERVICE]);
        for row in inputs::rows("setup.txt") {
            match methods.iter().find(|method| method.name() == row.name) {
                Some(method) => bench.grpc_row(method, &row).await,
                None => bench.remoting_row(&row).await,
            }
        }
        bench
    }

    /// Sends the rows of `population.txt` without measuring them. Each comes from its own client,
    /// and consecutive rows of one type run concurrently.
    async fn populate(&self) {
        let cluster = &self.cluster;
        let config = &self.cluster.configs[0];
        let methods = &inputs::methods(&[CLIENT_SERVICE, ADMIN_SERVICE]);
        for rows in inputs::rows("population.txt").chunk_by(|left, right| left.name == right.name) {
            let requests = rows.iter().enumerate().map(|(number, row)| async move {
                let fields = row.fields(cluster).await;
                let (outcome, _) = match methods.iter().find(|method| method.name() == row.name) {
                    Some(method) => {
                        let frame = grpc_frame(&inputs::protobuf(method.input(), &fields));
                        wire::grpc(config, method, &format!("{number:0500}"), frame).await
                    }
                    None => {
                        let frame = inputs::remoting_frame(row.code(), &fields, &row.body());
                        wait_for_ok("the request finishes in time", async || {
                            let sent = wire::remoting(&config.client_listen, &frame).await;
                            if sent.0.starts_with(REMOTING_TIMEOUT) {
                                Err(sent.0)
                            } else {
                                Ok(sent)
                            }
                        })
                        .await
                    }
                };
                assert!(is_expected(&outcome, &row.expected), "{}: {outcome}", row.label);
            });
            futures::stream::iter(requests).buffer_unordered(32).collect::<()>().await;
        }
    }

    /// Runs `exchange`, which sends a prebuilt request and returns its outcome, and records a
    /// failure if it allocates too much or its outcome is not `expected`.
    async fn measure(
        &mut self,
        label: &str,
        expected: &str,
        exchange: impl Future<Output = Outcome>,
    ) {
        let memory = self.cluster.nodes[0].as_ref().unwrap().memory();
        let released = async {
            while memory.request_bytes() + memory.response_bytes() > 0 {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        tokio::time::timeout(TEST_TIMEOUT, released).await.expect("a reservation has leaked");
        memory.take_peak_bytes();
        let state_before = memory.state_bytes();
        ALLOCATOR.reset_peak_usage();
        let before = ALLOCATOR.peak_usage();
        let started = Instant::now();
        let (outcome, bytes) = tokio::time::timeout(REQUEST_TIMEOUT, exchange).await.expect(label);
        let kept = ALLOCATOR.current_usage().saturating_sub(before);
        let state = memory.state_bytes().saturating_sub(state_before).min(kept);
        let allocated = ALLOCATOR.peak_usage().saturating_sub(before + state);
        let accounted = memory.take_peak_bytes();
        let [allocated_kib, accounted_kib, kib] = [allocated, accounted, bytes].map(|n| n >> 10);
        let report = format!(
            "{label}: allocated {allocated_kib} KiB, accounted {accounted_kib} KiB, \
             returned {kib} KiB in {} ms, {outcome:.160}",
            started.elapsed().as_millis()
        );
        if allocated > FACTOR * accounted + ALLOWANCE_BYTES {
            self.failures.push(format!("over the bound: {report}"));
        }
        let is_met = match expected.strip_prefix("OK ").and_then(|size| size.strip_suffix(" KiB")) {
            Some(kib_min) => {
                // The extra KiB is for the headers of the response.
                is_expected(&outcome, "OK")
                    && (kib_min.parse().unwrap()..=accounted_kib + 1).contains(&kib)
            }
            None => is_expected(&outcome, expected),
        };
        if !is_met && !outcome.starts_with(REMOTING_TIMEOUT) {
            self.failures.push(format!("expected {expected}: {report}"));
        }
        self.reports.push(report);
    }

    async fn grpc(&mut self, method: &MethodDescriptor, label: &str, expected: &str, body: &[u8]) {
        let config = self.cluster.configs[0].clone();
        let frame = grpc_frame(body);
        // The clone keeps the request allocated, so that freeing it cannot hide other allocations.
        self.measure(label, expected, wire::grpc(&config, method, "c", frame.clone())).await;
    }

    async fn grpc_row(&mut self, method: &MethodDescriptor, row: &Row) {
        let message = inputs::protobuf(method.input(), &row.fields(&self.cluster).await);
        self.grpc(method, &row.label, &row.expected, &message).await;
    }

    /// Returns every route of the HTTP port with the name of its rows. That is the method that the
    /// route maps to, or else the route itself. The files of the console share one name.
    async fn http_routes(&self) -> Vec<(String, String)> {
        let response = self.cluster.http_get(0, "/v1/openapi.json").await;
        let document: Value =
            serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).unwrap();
        let with_name = |route: String| {
            let (verb, path) = route.split_once(' ').unwrap();
            let name = match document["paths"][path][verb.to_lowercase()]["operationId"].as_str() {
                Some(method) => method,
                None if route.starts_with("GET /console/") => "GET /console/",
                None => &route,
            };
            (name.to_owned(), route)
        };
        raftmq_broker::http_routes().into_iter().map(with_name).collect()
    }

    /// Sends `row` to each of the `routes` that has its name.
    async fn http_row(&mut self, routes: &[(String, String)], row: &Row) {
        for (_, route) in routes.iter().filter(|(name, _)| *name == row.name) {
            let (target, body) = inputs::http_request(route, row.fields(&self.cluster).await);
            let label = format!("HTTP {}", row.label);
            self.http(&label, &row.expected, &target, &[body, row.body()].concat()).await;
        }
    }

    async fn http(&mut self, label: &str, expected: &str, target: &str, body: &[u8]) {
        let address = self.cluster.configs[0].http_listen.clone();
        let length = body.len();
        let head = format!(
            "{target} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\
             Content-Length: {length}\r\n\r\n"
        );
        let request = [head.as_bytes(), body].concat();
        self.measure(label, expected, wire::http(&address, &request)).await;
    }

    async fn remoting(&mut self, label: &str, expected: &str, code: i32, input: (&Value, &[u8])) {
        let address = self.cluster.configs[0].client_listen.clone();
        let frame = inputs::remoting_frame(code, input.0, input.1);
        self.measure(label, expected, wire::remoting(&address, &frame)).await;
    }

    async fn remoting_row(&mut self, row: &Row) {
        let fields = row.fields(&self.cluster).await;
        self.remoting(&row.label, &row.expected, row.code(), (&fields, &row.body())).await;
    }

    fn require_row(&mut self, rows: &[Row], name: &str) {
        if !rows.iter().any(|row| row.name == name) {
            self.failures.push(format!("the request type {name} has no row"));
        }
    }

    /// Prints only the failures if there are any, because a CI log shows only a part of a long output.
    fn finish(self) {
        assert!(self.failures.is_empty(), "{}", self.failures.join("\n"));
        println!("{}", self.reports.join("\n"));
    }
}

/// Returns whether `outcome` starts with the words of `expected`. No words match any outcome.
fn is_expected(outcome: &str, expected: &str) -> bool {
    expected.is_empty() || format!("{outcome} ").starts_with(&format!("{expected} "))
}

fn grpc_frame(message: &[u8]) -> Bytes {
    [&[0], &(message.len() as u32).to_be_bytes()[..], message].concat().into()
}

#[tokio::test(flavor = "multi_thread")]
async fn grpc_requests_allocate_no_more_than_they_account_for() {
    let mut bench = Bench::start().await;
    let methods = inputs::methods(&[CLIENT_SERVICE, TRANSACTION_SERVICE, ADMIN_SERVICE]);
    let rows = inputs::rows("rpcs.txt");
    for row in &rows {
        if let Some(method) = methods.iter().find(|method| method.name() == row.name) {
            bench.grpc_row(method, row).await;
        }
    }
    for method in &methods {
        bench.require_row(&rows, method.name());
        for (field, message) in inputs::oversized_fields(&method.input()) {
            bench
                .grpc(method, &format!("{} with a huge {field}", method.name()), "", &message)
                .await;
        }
    }
    bench.finish();
}

#[tokio::test(flavor = "multi_thread")]
async fn http_requests_allocate_no_more_than_they_account_for() {
    let mut bench = Bench::start().await;
    let routes = bench.http_routes().await;
    let rows = inputs::rows("rpcs.txt");
    for row in &rows {
        bench.http_row(&routes, row).await;
    }
    let trees = inputs::json_trees();
    for (name, route) in &routes {
        bench.require_row(&rows, name);
        let path = route.replace(['{', '}'], "");
        for (shape, body) in &trees {
            bench.http(&format!("{name} with {shape}"), "", &path, body).await;
        }
        let query: String = (0..9000).map(|number| format!("k{number}&")).collect();
        bench.http(&format!("{name} with a huge query"), "", &format!("{path}?{query}"), &[]).await;
    }
    bench.finish();
}

#[tokio::test(flavor = "multi_thread")]
async fn listings_of_a_populated_node_allocate_no_more_than_they_account_for() {
    let mut bench = Bench::start().await;
    bench.populate().await;
    let methods = inputs::methods(&[ADMIN_SERVICE]);
    let routes = bench.http_routes().await;
    for row in &inputs::rows("listings.txt") {
        if let Some(method) = methods.iter().find(|method| method.name() == row.name) {
            bench.grpc_row(method, row).await;
        } else if !routes.iter().any(|(name, _)| *name == row.name) {
            bench.remoting_row(row).await;
        }
        bench.http_row(&routes, row).await;
    }
    bench.finish();
}

#[tokio::test(flavor = "multi_thread")]
async fn remoting_requests_allocate_no_more_than_they_account_for() {
    let mut bench = Bench::start().await;
    let rows = inputs::rows("remoting.txt");
    for row in &rows {
        bench.remoting_row(row).await;
    }
    let covered = rows.iter().map(Row::code).collect::<BTreeSet<_>>();
    let trees = inputs::json_trees();
    for code in (0..1 << 18).filter(|code| raftmq_remoting::is_supported(*code)) {
        if !covered.contains(&code) {
            bench.failures.push(format!("the request code {code} has no row"));
        }
        for (shape, body) in &trees {
            bench.remoting(&format!("{code} with {shape}"), "", code, (&json!({}), body)).await;
        }
        let name = "x".repeat(80_000);
        let fields = json!({ "topic": name, "b": name, "consumerGroup": name });
        bench.remoting(&format!("{code} with huge names"), "", code, (&fields, &[])).await;
    }
    bench.finish();
}
