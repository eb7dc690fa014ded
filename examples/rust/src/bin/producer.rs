//! Sends three messages to the topic "demo".

use rocketmq::Producer;
use rocketmq::conf::{ClientOption, ProducerOption};
use rocketmq::model::message::MessageBuilder;

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let mut client = ClientOption::default();
    client.set_access_url(std::env::var("RAFTMQ_ENDPOINT").unwrap_or("127.0.0.1:8081".into()));
    let mut options = ProducerOption::default();
    options.set_topics(vec!["demo"]);
    let mut producer = Producer::new(options, client)?;
    producer.start().await?;

    for number in 1..=3 {
        let body = format!("Hello {number} from Rust");
        let message =
            MessageBuilder::builder().set_topic("demo").set_body(body.clone().into()).build()?;
        let receipt = producer.send(message).await?;
        println!("sent {}: {body}", receipt.message_id());
    }
    producer.shutdown().await?;
    Ok(())
}
