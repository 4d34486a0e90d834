//! The contract of [`heliograph_cluster_api::Contacts`].

use heliograph_cluster_api::{
    AcceptPolicy, ContactChange,
    ContactState::{Approved, Blocked},
    NewMessage, RegistrationProof, RelayError, RevokeScope,
};

use super::services::{OWNER, Services, id, message};
use crate::support::cluster::deadline;

contract!(
    policy_and_contacts_decide_who_may_send,
    sending_approves_recipient_under_contacted_policy,
    contact_change_needs_valid_key_of_device,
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
