//! What a node does automatically: deliveries and timers that are due, old messages, disks, routes.

pub(crate) mod definitions;
pub(crate) mod disk;
pub(crate) mod first_user;
pub(crate) mod registrar;
pub(crate) mod retention;
pub(crate) mod tiering;
pub(crate) mod timers;
pub(crate) mod upkeep;
