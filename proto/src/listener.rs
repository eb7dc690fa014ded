//! Selects the addresses for the listener on which a request arrived.
//!
//! Servers store routes with the addresses of all listeners, and convert a route just before they
//! encode it for a client. In this module, the listener `None` is the default listener.

use std::borrow::Cow;

use crate::raftmq::{DiscoveredNode, GroupRoute, ListenerAddresses, RouteMember};

/// The maximum number of named listeners of a server.
pub const LISTENERS_MAX: usize = 8;

/// The request header in which a broker names its client's listener when it queries a name server.
pub const LISTENER_HEADER: &str = "x-raftmq-listener";

/// The error for a broker group that the clients of a listener cannot reach.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "no available node of broker group {broker_group} has the listener {listener}; add it to the \
     setting `listeners` of each node (docs/guides/listeners.md)"
)]
pub struct MissingListener {
    broker_group: String,
    listener: String,
}

/// Returns the entry for `listener`. The default listener has none.
pub fn find<'a>(
    listeners: &'a [ListenerAddresses],
    listener: Option<&str>,
) -> Option<&'a ListenerAddresses> {
    listeners.iter().find(|addresses| listener == Some(addresses.name.as_str()))
}

impl RouteMember {
    /// Returns the member with the addresses of `listener`, or `None` if it lacks that listener.
    pub fn on_listener(mut self, listener: Option<&str>) -> Option<Self> {
        if listener.is_some() {
            let addresses = find(&self.listeners, listener)?;
            self.client_address.clone_from(&addresses.client_address);
            self.remoting_port = addresses.remoting_port;
        }
        Some(self)
    }
}

impl GroupRoute {
    /// Returns the route with the addresses of `listener`. It omits the nodes that lack the
    /// listener, even the leader, because the other nodes forward requests.
    ///
    /// # Errors
    /// Fails if no available node has the listener.
    pub fn on_listener(&self, listener: Option<&str>) -> Result<Cow<'_, Self>, MissingListener> {
        let Some(name) = listener else { return Ok(Cow::Borrowed(self)) };
        // The load balancer belongs to the default listener.
        let mut route = Self { load_balancer: String::new(), ..self.clone() };
        let members = route.members.into_iter();
        route.members = members.filter_map(|member| member.on_listener(listener)).collect();
        if route.members.iter().all(|member| member.is_unavailable) {
            return Err(MissingListener {
                broker_group: route.broker_group,
                listener: name.to_owned(),
            });
        }
        Ok(Cow::Owned(route))
    }
}

impl DiscoveredNode {
    /// Returns the node with the addresses of `listener`. A node that lacks the listener keeps its
    /// default addresses, so that admin commands do not overlook it.
    pub fn on_listener(mut self, listener: Option<&str>) -> Self {
        if let Some(addresses) = find(&self.listeners, listener) {
            self.client_address.clone_from(&addresses.client_address);
            self.admin_address.clone_from(&addresses.admin_address);
        }
        self
    }

    /// Returns whether `other` describes this node, on any of its listeners.
    pub fn is_described_by(&self, other: &Self) -> bool {
        let named = self.listeners.iter().map(|addresses| &addresses.client_address);
        self.broker_group == other.broker_group
            && self.node_id == other.node_id
            && named.chain([&self.client_address]).any(|address| *address == other.client_address)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::remoting::route::address;

    #[test]
    fn route_omits_a_leader_without_the_listener() {
        let member = |node_id| RouteMember { node_id, ..Default::default() };
        let members = vec![member(1), member(2)];
        let mut route = GroupRoute { leader_id: 1, members, ..Default::default() };
        route.members[1].listeners.push(ListenerAddresses {
            name: "outside".to_owned(),
            client_address: "public:1".to_owned(),
            ..Default::default()
        });
        route.load_balancer = "private:1".to_owned();
        let outside = route.on_listener(Some("outside")).unwrap().into_owned();
        assert_eq!(outside.load_balancer, "");
        assert_eq!(address(&outside), "public:1");
        route.members[1].is_unavailable = true;
        assert!(route.on_listener(Some("outside")).is_err());
    }
}
