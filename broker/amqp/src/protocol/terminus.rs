//! Interprets the source and target of an `attach`, and writes the response (section 3.5).

use fe2o3_amqp_types::definitions::{ReceiverSettleMode, Role, SenderSettleMode};
use fe2o3_amqp_types::messaging::{self, DistributionMode, TargetArchetype, TerminusDurability};
use fe2o3_amqp_types::performatives;
use serde_amqp::Value;
use serde_amqp::primitives::{Array, Symbol};

use super::decode::{self, has_capability};
use super::encode::{RECEIVER, SENDER, Writer, code};
use super::{Attach, Condition, Destination, DestinationKind, Error, Outcome, Source};

const NO_LOCAL_FILTER: u64 = 0x0000_468c_0000_0003;
const SELECTOR_FILTER: u64 = 0x0000_468c_0000_0004;
const OUTCOMES: [&str; 4] =
    ["amqp:accepted:list", "amqp:rejected:list", "amqp:released:list", "amqp:modified:list"];

/// The broker's terminus of a link.
enum Terminus {
    /// A null terminus indicates that a `detach` follows.
    Null,
    Source(Source),
    Target(Destination),
    Coordinator,
}

/// The response to an `attach`, while it waits for the connection task.
pub(super) struct Response {
    name: String,
    role: bool,
    sender_mode: SenderSettleMode,
    settles_second: bool,
    terminus: Terminus,
    /// The address of the broker's terminus. Some clients require it exactly as they have sent it.
    address: String,
    is_dynamic: bool,
    peer_address: String,
    selector_key: Option<String>,
    no_local_key: Option<String>,
    /// The outcome of a delivery that the peer settles without one.
    pub default_outcome: Outcome,
}

impl Response {
    /// Creates a response that refuses the link until [`Self::interpret`] has succeeded.
    pub(super) fn new(attach: &performatives::Attach) -> Self {
        let role = if attach.role == Role::Sender { RECEIVER } else { SENDER };
        let outcome = attach.source.as_ref().and_then(|source| source.default_outcome.as_ref());
        Self {
            name: attach.name.clone(),
            role,
            sender_mode: attach.snd_settle_mode.clone(),
            settles_second: role == SENDER
                && matches!(attach.rcv_settle_mode, ReceiverSettleMode::Second),
            terminus: Terminus::Null,
            address: String::new(),
            is_dynamic: false,
            peer_address: String::new(),
            selector_key: None,
            no_local_key: None,
            default_outcome: outcome.and_then(decode::outcome).unwrap_or(Outcome::Failed),
        }
    }

    /// Returns the name and the purpose of the link, and prepares the matching terminus.
    pub(super) fn interpret(
        &mut self,
        attach: &performatives::Attach,
    ) -> Result<(String, Attach), Error> {
        let name = decode::name("link name", Some(&attach.name))?;
        let source = attach.source.as_deref();
        let target = attach.target.as_deref();
        let peer_address = match (self.role, target) {
            (RECEIVER, _) => source.and_then(|source| source.address.as_deref()),
            (SENDER, Some(TargetArchetype::Target(target))) => target.address.as_deref(),
            (SENDER, _) => None,
        };
        self.peer_address = decode::name("address", peer_address)?;
        let purpose = match (self.role, source) {
            (RECEIVER, _) => self.interpret_target(target)?,
            (SENDER, Some(source)) => self.interpret_source(source)?,
            (SENDER, None) => {
                Attach::Resume { is_global: has_capability(&attach.desired_capabilities, "global") }
            }
        };
        Ok((name, purpose))
    }

    fn interpret_target(&mut self, target: Option<&TargetArchetype>) -> Result<Attach, Error> {
        let destination = match target {
            Some(TargetArchetype::Coordinator(_)) => {
                self.terminus = Terminus::Coordinator;
                return Ok(Attach::Coordinator);
            }
            Some(TargetArchetype::Target(target)) => {
                self.is_dynamic = target.dynamic;
                self.interpret_address(target.address.as_deref(), &target.capabilities)?
            }
            None => self.interpret_address(None, &None)?,
        };
        self.terminus = Terminus::Target(destination.clone());
        if self.is_dynamic {
            return Ok(Attach::Temporary(destination.kind));
        }
        Ok(Attach::Producer((!self.address.is_empty()).then_some(destination)))
    }

    fn interpret_source(&mut self, wire: &messaging::Source) -> Result<Attach, Error> {
        let address = if wire.dynamic { None } else { wire.address.as_deref() };
        let mut source = Source {
            destination: self.interpret_address(address, &wire.capabilities)?,
            selector: String::new(),
            no_local: false,
            is_durable: !matches!(wire.durable, TerminusDurability::None),
            is_shared: has_capability(&wire.capabilities, "shared"),
            is_global: has_capability(&wire.capabilities, "global"),
            is_browser: matches!(wire.distribution_mode, Some(DistributionMode::Copy)),
            is_presettled: self.is_presettled(),
        };
        for (key, filter) in wire.filter.iter().flatten() {
            self.interpret_filter(&key.0, filter, &mut source)?;
        }
        self.is_dynamic = wire.dynamic;
        self.set_source(&source);
        Ok(if wire.dynamic { Attach::DynamicConsumer(source) } else { Attach::Consumer(source) })
    }

    fn interpret_address(
        &mut self,
        address: Option<&str>,
        capabilities: &Option<Array<Symbol>>,
    ) -> Result<Destination, Error> {
        let has_any =
            |names: [&str; 2]| names.iter().any(|name| has_capability(capabilities, name));
        let stated = if has_any(["topic", "temporary-topic"]) {
            DestinationKind::Topic
        } else if has_any(["queue", "temporary-queue"]) {
            DestinationKind::Queue
        } else {
            DestinationKind::Unspecified
        };
        self.address = decode::name("address", address)?;
        Ok(Destination::parse(&self.address, stated))
    }

    /// Applies a filter if its descriptor is known. Clients choose different keys for one filter.
    fn interpret_filter(
        &mut self,
        key: &str,
        filter: &Value,
        source: &mut Source,
    ) -> Result<(), Error> {
        if decode::described(filter, NO_LOCAL_FILTER, "apache.org:no-local-filter:list").is_some() {
            self.no_local_key = Some(decode::name("filter name", Some(key))?);
            source.no_local = true;
        }
        match decode::described(filter, SELECTOR_FILTER, "apache.org:selector-filter:string") {
            None => {}
            Some(Value::String(selector)) if self.selector_key.is_none() => {
                self.selector_key = Some(decode::name("filter name", Some(key))?);
                source.selector.clone_from(selector);
            }
            Some(_) => {
                let description = "a source can have only one selector, which must be a string";
                return Err(Error::new(Condition::InvalidField, description));
            }
        }
        Ok(())
    }

    pub(super) fn set_source(&mut self, source: &Source) {
        if source.is_presettled || source.is_browser {
            self.sender_mode = SenderSettleMode::Settled;
        } else if self.is_presettled() {
            self.sender_mode = SenderSettleMode::Unsettled;
        }
        if self.address.is_empty() {
            self.set_address(&source.destination.name);
        }
        self.terminus = Terminus::Source(source.clone());
    }

    pub(super) fn set_address(&mut self, address: &str) {
        self.address = address.to_owned();
    }

    pub(super) fn refuse(&mut self) {
        self.terminus = Terminus::Null;
    }

    pub(super) fn is_presettled(&self) -> bool {
        matches!(self.sender_mode, SenderSettleMode::Settled)
    }

    /// Estimates the memory of the response in bytes.
    pub(super) fn memory_bytes(&self) -> usize {
        let terminus = match &self.terminus {
            Terminus::Source(source) => source.destination.name.len() + source.selector.len(),
            Terminus::Target(destination) => destination.name.len(),
            Terminus::Null | Terminus::Coordinator => 0,
        };
        let addresses = self.address.len() + self.peer_address.len();
        size_of::<Self>() + self.name.len() + addresses + terminus
    }

    /// Writes the fields of the `attach` (section 2.7.3).
    pub(super) fn write(&self, fields: &mut Writer<'_>, handle: u32, message_bytes_max: usize) {
        fields.string(&self.name);
        fields.uint(handle);
        fields.boolean(self.role);
        fields.ubyte(self.sender_mode.clone().into());
        fields.ubyte(self.settles_second.into());
        if self.role == SENDER {
            self.write_terminus(fields);
            fields.composite(code::TARGET, &|target| write_address(target, &self.peer_address));
            fields.skip(2);
            // The delivery count begins at 0.
            fields.uint(0);
        } else {
            fields.composite(code::SOURCE, &|source| write_address(source, &self.peer_address));
            self.write_terminus(fields);
            fields.skip(3);
            fields.ulong(message_bytes_max as u64);
        }
    }

    fn write_terminus(&self, attach: &mut Writer<'_>) {
        match &self.terminus {
            Terminus::Null => attach.skip(1),
            Terminus::Source(source) => {
                attach.composite(code::SOURCE, &|fields| self.write_source(fields, source))
            }
            Terminus::Target(destination) => attach.composite(code::TARGET, &|fields| {
                self.write_node(fields, false);
                if destination.kind != DestinationKind::Unspecified {
                    fields.symbols(&[self.capability(destination)]);
                }
            }),
            Terminus::Coordinator => attach.composite(code::COORDINATOR, &|fields| {
                fields.symbols(&["amqp:local-transactions"]);
            }),
        }
    }

    /// Writes the six fields with which both a source and a target begin.
    fn write_node(&self, fields: &mut Writer<'_>, is_durable: bool) {
        write_address(fields, &self.address);
        // The durability 1 retains the configuration. The broker does not recover unsettled state.
        fields.uint(is_durable.into());
        fields.symbol(if is_durable { "never" } else { "link-detach" });
        fields.skip(1);
        fields.boolean(self.is_dynamic);
        fields.skip(1);
    }

    fn write_source(&self, fields: &mut Writer<'_>, source: &Source) {
        self.write_node(fields, source.is_durable);
        let copies = source.is_browser || source.destination.is_topic();
        fields.symbol(if copies { "copy" } else { "move" });
        if source.no_local || !source.selector.is_empty() {
            fields.map(&|filters| self.write_filters(filters, source));
        } else {
            fields.skip(1);
        }
        fields.outcome(self.default_outcome);
        fields.symbols(&OUTCOMES);
        let mut capabilities = vec![self.capability(&source.destination)];
        if source.is_shared {
            capabilities.push("shared");
        }
        if source.is_global {
            capabilities.push("global");
        }
        fields.symbols(&capabilities);
    }

    fn write_filters(&self, filters: &mut Writer<'_>, source: &Source) {
        if !source.selector.is_empty() {
            filters.symbol(self.selector_key.as_deref().unwrap_or("jms-selector"));
            filters.descriptor(SELECTOR_FILTER);
            filters.string(&source.selector);
        }
        if source.no_local {
            filters.symbol(self.no_local_key.as_deref().unwrap_or("no-local"));
            filters.descriptor(NO_LOCAL_FILTER);
            filters.list(&|_| {});
        }
    }

    fn capability(&self, destination: &Destination) -> &'static str {
        match (destination.is_topic(), self.is_dynamic) {
            (false, false) => "queue",
            (true, false) => "topic",
            (false, true) => "temporary-queue",
            (true, true) => "temporary-topic",
        }
    }
}

fn write_address(fields: &mut Writer<'_>, address: &str) {
    if address.is_empty() { fields.skip(1) } else { fields.string(address) }
}
