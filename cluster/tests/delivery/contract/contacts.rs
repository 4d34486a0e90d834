//! The contract of [`heliograph_cluster_api::Contacts`].

use heliograph_cluster_api::{
    AcceptPolicy, ContactChange,
    ContactState::{Approved, Blocked},
    DeviceLink, NewMessage, RegistrationProof, RelayError, RevokeScope,
};
use heliograph_testkit::secs;

use super::services::{OWNER, STRANGER, Services, id, message};
use crate::support::cluster::deadline;

contract!(
    policy_and_contacts_decide_who_may_send,
    sending_approves_recipient_under_contacted_policy,
    contact_change_needs_valid_key_of_device,
    links_are_authorized_replaced_and_limited,
    mutually_linked_device_gets_copies,
);

async fn policy_and_contacts_decide_who_may_send(services: &Services) {
    services.sign_up("bob").await;
    let cases = [
        (AcceptPolicy::Everyone, None, true),
        (AcceptPolicy::Everyone, Some(Blocked), false),
        (AcceptPolicy::Contacted, None, false),
        (AcceptPolicy::Listed, Some(Approved), true),
        (AcceptPolicy::Listed, None, false),
    ];
    for (number, (policy, state, is_accepted)) in cases.into_iter().enumerate() {
        services.update_contacts("bob", ContactChange::SetPolicy(policy)).await;
        services.update_contacts("bob", ContactChange::Set(id("alice"), state)).await;
        let contact = services.relay.contact(&id("bob"), &id("alice"), deadline()).await;
        assert_eq!(contact, Ok((policy, state)));
        let error = services.send("alice", "bob", &format!("m{number}")).await.err();
        assert_eq!(error, (!is_accepted).then_some(RelayError::NotAccepted), "case {number}");
    }
    services.send("bob", "bob", "note-to-self").await.unwrap();
}

async fn sending_approves_recipient_under_contacted_policy(services: &Services) {
    let state =
        async |name| services.relay.contact(&id("bob"), &id(name), deadline()).await.unwrap().1;
    let key = services.register("bob", OWNER, RegistrationProof::Signature).await.unwrap();
    services.update_contacts("bob", ContactChange::AutoApprove(id("early"))).await;
    assert_eq!(state("early").await, None, "the default policy should not collect contacts");

    services.update_contacts("bob", ContactChange::SetPolicy(AcceptPolicy::Contacted)).await;
    services.update_contacts("bob", ContactChange::Set(id("mallory"), Some(Blocked))).await;
    let bob = services.authenticate(&key).await.unwrap();
    assert!(bob.auto_approves_contacts);
    for (to, auto_approves_contacts, expected) in
        [("alice", true, Some(Approved)), ("mallory", true, Some(Blocked)), ("carol", false, None)]
    {
        let sent = NewMessage { auto_approves_contacts, ..message("bob", to, "m") };
        services.relay.send(sent, deadline()).await.unwrap();
        assert_eq!(state(to).await, expected, "{to}");
    }
    // A connection knows the policy itself.
    let sent = services.connect(&bob).session.send(message("bob", "dave", "m"), deadline());
    sent.await.unwrap();
    assert_eq!(state("dave").await, Some(Approved));
}

async fn contact_change_needs_valid_key_of_device(services: &Services) {
    let (alice, bob) = (services.sign_up("alice").await, services.sign_up("bob").await);
    let change = |key_id| {
        let change = ContactChange::SetPolicy(AcceptPolicy::Listed);
        services.relay.update_contacts(&bob.device, change, Some(key_id), deadline())
    };
    assert_eq!(change(bob.key_id).await, Ok(()));
    assert_eq!(change(alice.key_id).await, Err(RelayError::Unauthenticated));
    services.relay.revoke_keys(&bob, RevokeScope::ThisKey, deadline()).await.unwrap();
    assert_eq!(change(bob.key_id).await, Err(RelayError::Unauthenticated));
}

fn link(number: u64, to: &str) -> DeviceLink {
    DeviceLink { id: number, device: id(to), content_prefix: "copy:".into(), peer_data: "x".into() }
}

async fn links_are_authorized_replaced_and_limited(services: &Services) {
    let add = |key, link| services.relay.link(&id("bob"), key, link, deadline());
    let links = async || services.relay.links(&id("bob"), deadline()).await.unwrap();
    assert_eq!(add(OWNER, link(1, "tablet")).await, Err(RelayError::DeviceTaken));
    let bob = services.sign_up("bob").await;
    assert_eq!(add(STRANGER, link(1, "tablet")).await, Err(RelayError::DeviceTaken));
    for number in [1, 2] {
        add(OWNER, link(number, "tablet")).await.unwrap();
    }
    assert_eq!(links().await, [link(2, "tablet")]);
    for _ in 0..2 {
        services.relay.unlink(&bob.device, 2, deadline()).await.unwrap();
    }
    for number in 0..8 {
        add(OWNER, link(number, &format!("phone-{number}"))).await.unwrap();
    }
    assert_eq!(add(OWNER, link(8, "tablet")).await, Err(RelayError::TooManyLinks));
    services.relay.revoke_keys(&bob, RevokeScope::AllKeys, deadline()).await.unwrap();
    assert!(links().await.is_empty());
    services.set_banned("bob", true).await;
    assert_eq!(add(OWNER, link(1, "tablet")).await, Err(RelayError::Banned));
}

async fn mutually_linked_device_gets_copies(services: &Services) {
    services.sign_up("bob").await;
    services.sign_up("tablet").await;
    services.relay.link(&id("bob"), OWNER, link(1, "tablet"), deadline()).await.unwrap();
    services.send("alice", "bob", "one-sided").await.unwrap();
    assert!(services.receive("tablet", secs(5)).await.is_empty());

    services.relay.link(&id("tablet"), OWNER, link(1, "bob"), deadline()).await.unwrap();
    services.update_contacts("tablet", ContactChange::Set(id("mallory"), Some(Blocked))).await;
    for sender in ["tablet", "mallory", "alice"] {
        services.send(sender, "bob", sender).await.unwrap();
    }
    let copies = services.receive("tablet", secs(10)).await;
    let [copy] = &copies[..] else { panic!("expected one copy: {copies:?}") };
    assert_eq!((&copy.sender, &copy.content[..]), (&id("alice"), &b"copy:alice"[..]));
    assert_eq!(copy.message_id.without_suffix().unwrap().as_str(), "alice");
}
