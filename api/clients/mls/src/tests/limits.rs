//! Limits on the storage, computation and uploads that another member can cause.

use heliograph_roster::Change;
use openmls::prelude::{
    ApplicationIdExtension, DeserializeBytes as _, Extension, Extensions, GroupId, KeyPackage,
    LeafNode, LeafNodeIndex, LeafNodeParameters, Lifetime, MlsGroup, MlsMessageBodyIn,
    MlsMessageIn, ProtocolVersion,
};
use openmls_rust_crypto::{OpenMlsRustCrypto, RustCrypto};

use super::{attacker::*, relay::field, support::*};
use crate::{
    Notice,
    identity::DeviceKey,
    relay::CommitRequest,
    session::{CIPHER_SUITE, Candidate},
};

fn padding(bytes: usize) -> Extensions<LeafNode> {
    let extension = ApplicationIdExtension::new(&vec![0; bytes]);
    Extensions::single(Extension::ApplicationId(extension)).unwrap()
}

fn padded_package(device: &str, bytes: usize) -> KeyPackage {
    let (key, credential) = (DeviceKey(secret(device)), identity(device).to_credential());
    let bundle = KeyPackage::builder()
        .key_package_lifetime(Lifetime::init(0, START_MS / 1000 + (1 << 35)))
        .leaf_node_extensions(padding(bytes))
        .build(CIPHER_SUITE, &OpenMlsRustCrypto::default(), &key, credential);
    bundle.unwrap().into_key_package()
}

/// Returns an MLS group of Mallory alone, with padding in its id and in her leaf.
fn padded_group(
    relay: &SharedRelay,
    group: &Digest,
    id_bytes: usize,
    leaf_bytes: usize,
) -> (OpenMlsRustCrypto, DeviceKey, MlsGroup) {
    let (provider, signer) = (OpenMlsRustCrypto::default(), DeviceKey(secret("mallory")));
    let generation = relay.lock().data.groups[group].head.to_be_bytes();
    let id = [&group.0[..], &generation, &vec![0; 16 + id_bytes]].concat();
    let builder = MlsGroup::builder().with_group_id(GroupId::from_slice(&id));
    let builder = builder.use_ratchet_tree_extension(true);
    let builder = builder.with_leaf_node_extensions(padding(leaf_bytes)).unwrap();
    let mls = builder.build(&provider, &signer, identity("mallory").to_credential()).unwrap();
    (provider, signer, mls)
}

fn last_resort_package(relay: &SharedRelay, device: &str) -> KeyPackage {
    let package: Bytes = field(&relay.lock().data.packages[device].1);
    let package = MlsMessageIn::tls_deserialize_exact_bytes(&package).unwrap().extract();
    let MlsMessageBodyIn::KeyPackage(package) = package else { unreachable!() };
    package.validate(&RustCrypto::default(), ProtocolVersion::Mls10).unwrap()
}

/// Lets Mallory restart the group with Bob, and then replace her leaf. Returns whether Bob still
/// has a session. The numbers are the blank leaves, and the padding of the MLS group id, of
/// Mallory's first leaf and of her second leaf.
fn bob_follows([blanks, id_bytes, first_bytes, second_bytes]: [usize; 4]) -> bool {
    let (relay, group, [_, mut bob, _]) = group_of(["alice", "bob", "mallory"]);
    let (provider, signer, mut mls) = padded_group(&relay, &group, id_bytes, first_bytes);
    let id = mls.group_id().to_vec();

    // Alice's leaf keeps the tree wide, and Bob takes the first of the blank leaves.
    let names = (0..=blanks).map(|number| format!("eve-{number}")).chain(["alice".into()]);
    let packages: Vec<_> = names.map(|name| padded_package(&name, 0)).collect();
    mls.add_members_without_update(&provider, &signer, &packages).unwrap();
    mls.merge_pending_commit(&provider).unwrap();
    let removed: Vec<_> = (1..=blanks as u32 + 1).map(LeafNodeIndex::new).collect();
    mls.remove_members(&provider, &signer, &removed).unwrap();
    mls.merge_pending_commit(&provider).unwrap();
    let package = last_resort_package(&relay, "bob");
    let (_, welcome, _) = mls.add_members(&provider, &signer, &[package]).unwrap();
    mls.merge_pending_commit(&provider).unwrap();
    // A Welcome's MLS epoch must not be above its position.
    (0..3).for_each(|_| post_junk_commit(&relay, &group, "mallory"));
    let (add, welcome) = (vec![key("bob")], Some(welcome.to_bytes().unwrap().into()));
    post_commit(&relay, &group, "mallory", CommitRequest { add, welcome, ..Default::default() });

    let leaf = LeafNodeParameters::builder().with_extensions(padding(second_bytes)).build();
    let commit = mls.self_update(&provider, &signer, leaf).unwrap().into_commit();
    let commit = commit.to_bytes().unwrap().into();
    post_commit(&relay, &group, "mallory", CommitRequest { commit, ..Default::default() });
    bob.try_receive().unwrap();
    session_of(&mut bob, &group).is_some_and(|session| *session.export().0 == id)
}

#[test]
fn welcome_or_commit_that_inflates_the_session_is_refused() {
    let cases = [[0; 4], [8, 0, 0, 0], [0, 4000, 0, 0], [0, 0, 4000, 0], [0, 0, 0, 4000]];
    assert_eq!(cases.map(bob_follows), [true, false, false, false, false]);
}

#[test]
fn tree_that_is_padded_to_the_limit_loses_no_message() {
    let is_joined = |bytes: usize| {
        let (relay, group, [mut alice, mut bob, _]) = group_of(["alice", "bob", "mallory"]);
        let (provider, signer, mut mls) = padded_group(&relay, &group, 0, bytes);
        let packages = ["alice", "bob"].map(|device| last_resort_package(&relay, device));
        let (_, welcome, _) =
            mls.add_members_without_update(&provider, &signer, &packages).unwrap();
        let welcome = Some(welcome.to_bytes().unwrap().into());
        let request =
            CommitRequest { add: vec![key("alice"), key("bob")], welcome, ..Default::default() };
        post_commit(&relay, &group, "mallory", request);
        bob.try_receive().unwrap();
        let id = session_of(&mut bob, &group).map(|session| session.export().0.to_vec());
        // Bob first replaces his last-resort key, which adds about 100 bytes of parent nodes.
        bob.send(&group, "hello");
        assert_eq!(alice.texts(), ["hello"], "{bytes} bytes of padding");
        id == Some(mls.group_id().to_vec())
    };
    let joined: Vec<_> = (1000..=1500).step_by(50).map(is_joined).collect();
    assert!(
        joined.contains(&true) && joined.contains(&false),
        "the padding should cross the limit"
    );
}

#[test]
fn padded_key_package_is_not_added() {
    let is_usable = |bytes| {
        let message = openmls::prelude::MlsMessageOut::from(padded_package("eve", bytes));
        Candidate::verify(&message.to_bytes().unwrap(), START_MS).is_some()
    };
    assert_eq!([0, 3600].map(is_usable), [true, false]);
}

#[test]
fn junk_causes_ever_fewer_restarts_until_the_device_sends() {
    let (relay, group, [mut alice, mut bob, _]) = group_of(["alice", "bob", "mallory"]);
    let count_restarts = |bob: &mut Device, rounds: usize, interval_ms: u64| {
        let before = relay.lock().submitted.len();
        for _ in 0..rounds {
            relay.lock().elapsed_ms += interval_ms;
            post_message(&relay, &group, "mallory", &Bytes::random(3));
            bob.try_receive().unwrap();
            *bob = bob.copy();
        }
        let submitted = relay.lock().submitted[before..].to_vec();
        let commits = submitted.iter().filter(|(_, entry)| entry["type"] == "commit").count();
        assert!(submitted.len() <= commits + 2, "junk must cause few reports");
        commits
    };
    assert_eq!(count_restarts(&mut bob, 32, MINUTE_MS), 6);
    bob.send(&group, "hello");
    assert_eq!(alice.texts(), ["hello"]);
    assert_eq!(count_restarts(&mut bob, 2, MINUTE_MS), 2);
}

#[test]
fn device_records_that_a_member_has_invented_are_not_uploaded() {
    let (relay, group, [_, mut bob, _]) = group_of(["mallory", "bob", "carol"]);
    let [addition, removal] = device_records("ghost-2");
    let devices = [super::attacker::addition("ghost"), addition, removal].map(Change::Device);
    for change in [Change::Add(user("ghost"))].into_iter().chain(devices) {
        sign_record(&relay, &group, "mallory", change).unwrap();
    }
    bob.try_receive().unwrap();
    bob.send(&group, "hello");
    assert!(!relay.lock().data.users.contains_key(&user("ghost")));
}

#[test]
fn junk_of_a_removed_member_leaves_few_events() {
    let (relay, group, [mut alice, ..]) = group_of(["alice", "bob", "mallory"]);
    for sender in ["mallory", "bob"].repeat(150) {
        post_message(&relay, &group, sender, &Bytes::default());
    }
    alice.remove(&group, "mallory");
    alice.send(&group, "after");
    assert!(alice.take_events().unwrap() < 10);
}

#[test]
fn junk_pauses_the_reading_although_its_events_are_merged() {
    let (relay, group, [mut alice, mut bob, _]) = group_of(["alice", "bob", "mallory"]);
    (0..300).for_each(|_| post_message(&relay, &group, "mallory", &Bytes::default()));
    alice.send(&group, "after");
    run(bob.groups.handle_notice(&Notice::Group { group_id: group })).unwrap();
    bob.take_events().unwrap();
    assert!(bob.messages().is_empty());
    assert_eq!(bob.texts(), ["after"]);
}

#[test]
fn flood_of_records_is_reported_in_portions_until_the_user_leaves() {
    let (relay, group, [_, mut bob, mut carol]) = group_of(["mallory", "bob", "carol"]);
    let link = key("link");
    for _ in 0..400 {
        for change in [Change::CreateLink { link, uses: 1 }, Change::CancelLink(link)] {
            sign_record(&relay, &group, "mallory", change).unwrap();
        }
    }
    for device in [&mut bob, &mut carol] {
        device.events.clear();
        run(device.groups.handle_notice(&Notice::Group { group_id: group })).unwrap();
        assert_eq!(device.take_events().unwrap(), 256);
    }
    carol.try_receive().unwrap();
    assert_eq!(carol.events.len(), 800);
    run(bob.groups.leave(&group)).unwrap();
    bob.try_receive().unwrap();
    assert!(bob.events.len() < 600 && bob.has_event(&EventKind::Removed));
}

/// Returns a group in which Bob has paused his reading, because 300 changes wait for his app.
fn group_with_paused_reader() -> (Digest, Device, Device) {
    let (relay, group, [_, mut bob, carol]) = group_of(["mallory", "bob", "carol"]);
    let link = key("link");
    for _ in 0..150 {
        for change in [Change::CreateLink { link, uses: 1 }, Change::CancelLink(link)] {
            sign_record(&relay, &group, "mallory", change).unwrap();
        }
    }
    bob.events.clear();
    run(bob.groups.handle_notice(&Notice::Group { group_id: group })).unwrap();
    (group, bob, carol)
}

#[test]
fn paused_reading_resumes_after_a_restart_without_another_notice() {
    let (_, mut bob, _) = group_with_paused_reader();
    bob = bob.copy();
    assert_eq!([bob.take_events(), bob.take_events()], [Ok(256), Ok(44)]);
}

#[test]
fn device_sends_although_its_reading_has_paused() {
    let (group, mut bob, mut carol) = group_with_paused_reader();
    bob.send(&group, "hello");
    assert_eq!(carol.texts(), ["hello"]);
}

#[test]
fn full_quota_does_not_stop_the_reading_of_any_group() {
    for needs_packages in [false, true] {
        let (relay, first, [mut alice, mut bob, _]) = group_of(["alice", "bob", "carol"]);
        let groups = [first, alice.create(&["bob"])];
        settle(&mut [&mut alice, &mut bob]);
        for group in &groups {
            bob.send(group, "hello");
        }
        relay.lock().is_full = true;
        for group in &groups {
            alice.try_send(group, "queued").unwrap_err();
        }
        if needs_packages {
            relay.lock().data.packages.get_mut("alice").unwrap().0.clear();
        }
        assert!(run(alice.groups.sync()).unwrap_err().is_retryable());
        alice.take_events().unwrap();
        assert_eq!(alice.messages().iter().filter(|(_, text)| text == "hello").count(), 2);
    }
}

#[test]
fn removal_succeeds_and_message_stays_queued_while_a_quota_is_full() {
    for is_network_quota in [true, false] {
        let (relay, group, [mut alice, mut bob, mut carol]) = group_of(["alice", "bob", "carol"]);
        relay.lock().is_full = is_network_quota;
        relay.lock().is_sender_full = !is_network_quota;
        assert_eq!(alice.try_send(&group, "queued").unwrap_err().class(), ErrorClass::Congested);
        alice.remove(&group, "carol");
        relay.lock().is_full = false;
        relay.lock().is_sender_full = false;
        run(alice.groups.sync()).unwrap();
        assert_eq!(bob.texts(), ["queued"]);
        assert!(carol.texts().is_empty());
    }
}

#[test]
fn new_device_signs_in_and_removes_a_thief_although_a_quota_is_full() {
    let (relay, group, [mut stolen, ..]) = trio();
    run(stolen.groups.sync()).unwrap();
    post_junk_commit(&relay, &group, "bob");
    relay.lock().is_full = true;
    let mut tablet = Device::unlinked(&relay, "alice-tablet");
    run(tablet.groups.link(&phrase("alice"))).unwrap();
    let removal = run(tablet.groups.remove_device(&phrase("alice"), "alice"));
    assert!(removal.err().is_none_or(|error| error.class() == ErrorClass::Congested));
    let roster = relay.lock().data.groups[&group].roster.clone().unwrap();
    assert!(!roster.is_listed(&user("alice"), &key("alice")));
}

#[test]
fn sync_reads_the_groups_although_full_disks_reject_its_uploads() {
    let (relay, group, [mut alice, mut bob, _]) = trio();
    alice.send(&group, "waiting");
    relay.lock().data.packages.clear();
    relay.lock().has_full_disks = true;
    assert_eq!(run(bob.groups.sync()).unwrap_err().class(), ErrorClass::Overloaded);
    bob.take_events().unwrap();
    assert_eq!(bob.messages(), [(Some(user("alice")), "waiting".into())]);
}

#[test]
fn flood_of_commits_stops_neither_changes_of_the_roster_nor_other_groups() {
    let (relay, group, [mut alice, mut bob, _]) = group_of(["alice", "bob", "mallory"]);
    let other = alice.create(&["bob"]);
    settle(&mut [&mut alice, &mut bob]);
    relay.lock().flooder = Some((group, "mallory"));
    assert_eq!(alice.try_send(&group, "queued"), Err(Error::GroupBusy));
    assert_eq!(run(alice.groups.sync()), Err(Error::GroupBusy));

    alice.send(&other, "elsewhere");
    run(alice.groups.set_admin(&group, user("bob"), true)).unwrap();
    alice.remove(&group, "mallory");
    let mut texts = bob.texts();
    texts.sort();
    assert_eq!(texts, ["elsewhere", "queued"]);
}
