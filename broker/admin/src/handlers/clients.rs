//! Lists and disconnects the clients of all nodes of a broker group.

use raftmq_core::clients::disconnect::Disconnect;
use raftmq_core::clients::listing::{ClientFilter, ClientOrder, ClientSummary, NAMES_MAX};
use raftmq_core::clients::traffic::ClientRates;
use raftmq_core::node::Node;
use raftmq_core::remote::visibility::Visibility;
use raftmq_proto::raftmq::list_clients_request::{Order, Role};
use raftmq_proto::{ClientKey, raftmq as wire};
use tonic::Status;

use super::validate_limit;
use crate::service::fan_out::combine;

const PAGE_SIZE_DEFAULT: u32 = 50;
const PAGE_SIZE_MAX: u32 = 100;

pub(crate) async fn list(
    node: &Node,
    request: wire::ListClientsRequest,
    visibility: Visibility,
) -> Result<wire::ListClientsResponse, Status> {
    if request.order() != Order::Id && !request.after.is_empty() {
        return Err(Status::invalid_argument("`after` requires the order ID"));
    }
    let filter = ClientFilter {
        search: request.search.to_lowercase(),
        only_producers: request.role() == Role::Producer,
        only_consumers: request.role() == Role::Consumer,
        order: order(&request),
        after: request.after.clone(),
        // One more client shows whether there is another page.
        count: page_size(&request)? + 1,
        user: None,
    };
    let mut listed = wire::ListClientsResponse::default();
    for (node_id, page) in node.list_clients(filter, visibility).await {
        let name = node.config.node_name(node_id);
        let client_count = page.as_ref().map(|page| page.total_count);
        let clients = page.into_iter().flat_map(|page| page.clients);
        listed.clients.extend(clients.map(|client| to_wire(&name, client)));
        listed.nodes.push(wire::NodeClients { node: name, client_count });
    }
    into_page(&request, listed)
}

/// Reduces the concatenated pages of several nodes or broker groups to one page, with one item for all
/// connections of a client. `listed.next` is not empty if one of them has further clients.
pub(crate) fn into_page(
    request: &wire::ListClientsRequest,
    mut listed: wire::ListClientsResponse,
) -> Result<wire::ListClientsResponse, Status> {
    let count = page_size(request)?;
    let order = order(request);
    listed.nodes.sort_by(|left, right| left.node.cmp(&right.node));
    let key = |client: &wire::ConnectedClient| (client.client_id.clone(), client.user.clone());
    combine(&mut listed.clients, key, add_client);
    listed.clients.sort_by(|left, right| order.compare(&rates(left), &rates(right)));
    let has_more = listed.clients.len() > count || !listed.next.is_empty();
    listed.clients.truncate(count);
    if has_more
        && order == ClientOrder::Id
        && let Some(last) = listed.clients.last()
    {
        let user = Some(last.user.as_str()).filter(|user| !user.is_empty());
        listed.next = ClientKey::new(user, &last.client_id).to_string();
    }
    Ok(listed)
}

pub(crate) async fn disconnect(
    node: &Node,
    request: wire::DisconnectClientRequest,
) -> Result<wire::DisconnectClientResponse, Status> {
    let wire::DisconnectClientRequest { client_id, user, execute } = request;
    let user = Some(user).filter(|user| !user.is_empty());
    let selection = Disconnect { client_id: client_id.clone(), user: user.clone(), execute };
    let mut response = wire::DisconnectClientResponse { executed: execute, ..Default::default() };
    for (node_id, clients) in node.disconnect_client(selection).await {
        let Some(clients) = clients else {
            response.missing_nodes.push(node.config.node_name(node_id));
            continue;
        };
        response.connections.extend(clients.into_iter().map(|closed| wire::ClosedConnections {
            node: node.config.node_name(node_id),
            user: closed.user.unwrap_or_default(),
            connection_count: closed.count,
        }));
    }
    if response.connections.is_empty() && response.missing_nodes.is_empty() {
        let owner = user.map(|user| format!(" of user {user}")).unwrap_or_default();
        return Err(Status::not_found(format!(
            "client {client_id:?}{owner} is not connected; `raftmq client list` shows the connected \
             clients"
        )));
    }
    Ok(response)
}

fn page_size(request: &wire::ListClientsRequest) -> Result<usize, Status> {
    Ok(validate_limit("count", request.count, PAGE_SIZE_DEFAULT, PAGE_SIZE_MAX)? as usize)
}

fn order(request: &wire::ListClientsRequest) -> ClientOrder {
    match request.order() {
        Order::Id => ClientOrder::Id,
        Order::Sent => ClientOrder::Sent,
        Order::Received => ClientOrder::Received,
        Order::Bytes => ClientOrder::Bytes,
    }
}

fn rates(client: &wire::ConnectedClient) -> ClientRates {
    ClientRates {
        sent_per_second: client.sent_per_second,
        received_per_second: client.received_per_second,
        sent_bytes_per_second: client.sent_bytes_per_second,
        received_bytes_per_second: client.received_bytes_per_second,
    }
}

fn to_wire(node: &str, client: ClientSummary) -> wire::ConnectedClient {
    wire::ConnectedClient {
        client_id: ClientKey::id_of(&client.key).to_owned(),
        user: ClientKey::user_of(&client.key).unwrap_or_default().to_owned(),
        protocol: client.protocol,
        client_type: client.client_type,
        language: client.language,
        version: client.version,
        is_producer: client.is_producer,
        published_topics: client.published_topics,
        producer_groups: client.producer_groups,
        groups: client.groups,
        subscribed_topics: client.subscribed_topics,
        is_truncated: client.is_truncated,
        connections: vec![wire::ClientConnection {
            node: node.to_owned(),
            address: client.address,
            connected_ms: client.connected_at.get(),
            connection_count: client.connection_count,
        }],
        sent_per_second: client.rates.sent_per_second,
        received_per_second: client.rates.received_per_second,
        sent_bytes_per_second: client.rates.sent_bytes_per_second,
        received_bytes_per_second: client.rates.received_bytes_per_second,
    }
}

fn add_client(sum: &mut wire::ConnectedClient, part: wire::ConnectedClient) {
    // A node at which the client has not registered knows only its protocol.
    if sum.client_type.is_empty() {
        sum.client_type = part.client_type;
        sum.language = part.language;
        sum.version = part.version;
    }
    sum.is_producer |= part.is_producer;
    sum.is_truncated |= part.is_truncated;
    sum.sent_per_second += part.sent_per_second;
    sum.received_per_second += part.received_per_second;
    sum.sent_bytes_per_second += part.sent_bytes_per_second;
    sum.received_bytes_per_second += part.received_bytes_per_second;
    sum.connections.extend(part.connections);
    sum.connections.sort_by(|left, right| left.node.cmp(&right.node));
    for (names, more) in [
        (&mut sum.published_topics, part.published_topics),
        (&mut sum.producer_groups, part.producer_groups),
        (&mut sum.groups, part.groups),
        (&mut sum.subscribed_topics, part.subscribed_topics),
    ] {
        names.extend(more);
        names.sort_unstable();
        names.dedup();
        sum.is_truncated |= names.len() > NAMES_MAX;
        names.truncate(NAMES_MAX);
    }
}
