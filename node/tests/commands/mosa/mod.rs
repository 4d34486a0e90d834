//! End-to-end tests of the MOSA frontend: messages, files, recovery, linking and TURN.

mod client;
mod files;
mod recovery_and_linking;
mod turn;
