//! Measures the most expensive valid AMQP transfers, and hostile ones.

use raftmq_proto::limits::{BODY_BYTES_DEFAULT, USER_PROPERTIES_MAX};

use crate::Bench;
use crate::amqp_client::{Client, Reader, hostile_frames, hostile_messages, message};
use crate::inputs::TOPICS;

/// Measures `exchange` on a new connection. Its outcome is `OK` or `Refused`.
async fn measure(
    bench: &mut Bench,
    label: &str,
    expected: &str,
    exchange: impl AsyncFnOnce(Client) -> Result<(), String>,
) {
    let address = bench.cluster.configs[0].client_listen.clone();
    let outcome = async move {
        match exchange(Client::connect(&address, None).await.unwrap()).await {
            Ok(()) => ("OK".to_owned(), 0),
            Err(error) => (format!("Refused {error}"), 0),
        }
    };
    bench.measure(&format!("AMQP {label}"), expected, Box::pin(outcome)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn amqp_transfers_allocate_no_more_than_they_account_for() {
    let mut bench = Bench::start().await;
    let mut sends = vec![
        ("a large body", "OK", message("wide", 0, &vec![0; BODY_BYTES_DEFAULT - 1024])),
        ("many properties", "OK", message("wide", USER_PROPERTIES_MAX, b"x")),
        ("too large a body", "Refused", message("wide", 0, &vec![0; 2 * BODY_BYTES_DEFAULT])),
        ("too many properties", "Refused", message("wide", 200_000, b"x")),
    ];
    sends.extend(hostile_messages().map(|(name, sections)| (name, "Refused", sections)));
    for (name, expected, sections) in &sends {
        let send = async |mut client: Client| client.send(Some("wide"), sections).await;
        measure(&mut bench, &format!("send with {name}"), expected, send).await;
    }
    for (name, frame) in &hostile_frames() {
        measure(&mut bench, name, "Refused", async |mut client: Client| {
            client.write(frame).await;
            Err(client.error().await)
        })
        .await;
    }
    for topic in TOPICS {
        for reader in [Reader::Browser, Reader::Consumer] {
            let label = format!("{reader:?} of {topic}");
            measure(&mut bench, &label, "OK", async |mut client: Client| {
                client.attach_reader(topic, reader).await?;
                client.receive(1000).await.map(drop)
            })
            .await;
        }
    }
    bench.finish();
}
