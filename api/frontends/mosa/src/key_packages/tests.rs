//! Tests of the rules for publishing and claiming key packages.

use std::ops::Range;

use bytes::Bytes;
use heliograph_cluster_api::{
    Principal, RegistrationId,
    entities::{Deletion, EntityMessage, OnDeletion, encode},
    model::DeviceId,
    storage::device_hash,
};
use heliograph_mosa_wire::key_packages::{Opaque, PublishKeyPackages};
use heliograph_testkit::TestEntity;

use super::{
    Claimed, KEY_PACKAGE_HANDLER,
    Relation::{self, Approved, Member, Stranger},
    rows::{self, Digest, HISTORY_KEY, History, Package, PackagesExpired},
    stock::{self, Claim, MAX_HISTORY, PACKAGE_TTL, Preview, RESTOCK_INTERVAL_MS},
};
use crate::wire::opaque::MAX_OPAQUE_BYTES;

const DAY_MS: u64 = 24 * 60 * 60 * 1000;
const LAST_RESORT: Bytes = Bytes::from_static(b"last resort");

fn package(number: usize) -> Bytes {
    format!("package {number}").into()
}

fn request(numbers: Range<usize>) -> PublishKeyPackages {
    let single_use = numbers.map(package).map(Opaque).collect();
    PublishKeyPackages { single_use, last_resort: Some(Opaque(LAST_RESORT)), replace: false }
}

fn replacement(numbers: Range<usize>) -> PublishKeyPackages {
    PublishKeyPackages { replace: true, ..request(numbers) }
}

/// The device whose packages are claimed.
struct Target {
    entity: TestEntity,
    owner: Principal,
    notices: usize,
    identities: usize,
}

impl Target {
    fn with_packages(count: usize) -> Self {
        let owner = Principal {
            device: DeviceId::new("bob").unwrap(),
            key_id: 1,
            secret_version: 0,
            registered_ms: 0,
            registration_id: RegistrationId(7),
            auto_approves_contacts: false,
            network: Default::default(),
            proven_key: None,
        };
        let entity = TestEntity::new(rows::entity(&owner.device));
        let mut target = Self { entity, owner, notices: 0, identities: 0 };
        target.publish(&request(0..count));
        target
    }

    /// Returns the number of stored single-use packages.
    fn publish(&mut self, request: &PublishKeyPackages) -> u32 {
        self.entity.transact(|txn| stock::publish(txn, &self.owner, request)).unwrap().0.single_use
    }

    fn count(&self) -> u32 {
        self.entity.clone().transact(stock::count).unwrap().0.single_use
    }

    /// Claims a package in the same steps as the service.
    fn claim(&mut self, claimer: &str, relation: Relation) -> Option<Claimed> {
        let claimer = &DeviceId::new(claimer).unwrap();
        let claim = Claim { claimer, target: &self.owner.device, relation };
        let preview = self.entity.clone().transact(|txn| stock::preview_claim(txn, claim));
        if let Preview::Complete(claimed) = preview.unwrap().0 {
            return claimed;
        }
        let (claimed, change) = self.entity.transact(|txn| stock::claim(txn, claim)).unwrap();
        self.notices += change.outbox.len();
        claimed
    }

    /// Claims once with each of `count` new identities. Returns the number of single-use packages.
    fn claim_with_many(&mut self, count: usize, relation: Relation) -> usize {
        let numbers = self.identities..self.identities + count;
        self.identities += count;
        let claims = numbers.map(|number| self.claim(&format!("id{number}"), relation).unwrap());
        claims.filter(|claimed| matches!(claimed, Claimed::SingleUse(_))).count()
    }

    fn delete_owned(&mut self, deletion: &Deletion) {
        let OnDeletion::Run(delete) = KEY_PACKAGE_HANDLER.on_deletion else { panic!() };
        self.entity.transact(|txn| delete(txn, deletion, &[])).unwrap();
    }

    fn fire_timer(&mut self) {
        let message =
            EntityMessage::new(rows::entity(&self.owner.device), encode(&PackagesExpired));
        self.entity.transact(|txn| message.handle(&KEY_PACKAGE_HANDLER, txn)).unwrap();
    }
}

#[test]
fn repeated_publish_does_not_bring_back_claimed_package() {
    for repeated in [request(0..3), replacement(0..3)] {
        let mut target = Target::with_packages(3);
        assert_eq!(target.claim("alice", Approved), Some(Claimed::SingleUse(package(0))));
        assert_eq!(target.publish(&repeated), 2);
        for number in 1..3 {
            assert_eq!(target.claim("alice", Approved), Some(Claimed::SingleUse(package(number))));
        }
        assert_eq!(target.claim("alice", Approved), Some(Claimed::LastResort(LAST_RESORT)));
        target.delete_owned(&Deletion::Ban([device_hash("bob")].into()));
        assert_eq!(target.claim("alice", Approved), None);
        assert_eq!(target.publish(&repeated), 0);
    }
}

#[test]
fn replace_discards_other_packages() {
    let mut target = Target::with_packages(3);
    target.publish(&PublishKeyPackages { last_resort: None, ..replacement(7..8) });
    assert_eq!(target.entity.get::<Package>(Digest::of(&package(0)).row_key()), Ok(None));
    assert_eq!(target.claim("alice", Approved), Some(Claimed::SingleUse(package(7))));
    assert_eq!(target.claim("alice", Approved), None);
}

#[test]
fn largest_request_fits_one_transaction_and_history_is_bounded() {
    let mut target = Target::with_packages(0);
    for round in 0..12 {
        let large = |number| Opaque([round, number].repeat(MAX_OPAQUE_BYTES / 2).into());
        let single_use = (0..120).map(large).collect();
        let request = PublishKeyPackages { single_use, last_resort: Some(large(0)), replace: true };
        assert_eq!(target.publish(&request), 100);
    }
    assert_eq!(target.publish(&request(0..5)), 100);
    assert_eq!(target.entity.get::<History>(HISTORY_KEY).unwrap().unwrap().0.len(), MAX_HISTORY);
}

#[test]
fn restore_discards_single_use_packages_and_sends_notice() {
    for count in [32, 2] {
        let mut target = Target::with_packages(count);
        target.claim("alice", Approved);
        target.notices = 0;
        target.entity.epoch = target.entity.epoch.next(target.entity.now_ms);
        assert_eq!(target.count(), 0);
        assert_eq!((target.claim_with_many(3, Approved), target.notices), (0, 1));
        assert_eq!(target.entity.get::<Package>(Digest::of(&package(1)).row_key()), Ok(None));
        assert_eq!(target.publish(&request(0..count + 1)), 1);
        assert_eq!(target.claim("alice", Approved), Some(Claimed::SingleUse(package(count))));
    }
}

#[test]
fn publish_after_restore_does_not_keep_old_packages() {
    let mut target = Target::with_packages(32);
    target.entity.epoch = target.entity.epoch.next(target.entity.now_ms);
    assert_eq!(target.publish(&replacement(0..34)), 2);
}

#[test]
fn one_claimer_gets_four_packages_per_day() {
    let mut target = Target::with_packages(32);
    for remaining in [28, 24] {
        for _ in 0..10 {
            target.claim("alice", Approved);
        }
        assert_eq!(target.count(), remaining);
        target.entity.now_ms += DAY_MS;
    }
}

#[test]
fn strangers_get_only_last_resort_package() {
    let mut target = Target::with_packages(32);
    target.entity.now_ms += RESTOCK_INTERVAL_MS;
    assert_eq!(target.claim_with_many(300, Stranger), 0);
    assert_eq!(target.claim("mallory", Stranger), Some(Claimed::LastResort(LAST_RESORT)));
    assert_eq!((target.count(), target.notices), (32, 0));
    assert_eq!(target.claim("alice", Approved), Some(Claimed::SingleUse(package(0))));
}

#[test]
fn many_members_take_half_and_leave_rest_to_contacts() {
    let mut target = Target::with_packages(32);
    assert_eq!(target.claim_with_many(100, Member), 16);
    target.entity.now_ms += RESTOCK_INTERVAL_MS - 1;
    assert_eq!(target.publish(&request(0..32)), 16, "a repeated request should add nothing");
    assert_eq!((target.claim_with_many(100, Member), target.notices), (0, 0));
    assert_eq!(target.claim_with_many(100, Approved), 16);
}

#[test]
fn used_up_share_causes_one_notice_per_week() {
    let mut target = Target::with_packages(32);
    for week in 1..4 {
        assert_eq!(target.claim_with_many(20, Member), 16);
        target.entity.now_ms += RESTOCK_INTERVAL_MS;
        assert_eq!((target.claim_with_many(20, Member), target.notices), (0, week));
        target.publish(&replacement(week * 32..week * 32 + 32));
    }
}

#[test]
fn members_cannot_make_device_with_small_stock_republish_without_end() {
    let mut target = Target::with_packages(3);
    for round in 1..100 {
        target.claim_with_many(2, Member);
        target.publish(&replacement(round * 3..round * 3 + 3));
    }
    assert_eq!(target.notices, 25);
}

#[test]
fn low_stock_causes_one_notice_until_next_publish() {
    let mut target = Target::with_packages(32);
    assert_eq!((target.claim_with_many(20, Approved), target.notices), (20, 0));
    assert_eq!((target.claim_with_many(1, Approved), target.notices), (1, 1));
    assert_eq!((target.claim_with_many(20, Approved), target.notices), (11, 1));
    target.publish(&request(32..44));
    assert_eq!((target.claim_with_many(1, Approved), target.notices), (1, 2));
}

#[test]
fn packages_expire_180_days_after_last_publish() {
    let mut target = Target::with_packages(3);
    target.entity.now_ms += 180 * DAY_MS;
    let refresh = PublishKeyPackages::default();
    let (_, change) =
        target.entity.transact(|txn| stock::publish(txn, &target.owner, &refresh)).unwrap();
    assert_eq!(change.timers[0].schedule.as_ref().unwrap().0, 180 * DAY_MS);
    target.fire_timer();
    assert_eq!(target.count(), 3, "a timer that fired before the publish should delete nothing");
    target.entity.now_ms += PACKAGE_TTL.as_millis() as u64;
    target.fire_timer();
    assert!(target.entity.is_empty());
}

#[test]
fn deletion_of_the_device_leaves_no_row() {
    let mut target = Target::with_packages(3);
    target.delete_owned(&Deletion::Device(device_hash("bob")));
    assert!(target.entity.is_empty());
}

#[test]
fn erase_keeps_only_packages_of_current_owner() {
    let mut target = Target::with_packages(3);
    target.entity.transact(|txn| stock::erase(txn, Some(RegistrationId(7)))).unwrap();
    assert_eq!(target.count(), 3);
    target.entity.transact(|txn| stock::erase(txn, Some(RegistrationId(8)))).unwrap();
    assert!(target.entity.is_empty());
}
