//! Uploads of key packages that fail.

use serde_json::Value;

use super::{
    attacker::post_junk_commit,
    relay::{Relay, Timeout},
    support::*,
};
use crate::Notice;

/// Checks that Bob keeps the keys of a claimed package and of a stored one, although `fail`
/// disturbs more uploads than he can keep keys for. His packages are then `days` old.
fn assert_keys_survive(days: u64, fail: impl Fn(&mut Relay)) {
    let (relay, group, [mut alice, mut bob, _]) = trio();
    relay.lock().data.packages.get_mut("bob").unwrap().0.truncate(2);
    post_junk_commit(&relay, &group, "carol");
    alice.send(&group, "before");

    relay.lock().elapsed_ms = days * DAY_MS;
    for _ in 0..12 {
        fail(&mut relay.lock());
        let _ = run(bob.groups.handle_notice(&Notice::KeyPackages));
        bob = bob.copy();
    }
    relay.lock().is_full = false;
    relay.lock().upload_timeout = None;

    alice.remove(&group, "carol");
    alice.send(&group, "after");
    run(bob.groups.handle_notice(&Notice::KeyPackages)).unwrap();
    assert_eq!(relay.lock().data.packages["bob"].0.len(), 32);
    assert_eq!(bob.texts(), ["before", "after"]);
}

#[test]
fn rejected_uploads_of_key_packages_lose_no_message() {
    assert_keys_survive(0, |relay| relay.is_full = true);
}

#[test]
fn rotations_that_time_out_lose_no_message() {
    for timeout in [Timeout::BeforeEffect, Timeout::AfterEffect] {
        assert_keys_survive(8, |relay| relay.upload_timeout = Some(timeout));
    }
}

#[test]
fn rotations_that_store_only_the_last_resort_package_lose_no_message() {
    assert_keys_survive(0, |relay| {
        relay.is_full = true;
        relay.data.packages.get_mut("bob").unwrap().1 = Value::Null;
    });
}

#[test]
fn key_packages_that_are_confirmed_too_late_are_replaced_at_once() {
    let (relay, group, [mut alice, mut bob, _]) = trio();
    relay.lock().elapsed_ms = 8 * DAY_MS;
    relay.lock().upload_timeout = Some(Timeout::BeforeEffect);
    run(bob.groups.sync()).unwrap_err();
    relay.lock().elapsed_ms = 50 * DAY_MS;
    relay.lock().upload_timeout = None;
    run(bob.groups.sync()).unwrap();
    alice.remove(&group, "carol");
    alice.send(&group, "hello");
    assert_eq!(bob.texts(), ["hello"]);
}
