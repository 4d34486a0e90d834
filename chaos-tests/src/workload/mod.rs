//! Workloads for fault tests: clients that switch between nodes and record their operations.
//!
//! * `queue` runs the main workload of senders and recipients.
//! * `generator` derives each message's unique id and content from its number.
//! * `sender` sends one message at a time, and retries with the same id until it is accepted.
//! * `recipient` reads over WebSocket, with explicit or Pong acknowledgements, or by REST polling.
//! * `sdk` sends and reads with Heliograph's client library.
//! * `progress` tracks accepted messages that have not been delivered yet.
//! * `background` runs live streams and device registrations.
//! * `invitations` tests messages between entities through the admin API.
//! * `bank` tests transfers between entities, using the clients in `web_user`.

mod background;
mod bank;
mod generator;
mod invitations;
mod progress;
mod queue;
mod recipient;
mod sdk;
mod sender;
mod web_user;

pub(crate) use self::bank::PLANS_SETTING;
pub use self::{
    bank::BankWorkload,
    generator::MessageGenerator,
    invitations::InvitationWorkload,
    progress::ResumeCounts,
    queue::{Workload, WorkloadConfig, WorkloadReport},
    web_user::{WebUser, terminal_error},
};
