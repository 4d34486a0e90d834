//! End-to-end tests of the MOSA frontend: messages, files, recovery, linking and TURN.

mod client;
mod device_ids;
mod files;
mod turn;
