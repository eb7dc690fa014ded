//! Prints the messages of the topic "demo" until it is stopped.

use std::time::Duration;

use rocketmq::SimpleConsumer;
use rocketmq::conf::{ClientOption, SimpleConsumerOption};
use rocketmq::model::common::{FilterExpression, FilterType};

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let mut client = ClientOption::default();
    client.set_access_url(std::env::var("RAFTMQ_ENDPOINT").unwrap_or("127.0.0.1:8081".into()));
    let mut options = SimpleConsumerOption::default();
    options.set_consumer_group("readers");
    options.set_topics(vec!["demo"]);
    let mut consumer = SimpleConsumer::new(options, client)?;
    consumer.start().await?;

    loop {
        // Requests can fail while a node is down, so report the error and try again.
        if let Err(error) = consume(&consumer).await {
            eprintln!("{error}");
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    }
}

async fn consume(consumer: &SimpleConsumer) -> anyhow::Result<()> {
    let all_tags = FilterExpression::new(FilterType::Tag, "*");
    // The broker delivers a message again unless it is acknowledged within 15 seconds.
    for message in consumer.receive("demo", &all_tags).await? {
        println!("received {}: {}", message.message_id(), String::from_utf8_lossy(message.body()));
        consumer.ack(&message).await?;
    }
    Ok(())
}
