//! Senders and recipients that move between nodes and write down what they see.
//!
//! * [`letter`]: what is sent; every message of a run is unique and can be told from its id.
//! * [`sender`]: one message at a time, repeated with the same id until it is accepted.
//! * [`recipient`]: over WebSocket with explicit acknowledgement, over WebSocket as a stock client
//!   that only answers Pings, or by REST polling.
//! * [`typed`]: sending and reading with the product's own client.
//! * [`beside`]: live streams and registrations, beside the queues.
//! * [`inviter`]: entities that tell each other something, by the operators' port.
//! * [`web_user`], [`spenders`]: sums that go from entity to entity and back.
//! * [`queue`]: a run of many of them.

mod beside;
mod inviter;
mod letter;
mod progress;
mod queue;
mod recipient;
mod sender;
mod spenders;
mod typed;
mod web_user;

pub(crate) use self::spenders::PLANS_SETTING;
pub use self::{
    inviter::InvitationWorkload,
    letter::MessageGenerator,
    progress::ResumeCounts,
    queue::{Workload, WorkloadConfig, WorkloadReport},
    spenders::BankWorkload,
    web_user::{WebUser, terminal_error},
};
