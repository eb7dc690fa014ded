//! The access that a configuration gives to other hosts.

use raftmq_transport::is_loopback;

use super::{Config, Plaintext, Tls};

impl Config {
    /// Returns whether a peer must present a certificate signed by the configured CA.
    pub fn authenticates_peers(&self) -> bool {
        let has_ca = matches!(&self.tls, Tls::Files { ca: Some(_), .. });
        has_ca && self.plaintext != Some(Plaintext::All)
    }

    /// Returns a warning for each port at which other hosts get unauthenticated access.
    pub fn open_port_warnings(&self) -> Vec<String> {
        let has_peer_auth = self.authenticates_peers();
        let has_user_auth = self.require_auth;
        let client_risk =
            "can send and receive messages, and delete topics and create super users with mqadmin";
        let peer_risk = "is trusted as a peer node and has full access";
        let admin_risk = "can run admin commands";
        let ports = [
            ("peer_listen", &self.peer_listen, has_peer_auth, peer_risk),
            ("admin_listen", &self.admin_listen, has_peer_auth || has_user_auth, admin_risk),
            ("client_listen", &self.client_listen, has_user_auth, client_risk),
        ];
        let remoting = self.remoting_listen.iter();
        let remoting = remoting.map(|port| ("remoting_listen", port, has_user_auth, client_risk));
        let amqp_risk = "can send and receive messages";
        let amqp = self.amqp_listen.iter();
        let amqp = amqp.map(|port| ("amqp_listen", port, has_user_auth, amqp_risk));
        let http_risk =
            if self.open_console { "has full access" } else { "can list topics and clients" };
        let http = [("http_listen", &self.http_listen, has_user_auth, http_risk)];
        let ports = ports.into_iter().chain(remoting).chain(amqp).chain(http);
        let open = ports.filter(|(_, port, is_protected, _)| !is_protected && !is_loopback(port));
        // A proxy on this host passes the connections of other hosts on to a loopback address.
        let named = self.listeners.iter().filter(|_| !has_user_auth).flat_map(|named| {
            let ports = named.remoting_listen.iter().chain([&named.listen]);
            ports.filter(|port| !is_loopback(port) || !named.proxies.is_empty())
        });
        let named = named.map(|port| ("listeners", port, false, client_risk));
        open.chain(named)
            .map(|(key, port, _, risk)| format!("any host that can reach {port} ({key}) {risk}"))
            .collect()
    }

    /// Describes the ports that would bypass `require_auth`, unless `allow_plaintext` is set.
    pub fn auth_bypass(&self) -> Option<String> {
        let risks = Self { require_auth: true, ..self.clone() }.open_port_warnings();
        (self.plaintext.is_none() && !risks.is_empty()).then(|| risks.join("; "))
    }

    /// Describes the ports that only `require_auth` may protect, unless `allow_anonymous` is set.
    pub fn anonymous_access(&self) -> Option<String> {
        let risks = Self { require_auth: false, ..self.clone() }.open_port_warnings();
        (!self.allow_anonymous && !risks.is_empty()).then(|| risks.join("; "))
    }
}
