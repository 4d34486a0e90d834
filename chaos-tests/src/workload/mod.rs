//! Senders and recipients that move between nodes and write down what they see.
//!
//! * [`generator`]: what is sent; every message of a run is unique and can be told from its id.
//! * [`sender`]: one message at a time, repeated with the same id until it is accepted.
//! * [`recipient`]: over WebSocket with explicit acknowledgement, over WebSocket as a stock client
//!   that only answers Pings, or by REST polling.
//! * [`sdk`]: sending and reading with the product's own client.
//! * [`background`]: live streams and registrations, beside the queues.
//! * [`invitations`]: entities that tell each other something, by the operators' port.
//! * [`web_user`], [`bank`]: sums that go from entity to entity and back.
//! * [`queue`]: a run of many of them.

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
