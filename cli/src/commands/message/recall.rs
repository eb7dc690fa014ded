//! `raftmq message recall`: cancels a delayed message before it is delivered.

use clap::Args;
use raftmq_client::{Producer, ProducerOptions};
use serde_json::json;

use crate::commands::EndpointArgs;
use crate::exit::Failure;
use crate::output::OutputArgs;

#[derive(Args)]
pub struct RecallArgs {
    /// Topic to which the delayed message was sent
    topic: String,

    /// Recall handle printed by `raftmq message send` or `raftmq message find`
    handle: String,

    #[command(flatten)]
    pub(super) endpoint: EndpointArgs,
}

pub(crate) async fn run(args: RecallArgs, output: OutputArgs) -> Result<(), Failure> {
    let options = ProducerOptions::new(args.endpoint.endpoints(), args.topic);
    let producer = Producer::start(options).await?;
    let recalled = producer.recall(&args.handle).await;
    producer.close().await;
    let message_id = recalled?;
    output.print(&json!({ "message_id": message_id }), |_| {
        format!("message {message_id} is recalled and will not be delivered")
    })
}
