//! `raftmq message recall`.

use clap::Args;
use raftmq_client::Producer;
use raftmq_client::ProducerOptions;
use serde_json::json;

use crate::commands::EndpointArgs;
use crate::exit::Failure;
use crate::output::OutputArgs;

#[derive(Args)]
pub struct RecallArgs {
    /// The topic it was sent to
    topic: String,

    /// What `message send` printed
    handle: String,

    #[command(flatten)]
    endpoint: EndpointArgs,
}

pub async fn run(args: RecallArgs, output: OutputArgs) -> Result<(), Failure> {
    let options = ProducerOptions::new(args.endpoint.endpoints(), args.topic);
    let producer = Producer::start(options).await?;
    let recalled = producer.recall(&args.handle).await;
    producer.close().await;
    let message_id = recalled?;
    output.print(&json!({ "message_id": message_id }), |_| {
        format!("message {message_id} will not be received")
    })
}
