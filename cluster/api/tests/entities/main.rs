//! Tests of transactions and indexes on an in-memory entity.

mod index;
mod time;
mod transactions;
