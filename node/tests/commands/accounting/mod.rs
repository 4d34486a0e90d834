//! Checks that clients pay for all work that they cause, and that all their data can be removed.
//!
//! The tests share one *tour*, which runs every operation of the public API on a new node. Add each
//! new operation or row type to the tour of its frontend. The tests fail until then.

mod mesh;
mod mosa;
mod mosaic;
#[path = "../../repository/row_types.rs"]
mod row_types;
#[path = "../../repository/sources.rs"]
mod sources;
mod storage;
mod tour;
mod work;

use self::tour::Tour;

/// Starts a node and runs the tours of all frontends.
fn run_tour() -> Tour {
    let tour = Tour::start();
    mosa::run(&tour);
    mosaic::run(&tour);
    mesh::run(&tour);
    tour
}
