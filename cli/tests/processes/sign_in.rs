//! Tests console sessions and the sign-in through a proxy, behind an nginx that balances three nodes.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Command;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use raftmq_test_cluster::launch;
use raftmq_test_cluster::process::{Logs, Process};
use serde_json::{Value, json};

use crate::audit::events;
use crate::cluster::{Cluster, eventually};
use crate::definitions::start_secured;
use crate::teams::KEY;

const PROXY_SECRET: &str = "the-secret-of-the-proxy";

/// The first port signs people in, and the second one only balances.
const CONFIGURATION: &str = r#"
daemon off; master_process off; pid pid; error_log stderr;
events {}
http {
    access_log off;
    client_body_temp_path temp; proxy_temp_path temp; fastcgi_temp_path temp; uwsgi_temp_path temp; scgi_temp_path temp;
    upstream nodes { SERVERS }
    map $remote_user $groups { ann "staff, shop"; default "staff"; }
    server {
        listen HOST:8080;
        auth_basic people; auth_basic_user_file people;
        location / {
            proxy_pass http://nodes;
            proxy_set_header Authorization "";
            proxy_set_header X-RaftMQ-Proxy-Secret SECRET;
            proxy_set_header X-Forwarded-User $remote_user;
            proxy_set_header X-Forwarded-Groups $groups;
            proxy_set_header X-Forwarded-For "$proxy_add_x_forwarded_for";
        }
    }
    server { listen HOST:8081; location / { proxy_pass http://nodes; } }
}"#;

struct Proxy {
    _process: Process,
    signing_in: String,
    balancing: String,
}

fn start() -> (Cluster, Proxy) {
    let secret = format!("--proxy-secret={PROXY_SECRET}");
    let cluster = start_secured(3, &[&secret, "--admin-plaintext-passwords"]);
    let dir = cluster.dir.path();
    let host = launch::unique_host().to_string();
    let servers =
        Vec::from_iter(cluster.nodes.iter().map(|node| format!("server {};", node.http())));
    let text = CONFIGURATION.replace("SERVERS", &servers.concat()).replace("HOST", &host);
    fs::write(dir.join("nginx.conf"), text.replace("SECRET", PROXY_SECRET)).unwrap();
    fs::write(dir.join("people"), "ann:{PLAIN}x\nbob:{PLAIN}x\neve:{PLAIN}x\n").unwrap();
    let mut nginx = Command::new("nginx");
    nginx.env("PATH", std::env::var("PATH").unwrap() + ":/usr/sbin");
    nginx.args(["-e", "stderr", "-c", "nginx.conf", "-p"]).arg(dir);
    let logs = Logs { stdout: dir.join("nginx.log"), stderr: dir.join("nginx.log") };
    let process = Process::with_logs("nginx", logs, nginx).unwrap();
    let [signing_in, balancing] = [8080, 8081].map(|port| format!("{host}:{port}"));
    eventually("nginx listens", || TcpStream::connect(&balancing).ok());
    (cluster, Proxy { _process: process, signing_in, balancing })
}

/// Returns the status, the headers and the body of the response.
fn http(address: &str, line: &str, headers: &str, body: &str) -> (u16, String, Value) {
    let mut stream = TcpStream::connect(address).unwrap();
    let length = body.len();
    write!(stream, "{line} HTTP/1.0\r\n{headers}Content-Length: {length}\r\n\r\n{body}").unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    let status = head.split(' ').nth(1).unwrap().parse().unwrap();
    (status, head.to_owned(), serde_json::from_str(body).unwrap_or_default())
}

/// Waits until three requests in a row, one for each node, get `status`. Returns their sessions.
fn wait_for_status(address: &str, headers: &str, status: u16) -> [Value; 3] {
    eventually(&format!("status {status} for {headers}"), || {
        let responses = [(); 3].map(|()| http(address, "GET /v1/session", headers, ""));
        responses
            .iter()
            .all(|response| response.0 == status)
            .then(|| responses.map(|response| response.2))
    })
}

#[test]
fn people_act_as_their_users_only_through_the_proxy() {
    let (cluster, proxy) = start();
    cluster.ok("team create shop --administrator group:shop");
    cluster.ok("user update admin --people person:bob");
    let signed_in = |person: &str| {
        format!("Authorization: Basic {}\r\n", BASE64_STANDARD.encode(format!("{person}:x")))
    };
    // The proxy replaces what a client claims.
    let claims =
        "X-Forwarded-User: bob\r\nX-Forwarded-Groups: shop\r\nX-Forwarded-For: 10.9.9.9\r\n";
    let ann = signed_in("ann") + claims;
    let sessions = wait_for_status(&proxy.signing_in, &ann, 200);
    let mut node_ids = sessions.each_ref().map(|session| session["node_id"].as_u64().unwrap());
    node_ids.sort_unstable();
    assert_eq!(node_ids, [1, 2, 3]);
    assert!(
        sessions.iter().all(|session| session["person"] == "ann" && session["is_super"] == false)
    );
    for session in wait_for_status(&proxy.signing_in, &signed_in("bob"), 200) {
        assert_eq!(session["user"], "admin");
    }
    wait_for_status(&proxy.signing_in, &(signed_in("eve") + claims), 401);
    for forged in [claims.to_owned(), format!("{claims}X-RaftMQ-Proxy-Secret: a-guess\r\n")] {
        wait_for_status(&proxy.balancing, &forged, 401);
    }

    let as_admin = ann.clone() + "X-RaftMQ-Act-As: admin\r\n";
    assert_eq!(http(&proxy.signing_in, "GET /v1/topics", &as_admin, "").0, 403);
    let guess = json!({ "access_key": "admin", "secret_key": "a-guess" }).to_string();
    assert_eq!(http(&proxy.signing_in, "POST /v1/session", &signed_in("bob"), &guess).0, 401);

    for (topic, status) in [("shop-a", 200), ("shop-b", 200), ("shop-c", 200), ("bank-a", 403)] {
        let body = json!({ "name": topic }).to_string();
        let response = http(&proxy.signing_in, "POST /v1/topics", &ann, &body);
        assert_eq!(response.0, status, "{}", response.2);
        let event =
            eventually(topic, || events(&cluster, &format!("--user ann --contains {topic}")).pop());
        assert!(
            event["person"] == "ann" && event["address"].as_str().unwrap().starts_with("127."),
            "{event}"
        );
    }
}

#[test]
fn session_is_valid_on_every_node_and_ends_for_good() {
    let (cluster, proxy) = start();
    let address = &proxy.balancing;
    let create = format!("user create ann --secret-key {KEY}");
    let set_key = |key: &str| drop(cluster.ok(&format!("user update ann --secret-key {key}")));
    cluster.ok(&create);
    let ends: [&dyn Fn(&str); 3] = [
        &|cookie| assert_eq!(http(address, "DELETE /v1/session", cookie, "").0, 204),
        &|_| [&KEY.to_uppercase(), KEY].into_iter().for_each(set_key),
        &|_| ["user delete ann", &create].into_iter().for_each(|line| drop(cluster.ok(line))),
    ];
    for end in ends {
        let keys = json!({ "access_key": "ann", "secret_key": KEY }).to_string();
        let cookie = eventually("ann signs in", || {
            let head = http(address, "POST /v1/session", "", &keys).1;
            let value = head.lines().find_map(|line| line.strip_prefix("set-cookie: "))?;
            Some(format!("Cookie: {}\r\n", value.split(';').next()?))
        });
        wait_for_status(address, &cookie, 200);
        end(&cookie);
        // The wait must not pass on the state between two changes.
        cluster.ok("user create marker --secret-key another-long-key");
        let marker = format!(
            "Authorization: Basic {}\r\n",
            BASE64_STANDARD.encode("marker:another-long-key")
        );
        wait_for_status(address, &marker, 200);
        wait_for_status(address, &cookie, 401);
        cluster.ok("user delete marker");
        wait_for_status(address, &marker, 401);
    }
}
